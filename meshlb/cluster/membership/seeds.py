"""Where to look for members: the `join` list as addresses, and which of these have been tried.

`SeedResolver` resolves DNS names for as long as the node runs. All addresses of a name are taken to
be members, and a name that no longer resolves keeps the addresses that it had. Only addresses of
the family to which this node is bound are used: the other addresses of a member could not be
reached, and would be taken for missing members.

`JoinAttempts` knows which addresses have not been tried since this node started. A member may be at
one of them, so the node waits for these attempts before it decides on any session key. An address
that has not answered at all is not considered tried: the slow side may be this node.

Spec: protocol/spec/replication.md, "Joining", R12; protocol/spec/membership.md, F3.
"""

import math
import socket
from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import Final

import structlog
import trio

from meshlb.config.values.kinds import DnsSeed
from meshlb.model import Address, NodeName
from meshlb.net.containment import run_once
from meshlb.records import dataclass

RESOLVE_TIMEOUT_S: Final = 3.0
RESOLVE_EVERY_S: Final = 15.0

RESOLVE_RETRY_S: Final = 1.0
"""How often names are looked up while one of them has never resolved."""

SEEDS_MAX: Final = 256
"""The most seed addresses, including those from DNS; further ones are not dialled."""
_log = structlog.get_logger("meshlb.cluster")


@dataclass(frozen=True, slots=True)
class Seeds:
    """The addresses at which to look for members."""

    addresses: tuple[Address, ...]
    """The addresses, without duplicates."""
    unresolved: int = 0
    """The number of DNS names that have never resolved."""
    has_names: bool = False
    """Whether `join` has DNS names, whose addresses may change."""

    @property
    def resolve_again_s(self) -> float:
        """The time until names are looked up again."""
        return RESOLVE_RETRY_S if self.unresolved else RESOLVE_EVERY_S


class SeedResolver:
    """Resolves the `join` list repeatedly."""

    def __init__(self, join: Iterable[Address | DnsSeed], *, family: socket.AddressFamily) -> None:
        """Store the list; `family` is that of the address to which this node is bound."""
        self._join = tuple(join)
        self._changed = trio.Event()
        self._family = family
        self._resolved: dict[DnsSeed, list[Address]] = {}
        self._failing: set[DnsSeed] = set()

    def set_join(self, join: Iterable[Address | DnsSeed]) -> None:
        """Use another `join` list from now on."""
        self._join = tuple(join)
        self._resolved = {
            name: self._resolved[name] for name in self._resolved if name in self._join
        }
        self._changed.set()

    async def run(self, on_resolved: Callable[[Seeds], None]) -> None:
        """Resolve the DNS names repeatedly until cancelled, and pass each result to `on_resolved`.

        If `join` only has addresses, this just waits for `set_join`.
        """
        while True:
            changed = self._changed = trio.Event()
            resolve_again_s = math.inf
            if self.seeds().has_names:
                seeds = await self.resolve()
                on_resolved(seeds)
                resolve_again_s = seeds.resolve_again_s
            with trio.move_on_after(resolve_again_s):
                await changed.wait()

    def seeds(self) -> Seeds:
        """Return the addresses that are known now."""
        found: dict[Address, None] = {}
        for seed in self._join:
            addresses = [seed] if isinstance(seed, Address) else self._resolved.get(seed, [])
            found.update(dict.fromkeys(addresses))
        names = [seed for seed in self._join if isinstance(seed, DnsSeed)]
        unresolved = sum(name not in self._resolved for name in names)
        return Seeds(tuple(found)[:SEEDS_MAX], unresolved, has_names=bool(names))

    async def resolve(self) -> Seeds:
        """Look up all names at once, for at most `RESOLVE_TIMEOUT_S`; return what is known then."""
        async with trio.open_nursery() as nursery:
            for seed in self._join:
                if isinstance(seed, DnsSeed):
                    nursery.start_soon(run_once, "look-ups of members", self._resolve, seed)
        return self.seeds()

    async def _resolve(self, seed: DnsSeed) -> None:
        try:
            with trio.fail_after(RESOLVE_TIMEOUT_S):
                answers = await trio.socket.getaddrinfo(
                    seed.name, seed.port, family=self._family, type=socket.SOCK_STREAM
                )
        except (OSError, UnicodeError, trio.TooSlowError) as error:
            if seed not in self._failing:  # Warn once. The name keeps its previous addresses.
                self._failing.add(seed)
                cause = getattr(error, "strerror", "") or str(error)
                family_name = "IPv6" if self._family is socket.AF_INET6 else "IPv4"
                cause = cause or f"no answer within {RESOLVE_TIMEOUT_S:g} s"
                reason = f"no {family_name} address: {cause}"
                _log.warning(
                    "a name in `cluster.join` does not resolve; retrying",
                    name=seed.name,
                    reason=reason,
                )
            return
        self._resolved[seed] = [Address(str(sockaddr[0]), seed.port) for *_, sockaddr in answers]
        if seed in self._failing:
            self._failing.discard(seed)
            _log.info("a name in `cluster.join` resolves again", name=seed.name)


class JoinAttempts:
    """Tracks which seed addresses have been dialled since this node started.

    Attributes:
        seeds: the addresses at which to look now.
        earlier_members: the members that earlier runs of this node have met, by their addresses.
    """

    def __init__(
        self,
        me: Address,
        seeds: Seeds,
        *,
        dns_settles_at: float = math.inf,
        earlier_members: Mapping[Address, NodeName] = MappingProxyType({}),
    ) -> None:
        """Start with all addresses untried.

        Args:
            me: this node's own address, which need not be tried.
            seeds: the addresses at which to look.
            dns_settles_at: until this time, DNS names may still resolve to further members.
        """
        self._me = me
        self.earlier_members = earlier_members
        self._dns_settles_at = dns_settles_at
        self._known = {me}
        """The addresses that have been seeds so far; `set_seeds` only marks others as untried."""
        self._untried = set[Address]()
        self._accepted = set[Address]()
        self.set_seeds(seeds)

    @property
    def untried_count(self) -> int:
        """The number of addresses not tried yet, and of names that have not resolved yet."""
        return len(self._untried) + self.seeds.unresolved

    @property
    def has_pending_handshake(self) -> bool:
        """Whether an untried address has accepted a connection, but no handshake has ended."""
        return not self._untried.isdisjoint(self._accepted)

    def may_get_more_seeds(self, now: float) -> bool:
        """Return whether DNS names may soon resolve to further addresses."""
        return self.seeds.unresolved > 0 or (self.seeds.has_names and now < self._dns_settles_at)

    def set_seeds(self, seeds: Seeds) -> None:
        """Use `seeds` from now on, and mark the new addresses among them as untried."""
        self.seeds = seeds
        self._untried |= {*seeds.addresses} - self._known
        self._known.update(seeds.addresses)
        # Limit the memory: in Kubernetes, a name resolves to new pods after each deployment.
        if len(self._known) > 2 * SEEDS_MAX:
            self._known = {self._me, *seeds.addresses}
            self._untried &= self._known
            self._accepted &= self._known

    def mark_accepted(self, address: Address) -> None:
        """Note that `address` has accepted a connection."""
        if address in self._untried:
            self._accepted.add(address)

    def mark_tried(self, *addresses: Address | None) -> None:
        """Note that it is now known whether there is a node at `addresses`; None is ignored."""
        self._untried.difference_update(addresses)
