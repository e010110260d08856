"""The replicated pins of one node, whose event loop the test runs by hand."""

from meshlb.cluster.pins.interfaces import LocalTable
from meshlb.core.membership.events import ViewChanged
from meshlb.counters import MeshCounters
from meshlb.model import BootId, NodeName
from meshlb.wire.messages import DeltaAck, Message, ViewMarker
from tests.fakes.claims import ME, B
from tests.fakes.loop import ManualPins
from tests.fakes.pins import NOW, DictStore


class SteppedNode:
    """A node's store and streams. It handles its input only when a test calls `turns.run_once`."""

    def __init__(self) -> None:
        self.pins = DictStore()
        self.sent: list[Message] = []
        self.turns = ManualPins(LocalTable(ME, self.pins, self, MeshCounters()), 1, lambda: NOW)
        self.turns.on_stream_opened(B, BootId(2))
        self.turns.on_frame(B, [DeltaAck(BootId(0), 0)])
        self.turns.on_event(ViewChanged((ME, B), view_id=7, quorate=True))
        self.turns.on_frame(B, [ViewMarker(7)])
        self.turns.run_once()
        self.pins.commits = 0

    def send(self, peer: NodeName, message: Message) -> None:
        self.sent.append(message)

    def accepts_more(self, peer: NodeName) -> bool:
        return True

    def peers(self) -> list[NodeName]:
        return [B]

    def flush(self) -> None:
        """Do nothing, because `send` does not buffer."""
