"""Assigns each path of a host to one Ingress, and finds the pool or redirect for that path.

If two objects both have `/api`, the older one wins. The host's oldest object also gets unmatched
requests, if it has a `defaultBackend` or a redirect.
"""

from collections.abc import Iterator
from functools import partial
from typing import Final

from meshlb.kubernetes.translation import locations
from meshlb.kubernetes.translation.drafts import (
    CLOSED,
    Host,
    HostObject,
    Location,
    service_of,
)
from meshlb.kubernetes.translation.locations import EXACT, PREFIX, UNSPECIFIED, IngressPath
from meshlb.kubernetes.translation.logins import LoginService
from meshlb.kubernetes.translation.objects import (
    Finding,
    Options,
    RejectedError,
)

_NOT_A_SERVICE: Final = "expected a Service; its paths get 503"


def add_locations(host: Host) -> None:
    """Add the locations of all objects, in the order in which they are tried."""
    taken: dict[tuple[object, ...], Location] = {}
    for each in host.objects:
        for location in _locations_of(host, each):
            known = taken.setdefault(tuple(location.match.items()), location)
            is_same = known.owner is each and known.target == location.target
            if known is not location and not is_same:
                advice = f"{known.owner.name} already has this path; left out"
                each.annotations.add(Finding(f"path {location.path.text}", advice))
    if () not in taken and (default := _default_location(host)):
        taken[()] = default
    host.locations = sorted(taken.values(), key=partial(_order_of, host), reverse=True)
    if not host.has_expressions:
        _settle_wildcards(host)
        _widen_guards(host)


def _order_of(host: Host, location: Location) -> tuple[bool, int, str]:
    text = location.path.text
    return locations.order_of(text, location.match, has_expressions=host.has_expressions)


def _locations_of(host: Host, each: HostObject) -> Iterator[Location]:
    exact = {path.text for path in each.paths if path.kind == EXACT}
    pools: dict[tuple[str, str], str] = {}
    for path in each.paths:
        try:
            if host.has_expressions and path.kind != locations.WILDCARDS:
                is_meant = each.wants_expression(path.text)
                if not is_meant and path.kind != EXACT and path.text in exact:
                    path = path._replace(text=f"{path.text.rstrip('/')}/")
                match = locations.regex_match(path, is_meant=is_meant)
            else:
                match = locations.plain_match(path)
        except RejectedError as error:
            each.rejected = each.rejected or error.finding
            beginning = locations.plain_beginning(path.text)
            each.is_unplaced |= beginning == "/"
            if beginning != "/":
                yield Location(each, path, {"path": f"{beginning}**"})
        else:
            target = target_of(host, each, path, match, pools)
            yield Location(each, path, match, target)
            is_prefix = path.kind != EXACT and not each.wants_expression(path.text)
            if (
                "path_regex" in match
                and is_prefix
                and each.restricts_access
                and path.text[-1] != "/"
            ):
                # ingress-nginx also emits `/api/` for the prefix `/api`. That longer path keeps
                # `/(.*)` from hiding the access rule of `/api`.
                below = path._replace(text=f"{path.text}/")
                yield Location(each, below, {"path_regex": f"{match['path_regex']}/"}, target)


def _default_location(host: Host) -> Location | None:
    """Return the location for all other paths, which the oldest object of the host defines."""
    having = [each for each in host.objects if "defaultBackend" in each.ingress.spec]
    first = host.objects[0]
    if not host.name and having:
        first = min(having, key=lambda each: bool(each.ingress.spec["rules"]))
    for each in having:
        if each is not first:
            advice = f"{first.name} is older, and gets the other paths of the host; left out"
            each.annotations.add(Finding("defaultBackend", advice))
    has_rules = bool(first.ingress.spec["rules"])
    if first not in having and not (host.name and first.policy.redirect):
        return None
    path = IngressPath("/", PREFIX, first.ingress.spec.get("defaultBackend", {}))
    if not has_rules:
        first.policy.redirect = {}
    return Location(first, path, {}, target_of(host, first, path, {}, {}, rewrites=has_rules))


