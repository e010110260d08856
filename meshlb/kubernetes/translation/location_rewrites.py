"""Keeps a `rewrite` in a `configuration-snippet` from bypassing the access rules of other paths.

After a `rewrite` without `break`, nginx searches all locations of the host again, and applies the
access rules of the new path. In meshlb, a request takes only one route. So those rules are copied
to the old path: if `/old/` is rewritten to `/`, a refusal of `/metrics` is repeated for
`/old/metrics`.

A location is one path of an Ingress (its `owner`), and its `target` says what answers there.

If the old paths cannot be determined exactly, the Ingress gets a warning instead. It also gets only
a warning for the rules of another namespace, which must not be able to block this Ingress's paths.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from meshlb.config.schema.route import CONDITIONS, FURTHER_CONDITIONS, RouteSettings
from meshlb.foreign_config.nginx.syntax import Directive
from meshlb.kubernetes.translation import snippets
from meshlb.kubernetes.translation.drafts import HostState, IngressState, Location, RouteDraft
from meshlb.kubernetes.translation.locations import matches
from meshlb.kubernetes.translation.objects import Finding, Options, schema_error

COMPARISONS_MAX: Final = 1_024
"""The most pairs of a rewriting route and any route of its host that are compared. If there are
more, no rule is copied, and the rewrites get a warning.
"""

EXCEPTIONS_MAX: Final = 8
"""The most exceptions of a copied rule, for paths that earlier routes serve. If there are more, the
rule is not copied, and the rewrite gets a warning.
"""

_PREFIX_REWRITE: Final = re.compile(r"\^(/(?:[\w-]+/)*)\(\.\*\)\$? (/(?:[\w-]+/)*)\$1", re.ASCII)
"""Matches a rewrite that only replaces a prefix, such as `^/old/(.*) /new/$1`, and captures both.
"""
_LOGIN_OPTIONS: Final = ("auth", "users_file")
_BYPASS_WARNING: Final = (
    "clients may bypass the access rules of this host's other paths, which meshlb does not apply "
    "to the new path: redirect instead, or restrict the old path too"
)
_SAME_SERVICE_WARNING: Final = (
    "the request stays with the Service of the old path, even if the new path has another: "
    "redirect instead, or give the old path that Service"
)


def reject_if_bypassable(host: HostState) -> None:
    """Reject Ingresses with an unenforceable access rule, if a rewrite might get around it.

    If such a rule applies only to certain paths, it is normally enough to refuse those paths. That
    is not relied on if an Ingress has a rewrite that may lead to rules outside its own snippet.
    """
    # `path_scoped_rule` is the warning about such a rule, and serves as the reason for a rejection.
    if not any(ingress.annotations.path_scoped_rule for ingress in host.ingresses):
        return
    # Only the first `server-snippet` of a host is applied, so a later one refuses no path.
    for later in [
        ingress for ingress in host.ingresses if snippets.SERVER_SNIPPET in ingress.snippets
    ][1:]:
        later.rejection = later.rejection or later.annotations.path_scoped_rule

    restricted = [
        ingress
        for ingress in host.ingresses
        if ingress.restricts_access or ingress.rejection or ingress.annotations.path_scoped_rule
    ]
    server_routes = [
        route
        for ingress in host.ingresses
        for route in ingress.snippets.get(snippets.SERVER_SNIPPET, ())
    ]
    has_server_rules = any(route.keys() & {"refuse", *_LOGIN_OPTIONS} for route in server_routes)
    may_reach_other_rules = any(
        searching_rewrites(ingress) and (has_server_rules or {*restricted} - {ingress})
        for ingress in host.ingresses
    )
    if may_reach_other_rules:
        for ingress in restricted:
            ingress.rejection = ingress.rejection or ingress.annotations.path_scoped_rule


def copy_bypassed_rules(host: HostState, route_groups: Sequence[list[RouteDraft]]) -> None:
    """Insert, before each route that rewrites paths, copies of the access rules that it bypasses.

    `route_groups` has all routes of the host, in order. Its lists are changed in place.
    """
    rewrites_by_owner = {ingress: searching_rewrites(ingress) for ingress in host.ingresses}
    all_routes = [route for group in route_groups for route in group]
    rewriting_routes = [
        (group, route, route.location.owner)
        for group in route_groups
        for route in group
        if route.location and rewrites_by_owner[route.location.owner]
        # A rewrite in the location's target does not come from its `configuration-snippet`.
        if route.options.keys() & ({"rewrite", "strip_prefix"} - route.location.target.keys())
    ]

    for group, route, owner in rewriting_routes:
        copies: list[Options | None] = [None]  # None stands for a rule that cannot be copied.
        if len(rewriting_routes) * len(all_routes) <= COMPARISONS_MAX:
            copies = [
                *_copied_rules(host, route.options, owner, rewrites_by_owner[owner], all_routes)
            ]
        if None in copies:
            owner.annotations.add_finding(
                Finding(snippets.LOCATION_SNIPPET, f"rewrite: {_BYPASS_WARNING}")
            )
        for options in filter(None, copies):
            group.insert(group.index(route), route._replace(options=options))


def searching_rewrites(owner: IngressState) -> list[Directive]:
    """Return the rewrites of an Ingress after which nginx searches the locations again."""
    if snippets.LOCATION_SNIPPET not in owner.snippets:
        return []
    directives = [*snippets.directives_in(owner.annotations.text(snippets.LOCATION_SNIPPET))]
    # A rewrite without a flag starts a new search too, unless a `break` directive prevents that.
    has_break = any(directive.name == "break" for directive in directives)
    searching_flags = [("last",)] if has_break else [("last",), ()]

    # The list grows during the loop, so this collects the directives of blocks at any depth.
    for directive in directives:
        directives += directive.block or ()
    return [
        directive
        for directive in directives
        if directive.name == "rewrite" and directive.words[2:] in searching_flags
    ]


def other_destinations(host: HostState, location: Location, rewrite: Directive) -> list[Location]:
    """Return the locations with another target that nginx may choose after a searching rewrite."""
    # The new path is known up to its first variable.
    new_prefix, variable, _ = "".join(rewrite.words[1:2]).partition("?")[0].partition("$")
    candidates = [host.location_at(new_prefix or "/")]
    if variable:
        candidates += [other for other in host.locations if other.path.text.startswith(new_prefix)]
    return [other for other in candidates if other and other.target != location.target]


def warn_about_other_services(host: HostState) -> None:
    """Warn about each rewrite after which nginx chooses another Service; meshlb never does."""
    for ingress in host.ingresses:
        rewrites = searching_rewrites(ingress)[: snippets.SERVER_REWRITES_MAX]
        if not rewrites or ingress.rejection is not None:
            continue
        # One location stands for all of its Ingress, which bounds the work.
        location = next((own for own in host.locations if own.owner is ingress), None)
        if location is None or "pool" not in location.target:
            continue
        for rewrite in rewrites:
            if "".join(rewrite.words[1:2]).startswith("/") and any(
                "pool" in other.target and other.service_key != location.service_key
                for other in other_destinations(host, location, rewrite)
            ):
                advice = f"{rewrite.text}: {_SAME_SERVICE_WARNING}"
                ingress.annotations.add_finding(
                    Finding(snippets.LOCATION_SNIPPET, advice, line=rewrite.place.line)
                )


def _rewrite_prefixes(rewriting_route: Options, rewrites: Sequence[Directive]) -> tuple[str, str]:
    """Return the old and the new prefix of a route's rewrite; the old one is empty if unknown."""
    for rewrite in rewrites:
        match = _PREFIX_REWRITE.fullmatch(" ".join(rewrite.words[:2]))
        # The route that was made from this directive matches its regex, or its old prefix.
        if match and _path_of(rewriting_route) in (rewrite.value, f"{match[1]}*"):
            return match[1], match[2]
    # The new path is known up to its first placeholder or its query.
    return "", re.split(r"[{?]", rewriting_route.get("rewrite", "/"))[0]


