"""Drawn commands on divided keys of every type, at two nodes and at redis-server.

The commands run alone, in pipelines, in transactions and in scripts, and days pass between them.
`MESHLB_REDIS_COMMANDS=20000` draws that many, which takes minutes, so give pytest
`-o faulthandler_timeout=0`. `MESHLB_REDIS_SEED` draws others.

Time passes only at the nodes. Redis gets dates of their clock, which for it are far in the future,
and the test deletes its keys when the nodes' clock reaches those dates.
"""

import os
import random
import re
from collections import Counter
from itertools import zip_longest

import pytest

from meshlb.model import Address
from meshlb.redis.keys.document import decode, type_name
from meshlb.redis.keys.sweeper import Sweeper
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesWithClock
from tests.runtime.redis.kit import Client, connected, request, serving
from tests.runtime.redis.large_key_commands import (
    KEYS,
    STEP_S,
    TYPES,
    Drawer,
    Drawn,
    as_script,
    is_for_scripts,
    same,
)

COMMANDS = int(os.environ.get("MESHLB_REDIS_COMMANDS", "800"))
SEED = int(os.environ.get("MESHLB_REDIS_SEED", "1"))

READING_ALL = {
    "none": ["EXISTS"],
    "string": ["GET"],
    "hash": ["HGETALL"],
    "set": ["SMEMBERS"],
    "zset": ["ZRANGE", "0", "-1", "WITHSCORES"],
    "list": ["LRANGE", "0", "-1"],
    "stream": ["XRANGE", "-", "+"],
}


class RoomyValues(ValuesWithClock):
    """A store in which no stream reaches its share, a limit that Redis does not have."""

    room_bytes = 256 * 1024 * 1024


class Comparison:
    """Sends the same commands to a node and to Redis, and fails at the first difference.

    Attributes:
        divided: how many commands have found their key divided, by the key's type.
    """

    def __init__(self, values: ValuesWithClock, nodes: list[Client], redis: Client) -> None:
        self._values, self._nodes, self._redis = values, nodes, redis
        self._draw = random.Random(SEED)
        self._drawer = Drawer(self._draw, values.now_s)
        self.divided: Counter[str] = Counter()

    async def take_turn(self) -> int:
        """Run some commands, mostly on one key; return how many."""
        draw = self._draw
        key = draw.choice(KEYS)
        await self._refill(key)
        way = draw.choice(("alone", "alone", "pipeline", "multi", "watch", "script", "script"))
        count = 1 if way == "alone" else draw.randint(1, 5)
        keys = [key if draw.random() < 0.8 else draw.choice(KEYS) for _ in range(count)]
        self.divided.update(filter(None, map(self._divided_type, keys)))
        commands = [self._drawer.command(each) for each in keys]
        named = [each for each in KEYS if any(each in words for words, _ in commands)]
        if way == "script" and all(map(is_for_scripts, commands)):
            commands = [as_script(commands, draw.choice((named, named, [key], [])))]
            way = draw.choice(("alone", "alone", "multi"))
        if way in ("multi", "watch"):
            commands = [same("MULTI"), *commands, same("EXEC")]
        if way == "watch":
            commands.insert(0, same("WATCH", "unrelated"))
        await self._compare(commands)
        for each in named:
            await self._compare_key(each, after=_shown(commands))
        return count

    async def pass_time(self) -> None:
        """Let minutes or hours pass, in which the nodes remove unused parts."""
        self._values.now_s += STEP_S * self._draw.choice((1, 1, 2, 6, 30, 140))
        now_s = self._drawer.now_s = self._values.now_s
        sweeper = Sweeper(self._values)
        await sweeper.sweep()
        await sweeper.sweep()
        for key in KEYS:
            if 0 < int((await self._redis.ask("EXPIRETIME", key))[1:]) <= now_s:
                await self._redis.ask("DEL", key)
            await self._compare_key(key, after="time has passed")

    async def _refill(self, key: str) -> None:
        """Mostly make a key large again that has become small, or of another type."""
        if self._divided_type(key) != key[0] and self._draw.random() < 0.8:
            if await self._type_of(key) != TYPES[key[0]]:
                await self._compare([same("DEL", key)])
            for command in self._drawer.filling(key):
                await self._compare([command])

    def _divided_type(self, key: str) -> str | None:
        """Return the letter of the key's type, if the key has parts."""
        value = self._values.stored.get(b"\0" + key.encode())
        if value is None or 0 < value.expires_at_ms <= self._values.clock_ms():
            return None
        content = decode(value).content
        if isinstance(content, bytes) or not content.parts.names:
            return None
        return next(letter for letter, name in TYPES.items() if name == type_name(content))

    async def _type_of(self, key: str) -> str:
        return (await self._redis.ask("TYPE", key))[1:-2].decode()

    async def _compare(self, commands: list[Drawn]) -> None:
        async def replies(client: Client, requests: list[list[str]]) -> bytes:
            *earlier, last = requests
            await client.stream.send_all(b"".join(request(*words) for words in earlier))
            # Versions of Redis word their errors differently; programs use the first word.
            return re.sub(rb"(?m)^(-[A-Z]+) .*", rb"\1", await client.ask(*last))

        got = await replies(self._draw.choice(self._nodes), [words for words, _ in commands])
        expected = await replies(self._redis, [words for _, words in commands])
        _check(got.split(b"\r\n"), expected.split(b"\r\n"), _shown(commands))

    async def _compare_key(self, key: str, *, after: str) -> None:
        """Compare all that a key holds, at a new node: a cache would hide a lost part."""
        stranger, kind = RedisClient(self._values), await self._type_of(key)
        name, *arguments = READING_ALL[kind]
        for words in (["TYPE", key], ["PEXPIRETIME", key], [name, key, *arguments]):
            got, expected = [
                _lines(await each.ask(*words), words[0]) for each in (stranger, self._redis)
            ]
            _check(got, expected, f"{' '.join(words)} after {after}")


def _lines(reply: bytes, command: str) -> list[bytes]:
    """Return the lines of a reply; sorted, if the order of its elements is not defined."""
    head, *lines = reply.splitlines()
    if command == "HGETALL":
        lines = sorted(map(b" ".join, zip(lines[1::4], lines[3::4], strict=True)))
    elif command == "SMEMBERS":
        lines.sort()
    return [head, *lines]


def _check(got: list[bytes], expected: list[bytes], about: str) -> None:
    for ours, theirs in zip_longest(got, expected):
        if ours != theirs:
            pytest.fail(f"expected {theirs!r:.80} as from Redis, got {ours!r:.80}: {about}")


def _shown(commands: list[Drawn]) -> str:
    """Return the commands without their long arguments."""
    return "; ".join(" ".join(word for word in words if len(word) < 20) for words, _ in commands)


async def test_no_command_makes_a_large_key_differ_from_that_of_redis(redis: Address) -> None:
    values = RoomyValues()
    async with (
        serving(values=values) as one,
        serving(values=values) as other,
        connected(one) as client,
        connected(other) as second_client,
        connected(redis) as oracle,
    ):
        await oracle.ask("FLUSHALL")
        comparison = Comparison(values, [client, second_client], oracle)
        count = turns = 0
        while count < COMMANDS:
            count += await comparison.take_turn()
            turns += 1
            if turns % 25 == 0:
                await comparison.pass_time()
    print(f"{count:,} commands; on divided keys: {dict(comparison.divided)}")
    for letter, name in TYPES.items():
        found = comparison.divided[letter]
        assert found > COMMANDS / 20, f"expected more commands on a divided {name}, got {found}"
