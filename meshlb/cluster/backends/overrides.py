"""Operators' overrides of backend states and settings, the same on all nodes: the latest one wins.

Suppose an operator drains web1. That override has to survive restarts, but must not stay forever
once web1 is removed. So it is kept on disk while some member has its target: the backend, pool
or split. Such a member refreshes it (announces that it is in use) every few minutes, and each
node forgets an override that nobody has refreshed for a week, unless it cannot know that the
target is gone. No message deletes one, so a node with a wrong file or clock cannot end it for the
others, and gets back what it has forgotten too early.

Spec: protocol/spec/replication.md, "Overrides".
"""

import heapq
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import structlog

from meshlb.errors import MeshlbError, StoreError
from meshlb.model import WEIGHT_MAX, BackendName, BackendState, NodeName, PoolName
from meshlb.records import dataclass
from meshlb.store.disk_queue import DiskQueue
from meshlb.store.files import NO_CLUSTER, ClusterFile
from meshlb.wire.limits import MESSAGES_PER_FRAME_MAX
from meshlb.wire.messages import BackendOverride, Override, Payload, SettingOverride
from meshlb.wire.seal import ClusterLabel
from meshlb.wire.topics import PayloadCodec

OVERRIDES_MAX: Final = MESSAGES_PER_FRAME_MAX
"""The number of states and settings with an override: as many as fit one batch, on a stream and on
disk. Beyond it, those without effect are evicted; if there are none, a new one is refused."""

ABSENT_S_MAX: Final = 7 * 86_400
"""How long an override outlasts its target: long enough for the repair of a machine."""

REFRESH_EVERY_S: Final = 600
"""How often one of the members that have a target says so."""

BRIEF_ABSENCE_S: Final = 3_600
"""For this long after its target has gone, eviction prefers overrides not known to be in use.

A member or name server that returns also gets this long to report the target before it expires.
"""

VALUE_BYTES_MAX: Final = 2_048
"""The size of a setting's packed value, so that all overrides fit the outbox of a new stream.
Longer ones are refused."""

STAMP_MS_MAX: Final = 2**64 - 1
"""The largest timestamp that a message can carry."""

OPERATOR_STATES: Final = frozenset(
    {BackendState.UP, BackendState.DRAINING, BackendState.MAINTENANCE}
)
"""The states that an operator may set; `UP` leaves the decision to health checks."""

_log = structlog.get_logger("meshlb.cluster")


T = TypeVar("T")


class OverrideLimitError(MeshlbError):
    """An override exceeds a limit, at this node or at another one."""


class Setting(PayloadCodec[T]):
    """A setting that operators can override.

    Attributes:
        name: the name that identifies the setting on the wire.
    """

    def __init__(
        self, name: str, form: type[T], is_valid: Callable[[T], bool] = lambda value: True
    ) -> None:
        """`form` is the type of its values; see `PayloadCodec`."""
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
"""The weight of a backend; its scope is the pool."""

OverrideTarget = tuple[str, ...]
"""What is overridden: `("app", "web1")` is a state, `("weight", "app", "web1")` a setting."""


def target_of(override: Override) -> OverrideTarget:
    """Return what an override is about."""
    if isinstance(override, BackendOverride):
        return override.pool, override.backend
    return override.setting, override.scope, override.name


def _order_of(override: Override) -> tuple[int, NodeName]:
    return override.stamp_ms, override.by


def _is_acceptable(override: Override) -> bool:
    if isinstance(override, BackendOverride):
        return override.state in OPERATOR_STATES
    return len(override.value) <= VALUE_BYTES_MAX


def is_reset(override: Override) -> bool:
    """Return whether an override only undoes earlier ones."""
    if isinstance(override, BackendOverride):
        return override.state is BackendState.UP
    return not override.value


class Sighting(NamedTuple):
    """The target of an override, as this node has it now."""

    address: str = ""
    """The address of a backend; empty for other targets."""
    is_discovered: bool = False
    """Whether service discovery found the backend, so that its name and address may be reused."""


@dataclass(slots=True)
class _Entry:
    override: Override
    was_in_use: bool = False
    """Whether a member is known to have had the target."""
    absent_s: int = 0
    """Seconds of this node's uptime since a member last had the target, or since arrival."""
    address: str = ""
    """Where this node first saw the backend under this override."""
    is_inherited: bool = False
    """Whether the backend may be another machine than the one that the operator meant."""
    is_here: bool | None = None
    """Whether this node had the target when it last looked; None until this process has had it."""
    quiet_s: int = 0
    """The time since a member last refreshed it."""

    def see(self, sighting: Sighting | None) -> None:
        """Note whether this node has the target."""
        if sighting is None:
            self.is_here = None if self.is_here is None else False
            return
        self.address = self.address or sighting.address
        if self.is_here is False:
            self.is_inherited |= sighting.is_discovered
        self.is_inherited |= sighting.address != self.address
        self.is_here = True


