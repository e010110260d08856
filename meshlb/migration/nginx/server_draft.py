"""Collects the routes of one nginx server, and keeps a lost access rule from letting clients in.

An access rule is lost if it may have refused clients, and has no exact counterpart in meshlb, such
as `access_by_lua` in `location /admin`. The import then fails closed: a route refuses all requests
for `/admin` until the operator has replaced the rule.

In the modules that fill a `ServerDraft`, `in_location` is the condition for the requests that reach
the location being converted. `location_chain` has that location, followed by those to which it
passes these requests on, as with `try_files $uri @app`.
"""

import copy
from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from itertools import takewhile
from typing import Final

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.draft import ListenerDraft, Options
from meshlb.migration.nginx import files as nginx_files
from meshlb.migration.nginx.access import (
    access_rules_of,
    differing_address_variables,
    forgeable_address_criteria,
)
from meshlb.migration.nginx.conditions import (
    IfCondition,
    Variables,
    certain_cases,
    listener_constants,
    module_variables_in,
)
from meshlb.migration.nginx.directives import LostAccessRule, report_unused
from meshlb.migration.nginx.locations import (
    LocationRule,
    Locations,
    locations_of,
    named_locations,
    paths_matching,
)
from meshlb.migration.nginx.logins import AccessBranches, ServerAccess, leads_to_sign_in
from meshlb.migration.nginx.pools import HttpBlock
from meshlb.migration.nginx.shared_limits import PoolTimeouts
from meshlb.migration.nginx.syntax import Scope
from meshlb.migration.routing import header_fields
from meshlb.migration.routing.criteria import (
    ALWAYS,
    NEVER,
    Condition,
    all_of,
    intersect_cases,
    one_of,
)
from meshlb.migration.routing.ordered_rules import CaseIndex
from meshlb.records import dataclass

_FORGEABLE_ADDRESS_ADVICE: Final = (
    "meshlb skips all `trusted_proxies` in X-Forwarded-For, so requests in which a client could "
    "name its address are refused: have the proxy in front replace that header"
)
UNCONDITIONAL: Final = IfCondition(ALWAYS, ALWAYS)
"""The condition of a directive that is not inside an `if`."""


@dataclass(frozen=True, slots=True, eq=False)
class RouteDraft:
    """One route of a server: `options` apply if `where` matches and no earlier route does.

    Attributes:
        source_line: the line of the nginx file from which the route comes.
        comment: the comment above that line, or above a location around it.
        lost_rule: a lost access rule, if the route only refuses the requests that this rule
            covered.
    """

    where: Condition
    options: Options
    source_line: SourceLine
    comment: str = ""
    lost_rule: LostAccessRule | None = None


