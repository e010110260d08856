"""Accepts the clients of one listener, as long as the process has room for them.

The listening socket can be replaced while clients connect. `NewClientGate` says if there is room.

It accepts in the reactor, a limited number of clients at a time. At the limit, or without free
descriptors, it stops accepting for a moment and leaves new clients in the kernel's queue: waiting
is better for a client than being refused, and better than a node that crashes.

The kernel's queue is strictly first in, first out, and keeps clients that have left. So a process
that is *behind* (overloaded) moves new clients to its own `OverloadQueue`.
Clients with TLS join that queue once their ClientHello has arrived.

Without overload, the C code gets a *credit*: a number of clients that it may accept on its own.
"""

import errno
import math
import os
import socket
from collections.abc import Callable
from functools import partial
from typing import Protocol

from meshlb.core.load.adaptive_queue import LONG_S
from meshlb.errors import ListenError
from meshlb.native import c_struct
from meshlb.net.containment import abort_after_bug, keep_running
from meshlb.net.descriptors import left_to_clients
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
from meshlb.proxy.listeners.handshakes import WaitingClient, drop_failed
from meshlb.proxy.listeners.reopening import reopen

ACCEPTS_PER_EVENT_MAX = 16
"""How many clients are accepted before the reactor handles other events."""
ACCEPTS_BEHIND_MAX = 64
"""The same limit for an overloaded process, which only has to queue its new clients."""
ACCEPT_PAUSE_S = 0.1

CREDIT_MAX = 256
"""How many clients the C code accepts before the limits are looked at again."""

SAMPLE_EVERY_S = 0.05
"""How often the kernel is asked how long a new client has waited there."""

FULL_S = 1.0
"""A listener that has accepted no client for this long is reported as full.

Shorter pauses are normal on a busy site, and no new client notices them.
"""

OUT_OF_DESCRIPTORS = "the node is out of descriptors or memory"

CLIENT_ERRORS = frozenset((errno.ECONNABORTED, errno.ECONNRESET, errno.EPROTO))
"""The errors of `accept` that concern only one client. Others may recur at once."""


class AcceptTurn(Protocol):
    """Decides which process accepts the next client, if several share a socket."""

    def yields(self) -> bool:
        """Return whether another process should accept because it has fewer clients."""

    def later(self, resume: Callable[[], None]) -> None:
        """Call `resume` after a moment in which other processes could accept."""


