"""Group communication: a message from one member goes to every other one, by its topic.

* `Broadcasts` sends broadcasts with acknowledgements. A broadcast is complete once each member that
  was live when it started has acknowledged it or is gone. It is repeated on each new link (TCP
  connection), and each member handles it once. A member that joins later does not get it: the
  handler of a topic has to keep anything that must outlive a broadcast.
* `BestEffortBroadcasts` posts broadcasts without acknowledgements. Each goes once to every member
  with a link, in order, and only when the link's outbox has space, so that a flood of them does not
  delay the agreement on pins. A member that reads too slowly misses the payloads that are queued
  for it. Once it has caught up, the callbacks of `watch` treat it like a member with a new link, so
  that the sender can first bring it up to date. A sender that keeps its payloads itself uses
  `offer` instead, which never queues or drops them.

Both kinds are received by the handlers that `Broadcasts.handle` registers.

After `meshlb keys rotate --stolen`, a thief may be a member until the secrets are replaced. In that
lockdown, both classes drop the messages of topics that do not set `in_lockdown`.

Topics and their encoding are defined by `meshlb.wire.topics`.

Spec: protocol/spec/broadcast.md.
"""

from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import field
from typing import Any, Final

import structlog
import trio

from meshlb.cluster.transport.link import Link
from meshlb.cluster.transport.unsendable import encode_or_report
from meshlb.errors import WireError
from meshlb.logs.bugs import report_bug
from meshlb.model import BootId, NodeName
from meshlb.net import own_time
from meshlb.net.containment import call_each
from meshlb.records import dataclass
from meshlb.wire.messages import BEST_EFFORT_NUMBER, Broadcast, BroadcastAck, Message, TopicName
from meshlb.wire.topics import Topic

_log = structlog.get_logger("meshlb.cluster")

IN_FLIGHT_MAX: Final = 64
"""The most broadcasts that this node may have in flight; further ones wait."""

TIMEOUT_S: Final = 2.0
"""The default time limit for acknowledgements."""

HANDLED_MAX: Final = 4_096
"""How many received broadcasts are remembered, so that a duplicate is only acknowledged again.

A broadcast that is repeated after more than this many others is handled twice.
"""


type Handler[T] = Callable[[NodeName, T], None]
"""Handles a message, given its sender and content; the acknowledgement is sent when it returns.

If no correct member sends such a message, the handler raises one of `MALFORMED`, and must not have
changed anything."""

OnPeer = Callable[[NodeName], object]
Deferral = Callable[[Callable[[], None]], None]
"""A function that calls its argument now or later."""

MaySkip = Callable[[Collection[NodeName]], bool]
"""A predicate for whether a broadcast may finish without the members that are still silent."""

IsRefused = Callable[[Topic[Any]], bool]
"""A predicate for whether a lockdown forbids a topic now."""

_COMPONENT: Final = "messages between members"
"""The name under which bugs in handlers are reported."""

MALFORMED: Final = (ValueError, TypeError, WireError)
"""The exceptions that a payload from a faulty member may cause."""


@dataclass(frozen=True, slots=True)
class Receipt:
    """The outcome of a broadcast; names are sorted."""

    acknowledged: tuple[NodeName, ...]
    waiting_for: tuple[NodeName, ...]
    """Live members that have not acknowledged in time."""
    gone: tuple[NodeName, ...]
    """Members that died or left before they acknowledged."""


def merge_receipts(receipts: Iterable[Receipt]) -> Receipt:
    """Merge the outcomes of several broadcasts.

    A member is only listed as acknowledged if no receipt lists it as silent or gone.
    """
    receipts = list(receipts)
    waiting_for = {name for receipt in receipts for name in receipt.waiting_for}
    gone = {name for receipt in receipts for name in receipt.gone} - waiting_for
    acknowledged = (
        {name for receipt in receipts for name in receipt.acknowledged} - waiting_for - gone
    )
    return Receipt(*(tuple(sorted(names)) for names in (acknowledged, waiting_for, gone)))


class _InFlight:
    """A broadcast of this node that waits for acknowledgements."""

    def __init__(
        self, topic: Topic[Any], message: Broadcast, members: Iterable[NodeName], may_skip: MaySkip
    ) -> None:
        self.topic = topic
        self.message = message
        self._may_skip = may_skip
        self.waiting_for = set(members)
        self.acknowledged: set[NodeName] = set()
        self.gone: set[NodeName] = set()
        self.done = trio.Event()

    def settle(self, member: NodeName, into: set[NodeName]) -> None:
        """Stop waiting for `member`, and add it to `into`, which is `acknowledged` or `gone`."""
        if member in self.waiting_for:
            self.waiting_for.discard(member)
            into.add(member)
        if not self.waiting_for or self._may_skip(self.waiting_for):
            self.done.set()

    def receipt(self) -> Receipt:
        groups = (self.acknowledged, self.waiting_for, self.gone)
        return Receipt(*(tuple(sorted(members)) for members in groups))


