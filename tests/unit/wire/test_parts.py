from meshlb.wire.codec import encode_message
from meshlb.wire.limits import MESSAGE_BYTES_MAX, VALUE_PART_BYTES_MAX
from meshlb.wire.parts import JOINED_BYTES_MAX, MessageAssembler, split_if_large
from meshlb.wire.values import Accept, Ballot, Value, ValueKey, ValuesPart
from tests.memory import allocating_below

BALLOT = Ballot(2**63 - 1, 2**63 - 1, 2**63 - 1)


def an_accept(size_bytes: int) -> Accept:
    value = Value(b"v" * size_bytes, 2**63)
    return Accept(2**63, 2**20, ValueKey(b"k" * 480), BALLOT, value, (BALLOT,) * 8)


def test_a_message_that_fits_a_frame_is_not_split() -> None:
    message = an_accept(VALUE_PART_BYTES_MAX)
    assert split_if_large(message) == (message,)
    assert len(encode_message(message)) <= MESSAGE_BYTES_MAX


def test_the_largest_value_comes_back_from_its_parts() -> None:
    message, joiner = an_accept(1024 * 1024), MessageAssembler()
    parts = split_if_large(message)
    assert len(parts) > 1
    assert all(len(encode_message(part)) <= MESSAGE_BYTES_MAX for part in parts)
    joined = [joiner.add(part) for part in parts if isinstance(part, ValuesPart)]
    assert joined == [None] * (len(parts) - 1) + [message]


def test_parts_without_end_are_not_kept() -> None:
    joiner = MessageAssembler()
    part = ValuesPart(bytes(VALUE_PART_BYTES_MAX), is_last=False)
    for _ in range(3 * JOINED_BYTES_MAX // VALUE_PART_BYTES_MAX):
        assert joiner.add(part) is None
    assert joiner.add(ValuesPart(b"", is_last=True)) is None


def test_the_end_of_an_oversized_message_is_not_read_as_another_one() -> None:
    joiner, message = MessageAssembler(), an_accept(VALUE_PART_BYTES_MAX + 1)
    for _ in range(JOINED_BYTES_MAX // VALUE_PART_BYTES_MAX + 1):
        joiner.add(ValuesPart(bytes(VALUE_PART_BYTES_MAX), is_last=False))
    parts = [part for part in split_if_large(message) if isinstance(part, ValuesPart)]
    assert [joiner.add(part) for part in parts][-1] is None
    assert [joiner.add(part) for part in parts][-1] == message


def test_parts_that_are_no_message_are_dropped_and_the_next_message_is_read() -> None:
    joiner, message = MessageAssembler(), an_accept(VALUE_PART_BYTES_MAX + 1)
    assert joiner.add(ValuesPart(b"\xc1", is_last=True)) is None
    parts = [part for part in split_if_large(message) if isinstance(part, ValuesPart)]
    assert [joiner.add(part) for part in parts][-1] == message


def test_parts_without_end_take_limited_memory() -> None:
    joiner = MessageAssembler()
    with allocating_below(2 * JOINED_BYTES_MAX):
        for _ in range(3 * JOINED_BYTES_MAX // VALUE_PART_BYTES_MAX):
            joiner.add(ValuesPart(bytes(VALUE_PART_BYTES_MAX), is_last=False))
