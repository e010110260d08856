"""Reads the `http` blocks of nginx into a draft: addresses, servers and upstreams.

Each `listen` address becomes one listener, with the routes and certificates of all its servers.
`routes` converts what a server does to a request, `pools` the upstreams, and `stream` TCP and UDP.

`_HttpReader.read` first groups the servers by address (`ListenSocket`), and then converts each
group. What cannot be converted becomes a note for the user. If that is an access rule
(`LostAccessRule`), the import also fails closed: all requests that the rule might have matched are
refused until the user has reviewed it (see `closing`).
"""

import os
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import field, replace
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Final

from meshlb.config.schema.listener import ListenerSettings, TimeoutSettings
from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import variables_in
from meshlb.foreign_syntax.source import SourceLine, UnreadableError
from meshlb.migration.addresses import listener_addresses
from meshlb.migration.draft import (
    DEFAULT_IDLE_S,
    IDLE_S_MAX,
    NOT_FOUND,
    Draft,
    ListenerDraft,
    LostRule,
    Options,
    Requests,
    Row,
    is_valid_option,
    parse_number,
    refusal_option,
)
from meshlb.migration.nginx import stream as nginx_stream
from meshlb.migration.nginx.access import (
    expect_proxy_header,
    may_refuse,
    status_for_everybody,
)
from meshlb.migration.nginx.conditions import host_criterion, host_patterns, lookup_order
from meshlb.migration.nginx.directives import LostAccessRule, advice_for, as_lost_rule
from meshlb.migration.nginx.locations import all_locations_in
from meshlb.migration.nginx.logs import read_log, read_tracing
from meshlb.migration.nginx.pools import (
    HttpBlock,
    client_verification_options,
    seconds_of,
    tls_version_options,
)
from meshlb.migration.nginx.routes import read_routes
from meshlb.migration.nginx.server_draft import RouteDraft, ServerDraft
from meshlb.migration.nginx.shared_limits import PoolTimeouts, shared_limit
from meshlb.migration.nginx.syntax import MISSING_FILE_ADVICE, Files, Scope
from meshlb.migration.notes import (
    HARMLESS,
    NO_HTTP3_ADVICE,
    ROUTE_LOST,
    unset_variables_advice,
)
from meshlb.migration.routing.criteria import (
    ALWAYS,
    Case,
    Condition,
    TooManyCasesError,
    all_of,
    intersect_cases,
    one_of,
    to_route_options,
)
from meshlb.migration.routing.limits import parse_size
from meshlb.migration.routing.ordered_rules import CaseIndex, OrderedRules
from meshlb.model import Address
from meshlb.records import dataclass

ROUTES_MAX: Final = 200_000
"""The most routes of one listener.

Thousands of sites need some tens of thousands of routes; an import beyond the limit fails.
"""

_SUPPORTED_REAL_IP_HEADERS: Final = ("proxy_protocol", "x-forwarded-for")
"""The values of `real_ip_header` for which meshlb has a counterpart."""
_ENVIRONMENT_VARIABLE: Final = re.compile(
    r"\$(?:([A-Z][A-Z0-9_]*)\b|\{([A-Z][A-Z0-9_]*)\})", re.ASCII
)
"""Matches `$NAME` or `${NAME}` in upper case, as in a template for `envsubst`."""
_DEFINED_VARIABLE: Final = re.compile(
    r"\b(?:geo|map|set)\s[^;{}]*?\$\{?([A-Z][A-Z0-9_]*)", re.ASCII
)
"""Matches an upper-case variable that the file itself defines."""
_ACCESS_OPTIONS: Final = {"auth", "client_ca", "from", "not_from", "refuse", "users_file"}
"""The options of a listener, its `tls` or a route that restrict access."""
_BAD_SERVER_NAME_ADVICE: Final = (
    "expected a host name, or `*.` and a name: write a route for each host"
)
_TLS_HOSTS_ADVICE: Final = (
    "`hosts` in `tls` cannot have this server's patterns of names: list each name there, or give "
    "this site a listener of its own"
)
_UNDERSCORES_ADVICE: Final = (
    "another server at this address dropped such headers, so all do: see `drop_underscore_headers`"
)
_IDLE_TIMEOUT_ADVICE: Final = "a listener has one time for all silent clients: see `timeouts.idle`"

