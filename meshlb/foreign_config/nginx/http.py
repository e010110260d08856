"""Reads the `http` blocks of nginx into a draft: addresses, servers and upstreams.

Each `listen` address becomes one listener, with the routes and certificates of all its servers.
`routes` converts what a server does to a request, `pools` the upstreams, and `stream` TCP and UDP.

`_Http.read` first groups the servers by address (`ListenSocket`), and then converts each group. A
`Loss` is an access rule that cannot be converted. Its place is *closed*: all requests that it might
have matched are refused until the user has reviewed it (see `closing`).
"""

import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import field, replace
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Final

from meshlb.config.schema.listener import ListenerSettings, TimeoutSettings
from meshlb.foreign_config.addresses import listener_addresses
from meshlb.foreign_config.draft import (
    IDLE_S,
    IDLE_S_MAX,
    NOT_FOUND,
    Draft,
    ListenerDraft,
    LostRule,
    Options,
    Requests,
    Row,
    fits,
    parse_number,
    refusal,
)
from meshlb.foreign_config.nginx import stream as nginx_stream
from meshlb.foreign_config.nginx.access import closing_status, refuses
from meshlb.foreign_config.nginx.conditions import host_criterion, host_patterns, lookup_order
from meshlb.foreign_config.nginx.directives import Loss, instead_of, loss_of
from meshlb.foreign_config.nginx.locations import all_within
from meshlb.foreign_config.nginx.logs import read_log, read_tracing
from meshlb.foreign_config.nginx.pools import (
    HttpBlock,
    demands_on_clients,
    seconds_of,
    tls_versions,
)
from meshlb.foreign_config.nginx.redirects import is_error
from meshlb.foreign_config.nginx.routes import read_routes
from meshlb.foreign_config.nginx.server_draft import RouteDraft, ServerDraft
from meshlb.foreign_config.nginx.shared_limits import PoolTimeouts, shared_limit
from meshlb.foreign_config.nginx.syntax import NO_SUCH_FILE, Directive, Files, Scope
from meshlb.foreign_config.notes import NO_HTTP3, ROUTE_LOST, unset
from meshlb.foreign_config.routing.criteria import (
    ALWAYS,
    Case,
    Condition,
    TooManyCasesError,
    all_of,
    joined,
    one_of,
    options_of,
)
from meshlb.foreign_config.routing.limits import bytes_of
from meshlb.foreign_config.routing.ordered_rules import OrderedRules
from meshlb.foreign_config.source import SourceLine, UnreadableError
from meshlb.model import Address
from meshlb.records import dataclass

ROUTES_MAX: Final = 200_000
"""The most routes of one listener.

Thousands of sites need some tens of thousands of routes; an import beyond the limit fails.
"""

_CLIENT_FIELDS: Final = ("forwarded", "proxy_protocol", "x-forwarded-for")
_IN_ENVIRONMENT: Final = re.compile(r"\$(?:([A-Z][A-Z0-9_]*)\b|\{([A-Z][A-Z0-9_]*)\})", re.ASCII)
_DEFINED: Final = re.compile(r"\b(?:geo|map|set)\s[^;{}]*?\$\{?([A-Z][A-Z0-9_]*)", re.ASCII)
_RESTRICTING: Final = {"auth", "client_ca", "from", "not_from", "refuse", "users_file"}
_NO_NAME: Final = "expected a host name, or `*.` and a name: write a route for each host"
_ONE_SITE: Final = (
    "`hosts` in `tls` cannot have this server's patterns of names: list each name there, or give "
    "this site a listener of its own"
)
_ONE_IDLE_TIME: Final = "a listener has one time for all silent clients: see `timeouts.idle`"

_HostRoutes = tuple[tuple[int, int], Condition, Sequence[RouteDraft]]
"""The `lookup_order` of some hosts, the condition for them, and their routes."""


