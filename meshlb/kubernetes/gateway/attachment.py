"""Attaches a route to the listeners of Gateways, and finds the hosts at which it is served.

A route for `a.example.com` at a listener for `*.example.com` is served at `a.example.com`. The
Gateway API's `*.` covers any number of labels, which meshlb writes as `**.`. Here a `hostname` has
the API's spelling, and a `host` has meshlb's.

A site holds the routing tables of one host. Sites are grouped into scopes: listeners that share a
scope serve the same sites. The key of a site consists of its scope and its host.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from meshlb.config.schema.sites import site_key
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway.objects import (
    GROUP,
    Fault,
    Gateway,
    GatewayListener,
    Lookup,
    ObjectId,
    RouteParent,
)
from meshlb.kubernetes.kinds import Name
from meshlb.records import dataclass

ANY_HOST: Final = "**"
"""The host that matches every name; it stands for a missing `hostname`."""

_is_hostname: Final = re.compile(r"(?=.{1,253}$)(?:\*\.)?[a-z0-9-]+(?:\.[a-z0-9-]+)*").fullmatch


@dataclass(frozen=True, slots=True)
class Attachment:
    """An HTTPRoute or a GRPCRoute, with its parent Gateways and the sites at which it is served.

    Attributes:
        manifest: the route's Kubernetes object, trimmed to the fields that meshlb reads.
        sites: maps the key of each site to the ports of its listeners, keyed by whether they have
            TLS. An example is `{"a.example": {False: 80, True: 443}}`.
        matches_cost: how much it counts towards the limit on matches at each host; see
            `_cost_of_match`.
        paths_cost: how much it counts towards the limit on paths in its namespace.
    """

    manifest: Object
    parents: tuple[RouteParent, ...]
    sites: Mapping[str, Mapping[bool, int]]
    matches_cost: int
    paths_cost: int


CHARACTERS_PER_MATCH: Final = 64
"""A regular expression costs one more match per this many characters: long ones compile slowly."""

FILTER_CHARACTERS_PER_MATCH: Final = 1_024
"""Each match gets a copy of its rule's filters, and counts again per this many characters."""


def _cost_of_rule(rule: Object) -> int:
    filters_cost = len(str(rule.get("filters"))) // FILTER_CHARACTERS_PER_MATCH
    # A rule without `matches` has one implicit match, for all requests.
    return sum(_cost_of_match(match) + filters_cost for match in rule.get("matches") or [{}])


