"""The options of a drill for one kind of traffic, and which of them go together. Pure."""

import math
import re
from collections.abc import Sequence
from dataclasses import field
from enum import StrEnum
from pathlib import Path
from typing import Final
from urllib.parse import quote

import click
import httpx

from meshlb.records import dataclass
from meshlb.testbed.judgement import Limits
from meshlb.text.host_port import in_brackets

STATES: Final = {"drain": "draining", "maintenance": "maintenance"}
"""The state that a scenario gives its backend. Each can be undone, unlike `leave`."""

SESSION: Final = "{session}"
"""The placeholder for a session's key in whatever it sends."""

DEFAULT_PORTS: Final = {"http": 80, "https": 443, "redis": 6379, "rediss": 6379}

DATAGRAM_BYTES_MAX: Final = 65_507
"""The most that UDP carries over IPv4; a longer `--send` is refused."""


class TrafficKind(StrEnum):
    """What the sessions send, as reports and errors call it."""

    HTTP = "HTTP requests"
    WEBSOCKET = "WebSockets"
    SOCKET_IO = "Socket.IO connections"
    TCP = "TCP connections"
    TUNNEL = "CONNECT tunnels"
    UDP = "UDP datagrams"
    VALUES = "Redis values"
    PROBE = "probe commands"


SCHEMES: Final = {
    **dict.fromkeys(("http", "https"), TrafficKind.HTTP),
    **dict.fromkeys(("tcp", "tls"), TrafficKind.TCP),
    "udp": TrafficKind.UDP,
    **dict.fromkeys(("redis", "rediss"), TrafficKind.VALUES),
}

_READING: Final = frozenset({"expect", "backend_pattern", "key_pattern", "no_sticky", "room_size"})
_SENDING: Final = _READING | {"send", "send_first"}
_WEB: Final = _SENDING | {"header", "cookie", "backend_header", "fields"}
OPTIONS_OF_KINDS: Final = {
    TrafficKind.HTTP: _WEB | {"method"},
    TrafficKind.WEBSOCKET: _WEB | {"websocket", "connect"},
    TrafficKind.SOCKET_IO: _WEB | {"socket_io"},
    TrafficKind.TCP: _SENDING | {"keep_open"},
    TrafficKind.TUNNEL: _SENDING | {"keep_open", "connect"},
    TrafficKind.UDP: _SENDING,
    TrafficKind.VALUES: frozenset[str](),
    TrafficKind.PROBE: _READING | {"probe", "connect"},
}
"""The options specific to each kind. Others are refused: ignoring one would weaken the drill."""


def port_of(url: httpx.URL) -> int:
    """Return the port of a URL; 0 if it has none, and its scheme has no default."""
    return url.port or DEFAULT_PORTS.get(url.scheme, 0)


def has_tls(url: httpx.URL) -> bool:
    """Return whether connections to a URL use TLS."""
    return url.scheme in ("https", "tls", "rediss")


