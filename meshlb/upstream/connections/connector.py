"""Finds a connection to a backend for a request: claims a pin, connects, and retries elsewhere.

Suppose a new session is assigned to web1. The connector first claims the session's pin, that is,
has the cluster agree on it. If web1 then cannot be reached, the connector moves the pin and
connects to web2. `Dispatch`, the state machine for retries and failover, decides on these steps,
and the connector carries them out.

The frequent waits need no task. The first claim of a session is awaited by callback (`claim_soon`),
and so is a free slot at a backend (`join_queue`). A request is written to a new connection before
the backend has accepted it (`take`). Everything else runs in a trio task of the client's connection
(`obtain`) until the reactor, meshlb's callback-based event loop, can take over.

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

In a task, the calls nest as follows: `obtain` loops over backends with `_try_backend`,
`_connect_to_endpoint` over the endpoints if there are any, and `_connect_through_restart` over the
retries during a restart. `_queue_and_connect` queues once, and connects; for a session it
tries again after a time-out, by the rules of `connect_retries`.

If a backend has a host name, each of its addresses is an `Endpoint`. An endpoint is a `Backend`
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
from meshlb.core.affinity.cookies.cookie import CookieClock
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.dispatch import ATTEMPTS_MAX, CLAIM, Dispatch
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.pins.pin import FETCH_BACKEND, Pin, Proposal
from meshlb.core.protocols.http.response import ResponseParser
from meshlb.core.protocols.proxy_protocol import (
    AddressPair,
    ProxyVersion,
    write_header,
    write_own_header,
    write_tlvs,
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
from meshlb.net.sockets.connecting import begin_connecting, lacks_route, lacks_source_address
from meshlb.net.sockets.tcp import address_pair_of, no_delay
from meshlb.net.stream import SocketChannel
from meshlb.net.tls.channel import TlsChannel
from meshlb.net.tls.to_backends import ServerNameError, UpstreamTls, connect
from meshlb.net.tls.to_clients import describe_client_tls
from meshlb.outcomes import Reason
from meshlb.records import dataclass
from meshlb.upstream.backend import Backend, probe_targets
from meshlb.upstream.claimant import Claimant
from meshlb.upstream.connections.connect_retries import (
    NewSessions,
    RetryWindow,
    connect_with_retries,
    has_fresh_pin,
)
from meshlb.upstream.connections.http1 import Upstream
from meshlb.upstream.connections.http2_connector import Http2Connector
from meshlb.upstream.connections.reuse import (
    ClientKey,
    release,
    take_by_server_name,
    take_idle,
    take_proxy_header_upstream,
)
from meshlb.upstream.discovery.endpoint_affinity import EndpointChooser
from meshlb.upstream.discovery.unknown_backends import UnknownBackend
from meshlb.upstream.health.activity import LocalActivities
from meshlb.upstream.health.outage import RESTART_S_MAX
from meshlb.upstream.outcome import UNUSED, BackendOutcome, HealthSignal
from meshlb.upstream.queueing import QueuedRequest
from meshlb.upstream.session_learner import SessionLearner
from meshlb.upstream.session_meter import SampleQueue, SessionMeter
from meshlb.upstream.waits import Wait, Waits

ENDPOINT_CONNECT_S_MAX = 2.0
"""The connect time-out for one of a backend's addresses, if another one remains to be tried.

