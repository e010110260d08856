"""Broadcasts over real sockets."""

from functools import partial

import pytest

from meshlb.cluster.backends import override_gossip
from meshlb.model import BackendName, BackendState, NodeName, PoolName
from meshlb.wire.messages import Payload
from meshlb.wire.topics import Topic
from tests.runtime.cluster.kit import Node, cluster, until

NEWS = Topic("news", Payload)
SHORT_S = 0.2


def listen(node: Node) -> list[tuple[NodeName, Payload]]:
    heard: list[tuple[NodeName, Payload]] = []
    node.mesh.broadcasts.handle(NEWS, lambda sender, payload: heard.append((sender, payload)))
    return heard


async def test_a_broadcast_returns_once_every_member_has_handled_it(nodes: list[Node]) -> None:
    a, b, c = nodes
    heard = listen(b), listen(c)
    receipt = await a.mesh.broadcasts.broadcast(NEWS, Payload(b"x" * 10_000), timeout_s=10.0)
    assert receipt.acknowledged == ("b", "c")
    assert not receipt.waiting_for
    assert heard == ([("a", b"x" * 10_000)],) * 2


async def test_a_broadcast_goes_on_where_a_stream_was_replaced_or_a_member_has_died(
    nodes: list[Node],
) -> None:
    a, b, c = nodes
    heard = listen(b)
    await c.stop()  # nobody has noticed yet
    dispatcher = a.part.dispatcher
    dispatcher.links.close(NodeName("b"), "broken")
    receipt = await a.mesh.broadcasts.broadcast(NEWS, Payload(b"x"), timeout_s=20.0)
    assert not receipt.waiting_for
    assert receipt.acknowledged == ("b",)
    assert receipt.gone == ("c",)
    assert heard == [("a", b"x")]


async def test_an_operators_word_names_those_who_have_not_taken_it_in(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(override_gossip, "DISK_WAIT_S", SHORT_S)
    async with cluster("a", "b") as (nodes, _):
        a, b = nodes
        broadcasts = a.part.dispatcher.broadcasts
        hasty = partial(broadcasts.broadcast, timeout_s=SHORT_S)
        monkeypatch.setattr(broadcasts, "broadcast", hasty)
        dispatcher = b.part.dispatcher
        dispatcher.broadcasts._handlers.clear()  # as in a version that knows no such topic
        order = PoolName("app"), [BackendName("s1")], BackendState.DRAINING
        receipt = await a.mesh.set_backend_states(*order)
        assert receipt.waiting_for == ("b",)
        await until(lambda: len(a.overrides) == 1)