def _copied_rules(
    host: HostState,
    rewriting_route: Options,
    owner: IngressState,
    rewrites: Sequence[Directive],
    all_routes: Sequence[RouteDraft],
) -> Iterator[Options | None]:
    """Yield a copy, for the old path, of each access rule that `rewriting_route` bypasses.

    Yield None for a rule that cannot be copied exactly. `owner` is the Ingress of that route.
    """
    old_prefix, new_prefix = _rewrite_prefixes(rewriting_route, rewrites)
    snippet_paths = {*map(_path_of, owner.snippets[snippets.LOCATION_SNIPPET])}
    # The routes so far that serve clients, and so are exceptions to later rules. Each is a pair of
    # its path prefix, and the condition for its old path (None if that cannot be expressed).
    serving_routes: list[tuple[str, Options | None]] = []
    for draft in all_routes:
        route = draft.options
        location = draft.location
        path = route.get("path", "/*")
        is_pattern = "*" in path[:-1]  # A final `*` alone makes a plain prefix.
        prefix = "/" if is_pattern else path.rstrip("*")
        may_match_new_path = (
            prefix.startswith(new_prefix)
            or matches(route, new_prefix)
            or is_pattern
            or "path_regex" in route
        )
        if not may_match_new_path:
            continue

        # Find the condition for the requests that match this route once they are rewritten.
        old_match: Options | None = {"path": f"{old_prefix}*"}
        if not old_prefix or is_pattern or any(map(route.get, ("path_regex", "also", "unless"))):
            old_match = None
        elif prefix.startswith(new_prefix):
            old_path = old_prefix + path.removeprefix(new_prefix)
            old_match = {"path": old_path, "exact": route.get("exact", False)}
            if schema_error(RouteSettings, "path", old_match["path"]):
                old_match = None
        # `FURTHER_CONDITIONS` are a route's conditions other than its host and path.
        conditions = {key: route[key] for key in ("host", *FURTHER_CONDITIONS) if route.get(key)}

        # A login is bypassed only if the rewriting route does not have the same one.
        is_bypassed = "refuse" in route or any(
            route[option] != rewriting_route.get(option) for option in {*_LOGIN_OPTIONS} & {*route}
        )
        if location and location.owner is owner:
            # The rewriting route already has the rules of its own snippet and annotations.
            is_bypassed &= _path_of(route) not in {*snippet_paths, _path_of(location.match)}

        copy = None
        if is_bypassed:
            exceptions = [
                condition
                for served_prefix, condition in serving_routes
                if served_prefix.startswith(prefix) or prefix.startswith(served_prefix)
            ]
            can_list_exceptions = None not in exceptions and len(exceptions) <= EXCEPTIONS_MAX
            if old_match is not None and can_list_exceptions and _may_copy(host, draft, owner):
                rule_conditions = {**conditions, "unless": exceptions}
                copy = _copy_rule(route, rewriting_route, rule_conditions, old_match)
            yield copy
        if copy is None and route.keys() & {"pool", "split"} and route is not rewriting_route:
            serving_routes.append((prefix, None if conditions else old_match))