@dataclass(frozen=True, slots=True)
class ServerBlock:
    """A `server` block, and the hosts for which it answers.

    `lost_names` are those that routes cannot match, if the server refuses some clients.
    """

    scope: Scope
    hosts_of_names: tuple[tuple[str, ...], ...]
    lost_names: tuple[Directive, ...]

    @property
    def names(self) -> tuple[str, ...]:
        """The hosts of all its names; `.a.test` stands for a domain and its subdomains."""
        return tuple(dict.fromkeys(host for hosts in self.hosts_of_names for host in hosts))

    @property
    def block(self) -> Directive:
        """The `server` block itself."""
        return self.scope.blocks[0]


@dataclass(slots=True)
class ListenSocket:
    """An address, and the servers that listen on it, the default one first.

    `owners` has the server for each name, which is the first one in the file.
    """

    place: SourceLine
    has_tls: bool = False
    has_http2: bool = False
    has_proxy_protocol: bool = False
    servers: list[ServerBlock] = field(default_factory=list)
    owners: dict[str, ServerBlock] = field(default_factory=dict)
    losses: dict[int, list[Loss]] = field(default_factory=dict)
    """The rules that cannot be kept at this address, by the `id` of their server."""
    taken: dict[str, ServerBlock] = field(default_factory=dict)
    """Like `owners`, but also with the hosts of names that nginx ignores; see `add_name`."""

    def add_name(self, hosts: tuple[str, ...], server: ServerBlock) -> str | None:
        """Give `server` the hosts of one name, or return the first one that is taken.

        nginx then ignores the whole name, but its earlier hosts stay taken.
        """
        for host in hosts:
            if host in self.taken:
                return host
            self.taken[host] = server
        self.owners |= dict.fromkeys(hosts, server)
        return None


def read(text: str, start: SourceLine, draft: Draft) -> None:
    """Fill `draft` from the text of an nginx configuration, whose first line is `start`.

    Raises:
        UnreadableError: the text is no such configuration, or has no `server`.
    """
    text = _filled_in(text, start, draft)
    top = Directive(start, "", (), Files(draft.notes, Path(start.file).parent).read(text, start))
    # A file of `conf.d` or `sites-enabled` is the inside of an `http` block.
    https = [*top.all("http"), *([top] if any(top.all("server", "upstream")) else [])]
    streams = list(top.all("stream"))
    directory = Path(start.file).parent.absolute()
    for http in https:
        _Http(draft, http, directory).read()
    for stream in streams:
        nginx_stream.read(stream, draft, directory)
    for each in () if any(http is top for http in https) else top.block or ():
        if each.name not in ("http", "stream") and (instead := instead_of(each)):
            draft.notes.add(each.place, each.text if each.name == "include" else each.name, instead)
    _close_wider_listeners(draft)
    if not any(any(each.all("server")) for each in (*https, *streams)):
        raise UnreadableError(f"{start.file}: expected a `server` block, and found none")


def _close_wider_listeners(draft: Draft) -> None:
    """Close a wildcard listener that would get the clients of a restricted one on its port."""

    def rules(listener: ListenerDraft) -> list[object]:
        return [listener.options, *(row.options for row in listener.routes)]

    places = (place for rule in draft.lost for place in rule.places())
    closed = {id(each.listener if isinstance(each, Requests) else each) for each in places}
    for wide in (each for each in draft.listeners if each.bind.host in ("0.0.0.0", "::")):
        for own in (each for each in draft.listeners if each.bind.port == wide.bind.port):
            if own.protocol != wide.protocol or own is wide or not own.bind.meets(wide.bind):
                continue
            tables = (own.options, own.options.get("tls", {}), *(r.options for r in own.routes))
            is_restricted = any(_RESTRICTING.intersection(each) for each in tables)
            is_restricted |= not (own.routes or own.has_target)
            if id(own) in closed or (is_restricted and rules(own) != rules(wide)):
                is_local = own.bind.host.startswith("127.") or own.bind.host == "::1"
                there = [Requests(wide, {"from": ["127.0.0.0/8", "::1"]} if is_local else {})]
                instead = f"its clients would reach {wide.bind}: give each listener one address"
                draft.lost.append(LostRule(own.place, own.title, instead, there.copy))


