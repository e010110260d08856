"""The meshlb configuration that an import is building: its listeners, routes and pools.

A reader converts the file of one other proxy, such as HAProxy. It fills a `Draft` with dicts of
meshlb's options, such as `{"connect_timeout": 5.0}`. Durations are in seconds, and are clamped to
their range when the file is written. `Draft.finish` then repairs what would be invalid: a route to
an empty pool answers 503, for example, and a listener without its certificate is commented out.

Whatever a reader cannot convert gets a note with advice for the user. An access rule that cannot be
converted must also fail closed: it is recorded as a `LostRule`, and the module `closing` later
refuses all requests to which it applied, unless the user opts out.
"""

import functools
import math
import re
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import field
from pathlib import Path
from typing import Any, Final

from meshlb.config import paths
from meshlb.config.bound_addresses import BoundAddresses
from meshlb.config.certificates.loading import (
    are_a_pair,
    read_certificates,
    read_key,
    read_revocation_lists,
)
from meshlb.config.schema import Settings
from meshlb.config.schema.route import CONDITIONS, FURTHER_CONDITIONS, POOL_SPLIT_OR_FILES, REFUSALS
from meshlb.config.schema.table import LABEL_CHARACTERS_MAX
from meshlb.config.values.kinds import HEADER_NAME
from meshlb.core.networks import ALL_NETWORKS
from meshlb.core.protocols.http.path_patterns import is_pattern
from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.notes import NOT_STICKY, ROUTE_LOST, Notes, SourceText
from meshlb.model import WEIGHT_MAX, Address
from meshlb.records import dataclass

Options = dict[str, Any]
"""A table of the new file: options with the names that they have in meshlb's schema."""

DEFAULT_IDLE_S: Final = 60.0
DEFAULT_TUNNEL_IDLE_S: Final = 3_600.0
"""The default idle time-outs of a listener, for a connection and for a tunnel."""

HASHED_TTL_S: Final = 86_400.0
"""The `ttl` of a sticky rule that replaces the old proxy's hash, which never expired."""

KEY_FORMAT_OPTIONS: Final = ("shared", "ignore_case")
"""The options in which sticky rules must agree if they share their pins (stick-table entries)."""

NO_BACKEND_ADVICE: Final = ROUTE_LOST + "has no backend; clients get 503"
_EMPTY_POOL_ADVICE: Final = ROUTE_LOST + "has no backend; left out"
NO_LOGIN_BACKEND_ADVICE: Final = (
    ROUTE_LOST + "its login service has no backend, so nobody can reach what it protects"
)
HOW_TO_REFUSE_ADVICE: Final = (
    "refuse these requests with a route that has `refuse` and `from` or `method`, or "
    "`users_file`; or in the application"
)

NOT_FOUND: Final = 404
"""The status of a request that no route matches."""

NGINX_NO_RESPONSE: Final = 444
"""The status by which nginx means: close the connection without a response."""

HOW_TO_REFUSE_PATTERN_ADVICE: Final = (
    "`path_regex` has the syntax of RE2, without lookahead and backreferences: add a route with "
    "`refuse` and `unless` for these paths, or refuse them in the application"
)

CASE_SENSITIVE_ADVICE: Final = "paths are case-sensitive: add a route for each spelling"
"""The advice for a rule that ignored the case of paths, where the route does not."""
IGNORES_CASE_ADVICE: Final = (
    "patterns in routes ignore case, so they also match paths such as %s: have the application "
    "refuse these"
)
"""The advice for the opposite case; `%s` stands for a path that only the route matches."""

_FREE_TEXT_OPTIONS: Final = ("host", "path", "strip_prefix", "redirect")
"""The options of a route whose values are free text from the old file, and so may be invalid."""

IDLE_S_MAX: Final = 600.0
"""The longest idle time-out that an import gives a connection that is not a tunnel."""


@dataclass(slots=True)
class Row:
    """A backend, a route or a certificate, which the new file has as one inline table of a list.

    Attributes:
        place: the line of the old file that it comes from.
        options: its options, with the names of the schema.
        title: a comment, written above the first of consecutive rows that share it.
        position: a route's index in the order in which the reader has added the routes; also set
            when the draft is finished.
        closed_by: if the row is a refusal that stands in for lost access rules, their lines.
    """

    place: SourceLine
    options: Options
    title: str = ""
    position: int = 0
    closed_by: list[SourceLine] = field(default_factory=list)


