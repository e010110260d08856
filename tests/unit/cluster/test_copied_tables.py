"""Copies as replication sees them: what is told, what is dropped, and what ends one."""

import dataclasses
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from meshlb.cluster.pins.table_transfer import CopySender
from meshlb.core.pins.pin import Pin, same_pin
from meshlb.model import BootId, SessionKey
from meshlb.store import LmdbPins
from meshlb.store.pins.bulk import LIFETIME_MS_MAX
from meshlb.wire.messages import Delta, DeltaAck, PackedEnds, PackedPins, PullRequest, TableRun
from tests.fakes.pins import a_key
from tests.unit.cluster.pins.replicator import A, Replicator, pin


class CopyReceiver(Replicator):
    """A node with a real store, which receives a copy of a peer's table, `theirs`."""

    def __init__(self, folder: Path) -> None:
        self.store, self.theirs = LmdbPins(folder / "own"), LmdbPins(folder / "theirs")
        self.restart()

    def restart(self) -> None:
        """Start again with the same store."""
        super().__init__(self.store)
        self.replication.on_stream_opened(A)
        self.replication.on_ack(A, DeltaAck(BootId(0), 0))

    def _merge(self, key: SessionKey, pin: Pin) -> bool:
        copied = self.store.get(key)
        self.store.put(key, pin)
        return copied is None or not same_pin(copied, pin)

    def copy(self, *, now: float = 0.0) -> None:
        """All runs of a copy, and what it has replaced."""
        self.replication.pull(A, is_synced=True, now=now, may_copy=True)
        request = next(m for _, m in self.sent if isinstance(m, PullRequest))
        assert request.packed
        run = CopySender(self.theirs, request.request).next_part(stamp_ms=0, now=now)
        self.replication.on_table_run(A, run, now)
        while self.replication.is_replaying:
            self.replication.replay(now)

    def told(self) -> list[SessionKey]:
        self.flush(A)
        return [record.key for m in self.said(A) if isinstance(m, Delta) for record in m.pins]


@pytest.fixture
def receiver(tmp_path: Path) -> Iterator[CopyReceiver]:
    receiver = CopyReceiver(tmp_path)
    yield receiver
    receiver.store.close()
    receiver.theirs.close()


BACK_AT = 10_000.0


def lasting(*, stamp_ms: int = 50, for_s: float = 600.0) -> Pin:
    return replace(pin(stamp_ms=stamp_ms), expires_at=BACK_AT + for_s)


def fill(store: LmdbPins, pins: dict[int, Pin]) -> None:
    for number, each in pins.items():
        store.put(a_key(number), each)
    store.commit()


def test_pins_of_a_replaced_table_are_replicated_unless_deleted_meanwhile(
    receiver: CopyReceiver,
) -> None:
    made_since = lasting(stamp_ms=10_000_000)
    fill(receiver.store, {1: lasting(), 2: lasting(), 3: made_since, 4: lasting(for_s=-500.0)})
    fill(receiver.theirs, {2: lasting()})
    receiver.come_back(left_at=0.1, now=BACK_AT)
    receiver.copy(now=BACK_AT)
    assert receiver.told() == [a_key(3)]
    assert [k for k, _ in receiver.store.scan(None, 10)] == [a_key(2), a_key(3)]
    assert receiver.replication.has_pulled_synced
    assert not receiver.replication.absence.has_outlasted_tombstones


def test_a_copy_of_an_old_disk_deletes_nothing_and_its_owner_hears_of_later_uses(
    receiver: CopyReceiver,
) -> None:
    fill(receiver.store, {1: lasting(), 2: lasting(), 3: lasting()})
    fill(receiver.theirs, {2: lasting(for_s=599.0), 3: lasting(for_s=9.0)})
    receiver.come_back(left_at=0.1, now=BACK_AT, has_peer_run_on=False)
    receiver.copy(now=BACK_AT)
    assert receiver.told() == [a_key(1), a_key(3)]


