"""Builds the site of one host from its Gateway API routes and the paths of its Ingress objects.

A site holds a host's certificates and two routing tables, one for plain HTTP and one for HTTPS. Its
key consists of the host and a scope, which names a group of listeners that serve the same sites. An
ACME solver is a temporary route that only answers a certificate challenge.

The site of `a.example.com` refers to the routes of `*.example.com` and does not copy them. So the
cost of changing a wildcard's routes does not depend on the number of hosts below it.

A request that matches no route of its host falls through to the routes of wildcards at the same
listener, which are merged with the Ingress objects for that wildcard. Any namespace that the
listener allows may add such wildcards, or paths at any host. With `kubernetes.shared_hosts` off, a
host belongs to the first namespace that uses it, at every Gateway. Its requests then fall through
only to wildcards of that namespace and of the Gateway's namespace. The names that a listener's
`hostname` covers are taken away from Ingress objects that have a wider host, or none.

An Ingress without a host gets no requests for hosts that routes name. Its paths with access rules
still precede routes without `hostnames`; see `table.restricted_ingress_paths`.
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
    covering_wildcards,
    covers,
    host_of,
    hostname_of,
)
from meshlb.kubernetes.gateway.matches import Precedence, is_exact_or_grpc_match
from meshlb.kubernetes.gateway.objects import Fault, ObjectId
from meshlb.kubernetes.gateway.routes import GatewayRoute
from meshlb.kubernetes.gateway.table import (
    Notes,
    RouteEntry,
    merge_tables,
    restricted_ingress_paths,
)
from meshlb.kubernetes.hosts import IngressEntry
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.drafts import IngressState
from meshlb.kubernetes.translation.host import PATHS_MAX
from meshlb.kubernetes.translation.objects import HostIngress
from meshlb.kubernetes.translation.routes import TO_HTTPS
lazy from meshlb.config.certificates.loading import names_in

_GLOBAL_ACCESS_RULES: Final = (
    "whitelist-source-range",
    "denylist-source-range",
    "block-cidrs",
    "global-auth-url",
)
"""The keys in the controller's ConfigMap that restrict access to all Ingress objects."""
_HOST_ACCESS_RULES: Final = ("auth-tls-secret", "server-snippet")
"""The annotations of an Ingress that may restrict access to its whole host."""
_GRPC_CONTENT_TYPE: Final = ("content-type", "^application/grpc(?:[+;].*)?$")
"""The header condition that recognises a gRPC call, as (name, regular expression)."""


class HostTables(NamedTuple):
    """The routing tables of a host that has Gateway API routes or listeners.

    Attributes:
        site: the site to use if no Ingress has the host. None if neither a listener nor a route
            has the host, other than for ACME challenges.
        shared_site: the site to use if Ingress objects have the host too. Its routes differ from
            those of `site` only at a wildcard, which Ingress objects and Gateway API routes spell
            and apply differently.
        challenges: the routes for ACME challenges, which are tried before all others.
        notes: the warnings for the status of the objects at this host.
    """

    site: Site | None
    shared_site: Site
    challenges: Site
    notes: Notes


