"""Load balancing: the policies that pick a backend for a new session.

Which backends may be picked at all (up, not draining, not failed already) is decided beforehand: a
policy only weighs these candidates.

* `RoundRobin`: each backend in turn, the heavier ones more often, but never in a burst. The
  algorithm is nginx's: at each pick every candidate's credit grows by its weight; the one with the
  most credit is picked, and loses the sum of all weights. Weights 5, 1, 1 give a a b a c a a. Each
  process of a cluster enters the round at its own offset, so that the first sessions of all nodes
  do not start at one backend.
* `LeastConnections`: the backend with the fewest connections relative to its weight; round robin
  breaks ties.
* `least_loaded`: the same for any other measure of load. The main process uses it for
  `least-sessions`, when it asks the cluster for a new pin. Other requests to such a pool use the
  module `least_sessions`, or `LeastConnections` if the pool has no sticky rules.
* `Rendezvous`: every backend gets a score from the hash of the key and its name, and the highest
  wins. So all nodes make the same choice. When a backend goes away, only its keys move, each of
  them to the same backend on all nodes. Weights are applied as in Schindelhauer and Schomaker's
  logarithmic method: the score `-weight / ln(u)`, for u uniform in (0, 1), wins with a probability
  in proportion to the weight, and changing one weight moves keys only from or to that backend.
* `MultiProbe`: consistent hashing for many backends, when hashing a key with every name would take
  milliseconds. Every backend has a point on a ring, which depends on its name, and a key has
  several; the backend that follows one of them most closely, relative to its weight, wins. Method:
  Appleton and O'Reilly, "Multi-probe consistent hashing" (2015), whose 21 probes give the busiest
  backend 5 % more than its share.

A backend in its slow start is called cold, and its `warmth` is below 1. To allow for that, policies
use `shares_of` in place of the configured weights.
"""

import hashlib
import heapq
import math
import struct
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Container, Mapping, Sequence
from types import MappingProxyType
from typing import Any, ClassVar, Final, Protocol

from meshlb.bounded import empty_if_over
from meshlb.model import BackendName


class Candidate(Protocol):
    """A backend as a policy sees it."""

    @property
    def name(self) -> BackendName:
        """The name, which is unique in its pool."""

    @property
    def weight(self) -> int:
        """The backend's share of new sessions, relative to the others; with 0 it gets none."""

    @property
    def warmth(self) -> float:
        """The fraction of its full share that it gets: above 0, and 1 after its slow start."""

    @property
    def load(self) -> int:
        """The requests and tunnels in progress at the backend, from all nodes as far as known."""


class Routable(Candidate, Protocol):
    """A backend as routing sees it: a `Candidate`, plus the state that makes it eligible."""

    @property
    def accepts_new(self) -> bool:
        """Whether new sessions, and requests without a pin, may go here."""

    @property
    def accepts_pinned(self) -> bool:
        """Whether sessions that are already pinned to this backend may still use it."""

    @property
    def keeps_pins(self) -> bool:
        """Whether the pins of rules with `failover = false` stay here while it cannot be used."""

    @property
    def healthy(self) -> bool:
        """Whether it passes its health checks, whatever an operator's override says."""

    @property
    def drained_at(self) -> float:
        """The wall-clock time at which an operator ordered its drain; 0 if there is none."""

    @property
    def is_full(self) -> bool:
        """Whether a request would have to wait for a free connection."""

    @property
    def precedence(self) -> tuple[int, bool]:
        """The backup level, and whether the backend is far (in another zone); the lowest is first.

        If the near backends are full, a client goes to a far one, but not to a backup.
        """

    @property
    def is_sticky(self) -> bool:
        """Whether sessions get pinned to this backend; if not, existing pins stay as they are."""

    @property
    def has_many_endpoints(self) -> bool:
        """Whether the backend has ever had several addresses, so sessions are pinned to one."""


