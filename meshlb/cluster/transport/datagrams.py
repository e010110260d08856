"""The UDP port of a member: binds it, encrypts and decrypts datagrams, and detects if none arrive.

* `DatagramPort` seals outgoing datagrams and opens incoming ones; as with an AEAD, to seal is to
  encrypt and authenticate, and to open is the reverse. Anyone can send bytes to the port: a
  datagram that cannot be opened, or contains no valid messages, only increments a counter. Nothing
  waits: a datagram that the kernel does not accept at once is dropped, as it might be in the
  network.
* `open_ports` binds UDP and TCP at one address.
* `Reachability` logs that no datagrams pass from one member to another, for example because of a
  wrong `advertise`, a packet filter or NAT. Such a node can take part over the TCP streams that it
  has opened itself, but two such nodes cannot reach each other. Both ends can detect this: a probe
  starts with a datagram and continues over the stream if no answer comes, and an answer returns the
  way the probe came.

Replay protection has two steps. First a peer has to be introduced, by a stream to it or by the
membership. Its datagrams could still have been recorded before this node started, so they are
dropped until the peer is proven, that is, has echoed the nonce of a challenge.

Spec: protocol/spec/sealing.md, "Datagrams"; protocol/spec/membership.md, P1 and P4.
"""

import contextlib
import math
import secrets
import socket
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import structlog
import trio

from meshlb.bounded import keep_newest
from meshlb.cluster.transport.unsendable import encode_or_report
from meshlb.core.membership.majority import FIRST_LEASE_SEQ
from meshlb.counters import MeshCounters
from meshlb.errors import ListenError, WireError
from meshlb.logs.bugs import report_bug
from meshlb.model import Address, BootId, NodeName
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.tcp import bind_tcp, bind_udp
from meshlb.wire.codec import decode, encode, join
from meshlb.wire.limits import DATAGRAM_BYTES_MAX, DATAGRAM_PLAIN_BYTES_MAX, REPLAY_SENDERS_MAX
from meshlb.wire.messages import DATAGRAM_MESSAGES, Ack, Challenge, ChallengeAnswer, Message, Ping
from meshlb.wire.seal import DatagramError, DatagramOpener, DatagramSealer, Keyring, OpenedDatagram

_log = structlog.get_logger("meshlb.cluster")

BURST_MAX: Final = 64
"""The number of datagrams to read before other sockets get their turn."""

RECEIVE_BUFFER_BYTES: Final = 1 << 20
"""The receive buffer to ask the kernel for, so that a busy event loop loses no burst."""

NONCE_BYTES: Final = 8
"""The size of a challenge's nonce; there is a new one for each start of each peer."""

CHALLENGES: Final[frozenset[type]] = frozenset({Challenge, ChallengeAnswer})
"""Messages that must be alone in their datagram."""

_ARRAY_HEADER_BYTES_MAX: Final = 3
"""The largest MessagePack array header that can precede the messages of a datagram."""

OnDatagram = Callable[[NodeName, BootId, Address, tuple[Message, ...]], None]
"""A callback for a datagram: its sender, the sender's boot id, its source address, its messages.

A boot id identifies one start of a member's process.
"""