def conflicting_routes(key: str, routes: Mapping[ObjectId, GatewayRoute]) -> dict[ObjectId, Fault]:
    """Return the routes that a site refuses because of older ones; `routes` is oldest first."""
    host = split_key(key)[1]
    refusals = {}
    cost_by_namespace = Counter[str]()
    host_text = hostname_of(host) or "any host"
    # The oldest accepted route that names the host, keyed by whether the listener has TLS.
    oldest: dict[bool, ObjectId] = {}
    for route_id, route in routes.items():
        # An HTTPRoute and a GRPCRoute of different namespaces may not both name a host. A route
        # without `hostnames` is exempt, or it would shut out the other kind for all namespaces.
        names_host = route.findings.manifest["spec"].get("hostnames") and not route.is_acme_solver
        port_by_tls = route.sites[key] if names_host else {}
        owners = (oldest.get(has_tls, route_id) for has_tls in port_by_tls)
        foreign_owners = (
            owner for owner in owners if owner.name.namespace != route_id.name.namespace
        )
        rival = next((owner for owner in foreign_owners if owner.kind != route_id.kind), None)

        if rival is not None:
            advice = (
                f"{rival} is older, and has {host_text}; use another host, or its kind or namespace"
            )
            refusals[route_id] = Fault("HostnameConflict", advice)
        elif cost_by_namespace[route_id.name.namespace] + route.matches_cost > PATHS_MAX:
            refusals[route_id] = Fault(
                "LimitExceeded",
                f"expected at most {PATHS_MAX:,} matches of one namespace at {host_text}, but it"
                " has more with this route; move some to another host",
            )
        else:
            cost_by_namespace[route_id.name.namespace] += route.matches_cost
            oldest = dict.fromkeys(port_by_tls, route_id) | oldest  # Older entries stay.
    return refusals


def tables_of(
    key: str,
    scope: Scope,
    routes: Mapping[ObjectId, GatewayRoute],
    ingress_tables: Sequence[Sequence[IngressEntry]],
    may_fall_through: Callable[[str], bool],
) -> HostTables:
    """Build the routing tables for the site `key`.

    Args:
        routes: the HTTPRoutes and GRPCRoutes at the site, the oldest one first.
        ingress_tables: the paths of the host's Ingress objects, for plain HTTP and for HTTPS.
        may_fall_through: returns whether requests that match no route here may fall through to the
            routes of the given wildcard.
    """
    host = split_key(key)[1]
    notes = Notes()
    # Each of these lists gets two items: the first for plain HTTP, the second for HTTPS.
    gateway_tables = []
    shared_tables = []
    challenge_tables = []
    fallback_hosts = []
    for has_tls, ingress_entries, route_entries in zip(
        (False, True), ingress_tables, _sorted_route_entries(key, routes), strict=True
    ):
        # ACME challenges get a table of their own, unless an Ingress already has their path.
        ingress_paths = {entry.path.text for entry in ingress_entries if entry.path}
        challenges = list[RouteSettings]()
        ordinary = list[RouteEntry]()
        for route_entry in route_entries:
            if "*" in host or not is_challenge(route_entry.settings):
                ordinary.append(route_entry)
            elif route_entry.settings.path not in ingress_paths:
                challenges.append(route_entry.settings)
        challenge_tables.append(tuple(challenges))

        table = merge_tables(ingress_entries, ordinary, notes)
        shared_tables.append(table)
        if host == ANY_HOST:
            # From Ingress objects without a host, merge in only the paths that restrict access.
            table = merge_tables(
                [*restricted_ingress_paths(ingress_entries, ordinary)], ordinary, {}
            )
        gateway_tables.append(table if routes else ())

        # After a catch-all route, nothing falls through to wildcards. Leave them out then: even
        # routes that no request reaches cost time, and they may be another namespace's.
        has_catch_all = any(_is_catch_all(entry.settings) for entry in ordinary)
        wildcards = () if has_catch_all else _wildcards_for(host, scope, has_tls=has_tls)
        fallback_hosts.append(tuple(filter(may_fall_through, wildcards)))

    if host == ANY_HOST and routes:
        # The flag True marks the warning as important, so that it is shown first.
        note = "a rule without a host gets no requests for hosts that routes or listeners name"
        for entry in ingress_tables[0]:
            notes.setdefault(ObjectId("Ingress", entry.owner), {})[note] = True

    tls_listener = scope.listener_of(host, has_tls=True)
    certificates = tuple(tls_listener.certificates)[:CANDIDATES_MAX] if tls_listener else ()
    site = Site(
        gateway_tables[0],
        gateway_tables[1],
        certificates,
        len(certificates),  # All of them may be used even if they do not fit the SNI name.
        then_plain=fallback_hosts[0],
        then_secure=fallback_hosts[1],
    )
    has_listener = not scope.listeners.keys().isdisjoint([(False, host), (True, host)])
    needs_site = has_listener or not all(route.is_acme_solver for route in routes.values())
    return HostTables(
        site if needs_site else None,
        replace(site, plain=shared_tables[0], secure=shared_tables[1]),
        Site(challenge_tables[0], challenge_tables[1]),
        notes,
    )


