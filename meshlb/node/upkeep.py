"""Background tasks of a node for its disk and its memory.

They sweep expired pins from the store, flush it, record contact with the majority, and expire
overrides. This module also tunes Python's garbage collector.
"""

import gc
import math
import time
from collections.abc import Callable
from typing import Final

import structlog
import trio

from meshlb.cluster.mesh import Mesh
from meshlb.core.clock.ticks import next_tick
from meshlb.core.pins.pin import TOMBSTONE_GRACE_S
from meshlb.errors import StoreError
from meshlb.files.disk_threads import in_own_thread
from meshlb.net import alarms
from meshlb.net.containment import Contained
from meshlb.store import LmdbPins
from meshlb.store.directory import StoreDirectory, stores_set_aside
from meshlb.store.pins.expiry import SWEEP_PINS_MAX

SWEEP_ROUND_S: Final = 60.0
"""The target duration for sweeping the whole store, as far as the limits of a step allow."""

SWEEP_STEP_S_MIN, SWEEP_STEP_S_MAX = 0.05, 0.5
"""The shortest and longest pause between two steps of a sweep, each of which checks some pins."""

CONTACT_EVERY_S: Final = 10.0
"""How often a node tells its store that it is in contact with the majority."""

DOWNTIME_GRACE_S: Final = 60.0
DOWNTIME_GRACE_S_MAX: Final = 86_400.0
"""A member keeps pins that expired while it was off for `DOWNTIME_GRACE_S` after it meets the
majority, and at most for `DOWNTIME_GRACE_S_MAX`. Its clock may be fast, and members that return
would drop the pins that it lacks."""

UNWRITTEN_EVERY_S: Final = 10.0
"""How often failed writes of overrides and secrets are retried, and free space is measured."""

REVIEW_EVERY_S: Final = 10
AGES_EVERY_S: Final = 600
"""How often a node looks for the targets of overrides, and saves how long they were missing."""

SYNC_EVERY_S: Final = 1.0
"""How often pins are flushed, and thus how many seconds of them a power failure can cost; a crash
of the node costs none."""

FORGET_EVERY_S: Final = 2.0
"""How often expired pins leave the memory."""

TOUCH_EVERY_S: Final = 5.0
"""How often the files of a temporary directory are marked as used; clean-up tools wait for days."""

log = structlog.get_logger()


async def keep_store(store: LmdbPins, mesh: Mesh) -> None:
    """Remove expired records, a few at a time, and flush the store in a thread."""
    now = trio.lowlevel.current_clock().current_time
    sync_at = now() + SYNC_EVERY_S
    write_at = now() + UNWRITTEN_EVERY_S
    contact_at = -math.inf
    downtime_s = mesh.clock.now() - (store.last_contact() or math.inf)
    is_unconfirmed = downtime_s > TOMBSTONE_GRACE_S and store.last_count() > 1
    keep_expired_until = now() + DOWNTIME_GRACE_S_MAX if is_unconfirmed else -math.inf

    available_bytes = store.environment.available_bytes()

    def measure() -> None:
        nonlocal available_bytes
        available_bytes = store.environment.available_bytes()

    def sweep_time() -> float:
        return mesh.clock.now() - (downtime_s if now() < keep_expired_until else 0.0)

    def step_s() -> float:
        if not store.needs_sweep(sweep_time()):
            return SWEEP_STEP_S_MAX
        even_s = SWEEP_ROUND_S * SWEEP_PINS_MAX / max(1, len(store))
        return min(SWEEP_STEP_S_MAX, max(SWEEP_STEP_S_MIN, even_s))

    def step() -> float | None:
        nonlocal write_at, contact_at, keep_expired_until
        table_now = mesh.clock.now()
        at = now()
        store.fit_to_disk(table_now, available_bytes)
        if store.needs_sweep(cutoff := sweep_time()):
            store.sweep(cutoff)
        store.note_wall_clock(mesh.clock.now(), time.time())
        if at >= contact_at and mesh.is_quorate and mesh.readiness()[0]:
            contact_at = at + CONTACT_EVERY_S
            keep_expired_until = min(keep_expired_until, at + DOWNTIME_GRACE_S)
            if at >= keep_expired_until:  # Until then, the next start has to keep them too.
                store.note_contact(table_now, members=mesh.count)
        if at >= write_at:
            write_at = at + UNWRITTEN_EVERY_S
            mesh.disk.submit("free space", measure)
            mesh.overrides.save()
            if mesh.keys is not None:
                mesh.keys.save()
        return None if at >= sync_at and (store.needs_sync or store.wants_journal) else step_s()

    with Contained("upkeep of the stores"):
        store.fit_to_disk(mesh.clock.now(), available_bytes)
    is_flushed = True
    while True:
        with Contained("upkeep of the stores") as steps:
            await alarms.repeat(step, step_s())
        if steps.has_failed:  # Flushes go on, so the pause does not grow.
            await trio.sleep(SWEEP_STEP_S_MAX)
        is_flushed = await _flush_pins(store, measure, was_flushed=is_flushed)
        sync_at = next_tick(now(), SYNC_EVERY_S)


