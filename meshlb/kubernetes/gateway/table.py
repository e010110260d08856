"""Builds one routing table for a host that both Ingress objects and Gateway API routes serve.

Suppose an Ingress has `/` and an HTTPRoute `/api`. The route goes directly before the first Ingress
path that covers it, here `/`, so it takes requests from that path only. It goes last if that path
is in another namespace, restricts access, redirects, or is the same path. See `_why_ingress_wins`,
and docs/adr/0080-each-host-has-one-table-of-routes.md.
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
"""The warnings for each object's status, each with a flag that marks it as important.

The flag is True if a warning reports that a route takes requests from an Ingress. Such warnings are
shown first.
"""

# Recognises an Ingress's path expression that is just a case-insensitive literal prefix.
_match_literal_regex = re.compile(r"\(\?i\)\^([\w/.-]*)", re.ASCII).fullmatch


class RouteEntry(NamedTuple):
    """One match of an HTTPRoute or a GRPCRoute, as an entry for a host's routing table.

    Attributes:
        owner: the HTTPRoute or GRPCRoute.
        is_exact: whether the owner asks for just one path. `settings.exact` can be set without
            that, because replacing a prefix also makes an exact route.
    """

    owner: ObjectId
    settings: RouteSettings
    is_exact: bool

    @property
    def literal_prefix(self) -> str:
        """The literal prefix of every path that it matches, such as `/api`."""
        if (path := self.settings.path) is None:
            return locations.literal_prefix((self.settings.path_regex or "").removeprefix("^"))
        if self.is_exact:
            return path
        return path.partition("*")[0] if "*" in path else path.rstrip("/") or "/"


def merge_tables(
    paths: Sequence[IngressEntry], routes: Sequence[RouteEntry], notes: Notes
) -> tuple[RouteSettings, ...]:
    """Merge the `paths` of Ingress objects and `routes` into one table, for HTTP or for HTTPS.

    Both are given in the order in which they are tried. For each overlap, a warning is added to
    `notes` that says which object gets the requests.
    """
    # A row is (position, is an Ingress path, settings). So a route sorts directly before the
    # Ingress path with the same position, and goes last with the position `len(paths)`.
    rows = [(position, True, entry.settings) for position, entry in enumerate(paths)]
    # (position, namespace, literal prefix) of the routes so far that refuse a range of paths.
    refusing_routes: list[tuple[int, str, str]] = []
    regex_path = next((entry for entry in paths if "path_regex" in entry.match), None)

    for route in routes:
        prefix = route.literal_prefix
        namespace = route.owner.name.namespace
        position = next(
            (index for index, entry in enumerate(paths) if _covers(entry.match, route, prefix)),
            len(paths),
        )
        route_notes = notes.setdefault(route.owner, {})
        if position < len(paths):
            ingress = ObjectId("Ingress", paths[position].owner)
            reason = _why_ingress_wins(paths[position], route)
            # A route must not overtake a refusing one of higher precedence that it may overlap.
            if any(
                other_position > position
                and other_namespace == namespace
                and prefix.startswith(other_prefix)
                for other_position, other_namespace, other_prefix in refusing_routes
            ):
                reason = reason or "a rule that is not served may match it too"
            if reason:
                route_notes[f"the {ingress} keeps {prefix}, because {reason}"] = False
                position = len(paths)
            else:
                note = f"it takes {prefix} from the {ingress}, whose annotations do not apply"
                route_notes[note] = True
                notes.setdefault(ingress, {})[f"path {prefix}: the {route.owner} takes it"] = True
        elif regex_path is not None:
            note = f"the regular expressions of the Ingress {regex_path.owner} come first"
            route_notes[note] = False

        if route.settings.refuse and not route.is_exact:
            refusing_routes.append((position, namespace, prefix))
        rows.append((position, False, route.settings))
    return tuple(settings for _, _, settings in sorted(rows, key=lambda row: row[:2]))


def _covers(ingress_match: Options, route: RouteEntry, route_prefix: str) -> bool:
    """Return whether a path of an Ingress is certain to match all requests of `route`.

    Args:
        ingress_match: the route options that match the Ingress's path.
        route_prefix: the literal prefix of all paths that `route` matches.
    """
    ingress_path = ingress_match.get("path", "")
    if ingress_match.get("exact"):
        return route.is_exact and ingress_path == route_prefix
    if "*" in ingress_path:
        return route_prefix.startswith(ingress_path.rstrip("*"))
    if route.is_exact:
        return locations.matches(ingress_match, route_prefix)
    if "path_regex" in ingress_match:
        literal = _match_literal_regex(ingress_match["path_regex"])
        return literal is not None and route_prefix.lower().startswith(literal[1].lower())

    # Compare whole segments. The prefix `/api` of a plain path ends at a segment's end, but with a
    # wildcard or a regular expression it may continue, as in `/apis`.
    has_whole_segments = "*" not in (route.settings.path or "*")
    separator = "/" if has_whole_segments else ""
    return (route_prefix + separator).startswith(f"{ingress_path}/")


def _why_ingress_wins(entry: IngressEntry, route: RouteEntry) -> str:
    """Return why an Ingress path keeps the requests that `route` matches; empty if it does not."""
    if entry.owner.namespace != route.owner.name.namespace:
        return "it is in another namespace"
    if entry.is_restricted:
        return "it restricts access there"
    # An entry without an Ingress path is for the whole host, or redirects to HTTPS.
    if (path := entry.path) is None:
        return "it redirects these requests"
    is_longer = len(route.literal_prefix.rstrip("/")) > len(path.text.rstrip("/*"))
    is_narrower = is_longer or (route.is_exact and path.kind != locations.EXACT)
    return "" if is_narrower else "it has the same path"


def restricted_ingress_paths(
    paths: Sequence[IngressEntry], routes: Sequence[RouteEntry]
) -> Iterator[IngressEntry]:
    """Yield the access-restricted `paths` of hostless Ingresses, which `routes` must not bypass.

    Such a path is served as usual only if one of `routes` from its namespace has a pool; otherwise
    it answers 403. If none of `routes` has a pool, there is nothing to protect.
    """
    namespaces = {route.owner.name.namespace for route in routes if route.settings.pools}
    if not namespaces:
        return
    for entry in paths:
        if entry.is_restricted and entry.owner.namespace in namespaces:
            yield entry
        elif entry.is_restricted:
            forbidden = RouteSettings.model_validate(entry.match | {"refuse": 403})
            yield entry._replace(settings=forbidden)