@dataclass(slots=True)
class PoolDraft:
    """A pool of the new file.

    Attributes:
        place: the line of the old file that it comes from.
        title: the comment above the pool, by which notes also refer to it.
        tables: the names of the HAProxy stick tables that the pool uses.
    """

    place: SourceLine
    name: str
    title: str
    options: Options = field(default_factory=dict)
    backends: list[Row] = field(default_factory=list)
    tables: set[str] = field(default_factory=set)
    _backend_names: set[str] = field(default_factory=set)

    @property
    def is_served(self) -> bool:
        """Whether the pool has backends, or discovers them at run time."""
        return bool(self.backends) or "discover" in self.options

    def set_sticky_rules(self, rules: Sequence[Options]) -> None:
        """Set the pool's sticky rules, given in the order in which the old proxy tried them.

        Duplicate rules are dropped. Rules that read the same part of a request share their pins, so
        they get the same `KEY_FORMAT_OPTIONS`, and those with a `regex` go first. Rules after
        `source-ip` are dropped, because every client has an address.
        """
        rules_by_source: dict[object, list[Options]] = {}
        for rule in rules:
            rules_by_source.setdefault(key_source_of(rule), []).append(rule)
            if rule["by"] == "source-ip":
                break

        distinct_rules: dict[object, Options] = {}
        for source, source_rules in rules_by_source.items():
            key_format = {
                option: True for rule in source_rules for option in rule.keys() & KEY_FORMAT_OPTIONS
            }
            for rule in sorted(source_rules, key=lambda rule: "regex" not in rule):
                distinct_rules.setdefault((source, rule.get("regex")), rule | key_format)
        if distinct_rules:
            self.options["sticky"] = [*distinct_rules.values()]

    def add_backend(self, place: SourceLine, address: Address, **options: Any) -> None:
        """Add a backend with a unique name: the `name` in `options`, or else its host."""
        used_names = self._backend_names
        name = options.pop("name", "") or address.host
        # Several backends on one host are told apart by their port.
        if to_label(name) in used_names and to_label(name) == to_label(address.host):
            name = f"{name}-{address.port}"
        used_names.add(name := unique_label(name, used_names))
        self.backends.append(Row(place, {"name": name, "address": str(address), **options}))


@dataclass(slots=True)
class ListenerDraft:
    """A listener of the new file.

    Attributes:
        place: the line of the old file that it comes from.
        title: the comment above the listener, by which notes also refer to it.
        routes: its routes. A plain route for any host and path is among them until the draft is
            finished, and then becomes the listener's own `pool` option.
        certificates: rows with `cert` and `key`, the default one first. A row's title says how to
            obtain the certificate if it is missing.
        main: the route that became the listener's own `pool` option.
        waits_for: what is missing, such as "its certificate", if the listener has to be commented
            out; otherwise empty.
        closed_by: the lines of the lost access rules for which a listener other than an HTTP one
            refuses everybody.
    """

    place: SourceLine
    name: str
    bind: Address
    title: str
    options: Options = field(default_factory=dict)
    routes: list[Row] = field(default_factory=list)
    certificates: list[Row] = field(default_factory=list)
    main: Row | None = None
    waits_for: str = ""
    closed_by: list[SourceLine] = field(default_factory=list)
    _certificate_files: set[tuple[str, str]] = field(default_factory=set)

    @property
    def protocol(self) -> str:
        """The listener's protocol: `http`, `tcp`, `udp` or `forward`."""
        return str(self.options.get("protocol", "http"))

    @property
    def all_routes(self) -> list[Row]:
        """The routes, including the one that became the listener's own `pool`."""
        return [*self.routes, *([self.main] if self.main else [])]

    @property
    def has_target(self) -> bool:
        """Whether the listener's own options say where clients go, so that it needs no route."""
        return bool(self.options.keys() & {"access", "pool", "split", "sni"})

    @property
    def is_open(self) -> bool:
        """Whether it is not commented out, and passes any request on or serves files."""
        serves = any(route.options.keys() & POOL_SPLIT_OR_FILES for route in self.all_routes)
        return not self.waits_for and (self.has_target or serves)

    def raise_idle_timeouts(self, seconds: float, *, only_tunnels: bool = False) -> None:
        """Raise the idle time-outs of connections and tunnels to `seconds`, if they are shorter.

        Old configurations often have hours here for the sake of WebSockets. Tunnels get that much;
        an idle connection is closed after `IDLE_S_MAX` at the latest.
        """
        timeouts = self.options.setdefault("timeouts", {})
        if not only_tunnels:
            timeouts["idle"] = min(max(seconds, timeouts.get("idle", DEFAULT_IDLE_S)), IDLE_S_MAX)
        timeouts["tunnel_idle"] = max(seconds, timeouts.get("tunnel_idle", DEFAULT_TUNNEL_IDLE_S))

    def expect_proxy_header(self, senders: Iterable[str] = ALL_NETWORKS) -> None:
        """Require a PROXY header, and accept it from the networks `senders`."""
        self.options |= {"proxy_protocol": True, "proxy_protocol_from": list(senders)}

    def add_certificate(
        self, source_line: SourceLine, cert: str, key: str, advice: str = ""
    ) -> None:
        """Add a certificate, but only once, even if several virtual servers name it.

        `advice` says how to obtain the certificate if it is missing.
        """
        if (cert, key) not in self._certificate_files:
            self._certificate_files.add((cert, key))
            self.certificates.append(Row(source_line, {"cert": cert, "key": key}, advice))


