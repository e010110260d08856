"""Measures how long real clients would wait during a drill's fault.

The drill's sessions try another node after any failure, but real clients give up on an address much
later. So two realistic clients start at each address of the site. They send the same traffic as the
sessions, and keep their connections open. After a failure:

- the `SAME_ADDRESS` client tries its address again, as browsers do;
- the `NEXT_ADDRESS` client resolves the site's name, and moves on only if its address has left DNS
  or accepts no connection, as curl does.

Both are stuck at a frozen node, because its kernel still accepts connections.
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
from meshlb.cli.drill.report import CLIENT_KINDS, NEXT_ADDRESS, ClientWait
from meshlb.cli.drill.traffic.attempt import (
    FAILURES,
    DrillSession,
    WorseResponseError,
    is_bad_response,
)
from meshlb.cli.drill.traffic.choice import attempt_function_for
from meshlb.errors import first_of
from meshlb.testbed.clients import RequestPacer

PAUSE_S: Final = 1.0
"""A client's pause between a response and its next request."""
RETRY_S: Final = 0.5
"""A client's pause after an attempt that got no response."""

OUTAGE_AFTER_S: Final = 2.0
"""At the end of a drill, attempts that have been failing for this long count as an outage, rather
than as one lost connection.
"""

RATE_SHARE: Final = 0.25
"""The largest fraction of `--rate` that the clients take from the sessions. It does not apply if
`--max-gap-for` checks their wait.
"""


class SiteAddresses(NamedTuple):
    """The addresses of a site's name."""

    urls: list[httpx.URL]
    """The site's URL with each address to which this machine has a route."""
    unreachable: list[str]
    """The addresses to which this machine has no route."""


def resolve(site: httpx.URL, source: str) -> SiteAddresses:
    """Look up the addresses of a site, and find out which of them have a route. This blocks.

    `source` is the local address to connect from; if it is empty, the kernel chooses one. If the
    name does not resolve, both lists of the result are empty.
    """
    urls = []
    unreachable = []
    with suppress(OSError):
        address_infos = socket.getaddrinfo(site.raw_host, port_of(site), type=socket.SOCK_DGRAM)
        for family, socket_type, _, _, address in address_infos:
            try:
                with socket.socket(family, socket_type) as sock:
                    sock.bind((source, 0))
                    sock.connect(address)  # For UDP, this looks up the route and sends nothing.
            except OSError:
                unreachable.append(str(address[0]))
            else:
                urls.append(site.copy_with(host=address[0]))
    return SiteAddresses(list(dict.fromkeys(urls)), list(dict.fromkeys(unreachable)))


class WaitTimer:
    """Measures waits, each from a request to the next response, and remembers the longest."""

    def __init__(self) -> None:
        self.is_failing = False
        """Whether an attempt has failed during the current wait."""
        self.began_at = math.inf
        """When the current wait began; infinity if there is none."""
        self._longest = 0.0, 0.0
        """The length and the start time of the longest wait that has ended."""

    def begin(self, at: float, *, has_failed: bool = False) -> None:
        """Begin a wait at the time `at`, unless one has begun earlier.

        `at` may be in the future, for a ping that is yet to be sent.
        """
        self.began_at = min(self.began_at, at)
        self.is_failing |= has_failed

    def end(self) -> None:
        """End the current wait, unless its start is still in the future."""
        if self.began_at <= trio.current_time():
            self._longest = self.longest()
            self.began_at = math.inf
            self.is_failing = False

    def longest(self) -> tuple[float, float]:
        """Return the length and the start time of the longest wait, ended or current."""
        return max(self._longest, (trio.current_time() - self.began_at, self.began_at))

    def is_waiting_since(self, at: float) -> bool:
        """Return whether a wait that began before `at` is still running."""
        return self.began_at < at


