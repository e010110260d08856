"""Duplicate address detection: finds the machines that use addresses which are about to float."""

from collections.abc import Sequence
from contextlib import closing, suppress
from ipaddress import ip_address
from typing import Final

import trio

from meshlb.config.values.kinds import IpInterface
from meshlb.net.addresses.interfaces import Interfaces, interfaces_for
from meshlb.net.addresses.neighbours import Neighbours

PROBES: Final = 3
PROBE_S: Final = 0.4
"""The number of probes for each address, as one may get lost, and the time between them."""


async def machines_using(addresses: Sequence[IpInterface]) -> dict[str, str]:
    """Map each IP address for which another machine answers to that machine's MAC address.

    An address is left out if this machine cannot ask: it is in another network, or lacks ARP or
    CAP_NET_RAW.
    """
    try:
        with closing(Interfaces()) as interfaces:
            places = interfaces_for(addresses, interfaces.addresses())
    except OSError:
        return {}
    neighbours = Neighbours()
    found: dict[str, str] = {}

    async def probe(host: str, index: int) -> None:
        for _ in range(PROBES):
            with suppress(OSError):
                other = await neighbours.other_with(ip_address(host), index, PROBE_S)
                if other is not None and other.has_it:
                    found[host] = other.hardware_address
                    return

    try:
        async with trio.open_nursery() as nursery:
            for host, index in places.items():
                nursery.start_soon(probe, host, index)
        await trio.to_thread.run_sync(neighbours.close)  # Closing a packet socket blocks.
    finally:
        neighbours.close()
    return {host: found[host] for host in places if host in found}
