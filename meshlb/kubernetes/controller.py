"""The Ingress controller of one node: keeps its routes in sync with the objects in Kubernetes.

The objects come from the mirror, the node's cache of the API server's objects. The controller works
in rounds, like a reconcile loop. Each round translates the changed objects and applies the routes.
Changes that arrive meanwhile are batched for the next round, up to a limit. Certificates are
checked when there is no other work.

A bug affects only one object or site (the routes and certificates of one host); see `failures`. If
the data plane fails on the new routes, the changed sites are bisected until the faulty ones are
found. A faulty site is held back: it keeps its last good routes, or answers 503 if it is new or may
have got a stricter access rule. Whatever has failed is retried with a backoff, and other changes do
not wait for that.

`Contained` and `failed.catch_bugs` report an exception and suppress it, so the code after their
block runs in that case too.

`_on_object_changed` marks an object as dirty and wakes `run`. Its `_run_round` calls `translate`,
which feeds the dirty objects to the translator's thread, and then `_apply_except_faulty`.
"""

import math
import random
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import structlog
import trio

from meshlb.config.schema import KubernetesSettings, Settings
from meshlb.config.schema.sites import diff_by_identity
from meshlb.errors import ConfigError
from meshlb.files.disk_threads import in_own_thread
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.failures import SUBSYSTEM
from meshlb.kubernetes.gateway.backend_tls import unlisted_marker_id
from meshlb.kubernetes.gateway.objects import ROUTE_KINDS, ObjectId
from meshlb.kubernetes.gateway.sites import bypassed_access_rule
from meshlb.kubernetes.gateway.summary import GatewaySummary
from meshlb.kubernetes.hosts import HostTranslator, auth_secret_names
from meshlb.kubernetes.ingress_routes import IngressRoutes
from meshlb.kubernetes.ingresses import ChangedObjects, IngressFindings, IngressTranslator
from meshlb.kubernetes.kinds import (
    BACKEND_TLS_POLICIES,
    GATEWAY_KINDS,
    INGRESS_CLASSES,
    INGRESSES,
    SECRETS,
    SERVICES,
    SLICES,
    Kind,
    Name,
    config_map_kind,
    gateway_scopes,
    without_status,
)
from meshlb.kubernetes.mirror import Mirror, WatchScope, summarize_faults
from meshlb.kubernetes.reports import IngressReports
from meshlb.kubernetes.secret_files import SecretFiles
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.model import Address
from meshlb.net.containment import PAUSE_S_MAX, PAUSE_S_MIN, Contained, keep_running
from meshlb.net.long_steps import pause_after_step

RETRY_S: Final = 2.0
"""The pause after the file for a Secret could not be written."""

ROUND_ROUTES_MAX: Final = 200
"""Roughly the most routes in one round. Clients wait while routes are applied, so a larger change
takes several rounds.
"""

ROUND_CERTIFICATES_MAX: Final = 50
"""How many certificates are checked in one batch; changed objects wait until it is done."""

BISECT_STEPS_MAX: Final = 32
"""The most attempts in one round to apply held-back sites; that finds one faulty site in 30,000."""

_Apply = Callable[[], Awaitable[None]]
"""A callback that puts `IngressController.routes` in force, or raises `ConfigError`."""

log = structlog.get_logger()


def _watch_scopes(settings: KubernetesSettings) -> list[WatchScope]:
    """Return the (kind, namespace) pairs that the translation needs; "" is all namespaces."""
    kinds = (INGRESSES, SERVICES, SLICES, SECRETS)
    scopes = [(kind, namespace) for namespace in settings.namespaces or [""] for kind in kinds]
    if settings.default_certificate is not None:
        scopes.append((SECRETS, settings.default_certificate.partition("/")[0]))
    if settings.config_map is not None:
        namespace, name = settings.config_map.split("/")
        scopes.append((config_map_kind(name), namespace))
    scopes.append((INGRESS_CLASSES, ""))
    if settings.gateway_controller is not None:
        scopes += gateway_scopes(settings.namespaces)
        if settings.gateway_service is not None:
            scopes.append((SERVICES, settings.gateway_service.partition("/")[0]))
    return scopes


