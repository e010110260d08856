"""Runs the sessions of a drill while its scenario happens to them.

Owns the plan of a drill, all of its tasks, and what its sessions send: HTTP requests, or WebSockets
that stay open between two turns. Must not judge how the sessions fared: see `judgement`.
"""

import math
import random
import signal
import ssl
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from http.cookiejar import CookieJar, DefaultCookiePolicy
from typing import Any, Final

import click
import httpx
import trio
from rich.console import Console
from rich.live import Live
from rich.text import Text
from trio_websocket import ConnectionClosed, ConnectionRejected

from meshlb.cli.client import AdminClient
from meshlb.cli.drill.fault import CommandedFault
from meshlb.cli.drill.nodes import DrillNodes, Override, public
from meshlb.cli.drill.report import DrillLoad, Report, build, progress, scenario_name, with_effect
from meshlb.cli.drill.timeline import TimelineRecorder
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.errors import MeshlbError, first_of
from meshlb.net.websocket_client import answered
from meshlb.records import dataclass
from meshlb.testbed.clients import CONNECTION_ERRORS, ClientSession, RequestPacer
from meshlb.testbed.judgement import Limits, Outages, ReportedPin, SessionRecord, may_clear
from meshlb.text.host_port import split_port
from meshlb.text.terminal import legible

STATES: Final = {"drain": "draining", "maintenance": "maintenance"}
"""The state that a scenario gives its backend. Each can be undone, unlike `leave`."""

RETRY_S: Final = 0.25
"""A session's pause after all attempts of its turn have failed."""

ATTEMPTS_MAX: Final = 4
"""The most nodes that a session tries in one turn, which bounds the load during an outage."""

POLL_S: Final = 0.1
FRAMES_PER_SECOND: Final = 4
ERRORS_MAX: Final = 100
"""The most kinds of errors that are counted separately."""

USER_AGENT: Final = "meshlb-drill"


class WorseResponseError(MeshlbError):
    """The response is a server error, or worse than those that the session has got before."""


class PingTimeoutError(MeshlbError):
    """An open WebSocket did not answer a ping in time."""

    def __init__(self, sent_at: float) -> None:
        super().__init__("no answer in time")
        self.sent_at = sent_at


FAILURES: Final = (*CONNECTION_ERRORS, WorseResponseError, PingTimeoutError)


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillOptions:
    """The options of the command line; `command` describes most of them.

    Raises:
        click.UsageError: the options contradict each other.
    """

    scenario: str = "watch"
    backend: str = ""
    hold_s: float = 10.0
    seconds: float = math.inf
    settle_s: float = 10.0
    """How long sessions may take at the end, beyond a time-out, to be served again."""
    urls: Sequence[httpx.URL]
    sessions: int = 50
    rate: float = 20.0
    timeout_s: float = 5.0
    websocket: str = ""
    host: str = ""
    """The Host field, and the name in the nodes' certificates; empty: that of the URL."""
    header: str = ""
    cookie: str = ""
    """The cookie that carries the session key; empty: the one that the pool pins by."""
    backend_header: str = ""
    max_gap_s: float = Limits().max_gap_s
    max_errors: int = Limits().max_errors
    fault: str = ""
    repair: str = ""
    command_timeout_s: float = 60.0
    recovery_s: float = 15.0
    """How long nodes and backends may take after a repair to be as healthy as before."""

    def __post_init__(self) -> None:
        if self.websocket and not self.websocket.startswith("/"):
            raise click.UsageError(f"--websocket {self.websocket}: the path must begin with /")
        if (self.scenario in STATES) != bool(self.backend):
            wanted = "needs a" if self.scenario in STATES else "takes no"
            raise click.UsageError(f"the scenario {self.scenario!r} {wanted} BACKEND")
        if (self.backend or self.fault) and self.hold_s < self.round_s:
            raise click.UsageError(
                f"--hold {self.hold_s:g} is too short: {self.sessions} sessions at --rate"
                f" {self.rate:g} need {self.round_s:g} s to send one request each"
            )

    @property
    def round_s(self) -> float:
        """How long it takes until each session has had its turn."""
        return self.sessions / self.rate

    @property
    def patience_s(self) -> float:
        """How long to wait for the nodes to agree or to recover."""
        return self.settle_s + self.timeout_s


