"""Serves static files from a folder, which the rest of the proxy treats like a backend.

The connection to this backend exists only in memory, but files get the same back-pressure, counters
and logs as responses from real backends. Threads make every system call on a file, so a slow disk
delays only the clients that request files. Checks apply to the opened file, because its path may
lead elsewhere a moment later. `core.protocols.http.file_response` handles ranges and conditional
requests.

`FileConnector` gives each request a `FileUpstream`. That runs `FileFolder.answer` in a thread, and
parses the resulting `FileReply` as if a backend had sent it.
"""

import contextlib
import errno
import html
import itertools
import os
import stat
import time
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import Final, Self
from urllib.parse import quote, unquote_to_bytes
from weakref import WeakValueDictionary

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
from meshlb.files.lookup_cache import is_known_missing, open_without_links
from meshlb.logs.throttle import LogThrottle
from meshlb.model import Address, BackendName
from meshlb.net.callbacks import answer_of
from meshlb.net.descriptors import left_to_requests
from meshlb.net.reactor import READ, Reactor
from meshlb.net.stream import READ_BYTES
from meshlb.net.thread_pool import JobThreadPool
from meshlb.records import dataclass
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.connector import Connector
from meshlb.upstream.connections.http1 import ResponseReceiver, Upstream

PLACEHOLDER_BACKEND: Final = BackendSettings.model_construct(
    name=BackendName("files"), address=Address("127.0.0.1", 0), weight=1
)
"""A placeholder backend. Nothing connects to its address, and no program can listen there."""

SETTINGS: Final = PoolSettings().model_copy(update={"backends": (PLACEHOLDER_BACKEND,)})
"""The settings of the pool that stands for a folder."""

INDEX: Final = b"index.html"

THREADS_MAX: Final = 16
"""The most requests that read from disks at a time; others wait.

A client that reads slowly does not occupy a thread.
"""

SMALL_FILE_BYTES_MAX: Final = 64 << 10
"""A file up to this size is read at once, together with its metadata."""

LISTED_MAX: Final = 10_000
"""The most names that the listing of a folder shows.

Larger folders need another way to find files.
"""

LOG_EVERY_S: Final = 10.0
"""The shortest interval between two log entries about files that cannot be read."""

_OPEN_FLAGS: Final = os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
"""These flags prevent waiting for a device or a pipe."""

_thread_pools: Final = WeakValueDictionary[int, JobThreadPool]()
"""The thread pool that all folders of a data plane (the part of a process that serves clients)
share, by the `id` of the plane's nursery.
"""

_NOT_FOUND_ERRNOS: Final = frozenset(
    (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG, errno.ELOOP, errno.ENXIO)
)
"""The errors from opening a file that count as "not found"."""

log = structlog.get_logger()


@dataclass(slots=True)
class FileReply:
    """The unsent part of a response: the bytes in `ready`, and then a part of an open file.

    Attributes:
        fd: the open file; -1 if nothing follows `ready`.
        offset: the offset in the file of the next piece.
        remaining_bytes: how much of the file remains to be read.
    """

    ready: bytes
    fd: int = -1
    offset: int = 0
    remaining_bytes: int = 0

    def read_piece(self) -> Self:
        """Read the next piece into `ready`, and close the file after the last one."""
        self.ready = os.pread(self.fd, min(self.remaining_bytes, READ_BYTES), self.offset)
        self.offset += len(self.ready)
        self.remaining_bytes -= len(self.ready)
        if not self.remaining_bytes:
            self.close()
        return self

    def close(self) -> None:
        """Close the file."""
        fd = self.fd
        self.fd = -1
        if fd >= 0:
            os.close(fd)

    # Normally a thread closes the file, but none is left to do so while the node stops.
    __del__ = close


