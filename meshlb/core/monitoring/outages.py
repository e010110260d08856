"""Decides from counts of served and failed clients whether there is an outage, and where.

A scanner's 404s must raise no alarm, but a deployment that turns every page into a 404 must. Every
few seconds, `OutageDetector.step` gets the counts of all nodes. They come by label set, that is, by
combination of node, listener, route, pool and backend, as in the metrics. They are also added to
wider scopes, such as the whole pool or the whole route. `TrafficScope` represents both. A service
is a pool or, for clients that reach no pool, a route or listener.

Three detectors watch the scopes. Each records a run of trouble as an `Episode`, and decides when
that is an outage:

* `_FailureDetector` watches failures, which are the fault of the node or a backend, such as a 502.
  They become an outage if they go on, and are forgotten if clients are served.
* `_RefusalDetector` watches refusals, such as a 404 or a failed handshake, which scanners get all
  day. They are an outage only if they have replaced clients that were served regularly, or if there
  is proof that they hit what was served before, such as a 404 for a page that worked. Unusual
  redirects, waits and brief connections count as refusals. Where nobody was served yet, a steady
  run of `PROTOCOL_MISMATCHES` clients is a warning.
* `_PartialRefusalDetector` watches refusals while other clients are served. They are an outage if
  their share is significantly above the usual one.

`OutageDetector` feeds all three, ends their episodes, and reports one `Outage` for each service.

Some listeners are one-way: their clients have never had a response, as with syslog. Their failures
end once they have stopped and the clients' data reaches a backend again.

Thresholds count clients, and time-outs scale with the gaps between clients, so the same rules fit
one request a minute and thousands a second. An outage is only a warning while the usual clients may
still get what they came for: if only images are missing, a lost page has had only two requests, or
one part of a quiet TCP or UDP pool ignores what may be a scanner's junk.

protocol/guarantees.md, "Alarms", lists what goes unnoticed.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import field, fields, replace
from itertools import islice
from typing import Any, Final, NamedTuple

from meshlb.core.monitoring.comparison import FAILED_MARGIN, REFUSED_MARGIN, significantly_exceeds
from meshlb.outcomes import Reason, Remark, labels
from meshlb.records import dataclass

STEPS_MIN: Final = 3
SPAN_MIN_S: Final = 5.0
"""An outage needs failures in at least `STEPS_MIN` steps, over at least `SPAN_MIN_S`.

A backend's restart stays below that.
"""

FAILED_SHARE_MIN: Final = FAILED_MARGIN
CHANCE_FAILURES_MAX: Final = 5
"""How many failed clients an outage needs, unless most clients fail.

That is `FAILED_SHARE_MIN` (5 %) of the served clients, plus `CHANCE_FAILURES_MAX` to rule out
chance.
"""

RECOVERY_S: Final = 8.0
RECOVERY_CLIENTS: Final = 2
RECOVERY_FAILURES: Final = 7
"""The conditions for the end of an outage.

It ends after `RECOVERY_S` without failures, once at least `RECOVERY_CLIENTS` were served. These
must also be so many that, at the outage's rate, `RECOVERY_FAILURES` would have failed. The chance
that none of them does is 1 in 1,000.
"""

SUSPICION_S: Final = 15.0
"""How long failures that are not yet an outage are remembered while clients are served."""

SLOW_RECOVERY_S: Final = 90.0
"""After this long without failures, a single served client ends a total outage."""

IDLE_OUTAGE_TIMEOUT_S: Final = 86_400.0
"""How long a whole service's outage stays open without clients; a quiet night proves no repair."""

OVERDUE_GAPS: Final = 2.5
"""A client is overdue after this many times the longest recent gap between clients."""

SILENCE_S: Final = 12.0
"""The least time without a served client before refusals can be an outage."""

NEVER_ROUTINE: Final = labels(
    *(Reason.OWN_CERT_EXPIRED, Reason.CLIENT_CERT_EXPIRED, Reason.GAVE_UP),
    *(Reason.PARENT_REFUSED, Reason.DESTINATION_FAILED),
)
"""If nearly all clients get these refusals, that is an outage even without earlier clients."""

UNLIKE_SCANNERS: Final = NEVER_ROUTINE | labels(
    *(Reason.CLIENT_CERT_REVOKED, Reason.CLIENT_CERT_UNTRUSTED, Reason.UNANSWERED),
    *(Reason.BODY_STALLED, Reason.UPGRADE_REFUSED, Reason.GRPC_REFUSED, Reason.BODY_LIMIT),
)
"""Refusals that scanners rarely cause, so that a single served client is enough as a baseline."""

CAUSED_BY_SETTINGS: Final = labels(
    *(Reason.NO_ROUTE, Reason.NOT_ALLOWED, Reason.UNKNOWN_NAME),
    *(Reason.BAD_REQUEST, Reason.NOT_TLS, Reason.TLS_MISMATCH),
)
"""Refusals that the configuration causes, so they hit regular clients only after a reload."""

NOT_FOUND: Final = labels(Reason.STATUS_404, Reason.FILE_MISSING)
"""The refusals which say that a page or file does not exist."""

JUNK_OUTCOMES: Final = labels(Reason.UNANSWERED, Reason.CLOSED_UNANSWERED)
"""The outcomes of junk that is sent to a healthy TCP or UDP server.

Such clients are not sampled, so it is unknown whether they are the usual ones.
"""

PROTOCOL_MISMATCHES: Final = labels(
    Reason.PROXY_HEADER, Reason.CLOSED_UNANSWERED, Reason.NOT_TLS, Reason.BAD_REQUEST
)
"""All clients get one of these if a balancer in front, or a backend, expects another protocol."""

CHANCE_MISSES_MAX: Final = 16
"""The most consecutive clients of a service that may miss one backend or node by chance."""

NOT_PROVOKABLE: Final = NOT_FOUND | {Remark.SLOW, Remark.IMAGE}
"""Outcomes that a client cannot provoke at a page that used to work, unlike a 401 or a 429.

`SLOW` is an unusually slow response, and `IMAGE` a missing image that another page embeds.
"""

OLD_SETTINGS_LINGER_S: Final = 30.0
"""How long old settings may still serve clients: on open connections, or at other nodes."""

