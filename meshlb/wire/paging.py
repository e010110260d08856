"""Cuts the rows of a report into pages that each fit a payload."""

from collections.abc import Iterable, Iterator
from typing import Final, TypeVar

import msgpack

from meshlb.wire.limits import PAYLOAD_BYTES_MAX

PAGE_BYTES_MAX: Final = PAYLOAD_BYTES_MAX - 32
"""The size of a page's packed rows, which leaves room for three numbers next to them."""

T = TypeVar("T")


def paginate(rows: Iterable[T]) -> Iterator[tuple[T, ...]]:
    """Yield the rows in order, or one empty page if there are none. Each row must fit a page."""
    page: list[T] = []
    pack = msgpack.Packer().pack
    room_bytes = PAGE_BYTES_MAX
    for row in rows:
        size_bytes = len(pack(row))
        if size_bytes > room_bytes:
            yield tuple(page)
            page = []
            room_bytes = PAGE_BYTES_MAX
        page.append(row)
        room_bytes -= size_bytes
    yield tuple(page)
