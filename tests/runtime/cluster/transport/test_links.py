"""Links over real sockets: at most one to each member, whoever dials, and again after a break."""

import socket

import pytest
import trio

from meshlb.cluster.pins import initial_sync as joining
from meshlb.cluster.transport import links as links_module
from meshlb.cluster.transport.link import Link
from meshlb.model import Address
from tests.runtime.cluster.kit import Node, cluster, key_of, proposal, until


def links(node: Node) -> tuple[Link, ...]:
    return node.part.links.all()


def is_one_pair(one: Node, other: Node) -> bool:
    """True where both have exactly one link, the two ends of one connection."""
    mine, theirs = links(one), links(other)
    return len(mine) == len(theirs) == 1 and (mine[0].dialled_address is None) != (
        theirs[0].dialled_address is None
    )


async def test_members_that_dial_each_other_at_once_keep_one_link() -> None:
    async with cluster("a", "b") as (nodes, _):
        for _ in range(10):
            for node, other in (nodes, nodes[::-1]):
                for link in links(node):
                    link.close("broken")
                node.part.links.dial(other.address)
            await until(lambda: is_one_pair(*nodes))
        await trio.sleep(0.1)
        await until(lambda: is_one_pair(*nodes))
        await until(lambda: all(node.sees_alive("a", "b") for node in nodes))


async def test_a_dial_to_a_linked_member_changes_nothing() -> None:
    async with cluster("a", "b") as (nodes, _):
        (before,) = links(nodes[0])
        refused = nodes[0].mesh.counters.refused_by_peers
        for count in range(1, 4):
            nodes[0].part.links.dial(nodes[1].address)
            await until(lambda n=count: refused["already-linked"] >= n)
        assert links(nodes[0]) == (before,)
        assert before.is_open


async def test_pins_made_while_a_link_was_down_arrive_once_it_is_back(nodes: list[Node]) -> None:
    for round_number in range(5):
        for link in links(nodes[0]):
            link.close("broken")
        for number in range(20):
            nodes[0].mesh.table.create_unclaimed(
                proposal(key_of(100 * round_number + number), "s1")
            )
    await until(lambda: all(len(node.store) == 100 for node in nodes))
    pin = await nodes[1].mesh.table.claim(proposal(key_of(9_999), "s2"))
    assert pin.backend == "s2"
    await until(lambda: all(node.sees_alive("a", "b", "c") for node in nodes))


async def test_an_address_that_takes_connections_and_says_nothing_is_not_given_up_as_empty(
    monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery
) -> None:
    """A starved node gave all others up, started alone, and served under a name that was taken."""
    monkeypatch.setattr(links_module, "HANDSHAKE_TIMEOUT_S", 0.05)
    for name in ("DISCOVERY_S_MAX", "CONNECT_WAIT_S_MAX"):
        monkeypatch.setattr(joining, name, 600.0)
    with socket.socket() as slow:
        slow.bind(("127.0.0.1", 0))
        slow.listen()
        node = Node("a", join=[Address(*slow.getsockname())])
        await nursery.start(node.run)
        await until(lambda: node.mesh.counters.handshakes_failed["timeout"] >= 2)
        assert node.mesh.readiness() == (False, "looking for members")
    await until(lambda: node.mesh.readiness() == (True, ""))
    await node.stop()


async def test_a_peer_whose_frames_are_malformed_is_dialled_with_pauses() -> None:
    async with cluster("a", "b") as (nodes, _):
        spoiled: set[Link] = set()
        with trio.move_on_after(1.5):
            while True:
                for link in set(links(nodes[0])) - spoiled:
                    spoiled.add(link)
                    link.enqueue(b"\xc1")
                    link.flush()
                await trio.sleep(0.001)
        assert len(spoiled) < 30
        await until(lambda: is_one_pair(*nodes))
