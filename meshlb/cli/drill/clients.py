"""Measures how long real clients would wait, which give up on an address later than sessions do.

A session tries another node after any failure. So two *model clients* begin at each address of the
site, send the sessions' traffic, and keep their connections. After a failure, `SAME_ADDRESS` asks
its address again. `NEXT_ADDRESS` resolves the site's name, and moves on only if its address has
left the answer or accepts no connection. A frozen node holds both, as its kernel still accepts.
"""

import math
import socket
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

import httpx
import trio

from meshlb.cli.drill.nodes import DrillNodes
from meshlb.cli.drill.options import DrillOptions, port_of
from meshlb.cli.drill.report import CLIENTS, NEXT_ADDRESS, ClientWait
from meshlb.cli.drill.traffic.choice import visit_for
from meshlb.cli.drill.traffic.visit import FAILURES, DrillSession, WorseResponseError, is_response
from meshlb.errors import first_of
from meshlb.testbed.clients import RequestPacer

PAUSE_S: Final = 1.0
RETRY_S: Final = 0.5
"""A client's pauses after a response, and after an attempt without one."""

DEAD_S: Final = 2.0
"""How long attempts must have failed at a drill's end to be more than one lost connection."""

RATE_SHARE: Final = 0.25
"""The most of `--rate` that the clients take from the sessions, unless their wait is checked."""


class SiteAddresses(NamedTuple):
    """The addresses of a site's name."""

    urls: list[httpx.URL]
    """The site's URL with each address to which this machine has a route."""
    unreachable: list[str]
    """The other addresses."""


def resolve(site: httpx.URL, source: str) -> SiteAddresses:
    """Look up the addresses of a site, for clients that connect from `source`. Blocks."""
    urls = []
    unreachable = []
    with suppress(OSError):
        found = socket.getaddrinfo(site.raw_host, port_of(site), type=socket.SOCK_DGRAM)
        for family, kind, _, _, address in found:
            try:
                with socket.socket(family, kind) as sock:
                    sock.bind((source, 0))
                    sock.connect(address)  # This sends nothing.
            except OSError:
                unreachable.append(str(address[0]))
            else:
                urls.append(site.copy_with(host=address[0]))
    return SiteAddresses(list(dict.fromkeys(urls)), list(dict.fromkeys(unreachable)))


class WaitTimer:
    """Keeps the longest time from a request to the next response."""

    def __init__(self) -> None:
        self.is_failing = False
        self._since = math.inf
        self._longest = 0.0, 0.0

    def begin(self, at: float, *, has_failed: bool = False) -> None:
        """Begin a wait, unless one is running; `at` may be the time of a future ping."""
        self._since = min(self._since, at)
        self.is_failing |= has_failed

    def end(self) -> None:
        """End the running wait."""
        if self._since <= trio.current_time():
            self._longest = self.longest()
            self._since = math.inf
            self.is_failing = False

    def longest(self) -> tuple[float, float]:
        """Return the length and the beginning of the longest wait, which may still be running."""
        return max(self._longest, (trio.current_time() - self._since, self._since))

    def has_run_since(self, at: float) -> bool:
        """Return whether a wait that began before `at` is still running."""
        return self._since < at


