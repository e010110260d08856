"""A Unix socket between the main process and a worker: messages in batches, and file descriptors.

Messages are sent in the next pass of the event loop, so that all messages of one pass cost one
frame and one system call.

A frame is its size in bytes, followed by a batch. The kernel delivers descriptors with the first
byte of their frame, so they arrive before the frame is complete.
"""

import array
import contextlib
import os
import select
import socket
import struct
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

import trio

from meshlb.errors import WorkerError, WorkerGoneError
from meshlb.net.fd_passing import NO_MEMORY_ERRNOS, NO_MEMORY_PAUSE_S
from meshlb.workers.messages import Message, decode, encode

OUTBOX_BYTES_MAX: Final = 16 << 20
"""The limit for unsent messages; beyond it, the other end is considered stuck.

The largest message does not count, because settings that include certificate revocation lists may
exceed the limit on their own.
"""

FRAME_BYTES_MAX: Final = 256 << 10
"""Messages are batched up to this size; a larger one is sent in its own frame."""

MESSAGE_BYTES_MAX: Final = 256 << 20
"""The limit for a received frame, which is enough for settings with several large certificate
revocation lists. A larger frame is an error of the other end.
"""

FDS_PER_CALL_MAX: Final = 250
"""The most descriptors in one system call (the kernel allows 253); a frame may have any number."""

_READ_BYTES: Final = 256 << 10
_HEADER: Final = struct.Struct("<I")
_ANCILLARY_BYTES: Final = socket.CMSG_SPACE(FDS_PER_CALL_MAX * array.array("i").itemsize)


