"""A member that comes back with its disk after a long time brings nothing back to life."""

import time
from dataclasses import replace

import pytest
import trio

from meshlb.cluster.mesh import UPKEEP_S
from meshlb.cluster.pins.majority_streak import Streak
from meshlb.core.pins.pin import TOMBSTONE_GRACE_S, with_lifetime
from meshlb.core.pins.slots import SlotMap
from meshlb.model import MemberState, NodeName, SessionKey
from meshlb.wire.messages import Rank
from tests.fakes.pins import DictStore, a_pin
from tests.runtime.cluster.kit import Node, cluster, key_of, owners, proposal, until


def pretend_a_day_in_the_majority(node: Node) -> None:
    now = node.mesh.clock.now()
    node.mesh.pins.replication.absence.streaks.adopt(Streak(now - 86_400.0, now))


async def test_a_pin_that_was_deleted_while_a_member_was_away_stays_deleted() -> None:
    async with cluster("a", "b", "c") as (nodes, nursery):
        # No log has these pins: a tombstone outlasts every entry that a log could send again.
        pin = replace(a_pin("s1"), expires_at=time.time() + 600.0)
        for node in nodes:
            for key in map(key_of, range(20)):
                node.store[key] = pin
                node.mesh.pins.buckets.replace(key, None, pin)
        await nodes[2].stop()
        for node in nodes[:2]:  # the tombstones of the even ones are gone long ago
            for number in range(0, 20, 2):
                node.dropped(key_of(number))
            pretend_a_day_in_the_majority(node)
        again = Node(
            "c",
            join=[nodes[0].address],
            bind=nodes[2].address,
            pins=nodes[2].store,
            last_contact=time.time() - TOMBSTONE_GRACE_S - 1.0,
        )
        await nursery.start(again.run)
        await until(lambda: again.is_synced)
        for number in range(20):
            is_there = again.look_up(key_of(number)) is not None
            assert is_there == bool(number % 2)
        await until(lambda: nodes[0].sees_alive("a", "b", "c"))
        assert len(nodes[0].store) == len(nodes[1].store) == 10


async def test_a_streak_does_not_continue_after_a_pause_while_a_member_in_the_view_is_silent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with cluster("a", "b", "c") as ((a, _, c), _nursery):
        streaks = a.mesh.pins.replication.absence.streaks
        await until(lambda: streaks.has_met(c.mesh.name, a.mesh.clock.now()))
        monkeypatch.setattr(a.mesh.membership, "unreachable_voters", lambda _: [c.mesh.name])
        # This is what a process finds when it has stood still for ten seconds.
        streaks._ended_at = paused_at = a.mesh.clock.now() - 10.0
        await trio.sleep(3 * UPKEEP_S)
        assert streaks._ended_at == paused_at
        monkeypatch.undo()
        await until(lambda: streaks._ended_at > paused_at)


@pytest.mark.parametrize("first", [("a",), ("a", "b")], ids=["alone", "as-a-majority"])
async def test_members_that_start_first_with_empty_disks_get_the_pins_of_a_later_one(
    first: tuple[str, ...],
) -> None:
    disk = {key_of(n): replace(a_pin("s1"), expires_at=time.time() + 600.0) for n in range(20)}
    async with cluster(*first) as (nodes, nursery):
        last_contact = time.time() - 2 * TOMBSTONE_GRACE_S
        late = Node("c", join=[nodes[0].address], pins=disk, last_contact=last_contact)
        await nursery.start(late.run)
        await until(lambda: late.is_synced)
        assert all(map(late.look_up, disk))
        await until(lambda: all(node.look_up(key) for node in nodes for key in disk))


async def test_a_member_that_has_served_in_a_minority_keeps_the_pins_that_expired_elsewhere(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(DictStore, "has_served_in_minority", lambda _: True)
    disk = {key_of(1): replace(a_pin("s1"), expires_at=time.time() + 600.0)}
    async with cluster("a", "b") as (nodes, nursery):
        for node in nodes:
            pretend_a_day_in_the_majority(node)
        last_contact = time.time() - 2 * TOMBSTONE_GRACE_S
        late = Node("c", join=[nodes[0].address], pins=disk, last_contact=last_contact)
        await nursery.start(late.run)
        await until(lambda: late.is_synced)
        assert late.look_up(key_of(1)) is not None


@pytest.mark.parametrize("name", ["a", "d"])
async def test_a_member_that_has_restarted_behind_a_cut_tells_how_long_its_pins_live(
    name: str,
) -> None:
    key = key_of(1)
    unused = replace(a_pin("s1"), expires_at=time.time() + 600.0)
    used = replace(unused, expires_at=unused.expires_at + 600.0)
    async with cluster("b", "c") as (nodes, nursery):
        for node in nodes:
            node.store[key] = unused
            node.mesh.pins.buckets.replace(key, None, unused)
        restarted = Node(name, pins={key: used})
        await nursery.start(restarted.run)
        await until(lambda: restarted.is_synced)
        restarted.mesh.reconfigure(replace(restarted.options, join=(nodes[0].address,)))
        await until(
            lambda: all(node.store[key].expires_at > used.expires_at - 5.0 for node in nodes)
        )
        await until(lambda: not restarted.mesh.pins.replication.lifetimes_wanted_from)


async def test_a_tombstone_is_kept_for_as_long_as_a_member_is_away(nodes: list[Node]) -> None:
    a, b, c = nodes
    a.mesh.table.create_unclaimed(proposal(key_of(1), "s1"))
    assert a.mesh.table.unpin(key_of(1))
    stone = a.store[key_of(1)]
    assert not a.mesh.prolong_tombstone(key_of(1), stone)
    await c.stop()
    await until(lambda: a.states()["c"] is MemberState.DEAD)
    fading = with_lifetime(stone, expires_at=stone.expires_at - 3_000.0, ends_at=stone.ends_at)
    for node in (a, b):
        node.store[key_of(1)] = fading
    assert a.mesh.prolong_tombstone(key_of(1), fading)
    await until(lambda: b.store[key_of(1)].expires_at > fading.expires_at + 1.0)


async def test_two_sides_that_meet_with_what_their_disks_hold_give_no_key_a_second_backend() -> (
    None
):
    holders = SlotMap(tuple(map(NodeName, "abc"))).primary_and_backup
    keys = [key for key in map(key_of, range(200)) if holders(key) == ("b", "c")]
    assert len(keys) > 10
    disk = {key: replace(a_pin("s1"), expires_at=time.time() + 600.0) for key in keys}
    async with cluster("b", "c") as (nodes, nursery):
        b, c = nodes
        a = Node("a", pins=disk)
        await nursery.start(a.run)
        await until(lambda: a.is_synced)  # alone, as behind a cut
        a.mesh.reconfigure(replace(a.options, join=(b.address,)))
        await until(lambda: owners(b) == owners(c) == 3)

        async def ask(key: SessionKey) -> None:
            pin = await b.mesh.table.claim(proposal(key, "s2"))
            assert pin.backend == "s1" or pin.rank is Rank.PROVISIONAL

        async with trio.open_nursery() as clients:
            for key in keys:
                clients.start_soon(ask, key)
        await until(lambda: all(node.store.keys() >= disk.keys() for node in nodes))
        assert all(node.mesh.pins.claims.counters.conflicts == 0 for node in (a, b, c))
