"""The same requests to a node and to redis-server: the same bytes come back."""

import random
import re
from collections.abc import Callable

import pytest
import trio

from meshlb.model import Address
from meshlb.redis.commands.scripting import FORBIDDEN_COMMANDS, SCRIPT_COMMANDS
from meshlb.redis.keys import attempts, elements, list_items, stream
from meshlb.redis.protocol.patterns import compile_glob
from tests.fakes.values import ValuesInMemory
from tests.runtime.redis.key_transcripts import KEY_TRANSCRIPTS, TRANSACTIONS, Transcript
from tests.runtime.redis.kit import PASSWORD, connected, request, serving
from tests.runtime.redis.numbers import SCRIPTS, about_numbers

TRANSCRIPTS: dict[str, Transcript] = {
    "greetings": [
        ["PING"], ["ping", "hello"], ["PING", "a", "b"], ["ECHO", "x"], ["ECHO"], ["ECHO", ""],
        ["SELECT", "0"], ["SELECT", "x"], ["SELECT", "99999"],
        ["CLIENT", "GETNAME"], ["CLIENT", "SETNAME", "web-1"], ["CLIENT", "GETNAME"],
        ["CLIENT", "SETNAME", "a b"], ["CLIENT", "SETNAME", ""], ["CLIENT", "GETNAME"],
        ["CLIENT", "SETNAME"], ["CLIENT"],
    ],
    "subscriptions": [
        ["SUBSCRIBE", "a", "b", "a"], ["SUBSCRIBE", "b"], ["PSUBSCRIBE", "a*"], ["PING"],
        ["PING", "x"], ["PUBLISH", "a", "1"], ["UNSUBSCRIBE", "a", "nobody"], ["UNSUBSCRIBE"],
        ["PUNSUBSCRIBE"], ["PUNSUBSCRIBE"], ["UNSUBSCRIBE"], ["UNSUBSCRIBE", "a"], ["PING"],
        ["SUBSCRIBE"],
    ],
    "shards": [
        ["SSUBSCRIBE", "a", "b"], ["SUBSCRIBE", "a"], ["SUNSUBSCRIBE", "a"], ["SUNSUBSCRIBE"],
        ["SUNSUBSCRIBE"], ["UNSUBSCRIBE"], ["SPUBLISH", "a", "1"],
    ],
    "counts": [
        ["PUBLISH", "a", "1"], ["PUBLISH", "a"], ["PUBSUB", "NUMSUB", "a", "b"],
        ["PUBSUB", "NUMSUB"], ["PUBSUB", "NUMPAT"], ["PUBSUB", "CHANNELS"],
        ["PUBSUB", "CHANNELS", "a*"], ["PUBSUB"],
        ["PUBSUB", "SHARDNUMSUB", "a"], ["PUBSUB", "SHARDCHANNELS"],
    ],
    "what a subscriber of the third version hears": [
        ["HELLO", "3", "SETNAME", "x"], ["CLIENT", "GETNAME"], ["SUBSCRIBE", "a"],
        ["PSUBSCRIBE", "a*", "?"], ["PUBSUB", "NUMSUB", "a"], ["PUBSUB", "CHANNELS"],
        ["PUBSUB", "NUMPAT"], ["UNSUBSCRIBE"], ["PUNSUBSCRIBE", "?"], ["UNSUBSCRIBE"],
        ["CLIENT", "SETNAME", ""], ["CLIENT", "GETNAME"], ["RESET"], ["CLIENT", "GETNAME"],
    ],
    "wrong greetings": [
        ["HELLO", "4"], ["HELLO", "x"], ["HELLO", "2", "NONSENSE"], ["HELLO", "2", "SETNAME"],
        ["HELLO", "2", "SETNAME", "a b"], ["AUTH", "x"], ["AUTH", "default", "x"],
        ["AUTH", "somebody", "x"], ["HELLO", "2", "AUTH", "somebody", "x"],
    ],
}  # fmt: skip

MODULE = rb"\*1\r\n[*%]\d\r\n\$4\r\nname\r\n.*?args\r\n\*0\r\n"
"""In the reply to HELLO: Redis 8 has a module of its own, for vectors."""

UNORDERED = ("KEYS", "SCAN", "SDIFF", "SINTER", "SMEMBERS", "SUNION")

