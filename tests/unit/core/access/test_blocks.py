"""The table of blocks: which order wins, when it ends, and what keeps the table bounded."""

import math
import random

import pytest

from meshlb.core.access import blocks
from meshlb.core.access.blocks import (
    BLOCK_S_MAX,
    LINGER_S,
    BlockLimitError,
    BlockOrder,
    BlockTable,
    blockable_network,
)
from meshlb.model import NodeName

THIEF = "198.51.100.9/32"
NETWORKS = [f"192.0.2.{number}/32" for number in range(6)]


def tables(count: int) -> list[BlockTable]:
    return [BlockTable(NodeName(f"lb-{number}")) for number in range(count)]


def order(table: BlockTable, *networks: str, for_s: float, now: float) -> list[BlockOrder]:
    return table.make(networks, for_s=for_s, now=now, wall_ms=round(1000 * now))


def meet(members: list[BlockTable], now: float) -> None:
    """Open streams between all members, and forward orders until none is new."""
    pending = [each.orders(now) for each in members]
    while pending:
        orders = pending.pop()
        pending += filter(None, [each.merge(orders, now) for each in members])


@pytest.mark.parametrize(
    ("text", "network"),
    [
        ("198.51.100.9", THIEF),
        ("::ffff:198.51.100.9", THIEF),
        ("2001:DB8:0::1", "2001:db8::1/128"),
        ("10.0.0.0/255.0.0.0", "10.0.0.0/8"),
    ],
)
def test_each_spelling_of_a_network_has_the_same_entry(text, network):
    assert blockable_network(text) == network


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("shop.example", "expected an IP address"),
        ("198.51.100.9:443", "expected an IP address"),
        ("198.51.100.09", "expected an IP address"),
        ("198.51.100.9/24", "Write 198.51.100.9 or 198.51.100.0/24"),
        ("fe80::1%eth0", "without a zone"),
        ("0.0.0.0", "its proxy has not named"),
    ],
)
def test_other_text_is_refused_with_advice(text, advice):
    with pytest.raises(ValueError, match=advice):
        blockable_network(text)


def test_a_block_ends_at_its_time_and_its_entry_a_minute_later():
    (table,) = tables(1)
    order(table, THIEF, for_s=10, now=0)
    assert (table.take_changes(), table.due_at) == (([THIEF], []), 10)
    table.expire(10)
    assert (table.take_changes(), table.due_at) == (([], [THIEF]), 10 + LINGER_S)
    table.expire(table.due_at)
    assert (table.entries(), table.due_at) == ([], math.inf)


def test_an_order_that_comes_again_does_not_last_longer():
    one, other = tables(2)
    orders = order(one, THIEF, for_s=10, now=0)
    assert other.merge(orders, 0) == orders
    other.expire(11)
    assert (other.merge(orders, 11), other.in_force) == ([], {})


@pytest.mark.parametrize("for_s", [0, 5], ids=["lifted", "shortened"])
def test_a_member_that_was_away_does_not_bring_back_a_lifted_block(for_s):
    one, away = members = tables(2)
    order(away, THIEF, for_s=1_000, now=0)
    meet(members, 0)
    one.make([THIEF], for_s=for_s, now=1, wall_ms=0)  # Its wall clock is behind.
    one.expire(900)
    meet(members, 900)
    assert (one.in_force, away.in_force) == ({}, {})


def test_an_ended_block_still_overrules_an_earlier_one_from_another_side():
    one, other = members = tables(2)
    order(one, THIEF, for_s=1_000, now=0)
    order(other, THIEF, for_s=5, now=1)
    other.expire(10)
    meet(members, 10)
    assert (one.in_force, other.in_force) == ({}, {})


@pytest.mark.parametrize(
    "fault",
    [
        {"network": "198.51.100.8"},
        {"network": "198.51.100.8/24"},
        {"network": "::ffff:198.51.100.8/128"},
        {"blocked_ms": 1_001},
        {"kept_ms": 1000 * BLOCK_S_MAX + 1},
    ],
)
def test_a_malformed_order_changes_nothing(fault):
    (table,) = tables(1)
    good = BlockOrder(THIEF, 1, NodeName("lb-2"), 1_000, 1_000)
    with pytest.raises(ValueError, match=r"expected|block"):
        table.merge([good, good._replace(**fault)], 0)
    assert table.entries() == []


def test_a_full_table_refuses_the_operator_and_evicts_tombstones_first(monkeypatch):
    monkeypatch.setattr(blocks, "BLOCKS_MAX", 2)
    monkeypatch.setattr(blocks, "ENTRIES_MAX", 3)
    one, other = tables(2)
    order(one, *NETWORKS[:2], for_s=100, now=0)
    with pytest.raises(BlockLimitError):
        one.check_room_for([NETWORKS[0], THIEF])
    one.check_room_for(NETWORKS[:2])  # Another time needs no room.
    order(one, NETWORKS[1], for_s=0, now=0)
    order(one, THIEF, for_s=50, now=0)
    one.take_changes()

    assert len(one.merge(order(other, *NETWORKS[2:4], for_s=60, now=0), 0)) == 2
    assert one.take_changes() == (NETWORKS[2:4], [THIEF])
    assert len(one.entries()) == 3
    assert one.merge([BlockOrder(NETWORKS[4], 1, other.me, 1_000, 1_000)], 0) == []


@pytest.mark.parametrize("seed", range(20))
def test_members_agree_after_any_history_and_no_block_returns(seed):
    rng = random.Random(seed)
    members = tables(4)
    enforced: list[set[str]] = [set() for _ in members]
    for now in range(0, 6_000, 30):
        for member in members:
            if member.due_at <= now:
                member.expire(now)
        side = rng.sample(members, rng.randint(1, 4))
        meet(side, now)
        network, for_s = rng.choice(NETWORKS), rng.choice([0, 40, 400, 4_000])
        order(side[0], network, for_s=for_s, now=now)
        meet(side, now)
        assert all((network in each.in_force) == bool(for_s) for each in side)
        assert len({frozenset(each.in_force) for each in side}) == 1
        for member, networks in zip(members, enforced, strict=True):
            added, removed = member.take_changes()
            networks.symmetric_difference_update(added + removed)
            assert networks == member.in_force.keys()
            assert all(entry.blocked_until > now for entry in member.in_force.values())
