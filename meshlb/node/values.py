"""Connects the replicated key-value store to the disk, the mesh and the secrets of this node.

Its items, called values, are the keys of Redis clients and the cluster's own records, such as
certificates. A majority of the voters agrees on each change. This module opens their store on disk,
flushes it, and connects it to the consensus and to the cluster's shared clock.
"""

import random
import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import structlog
import trio

from meshlb.cluster.mesh import Mesh, wall_ms
from meshlb.cluster.values.replicated_values import ReplicatedValues, ValueSizeLimits
from meshlb.cluster.values.rounds import ValueRounds
from meshlb.cluster.values.shared_clock import SharedClock
from meshlb.config import Settings
from meshlb.core.clock.cluster_clock import ClockPeers
from meshlb.core.clock.expiries import ClockStep, StoredTime, TimeFrame
from meshlb.core.clock.restart import DRIFT_MS
from meshlb.core.consensus.agreement import Agreement
from meshlb.core.consensus.events import FitnessChanged
from meshlb.core.consensus.value import VotersList
from meshlb.core.fitness.checks import Check, Duty, Reading
from meshlb.errors import StoreError
from meshlb.files.existence import file_exists
from meshlb.net import alarms
from meshlb.net.containment import keep_running, run_once
from meshlb.net.job_thread import CommitThread
from meshlb.net.reactor import Reactor
from meshlb.store.directory import OnUnusable
from meshlb.store.integrity import Owner
from meshlb.store.values.behind_mark import AHEAD_FILE, is_marked_behind, mark_ahead, mark_behind
from meshlb.store.values.clock_file import CLOCK_FILE, migrated_time
from meshlb.store.values.lmdb_values import VALUES_FOLDER, open_values
from meshlb.views import ValuesView
from meshlb.wire.seal import Keyring
lazy from meshlb.redis.transactions.multi_key_commit import client_value_bytes

SYNC_EVERY_S: Final = 1.0
"""How often values are flushed with `flush = "second"`.

A power failure of all nodes can cost the writes of this many seconds.
"""

NO_QUOTA: Final = ValueSizeLimits(0, 0)
"""The size limits for values on a node that accepts no Redis clients."""

log = structlog.get_logger("meshlb.values")


def _last_write_ms(folder: Path) -> int:
    """Return when a file in `folder` was last written, by the wall clock then; 0 if unknown."""
    try:
        return max(file.lstat().st_mtime_ns for file in folder.iterdir()) // 1_000_000
    except OSError, ValueError:
        return 0


