"""Gives each process of a node its share of the rate limits, and keeps their counts in step.

A limit applies to the whole cluster, so each process has to learn of the requests that the others
have admitted. `rate_limits` decides the share of the node, and exchanges the counts with the other
nodes.
"""

import random
from collections.abc import Callable, Sequence
from typing import Final

import trio

from meshlb.hooks import Notification
from meshlb.node.data_planes import DataPlanes
from meshlb.wire.messages import Payload
from meshlb.workers.control import apply_notice
from meshlb.workers.messages import Admitted, ShareLimits
from meshlb.workers.supervisor import RateLimitLevels

ROUND_ROBIN_OFFSETS: Final = 1 << 16
"""The number of different positions at which the nodes of a cluster may start round robin."""


class ProcessLimits(RateLimitLevels):
    """The rate limits of all data planes of a node: those of this process and of its workers.

    Attributes:
        accepting_processes: the number of processes among which the node's share is divided.
    """

    def __init__(self, planes: DataPlanes, accepting_processes: int) -> None:
        """Start as a node that has no peers, and so has each limit to itself."""
        self._planes = planes
        self._own_plane = planes.own
        self.accepting_processes = accepting_processes
        self._on_admitted: Notification[Sequence[Payload]] = Notification()
        self._shares: ShareLimits | None = None
        """The shares that were last sent to the data planes."""
        # The offset is random, so that a single node that is restarted often does not always start
        # its round robin at the same backend.
        self.share_limits(
            part=1.0, nodes=1, owed_s=0.0, offset=random.randrange(ROUND_ROBIN_OFFSETS)
        )
        planes.workers.on_admitted.subscribe(self._on_worker_admitted)
        planes.workers.limits.bind(self)

    @property
    def has_shared_limits(self) -> bool:
        """Whether the nodes share a limit on requests or on connections."""
        pools = self._own_plane.pools.values()
        return self._own_plane.rate_limits.has_any or any(
            pool.settings.max_connections for pool in pools
        )

    def share_limits(self, *, part: float, nodes: int, owed_s: float, offset: int = 0) -> None:
        """Share the request limits with other nodes.

        Args:
            part: the fraction of each limit that these nodes may use together.
            nodes: the number of nodes that reach each other, including this one.
            owed_s: an estimate of the requests that lost nodes have admitted without reporting
                them, as seconds at each limit's rate; see `Limits.set_sharing`.
            offset: this node's rank among the nodes, which staggers their round robin; the ranks
                need not start at 0.
        """
        processes = self.accepting_processes
        # `place` is where the first of this node's processes starts its round robin.
        shares = ShareLimits(part, nodes * processes, place=offset * processes)
        if shares != self._shares:  # A change of `owed_s` alone is not sent.
            self._shares = shares
            self._planes.notify(shares._replace(owed_s=owed_s))

    def receive_admitted(self, payload: Payload, *, is_total: bool = False) -> None:
        """Count the requests that another node has admitted; see `Limits.receive`.

        Args:
            is_total: whether the payload has the levels of the leaky buckets, instead of
                increments.

        Raises:
            ValueError: the payload is malformed.
        """
        self._planes.notify(Admitted(payload, is_total))

    def bucket_levels(self, *, is_exact: bool = True) -> list[Payload]:
        """Return the levels of the leaky buckets, for a new process; see `Limits.snapshot`.

        Another node needs `is_exact=False`, which rounds them down to whole requests.
        """
        return self._own_plane.rate_limits.snapshot(trio.current_time(), is_exact=is_exact)

    def report_admitted(self, send: Callable[[Sequence[Payload]], None]) -> None:
        """Call `send` with the requests that this process has admitted since the last call.

        From the first call on, the reports of workers are also passed to `send` as they arrive.
        """
        self._on_admitted.subscribe(send)
        if payloads := self._own_plane.rate_limits.drain_reports():
            send(payloads)

    def stop_reporting(self) -> None:
        """Forget the function that `report_admitted` was given."""
        self._on_admitted.unsubscribe()

    def _on_worker_admitted(self, payload: Payload) -> None:
        """Send the requests that a worker has admitted to the other nodes.

        This process counts them too, so that it can give the totals to processes that start later.
        """
        apply_notice(self._own_plane, Admitted(payload))
        self._on_admitted.notify([payload])
