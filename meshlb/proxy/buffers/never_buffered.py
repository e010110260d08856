"""Recognizes the messages that are never buffered, because they may go on for ever."""

from typing import Final

from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead

_STREAMING_RPC_TYPES: Final = (b"application/grpc", b"application/connect+")
"""The media type prefixes of RPC protocols that may stream in both directions at once."""

STREAM_TYPES: Final = (b"text/event-stream", b"multipart/x-mixed-replace")
"""The media type prefixes of endless responses."""

BUFFERING_FIELD: Final = b"x-accel-buffering"
"""The field by which applications tell nginx not to buffer a response."""


def is_full_duplex(request: RequestHead) -> bool:
    """Return whether the client may wait for the response before it ends `request`.

    That is so for a protocol upgrade, and for a gRPC or Connect call.
    """
    content_type = request.field(b"content-type") or b""
    return bool(request.upgrade) or content_type.lower().startswith(_STREAMING_RPC_TYPES)


def expects_stream(request: RequestHead) -> bool:
    """Return whether the client asks for a response in which pauses are usual."""
    accepted = request.field(b"accept") or b""
    return is_full_duplex(request) or accepted.lower().startswith(STREAM_TYPES)


def is_stream(response: ResponseHead) -> bool:
    """Return whether `response` is a live stream, or has `X-Accel-Buffering: no`.

    The backend of such a response has to notice that the client reads slowly.
    """
    content_type = response.field(b"content-type") or b""
    buffering = response.field(BUFFERING_FIELD) or b""
    return content_type.lower().startswith(STREAM_TYPES) or buffering.lower() == b"no"
