"""The tables `[[listener]]`: the sockets that accept clients.

Each option of a listener is declared with `option_for`, whose first argument is the protocols that
the option applies to; see `declarations`.
"""

from pathlib import Path
from typing import Annotated, Final, Literal

from pydantic import Field

from meshlb.config.schema.declarations import (
    ALL_PROTOCOLS,
    FORWARD,
    HTTP,
    PROTOCOLS_WITH_POOLS,
    REQUIRED,
    TCP,
    UDP,
    DeclaredTable,
    option_for,
)
from meshlb.config.schema.forward_access import AccessSettings, RequestLimitSettings
from meshlb.config.schema.route import REFUSALS, REQUESTS_MAX, HeaderSettings, RouteSettings
from meshlb.config.schema.table import LABEL, Table, if_unset
from meshlb.config.schema.tls import SniSettings, TlsSettings
from meshlb.config.schema.tracing import LogFilterSettings, TracingSettings
from meshlb.config.values.error_pages import ERROR_PAGES, NO_PAGES
from meshlb.config.values.kinds import (
    ATTACHED_FILE,
    DESTINATION,
    FLAG,
    HEADER_NAME,
    PROXY_URL,
    NetworkList,
    duration,
    ip_port,
    one_of,
    public_text,
    size,
    whole_number,
)
from meshlb.config.values.log_destinations import LOG_DESTINATION, LogDestination
from meshlb.config.values.pool_weights import POOL_WEIGHTS, PoolWeights
from meshlb.core.access.destinations import AllowedDestination
from meshlb.core.protocols.http.error_pages import ErrorPages
from meshlb.model import Address, PoolName

CONNECTIONS_MAX: Final = 1_000_000
"""The highest `max_connections`; about Linux's default ceiling on a process's file descriptors."""

SCOPE_SEPARATOR: Final = "@"
"""The separator in `NAME@SCOPE`, the name of a listener that is generated for a Kubernetes Gateway.

The scope names the group of hosts, with their routes and certificates from Kubernetes, that the
listener serves. No name in a file can contain this character.
"""

_ADMIT_NETWORKS: Final = "to admit only some networks, use `from`"
_ADMIT_OR_REFUSE_NETWORKS: Final = f"{_ADMIT_NETWORKS}; to refuse some networks, use `not_from`"

_HEADER_NAME: Final = public_text(HEADER_NAME, "the name of a header")


class TimeoutSettings(Table):
    """How long a listener waits for its clients."""

    head_s: Annotated[float, duration("100ms", "10m")] = Field(default=10.0, alias="head")
    """How long a client may take to send request headers, from their first byte. After that it gets
    408. Keep this short to limit slowloris attacks.

    It is also how long an `mqtt` or `rdp` sticky rule waits for a TCP client's key.
    """

    idle_s: Annotated[float, duration("100ms", "1d")] = Field(default=60.0, alias="idle")
    """How long a connection may make no progress before it is closed. This covers idle keep-alive
    connections, stalled uploads and TLS handshakes, downloads that the client does not read, and
    responses in which the backend falls silent.

    Choose more than the longest pause in an event stream (SSE). Behind another proxy, also choose
    more than that proxy's idle timeout (AWS ALB: 60 s). Otherwise it occasionally sends a request
    on a connection that has just been closed, and its client gets 502.
    """

    tunnel_idle_s: Annotated[float, duration("1s", "7d")] = Field(
        default=3_600.0, alias="tunnel_idle"
    )
    """How long a tunnel, such as a WebSocket, may be silent in both directions before it is closed.
    Choose more than the interval of the application's own pings."""


class ConnectionLimitSettings(Table):
    """A rate limit on each client's new connections: `limit = { connections = 20, per = "10s" }`.

    Connections over the limit are closed at once. A client is one IPv4 address or one IPv6 /64. The
    limit applies to the whole cluster, like the [limit on requests](#listenerrouteslimit). With
    UDP it limits new flows, not the datagrams within a flow; those of a refused flow are dropped.
    """

    connections: Annotated[int, whole_number(1, REQUESTS_MAX)]
    """How many connections a client may open in each period `per`, on average."""

    per_s: Annotated[float, duration("1s", "1d")] = Field(default=1.0, alias="per")
    """The period to which `connections` refers."""

    burst: Annotated[int, whole_number(1, REQUESTS_MAX)] | None = if_unset(
        "the same as `connections`"
    )
    """How many connections a client may open at once after a pause. A browser opens six per
    site."""