class DatagramPort:
    """A bound UDP socket; closed when `run` ends."""

    def __init__(
        self,
        bound: socket.socket,
        *,
        sealer: DatagramSealer,
        opener: DatagramOpener,
        counters: MeshCounters,
    ) -> None:
        """Take ownership of `bound`, a bound UDP socket."""
        bound.setblocking(False)
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        self._socket = bound
        self._sealer = sealer
        self._opener = opener
        self._counters = counters
        self._nonces: dict[tuple[NodeName, BootId], int] = {}
        """The nonce of each unanswered challenge, by the peer's name and boot id."""
        self._last_sent: dict[Address, bytes] = {}
        """The plaintext of the last datagram to each address, for `_resend_last`."""

    def introduce(self, name: NodeName, boot_id: BootId) -> None:
        """Accept datagrams from the process `boot_id` of a member, once it answers a challenge."""
        self._opener.introduce(name, boot_id)

    def set_keyring(self, keyring: Keyring) -> None:
        """Encrypt with the first secret of `keyring` from now on, and decrypt with all of them."""
        self._sealer.set_keyring(keyring)
        self._opener.set_keyring(keyring)

    def seal(self, message: Message) -> bytes:
        """Return a sealed datagram with one message, to be sent soon by other code."""
        return self._seal(encode([message]))

    def _seal(self, plaintext: bytes) -> bytes:
        # The sealer skips counters after a jump of the clock, so that a machine which was restored
        # from a snapshot does not reuse a nonce.
        self._sealer.skip_nonces_after_gap(time.time())
        return self._sealer.seal(plaintext)

    def send(self, to: Address, messages: tuple[Message, ...]) -> None:
        """Send `messages`, in as many datagrams as they need."""
        batch: list[bytes] = []
        free_bytes = DATAGRAM_PLAIN_BYTES_MAX - _ARRAY_HEADER_BYTES_MAX
        for encoded in filter(None, map(encode_or_report, messages)):
            if batch and len(encoded) > free_bytes:
                self._send_batch(to, batch)
                batch = []
                free_bytes = DATAGRAM_PLAIN_BYTES_MAX - _ARRAY_HEADER_BYTES_MAX
            batch.append(encoded)
            free_bytes -= len(encoded)
        self._send_batch(to, batch)

    def _send_batch(self, to: Address, batch: list[bytes]) -> None:
        plaintext = join(batch)
        keep_newest(self._last_sent, to, plaintext, REPLAY_SENDERS_MAX)
        self._send_plain(to, plaintext)

    def _send_plain(self, to: Address, plaintext: bytes) -> None:
        try:
            self._socket.sendto(self._seal(plaintext), (to.host, to.port))
        except OSError:  # A full buffer, no route, or an ICMP error for an earlier datagram.
            self._counters.datagrams_unsent += 1
        else:
            self._counters.datagrams_sent += 1

    async def run(self, reactor: Reactor, on_datagram: OnDatagram) -> None:
        """Receive until cancelled, then close the socket; a bug only loses the current datagram."""

        def on_event(_: int) -> None:
            # If this is the reactor's only event, the node is probably idle, so read only once.
            # That saves an EAGAIN, and the reactor reports any further datagram.
            try:
                for _ in range(BURST_MAX if reactor.events > 1 else 1):
                    if not self._receive(on_datagram):
                        break
            except Exception:
                report_bug("cluster links")

        descriptor = self._socket.fileno()
        with self._socket:
            reactor.register(descriptor, on_event)
            try:
                await trio.sleep_forever()
            finally:
                reactor.unregister(descriptor)

    def _receive(self, on_datagram: OnDatagram) -> bool:
        """Receive one datagram; return False if there is none."""
        try:
            # One extra byte lets an oversized datagram be recognised, and refused.
            datagram, source = self._socket.recvfrom(DATAGRAM_BYTES_MAX + 1)
        except BlockingIOError:
            return False
        except OSError:  # This is an ICMP error for an earlier datagram of this node.
            return True

        try:
            opened = self._opener.open(datagram)
            messages = decode(opened.plain, self._counters.count_unknown)
        except DatagramError as error:
            self._counters.datagrams_refused[error.reason] += 1
            return True
        except WireError:
            self._counters.datagrams_refused["messages"] += 1
            return True

        kinds = set(map(type, messages))
        if not kinds <= DATAGRAM_MESSAGES or (kinds & CHALLENGES and len(messages) > 1):
            self._counters.datagrams_refused["messages"] += 1
            return True

        if opened.is_proven and kinds.isdisjoint(CHALLENGES):
            self._counters.datagrams_received += 1
            on_datagram(opened.sender, opened.boot_id, Address(source[0], source[1]), messages)
        else:
            self._handle_replay_check(opened, Address(source[0], source[1]), messages)
        return True

    def _handle_replay_check(
        self, opened: OpenedDatagram, source: Address, messages: tuple[Message, ...]
    ) -> None:
        """Handle a challenge, its answer, or an unproven peer's datagram, which may be a replay."""
        match messages:
            case (Challenge(nonce),):
                # A recorded challenge is answered too: its nonce is no longer of use to anyone.
                self._counters.datagrams_received += 1
                self._send_plain(source, encode([ChallengeAnswer(nonce)]))
                self._resend_last(source)
            case (ChallengeAnswer(nonce),) if self._consume_nonce(opened, nonce):
                self._counters.datagrams_received += 1
                self._opener.mark_proven(opened.sender, opened.boot_id, counter=opened.counter)
            case (ChallengeAnswer(),) if opened.is_proven:
                # This answers a duplicate of a challenge that has been answered already.
                self._counters.datagrams_received += 1
            case _:
                self._counters.datagrams_refused["unproven"] += 1
                self._challenge(opened, source)

    def _challenge(self, opened: OpenedDatagram, source: Address) -> None:
        """Send one challenge for each datagram received, so that this node floods nobody."""
        peer_boot = (opened.sender, opened.boot_id)
        if peer_boot not in self._nonces:
            nonce = int.from_bytes(secrets.token_bytes(NONCE_BYTES), "big")
            keep_newest(self._nonces, peer_boot, nonce, REPLAY_SENDERS_MAX)
        self._send_plain(source, encode([Challenge(self._nonces[peer_boot])]))

    def _resend_last(self, to: Address) -> None:
        """Resend the latest datagram, which the peer dropped before its challenge was answered."""
        if (plaintext := self._last_sent.pop(to, None)) is not None:
            self._send_plain(to, plaintext)

    def _consume_nonce(self, opened: OpenedDatagram, nonce: int) -> bool:
        """Return whether `nonce` answers this node's challenge; each answer is accepted once."""
        peer_boot = (opened.sender, opened.boot_id)
        if self._nonces.get(peer_boot) != nonce:
            return False
        del self._nonces[peer_boot]
        return True


