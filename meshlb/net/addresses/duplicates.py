"""Finds other machines that already use an address which is to become a floating (virtual) IP."""

from collections.abc import Sequence
from contextlib import closing, suppress
from ipaddress import ip_address
from typing import Final

import trio

from meshlb.config.values.kinds import IpInterface
from meshlb.net.addresses.interfaces import Interfaces, interfaces_for
from meshlb.net.addresses.neighbours import Neighbours

PROBES: Final = 3
PROBE_INTERVAL_S: Final = 0.4
"""The number of probes for each address, as one may get lost, and the time between them."""


async def machines_using(addresses: Sequence[IpInterface]) -> dict[str, str]:
    """Map each IP address for which another machine answers to that machine's MAC address.

    An address is left out if this machine cannot probe for it: the address is in another network,
    its interface has no ARP, or this process lacks CAP_NET_RAW.
    """
    try:
        with closing(Interfaces()) as interfaces:
            interface_by_ip = interfaces_for(addresses, interfaces.addresses())
    except OSError:
        return {}

    neighbours = Neighbours()
    mac_by_ip: dict[str, str] = {}

    async def probe(host: str, interface_index: int) -> None:
        for _ in range(PROBES):
            with suppress(OSError):
                other = await neighbours.probe(ip_address(host), interface_index, PROBE_INTERVAL_S)
                # A machine that answers without `has_address` is itself only probing for the
                # address.
                if other is not None and other.has_address:
                    mac_by_ip[host] = other.hardware_address
                    return

    try:
        async with trio.open_nursery() as nursery:
            for host, interface_index in interface_by_ip.items():
                nursery.start_soon(probe, host, interface_index)
        await trio.to_thread.run_sync(neighbours.close)  # Closing a packet socket blocks.
    finally:
        neighbours.close()  # After an error or a cancellation; otherwise nothing is left to close.
    # Keep the order of `addresses`.
    return {host: mac_by_ip[host] for host in interface_by_ip if host in mac_by_ip}
