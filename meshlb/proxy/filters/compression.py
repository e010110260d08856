"""Decides which responses are compressed for a client, and compresses them.

Follows RFC 9110 8.4, 8.8.1 and 12.5 (codings, `Vary`, weak ETags).
"""

import importlib
import importlib.util
import re
import zlib
from collections.abc import Callable, Mapping
from compression.zstd import ZstdCompressor
from functools import cache, partial
from types import MappingProxyType
from typing import Any, Final, NamedTuple, Self

from meshlb.bounded import Memo
from meshlb.config.schema import HeaderSettings, RouteSettings
from meshlb.core.protocols.http.fields import FieldsByName, list_items, weights_of
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.model import Address
from meshlb.proxy.filters.filter import Filter
from meshlb.proxy.plans.steps import Do, Step
from meshlb.proxy.rewriting.body_changes import (
    BODY_FIELDS,
    DECIDING_FIELDS,
    BodyEditor,
    BodyTransform,
)
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource, has_backends
from meshlb.records import dataclass

COMPRESS_BYTES_MIN: Final = 1_000
"""The smallest body that is compressed; a smaller one fits into one packet anyway."""

LEVEL: Final = 1
"""The compression level, as in nginx: higher ones take several times as long to save a few percent.
"""

COMPRESSED_STATUSES: Final = frozenset((200, 201, 203, 400, 401, 403, 404, 410, 422, 500, 502, 503))
"""The statuses that are compressed. 206 is not: its range refers to the uncompressed body."""

GZIP_LIBRARY: Final = "isal.isal_zlib" if importlib.util.find_spec("isal") else "zlib"
"""The module for gzip. ISA-L, from the package `isal`, takes a third of zlib's time."""

_is_compressible = re.compile(
    rb"(?i)(?:text/(?!event-stream)"
    rb"|application/(?!grpc\+)(?:[\w.+-]*(?:json|xml|javascript|ecmascript|wasm)\b"
    rb"|x-ndjson|manifest|rtf|vnd\.ms-fontobject)|image/(?:svg\+xml|bmp|x-icon|vnd\.microsoft)"
    rb"|font/(?:ttf|otf|sfnt))"
).match
"""Matches media types that compress well. gRPC compresses single messages, not its body."""


@dataclass(frozen=True, slots=True, eq=False)
class Compression(Filter):
    """Compresses responses for the clients that accept it: the option `compress`."""

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        if not compresses(settings, source):
            return None
        _library(GZIP_LIBRARY)  # Import it now, so that no request waits for that.
        # The filter has no settings, so all routes of the listener share one instance.
        return source.shared(cls, cls)

    def change_body(
        self, request: RequestHead, origin: Address, then: BodyEditor | None
    ) -> BodyEditor | None:
        assert then is None, "compression is the last change to a body"
        if request.upgrade:
            return None
        coding = choose_coding(request.field(b"accept-encoding"))
        # Of the protocol versions, only HTTP/1.1 (`minor` 1) has chunked encoding.
        return CompressedResponse(coding, accepts_chunked=request.minor == 1)

    def plan(self, draft: PlanDraft) -> None:
        """Have the C code look up in `_codings` how to compress each response."""
        # The fields that the choice depends on, and those that describe the uncompressed body and
        # are removed.
        draft.inspection_steps.append(Step(Do.COMPRESS, _codings, (DECIDING_FIELDS, BODY_FIELDS)))

    def explain(self) -> str:
        return "compresses responses"


def compresses(settings: RouteSettings, source: RouteSource) -> bool:
    """Return whether the route with these `settings` compresses responses."""
    is_enabled = source.listener.compress if settings.compress is None else settings.compress
    if not (is_enabled and has_backends(settings)):
        return False
    # Header rules apply after compression. One that states the coding, as for files that are stored
    # compressed, would be wrong for a body that is compressed again.
    return not any(
        name.lower() == "content-encoding"
        for level in (source.listener.headers, settings.headers)
        for name, _ in (*_replacing_rules(level), *level.default_response)
    )


def replaces_vary(*levels: HeaderSettings) -> bool:
    """Return whether a header rule replaces `Vary` by a value that lacks `Accept-Encoding`."""
    return any(
        name.lower() == "vary" and _needs_vary(list_items([value.encode()]))
        for level in levels
        for name, value in _replacing_rules(level)
    )


