"""Reads the requests of one Redis client, runs them, and keeps the replies in order.

Most requests concern one key. The reactor reads them, and writes their replies as soon as the
outcome is known, without switching to a task. A request of any other kind waits until those before
it are answered. If it does not have to wait for anything else, it runs immediately, so that the
requests of several clients run in the order of their arrival: a client that subscribes gets what
another client publishes right afterwards. All other requests are handed to the task of the
connection.

A subscriber that does not read is disconnected, as Redis does it. A client that does not read its
replies gets no further ones. Neither delays other clients.

`on_event` reads bytes, `_parse_request` gives each request one of three forms, and `_begin_all`
starts it:

    CommandPlan  on keys. A SET, for example, enters the `Pipeline`, and is submitted to consensus;
                 `_on_outcome` stores the reply, and `_advance` sends those that are next in order
    Call         on no key, such as PUBLISH: `_run_now` answers it
    Work         an async function, as for BLPOP: the task runs it in `_serve`

The first two are named tuples, so `isinstance(request, tuple)` means "can start without the task".

The `Outbox` writes the replies, the `ConnectionDrain` chooses when to disconnect the client
gracefully, and the `ConnectionTally` counts for the access log. To *park* a client is to leave its
open socket and its state to the next process in an upgrade.
"""

import contextlib
import itertools
import os
import socket
import time
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn

import trio

from meshlb.bounded import cache
from meshlb.core.consensus.value import ASKER
from meshlb.core.monitoring.connection_line import EndedBy
from meshlb.counters import RedisCounters
from meshlb.errors import Cause, ValuesError
from meshlb.net.containment import abort_after_bug
from meshlb.net.reactor import READ, Reactor
from meshlb.net.sockets.strangers import Strangers
from meshlb.net.sockets.tcp import disconnect, local_host, unacked_bytes
from meshlb.redis.clients.client import ClientState
from meshlb.redis.clients.connection_drain import ConnectionDrain
from meshlb.redis.clients.liveness import ClientLiveness, StallDetector, TlsClientLiveness
from meshlb.redis.clients.locks import LOCKING
from meshlb.redis.clients.outbox import UNREAD_BYTES_MAX, Outbox
from meshlb.redis.clients.pipeline import PendingReply, Pipeline, Work
from meshlb.redis.clients.tally import ConnectionTally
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
    ParkedClient,
    restore,
    state_of,
)

if TYPE_CHECKING:
    from meshlb.redis.clients.tls import RedisTlsStream

