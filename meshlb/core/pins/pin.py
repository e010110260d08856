"""Defines the pin, a stick-table entry: which of two pins wins, and how long a pin lives.

A pin binds a session key to a backend. Suppose both sides of a partition pin one session, to web1
and to web2. Afterwards, every node has to keep the same one of these pins, in whichever order it
learns of them.

To make a pin, a node (the claimer) sends a `Proposal` to the member that decides on the key (the
key's primary). That message is a claim; see `claim_machine`. A client's request that uses a pin
touches it, that is, postpones its expiry. Unpinning a key leaves a tombstone, a pin without a
backend.

The identity of a pin is everything but its lifetime. If two pins of a key have different
identities, the merge keeps the greater one. They are compared by epoch, rank, earliest stamp and
claimer, then by every other field, so that the order is total. If they have the same identity, the
merged pin gets the later `expires_at`, because a touch extends it, and the earlier `ends_at`,
because the delay of a message can only postpone it. So the merge is commutative, associative and
idempotent, and all replicas converge.

`expires_at`, `ends_at` and `now` are in table time: the wall-clock time at which the process
started plus the monotonic seconds since then. Table time never jumps while the process lives. It
can be compared across a restart of a node, but not between nodes: on the wire an expiry is a
duration.

A client that comes back within the ttl of its last use never loses its backend. That follows from
one rule: no use goes unrecorded for longer than `touch_interval_s`, and an expired pin has a grace
period of that length. During it no request is routed by the pin, but a claim still finds it, and
the primary renews it instead of making a new one.

An open connection is a use at every moment, and nothing can be recorded at its end if its node
dies. So the interval has two parts. A touch is skipped only within `touch_gain_s` of the last one,
and the rest is the time in which an open connection touches its pin again. With a ttl of a day, the
parts are 225 and 75 seconds.

Spec: protocol/spec/pins.md, "Merge", "Claims" and "Time and leaving".
"""

import enum
import math

from meshlb.model import BackendName, KeySource, NodeName, PoolName, SessionKey
from meshlb.records import dataclass
from meshlb.wire.messages import Claim, PinRecord, Rank

NO_BACKEND = BackendName("")
"""The backend of a tombstone, and the value of a `Proposal` field that names no backend."""

INQUIRY_BACKEND = BackendName("@inquired")
"""The dummy backend of the short-lived pin that is claimed under an `inquiry_key`. Listings and
counts of pins leave such a pin out.
"""

FETCH_BACKEND = BackendName("@fetched")
"""The dummy backend of a fetch: a proposal that makes no pin, and only asks for one that a peer has
just made without a claim. If there is none, it ends in `NoQuorumError`.
"""

MS_PER_S = 1000

NEVER = math.inf
"""The `ends_at` of a pin that has no `max_age` and ends only when it is idle."""

EPOCH_MAX = 2**32 - 1
"""The highest epoch that fits on the wire. A pin that has reached it cannot move again."""

STAMP_MS_MAX = 2**48 - 1
"""The highest stamp that the store can keep. A peer's record with a higher stamp, or with an epoch
above `EPOCH_MAX`, is invalid.
"""

LIFETIME_S_MAX = 400 * 86_400.0
"""The longest lifetime of a pin, whatever lifetime a peer states."""


@dataclass(frozen=True, slots=True)
class Pin:
    """A stick-table entry: the binding of one session key to one backend, as a node stores it."""

    pool: PoolName
    backend: BackendName
    """The pinned backend; empty for a tombstone, which keeps older pins from coming back."""
    by: KeySource
    """The part of the request that the session key came from, such as a cookie or a header."""
    epoch: int
    """The version: how often the key was pinned again. The higher epoch always wins."""
    rank: Rank
    """How firmly the pin was agreed on: by the key's primary and backup with a quorum (`QUORATE`),
    by both in a minority partition (`MINORITY`), or by one node alone (`PROVISIONAL`).
    """
    stamp_ms: int
    """When the pin was made, by the `StampClock` of its maker; operators see it as a date."""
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

    def prevails_over_epoch(self, epoch: int, now: float) -> bool:
        """Return whether this pin or tombstone is unexpired, and has at least the given `epoch`."""
        return self.expires_at > now and self.epoch >= epoch