_HostRoutes = tuple[tuple[int, int], Condition, Sequence[RouteDraft]]
"""The `lookup_order` of some hosts, the condition for them, and their routes."""


@dataclass(frozen=True, slots=True)
class ServerBlock:
    """A `server` block, and the hosts for which it answers.

    Attributes:
        hosts_by_name: for each name in `server_name`, the host patterns of routes.
        lost_names: a `server_name` directive for each name that routes cannot match, such as an
            unsupported regex. They are kept only if the server may refuse some clients.
    """

    scope: Scope
    hosts_by_name: tuple[tuple[str, ...], ...]
    lost_names: tuple[Directive, ...]

    @property
    def hosts(self) -> tuple[str, ...]:
        """The host patterns of all its names; `.a.test` gives the domain and its subdomains."""
        return tuple(dict.fromkeys(host for hosts in self.hosts_by_name for host in hosts))

    @property
    def block(self) -> Directive:
        """The `server` block itself."""
        return self.scope.blocks[0]


@dataclass(slots=True)
class ListenSocket:
    """A `listen` address, and the servers that listen on it.

    Attributes:
        source_line: the line of the first `listen` with this address.
        servers: the default server comes first.
        server_by_host: the server that answers for each host. If several name the same host, that
            is the first one in the file.
    """

    source_line: SourceLine
    has_tls: bool = False
    has_http2: bool = False
    has_proxy_protocol: bool = False
    servers: list[ServerBlock] = field(default_factory=list)
    server_by_host: dict[str, ServerBlock] = field(default_factory=dict)
    lost_tls_rules: dict[int, list[LostAccessRule]] = field(default_factory=dict)
    """The access rules of TLS handshakes that cannot be converted, by the `id` of their server."""
    taken_hosts: dict[str, ServerBlock] = field(default_factory=dict)
    """Like `server_by_host`, but also with the hosts of names that nginx ignores; see `add_name`.
    """

    def add_name(self, hosts: tuple[str, ...], server: ServerBlock) -> str | None:
        """Give `server` the hosts of one `server_name`; return None if that succeeds.

        If a host is already taken, return it. nginx then ignores the whole name, but the hosts
        before the conflicting one stay taken.
        """
        for host in hosts:
            if host in self.taken_hosts:
                return host
            self.taken_hosts[host] = server
        self.server_by_host |= dict.fromkeys(hosts, server)
        return None


def read(text: str, start: SourceLine, draft: Draft) -> None:
    """Fill `draft` from the text of an nginx configuration, whose first line is `start`.

    Raises:
        UnreadableError: the text is not an nginx configuration, or has no `server`.
    """
    text = _substitute_environment(text, start, draft)
    top = Directive(start, "", (), Files(draft.notes, Path(start.file).parent).read(text, start))
    http_blocks = [*top.find_all("http")]
    if any(top.find_all("server", "upstream")):
        # A file of `conf.d` or `sites-enabled` is the inside of an `http` block.
        http_blocks.append(top)
    stream_blocks = list(top.find_all("stream"))
    directory = Path(start.file).parent.absolute()

    for http in http_blocks:
        _HttpReader(draft, http, directory).read()
    for stream in stream_blocks:
        nginx_stream.read(stream, draft, directory)

    if not any(http is top for http in http_blocks):
        # Note the directives of nginx's main context.
        for directive in top.block or ():
            if directive.name not in ("http", "stream") and (advice := advice_for(directive)):
                shown = directive.text if directive.name == "include" else directive.name
                draft.notes.add(directive.place, shown, advice)
    _protect_specific_listeners(draft)
    if not any(any(block.find_all("server")) for block in (*http_blocks, *stream_blocks)):
        raise UnreadableError(f"{start.file}: expected a `server` block, and found none")


