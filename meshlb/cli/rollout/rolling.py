"""A rolling deployment: each backend in turn is emptied, gets the release, and is watched.

Sticky sessions do not return to an emptied backend, so it may get too little traffic to be judged.
Then it is given some sessions of the next backend, which have to move anyway. A backend that fails
is put into maintenance, and `--rollback`, if given, restores the old release in reverse order.

In a pool with `failover = false`, sessions wait for their backend instead. Only a failed release or
a rollback moves them.

The progress is saved in a `RolloutProgress`, so that an interrupted rollout can continue. There,
`done` lists the backends that have passed, and `current` is the one for which the deploy or
rollback command was started. `is_installed` says that this command has succeeded. `held` has the
backends that the rollout has taken out of service. During a rollback, `failure` has the outcome and
the reason.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError
from meshlb.cli.rollout.cluster import is_failing, override_state
from meshlb.cli.rollout.journal import NAMES_BYTES_MAX, Journal
from meshlb.cli.rollout.report import (
    BadReleaseError,
    Narrator,
    RolloutStopError,
    ScarceTrafficError,
)
from meshlb.cli.rollout.scripts import Scripts
from meshlb.cli.rollout.steering import PoolSteering
from meshlb.cli.rollout.watch import ReleaseWatch, TrafficMeter
from meshlb.core.monitoring.comparison import Comparison, Tally, handicap_of, summed
from meshlb.monitoring.facts.rollout_record import RolloutProgress
from meshlb.views import BackendView

TEST_TRAFFIC_STEP: Final = 0.1
"""The share of the next backend's sessions that moves at a time to a backend short of traffic."""

TEST_TRAFFIC_SHARE_MAX: Final = 0.5
"""The most of the next backend's sessions that move for that purpose, as a share.

These sessions have to move anyway, but a bad release makes them move twice.
"""


