"""Stores the backend states and settings that operators have overridden at run time.

All nodes keep the same overrides, and of two with the same target the later one wins. The target is
what is overridden: a backend, a pool or a weighted split between pools.

Suppose an operator drains web1. That override has to survive restarts, but must not stay forever
once web1 is removed. So it is kept on disk while some member has its target. Such a member
refreshes it (announces that it is in use) every few minutes. Each node forgets an override that
nobody has refreshed for a week, unless it cannot know that the target is gone. No message deletes
an override, so a node with a wrong file or clock cannot end it for the others, and gets back what
it has forgotten too early.

Spec: protocol/spec/replication.md, "Overrides".
"""

import heapq
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

import structlog

from meshlb.errors import MeshlbError, StoreError
from meshlb.hooks import LateBound, Notification
from meshlb.model import WEIGHT_MAX, BackendName, BackendState, NodeName, PoolName
from meshlb.records import dataclass
from meshlb.store.disk_queue import DiskQueue
from meshlb.store.files import NO_CLUSTER, ClusterFile
from meshlb.wire.codec import encode_message
from meshlb.wire.limits import MESSAGES_PER_FRAME_MAX
from meshlb.wire.messages import BackendOverride, Override, Payload, SettingOverride
from meshlb.wire.seal import ClusterLabel
from meshlb.wire.topics import PayloadCodec

OVERRIDES_MAX: Final = MESSAGES_PER_FRAME_MAX
"""The most overrides that a node keeps: as many as fit into one batch, on a stream and on disk.
Beyond it, those without effect are evicted; if there are none, a new override is refused.
"""

ABSENT_S_MAX: Final = 7 * 86_400
"""How long an override outlasts its target: long enough for the repair of a machine."""

REFRESH_EVERY_S: Final = 600
"""How often one of the members that have an override's target refreshes that override."""

BRIEF_ABSENCE_S: Final = 3_600
"""How long an override whose target has gone is evicted only after those not known to be in use.

A member or name server that returns also gets this long to report the target before the override
expires.
"""

VALUE_BYTES_MAX: Final = 2_048
"""The largest size of a setting's packed value, so that all overrides fit into the send buffer of a
new stream. Longer values are refused.
"""

STAMP_MS_MAX: Final = 2**64 - 1
"""The largest timestamp that a message can carry."""

OPERATOR_STATES: Final = frozenset(
    {BackendState.UP, BackendState.DRAINING, BackendState.MAINTENANCE}
)
"""The states that an operator may set; `UP` leaves the decision to health checks."""

_log = structlog.get_logger("meshlb.cluster")


class OverrideLimitError(MeshlbError):
    """An override exceeds a limit, at this node or at another one."""


class Setting[T](PayloadCodec[T]):
    """A setting that operators can override.

    Attributes:
        name: the name that identifies the setting on the wire.
    """

    def __init__(
        self, name: str, form: type[T], is_valid: Callable[[T], bool] = lambda value: True
    ) -> None:
        """Define a setting; `form` is the type of its values (see `PayloadCodec`)."""
        super().__init__(form)
        self.name = name
        self._is_valid = is_valid

    def value_of(self, override: SettingOverride | None) -> T | None:
        """Return the value of an override; None if there is none, or it is reset or malformed."""
        if override is None or not override.value:
            return None
        try:
            value = self.unpack(override.value)
        except ValueError:
            return None
        return value if self._is_valid(value) else None


WEIGHT: Final = Setting("weight", int, lambda weight: weight <= WEIGHT_MAX)
"""The setting for a backend's weight. An override's scope is the pool, its name the backend."""

POOL_MAINTENANCE: Final = Setting("pool-maintenance", int)
"""The setting that tells `meshlb maintenance --all` from the maintenance of single backends.

An override's scope is the pool, and its value the stamp of the states that this command has set.
The states alone do not show it: they reach other members one by one, and may be undone one by one.
"""

POOL_CLOSED: Final = Setting("pool-closed", bool)
"""The setting that extends `meshlb maintenance --all` to backends that join the pool later.

An override's scope is the pool. It lasts until any backend is put back into service.
"""

