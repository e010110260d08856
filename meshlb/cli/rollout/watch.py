"""Watches a release at all nodes: first its health checks, then what its clients get.

The new release (`ours`) is compared with the old one (`theirs`). Both are also compared with the
*past*, the counts from before the rollout: a bad database migration would make them fail alike.

A rollout calls `note_past` first, and `judge` for each step. Each poll of the `Meter` ends a
*period*, whose counts are one `Tally`. `Comparison` defines the results, such as "scarce". Suppose
web1 gets the new release, and sessions move there. Their first 401s are *excused* if later clients
fare well. The step passes after `observe_s` if web1 is within the limits set by the other backends.

A *handicap* is how many times slower than the others a machine is even with the same release.
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from operator import sub
from typing import Final

from meshlb.cli.rollout.cluster import POLL_S, RolloutCluster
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
from meshlb.outcomes import SILENT_S

PAUSE_S_MAX: Final = 2.0
"""The longest pause between two polls. Pauses grow during a step, as each poll asks all nodes."""

HANG_SHOWS_S: Final = SILENT_S + 7
"""The longest delay until a hanging request appears in the counts; nodes check every 5 s."""

PAST_S_MAX: Final = 5.0
"""The longest wait for enough traffic to measure the pools before the first change."""

EXCUSED_S: Final = 10.0
"""How long moved clients may get 4xx statuses, because their new backend does not know them."""


class Meter:
    """Turns the cumulative counts of the nodes into those of consecutive periods.

    Attributes:
        missing: which nodes the latest reading lacks; their counts are in a later one.
        earlier: the counts from before the first period.
        used: the backends that have had traffic since then.
    """

    def __init__(self, cluster: RolloutCluster, pools: Sequence[str]) -> None:
        self._cluster = cluster
        self._pools = pools
        self._last: dict[tuple[str, str], dict[str, Tally]] = {}
        self.missing = ""
        self.used = set[BackendKey]()
        self.read()
        self.earlier = defaultdict[BackendKey, Tally](Tally)
        for (pool, _), counts in self._last.items():
            for name, tally in counts.items():
                self.earlier[pool, name] = summed((self.earlier[pool, name], tally))

    def read(self) -> defaultdict[BackendKey, Tally]:
        """Return what has been counted since the previous reading."""
        grown = defaultdict[BackendKey, Tally](Tally)
        self.missing = ""
        for pool in self._pools:
            nodes, missing = self._cluster.results(pool)
            self.missing = self.missing or missing
            for node, counts in nodes.items():
                before, self._last[pool, node] = self._last.get((pool, node), counts), counts
                for name, tally in counts.items():
                    more = Tally(*map(sub, tally, before.get(name, Tally())))
                    if min(more) >= 0:  # Otherwise the node has restarted.
                        grown[pool, name] = summed((grown[pool, name], more))
        self.used.update(place for place, tally in grown.items() if any(tally))
        return grown


class MoveExcuse:
    """The time in which some backends may refuse the clients that the rollout has moved to them.

    It begins with the first 4xx status after a move, as shared keys wait for their old backend.

    Attributes:
        is_due: whether clients have moved, and none has been refused since.
        later: the counts of the periods after that time; all periods if nothing was excused.
    """

    def __init__(self) -> None:
        self.is_due = False
        self.until = -math.inf
        self.later = list[Tally]()

    def add(self, period: Tally, now: float) -> None:
        """Note the counts of the period that ends `now`."""
        if self.is_due and (period.doubtful or period.denied):
            self.is_due = False
            self.until = now + EXCUSED_S
            self.later = []
        if now >= self.until:
            self.later.append(period)

    def unexcused(self, periods: list[Tally], at: float) -> list[Tally]:
        """Return `periods`, or only the `later` ones if an excuse had ended by the time `at`."""
        return [*self.later] if -math.inf < self.until <= at else periods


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
        self._at_release: dict[BackendKey, Tally] = {}
        self._past = Tally()
        self._was_failing = False
        self.begin_step(has_moved=False)

    def begin_step(self, *, has_moved: bool) -> None:
        """Forget earlier moves; `has_moved` says that the old release has just got sessions."""
        self._at_new, self._at_old = MoveExcuse(), MoveExcuse()
        self._at_old.is_due = has_moved
        self._has_moved_to_new = False

    def note_move(self) -> None:
        """Note that sessions have just moved to the release that is being judged."""
        self._at_new.is_due = self._has_moved_to_new = True

    def note_past(self, pools: Sequence[str]) -> None:
        """Measure `pools` before the rollout, as the new release may also break the old one."""
        if not self.limits.requests_min:
            return
        meter = Meter(self._cluster, pools)
        lately = Tally()
        deadline = time.monotonic() + min(self.observe_s, PAST_S_MAX)
        while lately.clients < self.limits.requests_min and time.monotonic() < deadline:
            time.sleep(POLL_S)
            lately = summed((lately, *meter.read().values()))
        ever = summed(meter.earlier.values())
        limits = self.limits.for_past()
        self._was_failing = compare([lately], [ever], limits).result != "good" or any(
            each.failing for pool in pools for each in self._cluster.backends(pool).values()
        )
        has_recovered = lately.clients and compare([ever], [lately], limits).is_worse
        # If the pools have lately got worse or better, their long-term counts would mislead.
        self._past = summed(
            (_websockets_of(ever) if self._was_failing or has_recovered else ever, lately)
        )
        if self._was_failing and lately.clients >= self.limits.requests_min:
            self._baseline = [self._past]

    def forget_past(self) -> None:
        """Stop comparing with the past, as a rollback must continue while the pool is degraded."""
        self._past = Tally()

    def until_healthy(self, pool: str, name: str) -> None:
        """Wait until health checks that begin from now on pass at all nodes."""
        deadline = time.monotonic() + self.timeout_s
        while True:
            by_node, missing = self._cluster.faults(pool, name)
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
        meter: Meter,
        *,
        new: Collection[BackendKey],
        old: Collection[BackendKey],
        tend: Callable[[bool], bool],
        passed: Collection[BackendKey] = (),
        excuse: Callable[[int, bool], bool] = lambda served, is_over: False,
        handicap: float = 1.0,
    ) -> Comparison:
        """Compare until the release has passed; raise `BadReleaseError` if it does not.

        Args:
            tend: called at each poll, with whether traffic is overdue. While it returns True, the
                step neither passes nor times out.
            passed: the backends of earlier steps, which may fail now that they have more load.
            excuse: returns whether the step may end with too little traffic, given the number of
                clients served and whether its time is over.
        """
        began_at = time.monotonic()
        ours = list[Tally]()
        theirs = list[Tally]()
        self._at_release |= {place: meter.earlier[place] for place in new}
        since = {place: self._since_release(place, meter.earlier[place]) for place in passed}
        deadline = began_at + self.observe_s + self.timeout_s
        shown_at = math.inf
        earlier = self._baseline or [summed(meter.earlier[place] for place in old)]
        while True:
            time.sleep(min(PAUSE_S_MAX, POLL_S + (time.monotonic() - began_at) / 100))
            grown = meter.read()
            now = time.monotonic()
            ours.append(summed(grown[place] for place in new))
            theirs.append(summed(grown[place] for place in old))
            self._at_new.add(ours[-1], now)
            self._at_old.add(theirs[-1], now)
            deadline = max(deadline, self._at_new.until + self.timeout_s)
            theirs = self._at_old.unexcused(theirs, now - self.observe_s)
            self._baseline = self._baseline_of(earlier, theirs)
            is_due = now >= began_at + self.observe_s
            result, found = self._compare_moved(ours, handicap, is_over=now >= deadline)
            if result == "broken" or (result == "worse" and is_due):
                raise BadReleaseError("failed", found)
            self._check_passed(
                since, grown, self._baseline if since.keys().isdisjoint(old) else earlier
            )
            checks_old = is_due and result == "good" and since.keys().isdisjoint(old)
            awaits_old = checks_old and not self._check_old(theirs, now)
            served, failed = summed(ours)[:2]
            is_scarce = summed(ours).traffic < self.limits.requests_min
            is_blameless = result == "scarce" and failed <= served
            is_fine = result == "good" or (is_blameless and excuse(served, now >= deadline))
            shown_at = min(shown_at, now + HANG_SHOWS_S) if is_fine else math.inf
            if tend(is_due and is_scarce and not is_fine) or awaits_old:
                deadline = max(deadline, now + self.timeout_s)
            elif is_due and is_fine and not meter.missing:
                if now >= shown_at or not self._may_hang(new):  # Hanging requests are counted late.
                    return Comparison(result, found)
            elif now >= deadline:
                raise _timed_out(
                    found, meter.missing, is_scarce=is_scarce, is_blameless=is_blameless
                )
            self._narrator.waiting(f"{step}: so far, {meter.missing or found}")

    def _baseline_of(self, earlier: Sequence[Tally], theirs: Sequence[Tally]) -> list[Tally]:
        """Return the old release's counts; with too few, as in the last step, add earlier ones."""
        is_enough = summed(theirs).clients >= max(1, self.limits.requests_min)
        return [_websockets_of(summed(earlier)), *theirs] if is_enough else [*earlier, *theirs]

    def _since_release(self, place: BackendKey, ever: Tally) -> Tally:
        """Return a backend's WebSockets since it got the release; they may fail much later."""
        before = self._at_release.get(place, Tally(dropped=ever.dropped))
        grown = _websockets_of(Tally(*map(sub, ever, before)))
        return grown if min(grown) >= 0 else Tally(websockets=ever.websockets)

    def _compare_moved(
        self, ours: Sequence[Tally], handicap: float, *, is_over: bool
    ) -> Comparison:
        """Do as `_compare`, but excuse the 4xx statuses of a move if later clients fare well."""
        strict = self._compare(ours, handicap)
        later = self._at_new.later
        if strict.result in ("good", "scarce") or self._at_new.until == -math.inf:
            return strict
        excused = self._compare([each._replace(doubtful=0, denied=0) for each in ours], handicap)
        after = self._compare(later, handicap)
        must_suffice = is_over and after.result == "scarce" and summed(later).traffic
        if excused.is_worse or after.result == "good" or must_suffice:
            return excused
        return after if after.is_worse else strict._replace(result="unclear")

    def _compare(self, ours: Sequence[Tally], handicap: float) -> Comparison:
        """Compare the release with the old one and, if that finds no fault, with the past."""
        limits = self.limits
        total = summed(ours)
        beside = compare(ours, self._baseline, limits, handicap=handicap)
        has_only_handshakes = total.timed < total.websockets + BATCH_MIN
        if (
            self._has_moved_to_new
            and total.websockets
            and has_only_handshakes
            and not beside.is_worse
        ):
            # Moved WebSockets reach a cold server all at once, and no later response may follow.
            limits = limits._replace(noise_s=SLOW_S)
            beside = compare(ours, self._baseline, limits, handicap=handicap)
        if beside.is_worse or not self._past.clients:
            return beside
        limits = limits.for_past()
        past = compare(ours, [self._past], limits, handicap=handicap)
        # If the past has too few clients, waiting cannot make that comparison more certain.
        is_moot = (
            self._past.clients < self.limits.requests_min
            and total.failed <= limits.errors_max * total.clients
            and total.bad_share < 1 - limits.doubtful_max
        )
        if past.result == "good" or ((is_moot or beside.result == "unclear") and not past.is_worse):
            return beside
        return past._replace(found=f"worse than before the rollout: {past.found}")

    def _check_old(self, theirs: Sequence[Tally], now: float) -> bool:
        """Stop if only the old release has got worse; a rollback would send it more clients.

        Return False while that may be due to the clients that have moved there.
        """
        # WebSockets that end now were opened before this step, so their share means nothing.
        theirs = [each._replace(dropped=0) for each in theirs]
        past = compare(theirs, [self._past], self.limits.for_past())
        if past.is_worse and self._past.clients and not self._was_failing:
            if self._at_old.until > now - self.observe_s:
                return False
            raise RolloutStopError(
                "stopped",
                f"the old release is now worse than before the rollout: {past.found};"
                " repair what it shares with the new one, or repeat this command to replace it",
            )
        return True

    def _check_passed(
        self, since: dict[BackendKey, Tally], grown: dict[BackendKey, Tally], old: Sequence[Tally]
    ) -> None:
        """Add to the counts of the backends that have passed, and fail if one is broken now."""
        for place, before in since.items():
            since[place] = summed((before, grown[place]))
            if (late := compare([since[place]], [summed(old)], self.limits)).result == "broken":
                raise BadReleaseError("failed", late.found, backend=place[1])
            ours = _websockets_of(since[place])
            theirs = _websockets_of(summed(old))
            if (late := compare([ours], [theirs], self.limits)).is_worse:
                raise BadReleaseError("failed", late.found, backend=place[1])

    def _may_hang(self, places: Collection[BackendKey]) -> bool:
        """Return whether requests or tunnels are open whose outcome the step has to wait for."""
        cluster = self._cluster
        lefts = (
            cluster.remainder(pool, name) for pool, name in places if name in cluster.backends(pool)
        )
        return self.limits.requests_min > 0 and any(
            left.in_flight or left.tunnels for left in lefts
        )


def _websockets_of(tally: Tally) -> Tally:
    """Keep only the WebSocket counts, which need a longer period than the other counts."""
    return Tally(websockets=tally.websockets, dropped=tally.dropped)


def _timed_out(
    found: str, missing: str, *, is_scarce: bool, is_blameless: bool
) -> RolloutStopError:
    if missing:
        return RolloutStopError("unknown", missing)
    if is_scarce:
        advice = "raise --timeout, or lower --min-requests"
        kind = ScarceTrafficError if is_blameless else BadReleaseError
        return kind("inconclusive", f"too little traffic: {found}; {advice}")
    return BadReleaseError("failed", found)
