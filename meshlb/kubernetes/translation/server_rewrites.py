"""Translates the `rewrite` directives of a `server-snippet` that change the path of a request.

nginx applies them before it chooses a location, so the guards and the Service are those of the new
path. Each one becomes a copy of that location, which matches the old path.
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

_CONDITIONS: Final = ("path", "path_regex", "also", "unless")
_LEFT_OUT: Final = "meshlb cannot tell in advance which location gets the new path; left out"


def rewritten_locations(host: Host, server: HostObject) -> Iterator[Location]:
    """Yield the locations for the rewrites of the host's `server-snippet`, in their order."""
    rewrites = snippets.rewrites_in(server.asked.text(snippets.SERVER))
    for index, each in enumerate(rewrites):
        later = () if each.words[2:] else rewrites[index + 1 :]
        if (location := _location_for(host, server, each, later)) is not None:
            yield location
        else:
            advice = f"{each.text}: {_LEFT_OUT}"
            server.asked.add(Finding(snippets.SERVER, advice, line=each.place.line))


def _location_for(
    host: Host, server: HostObject, rewrite: Directive, later: Sequence[Directive]
) -> Location | None:
    """Return the location for a rewrite; `later` are those that nginx applies to its result."""
    patterns = [each.value for each in (rewrite, *later)]
    if any(fault_of(RouteSettings, "path_regex", each) for each in patterns):
        return None
    match, *others = ({"path_regex": each} for each in patterns)
    expression = path_expression(rewrite.value)
    options = expression and expression.rewrite_to(rewrite.words[1])
    if not options:
        return None
    path = options["rewrite"].partition("?")[0]
    own, around = snippets.parted(server.snippets[snippets.SERVER])
    if "{" in path:  # Only a location that gets every path is certain to get this one.
        if own or others or [each.match for each in host.locations] != [{}]:
            return None
    elif any(locations.takes(each, path) for each in (*others, *own)):
        return None
    if any(each.asked.has("app-root") for each in host.objects) and (
        path == "/" or "{" in path or locations.takes(match, "/")
    ):
        return None
    there = next((each for each in host.locations if locations.takes(each.match, path)), None)
    if there is None or there.target.keys() != {"pool"}:
        return None
    if _test_paths([*around, *there.owner.snippets.get(snippets.LOCATION, ())]):
        return None
    return replace(there, match=match, target={**there.target, "rewrite": options["rewrite"]})


def _test_paths(routes: Sequence[Options]) -> bool:
    """Return whether snippet routes depend on the path; they would see it before the rewrite."""
    return any(option in route for route in routes for option in (*_CONDITIONS, "rewrite"))
