"""What a command is refused for where Redis has no limit, or a much higher one."""

import pytest

from meshlb.core.consensus.value import VALUE_BYTES_MAX
from meshlb.redis.commands.clients import EXCERPT_BYTES_MAX
from meshlb.redis.commands.pubsub import MESSAGE_BYTES_MAX, NAME_BYTES_MAX
from meshlb.redis.commands.types import strings
from meshlb.redis.commands.types.elements import CURSOR_MAX, DRAWN_MAX, PATTERN_BYTES_MAX
from meshlb.redis.keys.stream import ID_HALF_MAX
from meshlb.redis.protocol.numbers import FLOAT_BYTES_MAX, INTEGER_MAX
from meshlb.redis.time_slices import STEPS_PER_SLICE
from meshlb.redis.transactions.transaction import WATCHED_MAX
from meshlb.redis.upgrade.client_handover import STATE_BYTES_MAX, DrainMode, can_hand_over
from tests.fakes.redis_client import RedisClient
from tests.memory import allocating_below

BEYOND_THE_LIMIT = {
    "drawn elements": ("SRANDMEMBER", "k", -DRAWN_MAX - 1),
    "a pattern": ("KEYS", "x" * (PATTERN_BYTES_MAX + 1)),
    "a channel to subscribe to": ("SUBSCRIBE", "x" * (NAME_BYTES_MAX + 1)),
    "a channel to publish to": ("PUBLISH", "x" * (NAME_BYTES_MAX + 1), "x"),
    "a message": ("PUBLISH", "x", "x" * MESSAGE_BYTES_MAX),
    "a string": ("SETRANGE", "k", VALUE_BYTES_MAX, "x"),
    "watched keys": ("WATCH", *range(WATCHED_MAX + 1)),
}


@pytest.mark.parametrize("what", BEYOND_THE_LIMIT)
async def test_the_error_names_the_limit(what: str) -> None:
    reply = await RedisClient().ask(*BEYOND_THE_LIMIT[what])
    assert reply.startswith(b"-ERR ")
    assert b"at most" in reply


LONG_NAME = "x" * (NAME_BYTES_MAX + 1)
OUT_OF_RANGE = {
    "a pattern of channels": (("PUBSUB", "CHANNELS", LONG_NAME), b"at most"),
    "one of many channels": (("SUBSCRIBE", *range(STEPS_PER_SLICE), LONG_NAME), b"at most"),
    "a cursor": (("SCAN", CURSOR_MAX + 1), b"invalid cursor"),
    "the digits of a cursor": (("SCAN", "0" * 5_000), b"invalid cursor"),
    "the digits of a version": (("HELLO", "9" * 5_000), b"NOPROTO"),
    "the digits of a float": (("INCRBYFLOAT", "k", "1." + "0" * FLOAT_BYTES_MAX), b"valid float"),
    "an integer": (("LINDEX", "list", INTEGER_MAX + 1), b"out of range"),
    "a timeout": (("BLPOP", "list", INTEGER_MAX), b"out of range"),
    "an expiry": (("PEXPIRE", "list", INTEGER_MAX), b"invalid expire time"),
    "an id": (("XADD", "k", f"1-{ID_HALF_MAX + 1}", "a", "b"), b"Invalid stream ID"),
    "the next id": (("XADD", "stream", "1-*", "a", "b"), b"equal or smaller"),
}


@pytest.mark.parametrize("what", OUT_OF_RANGE)
async def test_an_argument_out_of_range_gets_an_error(what: str) -> None:
    client, (words, error) = RedisClient(), OUT_OF_RANGE[what]
    await client.ask("RPUSH", "list", "a")
    await client.ask("XADD", "stream", f"1-{ID_HALF_MAX}", "a", "b")
    assert error in await client.ask(*words)


async def test_an_error_repeats_only_the_beginning_of_a_long_word() -> None:
    reply = await RedisClient().ask("HELLO", 3, "#" * 2 * EXCERPT_BYTES_MAX)
    assert reply.count(b"#") == EXCERPT_BYTES_MAX


async def test_ever_new_expiry_times_cannot_fill_the_memory() -> None:
    client = RedisClient()
    for number in range(strings.CACHED_OPTIONS_MAX + 1):
        await client.ask("SET", "k", "v", "EX", 100 + number)
    assert strings._parse_options.cache_info().currsize == strings.CACHED_OPTIONS_MAX


async def test_a_counter_does_not_overflow() -> None:
    client = RedisClient()
    await client.ask("SET", "n", INTEGER_MAX)
    assert b"would overflow" in await client.ask("INCR", "n")


async def test_a_far_offset_is_refused_before_the_string_is_padded() -> None:
    client = RedisClient()
    with allocating_below(VALUE_BYTES_MAX):
        assert b"at most" in await client.ask("SETRANGE", "k", 2 * VALUE_BYTES_MAX, "x")


async def test_drawing_too_many_elements_is_refused() -> None:
    client = RedisClient()
    await client.ask("SADD", "s", "a")
    assert b"can be drawn" in await client.ask("SRANDMEMBER", "s", -DRAWN_MAX - 1)


async def test_a_client_with_very_many_words_in_its_transaction_is_not_handed_over() -> None:
    client = RedisClient()
    await client.ask("MULTI")
    assert can_hand_over(client.client, DrainMode.HAND_OVER_ALL)
    await client.ask("RPUSH", "k", *["a"] * (STATE_BYTES_MAX // 2))
    assert not can_hand_over(client.client, DrainMode.HAND_OVER_ALL)
