"""What a node does that the majority has left behind, with and without `mode = "strict"`."""

import dataclasses
import time

import pytest

from meshlb.errors import NoQuorumError
from meshlb.model import Address, BackendName
from meshlb.wire.messages import Rank
from tests.fakes.pins import a_pin
from tests.peers.harness.ports import free_port
from tests.runtime.cluster.kit import Node, cluster, key_of, proposal, until
from tests.tasks import running_tasks


async def leave_alone(nodes: list[Node]) -> Node:
    """The last node, once it has given the others up."""
    *others, last = nodes
    for node in others:
        await node.stop()
    await until(lambda: sum(member.is_live for member in last.mesh.members()) == 1)
    assert not last.mesh.is_quorate
    return last


async def test_a_minority_pins_for_the_time_being_and_moves_nothing(nodes: list[Node]) -> None:
    agreed = await nodes[0].mesh.table.claim(proposal(key_of(1), "s1"))
    await until(lambda: nodes[2].look_up(key_of(1)) is not None)
    last = await leave_alone(nodes)
    fresh = await last.mesh.table.claim(proposal(key_of(2), "s2"))
    assert fresh.rank is Rank.MINORITY
    move = dataclasses.replace(
        proposal(key_of(1), "s2"), moved_from=BackendName("s1"), moved_from_epoch=agreed.epoch
    )
    served = await last.mesh.table.claim(move)
    assert served.backend == "s2", "the client is served"
    stored = last.store[key_of(1)]
    assert (stored.backend, stored.epoch) == ("s1", agreed.epoch), "but the pin stays"


async def test_the_first_node_to_start_agrees_on_nothing_until_the_others_are_in_sync() -> None:
    """Found by a model: their disks may have pins that it has missed, of the very same keys."""
    late = [Address("127.0.0.1", free_port()) for _ in range(2)]
    disk = {key_of(n): a_pin("s1", expires_at=time.time() + 600.0) for n in range(50)}
    async with running_tasks() as nursery:
        first = Node("a", join=late)
        await nursery.start(first.run)
        await until(lambda: first.is_synced)
        others = [
            Node(name, bind=bind, join=[first.address, *late], pins=dict(disk))
            for name, bind in zip("bc", late, strict=True)
        ]
        for node in others:
            await nursery.start(node.run)
        await until(lambda: len(first.states()) > 1)
        made = [await first.mesh.table.claim(proposal(key, "s2")) for key in disk]
        assert all(pin.backend == "s1" or pin.rank is Rank.MINORITY for pin in made)
        await until(lambda: all(first.look_up(key).backend == "s1" for key in disk))


async def test_a_strict_minority_refuses_new_sessions_and_serves_existing_ones() -> None:
    async with cluster("a", "b", "c", is_strict=True) as (nodes, _):
        agreed = await nodes[0].mesh.table.claim(proposal(key_of(1), "s1"))
        assert agreed.rank is Rank.QUORATE
        await until(lambda: nodes[2].look_up(key_of(1)) is not None)
        last = await leave_alone(nodes)
        table = last.mesh.table
        with pytest.raises(NoQuorumError):
            await table.claim(proposal(key_of(2), "s2"))
        assert last.mesh.counters.sessions_refused == 1
        assert last.look_up(key_of(2)) is None
        found = last.look_up(key_of(1))
        assert found is not None
        assert found.backend == "s1"
        brought_back = table.create_unclaimed(proposal(key_of(4), "s2"), epoch=0)
        assert brought_back.backend == "s2"
        assert last.look_up(key_of(4)) is not None


async def test_a_strict_node_refuses_what_the_cluster_does_not_agree_on_in_time() -> None:
    async with cluster("a", "b", "c", is_strict=True) as (nodes, _):
        a, b, c = nodes
        # Nobody has noticed yet that the others are gone: the claim finds out by silence.
        await b.stop()
        await c.stop()
        number = 0
        while a.mesh.is_quorate:  # One after the other, so the last one ends in the minority.
            number += 1
            with pytest.raises(NoQuorumError):
                await a.mesh.table.claim(proposal(key_of(number), "s1"))
            assert a.look_up(key_of(number)) is None, "a refused claim leaves no pin to follow"
        assert number


async def test_a_strict_minority_moves_no_session() -> None:
    async with cluster("a", "b", "c", is_strict=True) as (nodes, _):
        agreed = await nodes[2].mesh.table.claim(proposal(key_of(1), "s1"))
        last = await leave_alone(nodes)
        move = dataclasses.replace(
            proposal(key_of(1), "s2"), moved_from=agreed.backend, moved_from_epoch=agreed.epoch
        )
        with pytest.raises(NoQuorumError):
            await last.mesh.table.claim(move)


async def test_a_strict_minority_continues_a_session_whose_last_use_was_not_recorded() -> None:
    async with cluster("a", "b", "c", is_strict=True) as (nodes, _):
        last, key = await leave_alone(nodes), key_of(1)
        last.store[key] = stored = a_pin("s1", expires_at=time.time() - 10.0)
        last.mesh.pins.buckets.replace(key, None, stored)
        pin = last.look_up(key) or await last.mesh.table.claim(proposal(key, "s2"))
        assert pin.backend == "s1"
        # A worker claims once for each parallel request, so later claims find the pin renewed.
        assert (await last.mesh.table.claim(proposal(key, "s2"))).backend == "s1"
