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

_KEYS: Final = [
    SHARED_KEY,
    *(p + name for p in PREFIXES for name in ("session-cookie-domain", "upstream-hash-by")),
]


class _Affinity(NamedTuple):
    age: tuple[str, Name]
    options: Options

    def applies_to(self, host: str, age: tuple[str, Name]) -> bool:
        rule = self.options["sticky"][0]
        if rule["by"] != "cookie":
            return self.age < age or "shared" in rule
        return "domain" in rule and f".{host}".endswith(f".{rule['domain'].lower()}")


class ServiceAffinities:
    """For each Service and port, the sticky settings of the oldest Ingress that passes any on."""

    def __init__(self) -> None:
        """Begin without objects."""
        self._ports_of: dict[Name, set[tuple[Name, str]]] = {}
        self._all: dict[tuple[Name, str], dict[Name, _Affinity]] = {}
        self._oldest: dict[tuple[Name, str], _Affinity] = {}
        self._touched: set[tuple[Name, str]] = set()

    def read(self, name: Name, kept: Object | None) -> None:
        """Read an object that has changed, for the next `update`; None if it was deleted."""
        asked: dict[tuple[Name, str], _Affinity] = {}
        if kept is not None and (options := _asked_by(kept)):
            ports = ((Name(name.namespace, s), p) for s, p in services_in(kept["spec"]))
            asked = dict.fromkeys(ports, _Affinity((kept["created"], name), options))
        for port in self._ports_of.pop(name, ()):
            del self._all[port][name]
            self._touched.add(port)
        for port, affinity in asked.items():
            self._ports_of.setdefault(name, set()).add(port)
            self._all.setdefault(port, {})[name] = affinity
            self._touched.add(port)

    def update(self) -> set[Name]:
        """Return the Services whose affinity the objects that were read have changed."""
        touched, self._touched = self._touched, set()
        before = {port: self._oldest.pop(port, None) for port in touched}
        for port in touched:
            if self._all[port]:
                self._oldest[port] = min(self._all[port].values())
            else:
                del self._all[port]
        return {port[0] for port in touched if self._oldest.get(port) != before[port]}

    def added_to(self, host: str, part: HostIngress, created: str) -> HostIngress:
        """Return the part of an object with the affinity that its Services have at `host`."""
        found: dict[tuple[str, str], Options] = {}
        for name, port in set(services_in(part.spec)) if self._oldest else ():
            service = Name(part.name.namespace, name)
            ports = spellings_of(part.services.get(name, {}), port)
            for each in sorted(filter(None, (self._oldest.get((service, p)) for p in ports))):
                if each.applies_to(host, (created, part.name)):
                    found.setdefault((name, port), each.options)
        return replace(part, affinity=found) if found else part


def _asked_by(kept: Object) -> Options:
    annotations = kept["annotations"]
    if len(annotations) > ANNOTATIONS_MAX or annotations.keys().isdisjoint(_KEYS):
        return {}
    asked = Annotations(annotations, {})
    try:
        pool = pool_of(asked)
    except RejectedError:
        return {}
    return affinity_in(pool) if "sticky" in pool and not asked.flag("canary") else {}
