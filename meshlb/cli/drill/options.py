"""The options of a drill for one kind of traffic, and the rules for combining them."""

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

STATE_BY_SCENARIO: Final = {"drain": "draining", "maintenance": "maintenance"}
"""The state into which each of these scenarios puts its backend. Both can be undone, unlike
`meshlb leave`.
"""

KEY_PLACEHOLDER: Final = "{session}"
"""The placeholder that is replaced with a session's key in whatever the session sends."""

DEFAULT_PORTS: Final = {"http": 80, "https": 443, "redis": 6379, "rediss": 6379}

DATAGRAM_BYTES_MAX: Final = 65_507
"""The most that UDP carries over IPv4; a longer `--send` is refused."""


class TrafficKind(StrEnum):
    """What the sessions send. The values are the names used in reports and error messages."""

    HTTP = "HTTP requests"
    WEBSOCKET = "WebSockets"
    SOCKET_IO = "Socket.IO connections"
    TCP = "TCP connections"
    TUNNEL = "CONNECT tunnels"
    UDP = "UDP datagrams"
    VALUES = "Redis values"
    PROBE = "probe commands"


KIND_BY_SCHEME: Final = {
    **dict.fromkeys(("http", "https"), TrafficKind.HTTP),
    **dict.fromkeys(("tcp", "tls"), TrafficKind.TCP),
    "udp": TrafficKind.UDP,
    **dict.fromkeys(("redis", "rediss"), TrafficKind.VALUES),
}
"""The kind of traffic that each URL scheme implies; `DrillOptions.kind` refines it by the flags."""

# Groups of fields of `DrillOptions`: for all traffic whose responses can be checked, for traffic
# that also sends the operator's bytes, and for traffic over HTTP.
_RESPONSE_OPTIONS: Final = frozenset(
    {"expect", "backend_pattern", "key_pattern", "no_sticky", "room_size"}
)
_PAYLOAD_OPTIONS: Final = _RESPONSE_OPTIONS | {"send", "send_first"}
_HTTP_OPTIONS: Final = _PAYLOAD_OPTIONS | {"header", "cookie", "backend_header", "fields"}
OPTIONS_BY_KIND: Final = {
    TrafficKind.HTTP: _HTTP_OPTIONS | {"method"},
    TrafficKind.WEBSOCKET: _HTTP_OPTIONS | {"websocket", "connect"},
    TrafficKind.SOCKET_IO: _HTTP_OPTIONS | {"socket_io"},
    TrafficKind.TCP: _PAYLOAD_OPTIONS | {"keep_open"},
    TrafficKind.TUNNEL: _PAYLOAD_OPTIONS | {"keep_open", "connect"},
    TrafficKind.UDP: _PAYLOAD_OPTIONS,
    TrafficKind.VALUES: frozenset[str](),
    TrafficKind.PROBE: _RESPONSE_OPTIONS | {"probe", "connect"},
}
"""The traffic options that apply to each kind of traffic. The others among them are refused,
because ignoring one would weaken the drill unnoticed.
"""


def port_of(url: httpx.URL) -> int:
    """Return the port of a URL; 0 if it has none, and its scheme has no default."""
    return url.port or DEFAULT_PORTS.get(url.scheme, 0)


def has_tls(url: httpx.URL) -> bool:
    """Return whether connections to a URL use TLS."""
    return url.scheme in ("https", "tls", "rediss")


