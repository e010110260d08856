"""The tables `[pool.NAME]`: backends, balancing, stickiness and health checks.

In the options' texts, a room is a session whose key many clients share, such as a document. A
finding is a problem that `meshlb status` reports.
"""

from typing import Annotated, ClassVar, Final, Literal, Self

from pydantic import Field, field_validator, model_validator

from meshlb.config.schema.declarations import (
    HTTP,
    PROTOCOLS_WITH_POOLS,
    TCP,
    UDP,
    DeclaredTable,
    option_for,
)
from meshlb.config.schema.probes import (
    PROBE_HEADERS,
    PROBE_PATTERN,
    PROBE_TEXT,
    STATUSES,
    ProbeStepSettings,
)
from meshlb.config.schema.table import LABEL, Table, if_unset
from meshlb.config.schema.tls import PoolTlsSettings
from meshlb.config.values.kinds import (
    BACKEND_SOURCE,
    FLAG,
    HOST_PORT_OR_UNIX,
    PERCENTAGE,
    BackendSource,
    HeaderFields,
    ServicePort,
    duration,
    expression,
    host_text,
    ip_port,
    public_text,
    whole_number,
)
from meshlb.core.affinity.keys.key_form import check_expression
from meshlb.core.affinity.keys.key_kinds import KINDS, KeyKind
from meshlb.core.protocols.proxy_protocol import ProxyTlv, ProxyVersion
from meshlb.model import WEIGHT_MAX, Address, BackendName, PoolName, StickyBy

BACKUP_TIER_MAX: Final = 100
"""The highest tier that a backend's `backup` can have; nobody needs more tiers."""

# Each kind of value below is a regular expression, and its description for errors and the manual.
# `public_text` is for values that are not secret; `host_text` also converts the host name to ASCII.
_REQUEST_PATH = public_text(
    r"/[!-~]{0,1023}", "a path that begins with `/`, printable ASCII without spaces"
)
_METHOD = public_text(r"(?!CONNECT$)[A-Z-]{1,32}", "a method in capitals, such as HEAD or POST")
_HOST_HEADER = host_text(
    r"[A-Za-z0-9.-]{1,253}(:[0-9]{1,5})?",
    "a host name, with or without a port, such as shop.example",
)
_STICKY_NAME = public_text(
    r"[!-~]{1,128}|\{[!-~]{1,256}\}[!-~]{1,128}",
    "1 to 128 printable ASCII characters without spaces, optionally after a namespace of up to 256",
)


_COOKIE_DOMAIN = host_text(
    r"(?=.{1,253}\Z)[A-Za-z0-9-]+(\.[A-Za-z0-9-]+)+", "a domain, such as shop.example"
)
_COOKIE_PATH = public_text(
    r"/[A-Za-z0-9._~%/-]{0,255}", "a path of letters, digits and `._~%/-`, such as /shop"
)

ISSUED_ID_TTL_S: Final = 7_200.0
"""The default `ttl` of an id that only its pin leads to the backend which has issued it. Servlet
containers keep an idle session for 30 minutes, PHP for 24, and Laravel for two hours.
"""

DEFAULT_FINISH_TIME_S: Final = 30.0
"""The default of a sticky rule's `finish_time`."""
_JSON_PATH = public_text(
    r"(?!\$\.)[^.\[\]\s]{1,100}(?:\.[^.\[\]\s]{1,100}){0,15}",
    'the names of nested JSON members, joined by dots, such as "value.sessionId"',
)
_JWT_CLAIM = public_text(r"[!-~]{1,256}", 'the name of a top-level claim, such as "sub"')


