"""Short ways to write requests and responses."""

DATE = b"Date: Thu, 01 Jan 2026 00:00:00 GMT"
OK = b"HTTP/1.1 200 OK"
ENDPOINT = b"event: endpoint\ndata: /messages?sessionId=7\n\n"
EVENTS_START = b"HTTP/1.1 200 OK\r\nContent-Type: Text/Event-Stream\r\n"
CHUNKS = b"Transfer-Encoding: chunked\r\n\r\n9\r\n"
"""The end of a chunked response's head, and the size line of a first chunk of 9 bytes."""


def head(line: bytes, *fields: bytes) -> bytes:
    """Backends date their responses, but for interim ones."""
    if line.startswith(b"HTTP/1.") and not line.startswith(b"HTTP/1.1 1"):
        fields = (DATE, *fields)
    return b"\r\n".join((line, *fields)) + b"\r\n\r\n"


def get(path: bytes = b"/", *fields: bytes, version: bytes = b"1.1") -> bytes:
    return head(b"GET %b HTTP/%b" % (path, version), b"Host: shop", *fields)


def post(body: bytes, *fields: bytes, path: bytes = b"/") -> bytes:
    length = b"Content-Length: %d" % len(body)
    return head(b"POST %b HTTP/1.1" % path, b"Host: shop", length, *fields) + body


def post_chunked(*chunks: bytes, trailers: tuple[bytes, ...] = (), path: bytes = b"/") -> bytes:
    start = head(b"POST %b HTTP/1.1" % path, b"Host: shop", b"Transfer-Encoding: chunked")
    return start + chunked(*chunks, trailers=trailers)


def chunked(*chunks: bytes, trailers: tuple[bytes, ...] = ()) -> bytes:
    body = b"".join(b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in chunks)
    return body + b"0\r\n" + b"".join(line + b"\r\n" for line in trailers) + b"\r\n"


def ok(body: bytes = b"", *fields: bytes) -> bytes:
    return head(b"HTTP/1.1 200 OK", b"Content-Length: %d" % len(body), *fields) + body


def ok_chunked(*chunks: bytes, trailers: tuple[bytes, ...] = ()) -> bytes:
    start = head(b"HTTP/1.1 200 OK", b"Transfer-Encoding: chunked")
    return start + chunked(*chunks, trailers=trailers)


EVENT_STREAM = head(OK, b"Content-Type: text/event-stream", b"Transfer-Encoding: chunked")
EVENTS = EVENT_STREAM.replace(b"text/event-stream", b"Text/Event-Stream")
"""The same head, in mixed case on purpose: the proxy must ignore the case of a media type."""


def chunk(piece: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(piece), piece)
