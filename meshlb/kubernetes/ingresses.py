"""Turns all Ingress objects of a class into sites and pools, one change at a time.

Owns which objects are served, their order, and which object gets a host name. Objects affect each
other only through a host or a pool, so a change is followed from the object to its hosts, and from
there to their aliases and pools; all other results stay the very same objects. All nodes get the
same result: the oldest object comes first, as with ingress-nginx. Must not know how settings are
applied.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import field, replace
from pathlib import Path
from typing import Final, Generic, TypeVar

import structlog

from meshlb.config.schema import (
    PoolSettings,
    RouteSettings,
)
from meshlb.config.schema.sites import Site, Sites, patched
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.certificates import CertificateChecks, IngressCertificates, candidates
from meshlb.kubernetes.gateway.objects import GatewayFindings
from meshlb.kubernetes.hosts import (
    HostIngress,
    HostRoutes,
    HostTranslator,
    add_pool,
    parts_of,
    unmet_wishes,
)
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.pods import fault_of_port
from meshlb.kubernetes.served import IngressRoutes, ServingListeners
from meshlb.kubernetes.translation.annotations import FINDINGS_MAX
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.drafts import services_in
from meshlb.model import PoolName
from meshlb.records import dataclass

K = TypeVar("K", bound=Hashable)
V = TypeVar("V", bound=Hashable)
T = TypeVar("T")

NAMESPACE_PATHS_MAX: Final = 20_000
"""The most paths in the objects of one namespace, which take up to 500 MB with a Service each. The
newest objects beyond that are left out."""

Age = tuple[str, Name]
"""When an object was created, and its name; the oldest object has the lowest value."""

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class ClusterObjects:
    """The objects that routes depend on.

    Attributes:
        ingresses: those of the node's class.
    """

    ingresses: dict[Name, Object] = field(default_factory=dict)
    services: dict[Name, Object] = field(default_factory=dict)
    secrets: dict[Name, Object] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ChangedObjects:
    """The names of the `ClusterObjects` that have changed, appeared or gone."""

    ingresses: set[Name] = field(default_factory=set)
    services: set[Name] = field(default_factory=set)
    secrets: set[Name] = field(default_factory=set)


@dataclass(slots=True)
class IngressFindings:
    """What became of the objects.

    Attributes:
        objects: the objects of the node's class.
        rejected: why objects are not served.
        notes: the parts of objects that have no effect.
        gateway: what became of the objects of the Gateway API.
    """

    objects: Mapping[Name, Object] = field(default_factory=dict)
    rejected: dict[Name, str] = field(default_factory=dict)
    notes: dict[Name, list[str]] = field(default_factory=dict)
    gateway: GatewayFindings = field(default_factory=GatewayFindings)


class _Index(Generic[K, V]):
    """A relation between keys and values that can be read from both sides."""

    def __init__(self) -> None:
        self.values: dict[K, Collection[V]] = {}
        self.keys: dict[V, set[K]] = {}

    def relate(self, key: K, values: Collection[V]) -> set[V]:
        """Give `key` these values in place of its earlier ones, and return both."""
        before = self.values.pop(key, ())
        for value in before:
            self.keys[value].discard(key)
            if not self.keys[value]:
                del self.keys[value]
        if values:
            self.values[key] = values
        for value in values:
            self.keys.setdefault(value, set()).add(key)
        return {*before, *values}

    def keys_of(self, values: Iterable[V]) -> Iterator[K]:
        """Yield the keys that have one of `values`."""
        return (key for value in values for key in self.keys.get(value, ()))


class _Reading(dict[Name, Object]):
    """Stands for some objects, and records which of them are asked for."""

    def __init__(self, objects: Mapping[Name, Object]) -> None:
        self._objects, self.asked = objects, set[Name]()

    def get(self, name: Name) -> Object | None:  # type: ignore[override]  # no default is needed
        self.asked.add(name)
        return self._objects.get(name)


@dataclass(frozen=True, slots=True)
class _Ingress:
    """An object that is served, with its part for each host."""

    age: Age
    parts: Mapping[str, HostIngress]
    certificates: IngressCertificates
    missing: Sequence[str]
    """The notes about its Services and ports that do not exist."""


@dataclass(frozen=True, slots=True)
class _Host:
    """The translation of a host, with all that it was made from."""

    age: Age
    parts: Sequence[HostIngress]
    made: HostRoutes
    sites: Mapping[str, Site]
    """Its own site, and one for each alias; none if it has no routes."""


class IngressTranslator:
    """Translates the objects that have changed. Its methods block.

    Attributes:
        objects: all objects; whoever changes them says so in `changed`.
        checks: the certificates of the objects that are served.
    """

    def __init__(
        self, hosts: HostTranslator, *, shares_hosts: bool = True, default: Name | None = None
    ) -> None:
        """Begin without objects; `default` is the Secret with the default certificate."""
        self._translator, self._shares_hosts, self._default = hosts, shares_hosts, default
        self.objects, self.changed = ClusterObjects(), ChangedObjects()
        self.routes, self.findings = (
            IngressRoutes(ServingListeners(hosts.config)),
            IngressFindings(),
        )
        self.checks = CertificateChecks()
        self._ingresses: dict[Name, _Ingress] = {}
        self._hosts: dict[str, _Host] = {}
        self._secrets, self._services = _Index[Name, Name](), _Index[Name, Name]()
        self._hosts_of, self._aliases = _Index[Name, str](), _Index[str, str]()
        self._pools_of = _Index[str, PoolName]()
        self._paths: dict[str, Counter[Name]] = {}
        """The number of paths in each object, by its namespace."""
        self._left_out: dict[str, set[Name]] = {}
        self._due: dict[str, dict[str, None]] = {}
        """The hosts that have to be translated, by the namespace that has caused that."""
        self._stale_sites, self._stale_pools = set[str](), set[PoolName]()
        self._host_faults: dict[str, tuple[Mapping[Name, str], Mapping[Name, list[str]]]] = {}
        self._object_notes: dict[Name, list[str]] = {}
        """The notes about the Services and certificates that each object names."""
        self._pool_notes: dict[PoolName, dict[Name, str]] = {}
        """The notes for objects that share a pool, and do not get the settings they ask for."""
        self._default_file: Path | None = None
        self._default_fault = ""
        self._has_leftovers = True
        if default is not None:
            self.changed.secrets.add(default)

    @property
    def is_behind(self) -> bool:
        """Whether the last `translate` has left hosts for the next one."""
        return bool(self._due)

    @property
    def secrets(self) -> frozenset[Name]:
        """The Secrets that the objects name."""
        return frozenset(self._secrets.keys).union(filter(None, [self._default]))

    @property
    def default_fault(self) -> str:
        """Why the default certificate cannot be used; empty if it can, or if there is none."""
        return self._default_fault or self.checks.faults.get(self._default_file or Path(), "")

    def use_config(self, config: ControllerConfig) -> None:
        """Have all hosts translated again, if the controller's ConfigMap has changed."""
        if config != self._translator.config:
            self._translator = replace(self._translator, config=config)
            self.routes = replace(self.routes, listeners=ServingListeners(config))
            for host, known in self._hosts.items():
                self._hosts[host] = replace(known, parts=())
                self._make_due(host, "")

    def translate(self, routes_max: float = float("inf")) -> None:
        """Bring `routes` and `findings` up to date, or about `routes_max` routes nearer to that.

        Namespaces take turns, so that a change does not wait for thousands in another one.

        Raises:
            OSError: the file for a Secret cannot be written; the next call tries again.
        """
        self._read_changed()
        while self._due and routes_max > 0:
            namespace, hosts = next(iter(self._due.items()))
            host, _ = hosts.popitem()
            try:
                routes_max -= self._translate_host(host)
            except OSError:
                hosts[host] = None
                raise
            del self._due[namespace]
            if hosts:
                self._due[namespace] = hosts
        self._publish_routes()
        self.checks.check_trust(self.routes.sites)
        self._publish_findings()

    def check_certificates(self, count: int) -> None:
        """Check up to `count` certificates, and add the notes on them to `findings`."""
        if faulty := self.checks.check(count):
            for name in self._secrets.keys_of(faulty):
                self._note_object(name)
            self._publish_findings()

    def remove_leftovers(self) -> None:
        """Remove the files of Secrets that are no longer used; `routes` must be in force."""
        if self._has_leftovers and not self._due:
            used = {path for each in self._ingresses.values() for path in each.certificates.files}
            used.update(*(site.guard_files for site in self.routes.sites.special.values()))
            used.update(filter(None, [self._default_file]))
            self._translator.files.keep_only(used)
            self.checks.keep_only(used)
            self._has_leftovers = False

    # From objects to their hosts

    def _read_changed(self) -> None:
        changed = self.changed
        if self._default in changed.secrets:
            self._read_default(self._default)
        changed.ingresses.update(self._secrets.keys_of(changed.secrets))
        changed.ingresses.update(self._services.keys_of(changed.services))
        changed.secrets.clear()
        changed.services.clear()
        for name in changed.ingresses:
            self._count_paths(name)
        for namespace in {name.namespace for name in changed.ingresses}:
            changed.ingresses.update(self._limit(namespace))
        for name in list(changed.ingresses):
            self._read_ingress(name)
            changed.ingresses.remove(name)

    def _read_default(self, name: Name) -> None:
        self._has_leftovers = True
        try:
            file = self._translator.files.certificate(name, self.objects.secrets.get(name))
        except ValueError as error:
            self._default_file, self._default_fault = None, str(error)
        else:
            self._default_file, self._default_fault = file, ""
            self.checks.add(file, name)

    def _count_paths(self, name: Name) -> None:
        counts = self._paths.setdefault(name.namespace, Counter())
        if (kept := self.objects.ingresses.get(name)) is None:
            del counts[name]
        else:
            rules = kept["spec"].get("rules", ())
            counts[name] = sum(len(r.get("http", {}).get("paths", ())) or 1 for r in rules) or 1

    def _limit(self, namespace: str) -> set[Name]:
        """Leave out the objects beyond the limit; return those for which that has changed."""
        counts, beyond, room = self._paths[namespace], set(), NAMESPACE_PATHS_MAX
        if counts.total() > room:
            for name in sorted(counts, key=self._age):
                if counts[name] > room:
                    beyond.add(name)
                else:
                    room -= counts[name]
        elif not counts:
            del self._paths[namespace]
        before = self._left_out.pop(namespace, set())
        if beyond:
            self._left_out[namespace] = beyond
        return before ^ beyond

    def _age(self, name: Name) -> Age:
        return self.objects.ingresses[name]["created"], name

    def _read_ingress(self, name: Name) -> None:
        """Split an object into its hosts, and make those due whose part has changed."""
        kept, old, new = self.objects.ingresses.get(name), self._ingresses.get(name), None
        services, secrets = _Reading(self.objects.services), _Reading(self.objects.secrets)
        if kept is not None and name not in self._left_out.get(name.namespace, ()):
            parts = dict(parts_of(name, kept, ClusterObjects({}, services, secrets)))
            new = self._ingresses[name] = _Ingress(
                self._age(name),
                parts,
                IngressCertificates.of(name, kept, self._translator.files, secrets.get),
                _missing(parts.values()),
            )
            for path, (secret, _) in new.certificates.files.items():
                self.checks.add(path, secret)
        else:
            self._ingresses.pop(name, None)
        self._secrets.relate(name, secrets.asked)
        self._services.relate(name, services.asked)
        self._note_object(name)
        self._has_leftovers |= old is not None
        for host in self._hosts_of.relate(name, () if new is None else new.parts.keys()):
            self._make_due(host, name.namespace)
            self._make_others_due(host, name.namespace)

    def _make_due(self, host: str, namespace: str) -> None:
        self._due.setdefault(namespace, {})[host] = None

    def _make_others_due(self, host: str, namespace: str) -> None:
        """Have the names below a wildcard looked at again, as their owner may have changed."""
        if host.startswith("*.") and not self._shares_hosts:
            for other in (*self._hosts_of.keys, *self._aliases.keys):
                if _wildcard_of(other) == host:
                    self._make_due(other, namespace)

    def _note_object(self, name: Name) -> None:
        self._object_notes.pop(name, None)
        known = self._ingresses.get(name)
        if known is not None and (
            notes := [*known.missing, *self.checks.notes(known.certificates)]
        ):
            self._object_notes[name] = notes

    # From hosts to sites and pools

    def _translate_host(self, host: str) -> int:
        """Translate a host if its objects have changed, and return the number of its routes."""
        names = sorted(self._hosts_of.keys.get(host, ()), key=lambda n: self._ingresses[n].age)
        rejected = {n: why for n in names if (why := self._why_foreign(host, n.namespace))}
        objects = [self._ingresses[name] for name in names if name not in rejected]
        old, new = self._hosts.get(host), None
        if objects:
            parts = [each.parts[host] for each in objects]
            made = old.made if old and old.parts == parts else self._routes_of(host, parts)
            new = self._hosts[host] = _Host(
                objects[0].age, parts, made, _sites(host, made, objects)
            )
            rejected |= made.rejected
        else:
            self._hosts.pop(host, None)
        self._host_faults.pop(host, None)
        if rejected or (new and new.made.notes):
            self._host_faults[host] = rejected, new.made.notes if new else {}
        self._stale_pools |= self._pools_of.relate(host, new.made.pools.keys() if new else ())
        aliases = self._aliases.relate(host, new.sites.keys() - {host} if new else ())
        self._stale_sites |= {host, *aliases}
        if not self._shares_hosts and _claim(old) != _claim(new):
            for alias in aliases & self._hosts_of.keys.keys():
                self._make_due(alias, "")
        return 1 + (len(new.made.plain) + len(new.made.secure) if new else 0)

    def _routes_of(self, host: str, parts: Sequence[HostIngress]) -> HostRoutes:
        try:
            return self._translator.translate(host, parts)
        except OSError:
            raise
        except Exception as error:  # Nobody who may write an Ingress may end all nodes with it.
            log.exception("cannot translate the Ingress objects of a host", host=host)
            closed = [RouteSettings.model_construct(host=host or None, refuse=503)]
            reason = f"meshlb has failed to translate it, which is a bug: {error!r}"
            return HostRoutes(closed, closed, rejected={each.name: reason for each in parts})

    def _why_foreign(self, host: str, namespace: str) -> str:
        """Return why objects of `namespace` may not use `host`; empty if they may."""
        if self._shares_hosts:
            return ""
        naming = self._hosts_of.keys_of({host, _wildcard_of(host)} if host else [host])
        ages = [self._ingresses[name].age for name in naming]
        ages += [self._hosts[other].age for other in self._aliases.keys_of([host])]
        _, first = min(ages)
        if first.namespace == namespace:
            return ""
        return (
            f"{host or 'a rule without a host'} belongs to the namespace {first.namespace}, which"
            " had it first; use another host, or set `kubernetes.shared_hosts`"
        )

    def _site_of(self, name: str) -> Site | None:
        """Return the site of a host, or else that of the oldest host whose alias it is."""
        if name in self._hosts:
            return self._hosts[name].sites.get(name)
        claims = [self._hosts[host] for host in sorted(self._aliases.keys_of([name]))]
        first = min(claims, key=lambda each: each.age, default=None)
        if first is None or self._why_foreign(name, first.age[1].namespace):
            return None
        return first.sites[name]

    def _pool_of(self, name: PoolName) -> PoolSettings | None:
        """Return a pool as all hosts that use it want it; see `add_pool`."""
        merged: dict[PoolName, PoolSettings] = {}
        hosts = self._pools_of.keys.get(name, ())
        for host in sorted(hosts, key=lambda host: (self._hosts[host].age, host)):
            add_pool(merged, name, self._hosts[host].made.pools[name])
        return merged.get(name)

    def _note_pool(self, name: PoolName, pool: PoolSettings) -> None:
        hosts = (self._hosts[host] for host in sorted(self._pools_of.keys[name]))
        wishes = (each for host in hosts for each in host.made.wishes[name])
        if notes := {n: note for n, wanted in wishes if (note := unmet_wishes(name, wanted, pool))}:
            self._pool_notes[name] = notes

    def _publish_routes(self) -> None:
        old = self.routes
        hosts = _updated(old.sites.hosts, {h: self._site_of(h) for h in self._stale_sites})
        pools = _updated(old.pools, {name: self._pool_of(name) for name in self._stale_pools})
        for name in self._stale_pools:
            self._pool_notes.pop(name, None)
            if name in pools:
                self._note_pool(name, pools[name])
        self._stale_sites, self._stale_pools = set(), set()
        is_same = hosts is old.sites.hosts and pools is old.pools
        if not is_same or self._default_file != old.sites.default_certificate:
            sites = Sites(hosts, frozenset(pools), self._default_file)
            self.routes = replace(old, sites=sites, pools=pools)

    def _publish_findings(self) -> None:
        found = IngressFindings(dict(self.objects.ingresses))
        merged = {name: dict.fromkeys(notes) for name, notes in self._object_notes.items()}
        for _, (rejected, noted) in sorted(self._host_faults.items()):
            found.rejected.update(rejected)
            for name, notes in noted.items():
                merged.setdefault(name, {}).update(dict.fromkeys(notes))
        for _, of_pool in sorted(self._pool_notes.items()):
            for name, note in of_pool.items():
                merged.setdefault(name, {})[note] = None
        for name in (name for names in self._left_out.values() for name in names):
            found.rejected[name] = (
                f"expected at most {NAMESPACE_PATHS_MAX:,} paths in the objects of one namespace,"
                " but it has more with this one; move some to another namespace"
            )
        # Hosts that are still due may have the faults of objects that are gone.
        found.rejected = {n: why for n, why in found.rejected.items() if n in found.objects}
        found.notes = {n: list(notes) for n, notes in merged.items() if n in found.objects}
        self.findings = found


