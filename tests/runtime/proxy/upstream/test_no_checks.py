"""With `health = false`, backends get no probes, and clients still leave a dead one."""

from dataclasses import replace

import pytest
import trio

from meshlb.config.changes import differences
from meshlb.config.loader import load
from meshlb.model import BackendName
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.sticky import (
    BY_ADDRESS,
    BY_HEADER,
    KEYED,
    request_waits,
    served,
    stranded_client,
)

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


@pytest.fixture
def _endless_restarts(monkeypatch):
    """A client that waits for a restart stays until the backend is back, and pins stay fresh."""
    monkeypatch.setattr("meshlb.upstream.connections.connector.RESTART_S_MAX", 1e6)
    monkeypatch.setattr("meshlb.upstream.connections.connect_retries.FRESH_PIN_S", 5.0)


@pytest.mark.usefixtures("_endless_restarts")
@pytest.mark.parametrize(
    ("protocol", "sticky"), [("http", BY_HEADER), ("http", BY_ADDRESS), ("tcp", BY_ADDRESS)]
)
async def test_a_new_session_does_not_wait_for_a_backend_that_refuses(tmp_path, protocol, sticky):
    settings = {"health": CHECK, "sticky": sticky, "protocol": protocol}
    async with scripted(tmp_path, "s1", "s2", **settings) as rig:
        await rig.reload(*TURNED_OFF)
        rig.origins["s1"].close()
        await rig.exchange(get(b"/", KEYED))
        await rig.accept("s2")
        assert [claim.backend for claim in rig.table.claims] == ["s1", "s2"]


@pytest.mark.usefixtures("_endless_restarts")
@pytest.mark.parametrize("reason", ["checks", "room", "pin of another node"])
async def test_other_clients_that_claim_a_pin_wait_for_a_restart(tmp_path, reason):
    sticky = BY_HEADER + ("\nshared = true" if reason == "room" else "")
    async with scripted(tmp_path, "s1", "s2", health=CHECK, sticky=sticky) as rig:
        if reason != "checks":
            await rig.reload(*TURNED_OFF)
        rig.origins["s1"].close()
        rig.table.answers = trio.Event()
        await rig.exchange(get(b"/", KEYED))
        await eventually(lambda: bool(rig.table.claims))
        if reason == "pin of another node":
            (proposal,) = rig.table.claims
            pin = rig.table.pin(proposal, 0)
            rig.table.pins[proposal.key] = replace(pin, stamp_ms=pin.stamp_ms - 6_000)
        rig.table.answers.set()
        await request_waits(rig)
        rig.origins["s1"].open()
        await rig.accept("s1")
        assert pinned_to(rig) == ["s1"]


@pytest.mark.usefixtures("_endless_restarts")
@pytest.mark.parametrize("pinned", ["s1", "s2"], ids=["stays", "moves"])
async def test_a_session_waits_for_a_restart_and_then_follows_its_pin(tmp_path, pinned):
    async with scripted(tmp_path, "s1", "s2", health=CHECK, sticky=BY_HEADER) as rig:
        await rig.reload(*TURNED_OFF)
        client = await stranded_client(rig)
        await client.say(get(b"/", KEYED))
        await request_waits(rig)
        ((key, pin),) = rig.table.pins.items()
        rig.table.pins[key] = replace(pin, backend=BackendName(pinned), epoch=1)
        rig.origins["s1"].open()
        await (await rig.accept_request(pinned)).answer(client)
        assert pinned_to(rig) == [pinned]