OverrideTarget = tuple[str, ...]
"""The key of an override: `("app", "web1")` for the state of backend web1 in pool app, or
`("weight", "app", "web1")` for a setting, with its scope and name.
"""


def target_of(override: Override) -> OverrideTarget:
    """Return the key of an override, which says what it overrides."""
    if isinstance(override, BackendOverride):
        return override.pool, override.backend
    return override.setting, override.scope, override.name


def _precedence_of(override: Override) -> tuple[int, NodeName]:
    """Return the sort key by which the later of two overrides of one target wins."""
    return override.stamp_ms, override.by


def _is_acceptable(override: Override) -> bool:
    if isinstance(override, BackendOverride):
        return override.state in OPERATOR_STATES
    return len(override.value) <= VALUE_BYTES_MAX


def _reopening(pool: PoolName, stamp_ms: int, by: NodeName) -> SettingOverride:
    return SettingOverride(POOL_CLOSED.name, pool, "", Payload(b""), stamp_ms, by)


def is_reset(override: Override) -> bool:
    """Return whether an override only undoes earlier ones."""
    if isinstance(override, BackendOverride):
        return override.state is BackendState.UP
    return not override.value


class LocalTarget(NamedTuple):
    """Describes the target of an override that exists at this node now."""

    address: str = ""
    """The address of a backend; empty for other targets."""
    is_discovered: bool = False
    """Whether service discovery found the backend, so that its name and address may be reused."""


@dataclass(slots=True)
class _Entry:
    """An override, with what this node knows about whether its target still exists."""

    override: Override
    was_in_use: bool = False
    """Whether a member is known to have had the target."""
    absent_s: int = 0
    """The seconds of this node's uptime since a member last had the target, or else since the
    override arrived.
    """
    address: str = ""
    """The backend's address when this node first saw it under this override."""
    may_be_other_machine: bool = False
    """Whether the backend may by now be another machine than the one that the operator meant."""
    has_target: bool | None = None
    """Whether this node had the target at the last check; None until this process has had it."""
    since_refresh_s: int = 0
    """The seconds since a member last refreshed the override."""

    def note_target(self, local_target: LocalTarget | None) -> None:
        """Record the target as this node has it now; None means that this node lacks it."""
        if local_target is None:
            self.has_target = None if self.has_target is None else False
            return

        # The name may now belong to another machine if a discovered backend has gone and come back,
        # or if the backend's address has changed.
        self.address = self.address or local_target.address
        if self.has_target is False:
            self.may_be_other_machine |= local_target.is_discovered
        self.may_be_other_machine |= local_target.address != self.address
        self.has_target = True


class _SavedAge(NamedTuple):
    """The fields of an `_Entry` that are saved across a restart, in addition to the override."""

    subject: OverrideTarget
    """The override's target."""
    stamp_ms: int
    is_vouched: bool
    """The value of `_Entry.was_in_use`."""
    absent_s: int
    address: str
    is_inherited: bool
    """The value of `_Entry.may_be_other_machine`."""


def ages_file(data_dir: Path | None, label: ClusterLabel) -> ClusterFile[tuple[_SavedAge, ...]]:
    """Return the file that says for how long the targets of overrides have been missing."""
    codec = PayloadCodec(tuple[_SavedAge, ...])
    return ClusterFile(
        data_dir,
        "override-ages",
        label,
        pack=codec.pack,
        unpack=codec.unpack,
        remedy="remove it",
        is_durable=False,
    )


class OverrideTargets(Protocol):
    """The backends, pools and splits of this node, to which overrides refer."""

    def locate(self, override: Override) -> LocalTarget | None:
        """Return the target of an override, or None if this node does not have it."""

    def is_undiscovered(self, override: Override) -> bool:
        """Return whether the target may be missing only because discovery fails."""


