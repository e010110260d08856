"""Listens for Redis clients, and serves each one in a task of its own.

It also disconnects clients gracefully for drains, rebalances and new passwords, and hands them over
in a hot upgrade. The listening socket belongs to the node: it can outlive this server, and continue
in another process.

A new client passes `_refusal_reason` (limits and access rules) and `_open_stream` (TLS), and then
gets a `Connection`. Each graceful disconnect goes through `drain_clients`, whose `DrainMode` says
whether the client has to reconnect, or can be handed over.

In an upgrade, the old process calls `pause_for_upgrade`, which parks the clients: it stops serving
them, and keeps each open socket with the client's state. The new process passes these to `adopt`. A
client is stuck if it can be neither handed over nor closed until it reads its replies, or completes
a request or transaction.
"""

__lazy_modules__ = ["meshlb.redis.clients.tls"]

import contextlib
import math
import socket
from collections.abc import Callable, Collection, Iterable
from functools import partial
from operator import attrgetter
from typing import Any, Final

import structlog
import trio

from meshlb.core.consensus.value import SharedValues
from meshlb.core.monitoring.connection_line import ConnectionLine, EndedBy
from meshlb.counters import RedisCounters
from meshlb.errors import RedisLimit
from meshlb.logs.bugs import report_bug
from meshlb.net.containment import Contained, abort_after_bug, keep_running, run_once
from meshlb.net.descriptors import fd_limit_for_clients
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.strangers import Strangers
from meshlb.net.sockets.tcp import keep_alive
from meshlb.net.tls.recheck_at_expiry import RecheckAtExpiry
from meshlb.outcomes import Reason
from meshlb.redis.clients.arrivals import ArrivalTimes
from meshlb.redis.clients.client import password_digest
from meshlb.redis.clients.connection import Connection
from meshlb.redis.clients.draining import DrainMode
from meshlb.redis.clients.gate import PROTOCOL, REFUSALS, ClientGate
from meshlb.redis.clients.liveness import KEEPALIVE_S, StallDetector
from meshlb.redis.clients.port import RedisPort
from meshlb.redis.clients.tls import RedisTls, RedisTlsStream
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.protocol import resp
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.reply_budget import ReplyBudget
from meshlb.redis.transactions.multi_key_commit import Commits
from meshlb.redis.upgrade.client_handover import PASSWORD_KEY, ParkedClient

COMPONENT: Final = "Redis server"
"""The name under which bugs in the server's tasks are reported.

After reporting a bug, `keep_running` starts its job again, while `run_once` and `Contained` do not.
"""

CLIENTS_MAX: Final = 10_000
"""The most clients, as in Redis, if there are enough descriptors; further ones are refused."""

UNAUTHENTICATED_MAX: Final = 4_096
"""The most clients that have yet to finish their TLS handshake or to give the password.

A further client evicts the oldest. The limit is high because a client's connection pool may open
all its connections before it logs in on any.
"""

GRACE_S: Final = 0.5
"""How long a drain lets clients leave on their own, if they cannot reconnect to this node.

A client that connects for a single web request, as PHP does, disconnects within this time.
"""

GRACE_FRACTION_MAX: Final = 0.3
"""The largest fraction of a drain's time limit for `GRACE_S`, or for `HANDSHAKES_S_MAX`."""

STUCK_CLIENT_S_MAX: Final = 0.2
"""How long an upgrade waits for a client that has to read or send first, before cutting it off."""

HANDSHAKES_S_MAX: Final = 0.5
"""How long an upgrade or a drain waits for the TLS handshakes that have begun."""

POLL_STUCK_CLIENTS_S: Final = 0.01
"""How often an upgrade checks for clients that have to read or send first."""

POLL_CLIENTS_S: Final = 0.001
"""How often to check whether a client can be disconnected now."""

DRAIN_BATCH_SIZE: Final = 64
"""The number of clients that a drain handles before it lets other tasks run."""

LOG_IN_AGAIN_S: Final = 5.0
"""How long clients may finish their commands after the password or the TLS settings change."""

REBALANCE_TIMEOUT_S: Final = 2.0
"""How long a rebalance waits for a safe moment to disconnect a client; then the client stays."""

