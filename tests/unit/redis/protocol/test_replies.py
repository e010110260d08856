"""Which replies are written at once."""

from meshlb.redis.commands.clients import DIALECTS
from meshlb.redis.protocol.replies import PARTS_AT_ONCE_MAX, encode_if_short
from tests.memory import allocating_below


def test_a_long_reply_is_left_for_later_without_being_encoded() -> None:
    long = [[b"item"]] * 1_000 * PARTS_AT_ONCE_MAX
    assert encode_if_short(long[0], DIALECTS[2]) == b"*1\r\n$4\r\nitem\r\n"
    with allocating_below(len(long)):
        assert encode_if_short(long, DIALECTS[2]) is None
