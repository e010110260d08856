"""A backend whose slow requests stay unanswered, and which shows whether a client repeats one."""

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Shop(ThreadingHTTPServer):
    """A backend that counts requests, and leaves the first for each `/slow…` unanswered."""

    request_queue_size = 64

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), ShopHandler)
        self.seen = Counter[str]()
        self.is_over = threading.Event()


class ShopHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Shop

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.seen[self.path] += 1
        if self.path.startswith("/slow") and self.server.seen[self.path] == 1:
            self.server.is_over.wait()
            return
        body = b"retry: 10\ndata: back\n\n"
        self.send_response_only(200)
        self.send_header(
            "Content-Type", "text/event-stream" if "feed" in self.path else "text/html"
        )
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.do_GET()

    def do_PATCH(self) -> None:
        self.do_GET()


@contextmanager
def open_shop() -> Iterator[Shop]:
    with Shop() as shop:
        threading.Thread(target=shop.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield shop
        finally:
            shop.is_over.set()
            shop.shutdown()
