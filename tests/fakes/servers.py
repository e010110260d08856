"""Runs servers of the standard library in a thread."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import BaseServer


class Quiet:
    def log_message(self, *_: object) -> None:
        """Keep the `BaseHTTPRequestHandler` that inherits this from logging its requests."""


@contextmanager
def in_thread[Server: BaseServer](server: Server) -> Iterator[Server]:
    """Serve until the block ends, and then close the server."""
    with server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


@contextmanager
def http_port(handler: type[BaseHTTPRequestHandler]) -> Iterator[int]:
    with in_thread(ThreadingHTTPServer(("127.0.0.1", 0), handler)) as server:
        yield server.server_port
