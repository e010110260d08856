"""Clears IP addresses of their clients in all processes, before they move to another node.

`floating_addresses` calls the steps; `proxy.data_plane.address_draining` carries them out in each
process.
"""

from collections import Counter
from collections.abc import Collection
from functools import partial
from typing import Final

import trio

from meshlb.node.data_planes import DataPlanes
from meshlb.node.upgrade.earlier_processes import EarlierProcesses
from meshlb.proxy.data_plane.address_draining import LONG_S, wait_for_long_requests
from meshlb.workers.messages import (
    CloseAfterResponse,
    CutAddresses,
    DrainAddresses,
    FindLongRequests,
    KeepConnections,
)

FIND_S_MAX: Final = 10.0
"""How long a process may take to find long requests among those of its clients."""

CUT_S_MAX: Final = 30.0
"""How long a worker may take to cut the clients of some addresses, before it is killed."""


class AddressDrain:
    """The steps of an address's drain, in this process, its workers and earlier processes."""

    def __init__(self, planes: DataPlanes, earlier: EarlierProcesses) -> None:
        self._planes = planes
        self._earlier = earlier

    async def wait_for_long_requests(self, hosts: Collection[str], *, timeout_s: float) -> None:
        """Wait until no request at these IP addresses is a long one, or for `timeout_s`."""

        async def has_long(age_s: float) -> bool:
            command = FindLongRequests((*hosts,), age_s)
            # A process reports a long request as the command's error.
            if await self._planes.carry_out(command, timeout_s=FIND_S_MAX):
                return True
            return await self._earlier.ask("long", timeout_s=0, hosts=[*hosts], for_s=age_s)

        await wait_for_long_requests(has_long, timeout_s=timeout_s)

    def close_after_response(self) -> None:
        """Close each connection after its next response, until `keep_connections`."""
        self._planes.notify(CloseAfterResponse())

    def keep_connections(self) -> None:
        """Keep connections open again, as before `close_after_response`."""
        self._planes.notify(KeepConnections())

    async def drain_addresses(self, hosts: Collection[str], *, timeout_s: float) -> None:
        """Wait until no client is left at these IP addresses, or for `timeout_s`."""
        leave = partial(self._earlier.ask, timeout_s=timeout_s, hosts=[*hosts], within_s=timeout_s)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave, "leave")
            await self._planes.carry_out(DrainAddresses((*hosts,), timeout_s), timeout_s=timeout_s)

    async def cut_addresses(self, hosts: Collection[str], *, delivery_s: float) -> None:
        """End the connections at these IP addresses in all processes; see `address_draining`."""
        command = CutAddresses((*hosts,), delivery_s)
        ask = partial(self._earlier.ask, timeout_s=delivery_s, hosts=[*hosts], within_s=delivery_s)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(ask, "leave", cuts=True))
            await self._planes.carry_out(command, timeout_s=CUT_S_MAX)

    async def count_long_lived(self) -> Counter[str]:
        """Return the number of tunnels and long requests at each IP address of this machine."""
        counts = await self._planes.own.clients.count_long_lived(LONG_S)
        for of_worker in await self._planes.workers.count_long_lived(timeout_s=FIND_S_MAX):
            counts.update(of_worker)
        await self._earlier.ask("long", timeout_s=0, hosts=[], for_s=LONG_S, counts=True)
        for process in self._earlier.all:
            counts.update(process.long_lived_clients)
        return counts
