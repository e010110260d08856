import codecs
from pathlib import Path

import pytest

from meshlb.text.saved_files import text_of

FILE = Path("token")


@pytest.mark.parametrize(
    "saved",
    [
        "schön".encode(),
        codecs.BOM_UTF8 + "schön".encode(),
        codecs.BOM_UTF16_LE + "schön".encode("utf-16-le"),
        codecs.BOM_UTF16_BE + "schön".encode("utf-16-be"),
    ],
)
def test_a_text_is_read_as_any_editor_saves_it(saved: bytes) -> None:
    assert text_of(FILE, saved) == "schön"


def test_invalid_utf8_is_reported_with_its_line() -> None:
    with pytest.raises(ValueError, match="token, line 2: not valid UTF-8"):
        text_of(FILE, b"a\n\xff\n")


def test_a_byte_order_mark_does_not_shift_the_reported_line() -> None:
    with pytest.raises(ValueError, match="token, line 2: not valid UTF-8"):
        text_of(FILE, codecs.BOM_UTF8 + b"a\n\xff\n")
