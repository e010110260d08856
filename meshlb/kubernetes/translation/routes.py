"""Turns the paths of a host (its locations) into ordered routes, for HTTP and for HTTPS.

The paths of a rejected Ingress answer 503. If its `/admin` were simply left out, another Ingress's
`/` could lead to the same application without its login. A snippet is an annotation with raw nginx
directives, and the `owner` of a location is its Ingress.

If the rejected Ingress restricted the whole host, the host's other Ingresses are rejected too,
except older ones of other namespaces. Paths below `/.well-known/acme-challenge` need no login or
HTTPS.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.kubernetes.challenges import is_solver
from meshlb.kubernetes.translation import location_rewrites, snippets
from meshlb.kubernetes.translation.drafts import (
    ADDRESS_LIST_ANNOTATIONS,
    REFUSE_WITH_503,
    HostState,
    IngressState,
    Location,
    RouteDraft,
)
from meshlb.kubernetes.translation.locations import has_outer_alternative, matches
from meshlb.kubernetes.translation.objects import (
    Finding,
    Options,
    RejectedError,
    schema_error,
)
from meshlb.kubernetes.translation.passthrough import with_421_if_passthrough
from meshlb.kubernetes.translation.policy import blocked_networks, redirect_to
from meshlb.kubernetes.translation.server_rewrites import rewritten_locations

SHADOWING_ROUTES_MAX: Final = 32
"""The most routes of a `server-snippet` that are checked for shadowing a path. The check is slow,
and only leads to a warning.
"""

TO_HTTPS: Final = "https://{host}"
_WWW_ANNOTATION: Final = "from-to-www-redirect"

_ADDRESS_REFUSALS: Final = (
    {"refuse", "from"},
    {"refuse", "not_from"},
    {"refuse", "from", "not_from"},
)
"""The options of the routes that `allow` and `deny` become, outside of a `location`."""
_BOTH_LISTS_ADVICE: Final = (
    "does not replace `allow` and `deny` in the `server-snippet` of {}, so clients must pass both; "
    "move those to `allowlist-source-range`"
)

_drops_client_header: Final = re.compile(
    r"(?:^|[\n;{}])[^\S\n]*more_(?:clear|set)_input_headers\b"
).search
"""Searches a snippet for a directive that removes or overwrites a request header.

