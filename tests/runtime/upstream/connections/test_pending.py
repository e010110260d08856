"""A CONNECT is answered only once its destination has accepted the connection."""

import pytest

from meshlb.proxy.listeners.forward_proxy import CONNECT_RESPONSE
from tests.runtime.proxy.listeners.forward_proxy import Names, connect, forwarding
from tests.runtime.proxy.rig import eventually

ALLOW = '["127.0.0.1:PORT"]'


@pytest.mark.parametrize("is_refused", [False, True])
async def test_a_client_waits_for_its_destination_and_loses_no_byte(tmp_path, is_refused):
    async with forwarding(tmp_path, Names(), ALLOW) as rig:
        with rig.swallowing("there"):
            client = await rig.exchange(connect(rig, "127.0.0.1") + b"one")
            await eventually(lambda: rig.plane.stats.counters.connects == 1)
            await client.say(b"two")
        if is_refused:
            await eventually(lambda: rig.plane.stats.counters.connect_failures > 0)
        assert not client.has_news()
        rig.origins["there"].open()
        await client.hear(CONNECT_RESPONSE)
        await (await rig.accept("there")).hear(b"onetwo")


async def test_the_attempt_ends_when_its_client_is_gone(tmp_path):
    async with forwarding(tmp_path, Names(), ALLOW) as rig:
        with rig.swallowing("there"):
            client = await rig.exchange(connect(rig, "127.0.0.1"))
            await rig.settled(clients=1, descriptors=2)
            client.reset()
            await rig.settled()
        assert rig.plane.stats.counters.connects == 1
