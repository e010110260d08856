"""Monitors the floating (virtual) IP addresses, and tells operators what is wrong with them.

It reports why this node cannot hold an address, that no node holds one, or that another machine on
the network answers for it too. It never moves an address. When such a conflict ends, it has the
address announced again, because neighbours would go on sending to the other machine.
"""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

import structlog
import trio

from meshlb.cluster.addresses.floating_addresses import FloatingAddresses
from meshlb.cluster.mesh import Mesh
from meshlb.core.addresses.holder import Holding
from meshlb.core.fitness.checks import Duty
from meshlb.net.addresses.interfaces import Interfaces, interfaces_for, why_no_interface
from meshlb.net.addresses.neighbours import Neighbours
from meshlb.net.containment import run_once
from meshlb.node.readiness import why_closed, why_unfit
from meshlb.node.serving import Serving
from meshlb.views import FloatingAddressView

CHECK_EVERY_S: Final = 2.0

PROBE_EVERY_S: Final = 60.0
"""How often to probe, by ARP or neighbour discovery, whether another machine uses an address that
this node holds. The first probe is right after the node has taken the address. Another follows
whenever another machine announces it.
"""

REPORT_CONFLICT_AFTER_S: Final = 10.0
"""How long another machine must answer before it is reported: switches that answer for others learn
late, and a machine that was suspended keeps its addresses for another moment.
"""

UNANSWERED_TO_RESOLVE: Final = 3
"""How many probes in a row must go unanswered before a conflict is reported as resolved."""

WARN_UNHELD_AFTER_S: Final = 10.0
"""How long an address may lack a holder before that is logged; a normal move is quicker."""

log = structlog.get_logger("meshlb.addresses")


