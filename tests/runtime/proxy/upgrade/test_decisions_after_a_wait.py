"""A decision that has waited for the stick table is made for the time at which the wait ends.

Otherwise it follows a pin that has expired meanwhile, and neither renews nor replaces that pin.
"""

from trio.testing import MockClock

from tests.runtime.proxy.messages import get, ok, post
from tests.runtime.proxy.rig import Rig, scripted, tcp
from tests.runtime.proxy.routing.rigs import ANN, split, status
from tests.runtime.proxy.sticky import BY_ADDRESS, BY_HEADER, KEYED

TTL = 'ttl = "8s"'
BEYOND_TTL_S = 20


async def fail_upgrade_slowly(rig: Rig, clock: MockClock) -> None:
    """Leave a look-up in the paused table open beyond the `ttl`, and then use the table again."""
    await rig.plane.stick_table.take_queries()
    clock.jump(BEYOND_TTL_S)
    rig.plane.use_table(rig.table, rig.table.now)


def live_pins(rig: Rig) -> list[str]:
    return [pin.backend for pin in rig.table.pins.values() if pin.is_live(rig.table.now())]


async def test_a_tcp_client_whose_pin_expires_during_an_upgrade_is_pinned(tmp_path, unhurried):
    async with tcp(tmp_path, sticky=f"{BY_ADDRESS}\n{TTL}") as rig:
        first, backend = await rig.exchange(b"x"), await rig.accept()
        await first.close()
        await backend.close()
        await rig.settled()
        rig.plane.pause_table()
        await rig.exchange(b"x")
        await fail_upgrade_slowly(rig, unhurried)
        await rig.accept()
        assert live_pins(rig) == ["s1"]


async def test_a_request_whose_pin_expires_during_an_upgrade_is_pinned(tmp_path, unhurried):
    async with scripted(tmp_path, sticky=f"{BY_HEADER}\n{TTL}") as rig:
        client, backend = await rig.answered(get(b"/", KEYED))
        rig.plane.pause_table()
        await client.say(get(b"/", KEYED))
        await fail_upgrade_slowly(rig, unhurried)
        await backend.message()
        assert live_pins(rig) == ["s1"]
        await backend.answer(client)


async def test_a_split_asks_the_cluster_if_the_pin_expires_during_an_upgrade(tmp_path, unhurried):
    async with split(tmp_path, f'{{ by = "header", name = "X-Key", {TTL} }}') as rig:
        client = await rig.client()
        await status(client, ANN)
        pinned = live_pins(rig)
        rig.plane.pause_table()
        await client.say(ANN)
        await fail_upgrade_slowly(rig, unhurried)
        await client.message()
        assert live_pins(rig) == pinned


async def test_an_id_whose_pin_expires_during_an_upgrade_is_asked_about(tmp_path, unhurried):
    async with scripted(tmp_path, sticky=f'{BY_HEADER}\nlearn = "id"\n{TTL}') as rig:
        client, backend = await rig.asked(post(b"{}"))
        await backend.say(ok(b'{"id": "k"}', b"Content-Type: application/json"))
        await client.message()
        assert live_pins(rig) == ["s1"]
        rig.table.claims.clear()
        rig.plane.pause_table()
        await client.say(get(b"/", KEYED))
        await fail_upgrade_slowly(rig, unhurried)
        await backend.message()
        assert rig.table.claims, "another node may have kept the session alive"
        await backend.answer(client)
