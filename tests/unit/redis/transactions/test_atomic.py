"""Requests of one client that are made one change, or else wait for each other."""

from collections.abc import Sequence

import pytest
import trio

from meshlb.core.consensus.value import DECISION_PREFIX, Ballot, Change, Value, VersionedAnswer
from meshlb.errors import NoMajorityError, RedisLimit, StoreFullError, ValuesError
from meshlb.redis.commands.dispatch import COMMANDS
from meshlb.redis.keys.attempts import SLOW_ATTEMPT_S
from meshlb.redis.keys.changes import CommandPlan
from meshlb.redis.protocol.replies import Reply
from meshlb.redis.scripts.limits import OUTPUT_BYTES_MAX
from meshlb.redis.transactions import atomic
from meshlb.redis.transactions.atomic import (
    ATTEMPTS_MAX,
    COMBINED_ATTEMPTS_MAX,
    COMBINED_BYTES_MAX,
    OPTIMISTIC_ATTEMPTS_MAX,
    READ_BATCH_MAX,
    execute_pipelined,
    execute_without_snapshot,
    run_transaction,
)
from meshlb.redis.transactions.multi_key_commit import (
    RENEW_EVERY_S,
    RENEWALS_MAX,
    UNDECIDED_S_MAX,
    _pack_intent,
    _WriteIntent,
)
from meshlb.redis.transactions.snapshot import HELD_LOCKS_MAX
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory


def plan(words: str) -> CommandPlan:
    name, *arguments = words.encode().split()
    make = COMMANDS[name.decode()].plan
    assert make is not None
    return make(arguments)


async def replies_to(values: ValuesInMemory, *requests: str) -> list[Sequence[Reply]]:
    """As they are told: those of one change together."""
    told: list[Sequence[Reply]] = []

    async def tell(replies: Sequence[Reply]) -> None:
        told.append(replies)

    await execute_pipelined(RedisClient(values).keyspace, [*map(plan, requests)], tell)
    return told


class Busy(ValuesInMemory):
    """Somebody else writes each key as soon as it has been read."""

    looks = 0

    async def fetch(self, key: bytes) -> VersionedAnswer[Value | None]:
        seen = await super().fetch(key)
        self.looks += 1
        self._do(key, lambda present: (present and Value(*present), None))
        return seen


class Full(ValuesInMemory):
    """Has no room for the key `a`."""

    def _do[T](self, key: bytes, change: Change[T], since: Ballot | None = None) -> T:
        if key == b"\0a" and change(None)[0] is not None:
            raise StoreFullError
        return super()._do(key, change, since)


async def test_requests_about_different_keys_are_one_change() -> None:
    (replies,) = await replies_to(ValuesInMemory(), "INCR a", "INCR b", "INCR a", "GET b")
    assert replies == [1, 1, 2, b"1"]


async def test_after_repeated_conflicts_requests_run_one_at_a_time() -> None:
    values = Busy()
    await RedisClient(values).ask("SET", "a", 10)
    assert await replies_to(values, "INCR a", "GET b", "INCR a") == [[11], [None], [12]]
    assert values.looks == 2 * COMBINED_ATTEMPTS_MAX


