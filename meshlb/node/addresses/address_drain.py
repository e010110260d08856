"""Drains the clients of floating IP addresses in all processes, before these move to another node.

`floating_addresses` calls the steps; `proxy.data_plane.address_draining` explains them, and carries
them out in each process.
"""

from collections import Counter
from collections.abc import Collection
from functools import partial
from typing import Final

import trio

from meshlb.node.data_planes import DataPlanes
from meshlb.node.upgrade.earlier_processes import EarlierProcesses
from meshlb.proxy.data_plane.address_draining import LONG_REQUEST_S, wait_for_long_requests
from meshlb.workers.messages import (
    CloseAfterResponse,
    CutAddresses,
    DrainAddresses,
    FindLongRequests,
    KeepConnections,
)

FIND_S_MAX: Final = 10.0
"""How long a process may take to search its clients for long requests."""

CUT_S_MAX: Final = 30.0
"""How long a worker may take to disconnect the clients of some addresses, before it is killed."""


class AddressDrain:
    """Runs each step of a drain in all processes of the node.

    These are this process, its workers, and earlier processes, which still finish connections after
    a hot upgrade. `hosts` are the IP addresses that move.
    """

    def __init__(self, planes: DataPlanes, earlier_processes: EarlierProcesses) -> None:
        self._planes = planes
        self._earlier_processes = earlier_processes

    async def wait_for_long_requests(self, hosts: Collection[str], *, timeout_s: float) -> None:
        """Wait until no long download or upload is in progress at `hosts`, or for `timeout_s`."""

        async def has_long_request(age_s: float) -> bool:
            command = FindLongRequests((*hosts,), age_s)
            # A process reports a long request as the command's error.
            if await self._planes.carry_out(command, timeout_s=FIND_S_MAX):
                return True
            # "long" asks whether a request at `hosts` has lasted `for_s` seconds.
            return await self._earlier_processes.ask(
                "long", timeout_s=0, hosts=[*hosts], for_s=age_s
            )

        await wait_for_long_requests(has_long_request, timeout_s=timeout_s)

    def close_after_response(self) -> None:
        """Close each connection after its next response, until `keep_connections`."""
        self._planes.notify(CloseAfterResponse())

    def keep_connections(self) -> None:
        """Keep connections open again, as before `close_after_response`."""
        self._planes.notify(KeepConnections())

    async def drain_addresses(self, hosts: Collection[str], *, timeout_s: float) -> None:
        """Wait until no client is left at these IP addresses, or for `timeout_s`."""
        query_earlier_processes = partial(
            self._earlier_processes.ask, timeout_s=timeout_s, hosts=[*hosts], within_s=timeout_s
        )
        async with trio.open_nursery() as nursery:
            # "leave" makes them drain their connections at `hosts`.
            nursery.start_soon(query_earlier_processes, "leave")
            await self._planes.carry_out(DrainAddresses((*hosts,), timeout_s), timeout_s=timeout_s)

    async def cut_addresses(self, hosts: Collection[str], *, delivery_s: float) -> None:
        """Close the remaining connections at `hosts` in all processes.

        Args:
            delivery_s: how long to wait for clients to acknowledge the last bytes sent to them.
        """
        command = CutAddresses((*hosts,), delivery_s)
        query_earlier_processes = partial(
            self._earlier_processes.ask, timeout_s=delivery_s, hosts=[*hosts], within_s=delivery_s
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(query_earlier_processes, "leave", cuts=True))
            await self._planes.carry_out(command, timeout_s=CUT_S_MAX)

    async def count_long_lived(self) -> Counter[str]:
        """Return the number of tunnels and long requests at each IP address of this machine."""
        counts = await self._planes.own.clients.count_long_lived(LONG_REQUEST_S)
        for worker_counts in await self._planes.workers.count_long_lived(timeout_s=FIND_S_MAX):
            counts.update(worker_counts)
        # This query makes the earlier processes update their `long_lived_clients`.
        await self._earlier_processes.ask(
            "long", timeout_s=0, hosts=[], for_s=LONG_REQUEST_S, counts=True
        )
        for process in self._earlier_processes.all:
            counts.update(process.long_lived_clients)
        return counts
