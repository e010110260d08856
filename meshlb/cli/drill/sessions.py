"""Runs the sessions of one kind of traffic through random nodes, and records how they fare.

A session is one simulated user. After each response the drill asks the nodes for its pin, so it
first finds out which key they pin by, such as a cookie. `meshlb.testbed.judgement` has the verdict.

A drill calls `try_nodes`, `start` and `wait_until_open`, and causes its fault. Then it calls `end`,
waits for `is_settled`, and takes the `final_report`. In each *turn* that the pacer gives it, a
session tries nodes until one responds. A *room* is a group of sessions that share a key, and so
must share a backend. For *model clients*, see `clients`.

A response is *worse* if the user would notice it: a server error, say, or a redirect or 401 where
the session has had a 200. A room *is split* (`DrilledRoom.split`) if its sessions are at different
backends at once. That is unrelated to a *traffic split*, which divides a route among several pools.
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

from meshlb.cli.drill.clients import ModelClients
from meshlb.cli.drill.fault import OUTPUT_BYTES_MAX
from meshlb.cli.drill.nodes import DrillNodes, public
from meshlb.cli.drill.options import SESSION, DrillOptions, TrafficKind
from meshlb.cli.drill.report import (
    DrillLoad,
    Report,
    build,
    scenario_name,
    with_clients,
    with_rooms,
)
from meshlb.cli.drill.rooms import DrilledRoom
from meshlb.cli.drill.traffic.choice import tls_for, visit_for
from meshlb.cli.drill.traffic.visit import (
    FAILURES,
    DrillSession,
    PingTimeoutError,
    ProbeError,
    SessionResponse,
    WorseResponseError,
    filled,
    is_response,
    reason_of,
)
from meshlb.cli.exit_codes import NodeRefusedError, echo
from meshlb.cli.local_shortcuts import names_without_dns, reached_locally
from meshlb.errors import first_of
from meshlb.testbed.clients import RequestPacer
from meshlb.testbed.judgement import Limits, ReportedPin, SessionRecord, may_clear

RETRY_S: Final = 0.25
"""A session's pause after all attempts of its turn have failed."""

ATTEMPTS_MAX: Final = 4
"""The most nodes that a session tries in one turn, which bounds the load during an outage."""

POLL_S: Final = 0.1
ERRORS_MAX: Final = 100
"""The most kinds of errors that are counted separately."""

OWN_KEY: Final = "(key)"
ADDRESS: Final = "(address)"
USER: Final = "(user)"
CERTIFICATE: Final = "(certificate)"
SENT: Final = "(sent)"
"""The sources of a session key other than a cookie; no cookie can have these names.

`SENT` is followed by one of `DrillOptions.key_templates`.
"""

NO_PIN: Final = ReportedPin("")
"""A placeholder pin for traffic that has no pins to look up."""


class WorseStatusError(WorseResponseError):
    """`SessionRecord.accepts` has rejected a status, and has already counted it as worse."""


async def until(condition: Callable[[], bool]) -> None:
    """Poll until `condition` holds."""
    while True:
        if condition():
            return
        await trio.sleep(POLL_S)


def _agreed_backend(pins: list[ReportedPin] | None) -> str:
    """Return the backend that all pins name; empty if they differ, or one may yet give way."""
    backends = {pin.backend if pin.agreed else "" for pin in pins or ()}
    return backends.pop() if len(backends) == 1 else ""


