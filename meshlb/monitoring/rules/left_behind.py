"""Warns of overrides that are still in force although probably nobody wants them any more.

An *override* is a state or weight that is set at run time, in place of the configured one. Suppose
a rollout drains web1 and is then killed: web1 stays out of service, and no health check says so.

An operator's own override is intended, and is not reported. These rules report an override that a
rollout or a drill has failed to undo, including the weight of an unwatched canary. They also report
an override that a new machine may have inherited by reusing a backend's name.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Final

from meshlb.cluster.backends.overrides import Overrides, Setting, target_of
from meshlb.model import BackendName, BackendState, PoolName
from meshlb.monitoring.facts.rollout_record import DRILL, LEASE_S, RolloutRecord, progress_in
from meshlb.monitoring.findings.finding import WARNING, Finding, FindingType
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.upstream.pool import Pool
from meshlb.views import iso_time
from meshlb.wire.messages import BackendOverride

ROLLOUT: Final = Setting("rollout", RolloutRecord)

LEFT_OUT: Final = FindingType(
    "left_behind",
    WARNING,
    "{pool}/{backend}",
    text="A {tool} has left backend {backend} of pool {pool} out of service",
    detail="check it, and run `meshlb ready {pool}/{backend}`",
)
INHERITED: Final = FindingType(
    "left_behind",
    WARNING,
    "{pool}/{backend} {order}",
    text="Backend {backend} of pool {pool} may be a new machine, but has the {order} that an"
    " operator set earlier",
    detail="repeat that override, or run `meshlb {undo} {pool}/{backend}`",
)
UNWATCHED: Final = FindingType(
    "left_behind",
    WARNING,
    "{pool}",
    text="An interrupted rollout has left the canary {pool} unwatched",
    detail="repeat the rollout, or set the weights with `meshlb split`",
)


class LeftBehind:
    """Compares the records of commands with the overrides in force."""

    def __init__(self, overrides: Overrides, pools: Callable[[], Mapping[PoolName, Pool]]) -> None:
        self._overrides = overrides
        self._pools = pools
        self._seen_at: dict[tuple[str, int], float] = {}

    def findings(self, evidence: Evidence) -> Iterator[Finding]:
        """Yield the overrides left by rollouts and drills that have ended or stopped renewing."""
        now: float = evidence.status.uptime_s
        seen_at = self._seen_at
        self._seen_at = {}
        held: set[tuple[str, str]] = set()
        for override in self._overrides.settings(ROLLOUT):
            pool = PoolName(override.scope)
            record = ROLLOUT.value_of(override) or RolloutRecord()
            revision = (pool, override.stamp_ms)
            progress = progress_in(record._asdict())
            self._seen_at[revision] = seen_at.get(revision, now)
            is_running = progress.process and now - self._seen_at[revision] < LEASE_S
            if is_running:
                held.update((pool, name) for name in progress.held)
            if is_running or (known := self._pools().get(pool)) is None:
                continue
            for name, ours in progress.held.items():
                latest = self._overrides.latest(pool, BackendName(name))
                if latest is None or latest.state is BackendState.UP or name not in known.backends:
                    continue
                if {latest.state, iso_time(latest.stamp_ms / 1000)} & {*ours}:
                    held.add((pool, name))
                    tool = "drill" if DRILL in ours else "rollout"
                    yield LEFT_OUT(tool=tool, pool=pool, backend=name)
            # A command that was killed may have set the weights just after its last record.
            until = iso_time(override.stamp_ms / 1000 + LEASE_S * bool(progress.process))
            if progress.plan and progress.weights and _has_share(evidence, pool, set_before=until):
                yield UNWATCHED(pool=pool)
        yield from self._inherited(but=held)

    def _inherited(self, *, but: set[tuple[str, str]]) -> Iterator[Finding]:
        for override in self._overrides.inherited():
            pool, backend = target_of(override)[-2:]
            if (pool, backend) not in but:
                is_state = isinstance(override, BackendOverride)
                order, undo = ("state", "ready") if is_state else ("weight", "weight --reset")
                yield INHERITED(pool=pool, backend=backend, order=order, undo=undo)


def _has_share(evidence: Evidence, pool: str, *, set_before: str) -> bool:
    return any(
        each.name == pool and each.weight
        for split in evidence.status.splits
        if split.routes and split.override and split.override.at <= set_before
        for each in split.pools
    )
