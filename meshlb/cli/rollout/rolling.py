"""A rolling deployment: each backend is emptied, gets the release, and is watched.

Sticky sessions do not return to an emptied backend, so it may get too little traffic to be judged.
Then the next backend in turn (the *lender*) gives it some sessions. A backend that fails is put
into maintenance, and `--rollback`, if given, restores the old release in reverse order.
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
from meshlb.cli.rollout.watch import Meter, ReleaseWatch
from meshlb.core.monitoring.comparison import Comparison, Tally, handicap_of, summed
from meshlb.monitoring.facts.rollout_record import RolloutProgress
from meshlb.views import BackendView

TRIAL_STEP: Final = 0.1
TRIAL_SHARE_MAX: Final = 0.5
"""The share of the lender's sessions that is moved in one step, and at most in total. These
sessions have to move anyway, but a bad release makes them move twice."""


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
        self._scripts = scripts
        self._watch = watch
        self._journal = journal
        self._progress = journal.progress
        self._narrator = narrator
        self._pool = steering.pool
        self._named = named
        self._trial_share = self._trial_at = 0.0
        # A backend that an earlier rollout has left in maintenance may have a bad release.
        backends = steering.backends()
        self._suspects = {
            n for n, each in backends.items() if override_state(each) == "maintenance"
        }

    def plan(self) -> list[str]:
        """Return the backends left to deploy, or raise an error if the first cannot start."""
        backends = self._steering.backends()
        if unknown := [name for name in self._named if name not in backends]:
            there = ", ".join(backends)
            raise CommandUsageError(f"pool {self._pool} has no {unknown[0]!r}; it has: {there}")
        if len(RolloutProgress(done=list(self._named or backends)).pack()) > NAMES_BYTES_MAX:
            raise CommandUsageError("too many backends for one rollout; name some of them")
        if self._progress.failure:
            return []
        if not (pending := self._pending()) and not self._progress.done:
            reason = f"no backend of pool {self._pool} is in service for it; see `meshlb pools`"
            raise RolloutStopError("stopped", reason)
        if pending and not self._progress.held and not self._progress.is_installed:
            self._steering.check_spare(pending[0])
        return pending

    def run(self) -> str:
        """Deploy to all backends, and return a summary for the user."""
        progress = self._progress
        self._scripts.await_earlier()
        try:
            self._release_untouched()
            self._watch.note_past([self._pool])
            while not progress.failure and (pending := self._pending()):
                self._deploy(pending[0], pending[1:])
            if progress.failure:
                self._watch.forget_past()
                left = self._roll_back()
                progress.plan = ""
                raise BadReleaseError(progress.failure[0], f"{progress.failure[1]}; {left}")
        finally:
            with suppress(NodeRefusedError, RolloutStopError):
                self._release_untouched()
        progress.plan = ""
        return f"the release is on {', '.join(progress.done)}"

    def _pending(self) -> list[str]:
        """Return the backends left to deploy: those that serve no clients first, spares last."""
        steering = self._steering
        backends = self._steering.backends()
        ranks = {}
        for name in self._named or backends:
            if name in self._progress.done or name not in backends:
                continue
            if steering.is_foreign(backends[name]):
                self._narrator.warn(f"{name} is skipped, as an operator has taken it out")
                continue
            is_up = override_state(backends[name]) == "up" and not is_failing(backends[name])
            ranks[name] = name != self._progress.current, name in steering.spares, is_up
        return sorted(ranks, key=ranks.__getitem__)

    def _release_untouched(self) -> None:
        """Return to service the backends that the rollout has drained but not deployed to."""
        for name, backend in self._steering.backends().items():
            is_touched = name == self._progress.current or name in self._suspects
            if self._steering.is_held(backend) and not is_touched:
                self._steering.set_state(name, "up")
                self._narrator.say(f"{name}: back in service")

    def _deploy(self, name: str, later: Sequence[str]) -> None:
        progress = self._progress
        spares = self._steering.spares
        lender = next((other for other in later if other not in spares), "")
        try:
            handicap = self._install("deploy", name, done=progress.done)
            result, found = self._serve(name, lender, handicap=handicap)
        except BadReleaseError as error:
            if error.backend in progress.done:
                progress.done[progress.done.index(error.backend)] = name
                name = progress.current = error.backend
            self._narrator.step(name, error.outcome, str(error))
            if isinstance(error, ScarceTrafficError):
                self._stop_if_in_use(name, later, error)
            progress.failure = [error.outcome, f"{name}: {error}"]
            progress.is_installed = False
        else:
            self._narrator.step(name, "passed" if result == "good" else "unjudged", found)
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
        released = [each for each in (*progress.done, name) if each in backends]
        if any(backends[each].pins or backends[each].cluster.tunnels for each in released):
            progress.plan = ""
            progress.current = ""
            progress.is_installed = False
            left = f"the release has users, so it stays in service on {', '.join(released)}"
            rest = f"; to go on unjudged, use --min-requests 0 {' '.join(later)}" if later else ""
            raise RolloutStopError(error.outcome, f"{name}: {error}; {left}{rest}")

    def _install(self, role: str, name: str, *, done: Sequence[str]) -> float:
        """Empty a backend and run the `role` command; return its earlier relative slowness."""
        progress = self._progress
        steering = self._steering
        handicap = 1.0
        moved = self._narrator.report.moved
        if not (progress.current == name and progress.is_installed):
            meter = Meter(steering.cluster, [self._pool])
            steering.empty(name, done=done, is_urgent=role == "rollback")
            counts = meter.read()
            handicap = handicap_of(counts.pop((self._pool, name), Tally()), summed(counts.values()))
            progress.current = name
            progress.is_installed = False
            self._journal.save()
            self._scripts.run(role, self._pool, steering.own(name))
            progress.is_installed = True
            self._journal.save()
        self._watch.until_healthy(self._pool, name)
        self._watch.begin_step(has_moved=self._narrator.report.moved > moved)
        return handicap

    def _serve(self, name: str, lender: str, *, handicap: float = 1.0) -> Comparison:
        """Put a backend into service, and watch it until it passes and its slow start ends."""
        steering = self._steering
        others = [other for other in steering.backends() if other not in (name, *steering.spares)]
        old = [other for other in others if other not in self._progress.done] or others
        passed = [] if self._progress.failure else self._progress.done
        meter = Meter(steering.cluster, [self._pool])
        steering.set_state(name, "up")
        self._watch.until_healthy(self._pool, name)  # Maintenance has hidden whether it is down.
        self._suspects.discard(name)
        self._narrator.say(f"{name}: healthy and in service; watching its clients")
        self._trial_share = self._trial_at = 0.0

        def tend(lacks_traffic: bool) -> bool:
            warmth = steering.own(name).warmth
            backends = steering.backends()
            for each in [name, *passed]:
                if each in backends and is_failing(backends[each]):
                    reason = f"its health checks fail: {backends[each].reason}"
                    raise BadReleaseError("failed", reason, backend=each)
            if lender not in backends or steering.is_foreign(backends[lender]):
                return False
            is_useful = self._would_help(backends[lender], (self._pool, lender) in meter.used)
            is_lending = lacks_traffic and is_useful and self._lend(lender, name, warmth)
            return bool(is_lending or warmth < 1)

        def excuse(served: int, is_over: bool) -> bool:
            if lender or not passed:
                return bool(self._progress.failure)  # The old release need not prove itself.
            # The last backend can get only new sessions, unless users move once more.
            return is_over if served else not steering.own(name).cluster.in_flight

        return self._watch.judge(
            name,
            meter,
            new=[(self._pool, name)],
            old=[(self._pool, other) for other in old],
            tend=tend,
            passed=[(self._pool, other) for other in passed],
            excuse=excuse,
            handicap=handicap,
        )

    def _would_help(self, lender: BackendView, is_used: bool) -> bool:
        """Return whether the lender's users would bring traffic; idle ones only reconnect."""
        tunnels = lender.cluster.tunnels
        if is_used or self._trial_share:
            return bool(lender.pins or tunnels)
        return bool(tunnels * TRIAL_SHARE_MAX >= self._watch.limits.requests_min)

    def _lend(self, lender: str, name: str, warmth: float) -> bool:
        """Give `name` some sessions of the next backend; return whether more of them may follow."""
        share = min(self._trial_share + TRIAL_STEP, TRIAL_SHARE_MAX, warmth)
        if share <= self._trial_share:
            return False
        if self._steering.drain(lender) <= 0 and time.monotonic() >= self._trial_at:
            self._narrator.say(f"{name}: needs traffic, so it gets {share:.0%} of {lender}'s users")
            self._steering.move(lender, self._trial_share, share, {name: 1})
            self._watch.note_move()
            self._trial_share, self._trial_at = share, time.monotonic() + self._watch.observe_s / 2
        return True

    def _roll_back(self) -> str:
        """Take the release out of service as far as possible; describe the resulting state."""
        progress = self._progress
        self._release_untouched()
        left = self._take_out() if progress.current and not progress.is_installed else ""
        if not self._scripts.commands["rollback"]:
            return left + f"; the release stays on {', '.join(progress.done)}" * bool(progress.done)
        while name := progress.current or next(reversed(progress.done), ""):
            try:
                old = [other for other in self._steering.backends() if other not in progress.done]
                self._install("rollback", name, done=old)
                self._serve(name, "")
            except BadReleaseError as error:
                self._narrator.step(name, "failed", f"after the rollback: {error}")
                return f"the rollback failed too: {error}; {self._take_out()}"
            self._narrator.step(name, "rolled back", "it is healthy and in service")
            progress.done = [other for other in progress.done if other != name]
            progress.current = ""
            progress.is_installed = False
            self._journal.save()
        return "the release was rolled back"

    def _take_out(self) -> str:
        name = self._progress.current
        steering = self._steering
        if not steering.targets(name) or not steering.can_spare(name):
            steering.set_state(name, "up")
            return f"{name} stays in service, as no other backend serves"
        steering.set_state(name, "maintenance")
        steering.move(name, 1.0, 1.0, {})
        self._narrator.say(f"{name}: out of service")
        ready = f"`meshlb ready {self._pool}/{name}`"
        return f"{name} stays in maintenance until the next rollout, or {ready}"
