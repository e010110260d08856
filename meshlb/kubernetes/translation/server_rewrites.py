"""Translates the `rewrite` directives of a `server-snippet` that change the path of a request.

nginx applies them before it chooses a location, so the access rules and the Service are those of
the new path. meshlb chooses a route by the original path. So each rewrite becomes a copy of the
location (a path of an Ingress, with its backend) that gets the new path, changed to match the old
path.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.foreign_config.nginx.syntax import Directive
from meshlb.foreign_config.routing.expressions import path_expression
from meshlb.kubernetes.translation import locations, snippets
from meshlb.kubernetes.translation.drafts import HostState, IngressState, Location
from meshlb.kubernetes.translation.objects import Finding, Options, schema_error

_PATH_OPTIONS: Final = ("path", "path_regex", "also", "unless", "rewrite")
_LEFT_OUT: Final = "meshlb cannot tell in advance which location gets the new path; left out"


def rewritten_locations(host: HostState, snippet_owner: IngressState) -> Iterator[Location]:
    """Yield a location for each rewrite in a `server-snippet`, in order, or else add a warning."""
    rewrites = snippets.rewrites_in(snippet_owner.annotations.text(snippets.SERVER_SNIPPET))
    for index, rewrite in enumerate(rewrites):
        has_flag = len(rewrite.words) > 2  # A flag such as `last` skips the later rewrites.
        later_rewrites = () if has_flag else rewrites[index + 1 :]
        if (location := _location_for(host, snippet_owner, rewrite, later_rewrites)) is not None:
            yield location
        else:
            advice = f"{rewrite.text}: {_LEFT_OUT}"
            snippet_owner.annotations.add_finding(
                Finding(snippets.SERVER_SNIPPET, advice, line=rewrite.place.line)
            )


def _location_for(
    host: HostState,
    snippet_owner: IngressState,
    rewrite: Directive,
    later_rewrites: Sequence[Directive],
) -> Location | None:
    """Return the location for a rewrite; None unless its destination is certain in advance.

    `later_rewrites` are those that nginx goes on to apply to the new path.
    """
    regexes = [directive.value for directive in (rewrite, *later_rewrites)]
    if any(schema_error(RouteSettings, "path_regex", regex) for regex in regexes):
        return None
    match, *later_matches = ({"path_regex": regex} for regex in regexes)
    expression = path_expression(rewrite.value)
    options = expression and expression.rewrite_to(rewrite.words[1])
    if not options:
        return None  # A route cannot express this regex or replacement.

    # Give up if a later rewrite or one of the snippet's own routes may catch the new path.
    new_path = options["rewrite"].partition("?")[0]
    # The leading routes come before the snippet's first route to the pods. The wrapping routes are
    # the others, which are merged into each location.
    leading_routes, wrapping_routes = snippets.split_at_pods(
        snippet_owner.snippets[snippets.SERVER_SNIPPET]
    )
    has_captures = "{" in new_path
    if has_captures:
        # The new path varies, so the host has to have a single location that matches all paths.
        if leading_routes or later_matches or [other.match for other in host.locations] != [{}]:
            return None
    elif any(locations.matches(route, new_path) for route in (*later_matches, *leading_routes)):
        return None

    # `app-root` redirects requests for `/`, so neither the old nor the new path may be `/`.
    has_app_root = any(ingress.annotations.has("app-root") for ingress in host.ingresses)
    if has_app_root and (new_path == "/" or has_captures or locations.matches(match, "/")):
        return None

    location = next(
        (other for other in host.locations if locations.matches(other.match, new_path)), None
    )
    # The location has to lead to a pool, without a rewrite of its own.
    if location is None or location.target.keys() != {"pool"}:
        return None
    if _depend_on_path(
        [*wrapping_routes, *location.owner.snippets.get(snippets.LOCATION_SNIPPET, ())]
    ):
        return None
    # A guard's refusals would test the old path.
    if any(locations.matches(guard.match, new_path) for guard, _ in location.guards):
        return None
    target = {**location.target, "rewrite": options["rewrite"]}
    return replace(location, match=match, target=target, guards=[])


def _depend_on_path(routes: Sequence[Options]) -> bool:
    """Return whether snippet routes depend on the path; they would see it before the rewrite."""
    return any(option in route for route in routes for option in _PATH_OPTIONS)
