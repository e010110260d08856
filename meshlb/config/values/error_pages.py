"""The option `error_pages`: the files that it names, read together with the configuration.

The content of the pages is part of the settings. So a reload changes all pages or none, and worker
processes get the content that the main process has read. `core.protocols.http.error_pages` chooses
the page for a client.
"""

import hashlib
import html
import re
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

from meshlb.config.read_once import once
from meshlb.config.values.kinds import entry_fault, public_kind, show_size
from meshlb.core.protocols.http.error_pages import (
    HTML,
    JSON,
    MAINTENANCE,
    TEXT,
    ErrorPage,
    ErrorPages,
)

RESPONSE_SUFFIX: Final = ".http"
"""The suffix of a file with a whole HTTP response, as for HAProxy's `errorfile`."""

PAGE_BYTES_MAX: Final = 256 << 10
"""The size of the largest file that is accepted.

Pages are kept in memory, and clients that cause errors get them at once; pictures belong elsewhere.
"""

MEDIA_TYPES: Final[Mapping[str, bytes]] = {".html": HTML, ".htm": HTML, ".json": JSON, ".txt": TEXT}
"""The media type of a file, by its ending."""

_match_response_head = re.compile(rb"HTTP/[0-9.]+ .*?\n\r?\n", re.DOTALL).match
_find_redirect_location = re.compile(
    rb"(?is)^HTTP/[0-9.]+ 30[12378]\b.*?\nlocation:[ \t]*([^\s]+)"
).search
_find_content_type = re.compile(rb"(?im)^content-type:[ \t]*([a-z0-9.+-]+/[a-z0-9.+-]+)").search

_is_status_key = re.compile(rf"[45](?:[0-9][0-9]|xx)|{MAINTENANCE}").fullmatch


def _read(raw: Any, directory: Path) -> ErrorPages:
    if not isinstance(raw, Mapping):
        raise ValueError("not a table")
    return ErrorPages(
        (key, _read_pages_of_status(key, raw_files, directory)) for key, raw_files in raw.items()
    )


def _read_pages_of_status(key: str, raw_files: Any, directory: Path) -> tuple[ErrorPage, ...]:
    if _is_status_key(key) is None:
        raise entry_fault(key, 'expected an error status, such as "404" or "5xx", or "maintenance"')
    names = raw_files if isinstance(raw_files, list) else [raw_files]
    if not names or not all(isinstance(name, str) and name for name in names):
        raise entry_fault(key, "expected a file, or a list of files")
    try:
        return tuple(once(read_page)(directory / name) for name in names)
    except ValueError as error:
        raise entry_fault(key, str(error)) from None


def read_page(path: Path) -> ErrorPage:
    """Return the page in a file.

    Raises:
        ValueError: the file cannot be read, or is not a page; the message names the path.
    """
    suffix = path.suffix.lower()
    if suffix not in (*MEDIA_TYPES, RESPONSE_SUFFIX):
        raise ValueError(f"{path}: expected a name that ends in {', '.join(MEDIA_TYPES)}")
    try:
        with path.open("rb") as file:
            content = file.read(PAGE_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        raise ValueError(f"{path}: {getattr(error, 'strerror', None) or error}") from None
    if len(content) > PAGE_BYTES_MAX:
        raise ValueError(f"{path}: larger than {show_size(PAGE_BYTES_MAX)}")
    try:
        content.decode()
    except UnicodeDecodeError:
        raise ValueError(f"{path}: not valid UTF-8; save the file in that encoding") from None
    page = partial(ErrorPage, str(path), file_digest=hashlib.sha256(content).digest())
    if suffix != RESPONSE_SUFFIX:
        return page(MEDIA_TYPES[suffix], content)

    # Of a whole response, only the body and its media type are used, or the target of a redirect.
    head = _match_response_head(content)
    if head is None:
        raise ValueError(f"{path}: expected a whole HTTP response, with a status line and headers")
    if (location := _find_redirect_location(head[0])) is not None:
        return page(HTML, _redirecting_page(location[1]), leads_to=location[1].decode())
    content_type = _find_content_type(head[0])
    media_type = content_type[1].lower() if content_type is not None else TEXT
    return page(media_type if media_type in MEDIA_TYPES.values() else TEXT, content[head.end() :])


def _redirecting_page(location: bytes) -> bytes:
    """Return a page that redirects browsers; for other clients the response remains an error."""
    url = html.escape(location.decode())
    return (
        f'<!doctype html><meta http-equiv="refresh" content="0; url={url}">'
        f'<p><a href="{url}">{url}</a>\n'
    ).encode()


ERROR_PAGES: Final = public_kind(
    'a table of statuses and files, such as { "503" = "busy.html", "5xx" = ["error.html", '
    f'"error.json"] }}; each file ends in {", ".join(MEDIA_TYPES)}, or {RESPONSE_SUFFIX} '
    f"for a whole response as in HAProxy, and is at most {show_size(PAGE_BYTES_MAX)}",
    _read,
    lambda pages: "{}",
    is_text=False,
    is_attached=True,  # `meshlb push` sends these files to all nodes.
)

NO_PAGES: Final = ErrorPages()
