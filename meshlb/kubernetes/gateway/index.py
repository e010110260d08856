"""Caches the translations of Gateways and routes, and records which objects each has read.

When a Service changes, for example, only the translations that looked it up become stale.
`ingresses` fetches these with `stale`, and decides when to redo them.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from meshlb.config.schema import KubernetesSettings
from meshlb.config.schema.sites import site_key, split_key
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.certificates import CertificateChecks
from meshlb.kubernetes.failures import BUG_REASON
from meshlb.kubernetes.gateway.attachment import (
    Attachment,
    Scope,
    admits,
    attach,
    covers,
    host_of,
    scopes_of,
    shared_hosts,
    wider_hosts,
)
from meshlb.kubernetes.gateway.listeners import gateways_of
from meshlb.kubernetes.gateway.objects import (
    ROUTE_KINDS,
    Fault,
    Gateway,
    GatewayFindings,
    GatewayListener,
    Lookup,
    ObjectId,
    RouteFindings,
)
from meshlb.kubernetes.gateway.policies import POLICY_KINDS, services_of
from meshlb.kubernetes.gateway.routes import (
    GatewayRoute,
    closed_route,
    may_restrict,
    refused,
    translate_route,
)
from meshlb.kubernetes.hosts import HostTranslator
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.relations import Relation, updated
from meshlb.kubernetes.secret_files import SecretFiles


class GatewayIndex:
    """Keeps the translations of Gateways and routes. Its methods block.

    Attributes:
        gateways: those of the controller's classes. It is replaced, so another thread may read it.
        scopes: their listeners in use; see `scopes_of`.
        attachments: where each route is to be served.
        routes: the translations, which follow `attachments` once the limits have been checked.
        sites_of: the keys of their sites.
        relabelled: the namespaces whose labels may have changed; `ingresses` clears this set.
    """

    def __init__(self, settings: KubernetesSettings | None) -> None:
        """Begin without objects; without `settings`, no Gateway is served."""
        self._settings = settings
        self._home = ""
        if settings is not None:
            own = settings.gateway_service or settings.status_service or settings.gateway or ""
            self._home = own.partition("/")[0]
        self._objects: dict[tuple[str, str], dict[str, Object]] = {}
        self.gateways: Mapping[Name, Gateway] = {}
        self.scopes: dict[str, Scope] = {}
        self.attachments: dict[ObjectId, Attachment] = {}
        self.routes: dict[ObjectId, GatewayRoute] = {}
        self.sites_of = Relation[ObjectId, str]()
        self.relabelled = set[str]()
        self._read_by_gateways = Relation[str, ObjectId]()
        self._read_by_parents = Relation[ObjectId, ObjectId]()
        self._read_by_rules = Relation[ObjectId, ObjectId]()
        self._stale_namespaces = set[str]()
        self._stale_parents = set[ObjectId]()
        self._stale_rules = set[ObjectId]()
        self._stale_findings = set[ObjectId]()
        self._oldest: dict[str, tuple[str, Name]] = {}
        self._refusals: dict[str, Mapping[ObjectId, Fault]] = {}
        self._notes: Mapping[ObjectId, list[str]] = {}
        self._findings = GatewayFindings()

    @property
    def secrets(self) -> Iterator[Name]:
        """The Secrets that Gateways name."""
        return (name for kind, name in self._read_by_gateways.keys if kind == "Secret")

    @property
    def files(self) -> set[Path]:
        """The files of these Secrets, and those with the CAs of policies."""
        policies = (each for route in self.routes.values() for each in route.findings.policies)
        return {*_certificates_of(self.gateways), *(each.file for each in policies if each.file)}

    def put(self, changed: ObjectId, manifest: Object | None) -> None:
        """Store an object's new version (None if deleted), and mark its dependents as stale."""
        kind, name = changed
        if kind == "Namespace":
            self.relabelled.add(name.name)
        elif kind in POLICY_KINDS:
            services = services_of(name, manifest)
            for each in services | services_of(name, Lookup(self._objects).get(kind, name)):
                self._put(
                    ObjectId(kind, Name(each, name.name)), manifest if each in services else None
                )
        self._put(changed, manifest)

    def _put(self, changed: ObjectId, manifest: Object | None) -> None:
        kind, (namespace, name) = changed
        known = self._objects.setdefault((kind, namespace), {})
        if manifest is not None:
            known[name] = manifest
        else:
            known.pop(name, None)
            if not known:
                del self._objects[kind, namespace]
        asked = changed, ObjectId(kind, Name(namespace, ""))
        self._stale_namespaces.update(self._read_by_gateways.keys_of(asked))
        self._stale_rules.update(self._read_by_rules.keys_of(asked))
        if kind == "Gateway":
            self._stale_namespaces.add(namespace)
        elif kind in ROUTE_KINDS:
            self._stale_parents.add(changed)
        else:
            self._stale_parents.update(self._read_by_parents.keys_of(asked))

    def stale(self) -> tuple[set[str], set[ObjectId], set[ObjectId]]:
        """Return the stale arguments for (`read_gateways`, `attach`, `translate`)."""
        return self._stale_namespaces, self._stale_parents, self._stale_rules

    def clear_stale(self) -> None:
        """Forget the result of `stale`, once all of it is queued."""
        self._stale_namespaces, self._stale_parents, self._stale_rules = set(), set(), set()

    def read_gateways(
        self, namespace: str, files: SecretFiles, checks: CertificateChecks
    ) -> set[str]:
        """Read the Gateways of a namespace, and return the keys of the sites that this changes."""
        lookup = Lookup(self._objects)
        new = {}
        if self._settings is not None and ("Gateway", namespace) in self._objects:
            new = gateways_of(namespace, lookup, files, self._settings)
        self._read_by_gateways.relate(namespace, lookup.asked)
        for path, secret in _certificates_of(new).items():
            checks.add(path, secret)
        old = {name: each for name, each in self.gateways.items() if name.namespace == namespace}
        gateways = updated(self.gateways, dict.fromkeys(old) | new)
        for name in old.keys() | new.keys():
            if name not in old or name not in new or old[name].listeners != new[name].listeners:
                asked = [ObjectId("Gateway", name)]
                self._stale_parents.update(self._read_by_parents.keys_of(asked))
        was = scopes_of(old)
        now = scopes_of({name: gateways[name] for name in new})
        others = (each for each in self.scopes.items() if each[1].gateway.namespace != namespace)
        changed = [
            (n, each) for n, each in (*was.items(), *now.items()) if was.get(n) != now.get(n)
        ]
        keys = {site_key(name, host) for name, scope in changed for _, host in scope.listeners}
        if names := dict(changed):
            keys.update(key for key in self.sites_of.keys if split_key(key)[0] in names)
        self.gateways, self.scopes = gateways, dict(others) | now
        return keys

    def attach(self, name: ObjectId) -> bool:
        """Attach a route to its parents, and return whether it has to be translated."""
        manifest = Lookup(self._objects).get(*name)
        lookup = Lookup(self._objects)
        old = self.attachments.get(name)
        if manifest is None:
            self.attachments.pop(name, None)
        else:
            self.attachments[name] = attach(name, manifest, lookup, self.gateways, self.scopes)
        self._read_by_parents.relate(name, lookup.asked)
        return self.attachments.get(name) != old

    def translate(self, name: ObjectId, hosts: HostTranslator, fault: Fault | None) -> set[str]:
        """Translate a route, or refuse it with `fault`; return the keys of its changed sites."""
        lookup = Lookup(self._objects, home=self._home)
        new = None
        if (attachment := self.attachments.get(name)) is not None:
            if attachment.parents and fault is None:
                new = translate_route(name, attachment, lookup, hosts)
            else:
                found = RouteFindings(attachment.manifest, attachment.parents)
                new = GatewayRoute(refused(found, fault) if fault else found)
        self._read_by_rules.relate(name, lookup.asked)
        return self._store(name, new)

    def substitute(self, name: ObjectId) -> set[str]:
        """Close a route that `translate` has failed on, unless its last translation is safe."""
        old = self.routes.get(name)
        attachment = self.attachments[name]
        manifest = attachment.manifest
        if (
            old
            and old.sites == attachment.sites
            and (old.findings.manifest["spec"] == manifest["spec"] or not may_restrict(manifest))
        ):
            return set()
        fault = Fault("UnsupportedValue", BUG_REASON)
        return self._store(name, closed_route(name, attachment, fault))

    def sites_asked_by(self, name: ObjectId, manifest: Object | None = None) -> set[str]:
        """Return the sites that a route has or may get, without relying on `attach`."""
        keys = set(self.sites_of.values.get(name, ()))
        lookup = Lookup(self._objects)
        spec = (manifest or lookup.get(*name) or {}).get("spec", {})
        with suppress(AttributeError, TypeError):  # Its form is unknown, so it names no site.
            parents = {
                Name(each.get("namespace") or name.name.namespace, each.get("name"))
                for each in spec.get("parentRefs") or ()
            }
            hosts = [host_of(each) for each in spec.get("hostnames") or [""]]
            for scope, (gateway, listeners) in self.scopes.items():
                for each in listeners.values() if gateway in parents else ():
                    if admits(each, gateway, name.name.namespace, lookup):
                        keys.update(site_key(scope, host) for host in shared_hosts(each, hosts))
        return keys

    def _store(self, name: ObjectId, new: GatewayRoute | None) -> set[str]:
        old = self.routes.get(name)
        keys = set() if new == old else self.sites_of.relate(name, new.sites.keys() if new else ())
        if new is None:
            self.routes.pop(name, None)
        else:
            self.routes[name] = new
        self._stale_findings.add(name)
        for key in keys:
            self._oldest.pop(key, None)
        return keys

    def age(self, name: ObjectId) -> tuple[str, Name]:
        """Return when a translated route was created, and its name."""
        return self.routes[name].findings.manifest["created"], name.name

    def oldest_at(self, key: str) -> tuple[str, Name] | None:
        """Return the `age` of a site's oldest route; cached, as hosts below a wildcard need it."""
        if key not in self._oldest and (names := self.claiming(key)):
            self._oldest[key] = min(map(self.age, names))
        return self._oldest.get(key)

    def claiming(self, key: str) -> list[ObjectId]:
        """Return the routes that ask for more than ACME challenges at a site."""
        return [each for each in self.sites_of.keys.get(key, ()) if not self.routes[each].is_solver]

    def routes_at(self, key: str) -> dict[ObjectId, GatewayRoute]:
        """Return the routes that ask for a site, the oldest one first."""
        names = self.sites_of.keys.get(key, ())
        ordered = sorted(names, key=lambda each: (self.age(each)[0], str(each.name), each.kind))
        return {name: self.routes[name] for name in ordered}

    def excluding(self, key: str, namespace: str, *, has_tls: bool) -> GatewayListener | None:
        """Return the listener of a site, if its `allowedRoutes` exclude a namespace."""
        name, host = split_key(key)
        if (scope := self.scopes.get(name)) is None:
            return None
        listener = scope.listener_of(host_of(host), has_tls=has_tls)
        if listener is None or admits(listener, scope.gateway, namespace, Lookup(self._objects)):
            return None
        return listener

    def why_reserved(self, key: str, namespace: str) -> str:
        """Return why `allowedRoutes` reserve a site against `namespace`; empty if they do not."""
        name, hostname = split_key(key)
        if name not in self.scopes or not self.scopes[name].is_restricted:
            return ""
        host = host_of(hostname)
        if "*" in host.removeprefix("**"):  # An alias such as `www.*` comes before wildcards.
            ending = host.rpartition("*")[2]
            wide = sorted(
                e for e in self.sites_of.keys if e.startswith("**.") and e.endswith(ending)
            )
            reasons = (self.why_reserved(each, namespace) for each in wide)
            if reason := next(filter(None, reasons), ""):
                return reason
        for has_tls in (False, True):
            if (listener := self.excluding(key, namespace, has_tls=has_tls)) is None:
                continue
            # A catch-all route at a listener without a host must not shut out all Ingress objects.
            widest = host_of(listener.hostname) if listener.hostname else host
            keys = (site_key(name, e) for e in (host, *wider_hosts(host)) if covers(widest, e))
            sides = (self.routes[n].sites[k] for k in keys for n in self.claiming(k))
            if any(has_tls in each for each in sides):
                return (
                    f"the listener {listener.name} of the Gateway {self.scopes[name].gateway} has"
                    f" routes for {hostname or 'any host'}, and does not allow the namespace"
                    f" {namespace}; use another host, or ask its owner to change `allowedRoutes`"
                )
        return ""

    def refuse(self, key: str, refusals: Mapping[ObjectId, Fault]) -> None:
        """Record which routes are not served at a site, in place of the earlier ones."""
        self._stale_findings.update(self._refusals.pop(key, ()), refusals)
        if refusals:
            self._refusals[key] = refusals

    def findings(self, notes: Mapping[ObjectId, list[str]]) -> GatewayFindings:
        """Return what became of all objects; `notes` are those about shared hosts and pools."""
        old = self._findings
        stale = self._stale_findings
        stale.update(n for n in (*notes, *self._notes) if notes.get(n) != self._notes.get(n))
        self._notes = notes
        routes = updated(old.routes, {name: self._findings_of(name) for name in stale})
        if routes is not old.routes or self.gateways is not old.gateways:
            attached = Counter(old.attached)
            for name in stale:
                attached.subtract(_listeners_of(old.routes.get(name)))
                attached.update(_listeners_of(routes.get(name)))
            self._findings = GatewayFindings(self.gateways, routes, +attached)
        stale.clear()
        return self._findings

    def _findings_of(self, name: ObjectId) -> RouteFindings | None:
        """Return a route's findings. A parent refuses the route if all its hosts are refused."""
        if (route := self.routes.get(name)) is None:
            return None
        faults: dict[Name, list[Fault | None]] = {}
        for key in sorted(route.sites):
            if scope := self.scopes.get(split_key(key)[0]):
                faults.setdefault(scope.gateway, []).append(self._refusals.get(key, {}).get(name))
        whole = {gateway: listed[0] for gateway, listed in faults.items() if all(listed)}
        partly = (e.message for g, listed in faults.items() for e in listed if e and g not in whole)
        found = route.findings
        parents = (replace(e, refused=e.refused or whole.get(e.gateway)) for e in found.parents)
        notes = dict.fromkeys((*found.notes, *partly, *self._notes.get(name, ())))
        return replace(found, parents=tuple(parents), notes=tuple(notes))


def _listeners_of(found: RouteFindings | None) -> set[tuple[Name, str]]:
    parents = (each for each in found.parents if not each.refused) if found else ()
    return {(each.gateway, listener) for each in parents for listener in each.listeners}


def _certificates_of(gateways: Mapping[Name, Gateway]) -> dict[Path, Name]:
    listeners = (each for gateway in gateways.values() for each in gateway.listeners)
    return {path: name for each in listeners for path, name in each.certificates.items()}
