"""A store is swept and flushed, and overrides are kept, for as long as a node lives."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from meshlb.cluster.pins import last_contact
from meshlb.cluster.pins.last_contact import CONTACT_EVERY_S, DOWNTIME_GRACE_S
from meshlb.errors import StoreError
from meshlb.node.disk.upkeep import (
    SWEEP_PINS_MAX,
    SWEEP_ROUND_S,
    SWEEP_STEP_S_MIN,
    maintain_pin_store,
)
from meshlb.store.disk_queue import DiskQueue
from tests.tasks import running_tasks


class Store:
    def __init__(self) -> None:
        self.swept: list[float] = []
        self.contacts: list[float] = []
        self.has_served_in_minority = False
        self.flushed = 0
        self.fails = False
        self.environment = self.contact = self
        self.needs_sync = True
        self.wants_journal = False

    def last_contact(self) -> float | None:
        return max(self.contacts, default=None)

    def last_member_count(self) -> int:
        return 3

    def needs_sweep(self, now: float) -> bool:
        return True

    def __len__(self) -> int:
        return 0

    def sweep(self, now: float) -> None:
        self.swept.append(now)

    def note_contact(self, now: float, *, members: int) -> None:
        assert members == 3
        self.contacts.append(now)

    def note_minority(self) -> None:
        self.has_served_in_minority = True

    def available_bytes(self) -> int:
        return 0

    def update_quota(self, now: float, available_bytes: int) -> None:
        pass

    def note_wall_clock(self, now: float, wall_s: float) -> None:
        pass

    def sync(self) -> None:
        self.flushed += 1
        if self.fails:
            raise StoreError("the disk is gone")


class Mesh:
    def __init__(self, *, quorate: bool) -> None:
        self.is_quorate = quorate
        self.member_count = 3
        self.clock = self.overrides = self
        self.keys, self.disk = None, DiskQueue()
        self.words_kept = 0

    def now(self) -> float:
        return trio.current_time()

    def save(self) -> None:
        self.words_kept += 1

    def readiness(self) -> tuple[bool, str]:
        return True, ""


@asynccontextmanager
async def kept(store: Store, *, quorate: bool = True) -> AsyncIterator[Mesh]:
    mesh: Any = Mesh(quorate=quorate)
    kept_store: Any = store
    async with running_tasks() as nursery:
        nursery.start_soon(maintain_pin_store, kept_store, mesh)
        yield mesh


async def until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - a fake counts
        await trio.sleep(1)


@pytest.mark.parametrize("fails", [False, True])
async def test_the_store_is_swept_and_flushed_even_after_a_failed_flush(
    autojump_clock: trio.testing.MockClock, fails: bool
) -> None:
    store = Store()
    store.fails = fails
    async with kept(store):
        await until(lambda: store.flushed > 2)
        assert len(store.swept) > store.flushed


async def test_contact_is_recorded_periodically_and_only_with_a_majority(
    autojump_clock: trio.testing.MockClock,
) -> None:
    with_it, without = Store(), Store()
    async with kept(with_it), kept(without, quorate=False):
        await until(lambda: len(with_it.contacts) == 3)
        assert with_it.contacts[2] - with_it.contacts[0] >= 2 * CONTACT_EVERY_S
        assert without.swept
        assert without.contacts == []
        assert without.has_served_in_minority
        assert not with_it.has_served_in_minority


async def test_operator_overrides_are_persisted_periodically(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with kept(Store()) as mesh:
        await until(lambda: mesh.words_kept == 3)


async def test_a_large_store_is_swept_more_often(autojump_clock) -> None:
    class Large(Store):
        def __len__(self) -> int:
            return round(SWEEP_PINS_MAX * SWEEP_ROUND_S / SWEEP_STEP_S_MIN)

    store = Large()
    async with kept(store):
        await trio.sleep(3.5 * SWEEP_STEP_S_MIN)
    assert len(store.swept) == 3


@pytest.mark.parametrize(("quorate", "kept_s"), [(True, DOWNTIME_GRACE_S), (False, 200)])
async def test_pins_that_expired_during_a_long_pause_are_kept_for_a_while(
    autojump_clock, monkeypatch, quorate: bool, kept_s: float
) -> None:
    monkeypatch.setattr(last_contact, "DOWNTIME_GRACE_S_MAX", 200)
    store = Store()
    store.contacts, store.needs_sync = [-100_000.0], False
    async with kept(store, quorate=quorate):
        await trio.sleep(kept_s - 1)
        assert max(store.swept) < 0
        await trio.sleep(5)
        assert store.swept[-1] > kept_s
