"""Runs the sessions of one kind of traffic through random nodes, and records how they fare.

A session is one simulated user. After each response the drill asks the nodes for the session's pin.
So it first finds out which key the nodes pin by, such as a cookie. `meshlb.testbed.judgement`
judges the recorded history.

A drill calls `try_nodes`, `start` and `wait_until_open`, and causes its fault. Then it calls `end`,
waits for `is_settled`, and takes the `final_report`. Whenever the rate limiter lets a session send,
it tries nodes until one responds.

A response counts as worse than before if the user would notice it: a server error, say, or a
redirect or 401 where the session has had a 200. A room is a group of sessions that share a key, and
so must share a backend. A room that is split between backends has nothing to do with a traffic
split, which divides a route's sessions among several pools.
"""

import math
import random
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import cycle
from typing import Final

import httpx
import trio
from trio_websocket import ConnectionRejected

from meshlb.cli.drill.clients import RealisticClients
from meshlb.cli.drill.fault import OUTPUT_BYTES_MAX
from meshlb.cli.drill.nodes import DrillNodes, redact_url
from meshlb.cli.drill.options import KEY_PLACEHOLDER, DrillOptions, TrafficKind
from meshlb.cli.drill.report import (
    DrillLoad,
    Report,
    build_report,
    scenario_name,
    with_clients,
    with_rooms,
)
from meshlb.cli.drill.rooms import DrilledRoom
from meshlb.cli.drill.traffic.attempt import (
    FAILURES,
    DrillSession,
    PingTimeoutError,
    ProbeError,
    SessionResponse,
    WorseResponseError,
    is_bad_response,
    reason_of,
    with_session_key,
)
from meshlb.cli.drill.traffic.choice import attempt_function_for, tls_for
from meshlb.cli.exit_codes import NodeRefusedError, echo
from meshlb.cli.local_shortcuts import hosts_file_warnings, local_address_warnings
from meshlb.errors import first_of
from meshlb.testbed.clients import RequestPacer
from meshlb.testbed.judgement import Limits, ReportedPin, SessionRecord, may_still_resolve

RETRY_S: Final = 0.25
"""A session's pause after a request has failed for good, at all nodes that it has tried."""

ATTEMPTS_MAX: Final = 4
"""The most nodes that a session tries for one request; this bounds the load during an outage."""

POLL_S: Final = 0.1
ERRORS_MAX: Final = 100
"""The most kinds of errors that are counted separately."""

# The sources of a session key other than a cookie. No cookie can have one of these names.
FROM_SESSION: Final = "(key)"
"""The key that the session has made up, or that `--key-pattern` has found in a response."""
FROM_ADDRESS: Final = "(address)"
"""The session's IP address."""
FROM_USER: Final = "(user)"
"""The user who logs in at a forward proxy."""
FROM_CERTIFICATE: Final = "(certificate)"
"""The fingerprint of the client certificate."""
FROM_REQUEST: Final = "(sent)"
"""The prefix for a part of the request; one of `DrillOptions.key_templates` follows it."""

NO_PIN: Final = ReportedPin("")
"""A placeholder pin for traffic that has no pins to look up."""


class WorseStatusError(WorseResponseError):
    """`SessionRecord.record_status` has rejected a status, and has already counted it as worse."""


async def poll_until(condition: Callable[[], bool]) -> None:
    """Poll until `condition` holds."""
    while True:
        if condition():
            return
        await trio.sleep(POLL_S)


def _agreed_backend(pins: list[ReportedPin] | None) -> str:
    """Return the backend that all pins name; "" if they differ, or any of them is not agreed.

    A pin is agreed once nodes on the majority's side have settled on it; until then it may change.
    """
    backends = {pin.backend if pin.is_agreed else "" for pin in pins or ()}
    return backends.pop() if len(backends) == 1 else ""