def conduct(
    plan: DrillOptions, clients: Sequence[AdminClient], pool: str
) -> tuple[Report | None, str]:
    """Run a drill.

    Returns:
        The report, or None if the drill ended before all sessions were open; and what the drill
        failed to do or to undo, empty if nothing failed.
    """

    async def run() -> tuple[Report | None, str]:
        async with visits(plan) as visit:
            drill = Drill(plan, clients, pool, visit)
            return await drill.run(), drill.problem

    return trio.run(run)


# What a session sends ----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SessionResponse:
    """What a session gets from a node."""

    status: int
    backend: str
    """What the backend calls itself; empty where it does not say so."""
    stay: Callable[[float], Awaitable[None]]
    """Waits this many seconds with the connection open; raises one of `FAILURES` if it is lost."""


Visit = Callable[[httpx.URL, ClientSession], AbstractAsyncContextManager[SessionResponse]]
"""Sends a session's request to a node; raises one of `FAILURES`, or a group of them."""


@asynccontextmanager
async def visits(plan: DrillOptions) -> AsyncIterator[Visit]:
    """Yield the function that sends the sessions' requests; the block owns their HTTP client."""
    trust = ssl.create_default_context()
    async with httpx.AsyncClient(
        # The sessions share this client, and each keeps its own cookies.
        cookies=CookieJar(DefaultCookiePolicy(allowed_domains=[])),
        # A connection for each request, like clients that have just arrived.
        limits=httpx.Limits(max_keepalive_connections=0),
        timeout=plan.timeout_s,
        trust_env=False,
        verify=trust,
    ) as http:
        yield partial(_open_websocket, plan, trust) if plan.websocket else partial(_get, plan, http)


@asynccontextmanager
async def _get(
    plan: DrillOptions, http: httpx.AsyncClient, url: httpx.URL, session: ClientSession
) -> AsyncIterator[SessionResponse]:
    headers, extensions = {"User-Agent": USER_AGENT, **session.fields}, {}
    if plan.host:
        headers["Host"] = plan.host
        extensions["sni_hostname"] = split_port(plan.host)[0]
    response = await http.get(url, headers=headers, extensions=extensions)
    session.jar.keep(response.headers.get_list("set-cookie"), time.time())
    names = response.headers.get_list(plan.backend_header) if plan.backend_header else []
    yield SessionResponse(response.status_code, "".join(names[:1]), trio.sleep)


@asynccontextmanager
async def _open_websocket(
    plan: DrillOptions, trust: ssl.SSLContext, url: httpx.URL, session: ClientSession
) -> AsyncIterator[SessionResponse]:
    is_secure = url.scheme == "https"
    async with session.open_websocket(
        f"{url.host}:{url.port or (443 if is_secure else 80)}",
        plan.websocket,
        fields={"User-Agent": USER_AGENT},
        timeout_s=plan.timeout_s,
        host=plan.host,
        tls=trust if is_secure else None,
    ) as socket:
        names = answered(socket, plan.backend_header.lower()) if plan.backend_header else []
        yield SessionResponse(101, "".join(names[:1]), partial(_listen, socket, plan.timeout_s))


async def _listen(socket: Any, timeout_s: float, seconds: float) -> None:
    """Receive messages for a while, then ping: a machine that loses power closes nothing."""

    async def take_messages() -> None:
        while True:  # Unread messages would hold up the answer to the ping.
            await socket.get_message()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(take_messages)
        await trio.sleep(seconds)
        sent_at = trio.current_time()
        with trio.move_on_after(timeout_s) as waiting:
            await socket.ping()
        if waiting.cancelled_caught:
            raise PingTimeoutError(sent_at)
        nursery.cancel_scope.cancel()


def reason_of(failure: BaseException) -> str:
    """Describe one of `FAILURES`, or a group of them, in a few constant words."""
    failure = first_of(failure)
    cause: BaseException | None = failure
    while cause is not None:
        if isinstance(cause, ssl.SSLCertVerificationError):
            return f"its certificate was rejected: {cause.verify_message}"
        cause = cause.__cause__ or cause.__context__
    match failure:
        case ConnectionRejected():
            return f"status {failure.status_code}"
        case ConnectionClosed():
            code = failure.reason.code if failure.reason else 1006
            return f"the WebSocket was closed, code {code}"
        case httpx.TimeoutException() | trio.TooSlowError():
            return "no answer in time"
        case httpx.ConnectError() | OSError():
            return "cannot connect"
        case httpx.HTTPError() | trio.BrokenResourceError():
            return "the connection was lost"
        case WorseResponseError() | PingTimeoutError():
            return str(failure)
    return type(failure).__name__


