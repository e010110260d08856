"""Finds a connection to a backend for a request: claims a pin, connects, and retries elsewhere.

Suppose a new session is assigned to web1. The connector first *claims* that pin, that is, has the
cluster agree on it. If web1 then cannot be reached, it moves the pin and connects to web2. A
`Dispatch` decides on these steps, and the connector carries them out.

This is the only part of the data plane that waits. The frequent reasons to wait need no task: the
first claim of a session is awaited by callback (`claim_soon`), so is room at a backend
(`join_queue`), and a new connection takes its request before the backend has accepted it (`take`).
Everything else runs in a trio task of the client's connection (`obtain`) until the reactor can take
over.

If a backend has a host name, each of its addresses is an *endpoint*. An endpoint is a `Backend`
too, and its `whole` is the configured backend. To *announce* a client is to send a PROXY header.
A request is *free* if it may go to any backend.

In a task, the calls nest as follows: `obtain` loops over backends with `_attempt`,
`_reach_endpoint` over the endpoints if there are any, and `_reach_patiently` over the retries
during a restart. `_reach` queues and connects once.

The connector also *learns* sessions from responses: if a backend issues a session id, `holds` and
`learn` pin it to that backend before the client sees it. The chooser `learns` the ids of configured
rules, and `knows_handed_out` if it follows those of protocols such as Socket.IO. An *envelope* is
the start of a body, which is searched for an id. `inquire` fetches a pin that this node lacks.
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
from meshlb.core.affinity.backend_chooser import BackendChooser, Decision
from meshlb.core.affinity.cookie import CookieClock
from meshlb.core.affinity.dispatch import (
    ATTEMPTS_MAX,
    CLAIM,
    Dispatch,
)
from meshlb.core.affinity.issued_session_ids import (
    EVENT_STREAM,
    begins_event_stream,
    begins_session,
    has_id_field,
)
from meshlb.core.affinity.json_ids import CREATING_STATUSES, IdOutcome, JsonIdReader
from meshlb.core.affinity.session_key import NO_IDS
from meshlb.core.affinity.table import StickTable
from meshlb.core.pins.pin import INQUIRED, Pin, Proposal, inquiry_key
from meshlb.core.protocols.http.envelope import Envelope, is_searchable
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead, ResponseParser
from meshlb.core.protocols.http.soap import open_envelope
from meshlb.core.protocols.proxy_protocol import (
    AddressPair,
    ProxyVersion,
    write_header,
    write_own_header,
)
from meshlb.core.upstream.balancing import FindPlace, first_place
from meshlb.counters import ProxyCounters
from meshlb.errors import NoQuorumError, UpstreamError
from meshlb.logs.throttle import LogThrottle
from meshlb.model import BackendName, PoolName
from meshlb.net import own_time
from meshlb.net.containment import Abortable, end_failed
from meshlb.net.descriptors import left_to_requests
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.connecting import begin_connecting
from meshlb.net.sockets.tcp import ends_of, no_delay
from meshlb.net.tls.channel import TlsChannel
from meshlb.net.tls.to_backends import ClientTls, ServerNameError, connect
from meshlb.outcomes import Reason
from meshlb.records import dataclass
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.http1 import Upstream
from meshlb.upstream.connections.http2_connector import Http2Connector
from meshlb.upstream.connections.reuse import (
    ClientKey,
    release,
    take_announced,
    take_idle,
    take_named,
)
from meshlb.upstream.discovery.endpoint_affinity import EndpointChooser
from meshlb.upstream.discovery.unknown_backends import UnknownBackend
from meshlb.upstream.health.outage import RESTART_S_MAX
from meshlb.upstream.outcome import UNUSED, BackendVerdict, VisitOutcome
from meshlb.upstream.queueing import QueuedRequest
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

    def end_exchange(self, outcome: VisitOutcome, *, reusable: bool) -> bool:
        """End the exchange, and return False: no other one follows."""
        return super().end_exchange(outcome, reusable=False)


class Claimant(Abortable, Protocol):
    """Waits for a claim; it is aborted if its `claimed` raises."""

    def claimed(self) -> None:
        """Continue, as the claim has been decided."""


class AnnouncedClient(Protocol):
    """A client's connection, as far as a PROXY header concerns it; see `ClientConnection`."""

    fd: int
    ends: AddressPair | None
    announced: list[Upstream]


