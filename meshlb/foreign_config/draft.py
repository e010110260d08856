"""The meshlb configuration that an import is building: its listeners, routes and pools.

Each reader fills a `Draft` with dicts of meshlb's options, such as `{"connect_timeout": 5.0}`.
Durations are in seconds, and are clamped to their range when the file is written. `Draft.finish`
then repairs what would be invalid: a route to an empty pool answers 503, for example, and a
listener without its certificate is commented out.

A *reader* converts the file of one other proxy, such as HAProxy. Whatever it cannot convert is
*lost*, and gets a *note* for the user, in which `instead` is the advice. A lost access rule must
fail closed: it is recorded as a `LostRule`, and `closing` later *closes* its `Places` by refusing
everybody there, unless the user opts out. A `place` of the type `SourceLine`, in contrast, is a
line of the old file.
"""

import functools
import math
import re
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import field
from pathlib import Path
from typing import Any, Final

from meshlb.config import paths
from meshlb.config.certificates.loading import (
    are_a_pair,
    read_certificates,
    read_key,
    read_revocation_lists,
)
from meshlb.config.schema import Settings
from meshlb.config.schema.route import CONDITIONS, FURTHER_CONDITIONS, REFUSALS, TARGETS
from meshlb.config.schema.table import LABEL_CHARACTERS_MAX
from meshlb.config.values.kinds import HEADER_NAME
from meshlb.core.protocols.http.path_patterns import is_pattern
from meshlb.foreign_config.notes import NOT_STICKY, ROUTE_LOST, Notes, SourceText
from meshlb.foreign_config.source import SourceLine
from meshlb.model import WEIGHT_MAX, Address
from meshlb.records import dataclass

Options = dict[str, Any]

IDLE_S: Final = 60.0
TUNNEL_IDLE_S: Final = 3_600.0
"""How long listeners wait by default for a silent connection, and for a silent tunnel."""

HASHED_TTL_S: Final = 86_400.0
"""The `ttl` of a sticky rule that replaces the old proxy's hash, which never expired."""

KEY_FORM: Final = ("shared", "ignore_case")
"""The options in which rules with the same pins must agree."""

NO_BACKEND: Final = ROUTE_LOST + "has no backend; clients get 503"
_IS_EMPTY: Final = ROUTE_LOST + "has no backend; left out"
NO_LOGIN: Final = (
    ROUTE_LOST + "its login service has no backend, so nobody can reach what it protects"
)
REFUSED: Final = (
    "refuse these requests with a route that has `refuse` and `from` or `method`, or "
    "`users_file`; or in the application"
)

NOT_FOUND: Final = 404
"""The status of a request that no route matches."""

NO_ANSWER: Final = 444
"""The status by which nginx means: close the connection without a response."""

PATTERN_REFUSED: Final = (
    "`path_regex` has the syntax of RE2, without lookahead and backreferences: add a route with "
    "`refuse` and `unless` for these paths, or refuse them in the application"
)

MISSES_CAPITALS: Final = "paths are case-sensitive: add a route for each spelling"
TAKES_CAPITALS: Final = (
    "patterns in routes ignore case, so they also match paths such as %s: have the application "
    "refuse these"
)

_TYPED: Final = ("host", "path", "strip_prefix", "redirect")
"""Options of a route whose values are free text in the old file."""

IDLE_S_MAX: Final = 600.0
"""The longest idle time of a connection that is not a tunnel."""


@dataclass(slots=True)
class Row:
    """A backend, a route or a certificate: an inline table of the new file.

    Attributes:
        place: the line of the old file that it comes from.
        options: its options, with the names of the schema.
        title: a comment, written above the first of consecutive rows that share it.
        is_open: whether the row is a route that lets clients in; set when the draft is finished.
        position: a route's index among those that the reader has added; also set then.
        closed_by: the lost access rules, if the row is a refusal that stands in for them.
    """

    place: SourceLine
    options: Options
    title: str = ""
    is_open: bool = False
    position: int = 0
    closed_by: list[SourceLine] = field(default_factory=list)


