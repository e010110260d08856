"""A client that sends requests without waiting for the replies."""

import random
from collections.abc import Callable
from contextlib import AsyncExitStack

import pytest
import trio
import trio.testing

from meshlb.core.consensus.value import VALUE_BYTES_MAX, Ballot, Change, Resolve, Value
from meshlb.errors import NoMajorityError, StoreFullError, ValuesError
from meshlb.redis.clients.connection import READ_AHEAD_BYTES_MAX
from meshlb.redis.clients.pipeline import READS_IN_FLIGHT_MAX
from meshlb.redis.protocol.resp import bulk
from tests.fakes.values import ValuesInMemory, ValuesWithClock, resolving
from tests.runtime.cluster.kit import until
from tests.runtime.redis.kit import Client, connected, request, serving
from tests.tasks import running_tasks


class SlowValues(ValuesInMemory):
    """Answers when a test says so."""

    def __init__(self) -> None:
        super().__init__()
        self.asked: list[tuple[bytes, Callable[[], None]]] = []
        self.refuses: set[bytes] = set()

    def read_locally(self, key: bytes) -> Value | None:
        return None

    def change_soon[T](
        self,
        key: bytes,
        change: Change[T],
        take: Callable[[T | Exception], None],
        *,
        since: Ballot | None = None,
        resolve: Resolve | None = None,
    ) -> None:
        name = key[1:]
        if name in self.refuses:
            take(ValuesError("BUSY", "try again"))
        else:
            change = resolving(change, resolve)
            self.asked.append((name, lambda: take(self._do(key, change, since))))

    async def answer(self, *names: bytes) -> None:
        """Answer one question about each of `names`, in this order, once it has been asked."""
        for name in names:
            await until(lambda name=name: name in [asked for asked, _ in self.asked])
            place = [asked for asked, _ in self.asked].index(name)
            self.asked.pop(place)[1]()

    async def are_asked(self, *names: bytes) -> None:
        """Wait until these questions are open; there are no others."""
        await until(lambda: len(self.asked) >= len(names))
        assert [name for name, _ in self.asked] == list(names)


async def send(client: Client, *requests: str) -> None:
    await client.stream.send_all(b"".join(request(*each.split()) for each in requests))


async def test_reads_are_checked_together_and_answered_in_their_order() -> None:
    values = SlowValues()
    async with serving(values=values) as address, connected(address) as client:
        await send(client, "SET a 1", "SET b 2")
        await values.answer(b"a", b"b")
        await send(client, "GET a", "TTL b", "GET c", "STRLEN b", "HLEN a")
        await until(lambda: len(values.asked) == 3)
        await values.answer(b"c", b"b", b"a")
        await client.read_until(b"+OK\r\n+OK\r\n$1\r\n1\r\n:-1\r\n$-1\r\n:1\r\n-WRONGTYPE")


async def test_requests_on_the_expiry_of_one_key_take_effect_in_their_order() -> None:
    async with serving(values=ValuesWithClock()) as address, connected(address) as client:
        await client.ask("SET", "a", "1")
        await send(client, "EXPIRE a 500", "TTL b", "TTL a", "GETEX a EX 900", "TTL a")
        await client.read_until(b":1\r\n:-2\r\n:500\r\n$1\r\n1\r\n:900\r\n")
        assert await client.ask("TTL", "a") == b":900\r\n"


@pytest.mark.parametrize("renewal", ["EXPIRE b 500", "PEXPIRE b 500000", "GETEX b EX 500"])
async def test_a_renewal_does_not_overtake_a_read_of_its_key(renewal: str) -> None:
    values = SlowValues()
    async with serving(values=values) as address, connected(address) as client:
        await send(client, "SET a 1", "SET b 1")
        await values.answer(b"a", b"b")
        await send(client, "EXPIRE a 500", "TTL b", renewal, "ECHO end")
        for name in (b"a", b"b", b"b"):
            await values.are_asked(name)
            await values.answer(name)
        assert b":1\r\n:-1\r\n" in await client.read_until(b"end\r\n")


