"""The start of a compressed body is unpacked for its search, within a limit."""

import tracemalloc
import zlib

import pytest

from meshlb.core.protocols.http.body_scanner import (
    EXPANSION_MAX,
    SCANNED_BYTES_MAX,
    SMALL_BODY_BYTES,
)
from tests.fakes.soap import CLIENT_ID, element, envelope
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
    body = zlib.compress(b" " * 40 * SCANNED_BYTES_MAX + XML)
    assert read(b"text/xml", body, 200, b"deflate") == (None, 2000)


@pytest.mark.parametrize(("elements", "key"), [(1_000, b"k"), (10_000, None)])
def test_a_few_bytes_are_not_expanded_to_a_large_header(elements, key):
    xml = envelope("<a/>" * elements + element(CLIENT_ID, "k")).encode()
    body = zlib.compress(xml)
    assert (len(xml) > SMALL_BODY_BYTES + EXPANSION_MAX * len(body)) == (key is None)
    for size in (1, 1000):
        assert read(b"text/xml", body, size, b"deflate")[0] == key


def test_a_long_namespace_is_not_copied_into_each_name():
    attributes = " ".join(f'p:a{number}=""' for number in range(2_000))
    xml = envelope(f'<a xmlns:p="{"u" * 30_000}" {attributes}/>' + element(CLIENT_ID, "k"))
    tracemalloc.start()
    try:
        assert read(b"text/xml", xml.encode(), len(xml))[0] == b"k"
        assert tracemalloc.get_traced_memory()[1] < 5_000_000
    finally:
        tracemalloc.stop()


def test_a_prefix_has_its_innermost_declaration_until_that_element_ends():
    other = '<b xmlns:p="urn:other"><p:ClientID>no</p:ClientID></b>'
    namespace = CLIENT_ID[1:].partition("}")[0]
    xml = envelope(f'<a xmlns:p="{namespace}">{other}<p:ClientID>k</p:ClientID></a>')
    assert read(b"text/xml", xml.encode(), 1000)[0] == b"k"


def test_a_body_that_cannot_be_unpacked_is_not_waited_for():
    assert read(b"text/xml", b"\x1fnot gzip" * 99, 10, b"gzip") == (None, 10)