# The run -----------------------------------------------------------------------------------


async def until(condition: Callable[[], bool]) -> None:
    """Poll until `condition` holds."""
    while True:
        if condition():
            return
        await trio.sleep(POLL_S)


async def draw(report: Callable[[], Report]) -> None:
    """Show one line of progress on stderr, if that is a terminal; nothing of it remains."""
    console = Console(stderr=True, highlight=False)
    if not console.is_terminal:
        return
    # The drill outlives a terminal that is closed, to repair its fault and to write its reports.
    with suppress(OSError), Live(console=console, transient=True, auto_refresh=False) as live:
        while True:
            text = Text(legible(progress(report())), no_wrap=True, overflow="ellipsis")
            live.update(text, refresh=True)
            await trio.sleep(1 / FRAMES_PER_SECOND)


class Drill:
    """One run.

    Attributes:
        problem: what the drill failed to do or to undo; empty if nothing failed.
        recorder: collects the timeline.
    """

    def __init__(
        self,
        plan: DrillOptions,
        clients: Sequence[AdminClient],
        pool: str,
        visit: Visit,
        *,
        disruption: Callable[[], Awaitable[None]] = trio.sleep_forever,
    ) -> None:
        """Prepare the drill; `disruption` runs meanwhile, and the scenario ends when it returns."""
        self.problem = ""
        self._plan, self._disruption = plan, disruption
        self._outages = Outages()
        self._started_at = datetime.now(UTC).isoformat(timespec="milliseconds")
        self.recorder = TimelineRecorder(trio.current_time())
        self._nodes = DrillNodes(clients, pool, self._outages, self.recorder)
        self._fault = CommandedFault(
            plan.fault, plan.repair, self.recorder, timeout_s=plan.command_timeout_s
        )
        self._warnings: list[str] = []
        self._visit = visit
        self._override = None
        if plan.backend:
            self._override = Override(self._nodes, plan.backend, STATES[plan.scenario])
        self._cookie = plan.cookie
        self._pace = RequestPacer(plan.rate)
        self._records = {_new_session(plan.header): SessionRecord() for _ in range(plan.sessions)}
        self._requests = 0
        self._in_flight: dict[SessionRecord, float] = {}
        """When each session has sent the request that it is waiting for."""
        self._serving_since = math.inf
        """When a session was first served after the last turn that had failed altogether."""
        self._errors: Counter[str] = Counter()
        self._began_at: float | None = None
        self._ended_at: float | None = None
        self._phase = trio.CancelScope()
        """The scope that a signal cancels: first the scenario, then the wait for recovery."""

    async def run(self) -> Report | None:
        """Run the drill and return its report; None if it ended before all sessions were open."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._obey_signals)
            nursery.start_soon(self._nodes.run)
            nursery.start_soon(draw, self.report)
            with self._phase:
                try:
                    await self._open_sessions(nursery)
                    await self._run_scenario()
                except NodeRefusedError as error:
                    self.problem = self.problem or error.format_message()
            self._ended_at = trio.current_time()
            if self._began_at is not None:
                self._phase = trio.CancelScope()
                with self._phase, trio.move_on_after(self._plan.patience_s):
                    await until(self._is_settled)
            found = self._final_report()
            nursery.cancel_scope.cancel()
        if self._began_at is None:
            return None
        if found.unchecked and not self.problem:
            self.problem = (
                f"the final backend of {found.unchecked} sessions is unknown, because no admin API"
                " could be reached; give --admin for more than one node"
            )
        return found

    def report(self) -> Report:
        """Return the results so far."""
        now = trio.current_time() if self._ended_at is None else self._ended_at
        return build(
            [record for record in self._records.values() if record.pin],
            self._outages,
            Limits(max_gap_s=self._plan.max_gap_s, max_errors=self._plan.max_errors),
            scenario=scenario_name(self._plan.scenario, self._plan.backend, self._plan.fault),
            pool=self._nodes.pool,
            nodes=len(self._plan.urls),
            seconds=0.0 if self._began_at is None else round(now - self._began_at, 1),
            requests=self._requests,
            errors=dict(self._errors),
        )

    def _final_report(self) -> Report:
        """Return the results, with the waits that have not ended and all that documents show."""
        now, plan = trio.current_time(), self._plan
        for record in self._records.values():
            if record.failing or record in self._in_flight:
                self.recorder.waited(*record.waited(self._in_flight.get(record, now), now))
        if (status := min(record.best_status for record in self._records.values())) >= 400:
            self._warnings.append(
                f"the best response was status {status}, which proves little about the application;"
                " name one of its pages with --path"
            )
        if plan.fault and (unrecovered := self.recorder.unrecovered()):
            self._warnings.append(f"the cluster has not recovered yet: {', '.join(unrecovered)}")
        found = replace(
            self.report(),
            warnings=self._warnings,
            started_at=self._started_at,
            load=DrillLoad(
                urls=[public(str(url)) for url in plan.urls],
                websocket=bool(plan.websocket),
                rate=plan.rate,
                timeout_s=plan.timeout_s,
            ),
            cluster=self._nodes.cluster,
            commands=self._fault.results,
            timeline=self.recorder.timeline(now),
        )
        has_run = bool(self._fault.results) and self._fault.results[0].exit_code == 0
        return with_effect(found, self.recorder.effect()) if has_run else found

    def _is_settled(self) -> bool:
        assert self._ended_at is not None
        if any(sent_at < self._ended_at for sent_at in self._in_flight.values()):
            return False
        now = trio.current_time()
        return not any(may_clear(record, self._outages, now) for record in self._records.values())

    async def _obey_signals(self, task_status: trio.TaskStatus[None]) -> None:
        signals = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        with trio.open_signal_receiver(*signals) as received:
            task_status.started()
            async for _ in received:
                self._phase.cancel()

    async def _open_sessions(self, nursery: trio.Nursery) -> None:
        """Start all sessions, and wait until each is pinned to a backend.

        Raises:
            NodeRefusedError: a node does not serve, or no node knows the pins of the sessions.
        """
        if self._override is not None:
            await self._override.check()
        for url in self._plan.urls:
            await self._find_cookie(url)
        for session in self._records:
            nursery.start_soon(self._run_session, session)
        # A session by meshlb's own cookie gets its pin with its second request.
        with trio.move_on_after(2 * self._plan.round_s + self._plan.patience_s):
            await until(lambda: all(record.pin for record in self._records.values()))
            self._began_at = trio.current_time()
        if self._began_at is None:
            failed = "".join(f"; {kind}" for kind, _ in self._errors.most_common(1))
            raise NodeRefusedError(
                f"the nodes have not agreed on a backend for every session in time{failed}"
            )

    async def _run_scenario(self) -> None:
        if self._plan.fault:
            await self._run_commands()
            return
        await until(lambda: self._nodes.were_polled)
        with trio.move_on_after(self._plan.seconds):
            if self._override is None:
                await self._disruption()
                return
            self.recorder.begin_fault(trio.current_time())
            try:
                await self._override.hold(self._plan.hold_s)
            finally:
                self.recorder.end_fault(trio.current_time())
                self.problem = self._override.problem
            await trio.sleep(self._plan.round_s)

    async def _run_commands(self) -> None:
        """Cause the operator's fault in a cluster that serves well, and watch it recover."""
        plan = self._plan
        self.problem = "the drill was stopped before its fault"
        await until(lambda: self._nodes.were_polled)
        await trio.sleep(plan.round_s)
        if failed := [check for check in self.report().checks if not check.passed]:
            self.problem = (
                f"the fault was not caused, as the drill fails without it: {failed[0].found}"
            )
            return
        with trio.move_on_after(plan.seconds):
            try:
                await self._fault.hold(plan.hold_s)
            except trio.Cancelled:
                self._warnings.append("the drill was stopped before --hold was over")
                raise
            finally:
                self.problem = self._fault.problem
            # The nodes may need a moment to notice a repair that restarts something.
            await trio.sleep(plan.round_s)
            with trio.move_on_after(plan.recovery_s):
                await until(lambda: not self.recorder.unrecovered())
            await trio.sleep(plan.round_s)

    async def _find_cookie(self, url: httpx.URL) -> None:
        """Send the first session to a node, and find out which cookie is its session key."""
        session = next(iter(self._records))
        if failure := await self._ask(session, url):
            raise NodeRefusedError(f"{url}: {reason_of(failure)}")
        known: list[str] = []
        with trio.move_on_after(self._plan.patience_s):
            while not known:
                names = [self._cookie] if self._cookie or self._plan.header else session.jar.values
                known = [n for n in names if await self._nodes.pins(session.key(n), or_cookie=True)]
                await trio.sleep(POLL_S)
        if not known:
            raise NodeRefusedError(
                f"{url}: the nodes at --admin have no pin for the test session; check that this URL"
                " belongs to their cluster and that the pool pins by a cookie, or use --cookie or"
                " --header"
            )
        # A browser gets one session under two names where the pool is reached by TLS too.
        if len({session.key(name) for name in known}) > 1:
            raise NodeRefusedError(f"name the session cookie with --cookie: {' or '.join(known)}")
        self._cookie = known[0]

    async def _run_session(self, session: ClientSession) -> None:
        """Send the requests of one session through random nodes, until cancelled."""
        record, urls = self._records[session], list(self._plan.urls)
        while True:
            await self._pace.turn()
            # A user would not have waited for a turn while others were served again.
            idle_s = max(0.0, trio.current_time() - self._serving_since) if record.failing else 0.0
            failing_since = record.failing_since
            # Without a response a session tries the other nodes at once, as browsers do. A single
            # URL is tried twice, because its name may lead to several nodes.
            random.shuffle(urls)
            for url in (urls if len(urls) > 1 else 2 * urls)[:ATTEMPTS_MAX]:
                failure = await self._ask(session, url, stay_s=self._plan.round_s, idle_s=idle_s)
                if failure is None or _is_response(failure):
                    break
                if record.failing_since != failing_since:  # It was served, and lost its WebSocket.
                    idle_s = 0.0
            if failure is not None:
                self._serving_since = math.inf
                await trio.sleep(RETRY_S)

    async def _ask(
        self, session: ClientSession, url: httpx.URL, *, stay_s: float = 0.0, idle_s: float = 0.0
    ) -> BaseException | None:
        """Send one request of a session and record the outcome; return its failure, if any."""
        self._requests += 1
        record, failure = self._records[session], None
        former_key, former_pin = session.key(self._cookie), record.pin
        self._in_flight[record] = sent_at = trio.current_time()
        try:
            async with self._visit(url, session) as answer:
                if not record.accepts(answer.status):
                    raise WorseResponseError(f"status {answer.status}")
                now = self._served(record, idle_s=idle_s)
                record.answered(
                    sent_at,
                    now,
                    await self._pins(session),
                    answered_by=answer.backend,
                    idle_s=idle_s,
                    has_new_key=session.key(self._cookie) != former_key,
                )
                if former_pin and record.pin and former_pin.backend != record.pin.backend:
                    self.recorder.count("moved", sent_at, now)
                await answer.stay(stay_s)
        except* FAILURES as failures:
            failure = first_of(failures)
        if failure is not None:
            was_open = self._in_flight.pop(record, None) is None
            self._failed(record, url, failure, trio.current_time() if was_open else sent_at)
            if _is_response(failure):
                pins, is_new = await self._pins(session), session.key(self._cookie) != former_key
                record.found_at(pins or (), trio.current_time(), has_new_key=is_new)
        return failure

    async def _pins(self, session: ClientSession) -> list[ReportedPin] | None:
        key = session.key(self._cookie)
        return await self._nodes.pins(key) if key else []

    def _served(self, record: SessionRecord, *, idle_s: float) -> float:
        """Record that a session's request has got a good response; return the time."""
        sent_at, now = self._in_flight.pop(record), trio.current_time()
        self._serving_since = min(self._serving_since, now)
        self.recorder.served(sent_at, now)
        self.recorder.waited(*record.waited(sent_at, now, idle_s=idle_s))
        return now

    def _failed(
        self, record: SessionRecord, url: httpx.URL, failure: BaseException, since: float
    ) -> None:
        """Record that a session has been without service `since` then."""
        if isinstance(failure, PingTimeoutError):
            since = failure.sent_at
        if isinstance(failure, ConnectionRejected):
            record.reject(f"status {failure.status_code} instead of a WebSocket")
        record.failed(since)
        outcome = "worse" if _is_response(failure) else "unanswered"
        self.recorder.count(outcome, since, trio.current_time())
        kind = f"{url}: {reason_of(failure)}"
        if kind in self._errors or len(self._errors) < ERRORS_MAX:
            self._errors[kind] += 1


def _is_response(failure: BaseException) -> bool:
    """Return whether a failure is a response, which a browser shows instead of trying again."""
    return isinstance(failure, WorseResponseError | ConnectionRejected)


def _new_session(header: str) -> ClientSession:
    return ClientSession(
        fields={header: f"drill-{random.getrandbits(64):016x}"} if header else None
    )
