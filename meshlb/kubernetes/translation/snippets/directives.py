"""Parses a snippet, and lists the directives that it may have."""

import functools
from collections.abc import Iterable, Iterator
from typing import Final

from meshlb.foreign_syntax.nginx.parser import Directive, parse
from meshlb.foreign_syntax.source import SourceLine, UnreadableError
from meshlb.kubernetes.translation.objects import Finding, RejectedError

LOCATION_SNIPPET: Final = "configuration-snippet"
SERVER_SNIPPET: Final = "server-snippet"
ANNOTATIONS: Final = (LOCATION_SNIPPET, SERVER_SNIPPET)

SNIPPET_CHARACTERS_MAX: Final = 65_536
"""The longest snippet. An Ingress with a longer one is rejected."""

SHOWN_CHARACTERS_MAX: Final = 100
"""The most characters of a directive that a finding quotes."""

RESPONSE_EDITS: Final = frozenset(
    ("add_header", "expires", "more_clear_headers", "more_set_headers", "proxy_hide_header")
)
PASSED_HEADER_EDITS: Final = frozenset(("grpc_set_header", "proxy_set_header"))
"""The edits of requests that no location of ingress-nginx inherits from the server."""
INPUT_HEADER_EDITS: Final = frozenset(("more_clear_input_headers", "more_set_input_headers"))
HEADER_EDITS: Final = RESPONSE_EDITS | PASSED_HEADER_EDITS | INPUT_HEADER_EDITS

_TUNING: Final = """access_log chunked_transfer_encoding client_body_buffer_size
client_header_buffer_size error_log http2_push_preload keepalive_requests keepalive_timeout
log_not_found proxy_buffer_size proxy_buffers proxy_busy_buffers_size proxy_cache_bypass
proxy_http_version proxy_max_temp_file_size proxy_no_cache rewrite_log sendfile server_tokens
sub_filter_once sub_filter_types tcp_nodelay tcp_nopush"""
_REPLACEMENTS: Final = {
    "client_max_body_size": "the annotation `proxy-body-size`",
    "proxy_buffering": "the annotation `proxy-buffering`",
    "proxy_request_buffering": "the annotation `proxy-request-buffering`",
    "proxy_connect_timeout": "the annotation `proxy-connect-timeout`",
    "proxy_read_timeout grpc_read_timeout": "the annotation `proxy-read-timeout`",
    "proxy_send_timeout grpc_send_timeout": "the annotation `proxy-send-timeout`",
    "client_body_timeout client_header_timeout send_timeout": "`timeouts` of the listeners",
    "large_client_header_buffers": "`max_head` of the listeners",
    "underscores_in_headers": "`enable-underscores-in-headers` of the ConfigMap",
    """gzip gzip_comp_level gzip_disable gzip_min_length gzip_proxied gzip_types
    gzip_vary""": "`compress` of the listeners",
}
HARMLESS: Final = dict.fromkeys(_TUNING.split(), "") | {
    name: f"has no effect; use {replacement}"
    for names, replacement in _REPLACEMENTS.items()
    for name in names.split()
}
"""The directives that are left out, because they neither refuse nor redirect any client.

Each has its warning, which is empty if the directive only tunes nginx.
"""


class UnsupportedError(Exception):
    """A directive is not on the list, or has an argument that no route expresses exactly."""

    def __init__(self, directive: Directive, advice: str) -> None:
        """Store why `directive` is not supported, as `finding`."""
        self.finding = finding_about(directive, advice)
        super().__init__(str(self.finding))


def finding_about(directive: Directive, advice: str) -> Finding:
    """Return a finding that quotes a directive of a snippet."""
    shown = " ".join(directive.text.split())[:SHOWN_CHARACTERS_MAX]
    return Finding(directive.place.file, f"{shown}: {advice}", line=directive.place.line)


@functools.lru_cache(maxsize=16)
def read(name: str, text: str) -> tuple[Directive, ...]:
    """Return the directives of the snippet in the annotation `name`, or raise `RejectedError`."""
    if len(text) > SNIPPET_CHARACTERS_MAX:
        raise RejectedError(name, f"expected at most {SNIPPET_CHARACTERS_MAX:,} characters")
    try:
        return parse(text, SourceLine(name, 1))
    except UnreadableError as error:
        raise RejectedError(name, f"line {str(error).removeprefix(f'{name}:')}") from None


def harmless_advice(directive: Directive) -> str | None:
    """Return the warning for a directive that is left out, which may be empty; else None."""
    match directive.name, directive.words, directive.block:
        case "sub_filter", ("</head>" | "</body>", _), None:
            # Replacing any other text might hide it from clients.
            return "has no effect; meshlb passes the bodies of responses on unchanged"
        case name, _, None:
            return HARMLESS.get(name)
    return None


def at_any_depth(directives: Iterable[Directive]) -> Iterator[Directive]:
    """Yield `directives`, and those within their blocks."""
    for directive in directives:
        yield directive
        yield from at_any_depth(directive.block or ())
