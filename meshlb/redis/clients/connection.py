"""The connection of one Redis client.

Most requests concern one key. The reactor reads them, and writes their replies as soon as the
outcome is known, without switching to a task. A request of any other kind waits until those before
it are answered. If it does not have to wait for anything else, it runs immediately, so that the
requests of several clients run in the order of their arrival: a client that subscribes gets what
another client publishes right afterwards. All other requests are handed to the task of the
connection. Its replies, and the messages to a subscriber, are queued, and the reactor writes them
together after its batch. A second task writes whatever the kernel did not accept. Replies are sent
in the order of the requests.

A subscriber that does not read is disconnected, as Redis does it. A client that does not read its
replies gets no further ones. Neither delays other clients.

`on_event` reads bytes, `_read` gives each request one of three forms, and `_begin_all` starts it:

    CommandPlan  on keys. A SET, for example, enters the `Pipeline`, and is submitted to consensus;
                 `_on_outcome` stores the reply, and `_catch_up` sends those that are next in order
    Call         on no key, such as PUBLISH: `_run_now` answers it
    Work         an async function, as for BLPOP: the task runs it in `_serve`

The first two are named tuples, so `isinstance(request, tuple)` means "can start without the task".
To *park* a client is to leave its open socket and its state to the next process in an upgrade. A
`way` says where a drained client continues. *Strangers* are unauthenticated clients.
"""

import contextlib
import itertools
import os
import socket
import time
from collections import deque
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn

import trio

from meshlb.bounded import cache
from meshlb.core.consensus.value import ASKER
from meshlb.core.monitoring.connection_line import ConnectionLine, EndedBy
from meshlb.counters import RedisCounters
from meshlb.errors import Cause, ValuesError
from meshlb.net.containment import end_failed
from meshlb.net.reactor import READ, Reactor
from meshlb.net.sockets.strangers import Strangers
from meshlb.net.sockets.tcp import disconnect, local_host, unacked_bytes, write_some
from meshlb.outcomes import Reason
from meshlb.redis.clients.client import ClientState
from meshlb.redis.clients.draining import ClientDeparture, ClientExit
from meshlb.redis.clients.gate import PROTOCOL
from meshlb.redis.clients.liveness import ClientLiveness, StallDetector, TlsClientLiveness
from meshlb.redis.clients.locks import LOCKING, Locks
from meshlb.redis.clients.pipeline import PendingReply, Pipeline, Work
from meshlb.redis.commands.answering import answer, call_of, plan_of
from meshlb.redis.commands.blocking import NoReplyError
from meshlb.redis.commands.running import Call, may_run_now, run_now
from meshlb.redis.commands.scripting import calls_unknown_script
from meshlb.redis.keys.attempts import NeedsTask
from meshlb.redis.keys.changes import (
    CombinedChange,
    CommandError,
    CommandPlan,
    KeyEdit,
    KeyOutcome,
    several_keys,
)
from meshlb.redis.keys.keyspace import Keyspace, failure, reply_of
from meshlb.redis.protocol import resp
from meshlb.redis.protocol.replies import ErrorReply, Reply, write, written
from meshlb.redis.protocol.resp import (
    ReplyDialect,
    Request,
    RequestError,
    RequestLimits,
    RequestReader,
)
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.pubsub.payloads import MESSAGE_BYTES_MAX
from meshlb.redis.transactions.atomic import carry_out_in_order
from meshlb.redis.turns import TURN_S_MAX
from meshlb.redis.upgrade.client_handover import (
    STATE_BYTES_MAX,
    ParkedClient,
    can_move,
    restore,
    state_of,
)

if TYPE_CHECKING:
    from meshlb.redis.clients.tls import RedisTlsStream

OUTBOX_BYTES_MAX: Final = 32 * 1024 * 1024
"""The most bytes queued for a subscriber; beyond it, it is disconnected, as with Redis."""

UNREAD_BYTES_MAX: Final = 1024 * 1024
"""While more than this is queued for a client, its next request has to wait.

One reply may be larger: MGET returns many values at once.
"""

ARGUMENTS_MAX: Final = 256 * 1024
"""The most arguments of a request; more end the connection. It is this high because a client renews
all its subscriptions at once after a reconnect."""

REQUEST_BYTES_MAX: Final = MESSAGE_BYTES_MAX + 64 * 1024
"""Size of one request; a larger one ends the connection."""

UNAUTHENTICATED_BYTES_MAX: Final = 16 * 1024
"""Size of a request before the client has given the password; a larger one ends the connection."""

UNAUTHENTICATED_S: Final = 10.0
"""How long a client may take to give the password before it is disconnected.

Requests that it has sent by then may take as long again to be answered.
"""

REQUEST_LIMITS: Final = RequestLimits(ARGUMENTS_MAX, REQUEST_BYTES_MAX)
UNAUTHENTICATED_LIMITS: Final = RequestLimits(16, UNAUTHENTICATED_BYTES_MAX)

REQUESTS_PER_TURN_MAX: Final = 64
"""Requests of one client that are answered before other tasks get their turn."""

