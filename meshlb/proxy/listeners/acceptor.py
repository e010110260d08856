"""Accepts the clients of one listener, within the limits on connections and descriptors.

The listening socket can be replaced while clients connect. `NewClientGate` keeps track of the
connection limit.

It accepts in the reactor, a limited number of clients at a time. At the limit, or without free
descriptors, it stops accepting for a moment and leaves new clients in the kernel's queue: waiting
is better for a client than being refused, and better than a node that crashes.

The kernel's queue is strictly first in, first out, and keeps clients that have left. So an
overloaded process moves new clients to its own `OverloadQueue`. Clients with TLS join that queue
once their ClientHello has arrived.

Without overload, the C fast path may accept a number of clients without calling Python. That number
is `accept_credit`, and works like the credit in flow control.
"""

import errno
import math
import os
import socket
from collections.abc import Callable
from functools import partial
from typing import Protocol

from meshlb.core.load.adaptive_queue import LONG_WAIT_S
from meshlb.errors import ListenError
from meshlb.native import c_struct
from meshlb.net.containment import abort_after_bug, keep_running
from meshlb.net.descriptors import fd_limit_for_clients
from meshlb.net.reactor import READ
from meshlb.net.sockets.tcp import (
    BACKLOG_CONNECTIONS,
    OUT_OF_RESOURCES,
    accept,
    address_of,
    describe,
    is_silent,
    keep_alive,
    no_delay,
    queued_clients,
    silent_s,
)
from meshlb.outcomes import Reason
from meshlb.proxy.admission.client_register import ListenerClients
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.listeners.handshakes import WaitingClient, drop_client_after_bug
from meshlb.proxy.listeners.reopening import reopen

ACCEPTS_PER_EVENT_MAX = 16
"""How many clients are accepted before the reactor handles other events."""
ACCEPTS_IN_OVERLOAD_MAX = 64
"""The same limit for an overloaded process, which only has to queue its new clients."""
ACCEPT_PAUSE_S = 0.1
"""How long accepting pauses before a full listener is checked again."""

ACCEPT_CREDIT_MAX = 256
"""How many clients the C code may accept before Python checks the limits again."""

SAMPLE_EVERY_S = 0.05
"""How often a new client is sampled, to find out how long it has waited in the kernel's queue."""

REPORT_FULL_AFTER_S = 1.0
"""A listener that has accepted no client for this long is reported as full.

Shorter pauses are normal on a busy site, and no new client notices them.
"""

OUT_OF_DESCRIPTORS = "the node is out of descriptors or memory"

CLIENT_ERRORS = frozenset((errno.ECONNABORTED, errno.ECONNRESET, errno.EPROTO))
"""The errors of `accept` that concern only one client. Others may recur at once."""


class AcceptBalancer(Protocol):
    """Balances new clients between the worker processes that share a listening socket."""

    def should_yield(self) -> bool:
        """Return whether another process should accept because it has fewer clients."""

    def resume_later(self, resume: Callable[[], None]) -> None:
        """Call `resume` after a moment in which other processes could accept."""


class ClientSetup(Protocol):
    """Takes the clients that an `Acceptor` has accepted; `ProtocolChoice` implements this."""

    def on_accepted(self, sock: socket.socket, peer: str) -> None:
        """Take ownership of `sock`, the connection of a new client from the IP address `peer`."""

    def set_up_in_python(self, sock: socket.socket, peer: str) -> None:
        """Do the same for a client that the C code has accepted, but cannot serve."""

    def evict_stalled_handshakes(self, waiting_clients: int) -> None:
        """Close connections if that helps, as so many clients still wait at the full listener."""