@dataclass(frozen=True, slots=True)
class Requests:
    """A set of a listener's requests, described as a route would describe them.

    They meet `conditions`, and match none of the routes before the index `position`.
    """

    listener: ListenerDraft
    conditions: Options
    position: int = 0


AffectedGetter = Callable[[], Iterable[Row | ListenerDraft | Requests]]
"""A function that returns the routes, listeners or requests to which an access rule applied. It is
called once the draft is finished.
"""


@dataclass(frozen=True, slots=True)
class LostRule:
    """An option of the old file that may have refused clients, and was not converted exactly.

    Attributes:
        place: its position in the old file.
        what: the option as it is written there, for the note.
        instead: what the user should do, for the note.
        places: returns the routes, listeners or requests to which it applied.
        title: if not empty, the refusals replace the rule permanently. They are then written as
            ordinary routes with this comment, and not marked for the user to remove.
    """

    place: SourceLine
    what: str
    instead: str
    places: AffectedGetter
    title: str = ""


@dataclass(slots=True)
class Draft:
    """The whole new configuration, and the notes on what it lacks.

    Attributes:
        can_write_files: whether further files, such as a list of users, can be written into the
            folder of the new file.
        files: the names and texts of these files.
        addresses: the floating (virtual) IP addresses for `[cluster]`, as an ordered set.
        preempt: whether these addresses may move back to a machine that has returned.
        members: the addresses of the machines that share them, for `join`, if they are known.
        defaults: the advice for each default of the old proxy that meshlb does not share.
        mapped_ipv4_binds: the IPv4 listener addresses whose clients the old proxy accepts on an
            IPv6 socket, and so sees as `::ffff:a.b.c.d`.
        lost: the access rules that could not be converted, for which `closing` will add refusals.
    """

    can_write_files: bool = False
    files: dict[str, str] = field(default_factory=dict)
    addresses: dict[str, None] = field(default_factory=dict)
    preempt: bool = True
    members: dict[str, None] = field(default_factory=dict)
    notes: Notes = field(default_factory=Notes)
    listeners: list[ListenerDraft] = field(default_factory=list)
    pools: dict[str, PoolDraft] = field(default_factory=dict)
    defaults: dict[str, str] = field(default_factory=dict)
    mapped_ipv4_binds: set[Address] = field(default_factory=set)
    lost: list[LostRule] = field(default_factory=list)
    _listener_names: set[str] = field(default_factory=set)

    def fail_closed(self, line: SourceText, advice: str, get_affected: AffectedGetter) -> None:
        """Record `line` as a lost access rule, so that the affected requests will be refused."""
        self.lost.append(LostRule(line.place, line.text, advice, get_affected))

    def users_of(self, pool_name: str) -> Iterator[Row | ListenerDraft]:
        """Yield the routes that lead to a pool, and the listeners whose own options do."""
        for listener in self.listeners:
            if listener.main is None and pool_name in _pools_named_in(listener.options):
                yield listener
            yield from (
                route
                for route in listener.all_routes
                if pool_name in _pools_named_in(route.options)
            )

    def add_listener(
        self, place: SourceLine, name: str, bind: Address, title: str, **options: Any
    ) -> ListenerDraft:
        """Add a listener; its name is made valid and unique."""
        name = unique_label(name, self._listener_names)
        self._listener_names.add(name)
        self.listeners.append(ListenerDraft(place, name, bind, title, options))
        return self.listeners[-1]

    def add_pool(self, source_line: SourceLine, name: str, title: str) -> PoolDraft:
        """Add a pool; its name is made valid, unique, and usable in TOML without quotes."""
        name = unique_label(name.replace(".", "-"), self.pools)
        self.pools[name] = PoolDraft(source_line, name, title)
        return self.pools[name]

    def finish(self, directory: Path) -> None:
        """Repair or leave out everything that would be invalid, and add a note for each omission.

        `directory` is the folder of the new file, from which relative paths of certificates start.
        """
        listeners_by_pool: dict[str, list[ListenerDraft]] = {}
        for listener in self.listeners:
            for name in pools_of(listener):
                listeners_by_pool.setdefault(name, []).append(listener)
        for pool in self.pools.values():
            self._drop_invalid_sticky_rules(pool)
            self._name_round_robin(pool)
            self._set_mapped_ipv4(pool, listeners_by_pool.get(pool.name, ()))
            self._scale_weights(pool)
        self.pools = {name: pool for name, pool in self.pools.items() if pool.is_served}
        self._move_buffering_to_pools("buffer_requests")
        self._move_buffering_to_pools("buffer_responses")

        bound = BoundAddresses[ListenerDraft]()
        usable = []
        for listener in self.listeners:
            self._drop_empty_pool_references(listener)
            self._finish_routes(listener)
            if not listener.routes[1:]:  # With fewer than two routes, the order does not matter.
                # Without this option, the most specific route wins.
                listener.options.pop("first_route_wins", None)
            self._finish_certificates(listener, directory)
            if not (listener.routes or listener.has_target):
                self.notes.add(
                    listener.place,
                    listener.title,
                    ROUTE_LOST + "has nothing left to answer requests with; left out",
                )
            elif other := _rival_of(listener, bound):
                self.notes.add(
                    listener.place,
                    f"{listener.title}, at {listener.bind}",
                    ROUTE_LOST + f"line {other.place.line} already listens on that address; "
                    "change one of them",
                )
            else:
                bound.add(listener.bind, listener)
                usable.append(listener)
        self.listeners = usable
        self._resolve_h2_conflicts()
        self._limit_proxy_tlvs()
        self._set_udp_health_checks()

    def _move_buffering_to_pools(self, option: str) -> None:
        """Move a buffering option from the routes that set it to their pools.

        A route to such a pool that did not set the option gets an explicit `false`.
        """
        # For each route that leads to pools: the route, the pools' names, and whether it buffers.
        routes = [
            (route, pool_names, bool(route.options.get(option)))
            for listener in self.listeners
            if listener.protocol == "http"
            for route in listener.routes
            if (pool_names := {route.options.get("pool"), *route.options.get("split", ())} - {None})
        ]
        buffering_pools = {
            name for _, pool_names, buffers in routes if buffers for name in pool_names
        }
        for name in self.pools.keys() & buffering_pools:
            self.pools[name].options[option] = True
        for route, pool_names, buffers in routes:
            route.options = {key: value for key, value in route.options.items() if key != option}
            if not buffers and pool_names & buffering_pools:
                route.options[option] = False

    def _drop_invalid_sticky_rules(self, pool: PoolDraft) -> None:
        """Leave out sticky rules whose name is not valid for a cookie, header or parameter."""
        rules = pool.options.get("sticky", [])
        # A rule without a name, such as `source-ip`, passes this test by the dummy name "x".
        valid_rules = [
            rule for rule in rules if re.fullmatch(HEADER_NAME, rule.get("name", "x"), re.ASCII)
        ]
        for rule in rules:
            if rule not in valid_rules:
                self.notes.add(
                    pool.place,
                    str(rule["name"]),
                    f"{NOT_STICKY}is not a valid name of a cookie or header; left out",
                )

        # A rule whose key is the whole path or host always finds one, so it hides later rules.
        earlier_sources = {key_source_of(rule) for rule in valid_rules[:-1] if "regex" not in rule}
        if earlier_sources & {("url-path", ""), ("header", "host")}:
            advice = "every request has a path and a host, so later rules are never used"
            self.notes.add(pool.place, pool.title, NOT_STICKY + advice)

        if valid_rules:
            pool.options["sticky"] = valid_rules
        elif rules:
            del pool.options["sticky"]

    def _name_round_robin(self, pool: PoolDraft) -> None:
        """Keep the old proxy's round robin in a sticky pool, where the default is to hash keys."""
        if "sticky" in pool.options:
            pool.options.setdefault("balance", "round-robin")

    def _scale_weights(self, pool: PoolDraft) -> None:
        """Scale the weights of a pool down if one of them is too high."""
        weights = [backend.options.get("weight", 1) for backend in pool.backends]
        if max(weights, default=0) <= WEIGHT_MAX:
            return
        # Dividing by the greatest common divisor keeps the ratios exact, if that is enough.
        divisor = max(math.gcd(*weights), math.ceil(max(weights) / WEIGHT_MAX))
        for backend, weight in zip(pool.backends, weights, strict=True):
            backend.options["weight"] = math.ceil(weight / divisor)
        # `old_proxy` tells the pool how the old proxy chose backends, so that clients keep theirs.
        repeats_old_hash = "hash" in pool.options.get("old_proxy", ())
        if repeats_old_hash or any(weight % divisor for weight in weights):
            advice = (
                f"weights end at {WEIGHT_MAX:,}, so all are divided by {divisor}, and rounded up"
            )
            if repeats_old_hash:
                advice += "; clients may get another backend than at the old proxy"
            self.notes.add(pool.place, pool.title, advice)

    def _set_mapped_ipv4(self, pool: PoolDraft, listeners: Iterable[ListenerDraft]) -> None:
        """Set `mapped_ipv4` if the old proxy hashed IPv4 clients as `::ffff:a.b.c.d`."""
        old_proxy = pool.options.get("old_proxy", {})
        if "hash" not in old_proxy or old_proxy.get("hash_of") == "key":
            return  # The old proxy did not hash client addresses.

        # For each IPv4 listener that uses the pool: whether its clients had mapped addresses.
        is_mapped_values = {
            listener.bind in self.mapped_ipv4_binds
            # With these options, a client's address comes from a proxy in front.
            and not listener.options.keys() & {"proxy_protocol", "trusted_proxies"}
            for listener in listeners
            if ":" not in listener.bind.host
        }
        old_proxy["mapped_ipv4"] = is_mapped_values == {True}
        if old_proxy["mapped_ipv4"] and old_proxy["hash"] == "nginx":
            for rule in pool.options.get("sticky", ()):
                rule.pop("ipv4_prefix", None)  # `ip_hash` takes all bytes of a mapped address.
        if len(is_mapped_values) > 1:  # The listeners differ, but the pool has only one setting.
            advice = (
                "IPv4 clients of IPv6 sockets get another backend; see `mapped_ipv4` of `old_proxy`"
            )
            self.notes.add(pool.place, pool.title, advice)

    def _drop_empty_pool_references(self, listener: ListenerDraft) -> None:
        """Remove the listener's own references to pools that have no backend, and so were left out.

        The pools of its routes are handled by `_refuse_if_no_backend`.
        """
        options = listener.options
        if "pool" in options and options["pool"] not in self.pools:
            self.notes.add(listener.place, f"pool {options.pop('pool')}", _EMPTY_POOL_ADVICE)
        if not self.pools.keys() >= set(options.get("split", ())):
            self.notes.add(
                listener.place, f"pool {' or '.join(options.pop('split'))}", _EMPTY_POOL_ADVICE
            )
        if "sni" in options:
            for sni_rule in options["sni"]:
                if sni_rule["pool"] not in self.pools:
                    self.notes.add(listener.place, f"pool {sni_rule['pool']}", _EMPTY_POOL_ADVICE)
            options["sni"] = [
                sni_rule for sni_rule in options["sni"] if sni_rule["pool"] in self.pools
            ]
            if not options["sni"]:
                del options["sni"]
            elif "pool" not in options:
                options["pool"] = options["sni"][0]["pool"]
                advice = (
                    f"go to the pool {options['pool']}, because a listener needs a default pool"
                )
                self.notes.add(listener.place, "clients that ask for another server name", advice)

    def _finish_routes(self, listener: ListenerDraft) -> None:
        """Drop invalid and duplicate routes, and move what the rest share to the listener."""
        routes_by_conditions: dict[tuple[object, ...], Row] = {}
        has_route_without_backend = False
        for position, route in enumerate(listener.routes):
            options = route.options
            route.position = position
            invalid_key = next(
                (key for key in _FREE_TEXT_OPTIONS if not _is_valid_if_set(options, key)), None
            )
            if invalid_key is not None:
                self._note_invalid_route(listener, route, invalid_key)
                continue
            if self._refuse_if_no_backend(route):
                has_route_without_backend = True
            options = route.options  # That call may have replaced them.
            if options.get("path") == "/" and not options.get("exact"):
                del options["path"]  # This prefix matches every path.

            # Normalise the conditions as the check of a configuration does, which rejects a second
            # route for the same requests.
            path = str(options.get("path", ""))
            is_exact = bool(options.get("exact"))
            host = str(options.get("host", "")).lower()
            trailing_slash_matters = is_exact or is_pattern(path)
            # These are all conditions other than `host`, `path` and `exact`.
            further = [repr(options.get(key)) for key in FURTHER_CONDITIONS]
            conditions = (
                host,
                path if trailing_slash_matters else path.rstrip("/"),
                is_exact,
                *further,
            )
            if conditions not in routes_by_conditions:
                routes_by_conditions[conditions] = route
            elif routes_by_conditions[conditions].options != options:
                first_line = routes_by_conditions[conditions].place.line
                host_and_path = f"{host or 'any host'}{path}"
                self.notes.add(
                    route.place,
                    host_and_path,
                    ROUTE_LOST
                    + f"line {first_line} already has a route for the same requests; left out",
                )
        listener.routes = list(routes_by_conditions.values())

        # If only refusals remain, clear them; `finish` drops a listener that has nothing to serve.
        if has_route_without_backend and all(
            "refuse" in route.options for route in listener.routes
        ):
            listener.routes.clear()
        _move_headers_to_listener(listener)
        _move_error_pages_to_listener(listener)
        # A route that has only a pool matches every request, so it becomes the listener's `pool`.
        for route in listener.routes:
            if set(route.options) == {"pool"}:
                listener.options["pool"] = route.options["pool"]
                listener.routes.remove(route)
                listener.main = route
                break
        self._note_repeated_limits(listener)
        if listener.protocol != "http":  # Only HTTP listeners have routes and these options.
            listener.routes.clear()
            for option in ("headers", "error_pages"):
                listener.options.pop(option, None)

    def _note_invalid_route(self, listener: ListenerDraft, route: Row, invalid_key: str) -> None:
        """Add a note on a route that is left out because its option `invalid_key` is invalid.

        If the route kept clients out, it is a lost access rule: later routes must not let them in.
        """
        options = route.options
        invalid_value = str(options[invalid_key])
        advice = f"is not a valid `{invalid_key}` of a route; left out"
        if options.keys().isdisjoint(("refuse", "users_file", "auth", "require_certificate")):
            self.notes.add(route.place, invalid_value, ROUTE_LOST + advice)
            return
        affected = Requests(listener, valid_conditions(options), route.position)
        self.lost.append(LostRule(route.place, invalid_value, advice, lambda: [affected]))

    def _refuse_if_no_backend(self, route: Row) -> bool:
        """Make a route answer 503, and return True, if its pool or login service has no backend."""
        options = route.options
        if "pool" in options and options["pool"] not in self.pools:
            host_and_path = f"{options.get('host', '')}{options.get('path', '')}"
            self.notes.add(route.place, host_and_path or "all requests", NO_BACKEND_ADVICE)
        elif "auth" in options and options["auth"]["pool"] not in self.pools:
            self.notes.add(
                route.place, f"the login by {options['auth']['pool']}", NO_LOGIN_BACKEND_ADVICE
            )
        else:
            return False
        conditions = {key: options[key] for key in CONDITIONS if key in options}
        route.options = {**conditions, **refusal_option(503)}
        return True

    def _note_repeated_limits(self, listener: ListenerDraft) -> None:
        """Add a note if several routes have the same rate limit, because each counts separately."""
        matches_by_limit: dict[str, set[str]] = {}
        for route in listener.routes:
            # Routes whose limits have the same `group` count their requests together.
            if "limit" in route.options and "group" not in route.options["limit"]:
                keys = ("host", "host_regex", "path", "path_regex", "exact", "method")
                match = repr([route.options.get(key) for key in keys])
                matches_by_limit.setdefault(repr(route.options["limit"]), set()).add(match)
        route_count = max(map(len, matches_by_limit.values()), default=0)
        if route_count > 1:
            advice = (
                f"{route_count} routes have this limit, and each counts its own requests: lower it "
                "if that allows too many"
            )
            self.notes.add(listener.place, f"a limit of {listener.title}", advice)

    def _finish_certificates(self, listener: ListenerDraft, directory: Path) -> None:
        """Put the readable certificates into `tls`; if there are none, comment the listener out."""
        usable: list[Row] = []
        missing: list[Row] = []
        for row in listener.certificates:
            error = _certificate_error(row.options, directory)
            if not error:
                usable.append(row)
            else:
                missing.append(row)
                advice = f"{error}; {row.title or 'put it there'}, and import again"
                self.notes.add(row.place, f"certificate {row.options['cert']}", ROUTE_LOST + advice)
        if missing and not usable:
            listener.waits_for = "its certificate"
            usable = missing  # The commented-out listener still names them.

        # Client certificates may be required for the whole listener, or for single hosts.
        listener_tls = listener.options.get("tls", {})
        for tls_table in (listener_tls, *listener_tls.get("hosts", ())):
            self._check_client_ca_files(listener, tls_table, directory)
        if usable:
            tls = listener.options.setdefault("tls", {})
            tls.update(usable[0].options)
            if usable[1:]:
                tls["certificates"] = [row.options for row in usable[1:]]

    def _check_client_ca_files(
        self, listener: ListenerDraft, tls: Options, directory: Path
    ) -> None:
        """Comment out the listener if its `client_ca` or `client_crl` cannot be read."""
        for option, read, description in (
            ("client_ca", read_certificates, "certificate authority"),
            ("client_crl", read_revocation_lists, "revocation list"),
        ):
            try:
                if option in tls:
                    read(directory / tls[option])
            except ValueError as error:
                listener.waits_for = f"the {description} of its clients"
                reason = str(error).removeprefix(f"{directory / tls[option]}: ")
                advice = ROUTE_LOST + f"{reason}; put it there, and import again"
                self.notes.add(listener.place, f"{description} of clients {tls[option]}", advice)

    def _resolve_h2_conflicts(self) -> None:
        """Remove HTTP/2 to backends, or the PROXY header, from pools that cannot have it.

        A pool that a TCP or UDP listener uses loses its `h2`. Other `h2` pools lose the PROXY
        header.
        """
        non_http_pools = {
            name
            for listener in self.listeners
            if listener.protocol != "http"
            for name in pools_of(listener)
        }
        for name, pool in self.pools.items():
            if pool.options.get("protocol") != "h2":
                continue
            if name in non_http_pools:
                del pool.options["protocol"]
            elif pool.options.pop("proxy_protocol", None):
                advice = (
                    "HTTP/2 shares connections between clients; X-Forwarded-For has their addresses"
                )
                self.notes.add(pool.place, f"the PROXY header for {pool.title}", advice)

    def _limit_proxy_tlvs(self) -> None:
        """Remove `proxy_tlvs` from pools that serve HTTP, and note where they say other things."""
        for name, pool in self.pools.items():
            if not (tlvs := pool.options.get("proxy_tlvs")):
                continue
            listeners = [listener for listener in self.listeners if name in pools_of(listener)]
            subject = f"the TLS details in the PROXY header for {pool.title}"
            if any(listener.protocol != "tcp" for listener in listeners):
                del pool.options["proxy_tlvs"]
                advice = (
                    "only TCP listeners send them; left out. For HTTP, backends get"
                    " X-Forwarded-Proto, and `set_request` can pass on the certificate"
                )
                self.notes.add(pool.place, subject, advice)
                continue

            is_behind_proxy = any("proxy_protocol" in listener.options for listener in listeners)
            if "authority" in tlvs and is_behind_proxy:
                advice = "a server name in the header of a proxy in front is not passed on"
                self.notes.add(pool.place, subject, advice)
            tls_options = [listener.options.get("tls", {}) for listener in listeners]
            requires_certificates = all(
                "client_ca" in tls and tls.get("client_verify") != "optional" for tls in tls_options
            )
            if tlvs != ["authority"] and not requires_certificates:
                advice = "a client without a certificate has the verify result 1, and not 0"
                self.notes.add(pool.place, subject, advice)

    def _set_udp_health_checks(self) -> None:
        """Give a UDP health check to each pool that only UDP listeners use.

        A pool keeps its check if that explicitly has the protocol `tcp` or `udp`.
        """
        non_udp_pools = {
            name for other in self.listeners if other.protocol != "udp" for name in pools_of(other)
        }
        for listener in self.listeners:
            for name in pools_of(listener):
                if listener.protocol == "udp" and name not in non_udp_pools:
                    options = self.pools[name].options
                    if options.get("health", {}).get("protocol") not in ("tcp", "udp"):
                        options["health"] = {"protocol": "udp"}