class Policy(Protocol):
    """A rule that picks one of several backends."""

    follows_load: ClassVar[bool]
    """Whether a choice depends on the candidates' `load`, so that it cannot be made in advance.

    For a session key that many clients share, the node then replaces the choice by the backend with
    the least load in the whole cluster.
    """

    hashes_key: ClassVar[bool]
    """Whether the key decides, so that all nodes choose the same backend for it."""

    def choose[C: Candidate](self, candidates: Sequence[C], key: bytes) -> C | None:
        """Pick the backend for a new session, or for a request without one.

        Args:
            candidates: the backends that may be picked, in the order of the configuration. If the
                same list is passed again, at most their loads have changed.
            key: the session key; empty if there is none.

        Returns:
            One of `candidates`, or None if none has a weight.
        """

    def keep_only(self, names: Container[BackendName]) -> None:
        """Forget all backends except `names`, because the others have left the pool."""

    def put_back(self, chosen: Candidate) -> None:
        """Undo the latest pick that is not yet undone, because `chosen` was not used after all.

        That happens, for example, to picks that were made in advance. The pick must have been made
        without a key.
        """


WEIGHT_SCALE: Final = 1 << 16
"""The share that a weight of 1 gives. Weights are scaled up by it, so that a slow start can lower
them and they are still integers, which compare exactly.

It is a power of two, which leaves the rendezvous scores in the same order as plain weights do.
"""


def shares_of(candidates: Sequence[Candidate]) -> list[int]:
    """Return the weights of `candidates`, scaled by `WEIGHT_SCALE` and lowered in slow start.

    A backend that is colder than the warmest gets a `fraction` of its normal traffic. Multiplying
    its weight by that is not enough, because the sum shrinks too: with a tenth of its weight, one
    of three backends would get 14 % of its normal traffic. So a weight `w` in a sum `t` is replaced
    by the one that gets exactly `fraction * w / t` of all traffic, if the other weights stay
    unchanged.
    """
    shares = [WEIGHT_SCALE * candidate.weight for candidate in candidates if candidate.warmth == 1]
    if len(shares) == len(candidates):
        return shares  # No backend is in its slow start.

    shares = [WEIGHT_SCALE * candidate.weight for candidate in candidates]
    total = sum(shares)
    warmest = max((candidate.warmth for candidate in candidates if candidate.weight > 0), default=0)
    for index, candidate in enumerate(candidates):
        if candidate.warmth < warmest:
            fraction = candidate.warmth / warmest
            share = shares[index]
            shares[index] = math.ceil(
                fraction * share * (total - share) / (total - fraction * share)
            )
    return shares


BACKENDS_MAX = 4_096
"""The most backend names that a policy remembers. Only many reloads exceed it, and then all names
are forgotten.
"""


class _WeightGroup:
    """The round-robin candidates that have the same weight.

    At each pick they all gain the same credit, so one counter serves for all. The one that has paid
    the least for being picked has the most credit, and a heap finds it.

    Attributes:
        gained: the credit that each of them has gained since they were grouped.
        heap: tuples of (paid, index among the candidates, candidate). A candidate's credit is
            `gained - paid`, so `paid` begins as its earlier credit, negated.
    """

    __slots__ = ("gained", "heap", "weight")

    def __init__(self, weight: int) -> None:
        self.weight = weight
        self.gained = 0
        self.heap: list[tuple[int, int, Any]] = []


SKIPPED_PICKS_MAX: Final = 4_096
"""The most picks that a process skips to reach its offset in the round; that many take some
milliseconds.
"""

FindOffset = Callable[[], int]
"""A function that returns the index of this process among all load-balancing processes of the
cluster, as far as it is known now. Round robin starts that many picks into its round.
"""


def no_offset() -> int:
    """Return the offset for a process that is the only load balancer."""
    return 0


