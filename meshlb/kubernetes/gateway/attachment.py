"""Attaches a route to the listeners of Gateways, and finds the hosts at which it is served.

A route for `a.example.com` at a listener for `*.example.com` is served at `a.example.com`. The
API's `*.` covers any number of labels, which meshlb writes as `**.`.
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

_is_hostname: Final = re.compile(r"(?=.{1,253}$)(?:\*\.)?[a-z0-9-]+(?:\.[a-z0-9-]+)*").fullmatch


@dataclass(frozen=True, slots=True)
class Attachment:
    """A route with its parents.

    Attributes:
        manifest: the route's Kubernetes object, trimmed to the fields that meshlb reads.
        sites: maps a site to {has TLS: port}, such as `{"a.example": {False: 80, True: 443}}`.
        matches_count: its cost against the limit of each host; see `_cost_of_match`.
        paths_count: its cost against the path limit of its namespace.
    """

    manifest: Object
    parents: tuple[RouteParent, ...]
    sites: Mapping[str, Mapping[bool, int]]
    matches_count: int
    paths_count: int


CHARACTERS_PER_MATCH: Final = 64
"""A regular expression costs one more match per this many characters: long ones compile slowly."""

FILTER_CHARACTERS_PER_MATCH: Final = 1_024
"""Each match gets a copy of its rule's filters, and counts again per this many characters."""


def _cost_of_rule(rule: Object) -> int:
    of_filters = len(str(rule.get("filters"))) // FILTER_CHARACTERS_PER_MATCH
    return sum(_cost_of_match(each) + of_filters for each in rule.get("matches") or [{}])


