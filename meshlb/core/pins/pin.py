"""Pins: the binding of a key to a backend, which of two pins wins, and how long a pin lives.

Suppose both sides of a partition pin one session, to web1 and to web2. Afterwards, every node has
to keep the same one of these pins, in whichever order it learns of them.

To make a pin, a node (the *claimer*) sends a `Proposal` in a *claim* to the member that decides on
the key (its *primary*); see `claim_machine`. A *touch* extends a pin's life when a request uses it.

*Merge.* The identity of a pin is everything but its lifetime. If two pins of a key have different
identities, the greater one wins. They are compared by epoch, rank, earliest stamp and claimer, then
by every other field, so that the order is total. If they have the same identity, the merged pin
gets the later `expires_at`, because a touch extends it, and the earlier `ends_at`, because delivery
can only delay it. So the merge is commutative, associative and idempotent, and all replicas
converge.

`expires_at` and `ends_at` are in *table time*: the wall-clock time at which the process started
plus the monotonic seconds since then. Table time never jumps while the process lives. It can be
compared across a restart of a node, but not between nodes: on the wire an expiry is a duration.

*Grace.* A touch is replicated only after a fraction of the ttl has passed since the last one, so a
replica may consider a pin expired although another node has used it since. Therefore an expired pin
has a grace period as long as that fraction: no request is routed by the pin, but a claim still
finds it, and the primary renews it instead of making a new one. A client that comes back within the
ttl never loses its backend.

Spec: protocol/spec/pins.md, "Merge", "Claims" and "Time and leaving".
"""

import enum
import math

from meshlb.model import BackendName, KeySource, NodeName, PoolName, SessionKey
from meshlb.records import dataclass
from meshlb.wire.messages import Claim, PinRecord, Rank

NO_BACKEND = BackendName("")
"""The backend of a tombstone, and the `moved_from` of a first claim."""

ANY_BACKEND = BackendName("@any")
"""The `by_hash` of a proposal for which any backend of its pool would do."""

ANY_IF_UNPINNED = BackendName("@unpinned")
"""The `by_hash` of a proposal that follows another proxy or a rebalance. The member makes a choice
of its own only if the key has a tombstone, so that a client cannot undo `meshlb unpin`."""

INQUIRED = BackendName("@inquired")
"""The backend of the short-lived record of an `inquiry_key`. Lists and counts leave it out."""

MS_PER_S = 1000

NEVER = math.inf
"""The `ends_at` of a pin that has no `max_age` and ends only when it is idle."""

EPOCH_MAX = 2**32 - 1
"""The highest epoch that fits on the wire. A pin that has reached it cannot move again."""

STAMP_MS_MAX = 2**48 - 1
"""The highest stamp that the store can keep. A record with a higher stamp, or an epoch above
`EPOCH_MAX`, is the sender's fault."""

LIFETIME_S_MAX = 400 * 86_400.0
"""The longest lifetime of a pin, whatever lifetime a peer states."""


@dataclass(frozen=True, slots=True)
class Pin:
    """The binding of one session key to one backend, as a node holds it."""

    pool: PoolName
    backend: BackendName
    """The pinned backend; empty for a tombstone, which keeps older pins from coming back."""
    by: KeySource
    epoch: int
    """The version: how often the key was pinned again. The higher epoch always wins."""
    rank: Rank
    """The strength of the agreement; `Rank.QUORATE`: primary and backup agreed in a majority."""
    stamp_ms: int
    """The claimer's hybrid logical clock, which people see as the wall-clock time of the pin."""
    claimer: NodeName
    """The node whose client asked for the pin: the `made_by` of `meshlb explain`."""
    expires_at: float
    """The table time at which the pin expires unless it is used; never later than `ends_at`."""
    ends_at: float = NEVER
    """The table time at which `max_age` ends the pin, however much it is used."""

    @property
    def is_tombstone(self) -> bool:
        """Whether the key was unpinned. No request is routed by a tombstone."""
        return not self.backend

    def is_live(self, now: float) -> bool:
        """Return whether a request may follow this pin at table time `now`."""
        return bool(self.backend) and self.expires_at > now

    def has_reached(self, epoch: int, now: float) -> bool:
        """Return whether this pin or tombstone prevails over a new pin of `epoch` at `now`."""
        return self.expires_at > now and self.epoch >= epoch


