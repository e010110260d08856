"""Background tasks of a node for its disk and its memory.

They sweep expired pins from the store, flush the store, record when the node was last in contact
with the majority, and expire operators' overrides. This module also tunes Python's garbage
collector.
"""

import gc
import time
from collections.abc import Callable
from typing import Final

import structlog
import trio

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.pins.last_contact import ContactRecorder
from meshlb.core.clock.ticks import next_tick
from meshlb.errors import StoreError
from meshlb.files.disk_threads import in_own_thread
from meshlb.net import alarms
from meshlb.net.containment import Contained
from meshlb.store import LmdbPins
from meshlb.store.directory import StoreDirectory, stores_set_aside
from meshlb.store.pins.expiry import SWEEP_PINS_MAX

SWEEP_ROUND_S: Final = 60.0
"""How long a sweep of the whole store should take, as far as the limits of one step allow."""

SWEEP_STEP_S_MIN, SWEEP_STEP_S_MAX = 0.05, 0.5
"""The shortest and longest pause between two steps of a sweep, each of which checks some pins."""

DISK_CHECK_EVERY_S: Final = 10.0
"""How often failed writes of overrides and secrets are retried, and free space is measured."""

REVIEW_EVERY_S: Final = 10
"""How often a node checks whether the targets of overrides, such as backends, still exist."""

SAVE_AGES_EVERY_S: Final = 600
"""How often a node saves for how long the targets of overrides have been missing."""

SYNC_EVERY_S: Final = 1.0
"""How often pins are flushed, and thus how many seconds of them a power failure can cost.

A crash of the node's process costs none.
"""

FORGET_EVERY_S: Final = 2.0
"""How often expired pins are removed from memory."""

TOUCH_EVERY_S: Final = 5.0
"""How often the files of a temporary directory are marked as used; clean-up tools wait for days."""

log = structlog.get_logger()


async def maintain_pin_store(store: LmdbPins, mesh: Mesh) -> None:
    """Sweep expired pins from the store, a few at a time, and flush the store in a thread.

    The same loop records contact with the majority, and retries failed writes of small files.
    """
    now = trio.lowlevel.current_clock().current_time
    sync_at = now() + SYNC_EVERY_S
    retry_writes_at = now() + DISK_CHECK_EVERY_S
    contact = ContactRecorder(store.contact, mesh.clock.now())
    available_bytes = store.environment.available_bytes()

    def measure_free_space() -> None:
        nonlocal available_bytes
        available_bytes = store.environment.available_bytes()

    def next_pause_s() -> float:
        """Return the pause before the next step."""
        if not store.needs_sweep(contact.sweep_cutoff(mesh.clock.now())):
            return SWEEP_STEP_S_MAX
        # At this pace, the steps cover the whole store in `SWEEP_ROUND_S`.
        paced_s = SWEEP_ROUND_S * SWEEP_PINS_MAX / max(1, len(store))
        return min(SWEEP_STEP_S_MAX, max(SWEEP_STEP_S_MIN, paced_s))

    def step() -> float | None:
        """Do what is due; return the pause before the next step, or None to stop for a flush."""
        nonlocal retry_writes_at
        # `mesh.clock` is the stick table's clock, by which pins expire; `now` is trio's clock.
        table_now = mesh.clock.now()
        step_at = now()
        store.update_quota(table_now, available_bytes)
        if store.needs_sweep(cutoff := contact.sweep_cutoff(table_now)):
            store.sweep(cutoff)
        # If the wall clock has jumped, this saves its offset from the stick table's clock.
        store.contact.note_wall_clock(mesh.clock.now(), time.time())

        # `readiness()[0]` says whether the stick table is in sync.
        if contact.is_due(table_now) and mesh.readiness()[0]:
            contact.record(table_now, is_quorate=mesh.is_quorate, members=mesh.member_count)

        if step_at >= retry_writes_at:
            retry_writes_at = step_at + DISK_CHECK_EVERY_S
            mesh.disk.submit("free space", measure_free_space)
            mesh.overrides.save()
            if mesh.keys is not None:
                mesh.keys.save()

        is_flush_due = step_at >= sync_at and (store.needs_sync or store.wants_journal)
        return None if is_flush_due else next_pause_s()

    with Contained("upkeep of the stores"):
        store.update_quota(mesh.clock.now(), available_bytes)
    flushes_work = True
    while True:
        with Contained("upkeep of the stores") as containment:
            await alarms.repeat(step, next_pause_s())
        # After a bug the pause is short and does not grow, because flushes have to go on.
        if containment.has_failed:
            await trio.sleep(SWEEP_STEP_S_MAX)
        flushes_work = await _flush_pins(store, measure_free_space, last_flush_worked=flushes_work)
        sync_at = next_tick(now(), SYNC_EVERY_S)