def _cost_of_match(match: Object) -> int:
    """Return a match's cost against the limits: 1, plus the cost of its regular expressions."""
    compiled = [each for key in ("headers", "queryParams") for each in match.get(key) or ()]
    for place in (match.get("path"), match.get("method")):
        if isinstance(place, dict) and (
            place.get("type") == "RegularExpression"
            or "*" in str(place.get("value"))
            or (place.get("method") and not place.get("service"))
        ):
            compiled.append(place)
    keys = "value", "service", "method"
    texts = (str(each.get(key)) for each in compiled if isinstance(each, dict) for key in keys)
    return 1 + len(compiled) + sum(len(text) // CHARACTERS_PER_MATCH for text in texts)


class Scope(NamedTuple):
    """The listeners of a Gateway that share a set of sites, keyed by (has TLS, host)."""

    gateway: Name
    listeners: dict[tuple[bool, str], GatewayListener]

    def add(self, listener: GatewayListener) -> None:
        """Give a listener its host, unless an earlier listener has it."""
        self.listeners.setdefault((listener.has_tls, host_of(listener.hostname)), listener)

    def reserve_host(self, listener: GatewayListener) -> None:
        """Add a listener that serves nothing, if a wildcard would open its host to others.

        That is the case if the wildcard's listener may allow namespaces which this one excludes.
        """
        wider = self.listener_of(host_of(listener.hostname), has_tls=listener.has_tls)
        if wider and listener.namespaces not in (wider.namespaces, {"from": "All"}):
            self.add(listener)

    def listener_of(self, host: str, *, has_tls: bool) -> GatewayListener | None:
        """Return the most specific listener for a host; no other one gets its requests."""
        found = (self.listeners.get((has_tls, each)) for each in (host, *wider_hosts(host)))
        return next(filter(None, found), None)

    @property
    def is_restricted(self) -> bool:
        """Whether any listener may exclude a namespace."""
        return any(each.namespaces.get("from") != "All" for each in self.listeners.values())


def scopes_of(gateways: Mapping[Name, Gateway]) -> dict[str, Scope]:
    """Return the listeners that own a host, grouped by `GatewayListener.scope`."""
    scopes: dict[str, Scope] = {}
    for name, gateway in gateways.items():
        scope_at_port: dict[int, Scope] = {}
        for listener in gateway.listeners:
            if listener.scope is not None:
                scope = scopes.setdefault(listener.scope, Scope(name, {}))
                scope.add(listener)
                scope_at_port[listener.port] = scope
        for listener in gateway.listeners:
            lacks_certificate = listener.scope is None and "Accepted" not in listener.faults
            if lacks_certificate and listener.port in scope_at_port:
                scope_at_port[listener.port].reserve_host(listener)
    return scopes


def host_of(hostname: str) -> str:
    """Convert a `hostname` of the API: `*.example.com` to `**.example.com`, and "" to `**`."""
    return f"*{hostname}" if hostname.startswith("*.") else hostname or ANY_HOST


def hostname_of(host: str) -> str:
    """Undo `host_of`. Sites of Ingress objects use this spelling too."""
    return "" if host == ANY_HOST else host.removeprefix("*") if host.startswith("**.") else host


def wider_hosts(host: str) -> Iterator[str]:
    """Yield the wildcards that cover `host`, the most specific one first."""
    rest = host.removeprefix("**.")
    while rest := rest.partition(".")[2]:
        yield f"**.{rest}"
    if host != ANY_HOST:
        yield ANY_HOST


def covers(wide: str, host: str) -> bool:
    """Return whether the pattern `wide` matches every name that `host` matches."""
    return wide == host or (wide.startswith("**") and host.endswith(wide[2:]))


def attach(
    route: ObjectId,
    manifest: Object,
    lookup: Lookup,
    gateways: Mapping[Name, Gateway],
    scopes: Mapping[str, Scope],
) -> Attachment:
    """Return where a route is served; parents other than `gateways` are left out."""
    hostnames = manifest["spec"].get("hostnames")
    hosts = [host_of(each) for each in hostnames if _is_hostname(each)] if hostnames else [ANY_HOST]
    parents: list[RouteParent] = []
    sites: dict[str, dict[bool, int]] = {}
    for reference in manifest["spec"].get("parentRefs") or ():
        if (reference.get("group", GROUP), reference.get("kind", "Gateway")) != (GROUP, "Gateway"):
            continue
        name = Name(reference.get("namespace") or route.name.namespace, reference.get("name", ""))
        lookup.asked.add(ObjectId("Gateway", name))
        if name not in gateways:
            continue
        chosen = [each for each in gateways[name].listeners if _is_named(each, reference)]
        allowing = [each for each in chosen if _allows(each, name, route, lookup)]
        matching = [each for each in allowing if any(shared_hosts(each, hosts))]
        refused = None if matching else _refusal(route, name, chosen, allowing)
        parents.append(RouteParent(reference, name, tuple(e.name for e in matching), refused))
        for each in matching:
            for key in _sites_at(each, hosts, scopes):
                sites.setdefault(key, {})[each.has_tls] = each.port
    rules = (manifest["spec"].get("rules") or [{}]) if parents else ()
    matches = sum(map(_cost_of_rule, rules))
    # A backend costs about as much memory as a path.
    paths = max(matches, sum(len(rule.get("backendRefs") or ()) for rule in rules))
    return Attachment(manifest, tuple(parents), sites, matches, paths * (len(sites) or 1))


def _is_named(listener: GatewayListener, reference: Object) -> bool:
    has_name = reference.get("sectionName") in (None, listener.name)
    return has_name and reference.get("port") in (None, listener.port)


def _allows(listener: GatewayListener, gateway: Name, route: ObjectId, lookup: Lookup) -> bool:
    return route.kind in listener.kinds and admits(listener, gateway, route.name.namespace, lookup)


def admits(listener: GatewayListener, gateway: Name, namespace: str, lookup: Lookup) -> bool:
    """Return whether the `allowedRoutes` of a listener include a namespace."""
    source = listener.namespaces.get("from", "Same")
    selector = listener.namespaces.get("selector")
    if source == "Selector" and selector is not None:
        found = lookup.get("Namespace", Name("", namespace))
        return found is not None and _selects(selector, found["labels"])
    return source == "All" or (source == "Same" and namespace == gateway.namespace)


def _selects(selector: Object, labels: Mapping[str, str]) -> bool:
    """Return whether a label selector matches; an invalid one matches nothing."""
    for each in selector.get("matchExpressions") or ():
        value = labels.get(each.get("key"))
        values = each.get("values")
        if values:
            results = {"In": value in values, "NotIn": value not in values}
        else:
            results = {"Exists": value is not None, "DoesNotExist": value is None}
        if not results.get(each.get("operator")):
            return False
    return all(labels.get(key) == text for key, text in (selector.get("matchLabels") or {}).items())


def shared_hosts(listener: GatewayListener, hosts: Iterable[str]) -> Iterator[str]:
    """Yield the hosts that both a listener and a route with `hosts` match."""
    own = host_of(listener.hostname)
    for host in hosts:
        if covers(own, host):
            yield host
        elif covers(host, own):
            yield own


def _sites_at(
    listener: GatewayListener, hosts: Iterable[str], scopes: Mapping[str, Scope]
) -> Iterator[str]:
    if listener.scope is not None:
        for host in shared_hosts(listener, hosts):
            if scopes[listener.scope].listener_of(host, has_tls=listener.has_tls) is listener:
                yield site_key(listener.scope, host)


def _refusal(
    route: ObjectId,
    gateway: Name,
    chosen: Sequence[GatewayListener],
    allowing: Sequence[GatewayListener],
) -> Fault:
    if not chosen:
        advice = "has no listener with this `sectionName` and `port`; correct or remove them"
        return Fault("NoMatchingParent", f"the Gateway {gateway} {advice}")
    if not allowing:
        return Fault(
            "NotAllowedByListeners",
            f"the Gateway {gateway} allows no {route.kind} of the namespace"
            f" {route.name.namespace} here; ask its owner to change `allowedRoutes`",
        )
    expected = ", ".join(dict.fromkeys(each.hostname or "any valid name" for each in allowing))
    return Fault("NoMatchingListenerHostname", f"expected one of these in `hostnames`: {expected}")
