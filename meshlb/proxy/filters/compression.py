"""Decides which responses are compressed for a client, and compresses them.

Follows RFC 9110 8.4, 8.8.1 and 12.5 (codings, `Vary`, weak ETags). `zstd` needs `zstandard`.
"""

import importlib
import importlib.util
import re
import zlib
from collections.abc import Callable, Mapping
from functools import cache, partial
from types import MappingProxyType
from typing import Any, Final, NamedTuple, Self

from meshlb.bounded import Memo
from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.http.fields import Found, list_items, weights_of
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.model import Address
from meshlb.proxy.filters.filter import Filter
from meshlb.proxy.plans.steps import Do, Step
from meshlb.proxy.rewriting.body_changes import (
    BODY_FIELDS,
    DECIDING_FIELDS,
    BodyChange,
    ChangedBody,
)
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource, has_backends
from meshlb.records import dataclass

LEAST_BYTES: Final = 1_000
"""The smallest body that is compressed; a smaller one fits into one packet anyway."""

LEVEL: Final = 1
"""The compression level, as in nginx: higher ones take several times as long to save a few percent.
"""

STATUSES: Final = frozenset((200, 201, 203, 400, 401, 403, 404, 410, 422, 500, 502, 503))
"""Statuses whose responses have a whole body; a range (206) refers to the uncompressed one."""

GZIP_LIBRARY: Final = "isal.isal_zlib" if importlib.util.find_spec("isal") else "zlib"
"""The module for gzip. ISA-L, from the package `isal`, takes a third of zlib's time."""

_gains = re.compile(
    rb"(?i)(?:text/(?!event-stream)|application/(?:[\w.+-]*(?:json|xml|javascript|ecmascript|wasm)\b"
    rb"|x-ndjson|manifest|rtf|vnd\.ms-fontobject)|image/(?:svg\+xml|bmp|x-icon|vnd\.microsoft)"
    rb"|font/(?:ttf|otf|sfnt))"
).match
"""Matches media types that compress well."""


@dataclass(frozen=True, slots=True, eq=False)
class Compression(Filter):
    """Compresses responses for the clients that accept it: the option `compress`."""

    @classmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        compresses = source.listener.compress if settings.compress is None else settings.compress
        return source.shared(cls, cls) if compresses and has_backends(settings) else None

    def change_body(
        self, request: RequestHead, origin: Address, then: ChangedBody | None
    ) -> ChangedBody | None:
        assert then is None, "compression is the last change to a body"
        if request.upgrade:
            return None
        coding = chosen(request.field(b"accept-encoding"))
        return CompressedResponse(coding, accepts_chunked=request.minor == 1)

    def plan(self, draft: PlanDraft) -> None:
        draft.inspect.append(Step(Do.COMPRESS, _codings, (DECIDING_FIELDS, BODY_FIELDS)))

    def explain(self) -> str:
        return "compresses responses"


@cache
def _library(name: str) -> Any:
    """Import an optional package when a client first needs it."""
    return importlib.import_module(name)


class CompressorOutput:
    """A body compressed by an object with the interface of zlib's compressors."""

    def __init__(self, compressor: Any, flush_block: int, *, is_held: bool) -> None:
        """Flush in the mode `flush_block` after each piece, unless `is_held` allows buffering."""
        self._compressor = compressor
        self._flush_block = flush_block
        self._is_held = is_held

    def feed(self, piece: bytes) -> bytes:
        """Compress `piece`; see `BodyChange`."""
        if not piece:
            return b""
        packed: bytes = self._compressor.compress(piece)
        return packed if self._is_held else packed + self._compressor.flush(self._flush_block)

    def rest(self) -> bytes:
        """Return the end of the compressed body; see `BodyChange`."""
        left: bytes = self._compressor.flush()
        return left


def to_gzip(*, is_held: bool, library: str = GZIP_LIBRARY) -> CompressorOutput:
    """Return a gzip compressor from zlib or a compatible module; see `CompressorOutput`."""
    made = _library(library).compressobj(LEVEL, zlib.DEFLATED, 16 + zlib.MAX_WBITS)
    return CompressorOutput(made, zlib.Z_SYNC_FLUSH, is_held=is_held)


def to_zstd(*, is_held: bool) -> CompressorOutput:
    """Return a Zstandard compressor; see `CompressorOutput`."""
    zstandard = _library("zstandard")
    made = zstandard.ZstdCompressor(level=LEVEL).compressobj()
    return CompressorOutput(made, zstandard.COMPRESSOBJ_FLUSH_BLOCK, is_held=is_held)


