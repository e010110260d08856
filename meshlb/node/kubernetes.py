"""Connects a node to Kubernetes: pods become backends, and Ingress objects become routes.

Like the data plane, this connection stays when the process rejoins the cluster after a failed
upgrade. Most nodes are not in Kubernetes, so `meshlb.kubernetes` is imported only once a setting
asks for it.
"""

from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import Final

import structlog
import trio

from meshlb.config.certificates.dates import Lifetime
from meshlb.config.certificates.trust import TrustFact
from meshlb.config.schema import KubernetesSettings, Settings
from meshlb.errors import ConfigError
from meshlb.hooks import Notification
from meshlb.net.containment import Contained, keep_running
from meshlb.net.garbage import keep_pauses_short
from meshlb.proxy.listeners.listener_set import ListenerSet
from meshlb.upstream.discovery.service_discovery import Discoverer
lazy from meshlb.kubernetes import controller
lazy from meshlb.kubernetes.api import Api
lazy from meshlb.kubernetes.controller import IngressController
lazy from meshlb.kubernetes.gateway import services
lazy from meshlb.kubernetes.gateway.services import GatewayServices
lazy from meshlb.kubernetes.mirror import Mirror
lazy from meshlb.kubernetes.pods import ServicePods

PREPARE_S_MAX: Final = 40.0
"""The longest time for which a new process translates Ingress objects before an upgrade.

The old process waits a minute for the new one.
"""

BIND_RETRY_S: Final = 5.0
"""How often a node retries to bind a Gateway's port that another program is using."""

log = structlog.get_logger()


