"""Compares the error rates and response times of two groups of backends, or of two periods.

A rollout uses this to judge a new release against the old one; status and drills use parts of it.

Suppose a canary fails 1 of 20 requests, and the old release 10 of 1,000: that may be chance. A
release passes if its figures are within the limits, and fails early only if the difference is
statistically significant. In between, it needs more traffic. Response times are compared as means,
because a histogram's buckets cannot tell 1 ms from 4 ms.

Decision: docs/adr/0073-a-rollout-is-a-command.md.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Literal, NamedTuple

from meshlb.outcomes import Blame, Reason
from meshlb.text.durations import duration

Z_SCORE: Final = 3.0
"""The standard deviations that rule out chance, even though the test is repeated many times."""

FAILURES_MIN: Final = 3
"""The fewest failures that can be significant, and so end a step of a rollout early."""

BATCH_MIN: Final = 5
"""The fewest responses in a batch, whose mean time counts as one measurement."""

HANDICAP_MIN: Final = 1.5
HANDICAP_RESPONSES_MIN: Final = 50
"""A machine counts as slower than others only from this ratio, and with this many responses."""

NOISE_S: Final = 0.001
"""A difference in response times that is too small to matter, whatever their ratio."""

DENIED_MARGIN: Final = 0.5
"""By how much the share of 401 and 403 may grow: moved users may have to log in again."""

REDIRECT_MARGIN: Final = 0.4
"""How far the share of redirects, or of brief connections, may grow. If every request is redirected
to an error page, redirects make up only half of all responses."""

DROPPED_MARGIN: Final = 0.2
"""How far the share of dropped WebSockets may grow; healthy servers also drop vanished clients."""

FAILED_MARGIN: Final = 0.05
REFUSED_MARGIN: Final = 0.2
SLOWDOWN_MAX: Final = 5.0
"""The margins for comparing a pool with its own past, in which it had other clients and loads.

The shares of failed and of refused clients may grow by the first two, and times by the factor.
"""

PAST_NOISE_S: Final = 0.1
"""Replaces `NOISE_S` when a pool is compared with its own past."""

SLOW_S: Final = 0.75
"""A single response is not slow unless a person would notice the wait."""

COUNTED_AS_FAILED: Final = (
    Reason.GAVE_UP,
    Reason.BODY_STALLED,
    Reason.CLOSED_UNANSWERED,
    Reason.REQUEST_REJECTED,
    Reason.STATUS_501,
)
"""Ambiguous outcomes that count as failures here; the old release shows how many are normal."""


class Tally(NamedTuple):
    """The counts of some backends in some period, as in the admin API and between nodes."""

    served: int = 0
    failed: int = 0
    doubtful: int = 0
    """Served clients that may have failed all the same, such as those with a 404."""
    # The number of responses whose time was measured.
    timed: int = 0
    time_us: int = 0
    """The sum of the times to the first byte of the `timed` responses."""
    waiting: int = 0
    """Requests that were kept waiting for 4 s."""
    denied: int = 0
    """Served clients that got 401 or 403."""
    redirected: int = 0
    brief: int = 0
    """Connections that the backend has answered and closed at once."""
    active_s: int = 0
    """The seconds in which the backend has sent bytes, summed over connections older than 4 s."""
    websockets: int = 0
    dropped: int = 0
    """WebSockets that the backend has closed on its own, at any age."""

    @property
    def traffic(self) -> int:
        """The amount of traffic, which has to reach the rollout's `--min-requests`."""
        return self.served + self.active_s

    @property
    def bad_share(self) -> float:
        """The fraction of the clients that have failed, or may have."""
        bad = self.failed + self.doubtful + self.denied + self.redirected
        return bad / max(1, self.clients)

    @property
    def clients(self) -> int:
        """The number of requests, connections and flows."""
        return self.served + self.failed

    @property
    def mean_s(self) -> float:
        """The mean time to the first byte; 0 if none was measured."""
        return self.time_us / max(1, self.timed) / 1e6


class Thresholds(NamedTuple):
    """The options `--min-requests`, `--max-errors`, `--max-slowdown` and `--max-refusals`.

    Percentage points are given as fractions of 1.
    """

    requests_min: int
    errors_max: float
    slowdown_max: float
    doubtful_max: float
    noise_s: float = NOISE_S

    def for_past(self) -> Thresholds:
        """Return the wider limits for comparing a pool with its own past."""
        return Thresholds(
            requests_min=0,
            errors_max=max(self.errors_max, FAILED_MARGIN),
            slowdown_max=max(self.slowdown_max, SLOWDOWN_MAX),
            doubtful_max=max(self.doubtful_max, REFUSED_MARGIN),
            noise_s=max(self.noise_s, PAST_NOISE_S),
        )