def refusal_option(status: int) -> Options:
    """Return the option that makes a route refuse with `status`, or the closest allowed status.

    nginx's 444, which closes the connection without a response, becomes 404.
    """
    if status not in REFUSALS:
        if status == NGINX_NO_RESPONSE:
            status = NOT_FOUND
        elif status < 500:
            status = 403
        else:
            status = 503
    return {"refuse": status}


def is_valid_error_page(status: str, path: str) -> bool:
    """Return whether the option `error_pages` accepts the file at `path` for this status."""
    return status.isdecimal() and is_valid_option("listener.*.error_pages", {status: path})


def fixed_answer(status: str, text: str, media_type: str = "") -> Options | None:
    """Return the `answer` option for a fixed response; None if meshlb cannot send it."""
    if not status.isdecimal():
        return None
    answer: Options = {"status": int(status)}
    if status != "204":  # 204 No Content has no body.
        answer |= {"text": text, "type": media_type or "text/plain"}
    is_valid = all(
        is_valid_option(f"listener.*.routes.*.answer.{option}", value)
        for option, value in answer.items()
    )
    defaults = {"status": 200, "type": "text/plain"}
    if not is_valid:
        return None
    return {key: value for key, value in answer.items() if value != defaults.get(key)}


def _move_error_pages_to_listener(listener: ListenerDraft) -> None:
    """Move the error pages to the listener, if all routes except redirects have the same ones."""
    routes = [route.options for route in listener.routes if "redirect" not in route.options]
    pages = routes[0].get("error_pages") if routes else None
    if pages and all(route.get("error_pages") == pages for route in routes):
        listener.options["error_pages"] = {**listener.options.get("error_pages", {}), **pages}
        for route in routes:
            del route["error_pages"]