CLIENTS_RETURN_S: Final = 300.0
"""How long the usual clients may take to come back after the node has started."""

PROOF_VALID_S: Final = 600.0
"""How long a proof stays valid that refused clients are not at fault (`ClientCounts.proofs`)."""

MASS_REFUSALS_MIN: Final = 50
"""This many proven refusals are an outage at once, if no client was served since the start."""

PARTIAL_S: Final = 20.0
PARTIAL_STEPS_MAX: Final = 60
"""The limits for refusals that occur while other clients are served.

They are an outage after `PARTIAL_S` at the earliest. If no outage is found within
`PARTIAL_STEPS_MAX` steps, they become part of the baseline.
"""

LAG_S: Final = 3.0
"""Counts and reloads are noticed up to this much later than they happen."""

STEADY_STEPS: Final = 8
STEADY_GAP_S: Final = 5.0
"""The thresholds for steady traffic.

It has had clients in at least `STEADY_STEPS` steps, lately with no gap above `STEADY_GAP_S`.
"""

WAITING: Final = Reason.STILL_WAITING.label
"""The reason for clients that have had no response for some seconds, and are still waiting."""

FORGET_S: Final = 3_900.0
"""A scope without clients is forgotten after this long, which allows for hourly ones."""

DECAY: Final = 0.9
"""The factor by which moving averages discount the past in each step with clients."""

WIDESPREAD_SERVICES_MIN: Final = 4
"""If this many services of a listener fail for one reason, one outage of the listener is reported.
"""

NEAR_RATIO: Final = 0.75
"""The ratio from which one figure counts as nearly as large as another.

For example, a wider scope is reported if its share of failures reaches this fraction of a narrower
scope's.
"""

SCOPES_MAX: Final = 100_000
"""The most scopes that are watched, at some 300 bytes each; further ones are ignored."""

BASELINES_SAVED_MAX: Final = 2_000
"""The most services and routes that are remembered through a restart."""

LABEL_SETS_MAX: Final = 32
"""The most label sets, and the most reasons, that an episode remembers; only few are ever shown."""


class TrafficScope(NamedTuple):
    """A part of the traffic: either one label set, or a wider scope that covers several.

    In a label set, a name is empty if the clients did not get that far. In a wider scope, an empty
    name matches everything: `TrafficScope(pool="shop")` is that pool on all nodes and routes.
    """

    node: str = ""
    listener: str = ""
    route: str = ""
    pool: str = ""
    backend: str = ""

    @property
    def service(self) -> TrafficScope:
        """The scope of its pool, or else of its route or listener; each has one outage at most."""
        if self.pool:
            return TrafficScope(pool=self.pool)
        return self.whole_route

    @property
    def is_service(self) -> bool:
        """Whether this is a whole service, rather than one of its nodes, routes or backends."""
        return self == self.service

    @property
    def whole_route(self) -> TrafficScope:
        """The scope of its route, on all nodes."""
        return TrafficScope(listener=self.listener, route=self.route)


EVERY_ROUTE: Final = "\0"
"""A pseudo-route whose scope has all failures of a listener, including those of its pools."""


class ClientCounts(NamedTuple):
    """The outcomes of the clients of one label set during one step."""

    label_set: TrafficScope
    served: int
    failed: Mapping[str, int]
    """The clients that have failed through the fault of the node or a backend, by reason."""
    refused: Mapping[str, int]
    """The clients that may be at fault themselves, by reason."""
    proofs: int = 0
    """The evidence that the refused clients are not at fault, such as a 404 for a page that worked.

    A total weight of `STEPS_MIN` counts as proof.
    """


class Outage(NamedTuple):
    """A detected outage of one service, as it is reported to the operator."""

    service: TrafficScope
    scopes: tuple[TrafficScope, ...]
    """The scope that locates the outage best, or several of one kind, such as two backends."""
    label_sets: tuple[TrafficScope, ...]
    """The label sets that have a considerable part of the failures."""
    reasons: tuple[str, ...]
    """The reasons, commonest first."""
    failed: int
    served: int
    since: float
    last: float
    """The times of the first and the latest step with failures."""
    is_minor: bool = False
    """Whether the usual clients may still get what they came for."""


class _Unserved(NamedTuple):
    """The clients of one label set that failed, or were refused, for one reason during one step."""

    label_set: TrafficScope
    reason: str
    clients: int


_UnservedByScope = dict[TrafficScope, list[_Unserved]]


