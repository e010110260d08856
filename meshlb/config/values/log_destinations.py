"""The option `access_log`: a file, a standard stream, a syslog server, or nothing.

The spellings of nginx, HAProxy and Caddy work too, such as `syslog:server=…`, `fd@1` and `discard`.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from meshlb.config.values.kinds import FILE_PATH, public_kind
from meshlb.model import Address, UnixAddress
from meshlb.records import dataclass

STDOUT: Final = Path("/dev/stdout")
STDERR: Final = Path("/dev/stderr")
LOCAL_SYSLOG: Final = UnixAddress.at("/dev/log")
SYSLOG_PORT: Final = 514

FACILITIES: Final = (
    *("kern", "user", "mail", "daemon", "auth", "intern", "lpr", "news"),
    *("uucp", "clock", "authpriv", "ftp", "ntp", "audit", "alert", "cron"),
    *(f"local{number}" for number in range(8)),
)
SEVERITIES: Final = ("emerg", "alert", "crit", "error", "warn", "notice", "info", "debug")
"""The facilities and severities as nginx names them, ordered by code (RFC 5424, 6.2.1)."""


@dataclass(frozen=True, slots=True)
class Syslog:
    """A syslog server that receives datagrams, and how to label the messages for it."""

    server: Address
    facility: str = "local7"
    severity: str = "info"
    tag: str = "meshlb"
    has_hostname: bool = True

    @property
    def priority(self) -> int:
        """The syslog priority (PRI) that begins each message; it encodes facility and severity."""
        return FACILITIES.index(self.facility) * len(SEVERITIES) + SEVERITIES.index(self.severity)

    def __str__(self) -> str:
        """Return the destination as it is written in the configuration."""
        labels = f"facility={self.facility},severity={self.severity},tag={self.tag}"
        return f"syslog:server={self.server},{labels}{'' if self.has_hostname else ',nohostname'}"


LogDestination = Path | Syslog

_DESTINATION_BY_KEYWORD: Final[Mapping[str, LogDestination | None]] = {
    **dict.fromkeys(("stdout", "-", "fd@1"), STDOUT),
    **dict.fromkeys(("stderr", "fd@2"), STDERR),
    **dict.fromkeys(("syslog", "journal", "journald", "/dev/log"), Syslog(LOCAL_SYSLOG)),
    **dict.fromkeys(("off", "none", "no", "false", "discard"), None),
}
"""The words that name a destination instead of a file; None turns the log off."""

_HOST: Final = r"(?P<host>[A-Za-z0-9_-]{1,63}(?:\.[A-Za-z0-9_-]{1,63})*|\[[0-9A-Fa-f:.]+\])"
_match_server = re.compile(_HOST + r"(?::(?P<port>[1-9][0-9]{0,4}))?").fullmatch
_match_syslog_shorthand = re.compile(rf"(?:udp|syslog)(?:@|://)(.*)|({_HOST}:[0-9]+)").fullmatch
"""Matches `udp@SERVER`, `syslog://SERVER` and the like (group 1), or `HOST:PORT` (group 2)."""
_is_tag = re.compile(r"[A-Za-z0-9_.-]{1,32}").fullmatch
_is_unlikely_file_name = re.compile(r"(?i)on|yes|true|console|\|.*|\w+[@:].*|\S+ .*").fullmatch


def _read(raw: Any, directory: Path) -> LogDestination | None:
    if isinstance(raw, str):
        if raw.lower() in _DESTINATION_BY_KEYWORD:
            return _DESTINATION_BY_KEYWORD[raw.lower()]
        if (match := _match_syslog_shorthand(raw)) is not None:
            return Syslog(_read_server(match[1] or match[2] or ""))
        if raw.lower().startswith("syslog:"):
            return _read_syslog(raw.partition(":")[2])
    path: Path = FILE_PATH.read(raw, directory)
    return path


def _read_syslog(parameters: str) -> Syslog:
    """Read what follows `syslog:`, in the syntax of nginx."""
    # `[::2]` takes the name and the value, without the "=".
    options = dict(parameter.partition("=")[::2] for parameter in parameters.split(","))
    server = _read_server(options.pop("server")) if "server" in options else LOCAL_SYSLOG
    has_hostname = options.pop("nohostname", None) is None
    if options.keys() - {"facility", "severity", "tag"}:
        raise ValueError("unknown parameter")
    syslog = Syslog(server, has_hostname=has_hostname, **options)
    if syslog.facility in FACILITIES and syslog.severity in SEVERITIES and _is_tag(syslog.tag):
        return syslog
    raise ValueError("unknown facility or severity, or not a tag")


def _read_server(text: str) -> Address:
    if text.startswith("unix:/") and "\0" not in text:
        return UnixAddress.at(text.removeprefix("unix:"))
    match = _match_server(text)
    if match is None:
        raise ValueError("not a server")
    return Address.parse(f"{match['host']}:{match['port'] or SYSLOG_PORT}")


def is_unlikely_file_name(destination: LogDestination | None) -> bool:
    """Return whether a file name, such as `console`, was probably not meant as a file."""
    return isinstance(destination, Path) and _is_unlikely_file_name(destination.name) is not None


LOG_DESTINATION: Final = public_kind(
    f'{FILE_PATH.allowed}; "stdout", "stderr", "syslog" or "off"; or a syslog server, such as'
    ' "syslog:server=192.0.2.1:514,facility=local7,severity=info,tag=meshlb"',
    _read,
)
