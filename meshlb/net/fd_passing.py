"""Sends messages with open descriptors to another process, over a Unix stream socket.

A hot upgrade passes sockets to the new process this way (SCM_RIGHTS). Each `FdMessage` is sent as:

    header       the size of the content and the number of descriptors; carries the first batch
    zero bytes   one for each further batch of descriptors, which it carries
    content      the name and the payload, in msgpack

There are batches because the kernel takes only a few hundred descriptors at a time. It delivers
descriptors with the first byte that they were sent with, and one read never continues past the data
of that `sendmsg`.
"""

import array
import contextlib
import errno
import io
import os
import socket
import stat
import struct
from collections.abc import Sequence
from dataclasses import field
from typing import Any, Final, Self

import msgpack
import trio

from meshlb.errors import HandOverError
from meshlb.records import dataclass

MESSAGE_BYTES_MAX: Final = 128 << 20
"""The largest content; a larger one is refused before memory is allocated.

A node's state may have 32 MiB of Lua scripts and as much of published messages.
"""

DESCRIPTORS_MAX: Final = 250
"""How many descriptors are sent at a time; the kernel takes 253. A message may have any number."""

NO_MEMORY_ERRNOS = frozenset((errno.ENOBUFS, errno.ENOMEM))
NO_MEMORY_PAUSE_S = 0.01
"""A write with one of these errors is repeated after this pause: the other process is not gone."""

_HEADER: Final = struct.Struct("<IH")
_FD_BYTES: Final = array.array("i").itemsize
_ANCILLARY_BYTES: Final = socket.CMSG_SPACE(DESCRIPTORS_MAX * _FD_BYTES)
_READ_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class FdMessage:
    """A message: its name (`what`), its `payload`, and any open descriptors.

    The receiver has to close the descriptors that arrive; the sender keeps its own.
    """

    what: str
    payload: Any = None
    sockets: Sequence[socket.socket] = field(default=())
    files: Sequence[io.FileIO] = field(default=())
    """Descriptors that are not sockets."""

    def close(self) -> None:
        """Close all descriptors of a message that is not needed."""
        for sock in self.sockets:
            sock.close()
        for file in self.files:
            file.close()


class FdChannel:
    """Sends and receives messages over one end of a socket pair, which it owns.

    It raises a `HandOverError` if the other end is gone, or sends anything but a message.
    """

    def __init__(self, sock: socket.socket) -> None:
        """Take ownership of a connected Unix stream socket."""
        sock.setblocking(False)
        self._sock = trio.socket.from_stdlib_socket(sock)

    @classmethod
    def pair(cls) -> tuple[Self, socket.socket]:
        """Return a channel for this process, and the socket for the other process."""
        own_end, other_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        return cls(own_end), other_end

    def close(self) -> None:
        """Close the socket; closing twice does no harm."""
        self._sock.close()

    async def send(self, message: FdMessage) -> None:
        """Send a message; waits while the other process does not read."""
        attachments: list[socket.socket | io.FileIO] = [*message.sockets, *message.files]
        content = msgpack.packb([message.what, message.payload])
        assert len(content) <= MESSAGE_BYTES_MAX
        header = _HEADER.pack(len(content), len(attachments))
        fds = array.array("i", [attachment.fileno() for attachment in attachments])
        try:
            await self._send_all(header, fds[:DESCRIPTORS_MAX])
            for start in range(DESCRIPTORS_MAX, len(fds), DESCRIPTORS_MAX):
                await self._send_all(b"\0", fds[start : start + DESCRIPTORS_MAX])
            await self._send_all(content, fds[:0])  # No descriptors.
        except (OSError, trio.ClosedResourceError) as error:
            raise HandOverError(f"the other process is gone: {error}") from error

    async def _send_all(self, content: bytes, fds: array.array[int]) -> None:
        ancillary = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, fds)] if fds else []
        unsent = memoryview(content)
        while unsent:
            try:
                sent_bytes = await self._sock.sendmsg([unsent], ancillary)
                unsent = unsent[sent_bytes:]
                ancillary = []  # The descriptors have gone with the first bytes.
            except OSError as error:
                if error.errno not in NO_MEMORY_ERRNOS:
                    raise
                await trio.sleep(NO_MEMORY_PAUSE_S)

    async def receive(self) -> FdMessage:
        """Return the next message; the caller owns its sockets."""
        fds: list[int] = []
        try:
            header = await self._receive_with_fds(fds, _HEADER.size)
            size, fd_count = _HEADER.unpack(header)
            # Each further batch of descriptors comes with one filler byte.
            while DESCRIPTORS_MAX <= len(fds) < fd_count:
                await self._receive_with_fds(fds, 1)
            if size > MESSAGE_BYTES_MAX or fd_count != len(fds):
                raise HandOverError("the other process sent a malformed message")
            what, payload = _decode_content(await self._receive_exactly(size))
        except BaseException as error:
            for fd in fds:
                os.close(fd)
            if isinstance(error, OSError | trio.ClosedResourceError):
                raise HandOverError(f"the other process is gone: {error}") from error
            raise

        is_socket = {fd: stat.S_ISSOCK(os.fstat(fd).st_mode) for fd in fds}
        return FdMessage(
            str(what),
            payload,
            [_socket_from_fd(fd) for fd in fds if is_socket[fd]],
            [io.FileIO(fd) for fd in fds if not is_socket[fd]],
        )

    async def expect(self, what: str) -> FdMessage:
        """Return the next message, which must have the name `what`.

        Raises:
            HandOverError: another message has arrived; or for the reasons of `receive`.
        """
        message = await self.receive()
        if message.what != what:
            message.close()
            raise HandOverError(
                f"expected the message {what} from the other process, got {message.what}"
            )
        return message

    async def _receive_with_fds(self, fds: list[int], size_bytes: int) -> bytes:
        """Return this many bytes; the descriptors that come with them are added to `fds`."""
        received = b""
        while len(received) < size_bytes:
            # Without close-on-exec, a helper process that starts meanwhile would inherit the
            # connections, and keep them open.
            piece, ancillary, _, _ = await self._sock.recvmsg(
                size_bytes - len(received), _ANCILLARY_BYTES, socket.MSG_CMSG_CLOEXEC
            )
            for level, kind, content in ancillary:
                if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                    complete_bytes = len(content) - len(content) % _FD_BYTES
                    fds += array.array("i", content[:complete_bytes])
            if not piece:
                raise HandOverError("the other process has hung up")
            received += piece
        return received

    async def _receive_exactly(self, size_bytes: int) -> bytes:
        content = bytearray()
        while len(content) < size_bytes:
            piece = await self._sock.recv(min(size_bytes - len(content), _READ_BYTES))
            if not piece:
                raise HandOverError("the other process has hung up")
            content += piece
        return bytes(content)


def _decode_content(content: bytes) -> tuple[object, Any]:
    """Return the name and the payload of a message."""
    try:
        what, payload = msgpack.unpackb(content)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise HandOverError("the other process sent a malformed message") from error
    return what, payload


def _socket_from_fd(fd: int) -> socket.socket:
    sock = socket.socket(fileno=fd)
    with contextlib.suppress(OSError):
        sock.setblocking(False)
    return sock