class Comparison(NamedTuple):
    """The judgement of a new release, from the counts so far.

    Attributes:
        result: `good` is within all limits, and `scarce` has too little traffic to say. `unclear`
            is beyond a limit, but perhaps by chance. `worse` is significantly beyond a limit, but
            may improve once the application has warmed up. `broken` has significantly too many
            failures.
        description: the figures behind the result, as a sentence for the operator.
    """

    result: Literal["good", "scarce", "unclear", "worse", "broken"]
    description: str

    @property
    def is_worse(self) -> bool:
        """Whether chance cannot explain the difference."""
        return self.result in ("worse", "broken")


def tally_of(outcome: str, clients: int) -> Tally:
    """Return a `Tally` of `clients` that all had the `outcome`, which is a `Reason.label`."""
    reason = Reason.find(outcome)
    if reason is None or reason.blame is Blame.CLIENT:
        return Tally()
    # `blame` says whose fault an outcome is; `SERVICE` means the node or a backend.
    if reason.blame is Blame.SERVICE or reason in COUNTED_AS_FAILED:
        return Tally(failed=clients)
    if reason is Reason.STILL_WAITING:
        return Tally(waiting=clients)
    if reason in (Reason.STATUS_401, Reason.STATUS_403):
        return Tally(served=clients, denied=clients)
    is_doubtful = reason.blame is Blame.DOUBTFUL
    return Tally(served=clients, doubtful=clients if is_doubtful else 0)


def is_worse_status(status: int, best: int) -> bool:
    """Return whether `status` is worse than `best`, the page's best status so far (0 if none).

    An application that has lost a session answers with a redirect to its login, or with 401.
    """
    return status >= 500 or 0 < best // 100 < status // 100


def is_slow(took_s: float, usual_s: float) -> bool:
    """Return whether one response has taken much longer than those of the same page used to."""
    return took_s > max(SLOW_S, SLOWDOWN_MAX * usual_s)


def significantly_exceeds(
    new: tuple[float, float], old: tuple[float, float], margin: float, factor: int = 1
) -> bool:
    """Return whether the share `new` is significantly above `factor` times `old`, plus `margin`.

    Each share is given as (hits, total).
    """
    ceiling = factor * _wilson_bound(*old, Z_SCORE / 2) + margin
    return new[0] >= FAILURES_MIN and _wilson_bound(*new, -Z_SCORE) > ceiling


def summed(tallies: Iterable[Tally]) -> Tally:
    """Add up the tallies, field by field."""
    return Tally(*map(sum, zip(*tallies, strict=True)))


