"""Turns Ingress objects and those of the Gateway API into sites and pools, one change at a time.

Editing one Ingress must not retranslate thousands. Objects affect each other only through a host or
a pool, so a change is followed from the object to its hosts, and on to their aliases and pools; all
other results keep their identity. The oldest object wins a conflict, as with ingress-nginx, so all
nodes agree. Below, a *route* is an HTTPRoute or GRPCRoute, and a *guard* is an access rule.

A *site* has the routing tables and certificates for one host. Its *key* is that host, prefixed by
its *scope*: the Gateway listeners that share a set of sites. Ingress objects are in the scope "",
which has no prefix. `host_of` spells a wildcard as routes do (`**.example.com`), and `hostname_of`
as Ingress objects do (`*.example.com`). A *part* is what one Ingress says about one host. A
*solver* is a temporary object that answers an ACME challenge; it never claims its host.

An Ingress is rejected if an older route of another namespace has its host, even one that added the
host later. If that Ingress has a guard, the routes of its namespace are refused there too. A route
is refused if the controller's ConfigMap has a guard for all hosts, or if an Ingress of its host has
`auth-tls-secret`, `server-snippet` or `ssl-passthrough`. A route is refused if it would take its
host from the wildcard or alias of an Ingress that restricts access. An Ingress of another namespace
has this effect only if it is older than the route. To exempt a host from a wildcard, give it a
listener with that `hostname`.

A listener's `allowedRoutes` also protect its routes from Ingress objects, whatever their age. An
Ingress of an excluded namespace is rejected at a host that has a route there, and its aliases for
such hosts are ignored. If the listener has a `hostname`, routes for wildcards protect all names
below them. Other names stay open to such an Ingress, but it needs its own certificate there. A
client that reuses a connection for another name can still reach it, so give a listener for a
wildcard a route for that wildcard. A listener that lacks its certificate does not leave its host to
a wider listener that allows other namespaces.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import field, replace
from functools import partial
from pathlib import Path
from typing import Final

from meshlb.config.schema import KubernetesSettings, PoolSettings, RouteSettings
from meshlb.config.schema.sites import Site, Sites, site_key, split_key
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.certificates import CertificateChecks, IngressCertificates, candidates
from meshlb.kubernetes.challenges import is_solver, with_challenges
from meshlb.kubernetes.failures import BUG_REASON, HOST_STEP, PART, FailedSteps
from meshlb.kubernetes.gateway import sites as gateway_sites
from meshlb.kubernetes.gateway.attachment import ANY_HOST, host_of, hostname_of, wider_hosts
from meshlb.kubernetes.gateway.index import GatewayIndex
from meshlb.kubernetes.gateway.objects import Fault, GatewayFindings, ObjectId
from meshlb.kubernetes.gateway.routes import GatewayRoute, may_restrict
from meshlb.kubernetes.hosts import (
    HostIngress,
    HostRoutes,
    HostTranslator,
    add_pool,
    overridden_settings,
    parts_of,
)
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.pods import fault_of_port
from meshlb.kubernetes.relations import Relation, updated
from meshlb.kubernetes.served import IngressRoutes, ServingListeners
from meshlb.kubernetes.service_affinity import ServiceAffinities
from meshlb.kubernetes.translation.annotations import FINDINGS_MAX, PREFIXES
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.drafts import services_in
from meshlb.kubernetes.turns import Turns
from meshlb.model import PoolName
from meshlb.net.containment import Contained
from meshlb.records import dataclass

NAMESPACE_PATHS_MAX: Final = 20_000
"""The most paths in the objects of one namespace, which take up to 500 MB with a Service each. The
newest objects beyond that are left out."""

_LEFT_OUT: Final = Fault(
    "LimitExceeded",
    f"expected at most {NAMESPACE_PATHS_MAX:,} paths in the objects of one namespace, but it has"
    " more with this one; move some to another namespace",
)
_INGRESS: Final = "Ingress"

Age = tuple[str, Name]
"""When an object was created, and its name; the oldest object has the lowest value."""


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


class _Reading(dict[Name, Object]):
    """A view of `objects` that records in `asked` which names are looked up."""

    def __init__(self, objects: Mapping[Name, Object]) -> None:
        self._objects = objects
        self.asked = set[Name]()

    def get(self, name: Name) -> Object | None:  # type: ignore[override]  # no default is needed
        self.asked.add(name)
        return self._objects.get(name)


@dataclass(frozen=True, slots=True)
class _Ingress:
    """An object that is served, with its part for each host."""

    age: Age
    obj: Object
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
    has_only_solvers: bool
    restricting: Sequence[Age]
    """The ages of its objects with access rules; empty unless it is a wildcard or has aliases."""
    is_outdated: bool = False
    """Whether settings for all hosts have changed since."""


@dataclass(frozen=True, slots=True)
class _GatewayHost:
    """The routes that listeners of a Gateway have for a host.

    Attributes:
        requested: for each pool, the routes that use it, with their ages and what they ask for.
    """

    tables: gateway_sites.HostTables
    requested: Mapping[PoolName, list[tuple[Age, ObjectId, PoolSettings]]]


class IngressTranslator:
    """Translates the objects that have changed. Its methods block.

    The work is queued as steps in `_due`. Each step returns its approximate cost in routes, which
    `translate` deducts from its budget. A `failed.contained` block reports and swallows a bug's
    exception, so the code after a `return` in such a block is the fallback.

    Attributes:
        objects: all objects; the caller must add the names of those it changes to `changed`.
        gateway: takes the objects of the Gateway API.
        checks: the certificates of the objects that are served.
        failed: the steps that a bug has interrupted.
    """

    def __init__(
        self,
        hosts: HostTranslator,
        *,
        shares_hosts: bool = True,
        default: Name | None = None,
        settings: KubernetesSettings | None = None,
    ) -> None:
        """Begin without objects; `default` is the Secret with the default certificate."""
        self._translator = hosts
        self._shares_hosts = shares_hosts
        self._default = default
        self.objects = ClusterObjects()
        self.changed = ChangedObjects()
        self.routes = IngressRoutes(ServingListeners(hosts.config))
        self.findings = IngressFindings()
        self.checks = CertificateChecks()
        self.failed = FailedSteps()
        self.gateway = GatewayIndex(settings)
        self._gateway_hosts: dict[str, _GatewayHost] = {}
        self._route_notes: dict[str, dict[ObjectId, list[str]]] = {}
        """The notes for the objects at a host that has both kinds."""
        self._affinities = ServiceAffinities()
        self._ingresses: dict[Name, _Ingress] = {}
        self._hosts: dict[str, _Host] = {}
        self._secrets = Relation[Name, Name]()
        self._services = Relation[Name, Name]()
        self._hosts_of = Relation[Name, str]()
        self._aliases = Relation[str, str]()
        self._pools_of = Relation[str, PoolName]()
        self._paths: dict[str, Counter[ObjectId]] = {}
        """The number of paths in each object, by its namespace."""
        self._left_out: dict[str, set[ObjectId]] = {}
        self._due = Turns(
            self._read_gateways,
            self._attach_route,
            self._limit_routes,
            self._translate_route,
            self._make_others_due,
            self._translate_host,
        )
        self._stale_sites = set[str]()
        self._stale_pools = set[PoolName]()
        self._host_faults: dict[str, tuple[Mapping[Name, str], Mapping[Name, list[str]]]] = {}
        self._object_notes: dict[Name, list[str]] = {}
        """The notes about the Services and certificates that each object names."""
        self._pool_notes: dict[PoolName, dict[ObjectId, str]] = {}
        """The notes for objects that share a pool, and do not get the settings they ask for."""
        self._default_file: Path | None = None
        self._default_fault = ""
        self._has_leftovers = True
        if default is not None:
            self.changed.secrets.add(default)

    @property
    def is_behind(self) -> bool:
        """Whether the last `translate` call has left work in the queue."""
        return bool(self._due)

    @property
    def secrets(self) -> frozenset[Name]:
        """The Secrets that the objects name."""
        return frozenset(self._secrets.keys).union(
            self.gateway.secrets, filter(None, [self._default])
        )

    @property
    def default_fault(self) -> str:
        """Why the default certificate cannot be used; empty if it can, or if there is none."""
        return self._default_fault or self.checks.faults.get(self._default_file or Path(), "")

    def use_config(self, config: ControllerConfig) -> None:
        """Have all hosts translated again, if the controller's ConfigMap has changed."""
        if config != self._translator.config:
            self._translator = replace(self._translator, config=config)
            self.routes = replace(self.routes, listeners=ServingListeners(config))
            self._make_all_due()

    def use_file_pools(self, names: frozenset[PoolName]) -> None:
        """Have all hosts translated again, if the node's file has other pools than before."""
        if names != self._translator.file_pools:
            self._translator = replace(self._translator, file_pools=names)
            self._make_all_due()

    def _make_all_due(self) -> None:
        for host, known in self._hosts.items():
            self._hosts[host] = replace(known, is_outdated=True)
        for host in (*self._hosts, *self.gateway.sites_of.keys):
            self._make_due(host, "")

    def translate(self, routes_max: float = float("inf")) -> None:
        """Update `routes` and `findings`, but stop after about `routes_max` routes.

        Namespaces take turns, so that a change does not wait for thousands in another one.

        Raises:
            OSError: the file for a Secret cannot be written; the next call tries again.
        """
        self._read_changed()
        while self._due and routes_max > 0:
            routes_max -= self._due.take()
        self._publish_routes()
        with self.failed.contained(("check", "the CAs of clients"), retry=lambda: None):
            self.checks.check_trust(self.routes.sites)
        with self.failed.contained(("publish", "the findings"), retry=lambda: None):
            self._publish_findings()

    def sites_named_by(self, objects: Mapping[ObjectId, Object]) -> set[str]:
        """Return the sites that Ingress objects and routes ask for, without translating them."""
        keys = set[str]()
        for name, obj in objects.items():
            is_ingress = name.kind == _INGRESS
            keys |= _hosts_in(obj) if is_ingress else self.gateway.sites_asked_by(name, obj)
        return keys

    def restricted_among(self, keys: set[str], objects: Mapping[ObjectId, Object]) -> set[str]:
        """Return those of the sites at which one of the objects may have an access rule."""
        restricts_all = gateway_sites.bypassed_access_rule((), self._translator.config)
        guarding = {
            name: obj
            for name, obj in objects.items()
            if restricts_all
            or (_may_restrict(name.name, obj) if name.kind == _INGRESS else may_restrict(obj))
        }
        sites = self.sites_named_by(guarding)
        return keys & sites.union(map(hostname_of, sites))

    def check_certificates(self, count: int) -> None:
        """Check up to `count` certificates, and add the notes on them to `findings`."""
        faulty: Name | None = None
        for faulty in self.checks.check(count):
            for name in self._secrets.keys_of([faulty]):
                self._note_object(name)
        if faulty:
            self._publish_findings()

    def remove_leftovers(self) -> None:
        """Remove the files of Secrets that are no longer used; `routes` must be in force."""
        if self._has_leftovers and not self._due and not self.failed:
            used = {path for each in self._ingresses.values() for path in each.certificates.files}
            used.update(*(site.guard_files for site in self.routes.sites.special.values()))
            used.update(self.gateway.files, filter(None, [self._default_file]))
            self._translator.files.keep_only(used)
            self.checks.keep_only(used)
            self._has_leftovers = False

    # From objects to their hosts

    def _read_changed(self) -> None:
        """Read the Ingress objects that `changed` affects, and queue the steps that follow."""
        changed = self.changed
        if self._default in changed.secrets:
            retry = partial(changed.secrets.add, self._default)
            with self.failed.contained(("read Secret", self._default), retry):
                self._read_default(self._default)
        for name in changed.ingresses:
            with self.failed.contained(("survey", name), partial(changed.ingresses.add, name)):
                obj = self.objects.ingresses.get(name)
                self._count_paths(ObjectId(_INGRESS, name), _paths_in(obj))
                self._affinities.read(name, obj)
        sticky = self._affinities.update()
        changed.ingresses.update(self._services.keys_of(sticky))
        changed.ingresses.update(self._secrets.keys_of(changed.secrets))
        changed.ingresses.update(self._services.keys_of(changed.services))
        for name in changed.secrets:
            self.gateway.put(ObjectId("Secret", name), self.objects.secrets.get(name))
        for name in changed.services:
            self.gateway.put(ObjectId("Service", name), self.objects.services.get(name))
        self._take_stale()
        changed.secrets.clear()
        changed.services.clear()
        for namespace in {name.namespace for name in changed.ingresses}:
            self._limit(namespace)
        for name in list(changed.ingresses):
            retry = partial(changed.ingresses.add, name)
            sites = partial(_hosts_in, self.objects.ingresses.get(name))
            with self.failed.contained(("read", name), retry, sites):
                self._read_ingress(name)
            changed.ingresses.remove(name)

    def _read_default(self, name: Name) -> None:
        self._has_leftovers = True
        try:
            file = self._translator.files.certificate(name, self.objects.secrets.get(name))
        except ValueError as error:
            self._default_file, self._default_fault = None, str(error)
        else:
            self._default_file = file
            self._default_fault = ""
            self.checks.add(file, name)

    def _count_paths(self, name: ObjectId, count: int) -> None:
        counts = self._paths.setdefault(name.name.namespace, Counter())
        counts[name] = count
        if not count:
            del counts[name]

    def _limit(self, namespace: str) -> None:
        """Drop the objects beyond the path limit; queue those that are newly dropped or back."""
        counts = self._paths.setdefault(namespace, Counter())
        beyond = set()
        room = NAMESPACE_PATHS_MAX
        if counts.total() > room:
            for name in sorted(counts, key=lambda each: (self._created(each), each)):
                if counts[name] > room:
                    beyond.add(name)
                else:
                    room -= counts[name]
        elif not counts:
            del self._paths[namespace]
        before = self._left_out.pop(namespace, set())
        if beyond:
            self._left_out[namespace] = beyond
        for name in before ^ beyond:
            if name.kind == _INGRESS:
                self.changed.ingresses.add(name.name)
            else:
                self._due.add(namespace, self._translate_route, name)

    def _created(self, name: ObjectId) -> str:
        if name.kind == _INGRESS:
            return str(self.objects.ingresses[name.name]["created"])
        return str(self.gateway.attachments[name].manifest["created"])

    def _is_left_out(self, name: ObjectId) -> bool:
        return name in self._left_out.get(name.name.namespace, ())

    def _read_ingress(self, name: Name) -> None:
        """Split an Ingress into one part per host, and queue its old and new hosts."""
        obj = self.objects.ingresses.get(name)
        old = self._ingresses.get(name)
        new = None
        services = _Reading(self.objects.services)
        secrets = _Reading(self.objects.secrets)
        step = "split", name
        if obj is not None and not self._is_left_out(ObjectId(_INGRESS, name)):
            with self.failed.contained(step, partial(self.changed.ingresses.add, name)):
                new = self._split(name, obj, ClusterObjects({}, services, secrets))
            if new is None:
                services.asked.update(self._services.values.get(name, ()))
                secrets.asked.update(self._secrets.values.get(name, ()))
                new = _substitute(name, obj, old, self.objects.secrets)
            self._ingresses[name] = new
        else:
            self._ingresses.pop(name, None)
            self.failed.forget(step)
        self._secrets.relate(name, secrets.asked)
        self._services.relate(name, services.asked)
        self._note_object(name)
        self._has_leftovers |= old is not None
        for host in self._hosts_of.relate(name, () if new is None else new.parts.keys()):
            self._note_new_objects(host, name.namespace)

    def _split(self, name: Name, obj: Object, objects: ClusterObjects) -> _Ingress:
        parts = {
            host: self._affinities.added_to(host, part, obj["created"])
            for host, part in parts_of(name, obj, objects)
        }
        files = self._translator.files
        certificates = IngressCertificates.of(name, obj, files, objects.secrets.get)
        for path, (secret, _) in certificates.files.items():
            self.checks.add(path, secret)
        return _Ingress((obj["created"], name), obj, parts, certificates, _missing(parts.values()))

    def _make_due(self, host: str, namespace: str) -> None:
        self._due.add(namespace, self._translate_host, host)

    def _note_new_objects(self, key: str, namespace: str) -> None:
        """Queue a site whose objects have changed, and the sites that depend on them."""
        self._make_due(key, namespace)
        if not self._shares_hosts:
            self._note_wildcard(key, namespace)

    def _note_wildcard(self, key: str, namespace: str) -> None:
        """Queue the hosts below `key`, if it is a wildcard or matches every host."""
        if split_key(key)[1][:1] in ("", "*"):
            self._due.add(namespace, self._make_others_due, (key, namespace))

    def _make_others_due(self, cause: tuple[str, str]) -> int:
        """Queue the hosts below a wildcard, as the namespace that owns them may have changed."""
        key, namespace = cause
        scope, host = split_key(key)
        others = (*self._hosts_of.keys, *self._aliases.keys, *self.gateway.sites_of.keys)
        ending = host.lstrip("*")
        for other in (*others, *self._gateway_hosts):
            may_overlap = other.endswith(ending) or "*" in other.lstrip("*")
            if may_overlap and split_key(other)[0] == scope:
                self._make_due(other, namespace)
        return 1

    def _note_object(self, name: Name) -> None:
        self._object_notes.pop(name, None)
        known = self._ingresses.get(name)
        if known is not None and (
            notes := [*known.missing, *self.checks.notes(known.certificates)]
        ):
            self._object_notes[name] = notes

    # From objects of the Gateway API to their hosts

    def _take_stale(self) -> None:
        """Queue a step for everything that the Gateway index has marked as stale."""
        namespaces, parents, rules = self.gateway.stale()
        for namespace in namespaces:
            self._due.add(namespace, self._read_gateways, namespace)
        if relabelled := self.gateway.relabelled:
            for ingress in (each for each in self._ingresses if each.namespace in relabelled):
                for host in self._ingresses[ingress].parts:
                    self._note_new_objects(host, ingress.namespace)
            relabelled.clear()
        for name in parents:
            self._due.add(name.name.namespace, self._attach_route, name)
        for name in rules:
            self._due.add(name.name.namespace, self._translate_route, name)
        self.gateway.clear_stale()

    def _read_gateways(self, namespace: str) -> int:
        keys = set[str]()
        retry = partial(self._due.add, namespace, self._read_gateways, namespace)
        with self.failed.contained(("read", f"the Gateways in {namespace}"), retry):
            keys = self.gateway.read_gateways(namespace, self._translator.files, self.checks)
        for key in keys:
            self._make_due(key, namespace)
            self._note_wildcard(key, namespace)
        self._has_leftovers = True
        self._take_stale()
        return 1 + len(keys)

    def _attach_route(self, name: ObjectId) -> int:
        namespace = name.name.namespace
        new = None
        step = ("attach", name)
        retry = partial(self._due.add, namespace, self._attach_route, name)
        with self.failed.contained(step, retry, partial(self.gateway.sites_asked_by, name)):
            has_changed = self.gateway.attach(name)
            new = self.gateway.attachments.get(name)
            if has_changed or self.failed.has_failed(step):
                self._count_paths(name, new.paths_count if new else 0)
                self._due.add(namespace, self._limit_routes, namespace)
                self._due.add(namespace, self._translate_route, name)
        return max(1, len(new.parents), len(new.sites)) if new else 1

    def _limit_routes(self, namespace: str) -> int:
        self._limit(namespace)
        self._read_changed()
        return 1

    def _translate_route(self, name: ObjectId) -> int:
        """Translate one route, or its substitute after a bug, and queue the affected sites."""
        fault = _LEFT_OUT if self._is_left_out(name) else None
        namespace = name.name.namespace
        if (old := self.gateway.routes.get(name)) and old.findings.policies:
            self._has_leftovers = True
        keys = set[str]()
        retry = partial(self._due.add, namespace, self._translate_route, name)
        with self.failed.contained(("translate", name), retry):
            keys = self.gateway.translate(name, self._translator, fault)
        sites = partial(self.gateway.sites_asked_by, name)
        with self.failed.contained(("substitute", name), retry, sites):
            if self.failed.has_failed(("translate", name)):
                keys = self.gateway.substitute(name)
            if self.failed.has_failed(("substitute", name)):  # Its sites may not have been queued.
                keys |= sites()
            scope = self.gateway.scopes.get("")
            for key in keys:
                self._note_new_objects(key, namespace)
                if key.startswith("**.") and scope and scope.is_restricted:
                    self._note_wildcard(key, namespace)
        new = self.gateway.routes.get(name)
        return 1 + (new.matches_count * len(new.routes) + len(new.pools) if new else 0)

    # From hosts to sites and pools

    def _translate_host(self, key: str) -> int:
        retry = partial(self._make_due, key, "")
        sites = partial(self._sites_at, key)
        with self.failed.contained(("make sites", host_of(key)), retry, sites):
            return self._make_sites(key)
        return 1

    def _sites_at(self, key: str) -> set[str]:
        """Return the sites that the objects of a host ask for, including aliases."""
        host = hostname_of(key)
        keys = {host_of(key)} & self.gateway.sites_of.keys.keys()
        for name in self._hosts_of.keys.get(host, ()):
            keys |= {host, *_aliases_in(self.objects.ingresses.get(name, {}))}
        return keys

    def _make_sites(self, key: str) -> int:
        """Make the sites of a host from objects of both kinds; return the number of its routes."""
        # A wildcard has two sites: `*.example.com` for Ingresses, `**.example.com` for routes.
        of_ingresses = hostname_of(key)
        of_routes = host_of(key)
        count = self._translate_ingresses(of_ingresses, self._owner_of(of_ingresses))
        count += self._translate_routes(of_routes, self._owner_of(of_routes))
        for each in {of_ingresses, of_routes}:
            pools = {*self._hosts[each].made.pools} if each in self._hosts else set()
            pools.update(self._gateway_hosts[each].requested if each in self._gateway_hosts else ())
            self._stale_pools |= self._pools_of.relate(each, pools)
            self._stale_sites.add(each)
        return count

    def _translate_routes(self, key: str, owner: str) -> int:
        """Rebuild a site's entry in `_gateway_hosts` from the routes allowed there."""
        scope_name = split_key(key)[0]
        routes = self.gateway.routes_at(key)
        scope = self.gateway.scopes.get(scope_name)
        ingresses = self._claimed(hostname_of(key))
        self._gateway_hosts.pop(key, None)
        self._route_notes.pop(key, None)
        if scope is None:
            self.gateway.refuse(key, {})
            return 0
        parts = ingresses.parts if ingresses and routes else ()
        why_refused = (
            "" if scope_name else gateway_sites.bypassed_access_rule(parts, self._translator.config)
        )
        refusals = self._refusals_at(key, routes, owner, why_refused)
        self.gateway.refuse(key, refusals)
        routes = {each: route for each, route in routes.items() if each not in refusals}
        trusted = owner, scope.gateway.namespace

        def may_follow(wider: str) -> bool:
            there = site_key(scope_name, wider)
            has_routes = there in self.gateway.sites_of.keys
            return self._shares_hosts or (has_routes and self._owner_of(there) in trusted)

        has_listener = any((tls, split_key(key)[1]) in scope.listeners for tls in (False, True))
        if not routes and not has_listener:
            return 0
        paths = ingresses.made.entries if ingresses else ((), ())
        tables = gateway_sites.tables_of(key, scope, routes, paths, may_follow)
        if why_refused:  # ACME challenges arrive by plain HTTP.
            tables = tables._replace(challenges=Site(tables.challenges.plain))
        is_excluded = any(
            self.gateway.excluding(key, e.name.namespace, has_tls=True) for e in parts
        )
        # The HTTPS listener excludes an Ingress here. Keep the secure table only if a route is
        # attached with TLS; the keys of `sites[key]` say whether a listener has TLS.
        if tables.site and is_excluded and not any(True in e.sites[key] for e in routes.values()):
            tables = tables._replace(site=replace(tables.site, secure=()))
        requested: dict[PoolName, list[tuple[Age, ObjectId, PoolSettings]]] = {}
        for each, route in routes.items():
            for pool, wanted in route.pools:
                requested.setdefault(pool, []).append((self.gateway.age(each), each, wanted))
        self._gateway_hosts[key] = _GatewayHost(tables, requested)
        notes = {
            each: sorted(texts, key=texts.__getitem__, reverse=True)[:FINDINGS_MAX]
            for each, texts in tables.notes.items()
            if texts
        }
        if tls_part := next((each for each in parts if each.spec["tls"] or self._default), None):
            for each, note in gateway_sites.https_notes(key, routes, tables.shared, tls_part):
                notes.setdefault(each, []).insert(0, note)  # A status is cut at its end.
        elif scope_name and (
            unapplied := gateway_sites.global_access_rule(self._translator.config)
        ):
            note = f"`{unapplied}` in the controller's ConfigMap does not protect {scope.gateway}"
            notes = {each: [note] for each in routes}
        if notes:
            self._route_notes[key] = notes
        return len(tables.shared.plain) + len(tables.shared.secure)

    def _refusals_at(
        self, key: str, routes: Mapping[ObjectId, GatewayRoute], owner: str, why_refused: str
    ) -> dict[ObjectId, Fault]:
        """Return the routes refused at a site. `why_refused` refuses all but ACME solvers."""
        unserved = gateway_sites.unserved_access_rules(
            self._kept_out(hostname_of(key)) if routes else ()
        )
        refusals = {}
        for each, route in routes.items():
            why = _why_foreign(split_key(key)[1], each.name, owner)
            if not route.is_solver:
                why = why_refused or why or unserved.get(each.name.namespace, "")
                why = why or self._why_guarded(key, each)
            if why and not (route.is_solver and self._owns_gateway(key, each.name)):
                refusals[each] = Fault("HostnameConflict", why)
        others = {each: route for each, route in routes.items() if each not in refusals}
        return refusals | gateway_sites.conflicts(key, others)

    def _why_guarded(self, key: str, route: ObjectId) -> str:
        """Return why a route may not take its host from an alias or a wildcard; empty if it may.

        Another namespace's Ingress must be older, or a new access rule could steal a live host.
        """
        if split_key(key)[0] or not (host := hostname_of(key)) or self._claimed(host):
            return ""
        wildcard = f"*.{host.partition('.')[2]}"
        aliased = sorted(self._aliases.keys_of([host]))
        has_listener = any((tls, key) in self.gateway.scopes[""].listeners for tls in (False, True))
        wider = () if has_listener else (wildcard, *sorted(self._aliases.keys_of([wildcard])))
        for other in (*aliased, *wider):
            for age in self._hosts[other].restricting if other in self._hosts else ():
                name = age[1]
                is_older = age < self.gateway.age(route)
                is_own = name.namespace == route.name.namespace
                if is_own or (is_older and not self._why_reserved(host, name)):
                    return (
                        f"it would bypass the access rule of the Ingress {name}, which covers"
                        f" {host} by a wildcard or an alias; use another host or Gateway"
                    )
        return ""

    def _owns_gateway(self, key: str, name: Name) -> bool:
        """Return whether an object is in the namespace that has the certificates of a Gateway."""
        scope = self.gateway.scopes.get(split_key(key)[0])
        return scope is not None and scope.gateway.namespace == name.namespace

    def _is_solver(self, host: str, name: Name) -> bool:
        return is_solver(host, self._ingresses[name].parts[host])

    def _claimed(self, host: str) -> _Host | None:
        """Return the translation of a host, unless all of its Ingress objects are solvers."""
        known = self._hosts.get(host)
        return None if known is None or known.has_only_solvers else known

    def _kept_out(self, host: str) -> list[HostIngress]:
        """Return the Ingress objects barred from a host; their paths do not even answer 503."""
        served = {each.name for each in self._hosts[host].parts} if host in self._hosts else ()
        names = sorted(self._hosts_of.keys.get(host, ()))
        parts = (self._ingresses[name].parts[host] for name in names if name not in served)
        return [each for each in parts if not is_solver(host, each)]

    def _why_reserved(self, key: str, name: Name) -> str:
        """Return why a listener keeps an object from a site; empty if none does."""
        if not split_key(key)[0] and gateway_sites.bypassed_access_rule(
            (), self._translator.config
        ):
            return ""  # No route is served.
        return self.gateway.why_reserved(key, name.namespace)

    def _rejected_at(self, host: str, names: Sequence[Name], owner: str) -> dict[Name, str]:
        """Return why some Ingress objects may not use a host; `names` has the oldest first."""
        trusted = (each for each in names if not owner or self._owns_gateway(host, each))
        solvers = {each for each in trusted if self._is_solver(host, each)}
        names = [each for each in names if each not in solvers]
        if owner or not names:
            return {name: why for name in names if (why := _why_foreign(host, name, owner))}
        if gateway_sites.bypassed_access_rule((), self._translator.config):
            return {}  # No route is served.
        routes = self.gateway.routes_at(host_of(host))
        ages = {each: self.gateway.age(each) for each in routes if not routes[each].is_solver}
        _, first = min((self._ingresses[names[0]].age, *ages.values()))
        rejected = {}
        for name in (each for each in names if each.namespace != first.namespace):
            other = next((each for each in ages if each.name.namespace != name.namespace), None)
            if other and ages[other] < self._ingresses[name].age:
                rejected[name] = (
                    f"it would come before the older {other}; use an HTTPRoute, or another host"
                )
        return rejected

    def _translate_ingresses(self, host: str, owner: str) -> int:
        """Rebuild a host's entry in `_hosts` from the Ingress objects allowed there."""
        names = sorted(self._hosts_of.keys.get(host, ()), key=lambda n: self._ingresses[n].age)
        names.sort(key=lambda each: self._is_solver(host, each))  # Solvers go last.
        rejected = {name: why for name in names if (why := self._why_reserved(host, name))}
        rejected |= self._rejected_at(host, [each for each in names if each not in rejected], owner)
        objects = [self._ingresses[name] for name in names if name not in rejected]
        old = self._hosts.get(host)
        new = None
        if objects:
            parts = [each.parts[host] for each in objects]
            parts, made = self._routes_of(host, parts, old)
            sites = _sites(host, made, objects)
            # These parts also cover other names, through a wildcard or an alias.
            wide = [e for e in parts if ("*" in host or len(sites) > 1) and not is_solver(host, e)]
            new = self._hosts[host] = _Host(
                objects[0].age,
                parts,
                made,
                sites,
                all(is_solver(host, e) for e in parts),
                [
                    self._ingresses[each.name].age
                    for each in wide
                    if gateway_sites.has_access_rule(each)
                ],
            )
            rejected |= made.rejected
        else:
            self._hosts.pop(host, None)
            self.failed.forget((HOST_STEP, host))
        self._host_faults.pop(host, None)
        if rejected or (new and new.made.notes):
            self._host_faults[host] = rejected, new.made.notes if new else {}
        aliases = self._aliases.relate(host, new.sites.keys() - {host} if new else ())
        self._stale_sites |= {host, *aliases}
        was, now = (
            (e.restricting, {*e.sites}) if e and e.restricting else None for e in (old, new)
        )
        if was != now and self.gateway.scopes:
            # Access rules decide which routes are refused at these names; see `_why_guarded`.
            for each in {host, *aliases}:
                self._make_due(each, "")
                self._note_wildcard(each, "")
        if not self._shares_hosts and _claim(old) != _claim(new):
            for alias in aliases:
                if alias in self._hosts_of.keys or host_of(alias) in self.gateway.sites_of.keys:
                    self._note_new_objects(alias, "")
        return 1 + (len(new.made.plain) + len(new.made.secure) if new else 0)

    def _routes_of(
        self, host: str, parts: list[HostIngress], old: _Host | None
    ) -> tuple[list[HostIngress], HostRoutes]:
        """Return the parts, with substitutes for those that fail, and their translation."""
        with self.failed.contained((HOST_STEP, host), partial(self._make_due, host, "")):
            if old and old.parts == parts and not old.is_outdated:
                return parts, old.made
            return parts, self._translator.translate(host, parts)
        before = {each.name: each for each in old.parts} if old else {}
        parts = [self._usable(host, each, before.get(each.name)) for each in parts]
        return parts, self._translator.translate(host, parts)

    def _usable(self, host: str, part: HostIngress, before: HostIngress | None) -> HostIngress:
        """Return `part` if it can be translated alone, or else its substitute."""
        with Contained(PART):
            self._translator.translate(host, [part])
            return part
        if before and not before.fault:
            is_unchanged = replace(part, services=before.services) == before
            if is_unchanged or not gateway_sites.has_access_rule(part):
                return before
        return replace(part, fault=BUG_REASON)

    def _owner_of(self, key: str) -> str:
        """Return the only namespace that may use a site; empty if any may."""
        if self._shares_hosts:
            return ""
        ages = [self._hosts[other].age for other in self._aliases.keys_of([hostname_of(key)])]
        for rival in _rivals_of(key):
            names = [n for n in self._hosts_of.keys.get(rival, ()) if not self._is_solver(rival, n)]
            ages += (self._ingresses[n].age for n in names if not self._why_reserved(rival, n))
            if (oldest := self.gateway.oldest_at(rival)) and self._why_reserved(key, oldest[1]):
                ages += map(self.gateway.age, self.gateway.claiming(rival))
            elif oldest:
                ages.append(oldest)
        allowed = [each for each in ages if not self._why_reserved(key, each[1])]
        return min(allowed or ages)[1].namespace if ages else ""

    def _site_of(self, key: str) -> Site | None:
        """Return the site for a host, combined from its Ingress objects and Gateway routes."""
        site = self._ingress_site_of(key)
        other = self._gateway_hosts.get(host_of(key))
        known = self._claimed(key)
        if other and (of_routes := other.tables.site):
            if site is None or (known is None and (of_routes.plain or of_routes.secure)):
                # A route's host wins over an Ingress's alias of the same name.
                site = of_routes if key == host_of(key) else None
            elif known and not (
                site.client_check
                or site.passthrough
                or gateway_sites.bypassed_access_rule(known.parts, self._translator.config)
            ):
                site = gateway_sites.with_certificates(other.tables.shared, site)
        site = with_challenges(site, other.tables.challenges if other else None)
        if known is None and key in self._hosts:
            site = with_challenges(site, self._hosts[key].sites.get(key))
        return site

    def _ingress_site_of(self, name: str) -> Site | None:
        """Return the site of a host, or else that of the oldest host whose alias it is."""
        if known := self._claimed(name):
            return self._with_exclusion(name, known)
        claims = [self._hosts[host] for host in sorted(self._aliases.keys_of([name]))]
        claims = [e for e in claims if not any(self._why_reserved(name, p.name) for p in e.parts)]
        first = min(claims, key=lambda each: each.age, default=None)
        if first is None or _why_foreign(name, first.age[1], self._owner_of(name)):
            return None
        return self._with_exclusion(name, first)

    def _with_exclusion(self, name: str, host: _Host) -> Site | None:
        """Return the site that `host` has for a name, with `is_excluded` set."""
        site = host.sites.get(name)
        namespaces = {each.name.namespace for each in host.parts}
        if site and any(self.gateway.excluding(name, each, has_tls=True) for each in namespaces):
            return replace(site, is_excluded=True)
        return site

    def _pool_of(self, name: PoolName) -> PoolSettings | None:
        """Return a pool with the settings of all its users merged by `add_pool`, oldest first."""
        merged: dict[PoolName, PoolSettings] = {}
        keys = sorted(self._pools_of.keys.get(name, ()))
        hosts = filter(None, map(self._hosts.get, keys))
        requested = [(host.age, host.made.pools[name]) for host in hosts if name in host.made.pools]
        requested += [(age, wanted) for age, _, wanted in self._requested_by_routes(name, keys)]
        for _, wanted in sorted(requested, key=lambda each: each[0]):
            add_pool(merged, name, wanted)
        return merged.get(name)

    def _requested_by_routes(
        self, name: PoolName, keys: Iterable[str]
    ) -> Iterator[tuple[Age, ObjectId, PoolSettings]]:
        hosts = filter(None, map(self._gateway_hosts.get, keys))
        return (each for host in hosts for each in host.requested.get(name, ()))

    def _note_pool(self, name: PoolName, pool: PoolSettings) -> None:
        keys = sorted(self._pools_of.keys[name])
        requested = [each[1:] for each in self._requested_by_routes(name, keys)]
        for host in filter(None, map(self._hosts.get, keys)):
            requested += [
                (ObjectId(_INGRESS, n), each) for n, each in host.made.requested.get(name, ())
            ]
        if notes := {
            n: note for n, wanted in requested if (note := overridden_settings(name, wanted, pool))
        }:
            self._pool_notes[name] = notes

    def _publish_routes(self) -> None:
        old = self.routes
        new_sites = dict[str, Site | None]()
        new_pools = dict[PoolName, PoolSettings | None]()
        for key in self._stale_sites:
            retry = partial(self._stale_sites.add, key)
            with self.failed.contained(("publish site", key), retry, partial(self._sites_at, key)):
                new_sites[key] = self._site_of(key)
        for name in self._stale_pools:
            users = self._pools_of.keys.get(name, set()).copy
            retry = partial(self._stale_pools.add, name)
            with self.failed.contained(("publish pool", name), retry, users):
                pool = new_pools[name] = self._pool_of(name)
                self._pool_notes.pop(name, None)
                if pool is not None:
                    self._note_pool(name, pool)
        hosts = updated(old.sites.hosts, new_sites)
        pools = updated(old.pools, new_pools)
        self._stale_sites.clear()
        self._stale_pools.clear()
        is_same = hosts is old.sites.hosts and pools is old.pools
        if not is_same or self._default_file != old.sites.default_certificate:
            sites = Sites(hosts, frozenset(pools), self._default_file)
            self.routes = replace(old, sites=sites, pools=pools)
        if self.gateway.gateways != old.gateways:
            self.routes = replace(self.routes, gateways=self.gateway.gateways)

    def _publish_findings(self) -> None:
        found = IngressFindings(dict(self.objects.ingresses))
        merged = {name: dict.fromkeys(notes) for name, notes in self._object_notes.items()}
        for _, (rejected, noted) in sorted(self._host_faults.items()):
            found.rejected.update(rejected)
            for name, notes in noted.items():
                merged.setdefault(name, {}).update(dict.fromkeys(notes))
        of_routes: dict[ObjectId, list[str]] = {}
        shared = [each for _, texts in sorted(self._pool_notes.items()) for each in texts.items()]
        for _, listed in sorted(self._route_notes.items()):
            shared += ((each, note) for each, notes in listed.items() for note in notes)
        for each, note in shared:
            if each.kind == _INGRESS:
                merged.setdefault(each.name, {})[note] = None
            else:
                of_routes.setdefault(each, []).append(note)
        found.gateway = self.gateway.findings(of_routes)
        for kind, name in (each for names in self._left_out.values() for each in names):
            if kind == _INGRESS:
                found.rejected[name] = _LEFT_OUT.message
        # Hosts that are still queued may hold the faults of deleted objects.
        found.rejected = {n: why for n, why in found.rejected.items() if n in found.objects}
        found.notes = {n: list(notes) for n, notes in merged.items() if n in found.objects}
        self.findings = found


