"""Balancing: the policies that pick a backend for a new session, and their names.

Which backends may be picked at all (up, not draining, not failed already) is decided beforehand: a
policy only weighs them.

* `RoundRobin`: each backend in turn, the heavier ones more often, but never in a burst. The
  algorithm is nginx's: at each choice every candidate gains its weight; the richest is picked and
  pays the sum of all weights. Weights 5, 1, 1 give a a b a c a a. Each process of a cluster enters
  the round at its own offset, so that the first sessions of all nodes do not start at one backend.
* `LeastConnections`: the backend with the fewest connections relative to its weight; equals take
  turns.
* `least_loaded`: the same by any other load, which the member uses for `least-sessions`. Where no
  pin is claimed, such a pool has `LeastConnections`.
* `Rendezvous`: every backend draws a number from the hash of the key and its name, and the best one
  wins. So all nodes make the same choice. When a backend goes away, only its keys move, each of
  them to the same place on all nodes. Weights are applied as in Schindelhauer and Schomaker's
  logarithmic method: the score `-weight / ln(u)`, for u uniform in (0, 1), wins with a probability
  in proportion to the weight, and changing one weight moves keys only from or to that backend.
* `MultiProbe`: consistent hashing for many backends, when hashing a key with every name would take
  milliseconds. Every backend has a place on a ring, which depends on its name, and a key has
  several; the backend that follows one of them most closely, relative to its weight, wins. Method:
  Appleton and O'Reilly, "Multi-probe consistent hashing" (2015), whose 21 probes give the busiest
  backend 5 % more than its share.

During a slow start a backend is *cold*, and every policy uses `shares_of` in place of the weights.
"""

import hashlib
import heapq
import math
import struct
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Container, Mapping, Sequence
from types import MappingProxyType
from typing import Any, ClassVar, Final, Protocol, TypeVar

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
        """The part of its full share that the backend gets: above 0, and 1 after a slow start."""

    @property
    def load(self) -> int:
        """The exchanges and tunnels of all nodes that use the backend, as far as known here."""


class Routable(Candidate, Protocol):
    """A backend as routing sees it."""

    @property
    def accepts_new(self) -> bool:
        """Whether new pins, and requests without a pin, may go here."""

    @property
    def accepts_pinned(self) -> bool:
        """Whether existing pins may be followed here."""

    @property
    def healthy(self) -> bool:
        """Whether it passes its health checks, whatever an operator's override says."""

    @property
    def drained_at(self) -> float:
        """The wall-clock time at which an operator ordered its drain; 0 if there is none."""

    @property
    def is_full(self) -> bool:
        """Whether a request would have to wait."""

    @property
    def precedence(self) -> tuple[int, bool]:
        """The backup level, and whether the backend is far; the lowest value goes first.

        A client that finds no room at a near backend goes to a far one, but not to a backup.
        """

    @property
    def is_sticky(self) -> bool:
        """Whether sessions are pinned here; if not, existing pins stay as they are."""

    @property
    def has_many_endpoints(self) -> bool:
        """Whether the backend has ever had several addresses, so a session needs a pin to one."""


N = TypeVar("N", bound=str)
C = TypeVar("C", bound=Candidate)


class Policy(Protocol):
    """A rule that picks one of several backends."""

    follows_load: ClassVar[bool]
    """Whether a choice depends on the candidates' `load`, so that it cannot be made in advance.

    For a key that clients share, `SessionBalancer` then replaces the choice by the backend with the
    least load in the whole cluster.
    """

    hashes_key: ClassVar[bool]
    """Whether the key decides, so that all nodes choose the same backend for it."""

    def choose(self, candidates: Sequence[C], key: bytes) -> C | None:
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
        """Undo the latest choice that still stands, which must have been made without a key."""


GRAIN: Final = 1 << 16
"""The share that a weight of 1 gives. Shares are integers, so that equal credits stay equal.

It is a power of two, which leaves the scores of keys in the same order as plain weights do.
"""


def shares_of(candidates: Sequence[Candidate]) -> list[int]:
    """Return the weights of `candidates` in `GRAIN`, lowered for those colder than the warmest.

    With a tenth of its weight, one of three backends would get 14 % of its full share, because the
    sum shrinks too. So the weight `w` of a sum `t` becomes the one that yields exactly `part * w /
    t` next to the unchanged others.
    """
    shares = [GRAIN * candidate.weight for candidate in candidates if candidate.warmth == 1]
    if len(shares) == len(candidates):
        return shares
    shares = [GRAIN * candidate.weight for candidate in candidates]
    total = sum(shares)
    warmest = max((each.warmth for each in candidates if each.weight > 0), default=0)
    for index, candidate in enumerate(candidates):
        if candidate.warmth < warmest:
            part = candidate.warmth / warmest
            share = shares[index]
            shares[index] = math.ceil(part * share * (total - share) / (total - part * share))
    return shares