def _protect_specific_listeners(draft: Draft) -> None:
    """Fail closed where a wildcard listener would get the clients of a restricted listener.

    nginx can listen on both `*:80` and `10.0.0.1:80`, with different access rules. In meshlb only
    one of the two listeners remains, so clients of the specific address could bypass its rules.
    """

    def all_options(listener: ListenerDraft) -> list[object]:
        return [listener.options, *(row.options for row in listener.routes)]

    all_affected = (affected for rule in draft.lost for affected in rule.places())
    ids_with_lost_rules = {
        id(affected.listener if isinstance(affected, Requests) else affected)
        for affected in all_affected
    }

    by_port: dict[int, list[ListenerDraft]] = {}
    for listener in draft.listeners:
        by_port.setdefault(listener.bind.port, []).append(listener)
    for wildcard in (other for other in draft.listeners if other.bind.host in ("0.0.0.0", "::")):
        for specific in by_port[wildcard.bind.port]:
            if (
                specific.protocol != wildcard.protocol
                or specific is wildcard
                or not specific.bind.meets(wildcard.bind)
            ):
                continue
            tables = (
                specific.options,
                specific.options.get("tls", {}),
                *(route.options for route in specific.routes),
            )
            is_restricted = any(_ACCESS_OPTIONS.intersection(table) for table in tables)
            # A listener that serves nobody at all is restricted too.
            is_restricted |= not (specific.routes or specific.has_target)
            if id(specific) in ids_with_lost_rules or (
                is_restricted and all_options(specific) != all_options(wildcard)
            ):
                # Only local clients could reach a loopback address, so refuse only those.
                is_loopback = specific.bind.host.startswith("127.") or specific.bind.host == "::1"
                refused = [
                    Requests(wildcard, {"from": ["127.0.0.0/8", "::1"]} if is_loopback else {})
                ]
                advice = f"its clients would reach {wildcard.bind}: give each listener one address"
                draft.lost.append(LostRule(specific.place, specific.title, advice, refused.copy))


def _substitute_environment(text: str, start: SourceLine, draft: Draft) -> str:
    """Return a template with its environment variables replaced, as nginx's Docker image does.

    nginx has no built-in upper-case variables. So an upper-case variable is taken for an
    environment variable, unless the file itself defines it.
    """

    def substitute(match: re.Match[str]) -> str:
        name = match[1] or match[2]
        if name in defined_in_file:
            return match[0]
        # A variable in a comment needs no note.
        if name not in os.environ and "#" not in match.string[: match.start()]:
            draft.notes.add(source_line, match[0], unset_variables_advice("nginx", name))
        return os.environ.get(name, match[0])

    defined_in_file = set(_DEFINED_VARIABLE.findall(text))
    lines = []
    for number, line in enumerate(text.split("\n"), start.line):
        source_line = SourceLine(start.file, number)
        lines.append(_ENVIRONMENT_VARIABLE.sub(substitute, line))
    return "\n".join(lines)


