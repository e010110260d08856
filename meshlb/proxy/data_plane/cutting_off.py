"""Resets all tunnels, requests and UDP flows that this process has open to one backend.

`upstream/failover.py` asks for this, for example if a backend with `close_when_down` fails. All are
reset in one step, because after an orderly close the kernel would still deliver queued data. The
backend is then cut off: no new connections to it are allowed either.
"""

from functools import partial

import structlog

from meshlb.hooks import Notification
from meshlb.model import BackendName, PoolName
from meshlb.net.containment import abort_after_bug
from meshlb.net.reactor import Reactor
from meshlb.proxy.admission.client_register import ClientRegister
from meshlb.records import dataclass
from meshlb.tunnel.backend_closing import leads_to
from meshlb.upstream.backend import ALL_ADDRESSES, Backend, Endpoint, probe_targets

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class CutOffServer:
    """Identifies an origin server whose connections have to be reset.

    `backend in server` says whether a `Backend` leads to it. That also holds for `Backend` objects
    that a reload has replaced, and that open connections still use.

    Attributes:
        name: the backend's name; None if this process knows the server only by another name.
        ips: the server's IP addresses that are cut off, or `ALL_ADDRESSES`.
    """

    pool: PoolName
    name: BackendName | None
    address: str
    ips: tuple[str, ...]

    @classmethod
    def of(cls, backend: Backend) -> CutOffServer:
        """Describe the server of `backend`, limited to the addresses that are cut off."""
        return cls(backend.pool, backend.name, str(backend.address), backend.cut_off_ips)

    def __contains__(self, backend: object) -> bool:
        """Return whether `backend` leads to this server.

        It may be an `Endpoint`, that is, one IP address of a backend that has a host name.
        """
        if not isinstance(backend, Backend):
            return False
        configured_backend = backend.configured_backend
        if configured_backend.pool != self.pool:
            return False
        # A backend that a reload has removed is matched whatever its name.
        if not (configured_backend.is_retired or self.name in (None, configured_backend.name)):
            return False
        if (
            isinstance(backend, Endpoint)
            and self.ips != ALL_ADDRESSES
            and backend.ip not in self.ips
        ):
            return False
        return str(configured_backend.address) == self.address


class CutOffs:
    """Resets the connections of one data plane to backends that must no longer be used.

    Attributes:
        on_cut_off: called when the connections to a server have to be reset. After an upgrade, it
            tells the node's earlier processes to reset theirs.
    """

    def __init__(
        self, reactor: Reactor, clients: ClientRegister, *, decides_failovers: bool
    ) -> None:
        """Store the dependencies. Only the process that decides on failovers logs them."""
        self._reactor = reactor
        self._clients = clients
        self._decides_failovers = decides_failovers
        self.on_cut_off: Notification[CutOffServer] = Notification()

    def cut_off(self, backend: Backend, ips: tuple[str, ...]) -> None:
        """Reset the connections to these `ips` of `backend`, and allow no new ones.

        `ALL_ADDRESSES` stands for the whole backend, and an empty tuple ends the cut-off.
        """
        if ips == backend.cut_off_ips:
            return
        backend.set_cut_off(ips)
        if not ips:  # The backend may be used again.
            return

        server = CutOffServer.of(backend)
        was_in_use = backend.node_connections  # Read this before the resets change it.
        self.on_cut_off.notify(server)
        # The probe targets are the backend's IP addresses if it has a host name, or else itself.
        failed_by_requests = any(
            target.is_at_failure_threshold and not target.healthy
            for target in probe_targets([backend])
        )
        if failed_by_requests:
            # Consecutive failures have just reached `failure_threshold`. So this call comes from a
            # failing request, whose handling has to finish first.
            self._reactor.call_after_batch(partial(self.reset_connections, server))
        else:
            self.reset_connections(server)

        if was_in_use and self._decides_failovers:
            # A healthy backend that is cut off is a backup which is no longer needed. One that
            # `is_falling` has failed, but is not marked down until its connections are closed.
            is_backup = backend.healthy and backend.is_cut_off and not backend.is_falling
            log.info(
                "closing the connections to a backend",
                pool=backend.pool,
                backend=backend.name,
                option="close_backups" if is_backup else "close_when_down",
            )

    def reset_connections(self, server: CutOffServer) -> None:
        """Reset this process's tunnels, requests and UDP flows that lead to `server`."""
        self._reactor.update_time()
        tunnels = self._clients.tunnels
        clients = self._clients.busy_clients()  # Idle clients have no backend to reset.
        for tunnel in tunnels.matching(lambda params: params.backend in server):
            try:
                if leads_to(tunnel, server.ips):
                    tunnel.abort()
            except Exception:
                abort_after_bug(tunnel)
        for client in clients:
            try:
                for exchange in getattr(client, "exchanges", ()):  # Only clients of HTTP have any.
                    if exchange.upstream is not None and exchange.upstream.backend in server:
                        exchange.upstream.cut_off()
                if hasattr(client, "cut_off"):  # A UDP flow has its own socket to the backend.
                    client.cut_off(server)
            except Exception:
                abort_after_bug(client)