def _missing(parts: Iterable[HostIngress]) -> list[str]:
    """Return a note for each Service or port that an object names, and that does not exist."""
    notes: dict[str, None] = {}
    for part in parts:
        for name, port in dict.fromkeys(services_in(part.spec)):
            service = part.services.get(name)
            if len(notes) == FINDINGS_MAX or (service and service["external"]):
                continue
            if fault := fault_of_port(Name(part.name.namespace, name), service, port):
                notes[f"service {name}: {fault}"] = None
    return list(notes)


def _wildcard_of(host: str) -> str:
    return f"*.{host.partition('.')[2]}"


def _claim(host: _Host | None) -> object:
    """Return what decides whether the aliases of a host keep other namespaces from these names."""
    return host and (host.age, set(host.sites))


def _updated(old: Mapping[K, T], wanted: Mapping[K, T | None]) -> Mapping[K, T]:
    """Return `old` with the `wanted` values, of which None removes one; equal ones stay."""
    changes = {key: each for key, each in wanted.items() if old.get(key) != each}
    return patched(old, changes) if changes else old


def _sites(host: str, made: HostRoutes, objects: Sequence[_Ingress]) -> dict[str, Site]:
    """Return the sites of a host and of its aliases."""
    routes: dict[str, tuple[list[RouteSettings], list[RouteSettings]]] = {}
    for side, listed in enumerate((made.plain, made.secure)):
        for route in listed:
            routes.setdefault(route.host or "", ([], []))[side].append(route)
    files, named = candidates(host, [each.certificates for each in objects]) if host else ((), 0)
    return {
        name: Site(
            tuple(plain),
            tuple(secure),
            files,
            named,
            made.passthrough if name == host else None,
            made.client_check,
        )
        for name, (plain, secure) in routes.items()
    }
