"""Works out how many members a new cluster is to have, so that only a majority can bootstrap it.

Suppose three nodes have each other as join addresses (seeds), and one starts first. It must not
mistake itself for the whole cluster. So until the cluster has chosen its first voters, each seed at
which this node has not met a member counts as an unreachable member. Some seeds lead nowhere: they
are second addresses of members, or belong to machines without a node. If the port of a seed stays
closed, the seed is considered vacant, and is disregarded.

The voters are the members that count towards the quorum. Once they are chosen, seeds do not count.

Spec: protocol/spec/membership.md, "Founding".
"""

import ipaddress
from collections.abc import Collection, Iterable
from typing import Final

from meshlb.model import Address

VACANT_AFTER_S: Final = 3.5
"""How long the port of a seed has to stay closed before the seed is disregarded.

This is longer than the nodes of one data centre need to start one by one.
"""

LIVE_MEMBERS_MIN: Final = 2
"""How many members must be live before seeds with a closed port are disregarded.

A node that is alone may just be the first to start.
"""


class Founding:
    """The members that this node expects, until it learns who the cluster's voters are."""

    def __init__(self, my_address: Address, *, size: int = 0, size_before: int = 0) -> None:
        """Start without seeds.

        Args:
            my_address: this node's address.
            size: the cluster size that the operator has configured, or 0.
            size_before: the size of the cluster when this node was last in the majority,
                according to its disk, or 0.
        """
        self._my_address = my_address
        self._configured_size = size
        self._size_before = size_before
        self._unmet_seeds: set[Address] = set()
        self._met_seeds: set[Address] = set()
        self._closed_periods: dict[Address, tuple[float, float]] = {}
        """When the port of each unmet seed was first and last found closed."""
        self._has_unresolved = False
        self.has_quorate_peer = False
        """Whether a peer has reported that its view is quorate.

        Unmet seeds are no longer counted then. That peer may have fewer seeds than this node.
        """

    def set_seeds(
        self,
        seeds: Iterable[Address],
        known_addresses: Collection[Address],
        *,
        has_unresolved: bool,
        size: int | None,
    ) -> None:
        """Expect members at `seeds`, which replace the previous seeds.

        Args:
            known_addresses: the addresses of the members that this node already knows.
            has_unresolved: whether a host name that has not resolved yet may add more seeds.
            size: the configured cluster size; 0 if there is none, None to leave it unchanged.
        """
        self._has_unresolved = has_unresolved
        if size is not None:
            self._configured_size = size
        usable_seeds = {seed for seed in seeds if not self._is_unusable_loopback(seed)}
        self._met_seeds = usable_seeds & (self._met_seeds | set(known_addresses))
        self._unmet_seeds = usable_seeds - self._met_seeds
        self._closed_periods = {
            seed: period
            for seed, period in self._closed_periods.items()
            if seed in self._unmet_seeds
        }

    def _is_unusable_loopback(self, address: Address) -> bool:
        """Return whether `address` is a loopback address, although this node's own is not.

        A host's own name often resolves to such an address.
        """
        return _is_loopback(address) and not _is_loopback(self._my_address)

    def on_member_found(self, address: Address) -> None:
        """Record that this node has met a member, or itself, at `address`."""
        if address in self._unmet_seeds:
            self._unmet_seeds.discard(address)
            self._closed_periods.pop(address, None)
            self._met_seeds.add(address)

    def on_dial_failed(self, address: Address, now: float, *, is_vacant: bool) -> None:
        """Record that no node answered at `address`; `is_vacant` says that its port is closed."""
        # Silence may hide a member, unless the address is of the other IP version.
        if not is_vacant and _ip_version(address) == _ip_version(self._my_address):
            self._closed_periods.pop(address, None)
        elif address in self._unmet_seeds:
            since, _ = self._closed_periods.get(address, (now, now))
            self._closed_periods[address] = since, now

    def unmet_seeds(self, live_count: int) -> frozenset[Address]:
        """Return the seeds that each count as a missing member if `live_count` members are live."""
        if self._configured_size or self.has_quorate_peer:
            # The size is configured, or a peer knows the members, so seeds do not matter.
            return frozenset()
        if live_count < max(LIVE_MEMBERS_MIN, self._size_before):
            return frozenset(self._unmet_seeds)
        vacant = {
            seed
            for seed, (first_at, last_at) in self._closed_periods.items()
            if last_at - first_at >= VACANT_AFTER_S
        }
        return frozenset(self._unmet_seeds - vacant)

    def expected_size(self, *, known_count: int, live_count: int) -> int:
        """Return the expected size of the cluster, given the numbers of known and live members."""
        if self._configured_size:
            return max(known_count, self._configured_size)

        # A node that is alone must not become the majority just because a host name does not
        # resolve yet, so it expects one more member. A node that knows others can count them.
        unresolved_count = 1 if self._has_unresolved and known_count == 1 else 0
        return max(
            known_count + len(self.unmet_seeds(live_count)) + unresolved_count, self._size_before
        )


def _ip_version(address: Address) -> int:
    """Return the IP version, 4 or 6; all members need the same one to exchange datagrams."""
    return ipaddress.ip_address(address.host).version


def _is_loopback(address: Address) -> bool:
    return ipaddress.ip_address(address.host).is_loopback
