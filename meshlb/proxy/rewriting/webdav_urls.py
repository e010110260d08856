"""Maps the URLs in a WebDAV server's responses, for clients that see the server below a prefix.

A client ignores a resource in a folder if its `href` is elsewhere (RFC 4918 8.3), so without this
mapping it finds every folder empty. This module finds the URLs in the XML; `url_mapping` maps them.
"""

import html
import re
from collections.abc import Callable
from typing import Final
from urllib.parse import unquote_to_bytes

from meshlb.core.protocols.http.fields import FieldsByName, list_items
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.proxy.rewriting.body_changes import BodyEditor, BodyTransform

WEBDAV_METHODS: Final = frozenset(
    b"ACL COPY DELETE LOCK MKCALENDAR MKCOL MOVE PROPFIND PROPPATCH REPORT SEARCH UNLOCK".split()
)
"""The methods of WebDAV and its extensions, whose responses may have URLs in XML."""

HELD_BYTES_MAX: Final = 16 << 10
"""The longest `href` that is mapped; a longer one is forwarded unchanged."""

_hrefs = re.compile(rb"(<(?:[\w.-]++:)?href(?:\s[^<>]*+)?>\s*+)([^<\s][^<]*+)(?=<)")
"""Matches the start tag of an `href` element, and the URL in it up to the next `<`."""
_may_begin_href = re.compile(rb"<(?:[\w.:-]*+\Z|(?:[\w.-]++:)?href[\s>])").match
"""Matches a start tag of `href`, or an unfinished tag that may still turn out to be one."""
_is_opaque_uri = re.compile(rb"[\w+.-]++:(?!/)").match
_is_xml = re.compile(rb"(?i)(?:text|application)/(?:[\w.-]+\+)?xml\b").match


class WebdavUrls:
    """Maps the `href` elements of one response, piece by piece."""

    def __init__(self, path: bytes, map_url: Callable[[bytes], bytes]) -> None:
        """Prepare to map the URLs in one response.

        Args:
            path: the path that the client has requested. If the response's first `href` begins with
                it, the application knows the prefix, and nothing is mapped.
            map_url: returns a URL as the client knows it.
        """
        self._path = _normalised_path(path)
        self._map_url = map_url
        self._knows_prefix: bool | None = None
        """Whether the application's URLs have the prefix already; None until the first `href`."""
        self._held = b""

    def feed(self, piece: bytes) -> bytes:
        """Take `piece`, and return the bytes that can be sent now."""
        text = self._held + piece
        # An `href` may continue in the next piece, so hold back the text from its start tag on.
        last_tag_start = text.rfind(b"<")
        if (
            last_tag_start < 0
            or len(text) - last_tag_start > HELD_BYTES_MAX
            or not _may_begin_href(text, last_tag_start)
        ):
            self._held = b""
            return _hrefs.sub(self._map_href, text)
        self._held = text[last_tag_start:]
        # The pattern needs the held tag's `<` to see where the previous element's text ends.
        return _hrefs.sub(self._map_href, text[:last_tag_start] + b"<")[:-1]

    def finish(self) -> bytes:
        """Return the bytes still held back when the response has ended."""
        return self._held

    def _map_href(self, match: re.Match[bytes]) -> bytes:
        # A URI such as a lock token, `urn:uuid:1`, says nothing about the prefix.
        if self._knows_prefix is None and not _is_opaque_uri(match[2]):
            # The first `href` is the requested resource, or lies within it.
            url = html.unescape(match[2].decode(errors="replace")).encode()
            path = re.sub(rb"\A\w++://[^/]*+", b"", url)
            self._knows_prefix = (_normalised_path(path) + b"/").startswith(self._path + b"/")
        return match[0] if self._knows_prefix else match[1] + self._map_url(match[2])


def _normalised_path(path: bytes) -> bytes:
    """Return a path in comparable form: decoded, and without its query and final slashes."""
    return unquote_to_bytes(path.partition(b"?")[0].strip()).rstrip(b"/")


class WebdavBodyEditor(BodyEditor):
    """Edits a WebDAV response for a client that sees the server's URLs below a prefix."""

    __slots__ = ("_hrefs",)

    def __init__(
        self, hrefs: WebdavUrls, *, accepts_chunked: bool, next_editor: BodyEditor | None
    ) -> None:
        """Map the URLs of the response with `hrefs`."""
        super().__init__(accepts_chunked=accepts_chunked, next_editor=next_editor)
        self._hrefs = hrefs

    def _choose_change(
        self, response: ResponseHead, fields: FieldsByName
    ) -> tuple[bytes, BodyTransform | None]:
        is_uncompressed = set(list_items(fields.get(b"content-encoding", ()))) <= {b"identity"}
        is_xml = _is_xml(fields.get(b"content-type", [b""])[0]) is not None
        return b"", self._hrefs if is_uncompressed and is_xml else None