class RoundRobin:
    """Smooth weighted round robin, as in nginx; implements `Policy`.

    The first pick from a list of candidates walks the whole list. If the same list is passed again,
    the candidates are grouped by weight, and a pick looks at only one of each group.

    A pick costs the winner the sum of all weights in credit. So each credit is stored with that
    sum, and is rescaled when weights or candidates change: a backend is then still owed the same
    fraction of a pick.
    """

    follows_load: ClassVar[bool] = False
    hashes_key: ClassVar[bool] = False

    def __init__(self, find_offset: FindOffset = no_offset) -> None:
        """Start as many picks into the round as `find_offset` returns at the first pick."""
        self._find_offset: FindOffset | None = find_offset
        """The function for the starting offset; None once the offset has been applied."""
        self._credit: dict[BackendName, tuple[int, int]] = {}
        """By backend: (its credit, nginx's `current_weight`; the sum of all shares at the time)."""
        self._candidates: Sequence[Any] = ()
        """The latest list of candidates, to which `_shares`, `_groups` and `_total` belong."""
        self._shares: Sequence[int] = ()
        self._groups: list[_WeightGroup] = []
        """The candidates grouped by weight, which then have the current credits; empty until the
        same list is passed a second time.
        """
        self._total = 0
        """The sum of `_shares`."""
        self._unused_picks: list[Any] = []
        """The picks that were put back; they are returned again before new ones are made."""
        self._used_pick_count = 0
        """The number of picks from the present candidates that were not put back."""
        self._credit_before_rescaling: dict[BackendName, tuple[int, int]] = {}
        """The credits as they were before they were scaled to the present sum of shares."""
        self._applied_find_offset: FindOffset | None = None
        """The `find_offset` that `_skip_to_offset` has applied to the present candidates, if any.
        It and `_credit_before_rescaling` are restored if all picks are put back.
        """

    def choose[C: Candidate](self, candidates: Sequence[C], key: bytes = b"") -> C | None:
        """Return the next backend in turn; among equals, the first in order. `key` is ignored."""
        if candidates is not self._candidates:
            # Settle the credits of the previous list.
            self._ungroup()
            if self._unused_picks:
                self._refund_unused()
            self._used_pick_count = 0
            self._credit_before_rescaling = {}
            self._applied_find_offset = None
        if self._find_offset is not None:
            self._skip_to_offset(candidates)
        self._used_pick_count += 1

        if candidates is self._candidates:
            # The same list again: pick from the groups of equal weight.
            if not self._groups:
                self._group_by_weight(candidates)
            chosen: C | None = (
                self._unused_picks.pop() if self._unused_picks else self._choose_from_groups()
            )
            return chosen

        # The list is new, so walk all of it, as nginx does.
        self._candidates = candidates
        shares = self._shares = shares_of(candidates)
        total = self._total = sum(shares)
        credit_by_name = self._credit
        empty_if_over(credit_by_name, BACKENDS_MAX)
        best: C | None = None
        best_credit = 0
        for candidate, share in zip(candidates, shares, strict=True):
            if share <= 0:
                continue
            old_credit, old_total = credit_by_name.get(candidate.name) or (0, total)
            if old_total != total:
                # The sum of shares has changed, so scale the credit with it.
                self._credit_before_rescaling[candidate.name] = old_credit, old_total
                old_credit = old_credit * total // old_total
            new_credit = share + old_credit
            credit_by_name[candidate.name] = new_credit, total
            if best is None or new_credit > best_credit:
                best = candidate
                best_credit = new_credit
        if best is not None:
            credit_by_name[best.name] = best_credit - total, total
        return best

    def put_back(self, chosen: Candidate) -> None:
        """Make `chosen` the next pick again, or refund its credit if the candidates change."""
        self._unused_picks.append(chosen)
        self._used_pick_count -= 1

    def keep_only(self, names: Container[BackendName]) -> None:
        """Forget the credit of all backends except `names`.

        The latest candidates keep theirs too, because `_refund_unused` may still need it.
        """
        latest_names = {candidate.name for candidate in self._candidates}
        self._credit = {
            name: credit
            for name, credit in self._credit.items()
            if name in names or name in latest_names
        }

    def _refund_unused(self) -> None:
        """Undo the effect on the credits of the picks that were put back."""
        unused_by_name = Counter(candidate.name for candidate in self._unused_picks)
        unused_count = len(self._unused_picks)
        total = self._total
        for candidate, share in zip(self._candidates, self._shares, strict=True):
            if share > 0:
                # It paid `total` for each of its own picks, and gained `share` with every pick.
                refund = unused_by_name[candidate.name] * total - unused_count * share
                self._credit[candidate.name] = self._credit[candidate.name][0] + refund, total
        self._unused_picks.clear()
        if not self._used_pick_count:
            # No pick from this list was used, so also undo the rescaling and the starting offset.
            self._credit |= self._credit_before_rescaling
            if self._applied_find_offset is not None:
                self._credit = {}
                self._find_offset = self._applied_find_offset

    def _skip_to_offset[C: Candidate](self, candidates: Sequence[C]) -> None:
        """Advance the round to this process's offset, so that processes start apart."""
        round_length = min(sum(candidate.weight for candidate in candidates), SKIPPED_PICKS_MAX)
        if round_length > 0 and self._find_offset is not None:
            find_offset = self._find_offset
            self._find_offset = None  # Otherwise `choose` would call this method again.
            for _ in range(find_offset() % round_length):
                self.choose(candidates)
            self._used_pick_count = 0
            self._applied_find_offset = find_offset

    def _choose_from_groups(self) -> Any:
        """Pick from the grouped candidates, by comparing only the best of each weight."""
        best: _WeightGroup | None = None
        best_credit = best_index = 0
        for group in self._groups:
            group.gained += group.weight
            paid, index, _ = group.heap[0]
            credit = group.gained - paid
            if (
                best is None
                or credit > best_credit
                or (credit == best_credit and index < best_index)
            ):
                best = group
                best_credit = credit
                best_index = index
        if best is None:
            return None
        paid, index, chosen = best.heap[0]
        heapq.heapreplace(best.heap, (paid + self._total, index, chosen))
        return chosen

    def _group_by_weight[C: Candidate](self, candidates: Sequence[C]) -> None:
        """Group the candidates by weight, and copy their credits into the groups' heaps."""
        by_weight: dict[int, _WeightGroup] = {}
        for index, (candidate, weight) in enumerate(zip(candidates, self._shares, strict=True)):
            if weight <= 0:
                continue
            group = by_weight.get(weight)
            if group is None:
                group = by_weight[weight] = _WeightGroup(weight)
            group.heap.append((-self._credit[candidate.name][0], index, candidate))
        self._groups = list(by_weight.values())
        for group in self._groups:
            heapq.heapify(group.heap)

    def _ungroup(self) -> None:
        """Move each candidate's credit from the heaps back into `_credit`."""
        for group in self._groups:
            for paid, _, candidate in group.heap:
                self._credit[candidate.name] = group.gained - paid, self._total
        self._groups = []