@dataclass(slots=True)
class Episode:
    """A run of failures, or of refusals, in one scope; the fields call both failures.

    `_packed` relies on the order of the fields.
    """

    first: float
    last: float
    """The times of the first and the latest step with failures."""
    gap_s: float = 0.0
    """The longest recent gap between such steps."""
    steps: int = 0
    """The number of steps with failures."""
    failed: int = 0
    peak: int = 0
    """The most failures in one step."""
    served: int = 0
    """The clients that were served between the first failure and the last."""
    served_since: int = 0
    """The clients that were served after the last failure."""
    share: float = 1.0
    """The fraction of the clients that fail, as a moving average."""
    is_outage: bool = False
    """Whether a detector has judged the run to be an outage; until then it is only a suspicion."""
    reasons: dict[str, float] = field(default_factory=dict)
    """The decaying count of failures for each reason, largest first."""
    places: dict[TrafficScope, float] = field(default_factory=dict)
    """The decaying count of failures for each label set, largest first."""

    def add(self, failures: Iterable[_Unserved], served: int, now: float) -> None:
        """Add a step with `failures`, in which `served` other clients were served."""
        reasons = Counter[str]()
        label_sets = Counter[TrafficScope]()
        for label_set, reason, count in failures:
            reasons[reason] += count
            label_sets[label_set] += count
        self.reasons = _decayed(self.reasons, reasons)
        self.places = _decayed(self.places, label_sets)

        # The clients served in the first step may have come before the trouble began.
        if self.steps:
            served += self.served_since
            self.served += served
            share = reasons.total() / (reasons.total() + served)
            # This is a plain mean over the first steps, and then an exponential one.
            self.share += (share - self.share) * max(1 / self.steps, 1 - DECAY)

        self.gap_s = max(self.gap_s * DECAY, now - self.last)
        self.failed += reasons.total()
        self.peak = max(self.peak, reasons.total())
        self.steps += 1
        self.last = now
        self.served_since = 0

    @property
    def is_sustained(self) -> bool:
        """Whether the failures have gone on for long enough to be an outage."""
        return self.steps >= STEPS_MIN and self.last - self.first >= SPAN_MIN_S

    @property
    def is_frequent(self) -> bool:
        """Whether enough clients have failed for an outage, even without the worst step."""
        return self.failed - self.peak >= min(
            self.served, CHANCE_FAILURES_MAX + FAILED_SHARE_MIN * self.served
        )

    def is_over(self, now: float, idle_timeout_s: float) -> bool:
        """Return whether clients are served again, or have stopped coming.

        `idle_timeout_s` is how long an outage stays open if no client is served after it.
        """
        quiet_s = now - self.last
        served_needed = max(RECOVERY_CLIENTS, RECOVERY_FAILURES * self.served / self.failed)
        if not self.is_outage:
            is_rare = self.failed < FAILED_SHARE_MIN * (
                self.failed + self.served + self.served_since
            )
            has_recovered = quiet_s >= SUSPICION_S and self.served_since >= max(
                served_needed, CHANCE_FAILURES_MAX
            )
            return is_rare or has_recovered or quiet_s >= FORGET_S

        is_partial = self.served > FAILED_SHARE_MIN * self.failed
        overdue_s = OVERDUE_GAPS * self.gap_s
        if self.served_since >= served_needed:
            if is_partial:  # Some were served all along, so the next failure must be overdue too.
                return quiet_s >= max(RECOVERY_S, overdue_s)
            return quiet_s >= RECOVERY_S
        if not self.served_since:
            return quiet_s >= idle_timeout_s
        # Too few clients were served to prove a repair, so wait longer.
        if is_partial:
            return quiet_s >= FORGET_S
        return quiet_s >= max(SLOW_RECOVERY_S, overdue_s)


def _decayed(past: Mapping[Any, float], new_weights: Mapping[Any, float]) -> dict[Any, float]:
    """Decay the weights of `past`, add `new_weights`, and return the largest sums, in order."""
    sums = {
        key: DECAY * past.get(key, 0) + new_weights.get(key, 0) for key in {*past, *new_weights}
    }
    return dict(sorted(sums.items(), key=lambda item: (-item[1], item[0]))[:LABEL_SETS_MAX])


def _significant_keys(weights: Mapping[Any, float]) -> tuple[Any, ...]:
    """Return the keys whose weight is not negligible next to the largest."""
    weight_min = FAILED_SHARE_MIN * max(weights.values())
    return tuple(key for key, weight in weights.items() if weight >= weight_min)


@dataclass(slots=True)
class _Baseline:
    """How the clients of one scope are usually served. `_packed` relies on the order of fields."""

    served_at: float
    """When the scope last served a client."""
    steps: int = 1
    """The number of steps with served clients; 0 if the scope has only had refusals."""
    gap_s: float = 0.0
    """The longest recent gap between such steps."""
    period_s: float = 0.0
    """The length of the observed past, which decays at the same rate as `refused`."""
    refused: dict[str, float] = field(default_factory=dict)
    """The usual refusals between served clients: decaying counts during `period_s`, by reason."""

    def add(self, refusals: Episode | None, now: float) -> None:
        """Add a step with served clients; `refusals` are those since the previous such step."""
        # The refusals and the long gap of an outage must not become the usual ones.
        if refusals is None or not refusals.is_outage:
            self.gap_s = max(self.gap_s * DECAY, now - self.served_at) if self.steps else 0.0
            self.period_s = self.period_s * DECAY + now - self.served_at
            if refusals or self.refused:
                self.refused = _decayed(self.refused, _by_reason(refusals) if refusals else {})
        elif refusals.failed < STEPS_MIN and WAITING in refusals.reasons:
            # What looked like a hang was only a slow response, so waiting is usual here.
            self.refused = _decayed(self.refused, refusals.reasons)
        self.served_at = now
        self.steps += 1

    @property
    def overdue_s(self) -> float:
        """The time after which the next client should have been served."""
        return max(SILENCE_S, OVERDUE_GAPS * self.gap_s)

    def alarming_reasons(
        self,
        refusals: Episode,
        proven_reasons: Collection[str],
        *,
        reloaded_at: float,
        started_at: float,
    ) -> list[str]:
        """Return the reasons for which `refusals` are an outage; empty if they are harmless.

        Args:
            proven_reasons: the reasons for which the refused clients are known not to be at fault.
            reloaded_at, started_at: the times of the node's last reload, and of its start.
        """
        overdue_s = self.overdue_s
        silent_s = refusals.last - self.served_at
        # `OutageDetector.load_baselines` sets `served_at` to the start time in a baseline that it
        # loads.
        none_served_since_start = not self.steps or self.served_at == started_at
        is_mass_refusal = (
            none_served_since_start and proven_reasons and refusals.failed >= MASS_REFUSALS_MIN
        )
        if not is_mass_refusal and (not refusals.is_sustained or silent_s < overdue_s):
            return []
        # First, have the refusals replaced clients that used to be served?
        due_within_s = max(overdue_s, CLIENTS_RETURN_S) if none_served_since_start else overdue_s
        # The refusals began when the next client was due, and the silence is still recent.
        follows_served_clients = (
            self.steps > 0
            and refusals.first - self.served_at <= due_within_s
            and silent_s <= STEPS_MIN * due_within_s
        )
        changed_at = max(reloaded_at, started_at)
        # A reload or a start lies between the last served client and the first refusal.
        follows_reload = self.served_at - LAG_S <= changed_at <= refusals.first + LAG_S
        had_regular_clients = self.steps >= STEPS_MIN or follows_reload
        # Unless the settings have just changed, the clients that they refuse were never served, and
        # so cannot have replaced any.
        routine_reasons = (
            () if reloaded_at >= self.served_at - OLD_SETTINGS_LINGER_S else CAUSED_BY_SETTINGS
        )

        counts = _by_reason(refusals)
        # This factor scales the usual counts, which cover `period_s`, to the time of silence.
        silent_periods = silent_s / (self.period_s or 1.0)
        refused_count = refusals.failed - counts.get(WAITING, 0)
        is_steady = refusals.steps >= STEADY_STEPS and refusals.gap_s <= SILENCE_S
        # These reasons need neither proof nor earlier clients, if most refusals have them.
        conclusive_reasons = NEVER_ROUTINE
        if none_served_since_start and is_steady:
            if self.steps:  # The scope served clients before the node started.
                conclusive_reasons |= PROTOCOL_MISMATCHES.difference(CAUSED_BY_SETTINGS)
            else:
                conclusive_reasons |= PROTOCOL_MISMATCHES

        def is_alarming(reason: str, count: float) -> bool:
            if round(count) < STEPS_MIN + 2 * silent_periods * self.refused.get(reason, 0):
                return False  # This is not clearly more than twice the usual number.
            is_dominant = count >= NEAR_RATIO * refused_count
            replaces_clients = follows_served_clients and reason not in routine_reasons
            return (
                (replaces_clients and (had_regular_clients or reason in UNLIKE_SCANNERS))
                or (reason in proven_reasons and (self.steps > 0 or is_dominant))
                or (reason in conclusive_reasons and is_dominant)
            )

        return [reason for reason, count in counts.items() if is_alarming(reason, count)]

    def has_lost_pages(self, refusals: Episode, proven: set[str]) -> bool:
        """Return whether pages that used to work were missing twice, with no client served since.

        Served clients must also be overdue. This rule needs one step fewer than the others: on a
        quiet site, few pages are known to have worked, so a third request for such a page may take
        long to come.
        """
        return (
            refusals.steps == STEPS_MIN - 1
            and refusals.reasons.keys() <= (proven & NOT_FOUND) - self.refused.keys()
            and refusals.last - self.served_at >= self.overdue_s
        )

    def is_stuck(self, refusals: Episode, now: float) -> bool:
        """Return whether a steady stream of clients, which never had to wait, now all hang.

        This is a separate rule because a client that sends one request after the other is counted
        only once when its request hangs.
        """
        return (
            refusals.reasons.keys() == {WAITING}
            and WAITING not in self.refused
            and self.steps >= STEADY_STEPS
            and self.gap_s <= STEADY_GAP_S
            and 0 < refusals.first - self.served_at <= SILENCE_S + LAG_S
            and now - refusals.first >= SILENCE_S
        )


