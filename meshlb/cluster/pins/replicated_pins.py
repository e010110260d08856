"""Runs the claims, replication and repair of pins in the member's loop.

A *claim* asks the cluster to agree on the backend of a session key. `ReplicatedPins` passes each
message about pins to the part that handles it, and calls back when a claim has ended. Events are
handled as they come; their effects leave with the next round of `meshlb.cluster.member_loop`, after
a commit without a flush. Within a round the replication log is sent before the messages, so that a
*marker* ("you now have all my pins") never overtakes the pins that were confirmed before it.

`claim_soon`, `on_event` and `on_frame` feed the *claim machine*, which is the pure protocol, and
collect its effects. In a round, the loop then calls `decide`, `commit`, `tell` and `answer`.

`CatchingUp` chooses among three ways to get a peer's table:

* a *copy* replaces this node's table, if that is empty or out of date and not in use yet;
* tables that can only differ a little are *compared*;
* otherwise the peer sends all its records in *chunks*, and each record is merged.

Nothing here waits or reads a clock of its own. All times are table time (`meshlb.core.pins.pin`).

Spec: protocol/spec/pins.md; protocol/spec/replication.md, R21 and "Copies".
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import Any, Final, get_args

from meshlb.cluster.member_loop import DONE, Commit, Machine, MemberLoop
from meshlb.cluster.pins.anti_entropy import RepairMessage, RepairSchedule
from meshlb.cluster.pins.history import HealedPartitions, History
from meshlb.cluster.pins.interfaces import LocalTable, TableStore
from meshlb.cluster.pins.replication import Replication
from meshlb.cluster.pins.table_transfer import PullServer
from meshlb.core.affinity.version_pins import pool_named_by, version_name
from meshlb.core.pins.claim_machine import ClaimMachine
from meshlb.core.pins.events import (
    ClaimDone,
    ClaimStarted,
    Effect,
    Event,
    PeerCaughtUp,
    PeerConnected,
    PeerLost,
    PeerMessages,
    PinMessage,
    Send,
    Stored,
)
from meshlb.core.pins.log import ReplicationLog
from meshlb.core.pins.pin import (
    ANY_BACKEND,
    ANY_IF_UNPINNED,
    DRIFT_MS_MAX,
    MS_PER_S,
    TOMBSTONE_GRACE_S,
    Pin,
    Proposal,
    prolonged,
    same_pin,
    with_lifetime,
)
from meshlb.core.pins.quota import TRIAL_S
from meshlb.logs.bugs import report_bug
from meshlb.model import BackendName, BootId, NodeName, SessionKey
from meshlb.net.containment import Contained, abort_callback_owner
from meshlb.wire.messages import (
    BucketHashes,
    BucketKeys,
    BucketPins,
    BucketsDiffering,
    Claim,
    ClaimAnswer,
    Delta,
    DeltaAck,
    Digest,
    PinRecord,
    PullChunk,
    PullRequest,
    Replicate,
    ReplicateAnswer,
    TableRun,
    ViewMarker,
)

PinsMessage = PinMessage | DeltaAck | PullRequest | TableRun | RepairMessage
"""The messages about pins."""

PINS_MESSAGES: Final[frozenset[type]] = frozenset(get_args(PinsMessage))

CLAIM_MESSAGES: Final[frozenset[type]] = frozenset({Claim, ClaimAnswer, Replicate, ReplicateAnswer})
"""Messages for the claim machine only, which can handle several at a time."""

LATE_S: Final = 0.02
"""If a round starts later than this, messages of peers may be unread."""

GRACE_S_MAX: Final = 1.0
"""The longest extension of timeouts after a late round."""

GATHER_S: Final = 0.005
"""The longest time for which a busy node collects events before a round: a round costs as much as
three claims, and a node that is not busy has nothing to wait for."""

_PEER_OF: Final = attrgetter("peer")


class ReplicatedPins(Machine[Effect]):
    """Adapts the claim machine and replication to the loop: takes events, and acts in rounds.

    Attributes:
        claims: the claim machine.
        replication: the replication log, and the pull of a peer's table.
        repair: finds and repairs what replication has missed.
        healed_partitions, history: what moved as partitions healed, and what happened to each key.
        catching_up: chooses how to get a peer's table.
        pull_server: sends this node's table to peers.
        buckets: the table's checksums; code that drops records from the store has to update them.
        counters: the counters of the mesh.
        lane: this machine's entry in the member's loop.
        wake: makes a round run soon, as there may be something to send.
    """

    busy_gather_s = GATHER_S
    withdraws_deadlines = True  # Nearly every claim is answered long before its time-outs.

    def __init__(
        self,
        table: LocalTable,
        *,
        log: ReplicationLog,
        loop: MemberLoop,
        now: Callable[[], float],
        ahead_s: float = 0.0,
        is_strict: bool = False,
    ) -> None:
        """Start without peers.

        Args:
            table: the pins of this node.
            log: its replication log; empty.
            loop: the loop of the member.
            now: reads table time, in seconds.
            ahead_s: how far table time is ahead of the loop's clock.
            is_strict: whether `mode = "strict"`.
        """
        self.buckets = table.store.buckets
        self.claims = ClaimMachine(table.name, table.store, is_strict=is_strict)
        self.history = History()
        self.replication = Replication(table, log, self.claims.stamps)
        self.replication.on_stale = self.expire
        self.replication.on_replaced = self._merge_replaced
        self.pull_server = PullServer(table, self.claims.stamps)
        self.repair = RepairSchedule(table, self.replication, ahead_s)
        self.repair.on_compared = self._on_compared
        self.healed_partitions = HealedPartitions()
        self.on_pulled: Callable[[], None] = lambda: None
        """Called when a round, rather than a frame, has completed the table of a peer."""
        self.catching_up = CatchingUp(table.store, self.replication, self.repair)
        self._name = table.name
        self._store = table.store
        self._streams = table.streams
        self._now = now
        self.counters = table.counters
        self.lane = loop.add(self, ahead_s=ahead_s)
        self.wake = self.lane.wake
        self._effects: list[Effect] = []
        self._waiting: dict[int, Callable[[Pin], None]] = {}
        """The callers that wait for their claims, by token."""
        self._moving: set[SessionKey] = set()
        """The keys for which a claim of this node is under way that may move a live pin."""
        self.on_moved: Callable[[Proposal], None] = lambda proposal: None
        """Called with each claim of this node that has moved a live pin."""
        self.choose_by_hash: Callable[[Proposal], BackendName] = lambda proposal: proposal.backend
        """Returns the backend that `ANY_BACKEND` stands for."""
        self._token = 0
        """The number of the latest claim."""
        self._was_replaying = False
        """Whether this round began with a replaced table still to merge into its copy."""
        self._grace_until = -math.inf
        """No claim times out before this time; see `LATE_S`."""
        self.lane.wake_at(self.next_deadline())

    # Claims of this node -----------------------------------------------------------------

    def claim_soon(self, proposal: Proposal, on_done: Callable[[Pin], None]) -> None:
        """Claim a pin; `on_done` is called at the end of a round."""
        now = self._now()
        proposal = self._adjust_proposal(proposal, now)
        self._token += 1
        # Of several claims that move one key at the same time, only the first reports the move.
        if proposal.is_failover and proposal.key not in self._moving:
            pin = self.claims.replica.look_up(proposal.key, now)
            if pin is not None and pin.backend == proposal.moved_from:
                self._moving.add(proposal.key)
                on_done = partial(self._on_move_claimed, proposal, on_done)
        self._waiting[self._token] = on_done
        self._effects += self.claims.receive(ClaimStarted(self._token, proposal), now)
        self.wake()

    def _adjust_proposal(self, proposal: Proposal, now: float) -> Proposal:
        """Return the proposal as it is claimed, given the table, the peers and the disk."""
        if proposal.by_hash == ANY_IF_UNPINNED:
            # A client must not undo `meshlb unpin`, for example with the old proxy's cookie.
            known = self._store.get(proposal.key)
            if known is not None and known.is_tombstone:
                proposal = replace(proposal, backend=self.choose_by_hash(proposal))
        elif proposal.by_hash and self.claims.may_decide_alone(proposal.key, now):
            proposal = self.with_hashed_backend(proposal)

        # Pins beyond the disk's quota stay in memory, where the worker that claims cannot see them.
        quota = self._store.quota
        if quota.counts:
            proposal = self._use_pins_in_memory(proposal)

        # When space is short, a new key that a client may have made up gets only a brief lifetime.
        if proposal.is_unproven and quota.is_crowded and self._store.get(proposal.key) is None:
            proposal = replace(proposal, ttl_s=min(proposal.ttl_s, TRIAL_S))
        return proposal

    def with_hashed_backend(self, proposal: Proposal) -> Proposal:
        """Return the proposal with its backend chosen by hash, so that isolated nodes agree.

        This cannot wait for the claim's time-out: a slow primary may still accept the first choice.
        """
        name = proposal.by_hash
        if name == ANY_BACKEND:
            return replace(proposal, backend=self.choose_by_hash(proposal))
        # `name` is a pool of a split. A new session's version pin belongs to the pool that it
        # names. A moved session's stays in the old pool; see `meshlb.core.affinity.split`.
        is_new_session = pool_named_by(proposal.backend) == proposal.pool
        return replace(
            proposal, backend=name, pool=pool_named_by(name) if is_new_session else proposal.pool
        )

    def _use_pins_in_memory(self, proposal: Proposal) -> Proposal:
        """Apply the pins that workers cannot see: touch the key's pin, or keep a session's pool."""
        in_memory = self._store.quota
        key = proposal.key
        now = self._now()
        known = None if proposal.moved_from else in_memory.get(key)
        if (
            known
            and known.is_live(now)
            and (touched := self.claims.replica.touch(key, known, proposal.ttl_s, now))
        ):
            self.on_stored(key, touched)
        for pin in map(in_memory.get, proposal.session_keys):
            if pin is not None and now < pin.ends_at and not pool_named_by(pin.backend):
                return replace(proposal, pool=pin.pool, backend=version_name(pin.pool))
        return proposal

    def _on_move_claimed(
        self, proposal: Proposal, on_done: Callable[[Pin], None], pin: Pin
    ) -> None:
        """Call `on_moved` if the pin has moved; the claim's outcome hides provisional moves."""
        self._moving.remove(proposal.key)
        if pin.claimer == self._name and pin.backend != proposal.moved_from:
            with Contained("history of pins"):
                self.on_moved(proposal)
        on_done(pin)

    # Events and commands -----------------------------------------------------------------

    def on_event(self, event: Event) -> None:
        """Pass an event to the claim machine; its effects leave with the next round, soon."""
        self._effects += self.claims.receive(event, self._now())
        self.wake()

    def on_stored(self, key: SessionKey, pin: Pin) -> None:
        """Send `pin`, written to the table without a claim, to all peers in the next round."""
        self._effects.append(Stored(key, pin))
        self.wake()

    def on_stored_from_cookie(self, key: SessionKey, pin: Pin) -> None:
        """Commit `pin` in the next round, but send it with the next claim, pin or digest.

        That takes up to a second, in which any other node can restore the pin from its cookie.
        """
        if self._effects:  # Their pins have to enter the log first.
            self.on_stored(key, pin)
            return
        with Contained("history of pins"):
            self.history.note(key, pin, teller=self._name, now=self._now())
        self.replication.append_deferred(key, pin)
        self.wake()

    def add_provisional(self, key: SessionKey) -> None:
        """Make the cluster agree on a pin for `key`, which is only provisional in the table."""
        self.claims.add_provisional(key, self._now())
        self.wake()

    def prolong(self, key: SessionKey, tombstone: Pin) -> bool:
        """Keep `tombstone` for longer, as a member is away; return False if it is too old for that.

        It goes into the replication log, and so also reaches members that return.
        """
        longer = prolonged(tombstone, now=self._now())
        if longer is not None:
            self._store.put(key, longer)
            self.on_stored(key, longer)
        return longer is not None

    def on_member_returned(self, member: NodeName) -> None:
        """Note that `member` was considered dead, but has been alive all the time."""
        self.healed_partitions.returned(member, self._now())

    def compare_soon(self, peer: NodeName) -> None:
        """Compare tables with `peer` at once, as new pins wait for that."""
        self.repair.expedite(peer, self._now())
        self.wake()

    def on_stream_opened(
        self, peer: NodeName, boot_id: BootId, *, has_diverged: bool = False
    ) -> None:
        """Exchange pins on a new stream to `peer`; for `has_diverged` see `PeerConnected`."""
        self._drop_messages_to(peer)
        self.on_event(PeerConnected(peer, boot_id, has_diverged))
        self.replication.opened(peer)
        self.pull_server.closed(peer)
        self.repair.opened(peer, self._now())

    def on_stream_closed(self, peer: NodeName) -> None:
        """Stop exchanging pins with `peer`, as its stream has closed."""
        self._drop_messages_to(peer)
        self.on_event(PeerLost(peer))
        self.replication.closed(peer)
        self.pull_server.closed(peer)
        self.repair.closed(peer)

    def _drop_messages_to(self, peer: NodeName) -> None:
        """Drop messages that the old stream did not carry.

        On a new stream, a marker would overtake its pins.
        """
        self._effects = [
            effect
            for effect in self._effects
            if not (isinstance(effect, Send) and effect.peer == peer)
        ]

    def leave(self) -> None:
        """Send peers everything that only this node knows, as it is about to leave."""
        self.replication.ask_for_acks()
        self._effects += self.claims.leave(self._now())
        self.wake()

    def has_unacknowledged(self) -> bool:
        """Return whether a peer has yet to acknowledge something that this node has to send."""
        awaited = (peer for peer in self._streams.peers() if peer != self.claims.excused)
        return bool(self._effects) or self.replication.has_unread(awaited)

    def pull(self, peer: NodeName, *, is_synced: bool) -> None:
        """Get the table of `peer` as `CatchingUp` chooses, unless a transfer is under way."""
        self.catching_up.begin(peer, is_synced=is_synced, now=self._now())
        self.wake()

    def on_frame(self, peer: NodeName, messages: Iterable[PinsMessage]) -> None:
        """Handle a frame of `peer`; the effects are sent with the next round."""
        now = self._now()
        batch: list[Any] = []  # Consecutive messages for the claim machine are passed together.
        for message in messages:
            if type(message) in CLAIM_MESSAGES:
                batch.append(message)
                continue
            if batch:
                self._pass_to_claims(peer, tuple(batch), now)
                batch.clear()
            if type(message) is Delta:
                try:
                    for record in message.pins:
                        self.history.note(record.key, record, teller=peer, now=now)
                except Exception:
                    report_bug("history of pins")
                self._merge(peer, message, now)
                self.replication.merged(peer, message)
            else:
                self._receive_message(peer, message, now)
        if batch:
            self._pass_to_claims(peer, tuple(batch), now)
        self.wake()

    def _pass_to_claims(self, peer: NodeName, messages: tuple[PinMessage, ...], now: float) -> None:
        self._effects += self.claims.receive(PeerMessages(peer, messages), now)

    def _receive_message(self, peer: NodeName, message: PinsMessage, now: float) -> None:
        match message:
            case DeltaAck():
                self.replication.acked(peer, message)
            case PullRequest():
                self.pull_server.asked(peer, message)
            case PullChunk():
                self._merge(peer, message, now)
                self._release_markers(self.replication.chunk_merged(peer, message, now), now)
            case TableRun():
                self.replication.run_arrived(peer, message, now)
            case BucketPins():
                wanted = tuple(
                    record for record in message.pins if self._is_worth_merging(record, now)
                )
                self._merge(peer, replace(message, pins=wanted), now)
                self.replication.heard(peer, now)
                self.repair.receive(peer, message, now)
            case BucketsDiffering():
                self.replication.heard(peer, now)
                self.repair.receive(peer, message, now)
            case Digest() | BucketHashes() | BucketKeys():
                self.repair.receive(peer, message, now)
            case ViewMarker() if self.replication.hold_back(peer, message):
                self.claims.void_marker(peer)  # `_release_markers` repeats it after the pull.
            case _:
                self._pass_to_claims(peer, (message,), now)

    def _is_worth_merging(self, record: PinRecord, now: float) -> bool:
        """Return whether to merge a record of a comparison: it is unexpired, and evicts no pin."""
        if not record.expires_in_ms:
            return False
        if record.backend and self._store.quota.would_displace(
            now + record.expires_in_ms / MS_PER_S
        ):
            return self._store.get(record.key) is not None
        return True

    def _merge(self, peer: NodeName, message: Delta | PullChunk | BucketPins, now: float) -> None:
        """Merge a peer's records. If a partition has just healed, note which pins that moves."""
        if not self.healed_partitions.is_open:
            self._pass_to_claims(peer, (message,), now)
            return
        get = self._store.get
        known = self.healed_partitions.before(message.pins, get, now)
        self._pass_to_claims(peer, (message,), now)
        self.healed_partitions.after(known, get)

    def _release_markers(self, markers: Iterable[tuple[NodeName, ViewMarker]], now: float) -> None:
        for name, marker in markers:
            self._pass_to_claims(name, (marker,), now)

    def _on_compared(self, peer: NodeName) -> None:
        self._release_markers(self.replication.compared(peer), self._now())

    def _merge_replaced(self, key: SessionKey, pin: Pin) -> bool:
        """Merge a record of the table that a copy has replaced; return True if it wins."""
        known = self._store.get(key)
        has_changed = self.claims.replica.merge(key, pin, self._now())
        is_known = known is not None and known.expires_at > self._now() and same_pin(known, pin)
        return has_changed is not None and not is_known

    def expire(self, key: SessionKey, pin: Pin) -> None:
        """Expire a record in this table only, such as one that a member in sync has deleted."""
        self._store.put(key, with_lifetime(pin, expires_at=0.0, ends_at=pin.ends_at))

    # Rounds -------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return when a round is due even without events, in table time; infinity for never."""
        if self.replication.is_replaying:
            return self._now()
        earliest = self._claims_due_at()  # Comparisons take a fraction of the time of `min`.
        if (at := self.replication.next_deadline()) < earliest:
            earliest = at
        if (at := self.repair.next_deadline()) < earliest:
            earliest = at
        if (at := self.healed_partitions.next_deadline()) < earliest:
            earliest = at
        return earliest

    def _claims_due_at(self) -> float:
        due = self.claims.next_deadline()
        if due is None:
            return math.inf
        return due if due > self._grace_until else self._grace_until

    def decide(self, now: float, late_s: float) -> tuple[Sequence[Effect], Sequence[Effect]]:
        """Handle everything that is due; all effects since the last round wait for the commit."""
        if late_s > LATE_S:
            # Peers that seem silent may have answered while this node could not read. So claims get
            # more time, in which it reads their messages.
            self._grace_until = now + min(late_s, GRACE_S_MAX)
            self.replication.postpone(late_s, now)
            self.repair.postpone(late_s, now)
        if late_s >= 0:  # Most rounds come before any deadline.
            self._handle_timers(now)
        self._was_replaying = self.replication.is_replaying
        if self._was_replaying:
            self._release_markers(self.replication.replay(now), now)
        for peer in self.replication.newly_placed:  # `tell` sends their log before these effects.
            self._effects += self.claims.receive(PeerCaughtUp(peer), now)
        effects = self._effects
        self._effects = []
        return (), effects

    def _handle_timers(self, now: float) -> None:
        if self._claims_due_at() <= now:
            self._effects += self.claims.handle_timer(now)
        self.replication.give_up_stalled(now)  # Digests cause a round every second.
        self.healed_partitions.handle_timer(now)

    def commit(self) -> Commit:
        """Make everything written so far survive the process."""
        self._store.commit()
        return DONE

    def tell(self, effects: Sequence[Effect], now: float) -> Sequence[Effect]:
        """Send the log, the messages, and what repairs and pulls need; return the ended claims."""
        sends: list[Send] = []
        done: list[Effect] = []
        for effect in effects:
            if type(effect) is Send:  # `match` takes five times as long.
                sends.append(effect)
            elif type(effect) is Stored:
                try:
                    self.history.note(effect.key, effect.pin, teller=self._name, now=now)
                except Exception:
                    report_bug("history of pins")
                self.replication.append(effect.key, effect.pin)
            else:
                done.append(effect)
        is_repair_due = self.repair.next_deadline() <= now
        # The log goes first: a marker must not overtake the pins that were confirmed before it.
        if self.replication.has_unsent or (self.replication.deferred and (sends or is_repair_due)):
            addressed = map(_PEER_OF, sends)
            self.replication.flush(self._streams.peers(), table_now=now, addressed=addressed)
        for send in sends:
            self._streams.send(send.peer, send.message)
        if is_repair_due:
            self.repair.handle_timer(now)
        if (
            self.pull_server.served and self.pull_server.serve(table_now=now)
        ) or self._was_replaying:
            self.wake()
        self._streams.flush()
        return done

    def answer(self, answers: Sequence[Effect]) -> None:
        """Call back the callers whose claims have ended."""
        for done in answers:
            assert isinstance(done, ClaimDone)
            self.counters.claims[str(done.outcome)] += 1
            on_done = self._waiting.pop(done.token)
            try:
                on_done(done.pin)
            except Exception:
                abort_callback_owner(on_done)

    def end_round(self, now: float) -> None:
        """Report it if this round has completed the table of a peer."""
        if self._was_replaying and not self.replication.is_replaying:
            self.on_pulled()


