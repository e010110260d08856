"""Serves a client of a TCP listener: chooses a backend once, then starts a tunnel.

Nothing is read from the client here; what an earlier step has read is sent to the backend first. If
the C fast path is compiled, it makes the first attempt to connect (see `tcp_plan`). All other
attempts run in a trio task, which follows `Dispatch`, the state machine for retries and failover.

A new session first has to claim its pin, that is, have the cluster agree on its backend. A
`Decision` names the chosen backend, or has the pin to claim as its `proposal`.
"""

from contextlib import suppress
from functools import partial
from itertools import groupby

import trio

from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.dispatch import (
    REFUSE,
    TCP_CONNECTION,
    CurrentRoute,
    Dispatch,
)
from meshlb.core.affinity.split import Split
from meshlb.core.monitoring.connection_line import ConnectionLine, EndedBy
from meshlb.core.protocols.first_bytes import FoundKey, KeyedClient
from meshlb.core.protocols.proxy_protocol import AddressPair
from meshlb.errors import Cause, LockedOutError
from meshlb.model import BackendName
from meshlb.net.containment import abort_after_bug, run_or_abort
from meshlb.net.scheduler import Stage
from meshlb.net.stream import ReactorStream, SocketChannel
from meshlb.net.tls.to_clients import identify_client
from meshlb.outcomes import GAVE_UP_AFTER_S, Reason
from meshlb.proxy.admission.access_policy import AccessPolicy, credentials_of
from meshlb.proxy.listeners.handshakes import ServerNameResult
from meshlb.proxy.listeners.pool_choice import agree_on_pool, choose_pool_locally, current_route_of
from meshlb.proxy.listeners.tcp_plan import ConnectAttempt, FailedAttempt, TcpPlan
from meshlb.proxy.logs.request_counts import labels_of
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.connect_retries import RetryWindow
from meshlb.upstream.connections.http1 import Upstream
from meshlb.upstream.connections.reuse import release
from meshlb.upstream.outcome import UNUSED
from meshlb.upstream.pool import Pool