LOGIN: Transcript = [
    ["PING"], ["PUBLISH", "a", "1"], ["HELLO"], ["AUTH", "wrong"], ["AUTH", "default", "wrong"],
    ["AUTH", "somebody", PASSWORD], ["HELLO", "3", "AUTH", "default", "wrong"],
    ["AUTH", PASSWORD], ["PUBLISH", "a", "1"], ["RESET"], ["PUBLISH", "a", "1"],
    ["HELLO", "3", "AUTH", "default", PASSWORD], ["PUBLISH", "a", "1"],
]  # fmt: skip


async def answers(address: Address, transcript: Transcript) -> list[tuple[str, bytes]]:
    """Each request and its reply, without what tells one server from the other."""
    async with connected(address) as client:
        found = [(words, _without_names(await client.ask(*words))) for words in transcript]
    return [
        (" ".join(words), _sorted(reply) if words[0] in UNORDERED else reply)
        for words, reply in found
    ]


def _sorted(reply: bytes) -> bytes:
    return b"\r\n".join(sorted(reply.splitlines()))


def _without_names(reply: bytes) -> bytes:
    """Versions of Redis word their errors differently; programs go by the first word."""
    reply = re.sub(rb"^(-[A-Z]+) .*", rb"\1", reply, flags=re.MULTILINE)
    reply = re.sub(rb"(server\r\n).*?(\$5\r\nproto)", rb"\1\2", reply, flags=re.DOTALL)
    reply = re.sub(MODULE, b"*0\r\n", reply, flags=re.DOTALL)
    return re.sub(rb"(\$2\r\nid\r\n):\d+", rb"\1", reply)


@pytest.mark.parametrize("name", TRANSCRIPTS)
async def test_a_node_answers_as_redis_does(name: str, redis: Address) -> None:
    async with serving() as address:
        transcript = TRANSCRIPTS[name]
        assert await answers(address, transcript) == await answers(redis, transcript)


@pytest.mark.parametrize("version", ["2", "3"])
@pytest.mark.parametrize("name", KEY_TRANSCRIPTS)
async def test_keys_are_what_they_are_to_redis(name: str, version: str, redis: Address) -> None:
    transcript = [["HELLO", version], *KEY_TRANSCRIPTS[name]]
    async with serving(values=ValuesInMemory()) as address, connected(redis) as cleaner:
        await cleaner.ask("FLUSHALL")
        assert await answers(address, transcript) == await answers(redis, transcript)


@pytest.mark.parametrize("name", KEY_TRANSCRIPTS)
async def test_subscribers_hear_the_same_news_of_keys(name: str, redis: Address) -> None:
    async def heard(address: Address) -> list[tuple[str, set[bytes]]]:
        async with connected(address) as subscriber, connected(address) as client:
            await client.ask("FLUSHALL")
            await client.ask("CONFIG", "SET", "notify-keyspace-events", "KEA")
            await subscriber.ask("PSUBSCRIBE", "__keyevent@*")
            news = []
            for words in KEY_TRANSCRIPTS[name]:
                await client.ask(*words)
                await client.ask("PUBLISH", "__keyevent@end", "-")
                told = await subscriber.read_until(b"__keyevent@end\r\n$1\r\n-\r\n")
                events = re.findall(rb"__keyevent@(\d+__:\w+\r\n\$\d+\r\n.*)\r\n", told)
                news.append((" ".join(words), {each for each in events if b"expired" not in each}))
            await client.ask("CONFIG", "SET", "notify-keyspace-events", "")
            return news

    async with serving(values=ValuesInMemory()) as address:
        assert await heard(address) == await heard(redis)


def _about_scores(draw: random.Random) -> list[str]:
    """A command on the sorted set `z`."""
    low, high = sorted(draw.choices(range(-5, 300), k=2))
    members = [f"m{draw.randrange(400)}" for _ in range(draw.choice((1, 1, 1, 40)))]
    first, last = sorted(draw.choices(range(-20, 20), k=2))
    commands = [
        ["ZADD", "z", *(word for name in members for word in (str(draw.randrange(300)), name))],
        ["ZADD", "z", *(word for name in members for word in (str(draw.randrange(300)), name))],
        ["ZINCRBY", "z", str(low), members[0]],
        ["ZREM", "z", *members],
        ["ZPOPMIN", "z", str(draw.randrange(4))],
        ["ZPOPMAX", "z"],
        ["ZREMRANGEBYSCORE", "z", str(low), f"({low + 3}"],
        ["ZREMRANGEBYRANK", "z", str(first), str(first + 2)],
        ["ZRANGE", "z", str(first), str(last), "WITHSCORES"],
        ["ZRANGE", "z", str(first), str(last), "REV"],
        ["ZRANGEBYSCORE", "z", str(low), str(high), "LIMIT", str(abs(last)), "5"],
        ["ZREVRANGEBYSCORE", "z", f"({high}", f"({low}", "WITHSCORES"],
        ["ZCOUNT", "z", str(low), str(high)],
        ["ZRANK", "z", members[0]],
        ["ZREVRANK", "z", members[0]],
        ["ZCARD", "z"],
        ["ZINTER", "2", "z", "few", "WITHSCORES"],
        ["ZDIFF", "2", "few", "z"],
        ["ZUNIONSTORE", "all", "2", "z", "few"],
        ["ZRANGE", "all", "0", "5"],
        ["EVAL", POP_AND_RETURN, "1", "z"],
    ]
    return draw.choice(commands)