async def _flush_pins(store: LmdbPins, measure: Callable[[], None], *, was_flushed: bool) -> bool:
    """Measure and flush in a thread; return whether flushes work, and log when that changes."""
    wants_journal = store.wants_journal

    def flush() -> bool:
        measure()
        store.sync()
        return wants_journal and store.prepare_journal()

    try:
        if await trio.to_thread.run_sync(flush):
            store.begin_journal()
    except StoreError as error:
        if was_flushed:
            log.error("cannot flush pins to disk", reason=str(error))
        return False
    except RuntimeError:  # No thread can be started right now.
        return was_flushed
    if not was_flushed:
        log.info("flushing pins to disk works again")
    return True


async def forget_expired_pins(mesh: Mesh) -> None:
    """Remove expired pins from the replication log, and compact their history."""

    def step() -> float:
        if mesh.pins.replication.trim(mesh.clock.now()):
            return SWEEP_STEP_S_MIN
        mesh.pins.history.pack_expired(mesh.clock.now())
        return FORGET_EVERY_S

    await alarms.repeat(step, FORGET_EVERY_S)


async def keep_overrides(mesh: Mesh) -> None:
    """Age overrides by counting steps, so that no clock jump or suspension expires one."""
    running_s = 0

    def step() -> float:
        nonlocal running_s
        running_s += REVIEW_EVERY_S
        mesh.review_overrides(REVIEW_EVERY_S)
        if running_s % AGES_EVERY_S == 0:
            mesh.overrides.save_ages()
        return REVIEW_EVERY_S

    try:
        await alarms.repeat(step, REVIEW_EVERY_S)
    finally:
        mesh.overrides.save_ages()


async def keep_temporary(directory: StoreDirectory) -> None:
    """Keep clean-up tools from deleting the files of a running node; see `StoreDirectory.touch`."""
    while directory.is_temporary:
        await in_own_thread(directory.touch)
        await trio.sleep(TOUCH_EVERY_S)


async def watch_unusable(directory: StoreDirectory) -> None:
    """List the stores that were set aside, for a finding, until an operator has removed them."""
    directory.unusable = await in_own_thread(lambda: stores_set_aside(directory.path))
    while directory.unusable:
        await trio.sleep(UNWRITTEN_EVERY_S)
        directory.unusable = await in_own_thread(lambda: stores_set_aside(directory.path))


COLLECT_AFTER: Final = (2_000, 5, 20)
"""Thresholds of the garbage collector. Collecting the youngest objects less often halves the cost.
A full collection stops a node with full caches for 60 ms and finds little: it runs after 200,000
new objects instead of 70,000."""


def freeze_gc() -> None:
    """Exempt all present objects from garbage collection, as they live as long as the node.

    Present garbage stays too: there is little of it, and searching all modules for it would take up
    to 100 ms.
    """
    gc.freeze()
    gc.set_threshold(*COLLECT_AFTER)
    gc.enable()


async def review_fitness(mesh: Mesh) -> None:
    """Read the sensors of a node without a cluster each second, for its findings."""

    def step() -> float:
        mesh.fitness.review()
        return 1.0

    await alarms.repeat(step, 1.0)
