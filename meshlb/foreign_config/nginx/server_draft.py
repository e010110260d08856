"""Collects the routes of one nginx server, and keeps a lost access rule from letting clients in.

A *loss* is a directive that may have refused clients, and has no exact counterpart, such as
`access_by_lua` in `location /admin`. The import then *closes* that place: a route refuses all
requests for `/admin` until the operator has replaced the rule. A loss is only a *doubt* if the
directive is merely unknown, or differs only for unusual requests; a running Ingress controller
closes nothing for a doubt. A *gate* is a refusal or a login, with the requests that it applies to.

In all modules that fill a `ServerDraft`, `here` is the condition for the requests that reach the
location being read, and `chain` has that location and those to which it passes them on.
"""

import copy
from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from itertools import takewhile
from typing import Final

from meshlb.foreign_config.draft import ListenerDraft, Options
from meshlb.foreign_config.nginx import files as nginx_files
from meshlb.foreign_config.nginx.access import chosen_addresses, hidden_addresses
from meshlb.foreign_config.nginx.conditions import (
    SNIPPET_WORK_MAX,
    WORK_MAX,
    IfCondition,
    Variables,
    certain,
    known_at,
    written_in,
)
from meshlb.foreign_config.nginx.directives import Loss, left_over
from meshlb.foreign_config.nginx.locations import LocationRule, Locations, locations_of, named
from meshlb.foreign_config.nginx.logins import Gates, ServerAccess, leads_to_sign_in
from meshlb.foreign_config.nginx.pools import HttpBlock
from meshlb.foreign_config.nginx.shared_limits import PoolTimeouts
from meshlb.foreign_config.nginx.syntax import Scope
from meshlb.foreign_config.routing import header_fields
from meshlb.foreign_config.routing.criteria import (
    ALWAYS,
    NEVER,
    Condition,
    TooManyCasesError,
    all_of,
    one_of,
)
from meshlb.foreign_config.source import SourceLine
from meshlb.records import dataclass

SNIPPET_STEPS_MAX: Final = 30_000
"""How often a snippet's lines are compared with its locations. Beyond that it is too large."""

_FORGEABLE_ADDRESS: Final = (
    "meshlb also reads `Forwarded`, and skips all `trusted_proxies` in X-Forwarded-For, so "
    "requests in which a client could name its address are refused: have the proxy in front "
    "replace both"
)
EVERYBODY: Final = IfCondition(ALWAYS, ALWAYS)


@dataclass(frozen=True, slots=True, eq=False)
class RouteDraft:
    """One route of a server: `options` apply if `where` matches and no earlier route does.

    Attributes:
        place: the line from which it comes, with the `comment` above it.
        loss: the lost access rule, if the route only closes its place.
    """

    where: Condition
    options: Options
    place: SourceLine
    comment: str = ""
    loss: Loss | None = None


