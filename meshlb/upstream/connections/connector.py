"""Finds a connection to a backend for a request: claims a pin, connects, and retries elsewhere.

Suppose a new session is assigned to web1. The connector first *claims* that pin, that is, has the
cluster agree on it. If web1 then cannot be reached, it moves the pin and connects to web2. A
`Dispatch` decides on these steps, and the connector carries them out.

The frequent reasons to wait need no task: the first claim of a session is awaited by callback
(`claim_soon`), so is a free slot at a backend (`join_queue`), and a new connection takes its
request before the backend has accepted it (`take`). Everything else runs in a trio task of the
client's connection (`obtain`) until the reactor can take over.

There are five ways to get a connection:

| method             | caller                                 | connection                         |
|--------------------|----------------------------------------|------------------------------------|
| `take`             | `ConnectionSearch`, for HTTP requests  | idle, or new and still connecting  |
| `take_http1`       | the C code                             | the same, but never HTTP/2         |
| `open_for_upgrade` | both of them, and the forward proxy    | new and still connecting           |
| `adopt`            | the C code, to pass an upgrade on      | one that the C code has opened     |
| `obtain`           | `ConnectionSearch`, TCP clients, the   | idle or new, after any claim,      |
|                    | login service; the only one that waits | queue, handshake or retry          |

The first three return None if a new connection would need a look-up or a handshake, or cannot be
opened at once. `obtain` handles those cases.

In a task, the calls nest as follows: `obtain` loops over backends with `_attempt`,
`_reach_endpoint` over the endpoints if there are any, and `_reach_through_restart` over the retries
during a restart. `_reach` queues and connects once.

If a backend has a host name, each of its addresses is an *endpoint*. An endpoint is a `Backend`
too, and its `configured_backend` is the backend that it belongs to.
"""

import math
import socket
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from copy import copy
from dataclasses import field, replace
from functools import partial
from typing import Any, Protocol

import structlog
import trio

from meshlb.config.schema import PoolSettings
from meshlb.core.affinity.backend_chooser import BackendChooser
from meshlb.core.affinity.cookie import CookieClock
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.dispatch import ATTEMPTS_MAX, CLAIM, Dispatch
from meshlb.core.affinity.table import StickTable
from meshlb.core.pins.pin import Pin, Proposal
from meshlb.core.protocols.http.response import ResponseParser
from meshlb.core.protocols.proxy_protocol import (
    AddressPair,
    ProxyVersion,
    write_header,
    write_own_header,
)
from meshlb.core.upstream.balancing import FindOffset, no_offset
from meshlb.counters import ProxyCounters
from meshlb.errors import NoQuorumError, UpstreamError
from meshlb.logs.throttle import LogThrottle
from meshlb.model import BackendName, PoolName
from meshlb.net import own_time
from meshlb.net.containment import Abortable, abort_after_bug
from meshlb.net.descriptors import left_to_requests
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.connecting import begin_connecting
from meshlb.net.sockets.tcp import address_pair_of, no_delay
from meshlb.net.tls.channel import TlsChannel
from meshlb.net.tls.to_backends import ClientTls, ServerNameError, connect
from meshlb.outcomes import Reason
from meshlb.records import dataclass
from meshlb.upstream.backend import Backend
from meshlb.upstream.claimant import Claimant
from meshlb.upstream.connections.http1 import Upstream
from meshlb.upstream.connections.http2_connector import Http2Connector
from meshlb.upstream.connections.reuse import (
    ClientKey,
    release,
    take_idle,
    take_named,
    take_proxy_header_upstream,
)
from meshlb.upstream.discovery.endpoint_affinity import EndpointChooser
from meshlb.upstream.discovery.unknown_backends import UnknownBackend
from meshlb.upstream.health.outage import RESTART_S_MAX
from meshlb.upstream.outcome import UNUSED, BackendOutcome, HealthSignal
from meshlb.upstream.queueing import QueuedRequest
from meshlb.upstream.session_learner import SessionLearner
from meshlb.upstream.session_meter import SampleQueue, SessionMeter
from meshlb.upstream.waits import Wait, Waits

ENDPOINT_S_MAX = 2.0
"""The time-out for one of several addresses; a lost packet has been sent again by then."""