`proxy_set_header` does not count, because no location of ingress-nginx inherits it from the server.
"""


def add_routes(host: HostState) -> bool:
    """Fill in the HTTP and HTTPS routes of `host.draft`.

    Return False if an Ingress was rejected in the process; the caller then has to call this again.
    """
    _reject_bypassing_ingresses(host)
    if host.passthrough_owner is not None and host.passthrough_owner.rejection is not None:
        host.draft.passthrough_pool = ""
    served = [ingress for ingress in host.ingresses if ingress.rejection is None]

    https_routes = [*_host_routes(host, served)]
    http_routes = [*https_routes]
    to_https = _https_redirect(host)
    redirected_count = 0
    location_count = 0
    route_groups = [*_route_groups(host, served)]
    # After a snippet's `rewrite`, nginx applies the access rules of the new path, so copy them.
    location_rewrites.copy_bypassed_rules(host, [routes for _, routes in route_groups])
    for location, routes in route_groups:
        https_routes += routes
        if location is not None:
            location_count += 1
        if location is not None and _needs_https(host, location):
            redirected_count += 1
            options = {**location.match, **to_https}
            http_routes.append(
                RouteDraft(location.owner.name, location.path.text, options, location)
            )
        else:
            http_routes += routes

    # If all locations redirect to HTTPS, one route can redirect the whole host.
    if host.draft.has_tls and 0 < redirected_count == location_count:
        http_routes = [RouteDraft(host.locations[-1].owner.name, "/", to_https)]

    https_routes_with_host = [*_for_each_host_name(host, https_routes)]
    requirements = host.client_certificates
    certificate_routes = []
    if requirements:
        certificate_routes = [
            RouteDraft(requirements.owner, "/", route)
            for route in requirements.no_certificate_routes
        ]
    host.draft.https_routes = [
        *with_421_if_passthrough(
            host, [*_for_each_host_name(host, certificate_routes), *https_routes_with_host]
        ),
        *_www_redirect(host, "https"),
    ]
    # If nothing is redirected, HTTP shares the route objects of HTTPS, which are validated once.
    host.draft.http_routes = [
        *(_for_each_host_name(host, http_routes) if redirected_count else https_routes_with_host),
        *_www_redirect(host, "http"),
    ]
    return all(ingress.rejection is None for ingress in served)


def _route_groups(
    host: HostState, served: Sequence[IngressState]
) -> Iterator[tuple[Location | None, list[RouteDraft]]]:
    """Yield the host's routes in order, in groups of (location, its routes).

    The location is None for routes that belong to none, such as those of the `server-snippet` (raw
    nginx directives for the whole host). These are placed between the locations, by precedence.
    `served` has the Ingresses that are not rejected.
    """
    # The snippet's routes that come before its first route to the pods, and are not yet yielded.
    pending = []
    wrapping_routes = None  # Its other routes, which are merged into those of each location.
    rewritten = []  # The locations for the snippet's rewrites, which are tried first.
    yielded: list[RouteDraft] = []
    # This is called only to warn the newer Ingresses that have a different snippet.
    host.oldest_with_annotation(snippets.SERVER_SNIPPET)
    snippet_owner = next(
        (ingress for ingress in served if snippets.SERVER_SNIPPET in ingress.snippets), None
    )
    if snippet_owner:
        leading_routes, wrapping_routes = snippets.split_at_pods(
            snippet_owner.snippets[snippets.SERVER_SNIPPET]
        )
        if _has_address_list(snippet_owner, snippets.SERVER_SNIPPET):
            leading_routes = _except_solvers(host, snippet_owner, leading_routes)
        pending = [RouteDraft(snippet_owner.name, "/", route) for route in leading_routes]
        rewritten = [*rewritten_locations(host, snippet_owner)]
    regex_paths_win = snippet_owner is not None and _regex_paths_win(host, snippet_owner)

    for index, location in enumerate((*rewritten, *host.locations)):
        owner = location.owner
        path_text = location.path.text
        if snippet_owner is not None and index >= len(rewritten):
            # First yield those routes of the snippet that take precedence over this location.
            positions = snippets.indexes_preceding([route.options for route in pending], location)
            ahead = [pending[position] for position in sorted(positions)]
            pending = [route for position, route in enumerate(pending) if position not in positions]
            yielded += ahead[: SHADOWING_ROUTES_MAX - len(yielded)]
            refusals = [
                *_inherited_refusals(
                    snippet_owner, pending, location, regex_paths_win=regex_paths_win
                )
            ]
            is_shadowed = refusals or (
                location.match
                and any(snippets.shadows(route.options, path_text) for route in yielded)
            )
            if is_shadowed:
                advice = (
                    f"the `server-snippet` of {snippet_owner.name} matches it too, and comes first"
                )
                owner.annotations.add_finding(Finding(f"path {path_text}", advice))
            yield None, ahead + refusals

        try:
            routes = [*_guard_routes(host, location), *_routes_at(host, location, wrapping_routes)]
        except RejectedError as error:
            owner.rejection = error.finding
        else:
            yield location, [RouteDraft(owner.name, path_text, route, location) for route in routes]
    yield None, pending

    # If a rejected Ingress has paths without a route, as when it has too many, all unmatched
    # requests get 503. One that only answers ACME challenges does not count.
    unrouted = (ingress for ingress in host.ingresses if ingress.has_unrouted_paths)
    cause = next(
        (ingress for ingress in unrouted if not is_solver(host.name, ingress.manifest)), None
    )
    if cause:
        yield None, [RouteDraft(cause.name, "/", REFUSE_WITH_503)]


def _has_address_list(ingress: IngressState, name: str) -> bool:
    """Return whether the snippet `name` has `allow` or `deny` outside of all blocks."""
    directives = snippets.directives_in(ingress.annotations.text(name))
    return any(directive.name in ("allow", "deny") for directive in directives)


def _except_solvers(
    host: HostState, snippet_owner: IngressState, routes: list[Options]
) -> list[Options]:
    """Return the `routes` of a `server-snippet`, whose address list lets ACME challenges through.

    In nginx, a location's own address list replaces that of the server, and cert-manager gives its
    solvers a list of all addresses. Any other Ingress with its own list only gets a warning.
    """
    is_list = [route.keys() - {"scheme"} in _ADDRESS_REFUSALS for route in routes]
    # A `location` after the list, such as one for all paths, must not get what passes the list.
    after_list = routes[is_list.index(True) :] if any(is_list) else []
    proxying = [route for route in after_list if "pool" in route]
    tokens: list[Options] = []
    for ingress in host.ingresses:
        if ingress.rejection or not (
            any(map(ingress.annotations.text, ADDRESS_LIST_ANNOTATIONS))
            or _has_address_list(ingress, snippets.LOCATION_SNIPPET)
        ):
            continue
        is_same_namespace = ingress.name.namespace == snippet_owner.name.namespace
        if (
            any(is_list)
            and is_same_namespace
            and is_solver(host.name, ingress.manifest)
            and not any(matches(route, path.text) for route in proxying for path in ingress.paths)
        ):
            tokens += [
                {"path": path.text, "exact": True}
                for path in ingress.paths
                if (location := host.location_at(path.text)) and location.owner is ingress
            ]
        else:
            advice = _BOTH_LISTS_ADVICE.format(snippet_owner.name)
            ingress.annotations.add_finding(Finding("its address list", advice))
    return [
        {**route, "unless": tokens} if tokens and is_for_list else route
        for route, is_for_list in zip(routes, is_list, strict=True)
    ]


def _inherited_refusals(
    snippet_owner: IngressState,
    pending: Sequence[RouteDraft],
    location: Location,
    *,
    regex_paths_win: bool,
) -> Iterator[RouteDraft]:
    """Yield the refusals of a `server-snippet` that apply to `location` despite its longer path.

    In nginx, a longer path is an exception to the refusal of a prefix. Here, only the snippet's own
    namespace may make such an exception.

    Args:
        pending: the snippet's routes that come after `location`.
        regex_paths_win: whether a path that is a regular expression can be an exception too.
    """
    is_same_namespace = location.owner.name.namespace == snippet_owner.name.namespace
    if is_same_namespace and (regex_paths_win or "path_regex" not in location.match):
        return
    for route in pending:
        if "refuse" in route.options and snippets.overlaps(route.options, location):
            yield route._replace(options=snippets.with_condition(route.options, location.match))


def _regex_paths_win(host: HostState, snippet_owner: IngressState) -> bool:
    """Return whether regex paths can take precedence over the prefixes of a `server-snippet`.

    They match more than plain paths, so the snippet's own namespace has to ask for them, not just
    another one. nginx does not try regular expressions below a prefix that is marked with `^~`.
    """
    in_namespace = (
        ingress
        for ingress in host.ingresses
        if ingress.name.namespace == snippet_owner.name.namespace
    )
    return "^~" not in snippet_owner.annotations.text(snippets.SERVER_SNIPPET) and any(
        ingress.wants_regex(path.text) for ingress in in_namespace for path in ingress.paths
    )


def _https_redirect(host: HostState) -> Options:
    """Return the route options that redirect to HTTPS, with status 308 by default."""
    status = host.config.values.get("http-redirect-code", "")
    status_option = {"redirect_status": int(status)} if status in ("301", "302", "307") else {}
    return {"redirect": TO_HTTPS, **status_option}


def _needs_https(host: HostState, location: Location) -> bool:
    """Return whether plain HTTP requests for a location are redirected to HTTPS."""
    return (
        host.wants_https(location.owner)
        and not location.owner.policy.redirect  # The Ingress's own redirect comes first.
        and not host.skips_https(location)
    )


def _host_routes(host: HostState, served: Sequence[IngressState]) -> Iterator[RouteDraft]:
    """Yield the routes before all locations: `block-cidrs`, `auth-tls-match-cn` and `app-root`."""
    if served and (blocked := blocked_networks(host.config)):
        yield RouteDraft(served[0].name, "/", {"from": blocked, "refuse": 403})
    if (requirements := host.client_certificates) is not None:
        yield from (
            RouteDraft(requirements.owner, "/", route) for route in requirements.subject_routes
        )

    # The oldest valid `app-root` applies. It redirects requests for exactly `/`.
    for ingress in served:
        app_root = ingress.annotations.text("app-root")
        if not app_root or app_root == "/":
            continue
        try:
            # Anything but a path is replaced by `$`, which `redirect_to` rejects.
            options = redirect_to("app-root", app_root if app_root.startswith("/") else "$")
        except RejectedError:
            ingress.annotations.warn("app-root", "expected a path without variables; ignored")
        else:
            options |= {"path": "/", "exact": True, "redirect_status": 302}
            yield RouteDraft(ingress.name, "/", options)
            for other in served[served.index(ingress) :]:
                if other.annotations.text("app-root") not in ("", app_root):
                    other.annotations.warn(
                        "app-root", f"that of {ingress.name} applies to the host"
                    )
            break


def _guard_routes(host: HostState, location: Location) -> Iterator[Options]:
    """Yield the refusals of the locations that overlap `location`, for their common requests."""
    for guard, exceptions in location.guards:
        routes = []
        with suppress(RejectedError):  # This rejects its own Ingress, and the routes are rebuilt.
            routes = _routes_at(host, guard, None)
        for route in routes:
            if "refuse" not in route:
                continue
            refusal = snippets.with_condition(route, location.match) if location.match else route
            unless = [*route.get("unless", ()), *exceptions]
            yield {**refusal, "unless": unless} if unless else refusal


def _routes_at(
    host: HostState, location: Location, wrapping_routes: list[Options] | None
) -> list[Options]:
    """Return the routes of a location; raise `RejectedError` if a snippet conflicts with them.

    `wrapping_routes` are the routes of the host's `server-snippet` that apply within each location.
    """
    owner = location.owner
    match = location.match
    policy = owner.policy
    if owner.rejection is not None:
        return [{**match, **REFUSE_WITH_503}]
    # The target is a redirect if `rewrite-target` is a URL.
    if "redirect" in (redirect := policy.redirect or location.target):
        return [{**redirect_route(match, redirect), **policy.cors}]

    routes_for = partial(_serving_routes, host, location, wrapping_routes)
    needs_login = not host.skips_login(location, is_below=False)
    if not (policy.login and needs_login and host.skips_login(location, is_below=True)):
        return routes_for(needs_login=needs_login)

    # The ConfigMap exempts `/api/`, but not `/api` itself.
    below = {"path_regex": f"(?i)^{re.escape(location.path.text)}/"}
    open_routes = [snippets.with_condition(route, below) for route in routes_for(needs_login=False)]
    return open_routes + routes_for(needs_login=True)


def _serving_routes(
    host: HostState, location: Location, wrapping_routes: list[Options] | None, *, needs_login: bool
) -> list[Options]:
    """Return the routes of a location that is neither rejected nor redirected as a whole."""
    owner = location.owner
    policy = owner.policy
    snippet_routes = owner.snippets.get(snippets.LOCATION_SNIPPET)
    if location.served_by is not None:
        # The pods belong to another location, so only the owner's access rules apply.
        serving = location.served_by.owner.policy
        policy = replace(
            policy, options=serving.options, cors=serving.cors, limit_exempt=serving.limit_exempt
        )
        snippet_routes = snippet_routes and [*map(snippets.only_access_rules, snippet_routes)]

    routes = list(policy.routes(location.target, needs_login=needs_login))
    if snippet_routes is not None:
        routes = snippets.combine_routes(
            snippets.LOCATION_SNIPPET, snippet_routes, routes, policy.login
        )
    if wrapping_routes is not None:
        routes = snippets.combine_routes(
            snippets.SERVER_SNIPPET, wrapping_routes, routes, policy.login
        )

    routes = [{**route, **policy.cors} for route in _with_canary(location, routes)]
    if host.client_certificates is not None:
        routes = list(map(host.client_certificates.with_client_headers, routes))
    return [
        limited
        for route in routes
        if (limited := snippets.limit_to_paths(location.match, route)) is not None
    ]


def _for_each_host_name(host: HostState, routes: Sequence[RouteDraft]) -> Iterator[RouteDraft]:
    """Yield `routes` once for the host's name and once for each alias, with the option `host`."""
    for name in (host.name, *host.aliases):
        for route in routes:
            if not name:  # The catch-all host needs no condition.
                yield route
            elif route.options.get("host", name) == name:  # A snippet may name one host.
                yield route._replace(options={"host": name, **route.options})