SHORTLIST_MAX = 64
"""The most candidates that are compared for one pick.

A larger pool first makes a shortlist of this many with the least load. It makes this many picks
from the shortlist, and then a new shortlist.
"""


class LeastConnections:
    """Weighted least connections; implements `Policy`.

    A cold backend (one in its slow start) has the fewest connections whatever its weight, and with
    short requests it stays that way, so it would win too often. Instead it is picked only when a
    weighted round robin reaches it, and not even then if it is busier than a warm backend.
    """

    follows_load: ClassVar[bool] = True
    hashes_key: ClassVar[bool] = False

    def __init__(self, find_offset: FindOffset = no_offset) -> None:
        """Break ties by round robin, which starts at the offset that `find_offset` returns."""
        self._tie_breaker = RoundRobin(find_offset)
        self._shortlist_source: Sequence[Any] | None = None
        """The list of candidates from which the shortlist was made."""
        self._shortlist: list[Any] = []
        """The shortlist of a large pool, good for `_shortlist_uses_left` more picks; see
        `SHORTLIST_MAX`.
        """
        self._shortlist_uses_left = 0
        self._shortlist_count = 0
        """The number of shortlists made so far."""
        self._last_shortlisted: dict[BackendName, int] = {}
        """By backend: the number of the last shortlist that it was on."""
        self._slow_start_rotation = RoundRobin(find_offset)
        """The round robin over all candidates, which decides when a cold backend is picked."""
        self._rotation_pick: Candidate | None = None
        """The latest pick of `_slow_start_rotation`, for `put_back`; None if all candidates were
        equally warm.
        """
        self._candidates: Sequence[Any] = ()
        self._warm: Sequence[Any] = ()
        """The candidates that are furthest through their slow start; usually all of them."""
        self._tied: list[Any] = []
        """The candidates that were tied for the least load at the latest pick."""

    def choose[C: Candidate](self, candidates: Sequence[C], key: bytes = b"") -> C | None:
        """Return the backend with the fewest connections for its weight; `key` is ignored."""
        if candidates is not self._candidates:
            self._candidates, self._warm, self._tied = candidates, _warmest_of(candidates), []
        warm = self._warm

        # During a slow start, a round robin decides whether it is a cold backend's turn.
        round_robin_pick = self._rotation_pick = (
            None if warm is candidates else self._slow_start_rotation.choose(candidates)
        )
        if round_robin_pick is None or round_robin_pick.warmth == warm[0].warmth:
            return self._least_busy(warm)
        is_busier = any(
            round_robin_pick.load * other.weight > other.load * round_robin_pick.weight
            for other in warm
        )
        return self._least_busy(warm) if is_busier else round_robin_pick

    def _least_busy[C: Candidate](self, candidates: Sequence[C]) -> C | None:
        if len(candidates) > SHORTLIST_MAX:
            candidates = self._shortlist_of(candidates)
        tied: list[C] = []
        for candidate in candidates:
            if candidate.weight <= 0:
                continue
            if tied:
                # Cross-multiplied, so that equal loads are equal without rounding.
                load = candidate.load * tied[0].weight
                least = tied[0].load * candidate.weight
                if load > least:
                    continue
                if load < least:
                    tied.clear()
            tied.append(candidate)
        if tied != self._tied:  # Keep an equal list: round robin is faster with the same one.
            self._tied = tied
        chosen: C | None = self._tie_breaker.choose(self._tied)
        return chosen

    def put_back(self, chosen: Candidate) -> None:
        round_robin_pick = self._rotation_pick
        self._rotation_pick = None
        if round_robin_pick is not None:
            self._slow_start_rotation.put_back(round_robin_pick)
        if round_robin_pick is None or chosen.warmth == self._warm[0].warmth:
            # The pick was a warm backend, so it came from `_least_busy`.
            self._tie_breaker.put_back(chosen)

    def keep_only(self, names: Container[BackendName]) -> None:
        self._tie_breaker.keep_only(names)
        self._slow_start_rotation.keep_only(names)
        self._last_shortlisted = {
            name: number for name, number in self._last_shortlisted.items() if name in names
        }

    def _shortlist_of[C: Candidate](self, candidates: Sequence[C]) -> list[C]:
        """Return the shortlist of the least loaded candidates, and renew it when it is used up.

        Among equally loaded candidates, those that were shortlisted longest ago come first.
        """
        if candidates is not self._shortlist_source or not self._shortlist_uses_left:
            self._shortlist_source = candidates
            self._shortlist_uses_left = SHORTLIST_MAX
            self._shortlist_count += 1
            last_shortlisted = self._last_shortlisted
            ranked = [
                (candidate.load / candidate.weight, last_shortlisted.get(candidate.name, 0), index)
                for index, candidate in enumerate(candidates)
                if candidate.weight > 0
            ]
            indices = [index for _, _, index in heapq.nsmallest(SHORTLIST_MAX, ranked)]
            self._shortlist = [candidates[index] for index in indices]
            empty_if_over(last_shortlisted, BACKENDS_MAX)
            for candidate in self._shortlist:
                last_shortlisted[candidate.name] = self._shortlist_count
        self._shortlist_uses_left -= 1
        return self._shortlist


