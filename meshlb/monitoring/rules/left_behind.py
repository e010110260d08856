"""Warns of overrides that are still in force although probably nobody wants them any more.

An override is a state or weight that is set at run time, in place of the configured one. Suppose a
rollout drains web1 and is then killed: web1 stays out of service, and no health check says so.

An operator's own override is intended, and is not reported. These rules report an override that a
rollout or a drill (a failure test) has failed to undo, including the weight of a canary pool that
no rollout watches any more. They also report an override that a new machine may have inherited by
reusing a backend's name.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Final

from meshlb.cluster.backends.overrides import Overrides, Setting, target_of
from meshlb.model import BackendName, BackendState, PoolName
from meshlb.monitoring.facts.rollout_record import DRILL, LEASE_S, RolloutRecord, unpack_progress
from meshlb.monitoring.findings.finding import WARNING, Finding, FindingType
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.upstream.pool import Pool
from meshlb.views import iso_time
from meshlb.wire.messages import BackendOverride

ROLLOUT: Final = Setting("rollout", RolloutRecord)
"""The cluster-wide record, one for each pool, in which a rollout or drill notes its changes."""

LEFT_OUT_OF_SERVICE: Final = FindingType(
    "left_behind",
    WARNING,
    "{pool}/{backend}",
    text="A {tool} has left backend {backend} of pool {pool} out of service",
    detail="check it, and run `meshlb ready {pool}/{backend}`",
)
INHERITED_OVERRIDE: Final = FindingType(
    "left_behind",
    WARNING,
    "{pool}/{backend} {order}",
    text="Backend {backend} of pool {pool} may be a new machine, but has the {order} that an"
    " operator set earlier",
    detail="repeat that override, or run `meshlb {undo} {pool}/{backend}`",
)
UNWATCHED_CANARY: Final = FindingType(
    "left_behind",
    WARNING,
    "{pool}",
    text="An interrupted rollout has left the canary {pool} unwatched",
    detail="repeat the rollout, or set the weights with `meshlb split`",
)


class LeftoverOverrides:
    """Compares the records of rollouts and drills with the overrides that are in force."""

    def __init__(self, overrides: Overrides, pools: Callable[[], Mapping[PoolName, Pool]]) -> None:
        self._overrides = overrides
        self._pools = pools
        self._first_seen_at: dict[tuple[str, int], float] = {}
        """The uptime at which each revision of a record was first seen, by (pool, timestamp).

        A running command keeps rewriting its record, so an old revision means that it has died.
        """

    def findings(self, evidence: Evidence) -> Iterator[Finding]:
        """Yield findings for inherited overrides, and for those of ended rollouts and drills."""
        now: float = evidence.status.uptime_s
        previously_seen_at = self._first_seen_at
        self._first_seen_at = {}
        # The (pool, backend) pairs whose overrides are known to come from a rollout or a drill.
        accounted_for: set[tuple[str, str]] = set()
        for stored_record in self._overrides.settings(ROLLOUT):
            pool = PoolName(stored_record.scope)
            record = ROLLOUT.value_of(stored_record) or RolloutRecord()
            revision = (pool, stored_record.stamp_ms)
            progress = unpack_progress(record._asdict())
            self._first_seen_at[revision] = previously_seen_at.get(revision, now)
            # `process` names the command while it runs, and `held` has the overrides that it has
            # set, by backend. After `LEASE_S` without a new revision, it counts as dead.
            is_running = progress.process and now - self._first_seen_at[revision] < LEASE_S
            if is_running:
                accounted_for.update((pool, name) for name in progress.held)
            if is_running or (current_pool := self._pools().get(pool)) is None:
                continue

            for name, recorded_marks in progress.held.items():
                latest = self._overrides.latest(pool, BackendName(name))
                if (
                    latest is None
                    or latest.state is BackendState.UP
                    or name not in current_pool.backends
                ):
                    continue
                # The command records the state while it sets an override, and then the override's
                # timestamp. If neither matches, the override in force is somebody else's.
                if {latest.state, iso_time(latest.stamp_ms / 1000)} & {*recorded_marks}:
                    accounted_for.add((pool, name))
                    tool = "drill" if DRILL in recorded_marks else "rollout"
                    yield LEFT_OUT_OF_SERVICE(tool=tool, pool=pool, backend=name)

            # A command that was killed may have set the weights just after its last record.
            until = iso_time(stored_record.stamp_ms / 1000 + LEASE_S * bool(progress.process))
            # `plan` is empty once a rollout has ended. `weights` are those that the other pools of
            # a canary's split had at first.
            is_unfinished_canary = progress.plan and progress.weights
            if is_unfinished_canary and _has_split_weight(evidence, pool, set_before=until):
                yield UNWATCHED_CANARY(pool=pool)

        yield from self._inherited_findings(excluded=accounted_for)

    def _inherited_findings(self, *, excluded: set[tuple[str, str]]) -> Iterator[Finding]:
        """Yield findings for overrides of backends that may be other machines by now."""
        for override in self._overrides.possibly_misapplied():
            pool, backend = target_of(override)[-2:]
            if (pool, backend) not in excluded:
                is_state = isinstance(override, BackendOverride)
                override_kind, undo_command = (
                    ("state", "ready") if is_state else ("weight", "weight --reset")
                )
                yield INHERITED_OVERRIDE(
                    pool=pool, backend=backend, order=override_kind, undo=undo_command
                )


def _has_split_weight(evidence: Evidence, pool: str, *, set_before: str) -> bool:
    """Return whether an override from `set_before` or earlier gives `pool` weight in a split."""
    return any(
        split_pool.name == pool and split_pool.weight
        for split in evidence.status.splits
        if split.routes and split.override and split.override.at <= set_before
        for split_pool in split.pools
    )