def _www_redirect(host: HostState, scheme: str) -> Iterator[RouteDraft]:
    """Yield the route for `from-to-www-redirect`, if an Ingress asks for it.

    It redirects `www.example.com` to the host `example.com`, or the other way round.
    """
    name = host.name
    owner = next(
        (
            ingress
            for ingress in host.ingresses
            if not ingress.rejection and ingress.annotations.flag(_WWW_ANNOTATION)
        ),
        None,
    )
    other_name = name.removeprefix("www.") if name.startswith("www.") else f"www.{name}"
    if owner and name and "*" not in name and not schema_error(RouteSettings, "host", other_name):
        # The redirect has the same status as that to HTTPS.
        options = {**_https_redirect(host), "host": other_name, "redirect": f"{scheme}://{name}"}
        yield RouteDraft(owner.name, "/", options)
    elif owner:
        owner.annotations.warn(_WWW_ANNOTATION, "needs a host without a wildcard; ignored")


def _reject_bypassing_ingresses(host: HostState) -> None:
    """Reject the Ingresses through which clients could bypass a rejected Ingress's access rule.

    These are all Ingresses of its namespace and, if the rule is for the whole host, all newer ones.
    Older Ingresses of other namespaces stay: they do not lead to that namespace's Services.
    """
    host_wide = {each for each in host.ingresses if each.rejection and each.restricts_host}
    if owner := _owner_of_lost_header_rule(host):
        host_wide.add(owner)
    cause_by_namespace: dict[str, IngressState] = {}
    for ingress in host.ingresses:
        # A rule for certain paths is a danger only if some of these paths have no 503 route.
        if ingress in host_wide or (
            ingress.rejection and ingress.has_unrouted_paths and ingress.restricts_access
        ):
            cause_by_namespace.setdefault(ingress.name.namespace, ingress)
    if not cause_by_namespace:
        return

    host_wide_cause = None
    for ingress in host.ingresses:
        if ingress.rejection is not None:
            host_wide_cause = host_wide_cause or (ingress if ingress in host_wide else None)
        elif cause := host_wide_cause or cause_by_namespace.get(ingress.name.namespace):
            subject = f"{cause.name} restricts access to all of {host.name or 'any host'}"
            ingress.rejection = Finding(subject, "it is rejected, so this object is closed too")


