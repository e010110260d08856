"""Builds one route table for a host that both Ingress objects and Gateway routes serve.

Suppose an Ingress has `/` and an HTTPRoute `/api`. The route goes directly before the first Ingress
path that covers it, here `/`, so it takes requests from that path only. It goes last if that path
is in another namespace, restricts access, redirects, or is the same path; see `_why_kept` and
decision 80.
"""

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from meshlb.config.schema import RouteSettings
from meshlb.kubernetes.gateway.objects import ObjectId
from meshlb.kubernetes.hosts import IngressEntry
from meshlb.kubernetes.translation import locations
from meshlb.kubernetes.translation.objects import Options

Notes = dict[ObjectId, dict[str, bool]]
"""Object -> {note: whether it reports that a route takes requests from an Ingress}."""

_plain_expression = re.compile(r"\(\?i\)\^([\w/.-]*)", re.ASCII).fullmatch


class RouteEntry(NamedTuple):
    """A match of an HTTPRoute or a GRPCRoute; `is_exact` if the object asks for just one path."""

    owner: ObjectId
    settings: RouteSettings
    is_exact: bool

    @property
    def beginning(self) -> str:
        """The literal prefix of every path that it matches, such as `/api`."""
        if (path := self.settings.path) is None:
            return locations.plain_beginning((self.settings.path_regex or "").removeprefix("^"))
        if self.is_exact:
            return path
        return path.partition("*")[0] if "*" in path else path.rstrip("/") or "/"


def merged(
    paths: Sequence[IngressEntry], routes: Sequence[RouteEntry], notes: Notes
) -> tuple[RouteSettings, ...]:
    """Return the merged table for HTTP or for HTTPS; record in `notes` who wins each overlap."""
    table = [(at, True, each.settings) for at, each in enumerate(paths)]
    refusals: list[tuple[int, str, str]] = []
    pattern = next((each for each in paths if "path_regex" in each.match), None)
    for route in routes:
        start = route.beginning
        namespace = route.owner.name.namespace
        at = next((n for n, e in enumerate(paths) if _covers(e.match, route, start)), len(paths))
        own = notes.setdefault(route.owner, {})
        if at < len(paths):
            ingress = ObjectId("Ingress", paths[at].owner)
            why = _why_kept(paths[at], route)
            if any(n > at and of == namespace and start.startswith(s) for n, of, s in refusals):
                why = why or "a rule that is not served may match it too"
            if why:
                own[f"the {ingress} keeps {start}, because {why}"], at = False, len(paths)
            else:
                own[f"it takes {start} from the {ingress}, whose annotations do not apply"] = True
                notes.setdefault(ingress, {})[f"path {start}: the {route.owner} takes it"] = True
        elif pattern is not None:
            own[f"the regular expressions of the Ingress {pattern.owner} come first"] = False
        if route.settings.refuse and not route.is_exact:
            refusals.append((at, namespace, start))
        table.append((at, False, route.settings))
    return tuple(each for _, _, each in sorted(table, key=lambda each: each[:2]))


def _covers(match: Options, route: RouteEntry, start: str) -> bool:
    """Return whether a path of an Ingress is certain to match all requests of `route`."""
    text = match.get("path", "")
    if match.get("exact"):
        return route.is_exact and text == start
    if "*" in text:
        return start.startswith(text.rstrip("*"))
    if route.is_exact:
        return locations.matches(match, start)
    if "path_regex" in match:
        plain = _plain_expression(match["path_regex"])
        return plain is not None and start.lower().startswith(plain[1].lower())
    has_whole_segments = "*" not in (route.settings.path or "*")
    return (start + "/" * has_whole_segments).startswith(f"{text}/")


def _why_kept(entry: IngressEntry, route: RouteEntry) -> str:
    """Return why an Ingress path keeps the requests that `route` matches; empty if it does not."""
    if entry.owner.namespace != route.owner.name.namespace:
        return "it is in another namespace"
    if entry.is_restricted:
        return "it restricts access there"
    if (path := entry.path) is None:
        return "it redirects these requests"
    is_longer = len(route.beginning.rstrip("/")) > len(path.text.rstrip("/*"))
    is_narrower = is_longer or (route.is_exact and path.kind != locations.EXACT)
    return "" if is_narrower else "it has the same path"


def access_rules_among(
    paths: Sequence[IngressEntry], routes: Sequence[RouteEntry]
) -> Iterator[IngressEntry]:
    """Yield the access-restricted `paths` of hostless Ingresses, which `routes` must not bypass.

    Such a path is served only if its namespace has one of `routes` with a pool; else it gets 403.
    """
    namespaces = {each.owner.name.namespace for each in routes if each.settings.pools}
    for each in paths if namespaces else ():
        if each.is_restricted and each.owner.namespace in namespaces:
            yield each
        elif each.is_restricted:
            yield each._replace(settings=RouteSettings.model_validate(each.match | {"refuse": 403}))