A lost packet has been sent again by then.
"""

UNKNOWN_BACKEND_WAIT_S_MAX = 2.0
"""How long a request waits while this node looks for a backend that another node already knows."""

LOG_EVERY_S = 10.0
"""The shortest interval between two equal log lines about a backend that cannot be reached."""

log = structlog.get_logger()


class UpgradingUpstream(Upstream):
    """An HTTP/1.1 connection to a backend that speaks HTTP/2, for one request with an upgrade.

    The next request uses HTTP/2 again, even if the backend has refused the upgrade.
    """

    __slots__ = ()

    def end_exchange(self, outcome: BackendOutcome, *, reusable: bool) -> bool:
        """End the exchange, and return False, as this connection is not reused."""
        return super().end_exchange(outcome, reusable=False)


class ProxyHeaderClient(Protocol):
    """The parts of a `ClientConnection` that are needed to send a PROXY header for it.

    Attributes:
        address_pair: the source and destination in the PROXY header that the client sent, if any.
        proxy_header_upstreams: the idle backend connections that began with this client's header.
    """

    fd: int
    address_pair: AddressPair | None
    proxy_header_upstreams: list[Upstream]


@dataclass(slots=True, kw_only=True)
class PoolContext:
    """The parts that all pools of a process share.

    Attributes:
        table, table_now: the stick table, and its clock in seconds.
        cookie_secrets: the first encrypts load-balancer cookies and TLS tickets, all decrypt them.
        key_secret: the key for the hash of session keys; the same on all nodes.
        cookie_clock: the cluster's clock, by which load-balancer cookies are dated.
        find_offset: returns how many picks into its round this process starts round robin, so that
            the cluster's processes do not all begin with the same backend.
        samples: the exchanges that are sampled to diagnose faulty sticky rules.
        activities: the activity at the addresses of backends that are not on the scoreboard.
        speed_up_tls: called with each TLS connection after its handshake, so that the C code can
            take over the encryption; see `TlsChannel.records`.
    """

    reactor: Reactor
    counters: ProxyCounters
    table: StickTable
    table_now: Callable[[], float]
    cookie_secrets: tuple[bytes, ...]
    key_secret: bytes
    cookie_clock: CookieClock = field(default_factory=CookieClock)
    find_offset: FindOffset = no_offset
    samples: SampleQueue = field(default_factory=SampleQueue)
    activities: LocalActivities = field(default_factory=LocalActivities)
    speed_up_tls: Callable[[TlsChannel], None]


class Connector:
    """Finds the connections to the backends of one pool.

    Attributes:
        endpoints: chooses among the addresses of a backend.
        sends_proxy_headers: whether some backends get the client's address in a PROXY header.
        uses_request_host_as_sni: whether the TLS server name (SNI) is the host of each request.
        learner: pins the sessions that backends begin in their responses.
        meter: measures whether sessions stick. It and `learner` are here because a request, and a
            cached routing decision, refer to their pool by its connector.
        samples: the exchanges sampled for diagnosis, which all pools share.
    """

    def __init__(
        self,
        pool: PoolName,
        settings: PoolSettings,
        context: PoolContext,
        *,
        chooser: BackendChooser[Backend],
        tls: UpstreamTls | None,
        meter: SessionMeter | None = None,
    ) -> None:
        """Set up for `pool`; `meter` is the one from before a reload, if its counts continue."""
        self.sends_proxy_headers = bool(
            settings.proxy_protocol or any(backend.proxy_protocol for backend in settings.backends)
        )
        self.endpoints = EndpointChooser(
            pool, context.table, context.table_now, context.find_offset, chooser.room_gate
        )
        self.uses_request_host_as_sni = settings.tls is not None and settings.tls.use_request_host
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
        self._proxy_tlvs = settings.proxy_tlvs
        self._has_checks = settings.health.sends_probes
        self._reactor = context.reactor
        self._chooser = chooser
        self._table = context.table
        self._table_now = context.table_now
        self._parser = ResponseParser()
        self._counters = context.counters
        self._connect_timeout_s = settings.connect_timeout_s
        balances_by_connections = (
            chooser.balancer.follows_load and settings.balance != "least-sessions"
        )
        # A policy that counts connections has to see those that wait for a claim, too. But under
        # `max_connections`, counting a slow claim would keep out a request that has a pin.
        self._counts_claims_as_load = balances_by_connections and settings.max_connections is None
        self._new_sessions = NewSessions(
            chooser.balancer, is_chosen_by_main_process=settings.balance == "least-sessions"
        )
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
                self._tls = tls.for_http1()  # Requests with an upgrade still use HTTP/1.1.

    def address_pair_of(
        self, fd: int, received_addresses: AddressPair | None
    ) -> AddressPair | None:
        """Return a client's addresses for the PROXY header of a connection that serves only it.

        Args:
            fd: the descriptor of the client's connection.
            received_addresses: those in the PROXY header that began that connection, if any.

        Returns:
            None if no backend gets a PROXY header, or if the client has gone.
        """
        if not self.sends_proxy_headers:
            return None
        with suppress(OSError):
            return received_addresses or AddressPair(*address_pair_of(fd))
        return None

    def proxy_tlvs_of(self, sock: SocketChannel) -> bytes:
        """Return the extensions of the PROXY header for the TCP client at `sock`.

        They come only from its handshake with this node, never from a header that it has sent.
        """
        return write_tlvs(self._proxy_tlvs, describe_client_tls(sock)) if self._proxy_tlvs else b""

    def proxy_header_for(
        self, backend: Backend, sock: SocketChannel, received_addresses: AddressPair | None
    ) -> bytes:
        """Return a TCP client's PROXY header for `backend`; empty if that backend gets none."""
        version = backend.configured_backend.proxy_protocol
        if version is None:
            return b""
        address_pair = self.address_pair_of(sock.fileno(), received_addresses)
        return _proxy_header(version, address_pair, self.proxy_tlvs_of(sock))

    # Claims, queues and retries

    def claim_soon(self, decision: Decision[Backend], claimant: Claimant) -> None:
        """Claim the pin of `decision` without a task, then call `claimant.on_claimed`.

        The claim puts `decision.proposal`, a suggested pin, to the cluster, where another node's
        may win. By the time of the call, `decision` is in one of three states:

        - It has a backend.
        - It has a second proposal to claim, because this node cannot use the agreed backend.
        - It has neither, because no backend is left or this node may not begin a session.
        """
        assert decision.proposal is not None
        counted_backend = (
            self._count_pending_claim(decision.proposal) if self._counts_claims_as_load else None
        )
        self._table.claim_soon(
            decision.proposal, partial(self._on_claimed, decision, claimant, counted_backend)
        )

    def _count_pending_claim(self, proposal: Proposal) -> Backend | None:
        """Count a connection to the proposed backend during a claim, so that the policy sees it.

        Keys that many clients share are exempt: the node's main process chooses their backends, and
        counts them.

        Returns:
            The backend whose `leave` has to be called after the claim; None if nothing was counted.
        """
        backend = None if proposal.is_shared else self._chooser.balancer.proposed_backend(proposal)
        if backend is not None:
            backend.enter()
        return backend

    def _on_claimed(
        self,
        decision: Decision[Backend],
        claimant: Claimant,
        counted_backend: Backend | None,
        outcome: Pin | NoQuorumError,
    ) -> None:
        """Finish `claim_soon`; `counted_backend` is the result of `_count_pending_claim`."""
        self._reactor.update_time()
        if counted_backend is not None:
            counted_backend.leave()
        try:
            self._apply_claim_result(decision, outcome, failed=())
            claimant.on_claimed()
        except Exception:
            abort_after_bug(claimant)

    def _apply_claim_result(
        self,
        decision: Decision[Backend],
        outcome: Pin | NoQuorumError,
        failed: Collection[BackendName],
    ) -> None:
        """Update `decision` with the result of its claim; see `claim_soon`."""
        if decision.proposal is not None and decision.proposal.backend == FETCH_BACKEND:
            self._end_fetch(decision, outcome)
            return
        if isinstance(outcome, NoQuorumError):
            decision.proposal = None
            decision.refusal = str(outcome)
            return
        table_now = self._table_now()
        self._new_sessions.note_claim(decision, outcome, now=self._reactor.now, table_now=table_now)
        self._chooser.apply_pin(decision, outcome, table_now)
        if decision.backend is None:  # This node cannot use the agreed backend.
            self._chooser.redispatch(decision, failed)

    def _end_fetch(self, decision: Decision[Backend], outcome: Pin | NoQuorumError) -> None:
        """Update and count `decision`, now that it is known whether its session exists."""
        if isinstance(outcome, NoQuorumError):
            self._chooser.go_on_without_pin(decision)
        else:
            self._chooser.apply_pin(decision, outcome, self._table_now())
            if decision.backend is None:
                self._chooser.redispatch(decision, ())
        self.meter.count(decision)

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
        """Return the decision for a retry after bad responses; None if no backend can take it.

        A session stays with its backend. Any other request prefers a backend that is not in
        `tried`.
        """
        retry = copy(decision)
        backend = decision.backend
        assert backend is not None
        retry.has_new_pin = False  # The backend has responded, so it may have a session by now.
        may_change_backend = _has_no_session(decision) and decision.pin is None
        if may_change_backend and self._chooser.balancer.has_alternative(backend, tried):
            self._chooser.redispatch(retry, tried)
        return retry if retry.backend is not None and retry.backend.accepts_pinned else None

    # Connections without a task

    def take(
        self,
        backend: Backend,
        client: ProxyHeaderClient,
        key: ClientKey = None,
        *,
        is_retryable: bool,
        is_in_pieces: bool,
        has_waited: bool = False,
    ) -> Upstream | None:
        """Return an idle or connecting connection, counted as in use; None if `obtain` is needed.

        New connections are opened without a task too. Some servers close each connection after its
        response, so new connections may be as frequent as requests.

        Args:
            backend: a backend that has a free slot under `max_connections`.
            key: identifies the client, for sharing HTTP/2 connections.
            is_retryable: whether the request can safely be sent again.
            has_waited: whether time has passed since the reactor handled its events, so that the
                backend may have closed an idle connection unnoticed.
            is_in_pieces: whether the request may take several writes, and so needs TCP_NODELAY.
        """
        now = self._reactor.now
        proxy_version = backend.configured_backend.proxy_protocol
        if proxy_version is None:
            return take_idle(
                backend, now, client=key, is_retryable=is_retryable, has_waited=has_waited
            ) or self._open(backend, is_in_pieces=is_in_pieces)

        # A connection with a PROXY header belongs to one client, so only its own ones are reused.
        upstream = take_proxy_header_upstream(
            client.proxy_header_upstreams, backend, now, is_retryable=is_retryable
        )
        if upstream is None:
            upstream = self._open(backend, is_in_pieces=True)  # The header is a separate write.
            if upstream is not None:
                self._send_proxy_header(upstream, proxy_version, client)
        return upstream

    def take_http1(
        self,
        backend: Backend,
        client: ProxyHeaderClient,
        is_retryable: bool,
        is_in_pieces: bool,
        has_waited: bool,
    ) -> Upstream | None:
        """Call `take` if the pool speaks HTTP/1.1; else return None. The C fast path calls this."""
        if self._http2 is not None:
            return None
        return self.take(
            backend,
            client,
            is_retryable=is_retryable,
            is_in_pieces=is_in_pieces,
            has_waited=has_waited,
        )

    def open_for_upgrade(self, backend: Backend, client: ProxyHeaderClient) -> Upstream | None:
        """Begin a new connection for a request with an upgrade; None if `obtain` is needed."""
        upstream = self._open(backend, is_in_pieces=False)
        if upstream is not None:
            # This sets TCP_NODELAY and TCP keepalive.
            upstream.prepare()
            if (version := backend.configured_backend.proxy_protocol) is not None:
                self._send_proxy_header(upstream, version, client)
        return upstream

    def adopt(
        self, backend: Backend, fd: int, waiting_since: float, is_request_sent: bool
    ) -> Upstream:
        """Wrap a connection that the C code has opened for a request with an upgrade.

        Args:
            waiting_since: when the current wait began.
            is_request_sent: whether the request has been sent, and waits for its response.
                Otherwise the socket is still connecting.
        """
        sock = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, proto=0, fileno=fd)
        self._counters.connects += 1
        # As in `_open`, the first attempt gets half of the connect time-out.
        connect_s = 0.0 if is_request_sent else self._connect_timeout_s / 2
        try:
            upstream = Upstream(self._reactor, sock, backend, self._parser, connect_s=connect_s)
        except Exception:
            self._reactor.unregister(fd)
            sock.close()
            backend.leave()
            raise
        upstream.progress_at = waiting_since
        upstream.prepare()
        if not is_request_sent:
            upstream.await_writable()
            upstream.check_by(waiting_since + connect_s)
        return upstream

    def _send_proxy_header(
        self, upstream: Upstream, version: ProxyVersion, client: ProxyHeaderClient
    ) -> None:
        """Send the PROXY header of `client`, after which no other client may use `upstream`."""
        upstream.is_private = True
        upstream.send(_proxy_header(version, self.address_pair_of(client.fd, client.address_pair)))

    def _open(self, backend: Backend, *, is_in_pieces: bool) -> Upstream | None:
        """Begin a non-blocking connect, and count the connection as in use.

        Return None if a DNS look-up or a handshake is needed, if the connect fails at once, or if
        the node is out of descriptors.
        """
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
        is_upgrade: bool = False,
        address_pair: AddressPair | None = None,
        proxy_tlvs: bytes = b"",
        waited_s: float = 0.0,
        queue_entry: QueuedRequest | None = None,
        on_failed: Callable[[Backend], None] = lambda _: None,
        waits: Waits | None = None,
        host: str = "",
        retry_window: RetryWindow | None = None,
    ) -> Upstream | None:
        """Carry out the steps of `dispatch` in this pool, until the client has a connection.

        Args:
            dispatch: holds the routing decision, and the backends that have failed so far.
            fresh: whether to open a new connection even if there is an idle one.
            client: the client whose HTTP/2 connections the request may share.
            is_upgrade: whether the request asks for another protocol, so that it has to use
                HTTP/1.1.
            address_pair: the addresses of the client's connection; see `address_pair_of`.
            proxy_tlvs: the extensions of its PROXY header; see `proxy_tlvs_of`.
            waited_s: how long the request has already tried to connect without a task; see `take`.
            queue_entry: holds the slot under `max_connections` for which the request has already
                queued.
            on_failed: called with each backend that could not be reached.
            waits: records how long the request waits, and for what.
            host: the TLS server name, if `uses_request_host_as_sni` is set; empty for the pool's
                own name.
            retry_window: how long the client may wait for the backend of its session; with None,
                it leaves at the first connect time-out.

        Returns:
            None if `dispatch` has given up on this pool; `dispatch.step` then says what follows.
        """
        waits = waits or Waits()
        # The first attempt got half of the time-out. Any longer wait was this node's own delay.
        waited_s = min(waited_s, self._connect_timeout_s / 2)
        timeout_s = self._connect_timeout_s - waited_s
        requirements = _Requirements(
            fresh,
            client,
            is_upgrade,
            address_pair,
            proxy_tlvs,
            queue_entry,
            waits,
            host,
            retry_window,
            waited_s,
        )
        try:
            while dispatch.has_pool:
                backend = dispatch.decision.backend
                if dispatch.step is CLAIM:
                    waits.change_to(Wait.PIN, trio.current_time())
                    await self._claim(dispatch.decision, dispatch.failed)
                    dispatch.resume()
                elif isinstance(backend, UnknownBackend):
                    # The pin names a backend that this node has not discovered yet.
                    waits.change_to(Wait.PIN, trio.current_time())
                    await self.await_unknown_backend(dispatch, backend)
                    dispatch.resume()
                elif upstream := await self._try_backend(
                    dispatch, requirements, timeout_s, on_failed
                ):
                    return upstream
                elif dispatch.failed:  # The next backend gets the full time-out.
                    timeout_s = self._connect_timeout_s
                    requirements = replace(requirements, waited_s=0.0)
        finally:
            self._reactor.update_time()
        return None

    async def _try_backend(
        self,
        dispatch: Dispatch[Any, Backend],
        requirements: _Requirements,
        timeout_s: float,
        on_failed: Callable[[Backend], None],
    ) -> Upstream | None:
        """Queue and connect at the chosen backend, and report the result to `dispatch`.

        Return None if that has given no usable connection; `dispatch` has then moved on.
        """
        decision = dispatch.decision
        backend = decision.backend
        assert backend is not None
        has_no_session = _has_no_session(decision)
        begins_session = decision.has_new_pin and decision.cookie_rule_behind_claim is None
        may_use_any_backend = has_no_session or begins_session or bool(dispatch.failed)
        retry_window = None if may_use_any_backend else requirements.retry_window
        if retry_window is not None and self._new_sessions.is_first_client(
            decision, retry_window.arrived_at
        ):
            retry_window = None
            # Without checks a dead backend goes on getting new sessions, which must not all wait.
            may_use_any_backend = not self._has_checks and has_fresh_pin(
                decision, self._table_now()
            )
        requirements = replace(
            requirements,
            retry_window=retry_window,
            may_use_any_backend=may_use_any_backend,
            # On its last attempt, a request stays in the queue of its backend.
            may_redispatch=has_no_session and not dispatch.is_last_attempt,
        )
        try:
            if backend.endpoints:
                upstream = await self._connect_to_endpoint(
                    decision, requirements, timeout_s, dispatch.failed
                )
            else:
                has_alternative = self._chooser.balancer.has_alternative(backend, dispatch.failed)
                upstream = await self._connect_through_restart(
                    backend,
                    requirements,
                    timeout_s,
                    has_alternative=has_alternative,
                    can_move=partial(self._can_move, dispatch, backend),
                )
        except _ElsewhereError:
            dispatch.on_turned_away()
        except ServerNameError as error:
            dispatch.fail(UpstreamError(502, str(error), outcome=Reason.HOST_UNKNOWN))
        except UpstreamError as error:
            if error.outcome is Reason.CONNECT_FAILED and has_no_route(
                dispatch.pool.backends.values(), backend
            ):
                dispatch.on_pool_unreachable(backend, error)
            elif dispatch.on_unreachable(backend, error):
                on_failed(backend)
                self._counters.redispatches += 1
        else:
            return self._keep_if_still_valid(upstream, dispatch)
        return None

    def _can_move(self, dispatch: Dispatch[Any, Backend], backend: Backend) -> bool:
        """Return whether a backend that stays in this pool could take over from `backend` now."""
        # Other terminating pods may have closed their ports too, and would use up the attempts.
        excluded = {name for name, other in dispatch.pool.backends.items() if other.is_terminating}
        excluded.update(dispatch.failed)
        has_alternative = self._chooser.balancer.has_alternative(backend, excluded)
        return has_alternative and not self._chooser.keeps_pin(dispatch.decision)

    def _keep_if_still_valid(
        self, upstream: Upstream, dispatch: Dispatch[Any, Backend]
    ) -> Upstream | None:
        """Return `upstream` if the client may still use its backend after the wait.

        Otherwise close the connection and return None. It is also closed if the check raises.
        """
        is_wanted = False
        try:
            if self._must_follow_first_client(dispatch):
                dispatch.on_turned_away()
            else:
                is_wanted = dispatch.recheck(upstream.backend, self._table_now())
        finally:
            if not is_wanted:
                release(upstream, UNUSED, reusable=False)
        return upstream if is_wanted else None

    def _must_follow_first_client(self, dispatch: Dispatch[Any, Backend]) -> bool:
        """Return whether the pin has moved during a client's wait in a pool without checks.

        There a session's first client leaves a refusing backend at once. A second client may have
        seen the first pin, and would split the session if the backend came back for it.
        """
        decision = dispatch.decision
        # `Dispatch.recheck` makes the clients of a room follow.
        if self._has_checks or decision.is_shared:
            return False
        can_leave = not (decision.forbids_failover or dispatch.is_last_attempt)
        return can_leave and self._chooser.has_moved(decision, self._table_now())

    async def await_unknown_backend(
        self, dispatch: Dispatch[Any, Backend], unknown: UnknownBackend
    ) -> None:
        """Wait until this node knows the backend `unknown`, and direct `dispatch.decision` to it.

        If the backend is gone, the decision gets a proposal to move the pin. If that cannot be
        found out in time, another backend serves the request, and the pin stays.
        """
        decision = dispatch.decision
        pin = decision.pin
        assert pin is not None
        # A time-out of `own_time` does not count the time in which this process is stalled.
        with own_time.move_on_after(UNKNOWN_BACKEND_WAIT_S_MAX):
            while not self._chooser.is_replaced:  # Only the current pool gets the results.
                await unknown.decided.wait()
                self._chooser.apply_pin(decision, pin, self._table_now())
                # A finding that the backend is gone may apply only to pins that are older than this
                # one. Then `apply_pin` has started another search, so wait again.
                if (
                    not isinstance(decision.backend, UnknownBackend)
                    or decision.backend.decided.is_set()
                ):
                    break
                unknown = decision.backend

        self._chooser.apply_pin(decision, pin, self._table_now())
        if decision.backend is None:  # The backend is gone, or cannot be used.
            self._chooser.redispatch(decision, ())
        elif isinstance(decision.backend, UnknownBackend):  # It is still unknown.
            if dispatch.can_follow_reload:
                self._chooser.redispatch(decision, ())  # This leaves the client to the new pool.
            else:
                # Choose a temporary backend; the pin stays as it is.
                self._chooser.choose_stand_in(decision, {unknown.name})

    async def _claim(self, decision: Decision[Backend], failed: Collection[BackendName]) -> None:
        """Claim a pin like `claim_soon`, but in a task; a second proposal avoids `failed`."""
        proposal = decision.proposal
        assert proposal is not None
        counted_backend = (
            self._count_pending_claim(proposal) if self._counts_claims_as_load else None
        )
        outcome: Pin | NoQuorumError
        try:
            outcome = await self._table.claim(proposal)
        except NoQuorumError as error:
            outcome = error
        finally:
            if counted_backend is not None:
                counted_backend.leave()
        self._apply_claim_result(decision, outcome, failed)

    async def _connect_to_endpoint(
        self,
        decision: Decision[Backend],
        requirements: _Requirements,
        timeout_s: float,
        failed_backends: Mapping[BackendName, UpstreamError],
    ) -> Upstream:
        """Connect to the endpoint (address) of the session, or to others if that fails."""
        failed_endpoints: list[Backend] = []
        error = UpstreamError(
            502, "no address of the backend can be reached", outcome=Reason.CONNECT_FAILED
        )
        while len(failed_endpoints) < ATTEMPTS_MAX:
            endpoint = await self.endpoints.find(decision, failed_endpoints)
            if endpoint is None:
                break
            endpoints = endpoint.configured_backend.endpoints
            is_last_endpoint = len(failed_endpoints) + 1 >= len(endpoints)
            is_awaited = requirements.retry_window is not None and _is_only_way_to_session(
                endpoint, failed_endpoints
            )
            try:
                return await self._connect_through_restart(
                    endpoint,
                    requirements if is_awaited else replace(requirements, retry_window=None),
                    timeout_s if is_last_endpoint else min(timeout_s, ENDPOINT_CONNECT_S_MAX),
                    has_alternative=not is_last_endpoint
                    or self._chooser.balancer.has_alternative(
                        endpoint.configured_backend, failed_backends
                    ),
                )
            except UpstreamError as endpoint_error:
                # A 503 means that this node is overloaded, so no other address would help. But if
                # the node merely has no IPv6, the failure of the earlier address still applies.
                if endpoint_error.status != 503:
                    error = endpoint_error
                elif not (failed_endpoints and lacks_source_address(endpoint.address)):
                    raise
                has_timed_out = error.outcome is Reason.CONNECT_TIMEOUT
                if is_awaited and has_timed_out and not endpoint.configured_backend.healthy:
                    break  # The other addresses have gone down during the wait, too.
                requirements = replace(requirements, waited_s=0.0)
                failed_endpoints.append(endpoint)
                timeout_s = self._connect_timeout_s
        raise error

    async def _connect_through_restart(
        self,
        backend: Backend,
        requirements: _Requirements,
        timeout_s: float,
        *,
        has_alternative: bool,
        can_move: Callable[[], bool] = lambda: False,
    ) -> Upstream:
        """Connect with `_queue_and_connect`, and keep retrying while the backend may be restarting.

        The retries are coordinated by `Outage`. A request that may go to any backend is retried
        here only if there is no other backend or endpoint (`has_alternative`).

        A terminating pod that has closed its port does not restart, so a request leaves it as soon
        as it `can_move`. Until then it waits as usual, because the pod's successor may yet come.
        """

        def should_leave_pod() -> bool:
            # A pod that has merely dropped a connection during a handshake may still serve.
            is_port_closed = last_error.outcome is Reason.CONNECT_REFUSED
            return backend.is_terminating and is_port_closed and can_move()

        def is_worth_waiting() -> bool:
            return backend.is_worth_waiting_for and not should_leave_pod()

        outage = backend.outage
        first_tried_at = math.inf
        upstream = None
        try_connect = partial(self._queue_and_connect, backend, requirements, timeout_s)
        give_up_at: float | None = None
        while True:
            try:
                if give_up_at is None:
                    upstream = await try_connect()
                else:
                    upstream = await outage.try_again(
                        is_worth_waiting, try_connect, until=give_up_at
                    )
                if upstream is not None:
                    outage.end()
                    return upstream
                break  # The backend has not come back in time, or is not worth waiting for.
            except UpstreamError as error:
                if error.status == 503:  # This node is overloaded; the backend is not to blame.
                    raise
                last_error = error

            if should_leave_pod():
                break
            # Count from the start of the connect, not from that of any wait in this node.
            tried_at = own_time.current_time() - last_error.took_s
            first_tried_at = min(first_tried_at, tried_at)
            outage_begins = outage.note_refusal(tried_at)
            if outage_begins and last_error.may_be_restart:
                self.log_restart(backend, str(last_error))
            if not last_error.may_be_restart or (
                requirements.may_use_any_backend and has_alternative
            ):
                break
            # With an alternative, the wait counts from the start of the outage. Without one, each
            # request gets the full time.
            give_up_at = RESTART_S_MAX + (
                min(outage.since, first_tried_at) if has_alternative else first_tried_at
            )
            # Report the failure, which brings the backend's next health check forward.
            backend.configured_backend.on_failure.notify(backend)

        backend.record_health_signal(HealthSignal.UNREACHED)
        if fields := self._log_fields("failure", backend, str(last_error)):
            log.info("cannot connect to a backend", **fields)
        raise last_error

    def log_restart(self, backend: Backend, reason: str) -> None:
        """Log that `backend` refuses connections, so that clients begin to wait for its restart."""
        if fields := self._log_fields("restart", backend, reason):
            log.info("backend refuses connections; it may be restarting", **fields)

    def _log_fields(self, kind: str, backend: Backend, reason: str) -> dict[str, object]:
        """Return the fields of a log line; empty if one like it was logged just before."""
        times = self._throttle.due(trio.current_time(), (kind, backend.name, reason))
        if not times:
            return {}
        return {"pool": self._pool, "backend": backend.name, "reason": reason, "times": times}

    async def _queue_and_connect(
        self, backend: Backend, requirements: _Requirements, timeout_s: float
    ) -> Upstream:
        """Queue for a slot at `backend` if necessary; return an idle or a new connection.

        Raises:
            _ElsewhereError: the request has to go to another backend, for example because failover
                has cut this one off, that is, forbids all connections to it.
            UpstreamError: the queue has refused the request, or the connect has failed.
        """
        capacity = backend.configured_backend.capacity
        entry = requirements.queue_entry
        # Release any reserved slot. If it was at this backend, the request need not queue again.
        had_slot = entry is not None and entry.leave() and entry.capacity is capacity
        if capacity is not None and not had_slot:
            requirements.waits.change_to(Wait.QUEUE, trio.current_time())
            if not await capacity.wait(may_redispatch=requirements.may_redispatch):
                raise _ElsewhereError
        if backend.is_cut_off:
            raise _ElsewhereError

        requirements.waits.change_to(Wait.CONNECTION, trio.current_time())
        proxy_version = backend.configured_backend.proxy_protocol
        may_reuse = not (requirements.fresh or requirements.is_upgrade or proxy_version)
        if may_reuse:
            if self.uses_request_host_as_sni:
                idle = take_by_server_name(
                    backend, requirements.host, trio.current_time(), is_retryable=False
                )
            else:
                idle = take_idle(
                    backend,
                    trio.current_time(),
                    client=requirements.client,
                    is_retryable=False,
                    has_waited=True,
                )
            if idle is not None:
                return idle

        backend.enter()  # Occupy the slot while connecting.
        upstream: Upstream | None = None
        retry_window = requirements.retry_window
        try:
            upstream = await connect_with_retries(
                backend,
                partial(self._connect_once, backend, requirements),
                first_timeout_s=timeout_s,
                timeout_s=self._connect_timeout_s,
                waited_s=requirements.waited_s,
                until=-math.inf if retry_window is None else retry_window.ends_at,
            )
        finally:
            if upstream is None:
                backend.leave()
        if upstream.backend.is_cut_off:  # The backend was cut off while we were connecting.
            release(upstream, UNUSED, reusable=False)
            raise _ElsewhereError
        return upstream

    async def _connect_once(
        self, backend: Backend, requirements: _Requirements, timeout_s: float
    ) -> Upstream:
        """Make one attempt to get a new connection, or a stream slot of HTTP/2."""
        try:
            if self._http2 is not None and not requirements.is_upgrade:
                return await self._http2.obtain(
                    backend, requirements.client, fresh=requirements.fresh, timeout_s=timeout_s
                )
            version = backend.configured_backend.proxy_protocol
            header = b""
            if version is not None:
                header = _proxy_header(version, requirements.address_pair, requirements.proxy_tlvs)
            upstream = await self._connect(backend, header, timeout_s, requirements.host)
        except UpstreamError as error:
            if error.status != 503:  # A 503 is the fault of this node, not of the backend.
                self._counters.connect_failures += 1
            raise
        backend.activity.note_accepted()
        return upstream

    async def _open_socket(
        self,
        tls: UpstreamTls | None,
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
        """Open an HTTP/1.1 or TCP connection.

        `FileConnector`, which serves static files, overrides this method and `_open`.
        """
        sock = await self._open_socket(self._tls, backend, timeout_s, proxy_header, host)
        upstream_class = Upstream if self._http2 is None else UpgradingUpstream
        try:
            upstream = upstream_class(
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
    is_upgrade: bool
    address_pair: AddressPair | None
    proxy_tlvs: bytes
    queue_entry: QueuedRequest | None
    waits: Waits
    host: str
    retry_window: RetryWindow | None
    waited_s: float
    may_use_any_backend: bool = False
    """Whether the request may go to any backend: it has no session yet, or its backend failed."""
    may_redispatch: bool = False
    """Whether the request may leave the queue of a full backend for another backend."""


def _has_no_session(decision: Decision[Backend]) -> bool:
    """Return whether the request may go to any backend, because none knows its session yet."""
    # `minted`: the key was generated just now, for a new load-balancer cookie. Without a `rule`,
    # the request has no session key at all.
    return decision.minted or decision.rule is None


def has_no_route(pool_backends: Collection[Backend], failed: Backend) -> bool:
    """Return whether this node has a route neither to `failed` nor to the rest of its pool."""
    targets = list(probe_targets((failed, *pool_backends)))
    return bool(targets) and all(lacks_route(target.address) for target in targets)


def _is_only_way_to_session(endpoint: Backend, failed_endpoints: Collection[Backend]) -> bool:
    """Return whether a session would be lost if its client went on from `endpoint` to another."""
    backend = endpoint.configured_backend
    if backend.has_many_endpoints:  # These are replicas, and the pinned one is tried first.
        return not failed_endpoints
    # The IPv4 and the IPv6 address of one machine lead to the same sessions.
    return not any(
        other.accepts_pinned and other is not endpoint and other not in failed_endpoints
        for other in backend.endpoints
    )


def _proxy_header(
    version: ProxyVersion, address_pair: AddressPair | None, tlvs: bytes = b""
) -> bytes:
    """Return the PROXY header for a client's addresses; with None, one that names no client."""
    if address_pair is None:
        return write_own_header(version)
    return write_header(version, address_pair, tlvs)


class _ElsewhereError(Exception):
    """Raised when a request no longer waits for its backend, and another one has to be chosen."""