async def _flush_pins(
    store: LmdbPins, measure_free_space: Callable[[], None], *, last_flush_worked: bool
) -> bool:
    """Measure the free space and flush the pins in a thread; return whether flushes work.

    The same call opens the store's write-ahead journal if that is due. Only a change between
    success and failure is logged.
    """
    wants_journal = store.wants_journal

    def flush() -> bool:
        measure_free_space()
        store.sync()
        return wants_journal and store.prepare_journal()

    try:
        if await trio.to_thread.run_sync(flush):
            store.begin_journal()
    except StoreError as error:
        if last_flush_worked:
            log.error("cannot flush pins to disk", reason=str(error))
        return False
    except RuntimeError:  # No thread can be started right now.
        return last_flush_worked
    if not last_flush_worked:
        log.info("flushing pins to disk works again")
    return True


async def forget_expired_pins(mesh: Mesh) -> None:
    """Remove expired pins from the replication log, and compact their history."""

    def step() -> float:
        if mesh.pins.replication.trim(mesh.clock.now()):
            return SWEEP_STEP_S_MIN  # More may be left to remove.
        mesh.pins.history.archive_expired(mesh.clock.now())
        return FORGET_EVERY_S

    await alarms.repeat(step, FORGET_EVERY_S)


async def age_overrides(mesh: Mesh) -> None:
    """Age the overrides whose targets are missing, so that they expire in the end.

    Age is measured by counting steps, so that no clock jump or suspension expires an override.
    """
    running_s = 0

    def step() -> float:
        nonlocal running_s
        running_s += REVIEW_EVERY_S
        mesh.review_overrides(REVIEW_EVERY_S)
        if running_s % SAVE_AGES_EVERY_S == 0:
            mesh.overrides.save_ages()
        return REVIEW_EVERY_S

    try:
        await alarms.repeat(step, REVIEW_EVERY_S)
    finally:
        mesh.overrides.save_ages()


async def touch_temporary_directory(directory: StoreDirectory) -> None:
    """Keep clean-up tools from deleting the files of a running node; see `StoreDirectory.touch`."""
    while directory.is_temporary:
        await in_own_thread(directory.touch)
        await trio.sleep(TOUCH_EVERY_S)


async def watch_unusable_stores(directory: StoreDirectory) -> None:
    """List the damaged stores that were set aside, for `meshlb status`, until they are deleted."""
    directory.unusable_stores = await in_own_thread(lambda: stores_set_aside(directory.path))
    while directory.unusable_stores:
        await trio.sleep(DISK_CHECK_EVERY_S)
        directory.unusable_stores = await in_own_thread(lambda: stores_set_aside(directory.path))


GC_THRESHOLDS: Final = (2_000, 5, 20)
"""The thresholds of the garbage collector's three generations.

Collecting the youngest objects less often halves the cost. A full collection stops a node with full
caches for 60 ms and finds little, so it runs after 200,000 new objects instead of 70,000.
"""


def freeze_gc() -> None:
    """Exempt all present objects from garbage collection, as they live as long as the node.

    Present garbage stays too: there is little of it, and searching all modules for it would take up
    to 100 ms.
    """
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    gc.enable()


async def review_fitness(mesh: Mesh) -> None:
    """Run the self-checks of a node without a cluster each second, for `meshlb status`."""

    def step() -> float:
        mesh.fitness.review()
        return 1.0

    await alarms.repeat(step, 1.0)
