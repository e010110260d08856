"""Assigns each path of a host to one Ingress, and finds the pool or redirect for that path.

The result is the host's list of locations: as in nginx, a path together with its backend. If two
Ingresses both have `/api`, the older one wins. The host's oldest Ingress also gets unmatched
requests, if it has a `defaultBackend` or a redirect.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from typing import Final

from meshlb.kubernetes.translation import locations
from meshlb.kubernetes.translation.drafts import (
    REFUSE_WITH_503,
    HostState,
    IngressState,
    Location,
    service_port_of,
)
from meshlb.kubernetes.translation.locations import (
    EXACT,
    IMPLEMENTATION_SPECIFIC,
    PREFIX,
    IngressPath,
)
from meshlb.kubernetes.translation.objects import (
    Finding,
    Options,
    RejectedError,
)
from meshlb.kubernetes.translation.snippets.directives import LOCATION_SNIPPET

GUARD_ENTRIES_MAX: Final = 100_000
"""The most networks and exceptions in all `Location.guards` of a host, whose routes repeat them.

Beyond it, the Ingress of a path with `*` is rejected.
"""

_ENTRIES_PER_GUARD: Final = 100
"""The cost of a guard's routes themselves, in list entries."""

_NOT_A_SERVICE: Final = "expected a Service; its paths get 503"
_DOUBLE_SLASH: Final = "ends in `//`, and would bypass the access rule of another path; left out"
_TOO_MANY_GUARDS: Final = "overlaps too many paths with other access rules"
_SHORTER_PATH_APPLIES: Final = (
    "needs `use-regex`, or a shorter path of another object applies; left out"
)


def has_regex_paths(host: HostState) -> bool:
    """Return whether a location asks for regular expressions, which then apply to the whole host.

    As in ingress-nginx, a path that an older Ingress has does not count, but the oldest Ingress's
    implicit `/` does. So does the `/api/` of a prefix `/api`, even with `rewrite-target: /api`.
    """
    first_is_exact = {"/": False}
    taken: set[str] = set()
    counted: list[tuple[IngressState, str, bool]] = []
    for ingress in host.ingresses:
        for text, kind, _ in ingress.paths:
            is_exact = kind == EXACT
            # ingress-nginx looks for a duplicate only in the first location with this text.
            if first_is_exact.setdefault(text, is_exact) == is_exact:
                if text in taken:
                    continue
                taken.add(text)
            counted.append((ingress, text, is_exact))
    if host.name and "/" not in taken:
        counted.append((host.ingresses[0], "/", False))
    return any(
        owner.wants_regex(text)
        or (not is_exact and owner.wants_regex(f"{text.removesuffix('/')}/"))
        for owner, text, is_exact in counted
    )


def add_locations(host: HostState) -> None:
    """Fill in `host.locations` from all Ingresses, in the order in which they are tried."""
    location_by_match: dict[tuple[object, ...], Location] = {}
    location_by_path: dict[tuple[object, ...], Location] = {}
    exact_locations: list[Location] = []
    # The exact paths of the current Ingress and of the newer ones.
    exact_paths = Counter(text for ingress in host.ingresses for text in _exact_paths_of(ingress))
    all_exact_paths = exact_paths.copy()
    for ingress in host.ingresses:
        # A prefix with an access rule must also survive next to an older exact path.
        twins = all_exact_paths if ingress.restricts_access else exact_paths
        for location in _locations_of(host, ingress, twins):
            path = location.path
            if path.text.endswith("//") and _bypasses_prefix(host, location):
                ingress.annotations.add_finding(Finding(f"path {path.text}", _DOUBLE_SLASH))
                continue
            key: tuple[object, ...] = tuple(location.match.items())
            if "path_regex" in location.match:  # The text decides when a regex is tried.
                key += (path.text,)
                first = location_by_path.setdefault((path.text, path.kind == EXACT), location)
            else:
                first = location_by_path.setdefault((path.text, key), location)
            if first is location:
                first = location_by_match.setdefault(key, location)
                if not path.text.endswith("//") and _bypasses(host, first, location):
                    location_by_match[key], other = _share_path(host, first, location)
                    # As in ingress-nginx, it keeps the request for exactly its own text.
                    if other is first or _has_other_login(host, first, other):
                        exact_locations.append(replace(other, match=_exact_match(other), guards=[]))
                    continue
            is_harmless_duplicate = first.owner is ingress and first.target == location.target
            if first is not location and not is_harmless_duplicate:
                advice = f"{first.owner.name} already has this path; left out"
                ingress.annotations.add_finding(Finding(f"path {location.path.text}", advice))
        exact_paths.subtract(_exact_paths_of(ingress))
    for location in exact_locations:  # An `Exact` path of any age takes precedence.
        location_by_match.setdefault(tuple(location.match.items()), location)

    # The empty key is that of the path `/`, which matches all requests.
    if () not in location_by_match and (
        default := _default_location(host) or _location_without_paths(host)
    ):
        location_by_match[()] = default
    host.locations = sorted(
        location_by_match.values(), key=partial(_location_sort_key, host), reverse=True
    )
    if host.has_regex_paths:
        _add_slash_locations(host)
    else:
        _check_wildcard_paths(host)
        _widen_access_rules(host)
        if host.context.is_import:
            _drop_hidden_wildcards(host)