class Channel:
    """One end of the connection. It owns the socket, and received descriptors until `take_fds`."""

    def __init__(self, sock: socket.socket, *, accepts_fds: bool = False) -> None:
        """Take ownership of a connected stream socket.

        Args:
            sock: one end of a socket pair.
            accepts_fds: whether to accept descriptors; otherwise the kernel drops them.
        """
        sock.setblocking(False)
        self._sock = sock
        self._accepts_fds = accepts_fds
        self._queue: deque[tuple[bytes, list[int]]] = deque()
        """The encoded messages that are not in a frame yet, each with its descriptors."""
        self._queued_bytes = 0
        self._largest_message_bytes = 0
        """The size of the largest message since the outbox was last empty."""
        self._sending = memoryview(b"")
        """The unsent part of the current frame."""
        self._sending_fds: list[int] = []
        self._has_unsent = trio.Event()
        self._receive_buffer = bytearray()
        self._received_fds: deque[int] = deque()

    @property
    def outbox_bytes(self) -> int:
        """The size of the messages that have not been sent yet."""
        return self._queued_bytes + len(self._sending)

    def put(self, message: Message, fds: Sequence[int] = ()) -> None:
        """Queue a message; `fds` are duplicated now, so the caller may close its own.

        Raises:
            WorkerError: the other end does not read; the message is lost.
        """
        if not self.outbox_bytes:
            self._largest_message_bytes = 0
        elif self.outbox_bytes - self._largest_message_bytes > OUTBOX_BYTES_MAX:
            raise WorkerError("the other process is not reading its messages")
        encoded = encode(message)
        copies: list[int] = []
        try:
            # If a `dup` fails, `copies` has those that succeeded before it.
            copies += map(os.dup, fds)
        except OSError:
            _close_all(copies)
            raise
        self._queue.append((encoded, copies))
        self._queued_bytes += len(encoded)
        self._largest_message_bytes = max(self._largest_message_bytes, len(encoded))
        self._has_unsent.set()

    async def send_all(self) -> None:
        """Send queued messages until cancelled.

        Raises:
            WorkerGoneError: the other end has closed the connection.
        """
        while True:
            await self._has_unsent.wait()
            self._has_unsent = trio.Event()
            try:
                while self._send_until_blocked():
                    await trio.lowlevel.wait_writable(self._sock)
            except OSError:  # The kernel is short of memory; other errors are `WorkerGoneError`.
                self._has_unsent.set()
                await trio.sleep(NO_MEMORY_PAUSE_S)

    def flush(self) -> None:
        """Send what the kernel accepts without waiting; for a process that is about to exit."""
        with contextlib.suppress(WorkerGoneError, OSError):
            self._send_until_blocked()

    def _send_until_blocked(self) -> bool:
        """Send until the kernel accepts no more; return True if something is left."""
        while self._sending or self._queue:
            if not self._sending:
                self._build_next_frame()
            try:
                sent = self._send_once()
            except BlockingIOError:
                return True
            except OSError as error:
                if error.errno in NO_MEMORY_ERRNOS:
                    raise
                raise WorkerGoneError("the other process is gone") from error
            self._sending = self._sending[sent:]
        return False

    def _send_once(self) -> int:
        """Send a part of the current frame in one system call; return the number of bytes sent."""
        if not self._sending_fds:
            return self._sock.send(self._sending)
        fds = self._sending_fds[:FDS_PER_CALL_MAX]
        remaining_fds = self._sending_fds[FDS_PER_CALL_MAX:]
        # Each batch of descriptors needs a byte to accompany it, so save bytes for later batches.
        sent = socket.send_fds(
            self._sock, [self._sending[:1] if remaining_fds else self._sending], fds
        )
        _close_all(fds)
        self._sending_fds = remaining_fds
        return sent

    def _build_next_frame(self) -> None:
        """Build the next frame from queued messages; a message with descriptors is sent alone."""
        encoded, self._sending_fds = self._queue.popleft()
        batch = [encoded]
        size = len(encoded)
        # Each item of the queue is (encoded message, descriptors).
        while self._queue and not self._sending_fds and not self._queue[0][1]:
            size += len(self._queue[0][0])
            if size > FRAME_BYTES_MAX:
                break
            batch.append(self._queue.popleft()[0])
        body = b"".join(batch)
        self._queued_bytes -= len(body)
        self._sending = memoryview(_HEADER.pack(len(body)) + body)

    @property
    def has_unread(self) -> bool:
        """Whether more data has arrived than `receive` has returned."""
        poll = select.poll()
        poll.register(self._sock, select.POLLIN)
        return bool(self._receive_buffer or poll.poll(0))

    async def receive(self) -> list[Message]:
        """Return the messages of the next complete frames; `take_fds` returns their descriptors."""
        while not (frames := self._take_complete_frames()):
            await trio.lowlevel.wait_readable(self._sock)
            self._read()
        return [message for frame in frames for message in decode(frame)]

    def receive_remaining(self) -> list[Message]:
        """Return the messages that the other process has sent before its end, without waiting."""
        with contextlib.suppress(WorkerGoneError):
            buffered_bytes = -1
            while buffered_bytes < len(self._receive_buffer):
                buffered_bytes = len(self._receive_buffer)
                self._read()
        return [message for frame in self._take_complete_frames() for message in decode(frame)]

    def _read(self) -> None:
        try:
            if self._accepts_fds:
                chunk, ancillary, _, _ = self._sock.recvmsg(
                    _READ_BYTES, _ANCILLARY_BYTES, socket.MSG_CMSG_CLOEXEC
                )
                self._received_fds.extend(_fds_in(ancillary))
            else:
                chunk = self._sock.recv(_READ_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            raise WorkerGoneError("the other process is gone") from error
        if not chunk:
            raise WorkerGoneError("the other process is gone")
        self._receive_buffer += chunk

    def _take_complete_frames(self) -> list[bytes]:
        """Remove the complete frames from the receive buffer, and return their bodies."""
        frames: list[bytes] = []
        frame_start = 0
        while len(self._receive_buffer) - frame_start >= _HEADER.size:
            (size,) = _HEADER.unpack_from(self._receive_buffer, frame_start)
            if size > MESSAGE_BYTES_MAX:
                raise WorkerError("the other process sent a frame that is too large")
            body_start = frame_start + _HEADER.size
            if len(self._receive_buffer) < body_start + size:
                break
            frame_start = body_start + size
            frames.append(bytes(self._receive_buffer[body_start:frame_start]))
        if frame_start:
            del self._receive_buffer[:frame_start]
        return frames

    def take_fds(self, count: int) -> list[int]:
        """Return the next `count` received descriptors, which the caller then owns.

        Raises:
            WorkerError: fewer have arrived.
        """
        if len(self._received_fds) < count:
            raise WorkerError("descriptors are missing")
        return [self._received_fds.popleft() for _ in range(count)]

    def close(self) -> None:
        """Close the socket and every descriptor that was not taken or sent."""
        self._sock.close()
        _close_all(self._received_fds)
        _close_all(self._sending_fds)
        for _, fds in self._queue:
            _close_all(fds)
        self._received_fds.clear()
        self._queue.clear()
        self._sending_fds = []


def _fds_in(ancillary: Iterable[tuple[int, int, bytes]]) -> list[int]:
    """Return the descriptors in the ancillary data that `recvmsg` has returned."""
    fds = array.array("i")
    for level, kind, payload in ancillary:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            fds.frombytes(payload[: len(payload) - len(payload) % fds.itemsize])
    return list(fds)


def _close_all(fds: Iterable[int]) -> None:
    for fd in fds:
        with contextlib.suppress(OSError):
            os.close(fd)