def _filled_in(text: str, start: SourceLine, draft: Draft) -> str:
    """Return a template with its environment variables replaced, as nginx' Docker image does.

    nginx has no upper-case variables, so any file that has them is taken for a template.
    """

    def value(match: re.Match[str]) -> str:
        name = match[1] or match[2]
        if name in own:
            return match[0]
        if name not in os.environ and "#" not in match.string[: match.start()]:
            draft.notes.add(place, match[0], unset("nginx", name))
        return os.environ.get(name, match[0])

    own = set(_DEFINED.findall(text))
    lines = []
    for number, line in enumerate(text.split("\n"), start.line):
        place = SourceLine(start.file, number)
        lines.append(_IN_ENVIRONMENT.sub(value, line))
    return "\n".join(lines)


class _Http:
    def __init__(self, draft: Draft, http: Directive, directory: Path) -> None:
        self.draft = draft
        self.notes = draft.notes
        self.http = http
        self.directory = directory
        self.common = HttpBlock(draft, http, directory)
        self.timeouts = PoolTimeouts(draft)
        self.closed: dict[tuple[SourceLine, str, str], list[Requests]] = {}

    def read(self) -> None:
        scope = Scope((self.http,))
        sockets: dict[Address, ListenSocket] = {}
        for each in self.http.all("split_clients"):
            if each.value == "$otel_trace_id":  # It samples traces.
                scope.usage.mark(each)
        for each in (line for made in self.http.all("geo", "map") for line in made.all("include")):
            self.notes.about(each, NO_SUCH_FILE)
        for block in self.http.all("server"):
            self._listen(self._server(scope.within(block)), sockets)
        for address, socket in sockets.items():
            self._read_socket(address, socket)

    def _server(self, scope: Scope) -> ServerBlock:
        """Read the hosts of a server, except names such as `_`, which no request has."""
        names = list[tuple[str, ...]]()
        lost = list[Directive]()
        for directive in scope.own("server_name"):
            for name in directive.words:
                names.append(found := tuple(host_patterns(name or "~^$")))
                line = replace(directive, words=(name,))
                if not found and name[:1] in "~$" and refuses(scope.blocks[0]):
                    lost.append(line)
                elif not found and name[:1] in "~$":
                    self.notes.loses_route(line, _NO_NAME)
                elif not found and name != "_":
                    self.notes.about(line, _NO_NAME)
        return ServerBlock(scope, tuple(names), tuple(lost))

    def _listen(self, server: ServerBlock, sockets: dict[Address, ListenSocket]) -> None:
        http2 = server.scope.last("http2")
        is_old_tls = server.scope.value("ssl") == "on"
        listens = list(server.scope.own("listen")) or [
            Directive(server.block.place, "listen", ("80",))
        ]
        for listen in listens:
            text, *flags = listen.words or ("80",)
            found = listener_addresses(text if ":" in text or not text.isdigit() else f"*:{text}")
            found = found or listener_addresses(f"{text}:80")
            if not found or "quic" in flags:
                instead = ROUTE_LOST + "expected an IP address and a port; left out"
                self.notes.about(listen, NO_HTTP3 if "quic" in flags else instead)
                continue
            if "ipv6only=off" in flags and found[0].host == "::":
                found.append(Address("0.0.0.0", found[0].port))
                self.draft.mapped.add(found[-1])
            for address in found:
                socket = sockets.setdefault(address, ListenSocket(listen.place))
                socket.has_tls |= "ssl" in flags or is_old_tls
                socket.has_http2 |= "http2" in flags or (
                    http2 is not None and http2.words == ("on",)
                )
                socket.has_proxy_protocol |= "proxy_protocol" in flags
                is_default = "default_server" in flags or "default" in flags
                socket.servers.insert(0 if is_default else len(socket.servers), server)
                for hosts in server.hosts_of_names:
                    name = socket.add_name(hosts, server)
                    if name and socket.taken[name] is not server:
                        line = socket.taken[name].block.place.line
                        instead = f"line {line} already has this name at {address}"
                        instead += ", and answers for it" if name in socket.owners else ""
                        self.notes.add(server.block.place, f"server_name {name}", instead)

    def _read_socket(self, address: Address, socket: ListenSocket) -> None:
        name = "https" if socket.has_tls else "http"
        if address.port != (443 if socket.has_tls else 80):
            name += f"-{address.port}"
        name += "-ipv6" if ":" in address.host else ""
        listener = self.draft.add_listener(socket.place, name, address, f"listen {address}")
        if socket.has_http2:
            listener.options["http2"] = True
        if socket.has_proxy_protocol:
            listener.options["proxy_protocol"] = True
            if () in [each.scope.group("set_real_ip_from") for each in socket.servers]:
                instead = "meshlb takes the address in the PROXY header for that of the client"
                self.notes.add(socket.place, "proxy_protocol without set_real_ip_from", instead)
        elif trusted := self._trusted(socket):
            listener.options["trusted_proxies"] = trusted
        scopes = [server.scope for server in socket.servers]
        if len({scope.value("http2") == "on" for scope in scopes}) > 1:
            self.notes.add(socket.place, "http2", "applies to all servers at this address")
        if "on" in {scope.value(name) for scope in scopes for name in ("gzip", "brotli")}:
            listener.options["compress"] = True
        _read_header_limits(socket, listener)
        for scope in scopes:
            self._read_client_limits(scope, listener)
        read_log(scopes, listener, self.notes)
        read_tracing(scopes, listener, self.notes)
        if socket.has_tls:
            self._read_tls(address, socket, listener)
        try:
            self._read_routes(socket, listener)
        except TooManyCasesError:
            instead = (
                "the servers at this address need too many routes, one for each combination of "
                "hosts, paths and conditions"
            )
            raise UnreadableError(f"{socket.place}: {instead}") from None

    def _read_client_limits(self, server: Scope, listener: ListenerDraft) -> None:
        """Wait for idle clients at least as long as `server` and its locations did."""
        for scope in (server, *all_within(server)):
            if scope.value("proxy_ignore_client_abort") == "on":
                listener.options["abort_on_close"] = False
            for name in ("client_body_timeout", "keepalive_timeout", "send_timeout"):
                if (each := scope.last(name)) is None:
                    continue
                seconds = seconds_of(each.value) or 0
                if seconds > IDLE_S:
                    listener.wait_for_client(min(seconds, IDLE_S_MAX))
                if seconds > IDLE_S_MAX or (seconds < IDLE_S and name != "keepalive_timeout"):
                    self.notes.about(each, _ONE_IDLE_TIME)

    def _read_routes(self, socket: ListenSocket, listener: ListenerDraft) -> None:
        """Add the routes of all servers, in the order in which nginx looks for hosts."""
        found: list[_HostRoutes] = []
        patterns = [each for each in socket.owners if "*" in each or each.startswith("~")]
        lost = [line for server in socket.servers[1:] for line in server.lost_names]
        for line in socket.servers[0].lost_names:
            self.notes.about(line, _NO_NAME)
        closing = [RouteDraft(ALWAYS, {}, line.place, loss=Loss(line, _NO_NAME)) for line in lost]
        found.append((_BEFORE_EXPRESSIONS, ALWAYS, closing))
        for server in {id(each): each for each in socket.servers}.values():
            self.common.losses += socket.losses.get(id(server), ())
            answers = read_routes(ServerDraft(self.common, server.scope, listener, self.timeouts))
            is_default = server is socket.servers[0]
            names = [each for each in server.names if socket.owners.get(each) is server]
            for turn, group in groupby(sorted(names, key=lookup_order), lookup_order):
                # The default server answers for all other hosts anyway.
                own = [e for e in group if not is_default or lost or _is_among(e, patterns)]
                is_expression = bool(own) and own[0].startswith("~")
                order = (turn[0], patterns.index(own[0])) if is_expression else turn
                found.append((order, one_of(map(host_criterion, own)), answers))
            if is_default:
                found.append((_LAST, ALWAYS, answers))
        self._add_routes(listener, sorted(found, key=itemgetter(0)))

    def _add_routes(self, listener: ListenerDraft, servers: Iterable[_HostRoutes]) -> None:
        rules = OrderedRules[RouteDraft](ROUTES_MAX)
        for turn, hosts, answers in servers:
            for answer in answers:
                where = all_of([hosts, answer.where])
                if answer.loss is None:
                    rules.add(where, answer)
                else:  # Keep the routes behind this refusal, because the user will remove it.
                    rules.routes += [(case, answer) for case in rules.untaken(where)]
                    self._places_of(answer.loss)
            if turn not in (_BEFORE_EXPRESSIONS, _LAST):
                # A request for these hosts must not fall through to another server's routes.
                rules.add(hosts, RouteDraft(hosts, refusal(NOT_FOUND), self.http.place))
        for case, answer in _needed(rules.routes):
            options = options_of(case, answer.options)
            if answer.loss is None:
                listener.routes.append(Row(answer.place, options, answer.comment))
            else:
                place = Requests(listener, options, len(listener.routes))
                self._places_of(answer.loss).append(place)
        listener.options["first_route_wins"] = True

    def _places_of(self, loss: Loss) -> list[Requests]:
        """Register a loss once, and return its list of places to close, for the caller to fill."""
        key = loss.line.place, loss.line.text, loss.instead
        if key not in self.closed:
            self.closed[key] = []
            is_doubt = loss.is_doubt and not _refuses_by_query(loss.line)
            self.draft.lost.append(LostRule(*key, self.closed[key].copy, is_doubt))
        return self.closed[key]

    def _trusted(self, socket: ListenSocket) -> list[str]:
        """Return the proxies in front whose header fields are trusted."""
        found: dict[str, None] = {}
        for server in socket.servers:
            for each in server.scope.group("set_real_ip_from"):
                if each.words and fits("listener.*.trusted_proxies", each.words[0]):
                    found.setdefault(each.words[0])
                elif each.value != "unix:":
                    self.notes.about(each, "expected an address or a network; left out")
            header = server.scope.last("real_ip_header")
            header = header or next(iter(server.scope.peek("set_real_ip_from")), None)
            if header is not None and header.text.lower().split()[-1] not in _CLIENT_FIELDS:
                instead = (
                    "meshlb reads the client's address from X-Forwarded-For or Forwarded: have "
                    "the proxy in front send one of these"
                )
                self.notes.about(header, instead)
        return list(found)

    # TLS -------------------------------------------------------------------------------------

    def _read_tls(self, address: Address, socket: ListenSocket, listener: ListenerDraft) -> None:
        tls = listener.options.setdefault("tls", {})
        read: set[int] = set()
        for server in socket.servers:
            scope = server.scope
            certificates = scope.group("ssl_certificate")
            keys = scope.group("ssl_certificate_key")
            # Servers may inherit the same one.
            if certificates and id(certificates[0]) not in read:
                read.add(id(certificates[0]))
                for cert, key in zip(certificates, keys, strict=False):
                    if cert.words and key.words and "$" not in cert.text:
                        files = [str(self.directory / each.words[0]) for each in (cert, key)]
                        listener.add_certificate(cert.place, files[0], files[1])
            tls |= tls_versions(scope, self.notes)
            # A handshake comes before everything else, even before a `return`.
            lines = [*scope.group("ssl_reject_handshake")]
            if any(each.value != "off" for each in scope.peek("ssl_verify_client")):
                lines += scope.group("ssl_ocsp")
            socket.losses[id(server)] = [*filter(None, map(loss_of, lines))]
        self._read_clients(socket, tls)
        if not listener.certificates:
            listener.waits_for = "a certificate"
            tls |= {"cert": "tls/cert.pem", "key": "tls/key.pem"}
            instead = ROUTE_LOST + "set `cert` and `key` of the listener"
            self.notes.add(socket.place, f"listen {address} without a certificate", instead)

    def _read_clients(self, socket: ListenSocket, tls: Options) -> None:
        """Read each server's client certificate checks; the default server's cover other names."""
        serving = [each for each in socket.servers if not _is_closed(each)]
        demands = [demands_on_clients(each.scope, self.directory) for each in serving]
        is_default = bool(serving) and serving[0] is socket.servers[0]
        are_alike = bool(demands) and all(each == demands[0] for each in demands)
        usual = demands[0] if is_default or are_alike else {}
        tls |= usual
        hosts: dict[str, Options] = {}
        for server, own in zip(serving, demands, strict=True):
            names = [name for name in server.names if socket.owners.get(name) is server]
            exact = [name for name in names if fits("listener.*.tls.hosts.*.names", name)]
            if own != usual and exact:
                hosts[exact[0]] = {"names": exact, **own}
            if own and own != usual and exact != names:
                verify = server.scope.last("ssl_verify_client")
                assert verify is not None
                socket.losses[id(server)].append(Loss(verify, _ONE_SITE))
            elif own != usual and exact != names:
                self.notes.add(server.block.place, "ssl_verify_client off", _ONE_SITE)
        if hosts:
            tls["hosts"] = [*hosts.values()]


