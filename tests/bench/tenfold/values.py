"""The rows for clients of the Redis port. One node is compared with one Redis."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from itertools import batched

from redis import Redis

from tests.bench.tenfold.lab import PATIENCE_S, Lab, Rows, Server

rows = Rows()

VALUE = b"v" * 200

Command = Sequence[object]


def client_of(server: Server) -> Redis:
    return Redis("127.0.0.1", server.port, socket_timeout=PATIENCE_S, protocol=2)


def send(client: Redis, commands: Iterable[Command]) -> list[object]:
    """Send `commands` in pipelines of 500, and return their replies."""
    replies = []
    for batch in batched(commands, 500, strict=False):
        pipeline = client.pipeline(transaction=False)
        for command in batch:
            pipeline.execute_command(*command)
        replies += pipeline.execute()
    return replies


def strings(size: int) -> list[Command]:
    return [("SET", f"session:{number}", VALUE, "EX", 3_600) for number in range(size)]


def elements(name: str, size: int, words: Callable[[int], Command]) -> list[Command]:
    """Return commands that add `size` elements to the key `k`."""
    batches = batched(range(size), 500, strict=False)
    return [(name, "k", *(word for n in batch for word in words(n))) for batch in batches]


def compare(lab: Lab, prepared: Sequence[Command], act: Callable[[Redis], object]) -> None:
    """Measure `act` after the `prepared` commands; both servers must give it the same result."""
    results = []
    for server in (lab.meshlb(), lab.redis()):
        with client_of(server) as client:
            send(client, prepared)
            with lab.measuring(server):
                results.append(act(client))
    assert results[0] == results[1]


@rows.add("pipelined SETs and GETs", 1_000)
def pipelines(lab: Lab, size: int) -> None:
    reads = [("GET", f"session:{number}") for number in range(size)]
    compare(lab, [], lambda client: send(client, [*strings(size), *reads]))


@rows.add("keys of an MGET", 1_000)
def mget(lab: Lab, size: int) -> None:
    compare(lab, strings(size), lambda client: client.mget(f"session:{n}" for n in range(size)))


@rows.add("keys of a SCAN", 2_000)
def scan(lab: Lab, size: int) -> None:
    compare(lab, strings(size), lambda client: {*client.scan_iter("session:*", count=1_000)})


@rows.add("keys of a KEYS", 2_000)
def keys(lab: Lab, size: int) -> None:
    compare(lab, strings(size), lambda client: {*client.keys("*7")})


@rows.add("kB of a value", 50)
def large_value(lab: Lab, size: int) -> None:
    commands = [("SET", "k", bytes(size * 1_000)), ("GET", "k")] * 10
    compare(lab, [], lambda client: [client.execute_command(*command) for command in commands])


@rows.add("fields of an HGETALL", 2_000)
def hashes(lab: Lab, size: int) -> None:
    compare(lab, elements("HSET", size, lambda n: (n, VALUE)), lambda client: client.hgetall("k"))


@rows.add("items of an LRANGE", 2_000)
def lists(lab: Lab, size: int) -> None:
    prepared = elements("RPUSH", size, lambda n: (b"%d%b" % (n, VALUE),))
    compare(lab, prepared, lambda client: client.lrange("k", 0, -1))


@rows.add("backlog of a job queue", 2_000)
def job_queue(lab: Lab, size: int) -> None:
    def work_off(client: Redis) -> list[object]:
        jobs = (client.lmove("k", "active") for _ in range(20))
        return [(client.lrem("active", 1, job), client.lrem("k", -1, size - 1)) for job in jobs]

    compare(lab, elements("RPUSH", size, lambda n: (n,)), work_off)


@rows.add("members of a sorted set", 2_000)
def sorted_set(lab: Lab, size: int) -> None:
    def rank(client: Redis) -> list[object]:
        changes = (client.zincrby("k", 1, f"m{number}") for number in range(20))
        return [(score, client.zrevrange("k", 0, 9)) for score in changes]

    compare(lab, elements("ZADD", size, lambda n: (n * 7919 % 10_007, f"m{n}")), rank)


@rows.add("entries of a stream", 500)
def stream(lab: Lab, size: int) -> None:
    added = [("XADD", "k", f"{number + 1}-0", "text", VALUE) for number in range(size)]
    compare(lab, [], lambda client: (send(client, added), client.xrange("k")))


@rows.add("commands of a transaction", 50)
def transaction(lab: Lab, size: int) -> None:
    def commit(client: Redis) -> list[object]:
        pipeline = client.pipeline(transaction=True)
        for command in strings(size):
            pipeline.execute_command(*command)
        return pipeline.execute()

    compare(lab, [], commit)


@rows.add("calls of a script", 50)
def script(lab: Lab, size: int) -> None:
    source = "for _, key in ipairs(KEYS) do redis.call('INCR', key) end return #KEYS"
    counters = [f"counter:{number}" for number in range(size)]
    compare(
        lab, [("EVAL", source, 1, "first")], lambda client: client.eval(source, size, *counters)
    )


@rows.add("subscribers of a channel", 20)
def subscribers(lab: Lab, size: int) -> None:
    for server in (lab.meshlb(), lab.redis()):
        with client_of(server) as client, ExitStack() as stack:
            client.connection_pool.max_connections = size + 1
            listeners = [stack.enter_context(client.pubsub()) for _ in range(size)]
            for listener in listeners:
                listener.subscribe("news")
                assert listener.get_message(timeout=PATIENCE_S)
            with lab.measuring(server):
                for _ in range(50):
                    client.publish("news", VALUE)
                    assert all(listener.get_message(timeout=PATIENCE_S) for listener in listeners)