IDENTIFIED_S_MAX = 2.0
"""How long a request waits while this node looks for a backend that another node already knows."""

LOG_EVERY_S = 10.0
"""The shortest interval between two equal lines about a backend that cannot be reached."""

log = structlog.get_logger()


class UpgradingUpstream(Upstream):
    """An HTTP/1.1 connection to a backend that speaks HTTP/2, for one request with an upgrade.

    The next request uses HTTP/2 again, even if the backend has refused the upgrade.
    """

    __slots__ = ()

    def end_exchange(self, outcome: BackendOutcome, *, reusable: bool) -> bool:
        """End the exchange, and return False: no other one follows."""
        return super().end_exchange(outcome, reusable=False)


class ProxyHeaderClient(Protocol):
    """A client's connection, as far as a PROXY header concerns it; see `ClientConnection`."""

    fd: int
    address_pair: AddressPair | None
    proxy_header_upstreams: list[Upstream]


@dataclass(slots=True, kw_only=True)
class PoolContext:
    """The parts that all pools of a data plane share.

    Attributes:
        table, table_now: the stick table, and its clock in seconds.
        cookie_secrets: the first encrypts load-balancer cookies and TLS tickets, all decrypt them.
        key_secret: the key for the hash of session keys; the same on all nodes.
        merges_names: whether all members merge the names of rooms; see `room_names`.
        find_offset: see `core.upstream.balancing.RoundRobin`.
        speed_up_tls: gets each connection whose handshake is done; see `TlsChannel.records`.
    """

    reactor: Reactor
    counters: ProxyCounters
    table: StickTable
    table_now: Callable[[], float]
    cookie_secrets: tuple[bytes, ...]
    key_secret: bytes
    merges_names: bool = True
    cookie_clock: CookieClock = field(default_factory=CookieClock)
    find_offset: FindOffset = no_offset
    samples: SampleQueue = field(default_factory=SampleQueue)
    speed_up_tls: Callable[[TlsChannel], None] = lambda _: None


