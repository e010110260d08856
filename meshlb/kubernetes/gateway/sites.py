"""Turns the routes of one host into its site, together with the paths of its Ingress objects.

The site of `a.example.com` refers to the routes of `*.example.com` and does not copy them. So the
cost of changing a wildcard's routes does not depend on the number of hosts below it.

A request that no route of its host matches goes on to the routes of wildcards at the same listener,
which are merged with the Ingress objects for that wildcard. Any namespace that the listener allows
may add these, or paths of any host. With `shared_hosts` off, a host belongs to its first namespace
at every Gateway, and only wildcards of that namespace and of the Gateway's follow it. A listener's
`hostname` takes its names from Ingress objects with a wider host, or none.

An Ingress without a host gets no requests for hosts that routes name. Its paths with access rules
still precede routes without `hostnames`; see `table.access_rules_among`.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.sites import Site, split_key
from meshlb.config.values.kinds import HeaderFields
from meshlb.kubernetes.certificates import CANDIDATES_MAX
from meshlb.kubernetes.challenges import is_challenge
from meshlb.kubernetes.gateway.attachment import (
    ANY_HOST,
    Scope,
    covers,
    host_of,
    hostname_of,
    wider_hosts,
)
from meshlb.kubernetes.gateway.matches import Precedence, outranks_patterns
from meshlb.kubernetes.gateway.objects import Fault, ObjectId
from meshlb.kubernetes.gateway.routes import GatewayRoute
from meshlb.kubernetes.gateway.table import Notes, RouteEntry, access_rules_among, merged
from meshlb.kubernetes.hosts import IngressEntry
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.drafts import HostObject
from meshlb.kubernetes.translation.host import PATHS_MAX
from meshlb.kubernetes.translation.objects import HostIngress
from meshlb.kubernetes.translation.routes import TO_HTTPS

_GLOBAL_ACCESS_RULES: Final = (
    "whitelist-source-range",
    "denylist-source-range",
    "block-cidrs",
    "global-auth-url",
)
_HOST_ACCESS_RULES: Final = ("auth-tls-secret", "server-snippet")
_IS_CALL: Final = ("content-type", "^application/grpc(?:[+;].*)?$")


class HostTables(NamedTuple):
    """The routes of a host.

    Attributes:
        site: None if neither a listener nor a route has the host, other than for challenges.
        shared: the routes for the site of its Ingress objects. They differ from those of `site`
            only at a wildcard, which each kind spells and applies in its own way.
        challenges: the routes that come before all these.
    """

    site: Site | None
    shared: Site
    challenges: Site
    notes: Notes


def conflicts(key: str, routes: Mapping[ObjectId, GatewayRoute]) -> dict[ObjectId, Fault]:
    """Return the routes that a site refuses because of older ones; `routes` is oldest first."""
    host = split_key(key)[1]
    found = {}
    counts = Counter[str]()
    shown = hostname_of(host) or "any host"
    oldest: dict[bool, ObjectId] = {}
    for name, route in routes.items():
        # A route without `hostnames` must not shut out the other kind for all namespaces.
        is_named = route.findings.manifest["spec"].get("hostnames") and not route.is_solver
        claimed = route.sites[key] if is_named else {}
        first = (oldest.get(has_tls, name) for has_tls in claimed)
        foreign = (each for each in first if each.name.namespace != name.name.namespace)
        other = next((each for each in foreign if each.kind != name.kind), None)
        if other is not None:
            advice = (
                f"{other} is older, and has {shown}; use another host, or its kind or namespace"
            )
            found[name] = Fault("HostnameConflict", advice)
        elif counts[name.name.namespace] + route.matches_count > PATHS_MAX:
            found[name] = Fault(
                "LimitExceeded",
                f"expected at most {PATHS_MAX:,} matches of one namespace at {shown}, but it"
                " has more with this route; move some to another host",
            )
        else:
            counts[name.name.namespace] += route.matches_count
            oldest = dict.fromkeys(claimed, name) | oldest
    return found


def tables_of(
    key: str,
    scope: Scope,
    routes: Mapping[ObjectId, GatewayRoute],
    paths: Sequence[Sequence[IngressEntry]],
    may_follow: Callable[[str], bool],
) -> HostTables:
    """Return the routes of a host.

    Args:
        routes: the oldest one first.
        paths: see `HostRoutes.entries`.
        may_follow: returns whether a wildcard may get requests that match no route here.
    """
    host = split_key(key)[1]
    notes = Notes()
    own = []
    shared = []
    challenges = []
    following = []
    for has_tls, of_ingresses, listed in zip(
        (False, True), paths, _in_order(key, routes), strict=True
    ):
        taken = {each.path.text for each in of_ingresses if each.path}
        first = list[RouteSettings]()
        rest = list[RouteEntry]()
        for each in listed:
            if "*" in host or not is_challenge(each.settings):
                rest.append(each)
            elif each.settings.path not in taken:
                first.append(each.settings)
        challenges.append(tuple(first))
        shared.append(table := merged(of_ingresses, rest, notes))
        if host == ANY_HOST:
            table = merged([*access_rules_among(of_ingresses, rest)], rest, {})
        own.append(table if routes else ())
        # Even routes that no request reaches cost time, and they may be another namespace's.
        is_complete = any(_takes_all(each.settings) for each in rest)
        wider = () if is_complete else _wildcards_for(host, scope, has_tls=has_tls)
        following.append(tuple(filter(may_follow, wider)))
    if host == ANY_HOST and routes:
        note = "a rule without a host gets no requests for hosts that routes or listeners name"
        for entry in paths[0]:
            notes.setdefault(ObjectId("Ingress", entry.owner), {})[note] = True
    listener = scope.listener_of(host, has_tls=True)
    files = tuple(listener.certificates)[:CANDIDATES_MAX] if listener else ()
    site = Site(
        own[0], own[1], files, len(files), then_plain=following[0], then_secure=following[1]
    )
    has_listener = not scope.listeners.keys().isdisjoint([(False, host), (True, host)])
    return HostTables(
        site if has_listener or not all(each.is_solver for each in routes.values()) else None,
        replace(site, plain=shared[0], secure=shared[1]),
        Site(challenges[0], challenges[1]),
        notes,
    )


def https_notes(
    key: str, routes: Mapping[ObjectId, GatewayRoute], shared: Site, ingress: HostIngress
) -> Iterator[tuple[ObjectId, str]]:
    """Yield (route, warning) for each route whose HTTPS depends on `ingress`."""
    from meshlb.config.certificates.loading import names_in

    host = hostname_of(key)
    depends = f"depends on the Ingress {ingress.name}; before you delete it"
    names = (name.lower() for file in shared.certificates for name in names_in(file.read_bytes()))
    lacks_certificate = host and {host, f"*.{host.partition('.')[2]}"}.isdisjoint(names)
    redirects = any(e.redirect == TO_HTTPS and not e.redirect_always for e in shared.plain)
    for name, route in routes.items():
        if route.is_solver or not route.pools:
            continue
        if True not in route.sites[key]:
            yield name, f"HTTPS {depends}, attach this route to a listener for HTTPS"
        if lacks_certificate:
            yield name, f"the certificate for {host} {depends}, add one to the Gateway"
        if redirects and False in route.sites[key]:
            yield name, f"the redirect to HTTPS {depends}, leave HTTP to a route that redirects"


def _takes_all(route: RouteSettings) -> bool:
    is_narrow = route.exact or route.method or route.header_regex or route.query_regex
    return route.path == "/" and not is_narrow


def _in_order(key: str, routes: Mapping[ObjectId, GatewayRoute]) -> Iterator[list[RouteEntry]]:
    """Yield the plain and then the secure routes."""
    host = split_key(key)[1]
    named = {} if host == ANY_HOST else {"host": host}
    copies: dict[int, RouteSettings] = {}
    for has_tls in (False, True):
        here = {name: each for name, each in routes.items() if has_tls in each.sites[key]}
        with_pages = {
            n.name.namespace for n, e in here.items() if n.kind == "HTTPRoute" and not e.is_solver
        }
        ranked = []
        for name, each in here.items():
            needs_type = name.kind == "GRPCRoute" and name.name.namespace in with_pages
            for rank, route in each.routes[has_tls, each.sites[key][has_tls]]:
                if id(route) not in copies:
                    copies[id(route)] = route.model_copy(update=named)
                entry = RouteEntry(name, copies[id(route)], route.exact and outranks_patterns(rank))
                ranked.append(_only_for_calls(rank, entry) if needs_type else (rank, entry))
        yield [entry for _, entry in sorted(ranked, key=lambda each: each[0])]


def _only_for_calls(rank: Precedence, entry: RouteEntry) -> tuple[Precedence, RouteEntry]:
    """Limit a gRPC match without a service to gRPC's Content-Type; it wins ties with HTTPRoutes."""
    fields = entry.settings.header_regex
    if entry.beginning != "/" or any(name.lower() == _IS_CALL[0] for name, _ in fields):
        return rank, entry
    route = entry.settings.model_copy(update={"header_regex": HeaderFields((*fields, _IS_CALL))})
    return (*rank[:-1], rank[-1] - 1), entry._replace(settings=route)