def _share_path(host: HostState, older: Location, newer: Location) -> tuple[Location, Location]:
    """Order `/api` and a stricter `/api/`: the first serves both, with the second's refusals."""
    # As for any two paths, the longer one may replace a login with its own.
    is_longer_login = newer.path.text > older.path.text and _has_other_login(host, older, newer)
    replaces_login = is_longer_login and not _skips_login(host, newer, older)
    is_open = not older.owner.restricts_access or _skips_login(host, older, newer)
    serving, other = (newer, older) if is_open or replaces_login else (older, newer)
    if not _add_guard(host, serving, other, [_exact_match(older)] if serving is older else []):
        newer.owner.rejection = Finding(f"path {newer.path.text}", _TOO_MANY_GUARDS)
        return newer, older
    advice = f"{serving.owner.name} serves it as {serving.path.text}, with the refusals of both"
    other.owner.annotations.add_finding(Finding(f"path {other.path.text}", advice))
    return serving, other


def _exact_match(location: Location) -> Options:
    slash = "/" if location.path.text.endswith("/") else ""
    return {"path": location.match.get("path", "") + slash, "exact": True}


def _bypasses(host: HostState, location: Location, other: Location) -> bool:
    """Return whether `location` lacks an access rule of `other`, another spelling or a prefix."""
    if "pool" not in location.target:
        return False
    if other.path.text == location.path.text or not other.owner.restricts_access:
        return False
    refuses = _refuses_other_clients(other.owner, location.owner)
    return refuses or _has_other_login(host, location, other)


def _bypasses_prefix(host: HostState, location: Location) -> bool:
    """Return whether `/api//`, which matches nothing in nginx, bypasses a rule of `/api` or `/`."""
    root = [IngressPath("/", PREFIX, {})]
    return not host.has_regex_paths and any(
        _bypasses(host, location, Location(ingress, path, {}))
        for ingress in host.ingresses
        for path in (root if "defaultBackend" in ingress.manifest.spec else ingress.paths)
        if path.kind != EXACT and location.path.text.startswith(_with_slash(path).text)
    )


def _location_sort_key(host: HostState, location: Location) -> tuple[bool, int, str]:
    text = location.path.text
    return locations.path_sort_key(text, location.match, has_regex_paths=host.has_regex_paths)


def _exact_paths_of(ingress: IngressState) -> list[str]:
    return [path.text for path in ingress.paths if path.kind == EXACT]


def _locations_of(
    host: HostState, ingress: IngressState, exact_paths: Counter[str]
) -> Iterator[Location]:
    """Yield the locations for the paths of an Ingress; an invalid path rejects the Ingress.

    `exact_paths` counts the exact paths that its prefixes must not hide.
    """
    pool_names: dict[tuple[str, str], str] = {}
    for path in ingress.paths:
        try:
            if host.has_regex_paths:
                wants_regex = ingress.wants_regex(path.text)
                # A prefix would get the same regex as the exact path with the same text.
                needs_slash = not wants_regex and path.kind != EXACT and exact_paths[path.text]
                matched = _with_slash(path) if needs_slash else path
                match = locations.regex_match(matched, wants_regex=wants_regex)
            else:
                match = locations.plain_match(path)
        except RejectedError as error:
            ingress.rejection = ingress.rejection or error.finding
            # No route can match this path, so answer 503 below its literal prefix, if it has one.
            prefix = locations.literal_prefix(path.text)
            # With `has_unrouted_paths`, the host answers 503 to requests that match no route.
            ingress.has_unrouted_paths |= prefix == "/"
            if prefix != "/":
                yield Location(ingress, path, {"path": f"{prefix}**"})  # `**` ignores case.
        else:
            target = target_of(host, ingress, path, match, pool_names)
            yield Location(ingress, path, match, target)