class Overrides:
    """The latest override of each backend's state and of each setting, as known to this node.

    Attributes:
        targets: bound by the part that puts the overrides in force.
        on_forgotten: called with the overrides that this node has just forgotten.
        disk: the queue that writes the files in the background.
    """

    def __init__(
        self,
        me: NodeName,
        file: ClusterFile[Iterable[Override]],
        ages: ClusterFile[tuple[_SavedAge, ...]] | None = None,
        disk: DiskQueue | None = None,
    ) -> None:
        """Load the overrides in `file`, and from `ages` for how long their targets were missing.

        Raises:
            StoreError: the saved overrides cannot be read.
        """
        self.targets: LateBound[OverrideTargets] = LateBound()
        self.on_forgotten: Notification[Sequence[Override]] = Notification()
        self._me = me
        self.disk = disk or DiskQueue()
        self._file = file
        self._ages_file = ages or ages_file(None, NO_CLUSTER)
        self._entries = {
            target_of(override): _Entry(override, was_in_use=True)
            for override in filter(_is_acceptable, file.load() or ())
        }
        # Releases up to 0.9.1 leave a pool closed in this file although they have opened it.
        closed_pools = [PoolName(closure.scope) for closure in self.settings(POOL_CLOSED)]
        for reset in sorted(self._reopenings(closed_pools), key=_precedence_of):
            self._entries[target_of(reset)] = _Entry(reset, was_in_use=True)
        self._is_saved = True
        self._ages_hash = hash(())
        """The hash of the ages that were last saved, to skip writes that would change nothing."""
        # Without this file, the week until an override expires begins again.
        with suppress(StoreError):
            for age in self._ages_file.load() or ():
                entry = self._entries.get(age.subject)
                if entry is not None and entry.override.stamp_ms == age.stamp_ms:
                    # The remaining fields of `_SavedAge` are in the order of those of `_Entry`.
                    self._entries[age.subject] = _Entry(entry.override, *age[2:])

    def make(
        self,
        pool: PoolName,
        backends: Iterable[BackendName],
        state: BackendState,
        *,
        wall_ms: int,
        is_whole_pool: bool = False,
    ) -> list[Override]:
        """Create and store overrides of these backends' state, for this node's operator.

        Each is stamped later than the backend's previous override, so that it wins. With
        `is_whole_pool`, maintenance also closes the pool, and another state opens it.

        Raises:
            OverrideLimitError: there are too many overrides; nothing has changed.
        """
        assert state in OPERATOR_STATES
        names = list(backends)
        closure_changes: list[Override] = []
        if (closure := self._closure_of(pool)) is not None:
            wall_ms = self._next_stamp(target_of(closure), wall_ms)
        if is_whole_pool and state is BackendState.MAINTENANCE:
            wall_ms = self.next_pool_stamp(pool, wall_ms=wall_ms)
            closed = POOL_CLOSED.pack(True)
            closure_changes = [
                SettingOverride(POOL_CLOSED.name, pool, "", closed, wall_ms, self._me)
            ]
        elif is_whole_pool and closure is not None:
            closure_changes = [_reopening(pool, wall_ms, self._me)]
        if is_whole_pool and closure is not None:
            # Include backends that are out of the pool for now, or they return in maintenance.
            names += [
                earlier.backend
                for earlier in self._states_of(pool)
                if earlier.stamp_ms == closure.stamp_ms and earlier.backend not in names
            ]
        states = [
            BackendOverride(pool, name, state, self._next_stamp((pool, name), wall_ms), self._me)
            for name in names
        ]
        return self._add_own([*states, *closure_changes])

    def make_setting[T](
        self, setting: Setting[T], scope: str, name: str, value: T | None, *, wall_ms: int
    ) -> SettingOverride:
        """Create and store an override of a setting; a `value` of None resets the setting.

        Raises:
            OverrideLimitError: the value is too long, or there are too many overrides.
        """
        packed = Payload(b"") if value is None else setting.pack(value)
        stamp_ms = self._next_stamp((setting.name, scope, name), wall_ms)
        override = SettingOverride(setting.name, scope, name, packed, stamp_ms, self._me)
        if not _is_acceptable(override):
            raise OverrideLimitError(
                f"an override may have up to {VALUE_BYTES_MAX:,} bytes, and this one has"
                f" {len(packed):,}. Change the configuration file instead"
            )
        self._add_own([override])
        return override

    def _add_own(self, overrides: Sequence[Override]) -> list[Override]:
        """Store overrides of this node's operator, all or none; return them with their effects."""
        # An override that cannot be encoded would keep all others from being saved.
        for override in overrides:
            encode_message(override)
        previous_entries = dict(self._entries)
        inserted = self._insert(overrides, is_in_use=True)
        to_evict = self._targets_to_evict(inserted.keys() - previous_entries.keys())
        # If a new override would itself be evicted, the table is full; a reset may be dropped.
        if any(target in inserted and not is_reset(inserted[target]) for target in to_evict):
            self._entries = previous_entries
            raise OverrideLimitError(
                f"a cluster keeps at most {OVERRIDES_MAX:,} overrides in force, and has no room"
                " for this one. Undo others, or change the configuration file instead"
            )
        self._forget(to_evict)
        self._is_saved = False
        self.save()
        return list(({target_of(override): override for override in overrides} | inserted).values())

    def _next_stamp(self, target: OverrideTarget, wall_ms: int) -> int:
        """Return a stamp that beats the target's present override, even if the clock is behind."""
        present = self.of(target)
        return min(max(wall_ms, present.stamp_ms + 1 if present else 0), STAMP_MS_MAX)

    def next_pool_stamp(self, pool: PoolName, *, wall_ms: int) -> int:
        """Return a stamp that beats the present overrides of all states in `pool`."""
        targets = [(POOL_CLOSED.name, pool, ""), *map(target_of, self._states_of(pool))]
        return max(self._next_stamp(target, wall_ms) for target in targets)

    def _states_of(self, pool: PoolName) -> list[BackendOverride]:
        """Return the overrides of states in `pool`, also of backends that it lacks now."""
        return [
            override
            for override in self.all()
            if isinstance(override, BackendOverride) and override.pool == pool
        ]

    def _closure_of(self, pool: PoolName) -> SettingOverride | None:
        """Return the override that keeps `pool` closed, or None if the pool is open."""
        closure = self.setting(POOL_CLOSED, pool, "")
        return closure if POOL_CLOSED.value_of(closure) else None

    def _reopenings(self, pools: Iterable[PoolName]) -> Iterator[Override]:
        """Yield a reset for each closed pool that has had a backend put back into service.

        Every node derives it. It must be stored, since the backend's own override expires if the
        backend is removed.
        """
        for pool in pools:
            if (closure := self._closure_of(pool)) is None:
                continue
            for later in self._states_of(pool):
                if (
                    later.state is not BackendState.MAINTENANCE
                    and later.stamp_ms > closure.stamp_ms
                ):
                    yield _reopening(pool, later.stamp_ms, later.by)

    def is_pool_maintenance(self, override: BackendOverride) -> bool:
        """Return whether `override` is a maintenance that was ordered for its whole pool."""
        stamp_ms = POOL_MAINTENANCE.value_of(self.setting(POOL_MAINTENANCE, override.pool, ""))
        if override.state is not BackendState.MAINTENANCE or stamp_ms is None:
            return False
        # An earlier stamp is from an earlier `--all`, whose states are about to be replaced.
        return override.stamp_ms <= stamp_ms

    def merge(self, overrides: Iterable[Override], *, is_in_use: bool = False) -> list[Override]:
        """Add overrides of other members, and return the new ones. `save` writes them to disk.

        `is_in_use` says that the sender has their targets.
        """
        overrides = list(overrides)
        new_targets = {
            target for target in map(target_of, overrides) if target not in self._entries
        }
        inserted = self._insert(overrides, is_in_use=is_in_use)

        # An override that is evicted on arrival was never in force, so `on_forgotten` skips it.
        to_evict = self._targets_to_evict(new_targets)
        for target in new_targets.intersection(to_evict):
            del self._entries[target]
            del inserted[target]
        self._forget([target for target in to_evict if target not in new_targets])
        if inserted:
            self._is_saved = False
        return list(inserted.values())

    def _insert(
        self, overrides: Iterable[Override], *, is_in_use: bool
    ) -> dict[OverrideTarget, Override]:
        """Store those overrides that win, regardless of the limit; return them by target."""
        inserted = {}
        for override in filter(_is_acceptable, overrides):
            target = target_of(override)
            entry = self._entries.get(target)
            if entry is None or _precedence_of(override) > _precedence_of(entry.override):
                entry = self._entries[target] = _Entry(override)
                inserted[target] = override
                if (local_target := self.targets.get().locate(override)) is not None:
                    entry.note_target(local_target)
                    entry.was_in_use = True
            if is_in_use:
                entry.was_in_use = True
                entry.absent_s = 0
                # If the sender's override is outdated, have the next `review` send ours.
                entry.since_refresh_s = 0 if override == entry.override else REFRESH_EVERY_S

        # The last but one part of a target is a backend state's pool, or a setting's scope.
        if reopenings := list(self._reopenings({PoolName(target[-2]) for target in inserted})):
            inserted |= self._insert(reopenings, is_in_use=is_in_use)
        return inserted

    def _targets_to_evict(self, new_targets: Container[OverrideTarget]) -> list[OverrideTarget]:
        """Return the targets whose overrides have to be evicted to keep the table within its limit.

        `new_targets` were only just added to the table. Overrides whose target is missing compete
        by their stamps, not by their arrival. Otherwise two members with full tables would pass
        them back and forth without end.
        """

        # The lowest rank is evicted first. Its first part is one of these classes:
        #   0: no member has had the target lately;
        #   1: a member has had the target lately, but this node lacks it;
        #   2: a reset;
        #   3: an override that is in force here.
        def eviction_rank(target: OverrideTarget) -> tuple[int, ...]:
            entry = self._entries[target]
            is_incumbent = target not in new_targets
            override = entry.override
            if self.targets.get().locate(override) is None:
                if entry.was_in_use and entry.absent_s < BRIEF_ABSENCE_S:
                    return 1, -entry.absent_s, override.stamp_ms, is_incumbent
                return 0, override.stamp_ms, is_incumbent
            if is_reset(override):
                return 2, override.stamp_ms, is_incumbent
            return 3, is_incumbent

        excess = len(self._entries) - OVERRIDES_MAX
        return heapq.nsmallest(excess, self._entries, key=eviction_rank) if excess > 0 else []

    def _forget(self, targets: Iterable[OverrideTarget]) -> None:
        if forgotten := [self._entries.pop(target).override for target in targets]:
            self._is_saved = False
            self.on_forgotten.notify(forgotten)

    def review(self, elapsed_s: int, *, reaches_all_members: bool = True) -> list[Override]:
        """Expire overrides whose targets are long gone; return the overrides to refresh now.

        Args:
            elapsed_s: the seconds since the last call.
            reaches_all_members: whether this node gets the refreshes of all members. If not, one of
                them may have a target, so nothing expires.
        """
        to_refresh = []
        last_hour_begins_s = ABSENT_S_MAX - BRIEF_ABSENCE_S
        for entry in self._entries.values():
            entry.since_refresh_s += elapsed_s
            local_target = self.targets.get().locate(entry.override)
            entry.note_target(local_target)
            if local_target is None:
                entry.absent_s += elapsed_s
                # While the target may exist unnoticed, the last hour keeps starting again.
                if entry.absent_s > last_hour_begins_s and (
                    not reaches_all_members or self.targets.get().is_undiscovered(entry.override)
                ):
                    entry.absent_s = last_hour_begins_s
                continue

            # A target that has just appeared or returned is announced at once.
            others_may_lack = entry.absent_s > 0 or not entry.was_in_use
            entry.was_in_use = True
            entry.absent_s = 0
            if others_may_lack or entry.since_refresh_s >= REFRESH_EVERY_S:
                entry.since_refresh_s = 0
                to_refresh.append(entry.override)

        self._forget(
            [target for target, entry in self._entries.items() if entry.absent_s >= ABSENT_S_MAX]
        )
        self.save()
        return to_refresh

    def note_discovery(self, pool: PoolName) -> None:
        """Check the backends of `pool` now, as one may go and return between two reviews."""
        for target, entry in self._entries.items():
            if target[-2] == pool:  # That is a backend state's pool, or a setting's scope.
                entry.note_target(self.targets.get().locate(entry.override))

    def save_ages(self) -> None:
        """Save for how long targets were missing, so that restarts do not keep overrides alive."""
        ages = tuple(
            _SavedAge(
                target,
                entry.override.stamp_ms,
                entry.was_in_use,
                entry.absent_s,
                entry.address,
                entry.may_be_other_machine,
            )
            for target, entry in self._entries.items()
        )

        def write() -> None:
            if hash(ages) != self._ages_hash:
                with suppress(StoreError):  # The next call tries again.
                    self._ages_file.save(ages)
                    self._ages_hash = hash(ages)

        self.disk.submit("ages", write)

    def save(self) -> None:
        """Queue a write of the overrides if they have changed; an error is only logged."""
        error_message = (
            "cannot save backend overrides; retrying, as this node would lose them if it stopped"
        )

        def on_written(is_saved: bool) -> None:
            self._is_saved &= is_saved  # After a failure, the next call writes again.

        if not self._is_saved:
            self._is_saved = True
            overrides = self.all()
            self.disk.submit(
                "overrides",
                lambda: self._file.try_to_save(overrides, _log.error, error_message),
                on_written,
            )

    def of(self, target: OverrideTarget) -> Override | None:
        """Return the latest override of a target, or None."""
        entry = self._entries.get(target)
        return None if entry is None else entry.override

    def latest(self, pool: PoolName, backend: BackendName) -> BackendOverride | None:
        """Return the latest override of a backend's state, or None.

        In a closed pool, that is the pool's maintenance, unless the backend has a later override.
        """
        override = self.of((pool, backend))
        assert not isinstance(override, SettingOverride)
        closure = self._closure_of(pool)
        if closure is None or (override is not None and override.stamp_ms > closure.stamp_ms):
            return override
        state = BackendState.MAINTENANCE
        return BackendOverride(pool, backend, state, closure.stamp_ms, closure.by)

    def setting(self, setting: Setting[Any], scope: str, name: str) -> SettingOverride | None:
        """Return the latest override of a setting, which may be a reset, or None."""
        override = self.of((setting.name, scope, name))
        assert not isinstance(override, BackendOverride)
        return override

    def settings(self, setting: Setting[Any]) -> list[SettingOverride]:
        """Return the latest overrides of a setting, for all scopes and names."""
        return [
            override
            for override in self.all()
            if isinstance(override, SettingOverride) and override.setting == setting.name
        ]

    def all(self) -> tuple[Override, ...]:
        """Return the latest override of each target, in the order in which targets were added."""
        return tuple([entry.override for entry in self._entries.values()])

    def values_in_force(self) -> dict[OverrideTarget, object]:
        """Return the state or packed value of each overridden target, without stamps."""
        return {
            target_of(override): (
                override.state if isinstance(override, BackendOverride) else override.value
            )
            for override in self.all()
            if not is_reset(override)
        }

    def known_in_use(self) -> list[Override]:
        """Return the overrides that were in use, or whose targets this node has or may discover.

        Only these are sent on a new stream. The others would never expire if members kept sending
        them to each other.
        """
        return [
            entry.override
            for entry in self._entries.values()
            if entry.was_in_use
            or self.targets.get().locate(entry.override) is not None
            or self.targets.get().is_undiscovered(entry.override)
        ]

    def possibly_misapplied(self) -> list[Override]:
        """Return the overrides in force for backends that may be other machines by now."""
        candidates = (
            entry.override for entry in self._entries.values() if entry.may_be_other_machine
        )
        return [
            override
            for override in candidates
            if not is_reset(override) and self.targets.get().locate(override) is not None
        ]
