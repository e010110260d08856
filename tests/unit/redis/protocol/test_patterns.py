"""Patterns; `runtime/redis/test_like_redis.py` compares them with those of Redis itself."""

import pytest

from meshlb.redis.commands.types.elements import PATTERN_BYTES_MAX
from meshlb.redis.protocol.patterns import compile_glob
from tests.fakes.redis_client import RedisClient


@pytest.mark.parametrize(
    ("pattern", "channel"),
    [
        ("news", "news"), ("n?ws", "n\nws"), ("n*s", "ns"), ("*", ""), ("***", "x"),
        ("socket.io#/#*", "socket.io#/#room#"), ("h[ae]llo", "hallo"), ("h[^e]llo", "hallo"),
        ("h[c-a]llo", "hbllo"), ("h\\*llo", "h*llo"), ("[ab", "b"), ("x\\", "x\\"), ("*a*b", "aab"),
        ("[\\]]", "]"), ("(.+)|$", "(.+)|$"),
    ],
)  # fmt: skip
def test_a_pattern_matches(pattern: str, channel: str) -> None:
    assert compile_glob(pattern.encode()).fullmatch(channel.encode())


@pytest.mark.parametrize(
    ("pattern", "channel"),
    [
        ("news", "news "), ("news", "NEWS"), ("n?ws", "nws"), ("socket.io#/#*", "socketxio#/#"),
        ("h[ae]llo", "hillo"), ("h[^e]llo", "hello"), ("h\\*llo", "hello"), ("[]", "a"),
        ("*a*b", "ab "), ("", "a"),
    ],
)  # fmt: skip
def test_a_pattern_does_not_match(pattern: str, channel: str) -> None:
    assert not compile_glob(pattern.encode()).fullmatch(channel.encode())


def test_a_character_class_matches_exactly_its_bytes() -> None:
    for pattern, allowed in ((b"[^a]", {*range(256)} - {97}), (b"[a-cx]", {97, 98, 99, 120})):
        matches = compile_glob(pattern).fullmatch
        assert {each for each in range(256) if matches(bytes([each]))} == allowed


@pytest.mark.parametrize("command", ["KEYS {}", "SCAN 0 MATCH {}", "HSCAN h 0 MATCH {}"])
async def test_a_pattern_that_would_hold_up_others_is_refused(command: str) -> None:
    client = RedisClient()
    long = "[^a]" * (PATTERN_BYTES_MAX // 4)
    assert (await client.ask(*command.format(long).split())).startswith(b"*")
    said = await client.ask(*command.format(f"{long}*").split())
    assert said == b"-ERR a pattern may have at most 4,096 bytes\r\n"


def test_a_hostile_pattern_takes_no_longer_than_an_honest_one() -> None:
    """With backtracking this would take longer than the universe has."""
    assert not compile_glob(b"*a" * 500 + b"b").fullmatch(b"a" * 5_000)