def _owner_of_lost_header_rule(host: HostState) -> IngressState | None:
    """Return the rejected Ingress whose `server-snippet` kept a client's header from all pods."""
    name = snippets.SERVER_SNIPPET
    owners = [ingress for ingress in host.ingresses if ingress.annotations.has(name)]
    if not owners:
        return None
    # nginx applies the oldest snippet, and meshlb the oldest served one, which may be a copy.
    wanted = owners[0].annotations.text(name)
    applied = next((each.annotations.text(name) for each in owners if not each.rejection), "")
    is_lost = applied.strip() != wanted.strip() and _drops_client_header(wanted)
    return owners[0] if is_lost else None


def _with_canary(location: Location, routes: list[Options]) -> Iterator[Options]:
    """Yield a location's routes; each route to its pool is replaced by the canary's routes.

    The canary, if there is one, is another Ingress that takes a share of the location's traffic.
    """
    for route in routes:
        if location.canary is None or route.get("pool") != location.target["pool"]:
            yield route
        else:
            canary, canary_pool = location.canary
            primary = location.served_by or location
            sticky_rules = primary.owner.pool_options_at(primary.path).get("sticky", ())
            has_non_cookie_affinity = any(rule["by"] != "cookie" for rule in sticky_rules)
            yield from canary.routes(
                route, canary_pool, has_non_cookie_affinity=has_non_cookie_affinity
            )


