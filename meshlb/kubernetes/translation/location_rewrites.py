"""Applies the access rules of a host to the paths that a `configuration-snippet` rewrites.

After a `rewrite` without `break`, nginx searches all locations of the host again, whereas a request
takes only one route. So if `/old/` becomes `/`, a refusal of `/metrics` is repeated for
`/old/metrics`. If such paths cannot be determined exactly, the object gets a finding. So it does
for the rules of another namespace, which must not close this object's paths.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from meshlb.config.schema.route import CONDITIONS, FURTHER_CONDITIONS, RouteSettings
from meshlb.foreign_config.nginx.syntax import Directive
from meshlb.kubernetes.translation import snippets
from meshlb.kubernetes.translation.drafts import Host, HostObject, RouteDraft
from meshlb.kubernetes.translation.locations import matches
from meshlb.kubernetes.translation.objects import Finding, Options, fault_of

COMPARISONS_MAX: Final = 1_024
"""The most pairs of a rewriting route and any route of its host. Beyond them, only findings."""

EXCEPTIONS_MAX: Final = 8
"""The most open paths below a repeated rule. With more, only a finding."""

_PREFIXES: Final = re.compile(r"\^(/(?:[\w-]+/)*)\(\.\*\)\$? (/(?:[\w-]+/)*)\$1", re.ASCII)
_LOGINS: Final = ("auth", "users_file")
_BYPASSES: Final = (
    "clients may bypass the access rules of this host's other paths, which meshlb does not apply "
    "to the new path: redirect instead, or restrict the old path too"
)


def reject_unconfined(host: Host) -> None:
    """Reject objects with a lost rule, if a rewrite may lead to rules outside its own snippet."""
    if not any(each.annotations.confined for each in host.objects):
        return
    # Only the first `server-snippet` of a host is applied, so a later one closes no path.
    for later in [each for each in host.objects if snippets.SERVER in each.snippets][1:]:
        later.rejected = later.rejected or later.annotations.confined
    restricted = [
        e for e in host.objects if e.restricts_access or e.rejected or e.annotations.confined
    ]
    server = [route for e in host.objects for route in e.snippets.get(snippets.SERVER, ())]
    has_rules = any(route.keys() & {"refuse", *_LOGINS} for route in server)
    if any(_rewrites(e) and (has_rules or {*restricted} - {e}) for e in host.objects):
        for each in restricted:
            each.rejected = each.rejected or each.annotations.confined


def add_refusals(host: Host, steps: Sequence[list[RouteDraft]]) -> None:
    """Insert refusals before the rewriting routes in `steps`, which are all routes of the host."""
    rewrites = {each: _rewrites(each) for each in host.objects}
    routes = [route for step in steps for route in step]
    moving = [
        (step, route, route.location.owner)
        for step in steps
        for route in step
        if route.location and rewrites[route.location.owner]
        if route.options.keys() & {"rewrite", "strip_prefix"} - route.location.target.keys()
    ]
    for step, route, owner in moving:
        found: list[Options | None] = [None]
        if len(moving) * len(routes) <= COMPARISONS_MAX:
            found = [*_refusals(host, route.options, owner, rewrites[owner], routes)]
        if None in found:
            owner.annotations.add(Finding(snippets.LOCATION, f"rewrite: {_BYPASSES}"))
        for options in filter(None, found):
            step.insert(step.index(route), route._replace(options=options))


def _rewrites(owner: HostObject) -> list[Directive]:
    """Return the rewrites of an object after which nginx searches the locations again."""
    if snippets.LOCATION not in owner.snippets:
        return []
    lines = [*snippets.directives_in(owner.annotations.text(snippets.LOCATION))]
    has_break = any(each.name == "break" for each in lines)
    flags = [("last",)] if has_break else [("last",), ()]
    for each in lines:
        lines += each.block or ()
    return [each for each in lines if each.name == "rewrite" and each.words[2:] in flags]


def _prefixes(moving: Options, rewrites: Sequence[Directive]) -> tuple[str, str]:
    """Return the old and the new prefix of a route's rewrite; the old one is empty if unknown."""
    for each in rewrites:
        found = _PREFIXES.fullmatch(" ".join(each.words[:2]))
        if found and _path_of(moving) in (each.value, f"{found[1]}*"):
            return found[1], found[2]
    return "", re.split(r"[{?]", moving.get("rewrite", "/"))[0]


def _refusals(
    host: Host,
    moving: Options,
    owner: HostObject,
    rewrites: Sequence[Directive],
    routes: Sequence[RouteDraft],
) -> Iterator[Options | None]:
    """Yield a route for each rule that the route `moving` bypasses; None if it is not exact."""
    old, new = _prefixes(moving, rewrites)
    own_paths = {*map(_path_of, owner.snippets[snippets.LOCATION])}
    served: list[tuple[str, Options | None]] = []
    for draft in routes:
        route = draft.options
        location = draft.location
        path = route.get("path", "/*")
        is_pattern = "*" in path[:-1]
        stem = "/" if is_pattern else path.rstrip("*")
        if not (stem.startswith(new) or matches(route, new) or is_pattern or "path_regex" in route):
            continue
        place: Options | None = {"path": f"{old}*"}
        if not old or is_pattern or any(map(route.get, ("path_regex", "also", "unless"))):
            place = None
        elif stem.startswith(new):
            place = {"path": old + path.removeprefix(new), "exact": route.get("exact", False)}
            if fault_of(RouteSettings, "path", place["path"]):
                place = None
        further = {key: route[key] for key in ("host", *FURTHER_CONDITIONS) if route.get(key)}
        is_access_rule = "refuse" in route or any(
            route[e] != moving.get(e) for e in {*_LOGINS} & {*route}
        )
        if location and location.owner is owner:  # The route has these rules already.
            is_access_rule &= _path_of(route) not in {*own_paths, _path_of(location.match)}
        repeated = None
        if is_access_rule:
            exceptions = [each for at, each in served if at.startswith(stem) or stem.startswith(at)]
            are_known = None not in exceptions and len(exceptions) <= EXCEPTIONS_MAX
            if place is not None and are_known and _may_repeat(host, draft, owner):
                repeated = _repeated(route, moving, {**further, "unless": exceptions}, place)
            yield repeated
        if repeated is None and route.keys() & {"pool", "split"} and route is not moving:
            served.append((stem, None if further else place))


def _may_repeat(host: Host, rule: RouteDraft, owner: HostObject) -> bool:
    """Return whether `rule` may be applied to paths of `owner`."""
    if rule.owner.namespace != owner.name.namespace:
        return False
    if rule.location is None:
        return True
    other = rule.location.owner
    if other.rejected is not None:
        return other.restricts_access
    # A login that needs HTTPS must not be asked for in plain text.
    return "refuse" in rule.options or host.wants_https(owner) or not host.wants_https(other)


def _repeated(
    rule: Options, moving: Options, conditions: Options, place: Options
) -> Options | None:
    """Return a route that applies `rule` at `place` of `moving`; None if one route cannot."""
    if moving.keys() & conditions.keys():
        return None
    if "refuse" in rule:
        route = {key: moving[key] for key in CONDITIONS if key in moving}
        route["refuse"] = rule["refuse"]
    elif moving.keys() & _LOGINS:
        return None  # A route has only one login.
    else:
        route = moving | {key: rule[key] for key in (*_LOGINS, "realm") if key in rule}
    return snippets.with_condition(route | conditions, place)


def _path_of(route: Options) -> str:
    return str(route.get("path_regex") or route.get("path", ""))