@dataclass(slots=True, kw_only=True)
class PoolContext:
    """The parts that all pools of a data plane share.

    Attributes:
        table, table_now: the stick table, and its clock in seconds.
        cookie_secrets: the first encrypts load-balancer cookies and TLS tickets, all decrypt them.
        key_secret: the key for the hash of session keys; the same on all nodes.
        merges_names: whether all members merge the names of rooms; see `room_names`.
        find_place: see `core.upstream.balancing.RoundRobin`.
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
    find_place: FindPlace = first_place
    samples: SampleQueue = field(default_factory=SampleQueue)
    speed_up_tls: Callable[[TlsChannel], None] = lambda _: None


class Connector:
    """Finds the connections to the backends of one pool.

    Attributes:
        endpoints: chooses among the addresses of a backend.
        announces: whether some backends get the client's address in a PROXY header.
        names_hosts: whether the server name for TLS is the host of each request.
        learns: whether backends may begin sessions, so that `learn` has to see their responses.
        meter, samples: measure whether the sessions of the pool stick.
    """

    def __init__(
        self,
        pool: PoolName,
        settings: PoolSettings,
        context: PoolContext,
        *,
        chooser: BackendChooser[Backend],
        tls: ClientTls | None,
    ) -> None:
        """Use these parts; the connector owns none of them."""
        self.announces = bool(
            settings.proxy_protocol or any(each.proxy_protocol for each in settings.backends)
        )
        self.endpoints = EndpointChooser(
            pool, context.table, context.table_now, context.find_place, chooser.gate
        )
        self.learns = chooser.learns or chooser.knows_handed_out
        self.reads_locations = chooser.reads_locations
        self.names_hosts = settings.tls is not None and settings.tls.use_request_host
        self.meter = SessionMeter(is_sticky=bool(settings.sticky))
        self.samples = context.samples
        self._pool = pool
        self._reactor = context.reactor
        self._chooser = chooser
        self._table = context.table
        self._table_now = context.table_now
        self._parser = ResponseParser()
        self._counters = context.counters
        self._connect_timeout_s = settings.connect_timeout_s
        follows_connections = chooser.follows_load and settings.balance != "least-sessions"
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

    def ends_of(self, fd: int, told: AddressPair | None) -> AddressPair | None:
        """Return a client's addresses for the PROXY header of a connection that serves only it.

        Args:
            fd: the descriptor of the client's connection.
            told: the addresses in the PROXY header that began that connection, if there was one.

        Returns:
            None if no backend gets a PROXY header, or if the client has gone.
        """
        if not self.announces:
            return None
        with suppress(OSError):
            return told or AddressPair(*ends_of(fd))
        return None

    def header_for(self, backend: Backend, fd: int, told: AddressPair | None) -> bytes:
        """Return the PROXY header that `backend` gets for a client, if any; see `ends_of`."""
        version = backend.whole.announces
        return b"" if version is None else _announcement(version, self.ends_of(fd, told))

    def claim_soon(self, decision: Decision[Backend], claimant: Claimant) -> None:
        """Claim the pin of `decision` without a task, then call `claimant.claimed`.

        By then `decision` has a backend; or a second proposal, if this node cannot use the agreed
        backend; or neither, if no backend is left or this node may not begin a session.
        """
        assert decision.proposal is not None
        expected = self._expect(decision.proposal) if self._counts_claims else None
        self._table.claim_soon(
            decision.proposal, partial(self._claimed, decision, claimant, expected)
        )

    def _expect(self, proposal: Proposal) -> Backend | None:
        """Count a connection to the proposed backend during a claim, so that the policy sees it.

        Shared keys are exempt: the node's main process chooses their backends, and counts them.
        """
        backend = None if proposal.is_shared else self._chooser.proposed_backend(proposal)
        if backend is not None:
            backend.enter()
        return backend

    def holds(
        self,
        response: ResponseHead,
        request: RequestHead | None,
        upstream: Upstream,
        located: Mapping[str, bytes],
    ) -> bool:
        """Pin any session that `response` begins; return whether the response must wait for that.

        Some responses name that session only in their body. `located` is the result of
        `BackendChooser.location_in`.
        """
        chooser = self._chooser
        # `is_without_id` caches that an earlier look at the same head found no session id.
        if response.is_without_id and request and request.is_without_id and not chooser.learns:
            return False
        # `hold_for` delays the whole response while its body is searched for an id. `watch_for`
        # lets the body through, and delays only the piece that has the id.
        if chooser.knows_handed_out and request is not None:
            packet = begins_session(request, response)
            if packet is not None:
                upstream.hold_for(packet)
                return True
            if (events := begins_event_stream(request, response)) is not None:
                upstream.watch_for(response, events)
        if not (chooser.learns or has_id_field(response.forward)):
            response.is_without_id = response.body.length >= 0
            return False
        if chooser.soap_names:
            envelope = open_envelope(response, chooser.soap_names)
            if envelope is not None:
                upstream.hold_for(envelope)
                return True
        if chooser.learning_rules and request and (body := self.json_envelope(request, response)):
            if response.body.length >= 0:
                upstream.hold_for(body)
                return True
            upstream.watch_for(response, body)  # A stream must not wait for an id that it lacks.
        return self.learn(response.forward, upstream.backend, upstream, located)

    def json_envelope(self, request: RequestHead, response: ResponseHead) -> Envelope | None:
        """Return an envelope that reads the ids of rules with `learn`; None if there are none."""
        if request.method != b"POST" or response.status not in CREATING_STATUSES:
            return None
        rules = self._chooser.sessions.rules_to_learn(request, self._table_now())
        if rules and is_searchable(response):
            is_stream = (response.field(b"content-type") or b"").lower().startswith(EVENT_STREAM)
            return Envelope(response, JsonIdReader(rules, self.meter.count_id, is_stream=is_stream))
        for _ in rules:
            self.meter.count_id(IdOutcome.UNREADABLE if response.body.length else IdOutcome.ABSENT)
        return None

    def learn(
        self,
        lines: bytes,
        backend: Backend,
        claimant: Claimant,
        new_ids: Mapping[str, bytes] = NO_IDS,
    ) -> bool:
        """Pin the session that `backend` begins with a response, if there is one.

        The agreed pin applies from the next request with that key on.

        Args:
            lines: the field lines of the response, which may have a session key.
            backend: the sender of the response.
            new_ids: the keys in its body or its `Location`; see `BackendChooser.learn`.

        Returns:
            Whether `claimant.claimed` will be called, once all claims are decided.
        """
        proposals = self._chooser.learn(lines, backend, self._table_now(), new_ids)
        proposals += self.endpoints.endpoint_proposals(proposals, backend)
        undecided = len(proposals)
        waits = False
        checks_issuer = new_ids and self._chooser.learning_rules

        def decided(_: Pin | NoQuorumError) -> None:
            nonlocal undecided
            undecided -= 1
            # If all claims are decided within the loop below, `waits` is still False, and the
            # caller continues without a callback.
            if not undecided and waits:
                self._reactor.catch_up()
                try:
                    if checks_issuer:
                        self._report_duplicate(new_ids, backend)
                    claimant.claimed()
                except Exception:
                    end_failed(claimant)

        for proposal in proposals:
            self._table.claim_soon(proposal, decided)
        waits = undecided > 0
        if checks_issuer and not waits:
            self._report_duplicate(new_ids, backend)
        return waits

    def _report_duplicate(self, new_ids: Mapping[str, bytes], backend: Backend) -> None:
        pin = self._chooser.other_issuer(new_ids, backend, self._table_now())
        if pin is None:
            return
        self.meter.count_id(IdOutcome.DUPLICATE)
        if times := self._throttle.due(self._reactor.now, IdOutcome.DUPLICATE):
            log.warning(
                "two backends issued the same id",
                pool=self._pool,
                backend=backend.name,
                pinned_to=pin.backend,
                times=times,
            )

    async def inquire(self, inquiry: Proposal) -> UpstreamError | None:
        """Fetch the pin of a session id, if the cluster has one; see `BackendChooser.inquiry`.

        Return an error if the strict mode forbids to guess where a learned id belongs.
        """
        # For a learned id, the inquiry claims the placeholder backend `INQUIRED` under a separate
        # key. That fetches the real pin without creating one; see `inquiry_key`.
        is_learned = inquiry.backend == INQUIRED
        try:
            pin = await self._table.claim(inquiry)
        except NoQuorumError as error:
            is_refused = is_learned and self._table.is_strict
            return UpstreamError(503, str(error), outcome=Reason.NO_QUORUM) if is_refused else None
        if is_learned and pin.backend != INQUIRED:  # A worker may be unable to look this pin up.
            self._chooser.sessions.presume_issued(inquiry_key(inquiry.key), self._table_now())
        return None

    def has_issued_id(self, request: RequestHead) -> bool:
        """Return whether `request` may have a session id that a backend has issued."""
        return self._chooser.sessions.may_have_issued_id(request, self._table_now())

    def has_issued_id_in(self, request_line: bytes) -> bool:
        """Do as `has_issued_id`, for an id in the query. The fast path calls this."""
        method, target, _ = request_line.split(b" ")
        return self._chooser.sessions.may_have_issued_id_in(method, target, self._table_now())

    def learn_early(self, response: ResponseHead, backend: Backend) -> None:
        """Pin the session of an interim response, which is not held: few clients read these."""
        for proposal in self._chooser.learn(response.forward, backend, self._table_now()):
            self._table.claim_soon(proposal, _ignore)

    def _claimed(
        self,
        decision: Decision[Backend],
        claimant: Claimant,
        expected: Backend | None,
        outcome: Pin | NoQuorumError,
    ) -> None:
        self._reactor.catch_up()
        if expected is not None:
            expected.leave()
        try:
            self._apply(decision, outcome, ())
            claimant.claimed()
        except Exception:
            end_failed(claimant)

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
        capacity = backend.whole.capacity
        assert capacity is not None
        return capacity.join(on_end, owner, _is_free(decision))

    def decide_retry(
        self, decision: Decision[Backend], tried: Collection[BackendName]
    ) -> Decision[Backend] | None:
        """Return where a request goes after bad responses from `tried`; None: nowhere.

        A session stays with its backend. Any other request prefers one that it has not tried.
        """
        again = copy(decision)
        backend = decision.backend
        assert backend is not None
        may_leave = _is_free(decision) and decision.pin is None
        if may_leave and self._chooser.has_alternative(backend, tried):
            self._chooser.redirect(again, tried)
        return again if again.backend is not None and again.backend.takes_pinned else None

    def take(
        self,
        backend: Backend,
        client: AnnouncedClient,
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
        version = backend.whole.announces
        if version is None:
            return take_idle(
                backend, now, client=key, is_repeatable=is_repeatable, has_waited=has_waited
            ) or self._open(backend, is_in_pieces=is_in_pieces)
        upstream = take_announced(client.announced, backend, now, is_repeatable=is_repeatable)
        if upstream is None and (upstream := self._open(backend, is_in_pieces=True)) is not None:
            self._announce(upstream, version, client)
        return upstream

    def take_http1(
        self,
        backend: Backend,
        client: AnnouncedClient,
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

    def open_for_upgrade(self, backend: Backend, client: AnnouncedClient) -> Upstream | None:
        """Do as `take` for a request with an upgrade, which gets a new connection."""
        upstream = self._open(backend, is_in_pieces=False)
        if upstream is not None:
            upstream.prepare()
            if (version := backend.whole.announces) is not None:
                self._announce(upstream, version, client)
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

    def _announce(self, upstream: Upstream, version: ProxyVersion, client: AnnouncedClient) -> None:
        upstream.is_private = True
        upstream.send(_announcement(version, self.ends_of(client.fd, client.ends)))

    def _open(self, backend: Backend, *, is_in_pieces: bool) -> Upstream | None:
        """Begin to open a connection, unless that takes a look-up or a handshake."""
        if backend.place is None or self._tls is not None or self._http2 is not None:
            return None
        try:
            sock = begin_connecting(backend.place)
        except OSError:
            return None
        if sock.fileno() >= left_to_requests():
            sock.close()
            return None
        if is_in_pieces:
            no_delay(sock)
        self._counters.connects += 1
        connect_s = self._connect_timeout_s / 2
        try:
            upstream = Upstream(self._reactor, sock, backend, self._parser, connect_s=connect_s)
        except Exception:
            sock.close()
            raise
        backend.enter()
        return upstream

    async def obtain(
        self,
        dispatch: Dispatch[Any, Backend],
        *,
        fresh: bool,
        client: ClientKey = None,
        upgrades: bool = False,
        ends: AddressPair | None = None,
        waited_s: float = 0.0,
        turn: QueuedRequest | None = None,
        on_failed: Callable[[Backend], None] = lambda _: None,
        waits: Waits | None = None,
        host: str = "",
    ) -> Upstream | None:
        """Carry out the steps of `dispatch` in this pool, until the client has a connection.

        Args:
            fresh: whether to open a new connection even if there is an idle one.
            client: whose HTTP/2 connections the request may share.
            upgrades: whether the request asks for another protocol, so that it has to use HTTP/1.1.
            ends: the addresses of the client's connection; see `ends_of`.
            waited_s: how long the request has already waited for the backend, see `take`.
            turn: holds the slot under `max_connections` for which the request has already queued.
            on_failed: called with each backend that could not be reached.
            waits: records how long the request waits, and for what.
            host: the server name, if the connector `names_hosts`; empty: that of the pool.

        Returns:
            None if the client has left the pool; `dispatch.step` then says what follows.
        """
        waits = waits or Waits()
        wish = _Requirements(fresh, client, upgrades, ends, turn, waits, host)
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
                elif upstream := await self._attempt(dispatch, wish, timeout_s, on_failed):
                    return upstream
                elif dispatch.failed:
                    timeout_s = self._connect_timeout_s
        finally:
            self._reactor.catch_up()
        return None

    async def _attempt(
        self,
        dispatch: Dispatch[Any, Backend],
        wish: "_Requirements",
        timeout_s: float,
        on_failed: Callable[[Backend], None],
    ) -> Upstream | None:
        """Queue and connect at one backend, and report the result to `dispatch`."""
        decision = dispatch.decision
        backend = decision.backend
        assert backend is not None
        is_free = _is_free(decision)
        roams = is_free and not dispatch.is_last_attempt  # The last attempt stays in its queue.
        wish = replace(wish, is_free=is_free or bool(dispatch.failed), roams=roams)
        try:
            if backend.endpoints:
                upstream = await self._reach_endpoint(decision, wish, timeout_s, dispatch.failed)
            else:
                has_other = self._chooser.has_alternative(backend, dispatch.failed)
                upstream = await self._reach_patiently(
                    backend, wish, timeout_s, has_other=has_other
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
        expected = self._expect(proposal) if self._counts_claims else None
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
        wish: "_Requirements",
        timeout_s: float,
        elsewhere: Mapping[BackendName, UpstreamError],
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
            is_last = len(failed) + 1 >= len(endpoint.whole.endpoints)
            try:
                return await self._reach_patiently(
                    endpoint,
                    wish,
                    timeout_s if is_last else min(timeout_s, ENDPOINT_S_MAX),
                    has_other=not is_last
                    or self._chooser.has_alternative(endpoint.whole, elsewhere),
                )
            except UpstreamError as latest:
                if latest.status == 503:  # This node is to blame, so no other address helps.
                    raise
                error = latest
                failed.append(endpoint)
                timeout_s = self._connect_timeout_s
        raise error

    async def _reach_patiently(
        self, backend: Backend, wish: "_Requirements", timeout_s: float, *, has_other: bool
    ) -> Upstream:
        """Do the same as `_reach`, but wait for a backend that may be restarting; see `Outage`.

        A request that may go to any backend waits only if there is no other one (`has_other`).
        """
        outage = backend.outage
        first_tried_at = math.inf
        upstream = None
        reach = partial(self._reach, backend, wish, timeout_s)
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
            if not last_error.may_be_restart or (wish.is_free and has_other):
                break
            # With an alternative, the wait counts from the start of the outage. Without one, each
            # request gets the full time.
            until = RESTART_S_MAX + (
                min(outage.since, first_tried_at) if has_other else first_tried_at
            )
            backend.whole.on_failure(backend)
        backend.record(BackendVerdict.UNREACHED)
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

    async def _reach(self, backend: Backend, wish: "_Requirements", timeout_s: float) -> Upstream:
        """Queue for a slot at `backend` if necessary; return an idle or a new connection."""
        capacity = backend.whole.capacity
        turn = wish.turn
        # Release any reserved slot. If it was at this backend, the request need not queue again.
        had_slot = turn is not None and turn.leave() and turn.capacity is capacity
        if capacity is not None and not had_slot:
            wish.waits.change_to(Wait.QUEUE, trio.current_time())
            if not await capacity.wait(roams=wish.roams):
                raise _ElsewhereError
        if backend.is_cut_off:
            raise _ElsewhereError
        wish.waits.change_to(Wait.CONNECTION, trio.current_time())
        proxy_version = backend.whole.announces
        if not (wish.fresh or wish.upgrades or proxy_version):
            idle = (
                take_named(backend, wish.host, trio.current_time(), is_repeatable=False)
                if self.names_hosts
                else take_idle(
                    backend,
                    trio.current_time(),
                    client=wish.client,
                    is_repeatable=False,
                    has_waited=True,
                )
            )
            if idle is not None:
                return idle
        backend.enter()
        upstream: Upstream | None = None
        try:
            if self._http2 is None or wish.upgrades:
                proxy_header = (
                    b"" if proxy_version is None else _announcement(proxy_version, wish.ends)
                )
                upstream = await self._connect(backend, proxy_header, timeout_s, wish.host)
            else:
                upstream = await self._http2.obtain(
                    backend, wish.client, fresh=wish.fresh, timeout_s=timeout_s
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
        announcement: bytes = b"",
        host: str = "",
    ) -> socket.socket:
        self._counters.connects += 1
        address = backend.address
        scheduler = self._reactor.scheduler
        sock = await connect(
            address, tls, timeout_s=timeout_s, first=announcement, scheduler=scheduler, host=host
        )
        if sock.fileno() >= left_to_requests():
            sock.close()
            raise UpstreamError(503, f"{backend.address}: the node is out of descriptors")
        if isinstance(sock, TlsChannel):
            self._speed_up_tls(sock)
        return sock

    async def _connect(
        self, backend: Backend, announcement: bytes, timeout_s: float, host: str
    ) -> Upstream:
        sock = await self._open_socket(self._tls, backend, timeout_s, announcement, host)
        kind = Upstream if self._http2 is None else UpgradingUpstream
        try:
            upstream = kind(
                self._reactor, sock, backend, self._parser, announced=bool(announcement)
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
    ends: AddressPair | None
    turn: QueuedRequest | None
    waits: Waits
    host: str
    is_free: bool = False
    """Whether the request may go to any backend: it has no session yet, or its backend failed."""
    roams: bool = False
    """Whether another backend will do as well if the first one has no room."""


def _is_free(decision: Decision[Backend]) -> bool:
    """Return whether the request may go to any backend, because none knows its session yet."""
    # A minted key was generated just now, for a new load-balancer cookie.
    return decision.minted or decision.rule is None


def _announcement(version: ProxyVersion, ends: AddressPair | None) -> bytes:
    """Return the PROXY header for a client; `ends`: see `Connector.ends_of`."""
    return write_own_header(version) if ends is None else write_header(version, ends)


class _ElsewhereError(Exception):
    """Raised when a request no longer waits for its backend, and another one has to be chosen."""


def _ignore(_: Pin | NoQuorumError) -> None:
    """Do nothing, as the next request with the key looks up the pin."""
