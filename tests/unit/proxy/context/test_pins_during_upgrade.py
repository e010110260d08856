"""A data plane's table while it is paused, and another process that answers its queries."""

import msgpack
import pytest
import trio
import trio.testing

from meshlb.core.pins.pin import FETCH_BACKEND, Proposal
from meshlb.errors import NoQuorumError
from meshlb.model import BackendName, KeySource, PoolName, SessionKey
from meshlb.proxy.context.pins_during_upgrade import QUERIES_MAX, PinsDuringUpgrade
from meshlb.workers.upgrade.pin_queries import (
    answer_queries,
    deliver_answers,
    pack_queries,
    unpack_queries,
)
from tests.runtime.proxy.rig import DictTable

KEY, OTHER = SessionKey(bytes(16)), SessionKey(b"o" * 16)


def proposal(backend: str = "s1", key: SessionKey = KEY) -> Proposal:
    return Proposal(key, PoolName("app"), BackendName(backend), KeySource.HEADER, 60.0, None)


def plane_table(table: DictTable, *, is_paused: bool = False) -> PinsDuringUpgrade:
    made = PinsDuringUpgrade(table, table.now)
    if is_paused:
        made.pause()
    return made


def sent(facts: list) -> list:
    return msgpack.unpackb(msgpack.packb(facts))


async def relay(old: PinsDuringUpgrade, new: PinsDuringUpgrade) -> None:
    while True:
        queries = unpack_queries(sent(pack_queries(await old.take_queries())))
        deliver_answers(old, sent(await answer_queries(new, queries)))


@pytest.fixture
async def theirs() -> DictTable:
    return DictTable()


@pytest.fixture
async def old(nursery: trio.Nursery, theirs: DictTable) -> PinsDuringUpgrade:
    paused = plane_table(DictTable(), is_paused=True)
    nursery.start_soon(relay, paused, plane_table(theirs))
    return paused


async def test_a_claim_gets_the_pin_that_the_next_process_has(old, theirs):
    first = await theirs.claim(proposal("s2"))
    assert await old.claim(proposal("s1")) == first


async def test_a_claim_that_the_next_process_refuses_is_refused_with_its_reason(old, theirs):
    theirs.refuses = True
    with pytest.raises(NoQuorumError, match="in a minority"):
        await old.claim(proposal())


async def test_a_fetch_reaches_the_table_of_the_next_process(old):
    with pytest.raises(NoQuorumError, match="a single node has no pins to fetch"):
        await old.claim(proposal(FETCH_BACKEND))


async def test_a_release_without_fetches_only_looks_the_key_up(nursery, theirs):
    paused = plane_table(DictTable(), is_paused=True)

    async def relay_to_0_10() -> None:
        while True:
            packed = sent(pack_queries(await paused.take_queries()))
            queries = unpack_queries([query[:5] for query in packed])
            assert [query.proposal for query in queries.values()] == [None], "it would make a pin"
            deliver_answers(paused, sent(await answer_queries(plane_table(theirs), queries)))

    nursery.start_soon(relay_to_0_10)
    with pytest.raises(NoQuorumError):
        await paused.claim(proposal(FETCH_BACKEND))
    pin = await theirs.claim(proposal())
    assert await paused.claim(proposal(FETCH_BACKEND)) == pin


async def test_a_decision_gets_the_time_at_which_its_wait_has_ended(nursery, autojump_clock):
    table = DictTable()
    pin = await table.claim(proposal())
    paused = plane_table(table, is_paused=True)

    async def fail_upgrade() -> None:
        await trio.sleep(pin.expires_at - table.now() + 1)
        paused.use(table, table.now)

    nursery.start_soon(fail_upgrade)
    assert await paused.call_with_lookups(lambda now: paused.look_up(KEY, now)) is None, (
        "it has expired"
    )


async def test_a_pin_that_expires_while_the_next_is_fetched_is_not_found(nursery, autojump_clock):
    table = DictTable()
    pin = await table.claim(proposal())
    paused = plane_table(table, is_paused=True)

    async def answer_slowly() -> None:
        paused.deliver_answer(*await paused.take_queries(), pin)
        (second,) = await paused.take_queries()
        await trio.sleep(pin.expires_at - table.now() + 1)
        paused.deliver_answer(second, None)

    nursery.start_soon(answer_slowly)
    found = await paused.call_with_lookups(
        lambda now: [paused.look_up(key, now) for key in (KEY, OTHER)]
    )
    assert found == [None, None]


async def test_a_decision_finds_the_pins_of_all_keys_that_it_looks_up(old, theirs):
    pin = await theirs.claim(proposal(key=OTHER))
    found = await old.call_with_lookups(lambda now: [old.look_up(key, now) for key in (KEY, OTHER)])
    assert found == [None, pin]
    assert old.look_up(OTHER, 0) is None, "outside of a decision, nothing is known"


async def test_the_pin_of_a_cookie_is_stored_by_the_next_process(old, theirs):
    assert old.create_unclaimed(proposal(), epoch=3).backend == "s1"
    await trio.testing.wait_all_tasks_blocked()
    assert theirs.pins[KEY].epoch == 3


async def test_questions_pass_through_a_process_that_is_being_upgraded_itself(nursery, old, theirs):
    oldest = plane_table(DictTable(), is_paused=True)
    nursery.start_soon(relay, oldest, old)
    assert await oldest.claim(proposal()) == theirs.pins[KEY]


async def test_a_claim_is_resent_after_a_reconnect_and_answered_once():
    table, answers = plane_table(DictTable(), is_paused=True), []
    table.claim_soon(proposal(), answers.append)
    lost = await table.take_queries()
    table.resubmit_pending()
    assert await table.take_queries() == lost
    for _ in range(2):
        table.deliver_answer(*lost, NoQuorumError("no"))
    assert len(answers) == 1


async def test_a_claim_beyond_the_limit_of_open_questions_is_refused():
    table, answers = plane_table(DictTable(), is_paused=True), []
    for _ in range(QUERIES_MAX + 1):
        table.claim_soon(proposal(), answers.append)
    assert [type(each) for each in answers] == [NoQuorumError]


async def test_a_use_during_the_pause_is_recorded_if_the_upgrade_fails() -> None:
    table = DictTable()
    pin = await table.claim(proposal())
    paused = plane_table(table, is_paused=True)
    paused.touch(KEY, pin, 600.0)
    paused.use(table, table.now)
    assert table.pins[KEY].expires_at > pin.expires_at + 500
    assert not paused.take_touches()
