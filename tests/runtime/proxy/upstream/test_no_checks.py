"""With `health = false`, backends get no probes, and clients still leave a dead one."""

import pytest
import trio

from meshlb.config.changes import differences
from meshlb.config.loader import load
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.sticky import BY_HEADER, KEYED, served

CHECK = 'interval = "10m"\ntimeout = "1m"\nrise = 5'
TURNED_OFF = (("[pool.app.health]\n" + CHECK, ""), ("[pool.app]", "[pool.app]\nhealth = false"))


def pinned_to(rig: Rig) -> list[str]:
    return [pin.backend for pin in rig.table.pins.values()]


async def test_a_backend_that_is_down_comes_up_when_the_checks_are_turned_off(tmp_path, unhurried):
    async with scripted(tmp_path, health=CHECK) as rig:
        checked = rig.config.read_text()
        rig.origins["s1"].close()
        await rig.reload(("rise = 5", "rise = 5\nfall = 1"))
        await eventually(lambda: not rig.backend().healthy)
        rig.config.write_text(checked)
        before = load(rig.config)

        await rig.reload(*TURNED_OFF)
        assert [each.description for each in differences(before, load(rig.config))] == [
            "turned off"
        ]
        await eventually(lambda: rig.backend().accepts_new)
        await trio.sleep(30)
        assert (rig.backend().healthy, rig.backend().reason) == (True, "")

        rig.config.write_text(checked.replace("rise = 5", "fall = 1"))
        await rig.reload()
        await eventually(lambda: not rig.backend().healthy)


async def test_a_backend_gets_no_probe_even_with_a_proxy_header(tmp_path, unhurried):
    async with scripted(tmp_path, health=CHECK) as rig:
        await rig.reload(*TURNED_OFF, ("health = false", 'health = false\nproxy_protocol = "v2"'))
        await rig.origins["s1"].nobody(30)


@pytest.mark.parametrize("more", ["", "\nshared = true"], ids=["own", "shared"])
@pytest.mark.parametrize("own", ["", "backup = true"], ids=["regular", "backup"])
async def test_a_session_leaves_a_backend_that_refuses(tmp_path, unhurried, own, more):
    settings = {"health": CHECK, "sticky": BY_HEADER + more, "own": {"s2": own}}
    async with scripted(tmp_path, "s1", "s2", **settings) as rig:
        await rig.reload(*TURNED_OFF)
        await served(rig, "s1", KEYED)
        rig.origins["s1"].close()
        await eventually(lambda: not rig.backend().idle)
        await served(rig, "s2", KEYED)
        await served(rig, "s2", b"X-Key: new")
        assert pinned_to(rig) == ["s2", "s2"]
        assert rig.backend("s1").healthy


async def test_a_session_leaves_a_backend_that_does_not_answer(tmp_path, unhurried):
    async with scripted(tmp_path, "s1", "s2", health=CHECK, sticky=BY_HEADER) as rig:
        await rig.reload(*TURNED_OFF)
        await served(rig, "s1", KEYED)
        with rig.swallowing("s1"):
            await eventually(lambda: not rig.backend().idle)
            client = await rig.exchange(get(b"/", KEYED))
            await (await rig.accept_request("s2")).answer(client)
        assert pinned_to(rig) == ["s2"]