class StickySettings(Table):
    """A rule that recognizes a returning client, so that it stays with its backend.

    Rules are tried in order, and the first one that finds a session key is used. Rules after a
    `cookie` rule apply to clients that do not have meshlb's cookie yet. The exception is
    `source-ip` in a pool that also serves a TCP or UDP listener: it then applies only to that
    listener's clients.

    Without any rule, requests are balanced and no client is pinned.
    """

    by: StickyBy
    """Where the session key comes from: meshlb's own encrypted cookie (`cookie`), a cookie of the
    application (`app-cookie`), the client's address (`source-ip`), a header (`header`), a
    query parameter (`query`), the requested path without the query (`url-path`), a path parameter
    (`path`), an element in the SOAP Header of the body (`soap`), or the SHA-256 fingerprint of the
    client's certificate (`certificate`), which also works at TCP listeners with `tls`.

    At TCP listeners, the key can also come from [a connection's first
    bytes](stickiness.md#keys-in-a-tcp-connection): the client id of MQTT (`mqtt`), or the user name
    of RDP (`rdp`).

    Keys are also learned from responses, and pinned to the backend that sent them: from
    `Set-Cookie: NAME=` for `app-cookie`, `query` and `path` rules with that name, from the
    response's header for `header`, and from its SOAP Header for `soap`. Unless `balance` is
    `"rendezvous"`, `url-path`, `query` and `path` also read the `Location` of a 201 or 202.

    Of several cookies with one name, the first that has a pin decides. A `cookie` rule also follows
    [ids that servers issue](stickiness.md#session-ids-that-servers-issue).

    With `soap`, a request waits at most `timeouts.head` for its Header, which must end within the
    first 64 KiB of the body. Attachments (MTOM, SwA, DIME), `gzip` and `deflate` work; binary XML
    does not.
    """

    name: Annotated[str, _STICKY_NAME] | None = if_unset("`MESHLB` for `cookie`, else none")
    """The name of the cookie, header or parameter (`jsessionid` for `;jsessionid=`). For
    `soap` it is the element's name, as `{namespace}local`. It is optional for `cookie`, not allowed
    for `source-ip`, `url-path`, `certificate`, `mqtt` and `rdp`, and required otherwise.

    If several pools use the same cookie name on the same host name, even on different ports, the
    second cookie is named `NAME+POOL`. If a site is served by both HTTPS and plain HTTP, the cookie
    for plain HTTP is named `NAME+POOL+http`.

    Give the pools different names if a page's first requests reach several of them at once.
    """

    regex: Annotated[str, expression(check_expression, "^/rooms/([^/]+)")] | None = None
    """Use only a part of the path, header or parameter as the key: the first group of this
    expression, or the whole match if it has no group. Without a match in the first 4,096 bytes, the
    next rule is tried. `shared` rules search the decoded text. Only for `url-path`, `header`
    and `query`."""

    learn: Annotated[str, _JSON_PATH] | None = None
    """The member of a JSON response in which a backend [returns a new
    id](stickiness.md#ids-that-a-post-returns), such as `"value.sessionId"`. That id is pinned to
    the backend. A key that no backend has issued gets no pin, and the next rule is tried. Only for
    `url-path`, `header` and `query`."""

    jwt_claim: Annotated[str, _JWT_CLAIM] | None = None
    """Read the header or parameter as a [JSON Web Token](stickiness.md#tokens), and use this claim
    as the key, such as `"sub"`. It must be a string or an integer at the top level of the payload;
    otherwise the next rule is tried. A `regex` searches the claim. The signature is not checked, so
    a `limit` by session counts these requests by their address. Only for `header` and `query`."""

    ignore_case: Annotated[bool, FLAG] = False
    """Treat keys that differ only in letter case as one key; `regex` then ignores case too. Not for
    `cookie`, `source-ip` and `certificate`."""

    ipv4_prefix: Annotated[int, whole_number(1, 32)] = 32
    """How many leading bits of an IPv4 address are the key. With 24, all clients of a /24 network
    have one backend, as with nginx's `ip_hash`, so a user may change addresses within it. A change
    begins new sessions. Only for `by = "source-ip"`."""

    ipv6_prefix: Annotated[int, whole_number(1, 128)] = 128
    """The prefix length for IPv6. With 64, a new temporary address keeps its backend."""

    ttl_s: Annotated[float, duration("1s", "7d")] = Field(
        default=1_200.0,
        alias="ttl",
        json_schema_extra={"shown": '`"2h"` for ids that backends issue, else `"20m"`'},
    )
    """How long a pin is kept after its last use. Choose at least the application's own timeout for
    idle sessions. For `app-cookie`, `path`, `soap` and rules with `learn`, the default is two
    hours, or `max_age` if that is shorter. `meshlb drain --wait` waits for as long."""

    max_age_s: Annotated[float, duration("1s", "365d")] | None = Field(
        default=None, alias="max_age"
    )
    """The maximum lifetime of a pin, even if it is in use. It must be at least `ttl`. If it is not
    set, a pin lives for as long as it is used."""

    shared: Annotated[bool, FLAG] = False
    """Whether many clients share a key, as in a document, a conference or a game, and must all be
    at one backend. When the pin moves or is removed, their WebSockets, streams and TCP connections
    are ended, so that they reconnect. A node that cannot reach the backend responds with 503, and
    uses no other one. Different percent-encodings of a key are one key."""

    save_time_s: Annotated[float, duration("0s", "30s")] = Field(default=3.0, alias="save_time")
    """How long a server needs to save a room after its last client has left. When a `shared` key
    moves, its new requests wait for one second, in which its connections are closed, and then for
    this long. They do not wait with `"0s"`, or if the old backend refuses connections. The wait
    does not count against `queue_timeout`. The longest time of a pool's shared rules applies."""

    finish_time_s: Annotated[float, duration("0s", "1m")] = Field(
        default=DEFAULT_FINISH_TIME_S, alias="finish_time"
    )
    """How long a request that cannot be repeated, such as a POST, can stay unanswered at the old
    backend after its `shared` key has moved. Then it gets 504. Shorten it for long polls by POST,
    as in BOSH. The longest time of a pool's shared rules applies."""

    failover: Annotated[bool, FLAG] = True
    """Whether a session moves when its backend is down or unreachable. With `false` its [pin
    stays](stickiness.md#sessions-that-must-not-move): HTTP clients get 503 and TCP clients a reset,
    until the backend is back, an operator moves the pin, or it expires. New sessions go to other
    backends. Not for UDP, parent proxies, or pools with `close_backups`."""

    persistent: Annotated[bool, FLAG] = False
    """Let the cookie survive a restart of the browser, for about the `ttl`. With `false` the
    session ends when the browser is closed. Only for `by = "cookie"`."""

    same_site: Literal["lax", "strict", "none"] | None = if_unset("the browser's default")
    """The cookie's `SameSite` attribute, which decides whether browsers send it with requests that
    come from other sites. `"lax"` sends it when a user follows a link, `"strict"` never, and
    `"none"` always. Use `"none"` if other sites call or embed this one. Browsers accept such a
    cookie only over HTTPS, which a proxy in front may terminate. Only for `by = "cookie"`.

    If it is not set, browsers send the cookie with links. They also send it with the form posts
    that complete a SAML or OpenID Connect login, but only in the cookie's first two minutes (Safari
    and Firefox: always). A later form may reach any backend, and the browser keeps its cookie
    unless that backend sets one. Choose `"none"` if the form itself needs the session.
    """

    secure: Annotated[bool, FLAG] = False
    """Set the cookie's `Secure` attribute even if the request has come by plain HTTP. Use it if a
    load balancer in front terminates TLS without saying so. Clients that do use plain HTTP then
    have no sessions. Only for `by = "cookie"`."""

    partitioned: Annotated[bool, FLAG] = False
    """Set the cookie's `Partitioned` attribute. Browsers that block third-party cookies then keep
    one cookie for each site that embeds this one, so an embedded widget stays with its backend.
    Only for `by = "cookie"` with `same_site = "none"`."""

    domain: Annotated[str, _COOKIE_DOMAIN] | None = if_unset("only the requested host")
    """The cookie's `Domain` attribute, which makes browsers send it to all hosts in that domain.
    With `"shop.example"`, a client that moves from `www.shop.example` to `my.shop.example` keeps
    its backend. Browsers reject the cookie if the requested host is outside the domain. Only for
    `by = "cookie"`."""

    path: Annotated[str, _COOKIE_PATH] = "/"
    """The cookie's `Path` attribute. Browsers send the cookie only with requests for this path and
    those below it, so each other request begins a new session. Only for `by = "cookie"`."""

    @property
    def kind(self) -> KeyKind:
        """The properties of the key source that `by` names, such as its default name."""
        return KINDS[self.by]

    @property
    def is_issued(self) -> bool:
        """Whether the key is usually a session id that only the backend which issued it knows."""
        return self.kind.is_issued or self.learn is not None

    @model_validator(mode="after")
    def _default_ttl_of_issued_ids(self) -> Self:
        if self.is_issued and "ttl_s" not in self.model_fields_set:
            # The table is frozen, so an assignment would be refused.
            vars(self)["ttl_s"] = min(ISSUED_ID_TTL_S, self.max_age_s or ISSUED_ID_TTL_S)
        return self

    @property
    def prefix_lengths(self) -> tuple[int, int] | None:
        """The prefix lengths for IPv4 and IPv6; None if whole addresses are the keys."""
        lengths = self.ipv4_prefix, self.ipv6_prefix
        return None if lengths == (32, 128) else lengths

    @property
    def key_name(self) -> str:
        """The name of the cookie, header or parameter with the key; empty if there is none."""
        return self.name or self.kind.default_name or ""