def _replacing_rules(level: HeaderSettings) -> list[tuple[str, str]]:
    """Return the names and values that `level` sets in responses, for whichever status."""
    return [*level.set_response, *(rule for _, rules in level.set_on_status for rule in rules)]


def _needs_vary(vary_items: list[bytes]) -> bool:
    return {b"*", b"accept-encoding"}.isdisjoint(vary_items)


@cache
def _library(name: str) -> Any:
    """Import a module for gzip, which only a node that compresses needs."""
    return importlib.import_module(name)


class BodyCompressor:
    """Compresses one body piece by piece, with an object like zlib's `compressobj`."""

    def __init__(self, compressor: Any, flush_mode: int, *, may_buffer: bool) -> None:
        """Wrap `compressor`.

        Args:
            flush_mode: the mode of `compressor.flush` that emits pending output, but keeps the
                compressed stream open.
            may_buffer: whether output may be held back until more of the body arrives. If not, it
                is flushed after each piece.
        """
        self._compressor = compressor
        self._flush_mode = flush_mode
        self._may_buffer = may_buffer

    def feed(self, piece: bytes) -> bytes:
        """Compress `piece`, and return the output that can be sent now."""
        if not piece:
            return b""
        compressed: bytes = self._compressor.compress(piece)
        if self._may_buffer:
            return compressed
        flushed: bytes = self._compressor.flush(self._flush_mode)
        return compressed + flushed

    def finish(self) -> bytes:
        """Return the remaining output, once the body has ended."""
        remaining: bytes = self._compressor.flush()
        return remaining


def gzip_compressor(*, may_buffer: bool, library: str = GZIP_LIBRARY) -> BodyCompressor:
    """Return a gzip compressor from zlib or a compatible module; see `BodyCompressor`."""
    # Adding 16 to the window size selects the gzip format.
    compressor = _library(library).compressobj(LEVEL, zlib.DEFLATED, 16 + zlib.MAX_WBITS)
    return BodyCompressor(compressor, zlib.Z_SYNC_FLUSH, may_buffer=may_buffer)


def zstd_compressor(*, may_buffer: bool) -> BodyCompressor:
    """Return a Zstandard compressor; see `BodyCompressor`."""
    return BodyCompressor(ZstdCompressor(LEVEL), ZstdCompressor.FLUSH_BLOCK, may_buffer=may_buffer)


def _compress(coding: bytes, body: bytes) -> bytes:
    """Compress a complete `body`. For gzip, a single call saves a quarter of the time."""
    if coding == b"gzip":
        compressed: bytes = _library(GZIP_LIBRARY).compress(body, LEVEL, 16 + zlib.MAX_WBITS)
        return compressed
    compressor = CODINGS[coding](may_buffer=True)
    return compressor.feed(body) + compressor.finish()


CODINGS: Final[Mapping[bytes, Callable[..., BodyTransform]]] = MappingProxyType(
    {b"zstd": zstd_compressor, b"gzip": gzip_compressor}
)
"""The compressor of each coding by its name, best first."""


_chosen_codings: Final[Memo[bytes]] = Memo()
"""The cache of `choose_coding`, by the value of `Accept-Encoding`."""


def choose_coding(accept_encoding: bytes | None) -> bytes:
    """Return the coding for a client with this `Accept-Encoding`, or b"" for no compression."""
    if accept_encoding is None:
        return b""
    best = _chosen_codings.get(accept_encoding)
    if best is None:
        best = _best_coding(accept_encoding)
        _chosen_codings.keep(accept_encoding, best)
    return best


def _best_coding(accept_encoding: bytes) -> bytes:
    """Return the coding with the highest q-value; among equals, the first of `CODINGS`."""
    weights = weights_of(accept_encoding)
    wildcard_weight = weights.get(b"*", 0.0)
    best = max(CODINGS, key=lambda name: weights.get(name, wildcard_weight))
    return best if weights.get(best, wildcard_weight) > 0 else b""


