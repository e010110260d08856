"""Decides which Ingress objects and Gateway API routes may use a host.

No object may take a host from another namespace, or bypass an access rule. `ingresses` explains the
terms; "route" alone means an HTTPRoute or a GRPCRoute.

An Ingress is rejected if an older route of another namespace has its host, even one that added the
host later. If that Ingress has an access rule, such as a login or an address list, the routes of
its namespace are refused there too. A route is refused if the controller's ConfigMap has an access
rule for all hosts, or if an Ingress of its host has `auth-tls-secret`, `server-snippet` or
`ssl-passthrough`. A route is refused if it would take its host from the wildcard or alias of an
Ingress that restricts access. An Ingress of another namespace has this effect only if it is older
than the route. To exempt a host from a wildcard, give it a listener with that `hostname`.

A listener's `allowedRoutes` also protect its routes from Ingress objects, whatever their age. An
Ingress of an excluded namespace is rejected at a host that has a route there, and its aliases for
such hosts are ignored. If the listener has a `hostname`, routes for wildcards protect all names
below them. Other names stay open to such an Ingress, but it needs its own certificate there. A
client that reuses a connection for another name can still reach it, so give a listener for a
wildcard a route for that wildcard. A listener that lacks its certificate does not leave its host to
a wider listener that allows other namespaces.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from meshlb.config.schema.sites import Site, site_key, split_key
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.certificates import IngressCertificates
from meshlb.kubernetes.challenges import is_solver
from meshlb.kubernetes.gateway import sites as gateway_sites
from meshlb.kubernetes.gateway.attachment import ANY_HOST, covering_wildcards, host_of, hostname_of
from meshlb.kubernetes.gateway.index import GatewayIndex
from meshlb.kubernetes.gateway.objects import Fault, ObjectId
from meshlb.kubernetes.gateway.routes import GatewayRoute
from meshlb.kubernetes.hosts import (
    HostIngress,
    HostRoutes,
)
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.relations import Relation
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.records import dataclass

Age = tuple[str, Name]
"""An object's (creation timestamp, name); the oldest object has the lowest value."""


@dataclass(frozen=True, slots=True)
class ServedIngress:
    """An Ingress that is served; `parts` has its rules, Services and Secrets for each host."""

    age: Age
    obj: Object
    parts: Mapping[str, HostIngress]
    certificates: IngressCertificates
    missing_service_notes: Sequence[str]
    """Warnings about the Services and ports that the Ingress names, but that do not exist."""


@dataclass(frozen=True, slots=True)
class TranslatedHost:
    """The translation of a host's Ingresses, with the inputs from which it was made."""

    age: Age
    """The age of the host's first Ingress: the oldest one, but ACME solvers come last."""
    parts: Sequence[HostIngress]
    translation: HostRoutes
    sites: Mapping[str, Site]
    """The host's own site, and one for each alias, by name; empty if it has no routes."""
    has_only_solvers: bool
    """Whether all of its Ingresses only answer ACME challenges."""
    access_rule_ages: Sequence[Age]
    """The ages of its Ingresses with access rules; empty unless it is a wildcard or has aliases."""
    is_outdated: bool = False
    """Whether the ConfigMap or the pools of the configuration file have changed since."""


