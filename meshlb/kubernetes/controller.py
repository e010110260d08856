"""The Ingress controller of one node: keeps its routes equal to the objects in the mirror.

Each round translates the changed objects and applies the routes. Changes that arrive meanwhile are
batched for the next round, up to a limit. Certificates are checked when nothing else is due.

A bug affects only one object or site; see `failures`. If the data plane fails on the new routes,
the changed sites are applied in halves until the faulty ones are found. Whatever has failed is
tried again after a growing pause, and other changes do not wait for that.

The *mirror* is the node's copy of the API server's objects. A *site* is the routes and certificates
of one host. A faulty site is *held back*: it keeps its last good routes, or answers 503 if it is
new or may have got a stricter access rule. `Contained` and `failed.contained` report an exception
and suppress it, so the code after their block runs in that case too.

`_note_change` marks an object as dirty and wakes `run`. Its `_round` calls `translate`, which feeds
the dirty objects to the translator's thread, and then `_apply_usable`.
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
from meshlb.config.schema.sites import differing
from meshlb.errors import ConfigError
from meshlb.files.disk_threads import in_own_thread
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.failures import PART
from meshlb.kubernetes.gateway.backend_tls import unlisted_in
from meshlb.kubernetes.gateway.objects import ROUTE_KINDS, ObjectId
from meshlb.kubernetes.gateway.sites import bypassed_access_rule
from meshlb.kubernetes.gateway.summary import GatewaySummary
from meshlb.kubernetes.hosts import HostTranslator, login_secrets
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
    config_map_named,
    gateway_scopes,
    without_status,
)
from meshlb.kubernetes.mirror import Mirror, WatchScope, summarize
from meshlb.kubernetes.reports import IngressReports
from meshlb.kubernetes.secret_files import SecretFiles
from meshlb.kubernetes.served import IngressRoutes
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.model import Address
from meshlb.net.containment import PAUSE_S_MAX, PAUSE_S_MIN, Contained, keep_running
from meshlb.net.long_steps import pause_after_step

RETRY_S: Final = 2.0
"""The pause after the file for a Secret could not be written."""

ROUND_ROUTES_MAX: Final = 200
"""About how many routes are applied in one step. Clients wait for a step, so more take several."""

ROUND_CERTIFICATES_MAX: Final = 50
"""How many certificates are checked before the next change of objects gets its turn."""

SEARCH_STEPS_MAX: Final = 32
"""The most attempts in one round to apply held-back sites; that finds one faulty site in 30,000."""

_Apply = Callable[[], Awaitable[None]]

log = structlog.get_logger()


def _watch_scopes(settings: KubernetesSettings) -> list[WatchScope]:
    """Return the collections that a controller needs."""
    kinds = (INGRESSES, SERVICES, SLICES, SECRETS)
    scopes = [(kind, namespace) for namespace in settings.namespaces or [""] for kind in kinds]
    if settings.default_certificate is not None:
        scopes.append((SECRETS, settings.default_certificate.partition("/")[0]))
    if settings.config_map is not None:
        namespace, name = settings.config_map.split("/")
        scopes.append((config_map_named(name), namespace))
    scopes.append((INGRESS_CLASSES, ""))
    if settings.gateway_controller is not None:
        scopes += gateway_scopes(settings.namespaces)
        if settings.gateway_service is not None:
            scopes.append((SERVICES, settings.gateway_service.partition("/")[0]))
    return scopes


def _without_addresses(obj: Object | None) -> Object | None:
    return obj and {**obj, "addresses": None}


def _is_served(kind: Kind, obj: Object, classes: Collection[str | None]) -> bool:
    return kind is not INGRESSES or obj.get("class") in classes


class IngressController:
    """Serves the Ingress objects of one class, and the Gateways of one controller name.

    Attributes:
        routes: the routes that are in force, or are being applied.
        findings: which objects are rejected or only partly applied, and why.
        gateway_summary: the same in short, for the objects of the Gateway API.
        certificates: the results of checking the sites' certificates.
        applied: set once the node has routes for the objects.
    """

    def __init__(self, mirror: Mirror, settings: Settings, folder: Path) -> None:
        """Follow the objects in `mirror`; the files of Secrets are written below `folder`."""
        assert settings.kubernetes is not None
        self._mirror = mirror
        self._settings = settings.kubernetes
        binds = (settings.admin.bind, settings.redis_clients and settings.redis_clients.bind)
        own_ports = [each.port for each in binds if isinstance(each, Address)]
        default = self._settings.default_certificate
        self._translator = IngressTranslator(
            HostTranslator(
                SecretFiles(folder / "secrets"),
                self._settings.allow_snippets,
                own_ports,
                is_in_cluster=self._settings.api is None,
            ),
            shares_hosts=self._settings.shared_hosts,
            default=None if default is None else Name(*default.split("/")),
            settings=self._settings,
        )
        self.certificates = self._translator.checks
        self._dirty = ChangedObjects()
        self._dirty_gateway_objects: set[tuple[Kind, Name]] = set()
        self._unlisted_policies: set[str] = set()
        self._config = ControllerConfig()
        self._file_pools = frozenset(settings.pools)
        self._secrets: frozenset[Name] | None = None
        self._reports = IngressReports(mirror, self._settings, settings.node.name)
        self.routes = self._translator.routes
        self.findings = self._translator.findings
        self.gateway_summary = GatewaySummary()
        self.applied = trio.Event()
        self._wakeup = trio.Event()
        self._fault = self._certificate_fault = self._config_error = ""
        self._in_force: IngressRoutes | None = None
        self._pending: dict[tuple[Kind, Name], Object | None] = {}
        """The changed objects that may not be in force yet; None for a deleted one. After a
        failure, they show which sites may have got stricter access rules."""
        self._translation_failed: set[str] = set()
        """The sites that are held back because of their translation."""
        self._apply_failed: set[str] = set()
        """The sites that are held back because the data plane has failed on them."""
        mirror.listeners.append(self._note_change)
        mirror.on_unlisted = self._note_unlisted
        scopes = _watch_scopes(self._settings)
        if (service := self._settings.status_service) is not None:
            scopes.append((SERVICES, service.partition("/")[0]))
        # The IngressClass and the ConfigMap may vanish when the old controller is uninstalled.
        mirror.retained.add((INGRESS_CLASSES, Name("", self._settings.ingress_class or "")))
        if self._settings.config_map is not None:
            name = Name(*self._settings.config_map.split("/"))
            mirror.retained.add((config_map_named(name.name), name))
        mirror.permanent.update(scopes)
        mirror.follow(scopes)

    @property
    def fault(self) -> str:
        """Why the routes, or the reports about them, may be outdated; empty if they are not."""
        fault = self._fault or self._reports.fault or self._certificate_fault
        return "; ".join(filter(None, (fault, self._deletion_fault())))

    def _deletion_fault(self) -> str:
        """Name the deleted objects that this node still uses, and that a new node would lack."""
        faults = []
        for kind, name in self._mirror.deleted:
            if kind is not INGRESS_CLASSES:
                faults.append(
                    f"the ConfigMap {name} is missing; this node keeps its last version, but a new"
                    " node rejects all objects: create it again, or change `kubernetes.config_map`"
                )
            elif any(not each["class"] for each in self.findings.objects.values()):
                faults.append(
                    f"the default IngressClass {name.name} is missing, so a new node serves no"
                    " Ingress without a class: create it again, or set their `ingressClassName`"
                )
        return "; ".join(sorted(faults))

    def complete(self, settings: Settings) -> Settings:
        """Return the file's `settings` plus `routes`; retranslate if its pool names changed."""
        if (names := frozenset(settings.pools)) != self._file_pools:
            self._file_pools = names
            self._wakeup.set()
        return self.routes.add_to(settings)

    def _note_change(self, kind: Kind, name: Name, old: Object | None, new: Object | None) -> None:
        if GATEWAY_KINDS.get(kind.name) is kind and without_status(old) != without_status(new):
            self._dirty_gateway_objects.add((kind, name))
        elif kind is SERVICES and old != new:  # Its addresses may be those of a Gateway.
            self._dirty.services.add(name)
        elif kind is SECRETS:
            self._dirty.secrets.add(name)
        elif kind is INGRESSES and _without_addresses(old) != _without_addresses(new):
            self._dirty.ingresses.add(name)
        elif kind is INGRESS_CLASSES:
            for ingress, obj in self._mirror.all(INGRESSES):
                self._dirty.ingresses.add(ingress)
                if ingress not in self._translator.objects.ingresses:  # It may be ours now.
                    self._pending[INGRESSES, ingress] = obj
        elif str(name) != self._settings.config_map or kind is not config_map_named(name.name):
            return
        self._pending[kind, name] = new
        self._wakeup.set()

    def _note_unlisted(self) -> None:
        if self._mirror.unlisted(BACKEND_TLS_POLICIES) != self._unlisted_policies:
            self._wakeup.set()

    def _feed_unlisted(self) -> None:
        """Tell the translator in which namespaces a BackendTLSPolicy may exist unseen."""
        unlisted = self._mirror.unlisted(BACKEND_TLS_POLICIES)
        for each in unlisted ^ self._unlisted_policies:
            self._translator.gateway.put(unlisted_in(each), {} if each in unlisted else None)
        self._unlisted_policies = unlisted

    def _is_default_class(self) -> bool:
        """Return whether our class is the default; if it was deleted, only while no other is."""
        own = Name("", self._settings.ingress_class or "")
        defaults = {name for name, each in self._mirror.all(INGRESS_CLASSES) if each["is_default"]}
        is_deleted = (INGRESS_CLASSES, own) in self._mirror.deleted
        return defaults == {own} if is_deleted else own in defaults

    def _own_classes(self) -> set[str | None]:
        return {self._settings.ingress_class, *([""] if self._is_default_class() else [])}

    def _feed_changes(self) -> None:
        """Give the translator the objects that have changed; its thread is not running."""
        dirty = self._dirty
        self._wakeup = trio.Event()
        objects = self._translator.objects
        changed = self._translator.changed
        classes = self._own_classes()

        def feed(kind: Kind, name: Name, known: dict[Name, Object], names: set[Name]) -> None:
            obj = self._mirror.get(kind, name)
            if obj is None or not _is_served(kind, obj, classes):
                if known.pop(name, None) is not None:
                    names.add(name)
            elif known.get(name) is not obj:
                known[name] = obj
                names.add(name)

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
            sites = partial(self._translator.sites_named_by, {object_id: obj} if obj else {})
            with self._translator.failed.contained(("take", object_id), retry, sites):
                self._translator.gateway.put(object_id, obj)
        self._dirty_gateway_objects.clear()

    def _feed_config(self) -> None:
        """Give the translator the controller's ConfigMap, and log what is not applied of it."""
        if self._settings.config_map is None:
            return
        name = Name(*self._settings.config_map.split("/"))
        config = ControllerConfig.of(self._mirror.get(config_map_named(name.name), name))
        if config.notes and config.notes != self._config.notes:
            log.warning("ConfigMap only partly applied", config_map=str(name), notes=config.notes)
        self._config = config
        self._translator.use_config(config)

    async def translate(self, routes_max: float = math.inf) -> None:
        """Wait until the objects are known, and translate those that have changed.

        Raises:
            OSError: the file for a Secret cannot be written.
        """
        await self._mirror.wait_for(_watch_scopes(self._settings))
        self._feed_changes()
        self._feed_unlisted()
        self._feed_config()
        self._translator.use_file_pools(self._file_pools)
        await in_own_thread(self._translator.translate, routes_max)
        with self._translator.failed.contained(("take", "the findings"), retry=lambda: None):
            self._collect_findings()
        if (secrets := self._translator.secrets) != self._secrets:
            self._secrets = secrets
            self._mirror.use_secrets(secrets)

    def _collect_findings(self) -> None:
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
            self._in_force = None
            pause_s = PAUSE_S_MIN
            retry_at = math.inf
            while True:
                if (began_at := trio.current_time()) >= retry_at:
                    self._translator.failed.retry()
                    pause_s = min(2 * pause_s, PAUSE_S_MAX)
                    retry_at = math.inf
                self._wakeup = trio.Event()
                try:
                    succeeded = await self._round(apply)
                except OSError as error:
                    self._set_fault(f"cannot apply the Ingress objects: {error}")
                    await trio.sleep(RETRY_S)
                    continue
                if succeeded and self._translator.is_behind:
                    await pause_after_step(began_at)
                    self._wakeup.set()
                with Contained(PART) as tidying:
                    if succeeded and not self._translator.is_behind:
                        await self._tidy_up()
                if self._fault or tidying.has_failed:
                    retry_at = min(retry_at, trio.current_time() + pause_s)
                else:
                    pause_s = PAUSE_S_MIN
                    retry_at = math.inf
                with trio.move_on_at(retry_at):
                    await self._wakeup.wait()

    async def _round(self, apply: _Apply) -> bool:
        """Translate and apply the changes; return False if the whole round has failed."""
        translator = self._translator
        failed = self._translator.failed
        # A site that stops being held back must not be served from a half-done translation.
        all_at_once = self._in_force is None or bool(self._translation_failed)
        step = "translate", "the latest changes"
        with failed.contained(step, retry=lambda: None, sites=self._pending_sites):
            await self.translate(math.inf if all_at_once else ROUND_ROUTES_MAX)
        succeeded = not failed.has_failed(step)
        self._translation_failed = failed.held | (set() if succeeded else self._translation_failed)
        if succeeded or self.applied.is_set():
            succeeded &= await self._apply_usable(translator.routes, apply)
        if succeeded:
            self._reports.in_force = self.findings.gateway
            self.applied.set()
            if not translator.is_behind and not self._wakeup.is_set():
                self._pending.clear()  # A site that answers 503 goes on doing so while held back.
        if succeeded and not failed and not self._apply_failed:
            self._fault = self._config_error = ""
        else:
            culprits = sorted(failed.subjects | self._apply_failed)
            names = summarize(culprits) or "the latest changes"
            self._set_fault(f"cannot apply {names}: {self._config_error or 'a bug in meshlb'}")
        return succeeded

    def _pending_objects(self) -> dict[ObjectId, Object]:
        """Return the pending routes and Ingresses, and the Ingresses whose logins are pending."""
        known = self._translator.objects.ingresses
        classes = self._own_classes()
        found = {
            ObjectId(INGRESSES.name, name): obj
            for name, obj in known.items()
            for secret in login_secrets(obj["annotations"])
            if (SECRETS, Name(name.namespace, secret)) in self._pending
        }
        for (kind, name), obj in self._pending.items():
            is_own = kind is INGRESSES and obj and (name in known or obj["class"] in classes)
            if obj and (is_own or kind.name in ROUTE_KINDS):
                found[ObjectId(kind.name, name)] = obj
        return found

    def _may_restrict_all(self) -> bool:
        """Return whether the controller's ConfigMap is pending, and has an access rule."""
        return any(
            kind is config_map_named(name.name)
            and bypassed_access_rule((), ControllerConfig.of(obj))
            for (kind, name), obj in self._pending.items()
            if str(name) == self._settings.config_map
        )

    def _pending_sites(self) -> set[str]:
        """Return the sites that the pending objects may restrict or add; if in doubt, all."""
        with Contained(PART):
            if not self._may_restrict_all():
                return self._translator.sites_named_by(self._pending_objects())
        return set(self.routes.sites.hosts)

    async def _restricted_among(self, keys: set[str]) -> set[str]:
        """Return those of the sites that may have got a stricter access rule; if in doubt, all."""
        with Contained(PART), suppress(OSError):
            if keys and not self._may_restrict_all():
                changed = self._pending_objects()
                return await in_own_thread(self._translator.restricted_among, keys, changed)
        return keys

    async def _apply_usable(self, wanted: IngressRoutes, apply: _Apply) -> bool:
        """Apply `wanted` but for its faulty sites; return False if even that fails."""
        last_good = self.routes

        async def apply_without(keys: set[str]) -> bool:
            routes = wanted.holding_back(self._translation_failed | keys, last_good, restricted)
            return await self._try_apply(routes, apply)

        suspects = {key for key in self._apply_failed if key in wanted.sites.hosts}
        restricted = await self._restricted_among(self._translation_failed | suspects)
        if not await apply_without(suspects):
            suspects |= wanted.changed_since(last_good)
            restricted = await self._restricted_among(self._translation_failed | suspects)
            if not await apply_without(suspects):
                return False
        # Bisect: each group that can be applied is removed from this set in place.
        self._apply_failed = suspects
        # In a fixed order, many faulty sites could use up the attempts of every round.
        groups = [random.sample([*suspects], len(suspects))] if suspects else []
        for _ in range(SEARCH_STEPS_MAX):
            if not groups:
                break
            group = groups.pop()
            if await apply_without(suspects.difference(group)):
                suspects.difference_update(group)
            elif len(group) > 1:
                groups += group[::2], group[1::2]
        return True

    async def _try_apply(self, routes: IngressRoutes, apply: _Apply) -> bool:
        """Put `routes` in force; if that fails, keep the good ones, which reloads use too."""
        if routes is self._in_force:
            return True
        last_good = self.routes
        self.routes = routes
        with Contained(PART):
            try:
                await apply()
            except ConfigError as error:
                self._config_error = str(error)
            else:
                self._in_force = routes
                return True
        self.routes = last_good
        return False

    async def _tidy_up(self) -> None:
        """Remove old files, and check at least some certificates, until objects change."""
        if not self._apply_failed:  # Their last good versions may need the old files.
            await in_own_thread(self._translator.remove_leftovers)
        while self.certificates.is_behind:
            await in_own_thread(self._translator.check_certificates, ROUND_CERTIFICATES_MAX)
            self._collect_findings()
            if self._wakeup.is_set():
                return

    async def _keep_reporting(self, is_writer: Callable[[], bool]) -> None:
        await self.applied.wait()
        await self._reports.run(lambda: self.findings if is_writer() else None)

    def _set_fault(self, fault: str) -> None:
        if fault != self._fault:
            log.error("cannot apply Ingress objects; keeping the previous routes", reason=fault)
        self._fault = fault

    def _log_changes(self, new: IngressFindings) -> None:
        old = self.findings
        for name, reason in new.rejected.items():
            if old.rejected.get(name) != reason:
                log.warning("Ingress rejected", ingress=str(name), reason=reason)
        for name, notes in new.notes.items():
            if old.notes.get(name) != notes:
                log.warning("Ingress only partly applied", ingress=str(name), notes=notes)
        differ = differing(old.objects, new.objects)
        added = [name for name in differ if name not in old.objects]
        removed = [name for name in differ if name not in new.objects]
        changed = [
            name
            for name, each in differ.items()
            if each is not None
            and name in old.objects
            and any(each[part] != old.objects[name][part] for part in ("spec", "annotations"))
        ]
        if added or removed or changed:
            log.info(
                "Ingress objects changed",
                added=len(added),
                changed=len(changed),
                removed=len(removed),
                count=len(new.objects),
            )
