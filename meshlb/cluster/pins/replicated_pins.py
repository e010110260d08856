"""Runs the stick table's protocols in the member's loop: claims, replication and repair.

A claim asks the cluster to agree on the pin of a session key. The claim carries a proposal, the pin
that this node suggests, to the key's primary, the member that decides. `ReplicatedPins` passes each
message about pins to the part that handles it, and calls back when a claim has ended.

`claim_soon`, `on_event` and `on_frame` feed the `ClaimMachine`, which is the protocol without I/O,
and collect its effects: messages to send, stored pins and ended claims. The effects are carried out
in the next round of `meshlb.cluster.member_loop`, which calls `decide`, `commit`, `send_to_peers`
and `answer_clients`. That commit does not wait for a flush to disk. Within a round the replication
log is sent before the messages, so that a `ViewMarker` ("you now have all my pins") never overtakes
the pins that were confirmed before it.

`TableFetcher` chooses among three ways to get a peer's table:

* a bulk copy replaces this node's table, if that is empty or out of date and not in use yet;
* tables that can only differ a little are compared, and the differences are exchanged;
* otherwise the peer sends all its records in chunks, and each record is merged.

Nothing here waits or reads a clock of its own. All times are table time, the clock by which pins
expire (see `meshlb.core.pins.pin`).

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
from meshlb.cluster.pins.direct.direct_pins import DirectPins
from meshlb.cluster.pins.history import HealedPartitions, History
from meshlb.cluster.pins.interfaces import LocalTable, TableStore
from meshlb.cluster.pins.replication import Replication
from meshlb.cluster.pins.table_transfer import PullServer
from meshlb.core.affinity.pins.version_pins import pool_named_by, version_name
from meshlb.core.membership.events import ViewChanged
from meshlb.core.pins.claim_machine import ClaimMachine
from meshlb.core.pins.events import (
    AppendToLog,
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
)
from meshlb.core.pins.log import ReplicationLog
from meshlb.core.pins.pin import (
    MS_PER_S,
    Pin,
    Proposal,
    extended_tombstone,
    same_pin,
    with_lifetime,
)
from meshlb.core.pins.quota import TRIAL_S
from meshlb.hooks import LateBound, Notification
from meshlb.logs.bugs import report_bug
from meshlb.model import BootId, NodeName, SessionKey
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
    DirectMessage,
    Intent,
    PinRecord,
    PinsAnswer,
    PinsAsk,
    PullChunk,
    PullRequest,
    Replicate,
    ReplicateAnswer,
    TableRun,
    Unlogged,
    ViewMarker,
)

PinsMessage = PinMessage | DirectMessage | DeltaAck | PullRequest | TableRun | RepairMessage
"""The messages about pins."""

PINS_MESSAGES: Final[frozenset[type]] = frozenset(get_args(PinsMessage))

CLAIM_MESSAGES: Final[frozenset[type]] = frozenset({Claim, ClaimAnswer, Replicate, ReplicateAnswer})
"""The messages that concern only the claim machine, which can handle several in one call."""

LATE_ROUND_S: Final = 0.02
"""How late a round may start before time-outs are extended, as peers' answers may be unread."""

GRACE_S_MAX: Final = 1.0
"""The longest extension of timeouts after a late round."""

BUSY_BATCH_S: Final = 0.005
"""The longest time for which a busy node batches events before a round, which costs as much as
three claims. A node that is not busy does not wait.
"""

_PEER_OF: Final = attrgetter("peer")