class _RefusalRate(NamedTuple):
    """A service's usual served and refused clients: decaying sums over `period_s`, up to `at`."""

    at: float
    period_s: float = 0.0
    served: float = 0.0
    refused: float = 0.0

    def with_step(self, served: int, refused: int, now: float) -> _RefusalRate:
        """Return the rate after one more step with these counts."""
        decay = 1 - 1 / PARTIAL_STEPS_MAX
        period_s = decay * self.period_s + now - self.at
        return _RefusalRate(
            now, period_s, decay * self.served + served, decay * self.refused + refused
        )

    def allows(self, served: int, refused: int, margin: float) -> bool:
        """Return whether the share of these refusals is within `margin` of the usual one."""
        usual_share = self.refused / (self.served + self.refused or 1)
        return refused <= (usual_share + margin) * (served + refused)

    def is_exceeded_by(self, episode: Episode, *, is_proven: bool) -> bool:
        """Return whether `episode` has significantly more refusals than this usual rate.

        The refusals must also have come at the cost of served clients, unless `is_proven` says that
        the refused clients are not at fault.
        """
        span_s = episode.last - episode.first
        clients = episode.failed + episode.served
        if span_s < PARTIAL_S or min(episode.steps, episode.served, self.served) < STEPS_MIN:
            return False

        # A scanner adds to the clients, whereas an outage turns served ones into refused ones.
        scale = span_s / (self.period_s or span_s)
        fewer_served = scale * self.served - episode.served
        more_refused = episode.failed - scale * self.refused
        # The drop must reach two standard deviations of a Poisson count, to rule out chance.
        has_lost_clients = fewer_served >= max(
            2 * math.sqrt(scale * self.served), NEAR_RATIO * more_refused
        )
        return (
            (is_proven or (has_lost_clients and more_refused >= NEAR_RATIO * fewer_served))
            and not self.allows(episode.served, episode.failed - episode.peak, REFUSED_MARGIN)
            and significantly_exceeds(
                (episode.failed, clients), (self.refused, self.served + self.refused), 0
            )
        )


def _by_reason(episode: Episode) -> dict[str, float]:
    """Return the failures of an episode, divided among its reasons by their weights."""
    scale = episode.failed / sum(episode.reasons.values())
    return {reason: weight * scale for reason, weight in episode.reasons.items()}


def _every_route_of(listener: str) -> TrafficScope:
    return TrafficScope(listener=listener, route=EVERY_ROUTE)


def _scopes_of_failure(label_set: TrafficScope) -> set[TrafficScope]:
    """Return the scopes against which a failure at `label_set` is counted."""
    node, listener, route, pool, backend = label_set
    if not pool:
        return {
            TrafficScope(listener=listener, route=route),
            TrafficScope(node=node, listener=listener, route=route),
        }
    return {
        TrafficScope(pool=pool),
        TrafficScope(pool=pool, backend=backend),
        TrafficScope(listener=listener, route=route, pool=pool),
        TrafficScope(node=node, pool=pool),
    }


def _scopes_of_success(label_set: TrafficScope) -> set[TrafficScope]:
    """Return the scopes for which a client served at `label_set` counts as a success."""
    node, listener, route, _, _ = label_set
    return _scopes_of_failure(label_set) | {
        TrafficScope(listener=listener, route=route),
        TrafficScope(node=node, listener=listener, route=route),
        TrafficScope(listener=listener),
        TrafficScope(node=node, listener=listener),
        _every_route_of(listener),
    }


