"""Turns the paths of a host (its locations) into ordered routes, for HTTP and for HTTPS.

The paths of a rejected Ingress are *closed*: they answer 503. If `/admin` were simply left out,
another object's `/` could lead to the same application without its login.

If the rejected Ingress restricted the whole host, the host's other objects are closed too, except
older ones of other namespaces. Paths below `/.well-known/acme-challenge` need no login or HTTPS.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.kubernetes.challenges import is_solver
from meshlb.kubernetes.translation import location_rewrites, snippets
from meshlb.kubernetes.translation.drafts import CLOSED, Host, HostObject, Location, RouteDraft
from meshlb.kubernetes.translation.objects import (
    Finding,
    Options,
    RejectedError,
    fault_of,
)
from meshlb.kubernetes.translation.passthrough import misdirected
from meshlb.kubernetes.translation.policy import blocked_networks, redirect_to
from meshlb.kubernetes.translation.server_rewrites import rewritten_locations

HIDING_ROUTES_MAX: Final = 32
"""How many snippet routes are checked for hiding a path. The check is slow, and only for a note."""

TO_HTTPS: Final = "https://{host}"
_TWIN: Final = "from-to-www-redirect"


def add_routes(host: Host) -> bool:
    """Fill in the draft's routes. False means that an object was rejected, so call this again."""
    _close_neighbours(host)
    if host.passed_to is not None and host.passed_to.rejected is not None:
        host.draft.passthrough = ""
    served = [each for each in host.objects if each.rejected is None]
    secure = [*_host_routes(host, served)]
    plain, to_https, redirected = [*secure], _to_https(host), 0
    count = 0
    steps = [*_steps(host, served)]
    location_rewrites.add_refusals(host, [routes for _, routes in steps])
    for location, routes in steps:
        secure += routes
        count += location is not None
        if location is not None and _needs_https(host, location):
            redirected += 1
            options = {**location.match, **to_https}
            plain.append(RouteDraft(location.owner.name, location.path.text, options, location))
        else:
            plain += routes
    if host.draft.has_tls and 0 < redirected == count:
        plain = [RouteDraft(host.locations[-1].owner.name, "/", to_https)]
    named = [*_at_all_names(host, secure)]
    demands = host.certificates
    first = [RouteDraft(demands.owner, "/", each) for each in demands.for_tls] if demands else []
    host.draft.secure = [
        *misdirected(host, [*_at_all_names(host, first), *named]),
        *_twin(host, "https"),
    ]
    host.draft.plain = [
        *(_at_all_names(host, plain) if redirected else named),
        *_twin(host, "http"),
    ]
    return all(each.rejected is None for each in served)


def _steps(
    host: Host, served: Sequence[HostObject]
) -> Iterator[tuple[Location | None, list[RouteDraft]]]:
    """Yield each location with its routes, and between them the routes that belong to none."""
    waiting = []
    around = None
    rewritten = []
    earlier: list[RouteDraft] = []
    host.first_with(snippets.SERVER)
    if server := next((each for each in served if snippets.SERVER in each.snippets), None):
        own, around = snippets.split_at_pods(server.snippets[snippets.SERVER])
        waiting = [RouteDraft(server.name, "/", each) for each in own]
        rewritten = [*rewritten_locations(host, server)]
    by_patterns = server is not None and _opens_by_patterns(host, server)
    for index, location in enumerate((*rewritten, *host.locations)):
        owner = location.owner
        text = location.path.text
        if server is not None and index >= len(rewritten):
            positions = snippets.preceding([each.options for each in waiting], location)
            ahead = [waiting[at] for at in sorted(positions)]
            waiting = [each for at, each in enumerate(waiting) if at not in positions]
            earlier += ahead[: HIDING_ROUTES_MAX - len(earlier)]
            kept = [*_kept_refusals(server, waiting, location, by_patterns=by_patterns)]
            if kept or (location.match and any(snippets.hides(e.options, text) for e in earlier)):
                advice = f"the `server-snippet` of {server.name} matches it too, and comes first"
                owner.annotations.add(Finding(f"path {text}", advice))
            yield None, ahead + kept
        try:
            routes = _routes_at(host, location, around)
        except RejectedError as error:
            owner.rejected = error.finding
        else:
            yield location, [RouteDraft(owner.name, text, each, location) for each in routes]
    yield None, waiting
    unplaced = (each for each in host.objects if each.is_unplaced)
    if closing := next((e for e in unplaced if not is_solver(host.name, e.ingress)), None):
        yield None, [RouteDraft(closing.name, "/", CLOSED)]


def _kept_refusals(
    server: HostObject, waiting: Sequence[RouteDraft], location: Location, *, by_patterns: bool
) -> Iterator[RouteDraft]:
    """Yield the snippet's refusals among `waiting` that still apply to this longer path.

    Only the snippet's own namespace may exempt a path from a refusal.
    """
    is_own = location.owner.name.namespace == server.name.namespace
    if is_own and (by_patterns or "path_regex" not in location.match):
        return
    for each in waiting:
        if "refuse" in each.options and snippets.overlaps(each.options, location):
            yield each._replace(options=snippets.with_condition(each.options, location.match))


def _opens_by_patterns(host: Host, server: HostObject) -> bool:
    """Return whether paths that are regular expressions can beat the prefixes of a snippet.

    They match more than plain paths, so it is not enough that another namespace asks for them.
    nginx does not try them below a prefix with `^~`.
    """
    own = (each for each in host.objects if each.name.namespace == server.name.namespace)
    return "^~" not in server.annotations.text(snippets.SERVER) and any(
        each.wants_expression(path.text) for each in own for path in each.paths
    )