class SessionGroup:
    """The sessions of one kind of traffic."""

    def __init__(self, plan: DrillOptions, nodes: DrillNodes) -> None:
        self.plan = plan
        self.nodes = nodes
        self.recorder = nodes.recorder
        self._visit = visit_for(plan)
        self._has_pins = not plan.no_sticky and bool(plan.pools)
        self._key_place = OWN_KEY if plan.header else plan.cookie
        """The name of the cookie that has the session key, or a place such as `OWN_KEY`."""
        self._pace = RequestPacer(plan.rate)
        self.clients = ModelClients(plan, nodes, self._pace)
        self._fingerprint = tls_for(plan)[1] if plan.client_cert else ""
        self._records: dict[DrillSession, SessionRecord] = {}
        self._rooms: dict[str, DrilledRoom] = {}
        """The room for each name of a session; without `--room-size`, a room has one client."""
        sources = cycle(plan.sources or [""])
        name = ""
        for number in range(plan.sessions):
            joins = number % (plan.room_size or 1)
            session = DrillSession(plan.header, next(sources), name=name if joins else "")
            self._records[session], name = SessionRecord(), session.name
            self._rooms.setdefault(name, DrilledRoom(session))
        self._local_warnings = {*reached_locally(plan.hosts)}
        """The warnings about local addresses, which may come and go during the drill."""
        self._local_check_at = 0.0
        self._requests = 0
        self._has_seen_names = False
        self._is_ending = False
        self._in_flight: dict[SessionRecord, float] = {}
        """When each session has sent the request that it is waiting for."""
        self._serving_since = math.inf
        """When service resumed: the first good response since a session's attempts all failed."""
        self._errors: Counter[str] = Counter()

    def report(self, seconds: float) -> Report:
        """Return the results so far."""
        plan = self.plan
        report = build(
            [record for record in self._records.values() if record.pin],
            self.nodes.outages,
            Limits(max_gap_s=plan.max_gap_s, max_errors=plan.max_errors),
            scenario=scenario_name(plan.scenario, plan.backend, plan.fault),
            pool="" if plan.destination else ", ".join(plan.pools),
            keeps=self._keeps(),
            nodes=len(plan.urls),
            seconds=seconds,
            requests=self._requests,
            errors=dict(self._errors),
            load=DrillLoad(
                urls=[public(str(url)) for url in plan.urls],
                kind=plan.kind.value,
                destination=plan.destination,
                websocket=bool(plan.websocket),
                rate=plan.rate,
                timeout_s=plan.timeout_s,
            ),
        )
        if plan.room_size:
            report = with_rooms(report, [room.split for room in self._rooms.values()])
        return with_clients(report, self.clients.waits(), plan.max_gap_for)

    def _keeps(self) -> str:
        plan = self.plan
        if plan.kind is TrafficKind.VALUES:
            return "values"
        return "backend" if self._has_pins or plan.backend_pattern or plan.backend_header else ""

    def final_report(self, seconds: float) -> Report:
        """Return `report` with the unfinished waits, the warnings, the cluster and the timeline."""
        now = trio.current_time()
        for record in self._records.values():
            if record.failing or record in self._in_flight:
                self.recorder.waited(*record.waited(self._in_flight.get(record, now), now))
        return replace(
            self.report(seconds),
            warnings=list(self._warnings()),
            dead_addresses=[silence for silence, _ in self.clients.dead_addresses()],
            cluster=self.nodes.cluster,
            timeline=self.recorder.timeline(now),
        )

    def _warnings(self) -> Iterator[str]:
        for silence, advice in self.clients.dead_addresses():
            yield f"{silence.address} stayed dead for {silence}. {advice}"
        urls = [self.plan.site] if self.plan.site else self.plan.urls
        yield from names_without_dns(url.raw_host.decode() for url in urls)
        yield from sorted(self._local_warnings.union(reached_locally(self.plan.hosts)))
        for address in self.plan.unreachable:
            source = self.plan.first_source or "this machine"
            yield (
                f"the site's address {address} was not tested, as {source} has no route to it;"
                " repeat the drill from an address that has one"
            )
        records = self._records.values()
        if (status := min(record.best_status for record in records)) >= 400:
            yield (
                f"the best response was status {status}, which proves little about the application;"
                " name one of its pages with --path"
            )
        if self._key_place == ADDRESS and len({each.address for each in self._records}) == 1:
            yield (
                "all sessions came from one address, so they tested one pin; name more addresses of"
                " this machine with --source"
            )
        if self.plan.backend_header and not self._has_seen_names:
            yield (
                f"no response had the header {self.plan.backend_header}, so only pins were"
                " compared; check --backend-header"
            )
        if self._key_place == USER:
            yield "all sessions came from one user, so they tested one pin"
        if self._key_place == CERTIFICATE:
            yield "all sessions had one certificate, so they tested one pin"
        if self._key_place.startswith(SENT) and SESSION not in self._key_place:
            yield f"all sessions had one path, so they tested one pin; put {SESSION} into it"
        if len(self.plan.pools) > 1 and self._has_pins:
            used = {record.first.rpartition("/")[0] for record in records}
            used |= {record.pin.pool for record in records if record.pin}
            if unused := [pool for pool in self.plan.pools if pool not in used]:
                yield f"no session went to these pools of the split: {', '.join(unused)}"

    def end(self) -> None:
        """Let each session stop as soon as its verdict is clear.

        Otherwise, while a node stays dead, some session would always be between two attempts.
        """
        self._is_ending = True

    def is_settled(self, ended_at: float) -> bool:
        """Return whether the verdict is final for a scenario that ended at `ended_at`."""
        if any(sent_at < ended_at for sent_at in self._in_flight.values()):
            return False
        return self.clients.is_settled(ended_at) and all(map(self._is_done, self._records))

    def _is_done(self, session: DrillSession) -> bool:
        """Return whether the drill is ending, and more requests cannot clear a violation."""
        if not self._is_ending or self._rooms[session.name].split:
            return False
        return not may_clear(self._records[session], self.nodes.outages, trio.current_time())

    async def try_nodes(self) -> None:
        """Send the first session to each node.

        Raises:
            NodeRefusedError: a node does not serve, or no node knows the pin of a session.
        """
        session = next(iter(self._records))
        for url in self.plan.urls:
            if failure := await self._send_request(session, url):
                if isinstance(failure, ProbeError) and (output := failure.output.strip()):
                    echo(f"meshlb: the probe printed:\n{output[-OUTPUT_BYTES_MAX:]}", err=True)
                raise self._refusal(f"{url}: {reason_of(failure)}")
            if self._has_pins:
                await self._find_key(session, url)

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
        with trio.move_on_after(2 * self.plan.round_s + self.plan.settle_timeout_s):
            await until(lambda: all(record.pin for record in self._records.values()))
            return
        failed = "".join(f"; {kind}" for kind, _ in self._errors.most_common(1))
        done = "agreed on a backend for" if self._has_pins else "served"
        raise self._refusal(f"the nodes have not {done} every session in time{failed}")

    def _refusal(self, reason: str) -> NodeRefusedError:
        return NodeRefusedError(self.named(reason))

    def named(self, text: str) -> str:
        """Return `text` after the name of this traffic, if it has one."""
        return f"{self.plan.name}: {text}" if self.plan.name else text

    async def _find_key(self, session: DrillSession, url: httpx.URL) -> None:
        """Find out by which key the nodes have pinned a session that they have just served."""
        plan = self.plan
        choices = [list(session.jar.values), [OWN_KEY]]
        if plan.has_cookies:
            choices += [[SENT + template] for template in plan.key_templates]
        if plan.client_cert:
            choices.append([CERTIFICATE])
        if plan.sources or not plan.has_cookies:
            choices.append([ADDRESS])
        if plan.destination:
            choices = [[USER], [ADDRESS]]
        elif self._key_place:
            choices = [[self._key_place]]
        with trio.move_on_after(plan.settle_timeout_s):
            for places in cycle(choices):
                known = {
                    key: place
                    for place in reversed(places)
                    if (key := self._key_at(session, place))
                    and await self.nodes.pins(key, or_cookie=True)
                }
                # With TLS, one key may come in two cookies; only different keys are ambiguous.
                if len(known) > 1:
                    names = " or ".join(sorted(known.values()))
                    raise self._refusal(f"name the session cookie with --cookie: {names}")
                if known:
                    (self._key_place,) = known.values()
                    return
                await trio.sleep(POLL_S)
        advice = f"the pool pins by source-ip, and sees this machine as {session.address}"
        if plan.destination:
            advice = "no parent looks the destination up, or use --backend-pattern"
        elif plan.has_cookies:
            advice = (
                "the pool pins by a cookie, or use --cookie, --header, --key-pattern, --source or"
                f" --client-cert, or put {SESSION} where the key belongs in --path or --send"
            )
        raise self._refusal(
            f"{url}: the nodes at --admin have no pin for the test session; check that this URL"
            f" belongs to their cluster and that {advice}. If it is not meant to be sticky, use"
            " --no-sticky"
        )

    def _key_at(self, session: DrillSession, place: str) -> str:
        """Return the key that a session has in this place; empty if it has none yet."""
        if place in (ADDRESS, USER):
            client = session.address if place == ADDRESS else self.plan.urls[0].username
            return client and f"{client} {self.plan.destination}".rstrip()
        if place == OWN_KEY:
            return session.issued_key or session.name
        if place == CERTIFICATE:
            return self._fingerprint
        if place.startswith(SENT):
            return filled(place.removeprefix(SENT).encode(), session).decode()
        return session.jar.values.get(place, "")

    def _note_local_addresses(self) -> None:
        if trio.current_time() >= self._local_check_at:
            self._local_check_at = trio.current_time() + self.plan.round_s
            self._local_warnings.update(reached_locally(self.plan.hosts))

    async def _run_session(self, session: DrillSession) -> None:
        """Send the requests of one session through random nodes, until the drill ends."""
        record = self._records[session]
        urls = list(self.plan.urls)
        while True:
            await self._pace.turn()
            if self._is_done(session):
                return
            self._note_local_addresses()
            # Once service has resumed, time spent waiting for the pacer is not part of the outage.
            idle_s = max(0.0, trio.current_time() - self._serving_since) if record.failing else 0.0
            failing_since = record.failing_since
            # Without a response a session tries the other nodes at once, unlike the model clients.
            # A single URL is tried twice, because its name may lead to several nodes.
            random.shuffle(urls)
            for url in (urls if len(urls) > 1 else 2 * urls)[:ATTEMPTS_MAX]:
                failure = await self._send_request(
                    session, url, stay_s=self.plan.round_s, idle_s=idle_s
                )
                if failure is None or is_response(failure):
                    break
                if record.failing_since != failing_since:  # It was served, and lost its WebSocket.
                    idle_s = 0.0
            if failure is not None:
                self._serving_since = math.inf
                await trio.sleep(RETRY_S)

    async def _send_request(
        self, session: DrillSession, url: httpx.URL, *, stay_s: float = 0.0, idle_s: float = 0.0
    ) -> BaseException | None:
        """Send one request of a session and record the outcome; return its failure, if any.

        Args:
            stay_s: how long a lasting connection, such as a WebSocket, stays open afterwards.
            idle_s: the time spent waiting for the pacer, which does not count as an outage.
        """
        self._requests += 1
        record, failure = self._records[session], None
        former_key = self._key_at(session, self._key_place)
        former_pin = record.pin
        self._in_flight[record] = sent_at = trio.current_time()
        try:
            async with self._visit(url, session) as answer:
                self.clients.answered(url)
                if not record.accepts(answer.status):
                    raise WorseStatusError(f"status {answer.status}")
                now = self._served(record, idle_s=idle_s)
                if not self._has_pins:  # So that the name in the first response counts too.
                    record.found_at([NO_PIN], now)
                pins = await self._pins(session)
                record.answered(
                    sent_at,
                    now,
                    pins,
                    answered_by=answer.backend,
                    idle_s=idle_s,
                    has_new_key=self._key_at(session, self._key_place) != former_key,
                )
                record.loss = answer.loss
                self._has_seen_names |= bool(answer.backend)
                if former_pin and record.pin and former_pin.backend != record.pin.backend:
                    self.recorder.count("moved", sent_at, now)
                await self._hold_connection(session, answer, _agreed_backend(pins), sent_at, stay_s)
        except* FAILURES as failures:
            failure = first_of(failures)
        if failure is not None:
            self._rooms[session.name].forget(session)
            # If the request had been served, its open connection has failed only now.
            was_open = self._in_flight.pop(record, None) is None
            self._failed(record, url, failure, trio.current_time() if was_open else sent_at)
            if is_response(failure):
                pins = await self._pins(session)
                is_new = self._key_at(session, self._key_place) != former_key
                record.found_at(pins or (), trio.current_time(), has_new_key=is_new)
        return failure

    async def _hold_connection(
        self,
        session: DrillSession,
        answer: SessionResponse,
        pinned: str,
        sent_at: float,
        seconds: float,
    ) -> None:
        """Tell the session's room its backend, and wait for the next turn.

        The first client of a room keeps its connection, which the nodes must end if the room moves.
        """
        room = self._rooms[session.name]
        backend = answer.backend or pinned
        is_confirmed = room.seen(session, backend, sent_at, trio.current_time())
        await answer.stay(seconds)
        is_first_in_room = self.plan.room_size and session is room.first
        # Only a connection that is pinged shows that it still reaches its backend.
        keeps_connection = is_first_in_room and answer.pings and seconds
        while keeps_connection and pinned and is_confirmed and not self._is_done(session):
            sent_at = trio.current_time()
            await answer.stay(seconds)
            room.seen(session, backend, sent_at, trio.current_time())

    async def _pins(self, session: DrillSession) -> list[ReportedPin] | None:
        if not self._has_pins:
            return [NO_PIN]
        places = [self._key_place]
        if len(self.plan.pools) > 1:  # Pools of a traffic split may call their cookies NAME+POOL.
            name = self._key_place.partition("+")[0]
            places += [each for each in session.jar.values if each.partition("+")[0] == name]
        keys = {self._key_at(session, place) for place in places} - {""}
        return await self.nodes.pins(*keys) if keys else []

    def _served(self, record: SessionRecord, *, idle_s: float) -> float:
        """Record that a session's request has got a good response; return the time."""
        sent_at = self._in_flight.pop(record)
        now = trio.current_time()
        self._serving_since = min(self._serving_since, now)
        self.recorder.served(sent_at, now)
        self.recorder.waited(*record.waited(sent_at, now, idle_s=idle_s))
        return now

    def _failed(
        self, record: SessionRecord, url: httpx.URL, failure: BaseException, since: float
    ) -> None:
        """Record a failed request; `since` is the time at which the session lost service."""
        if isinstance(failure, PingTimeoutError):
            since = failure.sent_at
        if isinstance(failure, ConnectionRejected):
            record.reject(f"status {failure.status_code} instead of a WebSocket")
        elif is_response(failure) and not isinstance(failure, WorseStatusError):
            record.reject(str(failure))
        record.failed(since)
        outcome = "worse" if is_response(failure) else "unanswered"
        self.recorder.count(outcome, since, trio.current_time())
        kind = f"{url}: {reason_of(failure)}"
        if kind in self._errors or len(self._errors) < ERRORS_MAX:
            self._errors[kind] += 1
