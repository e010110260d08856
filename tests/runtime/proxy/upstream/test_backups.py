"""Who is served by a backup for a moment, and where he goes then."""

import pytest

from meshlb.core.pins.pin import Pin
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import scripted
from tests.runtime.proxy.sticky import BY_COOKIE


@pytest.mark.parametrize("is_known", [True, False])
async def test_a_client_leaves_the_backup_as_soon_as_its_backend_is_back(
    tmp_path, is_known, unhurried
):
    own = {"s2": "backup = true\nsticky = false"}
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE, own=own) as rig:
        client = await rig.exchange(get())
        backend = await rig.accept_request("s1")
        await backend.say(ok(b"s1", b"Connection: close"))
        cookie = (await client.message())["Set-Cookie"].partition(b";")[0]
        asked = get(b"/", b"Cookie: " + cookie)
        if is_known:  # Its decision is remembered by then.
            await client.say(asked)
            backend = await rig.accept_request("s1")
            await backend.answer(client, b"s1", b"Connection: close")
        rig.origins["s1"].close()
        for _ in range(2):  # Nobody has probed it yet.
            await client.say(asked)
            sorry = await rig.accept_request("s2")
            await sorry.answer(client, b"sorry", b"Connection: close")
        rig.origins["s1"].open()
        for _ in range(2):
            await client.say(asked)
            backend = await rig.accept_request("s1")
            await backend.answer(client, b"s1", b"Connection: close")
        (pin,) = rig.table.pins.values()
        assert isinstance(pin, Pin)
        assert (pin.backend, pin.epoch) == ("s1", 0)