@dataclass(frozen=True, slots=True)
class Proposal:
    """The pin that a node would make for a key if nobody has pinned the key yet."""

    key: SessionKey
    pool: PoolName
    backend: BackendName
    by: KeySource
    ttl_s: float
    """The idle lifetime: each use postpones the expiry to this many seconds from then."""
    max_age_s: float | None
    """The maximum age of the pin, however much it is used; None for no limit."""
    moved_from: BackendName = NO_BACKEND
    """The pinned backend that the claimer found unusable; empty for a first claim."""
    moved_from_epoch: int = 0
    """The epoch of the pin to `moved_from`. The claim loses against any later epoch."""
    is_unproven: bool = False
    """Whether a client may have made the key up; see `quota`. Peers are not told."""
    session_keys: tuple[SessionKey, ...] = ()
    """For the pin that picks a new session's pool in a split: the session's keys in those pools.
    The main process may have a pin for one of them that a worker cannot read. Peers are not told.
    """
    by_hash: BackendName = NO_BACKEND
    """The choice by the key's hash, which replaces `backend` if the node may have to decide alone.
    Empty if the choice is not free; `ANY_BACKEND` leaves the hashing of a pool's backends to the
    member, which seldom needs it. Peers are not told."""
    is_shared: bool = False
    """Whether many clients have the key, and must stay at one backend. Peers are not told."""

    @property
    def is_failover(self) -> bool:
        """Whether the key leaves an unusable backend, and does not just follow an old proxy."""
        return bool(self.moved_from) and self.by_hash != ANY_IF_UNPINNED

    def rejects(self, pin: Pin) -> bool:
        """Return whether `pin` is the one that the claimer wants to leave, or an older one."""
        return rejects(self.moved_from, self.moved_from_epoch, pin)


def rejects(moved_from: BackendName, moved_from_epoch: int, pin: Pin) -> bool:
    """Return whether `pin` cannot answer a claim with these fields."""
    return pin.epoch < moved_from_epoch or (
        pin.epoch == moved_from_epoch and pin.backend == moved_from
    )


class ClaimOutcome(enum.StrEnum):
    """The outcome of a claim, which labels the counter of pins."""

    HIT = "hit"
    """The key already had a live pin, made by another claim."""
    NEW = "new"
    """The proposal became the pin."""
    MOVED = "moved"
    """The proposal replaced a pin whose backend was unusable."""
    PROVISIONAL = "provisional"
    """The cluster did not answer in time, so only this node knows the pin so far."""


def endpoint_key(key: SessionKey) -> SessionKey:
    """Return the key of a second pin, to one of the machines behind the backend's host name.

    It starts with the same bytes as `key`, so both pins have the same slot and the same primary.
    """
    return SessionKey(key[:-1] + bytes((key[-1] ^ 0xFF,)))


def inquiry_key(key: SessionKey) -> SessionKey:
    """Return the key whose claim fetches the pin of `key` without making one, and vice versa.

    Both keys have the same primary, which sends all its earlier pins ahead of its answer. A record
    under `key` itself could win against a real pin from the other side of a partition.
    """
    return SessionKey(key[:-1] + bytes((key[-1] ^ 0x0F,)))


# Merge -------------------------------------------------------------------------------------


_Order = tuple[int, int, int, str, str, str, str]


def merge_order(pin: Pin) -> _Order:
    """Return the sort key by which two pins of a key are compared.

    It is equal only if their identities are equal.
    """
    return (pin.epoch, pin.rank, -pin.stamp_ms, pin.claimer, pin.backend, pin.pool, pin.by)


def same_pin(one: Pin, other: Pin) -> bool:
    """Return whether the two pins differ in nothing but their lifetime."""
    return (
        one.stamp_ms == other.stamp_ms  # the field that differs most often comes first
        and one.claimer == other.claimer
        and one.backend == other.backend
        and one.epoch == other.epoch
        and one.rank == other.rank
        and one.pool == other.pool
        and one.by == other.by
    )


def merge(mine: Pin, theirs: Pin) -> Pin:
    """Return the merge of two pins of one key, which is `mine` itself if `theirs` adds nothing."""
    if mine.epoch != theirs.epoch:  # the usual case, and the cheapest
        return mine if mine.epoch > theirs.epoch else theirs
    if not same_pin(mine, theirs):
        return mine if merge_order(mine) > merge_order(theirs) else theirs
    ends_at = min(mine.ends_at, theirs.ends_at)
    expires_at = min(max(mine.expires_at, theirs.expires_at), ends_at)
    if expires_at == mine.expires_at and ends_at == mine.ends_at:
        return mine
    return with_lifetime(mine, expires_at=expires_at, ends_at=ends_at)