class ReplicatedPins(Machine[Effect]):
    """Connects the claim machine, replication and repair to the member's loop.

    It accepts events at any time, and carries out their effects in the loop's next round.

    Attributes:
        claims: the state machine by which members agree on pins.
        direct: pins the keys that need no claim, and passes the others to `claim_soon`.
        replication: the replication log, and the pull of a peer's table.
        repair: finds and repairs what replication has missed.
        healed_partitions: counts the pins that moved when network partitions healed.
        history: the latest changes of each key's pin, for operators.
        table_fetcher: chooses how to get a peer's table.
        is_backend_down: says whether the pool of a pin has its backend, but cannot use it.
        is_member_synced: says whether a member reports that it has the whole table.
        pull_server: sends this node's table to peers.
        buckets: the table's checksums; code that drops records from the store has to update them.
        counters: the counters behind the cluster's metrics.
        lane: schedules the rounds of this object in the member's loop.
        wake: makes a round run soon, as there may be something to send.
    """

    busy_batch_delay_s = BUSY_BATCH_S
    # Let each new deadline replace the previous one, which saves needless wake-ups.
    replaces_deadlines = True  # Nearly every claim is answered long before its time-outs.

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
            log: this node's replication log, which is still empty.
            loop: the loop of the member.
            now: reads table time, in seconds.
            ahead_s: how far table time is ahead of the loop's clock.
            is_strict: whether `mode = "strict"`.
        """
        self.buckets = table.store.buckets
        self.claims = ClaimMachine(table.name, table.store, is_strict=is_strict)
        self.history = History()
        self.is_backend_down: LateBound[Callable[[Pin], bool]] = LateBound()
        self.replication = Replication(
            table,
            log,
            self.claims.stamps,
            on_stale=self.expire,
            merge_old_record=self._merge_replaced,
            is_backend_down=lambda pin: self.is_backend_down.get()(pin),
        )
        self.is_member_synced: LateBound[Callable[[NodeName], bool]] = LateBound()
        self.pull_server = PullServer(table, log, self.claims.stamps)
        self.repair = RepairSchedule(
            table, self.replication, ahead_s, on_compared=self._on_compared
        )
        self.healed_partitions = HealedPartitions()
        self.on_pulled: Notification[()] = Notification()
        """Called when a pull of a peer's table ends in a round, rather than on a received frame."""
        self.table_fetcher = TableFetcher(table.store, self.replication, self.repair)
        self._name = table.name
        self._store = table.store
        self._streams = table.streams
        self._now = now
        self.counters = table.counters
        self.lane = loop.add(self, ahead_s=ahead_s)
        self.wake = self.lane.wake
        self._effects: list[Effect] = []
        """The effects that the next round has to carry out."""
        self._claim_callbacks: dict[int, Callable[[Pin], None]] = {}
        """The callbacks of this node's claims that are under way, by the claim's token."""
        self._moving_keys: set[SessionKey] = set()
        """The keys for which a claim of this node is under way that may move a live pin."""
        self.on_moved: Notification[Proposal] = Notification()
        """Called with each claim of this node that has moved a live pin."""
        self._last_token = 0
        """The token of the latest claim. Tokens are consecutive numbers."""
        self._was_replaying = False
        """Whether this round had to merge records of the old table into a peer's copy of it."""
        self._grace_until = -math.inf
        """No claim times out before this time; see `LATE_ROUND_S`."""
        self.direct = DirectPins(table, self, loop.call_soon)
        self.lane.wake_at(self.next_deadline())

    def now(self) -> float:
        """Return the table time."""
        return self._now()

    def wake_at(self, deadline: float) -> None:
        """Run a round by `deadline`, in table time."""
        if deadline <= self._now():
            self.wake()
        else:
            self.lane.wake_at(deadline)

    @property
    def has_whole_table(self) -> bool:
        """Whether this node has missed no part of a peer's log."""
        return not self.replication.gaps

    def send_behind_log(self, peer: NodeName, message: DirectMessage) -> None:
        """Send `message` in the next round, behind all entries of the log so far."""
        self._effects.append(Send(peer, message))
        self.wake()

    # Claims of this node -----------------------------------------------------------------

    def claim_soon(self, proposal: Proposal, on_done: Callable[[Pin], None]) -> None:
        """Ask the cluster to agree on a pin; `on_done` gets that pin at the end of a round."""
        now = self._now()
        proposal = self._adapt_to_quota(proposal)
        self._last_token += 1
        # Of several claims that move one key at the same time, only the first reports the move.
        if proposal.is_failover and proposal.key not in self._moving_keys:
            pin = self.claims.replica.look_up(proposal.key, now)
            # A session that leaves its pool in a split may so far have only a cookie, and no pin.
            has_only_cookie = pin is None and pool_named_by(proposal.backend)
            if has_only_cookie or (pin is not None and pin.backend == proposal.moved_from):
                self._moving_keys.add(proposal.key)
                on_done = partial(self._on_move_claimed, proposal, on_done)
        self._claim_callbacks[self._last_token] = on_done
        self._effects += self.claims.receive(ClaimStarted(self._last_token, proposal), now)
        self.wake()

    def open_claims(self) -> range:
        """Return the tokens from that of the oldest open claim to that of the latest claim."""
        end = self._last_token + 1
        return range(next(iter(self._claim_callbacks), end), end)

    def _adapt_to_quota(self, proposal: Proposal) -> Proposal:
        """Return `proposal`, adapted to a shortage of space."""
        # The worker that claims cannot see the pins beyond the disk's quota, and sees none at all
        # while the store cannot be written.
        quota = self._store.quota
        if quota.counts or quota.is_disk_failing:
            proposal = self._use_pins_in_memory(proposal)

        # When space is short, a new key that a client may have made up gets only a brief lifetime.
        if proposal.is_unproven and quota.is_half_full and self._store.get(proposal.key) is None:
            proposal = replace(proposal, ttl_s=min(proposal.ttl_s, TRIAL_S))
        return proposal

    def _use_pins_in_memory(self, proposal: Proposal) -> Proposal:
        """Take account of the pins that are only in memory, where worker processes cannot see them.

        If the key has such a pin, extend its lifetime. If the session has one in some pool of a
        weighted split, return a proposal that keeps the session in that pool.
        """
        quota = self._store.quota
        in_memory = self._store if quota.is_disk_failing else quota
        key = proposal.key
        now = self._now()
        existing_pin = None if proposal.moved_from else in_memory.get(key)
        if existing_pin and existing_pin.is_live(now):
            extended_pin = self.claims.replica.touch(key, existing_pin, proposal.ttl_s, now)
            if extended_pin:
                self.on_stored(key, extended_pin)

        for pin in map(in_memory.get, proposal.session_keys):
            # Look for a pin to a real backend, rather than one that names a pool of the split.
            if pin and pin.backend and now < pin.ends_at and not pool_named_by(pin.backend):
                # The source shows whether a backend has issued the key; see `Split.inquiry`.
                return replace(proposal, pool=pin.pool, backend=version_name(pin.pool), by=pin.by)
        return proposal

    def _on_move_claimed(
        self, proposal: Proposal, on_done: Callable[[Pin], None], pin: Pin
    ) -> None:
        """End a failover claim: call `on_moved` if this node has moved the pin, then `on_done`.

        This looks at the pin, because the claim's outcome does not show whether a provisional pin
        (one made without agreement) is a move.
        """
        self._moving_keys.remove(proposal.key)
        if pin.claimer == self._name and pin.backend != proposal.moved_from:
            with Contained("history of pins"):
                self.on_moved.notify(proposal)
        on_done(pin)

    # Events and commands -----------------------------------------------------------------

    def on_event(self, event: Event) -> None:
        """Pass an event to the claim machine; the next round carries out its effects."""
        if type(event) is ViewChanged:
            self.direct.before_view_change(event, self._now())
        self._effects += self.claims.receive(event, self._now())
        self.wake()

    def on_stored(self, key: SessionKey, pin: Pin) -> None:
        """Send `pin`, written to the table without a claim, to all peers in the next round."""
        self._effects.append(AppendToLog(key, pin))
        self.wake()

    def on_stored_from_cookie(self, key: SessionKey, pin: Pin) -> None:
        """Commit a pin that was restored from a sticky cookie, but replicate it lazily.

        The pin is committed in the next round, and sent along with the next claim, pin or digest.
        That takes up to a second, in which any other node can restore the pin from its cookie.
        """
        if self._effects:  # The pins in those effects have to enter the log before this one.
            self.on_stored(key, pin)
            return
        with Contained("history of pins"):
            self.history.note(key, pin, sender=self._name, now=self._now())
        self.replication.append_deferred(key, pin)
        self.wake()

    def add_provisional(self, key: SessionKey) -> None:
        """Have the cluster agree on a pin for `key`, whose pin so far only one node has decided."""
        self.claims.add_provisional(key, self._now())
        self.wake()

    def prolong_tombstone(self, key: SessionKey, tombstone: Pin) -> bool:
        """Keep `tombstone` for longer, as a member is away; return False if it is too old for that.

        That member may still have the pin that the tombstone has deleted. The tombstone goes into
        the replication log, and so also reaches members that return.
        """
        extended = extended_tombstone(tombstone, now=self._now())
        if extended is not None:
            self._store.put(key, extended)
            self.on_stored(key, extended)
        return extended is not None

    def on_member_returned(self, member: NodeName) -> None:
        """Note that `member` was considered dead, but has been alive all the time."""
        self.healed_partitions.on_member_returned(member, self._now())

    def compare_soon(self, peer: NodeName) -> None:
        """Compare tables with `peer` at once, as new pins wait for that."""
        self.repair.expedite(peer, self._now())
        self.wake()

    def on_stream_opened(
        self,
        peer: NodeName,
        boot_id: BootId,
        *,
        has_diverged: bool = False,
        has_direct_pins: bool = False,
    ) -> None:
        """Start to exchange pins with `peer`, which has a new stream.

        `has_diverged` says that this node may have pins which `peer` has never received, and
        `has_direct_pins` that both have the feature DIRECT_PINS.
        """
        self._drop_messages_to(peer)
        self.on_event(PeerConnected(peer, boot_id, has_diverged))
        self.replication.on_stream_opened(peer)
        self.pull_server.on_stream_closed(peer)  # Stop a transfer on the previous stream.
        self.repair.on_stream_opened(peer, self._now())
        self.direct.on_stream_opened(peer, self._now(), is_able=has_direct_pins)

    def on_stream_closed(self, peer: NodeName) -> None:
        """Stop exchanging pins with `peer`, as its stream has closed."""
        self._drop_messages_to(peer)
        self.on_event(PeerLost(peer))
        self.replication.on_stream_closed(peer)
        self.pull_server.on_stream_closed(peer)
        self.repair.on_stream_closed(peer)
        self.direct.on_stream_closed(peer, self._now())

    def _drop_messages_to(self, peer: NodeName) -> None:
        """Drop the queued messages for `peer`, which were meant for its previous stream.

        On a new stream, a `ViewMarker` among them would overtake the pins that it vouches for.
        """
        self._effects = [
            effect
            for effect in self._effects
            if not (isinstance(effect, Send) and effect.peer == peer)
        ]

    def leave(self) -> None:
        """Send peers everything that only this node knows, as it is about to leave."""
        self.direct.leave(self._now())
        self.replication.ask_for_acks()
        self._effects += self.claims.leave(self._now())
        self.wake()

    def has_unacknowledged(self) -> bool:
        """Return whether a peer has yet to acknowledge something that this node has to send."""
        # The excused member is a sick one that no longer decides on keys; it is not waited for.
        awaited = (peer for peer in self._streams.peers() if peer != self.claims.excused)
        return (
            bool(self._effects)
            or self.replication.has_unacknowledged(awaited)
            or self.claims.has_open_proposals(self._now())
        )

    def pull(self, peer: NodeName, *, is_synced: bool) -> None:
        """Get the table of `peer` as `TableFetcher` chooses, unless a transfer is under way.

        `is_synced` says whether `peer` is in sync, that is, has the cluster's whole table.
        """
        self.table_fetcher.begin(peer, is_synced=is_synced, now=self._now())
        self.wake()

    def pull_lifetimes(self) -> None:
        """Pull the table of a peer in `lifetimes_wanted_from`, unless a transfer is under way."""
        replication = self.replication
        if replication.pulling_from is not None or self.repair.is_comparing:
            return
        peers = [
            peer for peer in self._streams.peers() if peer in replication.lifetimes_wanted_from
        ]
        if peers:
            peer = min(peers, key=lambda name: replication.stalls_by_peer[name])
            replication.pull_lifetimes(peer, self._now())
            self.wake()

    def pull_missed_uses(self, peer: NodeName) -> None:
        """Pull the table of `peer`, the `peer_with_later_uses`, unless it is too early for that."""
        replication = self.replication
        is_busy = replication.pulling_from is not None or self.repair.is_comparing
        if is_busy or self._now() < replication.repeat_pull_at or not self.repair.is_linked(peer):
            return
        self.repair.peer_with_later_uses = None
        replication.pull_lifetimes(peer, self._now())
        self.wake()

    def on_frame(self, peer: NodeName, messages: Iterable[PinsMessage]) -> None:
        """Handle the messages in a frame from `peer`; the next round carries out the effects."""
        now = self._now()
        batch: list[Any] = []  # Consecutive messages for the claim machine are passed together.
        for message in messages:
            if type(message) in CLAIM_MESSAGES:
                if type(message) is Claim:
                    self.direct.before_deciding(message, now)
                batch.append(message)
                continue
            if batch:
                self._pass_to_claims(peer, tuple(batch), now)
                batch.clear()

            if type(message) is Delta:  # A batch of entries of the peer's replication log.
                try:
                    for record in message.pins:
                        self.history.note(record.key, record, sender=peer, now=now)
                except Exception:
                    report_bug("history of pins")
                self._merge(peer, message, now)
                self.replication.on_delta_merged(peer, message)
                self.direct.on_log_news(peer, now)
            else:
                self._receive_message(peer, message, now)
        if batch:
            self._pass_to_claims(peer, tuple(batch), now)
        self.wake()

    def _pass_to_claims(self, peer: NodeName, messages: tuple[PinMessage, ...], now: float) -> None:
        self._effects += self.claims.receive(PeerMessages(peer, messages), now)

    def _receive_message(self, peer: NodeName, message: PinsMessage, now: float) -> None:
        """Pass a message, other than a delta or one about a claim, to the part that handles it."""
        match message:
            case DeltaAck():
                self.replication.on_ack(peer, message)
                self.pull_server.on_ack(peer, now)
            case PullRequest():
                # A member in sync serves clients even if it stands aside and owns no slots.
                is_serving = self.is_member_synced.get()(peer)
                self.pull_server.on_pull_request(peer, message, is_peer_serving=is_serving)
            case PullChunk():
                self._merge(peer, message, now)
                self._release_markers(self.replication.on_chunk_merged(peer, message, now), now)
            case TableRun():
                self.replication.on_table_run(peer, message, now)
            case BucketPins():
                useful_records = tuple(
                    record for record in message.pins if self._is_worth_merging(record, now)
                )
                self._merge(peer, replace(message, pins=useful_records), now)
                self.replication.note_comparison_progress(peer, now)
                self.repair.receive(peer, message, now)
            case BucketsDiffering():
                self.replication.note_comparison_progress(peer, now)
                self.repair.receive(peer, message, now)
            case Digest():
                self.repair.receive(peer, message, now)
                if peer in self.direct.unlogged.mirror.peers:
                    self.direct.on_log_news(peer, now)
            case BucketHashes() | BucketKeys():
                self.repair.receive(peer, message, now)
            case Intent() | Unlogged() | PinsAsk() | PinsAnswer():
                self.direct.receive(peer, message, now)
            case ViewMarker() if self.replication.hold_back_marker(peer, message):
                # Log entries of `peer` are missing here, so its marker ("you have all my pins") is
                # not true yet. `_release_markers` delivers it once a pull has fetched them.
                self.claims.discard_marker(peer)
            case _:
                self._pass_to_claims(peer, (message,), now)

    def _is_worth_merging(self, record: PinRecord, now: float) -> bool:
        """Return whether to merge a record of a comparison: it is unexpired, and evicts no pin."""
        if not record.expires_in_ms:
            return False
        if record.backend and self._store.quota.would_evict(now + record.expires_in_ms / MS_PER_S):
            # There is no space for a new key, but an update of a stored key evicts nothing.
            return self._store.get(record.key) is not None
        return True

    def _merge(self, peer: NodeName, message: Delta | PullChunk | BucketPins, now: float) -> None:
        """Merge a peer's records. While a partition is healing, count the pins that move."""
        if not self.healed_partitions.is_healing:
            self._pass_to_claims(peer, (message,), now)
            return
        get_pin = self._store.get
        previous_pins = self.healed_partitions.pins_before_merge(message.pins, get_pin, now)
        self._pass_to_claims(peer, (message,), now)
        self.healed_partitions.count_moves_after_merge(previous_pins, get_pin)

    def _release_markers(self, markers: Iterable[tuple[NodeName, ViewMarker]], now: float) -> None:
        """Deliver the markers that were held back until their senders' pins had been pulled."""
        for peer, marker in markers:
            self._pass_to_claims(peer, (marker,), now)

    def _on_compared(self, peer: NodeName) -> None:
        self._release_markers(self.replication.finish_comparison(peer), self._now())

    def _merge_replaced(self, key: SessionKey, pin: Pin) -> bool:
        """Merge a record of this node's old table into the peer's copy that has replaced it.

        Return True if the record wins, and the copy did not already have it unexpired.
        """
        copied_pin = self._store.get(key)
        merged_pin = self.claims.replica.merge(key, pin, self._now())
        was_in_copy = (
            copied_pin is not None
            and copied_pin.expires_at > self._now()
            and same_pin(copied_pin, pin)
        )
        return merged_pin is not None and not was_in_copy

    def expire(self, key: SessionKey, pin: Pin) -> None:
        """Expire a record in this table only, such as one that a member in sync has deleted."""
        self._store.put(key, with_lifetime(pin, expires_at=0.0, ends_at=pin.ends_at))

    # Rounds -------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return when a round is due even without events, in table time; infinity for never."""
        if self.replication.is_replaying:
            return self._now()  # Each round merges another part of the old table, without a pause.
        # These comparisons take a fraction of the time of `min`.
        earliest = self._claims_due_at()
        if (deadline := self.replication.next_deadline()) < earliest:
            earliest = deadline
        if (deadline := self.repair.next_deadline()) < earliest:
            earliest = deadline
        if (deadline := self.healed_partitions.next_deadline()) < earliest:
            earliest = deadline
        if (deadline := self.direct.next_deadline()) < earliest:
            earliest = deadline
        if (deadline := self.pull_server.due_at) < earliest:
            earliest = deadline
        return earliest

    def _claims_due_at(self) -> float:
        """Return when the next timer of a claim is due, but not before `_grace_until`."""
        due = self.claims.next_deadline()
        if due is None:
            return math.inf
        return due if due > self._grace_until else self._grace_until

    def decide(self, now: float, late_s: float) -> tuple[Sequence[Effect], Sequence[Effect]]:
        """Run the timers and the background work that are due, and return the effects.

        The first part of the result is empty, because all effects have to wait for the commit.
        """
        if late_s > LATE_ROUND_S:
            # Peers that seem silent may have answered while this node could not read. So claims get
            # more time, in which it reads their messages.
            self._grace_until = now + min(late_s, GRACE_S_MAX)
            self.replication.extend_timeout(late_s, now)
            self.repair.extend_timeouts(late_s, now)
        if late_s >= 0:  # Most rounds come before any deadline.
            self._handle_timers(now)
        self.direct.advance_asks(now, may_give_up=now >= self._grace_until)

        self._was_replaying = self.replication.is_replaying
        if self._was_replaying:
            self._release_markers(self.replication.replay(now), now)

        # These peers count as caught up already, because `send_to_peers` sends them the missing log
        # entries before any message that results from this.
        for peer in self.replication.peers_to_catch_up:
            self._effects += self.claims.receive(PeerCaughtUp(peer), now)
        effects = self._effects
        self._effects = []
        return (), effects

    def _handle_timers(self, now: float) -> None:
        if self._claims_due_at() <= now:
            self._effects += self.claims.handle_timer(now)
        self.direct.handle_timer(now, is_digest_due=self.repair.next_deadline() <= now)
        # This needs no deadline of its own, because digests cause a round every second.
        self.replication.give_up_stalled(now)
        self.healed_partitions.handle_timer(now)

    def commit(self) -> Commit:
        """Make everything written so far survive the process."""
        self._store.commit()
        return DONE

    def send_to_peers(self, effects: Sequence[Effect], now: float) -> Sequence[Effect]:
        """Send the replication log, the queued messages, and what repairs and pulls need.

        Return the effects that end claims, for `answer_clients`.
        """
        sends: list[Send] = []
        ended_claims: list[Effect] = []
        for effect in effects:
            if type(effect) is Send:  # `match` takes five times as long.
                sends.append(effect)
            elif type(effect) is AppendToLog:
                try:
                    self.history.note(effect.key, effect.pin, sender=self._name, now=now)
                except Exception:
                    report_bug("history of pins")
                self.replication.append(effect.key, effect.pin)
            else:
                ended_claims.append(effect)

        is_repair_due = self.repair.next_deadline() <= now
        # The log goes first: a marker must not overtake the pins that were confirmed before it.
        # Deferred log entries are sent along as soon as a message or a digest is due.
        if self.replication.has_unsent or (
            self.replication.deferred_count and (sends or is_repair_due)
        ):
            recipients = map(_PEER_OF, sends)
            self.replication.flush(self._streams.peers(), table_now=now, urgent_peers=recipients)
        for send in sends:
            self._streams.send(send.peer, send.message)
        if is_repair_due:
            self.repair.handle_timer(now)

        has_more_to_serve = self.pull_server.transfers and self.pull_server.serve(table_now=now)
        if has_more_to_serve or self._was_replaying:
            self.wake()
        self._streams.flush()
        return ended_claims

    def answer_clients(self, answers: Sequence[Effect]) -> None:
        """Call back the callers whose claims have ended."""
        for ended_claim in answers:
            assert isinstance(ended_claim, ClaimDone)
            self.counters.claims[str(ended_claim.outcome)] += 1
            on_done = self._claim_callbacks.pop(ended_claim.token)
            try:
                on_done(ended_claim.pin)
            except Exception:
                abort_callback_owner(on_done)

    def end_round(self, now: float) -> None:
        """Call `on_pulled` if this round has finished merging the old table into a peer's copy."""
        if self._was_replaying and not self.replication.is_replaying:
            self.on_pulled.notify()