WAITS_PER_READ: Final = 2
"""How many of the PUBLISH requests of one read wait until the reactor has served other clients.

Waiting lets an earlier SUBSCRIBE of another client run first. The first PUBLISH waits for the
current batch. The others may have arrived after that began, so together they wait for the next.
"""

CLOSE_TIMEOUT_S: Final = 5.0
"""How long a client may take to finish sending, read the last reply, and disconnect."""

ORPHANED_S_MAX: Final = 2.0
"""How long requests still begin on a broken connection; later they could undo new writes."""

PEEK_S: Final = 5.0
"""How often to check whether a blocked client is gone, if it has sent more requests."""

READ_BYTES: Final = 16 * 1024
"""How much is parsed before others get their turn: it may be thousands of arguments."""

UNAUTHENTICATED_READ_BYTES: Final = 64 * 1024
"""How much is read at a time from an unauthenticated client, which may send only little.

Bytes that are unread when the connection ends could cost the client the last reply, which says why.
"""

WRITE_BYTES: Final = 256 * 1024
"""How much is joined for one write; a longer message is written separately."""

AHEAD_BYTES_MAX: Final = 1024 * 1024
"""The most bytes read ahead while earlier requests are unanswered; more wait in the kernel."""

RECENT_READS_MAX: Final = 4_096
RECENT_READ_BYTES_MAX: Final = 256
"""Number of requests in `_recent_reads`, and the size of the longest one."""

_recent_reads: dict[bytes, CommandPlan] = {}
"""Plans of read-only requests, by their bytes: clients read the same sessions again and again."""


