"""Nodes that start while others live, or all together: who is in sync, and who is a majority."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from meshlb.cluster.pins.initial_sync import CONNECT_WAIT_S_MAX
from meshlb.cluster.transport.links import DialFailure
from meshlb.core.consensus.events import VotersProven
from meshlb.model import Address, MemberState
from meshlb.store.files import members_file
from meshlb.wire.messages import Rank
from meshlb.wire.seal import cluster_label
from tests.fakes.swim import told
from tests.peers.harness.ports import free_port
from tests.runtime.cluster.kit import Node, cluster, key_of, proposal, until
from tests.tasks import running_tasks


def empty_addresses(count: int) -> list[Address]:
    """Addresses at which nobody listens."""
    return [Address("127.0.0.1", free_port()) for _ in range(count)]


async def test_nodes_that_a_cluster_refuses_do_not_vouch_for_each_other() -> None:
    """An operator has changed the secret, and restarts one node after the other."""
    async with cluster("a") as ((a,), nursery):
        late = empty_addresses(2)
        strangers = [
            Node(name, bind=bind, join=[a.address, *late], secrets=(b"x" * 32,))
            for name, bind in zip("bc", late, strict=True)
        ]
        for node in strangers:
            await nursery.start(node.run)
        await until(lambda: all(node.sees_alive("b", "c") for node in strangers))
        why = f"refused by {a.address}: other-secret"
        await until(lambda: all(node.mesh.readiness() == (False, why) for node in strangers))
        await a.stop()
        await until(lambda: all(node.is_synced for node in strangers))


async def test_nodes_that_were_replaced_at_once_have_the_table_before_they_are_in_sync() -> None:
    """Their names are taken for as long as their old lives are not taken for dead."""
    async with cluster("a", "b", "c") as ((a, b, c), nursery):
        pins = [await c.mesh.table.claim(proposal(key_of(number), "s1")) for number in range(20)]
        assert all(pin.rank is Rank.QUORATE for pin in pins)
        late = empty_addresses(2)
        again = [
            Node(name, bind=bind, join=[*late, c.address])
            for name, bind in zip("ab", late, strict=True)
        ]
        await a.stop()
        await b.stop()
        for node in again:
            await nursery.start(node.run)
        for node in again:
            await until(lambda node=node: node.is_synced)  # type: ignore[misc]  # bound
            assert all(node.look_up(key_of(number)) is not None for number in range(20))


async def test_second_addresses_of_nodes_do_not_cost_them_the_majority() -> None:
    addresses, second = empty_addresses(3), empty_addresses(3)
    async with running_tasks() as nursery:
        nodes = [
            Node(name, bind=bind, join=[*addresses, *second], is_strict=True)
            for name, bind in zip("abc", addresses, strict=True)
        ]
        for node in nodes:
            await nursery.start(node.run)
        await until(lambda: all(node.mesh.is_quorate for node in nodes))
        # The silent addresses stop counting one by one, and three are a majority of five too.
        await until(lambda: all(node.mesh.member_count == 3 for node in nodes))
        await nodes[2].stop()
        await until(lambda: all("c" in node.states() for node in nodes[:2]))
        await until(lambda: all(len(live(node)) == 2 for node in nodes[:2]))
        assert all(node.mesh.is_quorate for node in nodes[:2])


def live(node: Node) -> list[str]:
    return [member.name for member in node.mesh.members() if member.is_live]


async def test_a_node_whose_stores_took_long_to_open_still_looks_for_its_cluster(
    mock_clock: trio.testing.MockClock,
) -> None:
    node = Node("a", join=empty_addresses(1))
    mock_clock.jump(2 * CONNECT_WAIT_S_MAX)
    async with trio.open_nursery() as nursery:
        await nursery.start(node.run)
        await trio.testing.wait_all_tasks_blocked()
        assert not node.is_synced
        await node.stop()


async def test_a_node_that_has_stood_still_does_not_take_the_silence_for_an_answer(
    mock_clock: trio.testing.MockClock,
) -> None:
    (address,) = empty_addresses(1)
    node = Node("a", join=[address])
    async with trio.open_nursery() as nursery:
        await nursery.start(node.run)
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(2 * CONNECT_WAIT_S_MAX)
        node.part.dispatcher.on_dial_failed(address, DialFailure.TIMED_OUT)  # The tick comes later.
        assert not node.is_synced
        await node.stop()


@pytest.mark.parametrize(
    "stranger",
    [{"cluster": "staging"}, {"secrets": (b"x" * 32,)}, {"name": "a"}],
    ids=["another cluster", "another secret", "the same name"],
)
@pytest.mark.parametrize("is_in_join", [False, True])
async def test_the_only_voter_starts_whatever_runs_at_a_forgotten_members_address(
    tmp_path: Path, stranger: dict[str, Any], is_in_join: bool
) -> None:
    async with running_tasks() as nursery:
        other = Node(**{"name": "b"} | stranger)
        await nursery.start(other.run)
        await until(lambda: other.is_synced)
        # Releases up to 0.9.0 leave a forgotten member in the file.
        forgotten = replace(told("b", MemberState.ALIVE), address=other.address)
        members_file(tmp_path, cluster_label("shop")).save([forgotten])

        node = Node("a", data_dir=tmp_path, join=[other.address] if is_in_join else [])
        await nursery.start(node.run)
        await until(lambda: "refused by" in node.mesh.readiness()[1])
        only_me = frozenset({node.mesh.name})
        node.part.dispatcher.on_voters_changed(VotersProven(only_me, only_me))
        await until(lambda: node.is_synced)