@dataclass(slots=True)
class PoolDraft:
    """A pool; `title` is the comment above it, and `tables` are the stick tables that it uses."""

    place: SourceLine
    name: str
    title: str
    options: Options = field(default_factory=dict)
    backends: list[Row] = field(default_factory=list)
    tables: set[str] = field(default_factory=set)

    @property
    def is_served(self) -> bool:
        """Whether the pool has backends, or discovers them by a name."""
        return bool(self.backends) or "discover" in self.options

    def stick(self, rules: Sequence[Options]) -> None:
        """Recognise clients by `rules`, in the order in which the old proxy tried them.

        Duplicate rules are dropped. Rules that read the same value share their pins, so they get
        the same `KEY_FORM` options, and those with a `regex` go first. Rules after `source-ip` are
        dropped, because every client has an address.
        """
        sources: dict[object, list[Options]] = {}
        for rule in rules:
            sources.setdefault(source_of(rule), []).append(rule)
            if rule["by"] == "source-ip":
                break
        unlike: dict[object, Options] = {}
        for source, alike in sources.items():
            form = {option: True for rule in alike for option in rule.keys() & KEY_FORM}
            for rule in sorted(alike, key=lambda each: "regex" not in each):
                unlike.setdefault((source, rule.get("regex")), rule | form)
        if unlike:
            self.options["sticky"] = [*unlike.values()]

    def add_backend(self, place: SourceLine, address: Address, **options: Any) -> None:
        """Add a backend, named by `options` or else after its host."""
        taken = {row.options["name"] for row in self.backends}
        name = options.pop("name", "") or address.host
        if label(name) in taken and label(name) == label(address.host):
            name = f"{name}-{address.port}"
        self.backends.append(
            Row(place, {"name": unique(name, taken), "address": str(address), **options})
        )