class Connection:
    """The connection of one client.

    Attributes:
        address: the client's IP address; empty if the connection was reset before it was accepted.
        is_finished: the client has all replies, and the connection is shut down or parked.
        parked: the connection for another process to take over; None if it has ended.
        tls: the stream if it is encrypted; such a connection cannot move to another process.
    """

    def __init__(
        self,
        stream: "trio.SocketStream | RedisTlsStream",
        hub: Hub,
        keyspace: Keyspace | None,
        *,
        reactor: Reactor,
        counters: RedisCounters,
        pulse: StallDetector,
        strangers: Strangers,
        address: str,
        number: int,
        password: str | None,
    ) -> None:
        self._stream, self._hub, self._reactor = stream, hub, reactor
        self._counters, self._strangers = counters, strangers
        self._prepare_socket(pulse)
        self._client = ClientState(
            hub,
            keyspace,
            number=number,
            password=password,
            send=self.send,
            counters=counters,
            until_gone=self._until_gone,
            is_connected=self._liveness.is_reachable,
        )
        self.address, self._began_at = address, trio.current_time()
        self._sent_bytes = self._received_bytes = self._commands = 0
        self._ending: tuple[EndedBy, Cause | None] | None = None
        """The party that has ended the connection, and the error; None: this node cuts it."""
        self.is_finished = False
        self._departure: ClientDeparture | None = None
        """Set once the node has decided to disconnect the client or to hand it over."""
        self._task_request: Request = []
        """The last request that needed a task."""
        self.parked: ParkedClient | None = None
        self._blocking_scope = trio.CancelScope()
        """Scope in which a blocking command waits."""
        self._locks = Locks()
        self._outbox: deque[bytes] = deque()
        self._outbox_bytes = 0
        self._is_writer_idle = False
        """Whether the task that writes waits for `_queued`, so that the reactor may write."""
        self._queued, self._has_read = trio.Event(), trio.Event()
        self._scope, self._auth_timeout = trio.CancelScope(), trio.CancelScope()
        self._auth_deadline = 0.0
        """Time by which the client has to give the password."""
        self._prepare_requests()

    def _prepare_socket(self, pulse: StallDetector) -> None:
        stream = self._stream
        self.tls: RedisTlsStream | None = None
        self._sock: trio.socket.SocketType | socket.socket
        if isinstance(stream, trio.SocketStream):
            self._sock, self._liveness = stream.socket, ClientLiveness(stream.socket, pulse)
        else:
            self.tls, self._sock = stream, stream.channel
            self._liveness = TlsClientLiveness(
                stream.channel, pulse, self._has_tls_ended, lambda: stream.asked_at
            )
        self._descriptor = self._sock.fileno()
        self._is_broken = False
        """Whether a write has failed, so that further replies are dropped."""
        self._is_tls_read_scheduled = False

    def _prepare_requests(self) -> None:
        """Set up what the reactor and the task share to read requests and answer them in order."""
        self._reader = RequestReader(UNAUTHENTICATED_LIMITS)
        self._is_watched = False
        """Whether the reactor reads what the client sends."""
        self._pipeline = Pipeline()
        self._has_more = False
        """Whether the last read filled its buffer, so that there is probably more."""
        self._ahead_bytes = 0
        """Bytes that were read since all requests were last answered."""
        self._next: CommandPlan | Call | Work | None = None
        """The next request in executable form, if it has already been read."""
        self._is_submitting = False
        """Whether `Keyspace.ask` is running, which may report a refusal before it returns."""
        self._is_catch_up_scheduled = False
        self._waits_left = WAITS_PER_READ
        self._has_yielded = False
        """Whether the next request, a PUBLISH, has already waited for other clients' requests."""
        self._is_task_active = True
        """Whether the task of the connection writes the next reply, or the client is gone."""
        self._work: Work = self._leave
        self._has_work = trio.Event()

    def restore(self, state: dict[str, Any]) -> None:
        """Take over a client from another process, before `run`; see `upgrade.client_handover`."""
        self._reader.limits = REQUEST_LIMITS
        self._reader.add(restore(self._client, state))

    def restore_tally(self, state: dict[str, Any]) -> None:
        """Continue with the numbers that another process has counted for the access log."""
        tally = state.get("tally", (0.0, 0, 0, 0))  # Releases up to 0.3.2 do not send it.
        age_s, self._sent_bytes, self._received_bytes, self._commands = tally
        self._began_at -= age_s

    def log_line(self) -> ConnectionLine:
        """Return the line for the access log, once the connection has ended."""
        ended_by, error = self._ending or (EndedBy.NODE, None)
        is_refused = self._received_bytes and not (self._client.is_authenticated or error)
        return ConnectionLine(
            PROTOCOL,
            self.address,
            ended_by,
            duration_s=trio.current_time() - self._began_at,
            sent_bytes=self._sent_bytes,
            received_bytes=self._received_bytes,
            failure=Reason.LOGIN_REFUSED if is_refused else None,
            error=Cause.DENIED if is_refused else error,
            counts=(("commands", self._commands),),
        )

    def _note_end(self, by: EndedBy, error: Cause | None = None) -> None:
        self._ending = self._ending or (by, error)

    @property
    def password_given(self) -> bytes:
        """The digest of the client's password."""
        return self._client.password_given

    def use_passwords(self, digests: tuple[bytes, ...]) -> None:
        """Accept the passwords with these digests from now on; without any, require none."""
        self._client.use_passwords(digests)
        self._lift_limits()

    def send(self, encoded: bytes) -> None:
        """Queue a message for the client; disconnect it if too much is queued."""
        if self._outbox_bytes + len(encoded) <= OUTBOX_BYTES_MAX:
            self._queue(encoded)
        elif not self._scope.cancel_called:
            self._hub.counters.cut_off += 1
            self._note_end(EndedBy.NODE, Cause.CLIENT_TIMEOUT)
            self._scope.cancel()

    def cut(self) -> None:
        """End the connection immediately, whatever is under way."""
        self._note_end(EndedBy.NODE)
        self._scope.cancel()

    @property
    def owes_bytes(self) -> bool:
        """Whether the connection is open, and its client has yet to acknowledge something."""
        return self._sock.fileno() >= 0 and unacked_bytes(self._sock) > 0

    def cut_for_move(self) -> None:
        """Like `cut`, but reset the connection if a FIN would wait until the address has left."""
        self.cut()
        if self.owes_bytes:
            disconnect(self._sock.fileno())

    def _queue(self, encoded: bytes) -> None:
        if not self._outbox:
            self._reactor.call_after_batch(self._flush)
        self._outbox.append(encoded)
        self._outbox_bytes += len(encoded)

    async def run(self) -> None:
        """Serve the client until it leaves, its connection breaks, or it is cut off."""
        ASKER.set(self._liveness.is_waiting)
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._write)
                    await self._serve()
                    self._note_end(EndedBy.NODE if self._client.has_to_go else EndedBy.CLIENT)
                    await self._client.unsubscribe_all()
                    nursery.cancel_scope.deadline = trio.current_time() + CLOSE_TIMEOUT_S
                    self._client.is_leaving = True
                    self._queued.set()
        except* (trio.BrokenResourceError, trio.ClosedResourceError):
            self._note_end(EndedBy.CLIENT)
        finally:
            await self.close()

    async def close(self) -> None:
        """Release the socket and the subscriptions, also in a cancelled task; `run` does so too."""
        self._strangers.discard(self._scope.cancel)
        with trio.CancelScope(shield=True):  # This takes a turn for every few hundred names.
            try:
                await self._client.unsubscribe_all()
            finally:
                self.is_finished = True  # The server still lists it after its socket has closed.
                await self._stream.aclose()

    async def _until_gone(self) -> None:
        """Wait until the client disconnects or has to go, during a blocking command."""
        stream = self._stream
        with trio.CancelScope() as self._blocking_scope, contextlib.suppress(OSError):
            if self._client.has_to_go or self._is_broken:
                return
            if isinstance(stream, trio.SocketStream):
                while await stream.socket.recv(1, socket.MSG_PEEK):  # It has sent more.
                    if not self._liveness.is_reachable():
                        return
                    await trio.sleep(PEEK_S)
                return
            while not stream.has_ended():
                with trio.move_on_after(PEEK_S):  # `ClientLiveness` may read the end first.
                    if not stream.may_read_ahead:
                        if not self._liveness.is_reachable():
                            return
                        await trio.sleep_forever()
                    await trio.lowlevel.wait_readable(stream.channel)

    # Disconnecting the client: see `draining` -----------------------------------------------

    @property
    def surplus_rank(self) -> tuple[bool, int]:
        """The order of a rebalance: oldest first, but clients that use blocking commands last."""
        return self._client.has_waited, self._client.number

    @property
    def host(self) -> str:
        """The IP address of this machine that the client has connected to; empty once closed."""
        return local_host(self._sock.fileno())

    @property
    def has_subscriptions(self) -> bool:
        """Whether the client has any subscription."""
        return self._client.has_subscriptions

    @property
    def _is_busy(self) -> bool:
        """Whether a reply or message is still due, or a request has arrived only in part."""
        return self._has_pending_output or not self._reader.is_between

    @property
    def _has_pending_output(self) -> bool:
        """Whether a reply or message is still due."""
        is_subscribed = self._client.has_subscriptions
        return bool(
            self._is_task_active
            or self._next is not None
            or self._pipeline
            or self._outbox_bytes
            or (is_subscribed and not self._hub.turns.is_idle)
        )

    @property
    def _holds_state(self) -> bool:
        """Whether the client is in a transaction, watches keys, or holds a lock."""
        return self._client.transaction.has_begun or self._locks.are_held

    def is_held_up(self, way: ClientExit) -> bool:
        """Return whether the connection can neither move nor end until the client does something.

        The client has to read, to send the rest of a large request, or to end its transaction.
        """
        if self.is_finished:
            return False
        is_idle = not self._is_task_active and self._next is None and not self._pipeline
        is_unfinished = not self._reader.is_between or self._holds_state
        return bool(self._outbox_bytes) or (
            is_idle and is_unfinished and self._bytes_to_hand_over(way) is None
        )

    def _bytes_to_hand_over(self, way: ClientExit) -> bytes | None:
        """Return the partial request to hand over in an upgrade; None if the client cannot move."""
        if self.tls is not None:
            return None
        unparsed = self._reader.begun(STATE_BYTES_MAX)
        return unparsed if unparsed is not None and can_move(self._client, way, unparsed) else None

    def ask_to_go(self, way: ClientExit) -> ClientDeparture:
        """Start to disconnect the client, and end the wait of its blocking command."""
        if self._departure is None:
            # A TLS connection cannot move, so at best its client reconnects.
            possible = way if self.tls is None else min(way, ClientExit.BACK)
            self._departure = ClientDeparture(self._liveness.silent_s(), possible)
            self._client.has_to_go = True
            self._blocking_scope.cancel()
            if self._awaits_handover:
                self._unwatch()
        if way is ClientExit.ELSEWHERE:
            self._locks.poll()
        return self._departure

    @property
    def may_reconnect(self) -> bool:
        """Whether the client would lose nothing with its connection, and was not asked to go."""
        is_going = self._departure is not None or self._client.is_leaving
        return not (is_going or self._holds_state or self.has_subscriptions)

    def let_stay(self) -> None:
        """Cancel a disconnect that `ask_to_go(ClientExit.BACK)` has started."""
        self._departure, self._client.has_to_go = None, False

    def go_at_pause(self) -> None:
        """Once all replies are sent, park the client for an upgrade, or close it if it pauses."""
        assert self._departure is not None
        if self._has_pending_output or self.is_finished:
            return
        if (unparsed := self._bytes_to_hand_over(self._departure.way)) is not None:
            self._park(unparsed)
        elif self._departure.is_at_pause and not (self._is_busy or self._holds_state):
            self._end()

    @property
    def _awaits_handover(self) -> bool:
        """Whether to stop reading, because the node's next process will take over the client."""
        if self._departure is None or not self._reader.is_between:
            return False
        return can_move(self._client, self._departure.way)

    @property
    def _may_repeat_request(self) -> bool:
        """Whether the next process can repeat the last request as if it had arrived there."""
        is_last = self._next is None and self._reader.is_between and not self._outbox_bytes
        # `$` stands for the end of a stream now; later it would skip entries.
        if self._departure is None or not is_last or b"$" in self._task_request:
            return False
        return can_move(self._client, self._departure.way, _encoded(self._task_request))

    def _park(self, unparsed: bytes) -> None:
        """Leave the connection, which stays open, to the next process."""
        self._unwatch()
        self._is_task_active = self.is_finished = True
        sock = socket.socket(fileno=os.dup(self._descriptor))
        age_s = trio.current_time() - self._began_at
        tally = age_s, self._sent_bytes, self._received_bytes, self._commands
        self.parked = ParkedClient(sock, state_of(self._client, unparsed) | {"tally": tally})
        self._scope.cancel()

    def _note_reply(self, departure: ClientDeparture) -> None:
        """Note that the client was sent a reply, and disconnect it if this is a good moment."""
        departure.answered()
        if self._awaits_handover:
            self.go_at_pause()
            return
        closes_now = departure.skips_pause or self._client.has_waited
        if closes_now and not self._is_busy and (departure.is_forced or not self._holds_state):
            self._end()

    def _end(self) -> None:
        """End the connection, unless the client has just sent something."""
        if self._receive():
            self._begin_all()
            return
        self.is_finished = True
        with contextlib.suppress(OSError):  # Immediately, before it sends more.
            self._sock.shutdown(socket.SHUT_WR)
        self._run_in_task(self._leave)

    # Requests that need a task -----------------------------------------------------------

    async def _serve(self) -> None:
        """Answer requests until the client leaves or ends its side."""
        if not self._client.is_authenticated:
            self._auth_deadline = trio.current_time() + UNAUTHENTICATED_S
            self._reactor.schedule(self, self._auth_deadline)
            self._strangers.add(self._scope.cancel)
        with self._auth_timeout:
            while not self._client.is_leaving:
                self._lift_limits()
                work = await self._next_work()
                try:
                    await self._reply_with(await work())
                    if not self._pipeline:
                        await self._answer_all()
                except NoReplyError:
                    if self._may_repeat_request:
                        self._commands -= 1  # The next process counts it.
                        self._park(_encoded(self._task_request))
                    return
                except RequestError as error:
                    self._queue(resp.error(f"ERR Protocol error: {error}"))
                    self._note_end(EndedBy.NODE, Cause.BAD_REQUEST)
                    return

    def _lift_limits(self) -> None:
        """Lift the limits for unauthenticated clients, once the client has given the password."""
        if self._client.is_authenticated and self._reader.limits is not REQUEST_LIMITS:
            self._reader.limits = REQUEST_LIMITS
            self._strangers.discard(self._scope.cancel)

    def check_deadline(self, now: float) -> float | None:
        """Stop waiting for the password, unless a request that came in time is still unanswered."""
        if self._client.is_authenticated:
            return None
        if self._is_task_active and now < self._auth_deadline + UNAUTHENTICATED_S:
            return now
        self._note_end(EndedBy.TIMEOUT)
        self._auth_timeout.cancel()
        return None

    async def _next_work(self) -> Work:
        """Let the reactor answer requests until one needs this task."""
        self._has_work, self._is_task_active = trio.Event(), False
        try:
            self._catch_up()
            await self._has_work.wait()
        finally:
            self._is_task_active = True
            self._unwatch()
        return self._work

    async def _answer_all(self) -> None:
        """Answer the requests that have arrived, up to one that needs no task."""
        for number in itertools.count(2):  # `_serve` has answered the first one.
            if self._client.is_leaving:
                return
            self._lift_limits()  # Larger requests may have come with the password.
            request = self._peek_request()
            if request is None or isinstance(request, tuple):
                return
            self._next = None
            await self._reply_with(await request())
            if number % REQUESTS_PER_TURN_MAX == 0:
                await trio.lowlevel.checkpoint()

    # Requests that need no task ----------------------------------------------------------

    def _watch(self) -> None:
        if not (self._is_watched or (self._departure and self._awaits_handover)):
            self._is_watched = True
            self._reactor.register(self._descriptor, self.on_event)
            self._take_unread_soon()

    def _read_tls(self) -> bytes:
        assert self.tls is not None
        chunk = self.tls.read()
        self._take_unread_soon()
        return chunk

    def _has_tls_ended(self) -> bool:
        assert self.tls is not None
        has_ended = self.tls.has_ended()
        self._take_unread_soon()
        return has_ended

    def _take_unread_soon(self) -> None:
        """Have `on_event` called for what TLS has read ahead, which the reactor cannot see."""
        if self.tls is not None and self.tls.has_unread and not self._is_tls_read_scheduled:
            self._is_tls_read_scheduled = True
            self._reactor.call_after_batch(self._take_unread)

    def _take_unread(self) -> None:
        self._is_tls_read_scheduled = False
        if self._is_watched:
            self.on_event(READ)
            self._take_unread_soon()

    def _unwatch(self) -> None:
        if self._is_watched:
            self._is_watched = False
            self._reactor.unregister(self._descriptor)

    def abort(self) -> None:
        """End the connection because of a bug."""
        self._scope.cancel()

    def on_event(self, event: int) -> None:
        """Handle what the client has sent, or that it is gone."""
        if self._next is not None:
            self._unwatch()  # Further requests can wait in the kernel.
        elif self._receive():
            self._begin()

    def _begin(self) -> None:
        """Start what has arrived: usually a single request on one key, with no other pending."""
        is_busy = self._pipeline or self._outbox_bytes or self._departure is not None
        plan = None if is_busy else self._peek_request()
        if isinstance(plan, Call) and not self._is_turn_of(plan):
            return
        if not isinstance(plan, CommandPlan) or not self._reader.is_between:
            self._begin_all()
            return
        self._next, self._ahead_bytes = None, 0
        reply = self._reply_at_once(plan) if plan.may_overlap else None
        if reply is None:
            self._pipeline.add(plan)
            self._submit_all()
        else:
            self._send_now(reply)

    def _receive(self) -> bool:
        """Read what the client has sent; return whether there was anything."""
        if self._departure and self._awaits_handover:
            return False
        size_bytes = READ_BYTES if self._client.is_authenticated else UNAUTHENTICATED_READ_BYTES
        try:
            chunk = os.read(self._descriptor, size_bytes) if self.tls is None else self._read_tls()
        except (BlockingIOError, InterruptedError):
            return False
        except OSError:
            chunk = b""
        if self._departure is not None:
            self._departure.asked()
        read_bytes = len(chunk)
        self._has_more = read_bytes >= size_bytes
        self._waits_left = WAITS_PER_READ
        self._ahead_bytes += read_bytes
        self._received_bytes += read_bytes
        if not chunk:
            self._next = self._leave
        elif read_bytes <= RECENT_READ_BYTES_MAX and self._reader.is_between:
            known = _recent_reads.get(chunk)
            self._next = known if known is not None and self._client.may_read else None
        if self._next is None:
            self._reader.add(chunk)
        elif chunk:
            self._counters.commands += 1
            self._commands += 1
        return True

    def _peek_request(self) -> CommandPlan | Call | Work | None:
        """Return the next request in executable form, or None if it has not arrived completely."""
        if self._next is None:
            self._next = self._read()
        return self._next

    def _read(self) -> CommandPlan | Call | Work | None:
        try:
            request = self._reader.next()
        except RequestError as error:
            return partial(_raise, error)
        if request is None:
            return None
        if self._client.may_have_lost_scripts and calls_unknown_script(request):
            # A client that has loaded the script does not expect NOSCRIPT, least of all within a
            # transaction. It loads its scripts again on a new connection.
            self._note_end(EndedBy.NODE)
            return self._leave
        if len(request) in LOCKING or self._departure is not None:
            self._locks.note(self._client.keyspace, request)
        call = call_of(self._client, request)
        if not isinstance(call, ErrorReply):
            self._counters.commands += 1
            self._commands += 1
        plan = plan_of(self._client, call)
        if plan is None:
            if not isinstance(call, ErrorReply) and may_run_now(self._client, call):
                return call
            self._task_request = request
            return partial(answer, self._client, call)
        sent = self._reader.small
        if plan.may_overlap and sent is not None and len(sent) <= RECENT_READ_BYTES_MAX:
            cache(_recent_reads, sent, plan, RECENT_READS_MAX)
        return plan

    def _begin_all(self) -> None:
        """Start all requests that have arrived, up to one that has to wait."""
        replies: list[bytes] = []
        unread_bytes = self._outbox_bytes
        count, until = 0, time.perf_counter() + TURN_S_MAX
        if not self._pipeline:
            self._ahead_bytes = 0
        while isinstance(request := self._peek_request_until(until), tuple) and (
            count < REQUESTS_PER_TURN_MAX and unread_bytes <= UNREAD_BYTES_MAX
        ):
            if isinstance(request, Call):
                if self._pipeline or not self._is_turn_of(request):
                    break
                self._send_now(b"".join(replies))  # Messages that it sends come after them.
                self._next = None
                reply = self._run_now(request)
                if not isinstance(reply, bytes):
                    self._run_in_task(reply)
                    return
                replies = [reply]
                if request.command.is_last:  # PUBLISH: queue the reply behind the message.
                    self._queue(replies.pop())
                unread_bytes += len(reply)
            elif (
                request.may_overlap
                and not self._pipeline
                and (found := self._reply_at_once(request)) is not None
            ):
                self._next = None
                replies.append(found)
                unread_bytes += len(found)
            elif self._pipeline.has_room and self._ahead_bytes <= AHEAD_BYTES_MAX:
                self._next = None
                self._pipeline.add(request)
            else:
                break
            # Running out of time ends the turn, just as the limit on requests does.
            count = REQUESTS_PER_TURN_MAX if time.perf_counter() > until else count + 1
        if replies:
            self._send_now(b"".join(replies))
        if request is None or count < REQUESTS_PER_TURN_MAX:
            self._submit_all()
        if request is None:
            self._watch()
            if self._departure is not None:
                self._note_reply(self._departure)
        elif self._outbox_bytes > UNREAD_BYTES_MAX:
            pass  # The task that writes continues once the client has read.
        elif count == REQUESTS_PER_TURN_MAX or unread_bytes > UNREAD_BYTES_MAX:
            self._catch_up_soon()
        elif not self._pipeline and not isinstance(request, tuple):
            self._next = None
            self._run_in_task(request)

    def _peek_request_until(self, until: float) -> CommandPlan | Call | Work | None:
        """Like `_peek_request`, but read more until that time, to fill a non-empty pipeline."""
        while (request := self._peek_request()) is None:
            is_over = not self._pipeline or time.perf_counter() > until
            if is_over or not self._has_more or not self._receive():
                break
        return request

    def _is_turn_of(self, call: Call) -> bool:
        """Return whether a request may run now; if not, retry it after this pass of the reactor."""
        is_turn = self._has_yielded or not (call.command.is_last and self._waits_left)
        self._has_yielded = not is_turn
        if not is_turn:
            self._waits_left -= 1
            self._catch_up_soon()
        return is_turn

    def _run_now(self, call: Call) -> bytes | Work:
        """Return the reply to a request that concerns no key, or the work that produces it."""
        reply, dialect = run_now(self._client, call), self._client.dialect
        if type(reply) is not int and isinstance(reply, Awaitable):  # That check is slow.
            return partial(_write_late, reply, dialect)
        return written(reply, dialect) or partial(write, reply, dialect)

    def _reply_at_once(self, plan: CommandPlan) -> bytes | None:
        """Return the reply to a read if this node is certain of the current value, else None."""
        assert self._client.keyspace is not None
        outcome = self._client.keyspace.at_once(plan.steps[0])
        reply = None if outcome is None else self._reply(plan, outcome)
        return reply if isinstance(reply, bytes) else None

    def _submit_all(self) -> None:
        """Submit all requests of the pipeline that may run now."""
        while self._outbox_bytes <= UNREAD_BYTES_MAX and (batch := self._pipeline.begin()):
            step = batch[0].plan.steps[0] if len(batch) == 1 else _combined(batch)
            if step.change is several_keys:
                self._leave_to_task(batch)
                self._catch_up_soon()
            else:
                self._submit(batch, step)

    def _submit(self, batch: Sequence[PendingReply], step: KeyEdit) -> None:
        assert self._client.keyspace is not None
        self._is_submitting = True
        token = ASKER.set(self._liveness.is_waiting)
        self._client.keyspace.ask(step, partial(self._on_outcome, batch))
        ASKER.reset(token)
        self._is_submitting = False

    def _on_outcome(
        self, batch: Sequence[PendingReply], outcome: KeyOutcome | NeedsTask | Exception
    ) -> None:
        """Send the replies to the requests in `batch`, with others that are ready by now."""
        try:
            self._set_replies(batch, outcome)
            if self._pipeline.is_idle and not self._is_submitting:
                self._catch_up()
            else:
                self._catch_up_soon()
        except Exception:  # The caller has other clients to answer.
            end_failed(self)

    def _set_replies(
        self, batch: Sequence[PendingReply], outcome: KeyOutcome | NeedsTask | Exception
    ) -> None:
        """Give each request of `batch` its part of `outcome`, or leave them all to the task."""
        is_refused = len(batch) > 1 and isinstance(outcome, CommandError)
        if isinstance(outcome, NeedsTask) or is_refused:
            self._leave_to_task(batch)
        elif len(batch) == 1 or isinstance(outcome, Exception):
            for pending in batch:
                self._pipeline.answer(pending, self._reply(pending.plan, outcome))
        else:
            assert isinstance(outcome.reply, list)
            events = outcome.events
            for pending, reply in zip(batch, outcome.reply, strict=True):
                each = KeyOutcome(None, reply, events)
                self._pipeline.answer(pending, self._reply(pending.plan, each))
                events = ()

    def _leave_to_task(self, batch: Sequence[PendingReply]) -> None:
        work: bytes | Work = partial(self._carry_out, [pending.plan for pending in batch])
        for pending in batch:
            self._pipeline.answer(pending, work)
            work = b""  # The work of the first request sends the replies of all.

    async def _carry_out(self, plans: Sequence[CommandPlan]) -> bytes:
        async def send_replies(replies: Sequence[Reply]) -> None:
            encoded = [await write(reply, self._client.dialect) for reply in replies]
            await self._reply_with(b"".join(encoded))

        assert self._client.keyspace is not None
        await carry_out_in_order(self._client.keyspace, plans, send_replies)
        return b""

    def _reply(self, plan: CommandPlan, outcome: KeyOutcome | Exception) -> bytes | Work:
        """Return the encoded reply, or `Work` that encodes it or raises the error in the task."""
        dialect = self._client.dialect
        if isinstance(outcome, (CommandError, ValuesError)):  # `isinstance` is slower with a union.
            reply: Reply = failure(outcome)
        elif isinstance(outcome, Exception):
            return partial(_raise, outcome)
        else:
            if outcome.events:
                assert self._client.keyspace is not None
                self._client.keyspace.announce(plan.steps[0].key, outcome.events)
            reply = reply_of(plan, [outcome.reply])
        return written(reply, dialect) or partial(write, reply, dialect)

    def _catch_up_soon(self) -> None:
        if not self._is_catch_up_scheduled:
            self._is_catch_up_scheduled = True
            self._reactor.call_after_batch(self._catch_up_late)

    def _catch_up_late(self) -> None:
        self._is_catch_up_scheduled = False
        if not (self._has_yielded and self._publish_alone()):
            self._catch_up()

    def _publish_alone(self) -> bool:
        """Run the PUBLISH that has waited; return False if there may be more to do than that."""
        is_busy = self._outbox_bytes or self._departure is not None or not self._is_watched
        if is_busy or not self._reader.is_between:
            return False
        call, self._next, self._has_yielded, self._ahead_bytes = self._next, None, False, 0
        assert isinstance(call, Call)
        reply = self._run_now(call)
        if isinstance(reply, bytes):
            self._queue(reply)
        else:
            self._run_in_task(reply)
        return True

    def _catch_up(self) -> None:
        """Send the replies that are next in order, and start requests that had to wait for them."""
        if self._is_task_active:
            return
        replies, work = self._pipeline.pop_ready()
        if replies:
            self._send_now(replies)
        if work is not None:
            self._run_in_task(work)
        elif not self._is_idle:
            self._begin_all()
        elif self._departure is not None:
            self._note_reply(self._departure)

    @property
    def _is_idle(self) -> bool:
        """Whether all replies are sent, and the reactor reports further requests."""
        has_input = self._next is not None or not self._reader.is_between
        return self._is_watched and not has_input and not self._pipeline

    def _run_in_task(self, work: Work) -> None:
        """Let the connection's task run `work`; the reactor stops reading until it is idle."""
        self._is_task_active = True
        self._unwatch()
        self._work = work
        self._has_work.set()

    async def _leave(self) -> bytes:
        """Note that the client has ended its side."""
        self._client.is_leaving = True
        return b""

    # Replies -----------------------------------------------------------------------------

    def _send_now(self, encoded: bytes) -> None:
        """Write what the kernel accepts immediately, if nothing else is queued; queue the rest."""
        if not self._outbox_bytes:
            encoded = self._write_some(encoded)
        if encoded:
            self._queue(encoded)

    def _write_some(self, encoded: bytes) -> bytes:
        """Write what the kernel accepts immediately, and return the rest."""
        if not encoded or self._is_broken:
            return encoded
        if self.tls is None:
            sent_bytes = write_some(self._descriptor, encoded)
        else:
            sent_bytes = self.tls.write_some(encoded)
        self._sent_bytes += sent_bytes
        return encoded[sent_bytes:]

    def _flush(self) -> None:
        """Write all that is queued at once. Wake the task that writes if anything is left."""
        if not self._is_writer_idle or self._scope.cancel_called:
            return
        if self._outbox_bytes > WRITE_BYTES:  # Subscribers share a long message: do not copy it.
            self._queued.set()
            return
        try:
            rest = self._write_some(b"".join(self._outbox))
            self._outbox.clear()
            self._outbox_bytes = len(rest)
            if rest:
                self._outbox.append(rest)
                self._queued.set()
            elif self._departure is not None:
                self._note_reply(self._departure)
        except Exception:
            end_failed(self)

    async def _reply_with(self, encoded: bytes) -> None:
        """Queue a reply, and wait until the client has read most of what is queued."""
        self._queue(encoded)
        while self._outbox_bytes > UNREAD_BYTES_MAX:
            self._has_read = trio.Event()
            await self._has_read.wait()

    async def _send_or_drop(self, encoded: bytes) -> None:
        """Write replies. If the client has closed, its requests still run for a short time."""
        if self._is_broken:
            return
        try:
            await self._stream.send_all(encoded)
        except trio.BrokenResourceError:
            if not self._liveness.is_waiting():
                raise
            self._is_broken = True
            self._note_end(EndedBy.CLIENT)
            self._scope.deadline = trio.current_time() + ORPHANED_S_MAX - self._liveness.silent_s()
            self._blocking_scope.cancel()
        else:
            self._sent_bytes += len(encoded)

    async def _write(self) -> None:
        """Write what `_flush` has left, and all that is queued meanwhile.

        When the client leaves, send the last reply and then close this side.
        """
        while self._outbox or not self._client.is_leaving:
            if not self._outbox:
                self._queued, self._is_writer_idle = trio.Event(), True
                try:
                    await self._queued.wait()
                finally:
                    self._is_writer_idle = False
                continue
            batch = [self._outbox.popleft()]
            size_bytes = len(batch[0])
            while self._outbox and size_bytes + len(self._outbox[0]) <= WRITE_BYTES:
                batch.append(self._outbox.popleft())
                size_bytes += len(batch[-1])
            await self._send_or_drop(b"".join(batch))
            self._outbox_bytes -= size_bytes
            if self._departure is not None:
                self._note_reply(self._departure)
            if self._outbox_bytes <= UNREAD_BYTES_MAX < self._outbox_bytes + size_bytes:
                self._has_read.set()
                self._catch_up_soon()
        await self._stream.send_eof()
        self.is_finished = True
        # To close a socket with unread bytes resets the connection, and loses the last reply.
        while await self._stream.receive_some(UNAUTHENTICATED_READ_BYTES):
            pass


def _encoded(request: Request) -> bytes:
    return resp.array([*map(resp.bulk, request)])


async def _write_late(reply: Awaitable[Reply], dialect: ReplyDialect) -> bytes:
    return await write(await reply, dialect)


async def _raise(error: Exception) -> NoReturn:
    raise error


def _combined(batch: Sequence[PendingReply]) -> KeyEdit:
    """Return one step for several requests; its change is `several_keys` if it needs a task."""
    key, changes = batch[0].key, [pending.plan.steps[0].change for pending in batch]
    is_one_key = several_keys not in changes and all(pending.key == key for pending in batch)
    return KeyEdit(key, CombinedChange(changes) if is_one_key else several_keys)
