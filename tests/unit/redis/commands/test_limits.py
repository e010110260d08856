"""What a command is refused for where Redis has no limit, or a much higher one."""

import pytest

from meshlb.core.consensus.value import VALUE_BYTES_MAX, Value
from meshlb.errors import RedisLimit, StoreFullError
from meshlb.redis.commands.clients import EXCERPT_BYTES_MAX
from meshlb.redis.commands.pubsub import MESSAGE_BYTES_MAX, NAME_BYTES_MAX
from meshlb.redis.commands.types import strings
from meshlb.redis.commands.types.elements import CURSOR_MAX, DRAWN_MAX, PATTERN_BYTES_MAX
from meshlb.redis.keys.stream import ID_HALF_MAX
from meshlb.redis.protocol.numbers import FLOAT_BYTES_MAX, INTEGER_MAX
from meshlb.redis.scripts.limits import OUTPUT_BYTES_MAX
from meshlb.redis.time_slices import STEPS_PER_SLICE
from meshlb.redis.transactions.transaction import WATCHED_MAX
from meshlb.redis.upgrade.client_handover import STATE_BYTES_MAX, DrainMode, can_hand_over
from tests.fakes.redis_client import RedisClient, nobody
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
    assert can_hand_over(client.client, DrainMode.HAND_OVER)
    await client.ask("RPUSH", "k", *["a"] * (STATE_BYTES_MAX // 2))
    assert not can_hand_over(client.client, DrainMode.HAND_OVER)


PIECE = f"('x'):rep({OUTPUT_BYTES_MAX // 32})"


@pytest.mark.parametrize("call", ["'PUBLISH', 'c', s", "'SET', 'k' .. i, s"])
async def test_the_commands_of_a_script_are_limited_together(call: str) -> None:
    client = RedisClient()
    text = f"local s = {PIECE} for i = 1, 33 do redis.pcall({call}) end"
    assert b"together have at most" in await client.ask("EVAL", text, 0)
    assert client.client.counters.beyond_limits == {RedisLimit.SCRIPT_OUTPUT: 1}


@pytest.mark.parametrize("keys", [(0,), (1, "k")], ids=["no key", "one key"])
@pytest.mark.parametrize(
    "text",
    [
        f"return {{{PIECE}}}",
        f"error({PIECE})",
        f"redis.call('PUBLISH', 'c', {PIECE})",
        "local c = ('c'):rep(8000) for i = 1, 530 do redis.call('PUBLISH', c, '') end",
    ],
)
async def test_the_output_of_the_scripts_in_a_transaction_is_limited_together(
    text: str, keys: tuple[str | int, ...]
) -> None:
    hub = nobody()
    client = RedisClient(hub=hub)
    await RedisClient(hub=hub).ask("SUBSCRIBE", "c")
    for words in [("MULTI",), ("SET", "a", 1), *[("EVAL", text, *keys)] * 33]:
        await client.ask(*words)
    assert (await client.ask("EXEC"))[:40].startswith(b"-ERR the results and messages")
    assert client.client.counters.beyond_limits == {RedisLimit.SCRIPT_OUTPUT: 1}
    assert await client.ask("EXISTS", "a") == b":0\r\n"


def transaction(*commands: tuple) -> list[tuple]:
    return [("MULTI",), ("SET", "a", 1), *commands, ("EXEC",)]


def loop(body: str) -> tuple:
    return ("EVAL", f"redis.call('SET', 'a', 1) for i = 1, 1000 do {body} end", 0)


PAD = "redis.pcall('SETRANGE', {}, 1000000, 'x')"
WRITES_OF_A_GIGABYTE = {
    "padding": transaction(*[("SETRANGE", key, 10**6, "x") for key in range(1000)]),
    "padding without a snapshot": transaction(
        *[("SETRANGE", key, 10**6, "x") for key in range(500)]
    ),
    "copies": transaction(*[("SUNIONSTORE", key, "set") for key in range(1000)]),
    "scripts with a key": transaction(
        *[("EVAL", PAD.format("KEYS[1]"), 1, key) for key in range(1000)]
    ),
    "scripts without a key": transaction(
        *[("EVAL", PAD.format("ARGV[1]"), 0, key) for key in range(1000)]
    ),
    "padding in a script": [loop(PAD.format("i"))],
    "copies in a script": [loop("redis.pcall('SUNIONSTORE', i, 'set')")],
}


@pytest.mark.parametrize("what", WRITES_OF_A_GIGABYTE)
async def test_writes_that_cannot_fit_are_refused_before_they_fill_the_memory(what: str) -> None:
    client = RedisClient()
    await client.ask("SADD", "set", "x" * 10**6)
    with allocating_below(3 * OUTPUT_BYTES_MAX):
        replies = [await client.ask(*words) for words in WRITES_OF_A_GIGABYTE[what]]
    assert replies[-1][:4] == b"-OOM"
    assert client.client.counters.beyond_limits == {RedisLimit.STORE: 1}
    assert await client.texts("KEYS", "*") == ["set"]


async def test_a_transaction_is_not_committed_if_its_last_command_hides_a_refused_write() -> None:
    snapshot = RedisClient().keyspace.begin()
    too_large = Value(bytes(2 * OUTPUT_BYTES_MAX))
    with pytest.raises(StoreFullError):
        snapshot.values.add_part(b"part", too_large)
    with pytest.raises(StoreFullError):
        await snapshot.commit()


@pytest.mark.parametrize(
    "commands",
    [
        transaction(*[("SETRANGE", "k", 10**6, digit % 10) for digit in range(200)]),
        transaction(*[("SUNIONSTORE", "k", "set"), ("DEL", "k")] * 200),
        [loop(PAD.format("i") + " redis.call('DEL', i)")],
    ],
    ids=["overwritten", "deleted", "deleted by a script"],
)
async def test_values_that_a_transaction_has_replaced_take_no_space(commands: list[tuple]) -> None:
    client = RedisClient()
    await client.ask("SADD", "set", "x" * 10**6)
    for words in commands:
        await client.ask(*words)
    assert await client.texts("GET", "a") == ["1"]