SICK_DRAIN_PAUSES_S: Final = (2.0, 10.0, 60.0)
"""The pauses before each round in which a sick (degraded) node disconnects its clients.

There are several rounds, because load balancers and cached DNS answers take a while to lead the
clients to another node.
"""

TURN_AWAY_S_MAX: Final = 1.0
"""How long clients may read their last replies once this node can no longer serve keys."""

SUBSCRIBERS_STAY_S: Final = 10.0
"""How long subscribers stay at such a node. They get the messages of a short gap afterwards, but
would lose those that are published while they reconnect.
"""

DEAD_CLIENT_TIMEOUT_S: Final = 60
"""A client is considered gone after this long without a sign of life, or without accepting data."""

log = structlog.get_logger("meshlb.redis")


class RedisServer:
    """The Redis server of a node whose configuration has a `[redis]` table.

    Attributes:
        counters: the numbers of clients, connections and commands.
        keyspace: the cluster's shared values as Redis keys; None if the node offers only publish
            and subscribe.
        retry_rules_change: repeats a change of the access rules that a bug has interrupted; None if
            there is no such change. No client is admitted until it succeeds, as a mix of old and
            new rules may admit more than either.
    """

    def __init__(
        self,
        hub: Hub,
        values: SharedValues | None = None,
        *,
        reactor: Reactor,
        password: str | None,
        gate: ClientGate | None = None,
    ) -> None:
        """Create a server that uses `reactor`, which the caller runs.

        Args:
            hub: the node's publish and subscribe.
            values: the values that the cluster shares; None to offer only publish and subscribe.
            reactor: the node's epoll loop, in whose callbacks most requests are answered.
            password: None lets every client that can connect do everything.
            gate: the access rules and the access log; with None, clients may come from anywhere,
                and are not logged.
        """
        self._gate = gate
        self.retry_rules_change: Callable[[], None] | None = None
        self._hub = hub
        self._reactor = reactor
        self._password = password
        self._former_digest: bytes | None = None
        """The digest of a former password that is still accepted."""
        self.keyspace = None if values is None else Keyspace(Commits(values), hub)
        if self.keyspace is not None:
            self.keyspace.register_callbacks()
        self._connections: set[Connection] = set()
        self._nursery: trio.Nursery | None = None
        """The nursery for the tasks of the clients; None before `run`."""
        self._adopted: list[tuple[socket.socket, dict[str, Any]]] = []
        """The sockets and states of clients from another process that have no task yet."""
        self._scope = trio.CancelScope()
        self._accept_scope = trio.CancelScope()
        self._port = RedisPort()
        self._port_changed = trio.Event()
        """The event that ends the current `_turn_away`."""
        self._health_changed = trio.Event()
        """The event that ends the current `_drain_while_sick`, when the node's health changes."""
        self._stopped_accepting = trio.Event()
        """The event that is set once the accept loop has ended."""
        self.counters = RedisCounters()
        self._reply_budget = ReplyBudget()
        self._stall_detector = StallDetector()
        """Notices that this process was frozen, so that clients may have given up their requests.
        """
        self._unauthenticated = Strangers(UNAUTHENTICATED_MAX)
        """The connections that have not logged in; at its limit, a new one evicts the oldest."""
        self._tls: RedisTls | None = None
        self._handshake_count = 0
        """The number of clients whose TLS handshake is in progress, or may be about to begin."""
        self._arrivals = ArrivalTimes()
        """Estimates when requests over TLS arrived, to tell whether their clients have given up."""
        self._certificate_expiries = RecheckAtExpiry(reactor)
        """The timer that checks the connected clients again when a client certificate expires."""
        self._certificate_expiries.recheck.bind(self._review_certificates)

    async def run(
        self,
        listening: socket.socket,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve all clients of `listening` until `stop`; the socket remains the caller's."""
        listening.setblocking(False)
        keep_alive(listening, idle_s=KEEPALIVE_S)  # Accepted sockets inherit these options.
        listening.setsockopt(
            socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_CLIENT_TIMEOUT_S * 1_000
        )
        self._port.apply_to(listening)
        task_status.started()
        with self._scope:
            async with trio.open_nursery() as self._nursery:
                self._nursery.start_soon(keep_running, COMPONENT, self._hub.jobs.run)
                self._nursery.start_soon(keep_running, COMPONENT, self._stall_detector.run)
                self._nursery.start_soon(keep_running, COMPONENT, self._arrivals.run)
                if self.keyspace is not None:
                    self._nursery.start_soon(keep_running, COMPONENT, self.keyspace.run)
                with self._accept_scope:
                    await keep_running(COMPONENT, self._accept, listening, self._nursery)
                self._stopped_accepting.set()
                # Go on serving the connected clients until `stop`.
                await trio.sleep_forever()

    async def _accept(self, listening: socket.socket, clients: trio.Nursery) -> None:
        self._start_adopted_clients(clients)
        clients.start_soon(run_once, COMPONENT, self._resume_hub)
        serve = partial(run_once, COMPONENT, self._serve_stream)
        self._begin_turning_away()
        await self._port.accept(listening, serve, clients)

    def turn_clients_away(self, turns_away: bool) -> None:
        """Begin or end to refuse connections and disconnect clients, as keys cannot be served."""
        self._port.set_open(not turns_away)
        self._begin_turning_away()

    def _begin_turning_away(self) -> None:
        """Disconnect all clients if the port is closed, and otherwise stop doing so."""
        self._port_changed.set()
        if self._is_running and not self._port.is_open:
            assert self._nursery is not None
            self._port_changed = trio.Event()
            self._nursery.start_soon(run_once, COMPONENT, self._turn_away, self._port_changed)

    async def _turn_away(self, port_changed: trio.Event) -> None:
        subscribers_go_at = trio.current_time() + SUBSCRIBERS_STAY_S
        # A client may still be in its TLS handshake, or end its subscriptions, so this repeats.
        while self._is_running and not port_changed.is_set():
            spares_subscribers = trio.current_time() < subscribers_go_at
            leaving = frozenset(
                connection
                for connection in self._connections
                if not (spares_subscribers and connection.client.has_subscriptions)
            )
            await self._force_reconnect(leaving, TURN_AWAY_S_MAX)
            await trio.sleep(TURN_AWAY_S_MAX)

    async def _resume_hub(self) -> None:
        """End the pause of an upgrade, once the adopted clients have their subscriptions again."""
        # They restore these in their first step, which is in the same pass of trio's loop as ours.
        await trio.lowlevel.checkpoint()
        self._hub.resume()

    async def pause_for_upgrade(self, *, timeout_s: float) -> list[ParkedClient]:
        """Stop accepting for a hot upgrade, and park or disconnect all clients.

        Args:
            timeout_s: the time limit for each phase.

        Returns:
            The parked connections. Send them to the next process, or give them back to `adopt`.
        """
        mode = DrainMode.HAND_OVER

        # Deal with stuck clients first, while all other clients are still being served.
        await self._cut_stuck_clients(mode, after_s=timeout_s)
        self._accept_scope.cancel()
        await self._wait_for_handshakes(timeout_s)

        async with trio.open_nursery() as nursery:
            # Parked clients wait for the next process, so no stuck client may delay it for long.
            nursery.start_soon(keep_running, COMPONENT, self._keep_cutting_stuck_clients, mode)
            self._hub.pause()
            await self.drain_clients(mode, timeout_s=timeout_s)
            nursery.cancel_scope.cancel()
        return [
            connection.parked for connection in self._connections if connection.parked is not None
        ]

    async def _wait_for_handshakes(self, timeout_s: float) -> None:
        """Wait briefly for the TLS handshakes of the clients that have already been accepted."""
        if self._tls is not None:
            with trio.move_on_after(min(HANDSHAKES_S_MAX, timeout_s * GRACE_FRACTION_MAX)):
                while True:
                    await trio.sleep(POLL_CLIENTS_S)
                    if not self._handshake_count:
                        return

    async def _cut_stuck_clients(self, mode: DrainMode, *, after_s: float) -> None:
        """Wait up to `after_s` for stuck clients to read or send; then disconnect them."""
        deadline = trio.current_time() + after_s
        stuck = [*self._connections]
        while stuck := [connection for connection in stuck if self._is_stuck(connection, mode)]:
            if trio.current_time() >= deadline:
                log.warning("upgrade: disconnected stalled Redis clients", clients=len(stuck))
                for connection in stuck:
                    connection.cut()
                return
            await trio.sleep(POLL_STUCK_CLIENTS_S)

    def _is_stuck(self, connection: Connection, mode: DrainMode) -> bool:
        return connection in self._connections and connection.drain.is_stuck(mode)

    async def _keep_cutting_stuck_clients(self, mode: DrainMode) -> None:
        while True:
            await self._cut_stuck_clients(mode, after_s=STUCK_CLIENT_S_MAX)
            await trio.sleep(POLL_STUCK_CLIENTS_S)

    def adopt(self, clients: Iterable[tuple[socket.socket, dict[str, Any]]]) -> None:
        """Serve clients that another process has parked, as soon as this server is running."""
        self._adopted += clients
        if self._nursery is not None:
            self._start_adopted_clients(self._nursery)

    def _start_adopted_clients(self, nursery: trio.Nursery) -> None:
        while self._adopted:
            nursery.start_soon(run_once, COMPONENT, self._serve_socket, *self._adopted.pop())

    async def close(self, listening: socket.socket, *, timeout_s: float) -> None:
        """Drain all clients to other nodes, and close `listening`, so that new ones are refused."""
        self._accept_scope.cancel()
        if self._nursery is not None:
            await self._stopped_accepting.wait()
            # Serve the clients in the listen backlog, which have connected in time. `accept`
            # raises once the backlog is empty.
            with contextlib.suppress(OSError):
                while True:
                    self._nursery.start_soon(
                        run_once, COMPONENT, self._serve_socket, listening.accept()[0]
                    )
        listening.close()

        deadline = trio.current_time() + timeout_s
        await self._wait_for_handshakes(timeout_s)
        remaining_s = max(POLL_CLIENTS_S, deadline - trio.current_time())
        await self.drain_clients(DrainMode.RECONNECT_ELSEWHERE, timeout_s=remaining_s)

    async def drain_clients(
        self,
        mode: DrainMode,
        *,
        timeout_s: float,
        hosts: Collection[str] | None = None,
        only: Collection[Connection] | None = None,
    ) -> None:
        """Disconnect or park clients between requests; return when done, or after `timeout_s`.

        Args:
            mode: whether the clients have to reconnect, or can be handed over.
            hosts: only clients that have connected to these local IP addresses; None for all.
            only: only these connections; None for all, including new ones.
        """

        def unfinished() -> list[Connection]:
            candidates = self._connections if only is None else self._connections.intersection(only)
            connections = (connection for connection in candidates if not connection.is_finished)
            return [
                connection
                for connection in connections
                if hosts is None or connection.local_ip in hosts
            ]

        grace_s = 0.0
        if mode is DrainMode.RECONNECT_ELSEWHERE:
            # Short-lived clients, such as PHP's, leave on their own.
            grace_s = min(GRACE_S, timeout_s * GRACE_FRACTION_MAX)
        await trio.lowlevel.checkpoint()  # Let the tasks of clients that were just accepted start.

        started_at = trio.current_time()
        with trio.move_on_after(timeout_s):
            while connections := unfinished():
                elapsed_s = trio.current_time() - started_at
                for count, connection in enumerate(connections, 1):
                    try:
                        # The drain becomes more forceful as its time limit runs out.
                        connection.drain.start(mode).note_elapsed(elapsed_s / timeout_s)
                        if elapsed_s >= grace_s:
                            connection.drain.try_to_finish()
                    except Exception:
                        abort_after_bug(connection)
                    if count % DRAIN_BATCH_SIZE == 0:
                        await trio.lowlevel.checkpoint()
                await trio.sleep(POLL_CLIENTS_S)

    def clients_at(self, hosts: Collection[str]) -> list[Connection]:
        """Return the clients that have connected to these IP addresses of this machine."""
        return [connection for connection in self._connections if connection.local_ip in hosts]

    @property
    def unfinished_count(self) -> int:
        """The number of connections that are neither shut down nor parked yet."""
        return sum(not connection.is_finished for connection in self._connections)

    @property
    def is_accepting(self) -> bool:
        """Whether new clients are accepted."""
        return self._is_running and self._port.is_open

    @property
    def _is_running(self) -> bool:
        """Whether `run` has begun, and neither an upgrade nor a stop has."""
        has_ended = self._accept_scope.cancel_called or self._scope.cancel_called
        return self._nursery is not None and not has_ended

    def close_surplus(self, count: int) -> None:
        """Disconnect up to `count` clients between their commands, to rebalance the nodes."""
        if self._nursery is not None and self.is_accepting:
            stateless = (
                connection for connection in self._connections if connection.drain.may_reconnect
            )
            chosen = sorted(stateless, key=attrgetter("drain.rebalance_rank"))[:count]
            for connection in chosen:
                connection.drain.start(DrainMode.RECONNECT)
            self._nursery.start_soon(run_once, COMPONENT, self._close_surplus, chosen)

    async def _close_surplus(self, chosen: Collection[Connection]) -> None:
        closed_count = await self._disconnect_at_pause(chosen)
        self.counters.rebalanced += closed_count

    async def _disconnect_at_pause(self, chosen: Collection[Connection]) -> int:
        """Disconnect those of the `chosen` clients that pause soon, and return their number."""
        # The time-out is set here, because `drain_clients` would cut off transactions when its own
        # `timeout_s` is nearly over.
        with trio.move_on_after(REBALANCE_TIMEOUT_S):
            await self.drain_clients(DrainMode.RECONNECT, timeout_s=math.inf, only=chosen)
        still_open = [
            connection
            for connection in chosen
            if connection in self._connections and not connection.is_finished
        ]
        for connection in still_open:
            connection.drain.cancel()
        return len(chosen) - len(still_open)

    def prefer_other_nodes(self, is_sick: bool, floating: Collection[str]) -> None:
        """Start or stop disconnecting clients, so that they may reconnect to a healthier node.

        Clients that come back are served, since they may know no other node. Subscribers stay, as
        they would miss messages, and so do the applications on this machine.

        Args:
            is_sick: whether this node is alive but degraded, so that its clients should leave.
            floating: the cluster's floating IP addresses. Clients that have connected to these
                stay too, because they would only come back.
        """
        self._health_changed.set()  # This ends the rounds that an earlier call has started.
        if is_sick and self._nursery is not None and self.is_accepting:
            self._health_changed = trio.Event()
            self._nursery.start_soon(
                run_once, COMPONENT, self._drain_while_sick, self._health_changed, floating
            )

    async def _drain_while_sick(
        self, health_changed: trio.Event, floating: Collection[str]
    ) -> None:
        for pause_s in SICK_DRAIN_PAUSES_S:
            await trio.sleep(pause_s)
            if health_changed.is_set() or not self.is_accepting:
                return
            # A client whose own address is the one that it has connected to runs on this machine.
            remote_clients = (
                connection
                for connection in self._connections
                if connection.local_ip not in (connection.address, *floating)
            )
            await self._disconnect_at_pause(
                [connection for connection in remote_clients if connection.drain.may_reconnect]
            )

    def use_password(self, password: str | None, former_digest: bytes | None = None) -> None:
        """Require `password` from now on; also accept the password whose digest is `former_digest`.

        Clients that logged in with another password are disconnected between commands, or after
        `LOG_IN_AGAIN_S` at the latest. If `password` is None, all clients stay.
        """
        if (password, former_digest) == (self._password, self._former_digest):
            return
        self._password = password
        self._former_digest = former_digest
        try:
            self._review_passwords()
        except Exception:
            for connection in self._connections:  # Any of them may still use the former password.
                connection.abort()
            raise

    def _review_passwords(self) -> None:
        """Give all connections the accepted passwords, and drain those that used another one."""
        digests = self._password_digests
        for connection in self._connections:
            connection.use_passwords(digests)
        outdated = frozenset(
            candidate
            for candidate in self._connections
            if candidate.client.login_digest not in digests
        )
        if self._nursery is not None and digests and outdated:
            log.info("Redis password changed; clients must log in again", clients=len(outdated))
            self._nursery.start_soon(keep_running, COMPONENT, self._force_reconnect, outdated)

    def use_tls(self, tls: RedisTls | None) -> None:
        """Use these TLS settings from now on, and disconnect the clients that they would not admit.

        Clients without TLS may first finish their commands, as after a change of the password.
        """
        self._tls = tls
        self._review_certificates()
        if (
            self._nursery is not None
            and not self._scope.cancel_called
            and not self._tls_admits(None)
        ):
            # The server is running, and the new settings admit no client without TLS.
            plain_clients = frozenset(
                connection for connection in self._connections if connection.tls is None
            )
            self._nursery.start_soon(keep_running, COMPONENT, self._force_reconnect, plain_clients)

    def _review_certificates(self) -> None:
        for connection in self._connections:
            try:
                if connection.tls is not None and not self._tls_admits(
                    connection.tls, is_review=True
                ):
                    connection.cut()
            except Exception:
                abort_after_bug(connection)

    def _tls_admits(self, stream: RedisTlsStream | None, *, is_review: bool = False) -> bool:
        """Return whether the present TLS settings admit a client.

        This also schedules another check for the time when the client's certificate expires.

        Args:
            stream: the client's TLS stream; None for a client without TLS.
            is_review: whether this checks a connected client again.
        """
        if self._tls is None:
            return True
        if stream is None:
            return self._tls.allows_plain
        # Each recheck also lengthens the pause before the next round of rechecks.
        note_expiry = (
            self._certificate_expiries.add_expiry_after_recheck
            if is_review
            else self._certificate_expiries.add_expiry
        )
        return self._tls.server.accepts(
            stream.proof,  # The TLS version and the client's certificates.
            lambda verification: (
                None if verification.error else note_expiry(verification.valid_until)
            ),
        )

    def review_addresses(self) -> None:
        """Disconnect at once the clients whose addresses the access rules no longer allow."""
        for connection in self._connections:
            try:
                if not self._allows_address(connection.address):
                    connection.cut()
            except Exception:
                abort_after_bug(connection)

    def _allows_address(self, address: str) -> bool:
        return self._gate is None or self._gate.allows_address(address)

    async def _force_reconnect(
        self, connections: frozenset[Connection], timeout_s: float | None = None
    ) -> None:
        """Disconnect clients between commands, or by force after `LOG_IN_AGAIN_S` by default."""
        with Contained(COMPONENT):
            await self.drain_clients(
                DrainMode.RECONNECT, timeout_s=timeout_s or LOG_IN_AGAIN_S, only=connections
            )
        for connection in connections & self._connections:
            connection.cut()

    @property
    def _password_digests(self) -> tuple[bytes, ...]:
        """The digests of the accepted passwords: the current one, and perhaps a former one."""
        if self._password is None:
            return ()
        return tuple(filter(None, (password_digest(self._password), self._former_digest)))

    def stop(self) -> None:
        """Disconnect all clients, whatever they are doing."""
        if open_count := self.unfinished_count:
            log.warning(
                "stopping: disconnected Redis clients in the middle of commands", clients=open_count
            )
        self._scope.cancel()

    async def _serve_socket(self, sock: socket.socket, state: dict[str, Any] | None = None) -> None:
        """Serve a plain socket; `state` is that of a client from another process, else None."""
        sock.setblocking(False)
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(sock))
        with stream.socket:
            await self._serve_stream(stream, state)

    def _refusal_reason(self, address: str, descriptor: int, *, is_new: bool) -> Reason | None:
        """Return why a client is refused, and count the refusal; None if the client is admitted.

        `is_new` is False for a client that was handed over by another process.
        """
        # The kernel gives out the lowest free descriptor, so a high one means that few are left.
        if self.counters.clients >= CLIENTS_MAX or descriptor >= fd_limit_for_clients():
            self.counters.refused += 1
            self.counters.beyond_limits[RedisLimit.CLIENTS] += 1
            return Reason.CONNECTION_LIMIT
        if self._gate is None or not is_new:  # `_is_still_admitted` checks handed-over clients.
            return None
        if not self._gate.allows_address(address):
            reason = Reason.BLOCKED if self._gate.is_blocked(address) else Reason.ADDRESS_DENIED
        elif not self._gate.is_within_rate(address):
            reason = Reason.RATE_LIMIT
        else:
            return None
        self.counters.denied[reason] += 1
        return reason

    def _is_still_admitted(self, connection: Connection, state: dict[str, Any]) -> bool:
        """Return whether the present rules admit a client that is about to be served.

        They may have changed during its TLS handshake, or differ from those of the process that has
        handed it over. `state` is empty for a new client.
        """
        login_digest = None if self._password is None else state.get(PASSWORD_KEY)
        is_allowed = self._allows_address(connection.address) and self._tls_admits(connection.tls)
        # `login_digest` is None if there is no earlier login to check.
        return is_allowed and login_digest in (None, *self._password_digests)

    def _log(self, line: ConnectionLine) -> None:
        if self._gate is not None:
            self._gate.log(line)

    def _note_refusal(self, address: str, reason: Reason) -> None:
        self.counters.denied[reason] += 1
        self._log(ConnectionLine(PROTOCOL, address, EndedBy.NODE, failure=reason))

    async def _open_stream(
        self, plain: trio.SocketStream, address: str
    ) -> trio.SocketStream | RedisTlsStream | None:
        """Do the TLS handshake, if any, and return the client's stream; None if it is refused."""
        if self._tls is None:
            return plain
        stream = None
        on_refused = partial(self._note_refusal, address)
        with trio.CancelScope() as scope:
            self._handshake_count += 1
            # A handshake takes two descriptors, so it counts as two unauthenticated connections.
            # Each is identified by its callback, and `partial` makes the second one distinct.
            evictors = scope.cancel, partial(scope.cancel)
            for evict in evictors:
                if self._unauthenticated.add(evict):
                    self.counters.beyond_limits[RedisLimit.LOGINS] += 1
            try:
                stream = await self._tls.accept(
                    plain, self._reactor.scheduler, self._arrivals, on_refused
                )
            finally:
                self._handshake_count -= 1
                for evict in evictors:
                    self._unauthenticated.discard(evict)
                if stream is not plain:  # A TLS stream has its own duplicate of the socket.
                    plain.socket.close()
        return stream

    async def _serve_stream(
        self, stream: trio.SocketStream, state: dict[str, Any] | None = None
    ) -> None:
        """Admit or refuse a client, and serve it until its connection ends.

        `state` is that of a client from another process; None for a new client.
        """
        if self.retry_rules_change is not None:
            # This raises if it fails again, so that the client is not admitted.
            self.retry_rules_change()

        address = _address_of(stream)
        if reason := self._refusal_reason(address, stream.socket.fileno(), is_new=state is None):
            self._log(ConnectionLine(PROTOCOL, address, EndedBy.NODE, failure=reason))
            with contextlib.suppress(trio.BrokenResourceError):
                # Send the reason only if plain text is allowed: it is not worth a TLS handshake.
                if self._tls_admits(None):
                    await stream.send_all(resp.error(REFUSALS[reason]))
            await trio.aclose_forcefully(stream)
            return

        self.counters.clients += 1
        # The count of connections also gives a client its id, unless it has brought one along.
        if state is None or "number" not in state:
            self.counters.connections += 1
        number = self.counters.connections
        try:
            # A client that was handed over has no handshake to do.
            client_stream = await self._open_stream(stream, address) if state is None else stream
            if client_stream is None:
                return
            connection = Connection(
                client_stream,
                self._hub,
                self.keyspace,
                reactor=self._reactor,
                counters=self.counters,
                reply_budget=self._reply_budget,
                stall_detector=self._stall_detector,
                unauthenticated=self._unauthenticated,
                address=address,
                number=number,
                password=self._password,
            )
            if self._former_digest is not None:
                connection.use_passwords(self._password_digests)
            await self._run_connection(connection, state)
        except Exception:
            report_bug("connections", "internal error on a connection; closing it", kind="pubsub")
        finally:
            self.counters.clients -= 1

    async def _run_connection(self, connection: Connection, state: dict[str, Any] | None) -> None:
        if state is not None:
            connection.tally.restore(state)
        if not self._is_still_admitted(connection, state or {}):
            # The client has not been authenticated here, but that is not a refused login.
            self._log(connection.tally.log_line()._replace(failure=None, error=None))
            await connection.close()
            return

        if state is not None:
            connection.restore(state)
        self._connections.add(connection)
        try:
            if state is not None:
                # Let all handed-over clients restore their subscriptions before any publishes.
                await trio.lowlevel.cancel_shielded_checkpoint()
            await connection.run()
        finally:
            # A parked connection stays listed for `pause_for_upgrade` to return; the next process
            # logs it.
            if connection.parked is None:
                self._connections.remove(connection)
                self._log(connection.tally.log_line())


def _address_of(stream: trio.SocketStream) -> str:
    """Return the client's IP address; empty if it has reset the connection already."""
    try:
        return "".join(stream.socket.getpeername()[:1])
    except OSError:
        return ""
