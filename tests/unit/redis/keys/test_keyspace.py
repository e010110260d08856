import pytest

from meshlb.core.consensus.value import Ballot, Change
from meshlb.errors import NoMajorityError
from meshlb.redis.pubsub.subscriptions import SubscriptionKind
from meshlb.redis.transactions.multi_key_commit import BATCH_MAX
from tests.fakes.redis_client import RedisClient, nobody
from tests.fakes.values import ValuesInMemory


class Refusing(ValuesInMemory):
    """A cluster that has lost its majority."""

    asked = 0

    def _do[T](self, key: bytes, change: Change[T], since: Ballot | None = None) -> T:
        self.asked += 1
        raise NoMajorityError("2 of 3 members are silent")


async def test_a_refusal_of_the_cluster_is_a_noreplicas_error() -> None:
    values = Refusing()
    client = RedisClient(values)
    for words in (
        ["SET", "a", "1"],
        ["GET", "a"],
        ["MGET", "a", "b"],
        ["XADD", "s", "*", "a", "b"],
    ):
        assert (await client.ask(*words)).startswith(b"-NOREPLICAS "), words
    await client.ask("MULTI")
    await client.ask("SET", "a", "1")
    assert (await client.ask("EXEC")).startswith(b"*1\r\n-NOREPLICAS ")


async def test_once_the_cluster_refuses_one_key_the_others_are_not_tried() -> None:
    values = Refusing()
    await RedisClient(values).ask("DEL", *range(5_000))
    assert values.asked <= BATCH_MAX


@pytest.mark.parametrize("database", [0, 3])
async def test_subscribers_hear_what_happens_to_keys(database: int) -> None:
    hub = nobody()
    client, listener = RedisClient(hub=hub), RedisClient(hub=hub)
    await listener.client.subscribe(SubscriptionKind.PATTERN, [b"__key*__:*"])
    await client.ask("SELECT", database)

    async def heard(*words: str) -> list[tuple[str, str]]:
        listener.sent.clear()
        await client.ask(*words)
        return [tuple(message.decode().split("\r\n")[6:9:2]) for message in listener.sent]

    space, event = f"__keyspace@{database}__:a", f"__keyevent@{database}__"
    assert await heard("SET", "a", "1") == [(space, "set"), (f"{event}:set", "a")]
    assert await heard("GET", "a") == []
    assert await heard("EXPIRE", "a", "9") == [(space, "expire"), (f"{event}:expire", "a")]
    assert await heard("DEL", "a") == [(space, "del"), (f"{event}:del", "a")]
    listener.sent.clear()
    client.keyspace.values.on_expired.notify(bytes([database]) + b"a")
    assert b"expired" in listener.sent[0]
