"""Which expired values a blocked client sees, with the real agreement."""

import pytest
import trio

from tests.sim.keys.cluster import Cluster, repeatable


def busy_after_a_move(*requests: str) -> bytes:
    """Send `requests` while `BLMOVE jobs busy` is blocked; return the items of `busy`."""
    cluster = Cluster(1, 3)

    async def move() -> None:
        reply = await cluster.client(0).ask("BLMOVE", "jobs", "busy", "LEFT", "LEFT", 5)
        assert reply == b"$3\r\njob\r\n"

    async def run() -> bytes:
        async with trio.open_nursery() as sweeps:
            cluster.start(sweeps)
            await trio.sleep(1.0)
            async with trio.open_nursery() as clients:
                clients.start_soon(move)
                for request in requests:
                    await trio.sleep(0.2)
                    for command in request.split(";"):
                        await cluster.client(1).ask(*command.split())
            items = await cluster.client(2).ask("LRANGE", "busy", 0, -1)
            sweeps.cancel_scope.cancel()
        return items

    with repeatable(1):
        return trio.run(run, clock=cluster)


@pytest.mark.parametrize("create", ["RPUSH busy old", "SET busy text"])
def test_a_blocked_move_creates_a_target_that_has_just_expired(create: str) -> None:
    items = busy_after_a_move(create, "PEXPIRE busy 50", "RPUSH jobs job")
    assert items == b"*1\r\n$3\r\njob\r\n"


def test_a_blocked_move_adds_to_a_target_that_expires_later() -> None:
    items = busy_after_a_move("RPUSH busy old", "EXPIRE busy 60", "RPUSH jobs job")
    assert items == b"*2\r\n$3\r\njob\r\n$3\r\nold\r\n"


def test_a_blocked_move_takes_from_a_source_that_has_just_expired() -> None:
    items = busy_after_a_move("MULTI; RPUSH jobs job; PEXPIRE jobs 1; EXEC")
    assert items == b"*1\r\n$3\r\njob\r\n"