def valid_conditions(route: Options) -> Options:
    """Return the conditions of a route, without a host or a path that a node would reject."""
    valid = {key: route[key] for key in route if key in CONDITIONS}
    # `exact` refers to the path, so it is dropped with an invalid path.
    for key, *dependent_keys in (("host",), ("path", "exact")):
        if not _is_valid_if_set(route, key):
            valid = {name: valid[name] for name in valid if name not in (key, *dependent_keys)}
    return valid


def _move_headers_to_listener(listener: ListenerDraft) -> None:
    """Move the header edits that all serving routes have in common to the listener."""
    serving = [
        route.options for route in listener.routes if route.options.keys() & POOL_SPLIT_OR_FILES
    ]
    if not serving or listener.protocol != "http":
        return
    # The listener's edits of responses apply to redirects and fixed answers too.
    responding = [route.options for route in listener.routes if "refuse" not in route.options]
    # An action is a key of `headers`, such as `set_request`.
    for action, fields in list(serving[0].get("headers", {}).items()):
        routes = serving if action.endswith("_request") else responding
        if action.endswith("_request") and any("auth" in route for route in routes):
            continue  # A login service gets the listener's headers too, and may trust them.
        for name, value in list(fields.items()):
            listener_fields = listener.options.get("headers", {}).get(action, ())
            has_same_value = [
                route.get("headers", {}).get(action, {}).get(name) == value for route in routes
            ]
            if name not in listener_fields and all(has_same_value):
                # Fields to remove may be a plain list of names.
                existing = (
                    listener_fields
                    if isinstance(listener_fields, dict)
                    else dict.fromkeys(listener_fields, "")
                )
                listener.options.setdefault("headers", {})[action] = {**existing, name: value}
                for route in routes:
                    _remove_header_edit(route, action, name)


