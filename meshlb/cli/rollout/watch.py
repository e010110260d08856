"""Judges a new release at all nodes: first by its health checks, then by what its clients get.

The errors and response times of the new release are compared with those of the old one. Both are
also compared with the pool before the rollout, because a bad database migration would make them
fail alike. A rollout calls `measure_before_rollout` first, and then `judge` for each step. The
counts between two polls (a period) are one `Tally`. A `Comparison` has one of these results:

- "good": within all limits.
- "scarce": there is too little traffic to say.
- "unclear": beyond a limit, but perhaps by chance.
- "worse": significantly beyond a limit, but that may pass when the application has warmed up.
- "broken": significantly too many failures.

Suppose web1 gets the new release, and sessions move there. Their users may have to log in again, so
401s during a grace period are ignored if later clients fare well. The step passes after `observe_s`
if web1 is within the limits set by the other backends.
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from operator import sub
from typing import Final

from meshlb.cli import plain_text
from meshlb.cli.rollout.cluster import POLL_S, RolloutCluster
from meshlb.cli.rollout.quiet_sites import CHOICES, why_too_quiet
from meshlb.cli.rollout.report import (
    BadReleaseError,
    Narrator,
    RolloutStopError,
    ScarceTrafficError,
)
from meshlb.cli.steer.backend_waiting import BackendKey
from meshlb.core.monitoring.comparison import (
    BATCH_MIN,
    SLOW_S,
    Comparison,
    Tally,
    Thresholds,
    compare,
    summed,
)
from meshlb.outcomes import STILL_WAITING_AFTER_S

PAUSE_S_MAX: Final = 2.0
"""The longest pause between two polls. Pauses grow during a step, as each poll asks all nodes."""

HANG_DETECTION_S: Final = STILL_WAITING_AFTER_S + 7
"""The longest delay until a hanging request appears in the counts.