class _Age(NamedTuple):
    """What a restart keeps of an `_Entry`, in addition to the override."""

    subject: OverrideTarget
    stamp_ms: int
    is_vouched: bool
    absent_s: int
    address: str
    is_inherited: bool


def ages_file(data_dir: Path | None, label: ClusterLabel) -> ClusterFile[tuple[_Age, ...]]:
    """Return the file that says for how long the targets of overrides have been missing."""
    codec = PayloadCodec(tuple[_Age, ...])
    return ClusterFile(
        data_dir,
        "override-ages",
        label,
        pack=codec.pack,
        unpack=codec.unpack,
        remedy="remove it",
        is_durable=False,
    )


class Overrides:
    """The latest override of each backend's state and of each setting, as known to this node.

    Attributes:
        locate: returns the target of an override, or None if this node does not have it.
        is_undiscovered: returns whether a target may be missing only because discovery fails.
        on_ended: called with the overrides that this node has just forgotten.
        disk: writes the files.
    """

    def __init__(
        self,
        me: NodeName,
        file: ClusterFile[Iterable[Override]],
        ages: ClusterFile[tuple[_Age, ...]] | None = None,
        disk: DiskQueue | None = None,
    ) -> None:
        """Load the overrides in `file`.

        Raises:
            StoreError: the saved overrides cannot be read.
        """
        self.locate: Callable[[Override], Sighting | None] = lambda override: Sighting()
        self.is_undiscovered: Callable[[Override], bool] = lambda override: False
        self.on_ended: Callable[[Sequence[Override]], None] = lambda overrides: None
        self._me = me
        self.disk = disk or DiskQueue()
        self._file = file
        self._ages = ages or ages_file(None, NO_CLUSTER)
        self._latest = {
            target_of(override): _Entry(override, was_in_use=True)
            for override in filter(_is_acceptable, file.load() or ())
        }
        self._is_saved = True
        self._ages_hash = hash(())
        with suppress(StoreError):  # Without the file, the week begins again.
            for age in self._ages.load() or ():
                entry = self._latest.get(age.subject)
                if entry is not None and entry.override.stamp_ms == age.stamp_ms:
                    self._latest[age.subject] = _Entry(entry.override, *age[2:])

    def make(
        self, pool: PoolName, backends: Iterable[BackendName], state: BackendState, *, wall_ms: int
    ) -> list[BackendOverride]:
        """Create overrides for this node's operator, later than all others of these backends.

        Raises:
            OverrideLimitError: there are too many overrides; nothing has changed.
        """
        assert state in OPERATOR_STATES
        overrides = [
            BackendOverride(pool, name, state, self._next_stamp((pool, name), wall_ms), self._me)
            for name in backends
        ]
        self._add_own(overrides)
        return overrides

    def make_setting(
        self, setting: Setting[T], scope: str, name: str, value: T | None, *, wall_ms: int
    ) -> SettingOverride:
        """Create an override of a setting for this node's operator; None resets the setting.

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

    def _add_own(self, overrides: Sequence[Override]) -> None:
        before = dict(self._latest)
        new = self._insert(overrides, is_in_use=True)
        surplus = self._surplus(new.keys() - before.keys())
        if any(target in new and not is_reset(new[target]) for target in surplus):
            self._latest = before
            raise OverrideLimitError(
                f"a cluster keeps at most {OVERRIDES_MAX:,} overrides in force, and has no room"
                " for this one. Undo others, or change the configuration file instead"
            )
        self._forget(surplus)
        self._is_saved = False
        self.save()

    def _next_stamp(self, target: OverrideTarget, wall_ms: int) -> int:
        known = self.of(target)
        return min(max(wall_ms, known.stamp_ms + 1 if known else 0), STAMP_MS_MAX)

    def merge(self, overrides: Iterable[Override], *, is_in_use: bool = False) -> list[Override]:
        """Add overrides of other members, and return the new ones. `save` writes them to disk.

        `is_in_use` says that the sender has their targets.
        """
        overrides = list(overrides)
        added = {target for target in map(target_of, overrides) if target not in self._latest}
        new = self._insert(overrides, is_in_use=is_in_use)
        surplus = self._surplus(added)
        for target in added.intersection(surplus):
            del self._latest[target], new[target]
        self._forget([target for target in surplus if target not in added])
        self._is_saved &= not new
        return list(new.values())

    def _insert(
        self, overrides: Iterable[Override], *, is_in_use: bool
    ) -> dict[OverrideTarget, Override]:
        new = {}
        for override in filter(_is_acceptable, overrides):
            entry = self._latest.get(target := target_of(override))
            if entry is None or _order_of(override) > _order_of(entry.override):
                entry = self._latest[target] = _Entry(override)
                new[target] = override
                if (sighting := self.locate(override)) is not None:
                    entry.see(sighting)
                    entry.was_in_use = True
            if is_in_use:
                entry.was_in_use = True
                entry.absent_s = 0
                # If the sender's override is outdated, make ours due at the next review.
                entry.quiet_s = 0 if override == entry.override else REFRESH_EVERY_S
        return new

    def _surplus(self, added: Container[OverrideTarget]) -> list[OverrideTarget]:
        """Return the targets that have to give way for the table to be within its limit.

        Overrides without a target compete by their stamps, not by their arrival. Otherwise two
        members with full tables would pass them back and forth without end.
        """

        # The lowest rank is evicted first. 0: no member has had the target lately; 1: a member
        # has, but it is not here; 2: a reset; 3: an override that is in force here.
        def worth(target: OverrideTarget) -> tuple[int, ...]:
            entry = self._latest[target]
            is_incumbent = target not in added
            override = entry.override
            if self.locate(override) is None:
                if entry.was_in_use and entry.absent_s < BRIEF_ABSENCE_S:
                    return 1, -entry.absent_s, override.stamp_ms, is_incumbent
                return 0, override.stamp_ms, is_incumbent
            return (2, override.stamp_ms, is_incumbent) if is_reset(override) else (3, is_incumbent)

        excess = len(self._latest) - OVERRIDES_MAX
        return heapq.nsmallest(excess, self._latest, key=worth) if excess > 0 else []

    def _forget(self, targets: Iterable[OverrideTarget]) -> None:
        if ended := [self._latest.pop(target).override for target in targets]:
            self._is_saved = False
            self.on_ended(ended)

    def review(self, elapsed_s: int, *, hears_all: bool = True) -> list[Override]:
        """Expire overrides whose targets are long gone; return the overrides to refresh now.

        If `hears_all` is false, an unheard member may have a target, so nothing expires.
        """
        due = []
        last_hour_s = ABSENT_S_MAX - BRIEF_ABSENCE_S
        for entry in self._latest.values():
            entry.quiet_s += elapsed_s
            entry.see(sighting := self.locate(entry.override))
            if sighting is None:
                entry.absent_s += elapsed_s
                if entry.absent_s > last_hour_s and (
                    not hears_all or self.is_undiscovered(entry.override)
                ):
                    entry.absent_s = last_hour_s
                continue
            others_may_lack = entry.absent_s > 0 or not entry.was_in_use
            entry.was_in_use = True
            entry.absent_s = 0
            if others_may_lack or entry.quiet_s >= REFRESH_EVERY_S:
                entry.quiet_s = 0
                due.append(entry.override)
        self._forget([name for name, it in self._latest.items() if it.absent_s >= ABSENT_S_MAX])
        self.save()
        return due

    def note_discovery(self, pool: PoolName) -> None:
        """Look for the backends of `pool` now, as one may go and return between two reviews."""
        for target, entry in self._latest.items():
            if target[-2] == pool:
                entry.see(self.locate(entry.override))

    def save_ages(self) -> None:
        """Write the ages if they have changed, so that restarts do not keep overrides alive."""
        ages = tuple(
            _Age(
                name, it.override.stamp_ms, it.was_in_use, it.absent_s, it.address, it.is_inherited
            )
            for name, it in self._latest.items()
        )

        def write() -> None:
            if hash(ages) != self._ages_hash:
                with suppress(StoreError):  # The next call tries again.
                    self._ages.save(ages)
                    self._ages_hash = hash(ages)

        self.disk.submit("ages", write)

    def save(self) -> None:
        """Queue overrides that are not on disk yet; disk errors are logged, and fail no command."""
        complaint = (
            "cannot save backend overrides; retrying, as this node would lose them if it stopped"
        )

        def note(is_saved: bool) -> None:
            self._is_saved &= is_saved

        if not self._is_saved:
            self._is_saved, latest = True, self.all()
            self.disk.submit(
                "overrides", lambda: self._file.try_to_save(latest, _log.error, complaint), note
            )

    def of(self, target: OverrideTarget) -> Override | None:
        """Return the latest override of a target, or None."""
        entry = self._latest.get(target)
        return None if entry is None else entry.override

    def latest(self, pool: PoolName, backend: BackendName) -> BackendOverride | None:
        """Return the latest override of a backend's state, or None."""
        override = self.of((pool, backend))
        assert not isinstance(override, SettingOverride)
        return override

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
        return tuple([entry.override for entry in self._latest.values()])

    def known_in_use(self) -> list[Override]:
        """Return the overrides that were in use, or whose targets this node has or may discover.

        A new stream gets only these; the others would never expire if sent.
        """
        return [
            entry.override
            for entry in self._latest.values()
            if entry.was_in_use
            or self.locate(entry.override) is not None
            or self.is_undiscovered(entry.override)
        ]

    def inherited(self) -> list[Override]:
        """Return the overrides in force for backends that may be other machines by now."""
        found = (entry.override for entry in self._latest.values() if entry.is_inherited)
        return [each for each in found if not is_reset(each) and self.locate(each) is not None]
