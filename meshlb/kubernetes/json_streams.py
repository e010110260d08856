"""Incremental JSON parsers for the responses of the Kubernetes API server.

A page of a list may have hundreds of megabytes. Parsing it in one call would block the event loop,
and take that much memory. These parsers yield one object at a time while the response arrives.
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
"""The start of a field of the page's top-level object, up to its value: `, "items": `."""
_BEFORE_ITEM: Final = re.compile(r"\s*,?\s*")

_decode: Final = json.JSONDecoder().raw_decode


class EventStream:
    """Parses the events of a watch, one on each line. An unfinished last line is not an event."""

    def __init__(self) -> None:
        self._partial_line = bytearray()

    def feed(self, chunk: bytes) -> Iterator[Any]:
        """Yield the events that `chunk` completes; raise `ValueError` if one is malformed."""
        *line_ends, remainder = chunk.split(b"\n")
        for line_end in line_ends:
            line = self._partial_line + line_end
            self._partial_line = bytearray()
            if line:
                yield json.loads(line)
        self._partial_line += remainder
        if len(self._partial_line) > OBJECT_BYTES_MAX:
            raise ValueError("an event is too long")


class ListStream:
    """Parses one page of a list, such as `{"metadata": {…}, "items": [{…}, {…}]}`.

    Attributes:
        fields: the page's top-level fields, such as `metadata`. `items` is None here, because the
            items are yielded instead.
    """

    def __init__(self) -> None:
        self.fields: dict[str, Any] = {}
        self._decoder = codecs.getincrementaldecoder("utf-8")()
        self._unparsed: list[str] = []
        self._bytes_until_parse = 0
        """How much more input has to arrive before parsing is tried again."""
        self._is_in_items = False

    def feed(self, chunk: bytes) -> Iterator[Any]:
        """Add `chunk`, and yield newly parsed items; raise `ValueError` for a malformed page."""
        self._unparsed.append(self._decoder.decode(chunk))
        self._bytes_until_parse -= len(chunk)
        if self._bytes_until_parse <= 0:
            yield from self._parse()

    def finish(self) -> Iterator[Any]:
        """Yield the last items; raise `ValueError` unless the page is complete."""
        yield from self._parse()
        # Of a complete page, only the closing brace is left unparsed.
        if self._is_in_items or self._unparsed[0].strip() != "}" or "items" not in self.fields:
            raise ValueError("the list is malformed or incomplete")

    def _parse(self) -> Iterator[Any]:
        """Yield the complete items in the buffered text, and keep the remainder buffered."""
        text = "".join(self._unparsed)
        offset = 0
        with suppress(json.JSONDecodeError):  # The rest of this value may still come.
            while True:
                if self._is_in_items:
                    start = (
                        separator.end()
                        if (separator := _BEFORE_ITEM.match(text, offset))
                        else offset
                    )
                    if text.startswith("]", start):
                        self._is_in_items = False
                        offset = start + 1
                    else:
                        item, offset = _decode(text, start)
                        yield item
                elif (field := _FIELD.match(text, offset)) is None:
                    break
                elif field[1] == "items" and text.startswith("[", field.end()):
                    self.fields["items"] = None
                    self._is_in_items = True
                    offset = field.end() + 1
                else:
                    self.fields[field[1]], offset = _decode(text, field.end())

        # The next attempt waits for twice as much text, so that a long item takes linear time.
        self._unparsed = [text[offset:]]
        self._bytes_until_parse = len(text) - offset
        if self._bytes_until_parse > OBJECT_BYTES_MAX:
            raise ValueError("an item is too long")