class CompressedResponse(BodyEditor):
    """A response that is compressed if the client accepts that."""

    __slots__ = ("_coding",)

    def __init__(self, coding: bytes, *, accepts_chunked: bool) -> None:
        """Compress with `coding`. If it is empty, only add `Vary`, which caches need."""
        super().__init__(accepts_chunked=accepts_chunked)
        self._coding = coding

    @classmethod
    def for_body(cls, coding: bytes, has_length: bool, accepts_chunked: bool) -> Self:
        """Return the compressor for a body whose head the C code has already written.

        `has_length` says whether the backend has sent a `Content-Length`.
        """
        response = cls(coding, accepts_chunked=accepts_chunked)
        # This sets the base class's compressor and framing, since no head passes through it.
        response._change = CODINGS[coding](may_buffer=has_length)
        response._writes_chunks = accepts_chunked
        return response

    def pass_on(self, piece: bytes, is_last: bool) -> bytes:
        """Compress `piece`, and return the bytes for the client. The C code calls this."""
        return self._transform(piece) + self.finish() if is_last else self._transform(piece)

    def _choose_change(
        self, response: ResponseHead, fields: FieldsByName
    ) -> tuple[bytes, BodyTransform | None]:
        """Return the header lines to add, and a compressor or None if the body is not changed."""
        size_bytes = response.body.length  # Negative if there is no `Content-Length`.
        if 0 <= size_bytes < COMPRESS_BYTES_MIN:
            return b"", None
        added_lines = _added_lines(response.status, fields, self._coding)
        if not (added_lines and self._coding):
            return added_lines, None
        # The compressed body has other bytes, so its ETag can only be a weak one.
        if etags := fields.get(b"etag"):
            weak_prefix = b"" if etags[0].startswith(b"W/") else b"W/"
            added_lines += b"ETag: %b%b\r\n" % (weak_prefix, etags[0])
        # A body of unknown length may be a live stream, whose pieces should not wait.
        return added_lines, CODINGS[self._coding](may_buffer=size_bytes >= 0)


class ResponseCoding(NamedTuple):
    """Tells the C code how to compress a response of `COMPRESS_BYTES_MIN` or more.

    The C code reads the fields in this order.
    """

    lines: bytes
    """The `Content-Encoding` and `Vary` lines, which go in front of the other fields."""
    compress: Callable[[bytes], bytes] | None
    """Compresses a complete body; None if this client gets the body uncompressed."""
    start_stream: Callable[[bool, bool], CompressedResponse]
    """Creates the compressor for a streamed body; see `CompressedResponse.for_body`."""


class ResponseCodings(Memo[ResponseCoding | None]):
    """A cache in which the C code looks up how to compress a response; None means not to change it.

    A key is the status, directly followed by the request's `Accept-Encoding`, and then a line for
    each of the response's `DECIDING_FIELDS`. For example:

        200gzip, br
        Content-Type: text/html
    """

    def __missing__(self, key: bytes) -> ResponseCoding | None:
        accept_encoding, *lines = key[3:].split(b"\n")
        fields: dict[bytes, list[bytes]] = {}
        for line in lines:
            name, _, value = line.partition(b":")
            fields.setdefault(name.lower(), []).append(value.strip(b" "))

        coding = choose_coding(accept_encoding)
        response_coding = None
        if added_lines := _added_lines(int(key[:3]), fields, coding):
            compress = partial(_compress, coding) if coding else None
            response_coding = ResponseCoding(
                added_lines, compress, partial(CompressedResponse.for_body, coding)
            )
        self.keep(key, response_coding)
        return response_coding


_codings: Final = ResponseCodings()


def _added_lines(status: int, fields: FieldsByName, coding: bytes) -> bytes:
    """Return the `Content-Encoding` and `Vary` lines for a response that is large enough.

    `fields` has the response's fields by name. If `coding` is empty, only `Vary` is added. The
    result is empty if the response is not suitable for compression.
    """
    if (
        status not in COMPRESSED_STATUSES
        or not _is_compressible(fields.get(b"content-type", [b""])[0])
        or b"content-encoding" in fields
        or b"no-transform" in _items_of(fields, b"cache-control")
    ):
        return b""
    needs_vary = _needs_vary(_items_of(fields, b"vary"))
    vary_line = b"Vary: Accept-Encoding\r\n" if needs_vary else b""
    return b"Content-Encoding: %b\r\n%b" % (coding, vary_line) if coding else vary_line


def _items_of(fields: FieldsByName, name: bytes) -> list[bytes]:
    return list_items(fields[name]) if name in fields else []
