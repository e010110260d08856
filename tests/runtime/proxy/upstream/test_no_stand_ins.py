"""A shared key gets the backend of its pin or none, and a choice counts while it is claimed."""

from collections import Counter

import pytest
import trio

from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.routing.rigs import ANN, HEADER, split, status, weigh

ROOM = '{ by = "header", name = "X-Key", shared = true }'


def keep_pins(rig: Rig) -> None:
    """Answer each move with the pin that it rejects, as a member does that holds it back."""
    claim = rig.table.claim

    async def claim_without_moving(proposal):
        return rig.table.pins.get(proposal.key) or await claim(proposal)

    rig.table.claim = claim_without_moving


@pytest.mark.parametrize("other", ["backup = true", "backup = true\nsticky = false"])
async def test_no_other_backend_stands_in(tmp_path, other):
    pool = f"sticky = [{ROOM}]"
    async with scripted(tmp_path, "s1", "s2", pool=pool, own={"s2": other}) as rig:
        client, _ = await rig.answered(ANN, b"s1", b"Connection: close")
        keep_pins(rig)
        rig.backend("s1").set_healthy(False)
        assert await status(client, ANN) == 503


async def test_no_other_pool_of_a_split_stands_in(tmp_path):
    async with split(tmp_path, ROOM) as rig:
        client = await rig.client()
        assert await status(client, ANN) == 200
        keep_pins(rig)
        weigh(rig, app=1, canary=1)
        rig.backend(pool="canary").set_healthy(False)
        assert await status(client, ANN) == 503


async def test_least_connections_counts_the_claims_that_are_under_way(tmp_path):
    pool = f'balance = "least-connections"\nsticky = [{HEADER}]'
    async with scripted(tmp_path, "s1", "s2", pool=pool) as rig:
        rig.backend("s1").peer_connections = 2
        rig.table.answers = trio.Event()
        for number in range(8):
            await rig.exchange(get(b"/", b"X-Key: %d" % number))
        await eventually(lambda: len(rig.table.claims) == 8)
        assert Counter(each.backend for each in rig.table.claims) == {"s1": 3, "s2": 5}
        rig.table.refuses = True
        rig.table.answers.set()
        await eventually(lambda: rig.backend("s2").load == 0)