class NodeValues:
    """The replicated values of this node.

    Attributes:
        shared: the interface by which Redis commands and other parts read and change values.
    """

    def __init__(
        self,
        settings: Settings,
        mesh: Mesh,
        directory: Path,
        reactor: Reactor,
        *,
        keyring: Keyring,
        on_clock: Callable[[float], None],
        is_temporary: bool,
        on_unusable: OnUnusable,
    ) -> None:
        """Open the store in `directory` with the `keyring`; `run` starts to take part.

        A node takes part as a voter even if it has no Redis clients.

        Args:
            on_clock: called with the seconds by which the cluster's clock is ahead of the stick
                table's clock.
            is_temporary: whether `directory` ends with the node, so that flushes would be useless.
            on_unusable: what to do if the store is unusable.

        Raises:
            StoreError: the store cannot be opened; the message says what to do.
        """
        self._mesh = mesh
        cluster = settings.cluster
        redis_settings = settings.redis
        flush = None if is_temporary else settings.node.flush
        # Read this first, because opening the store may change the files.
        last_write_ms = _last_write_ms(directory / VALUES_FOLDER)
        self._is_flushed_late = flush == "second"
        self._store = open_values(
            directory,
            Owner("" if cluster is None else cluster.name, settings.node.name),
            keyring,
            on_unusable=on_unusable,
            is_durable=flush is not None,
        )
        self._agreement = self._new_agreement(settings, directory)
        self._clock = self._new_clock(directory, last_write_ms)
        if mesh.keys is not None:
            mesh.keys.store.bind(self._store)
            mesh.keys.clock_ms = self._clock.now_ms

        quota = NO_QUOTA
        if redis_settings:
            quota = ValueSizeLimits(
                redis_settings.max_total_bytes, redis_settings.max_value_bytes, client_value_bytes
            )
        self.shared = ReplicatedValues(
            ValueRounds(
                self._agreement,
                self._store,
                streams=mesh.value_streams,
                loop=mesh.loop,
                thread=CommitThread(reactor),
                wall_ms=self._clock.now_ms,
                on_behind=self._mark_behind,
                on_ahead=self._mark_ahead,
            ),
            quota,
        )

        self._on_clock = on_clock
        self._clock.on_change.subscribe(self._on_clock_changed)
        self.shared.rounds.on_cluster_changed.subscribe(self._clock.on_cluster_changed)
        self._mark_behind(self._agreement.is_disk_behind)
        self._clock.store()
        mesh.attach_values(self.shared)

        self._flush_failure: str | None = None
        mesh.fitness.add_sensor(self._disk_readings)
        mesh.fitness.watch(self._on_fitness_changed)
        self._on_fitness_changed()

    def _disk_readings(self) -> list[Reading]:
        """Return the results of this node's check of its own disk."""
        failure = self.shared.rounds.degraded or self._flush_failure
        # If another node's disk is slow, also report a quick disk, as proof that this node is
        # fitter.
        is_slow_elsewhere = bool(self._mesh.fitness.failing_elsewhere(Check.DISK_SLOW))
        return self.shared.rounds.disk_sensor.readings(
            self._mesh.name, failure, needs_proof=is_slow_elsewhere
        )

    def _on_fitness_changed(self) -> None:
        """Tell the consensus which members are too sick to be waited for."""
        duties_given_up_by = self._mesh.fitness.given_up
        unfit = (
            member.name
            for member in self._mesh.members()
            if Duty.AWAITED in duties_given_up_by(member.name)
        )
        self.shared.rounds.receive(FitnessChanged(frozenset(unfit)))

    def _new_agreement(self, settings: Settings, directory: Path) -> Agreement:
        """Return this node's part in the consensus on values."""
        agreement = Agreement(
            settings.node.name,
            self._store,  # One store holds both the records and the state of the consensus.
            self._store,
            random.Random(secrets.randbits(64)),
            mode="strict" if settings.cluster is None else settings.cluster.mode,
            is_flushed_late=self._is_flushed_late,
            is_behind=is_marked_behind(directory / VALUES_FOLDER),
            is_standalone=settings.cluster is None,
        )
        agreement.has_minority_changes = file_exists(directory / VALUES_FOLDER / AHEAD_FILE)
        return agreement

    def _mark_ahead(self, is_ahead: bool) -> None:
        """Record on disk whether this node has writes that the other nodes may lack."""
        folder = self._store.environment.directory
        self._mesh.disk.submit("ahead", lambda: mark_ahead(folder, is_ahead=is_ahead))

    def _mark_behind(self, is_behind: bool) -> None:
        """Record on disk whether this node lacks writes that other nodes have confirmed."""
        folder = self._store.environment.directory
        self._mesh.disk.submit("behind", lambda: mark_behind(folder, is_behind=is_behind))

    def _new_clock(self, directory: Path, last_write_ms: int) -> SharedClock:
        file = directory / VALUES_FOLDER / CLOCK_FILE
        stored_time = self._agreement.stored_time
        # A store that has been used, but has no time, is from a release up to 0.4.0.
        if stored_time is None and (self._store.key_count or self.voters_list.number):
            stored_time = migrated_time(file, min(last_write_ms, wall_ms()))
        return SharedClock(
            self._mesh,
            lambda: time.time() * 1000,
            peers=self._clock_peers,
            stored=stored_time or StoredTime(),
            has_values=lambda: self._store.key_count > 0,
            changes=lambda: self._store.committed_records,
        )

    def _clock_peers(self) -> ClockPeers:
        agreement = self._agreement
        return ClockPeers(
            agreement.voters_list.names, agreement.related_peers(), agreement.has_former_clock
        )

    def _on_clock_changed(
        self, frame: TimeFrame, stored_time: StoredTime, steps: list[ClockStep]
    ) -> None:
        """Pass a change of the cluster's clock on to the values, and to `on_clock`."""
        self.shared.rounds.use_time(frame, stored_time, steps)
        ahead_ms = self._clock.now_ms() + frame.offset_ms - self._mesh.clock.now() * 1000
        # Clocks that differ by no more than `DRIFT_MS` count as equal.
        self._on_clock(round(ahead_ms / 1000, 0) if abs(ahead_ms) > DRIFT_MS else 0.0)

    async def run(self) -> None:
        """Take part in the agreement, and maintain the store, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_once, "the cluster's clock", self._clock.run)
            nursery.start_soon(self.shared.rounds.run)
            nursery.start_soon(keep_running, "upkeep of the stores", self._flush_periodically)

    async def _flush_periodically(self) -> None:
        """With `flush = "second"`, flush the store periodically, and tell the consensus."""
        while self._is_flushed_late:
            # This is a sleep whose end is aligned with the node's other periodic work.
            await alarms.until(lambda: True, SYNC_EVERY_S)
            # Only progress that is committed can be reported, so give a pending commit a moment.
            if not self._store.is_state_written:
                await trio.sleep(SYNC_EVERY_S / 50)
            # Once the flush has succeeded, this event tells the consensus how much is on the disk.
            flush_event = self._agreement.before_flush()
            try:
                if self._store.needs_sync:
                    await trio.to_thread.run_sync(self._store.sync)
            except StoreError as error:
                if self._flush_failure is None:
                    log.error("cannot flush key-value data to disk", reason=str(error))
                self._flush_failure = str(error)
            except RuntimeError:
                pass  # No thread can be started right now.
            else:
                self._flush_failure = None
                self.shared.rounds.receive(flush_event)

    async def agree_on_time(self) -> None:
        """Wait until this node's clock agrees with that of the other members."""
        await self._clock.wait_until_set()

    @property
    def voters_list(self) -> VotersList:
        """The voters, as far as this node knows."""
        return self._agreement.voters_list

    @property
    def is_standing_by(self) -> bool:
        """Whether this node turns Redis clients away, whom its partner serves if that runs."""
        casting_voter = self._agreement.casting_voter
        return self.shared.rounds.turns_clients_away and casting_voter not in (
            None,
            self._mesh.name,
        )

    @property
    def why_not_voting(self) -> str:
        """Why others may not rely on this node as a voter yet; empty if they may.

        A voter abstains when it cannot vote on changes, as with a full disk; `abstains` has the
        reason. It cannot catch up then, so an upgrade must not wait for that.
        """
        agreement = self._agreement
        if agreement.abstains:
            return "" if agreement.is_in_sync else agreement.abstains
        return agreement.why_not_ready

    @property
    def is_only_comparing(self) -> bool:
        """Whether `why_not_voting` can only mean that other nodes have come or gone."""
        return self._agreement.is_only_comparing

    @property
    def file_bytes(self) -> int:
        """The size of the file with the values; read this property in a thread."""
        return self._store.environment.used_bytes

    def view(self) -> ValuesView:
        """Return the state for the admin API."""
        shared = self.shared
        return ValuesView(
            keys=shared.count,
            size_bytes=shared.size_bytes,
            room_bytes=shared.size_limits.total_bytes,
            written=shared.rounds.degraded is None,
            reason=shared.rounds.degraded or "",
            voters=tuple(sorted(self._agreement.voters.voters)),
            in_sync=self._agreement.is_in_sync and not self._agreement.awaited_voters,
            casting_voter=self._agreement.casting_voter or "",
            waits_for=self._agreement.awaited_partner or "",
            refuses_clients=shared.rounds.turns_clients_away,
        )

    def on_takeover_final(self) -> None:
        """Open the store's write journal, now that the previous process can no longer resume."""
        self._mesh.disk.submit("journal", self._open_journal)

    def _open_journal(self) -> None:
        try:
            self._store.open_journal(is_flushed_late=self._is_flushed_late)
        except StoreError as error:
            log.warning(
                "cannot open the write journal: writing key-value data will be slower",
                reason=str(error),
            )

    def close(self) -> None:
        """Stop taking part, and close the store; closing twice does no harm."""
        self.shared.rounds.close()
        self._store.close()
