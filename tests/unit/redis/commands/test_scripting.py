from unittest.mock import Mock

import pytest
import trio
import trio.testing

from meshlb.core.consensus.value import Value
from meshlb.redis import time_slices
from meshlb.redis.commands import scripting
from meshlb.redis.keys import attempts
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.pubsub.payloads import NO_POSITION, PUBLICATIONS, ReplayRequest
from meshlb.redis.pubsub.replay_log import KEEP_S_MAX
from meshlb.redis.scripts import library, runner
from meshlb.redis.scripts.library import SCRIPT_BYTES_MAX
from tests.fakes.redis_client import RedisClient, nobody
from tests.fakes.values import ValuesInMemory
from tests.tasks import running_tasks


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("while true do end", "takes too long"),
        ("while true do pcall(function() while true do end end) end", "takes too long"),
        ("for i = 1, 1e6 do redis.pcall('get', KEYS[1]) end", "too many commands"),
        ("local t = {} for i = 1, 1e6 do t[i] = ('x'):rep(1e6) .. i end", "too much memory"),
        ("return redis.call('keys', '*')", "KEYS is not supported in a script"),
        ("return redis.call('xreadgroup', KEYS[1])", "XREADGROUP is not supported in a script"),
        ("x = 1", "global variable 'x'"),
        ("return x", "nonexistent global variable 'x'"),
        ("string.rep = nil", "readonly table"),
        ("return 1 ~ 2", "Error compiling script"),
        ("\x1bLua", "must be source text"),
        (" " * SCRIPT_BYTES_MAX + "return 1", "at most 262,144 bytes"),
        ("local a = {1} for i = 1, 30 do a = {a, a} end return a", "result is too large"),
        ("local a = {1} for i = 1, 99 do a = {a} end return cjson.encode(a)", "at most 40 levels"),
        ("return io.open('/nowhere/file')", "nonexistent global variable 'io'"),
        ("getmetatable(_G).__index = {}", "readonly table"),
    ],
)
async def test_a_script_that_breaks_a_limit_or_rule_is_refused(script: str, reason: str) -> None:
    client = RedisClient()
    assert reason in (await client.ask("EVAL", script, 1, "a")).decode()
    assert await client.ask("EVAL", "return 1", 1, "a") == b":1\r\n"


async def test_a_long_sum_is_added_up() -> None:
    script = "return " + "1 + " * 3_000 + "1"
    assert await RedisClient().ask("EVAL", script, 1, "a") == b":3001\r\n"


async def test_a_script_may_use_keys_that_it_does_not_name() -> None:
    client = RedisClient()
    script = "redis.call('set', KEYS[1] .. ':' .. ARGV[1], 5) return redis.call('incr', KEYS[1])"
    for number in range(3):
        assert await client.ask("EVAL", script, 1, "a", number) == b":%d\r\n" % (number + 1)
    assert await client.ask("EXISTS", "a:0", "a:1", "a:2") == b":3\r\n"
    await client.ask("MULTI")
    for words in (["EVAL", script, 1, "a", 7], ["EVAL", script + " ", 1, "a", 8], ["GET", "a:8"]):
        await client.ask(*words)
    assert await client.ask("EXEC") == b"*3\r\n:4\r\n:5\r\n$1\r\n5\r\n"


async def test_a_script_that_fails_has_changed_nothing() -> None:
    client = RedisClient()
    script = "redis.call('set', KEYS[1], 1) return redis.call('hget', KEYS[1], 'x')"
    assert (await client.ask("EVAL", script, 1, "a")).startswith(b"-WRONGTYPE")
    assert await client.ask("EXISTS", "a") == b":0\r\n"


async def test_a_script_may_not_go_through_a_large_key_again_and_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    size = 4_096
    monkeypatch.setattr(scripting, "ELEMENTS_PER_SCRIPT_MAX", 8 * size)
    client = RedisClient()
    await client.ask("SADD", "a", *range(size))
    script = "for i = 1, {} do redis.call('smembers', KEYS[1]) end return 1"
    assert await client.ask("EVAL", script.format(8), 1, "a") == b":1\r\n"
    assert b"a key of this size" in await client.ask("EVAL", script.format(10), 1, "a")
    await client.ask("ZADD", "z", *(word for n in range(size) for word in (n, n)))
    script = script.replace("'smembers', KEYS[1]", "'zrange', KEYS[1], 0, -1")
    assert b"a key of this size" in await client.ask("EVAL", script.format(10), 1, "z")