def with_lifetime(pin: Pin, *, expires_at: float, ends_at: float, rank: Rank | None = None) -> Pin:
    """Return a copy of `pin` with another lifetime and, if given, another rank.

    `dataclasses.replace` would take eight times as long.
    """
    return Pin(
        pin.pool,
        pin.backend,
        pin.by,
        pin.epoch,
        pin.rank if rank is None else rank,
        pin.stamp_ms,
        pin.claimer,
        expires_at,
        ends_at,
    )


def is_conflict(one: Pin, other: Pin) -> bool:
    """Return whether the two pins prove that a double fault has broken the agreement."""
    return (
        one.epoch == other.epoch
        and one.rank == other.rank == Rank.QUORATE
        and one.backend != other.backend
        and bool(one.backend)
        and bool(other.backend)
    )


def epoch_after(epoch: int) -> int:
    """Return the epoch of the next pin.

    `EPOCH_MAX` is the last one and stays as it is, so that the store can keep the result.
    """
    return min(epoch + 1, EPOCH_MAX)


TOMBSTONE_GRACE_S = 3_600.0
"""The shortest time for which a tombstone is kept. A member that was away for longer pulls the
whole table."""

TOMBSTONE_FADES_S = 600.0
"""The remaining lifetime below which a tombstone is extended while an absent member may still hold
the pin that it replaced. It is ten times as long as a sweep of a million records takes."""

TOMBSTONE_HELD_S_MAX = 30 * 86_400.0
"""The age above which a tombstone is no longer extended: the absent member is not expected back."""


def tombstone(pin: Pin, *, stamp_ms: int, by: NodeName, now: float) -> Pin:
    """Return the tombstone that replaces `pin` when its key is unpinned at table time `now`.

    The tombstone stays for as long as a copy of `pin` may live, and at least for the grace period.
    """
    return Pin(
        pin.pool,
        NO_BACKEND,
        pin.by,
        epoch_after(pin.epoch),
        Rank.QUORATE,
        stamp_ms,
        by,
        max(pin.expires_at, now) + TOMBSTONE_GRACE_S,
    )


def prolonged(pin: Pin, *, now: float) -> Pin | None:
    """Return the tombstone `pin` with a new grace period, or None if it is too old for that."""
    if now - pin.stamp_ms / MS_PER_S > TOMBSTONE_HELD_S_MAX:
        return None
    return with_lifetime(pin, expires_at=now + TOMBSTONE_GRACE_S, ends_at=pin.ends_at)


# Lifetime ----------------------------------------------------------------------------------


TOUCH_FRACTION = 0.25
"""The fraction of the ttl that must pass before another touch is written and replicated."""

GRACE_S_MAX = 300.0
"""The upper limit of the time between two touches that are written, and so of the grace period of
an expired pin."""


def touch_interval_s(ttl_s: float) -> float:
    """Return for how long uses of a pin with this ttl may go unreported to other nodes."""
    return min(ttl_s * TOUCH_FRACTION, GRACE_S_MAX)


def new_lifetime(proposal: Proposal, now: float) -> tuple[float, float]:
    """Return the `expires_at` and `ends_at` of the pin made from `proposal` at table time `now`."""
    if proposal.max_age_s is None:
        return now + proposal.ttl_s, NEVER
    ends_at = now + proposal.max_age_s
    return min(now + proposal.ttl_s, ends_at), ends_at


def new_pin(
    proposal: Proposal, *, epoch: int, rank: Rank, stamp_ms: int, claimer: NodeName, now: float
) -> Pin:
    """Return the pin made from `proposal` at table time `now`."""
    expires_at, ends_at = new_lifetime(proposal, now)
    return Pin(
        proposal.pool,
        proposal.backend,
        proposal.by,
        epoch,
        rank,
        stamp_ms,
        claimer,
        expires_at,
        ends_at,
    )


def touched(pin: Pin, ttl_s: float, now: float) -> Pin | None:
    """Return `pin` as used now, or None if the last touch is too recent for another write."""
    expires_at = min(now + ttl_s, pin.ends_at)
    if expires_at - pin.expires_at < touch_interval_s(ttl_s):
        return None
    return with_lifetime(pin, expires_at=expires_at, ends_at=pin.ends_at)


def renewed(pin: Pin, ttl_s: float, now: float) -> Pin:
    """Return `pin` with its full idle lifetime ahead, as far as its `ends_at` allows."""
    return with_lifetime(pin, expires_at=min(now + ttl_s, pin.ends_at), ends_at=pin.ends_at)


def is_in_grace(pin: Pin, ttl_s: float, now: float) -> bool:
    """Return whether the pin has expired here but may have been used since at another node."""
    return (
        bool(pin.backend)
        and pin.expires_at <= now < pin.expires_at + touch_interval_s(ttl_s)
        and now < pin.ends_at
    )