def at_path(url: httpx.URL, path: str) -> httpx.URL:
    """Return `path`, which may have a query, at the host of `url`."""
    return url.copy_with(raw_path=httpx.URL(f"http://host{path}").raw_path)


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillOptions:
    """The options of the command line; `command` describes most of them.

    Raises:
        click.UsageError: the options contradict each other.
    """

    scenario: str = "watch"
    backend: str = ""
    hold_s: float = 10.0
    seconds: float = math.inf
    settle_s: float = 10.0
    """How long, in addition to `timeout_s`, sessions may take to be served again at the end."""
    urls: Sequence[httpx.URL]
    site: httpx.URL | None = None
    """The only `--url`, if it has a name that the model clients resolve."""
    addresses: Sequence[httpx.URL] = ()
    """The URLs at which the model clients begin."""
    unreachable: Sequence[str] = ()
    """The addresses of the site that are left out, because this machine has no route to them."""
    hosts: Sequence[str] = ()
    """The IP addresses to which the URLs led at the start."""
    sessions: int = 50
    room_size: int | None = None
    rate: float = 20.0
    timeout_s: float = 5.0
    websocket: str = ""
    host: str = ""
    """The Host field, and the name in the nodes' certificates; empty: that of the URL."""
    header: str = ""
    cookie: str = ""
    """The cookie that carries the session key; empty: the one that the pool pins by."""
    backend_header: str = ""
    max_gap_s: float = Limits().max_gap_s
    max_gap_for: str = "sessions"
    max_errors: int = Limits().max_errors
    fault: str = ""
    repair: str = ""
    command_timeout_s: float = 60.0
    recovery_s: float = 15.0
    """How long nodes and backends may take after a repair to be as healthy as before."""
    name: str = ""
    """The name of this traffic in a drill file."""
    pools: Sequence[str] = ()
    """The sessions' pool, or all pools of their split; empty if there are no pins to look up."""
    backend_pool: str = ""
    """The pool of `backend`."""
    send: bytes = b""
    send_first: bytes = b""
    expect: bytes = b""
    backend_pattern: re.Pattern[bytes] | None = None
    key_pattern: re.Pattern[bytes] | None = None
    method: str = ""
    fields: Sequence[tuple[str, str]] = ()
    socket_io: str = ""
    connect: httpx.URL | None = None
    probe: str = ""
    keep_open: bool = False
    sources: Sequence[str] = ()
    no_sticky: bool = False
    client_cert: Path | None = None
    client_key: Path | None = None
    password: str = field(default="", repr=False)

    def __post_init__(self) -> None:
        self._check_traffic()
        if (self.scenario in STATES) != bool(self.backend):
            wanted = "needs a" if self.scenario in STATES else "takes no"
            raise click.UsageError(f"the scenario {self.scenario!r} {wanted} BACKEND")
        if (self.backend or self.fault) and self.hold_s < self.round_s:
            raise click.UsageError(
                f"--hold {self.hold_s:g} is too short: {self.sessions} sessions at --rate"
                f" {self.rate:g} need {self.round_s:g} s to send one request each"
            )

    def _check_traffic(self) -> None:
        for flag, path in ("--websocket", self.websocket), ("--socket-io", self.socket_io):
            if path and not path.startswith("/"):
                raise click.UsageError(f"{flag} {path}: the path must begin with /")
        if len({SCHEMES[url.scheme] for url in self.urls}) > 1:
            raise click.UsageError(
                "each --url must have the same protocol; to mix them, use a file"
            )
        for name in sorted(set().union(*OPTIONS_OF_KINDS.values()) - OPTIONS_OF_KINDS[self.kind]):
            if getattr(self, name):
                flag = "field" if name == "fields" else name.replace("_", "-")
                raise click.UsageError(f"--{flag} does not apply to {self.kind}: leave it out")
        if self.kind is TrafficKind.UDP and not 0 < len(self.send) <= DATAGRAM_BYTES_MAX:
            raise click.UsageError(f"UDP needs --send, with at most {DATAGRAM_BYTES_MAX:,} bytes")
        if self.no_sticky and (self.backend_pattern or self.backend_header):
            raise click.UsageError(
                "--no-sticky compares no backends: leave out --backend-pattern and --backend-header"
            )
        if self.room_size and (self.no_sticky or self.key_pattern):
            raise click.UsageError(
                "--room-size makes up keys that must stick: leave out --no-sticky and --key-pattern"
            )
        if self.room_size and self.room_size > self.sessions:
            raise click.UsageError(f"--room-size {self.room_size} needs as many --sessions")
        if self.client_key and not self.client_cert:
            raise click.UsageError("--client-key is the key of a certificate: give --client-cert")
        if self.client_cert and not all(map(has_tls, self.urls)):
            raise click.UsageError("--client-cert needs TLS in each --url, such as https://")
        if (
            self.password
            and self.kind is not TrafficKind.VALUES
            and not all(url.username for url in self.urls)
        ):
            raise click.UsageError("--password-file needs a user in each --url: http://USER@HOST")

    @property
    def kind(self) -> TrafficKind:
        """What the sessions send."""
        if self.probe:
            return TrafficKind.PROBE
        if self.urls and (kind := SCHEMES[self.urls[0].scheme]) is not TrafficKind.HTTP:
            return kind
        if self.websocket:
            return TrafficKind.WEBSOCKET
        if self.socket_io:
            return TrafficKind.SOCKET_IO
        return TrafficKind.HTTP if self.connect is None else TrafficKind.TUNNEL

    @property
    def has_cookies(self) -> bool:
        """Whether the sessions speak HTTP with a backend."""
        return "cookie" in OPTIONS_OF_KINDS[self.kind]

    @property
    def has_pools(self) -> bool:
        """Whether the traffic goes to the backends of a pool."""
        return self.connect is None and SCHEMES[self.urls[0].scheme] is not TrafficKind.VALUES

    @property
    def reads_responses(self) -> bool:
        """Whether the content of responses is checked, by `--expect` or a pattern."""
        return bool(self.expect or self.backend_pattern or self.key_pattern)

    @property
    def socket_io_path(self) -> str:
        """The path of `--socket-io` as clients request it, without the query; empty without it."""
        return self.socket_io and f"{self.socket_io.partition('?')[0].rstrip('/')}/"

    @property
    def destination(self) -> str:
        """The `HOST:PORT` of `--connect`; empty without it."""
        url = self.connect
        return "" if url is None else f"{in_brackets(url.raw_host.decode())}:{port_of(url)}"

    @property
    def site_host(self) -> str:
        """The host name to send to `addresses`; empty: that of the URL."""
        return self.host or ("" if self.site is None else self.site.netloc.decode())

    @property
    def first_source(self) -> str:
        """The first address of `--source`; empty without it."""
        return next(iter(self.sources), "")

    @property
    def key_templates(self) -> list[str]:
        """The parts of a request that a rule may take as its key, such as `doc-{session}`."""
        target = self.websocket or self.socket_io or self.urls[0].raw_path.decode()
        target = target.replace(quote(SESSION), SESSION)
        values = [value for _, value in self.fields]
        sent = "\n".join([target, *values, self.send.decode(errors="replace")])
        parts = [*values, *re.split(r"[\n?&;=<>]", sent), *re.split(r"[^\w{}-]", sent)]
        path = self.socket_io_path or target.partition("?")[0]
        return list(dict.fromkeys([*(part for part in parts if SESSION in part), path]))

    def login(self, url: httpx.URL) -> tuple[str, str]:
        """Return the user and the password for a node."""
        return url.username, self.password or url.password

    @property
    def round_s(self) -> float:
        """The time that all sessions need to send one request each."""
        return self.sessions / self.rate

    @property
    def settle_timeout_s(self) -> float:
        """How long to wait for the nodes to agree or to recover."""
        return self.settle_s + self.timeout_s
