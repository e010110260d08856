"""Lists the words that the import understands in each nginx directive that it converts.

`Scope` takes only these words when a converter uses a directive. Any others are left over, and get
a note (see `words`). A directive that is not listed has one argument.
"""

import functools
import re
from typing import Final

_TIME: Final = r"(?:\d++(?:ms|[smhdwMy])?\0?)+"
_SIZE: Final = r"\d+[kKmMgG]?"
_SOCKET_TUNING: Final = (
    r"bind|deferred|reuseport|(?:backlog|fastopen|rcvbuf|sndbuf|so_keepalive)=\S+"
)
_EACH_WORD: Final = r"\S+"
"""The shape for a directive whose converter deals with every word, or notes the whole line."""

_SHAPE_BY_NAMES: Final = {
    r"brotli|gzip|http2|ssl|autoindex|ignore_invalid_headers|limit_req_dry_run|real_ip_recursive"
    r"|underscores_in_headers|ssl_preread|(?:grpc|proxy)_ssl(?:_server_name|_verify)?"
    r"|proxy_(?:(?:request_)?buffering|ignore_client_abort|protocol)": r"^(?i:on|off)",
    r"\w+_timeout": rf"^{_TIME}",
    r"client_max_body_size|proxy_max_temp_file_size": rf"^{_SIZE}",
    r"large_client_header_buffers": rf"^\d+ {_SIZE}",
    r"satisfy": r"^(?i:all|any)",
    r"ssl_verify_client": r"^(?i:on|off|optional|optional_no_ca)",
    r"ssl_protocols": r"(?i:SSLv[23]|TLSv1(?:\.[1-3])?)",
    r"listen": r"^\S+|default(?:_server)?|http2|ipv6only=o(?:n|ff)|proxy_protocol|quic|ssl|udp"
    rf"|{_SOCKET_TUNING}",
    r"limit_req": r"zone=\S+|burst=\d+|nodelay|delay=\d+",
    r"access_log": r"^\S+(?: [^\s=]+)?|gzip|(?:buffer|flush|gzip|if)=\S+",
    r"add_header": r"^\S+ \S+(?: always)?",
    r"rewrite": r"^\S+ \S+(?: (?:break|last|permanent|redirect))?",
    r"return": r"^\d+ \S+|^\S+",
    r"auth_request_set|geo|map|proxy_cookie_path|set|split_clients"
    r"|\w+_set_header": r"^\S+(?: \S+)?",
    r"api|error_page|expires|health_check|if|index|limit_except|more_\w+|server_name"
    r"|proxy_next_upstream|try_files": _EACH_WORD,
    r"location": r"^(?:=|\^~|~\*?) \S+|^\S+",
    r"limit_req_zone": r"^\S+ (?:zone|rate)=\S+ (?:zone|rate)=\S+(?: sync)?",
    r"break|events|fair|http|internal|ip_hash|least_conn|server|stream": r"(?!)",
    r"hash": r"^\S+(?: consistent)?",
    r"queue": rf"^\d+(?: timeout={_TIME})?",
    r"sticky": r"^cookie \S+|^route(?: \S+)+|^learn|httponly|secure|sync|header"
    r"|(?:create|domain|expires|lookup|name|path|samesite|timeout|zone)=\S+",
}
"""Maps patterns for the names of directives to the `shape`s of `UsedWords.take`."""


@functools.lru_cache(maxsize=1_024)
def shape_of(name: str) -> str:
    """Return the shape of the words that the import understands in the directive `name`."""
    shapes = (shape for names, shape in _SHAPE_BY_NAMES.items() if re.fullmatch(names, name))
    return next(shapes, r"^\S+")
