"""Counts and logs a listener's finished requests, whether Python or the C fast path served them.

The fast path only increments numbers in arrays; `sum_up` adds these to the listener's counters.
Some responses come from the proxy itself and not from a backend, such as redirects and refusals.
The fast path repeats these from a cache, and counts them in a `Tally`.
"""

import math
from collections import Counter
from collections.abc import Mapping

from meshlb.config.schema import ListenerSettings
from meshlb.core.monitoring.connection_line import ConnectionLine, EndedBy
from meshlb.counters import ListenerCounters, ProxyCounters
from meshlb.errors import Cause
from meshlb.model import PoolName
from meshlb.native import c_struct, is_compiled
from meshlb.net.reactor import Reactor
from meshlb.outcomes import Reason
from meshlb.proxy.decision_cache.decisions import Decisions
from meshlb.proxy.decision_cache.prerendered_responses import Tally
from meshlb.proxy.logs import reasons
from meshlb.proxy.logs.access_line import FORMATTERS
from meshlb.proxy.logs.access_log import AccessLog, AccessLogs
from meshlb.proxy.logs.connection_log import ConnectionLog
from meshlb.proxy.logs.failure_log import FailureLog
from meshlb.proxy.logs.request_counts import RequestCounts, labels_of
from meshlb.proxy.plans.steps import Count
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.proxy.routing.address_rules import BLOCK_NAME
from meshlb.proxy.routing.route import Route
from meshlb.proxy.traces.tracers import Tracers
from meshlb.upstream.pool import Pool


def outcome_of_own_response(route: Route, status: int) -> Reason:
    """Return the outcome, for the metrics, of a request that `route` answers without a backend."""
    if status < reasons.ERROR_STATUS_MIN or route.pools or route.files is not None:
        return reasons.of_own_status(status)
    if route.settings is None and status == 404:  # No configured route has matched.
        return Reason.NO_ROUTE

    # The route has neither pools nor files, so its purpose is to answer with this error.
    if route.name == BLOCK_NAME:
        return Reason.BLOCKED
    if status >= 500:
        return Reason.CONFIGURED
    if status in (401, 413, 429):  # These have more specific outcomes.
        return reasons.of_own_status(status)
    return Reason.DENIED


