"""Splits the API server's answers into objects while they arrive.

A page of a list may have hundreds of megabytes. Parsing it in one call would stop the node, and
take that memory.
"""

import codecs
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

OBJECT_BYTES_MAX: Final = 16 << 20
"""The longest object; the API server accepts none of more than 3 MiB. A longer one is an error."""

_FIELD: Final = re.compile(r'\s*[{,]\s*"(\w+)"\s*:\s*')
_BEFORE_ITEM: Final = re.compile(r"\s*,?\s*")

_decode: Final = json.JSONDecoder().raw_decode


class EventStream:
    """The events of a watch, one on each line. An unfinished last line is not an event."""

    def __init__(self) -> None:
        self._begun = bytearray()

    def feed(self, piece: bytes) -> Iterator[Any]:
        """Yield the events that `piece` completes; raise `ValueError` if one is malformed."""
        *ends, rest = piece.split(b"\n")
        for end in ends:
            line = self._begun + end
            self._begun = bytearray()
            if line:
                yield json.loads(line)
        self._begun += rest
        if len(self._begun) > OBJECT_BYTES_MAX:
            raise ValueError("an event is too long")


class ListStream:
    """The items of one page of a list.

    Attributes:
        fields: the other fields of the page, such as `metadata`.
    """

    def __init__(self) -> None:
        self.fields: dict[str, Any] = {}
        self._decoder = codecs.getincrementaldecoder("utf-8")()
        self._pieces: list[str] = []
        self._missing = 0
        self._is_in_items = False

    def feed(self, piece: bytes) -> Iterator[Any]:
        """Yield further items; raise `ValueError` if the page is malformed."""
        self._pieces.append(self._decoder.decode(piece))
        self._missing -= len(piece)
        if self._missing <= 0:
            yield from self._parse()

    def finish(self) -> Iterator[Any]:
        """Yield the last items; raise `ValueError` unless the page is complete."""
        yield from self._parse()
        if self._is_in_items or self._pieces[0].strip() != "}" or "items" not in self.fields:
            raise ValueError("the list is malformed or incomplete")

    def _parse(self) -> Iterator[Any]:
        text = "".join(self._pieces)
        at = 0
        with suppress(json.JSONDecodeError):  # The rest of this value may still come.
            while True:
                if self._is_in_items:
                    start = gap.end() if (gap := _BEFORE_ITEM.match(text, at)) else at
                    if text.startswith("]", start):
                        self._is_in_items = False
                        at = start + 1
                    else:
                        item, at = _decode(text, start)
                        yield item
                elif (field := _FIELD.match(text, at)) is None:
                    break
                elif field[1] == "items" and text.startswith("[", field.end()):
                    self.fields["items"], self._is_in_items, at = None, True, field.end() + 1
                else:
                    self.fields[field[1]], at = _decode(text, field.end())
        # The next attempt waits for twice as much text, so that a long item takes linear time.
        self._pieces, self._missing = [text[at:]], len(text) - at
        if self._missing > OBJECT_BYTES_MAX:
            raise ValueError("an item is too long")