class _History:
    """The past that refusals are judged against: baselines, proofs, and reload and start times."""

    def __init__(self) -> None:
        self.baselines: dict[TrafficScope, _Baseline] = {}
        """How each scope usually serves its clients."""
        self.reloaded_at = -math.inf
        self.started_at = -math.inf
        self._proofs: dict[tuple[TrafficScope, str], list[float]] = {}
        """The times of the latest proofs, by service and reason; see `ClientCounts.proofs`."""

    def is_served_after(self, scope: TrafficScope, time: float) -> bool:
        """Return whether `scope` has served a client after `time`."""
        baseline = self.baselines.get(scope)
        return baseline is not None and baseline.steps > 0 and baseline.served_at > time

    def is_unused_route(self, label_set: TrafficScope) -> bool:
        """Return whether the route of `label_set` has never served, although its listener has.

        A recent reload makes this False, since it may have given the route the clients of another.
        """
        listener_baseline = self.baselines.get(TrafficScope(listener=label_set.listener))
        return (
            listener_baseline is not None
            and listener_baseline.steps > 0
            and label_set.whole_route not in self.baselines
            and self.reloaded_at < listener_baseline.served_at - OLD_SETTINGS_LINGER_S
        )

    def scopes_of_refusal(self, label_set: TrafficScope) -> set[TrafficScope]:
        """Return the scopes against which a refusal at `label_set` is counted.

        A new pool or route has no baseline yet, so its refusals count against its route or
        listener. The set is empty if these have no baseline either.
        """
        at_route = TrafficScope(label_set.node, label_set.listener, label_set.route)
        at_listener = TrafficScope(label_set.node, label_set.listener)
        for candidate in (label_set, at_route, at_listener):
            if candidate.service in self.baselines:
                return _scopes_of_failure(candidate)
        return set()

    def add_proof(self, service: TrafficScope, reason: str, weight: int, now: float) -> None:
        """Record `weight` proofs that the clients refused for `reason` are not at fault."""
        if weight and service in self.baselines:
            times = self._proofs.get((service, reason), []) + [now] * weight
            self._proofs[service, reason] = times[-STEPS_MIN:]

    def proven_reasons(
        self, scope: TrafficScope, episode: Episode, needed: int = STEPS_MIN
    ) -> set[str]:
        """Return the reasons with `needed` proofs that the episode's clients are not at fault."""
        service = scope.service
        since = max(episode.first, episode.last - PROOF_VALID_S)
        return {
            reason
            for reason in episode.reasons
            if sum(proved_at >= since for proved_at in self._proofs.get((service, reason), ()))
            >= needed
        }

    def forget_old_proofs(self, now: float) -> None:
        self._proofs = {
            key: times for key, times in self._proofs.items() if now - times[-1] < PROOF_VALID_S
        }


class _FailureDetector:
    """Finds failures of a node or backend that are sustained and frequent."""

    def __init__(self) -> None:
        self.episodes: dict[TrafficScope, Episode] = {}

    def step(self, served: Counter[TrafficScope], failed: _UnservedByScope, now: float) -> None:
        """Begin or continue an episode in each scope with enough failures."""
        failing = set()
        for scope, failures in failed.items():
            # Half the share keeps an outage going, so that one near the threshold does not flap.
            if sum(failure.clients for failure in failures) < FAILED_SHARE_MIN / 2 * served[scope]:
                continue
            if scope in self.episodes or len(self.episodes) < SCOPES_MAX:
                failing.add(scope)
                episode = self.episodes.setdefault(scope, Episode(now, now))
                episode.add(failures, served[scope], now)
                if episode.is_sustained and episode.is_frequent:
                    episode.is_outage = True

        # In the other episodes, served clients count towards a recovery.
        for scope, episode in self.episodes.items():
            if scope not in failing:
                episode.served_since += served[scope]


class _RefusalDetector:
    """Finds scopes that have stopped serving clients, and refuse them instead."""

    def __init__(self, history: _History) -> None:
        self._history = history
        self.episodes: dict[TrafficScope, Episode] = {}
        """The refusals of each scope since it last served a client."""

    def has_outage(self, scope: TrafficScope) -> bool:
        return scope in self.episodes and self.episodes[scope].is_outage

    def step(self, served: Counter[TrafficScope], refused: _UnservedByScope, now: float) -> None:
        """End the episodes of scopes that have served clients, and judge the new refusals."""
        baselines = self._history.baselines
        for scope in served:
            if (baseline := baselines.get(scope)) is not None:
                baseline.add(self.episodes.pop(scope, None), now)
            elif len(baselines) < SCOPES_MAX:
                baselines[scope] = _Baseline(now)

        for scope, refusals in refused.items():
            if scope in baselines:
                self._add(scope, refusals, now)

        # Hanging clients bring no new counts, so check for them in every step.
        for scope, episode in self.episodes.items():
            baseline = baselines.get(scope)
            if baseline is not None and baseline.is_stuck(episode, now) and scope.is_service:
                episode.is_outage = True

    def _add(self, scope: TrafficScope, refusals: Sequence[_Unserved], now: float) -> None:
        """Add `refusals` to the episode of `scope`, and decide whether that is now an outage."""
        episode = self.episodes.setdefault(scope, Episode(now, now))
        if episode.is_outage:
            # Refusals for other reasons are the usual scanners', and must not prolong the outage.
            if similar := [refusal for refusal in refusals if refusal.reason in episode.reasons]:
                episode.add(similar, served=0, now=now)
            return

        episode.add(refusals, served=0, now=now)
        history = self._history
        baseline = history.baselines[scope]
        reasons = baseline.alarming_reasons(
            episode,
            history.proven_reasons(scope, episode),
            reloaded_at=history.reloaded_at,
            started_at=history.started_at,
        )
        if reasons:
            episode.is_outage = True
            episode.reasons = {reason: episode.reasons[reason] for reason in reasons}
        elif scope.is_service:
            proven = history.proven_reasons(scope, episode, needed=STEPS_MIN - 1)
            episode.is_outage = baseline.has_lost_pages(episode, proven)