class AddressWatch:
    """Watches the floating addresses of one node."""

    def __init__(
        self,
        floating: FloatingAddresses,
        *,
        name: str,
        interfaces: Interfaces,
        why_ineligible: Callable[[], str],
        neighbours: Neighbours,
    ) -> None:
        """Store the dependencies; `run` starts the watch.

        Args:
            floating: the floating addresses of the cluster.
            name: the name of this node.
            interfaces: the network interfaces of this machine; `run` closes them when it ends.
            why_ineligible: returns why this node may not hold addresses now; empty if it may.
            neighbours: probes the machines on these interfaces; `run` closes it too.
        """
        self._floating = floating
        self._name = name
        self._interfaces = interfaces
        self._why_ineligible = why_ineligible
        self._neighbours = neighbours
        self._obstacles: dict[str, str] = {}
        """The reason that keeps each address off this machine until an operator fixes it."""
        self._unheld_since: dict[str, float] = {}
        self._warned_of: set[str] = set()
        """The addresses whose lack of a holder has been logged."""
        self._probed_at: dict[str, float] = {}
        """When each address that this node holds was last probed."""
        self._probing: set[str] = set()
        """The addresses that a task is probing now."""
        self.conflicts: dict[str, str] = {}
        """For each address of this node that another machine also uses, that machine's MAC."""

    def view(self) -> dict[str, FloatingAddressView]:
        """Return the state of each address, for operators."""
        now = datetime.now(UTC)
        held_for_s = self._floating.held_for_s()
        # These addresses must not move, because the machine of a member has them permanently.
        permanent_owners = self._floating.permanent_owners()

        def view_of(address: str, holding: Holding | None) -> FloatingAddressView:
            if holding is None:
                return FloatingAddressView(
                    holder=None,
                    why_not=self._why_not_held(address),
                    permanent_at=permanent_owners.get(address),
                )
            is_here = holding.name == self._name
            return FloatingAddressView(
                holder=holding.name,
                since=(now - timedelta(seconds=held_for_s[address])).isoformat(timespec="seconds"),
                why=holding.why,
                why_not="" if is_here else self._why_not_held(address),
                also_at=self.conflicts.get(address) if is_here else None,
            )

        holdings = self._floating.holdings()
        return {address: view_of(address, holding) for address, holding in holdings.items()}

    def _why_not_held(self, address: str) -> str:
        """Return why this node does not hold `address`; empty if nothing prevents it."""
        # `blocker` says why this process may hold no addresses at all, such as a missing
        # capability.
        return (
            self._floating.blocker
            or self._obstacles.get(address, "")
            or self._floating.why_cannot_hold(address)
            or self._why_ineligible()
        )

    async def run(self) -> None:
        """Check the addresses every `CHECK_EVERY_S` until cancelled."""
        if not self._floating.addresses:
            return
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    interface_indexes = self._find_usable_interfaces()
                    self._warn_of_unheld()
                    self._start_probes(nursery, interface_indexes)
                    await trio.sleep(CHECK_EVERY_S)
        finally:
            self._interfaces.close()
            self._neighbours.close()

    def _start_probes(self, nursery: trio.Nursery, interface_indexes: dict[str, int]) -> None:
        """Start a probe for a conflict on each address of this node for which one is due."""
        held = {host for host, holder in self._floating.holders().items() if holder == self._name}
        self.conflicts = {host: mac for host, mac in self.conflicts.items() if host in held}
        self._probed_at = {host: at for host, at in self._probed_at.items() if host in held}

        now = trio.current_time()
        for address in held.intersection(interface_indexes) - self._probing:
            ip = self._floating.addresses[address].ip
            is_new = address not in self._probed_at
            # Announcements from before this node took the address came from its previous holder.
            is_announced_by_other = not is_new and self._neighbours.was_claimed(
                ip, interface_indexes[address]
            )
            if is_new or is_announced_by_other or now >= self._probed_at[address] + PROBE_EVERY_S:
                self._probed_at[address] = now
                probe = partial(
                    self._check_for_conflict,
                    address,
                    interface_indexes[address],
                    is_announced_by_other=is_announced_by_other,
                )
                nursery.start_soon(run_once, "floating addresses", probe)

    def _find_usable_interfaces(self) -> dict[str, int]:
        """Return the interface index for each address that is in one of this machine's networks.

        Also log what keeps addresses off this machine, whenever that changes.
        """
        addresses = self._floating.addresses
        try:
            machine_addresses = self._interfaces.addresses()
        except OSError:
            return {}  # `FloatingAddresses.why_cannot_hold` reports it.
        interface_indexes = interfaces_for([*addresses.values()], machine_addresses)
        obstacles = {
            host: self._floating.blocker or why_no_interface(address, machine_addresses)
            for host, address in addresses.items()
            if self._floating.blocker or host not in interface_indexes
        }
        obstacles |= {
            host: self._floating.why_cannot_hold(host) for host in self._floating.permanent_owners()
        }

        for reason in {*obstacles.values()}:
            newly_blocked = [
                ip for ip, why in obstacles.items() if why == reason != self._obstacles.get(ip)
            ]
            if newly_blocked:
                log.warning(
                    "this node cannot hold floating addresses",
                    addresses=newly_blocked,
                    reason=reason,
                )
        unblocked = [ip for ip in self._obstacles if ip not in obstacles]
        if unblocked:
            log.info("this node can hold floating addresses again", addresses=unblocked)
        self._obstacles = obstacles
        return interface_indexes

    def _warn_of_unheld(self) -> None:
        """Log each address that has had no holder for `WARN_UNHELD_AFTER_S`, once."""
        now = trio.current_time()
        unheld = [host for host, holder in self._floating.holders().items() if holder is None]
        # Leave out addresses that seem to be held by a member from which this node hears nothing.
        unheld = [host for host in unheld if not self._floating.is_held_by_silent_member(host)]
        self._unheld_since = {host: self._unheld_since.get(host, now) for host in unheld}
        self._warned_of.intersection_update(unheld)
        for address, since in self._unheld_since.items():
            if now >= since + WARN_UNHELD_AFTER_S and address not in self._warned_of:
                self._warned_of.add(address)
                reason = self._why_not_held(address)
                log.warning(
                    "no node holds a floating address; `not_here` says why this node does not",
                    address=address,
                    not_here=reason,
                )

    async def _probe(self, address: str, interface_index: int) -> str | None:
        """Return the hardware address of another machine that uses `address`, or None."""
        other = await self._neighbours.probe(self._floating.addresses[address].ip, interface_index)
        return other.hardware_address if other is not None and other.has_address else None

    async def _check_for_conflict(
        self, address: str, interface_index: int, *, is_announced_by_other: bool
    ) -> None:
        """Check an address for a conflict, and follow the conflict until it ends."""
        self._probing.add(address)
        try:
            if (
                is_announced_by_other
                or address in self.conflicts
                or await self._probe(address, interface_index)
            ):
                await self._follow_conflict(address, interface_index)
        except OSError:
            return  # The interface is being removed.
        finally:
            self._probing.discard(address)

    async def _follow_conflict(self, address: str, interface_index: int) -> None:
        """Probe until the other machine is gone, and announce the address again."""
        report_at = trio.current_time() + REPORT_CONFLICT_AFTER_S
        unanswered = 0
        while unanswered < UNANSWERED_TO_RESOLVE:
            other_mac = await self._probe(address, interface_index)
            if self._floating.holders().get(address) != self._name:
                return  # The address has moved meanwhile, and its new holder answers.
            if other_mac is None:
                unanswered += 1
                self._floating.announce(address)
                continue
            unanswered = 0
            if trio.current_time() >= report_at:
                self._record_conflict(address, other_mac)
                report_at += PROBE_EVERY_S  # Two machines that take turns must not flood the log.
            await trio.sleep(CHECK_EVERY_S)
        self._record_conflict(address, None)

    def _record_conflict(self, address: str, other_mac: str | None) -> None:
        """Record and log the machine that also uses `address`; None if there is none now."""
        previous_mac = self.conflicts.get(address)
        if other_mac is not None and other_mac != previous_mac:
            log.error(
                "address conflict: another machine, at this MAC address, answers for a floating"
                " address of this node",
                address=address,
                at=other_mac,
            )
        elif other_mac is None and previous_mac is not None:
            log.info(
                "address conflict resolved: no other machine has the floating address",
                address=address,
            )
        remaining = {host: mac for host, mac in self.conflicts.items() if host != address}
        self.conflicts = remaining if other_mac is None else {**remaining, address: other_mac}


def new_address_watch(floating: FloatingAddresses, mesh: Mesh, serving: Serving) -> AddressWatch:
    """Return the watch over the floating addresses of this node's cluster."""

    def why_ineligible() -> str:
        if reason := why_closed(mesh, serving):
            return reason
        if floating.is_away:
            return "an operator has drained the node"
        if not (mesh.is_quorate or floating.may_hold_in_minority()):
            return "this node is in a minority"
        # A node that is alive but degraded leaves its addresses to healthier nodes.
        return why_unfit(mesh, Duty.ADDRESS)

    return AddressWatch(
        floating,
        name=mesh.name,
        interfaces=Interfaces(),
        why_ineligible=why_ineligible,
        neighbours=Neighbours(),
    )
