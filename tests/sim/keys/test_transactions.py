"""What transactions leave behind, and what WATCH notices, with the real agreement."""

from collections.abc import Awaitable, Callable

import pytest
import trio

from meshlb.core.consensus.upkeep import FORGET_AFTER_S
from meshlb.redis.commands import transactions
from meshlb.redis.transactions import abandoned_commits
from meshlb.redis.transactions.multi_key_commit import UNDECIDED_S_MAX
from tests.fakes.redis_client import RedisClient
from tests.sim.keys.cluster import Cluster, repeatable

FORGOTTEN_S = 3 * FORGET_AFTER_S
"""After this long, no node has the tombstone of a deleted key."""

KEYS = [f"token:{number}" for number in range(5)]


def play[T](story: Callable[[Cluster], Awaitable[T]]) -> T:
    """Run `story` on three nodes, and return its result."""
    cluster = Cluster(1, 3)

    async def run() -> T:
        async with trio.open_nursery() as sweeps:
            cluster.start(sweeps)
            await trio.sleep(1.0)
            result = await story(cluster)
            sweeps.cancel_scope.cancel()
        return result

    with repeatable(1):
        return trio.run(run, clock=cluster)


async def send(client: RedisClient, commands: str) -> bytes:
    """Send `commands`, which semicolons separate, and return the last reply."""
    replies = [await client.ask(*command.split()) for command in commands.split(";")]
    return replies[-1]


def exec_after(before: str, meanwhile: str) -> bytes:
    """Return the reply to an EXEC long after the WATCH of `k`, which another node then changes."""

    async def story(cluster: Cluster) -> bytes:
        watcher, other = cluster.client(0), cluster.client(1)
        await send(other, before)
        await watcher.ask("WATCH", "k")
        await send(other, meanwhile)
        await trio.sleep(FORGOTTEN_S)
        return await send(watcher, "MULTI; SET k mine; EXEC")

    return play(story)


@pytest.mark.parametrize(
    ("before", "meanwhile"),
    [
        ("PING", "SET k 1; DEL k"),
        ("PING", "SET k 1 PX 50"),
        ("PING", "RPUSH k 1; LPOP k"),
        ("PING", "SET k 1; RENAME k other"),
        ("PING", "SET k 1; FLUSHALL"),
        ("SET k 1; DEL k", "SET k 1; DEL k"),
    ],
)
def test_watch_notices_a_missing_key_that_came_and_went_long_ago(
    before: str, meanwhile: str
) -> None:
    assert exec_after(before, meanwhile) == b"*-1\r\n"


@pytest.mark.parametrize("before", ["PING", "SET k 1; DEL k"])
def test_a_long_watch_of_a_key_that_stays_missing_lets_exec_commit(before: str) -> None:
    assert exec_after(before, "GET k; SET other 1; DEL other") == b"*1\r\n+OK\r\n"


def test_exec_is_aborted_once_a_missing_key_is_no_longer_checked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transactions, "MISSING_CHECKS_MAX", 1)
    assert exec_after("PING", "PING") == b"*-1\r\n"


@pytest.mark.parametrize("listing", ["KEYS *", "SCAN 0", "DBSIZE"])
def test_another_node_does_not_list_what_a_confirmed_transaction_has_deleted(listing: str) -> None:
    async def story(cluster: Cluster) -> None:
        writer, reader = cluster.client(0), cluster.client(1)
        empty = await send(reader, listing)
        for _ in range(5):
            await writer.ask("MSET", *(word for key in KEYS for word in (key, 1)))
            assert await send(reader, listing) != empty
            await send(writer, f"MULTI; DEL {' '.join(KEYS)}; EXEC")
            assert await send(reader, listing) == empty

    play(story)


def test_the_intents_of_a_killed_node_go_although_no_client_reads_their_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    abandoned_after_s = 2 * UNDECIDED_S_MAX
    monkeypatch.setattr(abandoned_commits, "ABANDONED_AFTER_S", abandoned_after_s)

    async def story(cluster: Cluster) -> None:
        await cluster.client(1).ask("SET", KEYS[0], "old")
        stored_keys = cluster.client(0).keyspace.stored_keys(key.encode() for key in KEYS)
        await cluster.client(0).keyspace.values.lock_and_read(bytes(16), stored_keys)
        cluster.restart(0)
        survivor = cluster.client(1).keyspace.values
        await trio.sleep(abandoned_after_s)
        assert survivor.keys(None, 9, b"\1")[: len(KEYS)] == stored_keys, "a slow commit stays"
        assert await cluster.client(1).ask("DBSIZE") == b":1\r\n"

        await trio.sleep(3 * abandoned_after_s)
        assert [key for key in survivor.keys(None, 9) if key in stored_keys] == stored_keys[:1]
        assert await cluster.client(2).texts("GET", KEYS[0]) == ["old"]

    play(story)