class _HttpReader:
    """Converts one `http` block into listeners, routes and pools."""

    def __init__(self, draft: Draft, http: Directive, directory: Path) -> None:
        self.draft = draft
        self.notes = draft.notes
        self.http = http
        self.directory = directory
        self.http_block = HttpBlock(draft, http, directory)
        self.timeouts = PoolTimeouts(draft)
        self.refused_requests: dict[tuple[SourceLine, str, str], list[Requests]] = {}
        """For each lost access rule, by (line, text, advice): the requests to refuse for it."""

    def read(self) -> None:
        scope = Scope((self.http,))
        sockets: dict[Address, ListenSocket] = {}
        for split in self.http.find_all("split_clients"):
            if split.value == "$otel_trace_id":  # It samples traces, which `read_tracing` converts.
                scope.use(split)
        for table in scope.use_own("geo", "limit_req_zone", "map", "upstream"):
            scope.usage.report_left_over(table, self.draft, None)
        # The parser leaves an `include` in the tree if its file is missing.
        for table in self.http.find_all("geo", "map"):
            for include in table.find_all("include"):
                self.notes.add_for_line(include, MISSING_FILE_ADVICE)
        for block in self.http.find_all("server"):
            self._add_to_sockets(self._read_server_names(scope.within(block)), sockets)
        for address, socket in sockets.items():
            self._read_socket(address, socket)

    def _read_server_names(self, scope: Scope) -> ServerBlock:
        """Read the hosts of a server, except names such as `_`, which no request has."""
        hosts_by_name = list[tuple[str, ...]]()
        lost_names = list[Directive]()
        for directive in scope.use_own("server_name"):
            for name in directive.words:
                # The empty name stands for requests without a host.
                hosts = tuple(host_patterns(name or "~^$"))
                hosts_by_name.append(hosts)
                single_name = replace(directive, words=(name,))
                # A name that begins with `~` is a regex, and one with `$` is a variable.
                if not hosts and name[:1] in "~$" and may_refuse(scope.blocks[0]):
                    lost_names.append(single_name)
                elif not hosts and name[:1] in "~$":
                    self.notes.add_route_lost(single_name, _BAD_SERVER_NAME_ADVICE)
                elif not hosts and name != "_":
                    self.notes.add_for_line(single_name, _BAD_SERVER_NAME_ADVICE)
        return ServerBlock(scope, tuple(hosts_by_name), tuple(lost_names))

    def _add_to_sockets(self, server: ServerBlock, sockets: dict[Address, ListenSocket]) -> None:
        """Add `server` to the socket of each address on which it listens."""
        http2 = server.scope.use_last("http2")
        # `ssl on` is the deprecated form of `listen ... ssl`.
        has_ssl_on = server.scope.use_value("ssl") == "on"
        listens = list(server.scope.use_own("listen")) or [
            Directive(server.block.place, "listen", ("80",))
        ]
        for listen in listens:
            # `listen` may have only a port, or only an address.
            text, *flags = listen.words or ("80",)
            addresses = listener_addresses(
                text if ":" in text or not text.isdigit() else f"*:{text}"
            )
            addresses = addresses or listener_addresses(f"{text}:80")
            if not addresses or "quic" in flags:
                advice = ROUTE_LOST + "expected an IP address and a port; left out"
                self.notes.add_for_line(listen, NO_HTTP3_ADVICE if "quic" in flags else advice)
                continue
            if "ipv6only=off" in flags and addresses[0].host == "::":
                # nginx accepts IPv4 clients on this IPv6 socket, for which meshlb needs a second
                # listener.
                addresses.append(Address("0.0.0.0", addresses[0].port))
                self.draft.mapped_ipv4_binds.add(addresses[-1])

            for address in addresses:
                socket = sockets.setdefault(address, ListenSocket(listen.place))
                socket.has_tls |= "ssl" in flags or has_ssl_on
                socket.has_http2 |= "http2" in flags or (
                    http2 is not None and http2.words == ("on",)
                )
                socket.has_proxy_protocol |= "proxy_protocol" in flags
                is_default = "default_server" in flags or "default" in flags
                socket.servers.insert(0 if is_default else len(socket.servers), server)

                for hosts in server.hosts_by_name:
                    conflict = socket.add_name(hosts, server)
                    if conflict and socket.taken_hosts[conflict] is not server:
                        line_number = socket.taken_hosts[conflict].block.place.line
                        advice = f"line {line_number} already has this name at {address}"
                        advice += (
                            ", and answers for it" if conflict in socket.server_by_host else ""
                        )
                        self.notes.add(server.block.place, f"server_name {conflict}", advice)

    def _read_socket(self, address: Address, socket: ListenSocket) -> None:
        """Convert the servers at one address into a listener."""
        name = "https" if socket.has_tls else "http"
        if address.port != (443 if socket.has_tls else 80):
            name += f"-{address.port}"
        name += "-ipv6" if ":" in address.host else ""
        listener = self.draft.add_listener(socket.source_line, name, address, f"listen {address}")

        if socket.has_http2:
            listener.options["http2"] = True
        if socket.has_proxy_protocol:
            expect_proxy_header(listener, (server.scope for server in socket.servers), self.notes)
            real_ip_rules = [server.scope.use_all("set_real_ip_from") for server in socket.servers]
            if () in real_ip_rules:
                advice = "meshlb takes the address in the PROXY header for that of the client"
                self.notes.add(
                    socket.source_line, "proxy_protocol without set_real_ip_from", advice
                )
        elif trusted := self._trusted_proxies(socket):
            listener.options |= {"trusted_proxies": trusted, "client_header": "X-Forwarded-For"}

        # nginx has the following settings for each server, but meshlb for the whole listener.
        scopes = [server.scope for server in socket.servers]
        if len({scope.use_value("http2") == "on" for scope in scopes}) > 1:
            self.notes.add(socket.source_line, "http2", "applies to all servers at this address")
        if "on" in {scope.use_value(name) for scope in scopes for name in ("gzip", "brotli")}:
            listener.options["compress"] = True
        _read_header_limits(socket, listener)
        self._read_underscores(socket, listener)
        for scope in scopes:
            self._read_client_limits(scope, listener)
        read_log(scopes, listener, self.notes)
        read_tracing(scopes, listener, self.notes)
        if socket.has_tls:
            self._read_tls(address, socket, listener)

        try:
            self._read_routes(socket, listener)
        except TooManyCasesError:
            advice = (
                "the servers at this address need too many routes, one for each combination of "
                "hosts, paths and conditions"
            )
            raise UnreadableError(f"{socket.source_line}: {advice}") from None
        self._note_keepalive_timeouts(scopes, listener)

    def _note_keepalive_timeouts(self, servers: Iterable[Scope], listener: ListenerDraft) -> None:
        """Note each `keepalive_timeout` that is shorter than the listener's final idle time."""
        idle_s = listener.options.get("timeouts", {}).get("idle", DEFAULT_IDLE_S)
        for server in servers:
            for scope in (server, *all_locations_in(server)):
                for directive in scope.peek("keepalive_timeout"):
                    if (seconds_of(directive.value) or 0) < idle_s:
                        self.notes.add_for_line(directive, _IDLE_TIMEOUT_ADVICE + HARMLESS)

    def _read_underscores(self, socket: ListenSocket, listener: ListenerDraft) -> None:
        """Drop headers with underscores, unless all servers at one address passed them on."""
        passing = [
            server
            for server in socket.servers
            if server.scope.use_value("underscores_in_headers") == "on"
            or server.scope.use_value("ignore_invalid_headers") == "off"
        ]
        for server in socket.servers:
            server.scope.use_all("ignore_invalid_headers")
        if len(passing) < len(socket.servers):
            listener.options["drop_underscore_headers"] = True
            for server in passing:
                self.notes.add(server.block.place, "underscores_in_headers on", _UNDERSCORES_ADVICE)

    def _read_client_limits(self, server: Scope, listener: ListenerDraft) -> None:
        """Wait for idle clients at least as long as `server` and its locations did.

        Also finish the requests of clients that disconnect, if one of these blocks did so.
        """
        for scope in (server, *all_locations_in(server)):
            if scope.use_value("proxy_ignore_client_abort") == "on":
                listener.options["abort_on_close"] = False
            for name in ("client_body_timeout", "keepalive_timeout", "send_timeout"):
                if (directive := scope.use_last(name)) is None:
                    continue
                seconds = seconds_of(directive.value) or 0
                if seconds > DEFAULT_IDLE_S:
                    listener.raise_idle_timeouts(min(seconds, IDLE_S_MAX))
                # The import keeps the idle time-out between the default and `IDLE_S_MAX`.
                if seconds > IDLE_S_MAX or (
                    seconds < DEFAULT_IDLE_S and name != "keepalive_timeout"
                ):
                    self.notes.add_for_line(directive, _IDLE_TIMEOUT_ADVICE)

    def _read_routes(self, socket: ListenSocket, listener: ListenerDraft) -> None:
        """Add the routes of all servers, in the order in which nginx looks for hosts."""
        host_routes: list[_HostRoutes] = []
        order = {host: index for index, host in enumerate(socket.server_by_host)}
        other_patterns = [
            host
            for host, server in socket.server_by_host.items()
            if server is not socket.servers[0] and ("*" in host or host.startswith("~"))
        ]

        # Routes cannot tell which hosts belong to a restricted server with an unconvertible name.
        # So all hosts that get as far as the regexes are refused, unless that server is the
        # default one, which gets unmatched hosts anyway.
        lost_names = [name for server in socket.servers[1:] for name in server.lost_names]
        for name in socket.servers[0].lost_names:
            self.notes.add_for_line(name, _BAD_SERVER_NAME_ADVICE)
        refusals = [
            RouteDraft(
                ALWAYS, {}, name.place, lost_rule=LostAccessRule(name, _BAD_SERVER_NAME_ADVICE)
            )
            for name in lost_names
        ]
        host_routes.append((_BEFORE_REGEXES, ALWAYS, refusals))

        for server in {id(block): block for block in socket.servers}.values():  # Each server once.
            self.http_block.lost_rules += socket.lost_tls_rules.get(id(server), ())
            routes = read_routes(
                ServerDraft(self.http_block, server.scope, listener, self.timeouts)
            )
            is_default = server is socket.servers[0]
            names = [host for host in server.hosts if socket.server_by_host.get(host) is server]
            for rank, group in groupby(sorted(names, key=lookup_order), lookup_order):
                # The default server gets all unmatched hosts. So it needs routes by name only if
                # a refusal or a pattern would otherwise take the request first.
                hosts = [
                    host
                    for host in group
                    if not is_default or lost_names or _overlaps_pattern(host, other_patterns)
                ]
                # nginx tries regexes in the order of the file.
                is_regex = bool(hosts) and hosts[0].startswith("~")
                sort_key = (rank[0], order[hosts[0]]) if is_regex else rank
                host_routes.append((sort_key, one_of(map(host_criterion, hosts)), routes))
            if is_default:
                host_routes.append((_AFTER_ALL_HOSTS, ALWAYS, routes))
        self._add_routes(listener, sorted(host_routes, key=itemgetter(0)))

    def _add_routes(self, listener: ListenerDraft, servers: Iterable[_HostRoutes]) -> None:
        """Give `listener` the routes of `servers`, each narrowed to the hosts of its server."""
        rules = OrderedRules[RouteDraft](ROUTES_MAX)
        for sort_key, hosts, routes in servers:
            for route in routes:
                where = all_of([hosts, route.where])
                if route.lost_rule is None:
                    rules.add(where, route)
                else:
                    # This refusal stands in for a lost access rule. The user will remove it, so it
                    # bypasses `add`, which would drop the routes that it shadows.
                    rules.routes += [(case, route) for case in rules.reachable_cases(where)]
                    # The rule gets its note even without a route.
                    self._register_lost_rule(route.lost_rule)
            if sort_key not in (_BEFORE_REGEXES, _AFTER_ALL_HOSTS):
                # A request for these hosts must not fall through to another server's routes.
                rules.add(hosts, RouteDraft(hosts, refusal_option(NOT_FOUND), self.http.place))

        for case, route in _without_needless_404s(rules.routes):
            options = to_route_options(case, route.options)
            if route.lost_rule is None:
                listener.routes.append(Row(route.source_line, options, route.comment))
            else:
                # The `closing` module inserts the refusal at this index later.
                requests = Requests(listener, options, len(listener.routes))
                self._register_lost_rule(route.lost_rule).append(requests)
        listener.options["first_route_wins"] = True

    def _register_lost_rule(self, lost_rule: LostAccessRule) -> list[Requests]:
        """Register a lost access rule once, and return the list of requests to refuse for it.

        The caller appends to that list. The draft reads it later, through its `copy` method.
        """
        key = lost_rule.directive.place, lost_rule.directive.text, lost_rule.advice
        if key not in self.refused_requests:
            self.refused_requests[key] = []
            self.draft.lost.append(LostRule(*key, self.refused_requests[key].copy))
        return self.refused_requests[key]

    def _trusted_proxies(self, socket: ListenSocket) -> list[str]:
        """Return the addresses of the proxies in front that any server at this address trusts."""
        proxies: dict[str, None] = {}
        for server in socket.servers:
            for directive in server.scope.use_all("set_real_ip_from"):
                if directive.words and is_valid_option(
                    "listener.*.trusted_proxies", directive.words[0]
                ):
                    proxies.setdefault(directive.words[0])
                elif directive.value != "unix:":
                    self.notes.add_for_line(directive, "expected an address or a network; left out")
            header = server.scope.use_last("real_ip_header")
            # Without `real_ip_header`, nginx reads X-Real-IP, which needs the note too.
            header = header or next(iter(server.scope.peek("set_real_ip_from")), None)
            if (
                header is not None
                and header.text.lower().split()[-1] not in _SUPPORTED_REAL_IP_HEADERS
            ):
                advice = (
                    "meshlb reads the client's address from X-Forwarded-For: have the proxy in "
                    "front send that header, or see `client_header`"
                )
                self.notes.add_for_line(header, advice)
        return list(proxies)

    # TLS -------------------------------------------------------------------------------------

    def _read_tls(self, address: Address, socket: ListenSocket, listener: ListenerDraft) -> None:
        """Convert the certificates and the TLS settings of all servers at one address."""
        tls = listener.options.setdefault("tls", {})
        added_ids: set[int] = set()
        for server in socket.servers:
            scope = server.scope
            certificates = scope.use_all("ssl_certificate")
            keys = scope.use_all("ssl_certificate_key")
            # Servers may inherit the same certificates; add them only once.
            if certificates and id(certificates[0]) not in added_ids:
                added_ids.add(id(certificates[0]))
                for cert, key in zip(certificates, keys, strict=False):
                    if cert.words and key.words and not variables_in(cert.text):
                        files = [str(self.directory / part.words[0]) for part in (cert, key)]
                        listener.add_certificate(cert.place, files[0], files[1])
            tls |= tls_version_options(scope, self.notes)

            # These refuse clients in the handshake, which comes before everything else, even
            # before a `return`. So they are lost access rules for the whole server.
            handshake_rules = [*scope.use_all("ssl_reject_handshake")]
            if any(directive.value != "off" for directive in scope.peek("ssl_verify_client")):
                handshake_rules += scope.use_all("ssl_ocsp")
            socket.lost_tls_rules[id(server)] = [*filter(None, map(as_lost_rule, handshake_rules))]

        for server in socket.servers if "min_version" in tls else ():
            if not tls_version_options(server.scope, self.notes) and not _refuses_everybody(server):
                advice = (
                    "another server at this address needs TLS 1.3, so all do: see `min_version`"
                )
                self.notes.add(server.block.place, "ssl_protocols", advice)
        self._read_client_verification(socket, tls)
        if not listener.certificates:
            # The listener is written as a comment, with example paths for the user to replace.
            listener.waits_for = "a certificate"
            tls |= {"cert": "tls/cert.pem", "key": "tls/key.pem"}
            advice = ROUTE_LOST + "set `cert` and `key` of the listener"
            self.notes.add(socket.source_line, f"listen {address} without a certificate", advice)

    def _read_client_verification(self, socket: ListenSocket, tls: Options) -> None:
        """Convert how each server verifies client certificates (mutual TLS).

        The default server's settings apply to the whole listener. If that server refuses everybody,
        those of the other servers do, provided that they all agree. A server that differs from the
        listener gets an entry in `hosts` of `tls`.
        """
        serving = [server for server in socket.servers if not _refuses_everybody(server)]
        server_options = [
            client_verification_options(server.scope, self.directory) for server in serving
        ]
        default_is_serving = bool(serving) and serving[0] is socket.servers[0]
        are_alike = bool(server_options) and all(
            options == server_options[0] for options in server_options
        )
        listener_options = server_options[0] if default_is_serving or are_alike else {}
        tls |= listener_options

        hosts: dict[str, Options] = {}
        for server, own_options in zip(serving, server_options, strict=True):
            names = [name for name in server.hosts if socket.server_by_host.get(name) is server]
            listable_names = [
                name for name in names if is_valid_option("listener.*.tls.hosts.*.names", name)
            ]
            if own_options != listener_options and listable_names:
                hosts[listable_names[0]] = {"names": listable_names, **own_options}
            # `hosts` cannot list every name. Under the other names, clients would skip this
            # server's verification, or face one that it did not have.
            if own_options and own_options != listener_options and listable_names != names:
                verify = server.scope.use_last("ssl_verify_client")
                assert verify is not None
                socket.lost_tls_rules[id(server)].append(LostAccessRule(verify, _TLS_HOSTS_ADVICE))
            elif own_options != listener_options and listable_names != names:
                self.notes.add(server.block.place, "ssl_verify_client off", _TLS_HOSTS_ADVICE)
        if hosts:
            tls["hosts"] = [*hosts.values()]


