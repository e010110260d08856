"""Group communication: a message from one member goes to every other one, by its topic.

* `Broadcasts` owns broadcasts with acknowledgements. A broadcast is complete once each member that
  was live when it started has acknowledged it or is gone. It is repeated on each new stream, and
  each member handles it once. A member that joins later does not get it: the handler of a topic has
  to keep anything that must outlive a broadcast.
* `BestEffortBroadcasts` owns broadcasts without acknowledgements. Each goes once to every member
  with a stream, in order, and only when the stream has room, so that a flood of them delays no
  claim. A member that reads too slowly misses the payloads that are queued for it. Once it has
  caught up, the callbacks of `watch` treat it like a member with a new stream, so that the sender
  can first bring it up to date.

After `meshlb keys rotate --stolen`, a thief may be a member until the secrets are replaced. In that
*lockdown*, both classes drop the messages of topics that do not set `in_lockdown`.

Topics and their encoding are defined by `meshlb.wire.topics`.

Spec: protocol/spec/broadcast.md.
"""

from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import field
from typing import Any, Final, TypeVar

import structlog
import trio

from meshlb.cluster.transport.link import Link
from meshlb.errors import WireError
from meshlb.logs.bugs import report_bug
from meshlb.model import BootId, NodeName
from meshlb.net import own_time
from meshlb.net.containment import call_each
from meshlb.records import dataclass
from meshlb.wire.codec import encode_message
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.messages import POSTED, Broadcast, BroadcastAck, Message, TopicName
from meshlb.wire.topics import Topic

_log = structlog.get_logger("meshlb.cluster")

UNDER_WAY_MAX: Final = 64
"""The number of broadcasts that this node may have under way; further ones wait."""

TIMEOUT_S: Final = 2.0
"""The default time limit for acknowledgements."""

HANDLED_MAX: Final = 4_096
"""The number of broadcasts remembered as handled, so that a repeated one is only acknowledged
again. One that is repeated after more than these is handled twice."""

T = TypeVar("T")

Handler = Callable[[NodeName, T], None]
"""Handles a message, given its sender and content; the acknowledgement is sent when it returns.

If no correct member sends such a message, the handler raises one of `MALFORMED`, and must not have
changed anything."""

OnPeer = Callable[[NodeName], object]
Deferral = Callable[[Callable[[], None]], None]
"""A function that calls its argument now or later."""

MaySkip = Callable[[Collection[NodeName]], bool]

IsRefused = Callable[[Topic[Any]], bool]

_PART: Final = "messages between members"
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


def merged(receipts: Iterable[Receipt]) -> Receipt:
    """Merge the outcomes of several broadcasts; members must have acknowledged all of them."""
    receipts = list(receipts)
    waiting_for = {name for each in receipts for name in each.waiting_for}
    gone = {name for each in receipts for name in each.gone} - waiting_for
    acknowledged = {name for each in receipts for name in each.acknowledged} - waiting_for - gone
    return Receipt(*(tuple(sorted(names)) for names in (acknowledged, waiting_for, gone)))


class _UnderWay:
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

    def move(self, member: NodeName, into: set[NodeName]) -> None:
        if member in self.waiting_for:
            self.waiting_for.discard(member)
            into.add(member)
        if not self.waiting_for or self._may_skip(self.waiting_for):
            self.done.set()

    def receipt(self) -> Receipt:
        names = (self.acknowledged, self.waiting_for, self.gone)
        return Receipt(*(tuple(sorted(members)) for members in names))