def least_loaded[C: Candidate](
    candidates: Sequence[C], loads: Mapping[BackendName, float], key: bytes
) -> C | None:
    """Return the candidate with the least load for its weight; all weights must be positive.

    `key`, which is a hash, breaks ties, so that nodes which choose at the same time do not all take
    the first candidate.
    """
    if not candidates:
        return None
    warm = _warmest_of(candidates)
    least = min(loads[candidate.name] / candidate.weight for candidate in warm)

    # A backend in its slow start would nearly always have the least load. So it wins only the keys
    # that weighted hashing gives it, and only while it is no busier than the warm backends.
    hashed = None if warm is candidates else Rendezvous().choose(candidates, key)
    if hashed is not None and loads[hashed.name] / hashed.weight <= least:
        return hashed

    tied = [candidate for candidate in warm if loads[candidate.name] / candidate.weight == least]
    return tied[int.from_bytes(key[:HASH_BYTES]) % len(tied)]


def _warmest_of[C: Candidate](candidates: Sequence[C]) -> Sequence[C]:
    """Return the candidates that are furthest through their slow start, and have a weight.

    If all are equally far, the result is the list `candidates` itself, which callers test for.
    """
    warmths = {candidate.warmth for candidate in candidates if candidate.weight > 0}
    if len(warmths) < 2:
        return candidates
    warmest = max(warmths)
    return [backend for backend in candidates if backend.weight > 0 and backend.warmth == warmest]


