"""Decides how to answer a request for a static file: with all of it, a range, or a 304.

This covers conditional requests and ranges (RFC 9110 13 and 14), media types, and which paths may
name a file at all. The caller passes in the file's size and modification time.
"""

import re
from email.utils import formatdate
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from meshlb.core.protocols.http.fields import field_value, split_list
from meshlb.records import dataclass
from meshlb.text.http_dates import unix_time_of

WELL_KNOWN: Final = b".well-known"
"""The only folder with a leading dot that is public (RFC 8615)."""

_TEXT_SUBTYPES: Final = {
    "css": "css",
    "csv": "csv",
    "htm": "html",
    "html": "html",
    "ics": "calendar",
    "js": "javascript",
    "md": "markdown",
    "mjs": "javascript",
    "txt": "plain",
    "vtt": "vtt",
    "xml": "xml",
}
_OTHER_TYPES: Final = {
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
    **{
        extension: f"text/{subtype}; charset=utf-8" for extension, subtype in _TEXT_SUBTYPES.items()
    },
    **_OTHER_TYPES,
}
"""The media types by file extension. The table is built in, so that it is the same on all nodes,
whatever their operating systems have installed.
"""

UNKNOWN_TYPE: Final = "application/octet-stream"

RANGE_BYTES_MAX: Final = 64
"""The longest value of a Range field. If it is longer, the client gets the whole file."""

_match_range = re.compile(rb"(?i:bytes)[ \t]*+=[ \t]*+([0-9]*+)-([0-9]*+)[ \t]*+").fullmatch


def segments_of(path: bytes) -> list[bytes] | None:
    """Return the folder and file names in `path`, or None if it names no file that may be served.

    Args:
        path: a URL path without dot segments. An escaped slash in it is part of a name, which no
            file can have.
    """
    segments = [unquote_to_bytes(segment) for segment in path.split(b"/") if segment]
    for segment in segments:
        if b"/" in segment or b"\0" in segment:
            return None
        if segment.startswith(b".") and segment != WELL_KNOWN:
            # Hidden files, such as `.git` and `.env`, are not public.
            return None
    return segments


def media_type(name: bytes) -> bytes:
    """Return the media type of a file, by the extension of its name."""
    _, dot, extension = name.lower().decode("ascii", "replace").rpartition(".")
    return MEDIA_TYPES.get(extension if dot else "", UNKNOWN_TYPE).encode()


class FileMetadata(NamedTuple):
    """The metadata of a file."""

    size_bytes: int
    modified_ns: int
    """The time of the last change, in Unix nanoseconds."""

    @property
    def modified_s(self) -> int:
        """The time of the last change in whole seconds, as in Last-Modified."""
        return self.modified_ns // 1_000_000_000

    @property
    def etag(self) -> bytes:
        """The ETag of the file."""
        # Whole seconds, because copies of the file on other nodes keep no finer time.
        return b'"%x-%x"' % (self.modified_s, self.size_bytes)


@dataclass(frozen=True, slots=True)
class FileResponse:
    """The response to send: a status, header lines, and a byte range of the file.

    Attributes:
        lines: the header lines, each with its CRLF.
        start: the offset in the file at which the body begins.
    """

    status: int
    lines: bytes
    start: int = 0
    size_bytes: int = 0
    """The length of the range. The response to HEAD declares it too."""


def respond(block: bytes, name: bytes, metadata: FileMetadata) -> FileResponse:
    """Return the response to a GET or HEAD request for a file.

    Args:
        block: the field lines of the request, after a line feed.
        name: the name of the file, whose extension determines the media type.
    """
    size = metadata.size_bytes
    etag = metadata.etag
    last_modified = formatdate(metadata.modified_s, usegmt=True).encode()
    validators = b"ETag: %b\r\nLast-Modified: %b\r\n" % (etag, last_modified)

    if not _preconditions_hold(block, metadata):
        return FileResponse(412, b"")
    if _is_not_modified(block, metadata):
        return FileResponse(304, validators)

    lines = b"Content-Type: %b\r\n%bAccept-Ranges: bytes\r\n" % (media_type(name), validators)
    range_value = field_value(block, b"range")
    # If If-Range names another version of the file, the client gets the whole file.
    if range_value is not None and field_value(block, b"if-range") in (None, etag, last_modified):
        byte_range = _parse_range(range_value, size)
        if byte_range is not None:
            start, end = byte_range
            if start == size == 0:
                # No Content-Range can describe an empty file, so send it whole, as nginx does.
                return FileResponse(200, lines)
            if start >= end:
                return FileResponse(416, b"Content-Range: bytes */%d\r\n" % size)
            lines += b"Content-Range: bytes %d-%d/%d\r\n" % (start, end - 1, size)
            return FileResponse(206, lines, start, end - start)
    return FileResponse(200, lines, 0, size)


def _preconditions_hold(block: bytes, metadata: FileMetadata) -> bool:
    """Return whether the preconditions allow the request (RFC 9110 13.1.1 and 13.1.4)."""
    tags = field_value(block, b"if-match")
    if tags is not None:
        return tags == b"*" or metadata.etag in split_list(tags)
    until = _parse_date(field_value(block, b"if-unmodified-since"))
    return until is None or metadata.modified_s <= until


def _is_not_modified(block: bytes, metadata: FileMetadata) -> bool:
    """Return whether the client already has the current file (RFC 9110 13.1.2 and 13.1.3)."""
    tags = field_value(block, b"if-none-match")
    if tags is not None:
        # A proxy that compresses turns the tag into a weak one.
        return tags == b"*" or metadata.etag in [
            tag.removeprefix(b"W/") for tag in split_list(tags)
        ]
    since = _parse_date(field_value(block, b"if-modified-since"))
    return since is not None and metadata.modified_s <= since


def _parse_date(value: bytes | None) -> float | None:
    """Return an HTTP date in Unix seconds, or None if it is missing or invalid."""
    if value is None:
        return None
    try:
        return unix_time_of(value.decode("ascii"))
    except ValueError, TypeError, OverflowError, IndexError:
        return None


def _parse_range(range_value: bytes, size: int) -> tuple[int, int] | None:
    """Return the start and the exclusive end of the bytes that a Range value asks for.

    If the range is not satisfiable, `start >= end`. None means that the whole file is to be sent:
    the value is invalid, or it has several ranges, which is very rare (RFC 9110 14.2).
    """
    match = _match_range(range_value) if len(range_value) <= RANGE_BYTES_MAX else None
    if match is None:
        return None
    first, last = match.groups()
    if not first:
        if not last:
            return None
        return max(size - int(last), 0), size  # `bytes=-500` means the last 500 bytes.
    start = int(first)
    if last and int(last) < start:
        return None
    end = min(int(last) + 1, size) if last else size
    return start, end
