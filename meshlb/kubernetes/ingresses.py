"""Incrementally translates Ingress and Gateway API objects into sites and pools.

Editing one Ingress must not retranslate thousands. Objects affect each other only through a host or
a pool, so a change is followed from the object to its hosts, and on to their aliases and pools; all
other results keep their identity. The oldest object wins a conflict, as with ingress-nginx, so all
nodes agree. In this module, "route" alone means an HTTPRoute or a GRPCRoute.

A site has the routing tables and certificates for one host, like a `server` block of nginx. Its key
is that host, prefixed by a scope, which names the Gateway listeners that share a set of sites.
Ingress objects are in the scope "", which has no prefix. `host_of` spells a wildcard as routes do
(`**.example.com`), and `hostname_of` as Ingress objects do (`*.example.com`). An Ingress is split
into one part (`HostIngress`) for each of its hosts. An ACME solver, the temporary object that
answers a challenge, never becomes the owner of its host. An alias is a further name of a host, from
the annotation `server-alias`.

`host_access` decides which objects may use a host.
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
from meshlb.kubernetes.certificates import CertificateChecks, IngressCertificates, candidate_files
from meshlb.kubernetes.challenges import is_solver, with_challenges
from meshlb.kubernetes.failures import BUG_REASON, HOST_STEP, SUBSYSTEM, FailedSteps
from meshlb.kubernetes.fair_queue import FairQueue
from meshlb.kubernetes.gateway import sites as gateway_sites
from meshlb.kubernetes.gateway.attachment import host_of, hostname_of
from meshlb.kubernetes.gateway.index import GatewayIndex
from meshlb.kubernetes.gateway.objects import Fault, GatewayFindings, ObjectId
from meshlb.kubernetes.gateway.routes import may_restrict_access
from meshlb.kubernetes.host_access import Age, HostAccess, ServedIngress, TranslatedHost
from meshlb.kubernetes.hosts import (
    HostIngress,
    HostRoutes,
    HostTranslator,
    add_pool,
    overridden_settings,
    split_by_host,
)
from meshlb.kubernetes.ingress_routes import IngressRoutes, ServingListeners
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.pods import fault_of_port
from meshlb.kubernetes.relations import Relation, updated
from meshlb.kubernetes.service_affinity import ServiceAffinities
from meshlb.kubernetes.translation.annotations import FINDINGS_MAX, PREFIXES
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.drafts import services_in
from meshlb.model import PoolName
from meshlb.net.containment import Contained
from meshlb.records import dataclass

NAMESPACE_PATHS_MAX: Final = 20_000
"""The most paths in the objects of one namespace; the newest objects beyond that are not served.