HASH_BYTES = 8


class Rendezvous:
    """Weighted rendezvous hashing; implements `Policy`."""

    follows_load: ClassVar[bool] = False
    hashes_key: ClassVar[bool] = True

    def __init__(self, find_offset: FindOffset = no_offset) -> None:
        """Use round robin for requests without a key; for `find_offset`, see `RoundRobin`."""
        self._without_key = RoundRobin(find_offset)
        self._candidates: Sequence[Any] | None = None
        """The latest list of candidates, to which `_weighted` and `_has_equal_shares` belong."""
        self._weighted: list[tuple[Any, bytes, int]] = []
        """The candidates that have a share, each with its encoded name and that share."""
        self._has_equal_shares = False

    def choose[C: Candidate](self, candidates: Sequence[C], key: bytes) -> C | None:
        """Return the backend with the best score for `key`, or the next in turn without a key."""
        if not key:
            return self._without_key.choose(candidates)
        if candidates is not self._candidates:
            self._candidates = candidates
            self._weighted = [
                (candidate, candidate.name.encode(), share)
                for candidate, share in zip(candidates, shares_of(candidates), strict=True)
                if share > 0
            ]
            self._has_equal_shares = len({share for _, _, share in self._weighted}) < 2

        best: C | None = None
        if self._has_equal_shares:
            # The score then grows with the digest, so comparing digests saves half of the time.
            best_digest = b""
            for candidate, name, _ in self._weighted:
                digest = hashlib.blake2b(name, digest_size=HASH_BYTES, key=key[:64]).digest()
                if digest > best_digest:
                    best = candidate
                    best_digest = digest
        else:
            best = max((score(key, c.name, share), c.name, c) for c, _, share in self._weighted)[2]
        return best

    def put_back(self, chosen: Candidate) -> None:
        self._without_key.put_back(chosen)

    def keep_only(self, names: Container[BackendName]) -> None:
        self._without_key.keep_only(names)


def score(key: bytes, name: str, weight: int) -> float:
    """Return the rendezvous score of the backend `name` for `key`; the highest score wins.

    The score is positive for a positive weight.
    """
    # BLAKE2b takes a key of at most 64 bytes.
    digest = hashlib.blake2b(name.encode(), digest_size=HASH_BYTES, key=key[:64]).digest()
    uniform = (int.from_bytes(digest) + 0.5) / 2 ** (8 * HASH_BYTES)  # Between 0 and 1.
    # Rounding may make it 1.0, whose logarithm is 0.
    return -weight / math.log(min(uniform, 1 - 2**-53))


PROBES: Final = 21
"""The number of points on the ring that a key is hashed to, as in the paper on multi-probe hashing.
"""

RING_SIZE: Final = 1 << 32

_PROBES_FORMAT: Final = struct.Struct(f"<{PROBES}I")

POINT_BYTES: Final = 4