_BEFORE_EXPRESSIONS: Final = (3, -1)
_LAST: Final = (4, 0)
"""Sort keys next to those of `lookup_order`: for `lost_names`, and for the default server."""


def _refuses_by_query(line: Directive) -> bool:
    """Return whether an `if` refuses a parameter in `$request_uri`, which no route looks for."""
    names_parameter = re.match(r"if \( ?\$request_uri ~\*? .*[\w)]=", line.text)
    return bool(names_parameter) and any(map(is_error, line.block or ()))


def _is_among(host: str, patterns: Iterable[str]) -> bool:
    """Return whether another pattern may match the hosts that `host` does."""
    own = frozenset([host_criterion(host)])
    return any(joined(own, frozenset([host_criterion(each)])) for each in patterns if each != host)


def _needed(routes: Sequence[tuple[Case, RouteDraft]]) -> Sequence[tuple[Case, RouteDraft]]:
    """Drop each 404 route that shadows no later route, as unmatched requests get 404 anyway."""
    found: list[tuple[Case, RouteDraft]] = []
    later: dict[str, list[Case]] = {}
    for case, answer in reversed(routes):
        host = next((each.value for each in case if each.option == "host" and each.holds), "")
        if answer.options.get("refuse") != NOT_FOUND:
            later.setdefault(host if "*" not in host else "", []).append(case)
        elif not any(
            joined(case, each)
            for there in ({host, ""} if host and "*" not in host else later)
            for each in later.get(there, ())
        ):
            continue
        found.append((case, answer))
    return found[::-1]