class PersistenceSettings(StickySettings):
    """A rule for the Gateway API's `sessionPersistence`; see `CookieOptions` for the fields."""

    # Whether the cookie's value travels in a header with the rule's name instead.
    is_in_header: bool = False
    # Whether the cookie restores its pin however long the session has been idle.
    outlives_pin: bool = False


# The kinds of value in `old_proxy`, the table that describes the proxy which meshlb replaces.
_COOKIE_NAME = public_text(
    r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,100}", "a cookie's name, such as SERVERID"
)
_SERVER_IN_COOKIE = public_text(
    r"[!-:<-{}]{1,128}",
    "1 to 128 printable ASCII characters without spaces, semicolons, bars and `~`",
)
_NGINX_SERVER_ADDRESS = public_text(
    r"[ -~]{1,300}", "an address as in nginx's file, such as app1:3000"
)
_COOKIE_ATTRIBUTES = public_text(
    r"[!-~]([ -~]{0,510}[!-~])?", "attributes such as `Path=/; HttpOnly`"
)


class OldServerSettings(Table):
    """A server in the old proxy's file. If none is listed, these are the pool's listed backends.

    List all of them, in the old order, if their cookies, weights or order differ from the backends.
    Neither cookie nor hash then routes to any other backend.
    """

    name: Annotated[BackendName, LABEL]
    """The name of the backend. If the pool has no such backend, the server counts as down."""

    cookie: Annotated[str, _SERVER_IN_COOKIE] | None = if_unset("its `name`")
    """The text that stands for this server in the cookie."""

    weight: Annotated[int, whole_number(1, WEIGHT_MAX)] = 1
    """The server's weight in the `hash`."""

    address: Annotated[str, _NGINX_SERVER_ADDRESS] | None = if_unset("the backend's `address`")
    """The address exactly as in nginx's `server` line, for `hash = "nginx-consistent"`."""


