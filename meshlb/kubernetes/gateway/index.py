"""Caches the translations of Gateways and routes, and records which objects each has read.

When a Service changes, for example, only the translations that looked it up become stale. The
module `ingresses` fetches these with `stale_work`, and decides when to redo them. There are three
steps: `read_gateways` reads the Gateways of a namespace, `attach` finds the listeners of a route
(an HTTPRoute or a GRPCRoute), and `translate` translates its rules.

A site holds the routing tables of one host. Its key consists of the host and a scope, which names a
group of listeners that serve the same sites. An ACME solver is a temporary route that only answers
a certificate challenge.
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
    allows_namespace,
    attach,
    covering_wildcards,
    covers,
    host_of,
    intersect_hosts,
    scopes_of,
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
from meshlb.kubernetes.gateway.policies import POLICY_KINDS, target_services
from meshlb.kubernetes.gateway.routes import (
    GatewayRoute,
    fail_closed_route,
    may_restrict_access,
    translate_route,
    with_refusal,
)
from meshlb.kubernetes.hosts import HostTranslator
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.relations import Relation, updated
from meshlb.kubernetes.secret_files import SecretFiles


class GatewayIndex:
    """Keeps the translations of Gateways and routes. Its methods block.

    Attributes:
        gateways: the Gateways of this controller's classes. The mapping is replaced and never
            modified, so another thread may read it.
        scopes: the listeners that are in use, grouped by scope; see `scopes_of`.
        attachments: the listeners and sites at which each route is to be served.
        routes: the translation of each route. It is updated later than `attachments`, once the
            limits of the route's namespace have been checked.
        route_sites: relates each translated route to the keys of its sites. Its `values_by_key` is
            keyed by route, and its `keys_by_value` by site.
        relabelled_namespaces: the namespaces whose labels may have changed; `ingresses` clears this
            set.
    """

    def __init__(self, settings: KubernetesSettings | None) -> None:
        """Begin without objects; without `settings`, no Gateway is served."""
        self._settings = settings
        self._node_namespace = ""
        """The namespace in which meshlb's nodes run; empty if it is not known."""
        if settings is not None:
            own_object = (
                settings.gateway_service or settings.status_service or settings.gateway or ""
            )
            # These settings have the form `NAMESPACE/NAME`.
            self._node_namespace = own_object.partition("/")[0]
        self._objects: dict[tuple[str, str], dict[str, Object]] = {}
        """All objects, keyed by (kind, namespace) and then by name."""
        self.gateways: Mapping[Name, Gateway] = {}
        self.scopes: dict[str, Scope] = {}
        self.attachments: dict[ObjectId, Attachment] = {}
        self.routes: dict[ObjectId, GatewayRoute] = {}
        self.route_sites = Relation[ObjectId, str]()
        self.relabelled_namespaces = set[str]()

        # The objects that each step has looked up: by namespace for Gateways, otherwise by route.
        self._gateway_dependencies = Relation[str, ObjectId]()
        self._attachment_dependencies = Relation[ObjectId, ObjectId]()
        self._translation_dependencies = Relation[ObjectId, ObjectId]()

        # The namespaces and routes for which a step has to be repeated.
        self._stale_namespaces = set[str]()
        self._stale_attachments = set[ObjectId]()
        self._stale_translations = set[ObjectId]()
        self._stale_findings = set[ObjectId]()
        """The routes whose outcome `findings` has to compute again."""

        self._oldest_by_site: dict[str, tuple[str, Name]] = {}
        """The cached results of `oldest_at`, by site key."""
        self._refusals: dict[str, Mapping[ObjectId, Fault]] = {}
        """The routes that each site refuses, with the reasons, by site key."""
        self._notes: Mapping[ObjectId, list[str]] = {}
        """The notes that were last passed to `findings`."""
        self._findings = GatewayFindings()

    @property
    def secrets(self) -> Iterator[Name]:
        """The Secrets that Gateways refer to."""
        return (name for kind, name in self._gateway_dependencies.keys_by_value if kind == "Secret")

    @property
    def files(self) -> set[Path]:
        """The files in use: the certificates of Gateways, and the CA certificates of policies."""
        policies = (policy for route in self.routes.values() for policy in route.findings.policies)
        return {
            *_certificates_of(self.gateways),
            *(policy.ca_file for policy in policies if policy.ca_file),
        }

    def put(self, changed: ObjectId, manifest: Object | None) -> None:
        """Store an object's new version (None if deleted), and mark its dependents as stale."""
        kind, name = changed
        if kind == "Namespace":
            self.relabelled_namespaces.add(name.name)
        elif kind in POLICY_KINDS:
            # A policy is also stored under `NAMESPACE/SERVICE` for each Service that it targets.
            # Remove it from the Services that only its previous version targeted.
            new_targets = target_services(name, manifest)
            old_targets = target_services(name, Lookup(self._objects).get(kind, name))
            for service in new_targets | old_targets:
                self._put(
                    ObjectId(kind, Name(service, name.name)),
                    manifest if service in new_targets else None,
                )
        self._put(changed, manifest)

    def _put(self, changed: ObjectId, manifest: Object | None) -> None:
        kind, (namespace, name) = changed
        by_name = self._objects.setdefault((kind, namespace), {})
        if manifest is not None:
            by_name[name] = manifest
        else:
            by_name.pop(name, None)
            if not by_name:
                del self._objects[kind, namespace]

        # A step depends on the object if it has read it, or has listed its kind in the namespace.
        dependencies = changed, ObjectId(kind, Name(namespace, ""))
        self._stale_namespaces.update(self._gateway_dependencies.keys_of(dependencies))
        self._stale_translations.update(self._translation_dependencies.keys_of(dependencies))
        if kind == "Gateway":
            # If its listeners have changed, `read_gateways` will mark its routes as stale.
            self._stale_namespaces.add(namespace)
        elif kind in ROUTE_KINDS:
            self._stale_attachments.add(changed)
        else:
            self._stale_attachments.update(self._attachment_dependencies.keys_of(dependencies))

    def stale_work(self) -> tuple[set[str], set[ObjectId], set[ObjectId]]:
        """Return the work that has to be redone, as three sets.

        These are the namespaces for `read_gateways`, the routes for `attach`, and the routes for
        `translate`.
        """
        return self._stale_namespaces, self._stale_attachments, self._stale_translations

    def clear_stale(self) -> None:
        """Forget the result of `stale_work`, once the caller has queued all of that work."""
        self._stale_namespaces = set()
        self._stale_attachments = set()
        self._stale_translations = set()

    def read_gateways(
        self, namespace: str, files: SecretFiles, checks: CertificateChecks
    ) -> set[str]:
        """Read the Gateways of a namespace, and return the keys of the sites that this changes.

        Their certificates are written to `files`, and queued in `checks` for validation.
        """
        lookup = Lookup(self._objects)
        new_gateways = {}
        if self._settings is not None and ("Gateway", namespace) in self._objects:
            new_gateways = gateways_of(namespace, lookup, files, self._settings)
        self._gateway_dependencies.relate(namespace, lookup.dependencies)
        for path, secret in _certificates_of(new_gateways).items():
            checks.add(path, secret)

        old_gateways = {
            name: gateway for name, gateway in self.gateways.items() if name.namespace == namespace
        }
        # A value of None deletes a key, so the Gateways that have disappeared are dropped.
        gateways = updated(self.gateways, dict.fromkeys(old_gateways) | new_gateways)
        # If a Gateway's listeners have changed, its routes have to be attached again.
        for name in old_gateways.keys() | new_gateways.keys():
            if (
                name not in old_gateways
                or name not in new_gateways
                or old_gateways[name].listeners != new_gateways[name].listeners
            ):
                dependencies = [ObjectId("Gateway", name)]
                self._stale_attachments.update(self._attachment_dependencies.keys_of(dependencies))

        old_scopes = scopes_of(old_gateways)
        new_scopes = scopes_of({name: gateways[name] for name in new_gateways})
        other_scopes = (
            (scope_name, scope)
            for scope_name, scope in self.scopes.items()
            if scope.gateway.namespace != namespace
        )
        changed_scopes = [
            (scope_name, scope)
            for scope_name, scope in (*old_scopes.items(), *new_scopes.items())
            if old_scopes.get(scope_name) != new_scopes.get(scope_name)
        ]

        # A changed scope affects the sites of its old and new listeners, and those of its routes.
        site_keys = {
            site_key(scope_name, host)
            for scope_name, scope in changed_scopes
            for _, host in scope.listeners
        }
        if changed_by_name := dict(changed_scopes):
            site_keys.update(
                key
                for key in self.route_sites.keys_by_value
                if split_key(key)[0] in changed_by_name
            )
        self.gateways = gateways
        self.scopes = dict(other_scopes) | new_scopes
        return site_keys

    def attach(self, route_id: ObjectId) -> bool:
        """Attach a route to its parents, and return whether it has to be translated."""
        # Use a separate `Lookup`, so that the route is not recorded as its own dependency.
        manifest = Lookup(self._objects).get(*route_id)
        lookup = Lookup(self._objects)
        old = self.attachments.get(route_id)
        if manifest is None:
            self.attachments.pop(route_id, None)
        else:
            self.attachments[route_id] = attach(
                route_id, manifest, lookup, self.gateways, self.scopes
            )
        self._attachment_dependencies.relate(route_id, lookup.dependencies)
        return self.attachments.get(route_id) != old

    def translate(
        self, route_id: ObjectId, translator: HostTranslator, fault: Fault | None
    ) -> set[str]:
        """Translate a route, or refuse it with `fault`; return the keys of its changed sites."""
        # A `Lookup` reads objects, and collects their ids in its `dependencies`.
        lookup = Lookup(self._objects, node_namespace=self._node_namespace)
        translation = None
        if (attachment := self.attachments.get(route_id)) is not None:
            if attachment.parents and fault is None:
                translation = translate_route(route_id, attachment, lookup, translator)
            else:
                # The route is refused, or is only for other controllers: it has just a status.
                findings = RouteFindings(attachment.manifest, attachment.parents)
                translation = GatewayRoute(with_refusal(findings, fault) if fault else findings)
        self._translation_dependencies.relate(route_id, lookup.dependencies)
        return self._store(route_id, translation)

    def install_fallback(self, route_id: ObjectId) -> set[str]:
        """Install a fallback after a bug has interrupted `translate`; return the changed site keys.

        The route's last translation stays if it has the same sites, and either the `spec` is
        unchanged or the new one cannot keep clients out. Otherwise the route answers 503.
        """
        old = self.routes.get(route_id)
        attachment = self.attachments[route_id]
        manifest = attachment.manifest
        if (
            old
            and old.sites == attachment.sites
            and (
                old.findings.manifest["spec"] == manifest["spec"]
                or not may_restrict_access(manifest)
            )
        ):
            return set()
        fault = Fault("UnsupportedValue", BUG_REASON)
        return self._store(route_id, fail_closed_route(route_id, attachment, fault))

    def possible_sites_of(self, route_id: ObjectId, manifest: Object | None = None) -> set[str]:
        """Return the keys of the sites that a route has or may get, without relying on `attach`.

        The result is an estimate, for when the route has not been attached yet or a bug has
        interrupted that. By default, `manifest` is the stored version of the route.
        """
        keys = set(self.route_sites.values_by_key.get(route_id, ()))
        lookup = Lookup(self._objects)
        spec = (manifest or lookup.get(*route_id) or {}).get("spec", {})
        with suppress(AttributeError, TypeError):  # A malformed route names no further site.
            parents = {
                Name(reference.get("namespace") or route_id.name.namespace, reference.get("name"))
                for reference in spec.get("parentRefs") or ()
            }
            hosts = [host_of(hostname) for hostname in spec.get("hostnames") or [""]]
            for scope, (gateway, listeners) in self.scopes.items():
                if gateway not in parents:
                    continue
                for listener in listeners.values():
                    if allows_namespace(listener, gateway, route_id.name.namespace, lookup):
                        keys.update(
                            site_key(scope, host) for host in intersect_hosts(listener, hosts)
                        )
        return keys

    def _store(self, route_id: ObjectId, new: GatewayRoute | None) -> set[str]:
        """Store a route's translation (None removes it); return the keys of the changed sites."""
        old = self.routes.get(route_id)
        keys = (
            set()
            if new == old
            else self.route_sites.relate(route_id, new.sites.keys() if new else ())
        )
        if new is None:
            self.routes.pop(route_id, None)
        else:
            self.routes[route_id] = new
        self._stale_findings.add(route_id)
        for key in keys:
            self._oldest_by_site.pop(key, None)
        return keys

    def age(self, route_id: ObjectId) -> tuple[str, Name]:
        """Return a translated route's (creation time, name), which sorts the oldest route first."""
        return self.routes[route_id].findings.manifest["created"], route_id.name

    def oldest_at(self, key: str) -> tuple[str, Name] | None:
        """Return the `age` of a site's oldest route, other than ACME solvers; None if it has none.

        The result is cached, because each host below a wildcard needs that of the wildcard.
        """
        if key not in self._oldest_by_site and (route_ids := self.non_solver_routes_at(key)):
            self._oldest_by_site[key] = min(map(self.age, route_ids))
        return self._oldest_by_site.get(key)

    def non_solver_routes_at(self, key: str) -> list[ObjectId]:
        """Return the routes at a site that are not just ACME solvers."""
        return [
            route_id
            for route_id in self.route_sites.keys_by_value.get(key, ())
            if not self.routes[route_id].is_acme_solver
        ]

    def routes_at(self, key: str) -> dict[ObjectId, GatewayRoute]:
        """Return the routes that are attached at a site, the oldest one first."""
        route_ids = self.route_sites.keys_by_value.get(key, ())
        # Routes that were created at the same time are ordered by name, and then by kind.
        oldest_first = sorted(
            route_ids,
            key=lambda route_id: (self.age(route_id)[0], str(route_id.name), route_id.kind),
        )
        return {route_id: self.routes[route_id] for route_id in oldest_first}

    def listener_excluding(
        self, key: str, namespace: str, *, has_tls: bool
    ) -> GatewayListener | None:
        """Return the listener of a site if its `allowedRoutes` exclude `namespace`; else None."""
        scope_name, host = split_key(key)
        if (scope := self.scopes.get(scope_name)) is None:
            return None
        listener = scope.listener_of(host_of(host), has_tls=has_tls)
        if listener is None or allows_namespace(
            listener, scope.gateway, namespace, Lookup(self._objects)
        ):
            return None
        return listener

    def why_reserved(self, key: str, namespace: str) -> str:
        """Return why objects in `namespace` may not use a site; empty if they may.

        A site is reserved if its listener excludes that namespace in `allowedRoutes`, and has
        routes for the site's host. This keeps an Ingress from taking their requests.
        """
        scope_name, hostname = split_key(key)
        if scope_name not in self.scopes or not self.scopes[scope_name].restricts_namespaces:
            return ""

        host = host_of(hostname)
        # An Ingress alias with a pattern, such as `www.*`, is matched before the wildcards of
        # routes. So it is refused if any wildcard with the same suffix is reserved.
        if "*" in host.removeprefix("**"):
            suffix = host.rpartition("*")[2]
            wildcards = sorted(
                other
                for other in self.route_sites.keys_by_value
                if other.startswith("**.") and other.endswith(suffix)
            )
            reasons = (self.why_reserved(wildcard, namespace) for wildcard in wildcards)
            if reason := next(filter(None, reasons), ""):
                return reason

        for has_tls in (False, True):
            if (listener := self.listener_excluding(key, namespace, has_tls=has_tls)) is None:
                continue
            # Routes for wildcards reserve the host too, but only if the listener has a `hostname`:
            # a catch-all route at a listener without one must not shut out all Ingress objects.
            widest = host_of(listener.hostname) if listener.hostname else host
            covering_keys = (
                site_key(scope_name, pattern)
                for pattern in (host, *covering_wildcards(host))
                if covers(widest, pattern)
            )
            # Each item has the ports of one route's listeners, keyed by whether they have TLS.
            ports_of_routes = (
                self.routes[route_id].sites[covering_key]
                for covering_key in covering_keys
                for route_id in self.non_solver_routes_at(covering_key)
            )
            if any(has_tls in port_by_tls for port_by_tls in ports_of_routes):
                gateway = self.scopes[scope_name].gateway
                return (
                    f"the listener {listener.name} of the Gateway {gateway} has"
                    f" routes for {hostname or 'any host'}, and does not allow the namespace"
                    f" {namespace}; use another host, or ask its owner to change `allowedRoutes`"
                )
        return ""

    def set_refusals(self, key: str, refusals: Mapping[ObjectId, Fault]) -> None:
        """Record which routes are not served at a site and why, replacing its earlier refusals."""
        self._stale_findings.update(self._refusals.pop(key, ()), refusals)
        if refusals:
            self._refusals[key] = refusals

    def findings(self, notes: Mapping[ObjectId, list[str]]) -> GatewayFindings:
        """Return the outcome for all objects, recomputing only that of the routes that changed.

        `notes` has the warnings about hosts and pools that a route shares with other objects.
        """
        old = self._findings
        stale = self._stale_findings
        stale.update(
            route_id
            for route_id in (*notes, *self._notes)
            if notes.get(route_id) != self._notes.get(route_id)
        )
        self._notes = notes

        routes = updated(old.routes, {route_id: self._findings_of(route_id) for route_id in stale})
        if routes is not old.routes or self.gateways is not old.gateways:
            attached_counts = Counter(old.attached_counts)
            for route_id in stale:
                attached_counts.subtract(_listeners_of(old.routes.get(route_id)))
                attached_counts.update(_listeners_of(routes.get(route_id)))
            # The unary plus drops the counts that have fallen to zero.
            self._findings = GatewayFindings(self.gateways, routes, +attached_counts)
        stale.clear()
        return self._findings

    def _findings_of(self, route_id: ObjectId) -> RouteFindings | None:
        """Return a route's findings, including refusals at its sites; None if the route is gone.

        A Gateway refuses the route if all of the route's hosts there are refused. If only some of
        them are, these refusals become notes.
        """
        if (route := self.routes.get(route_id)) is None:
            return None

        # For each Gateway, one entry for each of the route's sites: its refusal, or None.
        site_faults: dict[Name, list[Fault | None]] = {}
        for key in sorted(route.sites):
            if scope := self.scopes.get(split_key(key)[0]):
                site_faults.setdefault(scope.gateway, []).append(
                    self._refusals.get(key, {}).get(route_id)
                )
        gateway_refusals = {
            gateway: faults[0] for gateway, faults in site_faults.items() if all(faults)
        }
        refusal_notes = (
            fault.message
            for gateway, faults in site_faults.items()
            for fault in faults
            if fault and gateway not in gateway_refusals
        )

        findings = route.findings
        parents = (
            replace(parent, refusal=parent.refusal or gateway_refusals.get(parent.gateway))
            for parent in findings.parents
        )
        notes = dict.fromkeys((*findings.notes, *refusal_notes, *self._notes.get(route_id, ())))
        return replace(findings, parents=tuple(parents), notes=tuple(notes))


def _listeners_of(findings: RouteFindings | None) -> set[tuple[Name, str]]:
    """Return (Gateway, listener name) for each listener that has accepted a route."""
    parents = (parent for parent in findings.parents if not parent.refusal) if findings else ()
    return {(parent.gateway, listener) for parent in parents for listener in parent.listeners}


def _certificates_of(gateways: Mapping[Name, Gateway]) -> dict[Path, Name]:
    """Map each certificate file of `gateways` to the Secret that it was made from."""
    listeners = (listener for gateway in gateways.values() for listener in gateway.listeners)
    return {
        path: secret for listener in listeners for path, secret in listener.certificates.items()
    }