class RealisticClients:
    """Runs the realistic clients of one kind of traffic, and measures their waits."""

    def __init__(
        self, options: DrillOptions, nodes: DrillNodes, session_pacer: RequestPacer
    ) -> None:
        """Prepare the clients; `session_pacer` is the rate limiter of the drill's sessions."""
        self._options = options
        self._nodes = nodes
        """Knows the cluster's floating addresses, and when the fault has ended."""
        # The clients connect to IP addresses, so they need the site's name for Host and SNI.
        self._attempt = attempt_function_for(replace(options, host=options.site_host))
        self._client_timers = {
            (kind, url): WaitTimer() for kind in CLIENT_KINDS for url in options.addresses
        }
        """The timer of each client, by its kind and the address at which it starts."""
        self._address_timers: dict[httpx.URL, WaitTimer] = defaultdict(WaitTimer)
        """How long each address has responded to nobody. This differs from a client's wait, which
        also includes the time for which its backend fails.
        """
        self._current_urls: dict[WaitTimer, httpx.URL] = {}
        """The address of each attempt that is under way, by its client's timer."""
        # If `--max-gap-for` checks either kind of client, none of them is rate-limited.
        is_wait_checked = options.max_gap_for in CLIENT_KINDS
        self._pacers = (
            [] if is_wait_checked else [RequestPacer(options.rate * RATE_SHARE), session_pacer]
        )

    def start(self, nursery: trio.Nursery) -> None:
        """Start all clients."""
        for (kind, url), timer in self._client_timers.items():
            nursery.start_soon(self._run, kind, url, timer)

    def on_response(self, url: httpx.URL) -> None:
        """Record that an address has sent a response, good or bad."""
        address_timer = self._address_timers[url]
        address_timer.end()
        # The response may be the last before a freeze, at which other clients are already stuck.
        for timer, current_url in self._current_urls.items():
            if current_url == url:
                address_timer.begin(max(trio.current_time(), timer.began_at))

    def is_settled(self, ended_at: float) -> bool:
        """Return whether the clients that `--max-gap-for` checks have ended their waits.

        Only waits count that began before `ended_at`, the end of the scenario.
        """
        checked_timers = (
            timer
            for (kind, _), timer in self._client_timers.items()
            if kind == self._options.max_gap_for
        )
        return not any(timer.is_waiting_since(ended_at) for timer in checked_timers)

    def worst_waits(self) -> dict[str, ClientWait]:
        """Return the worst wait of each kind of client."""
        urls = self._options.addresses
        return {
            kind: max(self._longest_wait(url, self._client_timers[kind, url]) for url in urls)
            for kind in CLIENT_KINDS
            if urls
        }

    def dead_addresses(self) -> Iterator[tuple[ClientWait, str]]:
        """Yield the downtime of each address that stayed dead, with advice for the operator.

        An address stayed dead if it was silent for longer than `--max-gap`, or for as long as the
        fault lasted. A floating address is a virtual IP that should have moved to a live node.
        """
        floating_ips = self._nodes.floating_addresses
        for url in self._options.addresses:
            downtime = self._longest_wait(url, self._address_timers[url])
            if downtime.is_within(self._options.max_gap_s):
                continue
            if url.host in floating_ips:
                advice = "`meshlb status` says why no other node took this floating address"
                if downtime.seconds <= self._options.max_gap_s:
                    continue  # The fault was too short to show whether the address would move.
            elif floating_ips:
                advice = (
                    f"put only floating addresses into DNS and --url: {', '.join(floating_ips)}"
                )
            else:
                advice = "a floating address (cluster.addresses) would move to another node"
            yield downtime, f"If its node has failed, {advice}; see docs/dns-round-robin.md"

    def _longest_wait(self, url: httpx.URL, timer: WaitTimer) -> ClientWait:
        """Return a timer's longest wait, and whether that lasted as long as the fault."""
        seconds, wait_began_at = timer.longest()
        recorder = self._nodes.recorder
        needed_repair = False
        if self._options.repair:
            # A wait counts as ended only by the repair if it lasted until then, and had begun more
            # than half of `--hold` earlier.
            before_repair_s = recorder.fault_until_s - recorder.since_start(wait_began_at)
            reached_repair = recorder.since_start(wait_began_at + seconds) >= recorder.fault_until_s
            needed_repair = reached_repair and before_repair_s > self._options.hold_s / 2
        is_unserved = timer.is_failing and timer.is_waiting_since(
            trio.current_time() - OUTAGE_AFTER_S
        )
        return ClientWait(
            outlasted_fault=needed_repair or is_unserved,
            seconds=round(seconds, 3),
            address=url.netloc.decode(),
        )

    async def _run(self, kind: str, url: httpx.URL, wait_timer: WaitTimer) -> None:
        """Run one client, which starts at `url`, until it is cancelled."""
        session = DrillSession(
            self._options.header, self._options.first_source, keeps_connection=True
        )
        try:
            while True:
                for pacer in self._pacers:
                    await pacer.acquire()
                # Retry until some response arrives, good or bad.
                while (
                    failure := await self._make_attempt(session, url, wait_timer)
                ) and not is_bad_response(failure):
                    await trio.sleep(RETRY_S)
                    if kind == NEXT_ADDRESS:
                        url = await self._next_address(url, failure)
                await trio.sleep(PAUSE_S)
        finally:
            if session.transport is not None:
                await session.transport.aclose()

    async def _make_attempt(
        self, session: DrillSession, url: httpx.URL, wait_timer: WaitTimer
    ) -> BaseException | None:
        """Make one attempt; return its failure, or None if it has succeeded.

        A connection that can be pinged, such as a WebSocket, is used until it fails.
        """
        failure = None
        self._current_urls[wait_timer] = url
        timers = (wait_timer, self._address_timers[url])
        for timer in timers:
            timer.begin(trio.current_time())
        try:
            async with self._attempt(url, session) as response:
                if httpx.codes.is_server_error(response.status):
                    raise WorseResponseError
                while True:
                    wait_timer.end()
                    self.on_response(url)
                    if not response.is_pinged:
                        break
                    # The next wait begins with the ping, which is sent after the pause.
                    for timer in timers:
                        timer.begin(trio.current_time() + PAUSE_S)
                    await response.hold_open(PAUSE_S)
        except* FAILURES as failures:
            failure = first_of(failures)
            for timer in timers:
                timer.begin(trio.current_time(), has_failed=True)
        del self._current_urls[wait_timer]
        # A bad response, such as a 5xx status or unexpected content, shows that the address is
        # alive, but the client goes on waiting.
        if failure is not None and is_bad_response(failure):
            self.on_response(url)
        return failure

    async def _next_address(self, current_url: httpx.URL, failure: BaseException) -> httpx.URL:
        """Return the first address that accepts a connection, trying `current_url` first.

        `failure` is how the last attempt at `current_url` has failed. If no address accepts a
        connection, return `current_url`.
        """
        options = self._options
        urls = options.addresses
        if options.site is not None:
            urls, _ = await trio.to_thread.run_sync(
                resolve, options.site, options.first_source, abandon_on_cancel=True
            )

        start_index = urls.index(current_url) if current_url in urls else 0
        for url in (*urls[start_index:], *urls[:start_index]):
            if url.scheme != "udp":
                with suppress(OSError), trio.move_on_after(options.timeout_s):
                    host = url.raw_host.decode()
                    source = options.first_source or None
                    async with await trio.open_tcp_stream(host, port_of(url), local_address=source):
                        return url
            elif url != current_url or not isinstance(failure, OSError):
                # UDP has no connection to try. Only an ICMP error (`OSError`) counts as a refusal.
                return url
        return current_url