class OldProxySettings(Table):
    """How the proxy that meshlb replaces finds a client's backend.

    A session without a pin [starts there](stickiness.md#sessions-of-another-proxy), so users can
    change between both proxies. `meshlb import` writes this table.

    Drain a backend at both proxies: here the old cookie reaches it for one more `ttl`. A hash
    agrees only while both have the same servers, order, weights and health. In a split, the weights
    choose the pool first. Pools with `sessions_of` each need this table. Hashes that `hash` does
    not list, and dynamic cookies of servers with host names are not followed.
    """

    cookie: Annotated[str, _COOKIE_NAME] | None = None
    """The cookie that names a server. Clients can [choose their
    backend](security.md#clients-and-their-cookies) with it."""

    part: Literal["whole", "prefix", "suffix"] = "whole"
    """The part of the cookie's value that names the server. `"whole"` is HAProxy's `insert` and
    `rewrite`, and needs a `cookie` rule with another name. `"prefix"` is HAProxy's `SERVER~id`, of
    which backends get only the id. `"suffix"` is Tomcat's `id.SERVER`. These two need an
    `app-cookie` rule for the same cookie."""

    set_cookie: Annotated[bool, FLAG] = True
    """Set the whole cookie or its prefix, so that the old proxy finds the sessions that begin here.
    With `false` it is only read.

    Before you remove a table with `part = "prefix"`, set `false`, and wait until the sessions with
    a prefix have ended. Meanwhile, new ids that contain a `~` break.
    """

    attributes: Annotated[str, _COOKIE_ATTRIBUTES] = "Path=/"
    """The attributes with which the old proxy sets a whole cookie."""

    hash: Literal["nginx", "nginx-consistent", "haproxy"] | None = None
    """The hash that chooses in place of `balance`, zones and `slow_start`: nginx's `ip_hash`, its
    `hash … consistent`, or HAProxy's `balance source` with its default `hash-type`. A hash of the
    address needs a `source-ip` rule; for `ip_hash` without `mapped_ipv4`, give that
    `ipv4_prefix = 24`."""

    hash_of: Literal["address", "binary-address", "key"] = "address"
    """What `"nginx-consistent"` hashes: `$remote_addr`, `$binary_remote_addr`, or the key that a
    sticky rule finds, as for `$arg_room`, `$http_x_user` or `$cookie_id`."""

    mapped_ipv4: Annotated[bool, FLAG] = False
    """Hash IPv4 addresses as `::ffff:192.0.2.1`. The old proxy does so if it accepts them on an
    IPv6 socket, as with `bind :::80` or `ipv6only=off`."""

    key_length: Annotated[int, whole_number(1, 16_384)] | None = None
    """The bytes of a key that HAProxy's stick table keeps: its `len`, or 31 without one. A longer
    key starts at the backend that [the loaded table](moving.md#stick-tables) has for these."""

    servers: tuple[OldServerSettings, ...] = Field(default=(), alias="server")
    """The servers as the old proxy knows them."""