def _remove_header_edit(options: Options, action: str, name: str) -> None:
    """Remove the field `name` from a route's `headers`, and drop the tables that become empty."""
    fields = {key: value for key, value in options["headers"][action].items() if key != name}
    headers = {**options["headers"], action: fields}
    options["headers"] = {key: value for key, value in headers.items() if value}
    if not options["headers"]:
        del options["headers"]


def _is_valid_if_set(options: Options, key: str) -> bool:
    return key not in options or is_valid_option(f"listener.*.routes.*.{key}", options[key])


def pools_of(listener: ListenerDraft) -> set[str]:
    """Return the names of the pools that a listener uses, in routes, splits, `sni` and `auth`."""
    route_pools = (_pools_named_in(route.options) for route in listener.routes)
    return _pools_named_in(listener.options).union(*route_pools)


def _pools_named_in(options: Options) -> set[str]:
    """Return the names of the pools in the own options of a listener or a route."""
    tables = (options, options.get("auth", {}), *options.get("sni", ()))
    return {table["pool"] for table in tables if "pool" in table}.union(options.get("split", ()))


@functools.cache
def _option_parser(option_path: str) -> Any:
    """Return the schema's parser for the values of the option at `option_path`."""
    return paths.at(Settings, tuple(option_path.split(".")))