class Broadcasts:
    """The broadcasts with acknowledgements of one node."""

    def __init__(
        self,
        send: Callable[[NodeName, Message], None],
        members: Callable[[], Iterable[NodeName]],
        is_refused: IsRefused,
    ) -> None:
        """Start without handlers.

        Args:
            send: queues a message on the stream to a member; drops it if there is no stream.
            members: returns the live members except this node.
            is_refused: returns whether a lockdown forbids a topic now.
        """
        self._send = send
        self._members = members
        self._is_refused = is_refused
        self._handlers: dict[
            TopicName, tuple[Topic[Any], Handler[Any], Handler[Any], Deferral]
        ] = {}
        """By topic name, the `topic`, `handler`, `on_refused` and `defer_ack` given to `handle`."""
        self._on_gone: list[OnPeer] = []
        self._in_flight: dict[int, _InFlight] = {}
        self._handled: OrderedDict[tuple[NodeName, BootId, int, int], None] = OrderedDict()
        """The sender, its boot id, the number and a checksum of each recently handled broadcast.

        The boot id identifies one start of the sender, whose numbers begin again after a restart.
        A machine that is restored from a snapshot with memory keeps its boot id, and uses numbers
        again. So a duplicate must have the same content too.
        """
        self._link_tokens: dict[NodeName, object] = {}
        """A token for each peer's current link, by which a deferred ack notices a reconnect."""
        self._last_number = 0
        self._in_flight_limit = trio.Semaphore(IN_FLIGHT_MAX)

    def handle[T](
        self,
        topic: Topic[T],
        handler: Handler[T],
        *,
        on_gone: OnPeer = lambda member: None,
        on_refused: Handler[T] = lambda member, content: None,
        defer_ack: Deferral = lambda send: send(),
    ) -> None:
        """Call `handler` with the messages of other members on `topic`.

        Args:
            on_gone: called with each member that is dead or has left, so that its messages can be
                forgotten.
            on_refused: called instead of `handler` while a lockdown forbids the topic; it can
                inform the sender.
            defer_ack: gets a function that sends the acknowledgement, and may call it later, such
                as after a write to disk.
        """
        self._handlers[topic.name] = topic, handler, on_refused, defer_ack
        self._on_gone.append(on_gone)

    def send_once[T](self, topic: Topic[T], content: T) -> None:
        """Send a message to every live member, and do not wait for acknowledgements."""
        self._last_number += 1
        message = Broadcast(self._last_number, topic.name, topic.pack(content))
        for member in self._members():
            self._send_to(member, topic, message)

    def _send_to[T](self, peer: NodeName, topic: Topic[T], message: Broadcast) -> None:
        if not self._is_refused(topic):
            self._send(peer, message)

    async def broadcast[T](
        self,
        topic: Topic[T],
        content: T,
        *,
        timeout_s: float = TIMEOUT_S,
        may_skip: MaySkip = lambda silent: False,
        extra_s: Callable[[Collection[NodeName]], float] = lambda silent: 0.0,
    ) -> Receipt:
        """Send a message to every live member, to be handled by its handler for the topic.

        Returns once every member has acknowledged it, has died or has left, or after `timeout_s`.

        Args:
            content: the message, which may have at most `PAYLOAD_BYTES_MAX` when it is packed.
            timeout_s: with 0, this returns at once, and messages lost with a broken link are not
                repeated.
            may_skip: called after each acknowledgement with the members that are still silent;
                returns whether to stop waiting for them.
            extra_s: called after the wait with the members that are still silent; returns how much
                longer to wait for them.

        Raises:
            UnsendableError: the message is too large, and nobody has got it.
        """
        payload = topic.pack_checked(content)
        async with self._in_flight_limit:
            self._last_number += 1
            message = Broadcast(self._last_number, topic.name, payload)
            in_flight = _InFlight(topic, message, self._members(), may_skip)
            for member in sorted(in_flight.waiting_for):
                self._send_to(member, topic, message)
            self._in_flight[message.number] = in_flight

            try:
                if in_flight.waiting_for:
                    with own_time.move_on_after(timeout_s):
                        await in_flight.done.wait()
                    if extra_wait_s := extra_s(in_flight.waiting_for):
                        with own_time.move_on_after(extra_wait_s):
                            await in_flight.done.wait()
            finally:
                del self._in_flight[message.number]
            return in_flight.receipt()

    def on_link_opened(self, peer: NodeName) -> None:
        """Repeat broadcasts on the new stream to `peer`, as the previous one may have lost them."""
        self._link_tokens.pop(peer, None)
        for in_flight in self._in_flight.values():
            if peer in in_flight.waiting_for:
                self._send_to(peer, in_flight.topic, in_flight.message)

    def on_member_gone(self, member: NodeName) -> None:
        """Stop waiting for `member`, which is dead or has left."""
        self._link_tokens.pop(member, None)
        call_each(_COMPONENT, self._on_gone, member)
        for in_flight in self._in_flight.values():
            in_flight.settle(member, in_flight.gone)

    def receive(self, peer: NodeName, boot_id: BootId, message: Broadcast | BroadcastAck) -> None:
        """Handle a broadcast or an acknowledgement from `peer`, whose process has `boot_id`."""
        if isinstance(message, BroadcastAck):
            in_flight = self._in_flight.get(message.number)
            if in_flight is not None:
                in_flight.settle(peer, in_flight.acknowledged)
            return
        if message.topic not in self._handlers:
            return  # As this node does not acknowledge, the sender's receipt lists it as missing.
        try:
            # Best-effort messages and those on a forbidden topic are not acknowledged.
            if message.number == BEST_EFFORT_NUMBER or self._is_refused(
                self._handlers[message.topic][0]
            ):
                self._handle(peer, message)
            else:
                self._handle_once(peer, boot_id, message)
        except Exception:  # The message stays unacknowledged; the link, which pins need, survives.
            report_bug(_COMPONENT, topic=message.topic)

    def _handle_once(self, peer: NodeName, boot_id: BootId, message: Broadcast) -> None:
        """Handle a broadcast unless it is a duplicate, and acknowledge it in either case."""
        message_id = (peer, boot_id, message.number, hash((message.topic, message.payload)))
        if message_id not in self._handled:
            if len(self._handled) >= HANDLED_MAX:
                self._handled.popitem(last=False)
            self._handle(peer, message)
            self._handled[message_id] = None

        link_token = self._link_tokens.setdefault(peer, object())

        def acknowledge() -> None:
            # After a reconnect, send no ack: the peer repeats the broadcast on the new link, or it
            # has restarted and uses the number for another one.
            if self._link_tokens.get(peer) is link_token:
                self._send(peer, BroadcastAck(message.number))

        *_, defer_ack = self._handlers[message.topic]
        defer_ack(acknowledge)

    def _handle(self, peer: NodeName, message: Broadcast) -> None:
        topic, handler, on_refused, _ = self._handlers[message.topic]
        try:
            callback = on_refused if self._is_refused(topic) else handler
            callback(peer, topic.unpack(message.payload))
        except MALFORMED as error:
            _log.warning(
                "ignored a malformed broadcast from a member",
                sender=peer,
                topic=message.topic,
                reason=str(error),
            )