async def test_a_change_waits_for_all_before_it_and_what_follows_waits_for_the_change() -> None:
    values = SlowValues()
    async with serving(values=values) as address, connected(address) as client:
        await send(client, "GET state", "SET state new", "DEL lock", "GET state")
        for name in (b"state", b"state", b"lock", b"state"):
            await values.are_asked(name)
            await values.answer(name)
        await client.read_until(b"$-1\r\n+OK\r\n:0\r\n$3\r\nnew\r\n")


async def test_changes_of_one_key_are_one_change_with_a_reply_for_each() -> None:
    values = SlowValues()
    async with serving(values=values) as address, connected(address) as client:
        await send(client, "INCR visits", "HLEN visits", "INCR visits", "GET visits", "GET other")
        await values.are_asked(b"visits")
        await values.answer(b"visits", b"other")
        wrong_type = b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"
        await client.read_until(b":1\r\n" + wrong_type + b":2\r\n$1\r\n2\r\n$-1\r\n")


async def test_of_changes_that_are_too_much_together_the_first_ones_are_made() -> None:
    more = "x" * (VALUE_BYTES_MAX // 2 - 8)
    async with serving(values=ValuesInMemory()) as address, connected(address) as client:
        await send(client, f"APPEND a {more}", f"APPEND a {more}", f"APPEND a {more}", "PING")
        replies = await client.read_until(b"+PONG\r\n")
        assert replies.startswith(b":%d\r\n:%d\r\n-ERR" % (len(more), 2 * len(more)))


async def test_what_needs_a_task_comes_in_its_turn() -> None:
    values = SlowValues()
    async with serving(values=values) as address, connected(address) as client:
        await send(client, "HSET h k v", "HGETALL h", "GET a", "PING", "NONSENSE", "GET b", "QUIT")
        await values.answer(b"h")
        await values.are_asked(b"a")
        await values.answer(b"a", b"b")
        found = await client.read_to_the_end()
        assert found.startswith(b":1\r\n*2\r\n$1\r\nk\r\n$1\r\nv\r\n$-1\r\n+PONG\r\n-ERR unknown")
        assert found.endswith(b"\r\n$-1\r\n+OK\r\n")


async def test_earlier_requests_are_answered_after_a_half_close_or_a_malformed_one() -> None:
    for rest, end in ((b"", b""), (b"GET / HTTP/1.1\r\n\r\n", b"-ERR Protocol error")):
        values = SlowValues()
        async with serving(values=values) as address, connected(address) as client:
            await client.stream.send_all(request("GET", "a") + request("GET", "b") + rest)
            await client.stream.send_eof()
            await values.answer(b"a", b"b")
            assert (await client.read_to_the_end()).startswith(b"$-1\r\n$-1\r\n" + end)


class KnownValues(ValuesInMemory):
    """Those of a node that has written them all."""

    def read_locally(self, key: bytes) -> Value | None:
        return self._live(key)


@pytest.mark.parametrize("values", [ValuesInMemory, KnownValues])
async def test_hundreds_of_requests_at_once_are_answered_in_their_order(
    values: type[ValuesInMemory],
) -> None:
    async with serving(values=values()) as address, connected(address) as client:
        await client.ask("SET", "a", "0")
        requests, replies = list[str](), b""
        for number in range(300):
            requests += ["GET a"] * (number % 7) + ["INCR a", "EXPIRE a 100"]
            replies += bulk(b"%d" % number) * (number % 7) + b":%d\r\n:1\r\n" % (number + 1)
        await send(client, *requests, "PING", *["GET a"] * 300, "PING")
        await client.read_until(replies + b"+PONG\r\n" + bulk(b"300") * 300 + b"+PONG\r\n")


async def test_what_is_refused_at_once_is_told_in_its_turn() -> None:
    values = SlowValues()
    values.refuses = {b"no"}
    async with serving(values=values) as address, connected(address) as client:
        await send(client, "GET no", "GET a", "GET no", "GET b")
        await values.answer(b"a", b"b")  # They are checked in vain, and then read separately.
        await values.answer(b"a", b"b")
        refusal = b"-BUSY try again\r\n"
        await client.read_until(refusal + b"$-1\r\n" + refusal + b"$-1\r\n")


async def test_nothing_is_written_to_a_client_that_is_gone() -> None:
    values = SlowValues()
    async with serving(values=values) as address:
        async with connected(address) as client:
            await send(client, "GET a", "GET b")
            await values.are_asked(b"a")
        async with connected(address) as other:  # It may have the descriptor of the first one.
            await values.answer(b"a")
            await send(other, "GET c")
            await values.answer(b"c")
            assert await other.read_until(b"$-1\r\n") == b"$-1\r\n"


async def test_an_error_of_one_request_undoes_no_other_one() -> None:
    async with serving(values=ValuesInMemory()) as address, connected(address) as client:
        await client.ask("HSET", "h", "k", "v")
        await send(client, "SET a 1", "INCR h", "SET b 2", "INCR b", "SET c 3", "PING")
        wrong_type = b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"
        replies = b"+OK\r\n" + wrong_type + b"+OK\r\n:3\r\n+OK\r\n"
        assert await client.read_until(b"+PONG\r\n") == replies + b"+PONG\r\n"
        assert await client.ask("MGET", "a", "b", "c") == b"*3\r\n" + bulk(b"1") + bulk(b"3") * 2


async def test_a_write_that_a_full_store_refuses_fails_no_other_request_on_its_key() -> None:
    class Full(ValuesInMemory):
        def _do[T](self, key: bytes, change: Change[T], since: Ballot | None = None) -> T:
            value, _ = change(self._live(key))
            if value is not None and len(value.data) > 100:
                raise StoreFullError
            return super()._do(key, change, since)

    async with serving(values=Full()) as address, connected(address) as client:
        await send(client, "SET a 1", f"SET a {'x' * 100}", "GET a", "PING")
        refusal = b"-OOM command not allowed when used memory > 'maxmemory'.\r\n"
        replies = b"+OK\r\n" + refusal + bulk(b"1") + b"+PONG\r\n"
        assert await client.read_until(b"+PONG\r\n") == replies


REQUESTS = (
    "SET a 1",
    "SET b 2 NX",
    "SET c 3 XX GET",
    "GET a",
    "GET c",
    "INCR a",
    "INCR b",
    "APPEND c x",
    "EXPIRE b 100",
    "PERSIST b",
    "GETSET a 7",
    "DEL a",
    "DEL a b",
    "EXISTS a b c",
    "MSET a 5 c 6",
    "RENAME a c",
    "HSET h k v",
    "HINCRBY h n 2",
    "INCR h",
    "LPUSH l x",
    "BLPOP l 0.01",
    "EVAL return(redis.call('INCR',KEYS[1])) 1 b",
    "MULTI\nINCR a\nSET c 9\nEXEC",
    "NONSENSE",
    "SELECT 1\nINCR a\nINCR b\nINCR c\nSELECT 0",
    "SUBSCRIBE news\nUNSUBSCRIBE news",
)
"""Each line is one."""


@pytest.mark.parametrize("seed", range(8))
async def test_requests_at_once_are_answered_as_if_each_had_waited_for_its_reply(seed: int) -> None:
    rng = random.Random(seed)
    requests = rng.choices(REQUESTS, [12] * 20 + [1] * (len(REQUESTS) - 20), k=400)
    async with (
        serving(values=ValuesInMemory()) as address,
        connected(address) as hasty,
        serving(values=ValuesInMemory()) as another,
        connected(another) as patient,
    ):
        replies = b""
        for some in requests:
            await send(patient, *some.split("\n"))
            replies += await patient.ask("PING")
        await send(hasty, *"\n".join(requests).split("\n"), "PING marker")
        found = await hasty.read_until(b"$6\r\nmarker\r\n")
        assert found.removesuffix(b"$6\r\nmarker\r\n") == replies.replace(b"+PONG\r\n", b"")


async def test_pipelines_that_change_the_same_keys_lose_no_change() -> None:
    clients, rounds = 6, 60
    async with serving(values=ValuesInMemory()) as address, AsyncExitStack() as stack:
        for number in range(clients):
            client = await stack.enter_async_context(connected(address))
            requests = [f"INCR own:{number}", "INCR all", f"INCR all:{number % 2}"] * rounds
            await send(client, *requests, "PING")
            stack.push_async_callback(client.read_until, b"+PONG\r\n")
        await stack.aclose()
        async with connected(address) as client:
            assert await client.ask("GET", "all") == bulk(b"%d" % (clients * rounds))
            assert await client.ask("GET", "all:1") == bulk(b"%d" % (clients // 2 * rounds))


async def test_without_a_majority_each_request_is_told_so() -> None:
    class Alone(ValuesInMemory):
        def _do[T](self, key: bytes, change: Change[T], since: Ballot | None = None) -> T:
            raise NoMajorityError("too few members answer; nothing was changed")

    async with serving(values=Alone()) as address, connected(address) as client:
        await send(client, "SET a 1", "GET a", "SET b 2", "SET c 3", "PING")
        refusal = b"-NOREPLICAS too few members answer; nothing was changed\r\n"
        assert await client.read_until(b"+PONG\r\n") == refusal * 4 + b"+PONG\r\n"


async def test_reads_beyond_the_limit_wait_until_an_earlier_one_is_answered() -> None:
    values = SlowValues()
    async with serving(values=values) as address, connected(address) as client:
        await send(client, *(f"GET {number}" for number in range(READS_IN_FLIGHT_MAX + 1)))
        await until(lambda: len(values.asked) >= READS_IN_FLIGHT_MAX)
        await trio.testing.wait_all_tasks_blocked()
        assert len(values.asked) == READS_IN_FLIGHT_MAX
        await values.answer(*(b"%d" % number for number in range(READS_IN_FLIGHT_MAX + 1)))


async def test_a_client_whose_changes_wait_is_not_read_far_ahead() -> None:
    large = request("SET", "a", bytes(READ_AHEAD_BYTES_MAX // 2))
    async with serving(values=SlowValues()) as address, connected(address) as client:
        sent = 0

        async def flood() -> None:
            nonlocal sent
            while sent < 100:
                await client.stream.send_all(large)
                sent += 1

        async with running_tasks(flood):
            await trio.testing.wait_all_tasks_blocked(0.05)
    assert 0 < sent < 100


async def test_reads_from_memory_stop_while_their_replies_are_unread() -> None:
    reads = []

    class Watched(KnownValues):
        def read_locally(self, key: bytes) -> Value | None:
            reads.append(key)
            return super().read_locally(key)

    async with serving(values=Watched()) as address, connected(address) as client:
        await client.ask("SET", "a", bytes(500_000))
        reads.clear()
        await send(client, *["GET a"] * 60, "PING end")
        await until(lambda: bool(reads))
        with trio.fail_after(60):
            await trio.testing.wait_all_tasks_blocked(0.01)
        assert len(reads) < 50
        await client.read_until(b"end\r\n")


@pytest.mark.parametrize(
    "fillings",
    [["XADD k 1-1 a {large}"], ["HSET k a {large}", "HSET k b {large}"]],
    ids=["stream", "hash"],
)
async def test_no_request_overtakes_the_expire_of_a_large_key(fillings: list[str]) -> None:
    """After these requests, the key's own value has more than it may keep at its next change."""
    async with serving(values=ValuesWithClock()) as address, connected(address) as client:
        for each in fillings:
            await client.ask(*each.format(large="x" * 20_000).split())
        await send(client, "EXPIRE k 500", "TTL k", "EXPIRE k 900", "ECHO end")
        assert (await client.read_until(b"end\r\n")).split()[:3] == [b":1", b":500", b":1"]
        assert await client.ask("TTL", "k") == b":900\r\n"
