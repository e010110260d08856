import codecs
from pathlib import Path

import pytest

from meshlb.text.saved_files import text_of

FILE = Path("token")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_text_is_read_with_or_without_a_byte_order_mark(encoding: str) -> None:
    assert text_of(FILE, "schön".encode(encoding)) == "schön"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_wide_encoding_is_refused_even_if_it_is_valid_utf8(encoding: str) -> None:
    with pytest.raises(ValueError, match=r"^token, line 1: .*UTF-8"):
        text_of(FILE, "plain".encode(encoding))


def test_invalid_utf8_is_reported_with_its_line() -> None:
    with pytest.raises(ValueError, match="token, line 2: not valid UTF-8"):
        text_of(FILE, b"a\n\xff\n")


def test_a_byte_order_mark_does_not_shift_the_reported_line() -> None:
    with pytest.raises(ValueError, match="token, line 2: not valid UTF-8"):
        text_of(FILE, codecs.BOM_UTF8 + b"a\n\xff\n")