def target_of(
    host: Host,
    each: HostObject,
    path: IngressPath,
    match: Options,
    pools: dict[tuple[str, str], str],
    *,
    rewrites: bool = True,
) -> Options:
    """Return the pool or redirect options for a path; `pools` caches the object's pool names."""
    if each.rejected is not None or each.policy.redirect:
        return {}
    if "options" in path.backend and host.surroundings.is_reviewed:
        return dict(path.backend["options"])
    if (key := service_of(path)) is None:
        each.annotations.add(Finding(f"path {path.text}", _NOT_A_SERVICE))
        return CLOSED
    try:
        target = {}
        if rewrites and each.rewrites(path.text):
            target = locations.rewriting(each.annotations.text("rewrite-target"), match)
        if "redirect" not in target and key not in pools:
            pools[key] = host.surroundings.service_pool(each.ingress, *key, each.pool_at(path))
    except RejectedError as error:
        each.rejected = error.finding
        return {}
    return target if "redirect" in target else {**target, "pool": pools[key]}


def _settle_wildcards(host: Host) -> None:
    """Note each path with a `*`, a literal in ingress-nginx; drop it if a wildcard is unsafe."""
    for location in list(host.locations):
        owner = location.owner
        path = location.path
        if "*" not in path.text or path.kind in (EXACT, locations.WILDCARDS):
            continue
        shorter = [
            each.owner
            for each in host.locations
            if each.owner is not owner and path.text.startswith(each.path.text)
        ]
        is_open = not (owner.rejected or owner.restricts_access)
        if any(e.name.namespace != owner.name.namespace for e in shorter) or (
            is_open and any(each.rejected or each.restricts_access for each in shorter)
        ):
            advice = "needs `use-regex`, or a shorter path of another object applies; left out"
            host.locations.remove(location)
        elif host.surroundings.is_reviewed:
            continue
        else:
            advice = "has no `use-regex`, so each `*` stands for any characters"
        owner.annotations.add(Finding(f"path {path.text}", advice))


def _widen_guards(host: Host) -> None:
    """Apply the access rule of an `ImplementationSpecific` `/admin` to `/admin.php` too.

    ingress-nginx reads such a path as a `Prefix`, but many people expect the plain beginning
    that a location of nginx is. The requests still go to the pool that ingress-nginx chooses.
    """
    for index, location in reversed(list(enumerate(host.locations))):
        owner = location.owner
        text = location.match.get("path", "")
        if location.path.kind != UNSPECIFIED or location.path.text != text or "*" in text:
            continue
        if not owner.restricts_access:
            continue
        later = host.locations[index + 1 :]
        broader = next((e for e in later if text.startswith(_below(e.match))), None)
        if broader is None or broader.owner.restricts_access or broader.owner.rejected:
            continue
        if "pool" in broader.target and broader.owner.name.namespace == owner.name.namespace:
            wider = Location(owner, location.path, {"path": f"{text}*"}, broader.target)
            host.locations.insert(index + 1, wider)
            advice = f"its access rule also covers {text}…; `pathType: Prefix` ends it at a slash"
            owner.annotations.add(Finding(f"path {text}", advice))


def find_login_services(host: Host) -> None:
    """Give each object with `auth-url` its login, or else reject it."""
    for each in host.objects:
        if each.service is not None and each.rejected is None:
            try:
                each.policy.login = {"auth": _auth_of(host, each, each.service)}
            except RejectedError as error:
                each.rejected = error.finding


def _auth_of(host: Host, each: HostObject, service: LoginService) -> Options:
    """Return the `auth` for a service; one at a path of this host is asked directly."""
    if service.site == host.name:
        path = service.options["path"].replace("{target}", "/").partition("?")[0]
        there = next((e for e in host.locations if locations.matches(e.match, path)), None)
        is_exempt = there is not None and host.is_exempt(there, "no-auth-locations")
        if there is None or there.owner.rejected or (there.owner.service and not is_exempt):
            # The application itself might answer, and so let everybody in.
            advice = f"expected an object without a login that serves {path} of this host"
            raise RejectedError("auth-url", advice)
        if there.target.keys() == {"pool"} and not there.owner.restricts_access:
            return {**service.options, **there.target}
    return service.elsewhere(each.ingress, host.surroundings)


def _below(match: Options) -> str:
    return f"{match.get('path', '')}/"