@dataclass(slots=True)
class ServerDraft:
    """One `server` block at one listener, and the routes that it has so far.

    `http` has what all servers share, such as the pools and the notes for the user. `scope` is the
    `server` block with the blocks around it. `timeouts` gives each pool the longest time-outs of
    the locations that use it.
    """

    http: HttpBlock
    scope: Scope
    listener: ListenerDraft
    timeouts: PoolTimeouts
    routes: list[RouteDraft] = field(default_factory=list)
    named_locations: Mapping[str, Scope] = field(init=False)
    """The locations with a name such as `@app`, by that name."""
    locations: Locations = field(init=False)
    error_pages: Options = field(init=False)
    """The server's error pages, by status."""
    location_rules: Sequence[LocationRule] = field(init=False)
    """The requests that each location gets, in the order in which nginx tries the locations."""
    rules_by_path: CaseIndex[int] = field(init=False)
    """The indexes in `location_rules`, by the cases of each rule."""
    locations_with_index: dict[tuple[str, ...], CaseIndex[Scope]] = field(default_factory=dict)
    """By names of index pages: the locations that may get them, by the folders of these pages."""
    _rewrites: dict[int, CaseIndex[Directive]] = field(default_factory=dict)
    _access_rules: dict[int, set[tuple[str, ...]]] = field(default_factory=dict)
    """The `rewrite`s and the access rules of each block, by its id."""
    final_paths: list[tuple[str, IfCondition]] = field(default_factory=list)
    """The new paths of the `rewrite`s that end the server's script, each with its requests."""
    has_unknown_paths: bool = field(init=False)
    """Whether a location has a regular expression that routes cannot express."""
    variables: Variables = field(init=False)
    """The values of nginx's variables at the directive that is being converted."""
    features: set[str] = field(default_factory=set)
    """The features that the current location uses, such as `files`. An unconverted directive is not
    reported if it needs a feature that is not among them; see `report_unused`.
    """

    def __post_init__(self) -> None:
        self.named_locations = named_locations(self.scope)
        self.locations = locations_of(self.scope)
        self.error_pages = self.error_pages_for(self.scope)

        self.location_rules = [rule for rule in self.locations.rules() if rule.where]
        if "/" not in self.locations.prefixes:
            # The `server` block itself handles the requests that match no location.
            default_scope = replace(self.scope, handling_block=self.scope.blocks[0])
            self.location_rules = [*self.location_rules, LocationRule(ALWAYS, default_scope)]
        self.rules_by_path = CaseIndex(
            (case, index) for index, rule in enumerate(self.location_rules) for case in rule.where
        )
        self.has_unknown_paths = not all(certain_cases(rule.where) for rule in self.location_rules)

        # In these variables nginx has another client address than routes would test.
        differing = differing_address_variables(self.scope, self.listener.options)
        # Modules and regex groups may set these variables, so access rules cannot rely on their
        # values.
        overwritten = self.http.module_variables.union(module_variables_in(self.scope.blocks[0]))
        self.variables = Variables(
            self.http.maps,
            self.constant_variables,
            differing,
            overwritten,
            sees_underscores="drop_underscore_headers" not in self.listener.options,
        )

    @property
    def constant_variables(self) -> Mapping[str, str]:
        """Variables that have the same value for all requests of the server at the listener."""
        constants = listener_constants(
            self.listener.bind.port, has_tls="tls" in self.listener.options
        )
        name = next((directive.value for directive in self.scope.peek("server_name")), "")
        constants["server_name"] = name.lower().removeprefix(".")
        return constants

    def access_rules(self, scope: Scope) -> set[tuple[str, ...]]:
        """Return `access_rules_of` a block of this server, which are worked out only once."""
        if id(scope.blocks[0]) not in self._access_rules:
            self._access_rules[id(scope.blocks[0])] = access_rules_of(scope)
        return self._access_rules[id(scope.blocks[0])]

    def rewrites_for(self, block: Directive, where: Condition) -> list[Directive]:
        """Return the `rewrite`s of a block that may match the requests which meet `where`."""
        if id(block) not in self._rewrites:
            self._rewrites[id(block)] = CaseIndex(
                (case, rewrite)
                for rewrite in block.find_all("rewrite")
                for case in paths_matching(rewrite.value)
            )
        return [
            rewrite
            for case in where
            for _, paths, rewrite in self._rewrites[id(block)].near(case)
            if intersect_cases(case, paths)
        ]

    def note_unused(self, scope: Scope) -> None:
        """Note each unconverted directive of `scope`, or record it as a lost access rule."""
        # These two kinds of `error_page` are converted elsewhere, but not marked there.
        for error_page in scope.peek("error_page"):
            sends_file = nginx_files.error_page_file(error_page, self.locations, self.scope)
            if sends_file or leads_to_sign_in(scope, error_page):
                scope.usage.take_all(error_page)

        features = self.features | (self.listener.options.keys() & {"compress", "tls", "tracing"})
        if (
            "tls" in features
            and self.features
            and scope.use_value("ssl_verify_client") in ("on", "optional")
        ):
            features.add("client_ca")
        self.http.lost_rules += report_unused(scope, features, self.http.notes)

    def fail_closed(self, where: Condition, lost_rule: LostAccessRule) -> None:
        """Refuse the requests that meet `where` and match no earlier route, for a lost rule."""
        self.routes.append(RouteDraft(where, {}, lost_rule.directive.place, lost_rule=lost_rule))

    def refuse_for_lost_rules(self, in_location: Condition, index: int) -> None:
        """Insert a refusing route at `index` for each pending lost access rule.

        The rules are those that `http.lost_rules` has collected for the block that was just
        converted. `in_location` is the condition for the requests of that block.
        """
        self.routes[index:index] = [
            RouteDraft(
                all_of([in_location, lost_rule.where]),
                {},
                lost_rule.directive.place,
                lost_rule=lost_rule,
            )
            for lost_rule in self.http.lost_rules
        ]
        self.http.lost_rules.clear()

    def drop_needless_refusals(self, first_index: int) -> None:
        """Disable each refusal for a lost rule if no later route lets clients in anyway.

        Only the routes from `first_index` on are considered. A disabled refusal matches no request,
        but the user still gets the note about its rule.
        """
        for index in reversed(range(first_index, len(self.routes))):
            route = self.routes[index]
            if route.lost_rule is not None:
                self.routes[index] = replace(route, where=NEVER)
            elif route.options.keys().isdisjoint(("refuse", "redirect")):
                return

    def refuse_forgeable_addresses(
        self, scope: Scope, rule_condition: Condition, in_location: Condition
    ) -> None:
        """Refuse requests that could forge the client's address, if an access rule tests it.

        Only requests that meet `in_location` are refused.
        """
        if any(criterion.option == "from" for case in rule_condition for criterion in case):
            forgeable = one_of(forgeable_address_criteria(scope, self.listener.options))
            if forgeable:
                # The note points to `set_real_ip_from`, or without one to the block.
                for directive in (scope.peek("set_real_ip_from") or self.scope.blocks)[:1]:
                    lost_rule = LostAccessRule(directive, _FORGEABLE_ADDRESS_ADVICE)
                    self.fail_closed(all_of([in_location, forgeable]), lost_rule)

    def error_pages_for(self, scope: Scope) -> Options:
        """Return the error pages of `scope`, by status."""
        return nginx_files.error_pages_for(scope, self.locations, self.scope)

    def restrict_access(self, in_location: Condition, *scopes: Scope) -> AccessBranches:
        """Convert the access rules of `scopes`; add routes for the refusals that come first.

        Returns:
            The remaining access branches, for `add_with_access_rules`. Each is a condition with a
            refusal, a login or no options. There are none if everybody is refused.
        """
        access = ServerAccess(
            self.http,
            self.listener.options,
            self.locations.find,
            self.named_locations,
            self.variables,
        )
        branches = [*access.access_branches(scopes)]
        for where, access_options in branches:
            self.refuse_forgeable_addresses(scopes[0], where, in_location)
            # A login service gets the timeouts of the location that `auth_request` names.
            for path in (
                scope.use_value("auth_request") for scope in scopes if "auth" in access_options
            ):
                if path.startswith("/") and (location := self.locations.find(path)):
                    self.timeouts.read_login(location, access_options["auth"])

        while branches and "refuse" in branches[0][1]:
            where, refusal_options = branches.pop(0)
            self.add_route(all_of([in_location, where]), refusal_options, *scopes)
        return branches

    def add_with_access_rules(
        self, in_location: Condition, options: Options, branches: AccessBranches, *scopes: Scope
    ) -> None:
        """Add a route for each access branch: its refusal, or `options` with its login, if any."""
        for where, access in branches:
            self.add_route(
                all_of([in_location, where]),
                access if "refuse" in access else _with_login(access, options, branches),
                *scopes,
            )

    def add_route(self, where: Condition, options: Options, *scopes: Scope) -> None:
        """Add a route that comes from the innermost block of the first of `scopes`."""
        if "redirect" not in options and self.error_pages:
            options = {"error_pages": self.error_pages, **options}
        blocks = [block for scope in scopes for block in scope.blocks]
        # A nested block without a comment takes that of a location around it.
        outer_locations = takewhile(lambda block: block.name != "server", blocks[1:])
        comment = next(
            (block.comment for block in (blocks[0], *outer_locations) if block.comment), ""
        )
        self.routes.append(RouteDraft(where, options, blocks[0].place, comment))


def _with_login(login: Options, options: Options, branches: AccessBranches) -> Options:
    """Return a route's `options` combined with those of a `login`, which may be empty.

    Backends trust the headers that name the logged-in user. Where a client skips the login, these
    headers are removed, so that it cannot send them itself. `branches` are all access branches of
    the location.
    """
    options = copy.deepcopy(options) | login
    headers = options.get("headers", {}).get("set_request", {})
    user_headers = [
        name for name in headers if "{user}" in headers[name] and "users_file" not in login
    ]
    if "auth" not in login:
        for _, other_login in branches:
            user_headers += [
                auth_field.partition("=")[0]
                for auth_field in other_login.get("auth", {}).get("fields", ())
            ]
    for name in user_headers:
        headers.pop(name, None)
        header_fields.edit(options, "remove_request", name)
    return options
