"""Proves by ARP or neighbour discovery that another machine of this network is off.

The proof is that for floating addresses: the machine leaves several probes in a row unanswered,
while the gateway answers. On a network without a gateway, any other machine may answer instead.

Spec: protocol/spec/addresses.md, A11 and A14.
"""

from contextlib import closing
from ipaddress import ip_interface
from typing import NamedTuple

import trio

from meshlb.cluster.addresses.neighbour_probes import NeighbourProbes
from meshlb.core.addresses.network_vote import SILENCES_MIN
from meshlb.net.addresses.interfaces import Interfaces, interfaces_for
from meshlb.net.addresses.neighbours import Neighbours


class MachineProbe(NamedTuple):
    """What several probes in a row for another machine have shown."""

    is_silent: bool = False
    """Whether the machine has answered none, or this machine has no link to its network."""
    is_proven: bool = False
    """Whether a neighbour that can prove a silence has answered all of them."""
    has_gateway: bool = False
    """Whether this machine has a gateway on that network."""
    hears_gateway: bool = False
    """Whether that gateway has answered any of them."""


async def probe_machine(host: str) -> MachineProbe:
    """Probe for the machine with this IP address, and for the neighbours that can prove a silence.

    Nothing is proven if the machine is in another network, or if this process lacks CAP_NET_RAW.
    """
    neighbours = Neighbours()
    try:
        with closing(Interfaces()) as interfaces:
            own_addresses = interfaces.addresses()
            index = interfaces_for([ip_interface(host)], own_addresses).get(host)
            if index is None:
                return MachineProbe(is_silent=True)
            # Probes without a history require the answer of any gateway that there is.
            probes = NeighbourProbes(interfaces, neighbours, [host])
            now = trio.current_time()
            probes.set_interfaces([index], own_addresses, now)
            replies = [
                (await probes.probe([host], index, (), now))[host] for _ in range(SILENCES_MIN)
            ]
            proofs = [not (reply.error or reply.why_unproven) for reply in replies]
            has_gateway = bool(interfaces.gateways(index))
            return MachineProbe(
                is_silent=not any(reply.other or reply.error for reply in replies),
                is_proven=all(proofs),
                has_gateway=has_gateway,
                hears_gateway=has_gateway and any(proofs),
            )
    except OSError:
        return MachineProbe()
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(neighbours.close)  # Closing a packet socket blocks.
