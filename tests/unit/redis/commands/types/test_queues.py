import pytest
import trio
import trio.testing

from meshlb.core.consensus.value import client_check, is_client_waiting
from meshlb.redis.commands.blocking import POLL_KEYS_S, NoReplyError, block_until_reply
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory


@pytest.mark.parametrize(
    ("add", "wait", "reply"),
    [
        ("RPUSH jobs a b", "BLPOP none jobs 0", ["jobs", "a"]),
        ("RPUSH jobs a b", "BRPOP jobs 0", ["jobs", "b"]),
        ("RPUSH jobs a b", "BLMOVE jobs busy LEFT LEFT 0", ["a"]),
        ("RPUSH jobs a b", "BRPOPLPUSH jobs busy 0", ["b"]),
        ("RPUSH jobs a b", "BLMPOP 0 2 none jobs RIGHT COUNT 5", ["jobs", "b", "a"]),
        ("RPUSH jobs a b", "BLMPOP 0 2 jobs jobs LEFT", ["jobs", "a"]),
        ("ZADD jobs 5 a 3 b", "BZPOPMIN jobs 0", ["jobs", "b", "3"]),
        ("ZADD jobs 5 a 3 b", "BZPOPMAX none jobs 0", ["jobs", "a", "5"]),
        ("ZADD jobs 5 a 3 b", "BZMPOP 0 2 none jobs MIN COUNT 2", ["jobs", "b", "3", "a", "5"]),
    ],
)
async def test_a_blocked_client_gets_an_item_added_on_another_node(
    add: str, wait: str, reply: list[str], autojump_clock: object
) -> None:
    values = ValuesInMemory()

    async def add_late() -> None:
        await trio.sleep(3)
        await RedisClient(values).ask(*add.split())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(add_late)
        assert await RedisClient(values).texts(*wait.split()) == reply
        assert 3 <= trio.current_time() <= 3 + POLL_KEYS_S  # Also where nobody tells this node.


async def test_an_item_without_a_text_is_taken_as_any_other() -> None:
    client = RedisClient()
    await client.ask("RPUSH", "l", "", "x")
    assert await client.ask("BLPOP", "l", 1) == b"*2\r\n$1\r\nl\r\n$0\r\n\r\n"
    assert await client.ask("LLEN", "l") == b":1\r\n"


@pytest.mark.parametrize(
    ("add", "take", "look"),
    [
        ("RPUSH jobs a b c", "BLPOP jobs 0", "LRANGE jobs 0 -1"),
        ("RPUSH jobs a b c", "BRPOP jobs 0", "LRANGE jobs 0 -1"),
        ("RPUSH jobs a b c", "BLMPOP 0 2 none jobs LEFT COUNT 2", "LRANGE jobs 0 -1"),
        ("RPUSH jobs a b c", "BLMPOP 0 2 jobs jobs LEFT", "LRANGE jobs 0 -1"),
        ("RPUSH jobs a b c", "BLMPOP 0 1 jobs RIGHT COUNT 9", "LRANGE jobs 0 -1"),
        ("RPUSH jobs a b c", "BLMOVE jobs busy LEFT RIGHT 0", "LRANGE jobs 0 -1"),
        ("RPUSH jobs a b c", "BRPOPLPUSH jobs busy 0", "LRANGE jobs 0 -1"),
        ("RPUSH jobs a b c", "BRPOPLPUSH jobs jobs 0", "LRANGE jobs 0 -1"),
        ("ZADD jobs 1 a 2.5 b", "BZPOPMIN none jobs 0", "ZRANGE jobs 0 -1 WITHSCORES"),
        ("ZADD jobs 1 a 2.5 b", "BZMPOP 0 1 jobs MAX COUNT 5", "ZRANGE jobs 0 -1 WITHSCORES"),
    ],
)
async def test_an_item_popped_for_a_disconnected_client_is_put_back(
    add: str, take: str, look: str
) -> None:
    client = RedisClient()
    await client.ask(*add.split())
    before = await client.ask(*look.split())
    is_connected = iter([True])  # It leaves during the pop.
    client.client.is_connected = lambda: next(is_connected, False)
    client.client.wait_until_gone = trio.lowlevel.checkpoint
    with pytest.raises(NoReplyError):
        await client.ask(*take.split())
    assert await client.ask(*look.split()) == before
    assert await client.ask("EXISTS", "busy") == b":0\r\n"


async def test_an_item_is_put_back_although_its_client_no_longer_waits_for_changes() -> None:
    """The values refuse each change whose client has given up, as after a reset."""
    client = RedisClient()
    queue = [b"job"]
    client.client.is_connected = lambda: bool(queue)  # It leaves during the pop.
    client.client.wait_until_gone = trio.lowlevel.checkpoint

    async def pop(has_waited: bool) -> bytes:
        return queue.pop()

    put_back = []

    async def undo(reply: bytes) -> None:
        if is_client_waiting():
            put_back.append(reply)

    with client_check(client.client.is_connected), pytest.raises(NoReplyError):
        await block_until_reply(client.client, client.keyspace, [b"jobs"], pop, 0, undo)
    assert put_back == [b"job"]


async def test_a_blocked_client_that_is_drained_gets_no_reply_and_takes_nothing() -> None:
    client = RedisClient()
    has_to_go = trio.Event()
    client.client.wait_until_gone = has_to_go.wait
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(no_reply, client)
            await trio.testing.wait_all_tasks_blocked()
            client.client.is_draining = True
            has_to_go.set()
    assert client.keyspace._watchers.by_key == {}
    await client.ask("RPUSH", "jobs", "a")
    assert await client.ask("LLEN", "jobs") == b":1\r\n"


async def no_reply(client: RedisClient) -> None:
    with pytest.raises(NoReplyError):
        await client.ask("BLPOP", "jobs", 0)


@pytest.mark.parametrize(
    ("wait", "add"),
    [
        ("BLPOP jobs 0", "RPUSH jobs a"),
        ("BLMOVE jobs busy LEFT LEFT 0", "RPUSH jobs a"),
        ("BLMPOP 0 1 jobs LEFT", "RPUSH jobs a"),
        ("BZPOPMIN jobs 0", "ZADD jobs 1 a"),
        ("XREAD BLOCK 0 STREAMS jobs $", "XADD jobs * a 1"),
    ],
)
async def test_a_client_goes_on_waiting_while_its_key_has_another_type(
    wait: str, add: str, autojump_clock: object
) -> None:
    values = ValuesInMemory()
    other = RedisClient(values)

    async def meanwhile() -> None:
        for request in ("RPUSH busy x", "SET jobs text", "DEL jobs", add):
            await trio.sleep(2 * POLL_KEYS_S)
            await other.ask(*request.split())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(meanwhile)
        assert b"$1\r\na\r\n" in await RedisClient(values).ask(*wait.split())
