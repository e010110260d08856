"""Second TCP connections between members, which carry copies of new pins without waking anybody.

Waking a peer costs more than a whole new session. So the receiver sets `SO_RCVLOWAT`: its kernel
keeps and acknowledges the bytes, but reports them only when many have gathered or the connection
ends. The receiver reads when it is awake anyway, or needs a pin.

A quiet link has the handshake and the frames of a usual link, but carries them in one direction.
It ends with the usual link to its peer, so it needs no time-outs, and it is never renewed.

Spec: protocol/spec/direct.md, "Quiet streams".
"""

import math
import os
import socket
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final, Protocol, cast

import trio

from meshlb.cluster.pins.interfaces import QuietListener, QuietStreams
from meshlb.cluster.transport.link import READ_BYTES, Link
from meshlb.errors import SealError
from meshlb.hooks import LateBound
from meshlb.model import NodeName
from meshlb.net.reactor import BATCH_EVENTS_MAX, READ, Reactor
from meshlb.net.sockets.tcp import keep_alive, unacked_bytes
from meshlb.net.tls.between_nodes import MemberStream, TlsStream
from meshlb.wire.handshake import SecureStream

WAKE_BYTES: Final = 32 * 1024
"""How many unread bytes wake the receiver: some 300 pins, and a quarter of the kernel's buffer."""

REDIAL_S: Final = 2.0
"""The pause between two dials to one mirror, and after a link has stalled."""

LATE_S: Final = 0.05
"""How long ago the usual links may have been polled when a pin is made without a claim. A peer
waits twice as long for this node before it goes on alone.
"""


class QuietLink:
    """One quiet connection. All methods except `run` are synchronous.

    Attributes:
        stream, key_id: the connection, and the secret that has authenticated it.
        sent_bytes: how many bytes the kernel has taken.
    """

    def __init__(
        self,
        stream: MemberStream,
        established: SecureStream,
        reactor: Reactor,
        *,
        on_frames: Callable[[NodeName, list[bytes]], None],
        on_closed: Callable[[QuietLink], None],
    ) -> None:
        """Begin to use `stream`, which the caller closes after `run`."""
        self.name = established.peer.name
        self.stream = stream
        self.key_id = established.key_id
        self.is_open = True
        self.sent_bytes = 0
        self._established = established
        self._reactor = reactor
        self._on_frames = on_frames
        self._on_closed = on_closed
        self._tls = stream if isinstance(stream, TlsStream) else None
        raw = stream.raw if isinstance(stream, TlsStream) else stream
        self._socket = cast("socket.socket", raw.socket)
        self._descriptor = self._socket.fileno()
        self._closed = trio.Event()
        with suppress(OSError):  # Without these options the link only costs more.
            keep_alive(self._socket)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, WAKE_BYTES)
        reactor.register(self._descriptor, self.read, READ)

    async def run(self) -> None:
        """Wait until the link is closed."""
        try:
            # The read that ended the handshake may have included the first frames.
            self._open_frames(self._established.trailing_data)
            if self._tls is not None:
                self._open_frames(self._tls.decrypt(b""))
            await self._closed.wait()
        finally:
            self.close()

    def send(self, plaintext: bytes) -> None:
        """Write one frame; close the link unless the kernel takes all of it."""
        frame = self._established.sealer.seal(plaintext)
        if self._tls is not None:
            frame = self._tls.encrypt(frame)
        self.sent_bytes += len(frame)
        try:
            if os.write(self._descriptor, frame) < len(frame):
                self.close()
        except OSError:
            self.close()

    def has_delivered(self, byte_count: int) -> bool:
        """Return whether the peer's kernel has acknowledged the first `byte_count` bytes."""
        return self.is_open and self.sent_bytes - unacked_bytes(self._socket) >= byte_count

    def read(self, event: int = 0) -> None:
        """Pass on all frames that have arrived; `event` is the reactor's, if it has woken."""
        while self.is_open:
            try:
                chunk = os.read(self._descriptor, READ_BYTES)
            except BlockingIOError:
                return
            except OSError:
                chunk = b""
            self._open_frames(chunk if self._tls is None else self._tls.decrypt(chunk))
            if not chunk or (self._tls is not None and self._tls.close_reason is not None):
                self.close()
            elif len(chunk) < READ_BYTES:
                return

    def _open_frames(self, chunk: bytes) -> None:
        try:
            frames = list(self._established.opener.receive(chunk))
        except SealError:
            self.close()
            return
        if frames:
            self._on_frames(self.name, frames)

    def close(self) -> None:
        """Close the link; closing twice does no harm."""
        if self.is_open:
            self.is_open = False
            self._reactor.unregister(self._descriptor)
            self._closed.set()
            self._on_closed(self)

    def abort(self) -> None:
        """Close the link because of a bug; called by the reactor."""
        self.close()