class Connector:
    """Finds the connections to the backends of one pool.

    Attributes:
        endpoints: chooses among the addresses of a backend.
        sends_proxy_headers: whether some backends get the client's address in a PROXY header.
        names_hosts: whether the server name for TLS is the host of each request.
        learner, meter: the pool's parts that pin the sessions which responses begin, and that
            measure whether sessions stick. They are here because a request, and a cached decision,
            refer to their pool by its connector.
        samples: the samples of sessions, which all pools share.
    """

    def __init__(
        self,
        pool: PoolName,
        settings: PoolSettings,
        context: PoolContext,
        *,
        chooser: BackendChooser[Backend],
        tls: ClientTls | None,
        meter: SessionMeter | None = None,
    ) -> None:
        """Use these parts; `meter` is that of the pool before a reload, if its counts continue."""
        self.sends_proxy_headers = bool(
            settings.proxy_protocol or any(each.proxy_protocol for each in settings.backends)
        )
        self.endpoints = EndpointChooser(
            pool, context.table, context.table_now, context.find_offset, chooser.gate
        )
        self.names_hosts = settings.tls is not None and settings.tls.use_request_host
        self.meter = meter or SessionMeter(is_sticky=bool(settings.sticky))
        self.samples = context.samples
        self.learner = SessionLearner(
            pool,
            chooser=chooser,
            meter=self.meter,
            table=context.table,
            table_now=context.table_now,
            reactor=context.reactor,
        )
        self._pool = pool
        self._reactor = context.reactor
        self._chooser = chooser
        self._table = context.table
        self._table_now = context.table_now
        self._parser = ResponseParser()
        self._counters = context.counters
        self._connect_timeout_s = settings.connect_timeout_s
        follows_connections = chooser.balancer.follows_load and settings.balance != "least-sessions"
        # Under `max_connections`, counting a slow claim would keep out a request that has a pin.
        self._counts_claims = follows_connections and settings.max_connections is None
        self._throttle = LogThrottle(LOG_EVERY_S)
        self._tls = tls
        self._speed_up_tls = context.speed_up_tls
        self._http2: Http2Connector | None = None
        if settings.protocol == "h2":
            self._http2 = Http2Connector(
                self._reactor,
                self._parser,
                partial(self._open_socket, tls),
                has_tls=tls is not None,
            )
            if tls is not None:
                self._tls = tls.for_http1()  # It serves upgrades.

    def address_pair_of(self, fd: int, received: AddressPair | None) -> AddressPair | None:
        """Return a client's addresses for the PROXY header of a connection that serves only it.

        Args:
            fd: the descriptor of the client's connection.
            received: the addresses in the PROXY header that began that connection, if any.

        Returns:
            None if no backend gets a PROXY header, or if the client has gone.
        """
        if not self.sends_proxy_headers:
            return None
        with suppress(OSError):
            return received or AddressPair(*address_pair_of(fd))
        return None

    def header_for(self, backend: Backend, fd: int, received: AddressPair | None) -> bytes:
        """Return a client's PROXY header for `backend`, if any; see `address_pair_of`."""
        version = backend.configured_backend.proxy_protocol
        return (
            b"" if version is None else _proxy_header(version, self.address_pair_of(fd, received))
        )

    # Claims, queues and retries

    def claim_soon(self, decision: Decision[Backend], claimant: Claimant) -> None:
        """Claim the pin of `decision` without a task, then call `claimant.claimed`.

        By then `decision` has a backend; or a second proposal, if this node cannot use the agreed
        backend; or neither, if no backend is left or this node may not begin a session.
        """
        assert decision.proposal is not None
        expected = self._count_expected(decision.proposal) if self._counts_claims else None
        self._table.claim_soon(
            decision.proposal, partial(self._on_claimed, decision, claimant, expected)
        )

    def _count_expected(self, proposal: Proposal) -> Backend | None:
        """Count a connection to the proposed backend during a claim, so that the policy sees it.

        Shared keys are exempt: the node's main process chooses their backends, and counts them.
        """
        backend = None if proposal.is_shared else self._chooser.balancer.proposed_backend(proposal)
        if backend is not None:
            backend.enter()
        return backend

    def _on_claimed(
        self,
        decision: Decision[Backend],
        claimant: Claimant,
        expected: Backend | None,
        outcome: Pin | NoQuorumError,
    ) -> None:
        """Finish `claim_soon`; `expected` is the result of `_count_expected`."""
        self._reactor.update_time()
        if expected is not None:
            expected.leave()
        try:
            self._apply(decision, outcome, ())
            claimant.claimed()
        except Exception:
            abort_after_bug(claimant)

    def _apply(
        self,
        decision: Decision[Backend],
        outcome: Pin | NoQuorumError,
        failed: Collection[BackendName],
    ) -> None:
        """Apply the outcome of a claim; see `claim_soon`."""
        if isinstance(outcome, NoQuorumError):
            decision.proposal = None
            decision.refusal = str(outcome)
            return
        self._chooser.apply_pin(decision, outcome, self._table_now())
        if decision.backend is None:
            self._chooser.redirect(decision, failed)

    def join_queue(
        self,
        backend: Backend,
        decision: Decision[Backend],
        on_end: Callable[[QueuedRequest], None],
        owner: Abortable,
    ) -> QueuedRequest | None:
        """Queue the request of `decision` at `backend`, which is full; see `Capacity.join`."""
        capacity = backend.configured_backend.capacity
        assert capacity is not None
        return capacity.join(on_end, owner, _has_no_session(decision))

    def decide_retry(
        self, decision: Decision[Backend], tried: Collection[BackendName]
    ) -> Decision[Backend] | None:
        """Return where a request goes after bad responses from `tried`; None: nowhere.

        A session stays with its backend. Any other request prefers one that it has not tried.
        """
        again = copy(decision)
        backend = decision.backend
        assert backend is not None
        may_leave = _has_no_session(decision) and decision.pin is None
        if may_leave and self._chooser.balancer.has_alternative(backend, tried):
            self._chooser.redirect(again, tried)
        return again if again.backend is not None and again.backend.accepts_pinned else None

    # Connections without a task

    def take(
        self,
        backend: Backend,
        client: ProxyHeaderClient,
        key: ClientKey = None,
        *,
        is_repeatable: bool,
        is_in_pieces: bool,
        has_waited: bool = False,
    ) -> Upstream | None:
        """Return a connection that is open or being opened, now in use; None: call `obtain`.

        This needs no task. Some servers close each connection after its response, so a new one may
        be as frequent as requests.

        Args:
            backend: a backend that has room.
            key, is_repeatable, has_waited: see `take_idle`.
            is_in_pieces: whether the request may have to be sent in several pieces.
        """
        now = self._reactor.now
        version = backend.configured_backend.proxy_protocol
        if version is None:
            return take_idle(
                backend, now, client=key, is_repeatable=is_repeatable, has_waited=has_waited
            ) or self._open(backend, is_in_pieces=is_in_pieces)
        upstream = take_proxy_header_upstream(
            client.proxy_header_upstreams, backend, now, is_repeatable=is_repeatable
        )
        if upstream is None and (upstream := self._open(backend, is_in_pieces=True)) is not None:
            self._send_proxy_header(upstream, version, client)
        return upstream

    def take_http1(
        self,
        backend: Backend,
        client: ProxyHeaderClient,
        is_repeatable: bool,
        is_in_pieces: bool,
        has_waited: bool,
    ) -> Upstream | None:
        """Do as `take` if the backend speaks HTTP/1.1. The fast path calls this."""
        if self._http2 is not None:
            return None
        return self.take(
            backend,
            client,
            is_repeatable=is_repeatable,
            is_in_pieces=is_in_pieces,
            has_waited=has_waited,
        )

    def open_for_upgrade(self, backend: Backend, client: ProxyHeaderClient) -> Upstream | None:
        """Do as `take` for a request with an upgrade, which gets a new connection."""
        upstream = self._open(backend, is_in_pieces=False)
        if upstream is not None:
            upstream.prepare()
            if (version := backend.configured_backend.proxy_protocol) is not None:
                self._send_proxy_header(upstream, version, client)
        return upstream

    def adopt(self, backend: Backend, fd: int, since: float, has_request: bool) -> Upstream:
        """Return the object for a connection that the C code has opened for an upgrade.

        `since` is when it began to wait: for the response if `has_request`, otherwise to connect.
        """
        sock = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, proto=0, fileno=fd)
        self._counters.connects += 1
        connect_s = 0.0 if has_request else self._connect_timeout_s / 2
        try:
            upstream = Upstream(self._reactor, sock, backend, self._parser, connect_s=connect_s)
        except Exception:
            self._reactor.unregister(fd)
            sock.close()
            backend.leave()
            raise
        upstream.progress_at = since
        upstream.prepare()
        if not has_request:
            upstream.await_writable()
            upstream.check_by(since + connect_s)
        return upstream

    def _send_proxy_header(
        self, upstream: Upstream, version: ProxyVersion, client: ProxyHeaderClient
    ) -> None:
        """Send the PROXY header of `client`, after which no other client may use `upstream`."""
        upstream.is_private = True
        upstream.send(_proxy_header(version, self.address_pair_of(client.fd, client.address_pair)))

    def _open(self, backend: Backend, *, is_in_pieces: bool) -> Upstream | None:
        """Begin to open a connection, unless that takes a look-up or a handshake."""
        if backend.sockaddr is None or self._tls is not None or self._http2 is not None:
            return None
        try:
            sock = begin_connecting(backend.sockaddr)
        except OSError:
            return None
        if sock.fileno() >= left_to_requests():  # The node is out of descriptors.
            sock.close()
            return None
        if is_in_pieces:
            no_delay(sock)
        self._counters.connects += 1
        connect_s = self._connect_timeout_s / 2  # `obtain` tries again with the other half.
        try:
            upstream = Upstream(self._reactor, sock, backend, self._parser, connect_s=connect_s)
        except Exception:
            sock.close()
            raise
        backend.enter()
        return upstream

    # Connections in a task

    async def obtain(
        self,
        dispatch: Dispatch[Any, Backend],
        *,
        fresh: bool,
        client: ClientKey = None,
        upgrades: bool = False,
        address_pair: AddressPair | None = None,
        waited_s: float = 0.0,
        queue_entry: QueuedRequest | None = None,
        on_failed: Callable[[Backend], None] = lambda _: None,
        waits: Waits | None = None,
        host: str = "",
    ) -> Upstream | None:
        """Carry out the steps of `dispatch` in this pool, until the client has a connection.

        Args:
            fresh: whether to open a new connection even if there is an idle one.
            client: whose HTTP/2 connections the request may share.
            upgrades: whether the request asks for another protocol, so that it has to use HTTP/1.1.
            address_pair: the addresses of the client's connection; see `address_pair_of`.
            waited_s: how long the request has already waited for the backend, see `take`.
            queue_entry: holds the slot under `max_connections` for which the request has already
                queued.
            on_failed: called with each backend that could not be reached.
            waits: records how long the request waits, and for what.
            host: the server name, if the connector `names_hosts`; empty: that of the pool.

        Returns:
            None if the client has left the pool; `dispatch.step` then says what follows.
        """
        waits = waits or Waits()
        needs = _Requirements(fresh, client, upgrades, address_pair, queue_entry, waits, host)
        # The first attempt got half of the time-out. Any longer wait was this node's own delay.
        timeout_s = max(self._connect_timeout_s - waited_s, self._connect_timeout_s / 2)
        try:
            while dispatch.has_pool:
                backend = dispatch.decision.backend
                if dispatch.step is CLAIM:
                    waits.change_to(Wait.PIN, trio.current_time())
                    await self._claim(dispatch.decision, dispatch.failed)
                    dispatch.resume()
                elif isinstance(backend, UnknownBackend):
                    waits.change_to(Wait.PIN, trio.current_time())
                    await self.identify(dispatch.decision, backend)
                    dispatch.resume()
                elif upstream := await self._attempt(dispatch, needs, timeout_s, on_failed):
                    return upstream
                elif dispatch.failed:
                    timeout_s = self._connect_timeout_s
        finally:
            self._reactor.update_time()
        return None

    async def _attempt(
        self,
        dispatch: Dispatch[Any, Backend],
        needs: "_Requirements",
        timeout_s: float,
        on_failed: Callable[[Backend], None],
    ) -> Upstream | None:
        """Queue and connect at one backend, and report the result to `dispatch`."""
        decision = dispatch.decision
        backend = decision.backend
        assert backend is not None
        has_no_session = _has_no_session(decision)
        needs = replace(
            needs,
            may_use_any_backend=has_no_session or bool(dispatch.failed),
            # The last attempt stays in its queue.
            may_redispatch=has_no_session and not dispatch.is_last_attempt,
        )
        try:
            if backend.endpoints:
                upstream = await self._reach_endpoint(decision, needs, timeout_s, dispatch.failed)
            else:
                has_other = self._chooser.balancer.has_alternative(backend, dispatch.failed)
                upstream = await self._reach_through_restart(
                    backend, needs, timeout_s, has_other=has_other
                )
        except _ElsewhereError:
            dispatch.turned_away()
        except ServerNameError as error:
            dispatch.fail(UpstreamError(502, str(error), outcome=Reason.HOST_UNKNOWN))
        except UpstreamError as error:
            if dispatch.unreachable(backend, error):
                on_failed(backend)
                self._counters.redispatches += 1
        else:
            return self._keep_if_wanted(upstream, dispatch)
        return None

    def _keep_if_wanted(
        self, upstream: Upstream, dispatch: Dispatch[Any, Backend]
    ) -> Upstream | None:
        """Return `upstream` if the client still belongs there; else close it, also after a bug."""
        is_wanted = False
        try:
            is_wanted = dispatch.recheck(upstream.backend, self._table_now())
        finally:
            if not is_wanted:
                release(upstream, UNUSED, reusable=False)
        return upstream if is_wanted else None

    async def identify(self, decision: Decision[Backend], unknown: UnknownBackend) -> None:
        """Wait until this node knows the backend `unknown`, and direct `decision` to it.

        If the backend is gone, the decision gets a proposal to move the pin. If that cannot be
        found out in time, another backend serves the request, and the pin stays.
        """
        pin = decision.pin
        assert pin is not None
        with own_time.move_on_after(IDENTIFIED_S_MAX):
            while True:
                await unknown.decided.wait()
                self._chooser.apply_pin(decision, pin, self._table_now())
                # The answer may only cover older pins.
                if (
                    not isinstance(decision.backend, UnknownBackend)
                    or decision.backend.decided.is_set()
                ):
                    break
                unknown = decision.backend
        self._chooser.apply_pin(decision, pin, self._table_now())
        if decision.backend is None:
            self._chooser.redirect(decision, ())
        elif isinstance(decision.backend, UnknownBackend):
            self._chooser.without_pin(decision, {unknown.name})

    async def _claim(self, decision: Decision[Backend], failed: Collection[BackendName]) -> None:
        """Do as `claim_soon`, in a task; a second proposal avoids the `failed` backends."""
        proposal = decision.proposal
        assert proposal is not None
        expected = self._count_expected(proposal) if self._counts_claims else None
        outcome: Pin | NoQuorumError
        try:
            outcome = await self._table.claim(proposal)
        except NoQuorumError as error:
            outcome = error
        finally:
            if expected is not None:
                expected.leave()
        self._apply(decision, outcome, failed)

    async def _reach_endpoint(
        self,
        decision: Decision[Backend],
        needs: "_Requirements",
        timeout_s: float,
        failed_backends: Mapping[BackendName, UpstreamError],
    ) -> Upstream:
        """Return a connection to the endpoint of a session, or to the next one if that fails."""
        failed: list[Backend] = []
        error = UpstreamError(
            502, "no address of the backend can be reached", outcome=Reason.CONNECT_FAILED
        )
        while len(failed) < ATTEMPTS_MAX:
            endpoint = await self.endpoints.find(decision, failed)
            if endpoint is None:
                break
            is_last = len(failed) + 1 >= len(endpoint.configured_backend.endpoints)
            try:
                return await self._reach_through_restart(
                    endpoint,
                    needs,
                    timeout_s if is_last else min(timeout_s, ENDPOINT_S_MAX),
                    has_other=not is_last
                    or self._chooser.balancer.has_alternative(
                        endpoint.configured_backend, failed_backends
                    ),
                )
            except UpstreamError as latest:
                if latest.status == 503:  # This node is to blame, so no other address helps.
                    raise
                error = latest
                failed.append(endpoint)
                timeout_s = self._connect_timeout_s
        raise error

    async def _reach_through_restart(
        self, backend: Backend, needs: "_Requirements", timeout_s: float, *, has_other: bool
    ) -> Upstream:
        """Do the same as `_reach`, but wait for a backend that may be restarting; see `Outage`.

        A request that may go to any backend waits only if there is no other one (`has_other`).
        """
        outage = backend.outage
        first_tried_at = math.inf
        upstream = None
        reach = partial(self._reach, backend, needs, timeout_s)
        until: float | None = None
        while True:
            try:
                if until is None:
                    upstream = await reach()
                else:
                    upstream = await outage.try_again(backend, reach, until=until)
                if upstream is not None:
                    outage.end()
                    return upstream
                break
            except UpstreamError as error:
                if error.status == 503:  # This node is to blame.
                    raise
                last_error = error
            tried_at = own_time.current_time() - last_error.took_s  # After any wait in this node.
            first_tried_at = min(first_tried_at, tried_at)
            if outage.note_refusal(tried_at) and last_error.may_be_restart:
                self.log_restart(backend, str(last_error))
            if not last_error.may_be_restart or (needs.may_use_any_backend and has_other):
                break
            # With an alternative, the wait counts from the start of the outage. Without one, each
            # request gets the full time.
            until = RESTART_S_MAX + (
                min(outage.since, first_tried_at) if has_other else first_tried_at
            )
            backend.configured_backend.on_failure(backend)
        backend.record(HealthSignal.UNREACHED)
        if fields := self._log_fields("failure", backend, str(last_error)):
            log.info("cannot connect to a backend", **fields)
        raise last_error

    def log_restart(self, backend: Backend, reason: str) -> None:
        """Log that clients begin to wait for `backend`."""
        if fields := self._log_fields("restart", backend, reason):
            log.info("backend refuses connections; it may be restarting", **fields)

    def _log_fields(self, kind: str, backend: Backend, reason: str) -> dict[str, object]:
        """Return the fields of a log line; empty if one like it was logged just before."""
        times = self._throttle.due(trio.current_time(), (kind, backend.name, reason))
        if not times:
            return {}
        return {"pool": self._pool, "backend": backend.name, "reason": reason, "times": times}

    async def _reach(self, backend: Backend, needs: "_Requirements", timeout_s: float) -> Upstream:
        """Queue for a slot at `backend` if necessary; return an idle or a new connection."""
        capacity = backend.configured_backend.capacity
        entry = needs.queue_entry
        # Release any reserved slot. If it was at this backend, the request need not queue again.
        had_slot = entry is not None and entry.leave() and entry.capacity is capacity
        if capacity is not None and not had_slot:
            needs.waits.change_to(Wait.QUEUE, trio.current_time())
            if not await capacity.wait(may_redispatch=needs.may_redispatch):
                raise _ElsewhereError
        if backend.is_cut_off:
            raise _ElsewhereError
        needs.waits.change_to(Wait.CONNECTION, trio.current_time())
        proxy_version = backend.configured_backend.proxy_protocol
        if not (needs.fresh or needs.upgrades or proxy_version):
            idle = (
                take_named(backend, needs.host, trio.current_time(), is_repeatable=False)
                if self.names_hosts
                else take_idle(
                    backend,
                    trio.current_time(),
                    client=needs.client,
                    is_repeatable=False,
                    has_waited=True,
                )
            )
            if idle is not None:
                return idle
        backend.enter()
        upstream: Upstream | None = None
        try:
            if self._http2 is None or needs.upgrades:
                proxy_header = (
                    b""
                    if proxy_version is None
                    else _proxy_header(proxy_version, needs.address_pair)
                )
                upstream = await self._connect(backend, proxy_header, timeout_s, needs.host)
            else:
                upstream = await self._http2.obtain(
                    backend, needs.client, fresh=needs.fresh, timeout_s=timeout_s
                )
        except UpstreamError as error:
            if error.status != 503:  # A 503 is the fault of this node.
                self._counters.connect_failures += 1
            raise
        finally:
            if upstream is None:
                backend.leave()
        if upstream.backend.is_cut_off:  # The backend was cut off while we were connecting.
            release(upstream, UNUSED, reusable=False)
            raise _ElsewhereError
        return upstream

    async def _open_socket(
        self,
        tls: ClientTls | None,
        backend: Backend,
        timeout_s: float,
        proxy_header: bytes = b"",
        host: str = "",
    ) -> socket.socket:
        """Connect to `backend`, send `proxy_header` if there is one, and set up TLS."""
        self._counters.connects += 1
        address = backend.address
        scheduler = self._reactor.scheduler
        sock = await connect(
            address, tls, timeout_s=timeout_s, first=proxy_header, scheduler=scheduler, host=host
        )
        if sock.fileno() >= left_to_requests():
            sock.close()
            raise UpstreamError(503, f"{backend.address}: the node is out of descriptors")
        if isinstance(sock, TlsChannel):
            self._speed_up_tls(sock)
        return sock

    async def _connect(
        self, backend: Backend, proxy_header: bytes, timeout_s: float, host: str
    ) -> Upstream:
        """Open an HTTP/1.1 or TCP connection. `FileConnector` overrides this, and `_open`."""
        sock = await self._open_socket(self._tls, backend, timeout_s, proxy_header, host)
        kind = Upstream if self._http2 is None else UpgradingUpstream
        try:
            upstream = kind(
                self._reactor, sock, backend, self._parser, has_proxy_header=bool(proxy_header)
            )
        except Exception:
            sock.close()
            raise
        return upstream


@dataclass(frozen=True, slots=True)
class _Requirements:
    """The requirements for a connection; see `Connector.obtain`."""

    fresh: bool
    client: ClientKey
    upgrades: bool
    address_pair: AddressPair | None
    queue_entry: QueuedRequest | None
    waits: Waits
    host: str
    may_use_any_backend: bool = False
    """Whether the request may go to any backend: it has no session yet, or its backend failed."""
    may_redispatch: bool = False
    """Whether another backend will do as well if the first one has no room."""


def _has_no_session(decision: Decision[Backend]) -> bool:
    """Return whether the request may go to any backend, because none knows its session yet."""
    # A minted key was generated just now, for a new load-balancer cookie.
    return decision.minted or decision.rule is None


def _proxy_header(version: ProxyVersion, address_pair: AddressPair | None) -> bytes:
    """Return the PROXY header for a client; `address_pair`: see `Connector.address_pair_of`."""
    return (
        write_own_header(version) if address_pair is None else write_header(version, address_pair)
    )


class _ElsewhereError(Exception):
    """Raised when a request no longer waits for its backend, and another one has to be chosen."""
