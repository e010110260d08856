"""Asks peers for the pins that they have made without a claim, and have not logged yet.

A peer sends its answer behind those pins, so an ask names no keys, and any number of claims share
one. A quick ask is for waiting clients: it is answered at once, and ends even if peers are silent.
A thorough ask is answered only when the peer's open claims have ended and its pins are in its log.

Spec: protocol/spec/direct.md, "Asking".
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import field
from typing import Final

from meshlb.cluster.pins.interfaces import QuietStreams
from meshlb.core.pins.primary import AGREEMENT_TIMEOUT_S
from meshlb.core.pins.slots import RETRY_S, SILENT_TIMEOUT_S, LocalNode
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.wire.limits import VALUES_PER_FIELD_MAX
from meshlb.wire.messages import PinsAsk

WAITING_MAX: Final = 16_384
"""The most claims that wait for quick asks. Further ones go ahead without asking."""

PAUSE_PER_PEER_S: Final = 0.0005
PAUSE_S_MAX: Final = 0.02
"""The pause between two quick asks grows with the number of peers, up to this limit. So a flood of
unknown ids causes at most 2,000 messages a second, or 50 to each peer of a large cluster.
"""

OnAnswered = Callable[[], None]
SendToPeer = Callable[[NodeName, PinsAsk], None]


@dataclass(slots=True)
class _Ask:
    """One ask, and the claims that wait for it."""

    unanswered: set[NodeName] = field(default_factory=set)
    waiting: list[OnAnswered] = field(default_factory=list)
    began_at: float = 0.0
    silent: set[NodeName] = field(default_factory=set)
    """The peers that are no longer awaited, although they have not answered."""
    is_for_mirrors: bool = False
    """Whether this asks the other peers for their copies of a silent peer's pins."""


class QuickAsks:
    """The quick asks of this node.

    Attributes:
        due_at: when `advance` has to be called; infinity if nothing waits.
    """

    def __init__(self, node: LocalNode, streams: QuietStreams, send: SendToPeer) -> None:
        self._node = node
        self._streams = streams
        self._send = send
        self._next = _Ask()
        self._next_at = -math.inf
        self._open: dict[int, _Ask] = {}
        self._waiting_count = 0
        self.due_at = math.inf

    def wait(self, peers: Iterable[NodeName], on_answered: OnAnswered) -> bool:
        """Call `on_answered` after an ask of `peers` that begins later; False if too many wait."""
        if self._waiting_count >= WAITING_MAX:
            return False
        self._waiting_count += 1
        self._next.unanswered.update(peers)
        self._next.waiting.append(on_answered)
        self.due_at = min(self.due_at, self._next_at)
        return True

    def on_answer(self, peer: NodeName, request: int, now: float) -> None:
        """Note the answer of `peer`, whose pins have arrived ahead of it."""
        if (ask := self._open.get(request)) is not None:
            ask.unanswered.discard(peer)
            if not ask.unanswered:
                self._end(request, now)
                self._schedule(now)

    def on_stream_ended(self, peer: NodeName, now: float) -> None:
        """Stop waiting for `peer`, whose answers may be lost."""
        for request, ask in list(self._open.items()):
            if peer in ask.unanswered:
                ask.silent.add(peer)
                self.on_answer(peer, request, now)

    def advance(self, now: float, *, may_give_up: bool) -> None:
        """Begin the next ask if it is due; with `may_give_up`, stop waiting for silent peers."""
        if self._next.waiting and now >= self._next_at:
            ask = self._next
            self._next = _Ask()
            self._next_at = now + min(PAUSE_PER_PEER_S * len(ask.unanswered), PAUSE_S_MAX)
            self._begin(ask, now)
        for request, ask in list(self._open.items()):
            if not may_give_up or now < ask.began_at + SILENT_TIMEOUT_S:
                break
            given_up = {peer for peer in ask.unanswered if not self._is_awaited(peer, ask, now)}
            ask.unanswered -= given_up
            ask.silent |= given_up
            if not ask.unanswered:
                self._end(request, now)
        self._schedule(now)

    def _is_awaited(self, peer: NodeName, ask: _Ask, now: float) -> bool:
        """Return whether to go on waiting for a peer that is late.

        If its machine answers, its process hangs, and its mirrors have its pins. Otherwise packets
        may be lost on the way to them as well, and only the peer itself can tell.
        """
        return (
            not ask.is_for_mirrors
            and now < ask.began_at + AGREEMENT_TIMEOUT_S
            and peer not in self._node.suspects
            and not self._streams.does_machine_answer(peer)
        )

    def _begin(self, ask: _Ask, now: float, about: tuple[NodeName, ...] = ()) -> None:
        node = self._node
        ask.began_at = now
        ask.silent = {
            peer for peer in ask.unanswered if peer in node.suspects or not node.is_connected(peer)
        }
        ask.unanswered -= ask.silent
        message = PinsAsk(node.next_request(), False, about)
        self._open[message.request] = ask
        for peer in sorted(ask.unanswered):
            self._send(peer, message)
        if not ask.unanswered:
            self._end(message.request, now)

    def _end(self, request: int, now: float) -> None:
        """Let the waiting claims go on, unless the mirrors of a silent peer have to be asked."""
        ask = self._open.pop(request)
        if ask.silent and not ask.is_for_mirrors:
            others = self._node.connected_peers.keys() - ask.silent
            for_mirrors = _Ask(others, ask.waiting, is_for_mirrors=True)
            self._begin(for_mirrors, now, tuple(sorted(ask.silent)[:VALUES_PER_FIELD_MAX]))
            return
        self._waiting_count -= len(ask.waiting)
        for on_answered in ask.waiting:
            on_answered()

    def _schedule(self, now: float) -> None:
        self.due_at = self._next_at if self._next.waiting else math.inf
        if self._open:
            silent_at = next(iter(self._open.values())).began_at + SILENT_TIMEOUT_S
            self.due_at = min(self.due_at, silent_at if silent_at > now else now + RETRY_S)


THOROUGH_ASKS_MAX: Final = 256
"""The most thorough asks that are open. A further one ends the oldest."""


class ThoroughAsks:
    """The thorough asks of this node. Each goes to all peers, and to this node itself."""

    def __init__(self, node: LocalNode, send: SendToPeer) -> None:
        self._node = node
        self._send = send
        self._open: dict[int, tuple[set[NodeName], Callable[[bool], None]]] = {}

    def begin(self, peers: Iterable[NodeName], on_ended: Callable[[bool], None]) -> None:
        """Ask `peers` and this node; `on_ended` is told whether all of them have answered."""
        if len(self._open) >= THOROUGH_ASKS_MAX:
            self._open.pop(next(iter(self._open)))[1](False)
        message = PinsAsk(self._node.next_request(), True, ())
        asked = {*peers, self._node.name}
        self._open[message.request] = asked, on_ended
        for member in sorted(asked):
            self._send(member, message)

    def on_answer(self, member: NodeName, request: int) -> None:
        """Note the answer of `member`."""
        if request in self._open:
            unanswered, on_ended = self._open[request]
            unanswered.discard(member)
            if not unanswered:
                del self._open[request]
                on_ended(True)

    def abandon(self) -> None:
        """End all asks, because the members or their streams have changed."""
        abandoned = self._open
        self._open = {}
        for _, on_ended in abandoned.values():
            on_ended(False)