class ParentSettings(Table):
    """A parent proxy, through which a forward proxy reaches destinations."""

    url: Annotated[Address, PROXY_URL] | None = None
    """The address of the parent."""

    pool: Annotated[PoolName, LABEL] | None = None
    """A pool whose backends are parents, in place of `url`. They have health checks, weights,
    backups and sticky rules like any other backends, and can be drained."""

    credentials_file: Annotated[Path, ATTACHED_FILE] | None = None
    """A file with the `NAME:PASSWORD` for logging in to this parent. A reload reads it again."""

    to: tuple[Annotated[AllowedDestination, DESTINATION], ...] = ()
    """Use this parent only for these destinations, which are written as in `allow`. If the list is
    empty, it is used for all."""


class ListenerSettings(DeclaredTable):
    """A socket that accepts clients. A node may have several."""

    # In these declarations, `in_python` marks a feature that the C fast path lacks. `elsewhere`
    # says what happens if a listener with another protocol sets the option; by default it is an
    # error, whose message ends with `advice`. `not_forward` is the reason for which a forward proxy
    # refuses the option, whatever `elsewhere` says.
    name: Annotated[str, LABEL] = option_for(ALL_PROTOCOLS, REQUIRED)
    """The listener's name in logs and metrics. It must be unique."""

    bind: Annotated[Address, ip_port(0)] = option_for(ALL_PROTOCOLS, REQUIRED)
    """The address on which to accept clients. Port 0 picks a free port. `0.0.0.0` stands for all
    IPv4 addresses, and `[::]` for all IPv6 addresses only. To serve both, add two listeners with
    the same port."""

    protocol: Literal["http", "tcp", "udp", "forward"] = option_for(
        ALL_PROTOCOLS, default="http", in_python=True
    )
    """The protocol that clients speak: `"http"` for HTTP/1.1 and WebSockets, `"tcp"` for any byte
    stream, `"udp"` for datagrams. `"forward"` makes the listener a [forward
    proxy](forward-proxy.md): clients name their destination with CONNECT or an absolute URL, and
    `allow` lists the permitted ones.

    With `"udp"`, the datagrams from one source address and port form a flow, which ends after
    `timeouts.idle` without traffic. `max_connections` limits the number of flows; at the limit, a
    new flow replaces the one that has been silent longest. Source addresses of datagrams can be
    forged, so drop forged ones with a packet filter, especially if clients are pinned by
    `source-ip`.
    """

    pool: Annotated[PoolName, LABEL] | None = option_for(
        PROTOCOLS_WITH_POOLS, not_forward="clients name their destination themselves"
    )
    """The pool that serves this listener's clients. With `routes`, it gets the requests that no
    route matches. Required unless there are routes or a `split`. A forward proxy has no pool."""

    split: Annotated[PoolWeights, POOL_WEIGHTS] | None = option_for(
        TCP + UDP, advice="for HTTP, set it in a route"
    )
    """Several pools in place of `pool`, each with its share of the new sessions, like the `split`
    of a [route](#listenerroutes). Without `sticky` rules, each connection or flow is a new
    session."""

    routes: tuple[RouteSettings, ...] = option_for(
        HTTP,
        default=(),
        not_forward="clients name their destination themselves",
    )
    """Rules that choose a pool by host and path."""

    first_route_wins: Annotated[bool, FLAG] = option_for(HTTP, default=False)
    """Use the first of the `routes` that matches a request, in the order of the file, as HAProxy
    and Caddy do. By default the most specific route wins, whatever the order."""

    ingress: Annotated[bool, FLAG] = option_for(HTTP, default=False)
    """Serve the [Ingress objects](kubernetes.md) of `kubernetes.ingress_class`. With `tls`, which
    may be empty, clients get the certificates from their Secrets. The listener's own `routes` come
    first, and require `first_route_wins`. Its `pool` gets the requests that no Ingress matches."""

    compress: Annotated[bool, FLAG] = option_for(HTTP, default=False)
    """Compress text and similar responses with `zstd` or `gzip`, unless the backend has compressed
    them. Streamed responses are still passed on piece by piece. The Python package `isal` makes
    `gzip` three times as fast. The Debian package and the image include it;
    `pip install '.[compress]'` adds it.

    A route whose `headers` set `Content-Encoding` compresses nothing. If they set `Vary`,
    `Accept-Encoding` is added to it.

    If a page contains both a secret, such as a CSRF token, and text that an attacker controls, its
    compressed size can reveal the secret (BREACH). Set `compress = false` in the
    [routes](#listenerroutes) for such pages.
    """

    headers: HeaderSettings = option_for(
        HTTP,
        default_factory=HeaderSettings,
        not_forward="it passes headers on unchanged",
    )
    """Changes to the headers of all requests and responses of this listener."""

    http2: Annotated[bool, FLAG] = option_for(
        HTTP,
        default=False,
        not_forward="its clients speak HTTP/1.1",
    )
    """Accept HTTP/2, including WebSockets and gRPC. With TLS it is used for clients that offer
    `h2`; without TLS, for clients that open with the HTTP/2 preface. Other clients use HTTP/1.1."""

    allow: tuple[Annotated[AllowedDestination, DESTINATION], ...] = option_for(
        FORWARD, default=(), in_python=True, advice=_ADMIT_NETWORKS
    )
    """The destinations that all clients of a forward proxy may reach, unless a rule of `access`
    denies them. A forward proxy needs `allow` or `access`. `*.` matches exactly one label, and a
    leading dot any number of labels. The port may be a range, such as `8000-8999`. If an allowed
    name resolves to an address that is not public (private, loopback, link-local and so on), that
    address must be allowed too."""

    access: tuple[AccessSettings, ...] = option_for(
        FORWARD, default=(), in_python=True, advice=_ADMIT_OR_REFUSE_NETWORKS
    )
    """Rules that give users and networks their own destinations."""

    request_limit: RequestLimitSettings | None = option_for(
        FORWARD, in_python=True, advice="for HTTP, set `limit` in a route"
    )
    """A rate limit on each client's requests to a forward proxy. By default there is none."""

    users_file: Annotated[Path, ATTACHED_FILE] | None = option_for(
        FORWARD, in_python=True, advice="for HTTP, set it in each route that needs a login"
    )
    """The users of a forward proxy: a file as written by `htpasswd -B`, with one line `NAME:HASH`
    per user. `users_file` of [routes](#listenerroutes) lists the supported hashes. If it is not
    set, anybody who can connect may use the proxy. A reload reads the file again."""

    parent: Annotated[Address, PROXY_URL] | None = option_for(FORWARD, in_python=True)
    """A parent proxy through which a forward proxy reaches all destinations. The parent resolves
    their names, so it is the parent that must restrict the resulting addresses."""

    parent_credentials_file: Annotated[Path, ATTACHED_FILE] | None = option_for(
        FORWARD, in_python=True
    )
    """A file with the `NAME:PASSWORD` for logging in to the `parent`. A reload reads it again."""

    parents: tuple[ParentSettings, ...] = option_for(FORWARD, default=(), in_python=True)
    """Several parent proxies, in place of `parent`. A request uses the first one that works.

    The next one gets every request if a parent cannot be reached. It gets CONNECT, and idempotent
    requests without a body, if the parent closes the connection, rejects the login, or is silent
    (10 s for CONNECT); that parent then comes last for 30 s. A 5xx passes on only that CONNECT, and
    a refusal such as 403 is final.
    """

    direct: tuple[Annotated[AllowedDestination, DESTINATION], ...] = option_for(
        FORWARD, default=(), in_python=True
    )
    """The destinations that a forward proxy reaches without a parent, written as in `allow`. They
    still have to be allowed. A network matches only requests that name an address."""

    tls: TlsSettings | None = option_for(HTTP + TCP + FORWARD)
    """The certificates to present to clients. Without them the listener does not use TLS."""

    sni: tuple[SniSettings, ...] = option_for(HTTP + TCP, default=())
    """Rules that choose a pool by the server name (SNI) when TLS is passed through to the
    backends."""

    from_: NetworkList = option_for(ALL_PROTOCOLS, default=(), alias="from")
    """Serve only clients from these networks and addresses, such as `["10.0.0.0/8", "::1"]`. Other
    connections are closed at once, and other datagrams dropped.

    An HTTP listener [judges each request](routes.md#block-an-ip-address) before any route, by the
    client that `trusted_proxies` report, and refuses it with `refuse_status`. Unlike the `from` of
    a route, this is not a mere condition.
    """

    not_from: NetworkList = option_for(ALL_PROTOCOLS, default=())
    """Refuse clients from these networks and addresses, even if they are in `from`."""

    refuse_status: Annotated[int, one_of(*REFUSALS)] = option_for(HTTP, default=403)
    """The status of a request that `from`, `not_from` or [a block](blocking.md) refuses. Use 503
    for [a maintenance page](routes.md#error-and-maintenance-pages)."""

    limit: ConnectionLimitSettings | None = option_for(ALL_PROTOCOLS)
    """A rate limit on each client's new connections or UDP flows. By default there is none."""

    proxy_protocol: Annotated[bool, FLAG] = option_for(HTTP + TCP + FORWARD, default=False)
    """Require a PROXY protocol header, version 1 or 2, at the start of every connection, and close
    connections without one. The client address in the header is used for stickiness and
    `X-Forwarded-For`. If the header has none (`LOCAL`, `UNKNOWN`), the connection's source address
    is used. `proxy_protocol_from` says who may send the header.

    If the proxy in front terminates TLS, have it report that in a version 2 header (HAProxy:
    `send-proxy-v2-ssl`). Then `X-Forwarded-Proto` is `https`, and meshlb's cookie is `Secure`.
    """

    proxy_protocol_from: NetworkList = option_for(HTTP + TCP + FORWARD, default=())
    """The proxies that may send a PROXY header; `proxy_protocol` requires it. Connections from any
    other address are closed. Each of these proxies can claim any address, so if you list all
    addresses, `["0.0.0.0/0", "::/0"]`, let only your own proxies reach the listener."""

    trusted_proxies: NetworkList = option_for(
        HTTP,
        default=(),
        not_forward="it ignores `X-Forwarded-For`",
    )
    """The proxies whose `X-Forwarded-*` and `Forwarded` headers are trusted, both for the client's
    address and for the scheme (`X-Forwarded-Proto: https`). These headers are dropped if they come
    from any other address. List the proxies in front of this node, never a whole network of
    clients. With a login service, also set `login_host`.

    Only they can send `X-Real-IP` to backends.
    """

    client_header: Literal["X-Forwarded-For", "Forwarded"] | None = option_for(
        HTTP, shown="`X-Forwarded-For`"
    )
    """The header in which the `trusted_proxies` name the client. A client's copy of the other one
    reaches no backend.

    If a proxy names the client only in the other header, or writes a word such as `unknown`, [the
    client is not known](security.md#clients-that-a-proxy-does-not-name), and has the address
    `0.0.0.0`. While this option is unset, that holds for all clients of a proxy that has sent
    `Forwarded` alone. If it is set without `trusted_proxies`, it holds for every request with this
    header.
    """

    login_host: Literal["host", "forwarded"] | None = option_for(HTTP)
    """The host that a route's `auth` service judges behind `trusted_proxies`, and that its backends
    get. Use `"host"` if the proxy in front keeps `Host`. Use `"forwarded"` only if it sends an
    internal name there, and [replaces `X-Forwarded-Host`](security.md#logins-behind-a-proxy).

    It is required with `trusted_proxies` and `auth`. While it is not set, the login of an Ingress
    refuses a request whose two hosts differ, with 403.
    """

    trusted_headers: tuple[Annotated[str, _HEADER_NAME], ...] = option_for(HTTP, default=())
    """Headers that the `trusted_proxies` set themselves, such as `["X-Original-URL"]` or
    `["Remote-User"]`. Backends get them from these proxies, even where [they are otherwise
    removed](security.md#headers-that-clients-cannot-send). The proxies must drop a client's copy.
    """

    drop_underscore_headers: Annotated[bool, FLAG] = option_for(
        HTTP, default=False, not_forward="it passes headers on unchanged"
    )
    """Drop request headers whose name has an underscore, or any other character than letters,
    digits and hyphens, as nginx does. CGI, WSGI and PHP read `X_User` as `X-User`, so set this if
    your application trusts a header that a proxy in front sets. Routes and sticky rules do not see
    the dropped headers either. A request that has one is served in Python, and one with such a
    trailer gets 400. With `ingress`, the default is `true`, unless the controller's ConfigMap has
    `enable-underscores-in-headers`."""

    abort_on_close: Annotated[bool, FLAG] = option_for(HTTP + FORWARD, default=True)
    """Abort a request, and tell the backend at once, when the client closes its side of the
    connection. Usually that means that the user has closed the page. Set `false` for clients that
    half-close after the request and then wait for the response, such as `nc -N`."""

    access_log: Annotated[LogDestination, LOG_DESTINATION] | None = option_for(ALL_PROTOCOLS)
    """Where to write one line per response, once the response is complete or aborted. Status 499
    means that the client left before the response. A TCP connection, a UDP flow and a tunnel get
    [a line when they end](monitoring/requests.md#connections-and-tunnels).

    Lines are written once a second. A file is reopened each time, so you can rotate it without a
    signal. URLs may contain secrets, so only the file's owner and group get access to it. A named
    pipe stays open, so that its reader goes on.

    `"stdout"` and `"stderr"` are the node's own streams, whatever they are connected to. `"syslog"`
    is the local server at `/dev/log`; `"syslog:…"` takes the parameters of nginx, and sends by UDP
    or to `server=unix:PATH`. For a file with such a name, write `"./stdout"`.

    If the reader is too slow, lines are dropped and counted. If workers share a pipe or socket,
    lines above 4 KiB may get mixed up. Refused datagrams get one line a second for each of at most
    100 senders, and a connection with an invalid PROXY header gets none.
    """

    access_log_format: Literal["json", "combined"] = option_for(ALL_PROTOCOLS, default="json")
    """The format of the `access_log`. `"combined"` is the format of Apache and nginx, which
    GoAccess and AWStats read; its times are in UTC.

    `"json"` writes one object per line, with these keys: `at` (when the response began),
    `listener`, `client`, `method`, `target`, `protocol` (`HTTP/1.0`, `HTTP/1.1` or `HTTP/2`),
    `route` (its host and path; empty if it matches all), `status`, `ms` (from the request to the
    first byte of the response), `total_ms` (to its end), `bytes` (of the response body), `backend`
    (null if the node itself responded), `key` (the session key, for `meshlb explain`), `host`,
    `pool` and `request_id` (the `{request_id}` of headers and error pages).

    Some lines also have `user` (if one logged in with a password), `failed_backend` (the last
    backend that was unreachable, timed out or broke off) and `reason` (why the request failed). A
    forward proxy logs the whole URL as `target`, and the address that it connected to as `backend`.

    Three waits are parts of `ms`: `pin_ms` for the cluster's agreement, `queue_ms` for a backend at
    `max_connections`, and `connect_ms` for a connection, with TLS and failed attempts. `pin` is
    `"new"`, `"kept"`, `"moved"` (from the backend in `moved_from`), or `"bypassed"` if the pin
    stays but another backend served. `tried` lists the backends if an attempt failed, and a sampled
    request has a `trace_id`. [`error`](monitoring/requests.md#access-log) says why an exchange
    ended badly; a backend's own 500, a route's `refuse` and a rate limit have none.

    At [the end of a connection](monitoring/requests.md#connections-and-tunnels), `at` is when it
    ended, and `protocol` is `TCP`, `UDP`, `Redis`, `WebSocket`, `CONNECT` or `Upgrade`. `status` is
    200 if it was served, or else what a request would have got. `wait_ms` is its wait for a
    backend, and `host` the server name of TLS that is passed through. `partial` means that it is
    older than the log. A `tunnel_end` has no `status`, and has the keys of its request inside
    `request`, with 1,024 bytes of the `target`. The combined format writes such keys as
    `key=value`, and a tunnel's end after a `#`.
    """

    access_log_only: LogFilterSettings | None = option_for(ALL_PROTOCOLS)
    """Which requests and connections are logged. By default all are."""

    tracing: TracingSettings | None = option_for(HTTP)
    """The export of spans. By default there is none."""

    error_pages: Annotated[ErrorPages, ERROR_PAGES] = option_for(
        HTTP,
        default=NO_PAGES,
        not_forward="browsers do not show a proxy's error pages for HTTPS sites",
    )
    """Custom pages for the errors that the node itself generates; errors from backends pass
    unchanged. A key is a status such as `"404"`, or `"4xx"` or `"5xx"` for the remaining statuses
    of that class. The page for `"maintenance"` replaces the one for 503 while all backends of the
    pool are in maintenance. If a key has several files, the client's `Accept` header selects one,
    and the first is the default. `{status}`, `{reason}` (such as `Not Found`) and `{request_id}`
    are filled in. The files are read with the configuration, so run `meshlb reload` after changing
    one."""

    timeouts: TimeoutSettings = option_for(ALL_PROTOCOLS, default_factory=TimeoutSettings)
    """How long to wait for clients."""

    max_head_bytes: Annotated[int, size("1KiB", "1MiB")] = option_for(
        HTTP + FORWARD, default=32 << 10, alias="max_head"
    )
    """The size limit for the request line and all headers together. A request that exceeds it, or
    has more than 100 headers, gets 431."""

    max_connections: Annotated[int, whole_number(1, CONNECTIONS_MAX)] = option_for(
        ALL_PROTOCOLS, default=10_000
    )
    """How many clients the listener serves at a time, across all workers. Further clients wait in
    the kernel's accept queue."""

    @property
    def scope(self) -> str:
        """The id of the set of Kubernetes sites that this listener serves.

        It is empty, except for a listener that was generated for a Gateway.
        """
        return self.name.partition(SCOPE_SEPARATOR)[2]

    @property
    def has_address_lists(self) -> bool:
        """Whether the listener has `from` or `not_from`."""
        return bool(self.from_ or self.not_from)

    @property
    def speaks_http(self) -> bool:
        """Whether clients send HTTP requests to this node."""
        return self.protocol in ("http", "forward")

    @property
    def pools(self) -> tuple[PoolName, ...]:
        """The names of all pools that this listener uses."""
        names = (
            self.pool,
            *(self.split.pools if self.split else ()),
            *(pool for sni in self.sni for pool in sni.pools),
            *(pool for route in self.routes for pool in route.pools),
            *(parent.pool for parent in self.parents),
            *(route.auth.pool for route in self.routes if route.auth is not None),
        )
        return tuple(dict.fromkeys(name for name in names if name is not None))

    @property
    def splits(self) -> tuple[PoolWeights, ...]:
        """The weighted splits between pools in the listener, its `sni` rules and its routes."""
        splits = (
            self.split,
            *(sni.split for sni in self.sni),
            *(route.split for route in self.routes),
        )
        return tuple(split for split in splits if split is not None)

    @property
    def unsplit_pools(self) -> set[PoolName]:
        """The pools that this listener uses directly, and not only as part of a weighted split."""
        names = {self.pool, *(sni.pool for sni in self.sni), *(route.pool for route in self.routes)}
        names.update(parent.pool for parent in self.parents)
        names.update(route.auth.pool for route in self.routes if route.auth is not None)
        return {name for name in names if name is not None}

    @property
    def login_pools(self) -> frozenset[PoolName]:
        """The pools of this listener's `auth` services, except those that are behind `auth` too."""
        protected_pools = {
            pool for route in self.routes if route.auth is not None for pool in route.pools
        }
        auth_pools = {route.auth.pool for route in self.routes if route.auth is not None}
        return frozenset(auth_pools - protected_pools)
