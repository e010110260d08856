import dataclasses

import pytest

from meshlb.core.pins import local_pins
from meshlb.core.pins.events import AppendToLog
from meshlb.core.pins.local_pins import LOCAL_PIN_MINORITY_S, LOCAL_PIN_S
from meshlb.core.pins.pin import EPOCH_MAX, TOMBSTONE_GRACE_S, record_from_pin
from meshlb.core.pins.replica import Fallback, Replica
from meshlb.core.pins.slots import LocalNode
from meshlb.model import NodeName
from meshlb.wire.messages import Rank
from tests.fakes.pins import NOW, TTL_S, DictStore, a_key, a_pin, a_proposal

KEY = a_key()


class Table:
    def __init__(self) -> None:
        self.store = DictStore()
        self.node = LocalNode(NodeName("me"), quorate=True)
        self.replica = Replica(self.store, self.node)


@pytest.fixture
def table() -> Table:
    return Table()


def test_a_live_pin_is_found_and_an_expired_one_is_not(table: Table) -> None:
    table.store[KEY] = pin = a_pin()
    assert table.replica.look_up(KEY, NOW) is pin
    assert table.replica.look_up(KEY, NOW + TTL_S) is None
    assert table.replica.local_or_stored(KEY, NOW + TTL_S) is pin


# Merging -------------------------------------------------------------------------------------


def test_merging_says_whether_the_table_changed(table: Table) -> None:
    assert table.replica.merge(KEY, a_pin(stamp_ms=5), NOW)
    assert not table.replica.merge(KEY, a_pin(stamp_ms=5), NOW)
    assert not table.replica.merge(KEY, a_pin("s2", stamp_ms=6), NOW)
    assert table.replica.merge(KEY, a_pin("s2", stamp_ms=4), NOW)


def test_the_time_that_a_delivery_took_is_no_change(table: Table) -> None:
    table.store[KEY] = mine = a_pin(expires_at=NOW + 100, ends_at=NOW + 200)
    assert not table.replica.merge(KEY, a_pin(expires_at=NOW + 100.09, ends_at=NOW + 200.1), NOW)
    assert table.store[KEY] is mine
    assert table.replica.merge(KEY, a_pin(expires_at=NOW + 100.2, ends_at=NOW + 200), NOW)
    assert not table.replica.merge(KEY, a_pin(expires_at=NOW + 100, ends_at=NOW + 199.95), NOW)
    assert table.replica.merge(KEY, a_pin(expires_at=NOW + 100, ends_at=NOW + 199.8), NOW)
    table.store[KEY] = a_pin(expires_at=NOW + 100)
    assert not table.replica.merge(KEY, a_pin(expires_at=NOW + 100.09), NOW)


def test_a_live_pin_takes_the_place_of_a_dead_one_whatever_their_epochs(table: Table) -> None:
    table.store[KEY] = a_pin("s1", epoch=5, expires_at=NOW - 1)
    assert table.replica.merge(KEY, a_pin("s2", epoch=0), NOW)
    assert table.store[KEY].backend == "s2"


def test_a_dead_pin_does_not_come_back_over_a_live_one(table: Table) -> None:
    table.store[KEY] = live = a_pin("s2", epoch=0)
    dead = a_pin("s1", epoch=5, stamp_ms=1, expires_at=NOW - 1)
    assert not table.replica.merge(KEY, dead, NOW)
    assert not table.replica.merge(KEY, dataclasses.replace(dead, expires_at=NOW), NOW)
    assert table.store[KEY] is live


def test_an_unpinned_key_stays_unpinned_when_an_old_copy_arrives(table: Table) -> None:
    table.store[KEY] = pin = a_pin(epoch=2)
    stone = table.replica.unpin(KEY, NOW)
    assert stone is not None
    late = record_from_pin(KEY, pin, now=NOW + TOMBSTONE_GRACE_S)
    table.replica.merge_record(dataclasses.replace(late, expires_in_ms=999_000), NOW + 100)
    assert table.store[KEY] == stone
    assert table.replica.look_up(KEY, NOW + 100) is None


def test_a_conflict_is_counted_and_a_move_is_none(table: Table) -> None:
    table.replica.merge(KEY, a_pin("s1", stamp_ms=5), NOW)
    table.replica.merge(KEY, a_pin("s2", epoch=1), NOW)
    assert table.node.counters.conflicts == 0
    table.replica.merge(KEY, a_pin("s3", epoch=1, stamp_ms=9_999), NOW)
    assert table.node.counters.conflicts == 1
    table.replica.merge(KEY, a_pin("s4", epoch=1), NOW + TTL_S)
    assert table.node.counters.conflicts == 1, "expired pins do not conflict"


