"""Resets all tunnels, requests and UDP flows that this process has open to one backend.

`upstream.failover` asks for this, for example if a backend with `close_when_down` fails. All are
reset in one step, because after an orderly close the kernel would still deliver queued data.
"""

from collections.abc import Iterable

from meshlb.model import BackendName, PoolName
from meshlb.net.containment import end_failed
from meshlb.proxy.admission.client_register import Client
from meshlb.records import dataclass
from meshlb.tunnel.backend_closing import leads_to
from meshlb.tunnel.registry import Tunnels
from meshlb.upstream.backend import ALL_ADDRESSES, Backend, Endpoint


@dataclass(frozen=True, slots=True)
class CutOffServer:
    """The server behind a backend; `in` also finds it in backends that a reload has replaced.

    Attributes:
        name: None if this process knows the server only by another name.
        ips: see `Backend.cut_off_at`.
    """

    pool: PoolName
    name: BackendName | None
    address: str
    ips: tuple[str, ...]

    @classmethod
    def of(cls, backend: Backend) -> "CutOffServer":
        """Describe the server of `backend`, limited to the addresses that are cut off."""
        return cls(backend.pool, backend.name, str(backend.address), backend.cut_off_at)

    def __contains__(self, backend: object) -> bool:
        """Return whether `backend`, which may be an endpoint, leads to this server."""
        if not isinstance(backend, Backend):
            return False
        whole = backend.whole
        if whole.pool != self.pool or not (whole.is_retired or self.name in (None, whole.name)):
            return False
        if (
            isinstance(backend, Endpoint)
            and self.ips != ALL_ADDRESSES
            and backend.ip not in self.ips
        ):
            return False
        return str(whole.address) == self.address


def reset_connections(server: CutOffServer, tunnels: Tunnels, clients: Iterable[Client]) -> None:
    """Reset the tunnels, requests and UDP flows that lead to `server`."""
    for tunnel in tunnels.where(lambda terms: terms.backend in server):
        try:
            if leads_to(tunnel, server.ips):
                tunnel.abort()
        except Exception:
            end_failed(tunnel)
    for client in clients:
        try:
            for exchange in getattr(client, "exchanges", ()):  # Only clients of HTTP have any.
                if exchange.upstream is not None and exchange.upstream.backend in server:
                    exchange.upstream.cut_off()
            if hasattr(client, "cut_off"):  # A UDP flow has its own socket to the backend.
                client.cut_off(server)
        except Exception:
            end_failed(client)
