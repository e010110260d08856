"""Reads the requests of one Redis client, runs them, and keeps the replies in order.

Most requests concern one key. They are handled in callbacks of the reactor (the node's epoll loop),
which write each reply as soon as the outcome is known, without switching to a trio task.

A request of any other kind waits until those before it are answered. If it does not have to wait
for anything else, it runs immediately, so that the requests of several clients run in the order of
their arrival: a client that subscribes gets what another client publishes right afterwards. All
other requests are handed to the connection's task.

A subscriber that does not read is disconnected, as in Redis. A client that does not read its
replies gets no further ones. Neither delays other clients; see also `reply_budget`.

`on_event` reads bytes, `_parse_request` gives each request one of three executable forms, and
`_start_all_requests` starts it:

    CommandPlan  a command on keys, as steps that each read or change one key. A SET, for example,
                 enters the `Pipeline`, and is submitted to consensus, in which the nodes agree on
                 the new value. `_on_outcome` stores the reply, and `_advance` sends it in order.
    Call         a command on no key, such as PUBLISH. `_run_call` answers it.
    Work         an async function, as for BLPOP. The task runs it in `_serve`.

The first two are named tuples, so `isinstance(request, tuple)` means "can start without the task".

The `Outbox` writes the replies, the `ConnectionDrain` chooses when to disconnect the client
gracefully, and the `ConnectionTally` counts for the access log. The `LoginDeadline` ends the wait
for a password, and the `BlockedClient` watches the socket during a blocking command.

In a hot upgrade, a client is parked: its open socket and its state are set aside for the node's
next process to take over.
"""

__lazy_modules__ = ["meshlb.redis.clients.tls"]

import contextlib
import itertools
import os
import socket
import time
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Any, Final, NoReturn

import trio

from meshlb.bounded import cache
from meshlb.core.consensus.value import IS_CLIENT_WAITING
from meshlb.core.monitoring.connection_line import EndedBy
from meshlb.counters import RedisCounters
from meshlb.errors import Cause, RedisLimit, ValuesError
from meshlb.net.containment import abort_after_bug
from meshlb.net.reactor import READ, Reactor
from meshlb.net.sockets.strangers import Strangers
from meshlb.net.sockets.tcp import disconnect, local_host, unacked_bytes
from meshlb.redis.clients.blocked_client import READ_BYTES, BlockedClient
from meshlb.redis.clients.client import ClientState
from meshlb.redis.clients.connection_drain import ConnectionDrain
from meshlb.redis.clients.liveness import ClientLiveness, StallDetector, TlsClientLiveness
from meshlb.redis.clients.locks import LOCK_REQUEST_LENGTHS
from meshlb.redis.clients.login_deadline import LoginDeadline
from meshlb.redis.clients.outbox import Outbox
from meshlb.redis.clients.pipeline import PendingReply, Pipeline, Work
from meshlb.redis.clients.tally import ConnectionTally
from meshlb.redis.clients.tls import RedisTlsStream
from meshlb.redis.commands.blocking import NoReplyError
from meshlb.redis.commands.dispatch import execute_and_encode, look_up_call, single_step_plan
from meshlb.redis.commands.pubsub import drop_abandoned
from meshlb.redis.commands.running import Call, may_run_without_task, run_without_task
from meshlb.redis.keys.attempts import NeedsTask
from meshlb.redis.keys.changes import (
    CombinedChange,
    CommandError,
    CommandPlan,
    KeyOutcome,
    KeyStep,
    require_transaction,
)
from meshlb.redis.keys.keyspace import Keyspace, error_reply, plan_reply
from meshlb.redis.protocol import resp
from meshlb.redis.protocol.replies import (
    ErrorReply,
    LongReply,
    Reply,
    encode_if_short,
    encode_reply,
)
from meshlb.redis.protocol.resp import (
    ReplyDialect,
    Request,
    RequestError,
    RequestLimits,
    RequestReader,
)
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.pubsub.payloads import MESSAGE_BYTES_MAX
from meshlb.redis.reply_budget import SMALL_REPLY_BYTES, ReplyAccount, ReplyBudget
from meshlb.redis.time_slices import TIME_SLICE_S_MAX
from meshlb.redis.transactions.atomic import execute_pipelined, may_succeed_separately
from meshlb.redis.upgrade.client_handover import (
    ParkedClient,
    restore,
    state_of,
)

OUTBOX_BYTES_MAX: Final = 32 * 1024 * 1024
"""The most bytes queued for a subscriber; beyond that, the client is disconnected, as in Redis."""

ARGUMENTS_MAX: Final = 256 * 1024
"""The most arguments of a request; more end the connection.

The limit is this high because a client renews all its subscriptions at once after a reconnect.
"""

REQUEST_BYTES_MAX: Final = MESSAGE_BYTES_MAX + 64 * 1024
"""The maximum size of one request; a larger request ends the connection."""

UNAUTHENTICATED_BYTES_MAX: Final = 16 * 1024
"""The maximum size of a request before the login; a larger request ends the connection."""