So many paths take up to 500 MB, if each has its own Service.
"""

_OVER_PATH_LIMIT: Final = Fault(
    "LimitExceeded",
    f"expected at most {NAMESPACE_PATHS_MAX:,} paths in the objects of one namespace, but it has"
    " more with this one; move some to another namespace",
)
_INGRESS: Final = "Ingress"


@dataclass(frozen=True, slots=True)
class ClusterObjects:
    """The Kubernetes objects that the routes of Ingresses depend on, by name.

    Attributes:
        ingresses: the Ingresses of the class that this node serves.
    """

    ingresses: dict[Name, Object] = field(default_factory=dict)
    services: dict[Name, Object] = field(default_factory=dict)
    secrets: dict[Name, Object] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ChangedObjects:
    """The names of the `ClusterObjects` that were changed, added or deleted."""

    ingresses: set[Name] = field(default_factory=set)
    services: set[Name] = field(default_factory=set)
    secrets: set[Name] = field(default_factory=set)


@dataclass(slots=True)
class IngressFindings:
    """The outcome of the translation for each object, as it is logged and reported to Kubernetes.

    Attributes:
        objects: the Ingresses of the class that this node serves.
        rejected: for each Ingress that is not served, the reason.
        notes: for each Ingress, warnings about its settings that have no effect.
        gateway: the outcome for the objects of the Gateway API.
    """

    objects: Mapping[Name, Object] = field(default_factory=dict)
    rejected: dict[Name, str] = field(default_factory=dict)
    notes: dict[Name, list[str]] = field(default_factory=dict)
    gateway: GatewayFindings = field(default_factory=GatewayFindings)


class _LookupRecorder(dict[Name, Object]):
    """A view of `objects` that records which names are looked up, to track dependencies."""

    def __init__(self, objects: Mapping[Name, Object]) -> None:
        self._objects = objects
        self.looked_up = set[Name]()

    def get(self, name: Name) -> Object | None:  # type: ignore[override]  # no default is needed
        self.looked_up.add(name)
        return self._objects.get(name)


@dataclass(frozen=True, slots=True)
class _GatewayHost:
    """The routing tables that the HTTPRoutes and GRPCRoutes of a Gateway give one host.

    Attributes:
        pool_requests: for each pool, (age, id, requested pool settings) of each route that uses it.
    """

    tables: gateway_sites.HostTables
    pool_requests: Mapping[PoolName, list[tuple[Age, ObjectId, PoolSettings]]]


class IngressTranslator:
    """Translates the objects that have changed. Its methods block.

    The work is queued as steps in `_queue`. Each step returns its approximate cost in routes, which
    `translate` deducts from its budget. A `failed.catch_bugs` block reports and swallows a bug's
    exception, so the code after a `return` in such a block is the fallback.

    Attributes:
        objects: the input; the caller must add the names of those it changes to `changed`.
        gateway: the index of the Gateway API objects, to which the caller passes their changes.
        routes: the output: the sites and pools to apply.
        findings: which objects are rejected or only partly applied, and why.
        certificate_checks: validates the certificates of the objects that are served.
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
        """Begin without objects.

        Args:
            hosts: translates the Ingresses of one host, and writes Secrets to files.
            shares_hosts: whether several namespaces may use one host; if not, a host belongs to the
                namespace of its oldest object.
            default: the name of the Secret with the default certificate.
            settings: needed for the Gateway API; without them no Gateway is served.
        """
        self._host_translator = hosts
        self._shares_hosts = shares_hosts
        self._default_secret = default
        self.objects = ClusterObjects()
        self.changed = ChangedObjects()
        self.routes = IngressRoutes(ServingListeners(hosts.config))
        self.findings = IngressFindings()
        self.certificate_checks = CertificateChecks()
        self.failed = FailedSteps()
        self.gateway = GatewayIndex(settings)

        self._gateway_hosts: dict[str, _GatewayHost] = {}
        self._route_notes: dict[str, dict[ObjectId, list[str]]] = {}
        """By site, the warnings about how its Gateway API routes and Ingress settings interact."""
        self._affinities = ServiceAffinities()
        """The sticky-session settings that Ingresses inherit from others with the same Service."""
        # The Ingresses that are served, split by host; and for each host, their translation.
        self._ingresses: dict[Name, ServedIngress] = {}
        self._hosts: dict[str, TranslatedHost] = {}

        # The dependencies along which a change is followed. Each can be read in both directions.
        self._ingress_secrets = Relation[Name, Name]()  # Ingress -> the Secrets that it names
        self._ingress_services = Relation[Name, Name]()  # Ingress -> the Services that it names
        self._ingress_hosts = Relation[Name, str]()  # Ingress -> its hosts
        self._host_aliases = Relation[str, str]()  # Host -> its `server-alias` names
        self._site_pools = Relation[str, PoolName]()  # Site's key -> the pools that it uses

        self._access = HostAccess(
            self._ingresses,
            self._hosts,
            self._ingress_hosts,
            self._host_aliases,
            self.gateway,
            config=lambda: self._host_translator.config,
            shares_hosts=shares_hosts,
        )
        self._path_counts: dict[str, Counter[ObjectId]] = {}
        """The number of paths in each object, by its namespace."""
        self._over_limit: dict[str, set[ObjectId]] = {}
        """By namespace, the objects that are not served because of `NAMESPACE_PATHS_MAX`."""
        # The kinds of steps, with the highest priority first.
        self._queue = FairQueue(
            self._read_gateways,
            self._attach_route,
            self._enforce_path_limit_after_attach,
            self._translate_route,
            self._queue_hosts_below,
            self._translate_host,
        )
        self._stale_sites = set[str]()
        """The keys of the sites that `_publish_routes` has to rebuild."""
        self._stale_pools = set[PoolName]()
        """The pools that `_publish_routes` has to merge again."""
        self._host_faults: dict[str, tuple[Mapping[Name, str], Mapping[Name, list[str]]]] = {}
        """For each host: (why Ingresses are rejected there, the warnings about its Ingresses)."""
        self._object_notes: dict[Name, list[str]] = {}
        """The warnings about the Services and certificates that each Ingress names."""
        self._pool_notes: dict[PoolName, dict[ObjectId, str]] = {}
        """The warnings for objects that share a pool, and do not get the settings they ask for."""
        self._default_file: Path | None = None
        """The file with the default certificate; None without a usable Secret for it."""
        self._default_fault = ""
        self._may_have_unused_files = True
        if default is not None:
            self.changed.secrets.add(default)

    @property
    def has_queued_work(self) -> bool:
        """Whether the last `translate` call has left work in the queue."""
        return bool(self._queue)

    @property
    def secrets(self) -> frozenset[Name]:
        """The Secrets that Ingresses and Gateways name, and that of the default certificate."""
        return frozenset(self._ingress_secrets.keys_by_value).union(
            self.gateway.secrets, filter(None, [self._default_secret])
        )

    @property
    def default_fault(self) -> str:
        """Why the default certificate cannot be used; empty if it can, or if there is none."""
        return self._default_fault or self.certificate_checks.faults.get(
            self._default_file or Path(), ""
        )

    def use_config(self, config: ControllerConfig) -> None:
        """Queue all hosts for a new translation, if the controller's ConfigMap has changed."""
        if config != self._host_translator.config:
            self._host_translator = replace(self._host_translator, config=config)
            self.routes = replace(self.routes, listeners=ServingListeners(config))
            self._queue_all_hosts()

    def use_file_pools(self, names: frozenset[PoolName]) -> None:
        """Queue all hosts for a new translation, if the configuration file's pools have changed."""
        if names != self._host_translator.config_file_pools:
            self._host_translator = replace(self._host_translator, config_file_pools=names)
            self._queue_all_hosts()

    def _queue_all_hosts(self) -> None:
        for host, translated in self._hosts.items():
            self._hosts[host] = replace(translated, is_outdated=True)
        for host in (*self._hosts, *self.gateway.route_sites.keys_by_value):
            self._queue_host(host, "")

    def translate(self, routes_max: float = float("inf")) -> None:
        """Update `routes` and `findings`, but stop after about `routes_max` routes.

        Namespaces are served round-robin, so that a change does not wait for thousands of changes
        in another namespace.

        Raises:
            OSError: the file for a Secret cannot be written; the next call tries again.
        """
        self._read_changed()
        while self._queue and routes_max > 0:
            routes_max -= self._queue.run_next()
        self._publish_routes()
        # Read the CAs and CRLs that verify client certificates, to find their defects and expiry.
        with self.failed.catch_bugs(("check", "the CAs of clients"), retry=lambda: None):
            self.certificate_checks.check_trust(self.routes.sites)
        with self.failed.catch_bugs(("publish", "the findings"), retry=lambda: None):
            self._publish_findings()

    def sites_named_by(self, objects: Mapping[ObjectId, Object]) -> set[str]:
        """Return the keys of the sites that Ingresses and routes name, without translating."""
        keys = set[str]()
        for object_id, obj in objects.items():
            is_ingress = object_id.kind == _INGRESS
            keys |= _hosts_in(obj) if is_ingress else self.gateway.possible_sites_of(object_id, obj)
        return keys

    def restricted_among(self, keys: set[str], objects: Mapping[ObjectId, Object]) -> set[str]:
        """Return those of the sites `keys` at which one of `objects` may have an access rule."""
        # Without Ingresses to check, this is true only because of the controller's ConfigMap.
        restricts_all = gateway_sites.bypassed_access_rule((), self._host_translator.config)
        restricting = {
            object_id: obj
            for object_id, obj in objects.items()
            if restricts_all
            or (
                _may_restrict(object_id.name, obj)
                if object_id.kind == _INGRESS
                else may_restrict_access(obj)
            )
        }
        sites = self.sites_named_by(restricting)
        # Include both spellings of a wildcard: `**.example.com` and `*.example.com`.
        return keys & sites.union(map(hostname_of, sites))

    def check_certificates(self, count: int) -> None:
        """Check up to `count` certificates, and add the warnings about them to `findings`."""
        faulty_secret: Name | None = None
        for faulty_secret in self.certificate_checks.check(count):
            for ingress_name in self._ingress_secrets.keys_of([faulty_secret]):
                self._update_ingress_notes(ingress_name)
        if faulty_secret:
            self._publish_findings()

    def remove_unused_files(self) -> None:
        """Remove the files of Secrets that are no longer used; `routes` must be in force."""
        # While steps are queued or have failed, the set of files in use is not final.
        if self._may_have_unused_files and not self._queue and not self.failed:
            used = {
                path for ingress in self._ingresses.values() for path in ingress.certificates.files
            }
            # `non_simple` has the sites with logins, splits, TLS passthrough or client
            # certificates.
            used.update(
                *(site.access_control_files for site in self.routes.sites.non_simple.values())
            )
            used.update(self.gateway.files, filter(None, [self._default_file]))
            self._host_translator.files.keep_only(used)
            self.certificate_checks.keep_only(used)
            self._may_have_unused_files = False

    # From objects to their hosts

    def _read_changed(self) -> None:
        """Read the Ingress objects that `changed` affects, and queue the steps that follow."""
        changed = self.changed
        if self._default_secret in changed.secrets:
            retry = partial(changed.secrets.add, self._default_secret)
            with self.failed.catch_bugs(("read Secret", self._default_secret), retry):
                self._read_default_certificate(self._default_secret)
        # Path counts and shared affinities come first, as they affect how other Ingresses are read.
        for name in changed.ingresses:
            with self.failed.catch_bugs(("survey", name), partial(changed.ingresses.add, name)):
                obj = self.objects.ingresses.get(name)
                self._count_paths(ObjectId(_INGRESS, name), _path_count(obj))
                self._affinities.read(name, obj)

        # Add the Ingresses that depend on a changed affinity, Secret or Service.
        affinity_services = self._affinities.update()
        changed.ingresses.update(self._ingress_services.keys_of(affinity_services))
        changed.ingresses.update(self._ingress_secrets.keys_of(changed.secrets))
        changed.ingresses.update(self._ingress_services.keys_of(changed.services))

        for name in changed.secrets:
            self.gateway.put(ObjectId("Secret", name), self.objects.secrets.get(name))
        for name in changed.services:
            self.gateway.put(ObjectId("Service", name), self.objects.services.get(name))
        self._queue_stale_gateway_objects()
        changed.secrets.clear()
        changed.services.clear()

        for namespace in {name.namespace for name in changed.ingresses}:
            self._enforce_path_limit(namespace)
        for name in list(changed.ingresses):
            retry = partial(changed.ingresses.add, name)
            affected_sites = partial(_hosts_in, self.objects.ingresses.get(name))
            with self.failed.catch_bugs(("read", name), retry, affected_sites):
                self._read_ingress(name)
            changed.ingresses.remove(name)

    def _read_default_certificate(self, name: Name) -> None:
        """Write the Secret with the default certificate to a file, or record why it is unusable."""
        self._may_have_unused_files = True
        try:
            file = self._host_translator.files.certificate_file(
                name, self.objects.secrets.get(name)
            )
        except ValueError as error:
            self._default_file = None
            self._default_fault = str(error)
        else:
            self._default_file = file
            self._default_fault = ""
            self.certificate_checks.add(file, name)

    def _count_paths(self, object_id: ObjectId, count: int) -> None:
        """Record how many paths an object has; a count of 0 forgets the object."""
        counts = self._path_counts.setdefault(object_id.name.namespace, Counter())
        counts[object_id] = count
        if not count:
            del counts[object_id]

    def _enforce_path_limit(self, namespace: str) -> None:
        """Find the objects beyond a namespace's path limit; queue those that have crossed it."""
        counts = self._path_counts.setdefault(namespace, Counter())
        over_limit = set()
        paths_left = NAMESPACE_PATHS_MAX
        if counts.total() > paths_left:
            # The oldest objects get their paths first.
            for object_id in sorted(
                counts, key=lambda candidate: (self._creation_timestamp(candidate), candidate)
            ):
                if counts[object_id] > paths_left:
                    over_limit.add(object_id)
                else:
                    paths_left -= counts[object_id]
        elif not counts:
            del self._path_counts[namespace]

        was_over_limit = self._over_limit.pop(namespace, set())
        if over_limit:
            self._over_limit[namespace] = over_limit
        for object_id in was_over_limit ^ over_limit:
            if object_id.kind == _INGRESS:
                self.changed.ingresses.add(object_id.name)
            else:
                self._queue.add(namespace, self._translate_route, object_id)

    def _creation_timestamp(self, object_id: ObjectId) -> str:
        if object_id.kind == _INGRESS:
            return str(self.objects.ingresses[object_id.name]["created"])
        return str(self.gateway.attachments[object_id].manifest["created"])

    def _is_over_limit(self, object_id: ObjectId) -> bool:
        return object_id in self._over_limit.get(object_id.name.namespace, ())

    def _read_ingress(self, name: Name) -> None:
        """Split an Ingress into one part per host, and queue its old and new hosts."""
        obj = self.objects.ingresses.get(name)
        old = self._ingresses.get(name)
        new = None
        services = _LookupRecorder(self.objects.services)
        secrets = _LookupRecorder(self.objects.secrets)
        step = "split", name
        if obj is not None and not self._is_over_limit(ObjectId(_INGRESS, name)):
            with self.failed.catch_bugs(step, partial(self.changed.ingresses.add, name)):
                new = self._split(name, obj, ClusterObjects({}, services, secrets))
            if new is None:
                # A bug has interrupted the split. Keep the old dependencies too, so that a change
                # of any of them has this Ingress read again.
                services.looked_up.update(self._ingress_services.values_by_key.get(name, ()))
                secrets.looked_up.update(self._ingress_secrets.values_by_key.get(name, ()))
                new = _substitute(name, obj, old, self.objects.secrets)
            self._ingresses[name] = new
        else:
            self._ingresses.pop(name, None)
            self.failed.forget(step)

        self._ingress_secrets.relate(name, secrets.looked_up)
        self._ingress_services.relate(name, services.looked_up)
        self._update_ingress_notes(name)
        self._may_have_unused_files |= old is not None
        # `relate` replaces the Ingress's hosts, and returns both the old and the new ones.
        for host in self._ingress_hosts.relate(name, () if new is None else new.parts.keys()):
            self._on_site_objects_changed(host, name.namespace)

    def _split(self, name: Name, obj: Object, objects: ClusterObjects) -> ServedIngress:
        """Split an Ingress by host, write its certificates to files, and queue their checks."""
        parts = {
            host: self._affinities.with_inherited_affinity(host, part, obj["created"])
            for host, part in split_by_host(name, obj, objects)
        }
        files = self._host_translator.files
        certificates = IngressCertificates.of(name, obj, files, objects.secrets.get)
        for path, (secret, _) in certificates.files.items():
            self.certificate_checks.add(path, secret)
        return ServedIngress(
            (obj["created"], name), obj, parts, certificates, _missing_service_notes(parts.values())
        )

    def _queue_host(self, host: str, namespace: str) -> None:
        """Queue the translation of `host` in the queue of `namespace`, which may be ""."""
        self._queue.add(namespace, self._translate_host, host)

    def _on_site_objects_changed(self, key: str, namespace: str) -> None:
        """Queue a site whose objects have changed, and the sites that depend on them."""
        self._queue_host(key, namespace)
        if not self._shares_hosts:
            # A wildcard's namespace may own the hosts below it.
            self._queue_below_if_wildcard(key, namespace)

    def _queue_below_if_wildcard(self, key: str, namespace: str) -> None:
        """Queue the hosts below `key`, if it is a wildcard or matches every host."""
        # `split_key` returns (scope, host).
        if split_key(key)[1][:1] in ("", "*"):
            self._queue.add(namespace, self._queue_hosts_below, (key, namespace))

    def _queue_hosts_below(self, cause: tuple[str, str]) -> int:
        """Queue the hosts below a wildcard, as the namespace that owns them may have changed.

        `cause` is (the wildcard's site key, the namespace whose queue gets the work).
        """
        key, namespace = cause
        scope, host = split_key(key)
        named_hosts = (
            *self._ingress_hosts.keys_by_value,
            *self._host_aliases.keys_by_value,
            *self.gateway.route_sites.keys_by_value,
        )
        suffix = host.lstrip("*")
        for other in (*named_hosts, *self._gateway_hosts):
            # An alias such as `www.*` may overlap any wildcard.
            may_overlap = other.endswith(suffix) or "*" in other.lstrip("*")
            if may_overlap and split_key(other)[0] == scope:
                self._queue_host(other, namespace)
        return 1

    def _update_ingress_notes(self, name: Name) -> None:
        """Recompute the warnings about an Ingress's Services and certificates."""
        self._object_notes.pop(name, None)
        ingress = self._ingresses.get(name)
        if ingress is not None and (
            notes := [
                *ingress.missing_service_notes,
                *self.certificate_checks.notes(ingress.certificates),
            ]
        ):
            self._object_notes[name] = notes

    # From objects of the Gateway API to their hosts

    def _queue_stale_gateway_objects(self) -> None:
        """Queue a step for everything that the Gateway index has marked as stale."""
        namespaces, routes_to_attach, routes_to_translate = self.gateway.stale_work()
        for namespace in namespaces:
            self._queue.add(namespace, self._read_gateways, namespace)
        # A listener may allow namespaces by their labels, and that applies to Ingresses too.
        if relabelled := self.gateway.relabelled_namespaces:
            for ingress in (name for name in self._ingresses if name.namespace in relabelled):
                for host in self._ingresses[ingress].parts:
                    self._on_site_objects_changed(host, ingress.namespace)
            relabelled.clear()
        for route_id in routes_to_attach:
            self._queue.add(route_id.name.namespace, self._attach_route, route_id)
        for route_id in routes_to_translate:
            self._queue.add(route_id.name.namespace, self._translate_route, route_id)
        self.gateway.clear_stale()

    def _read_gateways(self, namespace: str) -> int:
        """Read the Gateways of a namespace, and queue what depends on them; return the cost."""
        changed_sites = set[str]()
        retry = partial(self._queue.add, namespace, self._read_gateways, namespace)
        with self.failed.catch_bugs(("read", f"the Gateways in {namespace}"), retry):
            changed_sites = self.gateway.read_gateways(
                namespace, self._host_translator.files, self.certificate_checks
            )
        for key in changed_sites:
            self._queue_host(key, namespace)
            self._queue_below_if_wildcard(key, namespace)
        self._may_have_unused_files = True
        self._queue_stale_gateway_objects()
        return 1 + len(changed_sites)

    def _attach_route(self, route_id: ObjectId) -> int:
        """Attach a route to its parent Gateways, and queue its translation; return the cost."""
        namespace = route_id.name.namespace
        attachment = None
        step = ("attach", route_id)
        retry = partial(self._queue.add, namespace, self._attach_route, route_id)
        with self.failed.catch_bugs(step, retry, partial(self.gateway.possible_sites_of, route_id)):
            has_changed = self.gateway.attach(route_id)
            attachment = self.gateway.attachments.get(route_id)
            # A failed attempt may have stored the attachment without queueing the steps below.
            if has_changed or self.failed.has_failed(step):
                self._count_paths(route_id, attachment.paths_cost if attachment else 0)
                self._queue.add(namespace, self._enforce_path_limit_after_attach, namespace)
                self._queue.add(namespace, self._translate_route, route_id)
        return max(1, len(attachment.parents), len(attachment.sites)) if attachment else 1

    def _enforce_path_limit_after_attach(self, namespace: str) -> int:
        """Apply the path limit, and read the Ingresses that this drops or restores."""
        self._enforce_path_limit(namespace)
        self._read_changed()
        return 1

    def _translate_route(self, route_id: ObjectId) -> int:
        """Translate a Gateway API route, and queue the affected sites; return the cost.

        If the translation hits a bug, a substitute for the route is used.
        """
        fault = _OVER_PATH_LIMIT if self._is_over_limit(route_id) else None
        namespace = route_id.name.namespace
        if (old := self.gateway.routes.get(route_id)) and old.findings.policies:
            # The CA files of its BackendTLSPolicies may become unused.
            self._may_have_unused_files = True
        changed_sites = set[str]()
        retry = partial(self._queue.add, namespace, self._translate_route, route_id)
        with self.failed.catch_bugs(("translate", route_id), retry):
            changed_sites = self.gateway.translate(route_id, self._host_translator, fault)

        affected_sites = partial(self.gateway.possible_sites_of, route_id)
        with self.failed.catch_bugs(("substitute", route_id), retry, affected_sites):
            if self.failed.has_failed(("translate", route_id)):
                changed_sites = self.gateway.install_fallback(route_id)
            if self.failed.has_failed(("substitute", route_id)):
                # The previous attempt has failed, and may not have queued the route's sites.
                changed_sites |= affected_sites()
            ingress_scope = self.gateway.scopes.get("")
            for key in changed_sites:
                self._on_site_objects_changed(key, namespace)
                if key.startswith("**.") and ingress_scope and ingress_scope.restricts_namespaces:
                    # `allowedRoutes` may now reserve or release the hosts below this wildcard.
                    self._queue_below_if_wildcard(key, namespace)
        new = self.gateway.routes.get(route_id)
        # `matches_cost` counts its matches, plus a cost for their regular expressions. `routes` has
        # one list for each listener port.
        return 1 + (new.matches_cost * len(new.routes) + len(new.pools) if new else 0)

    # From hosts to sites and pools

    def _translate_host(self, key: str) -> int:
        """Rebuild the sites of a host, containing any bug; return the cost in routes."""
        retry = partial(self._queue_host, key, "")
        sites = partial(self._sites_at, key)
        with self.failed.catch_bugs(("make sites", host_of(key)), retry, sites):
            return self._make_sites(key)
        return 1

    def _sites_at(self, key: str) -> set[str]:
        """Return the keys of the sites that the objects of a host name, including aliases."""
        host = hostname_of(key)
        # The host's Gateway API site counts only if a route is attached to it.
        keys = {host_of(key)} & self.gateway.route_sites.keys_by_value.keys()
        for name in self._ingress_hosts.keys_by_value.get(host, ()):
            keys |= {host, *_aliases_in(self.objects.ingresses.get(name, {}))}
        return keys

    def _make_sites(self, key: str) -> int:
        """Make a host's sites from its Ingresses and Gateway routes; return the cost in routes."""
        # A wildcard has two sites: `*.example.com` for Ingresses, `**.example.com` for routes.
        ingress_key = hostname_of(key)
        gateway_key = host_of(key)
        cost = self._translate_ingresses(ingress_key, self._access.owning_namespace(ingress_key))
        cost += self._merge_gateway_routes(gateway_key, self._access.owning_namespace(gateway_key))
        for site in {ingress_key, gateway_key}:
            pools = {*self._hosts[site].translation.pools} if site in self._hosts else set()
            pools.update(
                self._gateway_hosts[site].pool_requests if site in self._gateway_hosts else ()
            )
            self._stale_pools |= self._site_pools.relate(site, pools)
            self._stale_sites.add(site)
        return cost

    def _merge_gateway_routes(self, key: str, owner: str) -> int:
        """Rebuild a site's entry in `_gateway_hosts` from the routes that are allowed there.

        `owner` is the only namespace that may use the site; empty if any may. Return the cost in
        routes.
        """
        scope_name = split_key(key)[0]
        routes = self.gateway.routes_at(key)
        scope = self.gateway.scopes.get(scope_name)
        ingress_host = self._access.host_unless_only_solvers(hostname_of(key))
        self._gateway_hosts.pop(key, None)
        self._route_notes.pop(key, None)
        if scope is None:  # No Gateway listener serves this scope.
            self.gateway.set_refusals(key, {})
            return 0

        # Only the scope "" has Ingresses, whose access rules a route could bypass.
        parts = ingress_host.parts if ingress_host and routes else ()
        config = self._host_translator.config
        why_refused = "" if scope_name else gateway_sites.bypassed_access_rule(parts, config)
        refusals = self._access.refusals_at(key, routes, owner, why_refused)
        self.gateway.set_refusals(key, refusals)
        routes = {route_id: route for route_id, route in routes.items() if route_id not in refusals}
        # Unless hosts are shared, requests fall through only to wildcards of these namespaces.
        trusted = owner, scope.gateway.namespace

        def may_fall_through_to(wildcard: str) -> bool:
            """Return whether requests that match no route here may go on to `wildcard`."""
            wildcard_key = site_key(scope_name, wildcard)
            has_routes = wildcard_key in self.gateway.route_sites.keys_by_value
            return self._shares_hosts or (
                has_routes and self._access.owning_namespace(wildcard_key) in trusted
            )

        # The keys of `scope.listeners` are (whether the listener has TLS, its host).
        has_listener = any((tls, split_key(key)[1]) in scope.listeners for tls in (False, True))
        if not routes and not has_listener:
            return 0

        ingress_entries = ingress_host.translation.entries if ingress_host else ((), ())
        tables = gateway_sites.tables_of(key, scope, routes, ingress_entries, may_fall_through_to)
        if why_refused:  # Only ACME solvers remain, and challenges arrive by plain HTTP.
            tables = tables._replace(challenges=Site(tables.challenges.plain))
        is_excluded = any(
            self.gateway.listener_excluding(key, part.name.namespace, has_tls=True)
            for part in parts
        )
        # If the HTTPS listener excludes an Ingress here, keep the HTTPS table only if a route is
        # attached with TLS. The keys of `route.sites[key]` say whether a listener has TLS.
        has_tls_route = any(True in route.sites[key] for route in routes.values())
        if tables.site and is_excluded and not has_tls_route:
            tables = tables._replace(site=replace(tables.site, secure=()))

        by_pool: dict[PoolName, list[tuple[Age, ObjectId, PoolSettings]]] = {}
        for route_id, route in routes.items():
            for pool, wanted in route.pools:
                by_pool.setdefault(pool, []).append((self.gateway.age(route_id), route_id, wanted))
        self._gateway_hosts[key] = _GatewayHost(tables, by_pool)

        # `texts` maps each warning to whether it says that a route takes requests from an Ingress.
        # Those come first, as the list is cut off.
        notes = {
            object_id: sorted(texts, key=texts.__getitem__, reverse=True)[:FINDINGS_MAX]
            for object_id, texts in tables.notes.items()
            if texts
        }
        if tls_part := next(
            (part for part in parts if part.spec["tls"] or self._default_secret), None
        ):
            # Warn the routes whose HTTPS depends on an Ingress. A long status loses its end, so
            # these warnings go first.
            for object_id, note in gateway_sites.https_notes(
                key, routes, tables.shared_site, tls_part
            ):
                notes.setdefault(object_id, []).insert(0, note)
        elif scope_name and (global_rule := gateway_sites.global_access_rule(config)):
            note = f"`{global_rule}` in the controller's ConfigMap does not protect {scope.gateway}"
            notes = {object_id: [note] for object_id in routes}
        if notes:
            self._route_notes[key] = notes
        return len(tables.shared_site.plain) + len(tables.shared_site.secure)

    def _translate_ingresses(self, host: str, owner: str) -> int:
        """Rebuild a host's entry in `_hosts` from the Ingress objects that are allowed there.

        `owner` is the only namespace that may use the host; empty if any may. Return the cost in
        routes.
        """
        names = sorted(
            self._ingress_hosts.keys_by_value.get(host, ()),
            key=lambda name: self._ingresses[name].age,
        )
        names.sort(key=lambda name: self._access.is_solver(host, name))  # ACME solvers go last.
        rejected = self._access.rejected_at(host, names, owner)
        ingresses = [self._ingresses[name] for name in names if name not in rejected]

        old = self._hosts.get(host)
        new = None
        if ingresses:
            parts = [ingress.parts[host] for ingress in ingresses]
            parts, translation = self._translate_parts(host, parts, old)
            sites = _group_into_sites(host, translation, ingresses)
            # These parts also cover other names, through a wildcard or an alias.
            covering_parts = [
                part
                for part in parts
                if ("*" in host or len(sites) > 1) and not is_solver(host, part)
            ]
            new = self._hosts[host] = TranslatedHost(
                ingresses[0].age,
                parts,
                translation,
                sites,
                has_only_solvers=all(is_solver(host, part) for part in parts),
                access_rule_ages=[
                    self._ingresses[part.name].age
                    for part in covering_parts
                    if gateway_sites.has_access_rule(part)
                ],
            )
            rejected |= translation.rejected
        else:
            self._hosts.pop(host, None)
            self.failed.forget((HOST_STEP, host))

        self._host_faults.pop(host, None)
        if rejected or (new and new.translation.notes):
            self._host_faults[host] = rejected, new.translation.notes if new else {}
        aliases = self._host_aliases.relate(host, new.sites.keys() - {host} if new else ())
        self._stale_sites |= {host, *aliases}

        # If the access rules of a wildcard or alias have changed, or the names that they cover,
        # other Gateway routes may be refused at these names; see `host_access`.
        old_access_rules, new_access_rules = (
            (version.access_rule_ages, {*version.sites})
            if version and version.access_rule_ages
            else None
            for version in (old, new)
        )
        if old_access_rules != new_access_rules and self.gateway.scopes:
            for covered_host in {host, *aliases}:
                self._queue_host(covered_host, "")
                self._queue_below_if_wildcard(covered_host, "")

        # An alias competes for the ownership of its name with the objects that have it as a host.
        if not self._shares_hosts and _ownership_inputs(old) != _ownership_inputs(new):
            for alias in aliases:
                if (
                    alias in self._ingress_hosts.keys_by_value
                    or host_of(alias) in self.gateway.route_sites.keys_by_value
                ):
                    self._on_site_objects_changed(alias, "")
        return 1 + (len(new.translation.plain) + len(new.translation.secure) if new else 0)

    def _translate_parts(
        self, host: str, parts: list[HostIngress], old: TranslatedHost | None
    ) -> tuple[list[HostIngress], HostRoutes]:
        """Return (the parts, with substitutes for those that hit a bug; their translation)."""
        with self.failed.catch_bugs((HOST_STEP, host), partial(self._queue_host, host, "")):
            if old and old.parts == parts and not old.is_outdated:
                return parts, old.translation
            return parts, self._host_translator.translate(host, parts)

        # The translation has hit a bug. Find the parts that cause it, and replace them.
        previous = {part.name: part for part in old.parts} if old else {}
        parts = [self._part_or_substitute(host, part, previous.get(part.name)) for part in parts]
        return parts, self._host_translator.translate(host, parts)

    def _part_or_substitute(
        self, host: str, part: HostIngress, previous: HostIngress | None
    ) -> HostIngress:
        """Return `part` if it can be translated alone, or else a substitute.

        The substitute is the part's previous version, unless the new one may have a stricter access
        rule. Without a safe previous version it is a rejected part, whose paths answer 503.
        """
        with Contained(SUBSYSTEM):
            self._host_translator.translate(host, [part])
            return part
        if previous and not previous.fault:
            is_unchanged = replace(part, services=previous.services) == previous
            if is_unchanged or not gateway_sites.has_access_rule(part):
                return previous
        return replace(part, fault=BUG_REASON)

    def _site_of(self, key: str) -> Site | None:
        """Return the site for a host, combined from its Ingress objects and Gateway routes."""
        site = self._access.ingress_site_of(key)
        gateway_host = self._gateway_hosts.get(host_of(key))
        ingress_host = self._access.host_unless_only_solvers(key)
        if gateway_host and (gateway_site := gateway_host.tables.site):
            if site is None or (
                ingress_host is None and (gateway_site.plain or gateway_site.secure)
            ):
                # A route's host wins over an Ingress's alias of the same name.
                site = gateway_site if key == host_of(key) else None
            elif ingress_host and not (
                site.client_check
                or site.passthrough
                or gateway_sites.bypassed_access_rule(
                    ingress_host.parts, self._host_translator.config
                )
            ):
                # Serve Ingresses and routes from one merged table, that of `shared_site`, as no
                # host-wide rule forbids it.
                site = gateway_sites.with_certificates(gateway_host.tables.shared_site, site)

        # The paths of ACME solvers, whether routes or Ingresses, come before all others.
        site = with_challenges(site, gateway_host.tables.challenges if gateway_host else None)
        if ingress_host is None and key in self._hosts:
            site = with_challenges(site, self._hosts[key].sites.get(key))
        return site

    def _merged_pool(self, name: PoolName) -> PoolSettings | None:
        """Return a pool with all requested settings merged, oldest first; None if unused."""
        merged: dict[PoolName, PoolSettings] = {}
        site_keys = sorted(self._site_pools.keys_by_value.get(name, ()))
        hosts = filter(None, map(self._hosts.get, site_keys))
        requests = [
            (host.age, host.translation.pools[name])
            for host in hosts
            if name in host.translation.pools
        ]
        requests += [(age, wanted) for age, _, wanted in self._requested_by_routes(name, site_keys)]
        for _, wanted in sorted(requests, key=lambda request: request[0]):
            add_pool(merged, name, wanted)
        return merged.get(name)

    def _requested_by_routes(
        self, name: PoolName, keys: Iterable[str]
    ) -> Iterator[tuple[Age, ObjectId, PoolSettings]]:
        """Yield (age, route, settings) for each route at the sites `keys` that uses a pool."""
        hosts = filter(None, map(self._gateway_hosts.get, keys))
        return (request for host in hosts for request in host.pool_requests.get(name, ()))

    def _update_pool_notes(self, name: PoolName, pool: PoolSettings) -> None:
        """Record a warning for each object whose settings the merged `pool` does not have."""
        keys = sorted(self._site_pools.keys_by_value[name])
        # These are pairs of (object, the settings that it asks for).
        requests = [request[1:] for request in self._requested_by_routes(name, keys)]
        for host in filter(None, map(self._hosts.get, keys)):
            requests += [
                (ObjectId(_INGRESS, ingress), wanted)
                for ingress, wanted in host.translation.pool_requests.get(name, ())
            ]
        if notes := {
            object_id: note
            for object_id, wanted in requests
            if (note := overridden_settings(name, wanted, pool))
        }:
            self._pool_notes[name] = notes

    def _publish_routes(self) -> None:
        """Rebuild the stale sites and pools, and replace `routes` if anything has changed."""
        old = self.routes
        new_sites = dict[str, Site | None]()
        new_pools = dict[PoolName, PoolSettings | None]()
        for key in self._stale_sites:
            retry = partial(self._stale_sites.add, key)
            with self.failed.catch_bugs(("publish site", key), retry, partial(self._sites_at, key)):
                new_sites[key] = self._site_of(key)
        for name in self._stale_pools:
            sites_using_pool = self._site_pools.keys_by_value.get(name, set()).copy
            retry = partial(self._stale_pools.add, name)
            with self.failed.catch_bugs(("publish pool", name), retry, sites_using_pool):
                pool = new_pools[name] = self._merged_pool(name)
                self._pool_notes.pop(name, None)
                if pool is not None:
                    self._update_pool_notes(name, pool)

        # `updated` deletes the keys whose new value is None, and returns the old mapping itself if
        # nothing differs.
        hosts = updated(old.sites.hosts, new_sites)
        pools = updated(old.pools, new_pools)
        self._stale_sites.clear()
        self._stale_pools.clear()
        is_unchanged = hosts is old.sites.hosts and pools is old.pools
        if not is_unchanged or self._default_file != old.sites.default_certificate:
            sites = Sites(hosts, frozenset(pools), self._default_file)
            self.routes = replace(old, sites=sites, pools=pools)
        if self.gateway.gateways != old.gateways:
            self.routes = replace(self.routes, gateways=self.gateway.gateways)

    def _publish_findings(self) -> None:
        """Collect the rejections and warnings of all hosts and pools into new `findings`."""
        findings = IngressFindings(dict(self.objects.ingresses))
        # The inner dicts serve as ordered sets of warnings.
        ingress_notes = {name: dict.fromkeys(notes) for name, notes in self._object_notes.items()}
        for _, (rejected, host_notes) in sorted(self._host_faults.items()):
            findings.rejected.update(rejected)
            for name, notes in host_notes.items():
                ingress_notes.setdefault(name, {}).update(dict.fromkeys(notes))

        # Warnings about shared pools and hosts may concern an Ingress or a Gateway API route.
        route_notes: dict[ObjectId, list[str]] = {}
        sharing_notes = [
            pair for _, texts in sorted(self._pool_notes.items()) for pair in texts.items()
        ]
        for _, site_notes in sorted(self._route_notes.items()):
            sharing_notes += (
                (object_id, note) for object_id, notes in site_notes.items() for note in notes
            )
        for object_id, note in sharing_notes:
            if object_id.kind == _INGRESS:
                ingress_notes.setdefault(object_id.name, {})[note] = None
            else:
                route_notes.setdefault(object_id, []).append(note)
        findings.gateway = self.gateway.findings(route_notes)

        for kind, name in (
            object_id for dropped in self._over_limit.values() for object_id in dropped
        ):
            if kind == _INGRESS:
                findings.rejected[name] = _OVER_PATH_LIMIT.message
        # Hosts that are still queued may hold the faults of deleted objects.
        findings.rejected = {
            name: reason for name, reason in findings.rejected.items() if name in findings.objects
        }
        findings.notes = {
            name: list(notes) for name, notes in ingress_notes.items() if name in findings.objects
        }
        self.findings = findings