@pytest.mark.parametrize("has_peer_run_on", [True, False])
def test_a_replay_that_a_crash_has_interrupted_leaves_the_decision_to_the_next_pull(
    receiver: CopyReceiver, has_peer_run_on: bool
) -> None:
    fill(receiver.store, {1: lasting()})
    receiver.replication.pull(A, is_synced=True, now=BACK_AT, may_copy=True)
    run = CopySender(receiver.theirs, 1).next_part(stamp_ms=0, now=BACK_AT)
    receiver.replication.on_table_run(A, run, BACK_AT)

    receiver.restart()
    receiver.come_back(left_at=0.1, now=BACK_AT, has_peer_run_on=has_peer_run_on)
    while receiver.replication.is_replaying:
        receiver.replication.replay(BACK_AT)
    assert receiver.told() == []
    receiver.copy(now=BACK_AT)
    kept = [] if has_peer_run_on else [a_key(1)]
    assert receiver.told() == [key for key, _ in receiver.store.scan(None, 10)] == kept


def test_pins_received_during_a_copy_to_an_empty_node_are_not_replicated_again(
    receiver: CopyReceiver,
) -> None:
    receiver.replication.pull(A, is_synced=True, now=0.0, may_copy=True)
    receiver.store.put(a_key(1), pin())
    receiver.store.commit()
    run = CopySender(receiver.theirs, 1).next_part(stamp_ms=0, now=0.0)
    receiver.replication.on_table_run(A, run, 0.0)
    receiver.replication.replay(0.0)
    assert receiver.store.get(a_key(1)) == pin()
    assert receiver.told() == []


def test_a_copy_that_comes_to_nothing_is_followed_by_chunks(receiver: CopyReceiver) -> None:
    receiver.replication.pull(A, is_synced=True, now=0.0, may_copy=True)
    bad = TableRun(1, 0, 0, (), PackedPins(bytes(39)), PackedEnds(b""), (), last=False)
    receiver.replication.on_table_run(A, bad, 0.0)
    assert receiver.replication.pulling_from is None
    receiver.said(A)
    receiver.replication.pull(A, is_synced=True, now=0.0, may_copy=True)
    assert receiver.said(A) == [PullRequest(2, packed=False)]


def test_a_copy_ends_with_its_stream_or_when_it_stalls_but_not_once_it_is_in_use(
    receiver: CopyReceiver,
) -> None:
    receiver.store.put(a_key(1), pin())
    receiver.store.commit()
    receiver.replication.pull(A, is_synced=True, now=0.0, may_copy=True)
    run = CopySender(receiver.theirs, 1).next_part(stamp_ms=0, now=0.0)
    receiver.replication.on_table_run(A, replace(run, last=False), 0.0)
    receiver.replication.on_stream_closed(A)
    assert receiver.replication.pulling_from is None
    assert receiver.store.get(a_key(1)) == pin()
    receiver.replication.on_stream_opened(A)
    receiver.replication.pull(A, is_synced=True, now=0.0, may_copy=True)
    receiver.replication.on_table_run(A, replace(run, request=2), 0.0)
    receiver.replication.on_stream_closed(A)
    receiver.replication.give_up_stalled(100.0)
    assert receiver.replication.is_replaying
    receiver.replication.replay(100.0)
    assert receiver.store.get(a_key(1)) == pin()


@pytest.mark.parametrize(("lifetimes", "is_taken"), [(0.5, True), (8, False)])
def test_a_copy_with_a_pin_that_lives_too_long_is_refused(
    receiver: CopyReceiver, lifetimes: float, is_taken: bool
) -> None:
    receiver.theirs.put(
        a_key(1), dataclasses.replace(pin(), expires_at=lifetimes * LIFETIME_MS_MAX / 1_000)
    )
    receiver.theirs.commit()
    receiver.copy()
    assert (receiver.store.get(a_key(1)) is not None) == is_taken
