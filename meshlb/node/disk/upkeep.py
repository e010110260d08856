"""Background tasks of a node for its disk.

They sweep expired pins from the store, flush the store, record when the node was last in contact
with the majority, and look after the other files in `data_dir`.
"""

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

SYNC_EVERY_S: Final = 1.0
"""How often pins are flushed, and thus how many seconds of them a power failure can cost.

A crash of the node's process costs none.
"""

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
        cutoff = contact.sweep_cutoff(table_now)
        if is_sweeping := store.needs_sweep(cutoff):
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
        if is_flush_due:
            return None
        return next_pause_s() if is_sweeping else SWEEP_STEP_S_MAX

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