class UsualLinks(Protocol):
    """The usual links of a node; `Links` implements this."""

    def to(self, name: NodeName) -> Link | None:
        """Return the open link to a member, or None."""

    def all(self) -> tuple[Link, ...]:
        """Return the open links."""

    def dial_quiet(self, link: Link) -> None:
        """Try once, in the background, to open a quiet link to the peer of `link`."""


class QuietLinks(QuietStreams):
    """The quiet links of a node: those to its mirrors, and those of the peers that it mirrors.

    Attributes:
        links: the usual links, which open the quiet ones.
    """

    def __init__(self, reactor: Reactor) -> None:
        self.links: LateBound[UsualLinks] = LateBound()
        self._reactor = reactor
        self._now = trio.lowlevel.current_clock().current_time
        self._listener: LateBound[QuietListener] = LateBound()
        self._mirrors: frozenset[NodeName] = frozenset()
        self._outbound: dict[NodeName, QuietLink] = {}
        self._inbound: dict[NodeName, QuietLink] = {}
        self._dial_at = self._links_read_at = -math.inf

    def listen(self, listener: QuietListener) -> None:
        self._listener.bind(listener)

    # Opening and closing -----------------------------------------------------------------

    def open_to(self, mirrors: Collection[NodeName]) -> None:
        if (wanted := frozenset(mirrors)) != self._mirrors:
            self._mirrors = wanted
            self._dial_at = -math.inf
            for name in self._outbound.keys() - wanted:
                self._outbound[name].close()
            self._note_change()
        if not self.is_open and (now := self._now()) >= self._dial_at:
            self._dial_at = now + REDIAL_S
            for name in wanted - self._outbound.keys():
                if (link := self.links.get().to(name)) is not None:
                    self.links.get().dial_quiet(link)

    def abandon(self) -> None:
        self._dial_at = self._now() + REDIAL_S
        for link in list(self._outbound.values()):
            link.close()

    async def serve(self, stream: MemberStream, established: SecureStream) -> None:
        """Use a connection as a quiet link until that ends; the caller closes the connection."""
        peer = established.peer
        usual = self.links.get().to(peer.name)
        if usual is None or usual.peer.boot_id != peer.boot_id:
            return
        is_inbound = established.is_quiet
        if not is_inbound and (peer.name not in self._mirrors or peer.name in self._outbound):
            return
        if is_inbound:
            self._close_inbound(peer.name)
        on_frames = self._listener.get().on_frames
        link = QuietLink(
            stream, established, self._reactor, on_frames=on_frames, on_closed=self._on_closed
        )
        (self._inbound if is_inbound else self._outbound)[peer.name] = link
        self._note_change()
        await link.run()

    def all(self) -> tuple[QuietLink, ...]:
        """Return the open links of both directions."""
        return (*self._inbound.values(), *self._outbound.values())

    def close_links_with(self, peer: NodeName) -> None:
        """Close the quiet links with `peer`, because its usual link has ended."""
        self._close_inbound(peer)
        if (link := self._outbound.get(peer)) is not None:
            link.close()

    def _close_inbound(self, peer: NodeName) -> None:
        if (link := self._inbound.get(peer)) is not None:
            link.read()
            link.close()

    def _on_closed(self, link: QuietLink) -> None:
        if self._inbound.get(link.name) is link:
            del self._inbound[link.name]
            self._listener.get().on_quiet_stream_ended(link.name)
        else:
            del self._outbound[link.name]
            self._note_change()

    def _note_change(self) -> None:
        self.is_open = bool(self._mirrors) and self._outbound.keys() == self._mirrors

    # Sending -----------------------------------------------------------------------------

    def send(self, frame: bytes) -> None:
        for link in tuple(self._outbound.values()):
            link.send(frame)

    def position(self) -> object:
        return [(link, link.sent_bytes) for link in self._outbound.values()]

    def is_delivered(self, position: object) -> bool:
        sent = cast("list[tuple[QuietLink, int]]", position)
        return self.is_open and all(link.has_delivered(byte_count) for link, byte_count in sent)

    # Receiving ---------------------------------------------------------------------------

    def read(self, peer: NodeName) -> None:
        if (link := self._inbound.get(peer)) is not None:
            link.read()

    def read_all(self) -> None:
        for link in tuple(self._inbound.values()):
            link.read()

    # The usual links ---------------------------------------------------------------------

    def read_late_messages(self) -> None:
        now = self._now()
        reactor = self._reactor
        # A full batch of events may have left those of the links for later.
        may_be_late = now > reactor.now + LATE_S or reactor.events >= BATCH_EVENTS_MAX - 1
        if may_be_late and now > self._links_read_at + LATE_S:
            self._links_read_at = now
            for link in self.links.get().all():
                link.read_now()

    def does_machine_answer(self, peer: NodeName) -> bool:
        link = self.links.get().to(peer)
        return link is not None and link.is_acknowledged