class _PartialRefusalDetector:
    """Finds services that still serve clients, but refuse a larger share of them than usual."""

    def __init__(self, history: _History, total_detector: _RefusalDetector) -> None:
        """Services that refuse all their clients are left to `total_detector`."""
        self._history = history
        self._total_detector = total_detector
        self.episodes: dict[TrafficScope, Episode] = {}
        self.rates: dict[TrafficScope, _RefusalRate] = {}
        """The usual rate of each service, which omits outages."""
        self.rates_before: dict[TrafficScope, _RefusalRate] = {}
        """For each episode, the usual rate from before it began."""

    def step(self, served: Counter[TrafficScope], refused: _UnservedByScope, now: float) -> None:
        """Compare each service's share of refusals with its usual rate."""
        for scope in served.keys() | refused.keys():
            is_part_of_service = scope.node or scope.backend or (scope.listener and scope.pool)
            if not is_part_of_service and scope in self._history.baselines:
                # Waiting clients are counted when their wait ends.
                refusals = [
                    refusal for refusal in refused.get(scope, ()) if refusal.reason != WAITING
                ]
                self._add(scope, served[scope], refusals, now)

    def _add(
        self, service: TrafficScope, served: int, refusals: Sequence[_Unserved], now: float
    ) -> None:
        """Update a service's usual rate, and begin, continue or drop its episode."""
        refused = sum(refusal.clients for refusal in refusals)
        rate = self.rates.get(service) or _RefusalRate(self._history.baselines[service].served_at)
        episode = self.episodes.get(service)
        usual_rate = self.rates_before[service] if episode else rate
        if self._total_detector.has_outage(service) and not (episode and episode.is_outage):
            # The detector for total outages has found this one first.
            self.episodes.pop(service, None)
            self.rates[service] = usual_rate._replace(at=now)
            return

        self.rates[service] = rate.with_step(served, refused, now)
        # Half the margin continues an episode; an outage needs all of it (`is_exceeded_by`).
        if not usual_rate.allows(served, refused, REFUSED_MARGIN / 2):
            episode = self.episodes.setdefault(service, Episode(now, now))
            self.rates_before[service] = usual_rate
            episode.add(refusals, served, now)
            commonest_reason = next(iter(episode.reasons))
            is_proven = (
                commonest_reason in self._history.proven_reasons(service, episode) & NOT_PROVOKABLE
            )
            if usual_rate.is_exceeded_by(episode, is_proven=is_proven):
                episode.is_outage = True
        elif episode:
            episode.served_since += served

        if episode and episode.is_outage:
            self.rates[service] = usual_rate._replace(at=now)  # An outage must not become usual.
        elif episode and (episode.steps > PARTIAL_STEPS_MAX or usual_rate.served < STEPS_MIN):
            del self.episodes[service]  # Its refusals stay in the usual rate.

    def forget_unused_rates(self) -> None:
        baselines = self._history.baselines
        self.rates = {scope: rate for scope, rate in self.rates.items() if scope in baselines}
        self.rates_before = {scope: self.rates_before[scope] for scope in self.episodes}