class HealthSettings(Table):
    """The health checks, which each node runs against each backend.

    `health = false` in the pool [turns them off](health-checks.md#no-checks).
    """

    # These two are not options. `NoHealthChecks` overrides the second.
    may_be_false: ClassVar[bool] = True
    sends_probes: ClassVar[bool] = True

    path: Annotated[str, _REQUEST_PATH] | None = if_unset("a TCP connect")
    """The path that probes request. A probe succeeds if it gets a well-formed response with an
    expected `status`. Choose a page that fails when the application cannot serve. If it is not set,
    `protocol` and `step` decide how to probe."""

    method: Annotated[str, _METHOD] = "GET"
    """The method of the request for `path`."""

    headers: Annotated[HeaderFields, PROBE_HEADERS] | None = None
    """More headers for the request, such as `Authorization`. Values are never shown."""

    body: Annotated[str, PROBE_TEXT] | None = None
    """The body of the request. Set its `Content-Type` in `headers`."""

    status: Annotated[str, STATUSES] | None = if_unset("200 to 399")
    """The statuses of a healthy backend. Redirects are not followed."""

    drain_status: Annotated[str, STATUSES] | None = None
    """The statuses with which a backend [asks to be drained](backends.md#a-backend-drains-itself),
    such as `"404"`. It keeps its sessions, and gets no new ones until it responds with `status`
    again. These statuses take precedence over `status`, and their body is not examined."""

    expect: Annotated[str, PROBE_TEXT] | None = None
    """A text that must be in the first 64 KiB of the response's body."""

    expect_regex: Annotated[str, PROBE_PATTERN] | None = None
    """A regular expression that must be found in the first 64 KiB of the body."""

    reject: Annotated[str, PROBE_TEXT] | None = None
    """A text that must not be in the first 64 KiB of the body, such as `"maintenance"`."""

    reject_regex: Annotated[str, PROBE_PATTERN] | None = None
    """A regular expression that must not be found in the first 64 KiB of the body."""

    steps: tuple[ProbeStepSettings, ...] = Field(default=(), alias="step")
    """What to send and to expect by TCP or UDP, in place of a `path`. All steps share `timeout`."""

    standby_path: Annotated[str, _REQUEST_PATH] | None = None
    """If `path` selects [a database's primary](databases.md#standbys): the path at which a healthy
    standby responds with an expected `status`, such as `"/replica"`. It is requested from backends
    that are down. A healthy standby gets no clients, and is not a finding."""

    standby_expect: Annotated[str, PROBE_TEXT] | None = None
    """The text that a healthy standby sends in place of what the last `step` expects, such as
    `"role:slave"`. With `path`, it must be in the body at `standby_path`, or else in the body at
    `path`, whatever the status."""

    panic_below: Annotated[float, PERCENTAGE] = 0.0
    """Ignore the checks while less than this share of the backends passes them, like Envoy's panic
    threshold. `"0.01%"` does so only when all fail, and `"0%"` never. Backends then stay up and
    keep their sessions, and `meshlb status` reports it. Those that are drained or in maintenance
    stay so, and are not counted. Do not set it where the check selects a database's primary."""

    host: Annotated[str, _HOST_HEADER] | None = if_unset("the backend's address")
    """The `Host` header of probes. Set it for backends that host several sites and respond with 404
    to a request for their bare address."""

    scheme: Literal["http", "https"] | None = if_unset("the same as for requests")
    """Whether probes use TLS. Set `"https"` for backends that terminate their clients' TLS
    themselves, such as those behind a listener with `protocol = "tcp"`. Such a probe accepts any
    certificate, unless the pool has `tls`."""

    port: Annotated[int, whole_number(1, 65_535)] | None = if_unset("the backend's port")
    """The port to probe. Set it if a separate service reports the backend's health. For instance,
    Patroni reports on port 8008 which PostgreSQL server accepts writes."""

    proxy_protocol: ProxyVersion | None = if_unset("none with `port`, else as for clients")
    """Begin each probe with a PROXY header of this version, like HAProxy's `check-send-proxy`. Set
    it if the service at `port` expects that header. Not for probes by UDP."""

    protocol: Literal["tcp", "grpc", "udp"] = "tcp"
    """How to probe if there is no `path`. `"tcp"` succeeds if the backend's port is open, and
    normally [the server notices nothing](health-checks.md#the-default-probe).
    `"grpc"` asks the gRPC health service about the whole server, and succeeds on `SERVING`. `"udp"`
    sends an empty datagram, and succeeds unless the port or the host is reported unreachable.
    A pool that only UDP listeners use must state its [check](health-checks.md#udp-backends)."""

    interval_s: Annotated[float, duration("50ms", "10m")] = Field(default=2.0, alias="interval")
    """The time between two probes of a backend. Each node sends its own probes. Kubernetes probes
    its pods too, so without `path` a healthy one is probed only once a minute, and less often
    if there are more than 300."""

    timeout_s: Annotated[float, duration("10ms", "1m")] = Field(default=1.0, alias="timeout")
    """How long to wait for the response before a probe fails. Time during which the node itself was
    stalled is not counted."""

    rise: Annotated[int, whole_number(1, 100)] = 2
    """How many probes in a row must succeed to bring a backend up."""

    fall: Annotated[int, whole_number(1, 100)] = 3
    """How many probes in a row must fail to take a backend down, which lets its sessions move. A
    dead backend is detected after about `interval` × `fall`. If the value is too low, a brief
    hiccup moves every session.

    One refused connection moves no session, because the backend may only be restarting. Requests of
    its sessions wait, and are sent as soon as it accepts connections again. They move to another
    backend once it is down or has refused connections for 3 seconds. New clients go to another
    backend at once, and wait only if no other backend is up, not counting backups.
    """

    failures: Annotated[int, whole_number(1, 1_000)] | None = if_unset(
        "only probes take a backend down"
    )
    """Passive health checking: after this many failed requests in a row, from any clients, a
    backend is taken down for the time `rest`. `5` is a common choice. A request fails if the
    backend does not accept the connection, sends an incomplete response, or responds with a 5xx
    status other than 501 and 505. A time-out does not count if the backend may be waiting for more
    of the request's body. Each worker counts separately. At most half of a pool's backends are
    taken down this way, because if all of them fail, the cause is something that they share."""

    rest_s: Annotated[float, duration("1s", "1h")] = Field(default=30.0, alias="rest")
    """How long a backend stays down after too many `failures`. It gets no new requests and no
    probes during this time. Afterwards a successful probe brings it back up, and it keeps the
    sessions that were not used in the meantime. The rest ends early if the pool has no other
    backend left."""

    @property
    def only_connects(self) -> bool:
        """Whether a probe opens a TCP connection, and asks the backend nothing."""
        return self.protocol == "tcp" and self.path is None and not self.steps

    @property
    def has_standbys(self) -> bool:
        """Whether a backend that fails the check may be a healthy standby."""
        return bool(self.standby_path or self.standby_expect)