BACKENDS_MAX = 4_096
"""The most backend names remembered; only many reloads exceed it, and then all are forgotten."""


class _Equals:
    """The candidates of one weight.

    They all gain the same, so the one that has paid least is the richest, and a heap finds it.

    Attributes:
        gained: what each of them has gained since they were grouped.
        heap: tuples of the credit paid since grouping less the earlier credit, the index, and the
            candidate itself.
    """

    __slots__ = ("gained", "heap", "weight")

    def __init__(self, weight: int) -> None:
        self.weight = weight
        self.gained = 0
        self.heap: list[tuple[int, int, Any]] = []


SKIPPED_MAX: Final = 4_096
"""The most turns that a process skips before its first choice; this takes some milliseconds."""

FindOffset = Callable[[], int]
"""Returns the index of this process among all that balance, as far as it is known now."""


def no_offset() -> int:
    """Return the index of a process that is the only one to balance."""
    return 0


class RoundRobin:
    """Smooth weighted round robin; implements `Policy`.

    If the same list of candidates is passed again, a choice only looks at one candidate of each
    weight. A session costs the sum of all weights, so each credit is stored with that sum: when
    weights or candidates change, a backend is still owed the same part of a session.
    """

    follows_load: ClassVar[bool] = False
    hashes_key: ClassVar[bool] = False

    def __init__(self, find_offset: FindOffset = no_offset) -> None:
        """Start as many turns into the round as `find_offset` returns at the first choice."""
        self._find_offset: FindOffset | None = find_offset
        self._credit: dict[BackendName, tuple[int, int]] = {}
        """By backend: (its credit, nginx's `current_weight`; the sum of all shares at the time)."""
        self._seen: Sequence[Any] = ()
        """The latest list of candidates, to which `_shares`, `_equals` and `_total` belong."""
        self._shares: Sequence[int] = ()
        self._equals: list[_Equals] = []
        self._total = 0
        self._unused: list[Any] = []
        """The choices that were put back; they are handed out again first."""
        self._used = 0
        """The choices among the present candidates that were not put back."""
        self._rescaled: dict[BackendName, tuple[int, int]] = {}
        """The credits as they were before they were scaled to the present sum of shares."""
        self._entered_by: FindOffset | None = None
        """The `find_offset` that `_skip_turns` has used up for the present candidates. It and
        `_rescaled` are restored if all choices are put back."""

    def choose(self, candidates: Sequence[C], key: bytes = b"") -> C | None:
        """Return the next backend in turn; among equals, the first in order. `key` is ignored."""
        if candidates is not self._seen:
            self._take_apart()
            if self._unused:
                self._refund_unused()
            self._used = 0
            self._rescaled = {}
            self._entered_by = None
        if self._find_offset is not None:
            self._skip_turns(candidates)
        self._used += 1
        if candidates is self._seen:
            if not self._equals:
                self._put_together(candidates)
            chosen: C | None = self._unused.pop() if self._unused else self._next()
            return chosen
        self._seen = candidates
        shares = self._shares = shares_of(candidates)
        total = self._total = sum(shares)
        credit = self._credit
        empty_if_over(credit, BACKENDS_MAX)
        best: C | None = None
        best_credit = 0
        for candidate, share in zip(candidates, shares, strict=True):
            if share <= 0:
                continue
            had, price = credit.get(candidate.name) or (0, total)
            if price != total:
                self._rescaled[candidate.name] = had, price
                had = had * total // price
            gained = share + had
            credit[candidate.name] = gained, total
            if best is None or gained > best_credit:
                best = candidate
                best_credit = gained
        if best is not None:
            credit[best.name] = best_credit - total, total
        return best

    def put_back(self, chosen: Candidate) -> None:
        """Give `chosen` the next turn again, or refund its credit if the candidates change."""
        self._unused.append(chosen)
        self._used -= 1

    def keep_only(self, names: Container[BackendName]) -> None:
        """Forget the credit of other backends; the latest candidates may still get a refund."""
        seen = {candidate.name for candidate in self._seen}
        self._credit = {
            name: it for name, it in self._credit.items() if name in names or name in seen
        }

    def _refund_unused(self) -> None:
        """Undo the unused choices by the shares that they were made with."""
        unused = Counter(candidate.name for candidate in self._unused)
        count = len(self._unused)
        total = self._total
        for candidate, share in zip(self._seen, self._shares, strict=True):
            if share > 0:
                refund = unused[candidate.name] * total - count * share
                self._credit[candidate.name] = self._credit[candidate.name][0] + refund, total
        self._unused.clear()
        if not self._used:
            self._credit |= self._rescaled
            if self._entered_by is not None:
                self._credit = {}
                self._find_offset = self._entered_by

    def _skip_turns(self, candidates: Sequence[C]) -> None:
        """Leave the first turns to the processes that come before this one."""
        round_turns = min(sum(candidate.weight for candidate in candidates), SKIPPED_MAX)
        if round_turns > 0 and self._find_offset is not None:
            find_offset = self._find_offset
            self._find_offset = None
            for _ in range(find_offset() % round_turns):
                self.choose(candidates)
            self._used = 0
            self._entered_by = find_offset

    def _next(self) -> Any:
        """Choose among the grouped candidates by looking at only one of each weight."""
        best: _Equals | None = None
        best_credit = best_index = 0
        for equals in self._equals:
            equals.gained += equals.weight
            paid, index, _ = equals.heap[0]
            credit = equals.gained - paid
            if (
                best is None
                or credit > best_credit
                or (credit == best_credit and index < best_index)
            ):
                best = equals
                best_credit = credit
                best_index = index
        if best is None:
            return None
        paid, index, chosen = best.heap[0]
        heapq.heapreplace(best.heap, (paid + self._total, index, chosen))
        return chosen

    def _put_together(self, candidates: Sequence[C]) -> None:
        """Group the candidates by weight, and copy their credits into the heaps for `_next`."""
        by_weight: dict[int, _Equals] = {}
        for index, (candidate, weight) in enumerate(zip(candidates, self._shares, strict=True)):
            if weight <= 0:
                continue
            equals = by_weight.get(weight)
            if equals is None:
                equals = by_weight[weight] = _Equals(weight)
            equals.heap.append((-self._credit[candidate.name][0], index, candidate))
        self._equals = list(by_weight.values())
        for equals in self._equals:
            heapq.heapify(equals.heap)

    def _take_apart(self) -> None:
        """Move each candidate's credit from the heaps back into `_credit`."""
        for equals in self._equals:
            for paid, _, candidate in equals.heap:
                self._credit[candidate.name] = equals.gained - paid, self._total
        self._equals = []