def is_valid_option(option_path: str, value: object) -> bool:
    """Return whether the option at `option_path`, such as `pool.*.health.path`, accepts `value`."""
    try:
        _option_parser(option_path).read(value, Path())
    except ValueError:
        return False
    return True


def key_source_of(rule: Options) -> tuple[str, str]:
    """Return the part of a request that a sticky rule reads, as the rule's (`by`, `name`).

    The name is empty for the cookie that meshlb sets itself, because a pool has only one such
    cookie. Header names are in lower case.
    """
    name = "" if rule["by"] == "cookie" else rule.get("name", "")
    return rule["by"], name.lower() if rule["by"] == "header" else name


def cookie_domain(text: str) -> Options:
    """Return the `domain` option for meshlb's sticky cookie; empty if browsers would reject it."""
    domain = text.removeprefix(".")
    return {"domain": domain} if is_valid_option("pool.*.sticky.*.domain", domain) else {}


def parse_number(text: str) -> int | None:
    """Return `text` as a whole number; None if it is not one, or has more than nine digits."""
    return int(text) if re.fullmatch(r"\d{1,9}", text, re.ASCII) else None


def to_label(text: str) -> str:
    """Return `text` as a valid name for a pool or the like: letters, digits, `.`, `_` and `-`."""
    cleaned = re.sub(r"[^A-Za-z0-9._-]+", "-", text).strip("-.")
    return cleaned[:LABEL_CHARACTERS_MAX] or "unnamed"


