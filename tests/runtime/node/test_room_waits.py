"""When a node answers the claim of a room that has moved, and where its request goes then."""

from dataclasses import replace

import pytest
import trio

from meshlb.config.loader import load
from meshlb.core.affinity.version_pins import version_name
from meshlb.core.pins.pin import Proposal
from meshlb.errors import NoQuorumError
from meshlb.model import KeySource
from meshlb.node.room_waits import REVIEW_EVERY_S, RoomWaits
from meshlb.tunnel.room_register import REROUTED
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.wire import Origin

ROOMS = 'sticky = [{ by = "url-path", shared = true, save_time = "30s" }]'
AT_S1 = Proposal(bytes(16), "app", "s1", KeySource.PATH, 600.0, None, is_shared=True)
AT_S2 = replace(AT_S1, backend="s2")


async def test_rooms_wait_at_a_process_that_merges_their_names_as_it_starts(tmp_path):
    rules = ROOMS.replace("[", '[{ by = "query", name = "pad", shared = true }, ')
    async with scripted(tmp_path, "s1", sticky=rules, may_listen=False) as rig:
        gate, now = rig.plane.pools["app"].chooser.gate, rig.plane.table.now()
        for merges, waits in ((True, False), (False, False), (True, True)):
            rig.plane.merge_names(merges=merges)
            assert gate.must_ask(AT_S1.key, rig.table.pin(AT_S1, 0), now) == waits


@pytest.mark.parametrize("has_crashed", [False, True])
async def test_a_room_waits_unless_its_old_server_has_crashed_or_gets_it_back(
    tmp_path, has_crashed, monkeypatch
):
    monkeypatch.setattr("meshlb.node.room_waits.HELD_MAX", 1)
    async with scripted(tmp_path, "s1", "s2", sticky=ROOMS) as rig, trio.open_nursery() as nursery:
        waits, answers = RoomWaits(rig.plane), []
        nursery.start_soon(waits.run)
        moved = rig.table.pins[AT_S1.key] = rig.table.pin(AT_S2, 1)
        waits.note_move(AT_S1.key, rig.table.pin(AT_S1, 0), moved)
        waits.claim(rig.table.claim_soon, AT_S2, answers.append)
        waits.claim(rig.table.claim_soon, AT_S2, answers.append)
        assert isinstance(answers.pop(), NoQuorumError)
        if has_crashed:
            rig.origins["s1"].close()
        else:
            await trio.sleep(3 * REVIEW_EVERY_S)
            assert not answers
            rig.table.pins[AT_S1.key] = rig.table.pin(AT_S1, 2)
        await eventually(lambda: bool(answers))
        assert answers[0].backend == ("s2" if has_crashed else "s1")
        nursery.cancel_scope.cancel()


async def reload_with_green(rig, directory, listener: str, sticky: str = ROOMS) -> None:
    """Add the pool `green`, and replace the listener's `pool` with `listener`."""
    origin = rig.origins["g1"] = Origin()
    path = directory / "rig.toml"
    green = f'{sticky}\nbackend = [{{ name = "g1", address = "127.0.0.1:{origin.port}" }}]'
    path.write_text(path.read_text().replace('pool = "app"', listener) + "[pool.green]\n" + green)
    await rig.plane.apply(load(path))


@pytest.mark.parametrize("is_denied", [False, True])
async def test_a_waiting_request_obeys_a_reload(tmp_path, is_denied):
    async with scripted(tmp_path, sticky=ROOMS) as rig:
        rig.table.answers = trio.Event()
        client = await rig.exchange(get())
        await eventually(lambda: bool(rig.table.claims))
        denying = 'pool = "app"\nroutes = [{ path = "/", refuse = 403 }]'
        await reload_with_green(rig, tmp_path, denying if is_denied else 'pool = "green"')
        rig.table.answers.set()
        if is_denied:
            await client.hear(b"HTTP/1.1 403 ")
        else:
            await (await rig.accept_request("g1")).answer(client)


@pytest.mark.parametrize("by_reload", [False, True])
async def test_a_queued_request_follows_its_room_to_another_pool(tmp_path, by_reload):
    pool = 'max_connections = 1\nqueue_timeout = "1m"'
    async with scripted(tmp_path, sticky=ROOMS, pool=pool) as rig:
        if not by_reload:
            await reload_with_green(rig, tmp_path, "routes = [{ split = { app = 1, green = 0 } }]")
        first, backend = await rig.asked()
        queued = await rig.exchange(get())
        await eventually(lambda: any(e.state.turn for c in rig.downstreams for e in c.exchanges))
        if by_reload:
            await reload_with_green(rig, tmp_path, 'pool = "green"')
        else:
            for key, pin in list(rig.table.pins.items()):
                rig.table.pins[key] = replace(pin, backend=version_name("green"), epoch=1)
        await backend.answer(first)
        await (await rig.accept_request("g1")).answer(queued)


async def test_a_tcp_connection_follows_a_reload_to_another_pool(tmp_path):
    sticky = ROOMS.replace("url-path", "source-ip")
    async with scripted(tmp_path, sticky=sticky, protocol="tcp") as rig:
        await rig.exchange(b"hello")
        await (await rig.accept()).hear(b"hello")
        await reload_with_green(rig, tmp_path, 'pool = "green"', sticky)
        places = rig.plane.tunnels.rooms.places
        await eventually(lambda: [place.rule for place in places.values()] == [REROUTED])