OUTBOX_BYTES_MAX: Final = 32 * 1024 * 1024
"""The most bytes queued for a subscriber; beyond it, it is disconnected, as with Redis."""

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
        client: the state that the client's commands have set, such as its login and subscriptions.
        drain: disconnects the client gracefully, or parks it.
        is_finished: the client has all replies, and the connection is shut down or parked.
        parked: the connection for another process to take over; None if it has ended.
        tally: the numbers for the access log.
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
        unauthenticated: Strangers,
        address: str,
        number: int,
        password: str | None,
    ) -> None:
        self._stream = stream
        self._reactor = reactor
        self._counters = counters
        self._unauthenticated = unauthenticated
        self._prepare_socket(pulse)
        self.client = ClientState(
            hub,
            keyspace,
            number=number,
            password=password,
            send=self.send,
            counters=counters,
            until_gone=self._wait_until_gone,
            is_connected=self._liveness.is_reachable,
        )
        self.address = address
        self.tally = ConnectionTally(self.client, address)
        self.is_finished = False
        self.parked: ParkedClient | None = None
        self._scope = trio.CancelScope()
        self._blocking_scope = trio.CancelScope()
        """Scope in which a blocking command waits."""
        self._auth_timeout = trio.CancelScope()
        self._auth_deadline = 0.0
        """Time by which the client has to give the password."""
        self._prepare_requests()
        self._outbox = Outbox(
            self,
            stream,
            self._descriptor,
            reactor=reactor,
            scope=self._scope,
            liveness=self._liveness,
            tally=self.tally,
        )
        self.drain = ConnectionDrain(
            self,
            self.client,
            reader=self._reader,
            outbox=self._outbox,
            liveness=self._liveness,
            has_tls=self.tls is not None,
        )

    def _prepare_socket(self, pulse: StallDetector) -> None:
        stream = self._stream
        self.tls: RedisTlsStream | None = None
        self._sock: trio.socket.SocketType | socket.socket
        if isinstance(stream, trio.SocketStream):
            self._sock = stream.socket
            self._liveness = ClientLiveness(stream.socket, pulse)
        else:
            self.tls = stream
            self._sock = stream.channel
            self._liveness = TlsClientLiveness(
                stream.channel, pulse, self._has_tls_ended, lambda: stream.asked_at
            )
        self._descriptor = self._sock.fileno()
        self._is_tls_read_scheduled = False

    def _prepare_requests(self) -> None:
        """Set up what the reactor and the task share to read requests and answer them in order."""
        self._reader = RequestReader(UNAUTHENTICATED_LIMITS)
        self._is_reading = False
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
        self._is_advance_scheduled = False
        self._waits_left = WAITS_PER_READ
        """How many more PUBLISH requests of the latest read wait for other clients' requests."""
        self._has_yielded = False
        """Whether the next request, a PUBLISH, has already waited for other clients' requests."""
        self._is_task_active = True
        """Whether the task of the connection writes the next reply, or the client is gone."""
        self._work: Work = self._leave
        self._has_work = trio.Event()
        self._task_request: Request = []
        """The last request that needed a task."""

    def restore(self, state: dict[str, Any]) -> None:
        """Take over a client from another process, before `run`; see `upgrade.client_handover`."""
        self._reader.limits = REQUEST_LIMITS
        self._reader.add(restore(self.client, state))

    def use_passwords(self, digests: tuple[bytes, ...]) -> None:
        """Accept the passwords with these digests from now on; without any, require none."""
        self.client.use_passwords(digests)
        self._lift_limits_after_login()

    def send(self, encoded: bytes) -> None:
        """Queue a message for the client; disconnect it if too much is queued."""
        if self._outbox.size_bytes + len(encoded) <= OUTBOX_BYTES_MAX:
            self._outbox.queue(encoded)
        elif not self._scope.cancel_called:
            self.client.hub.counters.cut_off += 1
            self.tally.note_end(EndedBy.NODE, Cause.CLIENT_TIMEOUT)
            self._scope.cancel()

    def cut(self) -> None:
        """End the connection immediately, whatever is under way."""
        self.tally.note_end(EndedBy.NODE)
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

    @property
    def host(self) -> str:
        """The IP address of this machine that the client has connected to; empty once closed."""
        return local_host(self._sock.fileno())

    async def run(self) -> None:
        """Serve the client until it leaves, its connection breaks, or it is cut off."""
        ASKER.set(self._liveness.is_waiting)
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._write)
                    await self._serve()
                    self.tally.note_end(EndedBy.NODE if self.client.has_to_go else EndedBy.CLIENT)
                    await self.client.unsubscribe_all()
                    nursery.cancel_scope.deadline = trio.current_time() + CLOSE_TIMEOUT_S
                    self.client.is_leaving = True
                    self._outbox.wake_writer()
        except* (trio.BrokenResourceError, trio.ClosedResourceError):
            self.tally.note_end(EndedBy.CLIENT)
        finally:
            await self.close()

    async def _write(self) -> None:
        """Run the outbox until the client leaves and has its last reply; then close this side."""
        await self._outbox.run(self.client)
        await self._stream.send_eof()
        self.is_finished = True
        # To close a socket with unread bytes resets the connection, and loses the last reply.
        while await self._stream.receive_some(UNAUTHENTICATED_READ_BYTES):
            pass

    def on_write_failed(self) -> None:
        """Let the requests of a client that has closed its connection run for a short time."""
        self.tally.note_end(EndedBy.CLIENT)
        self._scope.deadline = trio.current_time() + ORPHANED_S_MAX - self._liveness.silent_s()
        self._blocking_scope.cancel()

    async def close(self) -> None:
        """Release the socket and the subscriptions, also in a cancelled task; `run` does so too."""
        self._unauthenticated.discard(self._scope.cancel)
        with trio.CancelScope(shield=True):  # This yields after every few hundred names.
            try:
                await self.client.unsubscribe_all()
            finally:
                self.is_finished = True  # The server still lists it after its socket has closed.
                await self._stream.aclose()

    async def _wait_until_gone(self) -> None:
        """Wait until the client disconnects or has to go, during a blocking command."""
        stream = self._stream
        with trio.CancelScope() as self._blocking_scope, contextlib.suppress(OSError):
            if self.client.has_to_go or self._outbox.is_broken:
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

    # Called by the `ConnectionDrain` -----------------------------------------------------

    @property
    def is_answering(self) -> bool:
        """Whether a request that has been read still lacks its reply, or the client is gone."""
        return self._is_task_active or self._next is not None or bool(self._pipeline)

    def interrupt_blocking_command(self) -> None:
        """End the wait of a command such as BLPOP, if there is one."""
        self._blocking_scope.cancel()

    def park(self, unparsed: bytes) -> None:
        """Leave the open connection to the next process, which begins by parsing `unparsed`."""
        self.stop_reading()
        self._is_task_active = True
        self.is_finished = True
        sock = socket.socket(fileno=os.dup(self._descriptor))
        tally = self.tally.pack()
        self.parked = ParkedClient(sock, state_of(self.client, unparsed) | tally)
        self._scope.cancel()

    def end_if_silent(self) -> None:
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
        if not self.client.is_authenticated:
            self._auth_deadline = trio.current_time() + UNAUTHENTICATED_S
            self._reactor.schedule(self, self._auth_deadline)
            self._unauthenticated.add(self._scope.cancel)
        with self._auth_timeout:
            while not self.client.is_leaving:
                self._lift_limits_after_login()
                work = await self._next_work()
                try:
                    await self._outbox.queue_and_wait(await work())
                    if not self._pipeline:
                        await self._answer_all()
                except NoReplyError:
                    self._park_if_repeatable()
                    return
                except RequestError as error:
                    self._outbox.queue(resp.error(f"ERR Protocol error: {error}"))
                    self.tally.note_end(EndedBy.NODE, Cause.BAD_REQUEST)
                    return

    def _park_if_repeatable(self) -> None:
        """Leave a request that has ended without a reply to the next process, if possible."""
        if self._next is not None:  # A later request has been parsed already.
            return
        encoded = self.drain.request_to_repeat(self._task_request)
        if encoded is not None:
            self.tally.commands -= 1  # The next process counts it.
            self.park(encoded)

    def _lift_limits_after_login(self) -> None:
        """Lift the limits for unauthenticated clients, once the client has given the password."""
        if self.client.is_authenticated and self._reader.limits is not REQUEST_LIMITS:
            self._reader.limits = REQUEST_LIMITS
            self._unauthenticated.discard(self._scope.cancel)

    def check_deadline(self, now: float) -> float | None:
        """Stop waiting for the password, unless a request that came in time is still unanswered."""
        if self.client.is_authenticated:
            return None
        if self._is_task_active and now < self._auth_deadline + UNAUTHENTICATED_S:
            return now
        self.tally.note_end(EndedBy.TIMEOUT)
        self._auth_timeout.cancel()
        return None

    async def _next_work(self) -> Work:
        """Let the reactor answer requests until one needs this task."""
        self._has_work = trio.Event()
        self._is_task_active = False
        try:
            self._advance()
            await self._has_work.wait()
        finally:
            self._is_task_active = True
            self.stop_reading()
        return self._work

    async def _answer_all(self) -> None:
        """Answer the requests that have arrived, up to one that needs no task."""
        for number in itertools.count(2):  # `_serve` has answered the first one.
            if self.client.is_leaving:
                return
            self._lift_limits_after_login()  # Larger requests may have come with the password.
            request = self._peek_request()
            if request is None or isinstance(request, tuple):
                return
            self._next = None
            await self._outbox.queue_and_wait(await request())
            if number % REQUESTS_PER_TURN_MAX == 0:
                await trio.lowlevel.checkpoint()

    # Requests that need no task ----------------------------------------------------------

    def _start_reading(self) -> None:
        """Have the reactor read from the client, unless the next process is going to do that."""
        if not (self._is_reading or (self.drain.departure and self.drain.awaits_handover)):
            self._is_reading = True
            self._reactor.register(self._descriptor, self.on_event)
            self._read_tls_buffer_soon()

    def _read_tls(self) -> bytes:
        assert self.tls is not None
        chunk = self.tls.read()
        self._read_tls_buffer_soon()
        return chunk

    def _has_tls_ended(self) -> bool:
        assert self.tls is not None
        has_ended = self.tls.has_ended()
        self._read_tls_buffer_soon()
        return has_ended

    def _read_tls_buffer_soon(self) -> None:
        """Have `on_event` called for what TLS has read ahead, which the reactor cannot see."""
        if self.tls is not None and self.tls.has_unread and not self._is_tls_read_scheduled:
            self._is_tls_read_scheduled = True
            self._reactor.call_after_batch(self._read_tls_buffer)

    def _read_tls_buffer(self) -> None:
        self._is_tls_read_scheduled = False
        if self._is_reading:
            self.on_event(READ)
            self._read_tls_buffer_soon()

    def stop_reading(self) -> None:
        """Leave further requests in the kernel."""
        if self._is_reading:
            self._is_reading = False
            self._reactor.unregister(self._descriptor)

    def abort(self) -> None:
        """End the connection because of a bug."""
        self._scope.cancel()

    def on_event(self, event: int) -> None:
        """Handle what the client has sent, or that it is gone."""
        if self._next is not None:
            self.stop_reading()  # Further requests can wait in the kernel.
        elif self._receive():
            self._begin()

    def _begin(self) -> None:
        """Start what has arrived: usually a single request on one key, with no other pending."""
        is_busy = self._pipeline or self._outbox.size_bytes or self.drain.departure is not None
        plan = None if is_busy else self._peek_request()
        if isinstance(plan, Call) and not self._may_run_call(plan):
            return  # `_advance_after_batch` runs it.
        if not isinstance(plan, CommandPlan) or not self._reader.is_between:
            self._begin_all()
            return
        self._next = None
        self._ahead_bytes = 0
        reply = self._reply_at_once(plan) if plan.may_overlap else None
        if reply is None:
            self._pipeline.add(plan)
            self._submit_all()
        else:
            self._outbox.send_now(reply)

    def _receive(self) -> bool:
        """Read what the client has sent; return whether there was anything."""
        if self.drain.departure and self.drain.awaits_handover:
            return False
        size_bytes = READ_BYTES if self.client.is_authenticated else UNAUTHENTICATED_READ_BYTES
        try:
            chunk = os.read(self._descriptor, size_bytes) if self.tls is None else self._read_tls()
        except (BlockingIOError, InterruptedError):
            return False
        except OSError:
            chunk = b""  # A broken connection ends like one that the client has closed.
        if self.drain.departure is not None:
            self.drain.departure.asked()
        read_bytes = len(chunk)
        self._has_more = read_bytes >= size_bytes
        self._waits_left = WAITS_PER_READ
        self._ahead_bytes += read_bytes
        self.tally.received_bytes += read_bytes
        if not chunk:
            self._next = self._leave
        elif read_bytes <= RECENT_READ_BYTES_MAX and self._reader.is_between:
            # If these bytes are exactly a read that was planned lately, they need no parsing.
            cached = _recent_reads.get(chunk)
            self._next = cached if cached is not None and self.client.may_read else None
        if self._next is None:
            self._reader.add(chunk)
        elif chunk:  # A cached plan skips `_parse_request`, which counts all other commands.
            self._counters.commands += 1
            self.tally.commands += 1
        return True

    def _peek_request(self) -> CommandPlan | Call | Work | None:
        """Return the next request in executable form, or None if it has not arrived completely."""
        if self._next is None:
            self._next = self._parse_request()
        return self._next

    def _parse_request(self) -> CommandPlan | Call | Work | None:
        """Take the next complete request from the reader, and return its executable form."""
        try:
            request = self._reader.next()
        except RequestError as error:
            return partial(_raise, error)  # `_serve` reports it, behind the earlier replies.
        if request is None:
            return None
        if self.client.may_have_lost_scripts and calls_unknown_script(request):
            # A client that has loaded the script does not expect NOSCRIPT, least of all within a
            # transaction. It loads its scripts again on a new connection.
            self.tally.note_end(EndedBy.NODE)
            return self._leave
        if len(request) in LOCKING or self.drain.departure is not None:
            self.drain.locks.note(self.client.keyspace, request)
        call = call_of(self.client, request)
        if not isinstance(call, ErrorReply):
            self._counters.commands += 1
            self.tally.commands += 1
        plan = plan_of(self.client, call)
        if plan is None:
            if not isinstance(call, ErrorReply) and may_run_now(self.client, call):
                return call
            self._task_request = request
            return partial(answer, self.client, call)
        encoded = self._reader.small
        if plan.may_overlap and encoded is not None and len(encoded) <= RECENT_READ_BYTES_MAX:
            cache(_recent_reads, encoded, plan, RECENT_READS_MAX)
        return plan

    def _begin_all(self) -> None:
        """Start all requests that have arrived, up to one that has to wait."""
        replies: list[bytes] = []
        unread_bytes = self._outbox.size_bytes
        count = 0
        until = time.perf_counter() + TURN_S_MAX
        if not self._pipeline:
            self._ahead_bytes = 0
        while isinstance(request := self._peek_request_until(until), tuple) and (
            count < REQUESTS_PER_TURN_MAX and unread_bytes <= UNREAD_BYTES_MAX
        ):
            if isinstance(request, Call):
                # A request without a key waits until all those before it are answered.
                if self._pipeline or not self._may_run_call(request):
                    break
                self._outbox.send_now(b"".join(replies))  # Messages that it sends come after them.
                self._next = None
                reply = self._run_now(request)
                if not isinstance(reply, bytes):
                    self._run_in_task(reply)
                    return
                replies = [reply]
                if request.command.is_last:  # PUBLISH: queue the reply behind the message.
                    self._outbox.queue(replies.pop())
                unread_bytes += len(reply)
            elif (
                request.may_overlap
                and not self._pipeline
                and (read_reply := self._reply_at_once(request)) is not None
            ):
                self._next = None
                replies.append(read_reply)
                unread_bytes += len(read_reply)
            elif self._pipeline.has_room and self._ahead_bytes <= AHEAD_BYTES_MAX:
                self._next = None
                self._pipeline.add(request)
            else:
                break  # The pipeline is full, or too much has been read ahead.
            # Running out of time ends the time slice, just as the limit on requests does.
            count = REQUESTS_PER_TURN_MAX if time.perf_counter() > until else count + 1
        if replies:
            self._outbox.send_now(b"".join(replies))
        if request is None or count < REQUESTS_PER_TURN_MAX:
            self._submit_all()
        if request is None:  # All requests that have arrived were started.
            self._start_reading()
            if self.drain.departure is not None:
                self.drain.note_reply()
        elif self._outbox.size_bytes > UNREAD_BYTES_MAX:
            pass  # The outbox calls `advance_soon` once the client has read.
        elif count == REQUESTS_PER_TURN_MAX or unread_bytes > UNREAD_BYTES_MAX:
            self.advance_soon()  # Other clients are served first.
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

    def _may_run_call(self, call: Call) -> bool:
        """Return whether `call` may run now; if not, have it retried after the reactor's batch.

        Only a PUBLISH has to wait: see `WAITS_PER_READ`.
        """
        may_run = self._has_yielded or not (call.command.is_last and self._waits_left)
        self._has_yielded = not may_run
        if not may_run:
            self._waits_left -= 1
            self.advance_soon()
        return may_run

    def _run_now(self, call: Call) -> bytes | Work:
        """Return the reply to a request that concerns no key, or the work that produces it."""
        reply = run_now(self.client, call)
        dialect = self.client.dialect
        if type(reply) is not int and isinstance(reply, Awaitable):  # That check is slow.
            return partial(_write_late, reply, dialect)
        return written(reply, dialect) or partial(write, reply, dialect)

    def _reply_at_once(self, plan: CommandPlan) -> bytes | None:
        """Return the reply to a read if this node is certain of the current value, else None."""
        assert self.client.keyspace is not None
        outcome = self.client.keyspace.at_once(plan.steps[0])
        reply = None if outcome is None else self._reply(plan, outcome)
        return reply if isinstance(reply, bytes) else None

    def _submit_all(self) -> None:
        """Submit all requests of the pipeline that may run now."""
        while self._outbox.size_bytes <= UNREAD_BYTES_MAX and (batch := self._pipeline.begin()):
            step = batch[0].plan.steps[0] if len(batch) == 1 else _combined(batch)
            if step.change is several_keys:
                self._leave_to_task(batch)
                self.advance_soon()
            else:
                self._submit(batch, step)

    def _submit(self, batch: Sequence[PendingReply], step: KeyEdit) -> None:
        """Pass `step`, which stands for the requests in `batch`, to the keyspace."""
        assert self.client.keyspace is not None
        self._is_submitting = True
        token = ASKER.set(self._liveness.is_waiting)
        self.client.keyspace.ask(step, partial(self._on_outcome, batch))
        ASKER.reset(token)
        self._is_submitting = False

    def _on_outcome(
        self, batch: Sequence[PendingReply], outcome: KeyOutcome | NeedsTask | Exception
    ) -> None:
        """Send the replies to the requests in `batch`, with others that are ready by now."""
        try:
            self._set_replies(batch, outcome)
            if self._pipeline.is_idle and not self._is_submitting:
                self._advance()
            else:
                self.advance_soon()
        except Exception:  # The caller has other clients to answer.
            abort_after_bug(self)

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
                own_outcome = KeyOutcome(None, reply, events)
                self._pipeline.answer(pending, self._reply(pending.plan, own_outcome))
                events = ()  # The events of the whole change are announced only once.

    def _leave_to_task(self, batch: Sequence[PendingReply]) -> None:
        """Have the task run the requests of `batch`, once the earlier replies are sent."""
        work: bytes | Work = partial(self._carry_out, [pending.plan for pending in batch])
        for pending in batch:
            self._pipeline.answer(pending, work)
            work = b""  # The work of the first request sends the replies of all.

    async def _carry_out(self, plans: Sequence[CommandPlan]) -> bytes:
        async def send_replies(replies: Sequence[Reply]) -> None:
            encoded = [await write(reply, self.client.dialect) for reply in replies]
            await self._outbox.queue_and_wait(b"".join(encoded))

        assert self.client.keyspace is not None
        await carry_out_in_order(self.client.keyspace, plans, send_replies)
        return b""

    def _reply(self, plan: CommandPlan, outcome: KeyOutcome | Exception) -> bytes | Work:
        """Return the encoded reply, or `Work` that encodes it or raises the error in the task."""
        dialect = self.client.dialect
        if isinstance(outcome, (CommandError, ValuesError)):  # `isinstance` is slower with a union.
            reply: Reply = failure(outcome)
        elif isinstance(outcome, Exception):
            return partial(_raise, outcome)
        else:
            if outcome.events:
                assert self.client.keyspace is not None
                self.client.keyspace.announce(plan.steps[0].key, outcome.events)
            reply = reply_of(plan, [outcome.reply])
        return written(reply, dialect) or partial(write, reply, dialect)

    def advance_soon(self) -> None:
        """Send replies and start waiting requests after the reactor's current batch."""
        if not self._is_advance_scheduled:
            self._is_advance_scheduled = True
            self._reactor.call_after_batch(self._advance_after_batch)

    def _advance_after_batch(self) -> None:
        self._is_advance_scheduled = False
        if not (self._has_yielded and self._run_deferred_publish()):
            self._advance()

    def _run_deferred_publish(self) -> bool:
        """Run the PUBLISH that has waited; return False if there may be more to do than that."""
        is_busy = (
            self._outbox.size_bytes or self.drain.departure is not None or not self._is_reading
        )
        if is_busy or not self._reader.is_between:
            return False
        call = self._next
        self._next = None
        self._has_yielded = False
        self._ahead_bytes = 0
        assert isinstance(call, Call)
        reply = self._run_now(call)
        if isinstance(reply, bytes):
            self._outbox.queue(reply)
        else:
            self._run_in_task(reply)
        return True

    def _advance(self) -> None:
        """Send the replies that are next in order, and start requests that had to wait for them."""
        if self._is_task_active:
            return  # `_next_work` calls this again when the task is done.
        replies, work = self._pipeline.pop_ready()
        if replies:
            self._outbox.send_now(replies)
        if work is not None:
            self._run_in_task(work)
        elif not self._is_idle:
            self._begin_all()
        elif self.drain.departure is not None:
            self.drain.note_reply()

    @property
    def _is_idle(self) -> bool:
        """Whether all replies are sent, and the reactor reports further requests."""
        has_input = self._next is not None or not self._reader.is_between
        return self._is_reading and not has_input and not self._pipeline

    def _run_in_task(self, work: Work) -> None:
        """Let the connection's task run `work`; the reactor stops reading until it is idle."""
        self._is_task_active = True
        self.stop_reading()
        self._work = work
        self._has_work.set()

    async def _leave(self) -> bytes:
        """Note that the client has ended its side."""
        self.client.is_leaving = True
        return b""


async def _write_late(reply: Awaitable[Reply], dialect: ReplyDialect) -> bytes:
    return await write(await reply, dialect)


async def _raise(error: Exception) -> NoReturn:
    raise error


def _combined(batch: Sequence[PendingReply]) -> KeyEdit:
    """Return one step for several requests; its change is `several_keys` if it needs a task."""
    key = batch[0].key
    changes = [pending.plan.steps[0].change for pending in batch]
    is_one_key = several_keys not in changes and all(pending.key == key for pending in batch)
    return KeyEdit(key, CombinedChange(changes) if is_one_key else several_keys)
