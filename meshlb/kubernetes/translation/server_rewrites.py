"""Translates the `rewrite` directives of a `server-snippet` that change the path of a request.

nginx applies them before it chooses a location, so the access rules and the Service are those of
the new path. Each one becomes a copy of that location, which matches the old path.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.foreign_config.nginx.syntax import Directive
from meshlb.foreign_config.routing.expressions import path_expression
from meshlb.kubernetes.translation import locations, snippets
from meshlb.kubernetes.translation.drafts import Host, HostObject, Location
from meshlb.kubernetes.translation.objects import Finding, Options, fault_of

_PATH_OPTIONS: Final = ("path", "path_regex", "also", "unless", "rewrite")
_LEFT_OUT: Final = "meshlb cannot tell in advance which location gets the new path; left out"


def rewritten_locations(host: Host, server: HostObject) -> Iterator[Location]:
    """Yield the locations for the rewrites of the host's `server-snippet`, in their order."""
    rewrites = snippets.rewrites_in(server.annotations.text(snippets.SERVER))
    for index, each in enumerate(rewrites):
        has_flag = len(each.words) > 2  # A flag such as `last` skips the later rewrites.
        later = () if has_flag else rewrites[index + 1 :]
        if (location := _location_for(host, server, each, later)) is not None:
            yield location
        else:
            advice = f"{each.text}: {_LEFT_OUT}"
            server.annotations.add(Finding(snippets.SERVER, advice, line=each.place.line))


def _location_for(
    host: Host, server: HostObject, rewrite: Directive, later: Sequence[Directive]
) -> Location | None:
    """Return the location for a rewrite; `later` are those that nginx applies to its result."""
    patterns = [each.value for each in (rewrite, *later)]
    if any(fault_of(RouteSettings, "path_regex", each) for each in patterns):
        return None
    match, *later_matches = ({"path_regex": each} for each in patterns)
    expression = path_expression(rewrite.value)
    options = expression and expression.rewrite_to(rewrite.words[1])
    if not options:
        return None
    new_path = options["rewrite"].partition("?")[0]
    early_routes, late_routes = snippets.split_at_pods(server.snippets[snippets.SERVER])
    has_captures = "{" in new_path
    if has_captures:  # Only a location that gets every path is certain to get this one.
        if early_routes or later_matches or [each.match for each in host.locations] != [{}]:
            return None
    elif any(locations.matches(each, new_path) for each in (*later_matches, *early_routes)):
        return None
    has_app_root = any(each.annotations.has("app-root") for each in host.objects)
    if has_app_root and (new_path == "/" or has_captures or locations.matches(match, "/")):
        return None
    location = next((e for e in host.locations if locations.matches(e.match, new_path)), None)
    if location is None or location.target.keys() != {"pool"}:
        return None
    if _depend_on_path([*late_routes, *location.owner.snippets.get(snippets.LOCATION, ())]):
        return None
    return replace(location, match=match, target={**location.target, "rewrite": options["rewrite"]})


def _depend_on_path(routes: Sequence[Options]) -> bool:
    """Return whether snippet routes depend on the path; they would see it before the rewrite."""
    return any(option in route for route in routes for option in _PATH_OPTIONS)
