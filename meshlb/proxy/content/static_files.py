"""Serves files from a folder, over a connection like that to any backend.

Each connection is a socket pair whose other end is a task of this process. So files get the same
back-pressure, counters and logs as responses from backends. Threads read the disks, so a slow disk
delays only the clients that request files. Checks apply to the opened file, because its path may
lead elsewhere a moment later. `core.protocols.http.file_response` decides which part is sent.
"""

import contextlib
import errno
import html
import itertools
import os
import socket
import stat
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, Final, TypeVar
from urllib.parse import quote, unquote_to_bytes

import structlog
import trio

from meshlb.config.schema import BackendSettings, PoolSettings, RouteSettings
from meshlb.core.protocols.http.error_pages import ErrorPages, find_page
from meshlb.core.protocols.http.fields import field_value
from meshlb.core.protocols.http.file_response import (
    FileMetadata,
    FileResponse,
    respond,
    segments_of,
)
from meshlb.core.protocols.http.paths import plain_path
from meshlb.errors import UpstreamError
from meshlb.files.lookup_cache import is_known_missing
from meshlb.logs.throttle import LogThrottle
from meshlb.model import Address, BackendName
from meshlb.net.containment import run_once
from meshlb.net.descriptors import left_to_requests
from meshlb.net.sockets.tcp import send_all
from meshlb.records import dataclass
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.connector import Connector
from meshlb.upstream.connections.http1 import Upstream

T = TypeVar("T")

SERVER: Final = BackendSettings.model_construct(
    name=BackendName("files"), address=Address("127.0.0.1", 0), weight=1
)
"""A placeholder backend. Nothing connects to its address, and no program can listen there."""

SETTINGS: Final = PoolSettings().model_copy(update={"backends": (SERVER,)})

INDEX: Final = b"index.html"

THREADS_MAX: Final = 16
"""The most requests for which disks are read at a time; others wait.

A client that reads slowly does not occupy a thread.
"""

WHOLE_BYTES_MAX: Final = 64 << 10
"""A file up to this size is read at once, together with its metadata."""

LISTED_MAX: Final = 10_000
"""The most names that the listing of a folder shows.

Larger folders need another way to find files.
"""

PIECE_BYTES: Final = 1 << 20
"""How much of a larger file a thread sends at a time, if the socket has room."""

HEAD_BYTES_MAX: Final = 2 << 20
"""The limit for a request head, beyond which the connection is closed. Listeners allow less."""

LOG_EVERY_S: Final = 10.0
"""The shortest interval between two log entries about files that cannot be read."""

_threads: Final = trio.CapacityLimiter(THREADS_MAX)

_NOT_THERE: Final = frozenset(
    (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG, errno.ELOOP, errno.ENXIO)
)

log = structlog.get_logger()