class TableFetcher:
    """Chooses how to fetch the pins of a peer: by a bulk copy, by a comparison, or in chunks."""

    def __init__(self, store: TableStore, replication: Replication, repair: RepairSchedule) -> None:
        self._store = store
        self._replication = replication
        self._repair = repair
        self._is_joining = True
        """Whether this node has not been in sync since it started, so its table is not in use."""

    def on_synced(self) -> None:
        """Note that this node now holds the whole table."""
        self._is_joining = False
        self._replication.absence.end()

    def begin(self, peer: NodeName, *, is_synced: bool, now: float) -> None:
        """Get the table of `peer`, unless a pull or a comparison is under way.

        `is_synced` says whether `peer` is in sync, that is, has the cluster's whole table.
        """
        if self._replication.pulling_from is not None:
            return
        if not self._may_compare(peer, is_synced=is_synced):
            # A copy replaces this node's table, which is only allowed before that table is in use.
            may_copy = self._is_joining and (is_synced or self._is_empty())
            self._replication.pull(peer, is_synced=is_synced, now=now, may_copy=may_copy)
        elif not self._repair.is_comparing:  # If one is under way, the caller tries again soon.
            self._repair.compare(peer, now)
            # Register the comparison as a pull, so that missed entries of peers' logs count as
            # fetched at its end.
            self._replication.begin_comparison(peer, is_synced=is_synced, now=now)

    def _may_compare(self, peer: NodeName, *, is_synced: bool) -> bool:
        """Return whether the tables are probably similar, and may be compared."""
        absence = self._replication.absence
        # A comparison would leave one of the tables with lifetimes that are too short.
        if self._is_joining and is_synced and absence.may_differ_in_lifetimes(peer):
            return False
        return self._replication.may_compare(peer) and not self._is_empty()

    def _is_empty(self) -> bool:
        return not self._store.scan(None, 1)