LOOKED_AT_MAX = 64
"""The most candidates compared for one choice.

If there are more, those with the least load are determined first, and this many choices are made
among them before that is repeated.
"""


class LeastConnections:
    """Weighted least connections; implements `Policy`.

    A cold backend has the fewest connections whatever its weight, and with short requests it stays
    that way. So it only gets its round-robin turns, and skips them while it is busier than a warm
    backend.
    """

    follows_load: ClassVar[bool] = True
    hashes_key: ClassVar[bool] = False

    def __init__(self, find_offset: FindOffset = no_offset) -> None:
        """Let equals take turns; for `find_offset`, see `RoundRobin`."""
        self._among_equals = RoundRobin(find_offset)
        self._seen: Sequence[Any] | None = None
        self._idlest: list[Any] = []
        """The shortlist of a large pool, good for `_left` more choices; see `LOOKED_AT_MAX`."""
        self._left = 0
        self._looks = 0
        self._was_idlest: dict[BackendName, int] = {}
        """By backend: the number (`_looks`) of the last shortlist that it was on."""
        self._turns = RoundRobin(find_offset)
        """The round robin over all candidates, which gives cold backends their turns."""
        self._turn: Candidate | None = None
        self._all: Sequence[Any] = ()
        self._warm: Sequence[Any] = ()
        self._equals: list[Any] = []

    def choose(self, candidates: Sequence[C], key: bytes = b"") -> C | None:
        """Return the backend with the fewest connections for its weight; `key` is ignored."""
        if candidates is not self._all:
            self._all, self._warm, self._equals = candidates, _warmest_of(candidates), []
        warm = self._warm
        turn = self._turn = None if warm is candidates else self._turns.choose(candidates)
        if turn is None or turn.warmth == warm[0].warmth:
            return self._least_busy(warm)
        is_busier = any(turn.load * other.weight > other.load * turn.weight for other in warm)
        return self._least_busy(warm) if is_busier else turn

    def _least_busy(self, candidates: Sequence[C]) -> C | None:
        if len(candidates) > LOOKED_AT_MAX:
            candidates = self._idlest_of(candidates)
        idlest: list[C] = []
        for candidate in candidates:
            if candidate.weight <= 0:
                continue
            if idlest:
                # Cross-multiplied, so that equal loads are equal without rounding.
                load = candidate.load * idlest[0].weight
                least = idlest[0].load * candidate.weight
                if load > least:
                    continue
                if load < least:
                    idlest.clear()
            idlest.append(candidate)
        if idlest != self._equals:  # With the same list, round robin takes a shortcut.
            self._equals = idlest
        chosen: C | None = self._among_equals.choose(self._equals)
        return chosen

    def put_back(self, chosen: Candidate) -> None:
        turn = self._turn
        self._turn = None
        if turn is not None:
            self._turns.put_back(turn)
        if turn is None or chosen.warmth == self._warm[0].warmth:
            self._among_equals.put_back(chosen)

    def keep_only(self, names: Container[BackendName]) -> None:
        self._among_equals.keep_only(names)
        self._turns.keep_only(names)
        self._was_idlest = {name: it for name, it in self._was_idlest.items() if name in names}

    def _idlest_of(self, candidates: Sequence[C]) -> list[C]:
        """Return the candidates with the fewest connections; of equals, those taken longest ago."""
        if candidates is not self._seen or not self._left:
            self._seen = candidates
            self._left = LOOKED_AT_MAX
            self._looks += 1
            known = self._was_idlest
            ranked = [
                (candidate.load / candidate.weight, known.get(candidate.name, 0), index)
                for index, candidate in enumerate(candidates)
                if candidate.weight > 0
            ]
            indices = [index for _, _, index in heapq.nsmallest(LOOKED_AT_MAX, ranked)]
            self._idlest = [candidates[index] for index in indices]
            empty_if_over(known, BACKENDS_MAX)
            for candidate in self._idlest:
                known[candidate.name] = self._looks
        self._left -= 1
        return self._idlest