def _hosts_in(ingress: Object | None) -> set[str]:
    """Return the hosts and aliases that an Ingress names, without translating it."""
    hosts = set[str]()
    if ingress is not None:
        with suppress(AttributeError, LookupError, TypeError):  # A saved object may be damaged.
            hosts.update(rule.get("host", "") for rule in ingress["spec"].get("rules") or [{}])
            hosts.update(_aliases_in(ingress))
    return hosts


def _aliases_in(ingress: Object) -> list[str]:
    """Return the host names in an Ingress's annotation `server-alias`."""
    texts = (ingress.get("annotations", {}).get(f"{prefix}server-alias", "") for prefix in PREFIXES)
    return " ".join(texts).lower().replace(",", " ").split()


def _may_restrict(name: Name, obj: Object) -> bool:
    """Return whether the annotations of an Ingress may refuse some clients."""
    return gateway_sites.has_access_rule(HostIngress(name, obj["annotations"], obj["spec"], {}, {}))


def _substitute(
    name: Name, obj: Object, old: ServedIngress | None, secrets: Mapping[Name, Object]
) -> ServedIngress:
    """Return a stand-in for an Ingress whose split has hit a bug.

    That is its last good version. If there is none, or the new one may have a stricter access rule,
    it is a rejected version, whose paths answer 503.
    """
    if old is not None:
        old_secrets = (pair for part in old.parts.values() for pair in part.secrets.items())
        has_same_secrets = all(
            secrets.get(Name(name.namespace, secret_name)) is old_secret
            for secret_name, old_secret in old_secrets
        )
        if (obj is old.obj and has_same_secrets) or not _may_restrict(name, obj):
            return old
    parts = split_by_host(name, obj, ClusterObjects())
    rejected = {host: replace(part, fault=BUG_REASON) for host, part in parts}
    certificates = old.certificates if old else IngressCertificates()
    return ServedIngress((obj["created"], name), obj, rejected, certificates, ())