class Choice(enum.StrEnum):
    """Whether the node may claim another backend than a proposal names."""

    FIXED = "fixed"
    ANY = "any"
    """Any backend of the pool, or any pool of the split, would do as well."""
    FIXED_UNLESS_UNPINNED = "fixed-unless-unpinned"
    """The backend is fixed, for example by a rebalance or by the proxy that meshlb replaces. The
    node chooses another one only if the key has a tombstone, so that a client cannot undo `meshlb
    unpin`, as with the old proxy's cookie.
    """


@dataclass(frozen=True, slots=True)
class Proposal:
    """The pin that a node would make for a key if nobody has pinned the key yet."""

    key: SessionKey
    pool: PoolName
    backend: BackendName
    by: KeySource
    """The part of the request that the session key came from, such as a cookie or a header."""
    ttl_s: float
    """The idle lifetime: each use postpones the expiry to this many seconds from then."""
    max_age_s: float | None
    """The maximum age of the pin, however much it is used; None for no limit."""
    moved_from: BackendName = NO_BACKEND
    """The pinned backend that the claimer found unusable; empty unless the session is to move."""
    moved_from_epoch: int = 0
    """The epoch of the pin to `moved_from`. The claim loses against any later epoch."""
    is_unproven: bool = False
    """Whether a client may have made the key up; `quota` limits the pins of such keys.

    This field and the following ones are not sent to peers.
    """
    session_keys: tuple[SessionKey, ...] = ()
    """The session's key in each pool, if this proposal chooses between pools that share traffic by
    weight (a split).

    The main process checks them, because it may have a pin that a worker process cannot read.
    """
    by_hash: BackendName = NO_BACKEND
    """The pool that hashing the key gives, if this proposal is a free choice between the pools of
    a split. It replaces `backend` if the node may have to decide without the cluster.
    """
    is_shared: bool = False
    """Whether many clients share the key, and must all stay at one backend."""
    choice: Choice = Choice.FIXED
    is_issued: bool = False
    """Whether `backend` has just issued the key in a response, so that no other node has seen it,
    and any node will ask for its pin.
    """
    other_keys: tuple[SessionKey, ...] = ()
    """Further keys under which another process may just have pinned the session, such as those of a
    request's other cookies. A pin of one of them answers the claim.
    """

    @property
    def is_failover(self) -> bool:
        """Whether the key leaves an unusable backend, rather than follows a move made elsewhere."""
        return bool(self.moved_from) and self.choice is not Choice.FIXED_UNLESS_UNPINNED

    def has_found_issued_id(self, pin: Pin) -> bool:
        """Return whether this proposal only asks about a session id, and `pin` is that id's pin.

        Such a proposal has the source `COOKIE`, which no id from a backend has.
        """
        is_for_same_key = self.backend != INQUIRY_BACKEND
        return is_for_same_key and self.by is KeySource.COOKIE and pin.by is not KeySource.COOKIE

    def rejects(self, pin: Pin) -> bool:
        """Return whether `pin` is the one that the claimer wants to leave, or an older one."""
        return rejects(self.moved_from, self.moved_from_epoch, pin)


def rejects(moved_from: BackendName, moved_from_epoch: int, pin: Pin) -> bool:
    """Return whether `pin` is the pin that a claim wants to move away from, or an older one."""
    return pin.epoch < moved_from_epoch or (
        pin.epoch == moved_from_epoch and pin.backend == moved_from
    )


class ClaimOutcome(enum.StrEnum):
    """The outcome of a claim, which is a label of the metric that counts pins."""

    HIT = "hit"
    """The key already had a live pin, made by another claim."""
    NEW = "new"
    """The proposal became the pin."""
    MOVED = "moved"
    """The proposal replaced a pin whose backend was unusable."""
    PROVISIONAL = "provisional"
    """The cluster did not answer in time, so only this node knows the pin so far."""


def endpoint_key(key: SessionKey) -> SessionKey:
    """Return the key of a session's second pin, to one address of a backend that has several.

    It starts with the same bytes as `key`, so both pins have the same slot (range of keys) and the
    same primary.
    """
    # Invert the last byte.
    return SessionKey(key[:-1] + bytes((key[-1] ^ 0xFF,)))


def inquiry_key(key: SessionKey) -> SessionKey:
    """Return a dummy key, which a node claims to fetch the pin of `key` without creating one.

    Both keys have the same primary, which sends all its earlier pins ahead of its answer. Claiming
    `key` itself would leave a record that could win against a real pin from the other side of a
    partition. Applied to the dummy key, this function returns the original key.
    """
    # The mask differs from that of `endpoint_key`, so that the two derived keys do not collide.
    return SessionKey(key[:-1] + bytes((key[-1] ^ 0x0F,)))