AWAY_S_MAX: Final = 60.0
"""How long a node may be away and still compare tables. After a longer absence it takes a whole
table, because a comparison does not show how long pins live; after a short one, the next use of
each pin corrects that."""


class CatchingUp:
    """Chooses how this node gets the pins of a peer's table that its own lacks; see above."""

    def __init__(self, store: TableStore, replication: Replication, repair: RepairSchedule) -> None:
        self._store = store
        self._replication = replication
        self._repair = repair
        self._is_joining = True
        self._was_here_lately = False

    def came_back(self, away_since: float | None, now: float) -> None:
        """Note when this node was last in the majority before this start; None for never."""
        away_s = math.inf if away_since is None else now - away_since
        if away_s < -AWAY_S_MAX:  # The wall clock has gone back, which may hide any absence.
            away_s = math.inf
        self._was_here_lately = away_s <= AWAY_S_MAX
        # After so long, peers may have dropped the tombstones of pins that this table still has.
        if away_since is not None and away_s > TOMBSTONE_GRACE_S:
            self._replication.away_since_ms = round(away_since * MS_PER_S)
            self._replication.back_since_ms = round(now * MS_PER_S) - DRIFT_MS_MAX

    def synced(self) -> None:
        """Note that this node now holds the whole table."""
        self._is_joining = False
        self._was_here_lately = True

    def begin(self, peer: NodeName, *, is_synced: bool, now: float) -> None:
        """Get the table of `peer`, unless a pull or a comparison is under way."""
        if self._replication.pulling_from is not None:
            return
        if not self._may_compare(peer, is_synced=is_synced):
            may_copy = self._is_joining and (is_synced or self._is_empty())
            self._replication.pull(peer, is_synced=is_synced, now=now, may_copy=may_copy)
        elif not self._repair.is_asking:  # If one is under way, the caller tries again soon.
            self._repair.compare(peer, now)
            self._replication.compare(peer, is_synced=is_synced, now=now)

    def _may_compare(self, peer: NodeName, *, is_synced: bool) -> bool:
        """Return whether the tables are probably similar, and may be compared."""
        is_likely_alike = self._was_here_lately or not is_synced
        return (
            is_likely_alike
            and self._replication.away_since_ms is None
            and self._replication.may_compare(peer)
            and not self._is_empty()
        )

    def _is_empty(self) -> bool:
        return not self._store.scan(None, 1)
