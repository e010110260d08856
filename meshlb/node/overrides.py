"""Puts operators' overrides in force on this node: the states and weights of backends, and splits.

After `meshlb drain web1` at any node, this module drains web1 here, also if a reload or discovery
adds it only later. `cluster.backends.overrides` stores the overrides, and lets them expire.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime

import structlog

from meshlb.cluster.backends.mute_overrides import MUTE
from meshlb.cluster.backends.overrides import WEIGHT, Overrides, Sighting, is_reset, target_of
from meshlb.cluster.backends.split_overrides import SPLIT, split_override_of, split_overrides
from meshlb.config.values.pool_weights import PoolWeights
from meshlb.model import BackendName, BackendState, PoolName
from meshlb.node.serving import Serving
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Among, Pool
from meshlb.views import utc_time
from meshlb.wire.messages import BackendOverride, Override, SettingOverride

log = structlog.get_logger()


class AppliedOverrides:
    """Applies the overrides that a node knows to the parts that serve its clients."""

    def __init__(self, known: Overrides, serving: Serving) -> None:
        self._known = known
        self._serving = serving
        self._split_names: frozenset[str] | None = None
        known.locate = self._locate
        known.on_ended = self._end
        known.is_undiscovered = self._is_undiscovered

    def _is_undiscovered(self, override: Override) -> bool:
        """Return whether an override is for a backend of a pool whose discovery has no answer."""
        if isinstance(override, SettingOverride) and override.setting != WEIGHT.name:
            return False
        source = self._serving.plane.backend_watch.discoverer.of(PoolName(target_of(override)[-2]))
        return source is not None and (source.answered_at is None or bool(source.fault))

    def _locate(self, override: Override) -> Sighting | None:
        """Return the target of an override, or None if this node does not have it."""
        plane = self._serving.plane
        if isinstance(override, BackendOverride) or override.setting == WEIGHT.name:
            pool, name = target_of(override)[-2:]
            if (backend := self._serving.backend(PoolName(pool), BackendName(name))) is None:
                return None
            source = plane.backend_watch.discoverer.of(PoolName(pool))
            return Sighting(str(backend.address), is_discovered=source is not None)
        if override.setting == SPLIT.name:
            if self._split_names is None:  # Listing them visits every route.
                self._split_names = frozenset(plane.settings.splits)
            is_here = override.scope in self._split_names
        else:  # Mute slots are reused, so they always exist; a rollout exists while its pool does.
            is_here = override.setting == MUTE.name or (
                override.setting == "rollout" and override.scope in plane.pools
            )
        return Sighting() if is_here else None

    def _end(self, ended: Sequence[Override]) -> None:
        if any(isinstance(it, SettingOverride) and it.setting == SPLIT.name for it in ended):
            self._serving.override_splits(split_overrides(self._known))
        if removed := [each for each in ended if not is_reset(each)]:
            log.info(
                "removed the overrides of backends, pools or splits that are gone",
                count=len(removed),
                first="/".join(filter(None, target_of(removed[0]))),
            )

    def apply(self, override: Override) -> None:
        """Apply an override from this node or another one; ignore settings of later releases."""
        if isinstance(override, BackendOverride):
            self._apply_state(override)
        elif override.setting == WEIGHT.name:
            self._apply_weight(override)
        elif override.setting == SPLIT.name:
            self._apply_split(override)
        elif override.setting == MUTE.name:
            _log_mute(override)

    def apply_to_found(self, pool: Pool, new: Iterable[Backend]) -> None:
        """Apply overrides to backends that were not discovered yet when operators made them."""
        self._known.note_discovery(pool.name)
        for backend in new:
            if (override := self._known.latest(pool.name, backend.name)) is not None:
                backend.set_admin_state(override.state, override.stamp_ms / 1_000)
            weight = self._known.setting(WEIGHT, pool.name, backend.name)
            backend.override_weight(WEIGHT.value_of(weight))

    def apply_after_reload(
        self, weights_before: Mapping[Backend, int], among: Among = None
    ) -> Iterator[str]:
        """Apply overrides to the backends that a reload has added, and yield a line for each.

        An operator may have meant another machine of the same name. Only the operator can decide
        that, for all nodes, as some of them may still have the old machine.

        Args:
            weights_before: the configured weight of each backend before the reload. A changed one
                that stays overridden gets a line too.
        """
        for (pool, name), backend in self._serving.backends(among):
            state = self._known.latest(pool, name)
            if state is not None and backend not in weights_before:
                self._apply_state(state)
                if state.state is not BackendState.UP:
                    yield _reminder(pool, name, state.state, state, f"ready {name}")
            weight = self._known.setting(WEIGHT, pool, name)
            if weight is not None and weights_before.get(backend) != backend.configured_weight:
                self._apply_weight(weight)
                if backend.weight_override is not None:
                    in_force = f"weight {backend.weight}"
                    yield _reminder(pool, name, in_force, weight, f"weight {name} --reset")

    def splits_after_reload(self, before: Mapping[str, PoolWeights]) -> Iterator[str]:
        """Yield a line for each overridden split that a reload has added, changed or removed."""
        plane = self._serving.plane
        self._split_names = None
        after = plane.settings.splits if plane.splits.overrides else {}
        for name, override in plane.splits.overrides.items():
            if before.get(name) != after.get(name):
                weights = PoolWeights(override.weights.items())
                what = "stays in force" if name in after else "would apply if the split came back"
                yield (
                    f"split {name}: {weights}, as set earlier, {what};"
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
        backend.set_admin_state(override.state, override.stamp_ms / 1_000)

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
        self._serving.override_splits(split_overrides(self._known))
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
    """Log an unmute, or a mute that has not ended; the monitoring applies them itself."""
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
    return (
        f"pool.{pool}.backend.{backend}: {in_force}, as set earlier at {override.by};"
        f" `meshlb {undo} --pool {pool}` undoes that on all nodes"
    )


def _time_of(override: Override) -> str:
    return utc_time(override.stamp_ms / 1_000).isoformat("T", "seconds")
