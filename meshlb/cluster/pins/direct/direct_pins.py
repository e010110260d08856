"""Pins a new key without waiting for any other node, where no other node can pin it differently.

Two kinds of keys allow that. Only one node sees a backend *issue* an id. And a key that a
client brings can be *placed* by its hash while all members hash alike. Every other key is claimed:
its primary and backup agree on a backend. `meshlb.core.pins.intents` keeps the ways apart.

    claim_soon ── the intent is settled ──▶ `_pin_waiting`, after the batch of events ─▶ the client
        │                                       │ the key has a record, or the cluster is unwell
        ▼                                       ▼
    `_prepare_claim` ── a peer may have the pin, or may make another ─▶ `QuickAsks` ─▶ (again)
        │
        ▼
    `ReplicatedPins.claim_soon`

`UnloggedPins` stores and spreads the direct pins. All times are table time.

Spec: protocol/spec/direct.md.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import batched, chain
from typing import Final, NamedTuple, Protocol

from meshlb.cluster.pins.direct.asking import QuickAsks, ThoroughAsks
from meshlb.cluster.pins.direct.unlogged_pins import HURRY_S, UnloggedPins
from meshlb.cluster.pins.interfaces import LocalTable
from meshlb.core.membership.events import ViewChanged
from meshlb.core.pins.claim_machine import ClaimMachine
from meshlb.core.pins.claimer import CLAIM_TIMEOUT_S
from meshlb.core.pins.intents import CLAIMING, Intents, Method, OwnIntent, Stage
from meshlb.core.pins.pin import ClaimOutcome, Pin, Proposal, new_pin
from meshlb.model import NodeName, SessionKey
from meshlb.net.containment import abort_callback_owner, fatal
from meshlb.wire.limits import PINS_PER_MESSAGE_MAX
from meshlb.wire.messages import Claim, DirectMessage, Intent, PinsAnswer, PinsAsk, Rank, Unlogged

MIRRORS_MAX: Final = 4
"""The most peers that get a copy of each pin at once: all others in a cluster of five."""

OWED_ANSWERS_MAX: Final = 4_096
"""The most thorough asks that wait for this node's answer. A further one is never answered."""

_SETTLED: Final = Stage.SETTLED
_PROVISIONAL: Final = Rank.PROVISIONAL
_NEW: Final = str(ClaimOutcome.NEW)
"""Module-level aliases, because looking up an enum member in its class costs ten times as much."""

OnPinned = Callable[[Pin], None]


class ClaimingPins(Protocol):
    """The claims and the replication log of a member; `ReplicatedPins` implements this."""

    claims: ClaimMachine

    def now(self) -> float:
        """Return the table time."""

    def claim_soon(self, proposal: Proposal, on_done: OnPinned) -> None:
        """Have the key's primary and backup agree on a pin."""

    def open_claims(self) -> range:
        """Return the numbers from that of the oldest open claim to that of the latest claim."""

    @property
    def has_whole_table(self) -> bool:
        """Whether this node has missed no part of a peer's log."""

    def on_stored(self, key: SessionKey, pin: Pin) -> None:
        """Append a stored pin to the log."""

    def send_behind_log(self, peer: NodeName, message: DirectMessage) -> None:
        """Send `message` in the next round, behind all entries of the log so far."""

    def wake_at(self, deadline: float) -> None:
        """Run a round by `deadline`."""


class _OwedAnswer(NamedTuple):
    """A thorough ask, and what has to end before it is answered."""

    asker: NodeName
    request: int
    claims_below: int
    made_count: int