BACKLOG_BYTES_MAX: Final = 32 * 1024 * 1024
"""The limit for messages queued for a member, in addition to the outbox of its link.

Beyond it the member misses messages. When it has caught up, the `opened` callbacks of `watch` are
called.
"""


@dataclass(slots=True)
class _Backlog:
    """The best-effort messages for one member that wait for space in its link's outbox."""

    encoded: deque[bytes] = field(default_factory=deque)
    size_bytes: int = 0
    has_overflowed: bool = False
    """Whether the member has missed a message; it gets no more until its link has space again."""


class BestEffortBroadcasts:
    """The broadcasts without acknowledgements of one node.

    Attributes:
        missed: how often a connected member has missed the messages of a call of `post`.
    """

    def __init__(self, links: Callable[[], Iterable[Link]], is_refused: IsRefused) -> None:
        """Store `links`, which returns the open links."""
        self._links = links
        self._is_refused = is_refused
        self._backlogs: dict[NodeName, _Backlog] = defaultdict(_Backlog)
        self._on_opened: list[OnPeer] = []
        self._on_closed: list[OnPeer] = []
        self._on_new_link: list[Callable[[Link], object]] = []
        self._on_space: list[Callable[[], object]] = []
        self._batched: dict[TopicName, Deferral] = {}
        """The topics that were passed to `batch`, each with the function that defers its flush."""
        self._is_flush_scheduled = False
        self.missed = 0

    def batch[T](self, topic: Topic[T], defer: Deferral) -> None:
        """Let the messages of `topic` share frames: write them only when `defer` calls back.

        They wait in the outboxes of the links, so no later message of any kind overtakes them.
        """
        self._batched[topic.name] = defer

    def watch(self, *, opened: OnPeer, closed: OnPeer = lambda peer: None) -> None:
        """Call `opened` with each member that became reachable but may have missed something.

        `closed` is called with each member that is no longer reachable. There may be several
        watchers.
        """
        self._on_opened.append(opened)
        self._on_closed.append(closed)

    def watch_links(
        self, *, opened: Callable[[Link], object], has_space: Callable[[], object]
    ) -> None:
        """Call `opened` with each new link, after the callbacks of `watch`.

        `has_space` is called when an `offer` that a link has refused may succeed.
        """
        self._on_new_link.append(opened)
        self._on_space.append(has_space)

    def offer[T](self, topic: Topic[T], item: T, to: Collection[NodeName]) -> Sequence[NodeName]:
        """Send a message to those of `to` whose link has space now, and return the others."""
        if not to or self._is_refused(topic):
            return tuple(to)
        encoded = encode_or_report(Broadcast(BEST_EFFORT_NUMBER, topic.name, topic.pack(item)))
        if encoded is None:
            return ()  # Another offer would fail too.
        defer = self._batched.get(topic.name)
        sent_to = []
        for link in self._links():
            # The message must not overtake those in the backlog.
            if link.name in to and link.has_outbox_space and not self._backlogs[link.name].encoded:
                self._enqueue(link, encoded, defer)
                sent_to.append(link.name)
        return () if len(sent_to) == len(to) else [peer for peer in to if peer not in sent_to]

    def _enqueue(self, link: Link, encoded: bytes, defer: Deferral | None) -> None:
        """Put a message into the link's outbox, and flush that now or when `defer` calls back."""
        link.enqueue(encoded)
        if defer is not None and not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            defer(self._flush_batch)
        # Flush a full outbox now: senders that wait for space are woken only by socket events.
        if defer is None or not link.has_outbox_space:
            link.flush()

    def post[T](self, topic: Topic[T], *items: T, to: NodeName | None = None) -> None:
        """Send messages to every member that has a stream, or only to `to`.

        Messages that belong together must be sent in one call: a member that falls behind between
        two calls would miss the second.
        """
        if self._is_refused(topic):
            return
        encoded = []
        for item in items:
            message = Broadcast(BEST_EFFORT_NUMBER, topic.name, topic.pack(item))
            if encoded_item := encode_or_report(message):
                encoded.append(encoded_item)
        defer = self._batched.get(topic.name)
        for link in self._links():
            if to is not None and to != link.name:
                continue
            backlog = self._backlogs[link.name]
            if not backlog.has_overflowed:
                has_space = link.has_outbox_space and not backlog.encoded
                # A single message on a batched topic goes straight to the outbox, which is flushed
                # later.
                if defer and has_space and len(encoded) == 1:
                    self._enqueue(link, encoded[0], defer)
                    continue
                backlog.encoded += encoded
                backlog.size_bytes += sum(map(len, encoded))
                _drain_backlog(link, backlog)
            # The member reads too slowly: drop its backlog, and skip it until `resume`.
            if backlog.has_overflowed or backlog.size_bytes > BACKLOG_BYTES_MAX:
                self.missed += 1
                backlog.encoded.clear()
                backlog.size_bytes = 0
                backlog.has_overflowed = True

    def _flush_batch(self) -> None:
        self._is_flush_scheduled = False
        for link in self._links():
            link.flush()

    def on_link_opened(self, peer: NodeName) -> None:
        """Notify the watchers that `peer` has a new stream, and may have missed messages."""
        self._backlogs.pop(peer, None)
        self._notify_opened(peer)
        for link in self._links():
            if link.name == peer:
                call_each(_COMPONENT, self._on_new_link, link)

    def on_link_closed(self, peer: NodeName) -> None:
        """Drop messages queued for `peer`, as its stream has closed, and notify the watchers."""
        self._backlogs.pop(peer, None)
        call_each(_COMPONENT, self._on_closed, peer)

    def resume(self) -> None:
        """Send queued messages, as some link has space again; report peers that have caught up."""
        for link in self._links():
            backlog = self._backlogs.get(link.name)
            if backlog is not None and backlog.encoded:
                _drain_backlog(link, backlog)
            elif backlog is not None and backlog.has_overflowed and link.has_outbox_space:
                backlog.has_overflowed = False
                self._notify_opened(link.name)
        call_each(_COMPONENT, self._on_space)

    def _notify_opened(self, peer: NodeName) -> None:
        call_each(_COMPONENT, self._on_opened, peer)


def _drain_backlog(link: Link, backlog: _Backlog) -> None:
    """Move messages from the backlog to the link's outbox, while that has space."""
    # A flush may free space in the outbox, hence the outer loop.
    while backlog.encoded and link.has_outbox_space:
        while backlog.encoded and link.has_outbox_space:
            encoded = backlog.encoded.popleft()
            backlog.size_bytes -= len(encoded)
            link.enqueue(encoded)
        link.flush()
