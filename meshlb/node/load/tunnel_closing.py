"""Closes tunnels in all processes of a node, so that their clients connect again.

A tunnel is a connection whose bytes are relayed unread, such as a WebSocket. A rebalance evens out
such connections between the nodes.

Closing is needed for a rebalance, for a backend that is drained, and for sessions that have moved.
"""

import random
from collections import Counter
from collections.abc import Callable
from functools import partial

from meshlb.core.load.rebalancing import ConnectionKind
from meshlb.model import BackendId, BackendName, BackendState, PoolName, SessionKey, StreamAction
from meshlb.node.data_planes import DataPlanes
from meshlb.node.upgrade.earlier_processes import EarlierProcesses
from meshlb.node.upgrade.serving_handover import ServingHandover
from meshlb.proxy.upgrade.staying_connections import BackendRef
from meshlb.upstream.backend import Backend
from meshlb.workers.messages import CloseSurplusTunnels, CloseTunnels
from meshlb.workers.worker_slot import WorkerSlot


def _close_surplus_in(worker: WorkerSlot, count: int, kind: ConnectionKind) -> None:
    worker.send(CloseSurplusTunnels(count, kind.value))


class TunnelClosing:
    """Closes tunnels in this process, in its workers, and in processes left from an upgrade."""

    def __init__(
        self,
        planes: DataPlanes,
        earlier: EarlierProcesses,
        handover: ServingHandover,
        *,
        find_backend: Callable[[PoolName, BackendName], Backend | None],
    ) -> None:
        self._planes = planes
        self._own_plane = planes.own
        self._workers = planes.workers
        self._earlier_processes = earlier
        self._handover = handover
        self._find_backend = find_backend

    def close_surplus(self, count: int, kind: ConnectionKind) -> None:
        """Close `count` tunnels for a rebalance, spread over the processes in proportion."""

        def count_of_kind(websockets: int, others: Counter[str]) -> int:
            return websockets if kind is ConnectionKind.WEBSOCKETS else others[kind]

        own_surplus = self._own_plane.surplus_closing
        # For each process: a function that closes some of its tunnels, and how many it has.
        processes: list[tuple[Callable[[int, ConnectionKind], object], int]] = [
            (
                own_surplus.close,
                count_of_kind(self._own_plane.tunnels.websockets, own_surplus.counts()),
            )
        ]
        for worker in self._workers.slots:
            tunnels = count_of_kind(worker.counters.websockets, worker.counters.tunnels_of)
            processes.append((partial(_close_surplus_in, worker), tunnels))
        for process in self._earlier_processes.all:
            tunnels = count_of_kind(process.websockets, process.tunnels_of)
            processes.append((partial(self._earlier_processes.close_surplus, process), tunnels))

        closers, counts = zip(*processes, strict=True)
        if sum(counts) > 0 and not self._handover.is_paused:  # Close none during an upgrade.
            # Draw `count` tunnels at random; each one is represented by its process's function.
            drawn = random.sample(closers, min(count, sum(counts)), counts=counts)
            for close, share in Counter(drawn).items():
                close(share, kind)

    def close_tunnels(self, backend_id: BackendId, upto: int, streams: StreamAction) -> None:
        """Close tunnels to a backend in all processes, if it is drained; see `BackendClosing`.

        A tunnel is closed if its position, a number derived from its session key, is below `upto`.
        `streams` applies to the HTTP requests at those positions.
        """
        backend = self._find_backend(*backend_id)
        if backend and backend.admin_state is not BackendState.UP and not self._handover.is_paused:
            self._planes.notify(CloseTunnels(backend_id, upto, streams=streams.value))
            self._earlier_processes.close_tunnels(
                BackendRef(*backend_id, str(backend.address)), upto, streams=streams
            )

    def close_sessions(self, backend_id: BackendId, keys: tuple[SessionKey, ...]) -> None:
        """Close the tunnels of sessions that have left a backend, in all pools that share them."""
        pool_name, backend_name = backend_id
        pool = self._own_plane.pools.get(pool_name)
        if pool is None or backend_name not in pool.backends:
            return
        upto = 0  # No position is below 0, so only `keys` select tunnels.
        for sharing_pool in pool.pools_sharing_backend(backend_name):
            ref = BackendRef(
                sharing_pool.name, backend_name, str(sharing_pool.backends[backend_name].address)
            )
            self._planes.notify(CloseTunnels((sharing_pool.name, backend_name), upto, keys))
            self._earlier_processes.close_tunnels(ref, upto, keys)
