"""Finds the sticky-session settings that an Ingress passes on to other hosts of its Service.

As in ingress-nginx, a cookie for the domain `example.com` is honored at all hosts of that domain,
and `upstream-hash-by` by all newer objects with the same Service and port. `meshlb.io/shared-key`
applies to objects of any age. `translation.shared_affinity` applies the result.
"""

from dataclasses import replace
from typing import Final, NamedTuple

from meshlb.kubernetes.api import Object
from meshlb.kubernetes.hosts import ANNOTATIONS_MAX
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.annotations import PREFIXES, SHARED_KEY, Annotations
from meshlb.kubernetes.translation.drafts import services_in, spellings_of
from meshlb.kubernetes.translation.objects import HostIngress, Options, RejectedError
from meshlb.kubernetes.translation.pools import pool_of
from meshlb.kubernetes.translation.shared_affinity import affinity_in

_SHARING_ANNOTATIONS: Final = [
    SHARED_KEY,
    *(p + name for p in PREFIXES for name in ("session-cookie-domain", "upstream-hash-by")),
]
_ServicePort = tuple[Name, str]
_Creation = tuple[str, Name]  # The timestamp of an Ingress, and its name to break ties.


class _Affinity(NamedTuple):
    created: _Creation
    options: Options

    def applies_to(self, host: str, created: _Creation) -> bool:
        rule = self.options["sticky"][0]
        if rule["by"] != "cookie":
            return self.created < created or "shared" in rule
        return "domain" in rule and f".{host}".endswith(f".{rule['domain'].lower()}")


class ServiceAffinities:
    """For each Service and port, the sticky settings of the oldest Ingress that passes any on."""

    def __init__(self) -> None:
        """Begin without objects."""
        self._ports_of: dict[Name, set[_ServicePort]] = {}
        self._candidates: dict[_ServicePort, dict[Name, _Affinity]] = {}
        self._oldest: dict[_ServicePort, _Affinity] = {}
        self._touched: set[_ServicePort] = set()

    def read(self, name: Name, obj: Object | None) -> None:
        """Read an object that has changed, for the next `update`; None if it was deleted."""
        new: dict[_ServicePort, _Affinity] = {}
        if obj is not None and (options := _affinity_of(obj)):
            ports = ((Name(name.namespace, s), p) for s, p in services_in(obj["spec"]))
            new = dict.fromkeys(ports, _Affinity((obj["created"], name), options))
        for port in self._ports_of.pop(name, ()):
            del self._candidates[port][name]
            self._touched.add(port)
        for port, affinity in new.items():
            self._ports_of.setdefault(name, set()).add(port)
            self._candidates.setdefault(port, {})[name] = affinity
            self._touched.add(port)

    def update(self) -> set[Name]:
        """Apply the objects that were read, and return the Services whose affinity has changed."""
        touched = self._touched
        self._touched = set()
        before = {port: self._oldest.pop(port, None) for port in touched}
        for port in touched:
            if self._candidates[port]:
                self._oldest[port] = min(self._candidates[port].values())
            else:
                del self._candidates[port]
        return {port[0] for port in touched if self._oldest.get(port) != before[port]}

    def added_to(self, host: str, ingress: HostIngress, created: str) -> HostIngress:
        """Return `ingress` with the affinity that its Services have at `host`."""
        found: dict[tuple[str, str], Options] = {}
        for name, port in set(services_in(ingress.spec)) if self._oldest else ():
            service = Name(ingress.name.namespace, name)
            ports = spellings_of(ingress.services.get(name, {}), port)
            for each in sorted(filter(None, (self._oldest.get((service, p)) for p in ports))):
                if each.applies_to(host, (created, ingress.name)):
                    found.setdefault((name, port), each.options)
        return replace(ingress, affinity=found) if found else ingress


def _affinity_of(obj: Object) -> Options:
    raw = obj["annotations"]
    if len(raw) > ANNOTATIONS_MAX or raw.keys().isdisjoint(_SHARING_ANNOTATIONS):
        return {}
    annotations = Annotations(raw, {})
    try:
        pool = pool_of(annotations)
    except RejectedError:
        return {}
    return affinity_in(pool) if "sticky" in pool and not annotations.flag("canary") else {}