def least_loaded(
    candidates: Sequence[C], loads: Mapping[BackendName, float], key: bytes
) -> C | None:
    """Return the candidate with the least load for its weight; all of them have a weight.

    The hash of `key` decides among equals, so that nodes which choose at once do not all take the
    first one. It also draws the share of a cold backend, for the reason in `LeastConnections`.
    """
    if not candidates:
        return None
    warm = _warmest_of(candidates)
    least = min(loads[each.name] / each.weight for each in warm)
    drawn = None if warm is candidates else Rendezvous().choose(candidates, key)
    if drawn is not None and loads[drawn.name] / drawn.weight <= least:
        return drawn
    equals = [each for each in warm if loads[each.name] / each.weight == least]
    return equals[int.from_bytes(key[:HASH_BYTES]) % len(equals)]


def _warmest_of(candidates: Sequence[C]) -> Sequence[C]:
    """Return the warmest of those with a weight; `candidates` itself if all are equally warm."""
    warmths = {candidate.warmth for candidate in candidates if candidate.weight > 0}
    if len(warmths) < 2:
        return candidates
    warmest = max(warmths)
    return [each for each in candidates if each.weight > 0 and each.warmth == warmest]


HASH_BYTES = 8


class Rendezvous:
    """Weighted rendezvous hashing; implements `Policy`."""

    follows_load: ClassVar[bool] = False
    hashes_key: ClassVar[bool] = True

    def __init__(self, find_offset: FindOffset = no_offset) -> None:
        """Choose in turn if there is no key; for `find_offset`, see `RoundRobin`."""
        self._without_key = RoundRobin(find_offset)

    def choose(self, candidates: Sequence[C], key: bytes) -> C | None:
        """Return the backend with the best score for `key`, or the next in turn without a key."""
        if not key:
            return self._without_key.choose(candidates)
        scores = [
            (score(key, candidate.name, share), candidate.name, candidate)
            for candidate, share in zip(candidates, shares_of(candidates), strict=True)
            if share > 0
        ]
        return max(scores)[2] if scores else None

    def put_back(self, chosen: Candidate) -> None:
        self._without_key.put_back(chosen)

    def keep_only(self, names: Container[BackendName]) -> None:
        self._without_key.keep_only(names)


def score(key: bytes, name: str, weight: int) -> float:
    """Return the score of the backend `name` for `key`; it is positive for a positive weight."""
    digest = hashlib.blake2b(name.encode(), digest_size=HASH_BYTES, key=key[:64]).digest()
    drawn = (int.from_bytes(digest) + 0.5) / 2 ** (8 * HASH_BYTES)
    # Rounding may make it 1.0, whose logarithm is 0.
    return -weight / math.log(min(drawn, 1 - 2**-53))