def redirect_route(match: Options, redirect: Options) -> Options:
    """Return the route that applies the options `redirect` to the paths of `match`.

    A redirect that appends the request's path has its own `path_regex`, which captures that path.
    It is then replaced by one regex that both matches the location and captures the path.
    """
    if "path_regex" not in redirect or not match:
        return {**match, **redirect}
    if "path_regex" in match:
        after_slash = match["path_regex"].removeprefix("(?i)^/")
        if has_outer_alternative(after_slash) or after_slash.startswith(("?", "*", "+", "{")):
            return _redirect_with_whole_path(f"^/{after_slash}", redirect)
        expression = f"(?i)^/((?:{after_slash}).*)"
    elif "*" in match["path"] and not match.get("exact"):
        # As in a route's `path`, a `*` anywhere but at the end makes the match ignore case.
        flags = "(?i)" if "*" in match["path"][:-1] else ""
        pattern = ".*".join(map(re.escape, match["path"].removeprefix("/").split("*")))
        expression = f"{flags}^/({pattern})$"
    else:
        subpaths = "" if match.get("exact") else "(?:/.*)?"
        expression = f"^/({re.escape(match['path'][1:])}{subpaths})$"
    return {**redirect, "path_regex": expression}


def _redirect_with_whole_path(expression: str, redirect: Options) -> Options:
    """Return the route of a redirect whose group 1 includes the first slash of the path.

    That is for expressions such as `^/?a` and `^/a|/b`, from which this slash cannot be split off.
    """
    address = redirect["redirect"].removesuffix("/{1}{query}")
    # An address without a path keeps the request's path and query anyway.
    if "/" in address.partition("://")[2]:
        address += "{1}{query}"
    return {**redirect, "redirect": address, "path_regex": f"(?i)^(.*?(?:{expression}).*)"}