class ModelClients:
    """The model clients of one kind of traffic."""

    def __init__(self, plan: DrillOptions, nodes: DrillNodes, pace: RequestPacer) -> None:
        """Start nothing yet; `pace` is that of the sessions."""
        self._plan = plan
        self._nodes = nodes
        self._visit = visit_for(replace(plan, host=plan.site_host))
        self._waits = {(kind, url): WaitTimer() for kind in CLIENTS for url in plan.addresses}
        self._silences: dict[httpx.URL, WaitTimer] = defaultdict(WaitTimer)
        """How long each address answered nobody. A client may also wait for its backend."""
        is_checked = plan.max_gap_for in CLIENTS
        self._pacers = [] if is_checked else [RequestPacer(plan.rate * RATE_SHARE), pace]

    def start(self, nursery: trio.Nursery) -> None:
        """Start all clients."""
        for (kind, url), wait in self._waits.items():
            nursery.start_soon(self._run, kind, url, wait)

    def answered(self, url: httpx.URL) -> None:
        """Record that an address has sent a response, good or bad."""
        self._silences[url].end()

    def is_settled(self, ended_at: float) -> bool:
        """Return whether no client of `--max-gap-for` has been waiting since `ended_at`."""
        checked = (it for (kind, _), it in self._waits.items() if kind == self._plan.max_gap_for)
        return not any(wait.has_run_since(ended_at) for wait in checked)

    def waits(self) -> dict[str, ClientWait]:
        """Return the worst wait of each kind of client."""
        urls = self._plan.addresses
        return {
            kind: max(self._result(url, self._waits[kind, url]) for url in urls)
            for kind in CLIENTS
            if urls
        }

    def dead_addresses(self) -> Iterator[tuple[ClientWait, str]]:
        """Yield the silence of each address that has stayed dead, and what would help."""
        floating = self._nodes.floating_addresses
        for url in self._plan.addresses:
            silence = self._result(url, self._silences[url])
            if silence.meets(self._plan.max_gap_s):
                continue
            if url.host in floating:
                advice = "`meshlb status` says why no other node took this floating address"
                if silence.seconds <= self._plan.max_gap_s:
                    continue  # The fault was too short to tell.
            elif floating:
                advice = f"put only floating addresses into DNS and --url: {', '.join(floating)}"
            else:
                advice = "a floating address (cluster.addresses) would move to another node"
            yield silence, f"If its node has failed, {advice}; see docs/dns-round-robin.md"

    def _result(self, url: httpx.URL, wait: WaitTimer) -> ClientWait:
        (seconds, since), recorder = wait.longest(), self._nodes.recorder
        needed_repair = False
        if self._plan.repair:
            before_repair_s = recorder.fault_until_s - recorder.since_start(since)
            reached_repair = recorder.since_start(since + seconds) >= recorder.fault_until_s
            needed_repair = reached_repair and before_repair_s > self._plan.hold_s / 2
        is_unserved = wait.is_failing and wait.has_run_since(trio.current_time() - DEAD_S)
        return ClientWait(
            outlasted_fault=needed_repair or is_unserved,
            seconds=round(seconds, 3),
            address=url.netloc.decode(),
        )

    async def _run(self, kind: str, url: httpx.URL, wait: WaitTimer) -> None:
        session = DrillSession(self._plan.header, self._plan.first_source, keeps_connection=True)
        try:
            while True:
                for pacer in self._pacers:
                    await pacer.turn()
                while (failure := await self._ask(session, url, wait)) and not is_response(failure):
                    await trio.sleep(RETRY_S)
                    if kind == NEXT_ADDRESS:
                        url = await self._next_address(url, failure)
                await trio.sleep(PAUSE_S)
        finally:
            if session.transport is not None:
                await session.transport.aclose()

    async def _ask(
        self, session: DrillSession, url: httpx.URL, wait: WaitTimer
    ) -> BaseException | None:
        """Make one visit, which lasts as long as its connection answers; return its failure."""
        failure = None
        timers = (wait, self._silences[url])
        for timer in timers:
            timer.begin(trio.current_time())
        try:
            async with self._visit(url, session) as response:
                if httpx.codes.is_server_error(response.status):
                    raise WorseResponseError
                while True:
                    for timer in timers:
                        timer.end()
                    if not response.pings:
                        break
                    for timer in timers:
                        timer.begin(trio.current_time() + PAUSE_S)
                    await response.stay(PAUSE_S)
        except* FAILURES as failures:
            failure = first_of(failures)
            for timer in timers:
                timer.begin(trio.current_time(), has_failed=True)
            if is_response(failure):
                self.answered(url)
        return failure

    async def _next_address(self, former: httpx.URL, failure: BaseException) -> httpx.URL:
        """Return the first address that accepts a connection, beginning with `former`."""
        plan = self._plan
        urls = plan.addresses
        if plan.site is not None:
            urls, _ = await trio.to_thread.run_sync(
                resolve, plan.site, plan.first_source, abandon_on_cancel=True
            )
        first = urls.index(former) if former in urls else 0
        for url in (*urls[first:], *urls[:first]):
            if url.scheme != "udp":
                with suppress(OSError), trio.move_on_after(plan.timeout_s):
                    host = url.raw_host.decode()
                    source = plan.first_source or None
                    async with await trio.open_tcp_stream(host, port_of(url), local_address=source):
                        return url
            elif url != former or not isinstance(failure, OSError):  # ICMP is UDP's only refusal.
                return url
        return former
