"""Keeps a configuration push from adding a floating address that another machine uses.

A push gives all nodes the same configuration file, and a floating address is a virtual IP.

An example is a typo that names the router. A member's own machine may have the address, as after a
migration from keepalived, unless it is permanent there: the machine needs it to stay in its
network.

All nodes probe, as the node that coordinates the push may be at another site. A node that cannot
probe, or does not answer in time, raises no objection.

Spec: protocol/spec/addresses.md, A30.
"""

from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from ipaddress import ip_interface
from typing import Final, NamedTuple

from meshlb.cluster.asking import Inquiry
from meshlb.cluster.mesh import Mesh
from meshlb.config.values.kinds import IpInterface
from meshlb.model import NodeName
from meshlb.net.addresses.duplicates import machines_using
from meshlb.net.addresses.interfaces import Interfaces, permanent_among
from meshlb.net.addresses.neighbours import own_hardware_addresses

ANSWER_S_MAX: Final = 5.0
"""How long the nodes may take to probe; it usually takes them little more than a second."""

INTERFACES_MAX: Final = 256
"""How many of its MAC addresses a node reports, so that its answer fits a payload. It leaves out
the newest interfaces, which usually belong to containers."""


class AddressUse(NamedTuple):
    """One node's answer about the addresses that a push would add."""

    in_force: tuple[str, ...] = ()
    """Those of the addresses that are already configured as floating at this node."""
    users: tuple[tuple[str, str], ...] = ()
    """(IP address, MAC address) for each address that another machine answers for."""
    member_macs: tuple[str, ...] = ()
    """The MAC addresses of this node. It reports none if an address is `permanent`."""
    permanent: tuple[str, ...] | None = None
    """The addresses that are permanent on this node's machine; None in a refusal."""


class AddressConflict(NamedTuple):
    """A new floating address, and the machine that has it."""

    host: str
    """The IP address."""
    mac: str = ""
    """The machine's MAC address; empty if the address `is_permanent`."""
    member: NodeName | None = None
    """The node on that machine, if any. Unless the address `is_permanent`, that node runs a release
    that cannot tell whether it is.
    """
    is_permanent: bool = False


class NewAddressCheck:
    """Asks all nodes about new floating addresses; `run` answers the queries of other nodes."""

    def __init__(self, mesh: Mesh, in_force: Collection[str]) -> None:
        """Listen for queries; `in_force` are the floating addresses that this process runs with."""
        self._mesh = mesh
        self._configured = in_force
        self._inquiry = Inquiry(
            mesh,
            "address-use",
            tuple[str, ...],
            AddressUse,
            self._probe,
            refusal=AddressUse,
        )

    async def run(self) -> None:
        """Answer until cancelled."""
        await self._inquiry.run()

    async def conflicts(self, addresses: Sequence[IpInterface]) -> list[AddressConflict]:
        """Return the new addresses that a machine uses, and may not be able to give up."""
        new = tuple(
            str(address.ip) for address in addresses if str(address.ip) not in self._configured
        )
        if not new:
            return []
        answers = (await self._inquiry.ask(new, timeout_s=ANSWER_S_MAX)).answers
        in_force = {host for answer in answers.values() for host in answer.in_force}
        member_by_mac = {
            mac: name for name, answer in answers.items() for mac in answer.member_macs
        }

        conflicts = {}
        for host, mac in (ip_and_mac for answer in answers.values() for ip_and_mac in answer.users):
            member = member_by_mac.get(mac)
            # A member that can tell which addresses are permanent lists them, and is handled below.
            if host not in in_force and (member is None or answers[member].permanent is None):
                conflicts[host] = AddressConflict(host, mac, member)
        for name, answer in answers.items():
            for host in answer.permanent or ():
                conflicts[host] = AddressConflict(host, member=name, is_permanent=True)
        return [*conflicts.values()]

    async def _probe(self, hosts: tuple[str, ...]) -> AddressUse:
        """Answer a query: find out who uses the IP addresses `hosts`, as seen from this node."""
        new = [ip_interface(host) for host in hosts if host not in self._configured]
        users = await machines_using(new)
        permanent: tuple[str, ...] = ()
        with suppress(OSError), closing(Interfaces()) as interfaces:  # A sandbox may hide them.
            listed = [*new, *map(ip_interface, self._configured)]
            found = permanent_among(listed, interfaces.addresses())
            permanent = tuple(host for host in found if host in hosts)
        macs: list[str] = []
        if not permanent:
            with suppress(OSError):
                macs += [mac.hex(":") for mac in own_hardware_addresses()[:INTERFACES_MAX]]
        in_force = tuple(host for host in hosts if host in self._configured)
        return AddressUse(in_force, tuple(users.items()), tuple(macs), permanent)
