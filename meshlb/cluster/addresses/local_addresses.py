"""Keeps floating addresses on this machine's network interfaces, or off them.

`floating_addresses` says when. An address that the machine needs as its own is never removed.
"""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from meshlb.cluster.addresses.neighbour_probes import NeighbourProbes
from meshlb.cluster.addresses.permanent_addresses import PermanentAddresses
from meshlb.cluster.addresses.site_reports import SiteReports
from meshlb.config.values.kinds import IpInterface
from meshlb.core.addresses.holder import (
    ADDRESS_LIFETIME_S,
)
from meshlb.net.addresses.interfaces import (
    InterfaceAddress,
    InterfaceError,
    Interfaces,
    interfaces_for,
    networks_of,
)

INTERFACES_POLL_S: Final = 2.0
"""How often this member checks the networks of its interfaces."""


class LocalAddresses:
    """Knows on which interface each floating address belongs, and puts it there or removes it.

    Attributes:
        indices: maps each floating address to the index of the interface in whose network it lies.
        installed_on: the index of the interface that has each address, as far as is known here.
        networks: this machine's own address on each network that has floating addresses.
    """

    def __init__(
        self,
        addresses: Mapping[str, IpInterface],
        interfaces: Interfaces,
        *,
        probes: NeighbourProbes,
        sites: SiteReports,
        permanent: PermanentAddresses,
        on_unreadable: Callable[[str], None],
        now: float,
    ) -> None:
        """Read the interfaces for the first time.

        Each reading is passed on to `probes`, `sites` and `permanent`; if it fails, `on_unreadable`
        gets the reason.
        """
        self._addresses = addresses
        self._interfaces = interfaces
        self._probes = probes
        self._sites = sites
        self._permanent = permanent
        self._on_unreadable = on_unreadable
        self.indices: dict[str, int] = {}
        self.installed_on: dict[str, int] = self._find_interfaces(now)

    def read_if_due(self, now: float) -> None:
        """Read the interfaces again, every `INTERFACES_POLL_S`."""
        if now >= self._interfaces_read_at + INTERFACES_POLL_S:
            self._find_interfaces(now)

    def _find_interfaces(self, now: float) -> dict[str, int]:
        """Read the interfaces, and assign each floating address to the one that is in its network.

        Return the floating addresses that are on an interface already, each with that interface's
        index. Permanent addresses of this machine are left out.
        """
        self._interfaces_read_at = now
        try:
            own_addresses = self._interfaces.addresses() if self._addresses else []
            if self._addresses:
                self._update_permanent(own_addresses)
            self.indices = interfaces_for([*self._addresses.values()], own_addresses)
            self._probes.set_interfaces({*self.indices.values()}, own_addresses, now)
        except OSError as error:
            self._on_unreadable(f"cannot read the network interfaces: {error}")
            own_addresses = []
            self.indices = {}

        # Tell the other members which floating addresses lie in this machine's networks.
        self.networks = networks_of([*self._addresses.values()], own_addresses)
        own_networks = [own.address.network for own in self.networks.values()]
        self._sites.add_local_addresses(
            [
                address
                for address, floating in self._addresses.items()
                if any(floating.ip in network for network in own_networks)
            ]
        )

        interface_of = {str(own.address.ip): own.interface for own in own_addresses}
        movable = (address for address in self._addresses if address not in self._permanent.here)
        return {address: interface_of[address] for address in movable if address in interface_of}

    def _update_permanent(self, own_addresses: Sequence[InterfaceAddress]) -> None:
        """Update which floating addresses are permanent addresses of this machine.

        An address that is no longer permanent is removed, because another member may take it now.
        """
        was_permanent = self._permanent.here
        self._permanent.update(own_addresses)
        freed = {*was_permanent}.difference(self._permanent.here)
        for own in own_addresses:
            if (address := str(own.address.ip)) in freed:
                # `remove` only removes an address whose interface is recorded here.
                self.installed_on[address] = own.interface
                self.remove(address)

    def add(self, address: str) -> None:
        """Put an address on its interface for `ADDRESS_LIFETIME_S`; may raise InterfaceError."""
        index = self.installed_on[address] = self.indices[address]
        self._interfaces.add(self._addresses[address], index, valid_s=ADDRESS_LIFETIME_S)

    def remove(self, address: str) -> None:
        """Remove an address from its interface, unless it has become the machine's own."""
        index = self.installed_on.pop(address, None)
        # The machine may have been renumbered since this member acquired the address.
        if index is not None and not self._permanent.is_permanent_now(address):
            # If the interface is gone, so is the address.
            with contextlib.suppress(InterfaceError):
                self._interfaces.remove(self._addresses[address], index)

    def remove_copies(self, address: str) -> None:
        """Remove other copies of an address that this member holds, such as one left by keepalived.

        An operator may have added one too. Such a copy never expires, and would count as the
        machine's permanent address if the machine lost its own.
        """
        with contextlib.suppress(InterfaceError, OSError):  # `remove` tries again.
            if not self._permanent.is_permanent_now(address):
                self._interfaces.remove_copies(self._addresses[address], self.indices[address])

    def remove_lost_copy(self, address: str) -> None:
        """Remove an address that was found at the start, but that another member holds."""
        index = self.installed_on.pop(address)
        ip = self._addresses[address].ip
        # A copy on another interface, such as `lo`, may serve direct server return. In IPv6, a
        # copy cannot be told from the machine's own address.
        if index != self.indices.get(address) or ip.version == 6:
            return
        with contextlib.suppress(InterfaceError, OSError):
            copies = [
                assigned for assigned in self._interfaces.addresses() if assigned.address.ip == ip
            ]
            # Another node on this machine may hold a leased copy.
            is_leased = any(assigned.is_leased for assigned in copies)
            if not is_leased and not self._permanent.is_permanent_now(address):
                self._interfaces.remove(self._addresses[address], index)
