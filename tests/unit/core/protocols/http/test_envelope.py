"""The start of a compressed body is unpacked for its search, within a limit."""

import zlib

import pytest

from meshlb.core.protocols.http.envelope import ENVELOPE_BYTES_MAX
from tests.fuzz.soap import XML, read


@pytest.mark.parametrize("level", [0, 6])
@pytest.mark.parametrize(
    ("encoding", "wbits"), [(b"gzip", 31), (b"X-Gzip", 31), (b"deflate", 15), (b"deflate", -15)]
)
def test_a_compressed_body_gives_its_key(encoding, wbits, level):
    for size in (1, 1000):
        key, _ = read(b"text/xml", zlib.compress(XML, level, wbits), size, encoding)
        assert key == "ké".encode()


def test_no_more_than_the_limit_is_unpacked():
    body = zlib.compress(b" " * 40 * ENVELOPE_BYTES_MAX + XML)
    assert read(b"text/xml", body, 200, b"deflate") == (None, 200)


def test_a_body_that_cannot_be_unpacked_is_not_waited_for():
    assert read(b"text/xml", b"\x1fnot gzip" * 99, 10, b"gzip") == (None, 10)