async def test_a_script_may_use_exactly_as_many_elements_as_the_limit_says(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(scripting, "ELEMENTS_PER_SCRIPT_MAX", 3)
    client = RedisClient()
    script = "return #redis.call('smembers', KEYS[1])"
    await client.ask("SADD", "a", 1, 2, 3)
    assert await client.ask("EVAL", script, 1, "a") == b":3\r\n"
    await client.ask("SADD", "a", 4)
    assert b"a key of this size" in await client.ask("EVAL", script, 1, "a")


async def test_a_script_with_several_keys_changes_all_or_none() -> None:
    client = RedisClient()
    move = (
        "local n = redis.call('get', KEYS[1]) redis.call('del', KEYS[1])"
        " redis.call('set', KEYS[2], n) redis.call('incr', KEYS[3]) return n"
    )
    await client.ask("MSET", "a", 5, "n", "x")
    assert (await client.ask("EVAL", move, 3, "a", "b", "n")).startswith(b"-ERR value is not")
    assert await client.texts("MGET", "a", "b", "n") == ["5", "x"]
    assert await client.ask("EVAL", move, 3, "a", "b", "c") == b"$1\r\n5\r\n"
    assert await client.texts("MGET", "a", "b", "c") == ["5", "1"]
    assert await client.ask("EVAL", "return redis.call('get', 'b')", 0) == b"$1\r\n5\r\n"


async def test_a_script_whose_result_is_too_large_has_stored_none_of_it() -> None:
    client = RedisClient()
    script = (
        "redis.call('set', KEYS[1], 1) redis.call('set', KEYS[2], ('x'):rep(1e6))"
        " redis.call('append', KEYS[2], ('x'):rep(1e6))"
    )
    await client.ask("MULTI")
    await client.ask("EVAL", script, 2, "a", "b")
    await client.ask("INCR", "n")
    assert b"at most" in await client.ask("EXEC")
    assert await client.texts("KEYS", "*") == ["n"]


async def test_of_many_scripts_the_first_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(library, "SCRIPTS_MAX", 3)
    client = RedisClient()
    await client.ask("SCRIPT", "FLUSH")
    names = [(await client.texts("SCRIPT", "LOAD", f"return {n}"))[0] for n in range(4)]
    known = await client.ask("SCRIPT", "EXISTS", *names)
    assert known == b"*4\r\n:0\r\n:1\r\n:1\r\n:1\r\n"
    assert (await client.ask("EVALSHA", names[0], 1, "a")).startswith(b"-NOSCRIPT")


@pytest.mark.parametrize("keys", [["a"], ["a", "b"]])
async def test_a_scripts_publication_is_delivered_only_if_the_script_succeeds(
    keys: list[str],
) -> None:
    values, hub = ValuesInMemory(), nobody()
    subscriber, client = RedisClient(values, hub), RedisClient(values, hub)
    await subscriber.ask("SUBSCRIBE", "news")
    script = "redis.call('publish', 'news', 'x') redis.call('{}', KEYS[1], 1) return 5"
    for command in ("set", "lpush"):  # The second one fails, and has said nothing.
        await client.ask("EVAL", script.format(command), len(keys), *keys)
    await trio.testing.wait_all_tasks_blocked()
    assert sum(sent.count(b"message") for sent in subscriber.sent) == 1


@pytest.mark.parametrize("keys", [[], ["a"], ["a", "b"]])
async def test_a_scripts_publication_goes_to_peers_whose_subscribers_are_not_known_yet(
    keys: list[str],
) -> None:
    links, clock = Mock(), Mock(return_value=0.0)
    links.offer.return_value = ()
    hub = Hub(links, now=clock)
    hub.on_link_opened("peer")
    hub.on_replay_request("peer", ReplayRequest(NO_POSITION, 0))
    clock.return_value = 2 * KEEP_S_MAX  # A node keeps more in its first minute.
    hub.upkeep(is_in_majority=True)

    client = RedisClient(ValuesInMemory(), hub)
    await client.ask("SET", "a", 1)  # Nobody wants its keyspace event.
    await client.ask("EVAL", "redis.call('publish', 'news', 'x')", len(keys), *keys)
    hub.jobs.finish_all()
    offers = [call.args for call in links.offer.call_args_list]
    assert [set(to) for topic, _, to in offers if topic is PUBLICATIONS] == [{"peer"}]


@pytest.mark.parametrize(
    ("call", "left"),
    [
        ("'rename', KEYS[1], KEYS[2]", ["b"]),
        ("'renamenx', KEYS[1], KEYS[2]", ["a", "b"]),
        ("'msetnx', KEYS[1], 1, KEYS[2], 2", ["a", "b"]),
        ("'lmove', KEYS[1], KEYS[2], 'LEFT', 'LEFT'", ["b"]),
    ],
)
async def test_a_script_may_call_multi_key_commands(call: str, left: list[str]) -> None:
    client = RedisClient()
    for key in ("a", "b"):
        await client.ask("RPUSH", key, f"from {key}")
    assert not (await client.ask("EVAL", f"return redis.call({call})", 2, "a", "b")).startswith(
        b"-"
    )
    assert await client.texts("KEYS", "*") == left


@pytest.fixture
def short_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scripts give way after each command."""
    for module, name in (
        (runner, "SCRIPT_SLICE_S"),
        (attempts, "TIME_SLICE_S_MAX"),
        (time_slices, "TIME_SLICE_S_MAX"),
    ):
        monkeypatch.setattr(module, name, -1)


@pytest.mark.parametrize("keys", [["a"], ["a", "b"]])
@pytest.mark.usefixtures("short_turns")
async def test_others_have_their_turn_during_a_script_and_see_none_of_it(keys: list[str]) -> None:
    values = ValuesInMemory()
    client, other = RedisClient(values), RedisClient(values)
    await client.ask("SET", "a", 5)
    seen: list[bytes] = []

    async def look() -> None:
        while True:
            seen.append(await other.ask("GET", "a"))

    async with running_tasks(look):
        script = "for i = 1, 500 do redis.call('incr', KEYS[1]) end return redis.call('get', 'a')"
        assert await client.ask("EVAL", script, len(keys), *keys) == b"$3\r\n505\r\n"
    assert {*seen} <= {b"$1\r\n5\r\n", b"$3\r\n505\r\n"}
    assert len(seen) > 100


@pytest.mark.parametrize(
    "script",
    [
        "local n = 0 for v in function() return redis.call('incr', KEYS[1]) end do n = v"
        " if v == 9 then return n end end",
        "local t = setmetatable({}, {__index = function(_, k)"
        " return redis.call('incrby', KEYS[1], k) end}) return t[4] + t[1]",
        "return (('aaa'):gsub('a', function() return redis.call('incr', KEYS[1]) end)) + 0 - 114",
        "local t = {3, 1, 2} table.sort(t, function(a, b) redis.call('set', KEYS[1], 9)"
        " return a < b end) return t[1] + 8",
        "local ok, e = pcall(function() redis.call('incr', KEYS[1]) error('x', 0) end)"
        " return ok == false and e == 'x' and redis.call('incrby', KEYS[1], 8)",
        "pcall(redis.call, 'lpush', KEYS[1]) for i = 1, 9 do redis.pcall('incr', KEYS[1]) end"
        " return redis.call('get', KEYS[1]) + 0",
    ],
)
@pytest.mark.parametrize("keys", [["a"], ["a", "b"]])
@pytest.mark.usefixtures("short_turns")
async def test_a_command_may_be_called_from_anywhere(script: str, keys: list[str]) -> None:
    assert await RedisClient().ask("EVAL", script, len(keys), *keys) == b":9\r\n"


@pytest.mark.usefixtures("short_turns")
async def test_scripts_that_take_turns_have_their_own_limits_and_errors() -> None:
    replies: dict[str, bytes] = {}

    async def ask(key: str, script: str) -> None:
        replies[key] = await RedisClient(values).ask("EVAL", script, 1, key)

    values = ValuesInMemory()
    calls = (
        "for i = 1, {} do redis.call('append', KEYS[1], 'x') end return redis.call('{}', KEYS[1])"
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask, "a", calls.format(300, "strlen"))
        nursery.start_soon(ask, "b", calls.format(100, "llen"))
        nursery.start_soon(ask, "c", calls.format(200, "keys"))
    assert replies["a"] == b":300\r\n"
    assert replies["b"].startswith(b"-WRONGTYPE")
    assert b"KEYS is not supported" in replies["c"]


@pytest.mark.parametrize("keys", [["a"], ["a", "b"]])
@pytest.mark.parametrize(
    ("script", "reply"),
    [
        ("redis.call('lpop', 'a') return 1", b"-WRONGTYPE"),
        ("redis.call('lpop', 'a') redis.call('nothing') error('later')", b"-WRONGTYPE"),
        ("redis.call('lpop', 'a') while true do end", b"-WRONGTYPE"),
        ("redis.call('lpop', 'a') return redis.pcall('get', 'a')", b"-WRONGTYPE"),
        ("pcall(function() end) redis.call('lpop', 'a') return 1", b"-WRONGTYPE"),
        ("redis.call({}) return 1", b"-ERR Lua redis lib command arguments"),
        ("return pcall(function() redis.call('lpop', 'a') end) or 7", b":7"),
        ("return xpcall(function() redis.call('lpop', 'a') end, type) or 7", b":7"),
        ("local f = redis.call f = redis.pcall f('lpop', 'a') return 7", b":7"),
    ],
)
async def test_a_command_whose_reply_is_not_used_fails_like_any_other(
    script: str, reply: bytes, keys: list[str]
) -> None:
    client = RedisClient()
    found = await client.ask("EVAL", f"redis.call('set', 'a', 1) {script}", len(keys), *keys)
    assert found.startswith(reply)
    assert await client.ask("EXISTS", "a") == b":%d\r\n" % (reply == b":7")


async def test_a_script_sees_the_present_value_of_a_key_that_it_was_not_passed() -> None:
    """The fake values are known without asking at every second try."""
    client = RedisClient()
    for number in range(1, 7):
        script = "return redis.call('hincrby', 'job', 'n', 1)"
        assert await client.ask("EVAL", script, 0) == b":%d\r\n" % number
        if number == 3:
            await client.ask("EXISTS", "job")


async def test_a_script_runs_again_if_a_key_has_changed_since_its_value_was_assumed() -> None:
    class Outdated(ValuesInMemory):
        stale: Value | None = None

        def read_locally(self, key: bytes) -> Value | None:
            return self.stale

    values = Outdated()
    client = RedisClient(values)
    await client.ask("SET", "n", 1)
    before = (await values.fetch(b"\0n")).answer
    await client.ask("SET", "n", 5)
    values.stale = before
    assert await client.ask("EVAL", "return redis.call('incr', 'n')", 0) == b":6\r\n"


@pytest.mark.usefixtures("short_turns")
async def test_long_scripts_on_one_key_do_not_make_each_other_run_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    values, script = ValuesInMemory(), "return redis.call('incr', KEYS[1])"
    first = RedisClient(values)
    clients = [RedisClient(values) for _ in range(12)]
    for each in clients:
        each.client.keyspace = first.keyspace
    runs = Mock(wraps=runner.run)
    monkeypatch.setattr(scripting, "run", runs)
    async with trio.open_nursery() as nursery:
        for each in clients:
            nursery.start_soon(each.ask, "EVAL", script, 1, "n")
    assert await first.texts("GET", "n") == ["12"]
    assert runs.call_count <= 2 * len(clients), "each is tried within consensus, then in a task"


async def test_a_command_of_a_script_does_not_go_through_the_keys_that_were_used_before() -> None:
    """A key counts how often its hash is computed, which a search through all keys does."""
    hashed = 0

    class Key(bytes):
        def __hash__(self) -> int:
            nonlocal hashed
            hashed += 1
            return super().__hash__()

    calls = scripting._ScriptEffects({}, 0, lambda: 0, guess=lambda key: (None, None))
    for number in range(500):
        calls.redis_call([b"DEL", Key(b"%d" % number)], is_read_only=False)
    assert 500 <= hashed < 20 * 500