def at_path(url: httpx.URL, path: str) -> httpx.URL:
    """Return `url` with its path and query replaced by `path`, which may have a query."""
    # Parsing it as part of a dummy URL percent-encodes the path.
    return url.copy_with(raw_path=httpx.URL(f"http://host{path}").raw_path)


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillOptions:
    """The options of a drill for one kind of traffic.

    Most fields hold the flag of the same name, which `meshlb drill --help` describes. `preparation`
    fills in most of the others from DNS and from what the nodes report.

    Raises:
        click.UsageError: the options contradict each other.
    """

    scenario: str = "watch"
    backend: str = ""
    """The backend that the scenario `drain` or `maintenance` takes out of service."""
    hold_s: float = 10.0
    """How long the fault lasts."""
    seconds: float = math.inf
    """The time after which the scenario is stopped."""
    settle_s: float = 10.0
    """How long, in addition to `timeout_s`, sessions may take to be served again at the end."""
    urls: Sequence[httpx.URL]
    """The URLs to which the sessions send their requests."""
    site: httpx.URL | None = None
    """The URL with the site's DNS name, if that is the only `--url` and the drill resolves it."""
    addresses: Sequence[httpx.URL] = ()
    """The URLs at which the realistic clients start: one for each address of `site`, or else
    `urls`. Unlike the sessions, these clients retry as browsers or curl do.
    """
    unreachable: Sequence[str] = ()
    """The addresses of the site that are left out, because this machine has no route to them."""
    hosts: Sequence[str] = ()
    """The IP addresses to which the URLs resolved at the start."""
    sessions: int = 50
    room_size: int | None = None
    """How many sessions share each session key, and so form a room; None if none do."""
    rate: float = 20.0
    timeout_s: float = 5.0
    websocket: str = ""
    """The path to which the sessions open WebSockets; empty for other traffic."""
    host: str = ""
    """The Host header, and the name in the nodes' certificates; by default the URL's host."""
    header: str = ""
    """The request header that carries the session key, if any."""
    cookie: str = ""
    """The cookie that carries the session key; if empty, the drill finds it out."""
    backend_header: str = ""
    """The response header in which backends give their name, if any."""
    max_gap_s: float = Limits().max_gap_s
    """The longest acceptable wait for a good response."""
    max_gap_for: str = "sessions"
    """The kind of client to which `max_gap_s` applies; the sessions are always checked."""
    max_errors: int = Limits().max_errors
    fault: str = ""
    repair: str = ""
    command_timeout_s: float = 60.0
    await_return: bool = False
    recovery_s: float = 15.0
    """How long nodes and backends may take after a repair to be as healthy as before."""
    name: str = ""
    """The name of this traffic in a drill file."""
    pools: Sequence[str] = ()
    """The sessions' pool, or all pools between which their route splits its traffic. It is empty
    for the Redis port, and for a forward proxy whose pins are not looked up.
    """
    backend_pool: str = ""
    """The pool of `backend`."""
    send: bytes = b""
    send_first: bytes = b""
    expect: bytes = b""
    backend_pattern: re.Pattern[bytes] | None = None
    key_pattern: re.Pattern[bytes] | None = None
    method: str = ""
    fields: Sequence[tuple[str, str]] = ()
    """Further request headers, from `--field`."""
    socket_io: str = ""
    connect: httpx.URL | None = None
    """The destination to reach through the forward proxies at `urls`, if any."""
    probe: str = ""
    """The operator's own client, a shell command that is run for each request; or empty."""
    keep_open: bool = False
    sources: Sequence[str] = ()
    """The local addresses that the sessions connect from."""
    no_sticky: bool = False
    client_cert: Path | None = None
    client_key: Path | None = None
    password: str = field(default="", repr=False)

    def __post_init__(self) -> None:
        self._check_traffic()
        if (self.scenario in STATE_BY_SCENARIO) != bool(self.backend):
            requirement = "needs a" if self.scenario in STATE_BY_SCENARIO else "takes no"
            raise click.UsageError(f"the scenario {self.scenario!r} {requirement} BACKEND")
        # Each session has to send a request during the fault.
        if (self.backend or self.fault) and self.hold_s < self.request_interval_s:
            raise click.UsageError(
                f"--hold {self.hold_s:g} is too short: {self.sessions} sessions at --rate"
                f" {self.rate:g} need {self.request_interval_s:g} s to send one request each"
            )

    def _check_traffic(self) -> None:
        for flag, path in ("--websocket", self.websocket), ("--socket-io", self.socket_io):
            if path and not path.startswith("/"):
                raise click.UsageError(f"{flag} {path}: the path must begin with /")
        if len({KIND_BY_SCHEME[url.scheme] for url in self.urls}) > 1:
            raise click.UsageError(
                "each --url must have the same protocol; to mix them, use a file"
            )

        # Refuse the options that belong only to other kinds of traffic.
        traffic_options = set().union(*OPTIONS_BY_KIND.values())
        for name in sorted(traffic_options - OPTIONS_BY_KIND[self.kind]):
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
        # Only the Redis port accepts a password without a user.
        if (
            self.password
            and self.kind is not TrafficKind.VALUES
            and not all(url.username for url in self.urls)
        ):
            raise click.UsageError("--password-file needs a user in each --url: http://USER@HOST")

    @property
    def kind(self) -> TrafficKind:
        """The kind of traffic, which follows from the flags and the URL's scheme."""
        if self.probe:
            return TrafficKind.PROBE
        if self.urls and (kind := KIND_BY_SCHEME[self.urls[0].scheme]) is not TrafficKind.HTTP:
            return kind
        if self.websocket:
            return TrafficKind.WEBSOCKET
        if self.socket_io:
            return TrafficKind.SOCKET_IO
        return TrafficKind.HTTP if self.connect is None else TrafficKind.TUNNEL

    @property
    def speaks_http(self) -> bool:
        """Whether the sessions speak HTTP with a backend, and so may have cookies."""
        return "cookie" in OPTIONS_BY_KIND[self.kind]

    @property
    def goes_to_pool(self) -> bool:
        """Whether the traffic goes to a pool, unlike that for a forward proxy or the Redis port."""
        return (
            self.connect is None and KIND_BY_SCHEME[self.urls[0].scheme] is not TrafficKind.VALUES
        )

    @property
    def checks_content(self) -> bool:
        """Whether the content of responses is checked, by `--expect` or a pattern."""
        return bool(self.expect or self.backend_pattern or self.key_pattern)

    @property
    def socket_io_path(self) -> str:
        """The path of `--socket-io` as clients request it, without the query; empty without it."""
        return self.socket_io and f"{self.socket_io.partition('?')[0].rstrip('/')}/"

    @property
    def destination(self) -> str:
        """The `HOST:PORT` of `--connect`; empty if that is not given."""
        url = self.connect
        return "" if url is None else f"{in_brackets(url.raw_host.decode())}:{port_of(url)}"

    @property
    def site_host(self) -> str:
        """The Host header for requests to `addresses`; empty if the URL's host is used."""
        return self.host or ("" if self.site is None else self.site.netloc.decode())

    @property
    def first_source(self) -> str:
        """The first local address of `--source`; empty if that is not given."""
        return next(iter(self.sources), "")

    @property
    def key_templates(self) -> list[str]:
        """The parts of a request that a pool's sticky rule may use as the session key.

        These are the parts that contain the placeholder, such as `doc-{session}`, and the path.
        """
        target = self.websocket or self.socket_io or self.urls[0].raw_path.decode()
        target = target.replace(quote(KEY_PLACEHOLDER), KEY_PLACEHOLDER)
        values = [value for _, value in self.fields]
        request_text = "\n".join([target, *values, self.send.decode(errors="replace")])
        # The rule is not known here, so try several cuts: whole header values, the values in
        # queries, cookies and XML, and single words.
        candidates = [
            *values,
            *re.split(r"[\n?&;=<>]", request_text),
            *re.split(r"[^\w{}-]", request_text),
        ]
        path = self.socket_io_path or target.partition("?")[0]
        return list(
            dict.fromkeys([*(part for part in candidates if KEY_PLACEHOLDER in part), path])
        )

    def login(self, url: httpx.URL) -> tuple[str, str]:
        """Return the user and the password to send to the node at `url`."""
        return url.username, self.password or url.password

    @property
    def request_interval_s(self) -> float:
        """The time between two requests of a session, in which every session sends one."""
        return self.sessions / self.rate

    @property
    def settle_timeout_s(self) -> float:
        """How long to wait for the nodes to agree on a pin, or for sessions to recover."""
        return self.settle_s + self.timeout_s
