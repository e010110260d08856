"""What a node keeps of the observations of a member; messages are carried by hand."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import trio
from trio.testing import MockClock

from meshlb.cluster.backends.observations import SharedObservations
from meshlb.cluster.reports import BACKENDS_MAX
from meshlb.cluster.transport.broadcasts import BestEffortBroadcasts, Broadcasts
from meshlb.core.upstream.slow_start import Observation
from meshlb.model import BackendId, BackendName, BootId, NodeName, PoolName
from meshlb.wire.codec import decode, encode
from meshlb.wire.messages import BEST_EFFORT_NUMBER, Broadcast
from meshlb.wire.topics import Topic

SENDER = NodeName("sender")
S1, S2 = ((PoolName("app"), BackendName(name)) for name in ("s1", "s2"))


class Pair:
    """A node that observes `here`, and a `receiver` at the other end of its stream."""

    def __init__(self) -> None:
        self.here: dict[BackendId, Observation] = {}
        self.is_linked = True
        self.streams = BestEffortBroadcasts(tuple, is_refused=lambda topic: False)
        self._broadcasts = Broadcasts(
            lambda peer, message: None, tuple, is_refused=lambda topic: False
        )
        self.receiver = SharedObservations(
            SimpleNamespace(broadcasts=self._broadcasts, best_effort=self.streams),
            here=dict,
            on_change=lambda backends: None,
        )
        self.sender = SharedObservations(
            SimpleNamespace(
                broadcasts=Broadcasts(
                    lambda peer, message: None, tuple, is_refused=lambda topic: False
                ),
                best_effort=self,
            ),
            here=lambda: dict(self.here),
            on_change=lambda backends: None,
        )

    def watch(self, *, opened: Callable[[NodeName], object], closed: object) -> None:
        self.catch_up = lambda: opened(NodeName("receiver"))

    def post(self, topic: Topic[Any], *said: object, to: NodeName | None = None) -> None:
        for each in said if self.is_linked else ():
            [message] = decode(
                encode([Broadcast(BEST_EFFORT_NUMBER, topic.name, topic.pack(each))])
            )
            self._broadcasts.receive(SENDER, BootId(1), message)


async def test_a_member_is_believed_until_it_says_otherwise_or_is_gone(mock_clock: MockClock):
    pair, seen = Pair(), Observation(trio.current_time() - 5, trio.current_time() - 2)
    pair.here = {S1: seen, S2: seen}
    pair.sender.send_changes()
    del pair.here[S2]
    pair.sender.send_changes()
    assert (pair.receiver.elsewhere(S1), pair.receiver.elsewhere(S2)) == ([seen], [])
    pair.streams.on_link_closed(SENDER)
    assert pair.receiver.elsewhere(S1) == []


async def test_a_node_that_has_missed_changes_gets_all_observations_up_to_a_limit():
    pair = Pair()
    pair.here = {S1: Observation(None, 0)}
    pair.sender.send_changes()
    many = [(PoolName("p" * 63), BackendName(f"{n:063}")) for n in range(BACKENDS_MAX + 1)]
    pair.here, pair.is_linked = dict.fromkeys(many, Observation(0, 0)), False
    pair.sender.send_changes()
    pair.is_linked = True
    pair.catch_up()
    assert pair.receiver.elsewhere(S1) == []
    assert sum(len(pair.receiver.elsewhere(backend)) for backend in many) == BACKENDS_MAX
