"""Keeps a push from adding a floating address that another machine uses, such as the router's.

All nodes probe, as the node that coordinates the push may be at another site. A node that cannot
probe, or does not answer in time, raises no objection.

Spec: protocol/spec/addresses.md, A30.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from ipaddress import ip_interface
from typing import Final, NamedTuple

from meshlb.cluster.asking import Inquiry
from meshlb.cluster.mesh import Mesh
from meshlb.config.values.kinds import IpInterface
from meshlb.net.addresses.duplicates import machines_using
from meshlb.net.addresses.neighbours import own_hardware_addresses
from meshlb.wire.versions import Feature

ANSWER_S_MAX: Final = 5.0
"""How long the nodes may take to probe; it usually takes them little more than a second."""

INTERFACES_MAX: Final = 256
"""How many of its MAC addresses a node reports, so that its answer fits a payload. It leaves out
the newest interfaces, which usually belong to containers."""


class AddressUse(NamedTuple):
    """One node's answer about some addresses."""

    in_force: tuple[str, ...] = ()
    """The addresses that already float at this node."""
    users: tuple[tuple[str, str], ...] = ()
    """(IP address, MAC address) for each address that another machine answers for."""
    member_macs: tuple[str, ...] = ()
    """The MAC addresses of this node, and of nodes with releases up to 0.7.1, which report none."""


class NewAddressCheck:
    """Asks all nodes about new floating addresses; `run` answers the questions of other nodes."""

    def __init__(self, mesh: Mesh, in_force: Collection[str]) -> None:
        """`in_force` are the floating addresses of this process."""
        self._mesh = mesh
        self._in_force = in_force
        self._inquiry = Inquiry(
            mesh,
            "address-use",
            tuple[str, ...],
            AddressUse,
            self._probe,
            feature=Feature.ADDRESS_USE,
            refusal=AddressUse,
        )

    async def run(self) -> None:
        """Answer until cancelled."""
        await self._inquiry.run()

    async def conflicts(self, addresses: Sequence[IpInterface]) -> dict[str, str]:
        """Map each new address that a machine without a node uses to that machine's MAC address."""
        new = tuple(str(each.ip) for each in addresses if str(each.ip) not in self._in_force)
        if not new:
            return {}
        answers = (await self._inquiry.ask(new, timeout_s=ANSWER_S_MAX)).answers.values()
        in_force = {host for each in answers for host in each.in_force}
        member_macs = {mac for each in answers for mac in each.member_macs}
        return {
            host: mac
            for each in answers
            for host, mac in each.users
            if host not in in_force and mac not in member_macs
        }

    async def _probe(self, hosts: tuple[str, ...]) -> AddressUse:
        new = [ip_interface(host) for host in hosts if host not in self._in_force]
        users = await machines_using(new)
        macs: list[str] = []
        with suppress(OSError):
            macs += [each.hex(":") for each in own_hardware_addresses()[:INTERFACES_MAX]]
        if users:
            older = self._mesh.lacking(Feature.ADDRESS_USE)
            places = [ip_interface(m.address.host) for m in self._mesh.proxies() if m.name in older]
            macs += (await machines_using(places)).values()
        in_force = tuple(host for host in hosts if host in self._in_force)
        return AddressUse(in_force, tuple(users.items()), tuple(macs))