def _hosts_in(ingress: Object | None) -> set[str]:
    """Return the hosts and aliases that an Ingress names, without translating it."""
    hosts = set[str]()
    if ingress is not None:
        with suppress(AttributeError, LookupError, TypeError):  # A saved object may be damaged.
            hosts.update(rule.get("host", "") for rule in ingress["spec"].get("rules") or [{}])
            hosts.update(_aliases_in(ingress))
    return hosts


def _aliases_in(ingress: Object) -> list[str]:
    texts = (ingress.get("annotations", {}).get(f"{each}server-alias", "") for each in PREFIXES)
    return " ".join(texts).lower().replace(",", " ").split()


def _may_restrict(name: Name, obj: Object) -> bool:
    return gateway_sites.has_access_rule(HostIngress(name, obj["annotations"], obj["spec"], {}, {}))


def _substitute(
    name: Name, obj: Object, old: _Ingress | None, secrets: Mapping[Name, Object]
) -> _Ingress:
    """Return the last good version of an Ingress if that is safe, or else a rejected version."""
    if old is not None:
        used = (each for part in old.parts.values() for each in part.secrets.items())
        has_same_secrets = all(secrets.get(Name(name.namespace, n)) is was for n, was in used)
        if (obj is old.obj and has_same_secrets) or not _may_restrict(name, obj):
            return old
    parts = parts_of(name, obj, ClusterObjects())
    rejected = {host: replace(part, fault=BUG_REASON) for host, part in parts}
    certificates = old.certificates if old else IngressCertificates()
    return _Ingress((obj["created"], name), obj, rejected, certificates, ())


