"""Splits the rows of a report into pages, each of which fits into the payload of a broadcast."""

from collections.abc import Iterable, Iterator
from typing import Final

import msgpack

from meshlb.wire.limits import PAYLOAD_BYTES_MAX

PAGE_BYTES_MAX: Final = PAYLOAD_BYTES_MAX - 32
"""The size limit for a page's packed rows. It leaves space for three numbers in the payload."""


def paginate[T](rows: Iterable[T]) -> Iterator[tuple[T, ...]]:
    """Yield the rows in pages, or one empty page if there are none. Each row must fit a page."""
    page: list[T] = []
    pack = msgpack.Packer().pack
    free_bytes = PAGE_BYTES_MAX
    for row in rows:
        size_bytes = len(pack(row))
        if size_bytes > free_bytes:
            yield tuple(page)
            page = []
            free_bytes = PAGE_BYTES_MAX
        page.append(row)
        free_bytes -= size_bytes
    yield tuple(page)