class Broadcasts:
    """The broadcasts with acknowledgements of one node."""

    def __init__(
        self,
        send: Callable[[NodeName, Message], None],
        members: Callable[[], Iterable[NodeName]],
        is_refused: IsRefused = lambda topic: False,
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
        self._on_gone: list[OnPeer] = []
        self._under_way: dict[int, _UnderWay] = {}
        self._handled: OrderedDict[tuple[NodeName, BootId, int], None] = OrderedDict()
        self._streams: dict[NodeName, object] = {}
        """A token for each peer's present stream, by which a deferred ack notices a new stream."""
        self._numbers = 0
        self._slots = trio.Semaphore(UNDER_WAY_MAX)

    def handle(
        self,
        topic: Topic[T],
        handler: Handler[T],
        *,
        gone: OnPeer = lambda member: None,
        refuse: Handler[T] = lambda member, content: None,
        defer_ack: Deferral = lambda send: send(),
    ) -> None:
        """Call `handler` with messages of other members on `topic`.

        `gone` is called with each member that is dead or has left, so that its messages can be
        forgotten. `defer_ack` gets a function that sends an acknowledgement, and may call it later.
        `refuse` replaces `handler` while a lockdown forbids the topic, and can tell the sender so.
        """
        self._handlers[topic.name] = topic, handler, refuse, defer_ack
        self._on_gone.append(gone)

    def send_once(self, topic: Topic[T], content: T) -> None:
        """Send a message to every live member, and do not wait for acknowledgements."""
        self._numbers += 1
        message = Broadcast(self._numbers, topic.name, topic.pack(content))
        for member in self._members():
            self._send_to(member, topic, message)

    def _send_to(self, peer: NodeName, topic: Topic[T], message: Broadcast) -> None:
        if not self._is_refused(topic):
            self._send(peer, message)

    async def broadcast(
        self,
        topic: Topic[T],
        content: T,
        *,
        timeout_s: float = TIMEOUT_S,
        may_skip: MaySkip = lambda silent: False,
        extra_s: Callable[[Collection[NodeName]], float] = lambda silent: 0.0,
    ) -> Receipt:
        """Send a message to every live member, to be handled by its handler for the topic.

        The packed message `content` may have at most `PAYLOAD_BYTES_MAX`. Returns once every member
        has acknowledged it, has died or has left, or after `timeout_s`. With a timeout of 0, it
        returns at once, and messages lost with a broken stream are not repeated. After each
        acknowledgement, `may_skip` says whether the members that are still silent can be left out.
        After `timeout_s`, `extra_s` says how much longer to wait for them.
        """
        payload = topic.pack(content)
        if len(payload) > PAYLOAD_BYTES_MAX:
            raise ValueError(
                f"a payload may have at most {PAYLOAD_BYTES_MAX} bytes, found {len(payload)}"
            )
        async with self._slots:
            self._numbers += 1
            message = Broadcast(self._numbers, topic.name, payload)
            under_way = _UnderWay(topic, message, self._members(), may_skip)
            for member in sorted(under_way.waiting_for):
                self._send_to(member, topic, message)
            self._under_way[message.number] = under_way
            try:
                if under_way.waiting_for:
                    with own_time.move_on_after(timeout_s):
                        await under_way.done.wait()
                    if more_s := extra_s(under_way.waiting_for):
                        with own_time.move_on_after(more_s):
                            await under_way.done.wait()
            finally:
                del self._under_way[message.number]
            return under_way.receipt()

    def linked(self, peer: NodeName) -> None:
        """Repeat broadcasts on the new stream to `peer`, as the previous one may have lost them."""
        self._streams.pop(peer, None)
        for under_way in self._under_way.values():
            if peer in under_way.waiting_for:
                self._send_to(peer, under_way.topic, under_way.message)

    def gone(self, member: NodeName) -> None:
        """Stop waiting for `member`, which is dead or has left."""
        self._streams.pop(member, None)
        call_each(_PART, self._on_gone, member)
        for under_way in self._under_way.values():
            under_way.move(member, under_way.gone)

    def receive(self, peer: NodeName, boot_id: BootId, message: Broadcast | BroadcastAck) -> None:
        """Handle a message of `peer`, which was started as `boot_id`."""
        if isinstance(message, BroadcastAck):
            under_way = self._under_way.get(message.number)
            if under_way is not None:
                under_way.move(peer, under_way.acknowledged)
            return
        if message.topic not in self._handlers:
            return  # As this node does not acknowledge, the sender's receipt lists it as missing.
        try:
            if message.number == POSTED or self._is_refused(self._handlers[message.topic][0]):
                self._handle(peer, message)
            else:
                self._handle_once(peer, boot_id, message)
        except Exception:  # The message stays unacknowledged, and pins keep their link.
            report_bug(_PART, topic=message.topic)

    def _handle_once(self, peer: NodeName, boot_id: BootId, message: Broadcast) -> None:
        heard = (peer, boot_id, message.number)
        if heard not in self._handled:
            if len(self._handled) >= HANDLED_MAX:
                self._handled.popitem(last=False)
            self._handle(peer, message)
            self._handled[heard] = None
        stream = self._streams.setdefault(peer, object())

        def acknowledge() -> None:
            # Skip it on a new stream: the peer repeats the broadcast, or has restarted its numbers.
            if self._streams.get(peer) is stream:
                self._send(peer, BroadcastAck(message.number))

        *_, defer_ack = self._handlers[message.topic]
        defer_ack(acknowledge)

    def _handle(self, peer: NodeName, message: Broadcast) -> None:
        topic, handler, refuse, _ = self._handlers[message.topic]
        try:
            (refuse if self._is_refused(topic) else handler)(peer, topic.unpack(message.payload))
        except MALFORMED as error:
            _log.warning(
                "ignored a malformed broadcast from a member",
                sender=peer,
                topic=message.topic,
                reason=str(error),
            )


WAITING_BYTES_MAX: Final = 32 * 1024 * 1024
"""The limit for messages queued for a member, in addition to the outbox of its link. Beyond it the
member misses messages; when it has caught up, the `opened` callbacks of `watch` are called."""


@dataclass(slots=True)
class _Waiting:
    encoded: deque[bytes] = field(default_factory=deque)
    size_bytes: int = 0
    is_late: bool = False
    """True if the member has missed a message; it gets no more until its stream has room."""


class BestEffortBroadcasts:
    """The broadcasts without acknowledgements of one node.

    Attributes:
        missed: how often a member with a stream has missed a call of `post`.
    """

    def __init__(
        self, links: Callable[[], Iterable[Link]], is_refused: IsRefused = lambda topic: False
    ) -> None:
        """Store `links`, which returns the open links."""
        self._links = links
        self._is_refused = is_refused
        self._waiting: dict[NodeName, _Waiting] = defaultdict(_Waiting)
        self._on_opened: list[OnPeer] = []
        self._on_closed: list[OnPeer] = []
        self._batched: dict[TopicName, Deferral] = {}
        self._is_to_flush = False
        self.missed = 0

    def batch(self, topic: Topic[T], defer: Deferral) -> None:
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

    def post(self, topic: Topic[T], *items: T, to: NodeName | None = None) -> None:
        """Send messages to every member that has a stream, or only to `to`.

        Messages that belong together must be sent in one call: a member that falls behind between
        two calls would miss the second.
        """
        if self._is_refused(topic):
            return
        encoded = [
            encode_message(Broadcast(POSTED, topic.name, topic.pack(each))) for each in items
        ]
        defer = self._batched.get(topic.name)
        for link in self._links():
            if to is not None and to != link.name:
                continue
            waiting = self._waiting[link.name]
            if not waiting.is_late:
                has_room = link.is_low and not waiting.encoded
                if defer and has_room and len(encoded) == 1:
                    link.enqueue(encoded[0])
                    if not self._is_to_flush:
                        self._is_to_flush = True
                        defer(self._flush_batch)
                    # Senders that wait for room are woken only by socket events.
                    if not link.is_low:
                        link.flush()
                    continue
                waiting.encoded += encoded
                waiting.size_bytes += sum(map(len, encoded))
                _flush(link, waiting)
            if waiting.is_late or waiting.size_bytes > WAITING_BYTES_MAX:
                self.missed += 1
                waiting.encoded.clear()
                waiting.size_bytes = 0
                waiting.is_late = True

    def _flush_batch(self) -> None:
        self._is_to_flush = False
        for link in self._links():
            link.flush()

    def opened(self, peer: NodeName) -> None:
        """Notify the watchers that `peer` has a new stream, and may have missed messages."""
        self._waiting.pop(peer, None)
        self._greet(peer)

    def closed(self, peer: NodeName) -> None:
        """Drop messages queued for `peer`, as its stream has closed, and notify the watchers."""
        self._waiting.pop(peer, None)
        call_each(_PART, self._on_closed, peer)

    def resume(self) -> None:
        """Send queued messages, as some stream has room again."""
        for link in self._links():
            waiting = self._waiting.get(link.name)
            if waiting is not None and waiting.encoded:
                _flush(link, waiting)
            elif waiting is not None and waiting.is_late and link.is_low:
                waiting.is_late = False
                self._greet(link.name)

    def _greet(self, peer: NodeName) -> None:
        call_each(_PART, self._on_opened, peer)


def _flush(link: Link, waiting: _Waiting) -> None:
    while waiting.encoded and link.is_low:
        while waiting.encoded and link.is_low:
            encoded = waiting.encoded.popleft()
            waiting.size_bytes -= len(encoded)
            link.enqueue(encoded)
        link.flush()