class FileFolder:
    """The files below one folder.

    All methods except `lacks` may wait for the disk, so call them in a thread.
    """

    def __init__(self, route: RouteSettings, pages: tuple[ErrorPages, ...]) -> None:
        """Serve the files of `route`; `pages` are the operator's error pages."""
        assert route.files is not None
        self._path = route.files
        # Format the path first. During a change of the configuration it may be a `DraftPath`, which
        # accesses the disk if `os.fsencode` converts it.
        self._prefix = os.fsencode(f"{route.files}/")
        self._fallback = (route.fallback or "").encode().split(b"/")
        """The path segments of the file that replaces a missing one; `[b""]` if there is none."""
        self._ending = (route.ending or "").encode()
        """The extension, such as `.html`, that is appended if a path names no file."""
        self._lists_folders = route.listing
        self._pages = pages
        self._throttle = LogThrottle(LOG_EVERY_S)

    def answer(self, request: bytes) -> FileReply:
        """Return the reply to a request with a complete and valid head."""
        request_line, _, request_fields = request.partition(b"\r\n")
        method, target, _ = request_line.split(b" ")
        path, question_mark, query = target.partition(b"?")
        # `field_value` expects a line feed before each field.
        request_fields = b"\n" + request_fields
        if method not in (b"GET", b"HEAD"):
            return self._reply_without_file(405, method, request_fields, b"Allow: GET, HEAD\r\n")

        path = plain_path(path)
        segments = segments_of(path)
        is_folder = path.endswith(b"/")
        if segments is None:  # The path names nothing that may be served.
            return self._serve_fallback(method, request_fields)
        if is_folder:
            segments.append(INDEX)

        try:
            fd = self._find(segments, is_folder=is_folder)
        except OSError as error:
            if error.errno not in _NOT_FOUND_ERRNOS:
                return self._reply_to_open_error(segments, error, method, request_fields)
            # A folder without an index gets a listing, if the route allows that.
            names = self._names_in(segments[:-1]) if self._lists_folders and is_folder else None
            if names is None:
                return self._serve_fallback(method, request_fields)
            return _listing(names, path, method)

        # If `/docs` turns out to be a folder, the client is redirected to `./docs/`. That URL is
        # relative, because a prefix may have been removed from the path.
        folder_url = (
            b"" if is_folder else b"./%b/%b%b" % (path.rpartition(b"/")[2], question_mark, query)
        )
        reply = self._serve_file(fd, segments[-1], method, request_fields, folder_url)
        return reply or self._serve_fallback(method, request_fields)

    def has(self, target: bytes) -> bool:
        """Return whether there is a file for `target`, or an index of the folder that it names."""
        path = plain_path(target.partition(b"?")[0])
        segments = segments_of(path)
        if segments is None:
            return False
        # A path without a final slash may name a file, or a folder with an index.
        for is_folder in (True,) if path.endswith(b"/") else (False, True):
            try:
                fd = self._find(segments + ([INDEX] if is_folder else []), is_folder=is_folder)
            except OSError:
                continue
            is_file = stat.S_ISREG(os.fstat(fd).st_mode)
            os.close(fd)
            if is_file:
                return True
        return False

    def lacks(self, target: bytes) -> bool:
        """Return whether the kernel's cache of names proves that `has` would return False.

        This does not wait for the disk. False means that the file exists, or that it is not known.
        """
        path = plain_path(target.partition(b"?")[0])
        segments = segments_of(path)
        if segments is None:
            return True
        name = self._prefix + b"/".join(segments)
        # One look-up rules out both `name` and its index: a file `name` would give ENOTDIR.
        if not is_known_missing(name + b"/" + INDEX):
            return False
        return not self._ending or path.endswith(b"/") or is_known_missing(name + self._ending)

    def _serve_fallback(self, method: bytes, request_fields: bytes) -> FileReply:
        """Return the reply if there is no file: the fallback, or a 404."""
        if self._fallback != [b""]:
            try:
                fd = self._open(self._fallback)
            except OSError as error:
                return self._reply_to_open_error(self._fallback, error, method, request_fields)
            if (
                reply := self._serve_file(fd, self._fallback[-1], method, request_fields)
            ) is not None:
                return reply
        return self._reply_without_file(404, method, request_fields)

    def _reply_to_open_error(
        self, segments: list[bytes], error: OSError, method: bytes, request_fields: bytes
    ) -> FileReply:
        """Return the reply for a file that cannot be opened; raise a 503 if descriptors run out."""
        if error.errno in (errno.EMFILE, errno.ENFILE):
            raise UpstreamError(503, "the node is out of descriptors")
        self._log_failure(segments, error)
        if error.errno in _NOT_FOUND_ERRNOS:
            return self._reply_without_file(404, method, request_fields)
        return self._reply_without_file(
            403 if isinstance(error, PermissionError) else 500, method, request_fields
        )

    def _serve_file(
        self, fd: int, name: bytes, method: bytes, request_fields: bytes, folder_url: bytes = b""
    ) -> FileReply | None:
        """Return the reply with the file `fd`, or None if it is not a regular file.

        A folder is redirected to `folder_url`, if given. `fd` is closed unless the reply needs it.
        """
        try:
            file_stat = os.fstat(fd)
            if folder_url and stat.S_ISDIR(file_stat.st_mode):
                return self._reply_without_file(
                    301, method, request_fields, b"Location: %b\r\n" % folder_url
                )
            if not stat.S_ISREG(file_stat.st_mode):
                return None
            response = respond(
                request_fields, name, FileMetadata(file_stat.st_size, file_stat.st_mtime_ns)
            )
            # These are Precondition Failed and Range Not Satisfiable.
            if response.status in (412, 416):
                return self._reply_without_file(
                    response.status, method, request_fields, response.lines
                )
            reply = _reply(response, fd, has_body=method == b"GET")
            if reply.fd >= 0:
                fd = -1  # The reply owns the descriptor now.
            return reply
        finally:
            if fd >= 0:
                os.close(fd)

    def _names_in(self, folder: list[bytes]) -> list[bytes] | None:
        """Return the names in `folder` that are not hidden, or None if it cannot be read.

        Names of folders end with a slash, and are sorted first.
        """
        try:
            fd = self._open(folder or [b"."])
        except OSError:
            return None
        try:
            with os.scandir(fd) as entries:
                visible = (entry for entry in entries if not entry.name.startswith("."))
                names = [
                    os.fsencode(entry.name) + (b"/" if _is_folder(entry) else b"")
                    for entry in itertools.islice(visible, LISTED_MAX)
                ]
        except OSError:
            return None
        finally:
            os.close(fd)
        return sorted(names, key=lambda name: (not name.endswith(b"/"), name.lower()))

    def _find(self, segments: list[bytes], *, is_folder: bool) -> int:
        """Open the file for a path, and return its descriptor.

        If the path names nothing or a folder, try it with `_ending` appended. If that succeeds, the
        ending is also appended to the last of the caller's `segments`.

        Raises:
            OSError: neither exists, or it cannot be opened.
        """
        fd = -1
        open_error = None
        try:
            fd = self._open(segments)
        except OSError as error:
            open_error = error
        if self._ending and not is_folder and (fd < 0 or stat.S_ISDIR(os.fstat(fd).st_mode)):
            with contextlib.suppress(OSError):
                fd_with_ending = self._open([*segments[:-1], segments[-1] + self._ending])
                segments[-1] += self._ending
                if fd >= 0:
                    os.close(fd)
                return fd_with_ending
        if open_error is not None:
            raise open_error
        return fd

    def _open(self, segments: list[bytes]) -> int:
        """Open a file or folder, which must be within this folder even after following links.

        Raises:
            OSError: it cannot be opened, or is elsewhere.
        """
        name = b"/".join(segments)
        # Only `..`, which a `fallback` may have, and symbolic links can lead out of the folder.
        fd = None if b".." in segments else open_without_links(self._prefix + name, _OPEN_FLAGS)
        if fd is not None:
            return fd

        # Otherwise open the file, and then ask the kernel where it really is.
        root = os.open(self._path, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fd = os.open(name, _OPEN_FLAGS, dir_fd=root)
            is_within = False
            try:
                is_within = f"{_real_path(fd)}/".startswith(_real_path(root).rstrip("/") + "/")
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

    def _reply_without_file(
        self, status: int, method: bytes, request_fields: bytes, response_lines: bytes = b""
    ) -> FileReply:
        """Return an error or a redirect, with the operator's page or else one line as its body."""
        reason = HTTPStatus(status).phrase.encode()
        page = find_page(
            self._pages, status, field_value(request_fields, b"accept"), in_maintenance=False
        )
        content_type = b"text/plain"
        body = b"%d %b\n" % (status, reason)
        if page is not None:
            request_id = (
                field_value(request_fields, b"x-request-id") or os.urandom(16).hex().encode()
            )
            content_type = page.kind
            body = page.render(status, request_id)
        response_lines += b"Content-Type: %b; charset=utf-8\r\n" % content_type
        if status >= HTTPStatus.BAD_REQUEST:
            response_lines += b"Cache-Control: no-store\r\n"  # The file may exist a moment later.
        return FileReply(
            _head(status, response_lines, len(body)) + (b"" if method == b"HEAD" else body)
        )


def _is_folder(entry: os.DirEntry[str]) -> bool:
    """Return whether `entry` leads to a folder; False for a link that cannot be followed."""
    try:
        return entry.is_dir()
    except OSError:
        return False


def _listing(names: list[bytes], path: bytes, method: bytes) -> FileReply:
    """Return an HTML page with links to the `names` in the folder at `path`."""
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


def _real_path(fd: int) -> str:
    """Return the path of an open file, with all symbolic links resolved."""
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
    if size_bytes > SMALL_FILE_BYTES_MAX:
        # The kernel uses the lowest free number, so a high `fd` means that many are open. A large
        # file would stay open for as long as its client takes.
        if fd >= left_to_requests():
            raise UpstreamError(503, "the node is out of descriptors")
        return FileReply(head, fd, response.start, size_bytes)
    # If the file has become shorter, the client sees a broken transfer.
    return FileReply(head + os.pread(fd, size_bytes, response.start))


class FileServer:
    """A folder, and the threads that read it."""

    def __init__(self, folder: FileFolder, nursery: trio.Nursery) -> None:
        """Run the threads in `nursery`."""
        self.folder = folder
        self._nursery = nursery
        self._throttle = LogThrottle(LOG_EVERY_S)

    def use_reactor(self, reactor: Reactor) -> None:
        """Let `reactor` deliver the results of the threads."""
        new = JobThreadPool(reactor, self._nursery, THREADS_MAX)
        # Use the new pool only if no other folder has made one for this nursery.
        self.threads = _thread_pools.setdefault(id(self._nursery), new)

    async def has(self, target: bytes) -> bool:
        """Return whether there is a file for `target`; see `FileFolder.has`."""
        with contextlib.ExitStack() as on_exit:

            def ask(on_result: Callable[[bool | Exception], None]) -> None:
                self.threads.submit(partial(self.folder.has, target), on_result)
                # If the wait is cancelled, drop the job unless a thread has started it.
                on_exit.callback(self.threads.withdraw, on_result)

            return await answer_of(ask)

    def log_read_error(self, error: OSError) -> None:
        """Log why an open file cannot be read, at a limited rate."""
        if self._throttle.due(time.monotonic()):
            log.warning("cannot send a static file to a client", reason=str(error))


class _NoSocket:
    """Stands in for the socket of a `FileUpstream`, and discards the body of a request."""

    def fileno(self) -> int:
        return -1

    def recv(self, size_bytes: int, flags: int = 0, /) -> bytes:
        raise BlockingIOError

    def send(self, chunk: bytes | bytearray | memoryview, /) -> int:
        return len(chunk)

    def close(self, *_: object) -> None:
        """Do nothing."""

    shutdown = setsockopt = close


class FileUpstream(Upstream):
    """An in-memory backend connection, which reads the response to one request in threads.

    The next piece of a file is read only when the client can take it.
    """

    __slots__ = ("_is_reading", "_reply", "server")

    server: FileServer

    def open(self, interest: int = READ) -> None:
        """Start without registering with the event loop, as there is no socket."""
        self._interest = interest
        self._is_reading = False
        self._reply: FileReply | None = None

    def send_request(self, client: ResponseReceiver, head: bytes) -> bool:
        """Let a thread look for the file, and wait for the response on behalf of `client`."""
        # There is no socket, so the request belongs to no batch of socket events, hence -1.
        self.resume(client, begun_in=-1)
        self._read_in_thread(partial(self.server.folder.answer, head.removesuffix(b"\r\n")))
        return True

    def _read_in_thread(self, job: Callable[[], FileReply]) -> None:
        self._is_reading = True
        self.server.threads.submit(job, self._on_thread_result)

    def _on_thread_result(self, result: FileReply | Exception) -> None:
        """Pass a thread's result to the response parser, for which b"" means end of file."""
        self._is_reading = False
        if isinstance(result, FileReply):
            self._reply = result
            piece = result.ready
            result.ready = b""
            self.received(piece)
            # A complete response closes this connection. If it is still open although nothing is
            # left to read, the file has become shorter than its `Content-Length`.
            if result.fd < 0 and not self.closed:
                self.received(b"")
        elif isinstance(result, OSError):
            self.server.log_read_error(result)
            self.received(b"")
        elif not isinstance(result, UpstreamError):
            raise result
        elif self.client is not None:
            self.client.upstream_failed(self, result)
        self._read_more_or_close()

    def _watch(self, interest: int) -> None:
        """Record whether the client wants more (`READ`), where a socket would tell the poller."""
        self._interest = interest
        self._read_more_or_close()

    def _read_more_or_close(self) -> None:
        """Read the next piece if the client wants it, or close the file if the client has gone."""
        reply = self._reply
        if self._is_reading or reply is None or reply.fd < 0:
            return
        if self.closed:
            self._reply = None
            # Close it in a thread: that waits for the disk if it frees a file that was replaced.
            self.server.threads.submit(reply.close, lambda _: None)
        elif self._interest & READ:
            self._read_in_thread(reply.read_piece)

    def close(self) -> None:
        """End the response. The file is closed once no thread reads it."""
        self.spend()  # This marks the connection as closed; there is no socket to close.
        # Cancel a read that no thread has started yet.
        if self.server.threads.withdraw(self._on_thread_result):
            self._is_reading = False
        self._read_more_or_close()


class FileConnector(Connector):
    """Gives each request a `FileUpstream`, where other connectors open a socket."""

    @property
    def server(self) -> FileServer:
        """The server, which has to be set before the first request."""
        return self._server

    @server.setter
    def server(self, server: FileServer) -> None:
        self._server = server
        server.use_reactor(self._reactor)

    def _open(self, backend: Backend, *, is_in_pieces: bool) -> Upstream:
        upstream = self._open_file(backend)
        backend.enter()  # Count the connection as in use.
        return upstream

    async def _connect(
        self, backend: Backend, proxy_header: bytes, timeout_s: float, host: str
    ) -> Upstream:
        return self._open_file(backend)

    def _open_file(self, backend: Backend) -> Upstream:
        upstream = FileUpstream(self._reactor, _NoSocket(), backend, self._parser)
        upstream.server = self._server
        return upstream