def https_notes(
    key: str, routes: Mapping[ObjectId, GatewayRoute], shared: Site, ingress: HostIngress
) -> Iterator[tuple[ObjectId, str]]:
    """Yield (route, warning) for each way in which a route's HTTPS still depends on `ingress`.

    These tell a user who migrates a host to the Gateway API what deleting the Ingress would break.
    `shared` is the site with the host's merged routing tables and its listener's certificates.
    """
    host = hostname_of(key)
    depends = f"depends on the Ingress {ingress.name}; before you delete it"
    certified_names = (
        name.lower() for file in shared.certificates for name in names_in(file.read_bytes())
    )
    # The Gateway needs a certificate either for the host itself, or for the wildcard above it.
    lacks_certificate = host and {host, f"*.{host.partition('.')[2]}"}.isdisjoint(certified_names)
    # The redirects of Gateway API routes have `redirect_always`, so this finds an Ingress's.
    ingress_redirects = any(
        settings.redirect == TO_HTTPS and not settings.redirect_always for settings in shared.plain
    )

    for name, route in routes.items():
        if route.is_acme_solver or not route.pools:
            continue
        port_by_tls = route.sites[key]
        if True not in port_by_tls:  # It is attached to no HTTPS listener.
            yield name, f"HTTPS {depends}, attach this route to a listener for HTTPS"
        if lacks_certificate:
            yield name, f"the certificate for {host} {depends}, add one to the Gateway"
        if ingress_redirects and False in port_by_tls:  # It is attached to an HTTP listener.
            yield name, f"the redirect to HTTPS {depends}, leave HTTP to a route that redirects"


def _is_catch_all(route: RouteSettings) -> bool:
    has_conditions = route.exact or route.method or route.header_regex or route.query_regex
    return route.path == "/" and not has_conditions


def _sorted_route_entries(
    key: str, routes: Mapping[ObjectId, GatewayRoute]
) -> Iterator[list[RouteEntry]]:
    """Yield two lists of a site's routes, for plain HTTP and then for HTTPS.

    Each is sorted by precedence. Routes with the same precedence keep the order of `routes`.
    """
    host = split_key(key)[1]
    host_option = {} if host == ANY_HOST else {"host": host}
    # The copies that have the host, by the `id` of the original, so that both lists share them.
    copies: dict[int, RouteSettings] = {}
    for has_tls in (False, True):
        attached = {name: route for name, route in routes.items() if has_tls in route.sites[key]}
        http_namespaces = {
            route_id.name.namespace
            for route_id, route in attached.items()
            if route_id.kind == "HTTPRoute" and not route.is_acme_solver
        }

        ranked = []
        for route_id, route in attached.items():
            # A GRPCRoute for all calls must not take the requests for its namespace's HTTPRoutes.
            needs_content_type = (
                route_id.kind == "GRPCRoute" and route_id.name.namespace in http_namespaces
            )
            port = route.sites[key][has_tls]
            for precedence, settings in route.routes[has_tls, port]:
                if id(settings) not in copies:
                    copies[id(settings)] = settings.model_copy(update=host_option)
                is_exact = settings.exact and is_exact_or_grpc_match(precedence)
                entry = RouteEntry(route_id, copies[id(settings)], is_exact)
                ranked.append(
                    _require_grpc_content_type(precedence, entry)
                    if needs_content_type
                    else (precedence, entry)
                )
        yield [entry for _, entry in sorted(ranked, key=lambda ranked_entry: ranked_entry[0])]