class OutageDetector:
    """Runs the three detectors on the counts of a cluster, and reports their outages.

    A step costs nothing for label sets that have no clients.
    """

    def __init__(self) -> None:
        self._history = _History()
        self._failures = _FailureDetector()
        self._refusals = _RefusalDetector(self._history)
        self._partial = _PartialRefusalDetector(self._history, self._refusals)
        self._delivered_at: dict[tuple[str, str], float] = {}
        """When each one-way listener last passed data to a backend, by node and listener."""

    def _episode_tables(self) -> dict[str, dict[TrafficScope, Episode]]:
        """Return the episodes of each detector, by the name under which `pack` stores them."""
        return {
            "failures": self._failures.episodes,
            "refusals": self._refusals.episodes,
            "partial": self._partial.episodes,
        }

    def note_reload(self, now: float) -> None:
        """Note a reload: refusals that begin with it are unlikely to be a scanner's."""
        self._history.reloaded_at = now

    def are_settings_proven(self) -> bool:
        """Return whether the present settings are known to work.

        They are if there is no outage, and each listener that had clients has served some well
        after the last reload.
        """
        return not self.outages() and all(
            baseline.served_at - OLD_SETTINGS_LINGER_S > self._history.reloaded_at
            for scope, baseline in self._history.baselines.items()
            if scope.route == EVERY_ROUTE
        )

    # Feeding the detectors

    def step(self, counts: Iterable[ClientCounts], now: float) -> None:
        """Add the counts since the previous step."""
        served = Counter[TrafficScope]()
        failed: _UnservedByScope = {}
        with_refusals = []
        for row in counts:
            label_set = row.label_set
            if row.served:
                for scope in _scopes_of_success(label_set):
                    served[scope] += row.served
            for reason, count in row.failed.items():
                failure = _Unserved(label_set, reason, count)
                for scope in (*_scopes_of_failure(label_set), _every_route_of(label_set.listener)):
                    failed.setdefault(scope, []).append(failure)
            if row.refused:
                with_refusals.append(row)
        refused = self._group_refusals(with_refusals, now)

        tables = self._episode_tables().values()
        total_outages_before = [_total_outages(episodes) for episodes in tables]
        # `_partial` must run before `_refusals`, which updates the baselines that it reads.
        self._partial.step(served, refused, now)
        self._refusals.step(served, refused, now)
        self._failures.step(served, failed, now)
        for episodes, total_outages in zip(tables, total_outages_before, strict=True):
            self._end_episodes(episodes, total_outages, now)

    def _group_refusals(self, counts: Iterable[ClientCounts], now: float) -> _UnservedByScope:
        """Group the refusals that may matter by scope, and record their proofs."""
        history = self._history
        refused: _UnservedByScope = {}
        proofs = Counter[tuple[TrafficScope, str]]()
        for row in counts:
            label_set = row.label_set
            if label_set.backend and Reason.UNANSWERED.label in row.refused:
                self._note_unanswered(label_set.node, label_set.listener, now)
            for reason, count in row.refused.items():
                is_conclusive = row.proofs or reason in NEVER_ROUTINE
                if not is_conclusive and history.is_unused_route(label_set):
                    continue  # This route has never served, so no client has lost anything.

                # Only scopes with a baseline are watched. These refusals matter even where nobody
                # was served yet, so they get an empty baseline.
                is_first_mismatch = reason in PROTOCOL_MISMATCHES and not history.scopes_of_refusal(
                    label_set
                )
                is_at_listener = not (label_set.route or label_set.pool or label_set.backend)
                needs_baseline = is_conclusive or is_first_mismatch or is_at_listener
                if needs_baseline and len(history.baselines) < SCOPES_MAX:
                    history.baselines.setdefault(label_set.service, _Baseline(now, steps=0))

                # Count the strongest proof of a step once, however many label sets report one.
                proofs[label_set.service, reason] = max(
                    proofs[label_set.service, reason], row.proofs
                )
                refusal = _Unserved(label_set, reason, count)
                for scope in history.scopes_of_refusal(label_set):
                    refused.setdefault(scope, []).append(refusal)
        for (service, reason), weight in proofs.items():
            history.add_proof(service, reason, weight, now)
        return refused

    def _note_unanswered(self, node: str, listener: str, now: float) -> None:
        """Note that data has reached a backend without a response: success, if it is one-way."""
        # A listener gets this baseline when it first serves a client.
        is_one_way = _every_route_of(listener) not in self._history.baselines
        if is_one_way:
            self._delivered_at[node, listener] = now

    # Ending episodes

    def _end_episodes(
        self,
        episodes: dict[TrafficScope, Episode],
        total_outages: dict[TrafficScope, Episode],
        now: float,
    ) -> None:
        """Drop the episodes that are over; `total_outages` are from before this step."""
        for scope, episode in list(episodes.items()):
            idle_timeout_s = IDLE_OUTAGE_TIMEOUT_S if scope.is_service else FORGET_S
            if (
                episode.is_over(now, idle_timeout_s)
                or self._is_bypassed(episode, now)
                or self._delivers_again(episode, now)
            ):
                del episodes[scope]

        # When a whole service is back, do not wait for clients to try each node, route and backend.
        ended = {
            scope: outage
            for scope, outage in total_outages.items()
            if episodes.get(scope) is not outage
        }
        if not ended:
            return
        for scope, episode in list(episodes.items()):
            service_outage = ended.get(scope.service)
            if service_outage is not None and episode.last <= service_outage.last:
                del episodes[scope]

    def _is_bypassed(self, episode: Episode, now: float) -> bool:
        """Return whether the clients of a failing scope are now served elsewhere on their route."""
        # A canary backend gets its clients at random, so the gaps between them vary much more than
        # those of a periodic client. Hence wait twice as long as usual.
        overdue_s = max(SUSPICION_S, 2 * OVERDUE_GAPS * episode.gap_s)
        quiet_s = now - episode.last
        if not episode.is_outage or episode.served_since or quiet_s < overdue_s:
            return False

        label_sets = _significant_keys(episode.places)
        if self._history.reloaded_at >= episode.last - LAG_S and quiet_s >= SLOW_RECOVERY_S:
            # A reload may have removed the route, so that only its listener can show a repair.
            scopes = [TrafficScope(listener=label_set.listener) for label_set in label_sets]
        else:
            scopes = [label_set.whole_route for label_set in label_sets]
        return all(self._history.is_served_after(scope, episode.last) for scope in scopes)

    def _delivers_again(self, episode: Episode, now: float) -> bool:
        """Return whether the failures were at one-way listeners, which have recovered since."""
        if now - episode.last < max(SUSPICION_S, OVERDUE_GAPS * episode.gap_s):
            return False
        return all(
            self._delivered_at.get((label_set.node, label_set.listener), -math.inf)
            > episode.last + LAG_S
            for label_set in _significant_keys(episode.places)
        )

    def forget_idle(self, now: float) -> None:
        """Forget the scopes that have had no clients for `FORGET_S`, unless they are in trouble."""
        self._history.baselines = {
            scope: baseline
            for scope, baseline in self._history.baselines.items()
            if now - baseline.served_at < FORGET_S
            or self._refusals.has_outage(scope)
            or scope in self._partial.episodes
            # Without its baseline, a failing listener would be taken for one-way.
            or (scope.route == EVERY_ROUTE and scope in self._failures.episodes)
        }
        self._delivered_at = {
            key: at for key, at in self._delivered_at.items() if now - at < FORGET_S
        }
        self._partial.forget_unused_rates()
        self._history.forget_old_proofs(now)

    # Reporting

    def suspect_services(self) -> set[TrafficScope]:
        """Return the services with an open episode of failures, or of refusals of all clients.

        Their counts should be reported promptly, because served clients may rule out an outage.
        """
        return {scope.service for scope in (*self._failures.episodes, *self._refusals.episodes)}

    def _is_minor(self, scope: TrafficScope, episode: Episode) -> bool:
        """Return whether the usual clients may still get what they came for, despite an outage."""
        service = scope.service
        reasons = set(_significant_keys(episode.reasons))
        if reasons <= NOT_FOUND:
            # Lost pages are minor while they rest on few requests; see `has_lost_pages`.
            return episode.steps < STEPS_MIN and episode.failed < MASS_REFUSALS_MIN

        baseline = self._history.baselines.get(service)
        rate = self._partial.rates.get(service)
        if baseline and reasons <= PROTOCOL_MISMATCHES:
            began_long_after_last_client = episode.first - baseline.served_at > max(
                CLIENTS_RETURN_S, baseline.overdue_s
            )
            if not baseline.steps or began_long_after_last_client:
                # It may be one persistent scanner.
                return not self._history.proven_reasons(scope, episode)

        if not (baseline and rate) or episode.last - baseline.served_at >= baseline.overdue_s:
            return False  # The service is not known to serve any clients at present.
        if reasons <= JUNK_OUTCOMES and scope != service:
            # If one node, route or backend ignores far more clients than the whole service usually
            # has, they are probably a scanner's.
            # This is how many clients the service would usually serve during the episode.
            usual_clients = rate.served * (episode.last - episode.first) / (rate.period_s or 1.0)
            return usual_clients < min(CHANCE_MISSES_MAX, episode.failed / OVERDUE_GAPS)
        return reasons == {Remark.IMAGE}

    def outages(self) -> list[Outage]:
        """Return one outage for each service whose clients fail."""
        by_service: dict[TrafficScope, list[tuple[TrafficScope, Episode]]] = {}
        serious = set()
        for episodes in self._episode_tables().values():
            for scope, episode in episodes.items():
                if not episode.is_outage:
                    continue
                service = scope.service
                by_service.setdefault(service, []).append((scope, episode))
                if not self._is_minor(scope, episode):
                    serious.add(service)
                # One node or backend may merely be the first to reach a threshold, so let `_locate`
                # consider the whole service too.
                service_episode = episodes.get(service)
                if (
                    service_episode is not None
                    and service_episode.is_sustained
                    and not service_episode.is_outage
                ):
                    by_service[service].append(
                        (service, replace(service_episode, reasons=episode.reasons))
                    )
        outages = [
            _locate(service, failing)._replace(is_minor=service not in serious)
            for service, failing in sorted(by_service.items())
        ]
        return list(_merged_by_listener(outages))

    # Saving the state: `pack` and `restore` for a hot upgrade, `saved_baselines` and
    # `load_baselines` for a restart

    def pack(self) -> dict[str, Any]:
        """Return the state as plain values, for the next process of a hot upgrade (same clock)."""
        # The next release reads these keys: "habits" are the baselines, and "mixes" the usual
        # refusal rates from before each partial episode.
        packed = {"habits": _packed_table(self._history.baselines)}
        for name, episodes in self._episode_tables().items():
            packed[name] = _packed_table(episodes)
        rates_before = self._partial.rates_before
        packed["mixes"] = [[scope, *rates_before[scope]] for scope in self._partial.episodes]
        return packed

    def restore(self, packed: Mapping[str, Any]) -> None:
        """Load the result of `pack`. If a table's format changes, it needs a new key there."""
        for scope, *scalars, refused in packed.get("habits", ()):
            baseline = self._history.baselines[TrafficScope(*scope)] = _Baseline(*scalars)
            baseline.refused = dict(refused)
        for scope, *rate in packed.get("mixes", ()):
            self._partial.rates_before[TrafficScope(*scope)] = _RefusalRate(*rate)
        for name, episodes in self._episode_tables().items():
            for scope, *scalars, reasons, label_sets in packed.get(name, ()):
                episode = episodes[TrafficScope(*scope)] = Episode(*scalars)
                episode.reasons = dict(reasons)
                episode.places = {
                    TrafficScope(*label_set): weight for label_set, weight in label_sets
                }

    def saved_baselines(self) -> list[Any]:
        """Return the baselines and usual refusal rates of the services, to be saved for a restart.

        Points in time are left out, because the next process has another monotonic clock.
        """
        baselines = self._history.baselines
        services = (scope for scope in baselines if scope.is_service)
        rows: list[Any] = []
        for service in islice(services, BASELINES_SAVED_MAX):
            _served_at, *baseline = _packed(baselines[service])
            rate = self._partial.rates.get(service, _RefusalRate(0))
            rows.append([service, *baseline, rate.period_s, rate.served, rate.refused])
        return rows

    def load_baselines(
        self, saved_rows: Iterable[Any], now: float, *, has_same_settings: bool = False
    ) -> None:
        """Load the rows that `saved_baselines` returned before the node started.

        Unless `has_same_settings`, the start also counts as a reload.
        """
        baselines = self._history.baselines
        is_restart = not baselines  # An upgrade would have handed over newer baselines.
        if is_restart:
            self._history.started_at = now
        for scope, steps, gap_s, period_s, refused, *rate in saved_rows:
            service = TrafficScope(*scope)
            self._partial.rates.setdefault(service, _RefusalRate(now, *rate))
            if is_restart:
                baselines[service] = _Baseline(now, steps, gap_s, period_s, dict(refused))
        if baselines and not has_same_settings:
            self.note_reload(now)