def _pack(coding: bytes, body: bytes) -> bytes:
    """Compress a whole `body`. One call of gzip's library saves a quarter of the time."""
    if coding == b"gzip":
        packed: bytes = _library(GZIP_LIBRARY).compress(body, LEVEL, 16 + zlib.MAX_WBITS)
        return packed
    change = CODINGS[coding](is_held=True)
    return change.feed(body) + change.rest()


CODINGS: Final[Mapping[bytes, Callable[..., BodyChange]]] = MappingProxyType(
    {**({b"zstd": to_zstd} if importlib.util.find_spec("zstandard") else {}), b"gzip": to_gzip}
)
"""The compressor of each coding by its name, best first."""


_chosen: Final[Memo[bytes]] = Memo()


def chosen(accepted: bytes | None) -> bytes:
    """Return the coding for a client with this `Accept-Encoding`; empty: no compression."""
    if accepted is None:
        return b""
    best = _chosen.get(accepted)
    if best is None:
        best = _choose(accepted)
        _chosen.keep(accepted, best)
    return best


def _choose(accepted: bytes) -> bytes:
    weights = weights_of(accepted)
    others = weights.get(b"*", 0.0)
    best = max(CODINGS, key=lambda name: weights.get(name, others))
    return best if weights.get(best, others) > 0 else b""


class CompressedResponse(ChangedBody):
    """A response that is compressed if the client accepts that."""

    __slots__ = ("_coding",)

    def __init__(self, coding: bytes, *, accepts_chunked: bool) -> None:
        """Compress with `coding`. If it is empty, only add `Vary`, which caches need."""
        super().__init__(accepts_chunked=accepts_chunked)
        self._coding = coding

    @classmethod
    def behind_head(cls, coding: bytes, has_length: bool, accepts_chunked: bool) -> Self:
        """Return the compressor for a response whose head the C code has written."""
        made = cls(coding, accepts_chunked=accepts_chunked)
        made._change = CODINGS[coding](is_held=has_length)
        made._is_framed = accepts_chunked
        return made

    def pass_on(self, piece: bytes, is_last: bool) -> bytes:
        """Return what the client gets for `piece`; the C code calls this."""
        return self._changed(piece) + self.rest() if is_last else self._changed(piece)

    def _look_at(self, response: ResponseHead, found: Found) -> tuple[bytes, BodyChange | None]:
        size_bytes = response.body.length
        if 0 <= size_bytes < LEAST_BYTES:
            return b"", None
        added = _added_lines(response.status, found, self._coding)
        if not (added and self._coding):
            return added, None
        if tag := found.get(b"etag"):
            added += b"ETag: %b%b\r\n" % (b"" if tag[0].startswith(b"W/") else b"W/", tag[0])
        return added, CODINGS[self._coding](is_held=size_bytes >= 0)


class ResponseCoding(NamedTuple):
    """How to treat a response of `LEAST_BYTES` or more. C reads the fields in this order."""

    lines: bytes
    """The `Content-Encoding` and `Vary` lines, which go in front of the other fields."""
    pack: Callable[[bytes], bytes] | None
    """Compresses a whole body; None: this client gets it unchanged."""
    begin: Callable[[bool, bool], CompressedResponse]
    """See `CompressedResponse.behind_head`."""


class ResponseCodings(Memo[ResponseCoding | None]):
    """The decisions for the C code; None: a response stays as it is.

    A key has the status, the request's `Accept-Encoding`, and a line for each of `DECIDING_FIELDS`.
    """

    def __missing__(self, key: bytes) -> ResponseCoding | None:
        accepted, *lines = key[3:].split(b"\n")
        found: dict[bytes, list[bytes]] = {}
        for line in lines:
            name, _, value = line.partition(b":")
            found.setdefault(name.lower(), []).append(value.strip(b" "))
        coding = chosen(accepted)
        decided = None
        if added := _added_lines(int(key[:3]), found, coding):
            pack = partial(_pack, coding) if coding else None
            decided = ResponseCoding(added, pack, partial(CompressedResponse.behind_head, coding))
        self.keep(key, decided)
        return decided


_codings: Final = ResponseCodings()


def _added_lines(status: int, found: Found, coding: bytes) -> bytes:
    """Return `Content-Encoding` and `Vary` for a long response; nothing if it stays as it is."""
    if (
        status not in STATUSES
        or not _gains(found.get(b"content-type", [b""])[0])
        or b"content-encoding" in found
        or b"no-transform" in _items_of(found, b"cache-control")
    ):
        return b""
    varies = {b"*", b"accept-encoding"}.isdisjoint(_items_of(found, b"vary"))
    added = b"Vary: Accept-Encoding\r\n" if varies else b""
    return b"Content-Encoding: %b\r\n%b" % (coding, added) if coding else added


def _items_of(found: Found, name: bytes) -> list[bytes]:
    return list_items(found[name]) if name in found else []