def _cost_of_match(match: Object) -> int:
    """Return a match's cost against the limits: 1, plus the cost of its regular expressions."""
    # Conditions on headers and query parameters are all translated into regular expressions.
    regex_conditions = [
        condition for key in ("headers", "queryParams") for condition in match.get(key) or ()
    ]
    # A path with a literal `*`, or a gRPC method without a service, may need an expression too.
    for condition in (match.get("path"), match.get("method")):
        if isinstance(condition, dict) and (
            condition.get("type") == "RegularExpression"
            or "*" in str(condition.get("value"))
            or (condition.get("method") and not condition.get("service"))
        ):
            regex_conditions.append(condition)

    text_keys = "value", "service", "method"
    texts = (
        str(condition.get(key))
        for condition in regex_conditions
        if isinstance(condition, dict)
        for key in text_keys
    )
    return 1 + len(regex_conditions) + sum(len(text) // CHARACTERS_PER_MATCH for text in texts)


class Scope(NamedTuple):
    """The listeners of a Gateway that serve the same set of sites.

    `listeners` is keyed by (whether the listener has TLS, its host).
    """

    gateway: Name
    listeners: dict[tuple[bool, str], GatewayListener]

    def add(self, listener: GatewayListener) -> None:
        """Register a listener for its host, unless an earlier listener has that host."""
        self.listeners.setdefault((listener.has_tls, host_of(listener.hostname)), listener)

    def reserve_host(self, listener: GatewayListener) -> None:
        """Register a listener that serves nothing, to keep its host from a wildcard listener.

        Otherwise the wildcard listener would get the requests for that host. That matters only if
        it may allow routes from namespaces which `listener` excludes.
        """
        wildcard_listener = self.listener_of(host_of(listener.hostname), has_tls=listener.has_tls)
        if wildcard_listener and listener.allowed_namespaces not in (
            wildcard_listener.allowed_namespaces,
            {"from": "All"},
        ):
            self.add(listener)

    def listener_of(self, host: str, *, has_tls: bool) -> GatewayListener | None:
        """Return the most specific listener for a host; no other one gets its requests."""
        candidates = (
            self.listeners.get((has_tls, pattern)) for pattern in (host, *covering_wildcards(host))
        )
        return next(filter(None, candidates), None)

    @property
    def restricts_namespaces(self) -> bool:
        """Whether any listener may exclude a namespace."""
        return any(
            listener.allowed_namespaces.get("from") != "All" for listener in self.listeners.values()
        )


def scopes_of(gateways: Mapping[Name, Gateway]) -> dict[str, Scope]:
    """Group the listeners of `gateways` into scopes, keyed by `GatewayListener.scope`."""
    scopes: dict[str, Scope] = {}
    for name, gateway in gateways.items():
        scope_at_port: dict[int, Scope] = {}
        for listener in gateway.listeners:
            if listener.scope is not None:
                scope = scopes.setdefault(listener.scope, Scope(name, {}))
                scope.add(listener)
                scope_at_port[listener.port] = scope

        # In a Gateway that is served, an accepted listener without a scope lacks a certificate.
        for listener in gateway.listeners:
            lacks_certificate = listener.scope is None and "Accepted" not in listener.faults
            if lacks_certificate and listener.port in scope_at_port:
                scope_at_port[listener.port].reserve_host(listener)
    return scopes


def host_of(hostname: str) -> str:
    """Convert a `hostname` of the API: `*.example.com` to `**.example.com`, and "" to `**`."""
    if hostname.startswith("*."):
        return f"*{hostname}"
    return hostname or ANY_HOST


def hostname_of(host: str) -> str:
    """Undo `host_of`. The sites of Ingress objects use the resulting spelling too."""
    if host == ANY_HOST:
        return ""
    return host.removeprefix("*") if host.startswith("**.") else host


def covering_wildcards(host: str) -> Iterator[str]:
    """Yield the wildcards that cover `host`, the most specific one first.

    For `a.example.com` these are `**.example.com`, `**.com` and `**`.
    """
    domain = host.removeprefix("**.")
    while domain := domain.partition(".")[2]:
        yield f"**.{domain}"
    if host != ANY_HOST:
        yield ANY_HOST


def covers(pattern: str, host: str) -> bool:
    """Return whether `pattern` matches every name that `host` matches."""
    return pattern == host or (pattern.startswith("**") and host.endswith(pattern[2:]))


def attach(
    route: ObjectId,
    manifest: Object,
    lookup: Lookup,
    gateways: Mapping[Name, Gateway],
    scopes: Mapping[str, Scope],
) -> Attachment:
    """Attach a route to the listeners that its `parentRefs` select and that allow it.

    Parents that are not among `gateways`, such as those of other controllers, are left out.
    `lookup` reads other objects, and records them as dependencies, so that the route is attached
    again if one changes.
    """
    hostnames = manifest["spec"].get("hostnames")
    if hostnames:
        hosts = [host_of(hostname) for hostname in hostnames if _is_hostname(hostname)]
    else:
        hosts = [ANY_HOST]
    parents: list[RouteParent] = []
    sites: dict[str, dict[bool, int]] = {}
    for reference in manifest["spec"].get("parentRefs") or ():
        if (reference.get("group", GROUP), reference.get("kind", "Gateway")) != (GROUP, "Gateway"):
            continue
        gateway = Name(
            reference.get("namespace") or route.name.namespace, reference.get("name", "")
        )
        # Record the dependency even on an unknown Gateway, as it may appear later.
        lookup.dependencies.add(ObjectId("Gateway", gateway))
        if gateway not in gateways:
            continue

        # Narrow down the listeners: by `sectionName` and `port`, by `allowedRoutes`, and by host.
        selected = [
            listener
            for listener in gateways[gateway].listeners
            if _is_selected_by(listener, reference)
        ]
        allowing = [
            listener for listener in selected if _allows_route(listener, gateway, route, lookup)
        ]
        matching = [listener for listener in allowing if any(intersect_hosts(listener, hosts))]
        refusal = None if matching else _refusal(route, gateway, selected, allowing)
        parents.append(
            RouteParent(reference, gateway, tuple(listener.name for listener in matching), refusal)
        )
        for listener in matching:
            for key in _site_keys_at(listener, hosts, scopes):
                sites.setdefault(key, {})[listener.has_tls] = listener.port

    # A route without one of our Gateways as a parent is not translated, so it costs nothing.
    rules = (manifest["spec"].get("rules") or [{}]) if parents else ()
    matches_count = sum(map(_cost_of_rule, rules))
    # A backend costs about as much memory as a path.
    paths_per_site = max(matches_count, sum(len(rule.get("backendRefs") or ()) for rule in rules))
    paths_count = paths_per_site * (len(sites) or 1)
    return Attachment(manifest, tuple(parents), sites, matches_count, paths_count)


def _is_selected_by(listener: GatewayListener, reference: Object) -> bool:
    """Return whether a listener fits the `sectionName` and `port` of a `parentRefs` entry."""
    name_matches = reference.get("sectionName") in (None, listener.name)
    return name_matches and reference.get("port") in (None, listener.port)


def _allows_route(
    listener: GatewayListener, gateway: Name, route: ObjectId, lookup: Lookup
) -> bool:
    return route.kind in listener.route_kinds and allows_namespace(
        listener, gateway, route.name.namespace, lookup
    )


def allows_namespace(
    listener: GatewayListener, gateway: Name, namespace: str, lookup: Lookup
) -> bool:
    """Return whether the `allowedRoutes` of a listener include a namespace."""
    allowed_from = listener.allowed_namespaces.get("from", "Same")
    selector = listener.allowed_namespaces.get("selector")
    if allowed_from == "Selector" and selector is not None:
        namespace_object = lookup.get("Namespace", Name("", namespace))
        return namespace_object is not None and _selector_matches(
            selector, namespace_object["labels"]
        )
    return allowed_from == "All" or (allowed_from == "Same" and namespace == gateway.namespace)


def _selector_matches(selector: Object, labels: Mapping[str, str]) -> bool:
    """Return whether a label selector matches; an invalid one matches nothing."""
    for expression in selector.get("matchExpressions") or ():
        value = labels.get(expression.get("key"))
        values = expression.get("values")
        # `In` and `NotIn` are valid only with values, and the other operators only without.
        if values:
            result_by_operator = {"In": value in values, "NotIn": value not in values}
        else:
            result_by_operator = {"Exists": value is not None, "DoesNotExist": value is None}
        if not result_by_operator.get(expression.get("operator")):
            return False
    return all(
        labels.get(key) == required_value
        for key, required_value in (selector.get("matchLabels") or {}).items()
    )


def intersect_hosts(listener: GatewayListener, hosts: Iterable[str]) -> Iterator[str]:
    """Yield the hosts that match both a listener and a route with `hosts`."""
    listener_host = host_of(listener.hostname)
    for host in hosts:
        if covers(listener_host, host):
            yield host
        elif covers(host, listener_host):
            yield listener_host


def _site_keys_at(
    listener: GatewayListener, hosts: Iterable[str], scopes: Mapping[str, Scope]
) -> Iterator[str]:
    """Yield the keys of the sites at which `listener` serves a route with `hosts`.

    A host for which the scope has a more specific listener is left out.
    """
    if listener.scope is not None:
        for host in intersect_hosts(listener, hosts):
            if scopes[listener.scope].listener_of(host, has_tls=listener.has_tls) is listener:
                yield site_key(listener.scope, host)


def _refusal(
    route: ObjectId,
    gateway: Name,
    selected: Sequence[GatewayListener],
    allowing: Sequence[GatewayListener],
) -> Fault:
    """Return why a route is attached to none of a Gateway's listeners.

    Args:
        selected: the listeners that the route's reference selects.
        allowing: those among them whose `allowedRoutes` include the route.
    """
    if not selected:
        advice = "has no listener with this `sectionName` and `port`; correct or remove them"
        return Fault("NoMatchingParent", f"the Gateway {gateway} {advice}")
    if not allowing:
        return Fault(
            "NotAllowedByListeners",
            f"the Gateway {gateway} allows no {route.kind} of the namespace"
            f" {route.name.namespace} here; ask its owner to change `allowedRoutes`",
        )
    expected = ", ".join(
        dict.fromkeys(listener.hostname or "any valid name" for listener in allowing)
    )
    return Fault("NoMatchingListenerHostname", f"expected one of these in `hostnames`: {expected}")
