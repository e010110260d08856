"""Listens for Redis clients, and serves each one in a task of its own.

It also disconnects clients gracefully for drains, rebalances and new passwords, and hands them over
in an upgrade. The listening socket belongs to the node: it can outlive this server, and continue in
another process.

A new client passes `_refusal` (limits and access rules) and `_open` (TLS), and then gets a
`Connection`. Each graceful disconnect goes through
`send_away`, whose `way` says where the client can continue; see `ClientExit`.

In an upgrade, the old process calls `rest`, which *parks* clients: it stops serving them, and keeps
each open socket with its `state`. The new process passes these to `adopt`. A client is *held up* if
it can neither move nor be closed until it reads its replies, or ends a request or transaction.
"""

import contextlib
import math
import socket
from collections.abc import Callable, Collection, Iterable
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

import structlog
import trio

from meshlb.core.consensus.value import SharedValues
from meshlb.core.monitoring.connection_line import ConnectionLine, EndedBy
from meshlb.counters import RedisCounters
from meshlb.logs.bugs import report_bug
from meshlb.net.containment import Contained, abort_after_bug, keep_running, run_once
from meshlb.net.descriptors import left_to_clients
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.accepting import accept_streams
from meshlb.net.sockets.strangers import Strangers
from meshlb.net.sockets.tcp import keep_alive
from meshlb.net.tls.recheck_at_expiry import RecheckAtExpiry
from meshlb.outcomes import Reason
from meshlb.redis.clients.arrivals import Arrivals
from meshlb.redis.clients.client import password_digest
from meshlb.redis.clients.connection import Connection
from meshlb.redis.clients.draining import ClientExit
from meshlb.redis.clients.gate import PROTOCOL, REFUSALS, ClientGate
from meshlb.redis.clients.liveness import KEEPALIVE_S, StallDetector
from meshlb.redis.commands.scripting import SCRIPTS
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.protocol import resp
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.transactions.multi_key_commit import Commits
from meshlb.redis.upgrade.client_handover import PASSWORD, ParkedClient

if TYPE_CHECKING:
    from meshlb.redis.clients.tls import RedisTls, RedisTlsStream

PART: Final = "Redis server"

CLIENTS_MAX: Final = 10_000
"""The most clients, as in Redis, if there are enough descriptors; further ones are refused."""

UNAUTHENTICATED_MAX: Final = 4_096
"""The most clients that have yet to finish their TLS handshake or to give the password.

A further one replaces the oldest. A pool of connections may open all of them before it logs in on
any.
"""

BACKLOG_CONNECTIONS: Final = 128

GRACE_S: Final = 0.5
"""How long clients that cannot reconnect here may stay, to leave on their own.

A client that connects for a single web request, as PHP does, disconnects within this time.
"""

GRACE_FRACTION_MAX: Final = 0.3
"""Maximum of `GRACE_S` as a fraction of the time limit."""

HELD_UP_S_MAX: Final = 0.2
"""How long an upgrade waits for a client that has to read or send first, before cutting it off."""

HANDSHAKES_S_MAX: Final = 0.5
"""How long an upgrade or a drain waits for the TLS handshakes that have begun."""

POLL_HELD_UP_S: Final = 0.01
"""How often an upgrade checks for clients that have to read or send first."""

POLL_CLIENTS_S: Final = 0.001
"""How often to check whether a client can be disconnected now."""

GO_AT_A_TIME: Final = 64
"""Clients that are disconnected before other tasks get their turn."""

LOG_IN_AGAIN_S: Final = 5.0
"""How long clients that have given a former password may finish what is under way."""

SURPLUS_S: Final = 2.0
"""How long a rebalance waits for the moment to disconnect a client; then the client stays."""

ELSEWHERE_AFTER_S: Final = (2.0, 10.0, 60.0)
"""The pauses before each time that an unhealthy node asks its clients to reconnect.

Balancers and cached DNS answers take a while to lead them to another node.
"""


GONE_S: Final = 60
"""A client is considered gone after this long without a sign of life, or without accepting data."""

log = structlog.get_logger("meshlb.redis")


