"""Finds the sticky-session settings that Ingresses of other hosts inherit through a Service.

As in ingress-nginx, an affinity cookie for the domain `example.com` is honoured at all hosts of
that domain, and `upstream-hash-by` by all newer Ingresses with the same Service and port.
`meshlb.io/shared-key` applies to Ingresses of any age. `translation/shared_affinity.py` applies the
result.
"""

from dataclasses import replace
from typing import Final, NamedTuple

from meshlb.kubernetes.api import Object
from meshlb.kubernetes.hosts import relevant_annotations
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.annotations import PREFIXES, SHARED_KEY, Annotations
from meshlb.kubernetes.translation.drafts import port_spellings, services_in
from meshlb.kubernetes.translation.objects import HostIngress, Options, RejectedError
from meshlb.kubernetes.translation.pools import pool_options_of
from meshlb.kubernetes.translation.shared_affinity import inheritable_affinity

_SHARING_ANNOTATIONS: Final = [
    SHARED_KEY,
    *(
        prefix + name
        for prefix in PREFIXES
        for name in ("session-cookie-domain", "upstream-hash-by")
    ),
]
_ServicePort = tuple[Name, str]
_Creation = tuple[str, Name]  # The timestamp of an Ingress, and its name to break ties.


class _Affinity(NamedTuple):
    """The sticky-session pool options of one Ingress. Tuples sort by age, the oldest first."""

    created: _Creation
    options: Options

    @property
    def reach(self) -> tuple[bool, str | None]:
        """A value that is equal for affinities of which the oldest applies wherever any does."""
        rule = self.options["sticky"][0]
        if rule["by"] != "cookie":
            return "shared" in rule, None
        return False, rule.get("domain", "").lower()

    def applies_to(self, host: str, created: _Creation) -> bool:
        """Return whether an Ingress for `host`, created at `created`, inherits these options."""
        rule = self.options["sticky"][0]
        if rule["by"] != "cookie":
            # This is `upstream-hash-by`, or with "shared" `meshlb.io/shared-key`.
            return self.created < created or "shared" in rule
        return "domain" in rule and f".{host}".endswith(f".{rule['domain'].lower()}")


class ServiceAffinities:
    """For each port of a Service, the sticky settings that its Ingresses share."""

    def __init__(self) -> None:
        """Begin without objects."""
        self._ports_by_ingress: dict[Name, set[_ServicePort]] = {}
        self._candidates: dict[_ServicePort, dict[Name, _Affinity]] = {}
        """For each port, the Ingresses that share their affinity, and the settings of each."""
        self._oldest: dict[_ServicePort, list[_Affinity]] = {}
        """For each port, the oldest candidate of each `reach` at the last `update`."""
        self._dirty_ports: set[_ServicePort] = set()
        """The ports whose candidates have changed since the last `update`."""

    def read(self, name: Name, obj: Object | None) -> None:
        """Record a changed Ingress for the next `update`; `obj` is None if it was deleted."""
        new_affinities: dict[_ServicePort, _Affinity] = {}
        if obj is not None and (options := _affinity_of(obj)):
            ports = (
                (Name(name.namespace, service), service_port)
                for service, service_port in services_in(obj["spec"])
            )
            new_affinities = dict.fromkeys(ports, _Affinity((obj["created"], name), options))
        for port in self._ports_by_ingress.pop(name, ()):
            del self._candidates[port][name]
            self._dirty_ports.add(port)
        for port, affinity in new_affinities.items():
            self._ports_by_ingress.setdefault(name, set()).add(port)
            self._candidates.setdefault(port, {})[name] = affinity
            self._dirty_ports.add(port)

    def update(self) -> set[Name]:
        """Apply the recorded changes, and return the Services whose affinity has changed."""
        dirty_ports = self._dirty_ports
        self._dirty_ports = set()
        previous = {port: self._oldest.pop(port, None) for port in dirty_ports}
        for port in dirty_ports:
            if self._candidates[port]:
                newest_first = sorted(self._candidates[port].values(), reverse=True)
                self._oldest[port] = sorted({each.reach: each for each in newest_first}.values())
            else:
                del self._candidates[port]
        # `port[0]` is the name of the port's Service.
        return {port[0] for port in dirty_ports if self._oldest.get(port) != previous[port]}

    def with_inherited_affinity(self, host: str, ingress: HostIngress, created: str) -> HostIngress:
        """Return `ingress` with the affinity that it inherits at `host` through its Services."""
        inherited: dict[tuple[str, str], Options] = {}
        for name, port in set(services_in(ingress.spec)) if self._oldest else ():
            service = Name(ingress.name.namespace, name)
            # Another Ingress may name the same port by its number, its name or its `targetPort`.
            spellings = port_spellings(ingress.services.get(name, {}), port)
            for affinity in sorted(
                each for spelling in spellings for each in self._oldest.get((service, spelling), ())
            ):
                if affinity.applies_to(host, (created, ingress.name)):
                    inherited.setdefault((name, port), affinity.options)
        return replace(ingress, affinity=inherited) if inherited else ingress


def _affinity_of(obj: Object) -> Options:
    """Return the sticky pool options that an Ingress shares with others; empty if it has none."""
    raw, fault = relevant_annotations(obj, host_count=1)
    if fault or raw.keys().isdisjoint(_SHARING_ANNOTATIONS):
        return {}
    annotations = Annotations(raw, {})
    try:
        pool = pool_options_of(annotations)
    except RejectedError:
        return {}
    return inheritable_affinity(pool) if "sticky" in pool and not annotations.flag("canary") else {}