@c_struct
class Acceptor:
    """The listening socket of one listener, in one process.

    Attributes:
        sock: the socket, which the acceptor owns; None once it has stopped accepting.
        address: where clients connect; its port is the actual one, even if 0 was configured.
    """

    _clients: ListenerClients
    _ready_in_batch: int
    """The latest batch of reactor events in which the socket was readable.

    The C code updates it, and takes two batches in a row as a sign that clients are queueing up.
    """

    __slots__ = (
        "_accept_balancer",
        "_accepting",
        "_accepts_per_event_max",
        "_clients",
        "_context",
        "_family",
        "_gate",
        "_is_queue_delayed",
        "_next_sample_at",
        "_paused",
        "_paused_at",
        "_process_share_of",
        "_queued_clients_counted",
        "_reactor",
        "_ready_in_batch",
        "_setup",
        "address",
        "sock",
    )

    def __init__(
        self,
        sock: socket.socket,
        context: ListenerContext,
        setup: ClientSetup,
        *,
        accepts_max: int,
        accept_balancer: AcceptBalancer | None,
        process_share_of: Callable[[int], int],
    ) -> None:
        """Take ownership of `sock`, which is bound, and perhaps listens already.

        Args:
            accepts_max: clients accepted per event; 0 if only other processes accept here.
            accept_balancer: decides when to leave new clients to other processes; None if the
                socket is not shared.
            process_share_of: returns this process's share of a number of connections.
        """
        self._context = context
        self._reactor = context.reactor
        self._gate = context.gate
        self._setup = setup
        self._clients = context.clients
        self._ready_in_batch = 0
        self._accepts_per_event_max = accepts_max
        self._accept_balancer = accept_balancer
        self._process_share_of = process_share_of
        self._accepting = False
        self._paused = False
        """Whether accepting is suspended for lack of connection slots or descriptors."""
        self._paused_at = 0.0
        self._queued_clients_counted = 0
        """How many clients in the kernel's queue this pause has already added to the metrics."""
        self._next_sample_at = -math.inf
        self._is_queue_delayed = False
        """Whether the last sampled client had spent `LONG_WAIT_S` or more in the kernel's queue."""
        self.set_socket(sock)

    def set_socket(self, sock: socket.socket) -> None:
        """Own `sock`, which may be the current socket. Accepting begins with `listen`."""
        self.sock: socket.socket | None = sock
        self._family = sock.family
        self.address = address_of(sock)

    def listen(self) -> None:
        """Accept clients from now on, unless a drain has closed the socket in the meantime.

        Raises:
            ListenError: another process has begun to listen on the address since it was bound.
        """
        if self.sock is None or self._accepting:
            return
        try:
            # Accepted sockets inherit these two options.
            no_delay(self.sock)
            keep_alive(self.sock)
            self.sock.listen(BACKLOG_CONNECTIONS)
        except OSError as error:
            raise ListenError(f"cannot listen on {self.address}: {describe(error)}") from error
        if not self._accepts_per_event_max:  # Other processes accept at this socket.
            return
        self._accepting = True
        # A full listener would be woken for ever by its queue. `check_deadline` ends the pause.
        self._watch(0 if self._paused else READ)

    def _watch(self, interest: int) -> None:
        """Have the reactor report the events in `interest` for the socket; 0 means no events."""
        if self.sock is not None and self._accepting:
            try:
                self._reactor.register(self.sock.fileno(), self._on_new_clients, interest)
            except Exception:
                abort_after_bug(self)

    def release_socket(self, *, close: bool) -> None:
        """Stop accepting on the current socket; connected clients stay.

        Args:
            close: whether to close the socket, after accepting the clients in its queue. If False,
                the socket stays open for its next owner.
        """
        if close:
            self.accept_waiting()
            self.stop_accepting()
        elif self.sock is not None:
            self._accepting = False
            self._reactor.unregister(self.sock.fileno())
            self.sock = None

    def pause_accepting(self) -> None:
        """Leave new clients in the kernel's queue until `listen` is called again."""
        if self.sock is not None:
            self._accepting = False
            self._reactor.unregister(self.sock.fileno())

    def accept_waiting(self) -> None:
        """Accept all clients that have already connected."""
        remaining = BACKLOG_CONNECTIONS
        try:
            while self._accepting and remaining > 0 and self._accept(self._accepts_per_event_max):
                remaining -= self._accepts_per_event_max
        except Exception:
            abort_after_bug(self)

    def _on_new_clients(self, event: int) -> None:
        """Handle a readable listening socket: accept clients, or leave them to another worker."""
        balancer = self._accept_balancer
        sock = self.sock
        if balancer is not None and sock is not None and balancer.should_yield():
            self._reactor.watch(sock.fileno(), 0)
            balancer.resume_later(partial(self._resume_after_yield, sock))
        elif (
            self._is_queue_delayed
            or self._context.overload_queue
            or self._reactor.scheduler.is_behind
        ):
            self._accept(ACCEPTS_IN_OVERLOAD_MAX, is_overloaded=True)
        else:
            self._accept(self._accepts_per_event_max)
            # Let the C code accept the next clients without calling Python. On a shared socket it
            # may not, because it would bypass the balancing between workers.
            if balancer is None and not self._is_queue_delayed:
                self._clients.accept_credit = min(self._gate.free_capacity, ACCEPT_CREDIT_MAX)

    def take_accepted(self, fd: int, peer: bytes) -> None:
        """Take over a connection that the C code has accepted, but cannot serve.

        `peer` is the client's IP address.
        """
        kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
        sock = socket.socket(self._family, kind, 0, fd)
        try:
            self._setup.set_up_in_python(sock, peer.decode())
        except Exception:
            drop_client_after_bug(self._context, sock)
        if fd >= self._clients.last_fd:  # The client has got a reserved descriptor.
            self._clients.accept_credit = 0
            self._pause(OUT_OF_DESCRIPTORS)

    def _resume_after_yield(self, sock: socket.socket) -> None:
        """Watch `sock` again after yielding to other workers, if it is still in use."""
        if self.sock is sock and self._accepting and not self._paused:
            self._watch(READ)

    def _accept(self, count: int, *, is_overloaded: bool = False) -> bool:
        """Accept up to `count` new clients. Return True if there may be more of them.

        With `is_overloaded`, new clients go to the overload queue instead of being served at once.
        """
        # Descriptors from `last_fd` on are reserved for uses other than new clients.
        last_fd = fd_limit_for_clients()
        context = self._context
        self._clients.accept_credit = 0
        self._clients.last_fd = last_fd
        free_slots = self._gate.free_capacity  # How many more clients the connection limit allows.

        while count > 0:
            if self.sock is None:
                return False

            # The C code goes first. `credit` is the number of clients that it may accept.
            if not is_overloaded:
                credit = free_slots
            elif context.has_tls:  # The overload queue may use up to half the descriptors.
                credit = last_fd // 2 - len(context.overload_queue)
            else:
                credit = 0  # Python has to put each plain-text client into the overload queue.
            accepted = self._accept_in_c(self.sock, min(count, free_slots, credit))
            if accepted is None:
                return False
            if accepted:
                count -= accepted
                free_slots -= accepted
                continue

            # C has accepted no client, so Python accepts one.
            count -= 1
            free_slots -= 1
            if free_slots < 0 and self._gate.is_full and not self._shed_queued_client():
                self._pause("the connection limit is reached")
                return False
            # The overload queue may use only half the descriptors, because clients that leave it
            # need others for their backend connections.
            if (
                is_overloaded
                and 2 * len(context.overload_queue) >= last_fd
                and not self._shed_queued_client()
            ):
                return False
            try:
                sock, peer = accept(self.sock)
            except BlockingIOError:
                self._is_queue_delayed = False
                return False
            except OSError as error:
                if error.errno in CLIENT_ERRORS:
                    continue
                self._on_accept_error(error)
                return False

            has_reserved_fd = sock.fileno() >= last_fd
            try:
                if self._reactor.now >= self._next_sample_at:
                    self._next_sample_at = self._reactor.now + SAMPLE_EVERY_S
                    # `silent_s` is the time since the client's last bytes, which stands for its
                    # wait here.
                    self._is_queue_delayed = silent_s(sock) >= LONG_WAIT_S
                # A TLS client joins the overload queue later, when its ClientHello has arrived.
                if is_overloaded and not context.has_tls:
                    WaitingClient(context, sock, partial(self._setup.on_accepted, sock, peer))
                else:
                    self._setup.on_accepted(sock, peer)
            except Exception:
                drop_client_after_bug(context, sock)
            if has_reserved_fd:
                self._pause(OUT_OF_DESCRIPTORS)
                return False
        return True

    def _accept_in_c(self, sock: socket.socket, count: int) -> int | None:
        """Let the C code accept up to `count` clients, and return how many it has accepted.

        0 means that Python has to accept the next client. None means that the caller has to stop,
        because the kernel's queue is empty or a pause has begun.
        """
        clients = self._clients
        fast_path = self._reactor.fast_path
        # Only Python samples how long a client has waited in the kernel's queue.
        needs_python = self._paused or self._reactor.now >= self._next_sample_at
        # `opening_plan` tells C how to begin a new connection; without one, Python has to.
        if needs_python or fast_path is None or clients.opening_plan is None:
            return 0
        clients.accept_credit = count
        accepted = fast_path.accept(self, sock.fileno())
        clients.accept_credit = 0
        # None means that the kernel's queue is empty, so no client is delayed.
        self._is_queue_delayed &= accepted is not None
        return None if self._paused else accepted

    def _shed_queued_client(self) -> bool:
        """Shed (disconnect) a client of the overload queue in favour of one in the kernel's queue.

        Return whether a client was shed. None is shed if the kernel's queue is empty.
        """
        assert self.sock is not None
        return not is_silent(self.sock.fileno()) and self._context.overload_queue.try_shed_oldest()

    def _on_accept_error(self, error: OSError) -> None:
        """Handle an error of `accept` that concerns the process or the listening socket."""
        if error.errno in OUT_OF_RESOURCES:
            self._pause(OUT_OF_DESCRIPTORS)
        else:
            self.abort(f"its socket has failed: {describe(error)}")

    def _pause(self, reason: str) -> None:
        """Stop accepting until `check_deadline` ends the pause, and log `reason`."""
        if not self._paused and self.sock is not None:
            self._paused = True
            self._paused_at = self._reactor.now
            self._context.listener_counters.pauses += 1
            self._context.failure_log.log_pause(reason, now=self._reactor.now)
            self._watch(0)
            self._reactor.schedule(self, self._reactor.now + ACCEPT_PAUSE_S)

    def check_deadline(self, now: float) -> float | None:
        """End a pause; or, if the listener is still full, return when to check again."""
        if self.sock is not None:
            if self._accepting and (self._gate.is_full or _is_short_of_descriptors(self.sock)):
                # Other processes could have accepted these clients during the pause, but have not.
                queued = queued_clients(self.sock)
                own_share = queued and max(1, self._process_share_of(queued))
                self._setup.evict_stalled_handshakes(own_share)
            # Check again, because that may have closed connections.
            is_full = self._gate.is_full
            if is_full or _is_short_of_descriptors(self.sock):
                if now >= self._paused_at + REPORT_FULL_AFTER_S:
                    self._report_full(by_limit=is_full, by_descriptors=not is_full)
                    self._count_queued_clients(self.sock, by_limit=is_full)
                return now + ACCEPT_PAUSE_S
            self._watch(READ)
        self._paused = False
        self._queued_clients_counted = 0
        self._report_full(by_limit=False, by_descriptors=False)
        return None

    def _count_queued_clients(self, sock: socket.socket, *, by_limit: bool) -> None:
        """Count the clients that have joined the kernel's queue during this pause."""
        queued = self._process_share_of(queued_clients(sock)) if self._accepting else 0
        if queued > self._queued_clients_counted:
            reason = Reason.CONNECTION_LIMIT if by_limit else Reason.OVERLOADED
            self._context.listener_counters.count(
                reason, times=queued - self._queued_clients_counted
            )
            self._queued_clients_counted = queued

    def _report_full(self, *, by_limit: bool, by_descriptors: bool) -> None:
        """Set the gauges that say whether the listener is full, and which resource it lacks."""
        counters = self._context.listener_counters
        counters.full_by_limit, counters.full_by_descriptors = int(by_limit), int(by_descriptors)

    def abort(self, reason: str = "an internal error") -> None:
        """Stop accepting after a failure, and start a task that resumes it in a moment."""
        if self.sock is not None:
            self._context.nursery.start_soon(keep_running, "listeners", reopen, self._listen_again)
            self._reactor.unregister(self.sock.fileno())
            self._context.listener_counters.pauses += 1
            self._context.failure_log.log_pause(reason, now=self._reactor.now)

    def _listen_again(self) -> None:
        self._paused = False
        self._clients.accept_credit = 0
        if self.sock is not None and self._accepting:
            # The socket may have stopped listening, for example because of `ss --kill`.
            self.sock.listen(BACKLOG_CONNECTIONS)
            self._reactor.register(self.sock.fileno(), self._on_new_clients)
        self._report_full(by_limit=False, by_descriptors=False)

    def stop_accepting(self) -> None:
        """Close the listening socket; connected clients stay."""
        if self.sock is not None:
            self._accepting = False
            self._reactor.unregister(self.sock.fileno())
            self.sock.close()
            self.sock = None


def _is_short_of_descriptors(sock: socket.socket) -> bool:
    """Return whether a new client would take a reserved descriptor; `sock` is any open socket."""
    # The kernel hands out the lowest free descriptor, so a duplicate shows which one is next.
    try:
        next_free = os.dup(sock.fileno())
    except OSError:
        return True
    os.close(next_free)
    return next_free >= fd_limit_for_clients()