def _may_copy(host: HostState, rule: RouteDraft, owner: IngressState) -> bool:
    """Return whether the access rule in the route `rule` may be copied to paths of `owner`."""
    if rule.owner.namespace != owner.name.namespace:
        return False  # One namespace must not block the paths of another.
    if rule.location is None:
        return True  # The rule is for the whole host.
    rule_owner = rule.location.owner
    if rule_owner.rejection is not None:
        # Its 503 is worth copying only if it stands in for an access rule.
        return rule_owner.restricts_access
    # A login that needs HTTPS must not be asked for in plain text.
    return "refuse" in rule.options or host.wants_https(owner) or not host.wants_https(rule_owner)


def _copy_rule(
    rule: Options, rewriting_route: Options, conditions: Options, old_match: Options
) -> Options | None:
    """Return a route that applies the refusal or login of `rule` to requests of `rewriting_route`.

    It matches only the requests that also meet `conditions` and `old_match`. Return None if a
    single route cannot express that.
    """
    if rewriting_route.keys() & conditions.keys():
        return None  # One of the two conditions would overwrite the other.
    if "refuse" in rule:
        route = {key: rewriting_route[key] for key in CONDITIONS if key in rewriting_route}
        route["refuse"] = rule["refuse"]
    elif rewriting_route.keys() & _LOGIN_OPTIONS:
        return None  # A route has only one login.
    else:
        route = rewriting_route | {
            key: rule[key] for key in (*_LOGIN_OPTIONS, "realm") if key in rule
        }
    return snippets.with_condition(route | conditions, old_match)


def _path_of(route: Options) -> str:
    return str(route.get("path_regex") or route.get("path", ""))
