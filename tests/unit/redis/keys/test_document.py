import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.consensus.value import VALUE_BYTES_MAX, Value
from meshlb.redis.keys.document import (
    ELEMENTS_MAX,
    Content,
    Document,
    DocumentError,
    HashFields,
    ListItems,
    Scores,
    SetMembers,
    decode,
    encode,
)
from meshlb.redis.keys.stream import Chunk, Entry, EntryId, EntryStream
from tests.memory import allocating_below

WORDS = st.binary(max_size=8)
IDS = st.builds(EntryId, st.integers(0, 2**64 - 1), st.integers(0, 2**64 - 1))
CHUNKS = st.one_of(
    st.builds(Chunk, IDS, st.integers(1, 99), st.integers(1, VALUE_BYTES_MAX), WORDS, st.just(0)),
    st.builds(Chunk, IDS, st.integers(1, 99), st.just(0), WORDS, st.integers(1, 2**31)),
)
CONTENTS: st.SearchStrategy[Content] = st.one_of(
    WORDS,
    st.dictionaries(WORDS, WORDS, min_size=1).map(HashFields),
    st.lists(WORDS, min_size=1).map(lambda words: SetMembers(dict.fromkeys(words))),
    st.dictionaries(WORDS, st.floats(allow_nan=False), min_size=1).map(Scores),
    st.lists(WORDS, min_size=1).map(ListItems),
    st.builds(
        EntryStream,
        WORDS,
        IDS,
        st.integers(0, 9),
        st.lists(CHUNKS),
        st.lists(st.builds(Entry, IDS, st.lists(WORDS))),
        st.lists(IDS),
    ),
)


@given(CONTENTS, st.integers(0, 2**50))
def test_a_document_survives_encoding_and_decoding(content: Content, expires_at_ms: int) -> None:
    document = Document(content, expires_at_ms)
    assert decode(encode(document)) == document


@given(st.binary())
def test_an_undecodable_value_is_refused(data: bytes) -> None:
    with pytest.raises(DocumentError, match="ERR the value is"):
        decode(Value(data))


@pytest.mark.parametrize(
    "content",
    [b"x" * VALUE_BYTES_MAX, SetMembers.fromkeys(map(str.encode, map(str, range(65_537))))],
)
def test_an_oversized_document_is_refused(content: Content) -> None:
    kind = SetMembers(content) if isinstance(content, dict) else content
    with pytest.raises(DocumentError, match="may have at most"):
        encode(Document(kind))
    assert ELEMENTS_MAX == 65_536


def test_a_value_of_a_later_release_is_not_called_damaged() -> None:
    with pytest.raises(DocumentError, match="later release"):
        decode(Value(msgpack.packb([3, "s", b"x"])))


@pytest.mark.parametrize("kind", [list, dict.fromkeys])
def test_a_value_with_too_many_elements_is_not_unpacked(kind) -> None:
    value = Value(msgpack.packb(kind(range(ELEMENTS_MAX + 1))))
    with allocating_below(len(value.data)), pytest.raises(DocumentError):
        decode(value)


def test_a_stream_with_many_deleted_ids_or_fields_can_be_read_again() -> None:
    stream = EntryStream(
        b"uid",
        tail=[Entry(EntryId(1, 0), [b"a"] * (ELEMENTS_MAX + 2))],
        deleted_ids=[EntryId(0, number) for number in range(ELEMENTS_MAX // 2 + 1)],
    )
    assert decode(encode(Document(stream))).content == stream