_BEFORE_REGEXES: Final = (3, -1)
_AFTER_ALL_HOSTS: Final = (4, 0)
"""Sort keys that fit between those of `lookup_order`: one for the refusals for `lost_names`, just
before the regexes, and one for the default server, after everything else.
"""


def _overlaps_pattern(host: str, patterns: Iterable[str]) -> bool:
    """Return whether one of `patterns` may match a host that `host` matches."""
    host_case = frozenset([host_criterion(host)])
    return any(intersect_cases(host_case, frozenset([host_criterion(other)])) for other in patterns)


def _without_needless_404s(
    routes: Sequence[tuple[Case, RouteDraft]],
) -> Sequence[tuple[Case, RouteDraft]]:
    """Drop each 404 route that shadows no later route, as unmatched requests get 404 anyway."""
    kept: list[tuple[Case, RouteDraft]] = []
    # The later routes that are not a 404. One for `**.a.test` is under `a.test`, and also under
    # `.test`, for the wider wildcards. All others are under "".
    later = defaultdict[str, CaseIndex[None]](CaseIndex)
    for case, route in reversed(routes):
        host = next((test.value for test in case if test.option == "host" and test.is_positive), "")
        name = host.removeprefix("**.")
        labels = name.split(".")
        domains = [".".join(labels[index:]) for index in range(len(labels))]
        if route.options.get("refuse") != NOT_FOUND or "headers" in route.options:
            is_wildcard = name != host and "*" not in name
            for key in (name, *(f".{each}" for each in domains[1:])) if is_wildcard else ("",):
                later[key].append(case, None)
        elif not any(
            intersect_cases(case, other)
            for key in ([*later] if not name or "*" in name else ("", f".{name}", *domains))
            for _, other, _ in later[key].near(case)
        ):
            continue
        kept.append((case, route))
    return kept[::-1]