def _to_https(host: Host) -> Options:
    status = host.config.values.get("http-redirect-code", "")
    chosen = {"redirect_status": int(status)} if status in ("301", "302", "307") else {}
    return {"redirect": TO_HTTPS, **chosen}


def _needs_https(host: Host, location: Location) -> bool:
    return (
        host.wants_https(location.owner)
        and not location.owner.policy.redirect
        and not host.is_exempt(location, "no-tls-redirect-locations")
    )


def _host_routes(host: Host, served: Sequence[HostObject]) -> Iterator[RouteDraft]:
    """Yield the routes that come before all locations."""
    if served and (blocked := blocked_networks(host.config)):
        yield RouteDraft(served[0].name, "/", {"from": blocked, "refuse": 403})
    if (demands := host.certificates) is not None:
        yield from (RouteDraft(demands.owner, "/", each) for each in demands.for_all)
    for each in served:
        if not (root := each.annotations.text("app-root")) or root == "/":
            continue
        try:
            options = redirect_to("app-root", root if root.startswith("/") else "$")
        except RejectedError:
            each.annotations.note("app-root", "expected a path without variables; ignored")
        else:
            options |= {"path": "/", "exact": True, "redirect_status": 302}
            yield RouteDraft(each.name, "/", options)
            for other in served[served.index(each) :]:
                if other.annotations.text("app-root") not in ("", root):
                    other.annotations.note("app-root", f"that of {each.name} applies to the host")
            break


def _routes_at(host: Host, location: Location, around: list[Options] | None) -> list[Options]:
    """Return the routes of a location; `around` are those of the host's `server-snippet`."""
    owner = location.owner
    match = location.match
    policy = owner.policy
    if owner.rejected is not None:
        return [{**match, **CLOSED}]
    if policy.redirect:
        return [_redirecting(match, policy.redirect)]
    if "redirect" in location.target:
        return [_redirecting(match, location.target)]
    needs_login = not host.is_exempt(location, "no-auth-locations")
    routes = list(policy.routes(location.target, needs_login=needs_login))
    if (snippet := owner.snippets.get(snippets.LOCATION)) is not None:
        routes = snippets.combined(snippets.LOCATION, snippet, routes, policy.login)
    if around is not None:
        routes = snippets.combined(snippets.SERVER, around, routes, policy.login)
    routes = [{**each, **policy.cors} for each in _with_canary(location, routes)]
    if host.certificates is not None:
        routes = list(map(host.certificates.telling, routes))
    return [route for each in routes if (route := snippets.within(match, each)) is not None]


def _at_all_names(host: Host, routes: Sequence[RouteDraft]) -> Iterator[RouteDraft]:
    for name in (host.name, *host.aliases):
        for each in routes:
            if not name:
                yield each
            elif each.options.get("host", name) == name:
                yield each._replace(options={"host": name, **each.options})


def _twin(host: Host, scheme: str) -> Iterator[RouteDraft]:
    """Yield the route that redirects to the host from its name with or without `www.`."""
    name = host.name
    owner = next((e for e in host.objects if not e.rejected and e.annotations.flag(_TWIN)), None)
    twin = name.removeprefix("www.") if name.startswith("www.") else f"www.{name}"
    if owner and name and "*" not in name and not fault_of(RouteSettings, "host", twin):
        options = {**_to_https(host), "host": twin, "redirect": f"{scheme}://{name}"}
        yield RouteDraft(owner.name, "/", options)
    elif owner:
        owner.annotations.note(_TWIN, "needs a host without a wildcard; ignored")


def _close_neighbours(host: Host) -> None:
    """Reject the objects through which clients could bypass a rejected object's access rule.

    Older objects of other namespaces stay: they do not lead to that namespace's Services.
    """
    namespaces: dict[str, HostObject] = {}
    for each in host.objects:
        if each.rejected and (each.restricts_host or (each.is_unplaced and each.restricts_access)):
            namespaces.setdefault(each.name.namespace, each)
    whole_host = None
    for each in host.objects if namespaces else ():
        if each.rejected is not None:
            whole_host = whole_host or (each if each.restricts_host else None)
        elif restricting := whole_host or namespaces.get(each.name.namespace):
            subject = f"{restricting.name} restricts access to all of {host.name or 'any host'}"
            each.rejected = Finding(subject, "it is rejected, so this object is closed too")


def _with_canary(location: Location, routes: list[Options]) -> Iterator[Options]:
    """Yield a location's routes; each route to its pool is replaced by the canary's routes."""
    for route in routes:
        if location.canary is None or route.get("pool") != location.target["pool"]:
            yield route
        else:
            canary, pool = location.canary
            rules = location.owner.pool_at(location.path).get("sticky", ())
            has_keys = any(rule["by"] != "cookie" for rule in rules)
            yield from canary.routes(route, pool, has_keys=has_keys)


def _redirecting(match: Options, redirect: Options) -> Options:
    """Return the route for a redirect, whose own expression captures the whole path."""
    if "path_regex" not in redirect or not match:
        return {**match, **redirect}
    if "path_regex" in match:
        expression = f"(?i)^/((?:{match['path_regex'].removeprefix('(?i)^/')}).*)"
    else:
        ending = "" if match.get("exact") else "(?:/.*)?"
        expression = f"^/({re.escape(match['path'][1:])}{ending})$"
    return {**redirect, "path_regex": expression}