# Pins and proposals in messages ------------------------------------------------------------


def is_acceptable(record: PinRecord | Pin) -> bool:
    """Return False for a record that the store could not keep, and that no honest member sends."""
    return record.epoch <= EPOCH_MAX and record.stamp_ms <= STAMP_MS_MAX


def pin_from_record(record: PinRecord, *, now: float) -> Pin:
    """Return the pin that `record`, received at table time `now`, describes."""
    lifetime_s = record.expires_in_ms / MS_PER_S
    if lifetime_s > LIFETIME_S_MAX:  # a comparison takes half as long as `min`
        lifetime_s = LIFETIME_S_MAX
    expires_at = now + lifetime_s
    ends_at = NEVER
    if record.ends_in_ms:
        ends_at = now + min(record.ends_in_ms / MS_PER_S, LIFETIME_S_MAX)
        expires_at = min(expires_at, ends_at)
    return Pin(
        record.pool,
        record.backend,
        record.by,
        record.epoch,
        record.rank,
        record.stamp_ms,
        record.claimer,
        expires_at,
        ends_at,
    )


def record_from_pin(key: SessionKey, pin: Pin, *, now: float) -> PinRecord:
    """Return the record that carries `pin` at table time `now`; an expired pin has no time left."""
    return PinRecord(
        key,
        pin.pool,
        pin.backend,
        pin.by,
        pin.epoch,
        pin.rank,
        pin.stamp_ms,
        pin.claimer,
        round((pin.expires_at - now) * MS_PER_S) if pin.expires_at > now else 0,
        0 if pin.ends_at == NEVER else max(1, round((pin.ends_at - now) * MS_PER_S)),
    )


def is_claimable(claim: Claim) -> bool:
    """Return False for a claim that no honest member makes: its pin could not be stored or live."""
    return bool(claim.backend) and claim.ttl_ms > 0 and claim.moved_from_epoch <= EPOCH_MAX


def claim_from_proposal(proposal: Proposal, *, request: int, is_hedged: bool) -> Claim:
    """Return the claim that carries `proposal`."""
    return Claim(
        request,
        proposal.key,
        proposal.pool,
        proposal.backend,
        proposal.by,
        max(1, round(proposal.ttl_s * MS_PER_S)),
        0 if proposal.max_age_s is None else max(1, round(proposal.max_age_s * MS_PER_S)),
        proposal.moved_from,
        proposal.moved_from_epoch,
        is_hedged,
    )


def proposal_from_claim(claim: Claim) -> Proposal:
    """Return the proposal that a peer's claim carries."""
    return Proposal(
        claim.key,
        claim.pool,
        claim.backend,
        claim.by,
        min(claim.ttl_ms / MS_PER_S, LIFETIME_S_MAX),
        min(claim.max_age_ms / MS_PER_S, LIFETIME_S_MAX) if claim.max_age_ms else None,
        claim.moved_from,
        claim.moved_from_epoch,
    )


def proposal_from_pin(key: SessionKey, pin: Pin, *, now: float) -> Proposal:
    """Return the proposal that would make `pin` again, with the lifetime that it has left."""
    max_age_s = None if pin.ends_at == NEVER else pin.ends_at - now
    return Proposal(key, pin.pool, pin.backend, pin.by, pin.expires_at - now, max_age_s)


# Stamps ------------------------------------------------------------------------------------


DRIFT_MS_MAX = 60_000
"""How far ahead of this node's clock a peer's stamp may be. Following one from further ahead would
do more harm than good."""


class StampClock:
    """A hybrid logical clock: stamps in milliseconds follow the wall clock and never go back.

    A stamp is later than every stamp that this node saw before it was drawn, except for those of
    peers whose clocks run too far ahead (`DRIFT_MS_MAX`).
    """

    def __init__(self) -> None:
        self.last_ms = 0
        """The latest stamp that was drawn or observed."""

    def draw(self, now: float) -> int:
        """Return the next stamp, greater than any drawn before; `now` is in wall-clock seconds."""
        self.last_ms = max(self.last_ms + 1, int(now * MS_PER_S))
        return self.last_ms

    def observe(self, stamp_ms: int, now: float) -> None:
        """Draw only stamps later than a peer's `stamp_ms` from now on.

        A stamp that is too far ahead is ignored (`DRIFT_MS_MAX`).
        """
        if self.last_ms < stamp_ms <= now * MS_PER_S + DRIFT_MS_MAX:
            self.last_ms = stamp_ms