def typical_s(periods: Sequence[Tally]) -> float:
    """Return the mean response time, without the slowest tenth of the batches.

    That leaves out outliers such as the first request after a start.
    """
    batches = sorted(_batches(periods), key=lambda batch: batch.mean_s)
    return summed(batches[: max(1, len(batches) * 9 // 10)]).mean_s


def handicap_of(own: Tally, others: Tally) -> float:
    """Return how many times slower one machine is than the others with the same release, or 1.

    This is a ratio and not a difference: a busy moment of the nodes prolongs all times, and must
    not excuse a slow release later.
    """
    if min(own.timed, others.timed) < HANDICAP_RESPONSES_MIN or not others.time_us:
        return 1.0
    ratio = own.mean_s / others.mean_s
    return ratio if ratio >= HANDICAP_MIN else 1.0


def compare(
    new_periods: Sequence[Tally],
    old_periods: Sequence[Tally],
    limits: Thresholds,
    *,
    handicap: float = 1.0,
) -> Comparison:
    """Judge the new release against the old one, given the counts of each, period by period.

    `handicap` is the factor by which the new release's machine is slower anyway (`handicap_of`).
    """
    new = summed(new_periods)
    old = summed(old_periods)
    errors_text = (
        f"{new.failed:,} of {new.clients:,} failed (old: {old.failed:,} of {old.clients:,})"
    )
    if significantly_exceeds(
        (new.failed, new.clients), (old.failed, old.clients), limits.errors_max
    ):
        return Comparison("broken", errors_text)

    new_s = typical_s(new_periods)
    old_s = typical_s(old_periods) * handicap
    limit_s = max(old_s * limits.slowdown_max, old_s + limits.noise_s) if old_s else math.inf
    times_text = f"responses took {duration(new_s)} (old: {duration(old_s or None)})"
    excesses = list(_excesses(new, old, limits))
    if new_s > limit_s:
        # The slowdown is significant if, beyond chance, most batches are too slow.
        are_slow = [batch.mean_s > limit_s for batch in _batches(new_periods)]
        is_significant = _wilson_bound(sum(are_slow), len(are_slow), -Z_SCORE) > 0.5
        excesses.insert(0, Comparison("worse" if is_significant else "unclear", times_text))

    # A broken old release is no baseline: its errors are quick, and hide the usual refusals.
    is_repair = old.bad_share > new.bad_share + REDIRECT_MARGIN and not new.waiting
    if excesses and not is_repair:
        return max(excesses, key=lambda excess: excess.result == "worse")

    if new.failed > new.clients * (_share(old.failed, old.clients) + limits.errors_max):
        return Comparison("unclear", errors_text)
    if new.traffic < limits.requests_min:
        shortage_text = (
            f"only {new.traffic:,} of the {limits.requests_min:,} clients needed were served"
        )
        return Comparison(
            "scarce", f"{shortage_text}, and {errors_text}" if new.failed else shortage_text
        )
    return Comparison("good", f"{errors_text}, {times_text}" if new_s else errors_text)


def _excesses(new: Tally, old: Tally, limits: Thresholds) -> Iterator[Comparison]:
    """Yield a result for each outcome that can be normal, but has grown beyond its margin."""
    count = new.clients + new.waiting
    old_count = old.clients + old.waiting
    redirect_margin = max(REDIRECT_MARGIN, limits.doubtful_max)
    for symptom, hits, old_hits, factor, margin in (
        # A long poll is counted again when it ends, which halves the old release's share at most.
        ("had no answer for seconds", new.waiting, old.waiting, 2, limits.errors_max),
        ("got a 4xx status or no reply", new.doubtful, old.doubtful, 1, limits.doubtful_max),
        (
            "got status 401 or 403",
            new.denied,
            old.denied,
            1,
            max(DENIED_MARGIN, limits.doubtful_max),
        ),
        ("got a redirect", new.redirected, old.redirected, 1, redirect_margin),
        ("were closed at once by the backend", new.brief, old.brief, 1, redirect_margin),
    ):
        if _share(hits, count) > factor * _share(old_hits, old_count) + margin:
            is_significant = significantly_exceeds(
                (hits, count), (old_hits, old_count), margin, factor
            )
            description = f"{hits:,} of {count:,} {symptom} (old: {old_hits:,} of {old_count:,})"
            yield Comparison("worse" if is_significant else "unclear", description)

    drops = (new.dropped, new.websockets)
    old_drops = (old.dropped, old.websockets)
    margin = max(DROPPED_MARGIN, limits.doubtful_max)
    has_many_drops = new.dropped >= FAILURES_MIN or 2 * new.dropped > max(2, new.websockets)
    if has_many_drops and min(1, _share(*drops)) > _share(*old_drops) + margin:
        description = (
            f"the backend ended {new.dropped:,} of {new.websockets:,} WebSockets"
            f" (old: {old.dropped:,} of {old.websockets:,})"
        )
        yield Comparison(
            "worse" if significantly_exceeds(drops, old_drops, margin) else "unclear", description
        )


def _batches(periods: Sequence[Tally]) -> list[Tally]:
    """Merge consecutive periods until each has `BATCH_MIN` timed responses; drop the remainder."""
    batches = []
    batch = Tally()
    for period in periods:
        batch = summed((batch, period))
        if batch.timed >= BATCH_MIN:
            batches.append(batch)
            batch = Tally()
    return batches


def _share(hits: float, count: float) -> float:
    return hits / count if count else 0.0


def _wilson_bound(hits: float, count: float, deviations: float) -> float:
    """Return a bound of the Wilson score interval; the lower one for negative `deviations`."""
    if not count:
        return 0.0
    spread = deviations * math.sqrt(max(0, hits * (count - hits)) / count + deviations**2 / 4)
    return (hits + deviations**2 / 2 + spread) / (count + deviations**2)