class SessionGroup:
    """Runs the sessions of one kind of traffic, and reports on them.

    Attributes:
        options: the options of this traffic.
        clients: the realistic clients, which measure how long real users would wait.
    """

    def __init__(self, options: DrillOptions, nodes: DrillNodes) -> None:
        self.options = options
        self.nodes = nodes
        self.recorder = nodes.recorder
        """Collects the timeline of this traffic, for the report."""
        self._attempt = attempt_function_for(options)
        """Makes one try of a session at one node, in the protocol of this traffic."""
        self._has_pins = not options.no_sticky and bool(options.pools)
        self._key_source = FROM_SESSION if options.header else options.cookie
        """Where the session key is: the name of a cookie, or a constant such as `FROM_SESSION`. If
        no flag says so, it is empty until `_find_key_source` has found out.
        """
        self._pacer = RequestPacer(options.rate)
        self.clients = RealisticClients(options, nodes, self._pacer)
        self._fingerprint = tls_for(options)[1] if options.client_cert else ""
        self._records: dict[DrillSession, SessionRecord] = {}
        """The history of each session, by which it is judged."""
        self._rooms: dict[str, DrilledRoom] = {}
        """The rooms by the name that their sessions share. Without `--room-size`, each session has
        a room of its own.
        """

        sources = cycle(options.sources or [""])
        room_name = ""
        for number in range(options.sessions):
            # The first session of a room makes up a name, and the others reuse it.
            index_in_room = number % (options.room_size or 1)
            session = DrillSession(
                options.header, next(sources), name=room_name if index_in_room else ""
            )
            self._records[session] = SessionRecord()
            room_name = session.name
            self._rooms.setdefault(room_name, DrilledRoom(session))

        self._local_warnings = {*local_address_warnings(options.hosts)}
        """The warnings that an address of the site was on this very machine. They are collected
        throughout the drill, because floating addresses move.
        """
        self._next_local_check_at = 0.0
        self._request_count = 0
        self._has_seen_backend_name = False
        """Whether any response has named its backend."""
        self._is_ending = False
        self._in_flight: dict[SessionRecord, float] = {}
        """For each session that is waiting for a response, when it sent the request."""
        self._serving_since = math.inf
        """When service resumed: the time of the first good response since a request last failed for
        good. It is infinity until that response.
        """
        self._errors: Counter[str] = Counter()

    def report(self, seconds: float) -> Report:
        """Return the results so far."""
        options = self.options
        report = build_report(
            # A session without a pin has not opened yet.
            [record for record in self._records.values() if record.pin],
            self.nodes.outages,
            Limits(max_gap_s=options.max_gap_s, max_errors=options.max_errors),
            scenario=scenario_name(options.scenario, options.backend, options.fault),
            pool="" if options.destination else ", ".join(options.pools),
            keeps=self._what_is_kept(),
            nodes=len(options.urls),
            seconds=seconds,
            requests=self._request_count,
            errors=dict(self._errors),
            load=DrillLoad(
                urls=[redact_url(str(url)) for url in options.urls],
                kind=options.kind.value,
                destination=options.destination,
                websocket=bool(options.websocket),
                rate=options.rate,
                timeout_s=options.timeout_s,
            ),
        )
        if options.room_size:
            report = with_rooms(report, [room.split_between for room in self._rooms.values()])
        return with_clients(report, self.clients.worst_waits(), options.max_gap_for)

    def _what_is_kept(self) -> str:
        """Return what the sessions must keep, for `Report.keeps`."""
        options = self.options
        if options.kind is TrafficKind.VALUES:
            return "values"
        return (
            "backend" if self._has_pins or options.backend_pattern or options.backend_header else ""
        )

    def final_report(self, seconds: float) -> Report:
        """Return the complete report, which also counts the waits that have not ended.

        It adds the warnings, the dead addresses, the cluster and the timeline to `report`.
        """
        now = trio.current_time()
        for record in self._records.values():
            if record.is_failing or record in self._in_flight:
                since, wait_s = record.record_wait(self._in_flight.get(record, now), now)
                self.recorder.record_wait(since, wait_s)
        return replace(
            self.report(seconds),
            warnings=list(self._warnings()),
            dead_addresses=[downtime for downtime, _ in self.clients.dead_addresses()],
            cluster=self.nodes.cluster,
            timeline=self.recorder.timeline(now),
        )

    def _warnings(self) -> Iterator[str]:
        """Yield warnings about dead addresses, and about what the drill has not really tested."""
        for downtime, advice in self.clients.dead_addresses():
            yield f"{downtime.address} stayed dead for {downtime}. {advice}"
        urls = [self.options.site] if self.options.site else self.options.urls
        yield from hosts_file_warnings(url.raw_host.decode() for url in urls)
        yield from sorted(self._local_warnings.union(local_address_warnings(self.options.hosts)))
        for address in self.options.unreachable:
            source = self.options.first_source or "this machine"
            yield (
                f"the site's address {address} was not tested, as {source} has no route to it;"
                " repeat the drill from an address that has one"
            )

        records = self._records.values()
        status = min(record.best_status for record in records)
        if status >= 400:
            yield (
                f"the best response was status {status}, which proves little about the application;"
                " name one of its pages with --path"
            )
        if (
            self._key_source == FROM_ADDRESS
            and len({session.address for session in self._records}) == 1
        ):
            yield (
                "all sessions came from one address, so they tested one pin; name more addresses of"
                " this machine with --source"
            )
        if self.options.backend_header and not self._has_seen_backend_name:
            yield (
                f"no response had the header {self.options.backend_header}, so only pins were"
                " compared; check --backend-header"
            )
        if self._key_source == FROM_USER:
            yield "all sessions came from one user, so they tested one pin"
        if self._key_source == FROM_CERTIFICATE:
            yield "all sessions had one certificate, so they tested one pin"
        if self._key_source.startswith(FROM_REQUEST) and KEY_PLACEHOLDER not in self._key_source:
            yield (
                f"all sessions had one path, so they tested one pin; put {KEY_PLACEHOLDER} into it"
            )
        if len(self.options.pools) > 1 and self._has_pins:
            # With a traffic split, backends are called POOL/NAME.
            used_pools = {record.first_backend.rpartition("/")[0] for record in records}
            used_pools |= {record.pin.pool for record in records if record.pin}
            if unused_pools := [pool for pool in self.options.pools if pool not in used_pools]:
                yield f"no session went to these pools of the split: {', '.join(unused_pools)}"

    def end(self) -> None:
        """Let each session stop as soon as its verdict is clear.

        Otherwise, while a node stays dead, some session would always be between two attempts.
        """
        self._is_ending = True

    def is_settled(self, ended_at: float) -> bool:
        """Return whether the verdict is final for a scenario that ended at `ended_at`.

        It is not while a request from before that time is unanswered, or a violation may still
        clear.
        """
        if any(sent_at < ended_at for sent_at in self._in_flight.values()):
            return False
        return self.clients.is_settled(ended_at) and all(map(self._is_done, self._records))

    def _is_done(self, session: DrillSession) -> bool:
        """Return whether a session may stop sending requests.

        It may once the drill is ending, and more requests cannot clear a violation.
        """
        # A room that is split between backends may still come together.
        if not self._is_ending or self._rooms[session.name].split_between:
            return False
        return not may_still_resolve(
            self._records[session], self.nodes.outages, trio.current_time()
        )

    async def try_nodes(self) -> None:
        """Send the first session to each node, to check that it serves and to find the key.

        Raises:
            NodeRefusedError: a node does not serve, or no node knows the pin of a session.
        """
        session = next(iter(self._records))
        for url in self.options.urls:
            if failure := await self._send_request(session, url):
                if isinstance(failure, ProbeError) and (output := failure.output.strip()):
                    echo(f"meshlb: the probe printed:\n{output[-OUTPUT_BYTES_MAX:]}", err=True)
                raise self._error(f"{redact_url(str(url))}: {reason_of(failure)}")
            if self._has_pins:
                await self._find_key_source(session, url)

    def start(self, nursery: trio.Nursery) -> None:
        """Start all sessions."""
        for session in self._records:
            nursery.start_soon(self._run_session, session)

    async def wait_until_open(self) -> None:
        """Wait until each session is pinned to a backend.

        Raises:
            NodeRefusedError: that takes too long.
        """
        # With meshlb's own cookie, a session is pinned only at its second request.
        with trio.move_on_after(
            2 * self.options.request_interval_s + self.options.settle_timeout_s
        ):
            await poll_until(lambda: all(record.pin for record in self._records.values()))
            return
        top_error = "".join(f"; {kind}" for kind, _ in self._errors.most_common(1))
        verb = "agreed on a backend for" if self._has_pins else "served"
        raise self._error(f"the nodes have not {verb} every session in time{top_error}")

    def _error(self, reason: str) -> NodeRefusedError:
        return NodeRefusedError(self.with_traffic_name(reason))

    def with_traffic_name(self, text: str) -> str:
        """Prefix `text` with the name that this traffic has in a drill file, if any."""
        return f"{self.options.name}: {text}" if self.options.name else text

    async def _find_key_source(self, session: DrillSession, url: httpx.URL) -> None:
        """Find out by which key the nodes have pinned a session that they have just served.

        The result is stored in `_key_source`. Each candidate for the key is looked up at the nodes,
        again and again, until one has a pin.

        Raises:
            NodeRefusedError: no candidate has a pin in time, or several cookies have.
        """
        options = self.options
        # Groups of candidates, which are tried in order. The first group has all cookies.
        candidate_groups = [list(session.jar.values), [FROM_SESSION]]
        if options.speaks_http:
            candidate_groups += [[FROM_REQUEST + template] for template in options.key_templates]
        if options.client_cert:
            candidate_groups.append([FROM_CERTIFICATE])
        if options.sources or not options.speaks_http:
            candidate_groups.append([FROM_ADDRESS])
        if options.destination:  # A forward proxy pins by the user or by the client's address.
            candidate_groups = [[FROM_USER], [FROM_ADDRESS]]
        elif self._key_source:  # A flag, or an earlier call, has determined it.
            candidate_groups = [[self._key_source]]

        with trio.move_on_after(options.settle_timeout_s):
            for key_sources in cycle(candidate_groups):
                # The candidates that have a pin. Of those with the same key, the first wins.
                source_by_key = {
                    key: key_source
                    for key_source in reversed(key_sources)
                    if (key := self._key_from(session, key_source))
                    and await self.nodes.look_up_pins(key, include_cookies=True)
                }
                # With TLS, one key may come in two cookies; only different keys are ambiguous.
                if len(source_by_key) > 1:
                    names = " or ".join(sorted(source_by_key.values()))
                    raise self._error(f"name the session cookie with --cookie: {names}")
                if source_by_key:
                    (self._key_source,) = source_by_key.values()
                    return
                await trio.sleep(POLL_S)

        advice = f"the pool pins by source-ip, and sees this machine as {session.address}"
        if options.destination:
            advice = "no parent looks the destination up, or use --backend-pattern"
        elif options.speaks_http:
            advice = (
                "the pool pins by a cookie, or use --cookie, --header, --key-pattern, --source or"
                f" --client-cert, or put {KEY_PLACEHOLDER} where the key belongs in --path or"
                " --send"
            )
        raise self._error(
            f"{redact_url(str(url))}: the nodes at --admin have no pin for the test session; check"
            f" that this URL belongs to their cluster and that {advice}. If it is not meant to be"
            " sticky, use --no-sticky"
        )

    def _key_from(self, session: DrillSession, key_source: str) -> str:
        """Return a session's key from a cookie or another source; "" if it has none yet."""
        if key_source in (FROM_ADDRESS, FROM_USER):
            client = (
                session.address if key_source == FROM_ADDRESS else self.options.urls[0].username
            )
            # The key of a forward proxy is "CLIENT HOST:PORT"; otherwise there is no destination.
            return client and f"{client} {self.options.destination}".rstrip()
        if key_source == FROM_SESSION:
            return session.issued_key or session.name
        if key_source == FROM_CERTIFICATE:
            return self._fingerprint
        if key_source.startswith(FROM_REQUEST):
            return with_session_key(
                key_source.removeprefix(FROM_REQUEST).encode(), session
            ).decode()
        return session.jar.values.get(key_source, "")

    def _check_local_addresses(self) -> None:
        """Check, at most once per request interval, whether this machine has a site's address."""
        if trio.current_time() >= self._next_local_check_at:
            self._next_local_check_at = trio.current_time() + self.options.request_interval_s
            self._local_warnings.update(local_address_warnings(self.options.hosts))

    async def _run_session(self, session: DrillSession) -> None:
        """Send the requests of one session through random nodes, until the drill ends."""
        record = self._records[session]
        urls = list(self.options.urls)
        while True:
            await self._pacer.acquire()
            if self._is_done(session):
                return
            self._check_local_addresses()

            # Once service has resumed, time spent waiting for the rate limiter is not part of this
            # session's outage.
            idle_s = (
                max(0.0, trio.current_time() - self._serving_since) if record.is_failing else 0.0
            )
            failing_since = record.failing_since

            # Without a response, a session tries the other nodes at once. A single URL is tried
            # twice, because its name may lead to several nodes.
            random.shuffle(urls)
            candidates = urls if len(urls) > 1 else 2 * urls
            for url in candidates[:ATTEMPTS_MAX]:
                failure = await self._send_request(
                    session, url, keep_open_s=self.options.request_interval_s, idle_s=idle_s
                )
                if failure is None or is_bad_response(failure):
                    break
                if record.failing_since != failing_since:
                    # A new outage has begun, for example because the session was served and then
                    # lost its WebSocket. The idle time was part of the old one.
                    idle_s = 0.0

            if failure is not None:
                self._serving_since = math.inf
                await trio.sleep(RETRY_S)

    async def _send_request(
        self,
        session: DrillSession,
        url: httpx.URL,
        *,
        keep_open_s: float = 0.0,
        idle_s: float = 0.0,
    ) -> BaseException | None:
        """Send one request of a session and record the outcome; return its failure, if any.

        Args:
            session: the session that sends the request.
            url: the node to send it to.
            keep_open_s: how long a long-lived connection, such as a WebSocket, stays open
                afterwards.
            idle_s: the time spent waiting for the rate limiter, which is not part of an outage.
        """
        self._request_count += 1
        record = self._records[session]
        failure = None
        previous_key = self._key_from(session, self._key_source)
        previous_pin = record.pin
        self._in_flight[record] = sent_at = trio.current_time()
        try:
            async with self._attempt(url, session) as response:
                self.clients.on_response(url)
                if not record.record_status(response.status):
                    raise WorseStatusError(f"status {response.status}")
                now = self._record_success(record, idle_s=idle_s)
                if not self._has_pins:
                    # Set the placeholder first. `SessionRecord` ignores the backend's name in a
                    # response that changes the pin, and would thus miss the first name.
                    record.record_pins([NO_PIN], now)
                pins = await self._look_up_pins(session)
                record.record_good_response(
                    sent_at,
                    now,
                    pins,
                    answered_by=response.backend,
                    idle_s=idle_s,
                    has_new_key=self._key_from(session, self._key_source) != previous_key,
                )
                record.data_loss = response.loss
                self._has_seen_backend_name |= bool(response.backend)
                if previous_pin and record.pin and previous_pin.backend != record.pin.backend:
                    self.recorder.record_outcome("moved", sent_at, now)
                await self._hold_connection(
                    session, response, _agreed_backend(pins), sent_at, keep_open_s
                )
        except* FAILURES as failures:
            failure = first_of(failures)

        if failure is not None:
            self._rooms[session.name].forget(session)
            # If the request had been served, its open connection has failed only now.
            was_served = self._in_flight.pop(record, None) is None
            self._record_failure(
                record, url, failure, trio.current_time() if was_served else sent_at
            )
            if is_bad_response(failure):
                # A worse response, such as a redirect to the login, may have come from another
                # backend.
                pins = await self._look_up_pins(session)
                has_new_key = self._key_from(session, self._key_source) != previous_key
                record.record_pins(pins or (), trio.current_time(), has_new_key=has_new_key)
        return failure

    async def _hold_connection(
        self,
        session: DrillSession,
        response: SessionResponse,
        pinned_backend: str,
        sent_at: float,
        seconds: float,
    ) -> None:
        """Record the session's backend in its room, and keep its connection open for `seconds`.

        The first session of a room keeps its connection for longer, because the nodes must close it
        if the room moves. `pinned_backend` is the backend of the agreed pin, or "".
        """
        room = self._rooms[session.name]
        backend = response.backend or pinned_backend
        is_same_backend = room.record_backend(session, backend, sent_at, trio.current_time())
        await response.hold_open(seconds)
        is_first_in_room = self.options.room_size and session is room.first_client
        # Only a connection that is pinged shows that it still reaches its backend.
        keeps_connection = is_first_in_room and response.is_pinged and seconds
        # Keep it only at an agreed backend that has answered this session twice in a row.
        while (
            keeps_connection and pinned_backend and is_same_backend and not self._is_done(session)
        ):
            sent_at = trio.current_time()
            await response.hold_open(seconds)
            room.record_backend(session, backend, sent_at, trio.current_time())

    async def _look_up_pins(self, session: DrillSession) -> list[ReportedPin] | None:
        """Look up the session's pin at all nodes; return None if no node could be asked."""
        if not self._has_pins:
            return [NO_PIN]
        key_sources = [self._key_source]
        # Pools of a traffic split may call their cookies NAME+POOL.
        if len(self.options.pools) > 1:
            base_name = self._key_source.partition("+")[0]
            key_sources += [
                cookie for cookie in session.jar.values if cookie.partition("+")[0] == base_name
            ]
        keys = {self._key_from(session, key_source) for key_source in key_sources} - {""}
        return await self.nodes.look_up_pins(*keys) if keys else []

    def _record_success(self, record: SessionRecord, *, idle_s: float) -> float:
        """Record that a session's request has got a good response; return the current time."""
        sent_at = self._in_flight.pop(record)
        now = trio.current_time()
        self._serving_since = min(self._serving_since, now)
        self.recorder.record_served(sent_at, now)
        since, wait_s = record.record_wait(sent_at, now, idle_s=idle_s)
        self.recorder.record_wait(since, wait_s)
        return now

    def _record_failure(
        self, record: SessionRecord, url: httpx.URL, failure: BaseException, since: float
    ) -> None:
        """Record a failed request; `since` is the time at which the session lost service."""
        if isinstance(failure, PingTimeoutError):
            since = failure.sent_at
        # Count a bad response as worse, unless `SessionRecord.record_status` has already done so.
        if isinstance(failure, ConnectionRejected):
            record.record_bad_response(f"status {failure.status_code} instead of a WebSocket")
        elif is_bad_response(failure) and not isinstance(failure, WorseStatusError):
            record.record_bad_response(str(failure))
        record.record_failure(since)
        outcome = "worse" if is_bad_response(failure) else "unanswered"
        self.recorder.record_outcome(outcome, since, trio.current_time())
        description = f"{redact_url(str(url))}: {reason_of(failure)}"
        if description in self._errors or len(self._errors) < ERRORS_MAX:
            self._errors[description] += 1