REQUEST_LIMITS: Final = RequestLimits(ARGUMENTS_MAX, REQUEST_BYTES_MAX)
UNAUTHENTICATED_LIMITS: Final = RequestLimits(16, UNAUTHENTICATED_BYTES_MAX)

REQUESTS_PER_SLICE_MAX: Final = 64
"""The most requests of one client that are handled in a time slice, before other tasks run."""

PUBLISH_DEFERRALS_PER_READ: Final = 2
"""How many PUBLISH requests from one socket read wait until the reactor has served other clients.

Waiting lets an earlier SUBSCRIBE of another client run first. The first PUBLISH waits for the end
of the reactor's current batch of events. The others may have arrived after that batch began, so
together they wait for the next batch.
"""

CLOSE_TIMEOUT_S: Final = 5.0
"""How long a client may take to finish sending, read the last reply, and disconnect."""

ORPHANED_S_MAX: Final = 2.0
"""How long after the client's last data its requests are still started on a broken connection.

A request that ran later could undo what the client has since written on a new connection.
"""

UNAUTHENTICATED_READ_BYTES: Final = 64 * 1024
"""The size of one socket read before the login, which is more than such a client may send.

If bytes are unread when the connection ends, the kernel resets it, and the client could lose the
last reply, which says why it was disconnected.
"""

READ_AHEAD_BYTES_MAX: Final = 1024 * 1024
"""The most bytes read ahead while earlier requests are unanswered; more wait in the kernel."""

CACHED_PLANS_MAX: Final = 4_096
"""The most entries in `_plan_cache`."""
CACHED_REQUEST_BYTES_MAX: Final = 256
"""The size of the longest request whose plan is kept in `_plan_cache`."""

_plan_cache: dict[bytes, CommandPlan] = {}
"""The plans of recent read-only requests, keyed by the raw bytes of the request.

Applications read the same sessions again and again, and a hit saves parsing the request.
"""


