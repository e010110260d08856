"""A canary release: one pool gets a growing share of the new sessions, and is watched.

The pool is part of a split, by which a route divides new sessions between pools by weight. With
`--steps 5,50,100`, the pool gets 5 %, then 50 %, then all new sessions. If a step fails, its weight
becomes 0, provided that another pool of the split can take the sessions.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from meshlb.cli.client import quote_path_segment
from meshlb.cli.exit_codes import CommandUsageError
from meshlb.cli.rollout.cluster import RolloutCluster, is_failing, is_standby, override_state
from meshlb.cli.rollout.journal import Journal
from meshlb.cli.rollout.report import (
    BadReleaseError,
    Narrator,
    RolloutStopError,
    ScarceTrafficError,
)
from meshlb.cli.rollout.watch import ReleaseWatch, TrafficMeter
from meshlb.cli.steer.backend_waiting import POOL_STATE_TIMEOUT_S
from meshlb.monitoring.decoded_views import decode_each
from meshlb.views import SplitPoolView, SplitView

KEEP_SESSIONS: Final = "keep sessions"
"""The third item of `RolloutProgress.failure` if the rollback must not move sessions."""


def split_of(cluster: RolloutCluster, canary: str) -> tuple[str, dict[str, SplitPoolView]]:
    """Return the name of the one split that has the pool `canary`, and its pools by name."""
    splits = decode_each(SplitView, cluster.send("GET", "/v1/splits")["splits"])
    # A split without routes is no longer in use.
    pools_by_split = {
        split.name: {pool.name: pool for pool in split.pools} for split in splits if split.routes
    }
    matches = [name for name in pools_by_split if canary in pools_by_split[name]]
    if len(matches) != 1:
        raise CommandUsageError(
            f"expected a pool of exactly one split after --canary, but {canary!r} is in"
            f" {len(matches)}; the node has: {', '.join(pools_by_split) or 'no route with `split`'}"
        )
    return matches[0], pools_by_split[matches[0]]


def _weights_next_to(percent: int, initial: Mapping[str, int]) -> dict[str, int]:
    """Divide what a canary at `percent` leaves among the other pools, by their initial weights."""
    total = sum(initial.values()) or 1
    # `-(-a // b)` rounds up.
    return {name: -(-(100 - percent) * weight // total) for name, weight in initial.items()}


class CanaryRelease:
    """Raises one pool's share of its split through the steps in `percents`."""

    def __init__(
        self,
        cluster: RolloutCluster,
        pool: str,
        watch: ReleaseWatch,
        journal: Journal,
        narrator: Narrator,
        percents: Sequence[int],
    ) -> None:
        self._cluster = cluster
        self._pool = pool
        self._watch = watch
        """Judges each step by its health checks, errors and response times."""
        self._journal = journal
        self._progress = journal.progress
        """The progress, which the journal saves in the cluster so that a later run can continue.

        `done` lists the steps that have passed. During a rollback, `failure` has the outcome and
        the reason.
        """
        self._narrator = narrator
        self._percent_by_step = {f"{pool} at {percent} %": percent for percent in percents}
        """The canary's share in each step, by the step's name."""
        self._split_name, pools = split_of(cluster, pool)
        self._expected_weights = {name: split_pool.weight for name, split_pool in pools.items()}
        """The weights that the split should have now, unless somebody else has changed it."""

        other_weights = {
            name: weight for name, weight in self._expected_weights.items() if name != pool
        }
        progress = self._progress
        if not self._expected_weights[pool] and not progress.failure:
            # If an interrupted run had passed steps, somebody has rolled them back since.
            progress.done = []
        # Record the other pools' initial weights, for a rollback. A resumed run keeps its record,
        # unless somebody has set other weights since the interruption.
        if other_weights != _weights_next_to(self._expected_weights[pool], progress.weights):
            progress.weights = other_weights

    def plan(self) -> list[str]:
        """Return the remaining steps, or raise `RolloutStopError` if they cannot start."""
        if self._progress.failure:
            return []  # An interrupted run has failed, and only its rollback is left.
        if not self._can_roll_back():
            reason = f"no pool next to {self._pool} takes new sessions, so there is no way back"
            raise RolloutStopError("stopped", f"{reason}; see `meshlb split`")
        if not self._backends_in_service():
            ready = f"`meshlb ready --pool {self._pool} --all`"
            raise RolloutStopError("stopped", f"pool {self._pool} is out of service; run {ready}")
        return [step for step in self._percent_by_step if step not in self._progress.done]

    def measure_traffic(self) -> None:
        """Measure the other pools before a change, and warn if they are too quiet for a canary."""
        if steps := self.plan():
            others = list(self._progress.weights)
            self._watch.measure_before_rollout(others)
            self._watch.warn_if_quiet(steps[0], others, share=self._percent_by_step[steps[0]] / 100)

    def run(self) -> str:
        """Raise the canary to its last step, and return a summary for the user.

        Raises:
            BadReleaseError: a step has failed; the canary was rolled back as far as possible.
        """
        progress = self._progress
        step = self._pool
        try:
            steps = self.plan()
            serving = self._backends_in_service() if steps else []
            for name in serving:
                self._watch.until_healthy(self._pool, name)
            self.measure_traffic()
            for step in steps:
                self._narrator.record_step(step, "passed", self._raise_to(step, serving))
                progress.done.append(step)
        except BadReleaseError as error:
            self._narrator.record_step(step, error.outcome, str(error))
            progress.failure = [error.outcome, f"{step}: {error}"]
            # Too little traffic is no fault, so the canary may then keep its sessions.
            if isinstance(error, ScarceTrafficError):
                progress.failure.append(KEEP_SESSIONS)

        move_sessions = KEEP_SESSIONS not in progress.failure[2:]
        rollback_result = self._roll_back(move=move_sessions) if progress.failure else ""
        progress.plan = ""  # Mark the rollout as ended.
        if progress.failure:
            outcome = progress.failure[0]
            raise BadReleaseError(outcome, f"{progress.failure[1]}; {rollback_result}")
        return f"pool {self._pool} gets {max(self._percent_by_step.values())} % of the new sessions"

    def _backends_in_service(self) -> list[str]:
        """Return the canary's backends that are meant to get new sessions."""
        backends = self._cluster.backends(self._pool).items()
        return [
            name
            for name, backend in backends
            if override_state(backend) == "up" and not is_standby(backend)
        ]

    def _can_roll_back(self) -> bool:
        """Return whether another pool of the split could take over the sessions."""
        pools = self._checked_pools()
        return any(
            weight and pools[name].is_available for name, weight in self._progress.weights.items()
        )

    def _checked_pools(self) -> dict[str, SplitPoolView]:
        """Return the pools of the split; stop if somebody else has changed their weights."""
        _, pools = split_of(self._cluster, self._pool)
        if {name: pool.weight for name, pool in pools.items()} != self._expected_weights:
            raise RolloutStopError("stopped", f"somebody else has changed split {self._split_name}")
        return pools

    def _raise_to(self, step: str, healthy: Sequence[str]) -> str:
        """Give the canary the share of `step`, and watch it until it passes.

        `healthy` names the canary's backends that passed their health checks at the start. The
        result is a sentence with the measured figures.
        """
        percent = self._percent_by_step[step]
        others = self._progress.weights
        meter = TrafficMeter(self._cluster, [self._pool, *others])
        self._set_weights({**_weights_next_to(percent, others), self._pool: percent}, move=False)

        def on_poll(lacks_traffic: bool) -> bool:
            """Fail if the canary has become unhealthy; never ask to prolong the step."""
            if not self._checked_pools()[self._pool].is_available:
                raise BadReleaseError("failed", "none of its backends is up")
            for name, backend in self._cluster.backends(self._pool).items():
                if name in healthy and is_failing(backend):
                    reason = f"the health checks of {name} fail: {backend.reason}"
                    raise BadReleaseError("failed", reason)
            return False

        new = [(self._pool, name) for name in self._cluster.backends(self._pool)]
        old = [(pool, name) for pool in others for name in self._cluster.backends(pool)]
        return self._watch.judge(step, meter, new=new, old=old, on_poll=on_poll).description

    def _roll_back(self, *, move: bool) -> str:
        """Give the canary weight 0, and describe the result; `move` also moves its sessions."""
        if not self._can_roll_back():
            return "it was not rolled back, as no other pool takes sessions"
        weights = {**self._progress.weights, self._pool: 0}
        if not move:
            self._set_weights(weights, move=False)
            return "it gets no new sessions, and keeps those that it has"

        result = "it was rolled back, and its sessions move at their next request"
        # The `move` of a split applies to every pool with weight 0. It would also take the sessions
        # of an earlier version, and put a backup pool out of use. Maintenance affects one pool.
        must_spare_others = any(
            name != self._pool and not weights[name] and (pool.pins or pool.is_backup)
            for name, pool in self._checked_pools().items()
        )
        self._set_weights(weights, move=not must_spare_others)
        if not must_spare_others:
            return result
        path = f"/v1/pools/{quote_path_segment(self._pool)}/state"
        self._cluster.send(
            "PUT", path, body={"state": "maintenance"}, timeout_s=POOL_STATE_TIMEOUT_S
        )
        return f"{result}; it stays in maintenance until `meshlb ready --pool {self._pool} --all`"

    def _set_weights(self, weights: dict[str, int], *, move: bool) -> None:
        self._checked_pools()  # This raises if somebody else has changed the split.
        self._journal.save()  # This raises if another rollout has taken over.
        body = {"weights": weights, "move": move}
        self._cluster.send("PUT", f"/v1/splits/{quote_path_segment(self._split_name)}", body=body)
        self._expected_weights = weights
        self._narrator.record_event(
            "split " + " ".join(f"{name}={weight}" for name, weight in weights.items())
        )