def unique_label(text: str, used_names: Container[str]) -> str:
    """Return `text` as a valid name that is not in `used_names`, adding a number if needed."""
    name = base_name = to_label(text)
    number = 1
    while name in used_names:
        number += 1
        suffix = f"-{number}"
        name = base_name[: LABEL_CHARACTERS_MAX - len(suffix)] + suffix
    return name


def _certificate_error(options: Options, directory: Path) -> str:
    """Return why a certificate and its key cannot be used; empty if they can."""
    cert = directory / options["cert"]
    key = directory / options["key"]
    try:
        is_pair = are_a_pair(read_certificates(cert)[0], read_key(key))
    except ValueError as error:
        return str(error).removeprefix(f"{cert}: ")
    return "" if is_pair else f"{key} is not the key of this certificate"


def _rival_of(one: ListenerDraft, bound: BoundAddresses[ListenerDraft]) -> ListenerDraft | None:
    """Return a listener in `bound` that keeps `one` from binding its address, if there is any."""
    for _, other in bound.meeting(one.bind):
        # A commented-out listener binds nothing, and UDP ports are separate from TCP ports.
        is_same_transport = (one.protocol == "udp") == (other.protocol == "udp")
        if is_same_transport and not (one.waits_for or other.waits_for):
            return other
    return None
