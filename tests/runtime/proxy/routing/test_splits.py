"""A route that splits, in a running data plane: what the choice of a pool has to wait for."""

import pytest
import trio

from meshlb.native import is_compiled
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import Rig, eventually
from tests.runtime.proxy.routing.rigs import ANN, COOKIE, HEADER, split, status, weigh


def answered(rig: Rig) -> dict[str, int]:
    """Return the number of responses with status 200 by pool, as the metrics have it."""
    counted = rig.tally.requests.items()
    return {name.partition("/")[0]: each.answered[2] for name, each in counted if each.answered[2]}


@pytest.mark.parametrize("rule", [COOKIE, ""], ids=["first visits", "without sessions"])
async def test_requests_without_a_key_follow_new_weights_at_once(tmp_path, rule):
    async with split(tmp_path, rule) as rig:
        client = await rig.client()
        for weights in ({"app": 0, "canary": 1}, {"app": 1, "canary": 0}) * 2:
            weigh(rig, **weights)
            for _ in range(10):
                await status(client, get())
        assert answered(rig) == {"app": 20, "canary": 20}


async def test_the_compiled_part_carries_a_session_until_a_rollback_moves_it(tmp_path):
    async with split(tmp_path, HEADER) as rig:
        client = await rig.client()
        await status(client, ANN)
        for moves_sessions in (False, True):
            weigh(rig, app=1, canary=0, moves_sessions=moves_sessions)
            for _ in range(5):
                await status(client, ANN)
        assert answered(rig) == {"canary": 6, "app": 5}
        assert rig.tally.by_python.total() == (2 if is_compiled() else 11)


async def test_no_pool_gets_a_new_key_without_agreement_in_strict_mode(tmp_path):
    async with split(tmp_path, HEADER) as rig:
        rig.table.refuses = True
        assert await status(await rig.client(), ANN) == 503
        assert [claim.backend for claim in rig.table.claims] == ["@pool:canary"]


async def test_a_session_keeps_its_pool_while_an_upgrade_has_paused_the_table(tmp_path):
    async with split(tmp_path, HEADER) as rig:
        client = await rig.client()
        await status(client, ANN)
        for key in [key for key, pin in rig.table.pins.items() if pin.backend != "s1"]:
            del rig.table.pins[key]
        weigh(rig, app=1, canary=0)
        rig.plane.pause_table()
        await client.say(ANN)
        await rig.plane.stick_table.take_queries()
        rig.plane.use_table(rig.table, rig.table.now)
        await client.message()
        assert answered(rig) == {"canary": 2}


async def test_a_client_that_leaves_during_the_claim_reaches_no_backend(tmp_path):
    async with split(tmp_path, HEADER) as rig:
        rig.table.answers = trio.Event()
        client = await rig.exchange(ANN)
        await eventually(lambda: bool(rig.table.claims))
        client.reset()
        await rig.settled()
        rig.table.answers.set()
        assert await status(await rig.client(), get(b"/", b"X-Key: bob")) == 200
        assert answered(rig) == {"canary": 1}


async def test_a_limit_counts_a_session_of_any_pool_and_refuses_for_none(tmp_path):
    limit = 'limit = { requests = 2, per = "1d", by = "session" }'
    async with split(tmp_path, HEADER, limit) as rig:
        client = await rig.client()
        # The first request counts for the client's address, because it has no session yet.
        assert [await status(client, ANN) for _ in range(4)] == [200, 200, 200, 429]
        assert rig.tally.requests["/"].answered[4] == 1
