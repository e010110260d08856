"""Copies as replication sees them: what is told, what is dropped, and what ends one."""

import dataclasses
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from meshlb.cluster.pins.table_transfer import CopySender
from meshlb.core.pins.pin import Pin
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
        super().__init__(self.store)
        self.replication.on_stream_opened(A)
        self.replication.on_ack(A, DeltaAck(BootId(0), 0))
        self.replication.merge_old_record = self._merge

    def _merge(self, key: SessionKey, pin: Pin) -> bool:
        self.store.put(key, pin)
        return True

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


def test_pins_of_a_replaced_table_are_replicated_unless_deleted_meanwhile(
    receiver: CopyReceiver,
) -> None:
    for number, stamp_ms in ((1, 50), (2, 50), (3, 200)):
        receiver.store.put(a_key(number), pin(stamp_ms=stamp_ms))
    receiver.store.put(a_key(4), replace(pin(stamp_ms=300), expires_at=5.0))
    receiver.store.commit()
    receiver.theirs.put(a_key(2), pin(stamp_ms=50))
    receiver.theirs.commit()
    receiver.replication.away_since_ms = 100
    receiver.copy(now=10.0)
    assert receiver.told() == [a_key(3)]
    assert [k for k, _ in receiver.store.scan(None, 10)] == [a_key(2), a_key(3)]
    assert receiver.replication.has_pulled_synced
    assert receiver.replication.away_since_ms is None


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