def test_a_record_that_no_honest_member_sends_is_refused_and_counted(table: Table) -> None:
    record = record_from_pin(KEY, a_pin(), now=NOW)
    assert not table.replica.merge_record(dataclasses.replace(record, epoch=EPOCH_MAX + 1), NOW)
    assert table.node.counters.refused == 1
    assert KEY not in table.store


def test_a_pin_created_after_a_merge_is_stamped_no_earlier(table: Table) -> None:
    stamp_ms = round(NOW * 1_000) + 500
    table.replica.merge_record(record_from_pin(KEY, a_pin(stamp_ms=stamp_ms), now=NOW), NOW)
    pin, _ = table.replica.create_unclaimed(a_proposal(a_key(2)), epoch=0, now=NOW)
    assert pin.stamp_ms >= stamp_ms


# Planting, touching, unpinning ---------------------------------------------------------------


def test_a_planted_pin_is_there_at_once(table: Table) -> None:
    pin, is_new = table.replica.create_unclaimed(
        a_proposal(KEY, "s3", max_age_s=5_000.0), epoch=2, now=NOW
    )
    assert is_new
    assert table.replica.look_up(KEY, NOW) == pin
    assert (pin.backend, pin.epoch, pin.rank, pin.claimer) == ("s3", 2, Rank.QUORATE, "me")
    assert (pin.expires_at, pin.ends_at) == (NOW + TTL_S, NOW + 5_000)


def test_an_unclaimed_pin_does_not_replace_one_of_the_same_epoch(table: Table) -> None:
    table.store[KEY] = known = a_pin("s1", epoch=2)
    assert table.replica.create_unclaimed(a_proposal(KEY, "s3"), epoch=2, now=NOW) == (known, False)
    assert table.replica.create_unclaimed(a_proposal(KEY, "s3"), epoch=3, now=NOW)[1]


def test_planting_in_a_minority_ranks_lower(table: Table) -> None:
    table.node.quorate = False
    assert (
        table.replica.create_unclaimed(a_proposal(KEY), epoch=0, now=NOW)[0].rank is Rank.MINORITY
    )


def test_a_touch_slides_the_expiry_once_a_quarter_of_the_ttl_has_passed(table: Table) -> None:
    table.store[KEY] = pin = a_pin()
    assert table.replica.touch(KEY, pin, TTL_S, NOW + 100) is None
    touched = table.replica.touch(KEY, pin, TTL_S, NOW + TTL_S / 4)
    assert touched is not None
    assert touched.expires_at == NOW + TTL_S * 1.25
    assert table.store[KEY] == touched


def test_a_touch_of_a_pin_that_has_moved_meanwhile_changes_nothing(table: Table) -> None:
    table.store[KEY] = moved = a_pin("s2", epoch=1)
    assert table.replica.touch(KEY, a_pin("s1"), TTL_S, NOW + TTL_S / 2) is None
    assert table.store[KEY] is moved


def test_a_pin_can_be_unpinned_only_once(table: Table) -> None:
    assert table.replica.unpin(KEY, NOW) is None
    table.store[KEY] = a_pin()
    assert table.replica.unpin(KEY, NOW) is not None
    assert table.replica.unpin(KEY, NOW) is None


# Local pins ----------------------------------------------------------------------------------


def overridden(table: Table) -> None:
    table.store[KEY] = a_pin("s1", epoch=1)
    table.replica.pin_locally(KEY, a_pin("s2", epoch=2, rank=Rank.PROVISIONAL), NOW)


def test_a_local_pin_is_routed_by_and_leaves_the_table_alone(table: Table) -> None:
    overridden(table)
    pin = table.replica.look_up(KEY, NOW)
    assert pin is not None
    assert pin.backend == "s2"
    assert table.replica.local_or_stored(KEY, NOW) == pin
    assert table.replica.stored(KEY) == a_pin("s1", epoch=1)


@pytest.mark.parametrize(
    ("is_quorate", "lasts_s"), [(True, LOCAL_PIN_S), (False, LOCAL_PIN_MINORITY_S)]
)
def test_a_local_pin_ends_by_itself(table: Table, is_quorate: bool, lasts_s: float) -> None:
    table.node.quorate = is_quorate
    overridden(table)
    just_before, after = (table.replica.look_up(KEY, NOW + lasts_s + d) for d in (-0.1, 0.0))
    assert just_before is not None
    assert just_before.backend == "s2"
    assert after is not None
    assert after.backend == "s1"