@dataclass(frozen=True, slots=True)
class HostAccess:
    """Applies the rules to the tables of an `IngressTranslator`, which it only reads.

    Attributes:
        ingress_hosts: relates each Ingress to its hosts.
        host_aliases: relates each host to its `server-alias` names.
        config: returns the controller's ConfigMap.
        shares_hosts: whether several namespaces may use one host.
    """

    ingresses: Mapping[Name, ServedIngress]
    hosts: Mapping[str, TranslatedHost]
    ingress_hosts: Relation[Name, str]
    host_aliases: Relation[str, str]
    gateway: GatewayIndex
    config: Callable[[], ControllerConfig]
    shares_hosts: bool

    def owning_namespace(self, key: str) -> str:
        """Return the only namespace that may use a site; empty if any may."""
        if self.shares_hosts:
            return ""
        # The oldest object wins, among the hosts with this alias and the competing sites.
        ages = [
            self.hosts[aliasing_host].age
            for aliasing_host in self.host_aliases.keys_of([hostname_of(key)])
        ]
        for competitor in _competing_sites(key):
            names = [
                name
                for name in self.ingress_hosts.keys_by_value.get(competitor, ())
                if not self.is_solver(competitor, name)
            ]
            ages += (
                self.ingresses[name].age
                for name in names
                if not self.why_reserved(competitor, name)
            )
            # An age is (timestamp, name). The oldest route is enough, unless it is barred here.
            oldest_route_age = self.gateway.oldest_at(competitor)
            if oldest_route_age and self.why_reserved(key, oldest_route_age[1]):
                ages += map(self.gateway.age, self.gateway.non_solver_routes_at(competitor))
            elif oldest_route_age:
                ages.append(oldest_route_age)

        # Prefer the objects that `allowedRoutes` do not bar from this site.
        allowed = [age for age in ages if not self.why_reserved(key, age[1])]
        return min(allowed or ages)[1].namespace if ages else ""

    def why_reserved(self, key: str, name: Name) -> str:
        """Return why a listener's `allowedRoutes` bar an object from a site; "" if they do not."""
        if not split_key(key)[0] and gateway_sites.bypassed_access_rule((), self.config()):
            return ""  # The ConfigMap makes this scope refuse routes, so none needs protection.
        return self.gateway.why_reserved(key, name.namespace)

    def rejected_at(self, host: str, names: Sequence[Name], owner: str) -> dict[Name, str]:
        """Return the Ingresses that may not use `host`, each with the reason.

        Args:
            names: the Ingresses that ask for the host, the oldest first.
            owner: the only namespace that may use the host; empty if any may.
        """
        reserved = {name: reason for name in names if (reason := self.why_reserved(host, name))}
        others = [name for name in names if name not in reserved]
        return reserved | self._conflicts_at(host, others, owner)

    def _conflicts_at(self, host: str, names: Sequence[Name], owner: str) -> dict[Name, str]:
        """Return those of `names` that lose `host` to another namespace; see `rejected_at`."""
        # An ACME solver is exempt if the host has no owner, or if it is in the Gateway's namespace.
        exempt_if_solver = (
            name for name in names if not owner or self._is_in_gateway_namespace(host, name)
        )
        solvers = {name for name in exempt_if_solver if self.is_solver(host, name)}
        names = [name for name in names if name not in solvers]
        if owner or not names:
            return {
                name: reason for name in names if (reason := _why_owned_by_other(host, name, owner))
            }
        if gateway_sites.bypassed_access_rule((), self.config()):
            return {}  # The ConfigMap makes this scope refuse routes, so none can conflict.

        # Hosts are shared. An Ingress outside the namespace of the host's oldest object is still
        # rejected if another namespace has an older route here.
        routes = self.gateway.routes_at(host_of(host))
        route_ages = {
            route: self.gateway.age(route) for route in routes if not routes[route].is_acme_solver
        }
        _, oldest = min((self.ingresses[names[0]].age, *route_ages.values()))
        rejected = {}
        for name in (ingress for ingress in names if ingress.namespace != oldest.namespace):
            foreign_route = next(
                (route for route in route_ages if route.name.namespace != name.namespace), None
            )
            if foreign_route and route_ages[foreign_route] < self.ingresses[name].age:
                rejected[name] = (
                    f"it would come before the older {foreign_route}; use an HTTPRoute, or another"
                    " host"
                )
        return rejected

    def refusals_at(
        self, key: str, routes: Mapping[ObjectId, GatewayRoute], owner: str, why_refused: str
    ) -> dict[ObjectId, Fault]:
        """Return the routes that are refused at a site, each with its fault.

        Args:
            owner: the only namespace that may use the site; empty if any may.
            why_refused: if not empty, the reason for refusing all routes but ACME solvers.
        """
        # A route must not open a host that a rejected Ingress of its namespace meant to protect.
        reason_by_namespace = gateway_sites.unserved_access_rules(
            self._barred_ingresses(hostname_of(key)) if routes else ()
        )
        refusals = {}
        for route_id, route in routes.items():
            reason = _why_owned_by_other(split_key(key)[1], route_id.name, owner)
            if not route.is_acme_solver:
                reason = (
                    why_refused or reason or reason_by_namespace.get(route_id.name.namespace, "")
                )
                reason = reason or self._why_bypasses_access_rule(key, route_id)
            # An ACME solver may use any host if it is in the Gateway's namespace, which has the
            # Gateway's certificates.
            if reason and not (
                route.is_acme_solver and self._is_in_gateway_namespace(key, route_id.name)
            ):
                refusals[route_id] = Fault("HostnameConflict", reason)
        accepted = {
            route_id: route for route_id, route in routes.items() if route_id not in refusals
        }
        return refusals | gateway_sites.conflicting_routes(key, accepted)

    def _why_bypasses_access_rule(self, key: str, route: ObjectId) -> str:
        """Return why a route may not take its host from an alias or a wildcard; empty if it may.

        It may not if the Ingress with that alias or wildcard has an access rule, which the route
        would bypass. An Ingress of another namespace must be older than the route, or a new access
        rule could steal a live host.
        """
        if (
            split_key(key)[0]
            or not (host := hostname_of(key))
            or self.host_unless_only_solvers(host)
        ):
            # No alias or wildcard applies in another scope, to "any host", or to a host that has
            # its own Ingress.
            return ""

        wildcard = f"*.{host.partition('.')[2]}"
        hosts_with_alias = sorted(self.host_aliases.keys_of([host]))
        # A Gateway listener for exactly this host exempts it from wildcards.
        has_listener = any((tls, key) in self.gateway.scopes[""].listeners for tls in (False, True))
        wildcard_hosts = (
            () if has_listener else (wildcard, *sorted(self.host_aliases.keys_of([wildcard])))
        )
        for covering_host in (*hosts_with_alias, *wildcard_hosts):
            for age in (
                self.hosts[covering_host].access_rule_ages if covering_host in self.hosts else ()
            ):
                ingress_name = age[1]
                is_older = age < self.gateway.age(route)
                is_same_namespace = ingress_name.namespace == route.name.namespace
                if is_same_namespace or (is_older and not self.why_reserved(host, ingress_name)):
                    return (
                        f"it would bypass the access rule of the Ingress {ingress_name}, which"
                        f" covers {host} by a wildcard or an alias; use another host or Gateway"
                    )
        return ""

    def ingress_site_of(self, name: str) -> Site | None:
        """Return the Ingress site of the host `name`, or of the oldest host with that alias."""
        if own_host := self.host_unless_only_solvers(name):
            return self._with_exclusion(name, own_host)
        hosts_with_alias = [self.hosts[host] for host in sorted(self.host_aliases.keys_of([name]))]
        allowed_hosts = [
            host
            for host in hosts_with_alias
            if not any(self.why_reserved(name, part.name) for part in host.parts)
        ]
        oldest = min(allowed_hosts, key=lambda host: host.age, default=None)
        if oldest is None or _why_owned_by_other(name, oldest.age[1], self.owning_namespace(name)):
            return None
        return self._with_exclusion(name, oldest)

    def _with_exclusion(self, name: str, host: TranslatedHost) -> Site | None:
        """Return the site that `host` has for `name`, its own name or an alias.

        The site is marked `is_excluded` if the `allowedRoutes` of the Gateway's HTTPS listener
        exclude one of its namespaces. It then does not get that listener's certificates.
        """
        site = host.sites.get(name)
        namespaces = {part.name.namespace for part in host.parts}
        if site and any(
            self.gateway.listener_excluding(name, namespace, has_tls=True)
            for namespace in namespaces
        ):
            return replace(site, is_excluded=True)
        return site

    def _is_in_gateway_namespace(self, key: str, name: Name) -> bool:
        """Return whether an object is in the same namespace as the Gateway of the site `key`."""
        scope = self.gateway.scopes.get(split_key(key)[0])
        return scope is not None and scope.gateway.namespace == name.namespace

    def is_solver(self, host: str, name: Name) -> bool:
        """Return whether the Ingress `name` only answers ACME challenges at `host`."""
        return is_solver(host, self.ingresses[name].parts[host])

    def host_unless_only_solvers(self, host: str) -> TranslatedHost | None:
        """Return the translation of a host; None if it has no Ingress other than ACME solvers."""
        translated = self.hosts.get(host)
        return None if translated is None or translated.has_only_solvers else translated

    def _barred_ingresses(self, host: str) -> list[HostIngress]:
        """Return the Ingresses that name `host`, but may not use it; ACME solvers are left out.

        Unlike those of other rejected Ingresses, their paths do not even answer 503.
        """
        served = {part.name for part in self.hosts[host].parts} if host in self.hosts else ()
        names = sorted(self.ingress_hosts.keys_by_value.get(host, ()))
        parts = (self.ingresses[name].parts[host] for name in names if name not in served)
        return [part for part in parts if not is_solver(host, part)]


def _competing_sites(key: str) -> set[str]:
    """Return the sites, such as covering wildcards, whose oldest object decides who owns `key`."""
    scope, host = split_key(key)
    if host in ("", ANY_HOST):
        hosts = {"", ANY_HOST}
    else:
        hosts = {host, f"*.{host.partition('.')[2]}", *covering_wildcards(host)} - {ANY_HOST}
    return {site_key(scope, competitor) for competitor in hosts}


def _why_owned_by_other(host: str, name: Name, owner: str) -> str:
    """Return why an object may not use a host that the namespace `owner` owns; "" if it may."""
    if owner in ("", name.namespace):
        return ""
    host_text = hostname_of(host) or "a rule without a host"
    return (
        f"{host_text} belongs to the namespace {owner}, which had it first; use another host, or"
        " set `kubernetes.shared_hosts`"
    )