def _with_slash(path: IngressPath) -> IngressPath:
    return path._replace(text=f"{path.text.removesuffix('/')}/")


def _add_slash_locations(host: HostState) -> None:
    """Try a restricted prefix `/api` as `/api/` too, at a host with regular expressions.

    In ingress-nginx, the longer `/(.*)` hides `/api` and its access rule. Here the refusals of both
    paths apply, and `/api/` serves the request unless that would skip a login. A prefix whose
    Ingress also has it as an exact path is treated in the same way.
    """
    sort_key = partial(_location_sort_key, host)
    texts = {location.path.text for location in host.locations}
    exact_paths = {
        (each.owner, each.path.text) for each in host.locations if each.path.kind == EXACT
    }
    start_of = cache(lambda text: locations.literal_prefix(text).lower())
    for location in list(host.locations):
        owner = location.owner
        path = location.path
        if "path_regex" not in location.match or path.kind == EXACT or owner.wants_regex(path.text):
            continue
        slash_path = _with_slash(path)
        is_wanted = owner.restricts_access or (owner, path.text) in exact_paths
        if not is_wanted or slash_path.text in texts:
            continue

        match = {"path_regex": f"{location.match['path_regex'].removesuffix('/')}/"}
        slash = Location(owner, slash_path, match, location.target)
        start = end = host.locations.index(location)
        slash_key = sort_key(slash)
        while start and sort_key(host.locations[start - 1]) < slash_key:
            start -= 1
        overlapped = [
            (index, other)
            for index, other in enumerate(host.locations[start:end], start)
            if _may_overlap(start_of(slash_path.text), start_of(other.path.text))
        ]
        if not overlapped:
            continue

        logins = (index + 1 for index, other in overlapped if _has_other_login(host, slash, other))
        position = max(logins, default=start)
        host.locations.insert(position, slash)
        exceptions: list[Options] = []
        for index, other in overlapped:
            if index >= position:
                has_room = _add_guard(host, slash, other, exceptions)
                exceptions = [*exceptions, other.match]
            else:  # One namespace must not block the paths of another.
                is_foreign = other.owner.name.namespace != owner.name.namespace
                has_room = is_foreign or _add_guard(host, other, slash, [])
            if not has_room:
                del host.locations[position]  # The order of ingress-nginx needs no guards.
                break


def _may_overlap(first: str, second: str) -> bool:
    """Return whether two expressions with these literal prefixes may match the same request."""
    return first.startswith(second) or second.startswith(first)


def _default_location(host: HostState) -> Location | None:
    """Return the location for requests that match no path; None if the host has none.

    The host's oldest Ingress defines it, by its `defaultBackend` or its redirect. For the catch-all
    host, it is the oldest Ingress with a `defaultBackend`, preferably one without rules.
    """
    with_default = [
        ingress for ingress in host.ingresses if "defaultBackend" in ingress.manifest.spec
    ]
    owner = host.ingresses[0]
    if not host.name and with_default:
        owner = min(with_default, key=lambda ingress: bool(ingress.manifest.spec["rules"]))
    for ingress in with_default:
        if ingress is not owner:
            advice = f"{owner.name} is older, and gets the other paths of the host; left out"
            ingress.annotations.add_finding(Finding("defaultBackend", advice))

    has_rules = bool(owner.manifest.spec["rules"])
    if owner not in with_default and not (host.name and owner.policy.redirect):
        return None
    path = IngressPath("/", PREFIX, owner.manifest.spec.get("defaultBackend", {}))
    # Redirects and rewrites do not apply to an Ingress that has only a `defaultBackend`.
    if not has_rules:
        owner.policy.redirect = {}
    target = target_of(host, owner, path, {}, {}, applies_rewrite=has_rules)
    return Location(owner, path, {}, target)