BACKLOG: Final = 256
"""The listen backlog of the cluster's TCP port."""

PORT_ATTEMPTS_MAX: Final = 16
"""The most attempts to bind with port 0.

The free TCP port may be in use for UDP, and then another one is tried.
"""


def open_ports(
    bind: Address, bound: Sequence[socket.socket] = ()
) -> tuple[socket.socket, socket.socket, Address]:
    """Return a UDP socket and a TCP listener, both bound to `bind`, and their address.

    Args:
        bind: the address to bind; port 0 selects a free one.
        bound: the two sockets, if `bind_ports` was called already; this takes ownership.

    Raises:
        ListenError: the address cannot be bound; nothing is left open.
    """
    udp_socket, listener = bound or bind_ports(bind)
    return udp_socket, listener, Address(bind.host, listener.getsockname()[1])


def bind_ports(bind: Address) -> tuple[socket.socket, socket.socket]:
    """Return a UDP socket and a listening TCP socket, both bound to `bind`.

    Raises:
        ListenError: the address cannot be bound; nothing is left open.
    """
    for attempt in range(1, PORT_ATTEMPTS_MAX + 1):
        with contextlib.ExitStack() as cleanup:
            try:
                listener = cleanup.enter_context(bind_tcp(bind, may_be_absent=True))
                address = Address(bind.host, listener.getsockname()[1])
                udp_socket = cleanup.enter_context(bind_udp(address, may_be_absent=True))
                listener.listen(BACKLOG)
            except (ListenError, OSError) as error:
                # Another attempt only helps if the kernel chooses the port.
                if bind.port or attempt == PORT_ATTEMPTS_MAX:
                    cause = error.__cause__ or error
                    reason = getattr(cause, "strerror", None) or str(cause)
                    raise ListenError(
                        f"cannot bind the cluster address {bind}: {reason}"
                    ) from cause
            else:
                cleanup.pop_all()
                return udp_socket, listener
    raise AssertionError("unreachable")


