"""Which replies are written at once."""

from meshlb.errors import RedisLimit
from meshlb.redis.commands.clients import DIALECTS
from meshlb.redis.protocol.replies import (
    PARTS_AT_ONCE_MAX,
    VALUE_OVERHEAD_BYTES,
    CaughtLimitReply,
    LongReply,
    MapReply,
    encode_if_short,
    encode_reply,
    reply_size_bytes,
)
from tests.memory import allocating_below


def test_a_long_reply_is_left_for_later_without_being_encoded() -> None:
    long = [[b"item"]] * 1_000 * PARTS_AT_ONCE_MAX
    assert encode_if_short(long[0], DIALECTS[2]) == b"*1\r\n$4\r\nitem\r\n"
    with allocating_below(len(long)):
        assert encode_if_short(long, DIALECTS[2]) is None


def test_the_size_of_a_reply_includes_all_that_is_nested_in_it() -> None:
    reply = [b"abc", None, {b"k": [1.5, b"de"]}, MapReply([(b"m", 2)])]
    assert reply_size_bytes(reply) == 7 + 12 * VALUE_OVERHEAD_BYTES
    caught = CaughtLimitReply(reply, RedisLimit.KEY)
    assert reply_size_bytes(caught) == 7 + 13 * VALUE_OVERHEAD_BYTES


async def test_a_long_reply_is_not_copied() -> None:
    page = bytes(1_000_000)
    encoded = await encode_reply([page] * 1_000, DIALECTS[2])
    assert isinstance(encoded, LongReply)
    assert sum(piece is page for piece in encoded.pieces) == 1_000
