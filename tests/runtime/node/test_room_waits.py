"""When a node answers the claim of a room that has moved."""

from dataclasses import replace

import pytest
import trio

from meshlb.core.pins.pin import Proposal
from meshlb.model import KeySource
from meshlb.node.room_waits import REVIEW_EVERY_S, RoomWaits
from tests.runtime.proxy.rig import eventually, scripted

ROOMS = 'sticky = [{ by = "url-path", shared = true, save_time = "30s" }]'
AT_S1 = Proposal(bytes(16), "app", "s1", KeySource.PATH, 600.0, None, is_shared=True)
AT_S2 = replace(AT_S1, backend="s2")


@pytest.mark.parametrize("has_crashed", [False, True])
async def test_a_room_waits_unless_its_old_server_has_crashed_or_gets_it_back(
    tmp_path, has_crashed
):
    async with scripted(tmp_path, "s1", "s2", sticky=ROOMS) as rig, trio.open_nursery() as nursery:
        waits, answers = RoomWaits(rig.plane), []
        nursery.start_soon(waits.run)
        moved = rig.table.pins[AT_S1.key] = rig.table.pin(AT_S2, 1)
        waits.note_move(AT_S1.key, rig.table.pin(AT_S1, 0), moved)
        waits.claim(rig.table.claim_soon, AT_S2, answers.append)
        if has_crashed:
            rig.origins["s1"].close()
        else:
            await trio.sleep(3 * REVIEW_EVERY_S)
            assert not answers
            rig.table.pins[AT_S1.key] = rig.table.pin(AT_S1, 2)
        await eventually(lambda: bool(answers))
        assert answers[0].backend == ("s2" if has_crashed else "s1")
        nursery.cancel_scope.cancel()