PROBES: Final = 21

RING: Final = 1 << 32

_PROBES: Final = struct.Struct(f"<{PROBES}I")

PLACE_BYTES: Final = 4


class MultiProbe:
    """Weighted multi-probe consistent hashing; implements `Policy`."""

    follows_load: ClassVar[bool] = False
    hashes_key: ClassVar[bool] = True

    def __init__(self, find_offset: FindOffset = no_offset) -> None:
        """Choose in turn if there is no key; for `find_offset`, see `RoundRobin`."""
        self._without_key = RoundRobin(find_offset)
        self._seen: Sequence[Any] | None = None
        self._places: list[int] = []
        self._owners: list[tuple[Any, float]] = []

    def choose(self, candidates: Sequence[C], key: bytes) -> C | None:
        """Return the backend that is closest to `key`, or the next in turn without a key."""
        if not key:
            return self._without_key.choose(candidates)
        if candidates is not self._seen:
            self._lay_out(candidates)
            self._seen = candidates
        places = self._places
        owners = self._owners
        if not places:
            return None
        best: C | None = None
        least = 0.0
        for probe in _PROBES.unpack(hashlib.shake_128(key).digest(_PROBES.size)):
            at = bisect_left(places, probe)
            if at == len(places):
                at = 0
            owner, weight = owners[at]
            distance = (places[at] - probe) % RING / weight
            if best is None or distance < least:
                best = owner
                least = distance
        return best

    def put_back(self, chosen: Candidate) -> None:
        self._without_key.put_back(chosen)

    def keep_only(self, names: Container[BackendName]) -> None:
        self._without_key.keep_only(names)

    def _lay_out(self, candidates: Sequence[C]) -> None:
        """Give each candidate its places on the ring, and each place its part of the weight.

        A place only reaches as far as the next one, so a candidate that is heavier than most has
        several. A slow start changes no places.
        """
        weights = [candidate.weight for candidate in candidates if candidate.weight > 0]
        # A power of two, so that a change of other weights seldom affects it.
        unit = 1 << ((sum(weights) // len(weights)).bit_length() - 1) if weights else 1
        ring: list[tuple[int, str, float, int]] = []
        shares = shares_of(candidates)
        for number, candidate in enumerate(candidates):
            weight = candidate.weight
            if weight <= 0:
                continue
            count = -(-weight // unit)
            name = candidate.name.encode()
            digest = hashlib.shake_128(name).digest(count * PLACE_BYTES)
            for place in struct.unpack(f"<{count}I", digest):
                ring.append((place, candidate.name, shares[number] / count, number))
        ring.sort()
        self._places = [place for place, _, _, _ in ring]
        self._owners = [(candidates[number], weight) for _, _, weight, number in ring]


_POLICIES: Final[Mapping[str, Callable[[FindOffset], Policy]]] = MappingProxyType(
    {
        "round-robin": RoundRobin,
        "least-connections": LeastConnections,
        "least-sessions": LeastConnections,
        "rendezvous": Rendezvous,
    }
)

HASHED_MAX: Final = 64
"""The size of a pool up to which each new key is hashed with the name of every backend."""


def weights_that_fit(weights: Mapping[N, int], free: Mapping[N, int], moving: int) -> dict[N, int]:
    """Return weights that spread `moving` connections over backends with `free` capacity.

    This is for *rooms*: keys whose many clients must share a backend, even if it fills up later.
    So `weights` stay only if each backend has space for its part, or if all are full. Otherwise the
    backends that have that space are preferred.
    """
    total = sum(weights.values()) or 1
    parts = {name: moving * weights.get(name, 0) / total for name in free}
    roomy = {name: count for name, count in free.items() if count >= max(1, parts[name])}
    if weights.keys() <= roomy.keys():
        return dict(weights)
    if sum(roomy.values()) < moving:
        roomy = {name: count for name, count in free.items() if count > 0}
    return roomy or dict(weights)


def policy_named(name: str, *, backends: int = 1, find_offset: FindOffset = no_offset) -> Policy:
    """Return a new policy for one pool.

    Args:
        name: the policy's name in the configuration (`balance`).
        backends: how many backends are configured, on all nodes, whatever their state.
        find_offset: see `RoundRobin`.
    """
    if name == "rendezvous" and backends > HASHED_MAX:
        return MultiProbe(find_offset)
    return _POLICIES[name](find_offset)
