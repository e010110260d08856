"""A voter that copies records from other voters."""

import random

from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.ballots import COUNT_BITS
from meshlb.core.consensus.copying import Copying
from meshlb.core.consensus.state import LocalMember, Quorum
from meshlb.core.consensus.value import Ballot, Value
from meshlb.model import NodeName
from meshlb.wire.values import KeyRecord, RecordsPull, ValueKey
from tests.sim.values.disk import Disk

A, B, C = NodeName("a"), NodeName("b"), NodeName("c")
QUORUM = Quorum(1, (A, B, C), 2)


class CopyingVoter:
    """A voter with its records."""

    def __init__(self, keys: range, count: int = 1) -> None:
        disk = Disk()
        self.member = LocalMember(disk, random.Random(1), A)
        self.member.quorum = QUORUM
        self.acceptor = Acceptor(disk, self.member)
        self.copying = Copying(self.member, self.acceptor)
        self.learn(keys, count)

    def learn(self, keys: range, count: int) -> None:
        for number in keys:
            key, accepted = ValueKey(b"%05d" % number), Ballot(1 << COUNT_BITS | count, 7)
            self.acceptor.learn(KeyRecord(key, accepted, Value(b"%d" % count), ()))

    def asks(self) -> list[tuple[NodeName, RecordsPull]]:
        """What it has asked others since the last call."""
        effects, self.member.effects = self.member.effects, []
        return [(e.peer, e.message) for e in effects if isinstance(e.message, RecordsPull)]

    def contents(self) -> dict[bytes, Value | None]:
        scanned = self.acceptor._records.scan(None, 100_000)
        return {key: record.value for key, record in scanned}