A request counts as hanging after `STILL_WAITING_AFTER_S`, and nodes check for that every 5 s.
"""

MEASURE_BEFORE_S_MAX: Final = 5.0
"""The longest wait for enough traffic to measure the pools before the first change."""

MOVE_GRACE_S: Final = 10.0
"""How long moved clients may get 4xx statuses because their new backend does not know them."""


class TrafficMeter:
    """Turns the nodes' cumulative traffic counts into the counts between two readings.

    Attributes:
        missing: a sentence about the nodes that the latest reading lacks; empty if there are none.
            Their counts are included in a later reading.
        counts_at_start: each backend's cumulative counts at the time when this meter was created.
        active_backends: the backends that have had traffic since then.
    """

    def __init__(self, cluster: RolloutCluster, pools: Sequence[str]) -> None:
        self._cluster = cluster
        self._pools = pools
        self._last: dict[tuple[str, str], dict[str, Tally]] = {}
        """The latest cumulative counts, by (pool, node) and then by backend."""
        self.missing = ""
        self.active_backends = set[BackendKey]()
        self.read()
        self.counts_at_start = defaultdict[BackendKey, Tally](Tally)
        for (pool, _), counts in self._last.items():
            for name, tally in counts.items():
                self.counts_at_start[pool, name] = summed((self.counts_at_start[pool, name], tally))

    def read(self) -> defaultdict[BackendKey, Tally]:
        """Return what has been counted since the previous reading."""
        deltas = defaultdict[BackendKey, Tally](Tally)
        self.missing = ""
        for pool in self._pools:
            nodes, missing = self._cluster.results(pool)
            self.missing = self.missing or missing
            for node, counts in nodes.items():
                # The first reading of a node only sets its starting point.
                before = self._last.get((pool, node), counts)
                self._last[pool, node] = counts
                for name, tally in counts.items():
                    delta = Tally(*map(sub, tally, before.get(name, Tally())))
                    if min(delta) >= 0:  # Otherwise the node has restarted.
                        deltas[pool, name] = summed((deltas[pool, name], delta))
        self.active_backends.update(backend for backend, tally in deltas.items() if any(tally))
        return deltas


class MoveGracePeriod:
    """The grace period in which backends may refuse clients that the rollout has moved to them.

    It begins with the first 4xx status after a move, and not with the move itself: a session that
    many clients share first waits for its old backend.

    Attributes:
        awaits_first_refusal: whether clients have moved, and none has been refused since.
        ends_at: when the grace period ends; minus infinity if none has begun.
        periods_after: the counts of each period after the grace period; all periods if none has
            begun.
    """

    def __init__(self) -> None:
        self.awaits_first_refusal = False
        self.ends_at = -math.inf
        self.periods_after = list[Tally]()

    def add(self, period: Tally, now: float) -> None:
        """Note the counts of the period that ends `now`."""
        # `denied` counts 401 and 403, and `doubtful` statuses such as 404.
        if self.awaits_first_refusal and (period.doubtful or period.denied):
            self.awaits_first_refusal = False
            self.ends_at = now + MOVE_GRACE_S
            self.periods_after = []
        if now >= self.ends_at:
            self.periods_after.append(period)

    def without_grace_period(self, periods: list[Tally], at: float) -> list[Tally]:
        """Return `periods`, or only those after the grace period if that had ended by `at`."""
        return [*self.periods_after] if -math.inf < self.ends_at <= at else periods


class ReleaseWatch:
    """Judges the steps of one rollout."""

    def __init__(
        self,
        cluster: RolloutCluster,
        narrator: Narrator,
        limits: Thresholds,
        *,
        observe_s: float,
        timeout_s: float,
    ) -> None:
        self._cluster = cluster
        self._narrator = narrator
        self.limits = limits
        self.observe_s = observe_s
        self.timeout_s = timeout_s
        self._baseline: list[Tally] = []
        """The old release's counts with which the new one is compared; it outlasts a step."""
        self._counts_at_release: dict[BackendKey, Tally] = {}
        """Each backend's cumulative counts when its step began."""
        self._before_rollout = Tally()
        """The counts of the pools before the rollout."""
        self._traffic_per_s = 0.0
        """The traffic of the pools just before the rollout."""
        self._was_failing = False
        """Whether the pools were in trouble even before the rollout."""
        self.begin_step(has_moved=False)

    def begin_step(self, *, has_moved: bool) -> None:
        """Forget earlier moves; `has_moved` says that the old release has just got sessions."""
        self._new_grace = MoveGracePeriod()
        """The grace period for clients that have moved to the new release."""
        self._old_grace = MoveGracePeriod()
        """The grace period for clients that have moved to the old release."""
        self._old_grace.awaits_first_refusal = has_moved
        self._has_moved_to_new = False

    def note_move(self) -> None:
        """Note that sessions have just moved to the release that is being judged."""
        self._new_grace.awaits_first_refusal = self._has_moved_to_new = True

    def measure_before_rollout(self, pools: Sequence[str]) -> None:
        """Measure `pools` before the rollout, as the new release may also break the old one."""
        if not self.limits.requests_min:
            return  # `--min-requests 0` means not to wait for traffic.
        meter = TrafficMeter(self._cluster, pools)
        recent = Tally()
        started_at = time.monotonic()
        deadline = started_at + min(self.observe_s, MEASURE_BEFORE_S_MAX)
        while recent.clients < self.limits.requests_min and time.monotonic() < deadline:
            time.sleep(POLL_S)
            recent = summed((recent, *meter.read().values()))
        self._traffic_per_s = recent.traffic / max(POLL_S, time.monotonic() - started_at)

        # `lifetime` is the nodes' cumulative counts. `for_past` widens the limits for comparing a
        # pool with its own past.
        lifetime = summed(meter.counts_at_start.values())
        limits = self.limits.for_past()
        self._was_failing = compare([recent], [lifetime], limits).result != "good" or any(
            backend.failing for pool in pools for backend in self._cluster.backends(pool).values()
        )
        has_recovered = recent.clients and compare([lifetime], [recent], limits).is_worse
        # If the pools have lately got worse or better, their long-term counts would mislead.
        long_term = _websockets_of(lifetime) if self._was_failing or has_recovered else lifetime
        self._before_rollout = summed((long_term, recent))
        if self._was_failing and recent.clients >= self.limits.requests_min:
            self._baseline = [self._before_rollout]

    def warn_if_quiet(
        self, step: str, pools: Sequence[str], *, share: float, movable_share: float = 0.0
    ) -> None:
        """Warn if the first step is unlikely to be judged; call `measure_before_rollout` first.

        The step gets `share` of the new clients, and up to `movable_share` of the sessions.
        """
        if not self.limits.requests_min:
            return
        wait_s = self.observe_s + self.timeout_s
        if reason := why_too_quiet(
            [self._cluster.pool(pool) for pool in pools],
            measured_per_s=self._traffic_per_s,
            wait_s=wait_s,
            requests_min=self.limits.requests_min,
            share=share,
            movable_share=movable_share,
        ):
            self._narrator.warn(
                f"{reason}, so {step} may not get the {self.limits.requests_min:,} requests that"
                " are needed to judge the release, and the rollout would stop after"
                f" {plain_text.format_duration(wait_s)}; {CHOICES}"
            )

    def forget_before_rollout(self) -> None:
        """Stop comparing with the time before the rollout: a rollback has to go on regardless."""
        self._before_rollout = Tally()

    def until_healthy(self, pool: str, name: str) -> None:
        """Wait until health checks that begin from now on pass at all nodes."""
        deadline = time.monotonic() + self.timeout_s
        while True:
            by_node, missing = self._cluster.check_health(pool, name)
            faults = "; ".join(dict.fromkeys(by_node.values()))
            if not faults and not missing:
                return
            if time.monotonic() >= deadline:
                if not faults:
                    raise RolloutStopError("unknown", missing)
                where = ", ".join(by_node)
                raise BadReleaseError("failed", f"health checks fail at {where}: {faults}")
            self._narrator.waiting(f"{name}: waiting for its health checks: {faults or missing}")
            time.sleep(2 * POLL_S)

    def judge(
        self,
        step: str,
        meter: TrafficMeter,
        *,
        new: Collection[BackendKey],
        old: Collection[BackendKey],
        on_poll: Callable[[bool], bool],
        passed: Collection[BackendKey] = (),
        may_end_unjudged: Callable[[int, bool], bool] = lambda served, is_over: False,
        handicap: float = 1.0,
        served_already: int = 0,
    ) -> Comparison:
        """Compare the release until it has passed; raise `BadReleaseError` if it does not.

        A step lasts at least `observe_s`. After that it waits up to `timeout_s` for a clear result.

        Args:
            new, old: the backends with the new release, and those to compare them with.
            on_poll: called at each poll. Its argument says that `observe_s` has passed with too
                little traffic. While it returns True, the step neither passes nor times out.
            passed: the backends of earlier steps, which may fail now that they have more load.
            may_end_unjudged: returns whether the step may end with too little traffic, given the
                number of clients served and whether its time is up.
            handicap: how many times slower than the others the new release's machine is anyway.
            served_already: the clients that the new release has accepted before `meter` began.
        """
        started_at = time.monotonic()
        new_periods = [Tally(served=served_already)] if served_already else []
        old_periods = list[Tally]()
        passed_counts = self._counts_of_passed(meter, new=new, passed=passed)
        deadline = started_at + self.observe_s + self.timeout_s
        hangs_show_at = math.inf
        prolonged_at = -math.inf
        # The counts to fall back on if the old release gets too few clients in this step.
        earlier = self._baseline or [summed(meter.counts_at_start[backend] for backend in old)]
        while True:
            time.sleep(min(PAUSE_S_MAX, POLL_S + (time.monotonic() - started_at) / 100))
            deltas = meter.read()
            now = time.monotonic()
            new_periods.append(summed(deltas[backend] for backend in new))
            old_periods.append(summed(deltas[backend] for backend in old))

            # Allow for moved clients. The new release gets a full time-out after its grace period.
            old_periods = self._add_to_grace_periods(new_periods[-1], old_periods, now)
            deadline = max(deadline, self._new_grace.ends_at + self.timeout_s)
            self._baseline = self._baseline_of(earlier, old_periods)

            # "worse" may pass as the application warms up, so it fails only after `observe_s`.
            is_observed = now >= started_at + self.observe_s
            is_time_up = now >= deadline
            result, detail = self._compare_with_grace(new_periods, handicap, is_time_up=is_time_up)
            if result == "broken" or (result == "worse" and is_observed):
                raise BadReleaseError("failed", detail)

            # In the last step, `old` consists of backends that have passed with the new release.
            has_old_release = passed_counts.keys().isdisjoint(old)
            baseline = self._baseline if has_old_release else earlier
            self._check_passed_backends(passed_counts, deltas, baseline)
            must_check_old = is_observed and result == "good" and has_old_release
            is_old_unclear = must_check_old and not self._check_old_release(old_periods, now)

            served, failed = summed(new_periods)[:2]
            is_scarce = summed(new_periods).traffic < self.limits.requests_min
            shows_no_fault = result == "scarce" and failed <= served
            is_ok = result == "good" or (shows_no_fault and may_end_unjudged(served, is_time_up))
            # Hanging requests are counted late. So while requests are open, the result has to
            # stay acceptable until they would show.
            hangs_show_at = min(hangs_show_at, now + HANG_DETECTION_S) if is_ok else math.inf

            needs_traffic = is_observed and is_scarce and not is_ok
            if on_poll(needs_traffic) or is_old_unclear:
                deadline = max(deadline, now + self.timeout_s)
                prolonged_at = now
            elif is_observed and is_ok and not meter.missing:
                if now >= hangs_show_at or not self._has_open_requests(new):
                    return Comparison(result, detail)
            elif is_time_up:
                raise _timeout_error(
                    detail, meter.missing, is_scarce=is_scarce, shows_no_fault=shows_no_fault
                )
            elif needs_traffic and not meter.missing and now >= prolonged_at + self.observe_s:
                # No more users will be moved here, and the last ones have had their time.
                self._narrator.warn(f"{step} has too little traffic to be judged; {CHOICES}")
            self._narrator.waiting(f"{step}: so far, {meter.missing or detail}")

    def _counts_of_passed(
        self, meter: TrafficMeter, *, new: Collection[BackendKey], passed: Collection[BackendKey]
    ) -> dict[BackendKey, Tally]:
        """Note where the counts of `new` begin, and return those of the `passed` backends."""
        self._counts_at_release |= {backend: meter.counts_at_start[backend] for backend in new}
        return {
            key: self._websockets_since_release(key, meter.counts_at_start[key]) for key in passed
        }

    def _add_to_grace_periods(
        self, new_period: Tally, old_periods: list[Tally], now: float
    ) -> list[Tally]:
        """Add the latest counts to both grace periods; return the old release's counts to keep.

        Those of its grace period are dropped once `observe_s` of later counts can replace them.
        """
        self._new_grace.add(new_period, now)
        self._old_grace.add(old_periods[-1], now)
        return self._old_grace.without_grace_period(old_periods, now - self.observe_s)

    def _baseline_of(self, earlier: Sequence[Tally], old_periods: Sequence[Tally]) -> list[Tally]:
        """Return the counts with which to compare the new release.

        These are the old release's in this step. The `earlier` counts are added if it has had too
        few clients, as in the last step; otherwise only their WebSockets are.
        """
        is_enough = summed(old_periods).clients >= max(1, self.limits.requests_min)
        if is_enough:
            return [_websockets_of(summed(earlier)), *old_periods]
        return [*earlier, *old_periods]

    def _websockets_since_release(self, backend: BackendKey, lifetime: Tally) -> Tally:
        """Return a backend's WebSocket counts since it got the release, given its cumulative ones.

        WebSockets may be dropped long after the backend's step has passed.
        """
        # If the starting counts are unknown (the step was in an interrupted run), or a restart has
        # reset the counters, take all WebSockets and none of the drops so far. A drop is a
        # WebSocket that the backend has closed on its own.
        before = self._counts_at_release.get(backend, Tally(dropped=lifetime.dropped))
        delta = _websockets_of(Tally(*map(sub, lifetime, before)))
        return delta if min(delta) >= 0 else Tally(websockets=lifetime.websockets)

    def _compare_with_grace(
        self, new_periods: Sequence[Tally], handicap: float, *, is_time_up: bool
    ) -> Comparison:
        """Do as `_compare`, but ignore the 4xx statuses of a move if later clients fare well.

        `handicap` is how many times slower than the others the new release's machine is anyway.
        """
        strict = self._compare(new_periods, handicap)
        later = self._new_grace.periods_after
        has_no_grace = self._new_grace.ends_at == -math.inf
        if strict.result in ("good", "scarce") or has_no_grace:
            return strict

        without_4xx = [period._replace(doubtful=0, denied=0) for period in new_periods]
        lenient = self._compare(without_4xx, handicap)
        after_grace = self._compare(later, handicap)
        # When time is up, a little faultless traffic after the grace period has to be enough.
        must_suffice = is_time_up and after_grace.result == "scarce" and summed(later).traffic
        if lenient.is_worse or after_grace.result == "good" or must_suffice:
            return lenient
        return after_grace if after_grace.is_worse else strict._replace(result="unclear")

    def _compare(self, new_periods: Sequence[Tally], handicap: float) -> Comparison:
        """Compare the new release with the old one, and then with the time before the rollout."""
        limits = self.limits
        total = summed(new_periods)
        versus_old = compare(new_periods, self._baseline, limits, handicap=handicap)
        # Apart from WebSocket handshakes, too few responses were timed for one measurement.
        has_only_handshakes = total.timed < total.websockets + BATCH_MIN
        if (
            self._has_moved_to_new
            and total.websockets
            and has_only_handshakes
            and not versus_old.is_worse
        ):
            # Moved WebSockets reach a cold server all at once, and no later response may follow to
            # improve the mean. So allow a delay that a person would not notice.
            limits = limits._replace(noise_s=SLOW_S)
            versus_old = compare(new_periods, self._baseline, limits, handicap=handicap)
        if versus_old.is_worse or not self._before_rollout.clients:
            return versus_old

        limits = limits.for_past()
        versus_past = compare(new_periods, [self._before_rollout], limits, handicap=handicap)
        # If there were too few clients before the rollout, waiting cannot make that comparison more
        # certain. So do without it, provided that the new release looks sound by itself.
        # `bad_share` is the fraction of clients that have failed or may have, and `doubtful_max` is
        # `--max-refusals`.
        is_past_too_short = (
            self._before_rollout.clients < self.limits.requests_min
            and total.failed <= limits.errors_max * total.clients
            and total.bad_share < 1 - limits.doubtful_max
        )
        is_undecidable = is_past_too_short or versus_old.result == "unclear"
        if versus_past.result == "good" or (is_undecidable and not versus_past.is_worse):
            return versus_old
        return versus_past._replace(
            description=f"worse than before the rollout: {versus_past.description}"
        )

    def _check_old_release(self, old_periods: Sequence[Tally], now: float) -> bool:
        """Stop the rollout if only the old release has got worse than before the rollout.

        There is no rollback then, as it would send the old release more clients.

        Returns:
            False while the old release looks worse, but that may be due to clients that have moved
                there. Otherwise True.
        """
        # WebSockets that end now were opened before this step, so their share means nothing.
        old_periods = [period._replace(dropped=0) for period in old_periods]
        versus_past = compare(old_periods, [self._before_rollout], self.limits.for_past())
        if versus_past.is_worse and self._before_rollout.clients and not self._was_failing:
            if self._old_grace.ends_at > now - self.observe_s:
                return False
            raise RolloutStopError(
                "stopped",
                f"the old release is now worse than before the rollout: {versus_past.description};"
                " repair what it shares with the new one, or repeat this command to replace it",
            )
        return True

    def _check_passed_backends(
        self,
        passed_counts: dict[BackendKey, Tally],
        deltas: dict[BackendKey, Tally],
        baseline: Sequence[Tally],
    ) -> None:
        """Fail if a backend that passed an earlier step has turned bad.

        Args:
            passed_counts: the counts of those backends so far, to which this adds.
            deltas: the counts of the latest period.
            baseline: the counts to compare with.
        """
        for backend, before in passed_counts.items():
            passed_counts[backend] = summed((before, deltas[backend]))
            comparison = compare([passed_counts[backend]], [summed(baseline)], self.limits)
            if comparison.result == "broken":
                raise BadReleaseError("failed", comparison.description, backend=backend[1])

            # For dropped WebSockets, "worse" is enough to fail.
            new_websockets = _websockets_of(passed_counts[backend])
            old_websockets = _websockets_of(summed(baseline))
            comparison = compare([new_websockets], [old_websockets], self.limits)
            if comparison.is_worse:
                raise BadReleaseError("failed", comparison.description, backend=backend[1])

    def _has_open_requests(self, backends: Collection[BackendKey]) -> bool:
        """Return whether requests or tunnels are open whose outcome the step has to wait for."""
        cluster = self._cluster
        remainders = (
            cluster.remainder(pool, name)
            for pool, name in backends
            if name in cluster.backends(pool)
        )
        return self.limits.requests_min > 0 and any(
            remainder.in_flight or remainder.tunnels for remainder in remainders
        )


def _websockets_of(tally: Tally) -> Tally:
    """Keep only the WebSocket counts, which need a longer period than the other counts."""
    return Tally(websockets=tally.websockets, dropped=tally.dropped)


def _timeout_error(
    detail: str, missing: str, *, is_scarce: bool, shows_no_fault: bool
) -> RolloutStopError:
    """Return the error for a step whose time is up without its having passed."""
    if missing:
        return RolloutStopError("unknown", missing)
    if is_scarce:
        advice = "raise --timeout, lower --min-requests, or set it to 0 to rely on health checks"
        error_class = ScarceTrafficError if shows_no_fault else BadReleaseError
        return error_class("inconclusive", f"too little traffic: {detail}; {advice}")
    return BadReleaseError("failed", detail)
