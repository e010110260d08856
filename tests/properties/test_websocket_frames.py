"""The search for the end of a message, in frames that the library `websockets` has written."""

import random
from itertools import accumulate

from hypothesis import given
from hypothesis import strategies as st
from websockets.frames import Frame, Opcode

from meshlb.core.protocols.http.websocket_frames import FrameSearch
from tests.examples import examples

SIZES = st.sampled_from([0, 1, 125, 126, 3_000, 65_535, 65_536, 200_000])


def frame(size_bytes: int, text: bytes = b'{"A": "B"}\n', *, fin: bool = True) -> bytes:
    return Frame(Opcode.BINARY, (text * size_bytes)[:size_bytes], fin).serialize(mask=False)


@examples(60, in_search=2_000)
@given(
    st.lists(SIZES, min_size=2, max_size=5),
    st.sampled_from([b'{"A": "B"}\n', b"\0", b"\1"]),
    st.sampled_from([1_448, 16_384, 65_536]),
    st.floats(0, 1),
)
def test_a_search_that_begins_anywhere_finds_the_end_of_a_message(sizes, text, read_bytes, begun):
    first, *others = (frame(size, text) for size in sizes)
    writes = [first[int(begun * len(first)) :], *others]
    reads = [w[at : at + read_bytes] for w in writes for at in range(0, len(w), read_bytes)]
    search, passed = FrameSearch(), 0
    for read in reads:
        if found := search.feed(read):
            assert passed + found in accumulate(map(len, writes))
            return
        passed += len(read)
    raise AssertionError("no end was found")


def test_many_small_messages_need_not_end_with_their_read():
    found = FrameSearch().feed((frame(10) * 1_000)[:-3])
    assert found in range(12, 12_000, 12)


def test_a_fragment_ends_no_message():
    search, last = FrameSearch(), Frame(Opcode.CONT, b"end").serialize(mask=False)
    assert (search.feed(frame(10, fin=False)), search.feed(last)) == (0, len(last))


def test_the_middle_of_a_compressed_message_is_taken_for_no_end():
    chance, search = random.Random(1), FrameSearch()
    assert not any(search.feed(chance.randbytes(1_448)) for _ in range(5_000))


@examples(100, in_search=20_000)
@given(st.lists(st.binary(min_size=1, max_size=40)))
def test_any_bytes_give_an_offset_within_their_read(reads):
    search = FrameSearch()
    assert all(0 <= search.feed(read) <= len(read) for read in reads)