class Connection:
    """The connection of one Redis client.

    Attributes:
        address: the client's IP address; empty if the connection was reset before it was accepted.
        client: the state that the client's commands have set, such as its login and subscriptions.
        drain: disconnects the client gracefully, or parks it for the next process in an upgrade.
        is_finished: the client has all replies, and the connection is shut down or parked.
        parked: the socket and state for the next process to take over; None unless it was parked.
        tally: the counts of bytes and commands for the access log.
        tls: the stream if it is encrypted, else None. A TLS connection cannot be handed over.
    """

    def __init__(
        self,
        stream: trio.SocketStream | RedisTlsStream,
        hub: Hub,
        keyspace: Keyspace | None,
        *,
        reactor: Reactor,
        counters: RedisCounters,
        reply_budget: ReplyBudget,
        stall_detector: StallDetector,
        unauthenticated: Strangers,
        address: str,
        number: int,
        password: str | None,
    ) -> None:
        """Set up the connection; `run` serves it.

        Args:
            hub: the node's publish and subscribe.
            keyspace: the keys; None if the node offers only publish and subscribe.
            stall_detector: notices that this process was frozen, so that clients may have given up.
            number: the client's id, as in CLIENT ID.
        """
        self._stream = stream
        self._reactor = reactor
        self._counters = counters
        self._reply_budget = reply_budget
        self._account = ReplyAccount(reply_budget)
        self._init_socket(stall_detector)
        self.client = ClientState(
            hub,
            keyspace and keyspace.charging(self._account),
            number=number,
            password=password,
            send=self.send,
            counters=counters,
            until_gone=self._wait_until_gone,
            is_connected=self._may_get_reply,
            has_closed=self._liveness.has_closed,
            has_abandoned=self._has_abandoned,
            disconnect=self.cut,
        )
        self.address = address
        self.tally = ConnectionTally(self.client, address)
        self._scope = trio.CancelScope()
        """The scope in which the whole connection runs; cancelling it disconnects the client."""
        self._init_request_state()
        self._login = LoginDeadline(
            self.client,
            self.tally,
            unauthenticated,
            disconnect=self._scope.cancel,
            is_answering=lambda: self._is_task_active,
        )
        self._blocked = BlockedClient(self._sock, self.tls, self._reader, self.tally, counters)
        self._init_output()

    def _init_output(self) -> None:
        """Set up what writes the replies, and what waits for them before a graceful disconnect."""
        self._outbox = Outbox(
            self,
            self._stream,
            self._descriptor,
            reactor=self._reactor,
            scope=self._scope,
            liveness=self._liveness,
            tally=self.tally,
            budget=self._reply_budget,
        )
        self.drain = ConnectionDrain(
            self,
            self.client,
            reader=self._reader,
            outbox=self._outbox,
            liveness=self._liveness,
            has_tls=self.tls is not None,
        )

    def _init_socket(self, stall_detector: StallDetector) -> None:
        """Set up the socket and the check whether the client still waits, with or without TLS."""
        stream = self._stream
        self.tls: RedisTlsStream | None = None
        self._is_tls_read_scheduled = False
        self._sock: trio.socket.SocketType | socket.socket
        if isinstance(stream, trio.SocketStream):
            self._sock = stream.socket
            self._liveness = ClientLiveness(stream.socket, stall_detector)
        else:
            self.tls = stream
            self._sock = stream.channel
            self._liveness = TlsClientLiveness(
                stream.channel,
                stall_detector,
                self._has_tls_ended,
                lambda: stream.earliest_arrival_at,
            )
        self._descriptor = self._sock.fileno()
        self.is_finished = False
        self.parked: ParkedClient | None = None

    def _has_abandoned(self) -> bool:
        return self._liveness.has_abandoned(is_pipelined=not self._reader.is_between_requests)

    def _init_request_state(self) -> None:
        """Set up what the reactor and the task share to read requests and answer them in order."""
        self._reader = RequestReader(UNAUTHENTICATED_LIMITS)
        self._is_reading = False
        """Whether the socket is registered with the reactor, which then calls `on_event`."""
        self._pipeline = Pipeline()
        self._may_have_more_input = False
        """Whether the last socket read filled its buffer, so that the kernel probably has more."""
        self._read_ahead_bytes = 0
        """The bytes that were read since all requests were last answered."""
        self._next_request: CommandPlan | Call | Work | None = None
        """The next request in executable form, if it has been parsed but not yet started."""
        self._is_submitting = False
        """Whether `Keyspace.change_soon` is running; it may report an error before it returns."""
        self._is_advance_scheduled = False
        self._publish_deferrals_left = PUBLISH_DEFERRALS_PER_READ
        """How many more PUBLISH requests of the latest read have to wait for other clients."""
        self._is_publish_deferred = False
        """Whether the next request is a PUBLISH that has already waited for other clients."""
        self._is_task_active = True
        """Whether the connection's task writes the next reply, or the client is gone.

        The reactor's callbacks send no replies and start no requests meanwhile.
        """
        self._task_work: Work = self._mark_leaving
        """The work that the task runs next, once `_has_task_work` is set."""
        self._has_task_work = trio.Event()
        self._task_request: Request = []
        """The last request that needed the task; in an upgrade, the next process may repeat it."""

    def restore(self, state: dict[str, Any]) -> None:
        """Take over a client, before `run`, with the `state` that another process has saved."""
        self._reader.limits = REQUEST_LIMITS  # Only clients that have logged in are handed over.
        self._reader.add(restore(self.client, state))  # That returns the client's unparsed input.

    def use_passwords(self, digests: tuple[bytes, ...]) -> None:
        """Accept the passwords with these digests from now on; without any, require none."""
        self.client.use_passwords(digests)
        self._lift_limits_after_login()

    def send(self, encoded: bytes) -> None:
        """Queue a pub/sub message for the client; disconnect it if too much is queued."""
        if self._outbox.size_bytes + len(encoded) <= OUTBOX_BYTES_MAX:
            self._outbox.queue(encoded)
        elif not self._scope.cancel_called:
            self.client.hub.counters.cut_off += 1
            self._counters.beyond_limits[RedisLimit.UNREAD_MESSAGES] += 1
            self.tally.note_end(EndedBy.NODE, Cause.CLIENT_TIMEOUT)
            self._scope.cancel()

    def cut_for_budget(self) -> None:
        """End the connection, because other clients need the memory that its backlog takes."""
        self._counters.beyond_limits[RedisLimit.REPLY_BUDGET] += 1
        self.tally.note_end(EndedBy.NODE, Cause.CLIENT_TIMEOUT)
        self._scope.cancel()

    def cut(self) -> None:
        """End the connection immediately, even in the middle of a command."""
        self.tally.note_end(EndedBy.NODE)
        self._scope.cancel()

    @property
    def has_unacked_bytes(self) -> bool:
        """Whether the connection is open, and has sent bytes that TCP has not seen acknowledged."""
        return self._sock.fileno() >= 0 and unacked_bytes(self._sock) > 0

    def cut_for_move(self) -> None:
        """End the connection like `cut`, because its floating IP address is moving to another node.

        If bytes are unacknowledged, send a TCP reset: a FIN would wait behind them until the
        address has left.
        """
        self.cut()
        if self.has_unacked_bytes:
            disconnect(self._sock.fileno())

    @property
    def local_ip(self) -> str:
        """The IP address of this machine that the client has connected to; empty once closed."""
        return local_host(self._sock.fileno())

    async def run(self) -> None:
        """Serve the client until it leaves, its connection breaks, or it is cut off."""
        # Consensus calls this before it starts a change, and skips it if the client has given up.
        IS_CLIENT_WAITING.set(self._liveness.is_waiting)
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._run_writer)
                    await self._serve()

                    # No more requests are served. The writer gets a limited time to finish.
                    self.tally.note_end(EndedBy.NODE if self.client.is_draining else EndedBy.CLIENT)
                    await self.client.unsubscribe_all()
                    nursery.cancel_scope.deadline = trio.current_time() + CLOSE_TIMEOUT_S
                    self.client.is_leaving = True
                    self._outbox.wake_writer()
        except* trio.BrokenResourceError, trio.ClosedResourceError:
            self.tally.note_end(EndedBy.CLIENT)
        finally:
            await self.close()

    async def _run_writer(self) -> None:
        """Run the outbox until the client leaves and has its last reply; then close this side."""
        await self._outbox.run(self.client)
        await self._stream.send_eof()
        self.is_finished = True
        # Discard further input: closing a socket with unread bytes would reset the connection, and
        # the client could lose the last reply.
        while await self._stream.receive_some(UNAUTHENTICATED_READ_BYTES):
            pass

    def before_write(self) -> None:
        """Note whether a client with waiting requests has closed; they may include a PUBLISH."""
        is_idle = self._next_request is None and self._reader.is_between_requests
        if not (is_idle and self._is_reading):
            self._liveness.check_for_close()

    def on_write_failed(self) -> None:
        """Let the requests of a client that has closed its connection run for a short time."""
        self.tally.note_end(EndedBy.CLIENT)
        self._scope.deadline = trio.current_time() + ORPHANED_S_MAX - self._liveness.silent_s()
        self._blocked.interrupt()

    async def close(self) -> None:
        """Release the socket and the subscriptions, also in a cancelled task; `run` does so too."""
        self._login.end()
        self._outbox.close()
        self._account.close()
        # Unsubscribing yields after every few hundred names, and must not be cancelled halfway.
        with trio.CancelScope(shield=True):
            try:
                await self.client.unsubscribe_all()
            finally:
                self.is_finished = True  # The server still lists it after its socket has closed.
                await self._stream.aclose()

    async def _wait_until_gone(self) -> None:
        """Wait, during a blocking command, until the client disconnects or the node drains it."""
        if not (self.client.is_draining or self._outbox.is_broken):
            await self._blocked.wait_until_gone()

    def _may_get_reply(self) -> bool:
        """Return whether a blocking command's reply would be sent, and may reach the client."""
        return not self._blocked.has_sent_too_much and self._liveness.is_reachable()

    # Called by the `ConnectionDrain` -----------------------------------------------------

    @property
    def has_unanswered_request(self) -> bool:
        """Whether a request that has been read still lacks its reply, or the client is gone."""
        return self._is_task_active or self._next_request is not None or bool(self._pipeline)

    def interrupt_blocking_command(self) -> None:
        """End the wait of a command such as BLPOP, if there is one."""
        self._blocked.interrupt()

    def park(self, unparsed: bytes) -> None:
        """Stop serving the client, and keep its socket and state for the next process in `parked`.

        `unparsed` is the input that the next process has to parse first.
        """
        self.stop_reading()
        self._is_task_active = True  # This keeps the reactor's callbacks from doing anything more.
        self.is_finished = True
        sock = socket.socket(fileno=os.dup(self._descriptor))  # `close` closes the original.
        tally = self.tally.pack()
        self.parked = ParkedClient(sock, state_of(self.client, unparsed) | tally)
        self._scope.cancel()

    def close_if_no_input(self) -> None:
        """End the connection; but if the client has just sent something, answer that instead."""
        if self._receive():
            self._start_all_requests()
            return
        self.is_finished = True
        with contextlib.suppress(OSError):  # Send the FIN now, before the client sends more.
            self._sock.shutdown(socket.SHUT_WR)
        self._run_in_task(self._mark_leaving)

    # Requests that need a task -----------------------------------------------------------

    async def _serve(self) -> None:
        """Run the requests that need this task, until the client leaves or closes its side."""
        if not self.client.is_authenticated:
            self._login.begin(self._reactor, self._counters)

        with self._login.scope:
            while not self.client.is_leaving:
                self._lift_limits_after_login()
                await self._wait_for_task_work()
                try:
                    await self._run_task_work()
                    if not self._pipeline:
                        await self._answer_further_in_task()
                except NoReplyError:  # A blocking command was interrupted, and has changed nothing.
                    self._park_if_repeatable()
                    return
                except RequestError as error:
                    # Before the login, a large request only means that the password is missing.
                    if error.limit is not None and self.client.is_authenticated:
                        self._counters.beyond_limits[error.limit] += 1
                    self._outbox.queue(resp.error(f"ERR Protocol error: {error}"))
                    self.tally.note_end(EndedBy.NODE, Cause.BAD_REQUEST)
                    return

    async def _run_task_work(self) -> None:
        """Run `_task_work`, queue its reply, and wait until the client has read enough."""
        self._outbox.queue_reply(await self._task_work())
        self._task_work = self._mark_leaving  # The work may refer to a large reply.
        await self._after_reply()

    async def _after_reply(self) -> None:
        """Release a command's memory, now that its reply is queued; wait for the client to read."""
        self._account.release()
        await self._outbox.wait_for_capacity()

    def _park_if_repeatable(self) -> None:
        """Park the client, if the next process can repeat its interrupted blocking command."""
        if self._next_request is not None:  # A later request is already parsed, and would be lost.
            return
        encoded = self.drain.request_to_repeat(self._task_request)
        if encoded is not None:
            self.tally.commands -= 1  # The next process counts it.
            self.park(encoded)

    def _lift_limits_after_login(self) -> None:
        """Lift the limits for unauthenticated clients, once the client has given the password."""
        if self.client.is_authenticated and self._reader.limits is not REQUEST_LIMITS:
            self._reader.limits = REQUEST_LIMITS
            self._login.end()

    async def _wait_for_task_work(self) -> None:
        """Let the reactor answer requests until one needs this task, and is in `_task_work`."""
        self._has_task_work = trio.Event()
        self._is_task_active = False
        try:
            self._advance()
            await self._has_task_work.wait()
        finally:
            self._is_task_active = True
            self.stop_reading()

    async def _answer_further_in_task(self) -> None:
        """Answer further requests that have arrived, for as long as they need this task."""
        for answered_count in itertools.count(2):  # `_serve` has answered the first one.
            if self.client.is_leaving:
                return
            self._lift_limits_after_login()  # Larger requests may have come with the password.
            request = self._peek_request()
            if request is None or isinstance(request, tuple):  # A tuple needs no task.
                return
            self._next_request = None
            self._task_work = request
            await self._run_task_work()
            if answered_count % REQUESTS_PER_SLICE_MAX == 0:
                await trio.lowlevel.checkpoint()

    # Requests that need no task ----------------------------------------------------------

    def _start_reading(self) -> None:
        """Have the reactor read from the client, unless it is about to be handed over."""
        if not (self._is_reading or (self.drain.progress and self.drain.awaits_handover)):
            self._is_reading = True
            self._reactor.register(self._descriptor, self.on_event)
            self._read_tls_buffer_soon()

    def _read_tls(self) -> bytes:
        assert self.tls is not None
        chunk = self.tls.read()
        self._read_tls_buffer_soon()
        return chunk

    def _has_tls_ended(self) -> bool:
        """Read ahead to see whether the client has closed TLS, and schedule what was read."""
        assert self.tls is not None
        has_ended = self.tls.has_ended()
        self._read_tls_buffer_soon()
        return has_ended

    def _read_tls_buffer_soon(self) -> None:
        """Schedule `on_event` for input that the TLS stream has buffered, unseen by epoll."""
        if self.tls is not None and self.tls.has_buffered_input and not self._is_tls_read_scheduled:
            self._is_tls_read_scheduled = True
            self._reactor.call_after_batch(self._read_tls_buffer)

    def _read_tls_buffer(self) -> None:
        self._is_tls_read_scheduled = False
        if self._is_reading:
            self.on_event(READ)
            self._read_tls_buffer_soon()

    def stop_reading(self) -> None:
        """Stop reading from the client, so that further requests stay in the kernel's buffer."""
        if self._is_reading:
            self._is_reading = False
            self._reactor.unregister(self._descriptor)

    def abort(self) -> None:
        """End the connection because of a bug."""
        self._scope.cancel()

    def on_event(self, event: int) -> None:
        """Read and start requests; the reactor calls this on input, and on a disconnect."""
        if self._next_request is not None:
            self.stop_reading()  # A request is still waiting; further ones stay in the kernel.
        elif self._receive():
            self._start_new_requests()

    def _start_new_requests(self) -> None:
        """Start the requests that have just been read.

        This is a shortcut for the usual case: a single request on one key, with no other pending.
        All other cases go to `_start_all_requests`.
        """
        is_busy = self._pipeline or self._outbox.size_bytes or self.drain.progress is not None
        request = None if is_busy else self._peek_request()
        is_last = self._reader.is_between_requests
        if not is_last:  # A PUBLISH may follow, from a shell that has already closed.
            self._liveness.check_for_close()
        if isinstance(request, Call) and not self._may_run_call(request):
            return  # It is a deferred PUBLISH, which `_advance_after_batch` runs.
        if not isinstance(request, CommandPlan) or not is_last:
            self._start_all_requests()
            return

        self._next_request = None
        self._read_ahead_bytes = 0
        # If the request only reads, this node may be able to answer it without consensus.
        reply = self._read_locally(request) if request.may_run_concurrently else None
        if reply is None:
            self._pipeline.add(request)
            self._submit_all()
        else:
            self._outbox.send_now(reply)

    def _receive(self) -> bool:
        """Read from the socket once; return whether there were bytes, or the end of the stream."""
        if self.drain.progress and self.drain.awaits_handover:
            return False  # The node's next process will read the input.

        buffer_bytes = READ_BYTES if self.client.is_authenticated else UNAUTHENTICATED_READ_BYTES
        try:
            chunk = (
                os.read(self._descriptor, buffer_bytes) if self.tls is None else self._read_tls()
            )
        except BlockingIOError, InterruptedError:
            return False
        except OSError:
            chunk = b""  # A broken connection ends like one that the client has closed.

        if self.drain.progress is not None:
            self.drain.progress.note_request()
        chunk_bytes = len(chunk)
        self._may_have_more_input = chunk_bytes >= buffer_bytes
        self._publish_deferrals_left = PUBLISH_DEFERRALS_PER_READ
        self._read_ahead_bytes += chunk_bytes
        self.tally.received_bytes += chunk_bytes

        if not chunk:
            self._next_request = self._mark_leaving
        elif chunk_bytes <= CACHED_REQUEST_BYTES_MAX and self._reader.is_between_requests:
            # If these bytes are exactly a recent read-only request, reuse its plan without parsing.
            cached_plan = _plan_cache.get(chunk)
            self._next_request = (
                cached_plan if cached_plan is not None and self.client.may_read_directly else None
            )
        if self._next_request is None:
            self._reader.add(chunk)
        elif chunk:  # A cached plan skips `_parse_request`, which counts all other commands.
            self._counters.commands += 1
            self.tally.commands += 1
        return True

    def _peek_request(self) -> CommandPlan | Call | Work | None:
        """Return the next request in executable form, or None if it has not arrived completely."""
        if self._next_request is None:
            self._next_request = self._parse_request()
        return self._next_request

    def _parse_request(self) -> CommandPlan | Call | Work | None:
        """Take the next complete request from the reader, and return its executable form.

        That is a `CommandPlan` if the command's plan has a single step, a `Call` for a command on
        no key that can start at once, or else `Work` for the task. None means that no complete
        request has arrived.
        """
        try:
            request = self._reader.next()
        except RequestError as error:
            return partial(_raise, error)  # `_serve` reports it, behind the earlier replies.
        if request is None:
            return None

        # A drain may wait until the client has released its locks, which are keys that it has set
        # with `SET … NX`. So note requests of that length, and during a drain all requests, since
        # they may release a lock.
        if len(request) in LOCK_REQUEST_LENGTHS or self.drain.progress is not None:
            self.drain.locks.note_request(self.client.keyspace, request)

        call = look_up_call(self.client, request)
        if not isinstance(call, ErrorReply):
            self._counters.commands += 1
            self.tally.commands += 1
        plan = single_step_plan(self.client, call)
        if plan is None:
            if not isinstance(call, ErrorReply) and may_run_without_task(self.client, call):
                return call
            self._task_request = request
            return partial(execute_and_encode, self.client, call)

        # Cache the plan of a short read-only request by its bytes, where `_receive` finds it.
        raw_request = self._reader.raw_request
        if (
            plan.may_run_concurrently
            and raw_request is not None
            and len(raw_request) <= CACHED_REQUEST_BYTES_MAX
        ):
            cache(_plan_cache, raw_request, plan, CACHED_PLANS_MAX)
        return plan

    def _start_all_requests(self) -> None:
        """Start all requests that have arrived, up to one that has to wait."""
        replies: list[bytes] = []
        unsent_bytes = self._outbox.size_bytes  # Includes the `replies`, as they are collected.
        unsent_bytes_max = self._outbox.unsent_bytes_max
        started_count = 0
        slice_ends_at = time.perf_counter() + TIME_SLICE_S_MAX
        if not self._pipeline:
            self._read_ahead_bytes = 0

        # Start requests that need no task (tuples), until the time slice ends or the client has
        # too many replies to read.
        while isinstance(request := self._peek_request_until(slice_ends_at), tuple) and (
            started_count < REQUESTS_PER_SLICE_MAX and unsent_bytes <= unsent_bytes_max
        ):
            if isinstance(request, Call):
                # A request without a key waits until all those before it are answered.
                if self._pipeline or not self._may_run_call(request):
                    break
                # The command may itself send messages to this client, so earlier replies go first.
                self._outbox.send_now(b"".join(replies))
                self._next_request = None
                reply = self._run_call(request)
                if not isinstance(reply, bytes):
                    self._run_in_task(reply)
                    return
                replies = [reply]
                if request.command.is_publish:  # PUBLISH: queue the reply behind the message.
                    self._outbox.queue(replies.pop())
                unsent_bytes += len(reply)
            elif (
                request.may_run_concurrently
                and not self._pipeline
                and (read_reply := self._read_locally(request)) is not None
            ):
                # The request only reads, and this node could answer it without consensus.
                self._next_request = None
                replies.append(read_reply)
                unsent_bytes += len(read_reply)
            elif self._pipeline.has_capacity and self._read_ahead_bytes <= READ_AHEAD_BYTES_MAX:
                self._next_request = None
                self._pipeline.add(request)
            else:
                break  # The pipeline is full, or too much has been read ahead.
            # Running out of time ends the time slice, just as the limit on requests does.
            started_count = (
                REQUESTS_PER_SLICE_MAX if time.perf_counter() > slice_ends_at else started_count + 1
            )

        if replies:
            self._outbox.send_now(b"".join(replies))
        # If the time slice has ended with requests left, submit nothing yet: a later slice adds
        # them to the pipeline first.
        if request is None or started_count < REQUESTS_PER_SLICE_MAX:
            self._submit_all()

        # Arrange how to continue, depending on what has ended the loop.
        if request is None:  # All requests that have arrived were started.
            self._start_reading()
            # `progress` is None unless the client is being drained.
            if self.drain.progress is not None:
                self.drain.on_reply_sent()
        elif self._outbox.is_full:
            pass  # The outbox calls `advance_soon` once the client has read.
        elif started_count == REQUESTS_PER_SLICE_MAX or unsent_bytes > unsent_bytes_max:
            self.advance_soon()  # Other clients are served first.
        elif not self._pipeline and not isinstance(request, tuple):
            # The request needs the task, and all requests before it are answered.
            self._next_request = None
            self._run_in_task(request)

    def _peek_request_until(self, deadline: float) -> CommandPlan | Call | Work | None:
        """Return the next request like `_peek_request`, reading more from the socket if that helps.

        It reads only to fill a pipeline that is not empty, and only up to `deadline`, on the
        clock of `time.perf_counter`.
        """
        while (request := self._peek_request()) is None:
            stop_filling = not self._pipeline or time.perf_counter() > deadline
            if stop_filling or not self._may_have_more_input or not self._receive():
                break
        return request

    def _may_run_call(self, call: Call) -> bool:
        """Return whether `call` may run now; if not, have it retried after the reactor's batch.

        Only a PUBLISH or SPUBLISH has to wait, so that an earlier SUBSCRIBE of another client runs
        first: see `PUBLISH_DEFERRALS_PER_READ`.
        """
        may_run = self._is_publish_deferred or not (
            call.command.is_publish and self._publish_deferrals_left
        )
        self._is_publish_deferred = not may_run
        if not may_run:
            self._publish_deferrals_left -= 1
            self.advance_soon()
        return may_run

    def _run_call(self, call: Call) -> bytes | Work:
        """Run a command on no key; return its encoded reply, or `Work` that produces it."""
        if call.command.is_publish and self._has_abandoned():
            reply: Reply | Awaitable[Reply] = drop_abandoned(self.client)
        else:
            reply = run_without_task(self.client, call)
        dialect = self.client.dialect
        # Checking for `Awaitable` is slow, so skip it for an int, such as the reply to PUBLISH.
        if type(reply) is not int:
            if isinstance(reply, Awaitable):
                return partial(_await_and_encode, self.client, reply, dialect)
            self.client.count_refusal(reply)
        # A long reply is encoded by the task, in time slices.
        return encode_if_short(reply, dialect) or partial(encode_reply, reply, dialect)

    def _read_locally(self, plan: CommandPlan) -> bytes | None:
        """Return the encoded reply to a read-only request, from this node's copy of the key.

        Returns None if the node is not certain of the current value, or if the reply needs the
        task, or may have to wait for the node's budget.
        """
        assert self.client.keyspace is not None
        outcome = self.client.keyspace.try_local_read(plan.steps[0])
        reply = None if outcome is None else self._reply_for_outcome(plan, outcome)
        if not isinstance(reply, bytes):
            return None
        must_wait = len(reply) > SMALL_REPLY_BYTES and self._reply_budget.ordinary.is_used_up
        return None if must_wait else reply

    def _submit_all(self) -> None:
        """Submit all requests of the pipeline that may run now."""
        while not self._outbox.is_full and (batch := self._pipeline.start_next()):
            step = batch[0].plan.steps[0] if len(batch) == 1 else _combined_step(batch)
            if step.change is require_transaction:  # This marks a change that needs a transaction.
                self._hand_batch_to_task(batch)
                self.advance_soon()
            else:
                self._submit(batch, step)

    def _submit(self, batch: Sequence[PendingReply], step: KeyStep) -> None:
        """Pass `step`, which stands for all requests in `batch`, to the keyspace for consensus."""
        assert self.client.keyspace is not None
        self._is_submitting = True
        # Consensus calls this before it starts the change, and skips it if the client has given up.
        token = IS_CLIENT_WAITING.set(self._liveness.is_waiting)
        self.client.keyspace.change_soon(step, partial(self._on_outcome, batch))
        IS_CLIENT_WAITING.reset(token)
        self._is_submitting = False

    def _on_outcome(
        self, batch: Sequence[PendingReply], outcome: KeyOutcome | NeedsTask | Exception
    ) -> None:
        """Record the outcome of the requests in `batch`, and send all replies that are ready."""
        try:
            self._set_replies(batch, outcome)
            if not self._pipeline.awaits_task:  # Otherwise the task still has a reply to encode.
                self._account.release()
            # Continue after the reactor's batch if other requests are in flight, whose replies may
            # be ready by then, or if this call comes from within `_submit`.
            if self._pipeline.is_idle and not self._is_submitting:
                self._advance()
            else:
                self.advance_soon()
        except Exception:  # Do not let a bug reach the caller, which has other clients to answer.
            abort_after_bug(self)

    def _set_replies(
        self, batch: Sequence[PendingReply], outcome: KeyOutcome | NeedsTask | Exception
    ) -> None:
        """Give each request of `batch` its part of `outcome`, or leave them all to the task."""
        # If a combined change fails as a whole, some of its requests may still succeed separately.
        has_batch_failed = len(batch) > 1 and may_succeed_separately(outcome)
        # `NeedsTask` means that nothing was changed: the change has to wait, or takes too long.
        if isinstance(outcome, NeedsTask) or has_batch_failed:
            self._hand_batch_to_task(batch)
        elif len(batch) == 1 or isinstance(outcome, Exception):
            for pending in batch:
                self._pipeline.set_reply(pending, self._reply_for_outcome(pending.plan, outcome))
        else:  # The reply to a combined change is a list with one reply for each request.
            assert isinstance(outcome.reply, list)
            events = outcome.events
            for pending, reply in zip(batch, outcome.reply, strict=True):
                own_outcome = KeyOutcome(None, reply, events)
                self._pipeline.set_reply(
                    pending, self._reply_for_outcome(pending.plan, own_outcome)
                )
                events = ()  # The events of the whole change are announced only once.

    def _hand_batch_to_task(self, batch: Sequence[PendingReply]) -> None:
        """Have the task run the requests of `batch`, once the earlier replies are sent."""
        self._account.release()  # The task computes the replies again.
        work: bytes | Work = partial(self._execute_plans, [pending.plan for pending in batch])
        for pending in batch:
            self._pipeline.set_reply(pending, work)
            work = b""  # The work of the first request sends the replies of all.

    async def _execute_plans(self, plans: Sequence[CommandPlan]) -> bytes:
        """Execute `plans` and send their replies; this is `Work` with no reply left over."""

        async def send_replies(replies: Sequence[Reply]) -> None:
            for reply in replies:
                self.client.count_refusal(reply)
                dialect = self.client.dialect
                encoded = encode_if_short(reply, dialect) or await encode_reply(reply, dialect)
                self._outbox.queue_reply(encoded)
            await self._after_reply()

        assert self.client.keyspace is not None
        await execute_pipelined(self.client.keyspace, plans, send_replies)
        return b""

    def _reply_for_outcome(
        self, plan: CommandPlan, outcome: KeyOutcome | Exception
    ) -> bytes | Work:
        """Return the encoded reply, or `Work` that encodes it or raises the error in the task."""
        dialect = self.client.dialect
        if isinstance(outcome, (CommandError, ValuesError)):  # `isinstance` is slower with a union.
            reply: Reply = error_reply(outcome)
        elif isinstance(outcome, Exception):
            return partial(_raise, outcome)
        else:
            # These are keyspace notifications for subscribers, such as `set` or `del`.
            if outcome.events:
                assert self.client.keyspace is not None
                self.client.keyspace.publish_events(plan.steps[0].key, outcome.events)
            reply = plan_reply(plan, [outcome.reply])
        self.client.count_refusal(reply)
        # A long reply is encoded by the task, in time slices.
        return encode_if_short(reply, dialect) or partial(encode_reply, reply, dialect)

    def advance_soon(self) -> None:
        """Send replies and start waiting requests after the reactor's current batch of events."""
        if not self._is_advance_scheduled:
            self._is_advance_scheduled = True
            self._reactor.call_after_batch(self._advance_after_batch)

    def _advance_after_batch(self) -> None:
        self._is_advance_scheduled = False
        if not (self._is_publish_deferred and self._run_deferred_publish()):
            self._advance()

    def _run_deferred_publish(self) -> bool:
        """Run the deferred PUBLISH, as a shortcut for the case that nothing else is pending.

        Returns False, without running it, if there may be more to do; `_advance` handles that.
        """
        is_busy = self._outbox.size_bytes or self.drain.progress is not None or not self._is_reading
        if is_busy or not self._reader.is_between_requests:
            return False

        call = self._next_request
        self._next_request = None
        self._is_publish_deferred = False
        self._read_ahead_bytes = 0
        assert isinstance(call, Call)
        reply = self._run_call(call)
        if isinstance(reply, bytes):
            self._outbox.queue(reply)
        else:
            self._run_in_task(reply)
        return True

    def _advance(self) -> None:
        """Send the replies that are next in order, and start requests that had to wait for them."""
        if self._is_task_active:
            return  # `_wait_for_task_work` calls this again when the task is done.
        replies, work = self._pipeline.pop_ready()
        if replies:
            self._outbox.send_now(replies)
        if work is not None:
            self._run_in_task(work)
        elif not self._is_idle:
            self._start_all_requests()
        elif self.drain.progress is not None:
            self.drain.on_reply_sent()

    @property
    def _is_idle(self) -> bool:
        """Whether no request is pending or buffered, and the reactor is watching for the next."""
        has_input = self._next_request is not None or not self._reader.is_between_requests
        return self._is_reading and not has_input and not self._pipeline

    def _run_in_task(self, work: Work) -> None:
        """Have the connection's task run `work`; nothing is read until the task is idle again."""
        self._is_task_active = True
        self.stop_reading()
        self._task_work = work
        self._has_task_work.set()

    async def _mark_leaving(self) -> bytes:
        """Mark the client as leaving, which ends `_serve`; this is `Work` without a reply."""
        self.client.is_leaving = True
        return b""


async def _await_and_encode(
    client: ClientState, pending: Awaitable[Reply], dialect: ReplyDialect
) -> bytes | LongReply:
    reply = await pending
    client.count_refusal(reply)
    return await encode_reply(reply, dialect)


async def _raise(error: Exception) -> NoReturn:
    """Raise `error` in the connection's task, when this is run there as `Work`."""
    raise error


def _combined_step(batch: Sequence[PendingReply]) -> KeyStep:
    """Return one step that makes the changes of all requests in `batch`.

    Unless they concern just one key, its change is `require_transaction`, which marks it as needing
    a transaction, and so the task.
    """
    key = batch[0].key
    changes = [pending.plan.steps[0].change for pending in batch]
    is_one_key = require_transaction not in changes and all(pending.key == key for pending in batch)
    return KeyStep(
        key, CombinedChange(changes, is_pipeline=True) if is_one_key else require_transaction
    )