async def test_large_keys_wait_for_the_client_to_read_the_replies_before(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    values = ValuesInMemory()
    await RedisClient(values).ask("SET", "a", bytes(1_000))
    monkeypatch.setattr(atomic, "COMBINED_BYTES_MAX", 3_100)
    assert len(await replies_to(values, *["INCR n", "STRLEN a"] * 3)) == 1
    assert len(await replies_to(values, *["INCR n", "STRLEN a"] * 4)) == 8


class Claimed(ValuesInMemory):
    """The key `a` is claimed by somebody else for a moment, whenever it is about to be changed."""

    claims = 0

    def _do[T](self, key: bytes, change: Change[T], since: Ballot | None = None) -> T:
        if key == b"\0a" and self.claims:
            self.claims -= 1
            other = _pack_intent(_WriteIntent(bytes(16), Value(b"x"), None))
            return change(other)[1]
        return super()._do(key, change, since)


async def test_a_key_claimed_by_another_client_delays_the_requests_behind_it() -> None:
    values = Claimed()
    values.claims = 1
    assert await replies_to(values, "INCR b", "INCR a", "INCR b", "INCR c") == [[1, 1, 2, 1]]
    assert await replies_to(values, "GET a", "GET b", "GET c") == [[b"1", b"2", b"1"]]


async def test_writes_of_different_keys_look_at_none_of_them_before() -> None:
    values = Busy()
    assert await replies_to(values, "INCR a", "SET b 1", "DEL c", "INCR b") == [[1, "OK", 0, 2]]
    assert not values.looks


async def test_writes_that_get_large_values_back_wait_for_the_client_to_read_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    values = ValuesInMemory()
    await RedisClient(values).ask("MSET", "a", bytes(1_000), "b", bytes(1_000))
    monkeypatch.setattr(atomic, "COMBINED_BYTES_MAX", 1_500)
    assert await replies_to(values, "GETDEL a", "GETDEL b") == [[bytes(1_000)]] * 2


async def test_a_full_store_refuses_only_commands_that_need_room() -> None:
    refused, *others = await replies_to(Full(), "SET a 1", "SET b 2", "DEL c")
    assert str(refused[0]).startswith("OOM")
    assert others == [["OK"], [0]]


class Unconfirmed(ValuesInMemory):
    """Stores the first decision on a commit, but reports `error` instead of confirming it."""

    error: ValuesError | None = None

    def _do[T](self, key: bytes, change: Change[T], since: Ballot | None = None) -> T:
        answer = super()._do(key, change, since)
        if key.startswith(DECISION_PREFIX) and (error := self.error):
            self.error = None
            raise error
        return answer


@pytest.mark.parametrize("last", ["INCR b", "SUNIONSTORE b none"])
@pytest.mark.parametrize(
    "error",
    [
        NoMajorityError("too few members answer; the change may still take effect"),
        ValuesError("MISCONF", "this node is too slow to vote; the change may still take effect"),
    ],
)
async def test_requests_whose_outcome_is_unknown_do_not_run_again(error, last: str) -> None:
    values = Unconfirmed()
    values.error = error
    replies = await replies_to(values, "INCR a", last)
    assert await RedisClient(values).texts("GET", "a") == ["1"]
    assert replies == [[f"{error.code} {error}"] * 2]


class Overloaded(ValuesInMemory):
    """Refuses the first change of the key `a`, because too many commands are waiting."""

    has_refused = False

    def _do[T](self, key: bytes, change: Change[T], since: Ballot | None = None) -> T:
        if key == b"\0a" and not self.has_refused:
            self.has_refused = True
            raise ValuesError("BUSY", "too many commands are already waiting; try again")
        return super()._do(key, change, since)


@pytest.mark.parametrize(("last", "reply"), [("INCR b", 1), ("SUNIONSTORE b none", 0)])
async def test_combined_requests_run_separately_after_busy(last: str, reply: int) -> None:
    values = Overloaded()
    batches = await replies_to(values, "INCR a", last)
    assert values.has_refused
    assert [each for batch in batches for each in batch] == [1, reply]


async def test_a_pipeline_on_more_keys_than_are_read_at_once_counts_each_key_once() -> None:
    values, count = ValuesInMemory(), READ_BATCH_MAX
    await RedisClient(values).ask("SET", "large", bytes(COMBINED_BYTES_MAX // 100))
    small = [f"INCR {number}" for number in range(count)]
    assert len(await replies_to(values, *small, *["STRLEN large"] * 60)) == 1
    assert len(await replies_to(values, *small, *["STRLEN large"] * 101)) > 1


async def test_changes_that_could_return_too_much_are_not_made_at_once() -> None:
    client = RedisClient()
    await client.ask("SET", "large", bytes(COMBINED_BYTES_MAX // 100))
    plans = [plan("INCR n"), plan("APPEND large x"), *[plan("STRLEN large")] * 100]
    assert await execute_without_snapshot(client.keyspace, plans) is None


async def test_a_transaction_that_always_conflicts_is_given_up(autojump_clock) -> None:
    values, attempts = ValuesInMemory(), []
    other = RedisClient(values)

    async def work(copy):
        attempts.append(await copy.execute_grouped_by_key([plan("INCR a")]))
        assert len(attempts) <= ATTEMPTS_MAX
        await other.ask("INCR", "a")

    with pytest.raises(ValuesError, match="keep changing") as refusal:
        await run_transaction(RedisClient(values).keyspace, work)
    assert refusal.value.limit is RedisLimit.CONFLICTS


async def test_a_transaction_that_keeps_losing_claims_its_keys_and_succeeds(autojump_clock) -> None:
    attempts = []

    async def work(copy):
        attempts.append(await copy.execute_grouped_by_key([plan("INCR a")]))

    client = RedisClient(Busy())
    await client.ask("SET", "a", 1)
    await run_transaction(client.keyspace, work, [(0, b"a")])
    assert len(attempts) == OPTIMISTIC_ATTEMPTS_MAX + 1


@pytest.mark.parametrize(("size_bytes", "attempt_count"), [(1, 2), (600_000, 3)])
async def test_a_slow_transaction_locks_its_keys_after_one_conflict_if_they_fit_into_a_lock(
    size_bytes: int, attempt_count: int, autojump_clock
) -> None:
    values, locked = ValuesInMemory(), []
    other = RedisClient(values)
    await other.ask("SET", "a", "x" * size_bytes)

    async def work(copy):
        await copy.execute(plan("SET a short"))
        await trio.sleep(2 * SLOW_ATTEMPT_S)
        locked.append(copy.values.version_of(b"\0a").version is None)
        if not locked[-1] and len(locked) < 3:
            await other.ask("APPEND", "a", "x")

    await run_transaction(RedisClient(values).keyspace, work, [(0, b"a")])
    assert len(locked) == attempt_count


def is_locked(snapshot) -> bool:
    return snapshot.values.version_of(b"\0a").version is None


@pytest.mark.parametrize("key_count", [HELD_LOCKS_MAX, HELD_LOCKS_MAX + 1])
async def test_a_slow_transaction_locks_early_only_if_it_has_few_keys(
    key_count: int, autojump_clock
) -> None:
    values, locked = ValuesInMemory(), []

    async def work(snapshot):
        await snapshot.execute(plan("INCR a"))
        await trio.sleep(2 * SLOW_ATTEMPT_S)
        locked.append(is_locked(snapshot))
        if len(locked) == 1:
            await RedisClient(values).ask("INCR", "a")

    keys = [(0, b"a" * length) for length in range(1, key_count + 1)]
    await run_transaction(RedisClient(values).keyspace, work, keys)
    assert locked == [False, key_count == HELD_LOCKS_MAX]


@pytest.mark.parametrize(
    ("run_s", "expected"),
    [
        (3 * UNDECIDED_S_MAX, [False, True]),
        (RENEWALS_MAX * RENEW_EVERY_S + 2 * UNDECIDED_S_MAX, [False, True, False]),
    ],
    ids=["renewed", "too slow for a lock"],
)
async def test_a_reader_does_not_make_a_slow_transaction_fail(
    run_s: float, expected: list[bool], autojump_clock
) -> None:
    values, locked = ValuesInMemory(), []
    other = RedisClient(values)

    async def work(snapshot):
        await snapshot.execute(plan("INCR a"))
        locked.append(is_locked(snapshot))
        nursery.start_soon(other.ask, "INCR" if len(locked) == 1 else "GET", "a")
        await trio.sleep(run_s)

    async with trio.open_nursery() as nursery:
        await run_transaction(RedisClient(values).keyspace, work, [(0, b"a")])
    assert locked == expected
    assert await other.texts("GET", "a") == ["2"]


async def test_a_transaction_that_fails_releases_its_renewed_locks(autojump_clock) -> None:
    values = ValuesInMemory()

    async def work(snapshot):
        await trio.sleep(UNDECIDED_S_MAX)
        assert values.stored
        raise NoMajorityError("no majority")

    with pytest.raises(NoMajorityError):
        await run_transaction(RedisClient(values).keyspace, work, [(0, b"a")], has_lost_slowly=True)
    await trio.sleep(RENEW_EVERY_S / 2)
    assert not values.stored


async def test_transactions_that_wait_for_each_others_locks_stop_renewing(autojump_clock) -> None:
    values, lock_writes = ValuesInMemory(), []
    keyspaces = [RedisClient(values).keyspace for _ in range(2)]
    values.on_stored.subscribe(lock_writes.append)

    async def run(keyspace, own: str, other: str) -> None:
        async def work(snapshot):
            await trio.sleep(RENEW_EVERY_S / 2)
            await snapshot.execute(plan(f"GET {other}"))
            await snapshot.execute(plan(f"INCR {own}"))

        await run_transaction(keyspace, work, [(0, own.encode())], has_lost_slowly=True)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run, keyspaces[0], "a", "b")
        nursery.start_soon(run, keyspaces[1], "b", "a")
    assert lock_writes.count(b"\0a") < RENEWALS_MAX / 2
    assert await RedisClient(values).texts("MGET", "a", "b") == ["1", "1"]


class SlowReads(ValuesInMemory):
    """Takes a third of the time between two renewals for each read."""

    async def fetch(self, key: bytes) -> VersionedAnswer[Value | None]:
        await trio.sleep(RENEW_EVERY_S / 3.1)
        return await super().fetch(key)


async def test_a_transaction_that_keeps_reading_other_keys_keeps_its_locks(autojump_clock) -> None:
    values, locked = SlowReads(), []
    other = RedisClient(values)

    async def work(snapshot):
        locked.append(is_locked(snapshot))
        nursery.start_soon(other.ask, "GET", "a")
        for number in range(30):
            await snapshot.prefetch([b"%d" % number])
        await snapshot.execute(plan("INCR a"))

    async with trio.open_nursery() as nursery:
        await run_transaction(RedisClient(values).keyspace, work, [(0, b"a")], has_lost_slowly=True)
    assert locked == [True]


@pytest.mark.parametrize(
    "write", [("HSET", "k", "f"), ("SADD", "k"), ("ZADD", "k", 1), ("RPUSH", "k")], ids=str
)
async def test_a_collection_is_divided_if_it_does_not_fit_next_to_the_string_that_it_replaces(
    write: tuple[str | int, ...],
) -> None:
    client, element = RedisClient(), "e" * 12_000
    await client.ask("SET", "k", "x" * 1_040_000)
    for words in [("WATCH", "k"), ("MULTI",), ("DEL", "k"), (*write, element), ("INCR", "n")]:
        await client.ask(*words)
    assert await client.ask("EXEC") == b"*3\r\n:1\r\n:1\r\n:1\r\n"
    reads = {"HSET": "HVALS k", "SADD": "SMEMBERS k", "ZADD": "ZRANGE k 0 0", "RPUSH": "LPOP k"}
    assert await client.texts(*reads[write[0]].split()) == [element]


class Limited(ValuesInMemory):
    """Values with a `max_value` of 1,000 bytes, beyond which they raise `refusal`."""

    refusal: ValuesError

    def _do[T](self, key: bytes, change: Change[T], since: Ballot | None = None) -> T:
        value, _ = change(self._live(key))
        if value is not None and len(value.data) > 1_000:
            raise self.refusal
        return super()._do(key, change, since)


@pytest.mark.parametrize(
    "refusal", [StoreFullError(), ValuesError("ERR", "too large", limit=RedisLimit.VALUE)]
)
@pytest.mark.parametrize(
    ("old_bytes", "names", "command"),
    [(600, b"ab", "GET b"), (600, b"ab", "SET b short"), (300, b"b", "SET b " + "x" * 800)],
    ids=["read", "write", "only the commit is refused"],
)
async def test_a_slow_transaction_continues_without_locks_if_they_are_refused(
    refusal: ValuesError, old_bytes: int, names: bytes, command: str, autojump_clock
) -> None:
    values, runs = Limited(), []
    values.refusal = refusal
    other = RedisClient(values)
    await other.ask("SET", "b", "x" * old_bytes)
    keys = [(0, bytes([name])) for name in names]

    async def work(snapshot):
        runs.append(await snapshot.execute(plan(command)))
        await trio.sleep(2 * SLOW_ATTEMPT_S)
        if len(runs) == 1:
            await other.ask("APPEND", "b", "x")

    await run_transaction(RedisClient(values).keyspace, work, keys)
    await trio.sleep(1)
    assert values.stored.keys() == {b"\0b"}, "no lock is left, and none had to be aborted"


@pytest.mark.parametrize("keys", ["1 a", "2 a b", "1 {}"])
async def test_pipelined_scripts_with_too_much_output_are_answered_one_by_one(keys: str) -> None:
    piece_bytes, sizes = OUTPUT_BYTES_MAX // 8, []

    async def send(replies: Sequence[Reply]) -> None:
        sizes.append([len(reply) for reply in replies])

    plans = [plan(f"EVAL return('x'):rep({piece_bytes}) {keys.format(n)}") for n in range(9)]
    await execute_pipelined(RedisClient().keyspace, plans, send)
    assert sizes == [[piece_bytes]] * 9
