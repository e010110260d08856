"""Large keys keep the guarantees of small ones: a sample of seeds, and stories of past bugs."""

from collections.abc import Sequence

import pytest
import trio

from meshlb.cluster.values.replicated_values import ReplicatedValues
from meshlb.core.consensus.ballots import next_ballot
from meshlb.core.consensus.electorate import Electorate
from meshlb.core.consensus.value import Value, client_check
from meshlb.redis.keys import sweeper
from meshlb.redis.keys.document import encode_part
from meshlb.redis.keys.part_keys import part_key
from meshlb.redis.keys.stream import ChunkName
from tests.sim.keys.plan import Cut, Heal, Plan, Split, Wait, Write, draw_plan
from tests.sim.keys.trial import Trial, run_plan


def filling(key: str) -> Plan:
    writes = (Write(0, key, action, 12, "watched") for action in ("add", "add", "delete"))
    return Plan(1, 2, (Split((0,)), *writes))


def second_partition(key: str) -> Plan:
    made = (Split((0,)), Write(0, key, count=12), Write(0, key), Heal(), Split((0,)))
    return Plan(1, 2, (*made, Write(0, key, "delete"), Write(1, key)))


def both_sides_add(key: str) -> Plan:
    minority = (Split((0,)), Write(0, key, count=4), Write(0, key))
    majority = (Write(1, key), Heal(), Write(1, key, count=4), Write(1, key))
    return Plan(1, 3, (Write(0, key, count=3), *minority, *majority))


def two_minorities_add(key: str) -> Plan:
    writes = (Write(node, key, count=4) for node in (0, 0, 1, 1, 0))
    return Plan(1, 2, (Write(0, key, count=3), Split((0,)), *writes))


def long_partition(key: str) -> Plan:
    return Plan(1, 3, (Write(0, key, count=12), Write(0, key), Split((0,)), Write(0, key), Wait(3)))


def rivals_in_a_minority(key: str, seed: int = 1) -> Plan:
    rivals = Write(0, key, "remove", 12, rival=1)
    writes = (Write(0, key, count=12), Write(0, key, count=12), rivals, Write(0, key))
    return Plan(seed, 5, (Split((0, 1)), *writes))


def missed_last_write(key: str) -> Plan:
    missed = (Write(2, key, count=12), Cut(0, (2, 3, 4), 0.01), Write(2, key), Split((0, 1)))
    rewrites = (Write(0, key, action, 12) for action in ("add", "add", "delete"))
    return Plan(1, 5, (*missed, *rewrites, Wait(3)))


def relayed_parts(key: str) -> Plan:
    relayed = (Cut(0, (2, 3, 4)), Write(0, key, count=12), Write(0, key, count=12), Wait(1))
    return Plan(1, 5, (*relayed, Split((0, 1)), Write(0, key, "delete"), Wait(3), Write(2, key)))


def flapping_voter(key: str) -> Plan:
    expired = (Write(0, key, count=12), Write(0, key), Write(0, key, "expire"))
    return Plan(1, 3, (*expired, Wait(3, restarting=2)))


@pytest.mark.parametrize("seed", range(10))
def test_random_partitions_break_no_guarantee(seed: int) -> None:
    result = run_plan(draw_plan(seed))
    assert result.violation is None, result.plan.replay


@pytest.mark.parametrize(
    "story",
    [
        filling,
        second_partition,
        both_sides_add,
        two_minorities_add,
        long_partition,
        rivals_in_a_minority,
        missed_last_write,
        relayed_parts,
        flapping_voter,
    ],
)
@pytest.mark.parametrize("key", ["hash", "list", "stream"])
def test_a_partition_that_once_broke_large_keys_is_harmless(story, key: str) -> None:
    assert run_plan(story(key)).violation is None


def test_a_sweep_does_not_write_a_key_for_which_an_attempt_has_left_a_promise(monkeypatch) -> None:
    wait = Trial._wait

    async def leave_a_promise(trial: Trial, step: Wait) -> None:
        if len(trial.model.sides) > 1:
            records = trial.cluster.nodes[1].disk.records
            record = records[b"\0hash"]
            records[b"\0hash"] = record._replace(promised=next_ballot(record.promised))
            trial.cluster.client(1).keyspace._parts.sweeper._needed.add(orphan)
            for host in trial.cluster.nodes[1:]:
                host.disk.records[orphan] = record._replace(value=encode_part(b"\0hash", {}))
        await wait(trial, step)
        assert not trial.cluster.nodes[1].values.peek(orphan)

    orphan = part_key(b"\0hash", b"replaced")
    monkeypatch.setattr(Trial, "_wait", leave_a_promise)
    steps = (Write(1, "hash", count=12), Write(1, "hash"), Split((0,)), Write(0, "hash"), Wait(3))
    assert run_plan(Plan(1, 3, steps)).violation is None


def test_flushall_keeps_the_chunks_of_a_stream_that_a_returning_voter_has_yet_to_hand_over(
    monkeypatch,
) -> None:
    async def flush_during_the_heal(trial: Trial, step: Wait) -> None:
        monkeypatch.undo()
        cluster = trial.cluster
        for _ in range(30):
            await cluster.client(0).ask("XADD", "s", "*", "a", 1)
        # The chunks arrive before their stream, as when different voters answer the listings first.
        cluster.loses = lambda source, _, message: source == "n0" and "b'\\x00s'" in repr(message)
        cluster.heal()
        trial.model.heal()
        await trio.sleep(0.5)
        assert await cluster.client(1).ask("FLUSHALL") == b"+OK\r\n"
        cluster.loses = lambda *_: False
        await trio.sleep(5.0)
        reply = await cluster.stranger(2).ask("XRANGE", "s", "-", "+")
        assert reply.startswith((b"*0\r\n", b"*30\r\n")), reply[:80]
        await cluster.client(1).ask("FLUSHALL")

    monkeypatch.setattr(Trial, "_wait", flush_during_the_heal)
    assert run_plan(Plan(1, 3, (Split((0,)), Wait(0)))).violation is None


