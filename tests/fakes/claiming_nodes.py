"""Three nodes that agree on new keys in one process, without sockets, and count their work.

Each node is a real claim machine with a real store; frames are encoded, sealed, opened and decoded
as on a stream, and handed over in memory.
"""

import os
import time
from collections import defaultdict, deque
from collections.abc import Collection, Iterable
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory

from meshlb.cluster.pins.interfaces import LocalTable
from meshlb.core.membership.events import ViewChanged
from meshlb.core.pins.pin import Pin, Proposal
from meshlb.counters import MeshCounters
from meshlb.model import (
    SESSION_KEY_BYTES,
    BackendName,
    BootId,
    KeySource,
    NodeName,
    PoolName,
    SessionKey,
)
from meshlb.store.pins.lmdb_pins import LmdbPins
from meshlb.wire.codec import decode, encode_message, join
from meshlb.wire.limits import MESSAGES_PER_FRAME_MAX
from meshlb.wire.messages import Message
from meshlb.wire.seal import FrameOpener, FrameSealer
from tests.fakes.loop import ManualPins

NAMES = [NodeName(f"lb-{number}") for number in (1, 2, 3)]
VIEW_ID = 1
TTL_S = 1_200.0
FRAME_KEY = bytes(32)


class Wires:
    """The streams of one node: `meshlb.cluster.pins.interfaces.Streams` in memory, and sealed."""

    def __init__(self, name: NodeName) -> None:
        self.arrived: deque[tuple[NodeName, bytes]] = deque()
        self.frames = 0
        self.messages = 0
        self._name = name
        self._to: dict[NodeName, Wires] = {}
        self._queued: defaultdict[NodeName, list[bytes]] = defaultdict(list)
        self._sealers = {peer: FrameSealer(FRAME_KEY) for peer in NAMES}
        self._openers = {peer: FrameOpener(FRAME_KEY) for peer in NAMES}

    def connect(self, peer: NodeName, wires: Wires) -> None:
        self._to[peer] = wires

    def send(self, peer: NodeName, message: Message) -> None:
        self._queued[peer].append(encode_message(message))

    def accepts_more(self, peer: NodeName) -> bool:
        return True

    def peers(self) -> Collection[NodeName]:
        return self._to

    def flush(self) -> None:
        for peer, queued in self._queued.items():
            while queued:
                batch = queued[:MESSAGES_PER_FRAME_MAX]
                del queued[:MESSAGES_PER_FRAME_MAX]
                frame = self._sealers[peer].seal(join(batch))
                self._to[peer].arrived.append((self._name, frame))
                self.frames += 1
                self.messages += len(batch)

    def read(self) -> Iterable[tuple[NodeName, tuple[Message, ...]]]:
        """All that has come so far, frame by frame."""
        for _ in range(len(self.arrived)):
            peer, frame = self.arrived.popleft()
            for plain in self._openers[peer].receive(frame):
                yield peer, decode(plain)


class Node:
    """One member, and the claims of its clients."""

    def __init__(self, number: int, store: LmdbPins) -> None:
        self.name = NAMES[number]
        self.wires = Wires(self.name)
        self.done = 0
        self.commits = 0
        self._waiting = 0
        store.environment.on_write.subscribe(self._committed)
        self.turns = ManualPins(
            LocalTable(self.name, store, self.wires, MeshCounters()), number + 1, time.time
        )

    def round(self, window: int) -> None:
        """Hear what has come, claim as much as is free, and act."""
        for peer, messages in self.wires.read():
            self.turns.on_frame(peer, messages)
        for _ in range(window - self._waiting):
            self._waiting += 1
            self.turns.claim_soon(proposal(), self._end)
        self.turns.run_once()

    def _committed(self, is_committed: bool) -> None:
        self.commits += is_committed

    def _end(self, pin: Pin) -> None:
        self._waiting -= 1
        self.done += 1


def proposal() -> Proposal:
    key = SessionKey(os.urandom(SESSION_KEY_BYTES))
    return Proposal(key, PoolName("app"), BackendName("s1"), KeySource.HEADER, TTL_S, None)


def connected(stack: ExitStack) -> list[Node]:
    """Three nodes that agree on a view, and have exchanged their marks."""
    folder = Path(stack.enter_context(TemporaryDirectory()))
    stores = [stack.enter_context(closing(LmdbPins(folder / name))) for name in NAMES]
    nodes = [Node(number, store) for number, store in enumerate(stores)]
    for node in nodes:
        node.turns.on_event(ViewChanged(tuple(NAMES), VIEW_ID, quorate=True))
        for peer in nodes:
            if peer is not node:
                node.wires.connect(peer.name, peer.wires)
                node.turns.on_stream_opened(peer.name, BootId(NAMES.index(peer.name) + 1))
    while any(node.turns.claims.missing_markers or node.wires.arrived for node in nodes):
        for node in nodes:
            node.round(window=0)
    return nodes


def counted(nodes: list[Node]) -> tuple[int, int, int, int]:
    """Claims, commits, frames and messages so far."""
    wires = [node.wires for node in nodes]
    return (
        sum(node.done for node in nodes),
        sum(node.commits for node in nodes),
        sum(wire.frames for wire in wires),
        sum(wire.messages for wire in wires),
    )