def _location_without_paths(host: HostState) -> Location | None:
    """Return the location for a host that has no paths, if an Ingress refuses or redirects there.

    ingress-nginx answers 404 at such a host, after applying the annotations. Without a location,
    the requests would go to a wildcard host or to the catch-all host.
    """
    if not host.name or any(each.paths or each.has_unrouted_paths for each in host.ingresses):
        return None
    path = IngressPath("/", PREFIX, {})
    for ingress in host.ingresses:
        if (url := ingress.annotations.text("rewrite-target")).startswith(locations.URL_SCHEMES):
            with suppress(RejectedError):
                return Location(ingress, path, {}, locations.rewrite_options(url, {}))
        snippet = ingress.snippets.get(LOCATION_SNIPPET)
        if (
            ingress.restricts_access
            or (ingress.rejection and ingress.restricts_host)
            or (snippet and not all(route.leads_to_pods for route in snippet.routes))
        ):
            return Location(ingress, path, {}, {"refuse": 404})
    return None


def target_of(
    host: HostState,
    ingress: IngressState,
    path: IngressPath,
    match: Options,
    pool_names: dict[tuple[str, str], str],
    *,
    applies_rewrite: bool = True,
) -> Options:
    """Return the route options that say what answers at a path: a pool, a redirect or a 503.

    They are empty if the Ingress redirects all requests, or is rejected, possibly by this call.

    Args:
        match: the route options that match the path.
        pool_names: a cache of the names of the Ingress's pools, by Service and port.
        applies_rewrite: whether to apply `rewrite-target`.
    """
    if ingress.rejection is not None or ingress.policy.redirect:
        return {}
    if "options" in path.backend and host.context.is_import:
        # `meshlb import` puts finished options here, as to redirect a passed-through host.
        return dict(path.backend["options"])
    if (service_port := service_port_of(path)) is None:
        ingress.annotations.add_finding(Finding(f"path {path.text}", _NOT_A_SERVICE))
        return REFUSE_WITH_503

    try:
        target = {}
        if applies_rewrite and ingress.rewrites_path(path.text):
            target = locations.rewrite_options(ingress.annotations.text("rewrite-target"), match)
        if "redirect" not in target and service_port not in pool_names:
            pool_names[service_port] = host.context.add_service_pool(
                ingress.manifest, *service_port, ingress.pool_options_at(path)
            )
    except RejectedError as error:
        ingress.rejection = error.finding
        return {}
    return target if "redirect" in target else {**target, "pool": pool_names[service_port]}


def _check_wildcard_paths(host: HostState) -> None:
    """Check the paths that contain `*`, which is literal in ingress-nginx but a wildcard here.

    Such a path takes requests that ingress-nginx gives to a shorter path. It is dropped if that
    path belongs to another namespace, or if clients would bypass its access rule or its 503.
    Otherwise it stays, on a node with a warning, and bypasses no rule of a path that it overlaps.
    """
    by_text: dict[str, list[Location]] = {}
    for location in host.locations:
        by_text.setdefault(location.path.text, []).append(location)
    restricted_starts = sorted(
        _literal_start(each).lower()
        for each in host.locations
        if each.owner.restricts_access or each.owner.rejection or each.guards
    )
    for location in list(host.locations):
        owner = location.owner
        path = location.path
        if "*" not in path.text or path.kind == EXACT:
            continue

        shorter_path_owners = [
            other.owner
            for text in _prefixes_of(path.text)
            for other in by_text.get(text, ())
            if other.owner is not owner
        ]
        is_unrestricted = not (owner.rejection or owner.restricts_access)
        crosses_namespaces = any(
            ingress.name.namespace != owner.name.namespace for ingress in shorter_path_owners
        )
        if crosses_namespaces or (
            is_unrestricted
            and any(
                ingress.rejection or ingress.restricts_access for ingress in shorter_path_owners
            )
        ):
            advice = _SHORTER_PATH_APPLIES
            host.locations.remove(location)
            by_text[path.text].remove(location)
        else:
            own_count = bool(owner.restricts_access or location.guards)
            start = _literal_start(location).lower()
            if not owner.rejection and _related_count(restricted_starts, start) > own_count:
                _keep_overlapped_rules(host, location)
            if host.context.is_import:
                continue
            advice = "has no `use-regex`, so each `*` stands for any characters"
        owner.annotations.add_finding(Finding(f"path {path.text}", advice))


def _prefixes_of(text: str) -> Iterator[str]:
    return (text[:length] for length in range(1, len(text) + 1))