def test_a_local_pin_ends_when_the_pin_moves(table: Table) -> None:
    overridden(table)
    table.replica.merge(KEY, a_pin("s3", epoch=2), NOW)
    pin = table.replica.look_up(KEY, NOW)
    assert pin is not None
    assert pin.backend == "s3"


def test_a_local_pin_outlasts_news_of_the_pin_that_it_stands_in_for(table: Table) -> None:
    overridden(table)
    table.replica.merge(KEY, a_pin("s1", epoch=1, expires_at=NOW + 9_000), NOW)
    pin = table.replica.look_up(KEY, NOW)
    assert pin is not None
    assert pin.backend == "s2"


def test_local_pins_are_bounded(table: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_pins, "LOCAL_PINS_MAX", 2)
    for number in range(3):
        table.replica.pin_locally(a_key(number), a_pin("s2"), NOW)
    assert table.replica.look_up(a_key(0), NOW) is None
    assert table.replica.look_up(a_key(1), NOW) is not None


def test_a_local_pin_that_has_ended_goes_even_if_its_client_never_returns() -> None:
    pins = local_pins.LocalPins()
    pins.add(a_key(1), a_pin(), None, until=NOW + LOCAL_PIN_S)
    pins.add(a_key(2), a_pin(), None, until=NOW + LOCAL_PIN_MINORITY_S)
    for now in (NOW, NOW + local_pins.SWEEP_EVERY_S):
        pins.find(a_key(3), None, now)
    assert list(pins) == [a_key(2)]


def test_an_unpin_ends_a_local_pin_even_without_a_record(table: Table) -> None:
    table.replica.pin_locally(KEY, a_pin("s2"), NOW)
    table.replica.unpin(KEY, NOW)
    assert table.replica.look_up(KEY, NOW) is None


@pytest.mark.parametrize("records", [{}, {KEY: a_pin("s1")}])
def test_a_touch_does_not_put_a_local_pin_into_the_table(table: Table, records) -> None:
    table.store.update(records)
    local = table.replica.pin_locally(KEY, a_pin("s2", epoch=1), NOW)
    assert table.replica.touch(KEY, local, TTL_S, NOW) is None
    assert table.store == records


# Without agreement ---------------------------------------------------------------------------


@pytest.mark.parametrize(("expired_s", "backend"), [(1, "s1"), (TTL_S, "s2")])
def test_a_node_alone_renews_a_pin_in_grace_and_replaces_an_older_one(table, expired_s, backend):
    table.store[KEY] = a_pin("s1", epoch=3, expires_at=NOW - expired_s)
    pin = Fallback(table.node, table.replica).pin_without_agreement(
        a_proposal(KEY, "s2"), "me", NOW
    )
    assert (pin.backend, pin.epoch, pin.expires_at) == (backend, 3, NOW + TTL_S)
    assert table.node.effects == [AppendToLog(KEY, pin)]


@pytest.mark.parametrize("records", [{}, {KEY: a_pin(rank=Rank.PROVISIONAL, expires_at=NOW)}])
def test_a_pin_that_is_gone_or_expired_is_neither_confirmed_nor_moved(table, records) -> None:
    fallback = Fallback(table.node, table.replica)
    table.store[KEY] = a_pin(rank=Rank.PROVISIONAL)
    fallback.add_provisional(KEY, NOW)
    fallback.add_move(a_proposal(KEY), a_pin("s2", epoch=1), NOW)
    table.store.clear()
    table.store.update(records)
    assert fallback.due_proposals(NOW + 1) == []
    fallback.add_move(a_proposal(KEY), a_pin("s2", epoch=1), NOW + 1)
    assert fallback.next_deadline() is None


def test_each_move_is_claimed_every_second_while_there_is_a_majority(table: Table) -> None:
    fallback = Fallback(table.node, table.replica)
    moves = [a_proposal(a_key(number), "s2", moved_from="s1") for number in (1, 2)]
    for move in moves:
        table.store[move.key] = a_pin("s1")
        fallback.add_move(move, a_pin("s2", epoch=1), NOW)
    assert [fallback.due_proposals(NOW + after_s) for after_s in (1, 1.9, 2)] == [moves, [], moves]
    table.node.quorate = False
    assert fallback.due_proposals(NOW + 3) == []
    fallback.add_move(moves[0], a_pin("s2", epoch=1), NOW + 3)
    assert fallback.next_deadline() is None