def _refuses_everybody(server: ServerBlock) -> bool:
    """Return whether a server refuses everybody, as many default servers do for unknown hosts."""
    has_exceptions = server.block.child_names & {"break", "if", "location", "rewrite"}
    if status_for_everybody(server.scope) is not None and not has_exceptions:
        return True
    return any(directive.value == "on" for directive in server.scope.peek("ssl_reject_handshake"))


def _read_header_limits(socket: ListenSocket, listener: ListenerDraft) -> None:
    """Give request headers the most time and space that one of the listener's servers gave them."""
    default_server = socket.servers[0].scope
    servers = [server.scope for server in socket.servers if not _refuses_everybody(server)]
    # Until it has read `Host`, nginx uses the limits of the default server, even if that server
    # refuses everybody.
    name = "client_header_timeout"
    timeouts = [
        seconds_of(scope.use_value(name) or default_server.use_value(name)) for scope in servers
    ]
    timeouts += filter(None, [seconds_of(default_server.use_value(name))])
    sizes = [*map(_header_bytes, servers), *filter(None, [_header_bytes(default_server)])]

    if seconds := shared_limit(timeouts, TimeoutSettings.model_fields["head_s"].default):
        listener.options.setdefault("timeouts", {})["head"] = seconds
    default_bytes = ListenerSettings.model_fields["max_head_bytes"].default
    if size_bytes := shared_limit(sizes, default_bytes):
        listener.options["max_head"] = size_bytes


def _header_bytes(server: Scope) -> int | None:
    """Return the total size of a server's `large_client_header_buffers`; None if not set."""
    buffers = server.use_last("large_client_header_buffers")
    if buffers is None or not buffers.words[1:]:
        return None
    return (parse_number(buffers.value) or 1) * parse_size(buffers.words[1])
