"""Watches the floating addresses for operators: what is wrong with them, and why.

It reports why this node cannot hold an address, that no node holds one, or that another machine on
the network answers for it too. It never moves an address. When a conflict ends, it has the address
announced again, because neighbours would go on sending to the other machine.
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

ASK_EVERY_S: Final = 60.0
"""How often to ask neighbours about an address that this node holds; the first time is right after
the node has taken it. They are also asked once another machine announces the address."""

SURE_AFTER_S: Final = 10.0
"""How long another machine must answer before it is reported: switches that answer for others learn
late, and a machine that was suspended keeps its addresses for another moment."""

SILENCES: Final = 3
"""How many probes in a row must go unanswered before a conflict is reported as resolved."""

UNHELD_S: Final = 10.0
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
        why_away: Callable[[], str],
        neighbours: Neighbours,
    ) -> None:
        """Store the dependencies; `run` starts the watch.

        Args:
            floating: the floating addresses of the cluster.
            name: the name of this node.
            interfaces: the network interfaces of this machine; `run` closes them when it ends.
            why_away: returns why this node may not hold addresses now; empty if it may.
            neighbours: asks the machines on these interfaces; `run` closes it too.
        """
        self._floating = floating
        self._name = name
        self._interfaces = interfaces
        self._why_away = why_away
        self._neighbours = neighbours
        self._obstacles: dict[str, str] = {}
        """The reason that keeps each address off this machine until an operator fixes it."""
        self._unheld_since: dict[str, float] = {}
        self._warned_of: set[str] = set()
        self._asked_at: dict[str, float] = {}
        self._asking: set[str] = set()
        self.others: dict[str, str] = {}
        """Maps each address of this node that another machine also uses to that machine's MAC."""

    def view(self) -> dict[str, FloatingAddressView]:
        """Return the state of each address, for operators."""
        now = datetime.now(UTC)
        held_for_s = self._floating.held_for_s()
        owners = self._floating.permanent_at()

        def view_of(address: str, held: Holding | None) -> FloatingAddressView:
            if held is None:
                return FloatingAddressView(
                    holder=None, why_not=self._why_not(address), permanent_at=owners.get(address)
                )
            is_here = held.name == self._name
            return FloatingAddressView(
                holder=held.name,
                since=(now - timedelta(seconds=held_for_s[address])).isoformat(timespec="seconds"),
                why=held.why,
                why_not="" if is_here else self._why_not(address),
                also_at=self.others.get(address) if is_here else None,
            )

        known = self._floating.holdings()
        return {address: view_of(address, held) for address, held in known.items()}

    def _why_not(self, address: str) -> str:
        return (
            self._floating.lacks
            or self._obstacles.get(address, "")
            or self._floating.why_not(address)
            or self._why_away()
        )

    async def run(self) -> None:
        """Check the addresses every `CHECK_EVERY_S` until cancelled."""
        if not self._floating.addresses:
            return
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    places = self._find_usable_interfaces()
                    self._warn_of_unheld()
                    self._start_probes(nursery, places)
                    await trio.sleep(CHECK_EVERY_S)
        finally:
            self._interfaces.close()
            self._neighbours.close()

    def _start_probes(self, nursery: trio.Nursery, places: dict[str, int]) -> None:
        """Ask the neighbours about each address of this node for which that is due."""
        held = {a for a, who in self._floating.holders().items() if who == self._name}
        self.others = {a: other for a, other in self.others.items() if a in held}
        self._asked_at = {a: at for a, at in self._asked_at.items() if a in held}
        now = trio.current_time()
        for address in held.intersection(places) - self._asking:
            ip = self._floating.addresses[address].ip
            is_new = address not in self._asked_at
            # What was heard before this node took the address came from its previous holder.
            is_claimed = not is_new and self._neighbours.was_claimed(ip, places[address])
            if is_new or is_claimed or now >= self._asked_at[address] + ASK_EVERY_S:
                self._asked_at[address] = now
                ask = partial(self._ask_neighbours, address, places[address], is_claimed=is_claimed)
                nursery.start_soon(run_once, "floating addresses", ask)

    def _find_usable_interfaces(self) -> dict[str, int]:
        """Log what keeps addresses off this machine; return the interfaces of the others."""
        addresses = self._floating.addresses
        try:
            there = self._interfaces.addresses()
        except OSError:
            return {}  # `FloatingAddresses.why_not` reports it.
        places = interfaces_for([*addresses.values()], there)
        obstacles = {
            text: self._floating.lacks or why_no_interface(address, there)
            for text, address in addresses.items()
            if self._floating.lacks or text not in places
        }
        obstacles |= {text: self._floating.why_not(text) for text in self._floating.permanent_at()}
        for reason in {*obstacles.values()}:
            new = [a for a, why in obstacles.items() if why == reason != self._obstacles.get(a)]
            if new:
                log.warning(
                    "this node cannot hold floating addresses", addresses=new, reason=reason
                )
        freed = [a for a in self._obstacles if a not in obstacles]
        if freed:
            log.info("this node can hold floating addresses again", addresses=freed)
        self._obstacles = obstacles
        return places

    def _warn_of_unheld(self) -> None:
        now = trio.current_time()
        nowhere = [a for a, holder in self._floating.holders().items() if holder is None]
        nowhere = [a for a in nowhere if not self._floating.is_held_unheard(a)]
        self._unheld_since = {a: self._unheld_since.get(a, now) for a in nowhere}
        self._warned_of.intersection_update(nowhere)
        for address, since in self._unheld_since.items():
            if now >= since + UNHELD_S and address not in self._warned_of:
                self._warned_of.add(address)
                reason = self._why_not(address)
                log.warning(
                    "no node holds a floating address; `not_here` says why this node does not",
                    address=address,
                    not_here=reason,
                )

    async def _ask(self, address: str, index: int) -> str | None:
        """Return the hardware address of another machine that uses `address`, or None."""
        other = await self._neighbours.other_with(self._floating.addresses[address].ip, index)
        return other.hardware_address if other is not None and other.has_it else None

    async def _ask_neighbours(self, address: str, index: int, *, is_claimed: bool) -> None:
        self._asking.add(address)
        try:
            if is_claimed or address in self.others or await self._ask(address, index):
                await self._follow_conflict(address, index)
        except OSError:
            return  # The interface is being removed.
        finally:
            self._asking.discard(address)

    async def _follow_conflict(self, address: str, index: int) -> None:
        """Probe until the other machine is gone, and then win the neighbours back."""
        sure_at = trio.current_time() + SURE_AFTER_S
        silences = 0
        while silences < SILENCES:
            other = await self._ask(address, index)
            if self._floating.holders().get(address) != self._name:
                return  # The address has moved meanwhile, and its new holder answers.
            if other is None:
                silences += 1
                self._floating.announce(address)
                continue
            silences = 0
            if trio.current_time() >= sure_at:
                self._report(address, other)
                sure_at += ASK_EVERY_S  # Two machines that take turns must not flood the log.
            await trio.sleep(CHECK_EVERY_S)
        self._report(address, None)

    def _report(self, address: str, other: str | None) -> None:
        before = self.others.get(address)
        if other is not None and other != before:
            log.error(
                "address conflict: another machine, at this MAC address, answers for a floating"
                " address of this node",
                address=address,
                at=other,
            )
        elif other is None and before is not None:
            log.info(
                "address conflict resolved: no other machine has the floating address",
                address=address,
            )
        others = {a: at for a, at in self.others.items() if a != address}
        self.others = others if other is None else {**others, address: other}


def watch(floating: FloatingAddresses, mesh: Mesh, serving: Serving) -> AddressWatch:
    """Return the watch over the floating addresses of this node's cluster."""

    def why_away() -> str:
        if reason := why_closed(mesh, serving):
            return reason
        if floating.is_away:
            return "an operator has drained the node"
        if not (mesh.is_quorate or floating.holds_in_minority()):
            return "this node is in a minority"
        return why_unfit(mesh, Duty.ADDRESS)

    return AddressWatch(
        floating,
        name=mesh.name,
        interfaces=Interfaces(),
        why_away=why_away,
        neighbours=Neighbours(),
    )