def _require_grpc_content_type(
    precedence: Precedence, entry: RouteEntry
) -> tuple[Precedence, RouteEntry]:
    """Limit a gRPC match that names no service to requests with gRPC's Content-Type.

    Return its new precedence and entry. A match that already tests the Content-Type is unchanged.
    """
    header_conditions = entry.settings.header_regex
    if entry.literal_prefix != "/" or any(
        name.lower() == _GRPC_CONTENT_TYPE[0] for name, _ in header_conditions
    ):
        return precedence, entry
    settings = entry.settings.model_copy(
        update={"header_regex": HeaderFields((*header_conditions, _GRPC_CONTENT_TYPE))}
    )
    # Lower the last part of the sort key, so that the match wins a tie with an HTTPRoute.
    return (*precedence[:-1], precedence[-1] - 1), entry._replace(settings=settings)


def _wildcards_for(host: str, scope: Scope, *, has_tls: bool) -> Iterator[str]:
    """Yield the wildcards that cover a host and belong to the same listener."""
    if listener := scope.listener_of(host, has_tls=has_tls):
        listener_host = host_of(listener.hostname)
        yield from (
            wildcard for wildcard in covering_wildcards(host) if covers(listener_host, wildcard)
        )


def global_access_rule(config: ControllerConfig) -> str:
    """Return a ConfigMap key that restricts access to all Ingress objects; empty if none is set."""
    return next(filter(config.values.get, _GLOBAL_ACCESS_RULES), "")


def bypassed_access_rule(ingresses: Iterable[HostIngress], config: ControllerConfig) -> str:
    """Return why routes may not share a host with these Ingress objects; empty if they may.

    A route would bypass an access rule that covers the whole host, or all hosts.
    """
    if config.fault:
        return f"the controller's ConfigMap: {config.fault}"
    if key := global_access_rule(config):
        return f"it would bypass `{key}` in the controller's ConfigMap; use another Gateway"

    for ingress in ingresses:
        annotations = Annotations(ingress.annotations, {})
        key = next(filter(annotations.has, _HOST_ACCESS_RULES), "")
        # Passthrough counts only if it is true, the others if they are present at all.
        if key or annotations.flag(key := "ssl-passthrough"):
            return (
                f"`{key}` of the Ingress {ingress.name} applies to the whole host; use another one"
            )
    return ""


def unserved_access_rules(rejected: Iterable[HostIngress]) -> dict[str, str]:
    """Return why routes are refused at a host because of its `rejected` Ingresses, by namespace.

    If a rejected Ingress restricts access, the routes of its namespace would bypass that rule.
    """
    return {
        ingress.name.namespace: "it would bypass the access rule of the Ingress"
        f" {ingress.name}, which is rejected; use another host, or delete that Ingress"
        for ingress in filter(has_access_rule, rejected)
    }


def has_access_rule(ingress: HostIngress) -> bool:
    """Return whether the annotations of an Ingress refuse some clients."""
    parsed = IngressState(ingress, Annotations(ingress.annotations, {}), None)
    return parsed.restricts_access or parsed.restricts_host


def with_certificates(shared: Site, ingress_site: Site) -> Site:
    """Return `shared` with the certificates of its Ingress objects before those of the listener.

    The listener's certificates are left out if it excludes the namespace of one of these objects.
    `named_certificates` counts the leading files that may be used even if they do not fit the name
    that a client asks for.
    """
    ingress_files = ingress_site.certificates
    listener_files = () if ingress_site.is_excluded else shared.certificates
    files = (*ingress_files, *listener_files)[:CANDIDATES_MAX]
    return replace(
        shared,
        certificates=files,
        named_certificates=ingress_site.named_certificates if ingress_files else len(files),
        is_excluded=ingress_site.is_excluded,
    )