TCP_PROBES_TO_WARN: Final = 5
"""A warning is logged after this many probes in a row needed TCP; single datagrams may be lost."""

PROBE_GAP_S_MIN: Final = 0.1
"""The least gap between probes that count separately.

Closer ones were held up at this node, and their datagrams may still be unread.
"""

REACHABILITY_ADVICE: Final = (
    "{} `cluster.advertise`, and that UDP and TCP pass between the nodes, both ways"
)
"""The advice in a warning; `{}` stands for the node whose option is to be checked."""


class Reachability:
    """Detects connected peers to or from which TCP works, but no datagrams pass."""

    def __init__(self, me: Address) -> None:
        """Store `me`, the address that this node advertises."""
        self._me = me
        self._tcp_pings = _Streaks()
        """The pings of each peer that came over TCP since its last one by UDP."""
        self._tcp_acks = _Streaks()
        """The acks of each peer that came over TCP since its last one by UDP."""

    def on_udp_messages(self, peer: NodeName, messages: Iterable[Message]) -> None:
        """Note `messages` that arrived by datagram."""
        for message in messages:
            if isinstance(message, Ping):
                self._tcp_pings.reset(peer)
            elif isinstance(message, Ack):
                self._tcp_acks.reset(peer)

    def on_tcp_messages(
        self, peer: NodeName, address: Address, messages: Iterable[Message], now: float
    ) -> None:
        """Note `messages` that came over the stream; `address` is what `peer` advertises."""
        for message in messages:
            if isinstance(message, (Ping, Ack)) and message.seq >= FIRST_LEASE_SEQ:
                # These pings renew their sender's lease on the majority, or test a network path.
                # They use TCP even if datagrams pass.
                continue
            if isinstance(message, Ping):
                # One warning is enough, whichever peer it is about.
                has_warned = self._tcp_pings.has_reached_threshold
                if self._tcp_pings.increment(peer, now) and not has_warned:
                    _log.warning(
                        "UDP from a member does not reach this node at its advertised address",
                        address=str(self._me),
                        member=peer,
                        check=REACHABILITY_ADVICE.format("this node's"),
                    )
            elif isinstance(message, Ack) and self._tcp_acks.increment(peer, now):
                _log.warning(
                    "UDP does not reach a member at its advertised address",
                    address=str(address),
                    member=peer,
                    check=REACHABILITY_ADVICE.format("that node's"),
                )

    def forget(self, peer: NodeName) -> None:
        """Forget `peer`, as its stream has closed."""
        self._tcp_pings.reset(peer)
        self._tcp_acks.reset(peer)


class _Streaks:
    """Counts, for each peer, the messages over TCP since the last one that came by UDP."""

    def __init__(self) -> None:
        self._by_peer: dict[NodeName, tuple[int, float]] = {}
        """The count of each peer, and when it last grew."""

    @property
    def has_reached_threshold(self) -> bool:
        """Whether any peer has reached `TCP_PROBES_TO_WARN`."""
        return any(count >= TCP_PROBES_TO_WARN for count, _ in self._by_peer.values())

    def increment(self, peer: NodeName, now: float) -> bool:
        """Count a message, unless it follows the previous one within `PROBE_GAP_S_MIN`.

        Return True if that makes the count exactly `TCP_PROBES_TO_WARN`.
        """
        count, latest_at = self._by_peer.get(peer, (0, -math.inf))
        if now < latest_at + PROBE_GAP_S_MIN:
            return False
        self._by_peer[peer] = count + 1, now
        return count + 1 == TCP_PROBES_TO_WARN

    def reset(self, peer: NodeName) -> None:
        """Reset the count, as a datagram has arrived or the stream has closed."""
        self._by_peer.pop(peer, None)
