import os
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.fakes.node import FakeNode
from tests.fakes.servers import Quiet, in_thread


class Door(ThreadingHTTPServer):
    """Where clients reach the fake node; each new one is given a cookie, and pinned to s1."""

    daemon_threads = True

    def __init__(self, node: FakeNode) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.node = node
        self.agents: set[str | None] = set()
        self.requests = 0
        self.lock = threading.Lock()
        self.status = 200
        self.names = ["SID"]
        """Of the cookies that have the session."""
        self.on_request: Callable[[int], None] = lambda count: None
        """Called with the number of each request."""

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"


class Handler(Quiet, BaseHTTPRequestHandler):
    server: Door

    def do_GET(self) -> None:
        door = self.server
        with door.lock:
            number = door.requests = door.requests + 1
        door.agents.add(self.headers["User-Agent"])
        door.on_request(number)
        self.send_response(door.status)
        if not self.headers["Cookie"]:
            session = f"session-{number}"
            door.node.pinned[session] = "s1"
            for name in door.names:
                self.send_header("Set-Cookie", f"{name}={session}; Path=/; HttpOnly")
            self.send_header("Set-Cookie", "theme=dark")
        self.send_header("Content-Length", "0")
        self.end_headers()


@pytest.fixture(autouse=True)
def _no_public_authorities(monkeypatch: pytest.MonkeyPatch) -> None:
    """Spare each drill the reading of the system's certificates."""
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)


@pytest.fixture
def door(node: FakeNode) -> Iterator[Door]:
    with in_thread(Door(node)) as server:
        yield server