def test_a_sweep_keeps_the_parts_of_a_key_that_a_returning_voter_has_yet_to_hand_over(
    monkeypatch,
) -> None:
    async def sweep_during_the_heal(trial: Trial, step: Wait) -> None:
        monkeypatch.undo()
        cluster = trial.cluster
        for key in trial._stored_parts(0):  # Only the parts have arrived before the partition.
            for host in cluster.nodes[1:]:
                host.disk.records[key] = cluster.nodes[0].disk.records[key]
        majority_sweeper = cluster.client(1).keyspace._parts.sweeper
        await majority_sweeper.sweep()
        cluster.distances_s["n0"] = 0.1
        cluster.heal()
        trial.model.heal()
        await trio.sleep(0.01)
        assert cluster.nodes[1].values.standing.has_all_voters
        await majority_sweeper.sweep()
        await trio.sleep(3.0)

    monkeypatch.setattr(Trial, "_wait", sweep_during_the_heal)
    steps = (Split((0,)), Write(0, "hash", count=12), Write(0, "hash"), Wait(0))
    assert run_plan(Plan(1, 3, steps)).violation is None


def test_a_sweep_keeps_the_parts_of_a_key_whose_deletion_an_absent_voter_supersedes(
    monkeypatch,
) -> None:
    wait = Trial._wait

    async def cut_off_during_a_deletion(trial: Trial, step: Wait) -> None:
        monkeypatch.undo()
        cluster = trial.cluster
        await wait(trial, Wait(1))  # The majority sees the parts in use.
        await trial._take(Write(0, "hash"))  # The next change needs no Prepare.
        cluster.loses = lambda _, target, __: target == "n0"
        with trio.move_on_after(0.2) as timeout, client_check(lambda: not timeout.cancel_called):
            await cluster.client(0).ask("DEL", "hash")
        assert not cluster.nodes[1].values.peek(b"\0hash")
        cluster.partition([frozenset({0}), frozenset({1, 2})])
        cluster.loses = lambda *_: False
        await trio.sleep(15.0)
        assert await cluster.stranger(0).ask("HSET", "hash", "later", 1) == b":1\r\n"
        length = await cluster.stranger(0).ask("HLEN", "hash")
        await wait(trial, Wait(2))
        cluster.heal()
        await trio.sleep(5.0)
        reply = await cluster.stranger(1).ask("HKEYS", "hash")
        assert reply.startswith(b"*" + length[1:]), reply[:80]
        assert int(length[1:]) > 12
        await trial._take(Write(1, "hash", "delete"))

    monkeypatch.setattr(Trial, "_wait", cut_off_during_a_deletion)
    assert run_plan(Plan(1, 3, (Write(0, "hash", count=12), Wait(0)))).violation is None


def test_the_simulation_finds_parts_that_are_never_removed(monkeypatch) -> None:
    monkeypatch.setattr(sweeper.Sweeper, "note_created", lambda *_: None)
    assert "fills up" in str(run_plan(filling("hash")).violation)


def test_the_simulation_finds_a_minority_that_removes_shared_parts(monkeypatch) -> None:
    standing = ReplicatedValues.standing.fget
    same_epoch = property(lambda values: standing(values)._replace(epoch=1))
    monkeypatch.setattr(ReplicatedValues, "standing", same_epoch)
    monkeypatch.setattr(sweeper.Sweeper, "sweep", sweeper.Sweeper._list_parts)
    assert "unreadable" in str(run_plan(second_partition("hash")).violation)


def test_the_simulation_finds_a_minority_that_does_not_ask_its_peers(monkeypatch) -> None:
    async def peek_alone(values: ReplicatedValues, key: bytes) -> Sequence[Value]:
        return values.peek(key)

    plans = [rivals_in_a_minority("list", seed) for seed in range(3)]
    assert [run_plan(plan).violation for plan in plans] == [None] * 3
    monkeypatch.setattr(ReplicatedValues, "peek_with_peers", peek_alone)
    assert any("unreadable" in str(run_plan(plan).violation) for plan in plans)


def test_the_simulation_finds_a_minority_that_overlooks_its_relay(monkeypatch) -> None:
    monkeypatch.setattr(Electorate, "has_relay", False)
    assert "unreadable" in str(run_plan(relayed_parts("hash")).violation)


def test_the_simulation_finds_a_name_that_stands_for_two_chunks(monkeypatch) -> None:
    monkeypatch.setattr(ChunkName, "matches", lambda name, entries: True)
    assert "wrong entries" in str(run_plan(two_minorities_add("stream")).violation)


def test_the_simulation_finds_a_sweep_that_writes(monkeypatch) -> None:
    async def rewrite_keys(self: sweeper.Sweeper) -> None:
        if self._values.standing.is_final:
            await self._values.change(b"\0hash", lambda value: (value._replace(), None))

    monkeypatch.setattr(sweeper.Sweeper, "sweep", rewrite_keys)
    assert "is lost" in str(run_plan(long_partition("hash")).violation)
