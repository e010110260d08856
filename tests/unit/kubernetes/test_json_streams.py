"""Lists and watches give the same objects however their bytes are cut."""

import json
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.kubernetes.json_streams import OBJECT_BYTES_MAX, EventStream, ListStream

ITEMS = st.lists(
    st.dictionaries(st.text(), st.text() | st.lists(st.integers()), max_size=2), max_size=3
)


def cut(text: bytes, size: int) -> list[bytes]:
    return [text[start : start + size] for start in range(0, len(text), size)]


def items_in(text: bytes, size: int) -> tuple[list[Any], Any]:
    page = ListStream()
    items = [each for piece in cut(text, size) for each in page.feed(piece)]
    return [*items, *page.finish()], page.fields.get("metadata")


@given(ITEMS, st.integers(1, 99), st.sampled_from([None, 1]), st.booleans())
def test_a_page_gives_its_items_and_a_cut_one_is_an_error(
    items: list[Any], size: int, indent: int | None, sorts: bool
) -> None:
    page = {"kind": "List", "metadata": {"items": "]}"}, "items": items or None}
    text = json.dumps(page, indent=indent, sort_keys=sorts, ensure_ascii=False).encode()
    assert items_in(text, size) == (items, page["metadata"])
    with pytest.raises(ValueError, match="incomplete"):
        items_in(text[:-size], size)


@given(st.text('{}[],:" \\a1').map(str.encode) | st.binary(), st.integers(1, 9))
def test_a_malformed_page_raises_only_value_errors(rest: bytes, size: int) -> None:
    with suppress(ValueError):
        items_in(b'{"items":[' + rest, size)


@given(ITEMS, st.integers(1, 99))
def test_a_watch_gives_its_complete_lines(events: list[Any], size: int) -> None:
    text = "".join(json.dumps(each, ensure_ascii=False) + "\n" for each in events).encode()
    stream = EventStream()
    assert [each for piece in cut(text + b'{"cut', size) for each in stream.feed(piece)] == events


@pytest.mark.parametrize("stream", [EventStream, ListStream])
def test_an_endless_object_is_an_error(stream: type[EventStream | ListStream]) -> None:
    with pytest.raises(ValueError, match="too long"):
        list(stream().feed(b'{"items":["' + b"a" * (OBJECT_BYTES_MAX + 1)))