class MultiProbe:
    """Weighted multi-probe consistent hashing; implements `Policy`."""

    follows_load: ClassVar[bool] = False
    hashes_key: ClassVar[bool] = True

    def __init__(self, find_offset: FindOffset = no_offset) -> None:
        """Use round robin for requests without a key; for `find_offset`, see `RoundRobin`."""
        self._without_key = RoundRobin(find_offset)
        self._candidates: Sequence[Any] | None = None
        """The list of candidates for which the ring was built."""
        self._points: list[int] = []
        """The backends' points on the ring, in ascending order."""
        self._owners: list[tuple[Any, float]] = []
        """For each of these points: its backend, and its part of that backend's share."""

    def choose[C: Candidate](self, candidates: Sequence[C], key: bytes) -> C | None:
        """Return the backend that is closest to `key`, or the next in turn without a key."""
        if not key:
            return self._without_key.choose(candidates)
        if candidates is not self._candidates:
            self._build_ring(candidates)
            self._candidates = candidates
        points = self._points
        owners = self._owners
        if not points:
            return None
        best: C | None = None
        least_distance = 0.0
        for probe in _PROBES_FORMAT.unpack(hashlib.shake_128(key).digest(_PROBES_FORMAT.size)):
            index = bisect_left(points, probe)
            if index == len(points):
                index = 0  # The ring wraps around.
            owner, weight = owners[index]
            distance = (points[index] - probe) % RING_SIZE / weight
            if best is None or distance < least_distance:
                best = owner
                least_distance = distance
        return best

    def put_back(self, chosen: Candidate) -> None:
        self._without_key.put_back(chosen)

    def keep_only(self, names: Container[BackendName]) -> None:
        self._without_key.keep_only(names)

    def _build_ring[C: Candidate](self, candidates: Sequence[C]) -> None:
        """Give each candidate its points on the ring, and divide its share among these points.

        A point can only win the probes that fall between it and the previous point, whatever its
        weight. So a candidate that is heavier than most gets several points. A slow start changes
        only their shares.
        """
        weights = [candidate.weight for candidate in candidates if candidate.weight > 0]
        # The weight per point is the mean weight, rounded down to a power of two so that a change
        # of other weights seldom affects it.
        weight_per_point = 1 << ((sum(weights) // len(weights)).bit_length() - 1) if weights else 1
        ring: list[tuple[int, str, float, int]] = []
        shares = shares_of(candidates)
        for index, candidate in enumerate(candidates):
            weight = candidate.weight
            if weight <= 0:
                continue
            point_count = -(-weight // weight_per_point)  # Division that rounds up.
            name = candidate.name.encode()
            digest = hashlib.shake_128(name).digest(point_count * POINT_BYTES)
            for point in struct.unpack(f"<{point_count}I", digest):
                ring.append((point, candidate.name, shares[index] / point_count, index))

        ring.sort()
        self._points = [point for point, _, _, _ in ring]
        self._owners = [(candidates[index], weight) for _, _, weight, index in ring]


_POLICIES: Final[Mapping[str, Callable[[FindOffset], Policy]]] = MappingProxyType(
    {
        "round-robin": RoundRobin,
        "least-connections": LeastConnections,
        "least-sessions": LeastConnections,
        "rendezvous": Rendezvous,
    }
)

RENDEZVOUS_BACKENDS_MAX: Final = 64
"""The largest pool for which `rendezvous` hashes each new key with the name of every backend.
Larger pools use `MultiProbe`.
"""


def weights_that_fit[N: str](
    weights: Mapping[N, int], free: Mapping[N, int], moving: int
) -> dict[N, int]:
    """Return weights that spread the `moving` connections of a drained backend over the others.

    This is for rooms: session keys whose many clients must share a backend, even if it fills up
    later. So `weights` stay only if each backend has capacity for its part, or if all are full.
    Otherwise the backends that have that capacity are preferred, weighted by their free capacity.

    Args:
        weights: the weights that would be used otherwise.
        free: how many more connections each backend can take.
        moving: the number of connections to move.
    """
    total = sum(weights.values()) or 1
    expected = {name: moving * weights.get(name, 0) / total for name in free}
    with_capacity = {name: count for name, count in free.items() if count >= max(1, expected[name])}
    if weights.keys() <= with_capacity.keys():
        return dict(weights)
    if sum(with_capacity.values()) < moving:
        # These cannot take all connections, so use every backend that has any capacity.
        with_capacity = {name: count for name, count in free.items() if count > 0}
    return with_capacity or dict(weights)


def policy_named(name: str, *, backends: int = 1, find_offset: FindOffset = no_offset) -> Policy:
    """Return a new policy for one pool.

    Args:
        name: the policy's name in the configuration (`balance`).
        backends: the number of configured backends, whatever their state, so that all nodes choose
            the same kind of hashing.
        find_offset: see `RoundRobin`.
    """
    if name == "rendezvous" and backends > RENDEZVOUS_BACKENDS_MAX:
        return MultiProbe(find_offset)
    return _POLICIES[name](find_offset)
