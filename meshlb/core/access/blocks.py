"""Keeps the cluster's blocks: the networks that `meshlb block` refuses for a time.

All members keep the same table, and of two orders for one network the later one wins. An order
carries durations, so each member ends a block by its own monotonic clock.

Suppose a network is blocked for a day, a member is cut off, and the block is lifted. That member
still has the block, and must not bring it back. So the entry stays as a tombstone until every block
that it has replaced would have ended.

Spec: protocol/spec/replication.md, "Blocks".
"""

import heapq
import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import ip_interface
from typing import Final, NamedTuple

from meshlb.core.networks import network_text
from meshlb.errors import MeshlbError
from meshlb.model import NodeName

BLOCK_S_MAX: Final = 90 * 86_400
"""The longest duration of a block, so that a forgotten block ends."""

BLOCKS_MAX: Final = 20_000
"""The most blocks in force. Beyond it, a node refuses its operator's new blocks."""

ENTRIES_MAX: Final = 50_000
"""The most entries: the blocks of both sides of a partition, and tombstones. Beyond it, tombstones
are evicted, and then blocks, each in the order in which they would end.
"""

LINGER_S: Final = 60.0
"""How long an entry is remembered after its end. An order loses no time on the network, so without
this one that is about to end could circle among the members forever.
"""

TRANSIT_S: Final = 1.0
"""How much two members' times for the end of one order usually differ, at most."""

STAMP_MS_MAX: Final = 2**64 - 1
"""The largest timestamp that a message can carry."""

_UNKNOWN_CLIENT: Final = "0.0.0.0/32"


class BlockLimitError(MeshlbError):
    """The table has no room for further blocks."""


class BlockOrder(NamedTuple):
    """An order to block a network or to lift its block, as members send it."""

    network: str
    """The network, in the form that `network_text` returns."""
    stamp_ms: int
    by: NodeName
    """The node that has got the order from an operator."""
    blocked_ms: int
    """How much longer the network is blocked; 0 if the block is lifted or has ended."""
    kept_ms: int
    """How much longer the order has to overrule earlier ones."""


class BlockEntry(NamedTuple):
    """A `BlockOrder` whose durations have become times of this node's clock."""

    network: str
    stamp_ms: int
    by: NodeName
    blocked_until: float
    kept_until: float

    def as_order(self, now: float) -> BlockOrder:
        """Return the order that gives another member this entry."""
        blocked_ms = round(1000 * max(0.0, self.blocked_until - now))
        kept_ms = round(1000 * max(0.0, self.kept_until - now))
        return BlockOrder(self.network, self.stamp_ms, self.by, blocked_ms, kept_ms)


def blockable_network(text: str) -> str:
    """Return an address or a network as the table has it; raise `ValueError` for other text."""
    try:
        network = network_text(text)
    except ValueError:
        message = f"expected an IP address, or a network such as 192.0.2.0/24; found {text[:60]!r}"
        with suppress(ValueError):  # It may only have bits to the right of its mask.
            interface = ip_interface(text)
            message += f". Write {interface.ip} or {interface.network}"
        raise ValueError(message) from None
    if "%" in network:
        raise ValueError(f"expected an address without a zone; found {text[:60]!r}")
    if network == _UNKNOWN_CLIENT:
        raise ValueError(
            "expected the address of a client; found 0.0.0.0, which logs show for a client that"
            " its proxy has not named. Check the listener's `trusted_proxies` and `client_header`"
        )
    return network