class DirectPins:
    """Pins the keys that need no claim, and keeps claims from contradicting such pins of peers.

    Attributes:
        intents: how this node and its peers pin new keys.
        unlogged: the pins that were made without a claim, and are in no log yet.
    """

    def __init__(
        self, table: LocalTable, pins: ClaimingPins, call_soon: Callable[[Callable[[], None]], None]
    ) -> None:
        """Start without peers; `call_soon` calls its argument after the current batch of events."""
        self._store = table.store
        self._streams = table.quiet_streams
        self._counters = table.counters
        self._pins = pins
        self._node = node = pins.claims.node
        self._call_soon = call_soon
        self.intents = Intents()
        self.unlogged = UnloggedPins(table, pins.claims, pins.on_stored)
        self._quick_asks = QuickAsks(node, table.quiet_streams, pins.send_behind_log)
        self._thorough_asks = ThoroughAsks(node, self._send_or_receive)
        self._owed_answers: deque[_OwedAnswer] = deque()
        self._answer_at = math.inf
        self._waiting: list[tuple[Proposal, OwnIntent, OnPinned]] = []
        """The keys to pin after the current batch of events."""
        self._able_peers: set[NodeName] = set()
        """The connected peers that have the feature DIRECT_PINS."""
        self._departed: set[NodeName] = set()
        """Former members whose intents apply until their mirrors have announced their pins."""
        self._is_settling = False
        table.quiet_streams.listen(self)

    # New keys ----------------------------------------------------------------------------

    def claim_soon(self, proposal: Proposal, method: Method, on_done: OnPinned) -> None:
        """Pin the proposal's key by `method` if possible, or else by a claim; call `on_done`."""
        own = self.intents.own.get((proposal.pool, proposal.by))
        if own is not None and own.stage is _SETTLED and own.method == method:
            # The messages of this batch may bring the key's pin, or a peer's objection.
            if not self._waiting:
                self._call_soon(self._pin_waiting)
            self._waiting.append((proposal, own, on_done))
        else:
            self._prepare_claim(proposal, method, on_done)

    @fatal("the member loop")
    def _pin_waiting(self) -> None:
        """Pin the waiting keys, with one write to the journal and one to each mirror."""
        waiting = self._waiting
        self._waiting = []
        self._streams.read_late_messages()
        now = self._pins.now()
        if now >= self.unlogged.own.check_at and self.unlogged.own.is_stalled(now):
            self._on_stalled(now)
        for batch in batched(waiting, PINS_PER_MESSAGE_MAX, strict=False):
            made = self._make_pins(batch, now)
            for proposal, own, on_done in batch:
                if (pin := made.pop(proposal.key, None)) is None:
                    self._prepare_claim(proposal, own.method, on_done)
                    continue
                try:
                    on_done(pin)
                except Exception:
                    abort_callback_owner(on_done)

    def _make_pins(
        self, batch: tuple[tuple[Proposal, OwnIntent, OnPinned], ...], now: float
    ) -> dict[SessionKey, Pin]:
        """Make, store and return the pins of those keys of `batch` that still need no claim."""
        made: dict[SessionKey, Pin] = {}
        if not self._may_pin():
            return made
        node = self._node
        for proposal, own, _ in batch:
            key = proposal.key
            if own.stage is _SETTLED and key not in made and self._store.get(key) is None:
                own.used_at = now
                stamp_ms = node.stamps.next_stamp(key, now)
                made[key] = new_pin(
                    proposal,
                    epoch=0,
                    rank=_PROVISIONAL,
                    stamp_ms=stamp_ms,
                    claimer=node.name,
                    now=now,
                )
        log_at = self.unlogged.log_at
        if not (made and self.unlogged.add(made, now)):
            return {}
        self._counters.claims[_NEW] += len(made)
        self._counters.direct_pins += len(made)
        if not self._streams.is_open:  # A copy could not be written, so the log has to go first.
            self._interrupt(now)
        elif self.unlogged.log_at < log_at:
            self._pins.wake_at(self.unlogged.log_at)
        return made

    def _may_pin(self) -> bool:
        return self._streams.is_open and self._is_cluster_well()

    def _is_cluster_well(self) -> bool:
        """Return whether nothing suggests that this node lacks pins, or may be cut off."""
        node = self._node
        return (
            node.quorate
            and not (node.suspects or node.excused or node.resigned_owner)
            and node.barrier.is_complete
            and not self._pins.claims.has_tie
            and self._pins.has_whole_table
        )

    def _prepare_claim(
        self, proposal: Proposal, method: Method, on_done: OnPinned, asked_at: float | None = None
    ) -> None:
        """Claim the key, once no peer can have made or make another pin for it without a claim.

        `asked_at` is when this claim began to wait for an ask; None if it has not waited.
        """
        intents = self.intents
        if not (self._able_peers or intents.of_peers or self._store.unlogged):
            self._pins.claim_soon(proposal, on_done)
            return
        if self._departed and self._node.barrier.is_complete:
            while self._departed:
                intents.forget_peer(self._departed.pop())
        now = self._pins.now()
        known = self._store.get(proposal.key)
        if not proposal.moved_from and (known is None or not known.is_live(now)):
            group = proposal.pool, proposal.by
            self._adopt(proposal, method, now)
            if (known := self._find_elsewhere(proposal, now)) is not None:
                self._answer(on_done, known)
                return
            peers = intents.rivals(group) + (intents.issuers(group) if asked_at is None else [])
            asked_at = now if asked_at is None else asked_at
            if peers and now < asked_at + CLAIM_TIMEOUT_S:
                own = intents.own.get(group)
                go_on = partial(self._on_asked, proposal, method, on_done, own, asked_at)
                if self._quick_asks.wait(peers, go_on):
                    self._pins.wake_at(self._quick_asks.due_at)
                    return
        elif known and proposal.key in self._store.unlogged and not proposal.rejects(known):
            self._answer(on_done, known)
            return
        self._pins.claim_soon(proposal, on_done)

    def _on_asked(
        self,
        proposal: Proposal,
        method: Method,
        on_done: OnPinned,
        own: OwnIntent | None,
        asked_at: float,
    ) -> None:
        """Go on with a claim; `own` was this node's intent before the peers were asked."""
        if own is not None:
            own.is_heard = True
        self._prepare_claim(proposal, method, on_done, asked_at)

    def _find_elsewhere(self, proposal: Proposal, now: float) -> Pin | None:
        """Return a pin that a peer has just made for the proposal's session, if it is known.

        Once it is borrowed, a worker still cannot see it, and proposes the key again.
        """
        keys = (proposal.key, *proposal.other_keys)
        if self.intents.of_peers or self.unlogged.mirror.peers:
            self.unlogged.borrow(keys, now)
            self._pins.wake_at(self.unlogged.log_at)
        pins = map(self._store.get, keys)
        return next((pin for pin in pins if pin is not None and pin.is_live(now)), None)

    def fetch(self, proposal: Proposal, on_done: Callable[[Pin | None], None]) -> None:
        """Pass `on_done` the pin that any member has made for the proposal's session, or None.

        This makes no pin, and any number of fetches share one ask.
        """

        def on_asked() -> None:
            pin = self._find_elsewhere(proposal, self._pins.now())
            try:
                on_done(pin)
            except Exception:
                abort_callback_owner(on_done)

        pin = self._find_elsewhere(proposal, self._pins.now())
        makers = self.intents.makers(proposal.pool) if pin is None else ()
        if makers and self._quick_asks.wait(makers, on_asked):
            self._pins.wake_at(self._quick_asks.due_at)
        else:
            on_done(pin)

    def before_deciding(self, claim: Claim, now: float) -> None:
        """Look among the copies for the key of a peer's claim; it may not reach their makers."""
        if (claim.pool, claim.by) in self.intents.of_peers and self._store.get(claim.key) is None:
            self.unlogged.borrow((claim.key,), now)

    def _answer(self, on_done: OnPinned, pin: Pin) -> None:
        self._counters.claims[str(ClaimOutcome.HIT)] += 1
        try:
            on_done(pin)
        except Exception:
            abort_callback_owner(on_done)

    # Intents -----------------------------------------------------------------------------

    def _adopt(self, proposal: Proposal, method: Method, now: float) -> None:
        """Announce that this node pins such keys by `method`, and work towards doing so."""
        group = proposal.pool, proposal.by
        if not self._able_peers or len(self._able_peers) < len(self._node.connected_peers):
            method = CLAIMING
        if (change := self.intents.adopt(group, method, now)) is not None:
            self._announce_intents([change], now)
            self._pins.wake_at(self.intents.review_at)
        if method != CLAIMING and self.intents.own[group].method == method:
            self._settle()

    def _announce_intents(self, changes: list[Intent], now: float) -> None:
        """Send all peers the changed intents, behind the pins that the earlier ones allowed."""
        for peer in sorted(self._able_peers) if changes else ():
            self._send_behind_own_pins(peer, changes, now)

    def _send_behind_own_pins(
        self, peer: NodeName, messages: Iterable[DirectMessage], now: float
    ) -> None:
        for message in chain(self.unlogged.messages_for(peer, now), messages):
            self._pins.send_behind_log(peer, message)

    def _settle(self) -> None:
        """Open the quiet streams, and begin to settle the intents, if the cluster allows that."""
        node = self._node
        other_owners = node.slots.owners - {node.name}
        is_owner = node.name in node.slots.owners
        if not (is_owner and other_owners <= self._able_peers and self._is_cluster_well()):
            return
        self._streams.open_to(mirrors_of(node.name, node.slots.owners))
        if not self._is_settling and (settling := self.intents.begin_settling()):
            self._is_settling = True
            self._thorough_asks.begin(self._able_peers, partial(self._on_claims_ended, settling))

    def _on_claims_ended(self, settling: list[OwnIntent], is_answered: bool) -> None:
        """Ask again, as a claim's pin may have entered its primary's log after that answered."""
        if is_answered:
            self._thorough_asks.begin(self._able_peers, partial(self._on_settled, settling))
        else:
            self._on_settled(settling, is_answered=False)

    def _on_settled(self, settling: list[OwnIntent], is_answered: bool) -> None:
        self._is_settling = False
        for own in settling:
            if own.stage is Stage.SETTLING:
                own.stage = _SETTLED if is_answered else Stage.UNSETTLED

    def catch_up(self, on_done: Callable[[], None]) -> None:
        """Call `on_done` when the table has all pins that connected members have made so far."""
        if self.intents.own or self.intents.of_peers:
            self._thorough_asks.begin(self._able_peers, lambda is_answered: on_done())
        else:
            on_done()

    # Messages ----------------------------------------------------------------------------

    def receive(self, peer: NodeName, message: DirectMessage, now: float) -> None:
        """Handle a message from the usual stream of `peer`."""
        match message:
            case Intent():
                self.intents.receive(peer, message)
            case Unlogged():
                self.unlogged.mirror.add_records(peer, message.pins, now)
            case PinsAsk(is_thorough=False):
                if message.silent:
                    self.unlogged.announce_copies(message.silent, now)
                self._send_behind_own_pins(peer, [PinsAnswer(message.request)], now)
            case PinsAsk():
                claims_below = self._pins.open_claims().stop
                made_count = self.unlogged.own.made_count
                if len(self._owed_answers) < OWED_ANSWERS_MAX:
                    owed = _OwedAnswer(peer, message.request, claims_below, made_count)
                    self._owed_answers.append(owed)
                    self._answer_at = now
                    self._pins.wake_at(now)
            case PinsAnswer():
                self._quick_asks.on_answer(peer, message.request, now)
                self._thorough_asks.on_answer(peer, message.request)

    def _send_or_receive(self, member: NodeName, message: DirectMessage) -> None:
        if member == self._node.name:
            self.receive(member, message, self._pins.now())
        else:
            self._pins.send_behind_log(member, message)

    def _answer_thorough_asks(self, now: float) -> None:
        owed = self._owed_answers
        self._log_delivered(now)
        while (
            owed
            and owed[0].claims_below <= self._pins.open_claims().start
            and owed[0].made_count <= self.unlogged.own.logged_count
        ):
            asker, request, _, _ = owed.popleft()
            self._send_or_receive(asker, PinsAnswer(request))
        self._answer_at = now + HURRY_S if owed else math.inf

    def on_log_news(self, peer: NodeName, now: float) -> None:
        """Note that a delta or a digest of `peer` has arrived, which ends the use of old copies."""
        self._streams.read(peer)
        self.unlogged.mirror.drop_logged(peer, now)

    def on_frames(self, peer: NodeName, frames: list[bytes]) -> None:
        """Keep what has arrived on the quiet stream of `peer`."""
        self.unlogged.mirror.add_frames(peer, frames, self._pins.now())

    @fatal("the member loop")
    def on_quiet_stream_ended(self, peer: NodeName) -> None:
        """Announce the last pins of `peer`, which may have crashed."""
        self.unlogged.announce_copies((peer,), self._pins.now())

    # Timers ------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return when `handle_timer` or `advance_asks` has something to do."""
        return min(
            self.unlogged.log_at, self._answer_at, self.intents.review_at, self._quick_asks.due_at
        )

    def advance_asks(self, now: float, *, may_give_up: bool) -> None:
        """Send the next ask for waiting clients, and give up on peers that are silent."""
        if now >= self._quick_asks.due_at:
            self._quick_asks.advance(now, may_give_up=may_give_up)

    def handle_timer(self, now: float, *, is_digest_due: bool) -> None:
        """Do the work that is due. Pins are logged with a digest, which saves peers a wake-up."""
        log_at = self.unlogged.log_at
        if now >= log_at or (is_digest_due and log_at < math.inf):
            self._log_delivered(now)
        if now >= self._answer_at:
            self._answer_thorough_asks(now)
        if now >= self.intents.review_at:
            self._announce_intents(self.intents.drop_unused(now), now)
            if not self.intents.own:
                self._interrupt(now)
                self._streams.open_to(())

    def _log_delivered(self, now: float) -> None:
        if not self.unlogged.log_delivered(now, is_quorate=self._node.quorate):
            self._on_stalled(now)

    def _on_stalled(self, now: float) -> None:
        """Go back to claims, because this node or a mirror may be cut off."""
        self._interrupt(now)
        self._streams.abandon()

    # Changes of the cluster --------------------------------------------------------------

    def _interrupt(self, now: float) -> None:
        """Log all pins of this node, and make no more without a claim until that is settled."""
        self.intents.unsettle_all()
        self._thorough_asks.abandon()
        self.unlogged.log_all(now, is_quorate=self._node.quorate)

    def before_view_change(self, view: ViewChanged, now: float) -> None:
        """Log this node's pins and those of departed members, so that they precede the markers."""
        self._interrupt(now)
        self._streams.read_all()
        self.unlogged.announce_copies(sorted(self.unlogged.mirror.peers - set(view.owners)), now)
        self._departed = self.intents.peers().difference(view.owners, self._node.connected_peers)

    def on_stream_opened(self, peer: NodeName, now: float, *, is_able: bool) -> None:
        """Tell `peer` the intents of this node, if its release has the feature DIRECT_PINS."""
        self.on_stream_closed(peer, now)
        self._departed.discard(peer)
        self.intents.forget_peer(peer)
        if is_able:
            self._able_peers.add(peer)
            for intent in self.intents.announcements():
                self._pins.send_behind_log(peer, intent)

    def on_stream_closed(self, peer: NodeName, now: float) -> None:
        """Do without `peer`. Its intents apply for as long as it is an owner."""
        self._able_peers.discard(peer)
        self._interrupt(now)
        self._owed_answers = deque(owed for owed in self._owed_answers if owed.asker != peer)
        self.unlogged.announce_copies((peer,), now)
        if peer in self.intents.peers() - self._node.slots.owners:
            self._departed.add(peer)
        self._quick_asks.on_stream_ended(peer, now)

    def leave(self, now: float) -> None:
        """Log all pins that peers may lack, as this node is about to leave."""
        self._interrupt(now)
        self._streams.read_all()
        self.unlogged.announce_copies(sorted(self.unlogged.mirror.peers), now)


def mirrors_of(name: NodeName, owners: frozenset[NodeName]) -> list[NodeName]:
    """Return the owners that get a copy of each direct pin of the owner `name`.

    They are evenly spaced in the order of names, since neighbours often share a site.
    """
    ring = sorted(owners)
    count = min(MIRRORS_MAX, len(ring) - 1)
    start = ring.index(name)
    return [
        ring[(start + step * len(ring) // (count + 1)) % len(ring)] for step in range(1, count + 1)
    ]