POP_AND_RETURN = (
    "local lowest = redis.call('zrange', KEYS[1], 0, 0)[1] if not lowest then return 0 end"
    " redis.call('zincrby', KEYS[1], 7, lowest) redis.call('zadd', KEYS[1], 1, 'new')"
    " return redis.call('zrank', KEYS[1], lowest)"
)


def _about_items(draw: random.Random) -> list[str]:
    """A command on the list `l`."""
    new = [str(draw.randrange(200)) for _ in range(draw.choice((1, 1, 5, 30)))]
    first, last = sorted(draw.choices(range(-90, 90), k=2))
    commands = [
        ["LPUSH", "l", *new],
        ["RPUSH", "l", *new],
        ["LPUSHX", "l", new[0]],
        ["LPOP", "l"],
        ["RPOP", "l"],
        ["RPOP", "l", str(len(new) // 2)],
        ["LPOP", "l", str(len(new))],
        ["LMOVE", "l", "l", "LEFT", "RIGHT"],
        ["RPOPLPUSH", "l", "done"],
        ["LTRIM", "l", str(abs(first) // 20), "-2"],
        ["LTRIM", "l", "0", str(200 + last)],
        ["LRANGE", "l", str(first), str(last)],
        ["LRANGE", "l", "0", "-1"],
        ["LINDEX", "l", str(first)],
        ["LLEN", "l"],
        ["LSET", "l", str(first), new[0]],
        ["LREM", "l", str(first), new[0]],
        ["LINSERT", "l", "BEFORE", new[0], "new"],
        ["LPOS", "l", new[0], "COUNT", "0"],
        ["SORT", "l", "ALPHA", "LIMIT", "0", "5"],
        ["RENAME", "l", "l2"],
        ["RENAME", "l2", "l"],
        ["LRANGE", "done", "-5", "-1"],
    ]
    return draw.choice(commands)


def _about_entries(draw: random.Random) -> list[str]:
    """A command on the stream `s`, all entries of which are of one millisecond."""
    first, last = (f"5-{number}" for number in sorted(draw.choices(range(1, 300), k=2)))
    length = str(draw.randrange(40, 140))
    commands = [
        *[["XADD", "s", "5-*", "a", length, "b", ""]] * 12,
        ["XADD", "s", "MAXLEN", length, "5-*", "a", "trimmed"],
        ["XADD", "s", "NOMKSTREAM", "MINID", "=", first, last, "a", "b"],
        ["XTRIM", "s", "MAXLEN", length],
        ["XTRIM", "s", "MINID", first],
        ["XDEL", "s", first, last, first],
        ["XDEL", "s", *(f"5-{number}" for number in range(int(length), int(length) + 30))],
        ["XLEN", "s"],
        ["XRANGE", "s", first, last],
        ["XRANGE", "s", "-", "+", "COUNT", length],
        ["XREVRANGE", "s", f"({last}", f"({first}", "COUNT", "7"],
        ["XREAD", "COUNT", "9", "STREAMS", "s", "few", first, "0"],
        ["RENAME", "s", "s2"],
        ["RENAME", "s2", "s"],
        ["EVAL", ADD_AND_LIST, "1", "s", length],
        ["EVAL", ADD_AND_LIST, "2", "s", "s2", length],
    ]
    return draw.choice(commands)


ADD_AND_LIST = (
    "local id = redis.call('xadd', KEYS[1], 'MAXLEN', 99, '5-*', 'by', 'script')"
    " local some = redis.call('xread', 'COUNT', 3, 'STREAMS', KEYS[1], '5-' .. ARGV[1])"
    " return {id, redis.call('xlen', KEYS[1]), redis.call('xrange', KEYS[1], id, id), some}"
)


@pytest.mark.parametrize("about", [_about_scores, _about_items, _about_entries])
async def test_a_large_key_is_what_it_is_to_redis(
    about: Callable[[random.Random], list[str]],
    redis: Address,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(list_items, "END_BYTES_MAX", 20)  # So it has many parts.
    monkeypatch.setattr(list_items, "PART_BYTES_MAX", 40)
    monkeypatch.setattr(elements, "PART_BYTES_MAX", 64)
    monkeypatch.setattr(elements, "INLINE_BYTES_MAX", 256)
    monkeypatch.setattr(attempts, "INLINE_BYTES_MAX", 256)
    monkeypatch.setattr(stream, "TAIL_ENTRIES_MAX", 4)
    draw = random.Random(1)
    values = ValuesInMemory()
    async with (
        serving(values=values) as one,
        serving(values=values) as other,
        connected(one) as client,
        connected(other) as stranger,
        connected(redis) as oracle,
    ):
        await oracle.ask("FLUSHALL")
        for node in (oracle, client):
            await node.ask("ZADD", "few", *(word for n in range(9) for word in ("1", f"m{n}")))
        most = 0
        for number in range(500):
            node = draw.choice((client, stranger))
            *earlier, last = [about(draw)]
            if number % 10 == 0:
                earlier, last = [["MULTI"], *(about(draw) for _ in range(8))], ["EXEC"]
            for each in (node, oracle):
                await each.stream.send_all(b"".join(request(*words) for words in earlier))
            assert await node.ask(*last) == await oracle.ask(*last), (earlier, last)
            most = max(most, len(values.stored))
    assert most > 15


async def test_numbers_are_what_they_are_to_redis(redis: Address) -> None:
    draw = random.Random(1)
    async with (
        serving(values=ValuesInMemory()) as address,
        connected(address) as node,
        connected(redis) as oracle,
    ):
        await oracle.ask("FLUSHALL")
        for _ in range(1_500):
            words = about_numbers(draw)
            said, right = await node.ask(*words), await oracle.ask(*words)
            assert _with_equal_numbers(said) == _with_equal_numbers(right), words


def _with_equal_numbers(reply: bytes) -> bytes:
    """Redis 7.0 writes scores with 17 digits, and Redis 8.0 with as many as it takes.

    They also begin to write an exponent at different numbers.
    """
    reply = re.sub(rb" script: \w{40}, on @user_script:1\.", b"", reply)
    return re.sub(
        rb"\$\d+\r\n(-?\d(?:\.\d+)?e[+-]\d+|-?\d+\.\d+|-?\d{17,})\r\n",
        lambda match: b"%r\r\n" % float(match[1]),
        reply,
    )


async def test_scripts_read_and_write_values_as_those_of_redis_do(redis: Address) -> None:
    async with (
        serving(values=ValuesInMemory()) as address,
        connected(address) as node,
        connected(redis) as oracle,
    ):
        for script in SCRIPTS:
            said, right = [await each.ask("EVAL", script, "1", "k") for each in (node, oracle)]
            assert _without_names(said) == _without_names(right), script


async def test_scripts_that_may_only_read_are_refused_the_commands_that_write(
    redis: Address,
) -> None:
    async with (
        serving(values=ValuesInMemory()) as address,
        connected(address) as node,
        connected(redis) as oracle,
    ):
        for name, command in SCRIPT_COMMANDS.items():
            if name in FORBIDDEN_COMMANDS or (command.script_planner or command.plan) is None:
                continue
            words = [name, *["1"] * command.arity.start]
            asked = ["EVAL_RO", "return redis.call(unpack(ARGV))", "0", *words]
            said, right = [b"Write commands" in await each.ask(*asked) for each in (node, oracle)]
            assert said == right, words


@pytest.mark.parametrize("version", ["2", "3"])
async def test_a_transaction_is_what_it_is_to_redis(version: str, redis: Address) -> None:
    async def said(address: Address) -> list[bytes]:
        async with connected(address) as client:
            await client.ask("FLUSHALL")
            await client.ask("HELLO", version)
            await client.stream.send_all(b"".join(request(*words) for words in TRANSACTIONS))
            return _without_names(await client.read_until(b"$3\r\nend\r\n")).splitlines()

    async with serving(values=ValuesInMemory()) as address:
        assert await said(address) == await said(redis)


WAITING: list[tuple[str, list[str]]] = [
    ("BLPOP k 0", ["SET k x", "DEL k", "RPUSH k a b"]),
    ("BRPOP k l 0", ["SET k x", "RPUSH l a b"]),
    ("BLMPOP 0 2 k l LEFT COUNT 2", ["HSET k f x", "RPUSH l a b c"]),
    ("BLMOVE k l LEFT LEFT 0", ["SADD k x", "DEL k", "RPUSH k a"]),
    ("BRPOPLPUSH k l 0", ["SET l x", "RPUSH k a"]),
    ("BZPOPMIN k 0", ["RPUSH k a", "DEL k", "ZADD k 1 a"]),
    ("BZMPOP 0 2 k z MAX", ["SET k x", "ZADD z 1 a 2 b"]),
    ("XREAD BLOCK 0 STREAMS k s 0 0", ["SET k x", "XADD s 1-1 a b"]),
    ("BLPOP k 0", ["RENAME l k", "RPUSH l a", "RENAME l k"]),
    ("BLPOP k 0", ["RPUSH k a", "RPUSH k b"]),
]
"""A client that waits, and what another one does meanwhile."""


@pytest.mark.parametrize(("asked", "meanwhile"), WAITING)
async def test_a_blocked_client_gets_the_same_replies_as_from_redis(
    asked: str, meanwhile: list[str], redis: Address
) -> None:
    async def said(address: Address) -> tuple[bytes, bytes]:
        async with connected(address) as client, connected(address) as other:
            await other.ask("FLUSHALL")
            await client.stream.send_all(request(*asked.split()))
            while b"blocked_clients:1" not in await other.ask("INFO", "clients"):
                await trio.lowlevel.checkpoint()
            for words in meanwhile:
                await other.ask(*words.split())
            got = _without_names(await client.ask("PING"))
            left = [await other.ask("LRANGE", key, "0", "-1") for key in ("k", "l")]
            return got, b"".join(left)

    expected = await said(redis)
    if expected[0].startswith(b"-WRONGTYPE") and asked.startswith(
        ("BRPOP ", "BLM", "BZM", "XREAD")
    ):
        pytest.skip("this Redis looks at all keys again when one of them has something")
    async with serving(values=ValuesInMemory()) as address:
        assert await said(address) == expected


async def test_a_password_is_asked_for_as_redis_does(guarded_redis: Address) -> None:
    async def said(address: Address) -> bytes:
        async with connected(address) as client:
            replies = b""
            for words in LOGIN:
                # Redis 8.0 does not reply to a wrong password if the next request has come.
                await client.stream.send_all(request(*words))
                has_many_lines = words[0] == "HELLO" and words[-1] == PASSWORD
                replies += await client.read_until(b"*0\r\n" if has_many_lines else b"\r\n")
            return _without_names(replies)

    async with serving(password=PASSWORD) as address:
        assert await said(address) == await said(guarded_redis)


@pytest.mark.parametrize("version", ["2", "3"])
async def test_subscribers_hear_what_those_of_redis_hear(version: str, redis: Address) -> None:
    async def heard(address: Address) -> list[bytes]:
        async with connected(address) as subscriber, connected(address) as publisher:
            await subscriber.ask("HELLO", version)
            await subscriber.ask("SUBSCRIBE", "news", "a")
            await subscriber.ask("PSUBSCRIBE", "n?ws", "x*")
            await subscriber.ask("SSUBSCRIBE", "news")
            told = [
                await publisher.ask("PUBLISH", "news", "1"),
                await publisher.ask("PUBLISH", "xyz", b"\0\r\n\xff"),
                await publisher.ask("PUBLISH", "nobody", "2"),
                await publisher.ask("SPUBLISH", "news", "3"),
                await publisher.ask("PUBSUB", "NUMSUB", "news", "x*"),
                await publisher.ask("PUBSUB", "NUMPAT"),
            ]
            return [*told, await subscriber.ask("PING")]

    async with serving() as address:
        with trio.fail_after(60):
            assert await heard(address) == await heard(redis)


async def test_patterns_mean_what_they_mean_to_redis(redis: Address) -> None:
    draw = random.Random(7)
    channels = sorted({"".join(draw.choices("ab-]^", k=draw.randint(1, 5))) for _ in range(300)})
    async with connected(redis) as subscriber, connected(redis) as asker:
        await subscriber.ask("SUBSCRIBE", *channels)
        for _ in range(1_500):
            pattern = "".join(draw.choices("aab*?[]^-\\", k=draw.randint(1, 8)))
            answer = await asker.ask("PUBSUB", "CHANNELS", pattern)
            matching = set(answer.decode().split("\r\n")[2::2])
            meant = compile_glob(pattern.encode())
            assert {name for name in channels if meant.fullmatch(name.encode())} == matching, (
                pattern
            )