class BlockTable:
    """The latest order for each network, as known to this node.

    Attributes:
        me: the name of this node.
        in_force: the entries of the networks that are blocked.
        due_at: when `expire` has to be called next; infinity if the table is empty.
    """

    def __init__(self, me: NodeName) -> None:
        self.me = me
        self._entries: dict[str, BlockEntry] = {}
        self.in_force: dict[str, BlockEntry] = {}
        self._was_in_force: dict[str, bool] = {}
        """The state of each network that has changed since `take_changes`, from before that."""
        self.due_at = math.inf

    def entries(self) -> list[BlockEntry]:
        """Return all entries, also the tombstones."""
        return list(self._entries.values())

    def orders(self, now: float) -> list[BlockOrder]:
        """Return the orders that bring another member up to date."""
        return [entry.as_order(now) for entry in self._entries.values() if entry.kept_until > now]

    def check_room_for(self, networks: Iterable[str]) -> None:
        """Raise `BlockLimitError` if this node's operator may not block that many networks."""
        new_count = sum(network not in self.in_force for network in networks)
        if new_count and len(self.in_force) + new_count > BLOCKS_MAX:
            raise BlockLimitError(
                f"a cluster keeps at most {BLOCKS_MAX:,} blocks, and has {len(self.in_force):,}."
                " Lift some, block whole networks, or list the addresses in `not_from`"
            )

    def make(
        self, networks: Sequence[str], *, for_s: float, now: float, wall_ms: int
    ) -> list[BlockOrder]:
        """Store and return orders of this node's operator; a `for_s` of 0 lifts the blocks."""
        duration_ms = round(1000 * for_s)
        orders = []
        for network in networks:
            # The order has to win even if this node's wall clock is behind.
            present = self._entries.get(network)
            stamp_ms = min(max(wall_ms, present.stamp_ms + 1 if present else 0), STAMP_MS_MAX)
            orders.append(BlockOrder(network, stamp_ms, self.me, duration_ms, duration_ms))
        return self.merge(orders, now)

    def merge(self, orders: Sequence[BlockOrder], now: float) -> list[BlockOrder]:
        """Store the orders that win, and return what other members may not know yet.

        Raises:
            ValueError: an order is malformed; nothing has changed.
        """
        for order in orders:
            self._check(order)
        changed = {order.network: None for order in orders if self._merge_one(order, now)}
        if (excess := len(self._entries) - ENTRIES_MAX) > 0:
            self._remove(heapq.nsmallest(excess, self._entries.values(), key=self._eviction_rank))
        return [self._entries[each].as_order(now) for each in changed if each in self._entries]

    def _check(self, order: BlockOrder) -> None:
        if not order.blocked_ms <= order.kept_ms <= 1000 * BLOCK_S_MAX:
            raise ValueError("the duration of a block is out of range")
        network = order.network
        if network not in self._entries and blockable_network(network) != network:
            raise ValueError("the network of a block is not in its usual form")

    def _merge_one(self, order: BlockOrder, now: float) -> bool:
        """Merge an order into the entry of its network; return whether that has changed."""
        blocked_until = now + order.blocked_ms / 1000
        kept_until = now + order.kept_ms / 1000
        entry = BlockEntry(order.network, order.stamp_ms, order.by, blocked_until, kept_until)
        if (present := self._entries.get(order.network)) is not None:
            if (order.stamp_ms, order.by) > (present.stamp_ms, present.by):
                entry = entry._replace(kept_until=max(kept_until, present.kept_until))
            elif (order.stamp_ms, order.by) < (present.stamp_ms, present.by) and (
                blocked_until > present.kept_until + TRANSIT_S
            ):
                # The two orders were made on different sides of a partition. The later one has to
                # stay until the members of the other side have it.
                entry = present._replace(kept_until=blocked_until)
            else:
                return False
        self._entries[order.network] = entry
        self._update_state(entry, now)
        return True

    def _update_state(self, entry: BlockEntry, now: float) -> None:
        """Put an entry in force, or take it out, and plan its next change."""
        self._was_in_force.setdefault(entry.network, entry.network in self.in_force)
        if entry.blocked_until > now:
            self.in_force[entry.network] = entry
            self.due_at = min(self.due_at, entry.blocked_until)
        else:
            self.in_force.pop(entry.network, None)
            self.due_at = min(self.due_at, entry.kept_until + LINGER_S)

    def _eviction_rank(self, entry: BlockEntry) -> tuple[bool, float]:
        is_in_force = entry.network in self.in_force
        return is_in_force, entry.blocked_until if is_in_force else entry.kept_until

    def _remove(self, entries: Iterable[BlockEntry]) -> None:
        for entry in entries:
            del self._entries[entry.network]
            if self.in_force.pop(entry.network, None) is not None:
                self._was_in_force.setdefault(entry.network, True)

    def expire(self, now: float) -> None:
        """End the blocks whose time is over, and forget the entries that are no longer needed."""
        for entry in [each for each in self.in_force.values() if each.blocked_until <= now]:
            self._update_state(entry, now)
        forget_before = now - LINGER_S
        self._remove([each for each in self._entries.values() if each.kept_until <= forget_before])
        self.due_at = min(
            min([each.blocked_until for each in self.in_force.values()], default=math.inf),
            min([each.kept_until for each in self._entries.values()], default=math.inf) + LINGER_S,
        )

    def take_changes(self) -> tuple[list[str], list[str]]:
        """Return the networks that have become blocked since the last call, and those set free."""
        before = self._was_in_force
        self._was_in_force = {}
        return (
            [network for network, was in before.items() if not was and network in self.in_force],
            [network for network, was in before.items() if was and network not in self.in_force],
        )
