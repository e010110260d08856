"""Custom error pages, which replace the short responses that the proxy generates itself.

For a 503, for example, the route's pages for `503` and `5xx` are tried, and then the listener's.
`Accept` chooses among HTML, JSON and text. `config.values.error_pages` reads the files.
"""

import html
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from meshlb.core.protocols.http.fields import weights_of
from meshlb.core.protocols.http.placeholders import ERROR_PAGE_PLACEHOLDERS, ErrorPageValues
from meshlb.records import dataclass

MAINTENANCE: Final = "maintenance"
"""The key of the page for a 503 while all backends of the pool are in maintenance."""

HTML: Final = b"text/html"
JSON: Final = b"application/json"
TEXT: Final = b"text/plain"

ESCAPES: Final[Mapping[bytes, Callable[[bytes], bytes]]] = {
    HTML: lambda value: html.escape(value.decode(errors="replace")).encode(),
    JSON: lambda value: json.dumps(value.decode(errors="replace"))[1:-1].encode(),
    TEXT: lambda value: value,
}
"""The function that escapes a value, for each media type that a page may have."""


@dataclass(frozen=True, slots=True)
class ErrorPage:
    """One page, read from a file."""

    path: str
    kind: bytes
    """The media type: `HTML`, `JSON` or `TEXT`."""
    text: bytes
    """The content in UTF-8."""
    leads_to: str = ""
    """The URL to which the page immediately redirects browsers, if any."""
    file_digest: bytes = b""
    """The SHA-256 of the whole file."""

    def __str__(self) -> str:
        return self.path

    def render(self, status: int, request_id: bytes) -> bytes:
        """Return the page for one response, with escaped values in place of its placeholders."""
        return ERROR_PAGE_PLACEHOLDERS.fill(
            self.text, ErrorPageValues(status, request_id), ESCAPES[self.kind]
        )


class ErrorPages(tuple[tuple[str, tuple[ErrorPage, ...]], ...]):
    """Pairs of a key (`404`, `4xx` or `MAINTENANCE`) and the pages configured for it."""

    __slots__ = ()

    def first_configured(self, *keys: str) -> tuple[ErrorPage, ...]:
        """Return the pages for the first of `keys` that is configured, or an empty tuple."""
        pages_by_key = dict(self)
        return next((pages_by_key[key] for key in keys if key in pages_by_key), ())


def find_page(
    levels: Iterable[ErrorPages], status: int, accept: bytes | None, *, in_maintenance: bool
) -> ErrorPage | None:
    """Return the page for a response, or None if none is configured.

    Args:
        levels: the pages of the route, then those of its listener.
        in_maintenance: whether operators have taken every backend out of service.
    """
    levels = tuple(levels)
    status_keys = (str(status), f"{status // 100}xx")
    # Even the listener's maintenance page takes precedence over the route's page for the status.
    key_groups = ((MAINTENANCE,), status_keys) if in_maintenance else (status_keys,)
    for keys in key_groups:
        for pages in levels:
            if found := pages.first_configured(*keys):
                return _preferred_page(found, accept)
    return None


def _preferred_page(pages: Sequence[ErrorPage], accept: bytes | None) -> ErrorPage:
    """Return the page that the client prefers, or the first one if it has no preference."""
    if accept is None or len(pages) == 1:
        return pages[0]
    weights = weights_of(accept)

    def weight(page: ErrorPage) -> tuple[float, int]:
        """Return the page's q-value, and how specific the media range is that matches it.

        The specificity breaks ties, because scripts send `*/*` in addition to the type that they
        want.
        """
        family = page.kind.partition(b"/")[0] + b"/*"
        ranges = (page.kind, family, b"*/*")  # from the most specific to the least
        matches = ((weights[key], -index) for index, key in enumerate(ranges) if key in weights)
        return next(matches, (0, 0))

    return max(pages, key=weight)  # the first one if several are equal
