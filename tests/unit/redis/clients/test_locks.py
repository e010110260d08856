"""Which locks a client still has, by what it says and what the keys hold."""

import pytest
import trio

from meshlb.redis.clients.locks import LOCKS_MAX, POLL_LOCKS_S, TOKEN_BYTES_MAX, Locks
from tests.fakes.redis_client import RedisClient


async def held(client: RedisClient, *texts: str) -> bool:
    """Whether a client has a lock after these requests."""
    locks = Locks()
    for text in texts:
        words = text.split()
        locks.note_request(client.keyspace, [word.encode() for word in words])
        await client.ask(*words)
    assert not locks.are_held, "nobody has looked yet"
    locks.poll()
    await trio.testing.wait_all_tasks_blocked()
    return locks.are_held


@pytest.mark.parametrize(
    ("said", "is_held"),
    [
        (["SET l t NX PX 60000"], True),
        (["set l t EX 60 nx"], True),
        (["SET l t NX"], True),
        (["SETNX l t"], True),
        (["SET l t", "SET l t EX 60", "HSET l2 f v"], False),
        (["SET l other", "SET l t NX PX 60000"], False),
        (["SET l t NX PX 60000", "DEL l"], False),
        (["SET l t NX PX 60000", "SET l other"], False),
    ],
)
async def test_a_client_has_a_lock_while_the_key_has_its_token(
    said: list[str], is_held: bool
) -> None:
    assert await held(RedisClient(), *said) is is_held


async def test_a_request_that_releases_a_lock_takes_effect_at_once() -> None:
    client, locks = RedisClient(), Locks()
    locks.note_request(client.keyspace, [b"SET", b"l", b"t", b"NX", b"PX", b"60000"])
    locks.poll()
    assert locks.are_held
    locks.note_request(client.keyspace, [b"EVALSHA", b"0" * 40, b"1", b"l", b"t"])
    assert not locks.are_held


async def test_a_cache_that_adds_many_keys_is_remembered_in_part() -> None:
    locks = Locks()
    for number in range(3 * LOCKS_MAX):
        locks.note_request(RedisClient().keyspace, [b"SET", b"%d" % number, b"t", b"NX"])
    assert len(locks._locks) == LOCKS_MAX


async def test_a_long_value_is_not_taken_for_the_token_of_a_lock() -> None:
    assert await held(RedisClient(), "SETNX l " + "t" * TOKEN_BYTES_MAX)
    assert not await held(RedisClient(), "SETNX l " + "t" * (TOKEN_BYTES_MAX + 1))


async def test_frequent_polls_notice_that_another_client_has_released_a_lock(mock_clock) -> None:
    client, locks = RedisClient(), Locks()
    locks.note_request(client.keyspace, [b"SETNX", b"l", b"t"])
    for request, is_held in (("SETNX l t", True), ("DEL l", False)):
        await client.ask(*request.split())
        for _ in range(8):
            locks.poll()
            await trio.testing.wait_all_tasks_blocked()
            mock_clock.jump(POLL_LOCKS_S / 4)
        assert locks.are_held is is_held


async def test_checks_do_not_pile_up_while_the_store_is_stalled(mock_clock, monkeypatch) -> None:
    keyspace, locks, asked = RedisClient().keyspace, Locks(), []
    monkeypatch.setattr(type(keyspace), "change_soon", lambda *arguments: asked.append(arguments))
    locks.note_request(keyspace, [b"SETNX", b"l", b"t"])
    for _ in range(5):
        locks.poll()
        mock_clock.jump(POLL_LOCKS_S)
    assert len(asked) == 1