def _missing(parts: Iterable[HostIngress]) -> list[str]:
    """Return notes about the Services and ports that `parts` name but cannot use."""
    notes: dict[str, None] = {}
    for part in parts:
        for name, port in dict.fromkeys(services_in(part.spec)):
            service = part.services.get(name)
            if len(notes) == FINDINGS_MAX or (service and service["external"]):
                continue
            if fault := fault_of_port(Name(part.name.namespace, name), service, port):
                notes[f"service {name}: {fault}"] = None
    return list(notes)


def _paths_in(ingress: Object | None) -> int:
    if ingress is None:
        return 0
    rules = ingress["spec"].get("rules", ())
    return sum(len(rule.get("http", {}).get("paths", ())) or 1 for rule in rules) or 1


def _rivals_of(key: str) -> set[str]:
    """Return the sites, such as covering wildcards, whose oldest object decides who owns `key`."""
    scope, host = split_key(key)
    if host in ("", ANY_HOST):
        hosts = {"", ANY_HOST}
    else:
        hosts = {host, f"*.{host.partition('.')[2]}", *wider_hosts(host)} - {ANY_HOST}
    return {site_key(scope, each) for each in hosts}


def _why_foreign(host: str, name: Name, owner: str) -> str:
    """Return why an object may not use a host of the namespace `owner`; empty if it may."""
    if owner in ("", name.namespace):
        return ""
    shown = hostname_of(host) or "a rule without a host"
    return (
        f"{shown} belongs to the namespace {owner}, which had it first; use another host, or set"
        " `kubernetes.shared_hosts`"
    )


def _claim(host: _Host | None) -> object:
    """Return a host's age and names; if these change, its aliases may get another owner."""
    return host and (host.age, set(host.sites))


def _sites(host: str, made: HostRoutes, objects: Sequence[_Ingress]) -> dict[str, Site]:
    """Group a host's translation into one site for each name: its own, and its aliases."""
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
