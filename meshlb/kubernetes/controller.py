"""The Ingress controller of one node: keeps its routes equal to the objects in the mirror.

Owns when objects are translated, applied and reported. Changes that arrive meanwhile are handled
together in the next round. Must not know how settings are applied, nor which node is to write.
"""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import structlog
import trio

from meshlb.config.schema import KubernetesSettings, Settings
from meshlb.errors import ConfigError
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.hosts import HostTranslator
from meshlb.kubernetes.ingresses import (
    ClusterObjects,
    IngressFindings,
    IngressRoutes,
    IngressTranslator,
)
from meshlb.kubernetes.kinds import (
    INGRESS_CLASSES,
    INGRESSES,
    SECRETS,
    SERVICES,
    SLICES,
    Kind,
    Name,
)
from meshlb.kubernetes.mirror import Mirror, Place
from meshlb.kubernetes.reports import IngressReports
from meshlb.kubernetes.secret_files import SecretFiles
from meshlb.model import Address

RETRY_S: Final = 2.0
"""The pause after routes could not be applied."""

log = structlog.get_logger()


def _places(settings: KubernetesSettings) -> list[Place]:
    """Return the collections that a controller needs."""
    kinds = (INGRESSES, SERVICES, SLICES, SECRETS)
    places = [(kind, namespace) for namespace in settings.namespaces or [""] for kind in kinds]
    return [*places, (INGRESS_CLASSES, "")]


class IngressController:
    """Serves the Ingress objects of one class.

    Attributes:
        routes: the latest translation.
        findings: what became of the objects in it.
        applied: set once the node has routes for the objects.
    """

    def __init__(self, mirror: Mirror, settings: Settings, folder: Path) -> None:
        """Follow the objects in `mirror`; the files of Secrets are written below `folder`."""
        assert settings.kubernetes is not None
        self._mirror, self._settings = mirror, settings.kubernetes
        self._files = SecretFiles(folder / "secrets")
        binds = (settings.admin.bind, settings.redis_clients and settings.redis_clients.bind)
        own_ports = [each.port for each in binds if isinstance(each, Address)]
        self._translator = IngressTranslator(
            HostTranslator(self._files, self._settings.allow_snippets, own_ports)
        )
        self._reports = IngressReports(mirror, self._settings, settings.node.name)
        self.routes, self.findings = IngressRoutes(), IngressFindings()
        self.applied, self._changed = trio.Event(), trio.Event()
        self._fault = ""
        mirror.listeners.append(self._note_change)
        places = _places(self._settings)
        if (service := self._settings.status_service) is not None:
            places.append((SERVICES, service.partition("/")[0]))
        mirror.lasting.update(places)
        mirror.follow(places)

    @property
    def fault(self) -> str:
        """Why the routes, or the reports about them, may be outdated; empty if they are not."""
        return self._fault or self._reports.fault

    def _note_change(self, kind: Kind, name: Name, old: Object | None, new: Object | None) -> None:
        if kind is SERVICES:
            matters = any(each is not None and each["external"] for each in (old, new))
        elif kind is INGRESSES and old is not None and new is not None:
            matters = {**old, "addresses": None} != {**new, "addresses": None}
        else:
            matters = kind is not SLICES
        if matters:
            self._changed.set()

    async def translate(self) -> None:
        """Wait until the objects are known, and translate them.

        Raises:
            OSError: the file for a Secret cannot be written.
        """
        await self._mirror.wait_for(_places(self._settings))
        self._changed = trio.Event()
        objects = ClusterObjects.of(self._mirror, self._settings)
        self.routes, findings = await trio.to_thread.run_sync(self._translator.translate, objects)
        self._log(findings)
        self.findings = findings
        self._mirror.use_secrets(findings.secrets)

    async def run(
        self, apply: Callable[[], Awaitable[None]], is_writer: Callable[[], bool]
    ) -> None:
        """Keep the routes current until cancelled.

        Args:
            apply: puts `routes` in force, or raises `ConfigError`.
            is_writer: returns whether this node is the one that writes to the API server.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_reporting, is_writer)
            in_force = None
            while True:
                try:
                    await self.translate()
                    if self.routes != in_force:
                        await apply()
                except (ConfigError, OSError) as error:
                    self._fail(f"cannot apply the Ingress objects: {error}")
                    await trio.sleep(RETRY_S)
                    continue
                in_force, self._fault = self.routes, ""
                self.applied.set()
                await trio.to_thread.run_sync(self._files.keep_only, self.routes.files)
                await self._changed.wait()

    async def _keep_reporting(self, is_writer: Callable[[], bool]) -> None:
        await self.applied.wait()
        await self._reports.run(lambda: self.findings if is_writer() else None)

    def _fail(self, fault: str) -> None:
        if fault != self._fault:
            log.error("cannot apply Ingress objects; keeping the previous routes", reason=fault)
        self._fault = fault

    def _log(self, new: IngressFindings) -> None:
        old = self.findings
        for name, reason in new.rejected.items():
            if old.rejected.get(name) != reason:
                log.warning("Ingress rejected", ingress=str(name), reason=reason)
        for name, notes in new.notes.items():
            if old.notes.get(name) != notes:
                log.warning("Ingress only partly applied", ingress=str(name), notes=notes)
        added, removed = new.objects.keys() - old.objects.keys(), old.objects.keys() - new.objects
        changed = [
            name
            for name, each in new.objects.items()
            if name not in added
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