def _wildcards_for(host: str, scope: Scope, *, has_tls: bool) -> Iterator[str]:
    """Yield the wildcards that cover a host and belong to the same listener."""
    if listener := scope.listener_of(host, has_tls=has_tls):
        widest = host_of(listener.hostname)
        yield from (each for each in wider_hosts(host) if covers(widest, each))


def global_access_rule(config: ControllerConfig) -> str:
    """Return a key of the ConfigMap that guards all Ingress objects; empty if it has none."""
    return next(filter(config.values.get, _GLOBAL_ACCESS_RULES), "")


def bypassed_access_rule(ingresses: Iterable[HostIngress], config: ControllerConfig) -> str:
    """Return why no route may share a host with these Ingress objects; empty if routes may."""
    if config.fault:
        return f"the controller's ConfigMap: {config.fault}"
    if key := global_access_rule(config):
        return f"it would bypass `{key}` in the controller's ConfigMap; use another Gateway"
    for each in ingresses:
        asked = Annotations(each.annotations, {})
        key = next(filter(asked.has, _HOST_ACCESS_RULES), "")
        if key or asked.flag(key := "ssl-passthrough"):
            return f"`{key}` of the Ingress {each.name} applies to the whole host; use another one"
    return ""


def unserved_access_rules(rejected: Iterable[HostIngress]) -> dict[str, str]:
    """Map each namespace with a rejected, access-restricted Ingress to why its routes fail too."""
    return {
        each.name.namespace: f"it would bypass the access rule of the Ingress {each.name}, which is"
        " rejected; use another host, or delete that Ingress"
        for each in filter(has_access_rule, rejected)
    }


def has_access_rule(ingress: HostIngress) -> bool:
    """Return whether the annotations of an Ingress refuse some clients."""
    read = HostObject(ingress, Annotations(ingress.annotations, {}), None)
    return read.restricts_access or read.restricts_host


def with_certificates(shared: Site, of_ingresses: Site) -> Site:
    """Return `shared` with the certificates of its Ingress objects before the listener's."""
    own = of_ingresses.certificates
    files = (*own, *(() if of_ingresses.is_excluded else shared.certificates))[:CANDIDATES_MAX]
    return replace(
        shared,
        certificates=files,
        named_certificates=of_ingresses.named_certificates if own else len(files),
        is_excluded=of_ingresses.is_excluded,
    )