def _without_addresses(obj: Object | None) -> Object | None:
    """Return an Ingress without its status addresses, which do not affect its routes."""
    return obj and {**obj, "addresses": None}


def _is_served(kind: Kind, obj: Object, classes: Collection[str | None]) -> bool:
    """Return whether `obj` is for this controller: any object but an Ingress of another class."""
    return kind is not INGRESSES or obj.get("class") in classes


class IngressController:
    """Serves the Ingress objects of one class, and the Gateways of one controller name.

    Attributes:
        routes: the routes that are in force, or are being applied.
        findings: which objects are rejected or only partly applied, and why.
        gateway_summary: a summary of those findings for the objects of the Gateway API.
        certificates: the results of checking the sites' certificates.
        applied: an event that is set once the node has applied its first routes.
    """

    def __init__(self, mirror: Mirror, settings: Settings, folder: Path) -> None:
        """Follow the objects in `mirror`; the files of Secrets are written below `folder`."""
        assert settings.kubernetes is not None
        self._mirror = mirror
        self._settings = settings.kubernetes
        # A backend that an object names by address or DNS name must not have the port of the admin
        # API, or that for Redis clients.
        binds = (settings.admin.bind, settings.redis and settings.redis.bind)
        own_ports = [bind.port for bind in binds if isinstance(bind, Address)]
        default_certificate = self._settings.default_certificate
        self._translator = IngressTranslator(
            HostTranslator(
                SecretFiles(folder / "secrets"),
                self._settings.allow_snippets,
                own_ports,
                is_in_cluster=self._settings.api is None,
            ),
            shares_hosts=self._settings.shared_hosts,
            default=None if default_certificate is None else Name(*default_certificate.split("/")),
            settings=self._settings,
        )
        self.certificates = self._translator.certificate_checks

        self._dirty = ChangedObjects()
        """The objects that have changed in the mirror, but were not fed to the translator yet."""
        self._dirty_gateway_objects: set[tuple[Kind, Name]] = set()
        self._unlisted_policy_namespaces: set[str] = set()
        """The namespaces whose BackendTLSPolicies are unknown, as the translator last saw them."""
        self._config = ControllerConfig()
        """The options in the controller's ConfigMap, which `kubernetes.config_map` names."""
        self._config_file_pools = frozenset(settings.pools)
        """The names of the pools in the node's configuration file."""
        self._used_secrets: frozenset[Name] | None = None
        """The Secrets in use, as last told to the mirror, which saves only these on disk."""
        self._reports = IngressReports(mirror, self._settings, settings.node.name)
        self.routes = self._translator.routes
        self.findings = self._translator.findings
        self.gateway_summary = GatewaySummary()
        self.applied = trio.Event()
        self._wakeup = trio.Event()
        self._fault = self._certificate_fault = self._config_error = ""
        """Why the latest round has failed, why the default certificate is unusable, and the latest
        `ConfigError` from applying routes; each is empty if there is none."""
        self._applied_routes: IngressRoutes | None = None
        """The routes that `run` has last applied successfully; None before the first success."""
        self._pending_changes: dict[tuple[Kind, Name], Object | None] = {}
        """The changed objects that may not be in force yet; None for a deleted one. After a
        failure, they show which sites may have got stricter access rules."""
        self._translation_failed: set[str] = set()
        """The sites that are held back because of their translation."""
        self._apply_failed: set[str] = set()
        """The sites that are held back because the data plane has failed on them."""

        mirror.listeners.append(self._on_object_changed)
        mirror.on_unlisted.subscribe(self._on_unlisted_changed)
        scopes = _watch_scopes(self._settings)
        if (service := self._settings.status_service) is not None:
            scopes.append((SERVICES, service.partition("/")[0]))
        # The IngressClass and the ConfigMap may be deleted when the previous Ingress controller is
        # uninstalled, so the mirror keeps their last versions.
        mirror.retained.add((INGRESS_CLASSES, Name("", self._settings.ingress_class or "")))
        if self._settings.config_map is not None:
            name = Name(*self._settings.config_map.split("/"))
            mirror.retained.add((config_map_kind(name.name), name))
        # Keep these watches even when the discovery of pods stops needing their namespace.
        mirror.permanent.update(scopes)
        mirror.follow(scopes)

    @property
    def fault(self) -> str:
        """Why the routes, or the reports about them, may be outdated; empty if they are not."""
        fault = self._fault or self._reports.fault or self._certificate_fault
        return "; ".join(filter(None, (fault, self._describe_deleted_objects())))

    def _describe_deleted_objects(self) -> str:
        """Describe the deleted objects that this node still uses, but a new node would lack."""
        faults = []
        for kind, name in self._mirror.deleted:
            if kind is not INGRESS_CLASSES:
                faults.append(
                    f"the ConfigMap {name} is missing; this node keeps its last version, but a new"
                    " node rejects all objects: create it again, or change `kubernetes.config_map`"
                )
            elif any(not ingress["class"] for ingress in self.findings.objects.values()):
                faults.append(
                    f"the default IngressClass {name.name} is missing, so a new node serves no"
                    " Ingress without a class: create it again, or set their `ingressClassName`"
                )
        return "; ".join(sorted(faults))

    def add_routes_to(self, settings: Settings) -> Settings:
        """Return `settings`, which come from the configuration file, with `routes` added.

        If the names of the file's pools have changed, this also starts a new translation, because
        those pools replace generated pools of the same name.
        """
        if (names := frozenset(settings.pools)) != self._config_file_pools:
            self._config_file_pools = names
            self._wakeup.set()
        return self.routes.add_to(settings)

    def _on_object_changed(
        self, kind: Kind, name: Name, old: Object | None, new: Object | None
    ) -> None:
        """Mark an object as dirty and wake `run`, if its change can affect the routes."""
        if GATEWAY_KINDS.get(kind.name) is kind and without_status(old) != without_status(new):
            self._dirty_gateway_objects.add((kind, name))
        elif kind is SERVICES and old != new:  # Its addresses may be those of a Gateway.
            self._dirty.services.add(name)
        elif kind is SECRETS:
            self._dirty.secrets.add(name)
        elif kind is INGRESSES and _without_addresses(old) != _without_addresses(new):
            self._dirty.ingresses.add(name)
        elif kind is INGRESS_CLASSES:
            # The default class may have changed, which decides who serves Ingresses without a
            # class.
            for ingress, obj in self._mirror.all(INGRESSES):
                self._dirty.ingresses.add(ingress)
                if ingress not in self._translator.objects.ingresses:  # It may be ours now.
                    self._pending_changes[INGRESSES, ingress] = obj
        elif str(name) != self._settings.config_map or kind is not config_map_kind(name.name):
            return  # It is not the controller's ConfigMap either.
        self._pending_changes[kind, name] = new
        self._wakeup.set()

    def _on_unlisted_changed(self) -> None:
        """Wake `run` if the set of namespaces with unknown BackendTLSPolicies has changed."""
        if (
            self._mirror.unlisted_namespaces(BACKEND_TLS_POLICIES)
            != self._unlisted_policy_namespaces
        ):
            self._wakeup.set()

    def _feed_unlisted(self) -> None:
        """Tell the translator which namespaces' BackendTLSPolicies have not been listed yet.

        Their Services may need TLS, so Gateway API routes send them no requests until then.
        """
        unlisted = self._mirror.unlisted_namespaces(BACKEND_TLS_POLICIES)
        # Add or remove a marker object for each namespace that has entered or left the set.
        for namespace in unlisted ^ self._unlisted_policy_namespaces:
            self._translator.gateway.put(
                unlisted_marker_id(namespace), {} if namespace in unlisted else None
            )
        self._unlisted_policy_namespaces = unlisted

    def _is_default_class(self) -> bool:
        """Return whether our class is the default; if it was deleted, only while no other is."""
        own_class = Name("", self._settings.ingress_class or "")
        defaults = {
            name
            for name, ingress_class in self._mirror.all(INGRESS_CLASSES)
            if ingress_class["is_default"]
        }
        is_deleted = (INGRESS_CLASSES, own_class) in self._mirror.deleted
        return defaults == {own_class} if is_deleted else own_class in defaults

    def _own_classes(self) -> set[str | None]:
        """Return the classes that this node serves; "" stands for Ingresses without a class."""
        return {self._settings.ingress_class, *([""] if self._is_default_class() else [])}

    def _feed_changes(self) -> None:
        """Give the translator the objects that have changed; its thread is not running."""
        dirty = self._dirty
        self._wakeup = trio.Event()
        objects = self._translator.objects
        changed = self._translator.changed
        classes = self._own_classes()

        def feed(
            kind: Kind, name: Name, translator_objects: dict[Name, Object], changed_names: set[Name]
        ) -> None:
            obj = self._mirror.get(kind, name)
            if obj is None or not _is_served(kind, obj, classes):
                if translator_objects.pop(name, None) is not None:
                    changed_names.add(name)
            elif translator_objects.get(name) is not obj:
                translator_objects[name] = obj
                changed_names.add(name)

        for name in dirty.ingresses:
            feed(INGRESSES, name, objects.ingresses, changed.ingresses)
        for name in dirty.services:
            feed(SERVICES, name, objects.services, changed.services)
        for name in dirty.secrets:
            feed(SECRETS, name, objects.secrets, changed.secrets)
        self._dirty = ChangedObjects()
        for kind, name in list(self._dirty_gateway_objects):
            object_id = ObjectId(kind.name, name)
            obj = self._mirror.get(kind, name)
            retry = partial(self._dirty_gateway_objects.add, (kind, name))
            affected_sites = partial(
                self._translator.sites_named_by, {object_id: obj} if obj else {}
            )
            with self._translator.failed.catch_bugs(("take", object_id), retry, affected_sites):
                self._translator.gateway.put(object_id, obj)
        self._dirty_gateway_objects.clear()

    def _feed_config(self) -> None:
        """Give the translator the controller's ConfigMap, and log the options that it ignores."""
        if self._settings.config_map is None:
            return
        name = Name(*self._settings.config_map.split("/"))
        config = ControllerConfig.from_data(self._mirror.get(config_map_kind(name.name), name))
        if config.notes and config.notes != self._config.notes:
            log.warning("ConfigMap only partly applied", config_map=str(name), notes=config.notes)
        self._config = config
        self._translator.use_config(config)

    async def translate(self, routes_max: float = math.inf) -> None:
        """Wait until the objects are known, and translate those that have changed.

        The translator stops after about `routes_max` routes, and keeps the remaining work queued.

        Raises:
            OSError: the file for a Secret cannot be written.
        """
        await self._mirror.wait_for(_watch_scopes(self._settings))
        self._feed_changes()
        self._feed_unlisted()
        self._feed_config()
        self._translator.use_file_pools(self._config_file_pools)
        await in_own_thread(self._translator.translate, routes_max)
        with self._translator.failed.catch_bugs(("take", "the findings"), retry=lambda: None):
            self._collect_findings()
        if (secrets := self._translator.secrets) != self._used_secrets:
            self._used_secrets = secrets
            self._mirror.use_secrets(secrets)

    def _collect_findings(self) -> None:
        """Copy the translator's rejections and warnings to `findings`, and log the new ones."""
        if (findings := self._translator.findings) is not self.findings:
            self._log_changes(findings)
            if findings.gateway is not self.findings.gateway:
                summary = GatewaySummary.of(findings.gateway)
                summary.log_changes(self.gateway_summary)
                self.gateway_summary = summary
            self.findings = findings
        fault = self._translator.default_fault
        fault = fault and f"kubernetes.default_certificate: {fault}"
        if fault and fault != self._certificate_fault:
            log.warning("cannot use the default certificate", reason=fault)
        self._certificate_fault = fault

    async def run(self, apply: _Apply, is_writer: Callable[[], bool]) -> None:
        """Keep the routes current until cancelled.

        Args:
            apply: puts `routes` in force, or raises `ConfigError`.
            is_writer: returns whether this node is the one that writes to the API server.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_running, "Kubernetes status", self._keep_reporting, is_writer)
            self._applied_routes = None
            backoff_s = PAUSE_S_MIN
            retry_at = math.inf
            # After a failure, `retry_at` is when the failed steps are queued again.
            while True:
                if (began_at := trio.current_time()) >= retry_at:
                    self._translator.failed.retry_all()
                    backoff_s = min(2 * backoff_s, PAUSE_S_MAX)
                    retry_at = math.inf
                self._wakeup = trio.Event()
                try:
                    succeeded = await self._run_round(apply)
                except OSError as error:
                    self._set_fault(f"cannot apply the Ingress objects: {error}")
                    await trio.sleep(RETRY_S)
                    continue

                if succeeded and self._translator.has_queued_work:
                    # More work is queued: let requests be served, and then run another round.
                    await pause_after_step(began_at)
                    self._wakeup.set()
                with Contained(SUBSYSTEM) as clean_up:
                    if succeeded and not self._translator.has_queued_work:
                        await self._tidy_up()
                if self._fault or clean_up.has_failed:
                    retry_at = min(retry_at, trio.current_time() + backoff_s)
                else:
                    backoff_s = PAUSE_S_MIN
                    retry_at = math.inf
                with trio.move_on_at(retry_at):
                    await self._wakeup.wait()

    async def _run_round(self, apply: _Apply) -> bool:
        """Translate and apply the changes; return False if the whole round has failed."""
        translator = self._translator
        failed = self._translator.failed
        # Translate without a limit in the first round, and after a failure: a site that stops being
        # held back must not be served from a half-done translation.
        all_at_once = self._applied_routes is None or bool(self._translation_failed)
        step = "translate", "the latest changes"
        with failed.catch_bugs(step, retry=lambda: None, sites=self._pending_sites):
            await self.translate(math.inf if all_at_once else ROUND_ROUTES_MAX)
        succeeded = not failed.has_failed(step)
        # If the whole translation has failed, the sites that were held back stay so.
        self._translation_failed = failed.held_back_sites | (
            set() if succeeded else self._translation_failed
        )

        # Even then, a node that is serving applies routes, so that sites which may have got a
        # stricter access rule answer 503.
        if succeeded or self.applied.is_set():
            succeeded &= await self._apply_except_faulty(translator.routes, apply)
        if succeeded:
            # The status of a Gateway API object must not report routes before they are in force.
            self._reports.applied_findings = self.findings.gateway
            self.applied.set()
            if not translator.has_queued_work and not self._wakeup.is_set():
                # All changes are processed. A site that answers 503 because of one of them goes on
                # doing so while it is held back.
                self._pending_changes.clear()

        if succeeded and not failed and not self._apply_failed:
            self._fault = self._config_error = ""
        else:
            culprits = sorted(failed.subjects | self._apply_failed)
            names = summarize_faults(culprits) or "the latest changes"
            self._set_fault(f"cannot apply {names}: {self._config_error or 'a bug in meshlb'}")
        return succeeded

    def _pending_objects(self) -> dict[ObjectId, Object]:
        """Return the Ingresses and Gateway API routes whose changes may not be in force yet.

        An Ingress also counts if its Secret with passwords or client CAs has changed.
        """
        ingresses = self._translator.objects.ingresses
        classes = self._own_classes()
        pending = {
            ObjectId(INGRESSES.name, name): obj
            for name, obj in ingresses.items()
            for secret in auth_secret_names(obj["annotations"])
            if (SECRETS, Name(name.namespace, secret)) in self._pending_changes
        }
        for (kind, name), obj in self._pending_changes.items():
            is_own_ingress = (
                kind is INGRESSES and obj and (name in ingresses or obj["class"] in classes)
            )
            if obj and (is_own_ingress or kind.name in ROUTE_KINDS):
                pending[ObjectId(kind.name, name)] = obj
        return pending

    def _may_restrict_all(self) -> bool:
        """Return whether the controller's ConfigMap has a pending change, and restricts access."""
        # Given no Ingresses, `bypassed_access_rule` checks only the ConfigMap.
        return any(
            kind is config_map_kind(name.name)
            and bypassed_access_rule((), ControllerConfig.from_data(obj))
            for (kind, name), obj in self._pending_changes.items()
            if str(name) == self._settings.config_map
        )

    def _pending_sites(self) -> set[str]:
        """Return the sites that the pending changes may restrict or add; after a bug, all sites."""
        with Contained(SUBSYSTEM):
            if not self._may_restrict_all():
                return self._translator.sites_named_by(self._pending_objects())
        return set(self.routes.sites.hosts)

    async def _restricted_among(self, keys: set[str]) -> set[str]:
        """Return those of the sites `keys` that may have a stricter access rule; if unsure, all."""
        with Contained(SUBSYSTEM), suppress(OSError):
            if keys and not self._may_restrict_all():
                changed = self._pending_objects()
                return await in_own_thread(self._translator.restricted_among, keys, changed)
        return keys

    async def _apply_except_faulty(self, wanted: IngressRoutes, apply: _Apply) -> bool:
        """Apply `wanted`, but hold back its faulty sites; return False if even that fails."""
        last_good = self.routes

        async def apply_without(keys: set[str]) -> bool:
            # `restricted`, which is set below, has the held-back sites that must answer 503.
            routes = wanted.holding_back(self._translation_failed | keys, last_good, restricted)
            return await self._try_apply(routes, apply)

        # First hold back only the sites that are known to fail, and else all changed sites too.
        suspects = {key for key in self._apply_failed if key in wanted.sites.hosts}
        restricted = await self._restricted_among(self._translation_failed | suspects)
        if not await apply_without(suspects):
            suspects |= wanted.changed_since(last_good)
            restricted = await self._restricted_among(self._translation_failed | suspects)
            if not await apply_without(suspects):
                return False

        # Bisect the suspects. `_apply_failed` is the same set, so it shrinks with each group that
        # can be applied.
        self._apply_failed = suspects
        # Shuffle: in a fixed order, many faulty sites could use up the attempts of every round.
        groups = [random.sample([*suspects], len(suspects))] if suspects else []
        for _ in range(BISECT_STEPS_MAX):
            if not groups:
                break
            group = groups.pop()
            if await apply_without(suspects.difference(group)):
                suspects.difference_update(group)
            elif len(group) > 1:
                groups += group[::2], group[1::2]
        return True

    async def _try_apply(self, routes: IngressRoutes, apply: _Apply) -> bool:
        """Put `routes` in force, and return whether that has succeeded.

        After a failure `self.routes` has the last good routes again, because a reload of the
        configuration file uses them too.
        """
        if routes is self._applied_routes:
            return True
        last_good = self.routes
        self.routes = routes
        with Contained(SUBSYSTEM):
            try:
                await apply()
            except ConfigError as error:
                self._config_error = str(error)
            else:
                self._applied_routes = routes
                return True
        self.routes = last_good
        return False

    async def _tidy_up(self) -> None:
        """Remove unused files, then check certificates until done, or until an object changes.

        At least one batch of the waiting certificates is checked, even if objects keep changing.
        """
        if not self._apply_failed:  # Held-back sites may still need the old files.
            await in_own_thread(self._translator.remove_unused_files)
        while self.certificates.has_unchecked_files:
            await in_own_thread(self._translator.check_certificates, ROUND_CERTIFICATES_MAX)
            self._collect_findings()
            if self._wakeup.is_set():
                return

    async def _keep_reporting(self, is_writer: Callable[[], bool]) -> None:
        """Write statuses and Events to the API server, once the first routes are in force."""
        await self.applied.wait()
        await self._reports.run(lambda: self.findings if is_writer() else None)

    def _set_fault(self, fault: str) -> None:
        if fault != self._fault:
            log.error("cannot apply Ingress objects; keeping the previous routes", reason=fault)
        self._fault = fault

    def _log_changes(self, new: IngressFindings) -> None:
        """Log what differs between `findings` and `new`: rejections, warnings and objects."""
        old = self.findings
        for name, reason in new.rejected.items():
            if old.rejected.get(name) != reason:
                log.warning("Ingress rejected", ingress=str(name), reason=reason)
        for name, notes in new.notes.items():
            if old.notes.get(name) != notes:
                log.warning("Ingress only partly applied", ingress=str(name), notes=notes)
        differences = diff_by_identity(old.objects, new.objects)
        added = [name for name in differences if name not in old.objects]
        removed = [name for name in differences if name not in new.objects]
        changed = [
            name
            for name, ingress in differences.items()
            if ingress is not None
            and name in old.objects
            and any(
                ingress[section] != old.objects[name][section]
                for section in ("spec", "annotations")
            )
        ]
        if added or removed or changed:
            log.info(
                "Ingress objects changed",
                added=len(added),
                changed=len(changed),
                removed=len(removed),
                count=len(new.objects),
            )