class NodeKubernetes:
    """This process's connection to Kubernetes.

    Attributes:
        mirror: the local copy of the API server's objects; None while no setting needs any.
        controller: turns Ingress objects into routes; None if the node has no `ingress_class`.
    """

    def __init__(self, settings: Settings) -> None:
        """Open no connection yet; `run` does."""
        self._settings = settings.kubernetes or KubernetesSettings.model_construct()
        data_dir = settings.node.data_dir
        self._folder = None if data_dir is None else data_dir / "kubernetes"
        self.mirror: Mirror | None = None
        self.controller: IngressController | None = None
        self._pods: ServicePods | None = None
        self._on_pods_changed: Notification[Collection[tuple[str, str]]] = Notification()
        self._gateway_services: GatewayServices | None = None
        self._changed_services: Collection[tuple[str, str]] = ()
        """The changed Services whose pods are not applied yet; they are retried after a bug."""
        self._bind_fault = ""
        """Why a Gateway's port cannot be bound; empty if all ports are bound."""
        self._is_needed = trio.Event()
        if self._settings.ingress_class is not None:
            assert self._folder is not None, "the configuration was checked"
            mirror = self._open_pods().mirror
            self.controller = controller.IngressController(mirror, settings, self._folder)
            if self._settings.gateway_service is not None:
                self._gateway_services = services.GatewayServices(mirror, settings)

    def _open_pods(self) -> ServicePods:
        """Create `mirror` and the index of pods on first use, and let `run` begin to watch."""
        if self._pods is None:
            self.mirror = Mirror(Api(self._settings), self._folder)
            self._pods = ServicePods(self.mirror)
            self._is_needed.set()
        return self._pods

    def attach_discoverer(self, discoverer: Discoverer) -> None:
        """Let `discoverer` look up the pods of Services, and notify it when they change."""
        self._on_pods_changed.subscribe(discoverer.update_pods)
        discoverer.open_pod_source.bind(self._open_pods)

    async def run(self) -> None:
        """Watch the API server until cancelled."""
        await self._is_needed.wait()
        pods = self._open_pods()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_running, "Kubernetes watches", pods.mirror.run)
            await keep_running("Kubernetes pods", self._follow_pods, pods)

    async def _follow_pods(self, pods: ServicePods) -> None:
        while True:
            self._changed_services = self._changed_services or await pods.changed()
            self._on_pods_changed.notify(self._changed_services)
            self._changed_services = ()

    async def prepare(self) -> None:
        """Translate all Ingress objects in advance, so that an upgrade pauses only briefly."""
        if self.controller is not None:
            with Contained("Kubernetes objects"), trio.move_on_after(PREPARE_S_MAX) as scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self.run)
                    with suppress(OSError):  # `serve` tries again, and logs the reason.
                        await self.controller.translate()
                    scope.cancel()

    def with_ingress_settings(self, settings: Settings) -> Settings:
        """Return `settings`, which come from the file, plus what the Ingress objects configure."""
        return settings if self.controller is None else self.controller.add_routes_to(settings)

    def lifetimes(self) -> Collection[Lifetime | TrustFact]:
        """Return when the certificates, CAs and revocation lists of Secrets expire."""
        if self.controller is None:
            return ()
        certificates = self.controller.certificates
        trust_facts = (*certificates.trust.values(), *certificates.issuers.values())
        return [
            *certificates.lifetimes.values(),
            *(fact for facts in trust_facts for fact in facts),
        ]

    async def serve(
        self,
        apply: Callable[[], Awaitable[None]],
        is_writer: Callable[[], bool],
        listeners: ListenerSet,
    ) -> None:
        """Keep the routes current until cancelled; see `IngressController.run`.

        Args:
            apply: puts the controller's routes in force, or raises `ConfigError`.
            is_writer: returns whether this node is the one that writes to the API server.
        """
        if (controller := self.controller) is None:
            return
        # With many Kubernetes objects, a full garbage collection would stall the clients.
        keep_pauses_short()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_running, "Kubernetes objects", controller.run, apply, is_writer)
            if self._gateway_services is not None:
                await controller.applied.wait()
                nursery.start_soon(
                    keep_running, "ports of Gateways", self._keep_binding, apply, listeners
                )
                await keep_running(
                    "Services of Gateways",
                    self._gateway_services.run,
                    # None says that another node maintains the Services of the Gateways.
                    lambda: controller.routes.gateways if is_writer() else None,
                )

    async def _keep_binding(
        self, apply: Callable[[], Awaitable[None]], listeners: ListenerSet
    ) -> None:
        """Report the ports of Gateways that cannot be bound, and try them again."""
        while True:
            # `unbound` has the bind error of each listener of a Gateway, by name.
            if listeners.unbound:
                with suppress(ConfigError):  # The controller reports it.
                    await apply()
            fault = next(
                (f"listener {name}: {reason}" for name, reason in listeners.unbound.items()), ""
            )
            if fault and not self._bind_fault:  # Log only the first of a series of failures.
                log.warning("cannot listen for a Gateway; trying again", reason=fault)
            self._bind_fault = fault and f"{fault}; see `kubernetes.gateway_ports`"
            await trio.sleep(BIND_RETRY_S)

    async def wait_applied(self) -> None:
        """Wait until the node has its first routes: without them every client would get 404."""
        if self.controller is not None:
            await self.controller.applied.wait()

    @property
    def fault(self) -> str:
        """Why the node's pods or routes may be outdated; empty if they are not."""
        controller_fault = "" if self.controller is None else self.controller.fault
        controller_fault = (
            controller_fault
            or self._bind_fault
            or ("" if self._gateway_services is None else self._gateway_services.fault)
        )
        api_fault = "" if self.mirror is None else self.mirror.fault or self.mirror.missing_rights
        return api_fault or controller_fault

    @property
    def rejected_count(self) -> int:
        """The number of Ingress objects that are not served."""
        return 0 if self.controller is None else len(self.controller.findings.rejected)

    @property
    def gateway_rejected_count(self) -> int:
        """The number of objects of the Gateway API that are not served."""
        return 0 if self.controller is None else len(self.controller.gateway_summary.rejected)

    @property
    def why_not_ready(self) -> str:
        """Why the node cannot accept clients yet; empty if that is not because of Kubernetes."""
        if self.controller is None or self.controller.applied.is_set():
            return ""
        return "waiting for the Ingress objects" + (f": {self.fault}" if self.fault else "")
