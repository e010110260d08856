"""What an operator sees when the Redis port refuses something for a limit."""

import json
from collections.abc import Callable
from contextlib import suppress

import pytest
from redis import Redis, RedisError

from meshlb.core.consensus.value import VALUE_BYTES_MAX
from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until

METRIC = "meshlb_redis_beyond_limits_total"


def test_refusals_are_counted_logged_once_and_in_the_status(start_values: StartMesh) -> None:
    mesh = start_values(size=1, redis='max_total = "1MiB"\nmax_value = "64KiB"')
    (node,) = mesh.nodes
    client = mesh.redis(node)
    for size_bytes in (100_000, VALUE_BYTES_MAX):
        with pytest.raises(RedisError, match="at most"):
            client.set("secret key", "secret".ljust(size_bytes))
    filling = client.pipeline(transaction=False)
    for number in range(30):
        filling.set(f"secret {number}", "x" * 50_000)
    errors = [reply for reply in filling.execute(raise_on_error=False) if reply is not True]

    assert node.metric(METRIC, limit="value") == 2
    assert node.metric(METRIC, limit="store") == len(errors) > 0
    expected = {
        "bytes in a Redis value or element": 64 * 1024,
        "bytes of values of Redis clients": 1024 * 1024,
    }

    def shown() -> dict[str, int]:
        return {limit["limit"]: limit["most"] for limit in node.status()["limits"]}

    def logged() -> list[str]:
        lines = [line for line in node.output().splitlines() if '"event": "limit reached' in line]
        return sorted(json.loads(line)["limit"] for line in lines)

    wait_until(lambda: shown() == expected, "the status has both limits")
    wait_until(lambda: logged() == sorted(expected), "the log has each limit once")
    assert "secret key" not in node.output() + json.dumps(node.status())


def test_a_queue_that_has_filled_the_store_can_be_drained(start_values: StartMesh) -> None:
    mesh = start_values(size=1, redis='max_total = "1MiB"')
    client = mesh.redis(mesh.nodes[0])
    client.rpush("jobs", *["x" * 1_000] * 100)
    client.sadd("members", *range(10_000))
    client.set("filling", "")
    step_bytes = 1 << 19
    while step_bytes:  # This leaves no byte free.
        with suppress(RedisError):
            client.append("filling", "x" * step_bytes)
        step_bytes //= 2

    assert client.srem("members", 5) == 1
    with pytest.raises(RedisError, match="maxmemory"):
        client.sadd("members", "new")
    assert all(client.lpop("jobs") for _ in range(100))