def _related_count(sorted_texts: list[str], start: str) -> int:
    """Return how many of the texts begin with `start`, or are a beginning of it."""
    longer = bisect_left(sorted_texts, f"{start}\U0010ffff") - bisect_right(sorted_texts, start)
    return longer + sum(
        bisect_right(sorted_texts, prefix) - bisect_left(sorted_texts, prefix)
        for prefix in _prefixes_of(start)
    )


def _keep_overlapped_rules(host: HostState, wildcard: Location) -> None:
    """Apply the access rules of both `/*.html` and a shorter `/admin` to `/admin/a.html`.

    One of the two paths serves the request, and the other one's refusals come first. The wildcard
    serves it, unless that would skip a login.
    """
    index = host.locations.index(wildcard)
    later = host.locations[index:]
    overlapped = [other for other in later[1:] if _takes_requests_of(wildcard, other)]
    # The paths below a login move with it, because they are exceptions to it.
    logins: tuple[str, ...] = ()
    for other in overlapped:
        if _skips_login(host, wildcard, other):
            logins += (_path_with_slash(other.match),)
        if _contains(other, wildcard):
            break  # It contains the whole pattern, and is an exception to the shorter paths.
    host.locations[index:] = sorted(
        later,
        key=lambda other: other is wildcard or not _path_with_slash(other.match).startswith(logins),
    )

    owner = wildcard.owner
    for position, other in enumerate(overlapped):
        path = _path_with_slash(other.match)
        if path.startswith(logins):
            # One namespace must not block the paths of another.
            if other.owner.name.namespace != owner.name.namespace:
                continue
            serving, guard, earlier = other, wildcard, []
        else:
            serving, guard, earlier = wildcard, other, overlapped[:position]
        # `_share_path` may have added the refusals of another spelling of the path.
        guards = [guard, *(each for each, _ in guard.guards if each.match == guard.match)]
        if not any(_refuses_other_clients(each.owner, serving.owner) for each in guards):
            continue
        exceptions = [
            longer.match
            for longer in earlier
            if "*" not in (below := _path_with_slash(longer.match)) and below.startswith(path)
        ]
        if not all(_add_guard(host, serving, each, exceptions) for each in guards):
            advice = f"{_TOO_MANY_GUARDS}; remove the `*`"
            owner.rejection = Finding(f"path {wildcard.path.text}", advice)
            host.locations[index:] = later  # Its 503 comes first.
            return


def _drop_hidden_wildcards(host: HostState) -> None:
    """Drop each wildcard behind a login that gets all its requests; a file has no unused routes."""
    prefixes: list[str] = []
    for location in list(host.locations):
        if "*" not in location.match.get("path", ""):
            if not location.match.get("exact"):
                prefixes.append(_path_with_slash(location.match))
        elif _literal_start(location).startswith(tuple(prefixes)):
            host.locations.remove(location)
            finding = Finding(f"path {location.path.text}", _SHORTER_PATH_APPLIES)
            location.owner.annotations.add_finding(finding)


def _add_guard(
    host: HostState, serving: Location, guard: Location, exceptions: list[Options]
) -> bool:
    """Apply the refusals of `guard` at `serving`; return False if the host has too many guards."""
    if not _refuses_other_clients(guard.owner, serving.owner):
        return True
    lists = exceptions, guard.owner.policy.allowed, guard.owner.policy.denied
    entry_count = host.guard_entry_count + _ENTRIES_PER_GUARD + sum(map(len, lists))
    if entry_count > GUARD_ENTRIES_MAX:
        return False
    host.guard_entry_count = entry_count
    serving.guards.append((guard, exceptions))
    return True


def _takes_requests_of(wildcard: Location, other: Location) -> bool:
    """Return whether `wildcard` may match requests to which the rules of a later path apply."""
    prefix = _literal_start(wildcard).lower()  # A pattern may ignore case.
    start = _literal_start(other).lower()
    if prefix.startswith(start):
        # `/public/*` is an exception to `/*`; in ingress-nginx, neither has these requests.
        return "*" not in other.match.get("path", "") or _has_inner_wildcard(other)
    return start.startswith(prefix)


def _contains(location: Location, wildcard: Location) -> bool:
    """Return whether `location` matches all requests of the path `wildcard`."""
    is_below = _literal_start(wildcard).startswith(_literal_start(location))
    return is_below and not _has_inner_wildcard(location)