# Merge -------------------------------------------------------------------------------------


_MergeOrder = tuple[int, int, int, str, str, str, str]


def merge_order(pin: Pin) -> _MergeOrder:
    """Return the sort key by which two pins of a key are compared; the greater pin wins.

    Two pins have equal sort keys only if they differ in nothing but their lifetime.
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


def merge(local: Pin, incoming: Pin) -> Pin:
    """Return the merge of two pins of one key; that is `local` if `incoming` adds nothing."""
    if local.epoch != incoming.epoch:  # the usual case, and the cheapest
        return local if local.epoch > incoming.epoch else incoming
    if not same_pin(local, incoming):
        return local if merge_order(local) > merge_order(incoming) else incoming
    # Both are copies of one pin. A touch extends `expires_at`, so the later one is right. The delay
    # of a message can only postpone `ends_at`, so the earlier one is right.
    ends_at = min(local.ends_at, incoming.ends_at)
    expires_at = min(max(local.expires_at, incoming.expires_at), ends_at)
    if expires_at == local.expires_at and ends_at == local.ends_at:
        return local
    return with_lifetime(local, expires_at=expires_at, ends_at=ends_at)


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
    """Return whether the two pins bind a key to different backends, each with a quorum.

    Both must have the same epoch. Such a pair proves that a double fault has broken the agreement.
    """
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

TOMBSTONE_EXTEND_BELOW_S = 600.0
"""The remaining lifetime below which a tombstone is extended while an absent member may still hold
the pin that it replaced, and would bring it back. This is ten times as long as the periodic sweep
through a million records takes, so that the sweep finds the tombstone in time.
"""

TOMBSTONE_AGE_S_MAX = 30 * 86_400.0
"""The age above which a tombstone is no longer extended: the absent member is not expected back."""


def tombstone(pin: Pin, *, stamp_ms: int, by: NodeName, now: float) -> Pin:
    """Return the tombstone that replaces `pin` when the node `by` unpins its key.

    The tombstone stays for as long as a copy of `pin` may live, and then for `TOMBSTONE_GRACE_S`.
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


def extended_tombstone(pin: Pin, *, now: float) -> Pin | None:
    """Return the tombstone `pin` with a new grace period, or None if it is too old for that."""
    if now - pin.stamp_ms / MS_PER_S > TOMBSTONE_AGE_S_MAX:
        return None
    return with_lifetime(pin, expires_at=now + TOMBSTONE_GRACE_S, ends_at=pin.ends_at)


# Lifetime ----------------------------------------------------------------------------------


TOUCH_FRACTION = 0.25
"""The fraction of the ttl for which a use may go unrecorded."""

GRACE_S_MAX = 300.0
"""The upper limit of that time, and so of the grace period of an expired pin."""

TOUCH_GAIN_FRACTION = 0.75
"""The part of `touch_interval_s` in which touches are skipped. The rest is for the timers of open
connections; see `meshlb.tunnel.registry.RENEWALS_PER_TTL`.
"""

OVERSTAY_S_MAX = 3_600.0
"""The longest time by which a pin outlasts its ttl after a tunnel has ended, with its grace period.

So a tunnel with a ttl of days costs one write an hour.
"""


def touch_interval_s(ttl_s: float) -> float:
    """Return for how long uses of a pin with this ttl may go unreported to other nodes."""
    return min(ttl_s * TOUCH_FRACTION, GRACE_S_MAX)


def touch_gain_s(ttl_s: float) -> float:
    """Return by how much a touch must postpone a pin's expiry to be written and replicated."""
    return touch_interval_s(ttl_s) * TOUCH_GAIN_FRACTION


def advance_s(ttl_s: float) -> float:
    """Return for how much longer than its ttl a tunnel renews its pin.

    Tunnels are many, and last for days. So each renewal records their use in advance, and the next
    one is due that much later. Up to a ttl of 20 minutes, nothing is recorded in advance.
    """
    return max(0.0, min(ttl_s * TOUCH_FRACTION, OVERSTAY_S_MAX) - GRACE_S_MAX)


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
    """Return `pin` with its expiry postponed; None if it would gain too little for a write."""
    expires_at = min(now + ttl_s, pin.ends_at)
    if expires_at - pin.expires_at < touch_gain_s(ttl_s):
        return None
    return with_lifetime(pin, expires_at=expires_at, ends_at=pin.ends_at)


