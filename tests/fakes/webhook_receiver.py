"""An HTTP server that keeps the JSON which is posted to it."""

import contextlib
import json
from collections.abc import Iterator, Sequence
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any, NamedTuple

from tests.fakes.certificates import Files
from tests.fakes.servers import in_thread


class Post(NamedTuple):
    target: str
    headers: dict[str, str]
    body: dict[str, Any]


@contextlib.contextmanager
def receiving(
    *refusals: int,
    host: str = "127.0.0.1",
    tls: Files | None = None,
    fields: Sequence[tuple[str, str]] = (),
) -> Iterator[tuple[str, list[Post]]]:
    """Yield the URL and the accepted posts; the first posts get the statuses in `refusals`."""
    posts: list[Post] = []
    statuses = iter(refusals)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.answer({})

        def do_POST(self) -> None:
            self.answer(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))

        def answer(self, body: dict[str, Any]) -> None:
            if (status := next(statuses, 204)) == 204:
                posts.append(Post(self.path, dict(self.headers), body))
            self.send_response_only(status)
            for each in fields:
                self.send_header(*each)
            self.end_headers()

    with ThreadingTCPServer((host, 0), Handler) as server:
        if tls is not None:
            server.socket = tls.server_context().wrap_socket(server.socket, server_side=True)
        with in_thread(server):
            yield f"{'https' if tls else 'http'}://{host}:{server.server_address[1]}", posts