def _total_outages(episodes: Mapping[TrafficScope, Episode]) -> dict[TrafficScope, Episode]:
    """Return the outages in which most clients of a whole service fail."""
    return {
        scope: episode
        for scope, episode in episodes.items()
        if episode.is_outage and episode.share >= NEAR_RATIO and scope.is_service
    }


def _packed_table(table: Mapping[TrafficScope, Any]) -> list[Any]:
    return [[scope, *_packed(record)] for scope, record in table.items()]


def _packed(record: Any) -> list[Any]:
    """Return the fields of a dataclass in their order, with each dict as a list of pairs."""
    values = (getattr(record, record_field.name) for record_field in fields(record))
    return [list(value.items()) if isinstance(value, dict) else value for value in values]


def _narrowness(scope: TrafficScope) -> tuple[bool, ...]:
    """Return a sort key for the scopes of a pool, widest first: pool, backend, route, node."""
    return bool(scope.node), bool(scope.listener), bool(scope.backend)


def _locate(service: TrafficScope, failing: Sequence[tuple[TrafficScope, Episode]]) -> Outage:
    """Return the outage of the widest scopes that fail about as badly as the worst one."""
    worst = max(episode.share for _, episode in failing)
    similar = {scope: episode for scope, episode in failing if episode.share >= NEAR_RATIO * worst}
    widest = min(map(_narrowness, similar))
    chosen = {
        scope: episode_of_scope
        for scope, episode_of_scope in similar.items()
        if _narrowness(scope) == widest
    }
    reasons = Counter[str]()
    label_sets = Counter[TrafficScope]()
    for episode in chosen.values():
        reasons.update(episode.reasons)
        label_sets.update(episode.places)
    return Outage(
        service=service,
        scopes=tuple(sorted(chosen)),
        label_sets=_significant_keys(label_sets),
        reasons=_significant_keys(dict(reasons.most_common())),
        failed=sum(episode.failed for episode in chosen.values()),
        served=sum(episode.served for episode in chosen.values()),
        since=min(episode.first for _, episode in failing),
        last=max(episode.last for _, episode in failing),
    )


def _merged_by_listener(outages: Sequence[Outage]) -> Iterator[Outage]:
    """Yield the outages, replacing those of several services by one of their listener.

    That is done if most of the listener's clients fail, and for the same reason.
    """
    merged = set()
    for outage in outages:
        # Only a scope wider than one service, such as `EVERY_ROUTE`, has label sets in several.
        is_widespread = (
            len({label_set.service for label_set in outage.label_sets}) >= WIDESPREAD_SERVICES_MIN
        )
        if is_widespread and outage.failed > outage.served and not outage.is_minor:
            merged.add((outage.service.listener, outage.reasons[0]))
            yield outage

    for outage in outages:
        is_merged = all(
            (label_set.listener, outage.reasons[0]) in merged for label_set in outage.label_sets
        )
        if outage.service.route != EVERY_ROUTE and not is_merged:
            yield outage