@pytest.mark.parametrize(("max_value", "count"), [("64KiB", 100), ("1MiB", 1_200)])
def test_one_atomic_change_may_add_more_to_a_stream_than_a_value_holds(
    start_values: StartMesh, max_value: str, count: int
) -> None:
    mesh = start_values(size=1, redis=f'max_value = "{max_value}"')
    client = mesh.redis(mesh.nodes[0])
    text = "x" * 1_000
    ids = [f"{number}-0" for number in range(1, count + 1)]
    for key in ("alone", "with another key"):
        transaction = client.pipeline()
        for entry_id in ids:
            transaction.xadd(key, {"f": text}, entry_id)
        if key != "alone":
            transaction.incr("other")
        assert transaction.execute()[:count] == ids
    script = "for n = 1, tonumber(ARGV[1]) do redis.call('XADD', KEYS[1], n, 'f', ARGV[2]) end"
    client.eval(script, 1, "script", count, text)
    too_large = f" redis.call('XADD', KEYS[1], '*', 'f', ('x'):rep({VALUE_BYTES_MAX}))"
    with pytest.raises(RedisError, match="at most"):
        client.eval(script + too_large, 1, "refused", count, text)

    for key in ("alone", "with another key", "script"):
        assert client.xrange(key) == [(entry_id, {"f": text}) for entry_id in ids]
    assert not client.exists("refused")

    # These fit without a transaction, which could not hold the old and the new value together.
    large = {"f": text * (count // 2)}
    client.xadd("large", large)
    assert len(client.pipeline().xadd("large", {"f": "small"}).xadd("large", large).execute()) == 2


def test_a_stream_takes_an_entry_below_max_value_after_others(start_values: StartMesh) -> None:
    mesh = start_values(size=1, redis='max_value = "64KiB"')
    client = mesh.redis(mesh.nodes[0])
    texts = ["x" * 1_000] * 14 + ["y" * 55_000]
    for text in texts:
        client.xadd("stream", {"f": text})
    assert [fields["f"] for _, fields in client.xrange("stream")] == texts


def test_a_full_store_accepts_removals_and_moves_on_several_keys(start_values: StartMesh) -> None:
    mesh = start_values(size=1, redis='max_total = "1MiB"')
    client = mesh.redis(mesh.nodes[0])
    jobs = [f"{number:01000}" for number in range(100)]
    members = [f"{number:0500}" for number in range(200)]
    client.rpush("jobs", *jobs)
    client.sadd("members", *members)
    client.mset({"filling": "", "read": "x"})

    def fill() -> None:
        step_bytes = 1 << 19
        while step_bytes:  # This leaves no byte free.
            with suppress(RedisError):
                client.append("filling", "x" * step_bytes)
            step_bytes //= 2

    def remove_in_transaction(*, watched: str = "") -> None:
        transaction = client.pipeline()
        if watched:
            transaction.watch(watched)
            transaction.multi()
        transaction.lpop("jobs").srem("members", members.pop()).get("read")
        assert transaction.execute() == [jobs.pop(0), 1, "x"]

    script = "redis.call('LPOP', KEYS[1]) return redis.call('SREM', KEYS[2], unpack(ARGV))"
    for _ in range(3):
        for watched in ("", "jobs"):
            fill()
            remove_in_transaction(watched=watched)
        fill()
        assert client.smove("members", "moved", members.pop())
        fill()
        assert client.lmove("jobs", "running") == jobs.pop(0)
        fill()  # So many removals rewrite parts.
        assert client.eval(script, 2, "jobs", "members", *members[-50:]) == 50
        del jobs[0], members[-50:]
    assert client.lrange("jobs", 0, -1) == jobs
    assert client.smembers("members") == {*members}

    fill()
    adding = client.pipeline().sadd("members", "y" * 100_000).srem("members", members[0])
    with pytest.raises(RedisError, match="maxmemory"):
        adding.lpop("jobs").execute()
    with pytest.raises(RedisError, match="maxmemory"):
        client.pipeline().rpush("new", "job").lmove("new", "running").execute()
    script = "redis.call('RPUSH', KEYS[1], 'job') return redis.call('RPOPLPUSH', unpack(KEYS))"
    with pytest.raises(RedisError, match="maxmemory"):
        client.eval(script, 2, "new", "running")
    move = "return redis.call('RPOPLPUSH', unpack(KEYS))"
    with pytest.raises(RedisError, match="maxmemory"):
        client.pipeline().rpush("new", "job").eval(move, 2, "new", "running").execute()
    assert client.pipeline().eval(move, 2, "jobs", "running").execute() == [jobs[-1]]


def test_a_low_max_value_limits_elements_but_not_collections(start_values: StartMesh) -> None:
    mesh = start_values(size=1, redis='max_value = "1KiB"')
    client = mesh.redis(mesh.nodes[0])
    ways: dict[str, Callable[[Redis, bytes], object]] = {
        "HLEN": lambda to, element: to.hset("HLEN", element[-4:], element),
        "SCARD": lambda to, element: to.sadd("SCARD", element),
        "ZCARD": lambda to, element: to.zadd("ZCARD", {element: 1}),
        "LLEN": lambda to, element: to.rpush("LLEN", element),
        "XLEN": lambda to, element: to.xadd("XLEN", {"field": element}),
    }
    for length_command, add in ways.items():
        for number in range(50):
            add(client, b"%0900d" % number)
        for is_transaction, numbers in ((False, range(50, 600)), (True, range(600, 1_200))):
            pipeline = client.pipeline(transaction=is_transaction).incr("other key")
            for number in numbers:
                add(pipeline, b"%0900d" % number)
            pipeline.execute()
        for size_bytes in (2_000, 50_000):
            with pytest.raises(RedisError, match="at most 1,024"):
                add(client, bytes(size_bytes))
        assert client.execute_command(length_command, length_command) == 1_200
    with pytest.raises(RedisError, match="at most 1,024"):
        client.mset({"small": "", "string": bytes(2_000)})