class TcpClient(ReactorStream):
    """One client of a TCP listener, until its tunnel starts."""

    __slots__ = (
        "_address_pair",
        "_cancel_scope",
        "_client",
        "_context",
        "_credentials",
        "_decision",
        "_early_bytes",
        "_ended_by",
        "_failed_backends",
        "_failure",
        "_initial_cache",
        "_locked_out_of",
        "_plan",
        "_pool",
        "_spent_in_c_s",
        "_started_at",
        "_target",
        "_upstream",
    )

    def __init__(
        self,
        plan: TcpPlan,
        sock: SocketChannel,
        client: str,
        address_pair: AddressPair | None,
        target: Pool | Split[Pool],
        hello: ServerNameResult,
        failed_attempt: FailedAttempt | None = None,
        key: FoundKey | None = None,
    ) -> None:
        """Take ownership of `sock`, and start choosing a backend immediately.

        Args:
            plan: tells the C code how to connect to each backend of this listener.
            client: the client's IP address.
            address_pair: the source and destination in the client's PROXY header, if any.
            target: the client's pool, or a weighted split between several pools.
            hello: the bytes that have been read already, and with TLS passthrough the SNI name.
            failed_attempt: the attempt to connect that the C code has already made, if any.
            key: the session key in the bytes that have been read, if any.
        """
        context = plan.context
        super().__init__(context.reactor, sock)
        self._address_pair = address_pair
        self._ended_by = EndedBy.CLIENT
        """Who has ended the connection, for the access log, unless `_failure` is set."""
        self._failure: Reason | None = None
        self._failed_backends: list[Backend] = []
        self._locked_out_of: Backend | None = None
        """The backend that keeps the client's pin, if `failover = false` has refused the client."""
        self._target = target
        self._pool = target if isinstance(target, Pool) else None
        self._early_bytes = hello.early_bytes
        self._client = identify_client(sock, client)
        credentials = credentials_of(context, self._client, sock, secure=not self.is_plain)
        self._credentials = credentials._replace(target=hello.name) if hello.name else credentials
        """What the access rules check. Its `target` is the SNI name, with TLS passthrough."""
        if key is not None:  # Only the sticky rules get the key; the tunnel keeps just its hash.
            self._client = KeyedClient.of(self._client, key)
        self._started_at = self.progress_at
        self._context = context
        self._plan = plan
        self._initial_cache = context.cache.decisions
        """The cache of decisions when the client arrived; flushing the cache replaces it."""
        self._spent_in_c_s = 0.0
        """How long the C code has tried to connect before it gave up."""
        self._decision: Decision[Backend] | None = None
        """A choice of backend in `_pool` that has already been made; the task tries it first."""
        self._cancel_scope: trio.CancelScope | None = None
        self._upstream: Upstream | None = None
        """The backend connection, once it is open; `close` releases it unless a tunnel has begun.
        """

        if failed_attempt is not None:  # Only Python retries.
            self._pool, self._decision, self._started_at, self._spent_in_c_s = failed_attempt
            self._start_task()
        elif self._reactor.fast_path is None or context.stick_table.is_paused:
            # While an upgrade has paused the stick table, its look-ups have to be awaited.
            self._start_task()
        else:
            try:
                self._decide_without_task()
            except Exception:
                abort_after_bug(self)

    def _decide_without_task(self) -> None:
        """Choose the pool and the backend without a task, as far as that needs no waiting."""
        context = self._context
        pool = self._pool = choose_pool_locally(context, self._target, self._client)
        if pool is None:  # The cluster has to agree on a pool of the split.
            self._start_task()
            return
        # None stands for the HTTP request, and `table_now` is the time by which pins expire.
        decision = self._decision = pool.chooser.route(None, self._client, context.table_now)
        self._plan.count_decision(pool, decision)
        needs_claim = decision.proposal is not None
        if not needs_claim:
            self._follow_decision()
        else:
            self.open(0)  # Watch only for a disconnect until `on_claimed` is called.
            pool.connector.claim_soon(decision, self)

    def on_claimed(self) -> None:
        """Connect to the backend, now that the claim of the client's pin has ended."""
        if self.closed:
            return
        # Many claims may end at once, so the scheduler limits how many connect right away.
        has_run = self._reactor.scheduler.try_now(self._follow_decision, Stage.ADMITTED)
        if not has_run:
            self._start_task()

    def _follow_decision(self) -> None:
        if not self._connect_in_c():
            self._start_task()

    def _connect_in_c(self) -> bool:
        """Hand the client over to the C code to connect; return False if that is impossible."""
        pool = self._pool
        decision = self._decision
        fast_path = self._reactor.fast_path
        assert pool is not None
        assert decision is not None
        assert fast_path is not None

        # C opens no TLS connection, and gets no client that a drain, an upgrade or a change of the
        # access rules affects.
        if pool.settings.tls or not (
            self.can_leave_to_c and self._context.may_leave_to_c(self._started_at)
        ):
            return False
        # `plan` has what C needs for the chosen backend, such as its address and time-outs.
        if (plan := self._plan.plan_for(pool, decision)) is None:
            return False  # No backend is usable without waiting.
        # If the cache was replaced during the claim, the decision may be too old to be cached.
        if self._initial_cache is self._context.cache.decisions:
            self._plan.remember(self._client, pool, decision, plan)
        proxy_header = pool.connector.proxy_header_for(plan.backend, self._sock, self._address_pair)
        early_bytes = self._early_bytes
        attempt = ConnectAttempt(
            proxy_header + early_bytes, bool(early_bytes), self._on_failed_in_c
        )
        self._context.clients.unregister(self)
        origin = self._credentials, len(early_bytes)  # C keeps this for access checks and the log.
        fast_path.connect(plan, self.leave_to_c(0), decision.key, origin, attempt, self._started_at)
        return True

    def _on_failed_in_c(self, sock: SocketChannel, waited_s: float) -> None:
        """Take the client's socket back from the C code, which could not connect, and retry."""
        self._sock = sock
        self.closed = False
        self._spent_in_c_s = waited_s
        self._context.clients.register(self)
        self._start_task()

    def _start_task(self) -> None:
        self.open(0)  # Ask for no read or write events, so any event means a disconnect.
        self._cancel_scope = trio.CancelScope()
        # If the nursery is closed, the node is stopping, and is about to disconnect its clients.
        with suppress(RuntimeError):
            self._context.nursery.start_soon(run_or_abort, self, self._run_task, self._cancel_scope)

    async def _run_task(self, scope: trio.CancelScope) -> None:
        with scope:
            await self._connect_and_start_tunnel()

    async def _connect_and_start_tunnel(self) -> None:
        context = self._context
        dispatch: Dispatch[Pool, Backend] = Dispatch(TCP_CONNECTION, self._current_route)
        if (upstream := await self._run_dispatch(dispatch)) is None:
            error = dispatch.error
            context.listener_counters.unserved += 1
            self._failure = error.outcome
            if isinstance(error, LockedOutError):
                self._locked_out_of = dispatch.pool.backends.get(BackendName(error.backend))
            context.failure_log.log_failed_connection(str(error), now=self._reactor.now)
            self.abort()
            return
        if self.closed:  # The client's connection has ended while the backend's was opened.
            release(upstream, UNUSED, reusable=False)
            return

        if self._early_bytes:
            upstream.send(self._early_bytes)
        self._upstream = upstream
        decision = dispatch.decision
        credentials = self._credentials
        started_at = self._started_at
        context.start_tunnel(
            self,
            upstream,
            upstream.backend,
            decision,
            credentials,
            started_at=started_at,
            pool=self._pool,
            client_has_sent=bool(self._early_bytes),
            log_line=self._access_log_line(upstream.backend, decision.key),
        )

    def _access_log_line(
        self, backend: Backend | None, session_key: bytes | None
    ) -> ConnectionLine | None:
        """Return the access log's line with what is known so far, or None if there is no log."""
        if not self._context.recorder.connection_log.is_on:
            return None
        wait_s = trio.current_time() - self._started_at
        tried = [
            attempted.name
            for attempted in (*self._failed_backends, backend)
            if attempted is not None
        ]
        # In `tried`, `groupby` merges consecutive attempts at the same backend.
        return ConnectionLine(
            "TCP",
            self._client.decode(),
            duration_s=wait_s,
            received_bytes=len(self._early_bytes),
            pool=None if self._pool is None else self._pool.name,
            backend=None if backend is None else backend.name,
            key=session_key,
            host=self._credentials.target,
            wait_s=wait_s,
            tried=tuple(name for name, _ in groupby(tried)) if self._failed_backends else (),
        )

    async def _run_dispatch(self, dispatch: Dispatch[Pool, Backend]) -> Upstream | None:
        """Follow `dispatch` until a backend is connected; return None if the client is refused."""
        if self._pool is not None and self._decision is not None:
            dispatch.start_in_pool(self._pool, self._decision)
        else:
            await self._choose_pool_and_backend(dispatch)
        while dispatch.step is not REFUSE:
            if dispatch.has_pool:  # The next attempt is in the current pool.
                if upstream := await self._connect_in_pool(dispatch):
                    return upstream
            elif (target := self._current_target()) is not None:
                # Start over with the choice of a pool, under the settings that apply by now.
                self._target = target
                await self._choose_pool_and_backend(dispatch)
            else:
                break
        return None

    def _current_target(self) -> Pool | Split[Pool] | None:
        """Return where the current settings send the client, or None if they refuse it."""
        gate = self._context.gate
        rules_have_changed = self._started_at <= gate.rules_rechecked_at
        if rules_have_changed and not gate.access_policy.admit_connection(self._credentials):
            return None
        return self._plan.find_target(self._credentials.target)

    def _current_route(self) -> CurrentRoute[Pool]:
        return current_route_of(self._current_target(), previous_target=self._target)

    async def _choose_pool_and_backend(self, dispatch: Dispatch[Pool, Backend]) -> None:
        pool = await agree_on_pool(self._context, self._target, self._client, dispatch)
        if pool is not None:  # Otherwise `dispatch.step` already says what to do next.
            self._pool = pool
            self._failed_backends.clear()
            self._spent_in_c_s = 0.0
            dispatch.start_in_pool(pool, await self._choose_backend(pool))

    async def _choose_backend(self, pool: Pool) -> Decision[Backend]:
        """Choose a backend in `pool`, awaiting the look-ups if the stick table is paused."""
        table = self._context.stick_table
        choose = partial(pool.chooser.route, None, self._client)
        decision = (
            await table.call_with_lookups(choose)
            if table.is_paused
            else choose(self._context.table_now)
        )
        self._plan.count_decision(pool, decision)
        return decision

    async def _connect_in_pool(self, dispatch: Dispatch[Pool, Backend]) -> Upstream | None:
        """Open a new connection in the dispatch's pool; return None if that does not succeed."""
        connector = dispatch.pool.connector
        address_pair = connector.address_pair_of(self.fd, self._address_pair)
        return await connector.obtain(
            dispatch,
            fresh=True,
            address_pair=address_pair,
            # A closed connection has lost its TLS state, and this task is being cancelled.
            proxy_tlvs=b"" if self.closed else connector.proxy_tlvs_of(self._sock),
            waited_s=self._spent_in_c_s,
            on_failed=self._failed_backends.append,
            retry_window=RetryWindow(self._started_at),
        )

    def review(self, access_policy: AccessPolicy) -> None:
        """Disconnect the client if the access rules in `access_policy` refuse it."""
        if not access_policy.admit_connection(self._credentials):
            self._failure = Reason.DENIED
            self.close()

    def cut(self) -> None:
        """Disconnect the client, because a drain has timed out."""
        self._ended_by = EndedBy.NODE
        super().cut()

    def close(self) -> None:
        """Close the connection, and stop choosing a backend.

        If no backend was connected yet, also count and log why the client was not served.
        """
        if not self.closed:
            super().close()
            self._context.clients.unregister(self)
            if self._upstream is not None:
                release(self._upstream, UNUSED, reusable=False)
            else:
                # A client that leaves at once, such as a port scanner, has not given up waiting.
                has_waited = self._reactor.now - self._started_at >= GAVE_UP_AFTER_S
                reason = self._failure or (Reason.GAVE_UP if has_waited else Reason.CLIENT_LEFT)
                last_failed = self._failed_backends[-1] if self._failed_backends else None
                labels = labels_of(self._pool, self._locked_out_of or last_failed)
                self._context.listener_counters.count(reason, labels)
                if (line := self._access_log_line(None, None)) is not None:
                    ended_by = self._ended_by if self._failure is None else EndedBy.NODE
                    was_cut = self._ended_by is EndedBy.NODE
                    error = Cause.ABORTED if was_cut else None
                    line = line._replace(ended_by=ended_by, failure=reason, error=error)
                    self._context.recorder.connection_log.write(line)
            if self._cancel_scope is not None:
                self._cancel_scope.cancel()
