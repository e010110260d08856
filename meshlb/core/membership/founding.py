"""The size of a new cluster, determined once in its life, before anybody has a vote.

Suppose three nodes have each other as join addresses, and one starts first. It must not mistake
itself for the whole cluster. So until there are voters, each join address at which it has met
nobody counts as an unreachable member. Some addresses lead nowhere: they are second addresses of
members, or belong to machines without a node. If their port stays closed, they are *vacant*, and
can be disregarded.

Spec: protocol/spec/membership.md, "Founding".
"""

import ipaddress
from collections.abc import Collection, Iterable
from typing import Final

from meshlb.model import Address

VACANT_S: Final = 3.5
"""How long a machine has to report that no node listens before its address is disregarded.

This is longer than the nodes of one machine room need to start one by one.
"""

COMPANY_MIN: Final = 2
"""How many members must be live before vacant addresses are disregarded.

A single one may just be the first to start.
"""


class Founding:
    """The members that this node expects until it knows voters."""

    def __init__(self, me: Address, *, size: int = 0, size_before: int = 0) -> None:
        """Take this node's address `me`; for `size` and `size_before`, see `Membership`."""
        self._me = me
        self._size = size
        self._size_before = size_before
        self._unmet: set[Address] = set()
        self._met: set[Address] = set()
        self._vacant: dict[Address, tuple[float, float]] = {}
        """When machines first and last reported that nobody listens at an unmet address."""
        self._has_unresolved = False
        self.is_known = False
        """Whether a member of 0.1.0 without voters has said that it knows the members.

        Addresses are no longer counted then.
        """

    def expect(
        self,
        seeds: Iterable[Address],
        known: Collection[Address],
        *,
        has_unresolved: bool,
        size: int | None,
    ) -> None:
        """Expect members at `seeds` instead of those expected before; see `Membership`."""
        self._has_unresolved = has_unresolved
        if size is not None:
            self._size = size
        wanted = {seed for seed in seeds if not self._is_private(seed)}
        self._met = wanted & (self._met | set(known))
        self._unmet = wanted - self._met
        self._vacant = {at: said for at, said in self._vacant.items() if at in self._unmet}

    def _is_private(self, address: Address) -> bool:
        """Return whether `address` is loopback, as a host's own name often is, and ours is not."""
        return _is_loopback(address) and not _is_loopback(self._me)

    def meet(self, address: Address) -> None:
        """Record that this node has met a member, or itself, at `address`."""
        if address in self._unmet:
            self._unmet.discard(address)
            self._vacant.pop(address, None)
            self._met.add(address)

    def sought(self, address: Address, now: float, *, is_vacant: bool) -> None:
        """Record that no node answered at `address`; `is_vacant`: its port is closed."""
        if not is_vacant and _version(address) == _version(self._me):
            self._vacant.pop(address, None)
        elif address in self._unmet:
            since, _ = self._vacant.get(address, (now, now))
            self._vacant[address] = since, now

    def unmet(self, live: int) -> frozenset[Address]:
        """Return the addresses that each count as a missing member if `live` members are live."""
        if self._size or self.is_known:
            return frozenset()
        if live < max(COMPANY_MIN, self._size_before):
            return frozenset(self._unmet)
        vacant = {at for at, (since, until) in self._vacant.items() if until - since >= VACANT_S}
        return frozenset(self._unmet - vacant)

    def count(self, *, known: int, live: int) -> int:
        """Return the expected size of the cluster, given the numbers of known and live members."""
        if self._size:
            return max(known, self._size)
        # A node that knows no other must not be the majority because a name does not resolve yet; a
        # node that knows others does not need the name to count them.
        is_lost = self._has_unresolved and known == 1
        return max(known + len(self.unmet(live)) + is_lost, self._size_before)


def _version(address: Address) -> int:
    """Return the IP version, 4 or 6; all members need the same one to exchange datagrams."""
    return ipaddress.ip_address(address.host).version


def _is_loopback(address: Address) -> bool:
    return ipaddress.ip_address(address.host).is_loopback