@dataclass(slots=True)
class ListenerDraft:
    """A listener; `title` is the comment above it.

    Attributes:
        routes: includes those for any host and path, which become the listener's own `pool`.
        certificates: rows with `cert` and `key`, the default one first; a title says how to obtain
            a missing one.
        main: the route that became the listener's own `pool`.
        waits_for: what is missing, if the listener has to be written as a comment; otherwise empty.
        is_open: whether any of it lets clients in; set when the draft is finished.
        closed_by: the lost access rules for which a listener without routes refuses everybody.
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
    is_open: bool = False
    closed_by: list[SourceLine] = field(default_factory=list)
    _shown: set[tuple[str, str]] = field(default_factory=set)

    @property
    def protocol(self) -> str:
        """`http`, `tcp`, `udp` or `forward`."""
        return str(self.options.get("protocol", "http"))

    @property
    def all_routes(self) -> list[Row]:
        """The routes, including `main`."""
        return [*self.routes, *([self.main] if self.main else [])]

    @property
    def has_target(self) -> bool:
        """Whether the listener passes clients on without a route."""
        return bool(self.options.keys() & {"access", "pool", "split", "sni"})

    def wait_for_client(self, seconds: float, *, only_tunnels: bool = False) -> None:
        """Allow connections and tunnels to be idle this long, but never less than by default.

        Old configurations often have hours here for the sake of WebSockets. Tunnels get them; an
        idle connection is closed after `IDLE_S_MAX` at the latest.
        """
        timeouts = self.options.setdefault("timeouts", {})
        if not only_tunnels:
            timeouts["idle"] = min(max(seconds, timeouts.get("idle", IDLE_S)), IDLE_S_MAX)
        timeouts["tunnel_idle"] = max(seconds, timeouts.get("tunnel_idle", TUNNEL_IDLE_S))

    def add_certificate(self, place: SourceLine, cert: str, key: str, advice: str = "") -> None:
        """Serve this certificate, once even if several servers of the listener name it.

        `advice` says how to obtain it if it is missing.
        """
        if (cert, key) not in self._shown:
            self._shown.add((cert, key))
            self.certificates.append(Row(place, {"cert": cert, "key": key}, advice))


@dataclass(frozen=True, slots=True)
class Requests:
    """The requests that meet the `conditions` of a route, and match no route before `position`."""

    listener: ListenerDraft
    conditions: Options
    position: int = 0


Places = Callable[[], Iterable[Row | ListenerDraft | Requests]]
"""A function that returns where a rule applied, once the draft is finished."""


@dataclass(frozen=True, slots=True)
class LostRule:
    """An option that may have refused clients, and was not converted exactly; see `Notes.add`.

    `is_doubt` marks an option that is merely unknown, or is converted except for unusual spellings.
    A running Ingress controller refuses nobody for such an option.

    A rule with a `title` is replaced by its refusals for good, so they become ordinary routes.
    """

    place: SourceLine
    what: str
    instead: str
    places: Places
    is_doubt: bool = False
    title: str = ""


@dataclass(slots=True)
class Draft:
    """The whole new configuration, and the notes on what it lacks.

    Attributes:
        has_files: whether other files can be written into the folder of the new one.
        files: the names and texts of these files.
        addresses: floating addresses, which belong in `[cluster]`.
        members: the addresses of the machines that share them, for `join`, if they are known.
        defaults: the advice for each default of the old proxy that meshlb does not share.
        mapped: the IPv4 addresses whose clients the old proxy accepts on an IPv6 socket.
        is_part: whether this is an Ingress snippet, whose options must stay on their routes.
        lost: the access rules whose places `closing` will close.
    """

    has_files: bool = False
    files: dict[str, str] = field(default_factory=dict)
    addresses: dict[str, None] = field(default_factory=dict)
    members: dict[str, None] = field(default_factory=dict)
    notes: Notes = field(default_factory=Notes)
    listeners: list[ListenerDraft] = field(default_factory=list)
    pools: dict[str, PoolDraft] = field(default_factory=dict)
    defaults: dict[str, str] = field(default_factory=dict)
    mapped: set[Address] = field(default_factory=set)
    is_part: bool = False
    lost: list[LostRule] = field(default_factory=list)

    def close(self, line: SourceText, instead: str, places: Places) -> None:
        """Have `places` closed, because `line` may have refused clients there and is lost."""
        self.lost.append(LostRule(line.place, line.text, instead, places))

    def add_listener(
        self, place: SourceLine, name: str, bind: Address, title: str, **options: Any
    ) -> ListenerDraft:
        """Add a listener; its name is made valid and unique."""
        name = unique(name, [listener.name for listener in self.listeners])
        self.listeners.append(ListenerDraft(place, name, bind, title, options))
        return self.listeners[-1]

    def add_pool(self, place: SourceLine, name: str, title: str) -> PoolDraft:
        """Add a pool; its name is made valid, unique, and usable in TOML without quotes."""
        name = unique(name.replace(".", "-"), self.pools)
        self.pools[name] = PoolDraft(place, name, title)
        return self.pools[name]

    def finish(self, directory: Path) -> None:
        """Leave out everything that would be invalid in a file in `directory`.

        Each omission becomes a note.
        """
        for pool in self.pools.values():
            self._finish_sticky(pool)
            self._finish_old_hash(pool)
            self._finish_weights(pool)
        self.pools = {name: pool for name, pool in self.pools.items() if pool.is_served}
        if not self.is_part:
            self._share_buffers("buffer_requests")
            self._share_buffers("buffer_responses")
        bound: dict[int, list[ListenerDraft]] = {}
        for listener in self.listeners:
            at_port = bound.setdefault(listener.bind.port, [])
            self._finish_pools(listener)
            self._finish_routes(listener)
            if not listener.routes[1:]:
                listener.options.pop("first_route_wins", None)
            self._finish_certificates(listener, directory)
            if not (listener.routes or listener.has_target):
                if self.is_part:
                    continue
                self.notes.add(
                    listener.place,
                    listener.title,
                    ROUTE_LOST + "has nothing left to answer requests with; left out",
                )
            elif other := next((each for each in at_port if _collide(each, listener)), None):
                self.notes.add(
                    listener.place,
                    f"{listener.title}, at {listener.bind}",
                    ROUTE_LOST + f"line {other.place.line} already listens on that address; "
                    "change one of them",
                )
            else:
                at_port.append(listener)
        kept = {id(each) for at_port in bound.values() for each in at_port}
        self.listeners = [each for each in self.listeners if id(each) in kept]
        self._finish_protocols()
        self._probe_datagrams()
        self._mark_open_routes()

    def _share_buffers(self, option: str) -> None:
        """Move a buffering option from routes to their pools; routes without it get `false`."""
        routes = [
            (row, pools, bool(row.options.get(option)))
            for listener in self.listeners
            if listener.protocol == "http"
            for row in listener.routes
            if (pools := {row.options.get("pool"), *row.options.get("split", ())} - {None})
        ]
        buffering = {name for _, pools, is_on in routes if is_on for name in pools}
        for name in self.pools.keys() & buffering:
            self.pools[name].options[option] = True
        for row, pools, is_on in routes:
            row.options = {key: value for key, value in row.options.items() if key != option}
            if not is_on and pools & buffering:
                row.options[option] = False

    def _mark_open_routes(self) -> None:
        """Mark the routes and the listeners that let clients in, for the notes."""
        for listener in self.listeners:
            if not listener.waits_for:
                rows = listener.all_routes
                for row in rows:
                    row.is_open = bool(row.options.keys() & TARGETS)
                listener.is_open = listener.has_target or any(row.is_open for row in rows)
        self.notes.is_open = any(listener.is_open for listener in self.listeners)

    def _finish_sticky(self, pool: PoolDraft) -> None:
        """Leave out sticky rules whose name is not valid for a cookie, header or parameter."""
        rules = pool.options.get("sticky", [])
        good = [
            rule for rule in rules if re.fullmatch(HEADER_NAME, rule.get("name", "x"), re.ASCII)
        ]
        for rule in rules:
            if rule not in good:
                self.notes.add(
                    pool.place,
                    str(rule["name"]),
                    f"{NOT_STICKY}is not a valid name of a cookie or header; left out",
                )
        whole = {source_of(rule) for rule in good[:-1] if "regex" not in rule}
        if whole & {("url-path", ""), ("header", "host")}:
            instead = "every request has a path and a host, so later rules are never used"
            self.notes.add(pool.place, pool.title, NOT_STICKY + instead)
        if good:
            pool.options["sticky"] = good
        elif rules:
            del pool.options["sticky"]

    def _finish_weights(self, pool: PoolDraft) -> None:
        """Scale the weights of a pool down if one of them is too high."""
        weights = [row.options.get("weight", 1) for row in pool.backends]
        if max(weights, default=0) <= WEIGHT_MAX:
            return
        unit = max(math.gcd(*weights), math.ceil(max(weights) / WEIGHT_MAX))
        for row, weight in zip(pool.backends, weights, strict=True):
            row.options["weight"] = math.ceil(weight / unit)
        has_hash = "hash" in pool.options.get("old_proxy", ())
        if has_hash or any(weight % unit for weight in weights):
            instead = f"weights end at {WEIGHT_MAX:,}, so all are divided by {unit}, and rounded up"
            if has_hash:
                instead += "; clients may get another backend than at the old proxy"
            self.notes.add(pool.place, pool.title, instead)

    def _finish_old_hash(self, pool: PoolDraft) -> None:
        """Set `mapped_ipv4` if the old proxy hashed IPv4 clients as `::ffff:a.b.c.d`."""
        if "hash" not in (old := pool.options.get("old_proxy", {})) or old.get("hash_of") == "key":
            return
        # For each IPv4 listener that uses the pool: whether its clients had mapped addresses.
        forms = {
            each.bind in self.mapped
            and not each.options.keys() & {"proxy_protocol", "trusted_proxies"}
            for each in self.listeners
            if ":" not in each.bind.host
            and pool.name
            in (each.options.get("pool"), *(r.options.get("pool") for r in each.routes))
        }
        old["mapped_ipv4"] = forms == {True}
        if old["mapped_ipv4"] and old["hash"] == "nginx":
            for rule in pool.options.get("sticky", ()):
                rule.pop("ipv4_prefix", None)  # `ip_hash` takes all bytes of a mapped address.
        if len(forms) > 1:
            instead = (
                "IPv4 clients of IPv6 sockets get another backend; see `mapped_ipv4` of `old_proxy`"
            )
            self.notes.add(pool.place, pool.title, instead)

    def _finish_pools(self, listener: ListenerDraft) -> None:
        """Leave out references to pools that do not exist, except in routes."""
        options = listener.options
        if "pool" in options and options["pool"] not in self.pools:
            self.notes.add(listener.place, f"pool {options.pop('pool')}", _IS_EMPTY)
        if not self.pools.keys() >= set(options.get("split", ())):
            self.notes.add(listener.place, f"pool {' or '.join(options.pop('split'))}", _IS_EMPTY)
        if "sni" in options:
            for row in options["sni"]:
                if row["pool"] not in self.pools:
                    self.notes.add(listener.place, f"pool {row['pool']}", _IS_EMPTY)
            options["sni"] = [row for row in options["sni"] if row["pool"] in self.pools]
            if not options["sni"]:
                del options["sni"]
            elif "pool" not in options:
                options["pool"] = options["sni"][0]["pool"]
                instead = (
                    f"go to the pool {options['pool']}, because a listener needs a default pool"
                )
                self.notes.add(listener.place, "clients that ask for another server name", instead)

    def _finish_routes(self, listener: ListenerDraft) -> None:
        """Drop invalid and duplicate routes, and move what the rest share to the listener."""
        kept: dict[tuple[object, ...], Row] = {}
        without_backend = 0
        for position, route in enumerate(listener.routes):
            options = route.options
            route.position = position
            faulty = next((key for key in _TYPED if not _is_valid_if_set(options, key)), None)
            if faulty is not None:
                self._note_invalid(listener, route, faulty)
                continue
            without_backend += self._close_without_backend(route)
            options = route.options
            if options.get("path") == "/" and not options.get("exact"):
                del options["path"]
            path = str(options.get("path", ""))
            is_exact = bool(options.get("exact"))
            host = str(options.get("host", "")).lower()
            is_whole = is_exact or is_pattern(path)
            conditions = [repr(options.get(key)) for key in FURTHER_CONDITIONS]
            place = (host, path if is_whole else path.rstrip("/"), is_exact, *conditions)
            if place not in kept:
                kept[place] = route
            elif kept[place].options != options:
                first = kept[place].place.line
                shown = f"{host or 'any host'}{path}"
                self.notes.add(
                    route.place,
                    shown,
                    ROUTE_LOST
                    + f"line {first} already has a route for the same requests; left out",
                )
        listener.routes = list(kept.values())
        if self.is_part:
            return
        if without_backend and all("refuse" in route.options for route in listener.routes):
            listener.routes.clear()
        _share_headers(listener)
        _share_pages(listener)
        for route in listener.routes:
            if set(route.options) == {"pool"}:
                listener.options["pool"] = route.options["pool"]
                listener.routes.remove(route)
                listener.main = route
                break
        self._note_limits(listener)
        if listener.protocol != "http":
            listener.routes.clear()
            for option in ("headers", "error_pages"):
                listener.options.pop(option, None)

    def _note_invalid(self, listener: ListenerDraft, route: Row, faulty: str) -> None:
        """Note a route that is left out. If it kept clients out, later routes must not get them."""
        options = route.options
        what = str(options[faulty])
        instead = f"is not a valid `{faulty}` of a route; left out"
        if options.keys().isdisjoint(("refuse", "users_file", "auth", "require_certificate")):
            self.notes.add(route.place, what, ROUTE_LOST + instead)
            return
        place = Requests(listener, valid_conditions(options), route.position)
        self.lost.append(LostRule(route.place, what, instead, lambda: [place]))

    def _close_without_backend(self, route: Row) -> bool:
        """Make a route answer 503, and return True, if its pool or login service has no backend."""
        options = route.options
        if "pool" in options and options["pool"] not in self.pools:
            shown = f"{options.get('host', '')}{options.get('path', '')}"
            self.notes.add(route.place, shown or "all requests", NO_BACKEND)
        elif "auth" in options and options["auth"]["pool"] not in self.pools:
            self.notes.add(route.place, f"the login by {options['auth']['pool']}", NO_LOGIN)
        else:
            return False
        placed = {key: options[key] for key in CONDITIONS if key in options}
        route.options = {**placed, **refusal(503)}
        return True

    def _note_limits(self, listener: ListenerDraft) -> None:
        """Add a note if several routes have the same limit, because each counts separately."""
        places: dict[str, set[str]] = {}
        for row in listener.routes:
            if "limit" in row.options and "group" not in row.options["limit"]:
                keys = ("host", "host_regex", "path", "path_regex", "exact", "method")
                place = repr([row.options.get(key) for key in keys])
                places.setdefault(repr(row.options["limit"]), set()).add(place)
        most = max(map(len, places.values()), default=0)
        if most > 1:
            instead = (
                f"{most} routes have this limit, and each counts its own requests: lower it if "
                "that allows too many"
            )
            self.notes.add(listener.place, f"a limit of {listener.title}", instead)

    def _finish_certificates(self, listener: ListenerDraft, directory: Path) -> None:
        """Use the certificates that can be read; if none can, write the listener as a comment."""
        usable: list[Row] = []
        missing: list[Row] = []
        for row in listener.certificates:
            fault = _fault_of_pair(row.options, directory)
            (missing if fault else usable).append(row)
            if fault:
                instead = f"{fault}; {row.title or 'put it there'}, and import again"
                self.notes.add(
                    row.place, f"certificate {row.options['cert']}", ROUTE_LOST + instead
                )
        if missing and not usable:
            listener.waits_for = "its certificate"
            usable = missing
        demands = listener.options.get("tls", {})
        for each in (demands, *demands.get("hosts", ())):
            self._check_client_files(listener, each, directory)
        if usable:
            tls = listener.options.setdefault("tls", {})
            tls.update(usable[0].options)
            if usable[1:]:
                tls["certificates"] = [row.options for row in usable[1:]]

    def _check_client_files(self, listener: ListenerDraft, tls: Options, directory: Path) -> None:
        """Comment out the listener if its `client_ca` or `client_crl` cannot be read."""
        for option, read, what in (
            ("client_ca", read_certificates, "certificate authority"),
            ("client_crl", read_revocation_lists, "revocation list"),
        ):
            try:
                if option in tls:
                    read(directory / tls[option])
            except ValueError as error:
                listener.waits_for = f"the {what} of its clients"
                fault = str(error).removeprefix(f"{directory / tls[option]}: ")
                instead = ROUTE_LOST + f"{fault}; put it there, and import again"
                self.notes.add(listener.place, f"{what} of clients {tls[option]}", instead)

    def _finish_protocols(self) -> None:
        """Drop `h2` from pools of TCP and UDP listeners, and the PROXY header from `h2` pools."""
        passed = {
            name for each in self.listeners if each.protocol != "http" for name in pools_of(each)
        }
        for name, pool in self.pools.items():
            if pool.options.get("protocol") != "h2":
                continue
            if name in passed:
                del pool.options["protocol"]
            elif pool.options.pop("proxy_protocol", None):
                instead = (
                    "HTTP/2 shares connections between clients; X-Forwarded-For has their addresses"
                )
                self.notes.add(pool.place, f"the PROXY header for {pool.title}", instead)

    def _probe_datagrams(self) -> None:
        """Probe pools with datagrams if only UDP listeners use them, unless they name a check."""
        others = {
            name for each in self.listeners if each.protocol != "udp" for name in pools_of(each)
        }
        for listener in self.listeners:
            for name in pools_of(listener):
                if listener.protocol == "udp" and name not in others:
                    options = self.pools[name].options
                    if options.get("health", {}).get("protocol") not in ("tcp", "udp"):
                        options["health"] = {"protocol": "udp"}


def refusal(status: int) -> Options:
    """Return the option by which a route answers with `status`, or with the most similar one.

    nginx' 444 closes the connection without a response, which becomes 404.
    """
    if status not in REFUSALS:
        status = NOT_FOUND if status == NO_ANSWER else 403 if status < 500 else 503
    return {"refuse": status}


def is_error_page(status: str, path: str) -> bool:
    """Return whether `error_pages` can have the file at `path` for this status."""
    return status.isdecimal() and fits("listener.*.error_pages", {status: path})


def fixed_answer(code: str, text: str, kind: str = "") -> Options | None:
    """Return the `answer` of a route with this text; None if meshlb cannot send it."""
    if not code.isdecimal():
        return None
    answer: Options = {"status": int(code)}
    if code != "204":
        answer |= {"text": text, "type": kind or "text/plain"}
    is_good = all(
        fits(f"listener.*.routes.*.answer.{option}", value) for option, value in answer.items()
    )
    usual = {"status": 200, "type": "text/plain"}
    return (
        {key: value for key, value in answer.items() if value != usual.get(key)}
        if is_good
        else None
    )


def _share_pages(listener: ListenerDraft) -> None:
    """Move error pages that all routes have in common to the listener."""
    rows = [row.options for row in listener.routes if "redirect" not in row.options]
    pages = rows[0].get("error_pages") if rows else None
    if pages and all(row.get("error_pages") == pages for row in rows):
        listener.options["error_pages"] = {**listener.options.get("error_pages", {}), **pages}
        for row in rows:
            del row["error_pages"]


def valid_conditions(route: Options) -> Options:
    """Return the conditions of a route, without a host or a path that a node would reject."""
    valid = {key: route[key] for key in route if key in CONDITIONS}
    for key, *others in (("host",), ("path", "exact")):
        if not _is_valid_if_set(route, key):
            valid = {each: valid[each] for each in valid if each not in (key, *others)}
    return valid


def _share_headers(listener: ListenerDraft) -> None:
    """Move header fields that all routes set to the same value to the listener."""
    rows = [row.options for row in listener.routes if row.options.keys() & TARGETS]
    if not rows or listener.protocol != "http":
        return
    for action, fields in list(rows[0].get("headers", {}).items()):
        if action.endswith("_request") and any("auth" in row for row in rows):
            continue  # A login service gets the listener's headers too, and may trust them.
        for name, value in list(fields.items()):
            own = listener.options.get("headers", {}).get(action, ())
            alike = [row.get("headers", {}).get(action, {}).get(name) == value for row in rows]
            if name not in own and all(alike):
                shared = own if isinstance(own, dict) else dict.fromkeys(own, "")
                listener.options.setdefault("headers", {})[action] = {**shared, name: value}
                for row in rows:
                    _unset(row, action, name)


def _unset(options: Options, action: str, name: str) -> None:
    """Remove a field from `headers`, and tables that are empty then."""
    fields = {key: value for key, value in options["headers"][action].items() if key != name}
    headers = {**options["headers"], action: fields}
    options["headers"] = {key: value for key, value in headers.items() if value}
    if not options["headers"]:
        del options["headers"]


def _is_valid_if_set(options: Options, key: str) -> bool:
    return key not in options or fits(f"listener.*.routes.*.{key}", options[key])


def pools_of(listener: ListenerDraft) -> set[str]:
    """Return the names of the pools that answer the clients of a listener."""
    rows = [listener.options, *(route.options for route in listener.routes)]
    return {
        options["pool"]
        for options in (
            *rows,
            *listener.options.get("sni", ()),
            *(row["auth"] for row in rows if "auth" in row),
        )
        if "pool" in options
    }.union(*(row.get("split", ()) for row in rows))


@functools.cache
def _option(option_path: str) -> Any:
    return paths.at(Settings, tuple(option_path.split(".")))


def fits(option_path: str, value: object) -> bool:
    """Return whether the option at `option_path`, such as `pool.*.health.path`, accepts `value`."""
    try:
        _option(option_path).read(value, Path())
    except ValueError:
        return False
    return True


def source_of(rule: Options) -> tuple[str, str]:
    """Return (by, name) of a sticky rule; no name for meshlb's cookie, as a pool has only one."""
    name = "" if rule["by"] == "cookie" else rule.get("name", "")
    return rule["by"], name.lower() if rule["by"] == "header" else name


