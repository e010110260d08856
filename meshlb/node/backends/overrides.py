"""Puts operators' overrides in force on this node: the states and weights of backends, and splits.

After `meshlb drain web1` at any node, this module drains web1 here, also if a reload or discovery
adds it only later. A split is a route's division of new sessions between pools.

`cluster.backends.overrides` stores the overrides, and lets an override expire once no node has its
target (the backend, pool or split) any more. It asks this module which targets exist here.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime

import structlog

from meshlb.cluster.backends.mute_overrides import MUTE
from meshlb.cluster.backends.overrides import (
    POOL_CLOSED,
    POOL_MAINTENANCE,
    WEIGHT,
    LocalTarget,
    Overrides,
    OverrideTargets,
    is_reset,
    target_of,
)
from meshlb.cluster.backends.split_overrides import SPLIT, split_override_of, split_overrides
from meshlb.config.values.pool_weights import PoolWeights
from meshlb.model import BackendName, BackendState, PoolName
from meshlb.node.serving import Serving
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import ChangedPools, Pool
from meshlb.views import utc_time
from meshlb.wire.messages import BackendOverride, Override, SettingOverride

log = structlog.get_logger()


class AppliedOverrides(OverrideTargets):
    """Applies the overrides that a node knows to the parts that serve its clients."""

    def __init__(self, overrides: Overrides, serving: Serving) -> None:
        self._overrides = overrides
        self._serving = serving
        self._split_names: frozenset[str] | None = None
        """The names of the configured splits; None until they are needed, and after a reload."""
        overrides.targets.bind(self)
        overrides.on_forgotten.subscribe(self._on_overrides_ended)

    def is_undiscovered(self, override: Override) -> bool:
        """Return whether the override's backend may be missing only because discovery fails.

        That is so if the discovery of its pool has had no answer yet, or has a fault.
        """
        if isinstance(override, SettingOverride) and override.setting != WEIGHT.name:
            return False  # Of the settings, only a weight belongs to a backend.
        pool_name = PoolName(target_of(override)[-2])  # The target ends with (pool, backend).
        discovery = self._serving.plane.backend_watch.discoverer.state_of(pool_name)
        return discovery is not None and (discovery.answered_at is None or bool(discovery.fault))

    def locate(self, override: Override) -> LocalTarget | None:
        """Return the target of an override, or None if this node does not have it."""
        plane = self._serving.plane
        if isinstance(override, BackendOverride) or override.setting == WEIGHT.name:
            pool, name = target_of(override)[-2:]
            if (backend := self._serving.backend(PoolName(pool), BackendName(name))) is None:
                return None
            discovery = plane.backend_watch.discoverer.state_of(PoolName(pool))
            return LocalTarget(str(backend.address), is_discovered=discovery is not None)

        if override.setting == SPLIT.name:
            if self._split_names is None:  # They are cached, as listing them visits every route.
                self._split_names = frozenset(plane.settings.splits)
            target_exists = override.scope in self._split_names
        else:
            # Mutes (silenced findings) are stored in slots that are reused, so their target always
            # exists. The target of a rollout or a pool's maintenance exists while the pool does.
            target_exists = override.setting == MUTE.name or (
                override.setting in ("rollout", POOL_MAINTENANCE.name, POOL_CLOSED.name)
                and override.scope in plane.pools
            )
        return LocalTarget() if target_exists else None

    def _on_overrides_ended(self, ended: Sequence[Override]) -> None:
        """Handle the overrides that this node has just forgotten."""
        if any(
            isinstance(override, SettingOverride) and override.setting == SPLIT.name
            for override in ended
        ):
            self._serving.override_splits(split_overrides(self._overrides))
        # A reset only undoes earlier overrides, so its end is not logged.
        if removed := [override for override in ended if not is_reset(override)]:
            log.info(
                "removed the overrides of backends, pools or splits that are gone",
                count=len(removed),
                first="/".join(filter(None, target_of(removed[0]))),
            )

    def apply(self, override: Override) -> None:
        """Apply an override from any node; ignore a setting that only later releases know."""
        if isinstance(override, BackendOverride):
            self._apply_state(override)
        elif override.setting == WEIGHT.name:
            self._apply_weight(override)
        elif override.setting == SPLIT.name:
            self._apply_split(override)
        elif override.setting in (POOL_MAINTENANCE.name, POOL_CLOSED.name):
            self._apply_states_of(PoolName(override.scope))
        elif override.setting == MUTE.name:
            _log_mute(override)

    def apply_to_discovered(self, pool: Pool, new_backends: Iterable[Backend]) -> None:
        """Apply the stored overrides to backends of `pool` that discovery has just found."""
        # This checks the pool's targets now, as a backend may go and return between two regular
        # checks.
        self._overrides.note_discovery(pool.name)
        for backend in new_backends:
            self._set_state(pool.name, backend)
            weight = self._overrides.setting(WEIGHT, pool.name, backend.name)
            backend.override_weight(WEIGHT.value_of(weight))

    def apply_after_reload(
        self, weights_before: Mapping[Backend, int], among: ChangedPools = None
    ) -> Iterator[str]:
        """Apply overrides to the backends that a reload has added, and yield reminders of them.

        An override may have been meant for another machine of the same name. Only the operator can
        decide that, for all nodes, as some of them may still have the old machine.

        Args:
            weights_before: the configured weight of each backend before the reload. A changed
                weight that stays overridden gets a reminder too.
            among: the pools to look at; None means all.
        """
        for (pool, name), backend in self._serving.backends(among):
            state_override = self._overrides.latest(pool, name)
            if state_override is not None and backend not in weights_before:
                self._apply_state(state_override)
                if state_override.state is not BackendState.UP:
                    # A backend that has no such override of its own is in a closed pool.
                    is_own = state_override == self._overrides.of((pool, name))
                    undo = f"ready {name}" if is_own else "ready --all"
                    yield _reminder(pool, name, state_override.state, state_override, undo)

            weight_override = self._overrides.setting(WEIGHT, pool, name)
            if (
                weight_override is not None
                and weights_before.get(backend) != backend.configured_weight
            ):
                self._apply_weight(weight_override)
                if backend.weight_override is not None:
                    in_force = f"weight {backend.weight}"
                    yield _reminder(pool, name, in_force, weight_override, f"weight {name} --reset")

    def splits_after_reload(self, before: Mapping[str, PoolWeights]) -> Iterator[str]:
        """Yield a reminder for each overridden split that a reload adds, changes or removes."""
        plane = self._serving.plane
        self._split_names = None
        # Listing the splits visits every route, so it is skipped if none is overridden.
        after = plane.settings.splits if plane.splits.overrides else {}
        for name, override in plane.splits.overrides.items():
            if before.get(name) != after.get(name):
                weights = PoolWeights(override.weights.items())
                effect = "stays in force" if name in after else "would apply if the split came back"
                yield (
                    f"split {name}: {weights}, as set earlier, {effect};"
                    f" `meshlb split --reset {name}` undoes that on all nodes"
                )

    def _apply_state(self, override: BackendOverride) -> None:
        backend = self._serving.backend(override.pool, override.backend)
        if backend is None:
            log.info(
                "ignored a state that an operator set for a backend that this node does not have",
                pool=override.pool,
                backend=override.backend,
            )
            return
        log.info(
            "applied a backend state that an operator set via node `by` at time `at`",
            pool=override.pool,
            backend=override.backend,
            state=override.state,
            by=override.by,
            at=_time_of(override),
        )
        self._set_state(override.pool, backend)

    def _set_state(self, pool: PoolName, backend: Backend) -> None:
        if (override := self._overrides.latest(pool, backend.name)) is None:
            if backend.admin_state is BackendState.MAINTENANCE:  # Its pool has been opened.
                backend.set_admin_state(BackendState.UP)
            return
        backend.set_admin_state(
            override.state,
            override.stamp_ms / 1_000,
            is_pool_maintenance=self._overrides.is_pool_maintenance(override),
        )

    def _apply_states_of(self, pool: PoolName) -> None:
        """Apply the states of a pool's backends again, as they depend on the pool's settings."""
        for _, backend in self._serving.backends([pool]):
            self._set_state(pool, backend)

    def _apply_weight(self, override: SettingOverride) -> None:
        backend = self._serving.backend(PoolName(override.scope), BackendName(override.name))
        if backend is None:
            return
        backend.override_weight(WEIGHT.value_of(override))
        log.info(
            "applied a backend weight that an operator set via node `by` at time `at`",
            pool=override.scope,
            backend=override.name,
            weight=backend.weight_override,
            by=override.by,
            at=_time_of(override),
        )

    def _apply_split(self, override: SettingOverride) -> None:
        self._serving.override_splits(split_overrides(self._overrides))
        value = split_override_of(override)
        log.info(
            "applied the weights of a split that an operator set via node `by` at time `at`",
            split=override.scope,
            weights=None if value is None else str(PoolWeights(value.weights.items())),
            moves_sessions=value is not None and value.moves_sessions,
            by=override.by,
            at=_time_of(override),
        )


def _log_mute(override: SettingOverride) -> None:
    """Log an unmute, or a mute that has not ended.

    A mute silences findings of the monitoring, which applies mutes itself.
    """
    if (mute := MUTE.value_of(override)) is None:
        return
    if mute.until_s == 0:
        log.info(
            "removed a mute that an operator ended via node `by` at time `at`",
            target=mute.target,
            by=override.by,
            at=_time_of(override),
        )
    elif mute.until_s > datetime.now(UTC).timestamp():
        log.info(
            "applied a mute that an operator set via node `by` at time `at`",
            target=mute.target,
            until=datetime.fromtimestamp(mute.until_s, UTC).isoformat(),
            by=override.by,
            at=_time_of(override),
        )


def _reminder(pool: str, backend: str, in_force: str, override: Override, undo: str) -> str:
    """Return a line that says which override is in force, and which command would `undo` it."""
    return (
        f"pool.{pool}.backend.{backend}: {in_force}, as set earlier at {override.by};"
        f" `meshlb {undo} --pool {pool}` undoes that on all nodes"
    )


def _time_of(override: Override) -> str:
    return utc_time(override.stamp_ms / 1_000).isoformat("T", "seconds")