def _missing_service_notes(parts: Iterable[HostIngress]) -> list[str]:
    """Return warnings about the Services and ports that `parts` name but cannot use."""
    notes: dict[str, None] = {}
    for part in parts:
        for name, port in dict.fromkeys(services_in(part.spec)):
            service = part.services.get(name)
            # An ExternalName Service need not list the port.
            if len(notes) == FINDINGS_MAX or (service and service["external"]):
                continue
            if fault := fault_of_port(Name(part.name.namespace, name), service, port):
                notes[f"service {name}: {fault}"] = None
    return list(notes)


def _path_count(ingress: Object | None) -> int:
    """Return the number of paths in an Ingress; an empty rule or Ingress counts as one path."""
    if ingress is None:
        return 0
    rules = ingress["spec"].get("rules", ())
    return sum(len(rule.get("http", {}).get("paths", ())) or 1 for rule in rules) or 1


def _ownership_inputs(host: TranslatedHost | None) -> object:
    """Return a host's age and names; if these change, its aliases may get another owner."""
    return host and (host.age, set(host.sites))


def _group_into_sites(
    host: str, translation: HostRoutes, ingresses: Sequence[ServedIngress]
) -> dict[str, Site]:
    """Group a host's translation into one site for each name: its own, and its aliases."""
    routes_by_name: dict[str, tuple[list[RouteSettings], list[RouteSettings]]] = {}
    # `side` is 0 for the HTTP routes, and 1 for the HTTPS routes.
    for side, table in enumerate((translation.plain, translation.secure)):
        for route in table:
            routes_by_name.setdefault(route.host or "", ([], []))[side].append(route)
    # Clients may get one of the first `named_count` files, which `spec.tls` lists for the host,
    # even if its certificate is not valid for that name.
    files, named_count = (
        candidate_files(host, [ingress.certificates for ingress in ingresses]) if host else ((), 0)
    )
    return {
        name: Site(
            tuple(plain),
            tuple(secure),
            files,
            named_count,
            translation.passthrough if name == host else None,
            translation.client_check,
        )
        for name, (plain, secure) in routes_by_name.items()
    }