class NoHealthChecks(HealthSettings):
    """The meaning of `health = false`: each check passes without contacting the backend.

    So a backend that is new, or was down before a reload, comes up in the usual way.
    """

    sends_probes: ClassVar[bool] = False


class BackendHealthSettings(Table):
    """Overrides of the pool's health checks for one backend."""

    scheme: Literal["http", "https"] | None = if_unset("the same as in the pool's `health`")
    """Whether the probes of this backend use TLS."""

    port: Annotated[int, whole_number(1, 65_535)] | None = if_unset(
        "the same as in the pool's `health`"
    )
    """The port to probe for this backend. Set it if several backends on one machine each have their
    own health port."""

    proxy_protocol: ProxyVersion | None = if_unset("the same as in the pool's `health`")
    """The version of the PROXY header that begins the probes of this backend."""


class BackendSettings(Table):
    """One server of a pool. A pool needs at least one, unless it has `discover`."""

    name: Annotated[BackendName, LABEL]
    """The backend's stable name, unique within its pool. Pins refer to this name, so you can change
    the address without losing them."""

    address: Annotated[Address, HOST_PORT_OR_UNIX]
    """The address on which the backend listens.

    A host name is resolved again every two seconds, and sessions follow it to its new address.
    While DNS fails, the last known addresses are used. If the name has several addresses, each
    session stays with one of them, the same on all nodes, and a failing address is skipped.

    `"unix:/run/app.sock"` is a socket on the node's own machine. The node's user needs write access
    to it, and [the systemd service](meshlb.service) cannot see sockets in /tmp or /home. In a
    cluster, give the backend a TCP address for the other nodes, and set the socket in the
    `own_file` on its machine.
    """

    weight: Annotated[int, whole_number(1, WEIGHT_MAX)] = 1
    """The backend's share of the new sessions, relative to the other backends of the pool.
    [`meshlb weight`](backends.md#weights-and-slow-start) overrides it."""

    zone: Annotated[str, LABEL] | None = if_unset("local to all nodes")
    """The site where the backend runs, such as `"east"`. Nodes with the same `node.zone` prefer it
    for new sessions. Other nodes choose it only while no backend in their own zone has capacity. A
    session stays with its backend, whichever node its client reaches."""

    backup: Annotated[int, whole_number(1, BACKUP_TIER_MAX, or_flag=True)] = Field(
        default=0, json_schema_extra={"shown": "`false`"}
    )
    """With `true`, the backend gets new sessions only while no regular backend is up in any zone.
    These sessions stay with it when the others recover, unless the pool has `close_backups`.
    Numbers define tiers, and `true` is the same as `1`: backups with `2` are used only when all
    with `1` are down too."""

    sticky: Annotated[bool, FLAG] = True
    """With `false`, no session is pinned to this backend. Use that for a `backup` that only serves
    a "sorry" page. Clients keep their existing pins, and return to their own backend as soon as it
    is up."""

    proxy_protocol: ProxyVersion | None = if_unset("the same as for the pool")
    """Like the pool's `proxy_protocol`, but only for this backend."""

    health: BackendHealthSettings | None = None