def cookie_domain(text: str) -> Options:
    """Return the `domain` of a load-balancer cookie; empty if browsers would reject it."""
    domain = text.removeprefix(".")
    return {"domain": domain} if fits("pool.*.sticky.*.domain", domain) else {}


def parse_number(text: str) -> int | None:
    """Return `text` as a whole number; None if it is not one, or has more than nine digits."""
    return int(text) if re.fullmatch(r"\d{1,9}", text, re.ASCII) else None


def label(text: str) -> str:
    """Return `text` as a label, which may have letters, digits, `.`, `_` and `-`."""
    fit = re.sub(r"[^A-Za-z0-9._-]+", "-", text).strip("-.")
    return fit[:LABEL_CHARACTERS_MAX] or "unnamed"


def unique(text: str, taken: Container[str]) -> str:
    """Return `text` as a label that is not in `taken`, if necessary with a number at the end."""
    name = first = label(text)
    number = 1
    while name in taken:
        number += 1
        ending = f"-{number}"
        name = first[: LABEL_CHARACTERS_MAX - len(ending)] + ending
    return name


def _fault_of_pair(options: Options, directory: Path) -> str:
    """Return why a certificate and its key cannot be used; empty if they can."""
    cert = directory / options["cert"]
    key = directory / options["key"]
    try:
        is_pair = are_a_pair(read_certificates(cert)[0], read_key(key))
    except ValueError as error:
        return str(error).removeprefix(f"{cert}: ")
    return "" if is_pair else f"{key} is not the key of this certificate"


def _collide(one: ListenerDraft, other: ListenerDraft) -> bool:
    if one.waits_for or other.waits_for or (one.protocol == "udp") != (other.protocol == "udp"):
        return False
    return one.bind.meets(other.bind)
