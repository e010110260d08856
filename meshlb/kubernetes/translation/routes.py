"""Turns the paths of a host (its locations) into ordered routes, for HTTP and for HTTPS.

The paths of a rejected Ingress answer 503. If its `/admin` were simply left out, another Ingress's
`/` could lead to the same application without its login. A snippet is an annotation with raw nginx
directives, and the `owner` of a location is its Ingress.

If the rejected Ingress restricted the whole host, the host's other Ingresses are rejected too,
except ACME solvers and older ones of other namespaces. If its `server-snippet` guarded only certain
requests, these are blocked. Paths below `/.well-known/acme-challenge` need no login or HTTPS.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.route import CONDITIONS
from meshlb.kubernetes.challenges import is_solver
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
    with_condition,
)
from meshlb.kubernetes.translation.passthrough import with_421_if_passthrough
from meshlb.kubernetes.translation.policy import blocked_networks, redirect_to
from meshlb.kubernetes.translation.snippets import merging
from meshlb.kubernetes.translation.snippets.blocks import Snippet, SnippetLocation, SnippetRoute
from meshlb.kubernetes.translation.snippets.conditions import both
from meshlb.kubernetes.translation.snippets.directives import LOCATION_SNIPPET, SERVER_SNIPPET
from meshlb.kubernetes.translation.snippets.headers import HeaderEdits
from meshlb.kubernetes.translation.snippets.scope import WHOLE_HOST

SHADOWING_LOCATIONS_MAX: Final = 32
"""The most locations of a `server-snippet` that are checked for shadowing a path. The check is
slow, and only leads to a warning.
"""

TO_HTTPS: Final = "https://{host}"
_WWW_ANNOTATION: Final = "from-to-www-redirect"

_BOTH_LISTS_ADVICE: Final = (
    "does not replace `allow` and `deny` in the `server-snippet` of {}, so clients must pass both; "
    "move those to `allowlist-source-range`"
)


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
    has_snippet_routes = False
    for location, routes in _route_groups(host, served):
        https_routes += routes
        if location is not None:
            location_count += 1
        elif any(route.options is not REFUSE_WITH_503 for route in routes):
            has_snippet_routes = True
        if location is not None and _needs_https(host, location):
            redirected_count += 1
            options = {**location.match, **to_https}
            http_routes.append(
                RouteDraft(location.owner.name, location.path.text, options, location)
            )
        else:
            http_routes += routes

    # If all locations redirect to HTTPS, one route can redirect the whole host. But the answers of
    # a `server-snippet` come before that redirect.
    if host.draft.has_tls and 0 < redirected_count == location_count and not has_snippet_routes:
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
    # This is called only to warn the newer Ingresses that have a different snippet.
    host.oldest_with_annotation(SERVER_SNIPPET)
    snippet_owner = next(
        (ingress for ingress in served if SERVER_SNIPPET in ingress.snippets), None
    )
    snippet = snippet_owner.snippets[SERVER_SNIPPET] if snippet_owner else Snippet()
    lost_snippet_owners = host.owners_of_lost_snippets()

    def drafts_of(routes: Iterable[SnippetRoute]) -> list[RouteDraft]:
        return [
            RouteDraft(snippet_owner.name, "/", route.with_headers(HeaderEdits()))
            for route in routes
            if snippet_owner is not None
        ]

    yield None, drafts_of(snippet.routes)
    if any(route.options.keys().isdisjoint(CONDITIONS) for route in snippet.routes):
        return  # No request gets any further.
    pending = snippet.locations  # The snippet's locations that are not yet yielded.
    for location in host.locations:
        owner = location.owner
        if snippet_owner is not None:
            ahead = [each for each in pending if merging.precedes(each.match, location)]
            pending = [each for each in pending if not merging.precedes(each.match, location)]
            kept = [*_kept_routes(host, snippet_owner, pending, location)]
            _warn_if_shadowed(snippet_owner, location, is_shadowed=bool(kept))
            yield None, drafts_of([*(route for each in ahead for route in each.routes), *kept])
        try:
            routes = [
                *_blocked_routes(host, lost_snippet_owners, location),
                *_server_refusals(host, snippet_owner, location),
                *_guard_routes(host, location),
                *_routes_at(host, location, snippet),
            ]
        except RejectedError as error:
            owner.rejection = error.finding
        else:
            path_text = location.path.text
            yield (
                location,
                [
                    RouteDraft(owner.name, path_text, route, location)
                    for route in _reachable(routes, location.match)
                ],
            )
    yield None, drafts_of(route for each in pending for route in each.routes)
    if not any(location.match == {} for location in host.locations):
        yield None, drafts_of(SnippetRoute(refusal, snippet.edits) for refusal in snippet.refusals)

    # If a rejected Ingress has paths without a route, as when it has too many, all unmatched
    # requests get 503. One that only answers ACME challenges does not count.
    unrouted = (ingress for ingress in host.ingresses if ingress.has_unrouted_paths)
    cause = next(
        (ingress for ingress in unrouted if not is_solver(host.name, ingress.manifest)), None
    )
    if cause:
        yield None, [RouteDraft(cause.name, "/", REFUSE_WITH_503)]


def _reachable(routes: Iterable[Options], match: Options) -> Iterator[Options]:
    """Yield the routes of a location, up to the first one that takes all requests for `match`."""
    for route in routes:
        yield route
        if "pool" not in route and {key: route[key] for key in route if key in CONDITIONS} == match:
            return


def _server_refusals(
    host: HostState, snippet_owner: IngressState | None, location: Location
) -> Iterator[Options]:
    """Yield the refusals at `location` for the address list of the `server-snippet`.

    In nginx, a location's own address list replaces that of the server, and cert-manager gives its
    solvers a list of all addresses. Any other Ingress with its own list only gets a warning.
    """
    if snippet_owner is None or not (snippet := snippet_owner.snippets[SERVER_SNIPPET]).refusals:
        return
    owner = location.owner
    exception = {}
    own_snippet = owner.snippets.get(LOCATION_SNIPPET, Snippet())
    if any(map(owner.annotations.text, ADDRESS_LIST_ANNOTATIONS)) or own_snippet.has_address_list:
        is_same_namespace = owner.name.namespace == snippet_owner.name.namespace
        if is_same_namespace and is_solver(host.name, owner.manifest):
            exception = {"unless": [{"path": location.path.text, "exact": True}]}
        else:
            advice = _BOTH_LISTS_ADVICE.format(snippet_owner.name)
            owner.annotations.add_finding(Finding("its address list", advice))
    for refusal in snippet.refusals:
        route = SnippetRoute(refusal, snippet.edits).with_headers(HeaderEdits())
        yield {**location.match, **route, **exception}


def _kept_routes(
    host: HostState,
    snippet_owner: IngressState,
    pending: Sequence[SnippetLocation],
    location: Location,
) -> Iterator[SnippetRoute]:
    """Yield the routes of a `server-snippet` that apply to `location` despite its longer path.

    In nginx, a longer path is an exception to the `location` for a prefix. Here, only the snippet's
    own namespace may make such an exception. `pending` has the snippet's later locations.
    """
    overlapping = [each for each in pending if merging.overlaps(each.match, location)]
    is_same_namespace = location.owner.name.namespace == snippet_owner.name.namespace
    if not overlapping or (
        is_same_namespace
        and ("path_regex" not in location.match or _regex_paths_win(host, snippet_owner))
    ):
        return
    for route in (route for each in overlapping for route in each.routes):
        yield route._replace(options=with_condition(route.options, location.match))


def _warn_if_shadowed(
    snippet_owner: IngressState, location: Location, *, is_shadowed: bool
) -> None:
    """Warn if a `location` of the `server-snippet` takes the requests for a path of an Ingress."""
    path_text = location.path.text
    candidates = snippet_owner.snippets[SERVER_SNIPPET].locations[:SHADOWING_LOCATIONS_MAX]
    if is_shadowed or (
        location.match
        and any(
            merging.precedes(each.match, location) and matches(each.match, path_text)
            for each in candidates
        )
    ):
        advice = f"the `server-snippet` of {snippet_owner.name} matches it too, and comes first"
        location.owner.annotations.add_finding(Finding(f"path {path_text}", advice))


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
    return "^~" not in snippet_owner.annotations.text(SERVER_SNIPPET) and any(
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
            routes = _routes_at(host, guard, Snippet())
        for route in routes:
            if "refuse" not in route and route.get("answer", {}).get("status", 200) < 400:
                continue
            refusal = with_condition(route, location.match) if location.match else route
            unless = [*route.get("unless", ()), *exceptions]
            yield {**refusal, "unless": unless} if unless else refusal


def _routes_at(host: HostState, location: Location, server_snippet: Snippet) -> list[Options]:
    """Return the routes of a location; raise `RejectedError` if a snippet conflicts with them.

    `server_snippet` is that of the host, whose login and edits of headers apply here too.
    """
    owner = location.owner
    match = location.match
    policy = owner.policy
    if owner.rejection is not None:
        return [{**match, **REFUSE_WITH_503}]
    # The target is a redirect if `rewrite-target` is a URL.
    if "redirect" in (redirect := policy.redirect or location.target):
        return [{**redirect_route(match, redirect), **policy.cors}]

    routes_for = partial(_serving_routes, host, location, server_snippet)
    needs_login = not host.skips_login(location, is_below=False)
    if not (policy.login and needs_login and host.skips_login(location, is_below=True)):
        return routes_for(needs_login=needs_login)

    # The ConfigMap exempts `/api/`, but not `/api` itself.
    below = {"path_regex": f"(?i)^{re.escape(location.path.text)}/"}
    open_routes = [with_condition(route, below) for route in routes_for(needs_login=False)]
    return open_routes + routes_for(needs_login=True)


def _serving_routes(
    host: HostState, location: Location, server_snippet: Snippet, *, needs_login: bool
) -> list[Options]:
    """Return the routes of a location that is neither rejected nor redirected as a whole."""
    owner = location.owner
    policy = owner.policy
    if location.served_by is not None:
        # The pods belong to another location, so only the owner's access rules apply.
        serving = location.served_by.owner.policy
        policy = replace(
            policy, options=serving.options, cors=serving.cors, limit_exempt=serving.limit_exempt
        )

    routes = list(policy.routes(location.target, needs_login=needs_login))
    if server_snippet.auth:
        if policy.login:
            raise RejectedError(SERVER_SNIPPET, "has a login, and a route can ask for only one")
        routes = [
            {**each, "auth": server_snippet.auth} if "pool" in each else each for each in routes
        ]
    routes = [
        *merging.combined_routes(
            routes,
            owner.snippets.get(LOCATION_SNIPPET),
            server_snippet.edits,
            has_own_pods=location.served_by is None,
        )
    ]
    routes = [{**route, **policy.cors} for route in _with_canary(location, routes)]
    if host.client_certificates is not None:
        routes = list(map(host.client_certificates.with_client_headers, routes))
    return [limited for route in routes if (limited := both(route, location.match)) is not None]


def _for_each_host_name(host: HostState, routes: Sequence[RouteDraft]) -> Iterator[RouteDraft]:
    """Yield `routes` once for the host's name and once for each alias, with the option `host`."""
    for name in (host.name, *host.aliases):
        for route in routes:
            if not name:  # The catch-all host needs no condition.
                yield route
            else:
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
    host_wide = {
        each
        for each in host.ingresses
        if each.rejection and each.annotations.text("auth-tls-secret")
    }
    lost_snippet_owners = host.owners_of_lost_snippets()
    host_wide.update(each for each in lost_snippet_owners if each.guarded_requests == WHOLE_HOST)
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
        elif is_solver(host.name, ingress.manifest):
            continue  # Without it, the host's certificate could not be renewed.
        elif cause := host_wide_cause or cause_by_namespace.get(ingress.name.namespace):
            subject = f"{cause.name} restricts access to all of {host.name or 'any host'}"
            ingress.rejection = Finding(subject, "it is rejected, so this object is closed too")


def _blocked_routes(
    host: HostState, lost_snippet_owners: Sequence[IngressState], location: Location
) -> Iterator[Options]:
    """Yield a 503 for the requests at `location` that the snippet of a rejected Ingress guarded."""
    owner = location.owner
    if not lost_snippet_owners or owner.rejection or is_solver(host.name, owner.manifest):
        return
    # Only the oldest snippet with such requests counts, which limits the number of routes.
    for cause in lost_snippet_owners:
        if not (cause.guarded_requests and host.may_block(cause, owner)):
            continue
        for condition in cause.guarded_requests:
            if merging.overlaps(condition, location) and (
                route := both({**condition, **REFUSE_WITH_503}, location.match)
            ):
                advice = "it is rejected, so the requests that its `server-snippet` covers get 503"
                owner.annotations.add_finding(
                    Finding(f"{cause.name} guards {host.name or 'any host'}", advice)
                )
                yield route
        return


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
