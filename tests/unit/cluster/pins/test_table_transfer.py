"""A copy from one store to another, with the real stores and no streams."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from meshlb.cluster.pins import replication
from meshlb.cluster.pins import table_transfer as copying
from meshlb.cluster.pins.interfaces import LocalTable
from meshlb.cluster.pins.replication import Replication
from meshlb.cluster.pins.table_transfer import CopySender
from meshlb.core.pins.log import ReplicationLog
from meshlb.core.pins.pin import Pin, StampClock
from meshlb.counters import MeshCounters
from meshlb.errors import StoreError, WireError
from meshlb.model import BootId, NodeName, SessionKey
from meshlb.store import LmdbPins
from meshlb.store.pins import lmdb_pins as pins_module
from meshlb.wire.messages import PackedPins, RunName, TableRun
from tests.fakes.pins import NOW, a_key, a_pin, summed

GIVER = NodeName("giver")
Open = Callable[[str], LmdbPins]


@pytest.fixture
def stores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Open]:
    """Opens stores by name, the same again after a close; runs are of 7 records."""
    monkeypatch.setattr(pins_module, "RUN_PINS_MAX", 7)
    monkeypatch.setattr(replication, "REPLAY_PINS_PER_ROUND", 3)
    opened: list[LmdbPins] = []

    def open_store(name: str) -> LmdbPins:
        opened.append(LmdbPins(tmp_path / name))
        return opened[-1]

    yield open_store
    for store in opened:
        store.close()


def spread(number: int) -> SessionKey:
    """Keys in many buckets, two or three in each."""
    return a_key(number, slot=4 * (number // 3))


def put(store: LmdbPins, records: dict[SessionKey, Pin]) -> None:
    for key, pin in records.items():
        store.put(key, pin)
    store.commit()


def runs_of(store: LmdbPins) -> Iterator[TableRun]:
    sender = CopySender(store, 1)
    while True:
        run = sender.next_part(stamp_ms=1, now=NOW)
        yield run
        if run.last:
            return


class Taken:
    """A member that takes a copy; its merge keeps what was there."""

    def __init__(self, store: LmdbPins) -> None:
        self.merged: dict[SessionKey, Pin] = {}
        self.store = store
        table = LocalTable(NodeName("taker"), store, self, MeshCounters())
        self.replication = Replication(
            table,
            ReplicationLog(BootId(1)),
            StampClock(),
            on_stale=lambda key, pin: None,
            merge_old_record=self._merge,
            is_backend_down=lambda pin: False,
        )
        if not self.replication.is_replaying:
            self.replication.pull(GIVER, is_synced=True, now=NOW, may_copy=True)

    def send(self, peer: NodeName, message: object) -> None:
        """The runs come all the same."""

    def _merge(self, key: SessionKey, pin: Pin) -> bool:
        self.merged[key] = pin
        self.store.put(key, pin)
        return False

    def take(self, run: TableRun, now: float = NOW) -> None:
        self.replication.on_table_run(GIVER, run, now)

    def copy(self, giver: LmdbPins, now: float = NOW) -> None:
        for run in runs_of(giver):
            self.take(run, now)
        self.replay()

    def replay(self) -> int:
        turns = 0
        while self.replication.is_replaying:
            self.replication.replay(NOW)
            turns += 1
        return turns


def table(store: LmdbPins) -> dict[SessionKey, Pin]:
    return dict(store.scan(None, 10_000))


def test_an_empty_store_becomes_a_copy_with_counts_and_sums(stores: Open) -> None:
    giver, taker = stores("giver"), stores("taker")
    put(giver, {spread(n): a_pin(f"s{n % 3}") for n in range(100)})
    put(giver, {spread(5): a_pin("", epoch=1), spread(7): a_pin(ends_at=NOW + 5.0, epoch=1)})
    taken = Taken(taker)
    runs = list(runs_of(giver))
    assert len(runs) > 10
    for run in runs:
        assert table(taker) == {}, "half a copy is no table"
        taken.take(run)
    taken.replay()
    for is_restarted in (False, True):
        assert table(taker) == table(giver)
        assert taker.counts() == giver.counts()
        assert taker.buckets.checksums() == giver.buckets.checksums()
        assert not taker.has_replaced
        if not is_restarted:
            taker.close()
            taker = stores("taker")


def test_a_node_that_stops_in_the_middle_of_a_copy_has_the_table_that_it_had(stores: Open) -> None:
    giver, taker = stores("giver"), stores("taker")
    put(giver, {spread(n): a_pin() for n in range(30)})
    put(taker, {spread(99): a_pin("own")})
    taken = Taken(taker)
    for run in list(runs_of(giver))[:-1]:
        taken.take(run)
    taker.close()
    again = stores("taker")
    assert table(again) == {spread(99): a_pin("own")}
    assert again.counts() == {("app", "own"): 1}
    taken = Taken(again)  # what the first one has left behind is no hindrance
    taken.copy(giver)
    assert table(again).keys() == table(giver).keys() | {spread(99)}


def test_pins_that_arrive_during_a_copy_are_merged_into_it(stores: Open) -> None:
    giver, taker = stores("giver"), stores("taker")
    put(giver, {spread(n): a_pin() for n in range(40)})
    taken = Taken(taker)
    for number, run in enumerate(runs_of(giver)):
        put(taker, {spread(3 * number): a_pin("newer", epoch=1), spread(50 + number): a_pin()})
        assert taker.get(spread(50 + number)) == a_pin()
        taken.take(run)
    assert taken.replay() > 1, "a part a turn"
    assert taker.get(spread(0)) == taker.get(spread(3)) == a_pin("newer", epoch=1)
    assert taker.get(spread(50)) == a_pin()
    assert len(table(taker)) > 40


def test_a_replay_goes_on_after_a_restart(stores: Open) -> None:
    giver, taker = stores("giver"), stores("taker")
    put(giver, {spread(n): a_pin() for n in range(20)})
    put(taker, {spread(100 + n): a_pin("own") for n in range(20)})
    taken = Taken(taker)
    for run in runs_of(giver):
        taken.take(run)
    taken.replication.replay(NOW)
    assert taken.replication.is_replaying
    taker.close()
    again = stores("taker")
    assert again.has_replaced
    taken = Taken(again)
    assert taken.replication.is_replaying
    taken.replay()
    assert not again.has_replaced
    assert len(table(again)) == 40


def test_only_pins_that_the_copy_lacks_or_expires_earlier_are_merged(stores: Open) -> None:
    giver, taker = stores("giver"), stores("taker")
    put(giver, {spread(n): a_pin() for n in range(10)})
    put(taker, {spread(n): a_pin(expires_at=NOW + 1.0) for n in range(10)})
    put(taker, {spread(4): a_pin(expires_at=NOW + 9_999.0), spread(60): a_pin()})
    taken = Taken(taker)
    taken.copy(giver)
    assert taken.merged.keys() == {spread(4), spread(60)}


@pytest.mark.parametrize("ahead_s", [7_200.0, -7_200.0])
def test_lifetimes_are_converted_to_the_receivers_clock(stores: Open, ahead_s: float) -> None:
    giver, taker = stores("giver"), stores("taker")
    put(giver, {spread(n): a_pin(expires_at=NOW + n - 3) for n in range(13)})
    put(giver, {spread(20): a_pin(expires_at=NOW + 9.0, ends_at=NOW + 10.0)})
    taken = Taken(taker)
    taken.copy(giver, NOW + ahead_s)
    for number in range(13):
        pin = taker.get(spread(number))
        assert pin is not None
        assert pin.expires_at == NOW + ahead_s + number - 3
    pin = taker.get(spread(20))
    assert pin is not None
    assert (pin.expires_at, pin.ends_at) == (NOW + ahead_s + 9.0, NOW + ahead_s + 10.0)


def test_names_are_mapped_to_the_receivers_numbers(stores: Open) -> None:
    giver, taker = stores("giver"), stores("taker")
    put(taker, {spread(200): a_pin("s9", pool="other", claimer="n9")})
    put(giver, {spread(n): a_pin(f"s{n}", pool=f"p{n % 2}", claimer=f"n{n}") for n in range(9)})
    Taken(taker).copy(giver)
    assert table(taker) == table(giver) | {spread(200): a_pin("s9", pool="other", claimer="n9")}
    assert taker.counts() == giver.counts() | {("other", "s9"): 1}


def test_more_names_than_a_run_holds_go_ahead(
    stores: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copying, "RUN_NAMES_MAX", 4)
    giver, taker = stores("giver"), stores("taker")
    put(giver, {spread(n): a_pin(f"s{n}") for n in range(11)})
    taken = Taken(taker)
    for run in runs_of(giver):
        assert len(run.names) <= 4
        taken.take(run)
    taken.replay()
    assert table(taker) == table(giver)


def test_a_number_that_gets_another_name_during_a_copy_moves_no_pin(stores: Open) -> None:
    giver, taker = stores("giver"), stores("taker")
    put(giver, {spread(n): a_pin("s1" if n else "old") for n in range(60)})
    number, taken = giver.names.find("old"), Taken(taker)
    for place, run in enumerate(runs_of(giver)):
        taken.take(run)
        if not place:
            put(giver, {spread(0): a_pin(epoch=1)})
            giver.sweep(NOW)
            put(giver, {spread(59): a_pin("new", epoch=1)})
    assert giver.names.find("new") == number
    assert taker.counts() == {("app", "old"): 1, ("app", "s1"): 58, ("app", "new"): 1}


def test_unused_names_of_an_older_sender_get_no_numbers(stores: Open) -> None:
    giver, taker = stores("giver"), stores("taker")
    put(giver, {spread(1): a_pin()})
    (run,) = runs_of(giver)
    Taken(taker).take(replace(run, names=(*run.names, RunName("dead"))))
    assert table(taker) == table(giver)
    assert taker.names.find("dead") is None


def test_a_sweep_keeps_the_names_of_a_copy_and_of_the_table_that_it_replaces(stores: Open) -> None:
    giver, taker = stores("giver"), stores("taker")
    put(giver, {spread(n): a_pin(f"s{n}") for n in range(60)})
    put(taker, own := {spread(200): a_pin("own")})
    taken = Taken(taker)
    for run in runs_of(giver):
        taken.take(run)
        taker.sweep(NOW)
    taken.replay()
    assert table(taker) == table(giver) | own


def test_writes_between_two_runs_keep_the_copy_and_its_sums_consistent(stores: Open) -> None:
    giver, taker = stores("giver"), stores("taker")
    put(giver, {spread(n): a_pin() for n in range(60)})
    taken = Taken(taker)
    for number, run in enumerate(runs_of(giver)):
        taken.take(run)
        put(giver, {spread(7 * number): a_pin("moved", epoch=1)})
    assert taker.buckets.checksums() == summed(taker.scan(None, 1_000)).checksums()


def test_a_bucket_that_fits_no_run_is_summed_up_by_the_receiver(stores: Open) -> None:
    giver, taker = stores("giver"), stores("taker")
    for slot in (0, 300, 600):  # Runs of 7 records hold the first bucket, and not the second.
        put(giver, {a_key(n, slot=slot): a_pin() for n in range(20 if slot == 300 else 3)})
    Taken(taker).copy(giver)
    assert table(taker) == table(giver)
    assert taker.buckets.checksums() == giver.buckets.checksums()


def test_a_giver_that_writes_to_memory_only_gives_a_whole_copy(stores: Open) -> None:
    giver, taker = stores("giver"), stores("taker")
    put(giver, {spread(n): a_pin() for n in range(0, 40, 2)})
    for number in (*range(1, 40, 2), 8):
        giver.put(spread(number), a_pin("fresh"))
    Taken(taker).copy(giver)
    assert giver.uncommitted_count
    assert table(taker) == table(giver)
    assert taker.buckets.checksums() == giver.buckets.checksums()


def test_a_bad_run_changes_nothing_and_the_copy_can_be_abandoned(stores: Open) -> None:
    giver, taker = stores("giver"), stores("taker")
    put(giver, {spread(n): a_pin() for n in range(20)})
    put(taker, {spread(99): a_pin("own")})
    copy = taker.incoming()
    first, second, *_ = runs_of(giver)
    copy.add(first, NOW)
    flags_gone = PackedPins(second.records[:38] + b"\xff" + second.records[39:])
    with pytest.raises(WireError):
        copy.add(replace(second, records=flags_gone), NOW)
    with pytest.raises(WireError, match="ascending"):
        copy.add(first, NOW)
    copy.abandon()
    assert table(taker) == {spread(99): a_pin("own")}
    put(taker, {spread(98): a_pin("own")})
    assert len(taker) == 2


def test_a_full_disk_ends_a_copy_and_not_the_table(
    stores: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    giver, taker = stores("giver"), stores("taker")
    put(giver, {spread(n): a_pin() for n in range(20)})
    put(taker, {spread(99): a_pin("own")})
    copy = taker.incoming()
    first, second, *_ = runs_of(giver)
    copy.add(first, NOW)

    def refuse(action: object) -> None:
        raise StoreError("no space left")

    with monkeypatch.context() as patch:
        patch.setattr(taker.environment, "begin_commit", refuse)
        with pytest.raises(StoreError):
            copy.add(second, NOW)
        copy.abandon()
    put(taker, {spread(98): a_pin("own")})
    assert table(taker).keys() == {spread(98), spread(99)}
    assert taker.degraded is None