def renewed(pin: Pin, ttl_s: float, now: float) -> Pin:
    """Return `pin` with an expiry of `ttl_s` from now, or of its `ends_at` if that is earlier."""
    return with_lifetime(pin, expires_at=min(now + ttl_s, pin.ends_at), ends_at=pin.ends_at)


def is_in_grace(pin: Pin, ttl_s: float, now: float) -> bool:
    """Return whether the pin has expired here but may have been used since at another node."""
    return (
        bool(pin.backend)
        and pin.expires_at <= now < pin.expires_at + touch_interval_s(ttl_s)
        and now < pin.ends_at
    )


# Pins and proposals in messages ------------------------------------------------------------


def is_storable(record: PinRecord | Pin) -> bool:
    """Return whether the epoch and the stamp fit in the store, as those of a correct peer do."""
    return record.epoch <= EPOCH_MAX and record.stamp_ms <= STAMP_MS_MAX


def pin_from_record(record: PinRecord, *, now: float) -> Pin:
    """Return the pin that `record`, received at table time `now`, describes."""
    lifetime_s = record.expires_in_ms / MS_PER_S
    if lifetime_s > LIFETIME_S_MAX:  # a comparison takes half as long as `min`
        lifetime_s = LIFETIME_S_MAX
    expires_at = now + lifetime_s
    ends_at = NEVER
    if record.ends_in_ms:  # 0 means that the pin has no maximum age.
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
        # On the wire, 0 means no maximum age, so a real limit is at least 1 ms.
        0 if pin.ends_at == NEVER else max(1, round((pin.ends_at - now) * MS_PER_S)),
    )


def is_valid_claim(claim: Claim) -> bool:
    """Return whether a claim is valid: it has a backend, a ttl, and an epoch that can be stored."""
    return bool(claim.backend) and claim.ttl_ms > 0 and claim.moved_from_epoch <= EPOCH_MAX


def claim_from_proposal(proposal: Proposal, *, request: int, is_hedged: bool) -> Claim:
    """Return the message that carries `proposal`.

    `request` is the number that the answer will repeat. `is_hedged` marks a claim that is sent to a
    member other than the key's primary, as when the primary is silent.
    """
    return Claim(
        request,
        proposal.key,
        proposal.pool,
        proposal.backend,
        proposal.by,
        # On the wire, a ttl of 0 is invalid and a maximum age of 0 means none, so round up to 1 ms.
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
"""How far a peer's stamp may be ahead of this node's wall clock and still advance `StampClock`."""


KEYS_PER_STAMP_MAX = 1_024
"""The most keys whose pins share a stamp; the clock then moves on by a millisecond."""


class StampClock:
    """A hybrid logical clock: stamps in milliseconds follow the wall clock and never go back.

    A key's new stamp is later than every stamp that this node has seen for that key, except for
    those of peers whose clocks run too far ahead (`DRIFT_MS_MAX`). Stamps order only the pins of
    one key, so different keys may share one. If they did not, more than 1,000 new sessions a second
    would be dated in the future.
    """

    def __init__(self) -> None:
        self.last_ms = 0
        """The latest stamp that this node has issued or observed."""
        self._keys: set[SessionKey] = set()
        """The keys that have the stamp `last_ms`."""

    def next_stamp(self, key: SessionKey, now: float) -> int:
        """Return a stamp greater than all earlier ones of `key`; `now` is in wall-clock seconds."""
        least_ms = self.last_ms + 1 if key in self._keys else self.last_ms
        stamp_ms = max(least_ms, int(now * MS_PER_S))
        self._note(key, stamp_ms)
        return stamp_ms

    def observe(self, key: SessionKey, stamp_ms: int, now: float) -> None:
        """Advance the clock to the stamp of a peer's pin, unless that is too far ahead."""
        if self.last_ms <= stamp_ms <= now * MS_PER_S + DRIFT_MS_MAX:
            self._note(key, stamp_ms)

    def observe_table(self, stamp_ms: int, now: float) -> None:
        """Like `observe`, for the latest stamp of a whole table, which any key may have."""
        if stamp_ms <= now * MS_PER_S + DRIFT_MS_MAX:
            self._advance(stamp_ms + 1)

    def _note(self, key: SessionKey, stamp_ms: int) -> None:
        self._advance(stamp_ms)
        self._keys.add(key)
        if len(self._keys) >= KEYS_PER_STAMP_MAX:
            self._advance(stamp_ms + 1)

    def _advance(self, stamp_ms: int) -> None:
        if stamp_ms > self.last_ms:
            self.last_ms = stamp_ms
            self._keys.clear()
