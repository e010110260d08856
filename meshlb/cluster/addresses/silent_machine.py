"""Proves by ARP or neighbour discovery that another machine of this network is off.

The proof is that for floating addresses: the machine leaves several probes in a row unanswered,
while the gateway answers. On a network without a gateway, any other machine may answer instead.

Spec: protocol/spec/addresses.md, A11 and A14.
"""

from contextlib import closing
from ipaddress import ip_interface

import trio

from meshlb.cluster.addresses.neighbour_probes import NeighbourProbes, ProbeReply
from meshlb.core.addresses.network_vote import SILENCES_MIN
from meshlb.net.addresses.interfaces import Interfaces, interfaces_for
from meshlb.net.addresses.neighbours import Neighbours


async def is_proven_silent(host: str) -> bool:
    """Return whether the machine with this IP address is proven to be off the network.

    It never is if it is in another network, or if this process lacks CAP_NET_RAW.
    """
    neighbours = Neighbours()
    try:
        with closing(Interfaces()) as interfaces:
            own_addresses = interfaces.addresses()
            index = interfaces_for([ip_interface(host)], own_addresses).get(host)
            if index is None:
                return False
            # Probes without a history require the answer of any gateway that there is.
            probes = NeighbourProbes(interfaces, neighbours, [host])
            now = trio.current_time()
            probes.set_interfaces([index], own_addresses, now)
            for _ in range(SILENCES_MIN):
                if await probes.probe([host], index, (), now) != {host: ProbeReply()}:
                    return False
            return True
    except OSError:
        return False
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(neighbours.close)  # Closing a packet socket blocks.