def _has_inner_wildcard(location: Location) -> bool:
    return "*" in location.match.get("path", "").rstrip("*")


def _literal_start(location: Location) -> str:
    """Return the start of all paths that a location matches: `/a/` for both `/a` and `/a/*.js`."""
    return _path_with_slash(location.match).partition("*")[0]


def _refuses_other_clients(ingress: IngressState, other: IngressState) -> bool:
    """Return whether the refusals of `ingress` may apply to a request that `other` admits."""
    if ingress.rejection:
        return ingress.restricts_access or not other.restricts_access
    own_rules, other_rules = (
        (
            each.policy.allowed,
            each.policy.denied,
            each.policy.satisfies_any,
            each.snippets.get(LOCATION_SNIPPET),
        )
        for each in (ingress, other)
    )
    return ingress.restricts_access and own_rules != other_rules


def _skips_login(host: HostState, wildcard: Location, other: Location) -> bool:
    """Return whether `wildcard` would let clients skip the login of a path that it overlaps.

    A route has only one login. Like any longer path, `/admin/*` may replace that of `/` by its own.
    """
    if not _has_other_login(host, wildcard, other):
        return False
    is_global_login = wildcard.owner.login_service and not wildcard.owner.annotations.has(
        "auth-url"
    )
    if other.owner.annotations.unenforceable_rule or is_global_login:
        return True
    return _login_at(host, wildcard) is None or not _contains(other, wildcard)


def _has_other_login(host: HostState, location: Location, other: Location) -> bool:
    """Return whether `other` has a login that `location` lacks, and that no guard can apply."""
    if other.owner.rejection or other.owner is location.owner:
        return False
    if other.owner.annotations.unenforceable_rule:  # An import refuses only that object's routes.
        return True
    return _login_at(host, other) not in (None, _login_at(host, location))


def _login_at(host: HostState, location: Location) -> object:
    """Return a value that is equal for locations with the same login; None if there is no login."""
    owner = location.owner
    login = owner.login_service or owner.policy.login
    if not login or host.skips_login(location, is_below=False):
        return None
    return login, owner.policy.satisfies_any and (owner.policy.allowed, owner.policy.denied)


def _widen_access_rules(host: HostState) -> None:
    """Apply the access rule of an `ImplementationSpecific` `/admin` to `/admin.php` too.

    ingress-nginx reads such a path as a `Prefix`, which matches whole segments. But many people
    expect a plain string prefix, as in a `location` of nginx. The additional requests still go to
    the pool that ingress-nginx chooses for them.
    """
    has_wildcards = any("*" in location.match.get("path", "") for location in host.locations)
    later_prefixes: dict[str, tuple[int, Location]] = {}
    # Go backwards, so that an insertion does not shift the indexes that are still to come.
    for index, location in reversed(list(enumerate(host.locations))):
        owner = location.owner
        text = location.match.get("path", "")
        if not location.match.get("exact"):
            later_prefixes[_path_with_slash(location.match)] = index, location
        # Skip other path types, wildcards, and paths that end in a slash or needed escaping.
        if (
            location.path.kind != IMPLEMENTATION_SPECIFIC
            or location.path.text != text
            or "*" in text
        ):
            continue
        if not owner.restricts_access or owner.policy.redirect:  # A redirect precedes the rules.
            continue

        # Find the location that would otherwise get `/admin.php`.
        covering = [later_prefixes[each] for each in _prefixes_of(text) if each in later_prefixes]
        parent = min(covering)[1] if covering else None
        if parent is None or parent.owner.restricts_access or parent.owner.rejection:
            continue
        if "pool" in parent.target and parent.owner.name.namespace == owner.name.namespace:
            widened = Location(
                owner, location.path, {"path": f"{text}*"}, parent.target, served_by=parent
            )
            # A longer `/admin-panel` comes later if a login has moved ahead of a wildcard.
            later = host.locations[index + 1 :] if has_wildcards else []
            longer = (
                position
                for position, other in enumerate(later, start=index + 1)
                if _literal_start(other).startswith(text)
            )
            host.locations.insert(max(longer, default=index) + 1, widened)
            advice = f"its access rule also covers {text}…; `pathType: Prefix` ends it at a slash"
            owner.annotations.add_finding(Finding(f"path {text}", advice))


def _path_with_slash(match: Options) -> str:
    return f"{match.get('path', '')}/"