@dataclass(slots=True)
class ServerDraft:
    """One `server` block at one listener, and the routes that it has so far."""

    http: HttpBlock
    scope: Scope
    listener: ListenerDraft
    timeouts: PoolTimeouts
    routes: list[RouteDraft] = field(default_factory=list)
    named: Mapping[str, Scope] = field(init=False)
    locations: Locations = field(init=False)
    pages: Options = field(init=False)
    """The pages for errors, by status."""
    rules: Sequence[LocationRule] = field(init=False)
    steps: int = 0
    has_unknown_paths: bool = field(init=False)
    variables: Variables = field(init=False)
    """The variables at the point that is being read."""
    features: set[str] = field(default_factory=set)
    """What the location that is being read does, for `left_over`."""

    def __post_init__(self) -> None:
        self.named = named(self.scope)
        self.locations = locations_of(self.scope)
        self.pages = self.pages_for(self.scope)
        self.rules = [each for each in self.locations.rules() if each.where]
        if "/" not in self.locations.prefixes:
            rest = replace(self.scope, place=self.scope.blocks[0])
            self.rules = [*self.rules, LocationRule(ALWAYS, rest)]
        self.has_unknown_paths = not all(certain(each.where) for each in self.rules)
        hidden = hidden_addresses(self.scope, self.listener.options)
        work = SNIPPET_WORK_MAX if self.http.is_snippet else WORK_MAX
        written = self.http.written.union(written_in(self.scope.blocks[0]))
        self.variables = Variables(self.scope.blocks[-1], self.known, hidden, work, written)

    @property
    def known(self) -> Mapping[str, str]:
        """Variables that have the same value for all requests of the server at the listener."""
        known = known_at(self.listener.bind.port, has_tls="tls" in self.listener.options)
        name = next((each.value for each in self.scope.peek("server_name")), "")
        if not self.http.is_snippet:
            known["server_name"] = name.lower().removeprefix(".")
        return known

    def count_steps(self, steps: int) -> None:
        """Count work, and raise `TooManyCasesError` if a snippet needs too much."""
        self.steps += steps
        if self.http.is_snippet and self.steps > SNIPPET_STEPS_MAX:
            raise TooManyCasesError

    def note_unused(self, scope: Scope) -> None:
        """Add a note or a loss for each directive of `scope` that nothing has converted."""
        self.count_steps(sum(1 for _ in scope.unused()))
        for each in scope.peek("error_page"):
            is_page = not self.http.is_snippet and nginx_files.page_of(each, scope)
            if is_page or leads_to_sign_in(scope, each):
                scope.usage.mark(each)
        does = self.features | (self.listener.options.keys() & {"tls", "tracing"})
        if self.http.is_snippet:  # Its host may have both.
            does |= {"client_ca", "tls"}
        elif (
            "tls" in does
            and self.features
            and scope.value("ssl_verify_client") in ("on", "optional")
        ):
            does.add("client_ca")
        self.http.losses += left_over(scope, does, self.http.notes)

    def close(self, where: Condition, loss: Loss) -> None:
        """Close `where` for the requests that no route so far has taken."""
        self.routes.append(RouteDraft(where, {}, loss.line.place, loss=loss))

    def close_losses(self, here: Condition, position: int) -> None:
        """Close the place that has been read, whose routes begin at `position`."""
        self.routes[position:position] = [
            RouteDraft(all_of([here, each.where]), {}, each.line.place, loss=each)
            for each in self.http.losses
        ]
        self.http.losses.clear()

    def drop_needless_closings(self, first: int) -> None:
        """Leave only the note of each loss from `first` on after which nobody gets in anyway."""
        for position in reversed(range(first, len(self.routes))):
            route = self.routes[position]
            if route.loss is not None:
                self.routes[position] = replace(route, where=NEVER)
            elif route.options.keys().isdisjoint(("refuse", "redirect")):
                return

    def close_if_address_forgeable(self, scope: Scope, tested: Condition, here: Condition) -> None:
        """If an access rule tests the address, close `here` for clients that may choose theirs."""
        if any(each.option == "from" for case in tested for each in case):
            chosen = one_of(chosen_addresses(scope, self.listener.options))
            for line in (scope.peek("set_real_ip_from") or self.scope.blocks)[:1] if chosen else ():
                self.close(all_of([here, chosen]), Loss(line, _FORGEABLE_ADDRESS, is_doubt=True))

    def pages_for(self, scope: Scope) -> Options:
        """Return the error pages of `scope`, by status; a snippet may name no files."""
        return {} if self.http.is_snippet else nginx_files.pages_for(scope)

    def files_before(self, scope: Scope) -> Options:
        """Return the options for files that are tried before a backend; a snippet has none."""
        return {} if self.http.is_snippet else nginx_files.files_before(scope)

    def restrict_access(self, here: Condition, *scopes: Scope) -> Gates:
        """Add the first refusals in `scopes`, and return the other gates, if there are any."""
        access = ServerAccess(
            self.http, self.listener.options, self.locations.find, self.named, self.variables
        )
        gates = [*access.gates(scopes)]
        for where, login in gates:
            self.close_if_address_forgeable(scopes[0], where, here)
            for path in (each.value("auth_request") for each in scopes if "auth" in login):
                if path.startswith("/") and (location := self.locations.find(path)):
                    self.timeouts.read_login(location, login["auth"])
        while gates and "refuse" in gates[0][1]:
            where, options = gates.pop(0)
            self.add(all_of([here, where]), options, *scopes)
        return gates

    def add_admitted(self, here: Condition, options: Options, gates: Gates, *scopes: Scope) -> None:
        """Add the routes for the clients that pass `gates`."""
        for where, gate in gates:
            self.add(
                all_of([here, where]),
                gate if "refuse" in gate else _behind_login(gate, options, gates),
                *scopes,
            )

    def add(self, where: Condition, options: Options, *scopes: Scope) -> None:
        """Add a route that comes from the innermost block of the first of `scopes`."""
        if "redirect" not in options and self.pages:
            options = {"error_pages": self.pages, **options}
        blocks = [block for scope in scopes for block in scope.blocks]
        own = takewhile(lambda block: block.name != "server", blocks[1:])
        comment = next((each.comment for each in (blocks[0], *own) if each.comment), "")
        self.routes.append(RouteDraft(where, options, blocks[0].place, comment))


def _behind_login(gate: Options, options: Options, gates: Gates) -> Options:
    """Return a route with the login in `gate`. A client that skips it must not name a user."""
    options = copy.deepcopy(options) | gate
    headers = options.get("headers", {}).get("set_request", {})
    names = [name for name in headers if "{user}" in headers[name] and "users_file" not in gate]
    for _, other in () if "auth" in gate else gates:
        names += [each.partition("=")[0] for each in other.get("auth", {}).get("fields", ())]
    for name in names:
        headers.pop(name, None)
        header_fields.edit(options, "remove_request", name)
    return options
