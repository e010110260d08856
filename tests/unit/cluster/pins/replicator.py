"""The replication of one node, with a dict as its table and lists as its streams."""

from typing import Any

from meshlb.cluster.pins.interfaces import LocalTable
from meshlb.cluster.pins.majority_streak import StreakReport
from meshlb.cluster.pins.replication import Replication
from meshlb.core.pins.log import ReplicationLog
from meshlb.core.pins.pin import Pin, StampClock
from meshlb.counters import MeshCounters
from meshlb.model import BootId, NodeName, SessionKey
from meshlb.wire.messages import Message
from tests.fakes.pins import a_pin

A, B = NodeName("a"), NodeName("b")
OURS, THEIRS = BootId(1), BootId(2)


def pin(backend: str = "s1", *, stamp_ms: int = 1) -> Pin:
    return a_pin(backend, stamp_ms=stamp_ms, claimer=A, expires_at=1_000.0)


class Replicator:
    """Replication with a table in a dict and streams in lists."""

    has_replaced = False

    def __init__(self, store: Any = None) -> None:
        self.table: dict[SessionKey, Pin] = {}
        self.sent: list[tuple[NodeName, Message]] = []
        self.full: set[NodeName] = set()
        self.counters = MeshCounters()
        table = LocalTable(NodeName("me"), self if store is None else store, self, self.counters)
        self.stale: list[SessionKey] = []
        self.replication = Replication(
            table,
            ReplicationLog(OURS),
            StampClock(),
            on_stale=lambda key, pin: self.stale.append(key),
            merge_old_record=self._merge,
            is_backend_down=lambda pin: pin.backend == "down",
        )

    def _merge(self, key: SessionKey, pin: Pin) -> bool:
        return False

    def come_back(self, *, left_at: float, now: float = 0.0, has_peer_run_on: bool = True) -> None:
        """Start at `now` after an absence, during which A has been in the majority, or off."""
        absence = self.replication.absence
        absence.begin(left_at, now)
        began_ms_ago = round((now - left_at + 1.0) * 1_000) if has_peer_run_on else 0
        absence.streaks.receive(A, StreakReport(began_ms_ago, 0, False), now)

    def get(self, key: SessionKey) -> Pin | None:
        return self.table.get(key)

    def scan(self, after: SessionKey | None, limit: int) -> list[tuple[SessionKey, Pin]]:
        keys = sorted(k for k in self.table if after is None or k > after)
        return [(k, self.table[k]) for k in keys[:limit]]

    def send(self, peer: NodeName, message: Message) -> None:
        self.sent.append((peer, message))

    def accepts_more(self, peer: NodeName) -> bool:
        return peer not in self.full

    def said(self, peer: NodeName) -> list[Message]:
        """What went to `peer` since the last time."""
        said = [message for to, message in self.sent if to == peer]
        self.sent = [(to, message) for to, message in self.sent if to != peer]
        return said

    def flush(self, *peers: NodeName) -> list[NodeName]:
        placed = self.replication.peers_to_catch_up
        self.replication.flush(peers, table_now=0.0)
        return placed