class RedisServer:
    """The Redis server of a node that has a `[pubsub]` table.

    Attributes:
        counters: the number of clients, and what they do.
        keyspace: the shared values as clients see them; None without any.
        finish_change: repeats a change of the access rules that a bug has interrupted. No client is
            admitted until that succeeds, as a mix of old and new rules may admit more than either.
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
        """Without `values`, offer only publish and subscribe. The caller runs the `reactor`.

        Without a `password`, every client that can connect may do everything. Without a `gate`,
        clients may come from everywhere, and are not logged.
        """
        self._gate = gate
        self.finish_change: Callable[[], None] | None = None
        self._hub = hub
        self._reactor = reactor
        self._password = password
        self._earlier: bytes | None = None
        """The digest of a former password that is still accepted."""
        self.keyspace = None if values is None else Keyspace(Commits(values), hub)
        if self.keyspace is not None:
            self.keyspace.listen()
        self._connections: set[Connection] = set()
        self._clients: trio.Nursery | None = None
        self._adopted: list[tuple[socket.socket, dict[str, Any]]] = []
        self._scope = trio.CancelScope()
        self._accepting = trio.CancelScope()
        self._is_fit_again = trio.Event()
        self._is_deaf = trio.Event()
        """Set once no further client is accepted."""
        self.counters = RedisCounters()
        self._pulse = StallDetector()
        self._unauthenticated = Strangers(UNAUTHENTICATED_MAX)
        self._tls: RedisTls | None = None
        self._handshakes = 0
        self._arrivals = Arrivals()
        self._expiries = RecheckAtExpiry(reactor)
        self._expiries.review = self._review_certificates

    async def run(
        self,
        listening: socket.socket,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve all clients of `listening` until `stop`; the socket remains the caller's."""
        listening.setblocking(False)
        keep_alive(listening, idle_s=KEEPALIVE_S)  # Accepted sockets inherit these options.
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, GONE_S * 1_000)
        listening.listen(BACKLOG_CONNECTIONS)
        task_status.started()
        with self._scope:
            async with trio.open_nursery() as self._clients:
                self._clients.start_soon(keep_running, PART, self._hub.turns.run)
                self._clients.start_soon(keep_running, PART, self._pulse.run)
                self._clients.start_soon(keep_running, PART, self._arrivals.run)
                if self.keyspace is not None:
                    self._clients.start_soon(keep_running, PART, self.keyspace.run)
                with self._accepting:
                    await keep_running(PART, self._accept, listening, self._clients)
                self._is_deaf.set()
                await trio.sleep_forever()

    async def _accept(self, listening: socket.socket, clients: trio.Nursery) -> None:
        self._begin_with_adopted(clients)
        serve = partial(run_once, PART, self._serve_stream)
        await accept_streams(listening, serve, clients, backlog=BACKLOG_CONNECTIONS)

    async def rest(
        self, *, moves: bool, timeout_s: float, subscribed: bool = False, complete: bool = False
    ) -> list[ParkedClient]:
        """Stop accepting for an upgrade, and park or disconnect all clients.

        Args:
            moves: whether the node's next process can take over connections.
            subscribed: whether it can take over their subscriptions, too.
            complete: whether it can take over transactions and scripts, too.

        Returns:
            The parked connections. Send them to the next process, or give them back to `adopt`.
        """
        if complete:
            way = ClientExit.ALONG_COMPLETE
        elif not moves or SCRIPTS:  # Clients must not lose their scripts on an open connection.
            way = ClientExit.BACK
        else:
            way = ClientExit.ALONG_SUBSCRIBED if subscribed else ClientExit.ALONG
        await self._cut_held_up(way, after_s=timeout_s)  # All others are served meanwhile.
        self._accepting.cancel()
        await self._wait_for_handshakes(timeout_s)
        async with trio.open_nursery() as nursery:
            # `ALONG` and higher values mean that the next process takes over connections.
            if way >= ClientExit.ALONG:
                nursery.start_soon(keep_running, PART, self._keep_cutting_held_up, way)
            if way >= ClientExit.ALONG_SUBSCRIBED:
                # Subscribers go last, so that they get all that the others publish until then.
                others = {each for each in self._connections if not each.client.has_subscriptions}
                await self.send_away(way, timeout_s=timeout_s, only=others)
            await self.send_away(way, timeout_s=timeout_s)
            nursery.cancel_scope.cancel()
        return [each.parked for each in self._connections if each.parked is not None]

    async def _wait_for_handshakes(self, timeout_s: float) -> None:
        """Let the clients that were accepted in time get as far as their first command."""
        if self._tls is not None:
            with trio.move_on_after(min(HANDSHAKES_S_MAX, timeout_s * GRACE_FRACTION_MAX)):
                while True:
                    await trio.sleep(POLL_CLIENTS_S)
                    if not self._handshakes:
                        return

    async def _cut_held_up(self, way: ClientExit, *, after_s: float) -> None:
        """Wait up to `after_s` for clients that block the handover, then disconnect them."""
        until, held_up = trio.current_time() + after_s, [*self._connections]
        while held_up := [each for each in held_up if self._is_held_up(each, way)]:
            if trio.current_time() >= until:
                log.warning("upgrade: disconnected stalled Redis clients", clients=len(held_up))
                for each in held_up:
                    each.cut()
                return
            await trio.sleep(POLL_HELD_UP_S)

    def _is_held_up(self, connection: Connection, way: ClientExit) -> bool:
        return connection in self._connections and connection.drain.is_held_up(way)

    async def _keep_cutting_held_up(self, way: ClientExit) -> None:
        while True:
            await self._cut_held_up(way, after_s=HELD_UP_S_MAX)
            await trio.sleep(POLL_HELD_UP_S)

    def adopt(self, clients: Iterable[tuple[socket.socket, dict[str, Any]]]) -> None:
        """Serve these clients of another process, as soon as the server accepts clients."""
        self._adopted += clients
        if self._clients is not None:
            self._begin_with_adopted(self._clients)

    def _begin_with_adopted(self, nursery: trio.Nursery) -> None:
        while self._adopted:
            nursery.start_soon(run_once, PART, self._serve, *self._adopted.pop())

    async def close(self, listening: socket.socket, *, timeout_s: float) -> None:
        """Send all clients to other nodes; `listening` is closed, so that new ones are refused."""
        self._accepting.cancel()
        if self._clients is not None:
            await self._is_deaf.wait()
            with contextlib.suppress(OSError):
                while True:  # Clients that have connected in time are still served.
                    self._clients.start_soon(run_once, PART, self._serve, listening.accept()[0])
        listening.close()
        ends_at = trio.current_time() + timeout_s
        await self._wait_for_handshakes(timeout_s)
        left_s = max(POLL_CLIENTS_S, ends_at - trio.current_time())
        await self.send_away(ClientExit.ELSEWHERE, timeout_s=left_s)

    async def send_away(
        self,
        way: ClientExit,
        *,
        timeout_s: float,
        hosts: Collection[str] | None = None,
        only: Collection[Connection] | None = None,
    ) -> None:
        """Disconnect or park clients between requests; return when done, or after `timeout_s`.

        Args:
            hosts: only clients that have connected to these IP addresses; None for all.
            only: only these connections; None for all, including new ones.
        """

        def staying() -> list[Connection]:
            open_ones = self._connections if only is None else self._connections.intersection(only)
            connections = (each for each in open_ones if not each.is_finished)
            return [each for each in connections if hosts is None or each.host in hosts]

        grace_s = 0.0
        if way is ClientExit.ELSEWHERE:  # Clients that serve a page leave on their own.
            grace_s = min(GRACE_S, timeout_s * GRACE_FRACTION_MAX)
        await trio.lowlevel.checkpoint()  # This lets clients start that were just accepted.
        began_at = trio.current_time()
        with trio.move_on_after(timeout_s):
            while connections := staying():
                passed_s = trio.current_time() - began_at
                for number, each in enumerate(connections, 1):
                    try:
                        each.drain.ask_to_go(way).note_time(passed_s / timeout_s)
                        if passed_s >= grace_s:
                            each.drain.go_at_pause()
                    except Exception:
                        abort_after_bug(each)
                    if number % GO_AT_A_TIME == 0:
                        await trio.lowlevel.checkpoint()
                await trio.sleep(POLL_CLIENTS_S)

    def clients_at(self, hosts: Collection[str]) -> list[Connection]:
        """Return the clients that have connected to these IP addresses."""
        return [each for each in self._connections if each.host in hosts]

    @property
    def staying(self) -> int:
        """The number of clients that have not been told that their connection ends."""
        return sum(not each.is_finished for each in self._connections)

    @property
    def is_accepting(self) -> bool:
        """Whether new clients are accepted."""
        has_ended = self._accepting.cancel_called or self._scope.cancel_called
        return self._clients is not None and not has_ended

    def close_surplus(self, count: int) -> None:
        """Disconnect this many clients for a rebalance, between their commands."""
        if self._clients is not None and self.is_accepting:
            free = (each for each in self._connections if each.drain.may_reconnect)
            chosen = sorted(free, key=attrgetter("drain.rebalance_rank"))[:count]
            for each in chosen:
                each.drain.ask_to_go(ClientExit.BACK)
            self._clients.start_soon(run_once, PART, self._close_surplus, chosen)

    async def _close_surplus(self, chosen: Collection[Connection]) -> None:
        gone = await self._let_reconnect(chosen)
        self.counters.rebalanced += gone

    async def _let_reconnect(self, chosen: Collection[Connection]) -> int:
        """Disconnect those of the clients that pause soon, and return their number."""
        # The time-out is set here, as `send_away` would cut transactions near its own `timeout_s`.
        with trio.move_on_after(SURPLUS_S):
            await self.send_away(ClientExit.BACK, timeout_s=math.inf, only=chosen)
        staying = [each for each in chosen if each in self._connections and not each.is_finished]
        for each in staying:
            each.drain.let_stay()
        return len(chosen) - len(staying)

    def prefer_other_nodes(self, is_sick: bool, floating: Collection[str]) -> None:
        """Begin or stop asking clients to reconnect, which may take them to a fitter node.

        Clients that come back are served, since they may know no other node. Subscribers stay, as
        they would miss messages, and so do the applications on this machine. Clients of the
        `floating` addresses stay too, because they would only come back.
        """
        self._is_fit_again.set()
        if is_sick and self._clients is not None and self.is_accepting:
            self._is_fit_again = trio.Event()
            self._clients.start_soon(
                run_once, PART, self._send_elsewhere, self._is_fit_again, floating
            )

    async def _send_elsewhere(self, is_fit_again: trio.Event, floating: Collection[str]) -> None:
        for pause_s in ELSEWHERE_AFTER_S:
            await trio.sleep(pause_s)
            if is_fit_again.is_set() or not self.is_accepting:
                return
            remote = (it for it in self._connections if it.host not in (it.address, *floating))
            await self._let_reconnect([it for it in remote if it.drain.may_reconnect])

    def use_password(self, password: str | None, earlier: bytes | None = None) -> None:
        """Require this password from now on, or the one with the digest `earlier`.

        Clients that logged in with another password are disconnected between commands, or after
        `LOG_IN_AGAIN_S` at the latest. If `password` is None, all clients stay.
        """
        if (password, earlier) == (self._password, self._earlier):
            return
        self._password = password
        self._earlier = earlier
        try:
            self._review_passwords()
        except Exception:
            for connection in self._connections:  # Any of them may still use the former password.
                connection.abort()
            raise

    def _review_passwords(self) -> None:
        digests = self._password_digests
        for connection in self._connections:
            connection.use_passwords(digests)
        outdated = frozenset(
            it for it in self._connections if it.client.password_given not in digests
        )
        if self._clients is not None and digests and outdated:
            log.info("Redis password changed; clients must log in again", clients=len(outdated))
            self._clients.start_soon(keep_running, PART, self._dismiss, outdated)

    def use_tls(self, tls: "RedisTls | None") -> None:
        """Use these settings from now on, and disconnect the clients that they would not admit.

        Clients without TLS may first finish what is under way, as after a change of the password.
        """
        self._tls = tls
        self._review_certificates()
        if self._clients is not None and not self._scope.cancel_called and not self._admits(None):
            plain = frozenset(each for each in self._connections if each.tls is None)
            self._clients.start_soon(keep_running, PART, self._dismiss, plain)

    def _review_certificates(self) -> None:
        for each in self._connections:
            try:
                if each.tls is not None and not self._admits(each.tls, is_review=True):
                    each.cut()
            except Exception:
                abort_after_bug(each)

    def _admits(self, stream: "RedisTlsStream | None", *, is_review: bool = False) -> bool:
        """Return whether the TLS settings admit a client now; None stands for one without TLS."""
        if self._tls is None:
            return True
        if stream is None:
            return self._tls.allows_plain
        note = self._expiries.note_review if is_review else self._expiries.note
        return self._tls.server.accepts(
            stream.proof, lambda found: None if found.error else note(found.until)
        )

    def review_addresses(self) -> None:
        """Disconnect the clients whose addresses are no longer allowed, whatever is under way."""
        for each in self._connections:
            try:
                if not self._has_place_for(each.address):
                    each.cut()
            except Exception:
                abort_after_bug(each)

    def _has_place_for(self, address: str) -> bool:
        return self._gate is None or self._gate.has_place_for(address)

    async def _dismiss(self, connections: frozenset[Connection]) -> None:
        """Disconnect clients, which may connect again."""
        with Contained(PART):
            await self.send_away(ClientExit.BACK, timeout_s=LOG_IN_AGAIN_S, only=connections)
        for connection in connections & self._connections:
            connection.cut()

    @property
    def _password_digests(self) -> tuple[bytes, ...]:
        if self._password is None:
            return ()
        return tuple(filter(None, (password_digest(self._password), self._earlier)))

    def stop(self) -> None:
        """Disconnect all clients, whatever they are doing."""
        if left := self.staying:
            log.warning(
                "stopping: disconnected Redis clients in the middle of commands", clients=left
            )
        self._scope.cancel()

    async def _serve(self, sock: socket.socket, state: dict[str, Any] | None = None) -> None:
        sock.setblocking(False)
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(sock))
        with stream.socket:
            await self._serve_stream(stream, state)

    def _refusal(self, address: str, descriptor: int, *, is_new: bool) -> Reason | None:
        """Return why a client is refused, and count that; None if it may come in."""
        if self.counters.clients >= CLIENTS_MAX or descriptor >= left_to_clients():
            self.counters.refused += 1
            return Reason.CONNECTION_LIMIT
        if self._gate is None or not is_new:
            return None
        if not self._gate.has_place_for(address):
            reason = Reason.ADDRESS_DENIED
        elif not self._gate.is_within_rate(address):
            reason = Reason.RATE_LIMIT
        else:
            return None
        self.counters.denied[reason] += 1
        return reason

    def _may_go_on(self, connection: Connection, state: dict[str, Any]) -> bool:
        """Return whether a client is still admitted, after a handshake or in another process."""
        given = None if self._password is None else state.get(PASSWORD)
        is_allowed = self._has_place_for(connection.address) and self._admits(connection.tls)
        return is_allowed and given in (None, *self._password_digests)

    def _log(self, line: ConnectionLine) -> None:
        if self._gate is not None:
            self._gate.log(line)

    def _note_refusal(self, address: str, reason: Reason) -> None:
        self.counters.denied[reason] += 1
        self._log(ConnectionLine(PROTOCOL, address, EndedBy.NODE, failure=reason))

    async def _open(
        self, plain: trio.SocketStream, address: str
    ) -> "trio.SocketStream | RedisTlsStream | None":
        """Return the stream of a new client after its handshake, if any; None if it is refused."""
        if self._tls is None:
            return plain
        stream = None
        refused = partial(self._note_refusal, address)
        with trio.CancelScope() as scope:
            self._handshakes += 1
            # A handshake takes two descriptors, so it counts as two unauthenticated connections.
            places = scope.cancel, partial(scope.cancel)
            for place in places:
                self._unauthenticated.add(place)
            try:
                stream = await self._tls.accept(
                    plain, self._reactor.scheduler, self._arrivals, refused
                )
            finally:
                self._handshakes -= 1
                for place in places:
                    self._unauthenticated.discard(place)
                if stream is not plain:
                    plain.socket.close()
        return stream

    async def _serve_stream(
        self, stream: trio.SocketStream, state: dict[str, Any] | None = None
    ) -> None:
        if self.finish_change is not None:
            self.finish_change()
        address = _address_of(stream)
        if reason := self._refusal(address, stream.socket.fileno(), is_new=state is None):
            self._log(ConnectionLine(PROTOCOL, address, EndedBy.NODE, failure=reason))
            with contextlib.suppress(trio.BrokenResourceError):
                if self._admits(None):  # A refused client is not worth a handshake.
                    await stream.send_all(resp.error(REFUSALS[reason]))
            await trio.aclose_forcefully(stream)
            return
        self.counters.clients += 1
        if state is None or "number" not in state:
            self.counters.connections += 1
        number = self.counters.connections
        try:
            if (opened := await self._open(stream, address) if state is None else stream) is None:
                return
            connection = Connection(
                opened,
                self._hub,
                self.keyspace,
                reactor=self._reactor,
                counters=self.counters,
                pulse=self._pulse,
                unauthenticated=self._unauthenticated,
                address=address,
                number=number,
                password=self._password,
            )
            if self._earlier is not None:
                connection.use_passwords(self._password_digests)
            await self._run_connection(connection, state)
        except Exception:
            report_bug("connections", "internal error on a connection; closing it", kind="pubsub")
        finally:
            self.counters.clients -= 1

    async def _run_connection(self, connection: Connection, state: dict[str, Any] | None) -> None:
        if state is not None:
            connection.tally.restore(state)
        if not self._may_go_on(connection, state or {}):
            self._log(connection.tally.log_line()._replace(failure=None, error=None))
            await connection.close()
            return
        if state is not None:
            connection.restore(state)
        self._connections.add(connection)
        try:
            if state is not None:  # Subscribers are restored before any client publishes.
                await trio.lowlevel.cancel_shielded_checkpoint()
            await connection.run()
        finally:
            if connection.parked is None:
                self._connections.remove(connection)
                self._log(connection.tally.log_line())


def _address_of(stream: trio.SocketStream) -> str:
    """Return the client's IP address; empty if it has reset the connection already."""
    try:
        return "".join(stream.socket.getpeername()[:1])
    except OSError:
        return ""
