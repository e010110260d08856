"""HPACK, beside another implementation of it."""

import random

import hpack
import pytest

from meshlb.core.protocols.http2.hpack import (
    BLOCKS_MAX,
    STATIC_TABLE,
    Decoder,
    HpackError,
    TooLongListError,
    encode,
    list_size,
)
from tests.memory import allocating_below

NAMES = [b":path", b":method", b"cookie", b"x-own", b"accept", b"user-agent", b"x" * 300]
VALUES = [b"", b"GET", b"/", b"/index.html", bytes(range(256)), b"a=b; c=d" * 30, b"gzip, deflate"]


def lists(seed: int, count: int = 60):
    rng = random.Random(seed)
    for _ in range(count):
        yield [(rng.choice(NAMES), rng.choice(VALUES)) for _ in range(rng.randrange(12))]


@pytest.mark.parametrize("huffman", [True, False])
@pytest.mark.parametrize("seed", range(5))
def test_lists_are_read_as_others_write_them(seed, huffman):
    encoder, decoder = hpack.Encoder(), Decoder(list_bytes_max=1 << 20)
    rng = random.Random(seed)
    for fields in lists(seed):
        if rng.random() < 0.1:
            encoder.header_table_size = rng.choice([0, 100, 700, 4_096])
        for _ in range(3):  # The third one is all indices.
            assert decoder.decode(encoder.encode(fields, huffman=huffman)) == fields


@pytest.mark.parametrize("seed", range(5))
def test_lists_are_written_as_others_read_them(seed):
    decoder = hpack.Decoder(max_header_list_size=1 << 20)
    for fields in lists(seed):
        assert [tuple(field) for field in decoder.decode(encode(fields), raw=True)] == fields


def test_the_static_table_has_its_entries():
    assert len(STATIC_TABLE) == 62
    assert list(STATIC_TABLE[1:]) == list(hpack.table.HeaderTable.STATIC_TABLE)


@pytest.mark.parametrize(
    "block",
    [
        b"\x80",  # index 0
        b"\x80\x01a\x01b",  # index 0, not a literal
        b"\xff",  # an integer that is cut off
        b"\xbe",  # an entry that is not there
        b"\xff\xff\xff\xff\xff\xff\x7f",
        b"\x00",
        b"\x00\x05ab",
        b"\x00\x01a",
        b"\x3f\xe2\x1f",  # a table of 4097 bytes
        b"\x82\x20",  # its size behind a field
        b"\x00\x81\x00\x00",  # padding of zeros
        b"\x00\x82\xff\xff\x00",  # padding of a whole byte
        b"\x00\x84\xff\xff\xff\xff\x00",  # the end of the string within
    ],
)
def test_a_malformed_block_is_refused(block):
    with pytest.raises(HpackError):
        Decoder(list_bytes_max=1_000).decode(block)


def test_a_list_that_is_too_long_leaves_the_tables_in_order():
    encoder, decoder = hpack.Encoder(), Decoder(list_bytes_max=200)
    long = [(b"x-own", b"a" * 100), (b"x-other", b"b" * 100)]
    with pytest.raises(TooLongListError):
        decoder.decode(encoder.encode(long))
    assert decoder.decode(encoder.encode(long[:1])) == long[:1]


@pytest.mark.parametrize(("table_bytes", "kept"), [(4_096, 4), (3_072, 3), (3_071, 2), (1_024, 1)])
def test_a_full_table_forgets_its_oldest_entries(table_bytes, kept):
    """Each entry here counts as 1,024 bytes."""
    encoder, decoder = hpack.Encoder(), Decoder(list_bytes_max=1 << 20)
    encoder.header_table_size = table_bytes
    fields = [(b"%d" % number, b"x" * 991) for number in range(6)]
    decoder.decode(encoder.encode(fields))
    newest = 0x80 | len(STATIC_TABLE)
    assert decoder.decode(bytes(range(newest, newest + kept))) == fields[::-1][:kept]
    with pytest.raises(HpackError, match="index is out of range"):
        decoder.decode(bytes([newest + kept]))


def test_a_table_that_shrinks_forgets_at_once_also_for_a_block_that_was_seen_before():
    decoder, field = Decoder(list_bytes_max=1_000), (b"x-own", b"a")
    decoder.decode(hpack.Encoder().encode([field]))
    newest, no_room = bytes([0x80 | len(STATIC_TABLE)]), b"\x20"
    assert decoder.decode(newest) == [field]
    decoder.decode(no_room)
    with pytest.raises(HpackError, match="index is out of range"):
        decoder.decode(newest)


@pytest.mark.parametrize(("others", "is_remembered"), [(BLOCKS_MAX - 1, True), (BLOCKS_MAX, False)])
def test_a_decoder_remembers_a_limited_number_of_blocks(others, is_remembered):
    decoder, block = Decoder(list_bytes_max=1_000), encode([(b":path", b"/first")])
    fields = decoder.decode(block)
    for number in range(others):
        decoder.decode(encode([(b":path", b"/%d" % number)]))
    assert (decoder.decode(block) is fields) == is_remembered


@pytest.mark.parametrize(
    ("block", "reason"),
    [(b"\x3f" + b"\x80" * 5 + b"\x00", "too large"), (b"\x00\x01a\x05bc", "string is cut off")],
)
def test_a_padded_integer_and_a_value_that_is_cut_off_are_refused(block, reason) -> None:
    with pytest.raises(HpackError, match=reason):
        Decoder(list_bytes_max=1_000).decode(block)


def test_the_fields_of_a_list_that_is_too_long_are_not_collected() -> None:
    decoder, block = Decoder(list_bytes_max=200), b"\x00\x02ab\x02cd" * 3_000
    with allocating_below(100_000), pytest.raises(TooLongListError):
        decoder.decode(block)


def test_a_list_may_be_exactly_as_large_as_the_limit():
    fields = [(b"ab", b"cde"), (b"f", b"")]
    assert list_size(fields) == 70  # Each field counts 32 bytes more (RFC 9113 6.5.2).
    assert Decoder(list_bytes_max=70).decode(encode(fields)) == fields
    with pytest.raises(TooLongListError):
        Decoder(list_bytes_max=69).decode(encode(fields))


def test_a_repeated_block_adds_its_field_to_the_table_again():
    decoder = Decoder(list_bytes_max=1_000)
    for _ in range(2):
        decoder.decode(b"\x40\x01a\x01b")
    assert decoder.decode(b"\xbe\xbf") == [(b"a", b"b")] * 2


@pytest.mark.parametrize(
    "fields",
    [
        list(STATIC_TABLE[1:]),
        [(name, b"other") for name, _ in STATIC_TABLE[1:]],
        [(b"a", bytes(size)) for size in (126, 127, 128, 254, 255, 256, 16_510, 16_511)],
    ],
    ids=["static fields", "static names", "lengths"],
)
def test_indices_and_lengths_are_right_where_they_take_another_byte(fields):
    block = encode(fields)
    assert hpack.Decoder().decode(block, raw=True) == fields
    assert Decoder(list_bytes_max=1 << 20).decode(block) == fields