@c_struct
class Acceptor:
    """The listening socket of one listener, in one process.

    Attributes:
        sock: the socket, which the acceptor owns; None once it has stopped accepting.
        address: where clients connect; its port is the actual one, even if 0 was configured.
    """

    _clients: ListenerClients
    _ready_in_batch: int
    """The latest reactor batch in which the socket was ready; two in a row mean a backlog."""

    __slots__ = (
        "_accepting",
        "_accepts_max",
        "_clients",
        "_context",
        "_family",
        "_gate",
        "_is_late",
        "_kept_out",
        "_on_accepted",
        "_on_crowded",
        "_on_declined",
        "_part_of",
        "_paused",
        "_paused_at",
        "_reactor",
        "_ready_in_batch",
        "_sample_at",
        "_turn",
        "address",
        "sock",
    )

    def __init__(
        self,
        sock: socket.socket,
        context: ListenerContext,
        on_accepted: Callable[[socket.socket, str], None],
        *,
        on_declined: Callable[[socket.socket, str], None],
        on_crowded: Callable[[int], None],
        accepts_max: int,
        turn: AcceptTurn | None,
        part_of: Callable[[int], int],
    ) -> None:
        """Own `sock`, which is bound, and perhaps listens already.

        Args:
            on_accepted: called with the socket and the IP address of each new client.
            on_declined: the same, for a client that the C code has accepted and cannot begin.
            on_crowded: called with the number of clients that still find no room after a pause.
            accepts_max: clients accepted per event; 0: other processes accept at this socket.
            turn: decides when to leave new clients to other processes; None: the socket is not
                shared.
            part_of: returns this process's share of a number of connections.
        """
        self._context = context
        self._reactor = context.reactor
        self._gate = context.gate
        self._on_accepted = on_accepted
        self._on_declined = on_declined
        self._clients = context.clients
        self._ready_in_batch = 0
        self._on_crowded = on_crowded
        self._accepts_max = accepts_max
        self._turn = turn
        self._part_of = part_of
        self._accepting = False
        self._paused = False
        self._paused_at = 0.0
        self._kept_out = 0
        """How many clients in the kernel's queue this pause has already added to the metrics."""
        self._sample_at = -math.inf
        self._is_late = False
        """Whether the last sampled client had waited `LONG_S` or more in the kernel's queue."""
        self.set_socket(sock)

    def set_socket(self, sock: socket.socket) -> None:
        """Own `sock`, and accept there after `listen`. It may be the current socket."""
        self.sock: socket.socket | None = sock
        self._family = sock.family
        self.address = address_of(sock)

    def listen(self) -> None:
        """Accept clients from now on, unless the node has begun to leave in the meantime.

        Raises:
            ListenError: another process listens on the address after all.
        """
        if self.sock is None or self._accepting:
            return
        try:
            no_delay(self.sock)
            keep_alive(self.sock)
            self.sock.listen(BACKLOG_CONNECTIONS)
        except OSError as error:
            raise ListenError(f"cannot listen on {self.address}: {describe(error)}") from error
        if not self._accepts_max:
            return
        self._accepting = True
        self._watch(READ)

    def _watch(self, interest: int) -> None:
        if self.sock is not None and self._accepting:
            try:
                self._reactor.register(self.sock.fileno(), self._on_new_clients, interest)
            except Exception:
                abort_after_bug(self)

    def release_socket(self, *, close: bool) -> None:
        """Stop accepting on the current socket; connected clients stay.

        Args:
            close: no other process continues with the socket, so clients in its queue are accepted
                first.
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
        left = BACKLOG_CONNECTIONS
        try:
            while self._accepting and left > 0 and self._accept(self._accepts_max):
                left -= self._accepts_max
        except Exception:
            abort_after_bug(self)

    def _on_new_clients(self, event: int) -> None:
        turn = self._turn
        sock = self.sock
        if turn is not None and sock is not None and turn.yields():
            self._reactor.watch(sock.fileno(), 0)
            turn.later(partial(self._resume, sock))
        elif self._is_late or self._context.overload_queue or self._reactor.scheduler.is_behind:
            self._accept(ACCEPTS_BEHIND_MAX, is_behind=True)
        else:
            self._accept(self._accepts_max)
            if turn is None and not self._is_late:
                self._clients.accept_credit = min(self._gate.room, CREDIT_MAX)

    def take_accepted(self, fd: int, peer: bytes) -> None:
        """Own a connection that the C code has accepted, and leaves to Python."""
        kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
        sock = socket.socket(self._family, kind, 0, fd)
        try:
            self._on_declined(sock, peer.decode())
        except Exception:
            drop_failed(self._context, sock)
        if fd >= self._clients.last_fd:
            self._clients.accept_credit = 0
            self._pause(OUT_OF_DESCRIPTORS)

    def _resume(self, sock: socket.socket) -> None:
        if self.sock is sock and self._accepting and not self._paused:
            self._watch(READ)

    def _accept(self, count: int, *, is_behind: bool = False) -> bool:
        """Accept up to `count` new clients. Return True if there may be more of them."""
        # Descriptors from `last_fd` on are reserved for uses other than new clients.
        last_fd = left_to_clients()
        context = self._context
        self._clients.accept_credit = 0
        self._clients.last_fd = last_fd
        free_slots = self._gate.room  # How many more clients the connection limit allows.
        while count > 0:
            if self.sock is None:
                return False
            if not is_behind:
                credit = free_slots
            elif context.has_tls:  # The overload queue may use up to half the descriptors.
                credit = last_fd // 2 - len(context.overload_queue)
            else:
                credit = 0  # Python has to put each plain-text client into the overload queue.
            taken = self._accept_in_c(self.sock, min(count, free_slots, credit))
            if taken is None:
                return False
            if taken:
                count -= taken
                free_slots -= taken
                continue
            # C has accepted no client, so Python accepts one.
            count -= 1
            free_slots -= 1
            if free_slots < 0 and self._gate.is_full and not self._make_room():
                self._pause("the connection limit is reached")
                return False
            # Clients that get their turn need descriptors for their backends.
            if is_behind and 2 * len(context.overload_queue) >= last_fd and not self._make_room():
                return False
            try:
                sock, peer = accept(self.sock)
            except BlockingIOError:
                self._is_late = False
                return False
            except OSError as error:
                if error.errno in CLIENT_ERRORS:
                    continue
                self._pause_after(error)
                return False
            is_last = sock.fileno() >= last_fd
            try:
                if self._reactor.now >= self._sample_at:
                    self._sample_at = self._reactor.now + SAMPLE_EVERY_S
                    self._is_late = silent_s(sock) >= LONG_S
                if is_behind and not context.has_tls:
                    WaitingClient(context, sock, partial(self._on_accepted, sock, peer))
                else:
                    self._on_accepted(sock, peer)
            except Exception:
                drop_failed(context, sock)
            if is_last:
                self._pause(OUT_OF_DESCRIPTORS)
                return False
        return True

    def _accept_in_c(self, sock: socket.socket, count: int) -> int | None:
        """Let the C code accept up to `count` clients. Return how many; None: accept no more."""
        clients = self._clients
        fast_path = self._reactor.fast_path
        needs_check = self._paused or self._reactor.now >= self._sample_at
        if needs_check or fast_path is None or clients.opening_plan is None:
            return 0
        clients.accept_credit = count
        taken = fast_path.accept(self, sock.fileno())
        clients.accept_credit = 0
        self._is_late &= taken is not None
        return None if self._paused else taken

    def _make_room(self) -> bool:
        """Shed a waiting client in favour of one in the kernel's queue; return whether one was."""
        assert self.sock is not None
        return not is_silent(self.sock.fileno()) and self._context.overload_queue.make_room()

    def _pause_after(self, error: OSError) -> None:
        if error.errno in OUT_OF_RESOURCES:
            self._pause(OUT_OF_DESCRIPTORS)
        else:
            self.abort(f"its socket has failed: {describe(error)}")

    def _pause(self, reason: str) -> None:
        """Stop accepting for a moment."""
        if not self._paused and self.sock is not None:
            self._paused = True
            self._paused_at = self._reactor.now
            self._context.listener_counters.pauses += 1
            self._context.failure_log.about_pause(reason, now=self._reactor.now)
            self._watch(0)
            self._reactor.schedule(self, self._reactor.now + ACCEPT_PAUSE_S)

    def check_deadline(self, now: float) -> float | None:
        """End a pause, unless its reason still holds."""
        if self.sock is not None:
            if self._accepting and (self._gate.is_full or _is_short_of_descriptors(self.sock)):
                # Other processes could have accepted these clients during the pause, but have not.
                queued = queued_clients(self.sock)
                self._on_crowded(queued and max(1, self._part_of(queued)))
            is_full = self._gate.is_full
            if is_full or _is_short_of_descriptors(self.sock):
                if now >= self._paused_at + FULL_S:
                    self._report_full(by_limit=is_full, by_descriptors=not is_full)
                    self._count_kept_out(self.sock, by_limit=is_full)
                return now + ACCEPT_PAUSE_S
            self._watch(READ)
        self._paused = False
        self._kept_out = 0
        self._report_full(by_limit=False, by_descriptors=False)
        return None

    def _count_kept_out(self, sock: socket.socket, *, by_limit: bool) -> None:
        """Count the clients that have joined the kernel's queue during this pause."""
        queued = self._part_of(queued_clients(sock)) if self._accepting else 0
        if queued > self._kept_out:
            reason = Reason.CONNECTION_LIMIT if by_limit else Reason.OVERLOADED
            self._context.listener_counters.count(reason, times=queued - self._kept_out)
            self._kept_out = queued

    def _report_full(self, *, by_limit: bool, by_descriptors: bool) -> None:
        """Report whether new clients wait without an answer, and why."""
        counters = self._context.listener_counters
        counters.full_by_limit, counters.full_by_descriptors = int(by_limit), int(by_descriptors)

    def abort(self, reason: str = "an internal error") -> None:
        """Stop accepting after a failure, and begin again in a moment."""
        if self.sock is not None:
            self._context.nursery.start_soon(keep_running, "listeners", reopen, self._listen_again)
            self._reactor.unregister(self.sock.fileno())
            self._context.listener_counters.pauses += 1
            self._context.failure_log.about_pause(reason, now=self._reactor.now)

    def _listen_again(self) -> None:
        self._paused = False
        self._clients.accept_credit = 0
        if self.sock is not None and self._accepting:
            self.sock.listen(BACKLOG_CONNECTIONS)  # `ss --kill`, for one, ends the listening.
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
    try:
        next_free = os.dup(sock.fileno())
    except OSError:
        return True
    os.close(next_free)
    return next_free >= left_to_clients()