class RollingDeployment:
    """Deploys to the backends in `named`, or to the whole pool if `named` is empty."""

    def __init__(
        self,
        steering: PoolSteering,
        scripts: Scripts,
        watch: ReleaseWatch,
        journal: Journal,
        narrator: Narrator,
        named: Sequence[str],
    ) -> None:
        self._steering = steering
        """Drains the pool's backends, and moves their sessions."""
        self._scripts = scripts
        """Runs the user's deploy and rollback commands."""
        self._watch = watch
        """Judges each step by its health checks, errors and response times."""
        self._journal = journal
        self._progress = journal.progress
        self._narrator = narrator
        self._pool = steering.pool
        self._selected = named
        self._fails_over = steering.fails_over()
        """Whether the pool's sessions may move."""
        self._moved_share = 0.0
        """The share of the next backend's sessions that has moved to the backend being watched."""
        self._next_move_at = 0.0
        """The earliest time at which more of them may move."""
        # A backend whose sessions wait for it gets the release while it is still draining.
        bad_states = {"maintenance"} if self._fails_over else {"maintenance", "draining"}
        backends = steering.backends()
        self._maybe_bad = {
            name for name, backend in backends.items() if override_state(backend) in bad_states
        }
        """The backends found in a state in which an earlier rollout may have left a bad release."""

    def plan(self) -> list[str]:
        """Return the backends left to deploy, or raise an error if the first cannot start."""
        backends = self._steering.backends()
        if unknown := [name for name in self._selected if name not in backends]:
            names = ", ".join(backends)
            raise CommandUsageError(f"pool {self._pool} has no {unknown[0]!r}; it has: {names}")
        if len(RolloutProgress(done=list(self._selected or backends)).pack()) > NAMES_BYTES_MAX:
            raise CommandUsageError("too many backends for one rollout; name some of them")
        if self._progress.failure:
            return []  # An interrupted run has failed, and only its rollback is left.

        pending = self._pending()
        if not pending and not self._progress.done:
            reason = f"no backend of pool {self._pool} is in service for it; see `meshlb pools`"
            raise RolloutStopError("stopped", reason)
        # Refuse early if the first backend is the last one that serves. Skip that check if an
        # earlier run has left a backend out of service, or in the middle of its deployment.
        if pending and not self._progress.held and not self._progress.is_installed:
            self._steering.require_not_last(pending[0])
        if not self._fails_over:
            self._narrator.record_event(
                f"pool {self._pool} has `failover = false`, so sessions wait for their backend;"
                " only a failed release or a rollback moves them"
            )
        return pending

    def measure_traffic(self) -> None:
        """Measure the pool before the first change, and warn if it is too quiet for a judgement."""
        self._watch.measure_before_rollout([self._pool])
        if self._progress.failure or not (pending := self._pending()):
            return
        serving_count = max(1, len(self._steering.backends().keys() - self._steering.standbys))
        has_next = len(pending) > 1 and not self._keeps_sessions
        if self._progress.done and not has_next:
            return  # The release has passed elsewhere, so this step may end unjudged.
        # Once the first backend is empty, the others share all sessions.
        movable_share = TEST_TRAFFIC_SHARE_MAX / max(1, serving_count - 1) if has_next else 0.0
        if self._keeps_sessions:
            movable_share = 1 / serving_count  # The backend's own users wait for it.
        self._watch.warn_if_quiet(
            pending[0], [self._pool], share=1 / serving_count, movable_share=movable_share
        )

    def run(self) -> str:
        """Deploy to all backends, and return a summary for the user."""
        progress = self._progress
        self._scripts.wait_for_leftover_command()
        try:
            self._restore_undeployed()
            self.measure_traffic()
            while not progress.failure and (pending := self._pending()):
                self._deploy(pending[0], pending[1:])
            if progress.failure:
                self._watch.forget_before_rollout()
                rollback_result = self._roll_back()
                progress.plan = ""  # Mark the rollout as ended.
                outcome = progress.failure[0]
                raise BadReleaseError(outcome, f"{progress.failure[1]}; {rollback_result}")
        finally:
            with suppress(NodeRefusedError, RolloutStopError):
                self._restore_undeployed()
        progress.plan = ""
        return f"the release is on {', '.join(progress.done)}"

    @property
    def _keeps_sessions(self) -> bool:
        """Whether sessions stay at a backend during its deployment; in a rollback they move."""
        return self._fails_over is False and not self._progress.failure

    def _pending(self) -> list[str]:
        """Return the backends left to deploy, in order.

        The backend of an interrupted run comes first, then those that serve no clients. Standbys
        (backups, and those of weight 0) come last.
        """
        steering = self._steering
        backends = self._steering.backends()
        sort_keys = {}
        for name in self._selected or backends:
            if name in self._progress.done or name not in backends:
                continue
            if steering.is_out_by_operator(backends[name]):
                self._narrator.warn(f"{name} is skipped, as an operator has taken it out")
                continue
            is_up = override_state(backends[name]) == "up" and not is_failing(backends[name])
            # False sorts before True.
            sort_keys[name] = name != self._progress.current, name in steering.standbys, is_up
        return sorted(sort_keys, key=sort_keys.__getitem__)

    def _restore_undeployed(self) -> None:
        """Return to service the backends that the rollout has drained but not deployed to."""
        for name, backend in self._steering.backends().items():
            may_have_release = name == self._progress.current or name in self._maybe_bad
            if self._steering.is_out_by_rollout(backend) and not may_have_release:
                self._steering.set_state(name, "up")
                self._narrator.record_event(f"{name}: back in service")

    def _deploy(self, name: str, later: Sequence[str]) -> None:
        """Deploy to the backend `name`, judge it, and save the result; `later` come after it."""
        progress = self._progress
        standbys = self._steering.standbys
        next_backend = next((other for other in later if other not in standbys), "")
        if self._keeps_sessions:
            next_backend = ""  # Its sessions may not move to supply traffic.
        try:
            slowness_factor = self._install("deploy", name, done=progress.done)
            result, detail = self._enable_and_judge(
                name, next_backend, slowness_factor=slowness_factor
            )
        except BadReleaseError as error:
            if error.backend in progress.done:
                # A backend of an earlier step has failed after all. Swap the two: the failed one
                # is taken out of service, and `name` is listed as having the release.
                progress.done[progress.done.index(error.backend)] = name
                name = progress.current = error.backend
            self._narrator.record_step(name, error.outcome, str(error))
            if isinstance(error, ScarceTrafficError):
                self._stop_if_in_use(name, later, error)
            progress.failure = [error.outcome, f"{name}: {error}"]
            progress.is_installed = False
        else:
            self._narrator.record_step(name, "passed" if result == "good" else "unjudged", detail)
            if result != "good":
                self._narrator.warn(
                    f"{name} had too little traffic to be judged; it passes its health checks, and"
                    f" the release has passed at {progress.done[0]}"
                )
            progress.done.append(name)
            progress.current = ""
            progress.is_installed = False
        self._journal.save()

    def _stop_if_in_use(self, name: str, later: Sequence[str], error: ScarceTrafficError) -> None:
        """Stop without a rollback if the backends with the new release already have sessions."""
        progress = self._progress
        backends = self._steering.backends()
        with_release = [other for other in (*progress.done, name) if other in backends]
        # Tunnels are relayed connections, such as WebSockets.
        if any(backends[other].pins or backends[other].cluster.tunnels for other in with_release):
            progress.plan = ""
            progress.current = ""
            progress.is_installed = False
            state = f"the release has users, so it stays in service on {', '.join(with_release)}"
            hint = f"; to go on unjudged, use --min-requests 0 {' '.join(later)}" if later else ""
            raise RolloutStopError(error.outcome, f"{name}: {error}; {state}{hint}")

    def _install(self, role: str, name: str, *, done: Sequence[str]) -> float:
        """Empty a backend, run the "deploy" or "rollback" command, and wait until it is healthy.

        The backend's sessions go to the backends in `done` first.

        Returns:
            How many times slower than the others the backend was before the command; 1 if it was
                not, or if that is unknown.
        """
        progress = self._progress
        steering = self._steering
        slowness_factor = 1.0
        moved_before = self._narrator.report.moved
        # An interrupted run may have completed the command already.
        if not (progress.current == name and progress.is_installed):
            meter = TrafficMeter(steering.cluster, [self._pool])
            # A backend in maintenance has lost its sessions already.
            is_in_maintenance = override_state(steering.checked_backend(name)) == "maintenance"
            if self._keeps_sessions and not is_in_maintenance:
                steering.hold_sessions(name)
            else:
                steering.empty_backend(name, done=done, is_urgent=role == "rollback")
            counts = meter.read()
            own_counts = counts.pop((self._pool, name), Tally())
            slowness_factor = handicap_of(own_counts, summed(counts.values()))
            progress.current = name
            progress.is_installed = False
            self._journal.save()
            self._scripts.run(role, self._pool, steering.checked_backend(name))
            progress.is_installed = True
            self._journal.save()
        self._watch.until_healthy(self._pool, name)
        self._watch.begin_step(has_moved=self._narrator.report.moved > moved_before)
        return slowness_factor

    def _enable_and_judge(
        self, name: str, next_backend: str, *, slowness_factor: float = 1.0
    ) -> Comparison:
        """Put a backend into service, and watch it until it passes and its slow start ends.

        Args:
            next_backend: the backend whose sessions may supply traffic; "" if there is none.
            slowness_factor: how many times slower than the others this machine is anyway.
        """
        steering = self._steering
        others = [other for other in steering.backends() if other not in (name, *steering.standbys)]
        # At the last step no backend has the old release, so compare with all the others.
        old = [other for other in others if other not in self._progress.done] or others
        passed = [] if self._progress.failure else self._progress.done
        meter = TrafficMeter(steering.cluster, [self._pool])
        # Clients that have waited for the backend reconnect at once, before the meter counts them.
        returned = steering.checked_backend(name).cluster.tunnels if self._keeps_sessions else 0
        steering.set_state(name, "up")
        self._watch.until_healthy(self._pool, name)  # Maintenance has hidden whether it is down.
        self._maybe_bad.discard(name)
        self._narrator.record_event(f"{name}: healthy and in service; watching its clients")
        self._moved_share = self._next_move_at = 0.0

        def on_poll(lacks_traffic: bool) -> bool:
            """Check the health of the backends, supply traffic, and say whether to keep waiting."""
            warmth = steering.checked_backend(name).warmth  # This rises to 1 during slow start.
            backends = steering.backends()
            for checked in [name, *passed]:
                if checked in backends and is_failing(backends[checked]):
                    reason = f"its health checks fail: {backends[checked].reason}"
                    raise BadReleaseError("failed", reason, backend=checked)
            if next_backend not in backends or steering.is_out_by_operator(backends[next_backend]):
                return False
            has_traffic = (self._pool, next_backend) in meter.active_backends
            is_useful = self._would_bring_traffic(backends[next_backend], has_traffic)
            is_moving = (
                lacks_traffic and is_useful and self._move_test_traffic(next_backend, name, warmth)
            )
            return bool(is_moving or warmth < 1)

        def may_end_unjudged(served: int, is_time_up: bool) -> bool:
            """Return whether the step may end although it has had too little traffic."""
            if next_backend or not passed:
                # Only in a rollback: the old release need not prove itself.
                return bool(self._progress.failure)
            # The release has passed elsewhere, and this backend can get only new sessions, unless
            # users move who otherwise would not. Wait for more traffic only if it has had some.
            return is_time_up if served else not steering.checked_backend(name).cluster.in_flight

        return self._watch.judge(
            name,
            meter,
            new=[(self._pool, name)],
            old=[(self._pool, other) for other in old],
            on_poll=on_poll,
            passed=[(self._pool, other) for other in passed],
            may_end_unjudged=may_end_unjudged,
            handicap=slowness_factor,
            served_already=returned,
        )

    def _would_bring_traffic(self, next_backend: BackendView, has_traffic: bool) -> bool:
        """Return whether moving sessions of `next_backend` would bring useful traffic."""
        tunnels = next_backend.cluster.tunnels
        if has_traffic or self._moved_share:
            return bool(next_backend.pins or tunnels)
        # Its users are idle, so each open tunnel would bring just one request, when it reconnects.
        return bool(tunnels * TEST_TRAFFIC_SHARE_MAX >= self._watch.limits.requests_min)

    def _move_test_traffic(self, next_backend: str, name: str, warmth: float) -> bool:
        """Give `name` some sessions of the next backend; return whether more of them may follow.

        `warmth`, the progress of its slow start from 0 to 1, also limits the share.
        """
        share = min(self._moved_share + TEST_TRAFFIC_STEP, TEST_TRAFFIC_SHARE_MAX, warmth)
        if share <= self._moved_share:
            return False
        drain_left_s = self._steering.drain(next_backend)
        if drain_left_s <= 0 and time.monotonic() >= self._next_move_at:
            self._narrator.record_event(
                f"{name}: needs traffic, so it gets {share:.0%} of {next_backend}'s users"
            )
            self._steering.move(next_backend, self._moved_share, share, {name: 1})
            self._watch.note_move()
            self._moved_share = share
            self._next_move_at = time.monotonic() + self._watch.observe_s / 2
        return True

    def _roll_back(self) -> str:
        """Take the release out of service as far as possible; describe the resulting state."""
        progress = self._progress
        self._restore_undeployed()
        # With `is_installed`, an interrupted run has already restored the old release there.
        description = (
            self._take_out_of_service() if progress.current and not progress.is_installed else ""
        )
        if not self._scripts.commands["rollback"]:
            if progress.done:
                description += f"; the release stays on {', '.join(progress.done)}"
            return description

        # Roll back the failed backend first, then the others in reverse order.
        while name := progress.current or next(reversed(progress.done), ""):
            try:
                old = [other for other in self._steering.backends() if other not in progress.done]
                self._install("rollback", name, done=old)
                self._enable_and_judge(name, "")
            except BadReleaseError as error:
                self._narrator.record_step(name, "failed", f"after the rollback: {error}")
                return f"the rollback failed too: {error}; {self._take_out_of_service()}"
            self._narrator.record_step(name, "rolled back", "it is healthy and in service")
            progress.done = [other for other in progress.done if other != name]
            progress.current = ""
            progress.is_installed = False
            self._journal.save()
        return "the release was rolled back"

    def _take_out_of_service(self) -> str:
        """Put the current backend into maintenance, if another serves; describe the result."""
        name = self._progress.current
        steering = self._steering
        if not steering.targets(name) or not steering.can_do_without(name):
            steering.set_state(name, "up")
            return f"{name} stays in service, as no other backend serves"
        steering.set_state(name, "maintenance")
        steering.close_connections(name)
        self._narrator.record_event(f"{name}: out of service")
        ready = f"`meshlb ready {self._pool}/{name}`"
        return f"{name} stays in maintenance until the next rollout, or {ready}"