@dataclass(slots=True)
class FileReply:
    """The response to a client: `head`, and then a part of the open file `fd`."""

    head: bytes
    fd: int = -1
    start: int = 0
    left_bytes: int = 0

    def close(self) -> None:
        """Close the file."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


class FileFolder:
    """The files below one folder. All methods but `lacks` read the disk: use a thread."""

    def __init__(self, route: RouteSettings, pages: tuple[ErrorPages, ...]) -> None:
        """Serve the files of `route`; `pages` are for errors."""
        assert route.files is not None
        self._path = route.files
        self._prefix = os.fsencode(f"{route.files}/")  # A `DraftPath` would look at the disk.
        self._fallback = (route.fallback or "").encode().split(b"/")
        self._ending = (route.ending or "").encode()
        self._is_listed = route.listing
        self._pages = pages
        self._throttle = LogThrottle(LOG_EVERY_S)

    def answer(self, request: bytes) -> FileReply:
        """Return the reply to a request with a complete and valid head."""
        line, _, block = request.partition(b"\r\n")
        method, target, _ = line.split(b" ")
        path, mark, query = target.partition(b"?")
        block = b"\n" + block
        if method not in (b"GET", b"HEAD"):
            return self._refuse(405, method, block, b"Allow: GET, HEAD\r\n")
        path = plain_path(path)
        segments, is_folder = segments_of(path), path.endswith(b"/")
        if segments is None:
            return self._show_fallback(method, block)
        if is_folder:
            segments.append(INDEX)
        try:
            fd = self._find(segments, is_folder=is_folder)
        except OSError as error:
            if error.errno not in _NOT_THERE:
                return self._fail(segments, error, method, block)
            names = self._names_in(segments[:-1]) if self._is_listed and is_folder else None
            return (
                self._show_fallback(method, block)
                if names is None
                else _listing(names, path, method)
            )
        if stat.S_ISDIR(os.fstat(fd).st_mode) and not is_folder:
            os.close(fd)
            # The URL is relative, because a prefix may have been removed.
            place = b"./%b/%b%b" % (path.rpartition(b"/")[2], mark, query)
            return self._refuse(301, method, block, b"Location: %b\r\n" % place)
        return self._show(fd, segments[-1], method, block) or self._show_fallback(method, block)

    def has(self, target: bytes) -> bool:
        """Return whether there is a file for `target`, or an index of the folder that it names."""
        path = plain_path(target.partition(b"?")[0])
        segments = segments_of(path)
        if segments is None:
            return False
        for is_folder in (True,) if path.endswith(b"/") else (False, True):
            try:
                fd = self._find(segments + [INDEX] * is_folder, is_folder=is_folder)
            except OSError:
                continue
            is_file = stat.S_ISREG(os.fstat(fd).st_mode)
            os.close(fd)
            if is_file:
                return True
        return False

    def lacks(self, target: bytes) -> bool:
        """Return whether the kernel's cache shows that `has` would return False."""
        path = plain_path(target.partition(b"?")[0])
        segments = segments_of(path)
        if segments is None:
            return True
        name = self._prefix + b"/".join(segments)
        # One look-up rules out both `name` and its index: a file `name` would give ENOTDIR.
        if not is_known_missing(name + b"/" + INDEX):
            return False
        return not self._ending or path.endswith(b"/") or is_known_missing(name + self._ending)

    def _show_fallback(self, method: bytes, block: bytes) -> FileReply:
        """Return the reply if there is no file: the fallback, or a 404."""
        if self._fallback != [b""]:
            try:
                fd = self._open(self._fallback)
            except OSError as error:
                return self._fail(self._fallback, error, method, block)
            if (reply := self._show(fd, self._fallback[-1], method, block)) is not None:
                return reply
        return self._refuse(404, method, block)

    def _fail(
        self, segments: list[bytes], error: OSError, method: bytes, block: bytes
    ) -> FileReply:
        self._log_failure(segments, error)
        if error.errno in _NOT_THERE:
            return self._refuse(404, method, block)
        return self._refuse(403 if isinstance(error, PermissionError) else 500, method, block)

    def _show(self, fd: int, name: bytes, method: bytes, block: bytes) -> FileReply | None:
        """Return the reply with the file `fd`, or None if it is not a regular file.

        `fd` is closed unless the reply needs it.
        """
        try:
            facts = os.fstat(fd)
            if not stat.S_ISREG(facts.st_mode):
                return None
            response = respond(block, name, FileMetadata(facts.st_size, facts.st_mtime_ns))
            if response.status in (412, 416):
                return self._refuse(response.status, method, block, response.lines)
            reply = _reply(response, fd, has_body=method == b"GET")
            if reply.fd >= 0:
                fd = -1
            return reply
        finally:
            if fd >= 0:
                os.close(fd)

    def _names_in(self, folder: list[bytes]) -> list[bytes] | None:
        """Return the visible names in a folder, or None if there is none.

        Names of folders end with a slash.
        """
        try:
            fd = self._open(folder or [b"."])
        except OSError:
            return None
        try:
            with os.scandir(fd) as entries:
                shown = (each for each in entries if not each.name.startswith("."))
                names = [
                    os.fsencode(each.name) + (b"/" if each.is_dir() else b"")
                    for each in itertools.islice(shown, LISTED_MAX)
                ]
        except OSError:
            return None
        finally:
            os.close(fd)
        return sorted(names, key=lambda name: (not name.endswith(b"/"), name.lower()))

    def _find(self, segments: list[bytes], *, is_folder: bool) -> int:
        """Open the file for a path, or the file of that name with `ending` appended.

        If `ending` is used, it is also appended to the last of `segments`.

        Raises:
            OSError: neither exists, or it cannot be opened.
        """
        fd, fault = -1, None
        try:
            fd = self._open(segments)
        except OSError as error:
            fault = error
        if self._ending and not is_folder and (fd < 0 or stat.S_ISDIR(os.fstat(fd).st_mode)):
            with contextlib.suppress(OSError):
                other = self._open([*segments[:-1], segments[-1] + self._ending])
                segments[-1] += self._ending
                if fd >= 0:
                    os.close(fd)
                return other
        if fault is not None:
            raise fault
        return fd

    def _open(self, segments: list[bytes]) -> int:
        """Open a file or folder, which must be within this folder even after following links.

        Raises:
            OSError: it cannot be opened, or is elsewhere.
        """
        root = os.open(self._path, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            # These flags prevent waiting for a device or a pipe.
            flags = os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
            fd = os.open(b"/".join(segments), flags, dir_fd=root)
            is_within = False
            try:
                is_within = f"{_place(fd)}/".startswith(_place(root).rstrip("/") + "/")
            finally:
                if not is_within:
                    os.close(fd)
            if not is_within:
                raise FileNotFoundError(errno.ENOENT, "it is outside of the folder")
            return fd
        finally:
            os.close(root)

    def _log_failure(self, segments: list[bytes], error: OSError) -> None:
        """Log why a file is not served, at a limited rate: clients choose how often they ask."""
        if self._throttle.due(time.monotonic()):
            name = b"/".join(segments).decode(errors="replace")
            folder = str(self._path)
            log.warning(
                "cannot read a static file", folder=folder, file=name, reason=error.strerror
            )

    def _refuse(self, status: int, method: bytes, block: bytes, lines: bytes = b"") -> FileReply:
        """Return a reply without a file: a page from the configuration, or a short line."""
        reason = HTTPStatus(status).phrase.encode()
        page = find_page(self._pages, status, field_value(block, b"accept"), in_maintenance=False)
        kind, body = b"text/plain", b"%d %b\n" % (status, reason)
        if page is not None:
            asked = field_value(block, b"x-request-id") or os.urandom(16).hex().encode()
            kind, body = page.kind, page.render(status, asked)
        lines += b"Content-Type: %b; charset=utf-8\r\n" % kind
        if status >= HTTPStatus.BAD_REQUEST:
            lines += b"Cache-Control: no-store\r\n"  # The file may exist a moment later.
        return FileReply(_head(status, lines, len(body)) + (b"" if method == b"HEAD" else body))


def _listing(names: list[bytes], path: bytes, method: bytes) -> FileReply:
    title = html.escape(unquote_to_bytes(path).decode(errors="replace"))
    links = [
        f'<li><a href="./{quote(name)}">{html.escape(name.decode(errors="replace"))}</a></li>\n'
        for name in ([] if path == b"/" else [b"../"]) + names
    ]
    page = (
        f'<!doctype html>\n<meta charset="utf-8">\n<title>{title}</title>\n<h1>{title}</h1>\n'
        f"<ul>\n{''.join(links)}</ul>\n"
    )
    lines = b"Content-Type: text/html; charset=utf-8\r\nCache-Control: no-cache\r\n"
    body = page.encode()
    return FileReply(_head(200, lines, len(body)) + (b"" if method == b"HEAD" else body))


def _place(fd: int) -> str:
    """Return the path of an open file, without links."""
    return os.readlink(f"/proc/self/fd/{fd}")


def _head(status: int, lines: bytes, size_bytes: int | None) -> bytes:
    length = b"" if size_bytes is None else b"Content-Length: %d\r\n" % size_bytes
    reason = HTTPStatus(status).phrase.encode()
    return b"HTTP/1.1 %d %b\r\n%b%bConnection: close\r\n\r\n" % (status, reason, lines, length)


def _reply(response: FileResponse, fd: int, *, has_body: bool) -> FileReply:
    """Return the reply; a small body is read now, and a large one is sent from `fd` later."""
    size_bytes = response.size_bytes
    has_length = response.status != HTTPStatus.NOT_MODIFIED
    head = _head(response.status, response.lines, size_bytes if has_length else None)
    if not has_body or not size_bytes:
        return FileReply(head)
    if size_bytes > WHOLE_BYTES_MAX:
        return FileReply(head, fd, response.start, size_bytes)
    # If the file has become shorter, the client sees a broken transfer.
    return FileReply(head + os.pread(fd, size_bytes, response.start))


class FileServer:
    """Serves the files of a folder on connections within this process."""

    def __init__(self, folder: FileFolder, nursery: trio.Nursery) -> None:
        """Run a task in `nursery` for each connection."""
        self.folder = folder
        self._nursery = nursery
        self._throttle = LogThrottle(LOG_EVERY_S)

    async def has(self, target: bytes) -> bool:
        """Return whether there is a file for `target`; see `FileFolder.has`."""
        return await _in_thread(self.folder.has, target)

    def connect(self) -> socket.socket:
        """Return a connection for one request.

        Raises:
            OSError: there are no free descriptors.
        """
        ours, theirs = socket.socketpair()
        if theirs.fileno() >= left_to_requests():
            ours.close()
            theirs.close()
            raise OSError(errno.EMFILE, "the node is out of descriptors")
        ours.setblocking(False)
        theirs.setblocking(False)
        self._nursery.start_soon(run_once, "static files", self._serve, theirs)
        return ours

    async def _serve(self, sock: socket.socket) -> None:
        """Answer one request. An error ends only its own connection."""
        reply: FileReply | None = None
        try:
            request = await _receive_head(sock)
            if request:
                reply = await _in_thread(self.folder.answer, request)
                await send_all(sock, reply.head)
                await _send_file(sock, reply)
        except (OSError, RuntimeError) as error:  # RuntimeError: no thread can start.
            has_left = isinstance(error, (BrokenPipeError, ConnectionResetError))
            if not has_left and self._throttle.due(time.monotonic()):
                log.warning("cannot send a static file to a client", reason=str(error))
        finally:
            sock.close()
            if reply is not None and reply.fd >= 0:
                with contextlib.closing(reply), contextlib.suppress(RuntimeError):
                    await _in_thread(reply.close)  # That frees the file if it has been replaced.


async def _in_thread(read: Callable[..., T], *arguments: Any) -> T:
    return await trio.to_thread.run_sync(read, *arguments, limiter=_threads)


async def _receive_head(sock: socket.socket) -> bytes:
    """Return the head of a request, or nothing if the request has been dropped."""
    head = b""
    while b"\r\n\r\n" not in head:
        await trio.lowlevel.wait_readable(sock)
        chunk = sock.recv(HEAD_BYTES_MAX)
        head += chunk
        if not chunk or len(head) > HEAD_BYTES_MAX:
            return b""
    return head[: head.index(b"\r\n\r\n") + 2]


async def _send_file(sock: socket.socket, reply: FileReply) -> None:
    while reply.left_bytes:
        await trio.lowlevel.wait_writable(sock)
        piece_bytes = min(reply.left_bytes, PIECE_BYTES)
        place = sock.fileno(), reply.fd, reply.start, piece_bytes
        try:
            sent = await _in_thread(os.sendfile, *place)
        except BlockingIOError:
            continue
        if not sent:
            return  # The file has become shorter, so the client sees a broken transfer.
        reply.start += sent
        reply.left_bytes -= sent


class FileUpstream(Upstream):
    """The exchange's end of a connection to a `FileServer`, for one request."""

    __slots__ = ()

    def look_at_delivery(self) -> None:
        """Do nothing, because no bytes are lost within a process."""


class FileConnector(Connector):
    """Connects to a `FileServer`."""

    server: FileServer

    def _open(self, backend: Backend, *, is_in_pieces: bool) -> Upstream | None:
        """Return a connection to the server, or None if no descriptor is left."""
        try:
            upstream = self._open_file(backend)
        except OSError:
            return None
        backend.enter()
        return upstream

    async def _connect(
        self, backend: Backend, announcement: bytes, timeout_s: float, host: str
    ) -> Upstream:
        try:
            return self._open_file(backend)
        except OSError as error:
            raise UpstreamError(503, str(error)) from error

    def _open_file(self, backend: Backend) -> Upstream:
        return FileUpstream(self._reactor, self.server.connect(), backend, self._parser)