@c_struct
class RequestRecorder:
    """The counts, the access log and the tracer of one listener's requests.

    Attributes:
        requests: the counts of finished requests, by pool and backend.
        access_log: the listener's access log; None if it has none.
        access_line: the function that formats the lines of that log.
        connection_log: writes to the same log when connections, UDP flows and tunnels end.
        logs_from_status, logs_slower_than_s: a request is logged if its status is at least the
            former, or if it takes longer than the latter (option `access_log_only`).
        tracer: None if the listener does not trace.
        started_in_python: how many requests Python has begun since `sum_up`.
        tunnels_unknown_to_c: how many of those became tunnels of a kind that the C code does not
            handle.
        taken_over_from_c: how many requests Python has taken over from the C code since `sum_up`.
    """

    requests: RequestCounts
    access_log: AccessLog | None
    logs_from_status: int
    logs_slower_than_s: float

    __slots__ = (
        "_access_logs",
        "_counters",
        "_failure_log",
        "_listener_counters",
        "_pools",
        "_protocol",
        "_reactor",
        "_tallies",
        "_tracers",
        "access_line",
        "access_log",
        "connection_log",
        "logs_from_status",
        "logs_slower_than_s",
        "requests",
        "started_in_python",
        "taken_over_from_c",
        "tracer",
        "tunnels_unknown_to_c",
    )

    def __init__(
        self,
        reactor: Reactor,
        counters: ProxyCounters,
        listener_counters: ListenerCounters,
        *,
        failure_log: FailureLog,
        access_logs: AccessLogs,
        tracers: Tracers,
    ) -> None:
        """Store the dependencies. Call `apply` next, which chooses the log and the tracer."""
        self._reactor = reactor
        self._failure_log = failure_log
        self._counters = counters
        self._listener_counters = listener_counters
        self._access_logs = access_logs
        self._tracers = tracers
        self.requests = RequestCounts(listener_counters)
        self.connection_log = ConnectionLog()
        self.started_in_python = self.tunnels_unknown_to_c = self.taken_over_from_c = 0
        self._tallies: dict[tuple[int, int, int], Tally] = {}
        """The counts of the proxy's own responses, by (`id(route)`, status, size of the body)."""

    def apply(self, settings: ListenerSettings, pools: Mapping[PoolName, Pool]) -> None:
        """Apply new log and tracing settings. `sum_up` will keep only the counts of `pools`."""
        self._pools = pools
        self._protocol = settings.protocol
        self.access_log = self._access_logs.log_for(settings.access_log)
        self.access_line = FORMATTERS[settings.access_log_format]
        log_filter = settings.access_log_only
        self.connection_log.apply(
            settings.name, self.access_log, settings.access_log_format, log_filter
        )
        self.logs_from_status = 0 if log_filter is None else log_filter.status_from
        slower_than_s = log_filter and log_filter.slower_than_s
        self.logs_slower_than_s = slower_than_s or math.inf
        self.tracer = self._tracers.of(settings.tracing)

    @property
    def needs_own_response_size(self) -> bool:
        """Whether the size of the node's own responses is needed, for the access log or a span."""
        return self.access_log is not None or self.tracer is not None

    def log_refusal(self, client: str, reason: Reason) -> None:
        """Log a new connection or flow that is turned away."""
        protocol = "UDP" if self._protocol == "udp" else "TCP"
        self.connection_log.log_refusal(protocol, client, reason, self._reactor.now)

    def log_failed_handshake(self, client: str, reason: Reason, ended_by: EndedBy) -> None:
        """Log a failed handshake, if this is a TCP listener with an access log.

        Such a listener logs a line for every connection.
        """
        if self._protocol == "tcp" and self.connection_log.is_on:
            causes = {EndedBy.CLIENT: Cause.CLIENT_CLOSED, EndedBy.TIMEOUT: Cause.CLIENT_TIMEOUT}
            error = causes.get(ended_by, Cause.BAD_REQUEST)
            line = ConnectionLine("TCP", client, ended_by, failure=reason, error=error)
            self.connection_log.write(line)

    def record_limited_request(self, refusal: LocalResponse, route: Route, client: bytes) -> None:
        """Count and log a request that `route` has refused because of a limit, such as a rate."""
        self._listener_counters.beyond_limits[f"{refusal.limit} {route.name}"] += 1
        self._log_limited_requests(refusal, client, 1)

    def _log_limited_requests(self, refusal: LocalResponse, client: bytes, times: int) -> None:
        status = refusal.status
        now = self._reactor.now
        self._failure_log.log_refused_request(
            client.decode(), refusal.reason, status=status, now=now, times=times
        )

    def counter_for(
        self,
        route: Route,
        status: int,
        body_bytes: int,
        refusal: LocalResponse | None,
        client: bytes,
    ) -> memoryview:
        """Return the counter that the C code increments each time it sends this response.

        If the response is a `refusal` by a limit, this first one is logged at once.
        """
        tally = self._tallies.setdefault((id(route), status, body_bytes), Tally(route, refusal))
        if refusal is not None:
            tally.client = client
            # The C code counts this refusal too; it must not be logged a second time.
            tally.logged_count = tally.logged_count + 1
            self._log_limited_requests(refusal, client, 1)
        return tally.sent_counter

    def sum_up(self, decisions: Decisions) -> None:
        """Bring the counters up to date, also with what the C code has counted in `decisions`.

        That is the listener's cache of routing decisions.
        """
        self._count_fast_path_use(decisions)
        self._count_own_responses()
        self.requests.flush_all()
        self.requests.forget_removed(self._pools)

    def collect_final_counts(self, decisions: Decisions) -> None:
        """Collect the final counts from `decisions` before that cache is discarded."""
        self._count_fast_path_use(decisions)
        self._count_own_responses()
        self._tallies.clear()

    def _count_own_responses(self) -> None:
        """Count the proxy's own responses that the C code has sent since the last call."""
        for (_, status, body_bytes), tally in self._tallies.items():
            times = tally.sent_counter[0]
            tally.sent_counter[0] = 0
            route = tally.route
            if not times:
                continue

            measured_bytes = body_bytes if self.needs_own_response_size else 0
            self.requests.add_own_responses(route.pool, status, measured_bytes, times)
            labels = labels_of(route.pool, None, route.name)
            outcome = outcome_of_own_response(route, status)
            self._listener_counters.count(outcome, labels, times)
            if tally.refusal is not None:
                limit_key = f"{tally.refusal.limit} {route.name}"
                self._listener_counters.beyond_limits[limit_key] += times
                if times > tally.logged_count:
                    self._log_limited_requests(
                        tally.refusal, tally.client, times - tally.logged_count
                    )
                tally.logged_count = 0
            elif outcome is Reason.NO_ROUTE:
                self._listener_counters.unrouted += times

    def _count_fast_path_use(self, decisions: Decisions) -> None:
        """Count the fast path's use of the stick table, and why requests fell back to Python."""
        if not (
            self.started_in_python
            or self.taken_over_from_c
            or self.tunnels_unknown_to_c
            or any(decisions.counts)
        ):
            return
        counts = decisions.take_counts()
        # These count the requests of known sessions and of new ones.
        self._counters.pins_hit += counts[Count.PINS_HIT]
        self._counters.pins_new += counts[Count.PINS_NEW]

        # The members of `Count` from `OPTION` on are the reasons that the C code counts itself.
        fallback_reasons = {
            kind.name.lower(): counts[kind] for kind in Count if kind >= Count.OPTION
        }
        if is_compiled():
            fallback_reasons["upgrade"] = self.tunnels_unknown_to_c
            # C has already counted the requests that it gave up because of their response.
            fallback_reasons["interrupted"] = max(
                0, self.taken_over_from_c - counts[Count.RESPONSE]
            )
            # Whatever has no other reason is attributed to the request itself.
            fallback_reasons["request"] = (
                self.started_in_python + self.taken_over_from_c - sum(fallback_reasons.values())
            )
        else:
            fallback_reasons["not_compiled"] = self.started_in_python
        self.started_in_python = self.tunnels_unknown_to_c = self.taken_over_from_c = 0
        self._listener_counters.by_python += Counter(fallback_reasons)