def _is_closed(server: ServerBlock) -> bool:
    """Return whether a server refuses everybody, as many do for unknown names."""
    has_exceptions = server.block.names & {"break", "if", "location", "rewrite"}
    if closing_status(server.scope) is not None and not has_exceptions:
        return True
    return any(each.value == "on" for each in server.scope.peek("ssl_reject_handshake"))


def _read_header_limits(socket: ListenSocket, listener: ListenerDraft) -> None:
    """Give request headers the most time and space that one of the listener's servers gave them."""
    default = socket.servers[0].scope
    servers = [each.scope for each in socket.servers if not _is_closed(each)]
    # Until it has read `Host`, nginx uses the limits of the default server, even of a closed one.
    name = "client_header_timeout"
    times = [seconds_of(each.value(name) or default.value(name)) for each in servers]
    times += filter(None, [seconds_of(default.value(name))])
    sizes = [*map(_header_bytes, servers), *filter(None, [_header_bytes(default)])]
    if seconds := shared_limit(times, TimeoutSettings.model_fields["head_s"].default):
        listener.options.setdefault("timeouts", {})["head"] = seconds
    default_bytes = ListenerSettings.model_fields["max_head_bytes"].default
    if size_bytes := shared_limit(sizes, default_bytes):
        listener.options["max_head"] = size_bytes


def _header_bytes(server: Scope) -> int | None:
    buffers = server.last("large_client_header_buffers")
    if buffers is None or not buffers.words[1:]:
        return None
    return (parse_number(buffers.value) or 1) * bytes_of(buffers.words[1])