class PoolSettings(DeclaredTable):
    """Backends that serve the same application, and how to choose one."""

    # These two are not options; subclasses override them.
    # Whether backends may be at loopback addresses that DNS or discovery returns.
    allows_loopback: ClassVar[bool] = True
    # The status that replaces the usual error, such as 503, if no backend is available.
    refusal_status: ClassVar[int | None] = None

    # `option_for` takes the listener protocols that an option applies to. Its argument `shown` is
    # the default as the manual describes it.
    balance: Literal["round-robin", "least-connections", "least-sessions", "rendezvous"] | None = (
        option_for(PROTOCOLS_WITH_POOLS, shown="by the hash of the session key, or else in turn")
    )
    """How to choose the backend for a new session; all methods respect `weight`. `"round-robin"`
    takes each backend in turn, and each node starts at a different one. `"least-connections"` takes
    the one with the fewest connections, and `"least-sessions"` the one with the [fewest
    pins](backends.md#fewest-sessions). `"rendezvous"` hashes the session key, so even nodes that
    cannot reach each other choose the same backend. With any method, all nodes hash keys while a
    member is unreachable.

    If it is not set, keys that clients bring are hashed too, and requests without a key go to each
    backend in turn. Unlike `"rendezvous"`, the default still pins the keys in `Location` headers,
    and lets `meshlb rebalance --pool` even out the backends. Hashing is uneven for a few dozen
    keys, so name a method for those."""

    hash_by: Literal["target", "path"] | None = option_for(HTTP, shown="the session key")
    """The part of a request that `balance = "rendezvous"` hashes in a pool without `sticky` rules.
    `"target"` is the path with its query, as the client has sent them, and `"path"` is only the
    path. Use it for caches: all nodes send an address to the same backend, and store no pins."""

    slow_start_s: Annotated[float, duration("0s", "1h")] = option_for(
        PROTOCOLS_WITH_POOLS, default=0.0, alias="slow_start"
    )
    """How long it takes until a backend that is new, up again or back from `meshlb drain` gets its
    full share of the new sessions. The share grows evenly, with every `balance`, and existing
    sessions stay where they are. See [slow start](backends.md#weights-and-slow-start).

    A backend that is alone, or only next to backups, gets everything at once. The addresses of one
    host name have no slow start of their own.
    """

    protocol: Literal["http/1.1", "h2"] = option_for(HTTP, default="http/1.1")
    """The HTTP version to use with the backends, by its ALPN name. Clients may use HTTP/1.1 either
    way. `"h2"` is HTTP/2, which gRPC needs; without `tls` it is spoken with prior knowledge
    (`h2c`). Up to 100 requests of one client then share a connection, which serves another client
    only once it is idle. A WebSocket still gets its own HTTP/1.1 connection, which the backend must
    accept at the same address."""

    proxy_protocol: ProxyVersion | None = option_for(HTTP + TCP, shown="none")
    """Start each connection to a backend with a PROXY protocol header of this version, which tells
    it the client's address. Probes send a header without a client, unless they go to `health.port`.
    Such a connection is reused only for requests from the same client connection. All backends must
    expect the header; if only some do, set the option on those backends instead."""

    proxy_tlvs: tuple[ProxyTlv, ...] = option_for(TCP, default=())
    """What the PROXY header [tells backends about the client's
    TLS](backends.md#tls-details-in-the-proxy-header).
    `"ssl"` is the TLS version, and whether the client has a verified certificate. `"ssl-cn"` adds
    that certificate's common name. `"authority"` is the server name (SNI). It needs
    `proxy_protocol = "v2"`, and only TCP listeners may use the pool."""

    transparent: Annotated[bool, FLAG] = option_for(UDP, default=False)
    """Send datagrams [from their client's address and port](udp.md#keeping-the-clients-address),
    so that a collector can tell devices apart. It is only for one-way protocols, such as syslog,
    traps and NetFlow, because replies bypass the node. Without `CAP_NET_RAW`, or between IPv4 and
    IPv6, the node uses its own address and raises a finding. TCP clients and probes always have the
    node's address."""

    connect_timeout_s: Annotated[float, duration("10ms", "1m")] = option_for(
        HTTP + TCP, default=5.0, alias="connect_timeout"
    )
    """How long to wait for a connection to a backend. A client without a pin then goes to another
    backend. A session tries the same one again while that is up: for three times as long if the
    backend accepts no connection at all, and for twelve times as long if it accepts others."""

    response_timeout_s: Annotated[float, duration("10ms", "1h")] = option_for(
        HTTP, default=60.0, alias="response_timeout"
    )
    """How long to wait for the headers of the backend's response once the request is complete.
    After that the client gets 504."""

    stream_timeout_s: Annotated[float, duration("100ms", "7d")] | None = option_for(
        HTTP, shown="the listener's `timeouts`", alias="stream_timeout"
    )
    """How long a backend may be silent in the middle of a response, such as an event stream. If it
    is longer than the listener's time-outs, it also applies to silent WebSockets, and to a backend
    that does not read a request body. A client that stops reading gets no more time."""

    max_connections: Annotated[int, whole_number(1, 1_000_000)] | None = option_for(
        HTTP + TCP, shown="no limit"
    )
    """The limit on concurrent requests and tunnels per backend, across all nodes. Idle keep-alive
    connections are not counted. At the limit, requests wait in a queue, and new sessions go to a
    backend that has capacity.

    Each node can always use its share of the limit, and at least one connection. Within a second or
    two it can also borrow what other nodes leave unused, so the limit may be exceeded briefly when
    they need their share again. In a partition, each side is limited to the shares of its own nodes
    within seconds.
    """

    queue_timeout_s: Annotated[float, duration("0s", "1h")] = option_for(
        HTTP + TCP, default=5.0, alias="queue_timeout"
    )
    """How long a request may wait while its backend is at `max_connections`. After that the client
    gets 503, but keeps its pin. A client without a pin goes to the first backend that has
    capacity."""

    close_when_down: Annotated[bool, FLAG] = option_for(PROTOCOLS_WITH_POOLS, default=False)
    """Reset all connections to a backend as soon as it is down, so that their clients connect to
    another one. Bytes that the node has not sent yet are discarded, and requests in progress fail.
    Set it where the health check selects [a database's primary](databases.md). By default, open
    connections stay. A drain or maintenance alone closes nothing."""

    close_backups: Annotated[bool, FLAG] = option_for(PROTOCOLS_WITH_POOLS, default=False)
    """Reset all connections to a `backup` as soon as a regular backend, or a backup of an earlier
    tier, takes new sessions again. The sessions of the backup move too, and it gets no client
    until the health checks take the others down again."""

    buffer_requests: Annotated[bool, FLAG] = option_for(HTTP, default=False)
    """Receive the whole body of an HTTP request before a backend is chosen, and send it with a
    `Content-Length`. Set it for servers with few workers, such as gunicorn, uWSGI and Puma, so that
    [slow clients](slow-clients.md) do not occupy them. gRPC calls and upgrades are not buffered.

    If the connection fails before the backend has the whole body, the request is sent again, at
    most twice. Trailers reach only backends with `protocol = "h2"`.
    """

    buffer_responses: Annotated[bool, FLAG] = option_for(HTTP, default=False)
    """Read a response as fast as the backend writes it, and keep what the client has not taken yet.
    No byte is delayed. Event streams, gRPC calls and responses with `X-Accel-Buffering: no` are not
    buffered."""

    sticky: tuple[StickySettings, ...] = option_for(PROTOCOLS_WITH_POOLS, default=())
    """The rules that recognize returning clients, in order. Without any, no client is pinned."""

    old_proxy: OldProxySettings | None = option_for(PROTOCOLS_WITH_POOLS)
    """How the proxy that meshlb replaces finds a client's backend."""

    sessions_of: Annotated[PoolName, LABEL] | None = option_for(
        PROTOCOLS_WITH_POOLS, shown="the pool has its own sessions"
    )
    """Another pool of the same machines, with which this one [shares its
    sessions](stickiness.md#several-pools-one-session). Both need the same names for their backends,
    and a `sticky` rule with the same `by` and `name`. Drains and weights then apply to both.

    A session moves for all these pools if its backend fails in one, though its open connections
    stay. New sessions prefer backends that are up in all. A client that already has several
    sessions follows the one in the named pool. A pool in a `split` cannot share its sessions.
    """

    tls: PoolTlsSettings | None = option_for(HTTP + TCP)
    """TLS to the backends, for requests and probes. By default they get plain text."""

    health: HealthSettings = option_for(PROTOCOLS_WITH_POOLS, default_factory=HealthSettings)
    """How backends are probed. With `false` they are not, and always count as up."""

    discover: Annotated[BackendSource | ServicePort, BACKEND_SOURCE] | None = option_for(
        PROTOCOLS_WITH_POOLS, shown="only the listed backends"
    )
    """Where to discover backends, so that you need not list them. With
    `"dns:app.internal:8080"`, each address of the name is a backend. With
    `"srv:_http._tcp.app.internal"`, each SRV record is one, with the record's port and weight. The
    name is resolved again when its TTL expires, at most once a second and at least once a minute.
    With `"k8s:shop/app:http"`, each [pod of that Service](kubernetes.md#pods) is one.
    Listed backends are used as well, and override discovered ones of the same name.

    An address is its backend's name (`10.1.2.3`, `2001-db8--7`), and IPv6 is used only if there is
    no IPv4. An SRV record is named after its target (`app-0` within the service's domain, otherwise
    `n1.node.consul-21034`), so a StatefulSet's pod gets its sessions back at a new address. Records
    with a higher priority number are backups, and those with weight 0 get almost no sessions. See
    [the guide](backends.md#backends-that-come-and-go).
    """

    resolvers: tuple[Annotated[Address, ip_port()], ...] = option_for(
        PROTOCOLS_WITH_POOLS, default=(), shown="the name servers in `/etc/resolv.conf`"
    )
    """The name servers to query for `discover`, in order, such as `["10.0.0.2:53"]`, or
    `["127.0.0.1:8600"]` for Consul. The name is queried exactly as written, without the machine's
    search domains."""

    backends: tuple[BackendSettings, ...] = option_for(
        PROTOCOLS_WITH_POOLS, default=(), alias="backend"
    )
    """The backends; at least one, unless there is `discover`."""

    @field_validator("health", mode="before")
    @classmethod
    def _read_false_as_no_checks(cls, raw: object) -> object:
        return NoHealthChecks.model_construct(rise=1) if raw is False else raw


class RemotePoolSettings(PoolSettings):
    """A pool that somebody other than the operator has asked for, such as by an Ingress.

    It uses no address of the node's loopback, whatever its names resolve to.
    """

    allows_loopback: ClassVar[bool] = False

    # If false, clients get no new cookie from this pool; existing cookies are still followed.
    begins_sessions: bool = option_for(PROTOCOLS_WITH_POOLS, default=True)
    """See `CookieOptions.begins_sessions`."""

    # The pools that have the same backends and share sessions, each with its sticky rule's name.
    related: tuple[tuple[PoolName, str], ...] = option_for(PROTOCOLS_WITH_POOLS, default=())
    """See `KeyRule.related_pools`."""

    seals_as: PoolName | None = option_for(PROTOCOLS_WITH_POOLS, shown="its own name")
    """The name of the pool to which its cookies, and the values of its header rule, are bound."""


class UnresolvedPoolSettings(RemotePoolSettings):
    """A pool without backends, which takes the share of an HTTPRoute's invalid references."""

    refusal_status: ClassVar[int | None] = 500
