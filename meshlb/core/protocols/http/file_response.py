"""Responses that serve a file: all of it, a range, or the notice that it has not changed.

Owns conditional requests and ranges (RFC 9110 13 and 14), the media types, and which path may name
a file at all. The caller passes in the size and the time of the file.
"""

import re
from email.utils import formatdate, parsedate_to_datetime
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from meshlb.core.protocols.http.fields import field_value, split_list
from meshlb.records import dataclass

WELL_KNOWN: Final = b".well-known"
"""The only folder with a leading dot that is public (RFC 8615)."""

_TEXTS: Final = {"css": "css", "csv": "csv", "htm": "html", "html": "html", "ics": "calendar",
                 "js": "javascript", "md": "markdown", "mjs": "javascript", "txt": "plain",
                 "vtt": "vtt", "xml": "xml"}  # fmt: skip
_OTHERS: Final = {
    "aac": "audio/aac",
    "apng": "image/apng",
    "atom": "application/atom+xml",
    "avif": "image/avif",
    "bmp": "image/bmp",
    "flac": "audio/flac",
    "gif": "image/gif",
    "gz": "application/gzip",
    "ico": "image/x-icon",
    "jpeg": "image/jpeg",
    "jpg": "image/jpeg",
    "json": "application/json",
    "jsonld": "application/ld+json",
    "m3u8": "application/vnd.apple.mpegurl",
    "m4a": "audio/mp4",
    "map": "application/json",
    "mov": "video/quicktime",
    "mp3": "audio/mpeg",
    "mp4": "video/mp4",
    "oga": "audio/ogg",
    "ogg": "audio/ogg",
    "ogv": "video/ogg",
    "opus": "audio/ogg",
    "otf": "font/otf",
    "pdf": "application/pdf",
    "png": "image/png",
    "rss": "application/rss+xml",
    "svg": "image/svg+xml",
    "tif": "image/tiff",
    "tiff": "image/tiff",
    "ttf": "font/ttf",
    "wasm": "application/wasm",
    "wav": "audio/wav",
    "weba": "audio/webm",
    "webm": "video/webm",
    "webmanifest": "application/manifest+json",
    "webp": "image/webp",
    "woff": "font/woff",
    "woff2": "font/woff2",
    "xhtml": "application/xhtml+xml",
    "zip": "application/zip",
}
MEDIA_TYPES: Final = {
    **{ending: f"text/{kind}; charset=utf-8" for ending, kind in _TEXTS.items()},
    **_OTHERS,
}
"""The media types by file extension. They are the same on all nodes, whatever the systems know."""

UNKNOWN_TYPE: Final = "application/octet-stream"

RANGE_BYTES_MAX: Final = 64
"""The longest value of a Range field. If it is longer, the client gets the whole file."""

_read_range = re.compile(rb"(?i:bytes)[ \t]*+=[ \t]*+([0-9]*+)-([0-9]*+)[ \t]*+").fullmatch


def segments_of(path: bytes) -> list[bytes] | None:
    """Return the folder and file names in `path`, or None if no file can have that name.

    Args:
        path: a path without dot segments. An escaped slash is part of a name, and no file has such
            a name.
    """
    segments = [unquote_to_bytes(segment) for segment in path.split(b"/") if segment]
    for segment in segments:
        if b"/" in segment or b"\0" in segment:
            return None
        if segment.startswith(b".") and segment != WELL_KNOWN:
            return None
    return segments


def media_type(name: bytes) -> bytes:
    """Return the media type of a file, by the extension of its name."""
    ending = name.rpartition(b".")[2].lower().decode("ascii", "replace")
    return MEDIA_TYPES.get(ending, UNKNOWN_TYPE).encode()


class FileMetadata(NamedTuple):
    """The metadata of a file."""

    size_bytes: int
    changed_ns: int
    """The time of the last change, in Unix nanoseconds."""

    @property
    def changed_s(self) -> int:
        """The time of the last change in whole seconds, as in Last-Modified."""
        return self.changed_ns // 1_000_000_000

    @property
    def tag(self) -> bytes:
        """The ETag of the file."""
        # Whole seconds, because copies of the file on other nodes keep no finer time.
        return b'"%x-%x"' % (self.changed_s, self.size_bytes)


@dataclass(frozen=True, slots=True)
class FileResponse:
    """The response to send: these field lines, and then a part of the file."""

    status: int
    lines: bytes
    start: int = 0
    size_bytes: int = 0
    """The size of that part, which is also stated in the response to HEAD."""


def respond(block: bytes, name: bytes, facts: FileMetadata) -> FileResponse:
    """Return the response to GET or HEAD.

    Args:
        block: the field lines of the request, after a line feed.
    """
    size = facts.size_bytes
    tag = facts.tag
    changed = formatdate(facts.changed_s, usegmt=True).encode()
    validators = b"ETag: %b\r\nLast-Modified: %b\r\n" % (tag, changed)
    if not _may_go_on(block, facts):
        return FileResponse(412, b"")
    if _is_known(block, facts):
        return FileResponse(304, validators)
    lines = b"Content-Type: %b\r\n%bAccept-Ranges: bytes\r\n" % (media_type(name), validators)
    wanted = field_value(block, b"range")
    if wanted is not None and field_value(block, b"if-range") in (None, tag, changed):
        part = _part(wanted, size)
        if part is not None:
            start, end = part
            if start >= end:
                return FileResponse(416, b"Content-Range: bytes */%d\r\n" % size)
            lines += b"Content-Range: bytes %d-%d/%d\r\n" % (start, end - 1, size)
            return FileResponse(206, lines, start, end - start)
    return FileResponse(200, lines, 0, size)


def _may_go_on(block: bytes, facts: FileMetadata) -> bool:
    """Return whether the preconditions allow the request (RFC 9110 13.1.1 and 13.1.4)."""
    tags = field_value(block, b"if-match")
    if tags is not None:
        return tags == b"*" or facts.tag in split_list(tags)
    until = _date(field_value(block, b"if-unmodified-since"))
    return until is None or facts.changed_s <= until


def _is_known(block: bytes, facts: FileMetadata) -> bool:
    """Return whether the client already has the current file (RFC 9110 13.1.2 and 13.1.3)."""
    tags = field_value(block, b"if-none-match")
    if tags is not None:
        # A proxy that compresses turns the tag into a weak one.
        return tags == b"*" or facts.tag in [tag.removeprefix(b"W/") for tag in split_list(tags)]
    since = _date(field_value(block, b"if-modified-since"))
    return since is not None and facts.changed_s <= since


def _date(value: bytes | None) -> float | None:
    """Return the date in Unix seconds; None if it is missing or invalid, which means the same."""
    if value is None:
        return None
    try:
        return parsedate_to_datetime(value.decode("ascii")).timestamp()
    except (ValueError, TypeError, OverflowError, IndexError):
        return None


def _part(wanted: bytes, size: int) -> tuple[int, int] | None:
    """Return the start and the end of a range.

    The end is not after the start if the range has nothing of the file. Return None to send the
    whole file. This includes requests for several ranges, which are very rare (RFC 9110 14.2).
    """
    match = _read_range(wanted) if len(wanted) <= RANGE_BYTES_MAX else None
    if match is None:
        return None
    first, last = match.groups()
    if not first:
        if not last:
            return None
        return max(size - int(last), 0), size
    start = int(first)
    if last and int(last) < start:
        return None
    return start, min(int(last) + 1, size) if last else size
