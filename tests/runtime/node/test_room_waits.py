"""When a node answers the claim of a room that has moved, and where its request goes then."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from meshlb.config.loader import load
from meshlb.core.affinity.pins.version_pins import version_name
from meshlb.core.pins.pin import Proposal
from meshlb.core.protocols.http.request import RequestParser
from meshlb.errors import NoQuorumError
from meshlb.model import KeySource
from meshlb.node.sessions.room_waits import REVIEW_EVERY_S, RoomWaits
from meshlb.tunnel.room_register import REROUTED
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.patience import NEVER_S
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.wire import Origin

ROOMS = 'sticky = [{ by = "url-path", shared = true, save_time = "30s" }]'
SPLIT = 'routes = [{ split = { app = 1, green = "backup" } }]'
TCP_ROOMS = ROOMS.replace("url-path", "source-ip")
AT_S1 = Proposal(bytes(16), "app", "s1", KeySource.PATH, 600.0, None, is_shared=True)
AT_S2 = replace(AT_S1, backend="s2")


@pytest.mark.parametrize("has_crashed", [False, True])
async def test_a_room_waits_unless_its_old_server_has_crashed_or_gets_it_back(
    tmp_path, has_crashed, monkeypatch
):
    monkeypatch.setattr("meshlb.node.sessions.room_waits.HELD_CLAIMS_MAX", 1)
    async with scripted(tmp_path, "s1", "s2", sticky=ROOMS) as rig, trio.open_nursery() as nursery:
        waits, answers = RoomWaits(rig.plane), []
        shared_keys = SimpleNamespace(claim=rig.table.claim_soon)
        rig.plane.pools["app"].chooser.room_gate.wait_s = NEVER_S
        nursery.start_soon(waits.run)
        await wait_all_tasks_blocked()
        await trio.sleep(0.002)  # A pin with an earlier stamp counts as moved before the start.
        moved = rig.table.pins[AT_S1.key] = rig.table.pin(AT_S2, 1)
        waits.note_move(AT_S1.key, rig.table.pin(AT_S1, 0), moved)
        waits.claim(shared_keys, AT_S2, answers.append)
        waits.claim(shared_keys, AT_S2, answers.append)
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


def move_rooms(rig, backend: str) -> None:
    for key, pin in list(rig.table.pins.items()):
        rig.table.pins[key] = replace(pin, backend=backend, epoch=pin.epoch + 1)


@pytest.mark.parametrize("is_split", [False, True])
async def test_a_waiting_request_needs_the_login_that_a_reload_adds(
    tmp_path, is_split, monkeypatch
):
    # Pools outlast a reload in Kubernetes, and a change of sites.
    monkeypatch.setattr("meshlb.upstream.pool.Pool.can_be_kept", lambda *_, **__: True)
    async with scripted(tmp_path, sticky=ROOMS) as rig:
        await reload_with_green(rig, tmp_path, SPLIT if is_split else 'routes = [{ pool = "app" }]')
        await (await rig.asked())[1].answer(rig.clients[0])
        move_rooms(rig, version_name("green") if is_split else "s1")
        client = await rig.held_request()
        (tmp_path / "users").write_text(f"ann:{{SHA}}{'A' * 27}=\n")
        path, login = tmp_path / "rig.toml", 'routes = [{ users_file = "users",'
        path.write_text(path.read_text().replace("routes = [{", login))
        await rig.plane.apply(load(path))
        if is_split:  # Another node has opened the room, so no second claim follows.
            green = rig.plane.pools["green"].chooser.route(RequestParser().parse(get()), b"", 0)
            rig.table.create_unclaimed(green.proposal)
        rig.table.answers.set()
        await client.hear(b"HTTP/1.1 401 ")


@pytest.mark.parametrize("protocol", ["http", "tcp"])
@pytest.mark.parametrize("weight", ['"backup"', "0"])
async def test_a_waiting_client_follows_its_room_to_another_pool(tmp_path, protocol, weight):
    sticky = TCP_ROOMS if protocol == "tcp" else ROOMS
    async with scripted(tmp_path, "s1", "s2", sticky=sticky, protocol=protocol) as rig:
        split = f"split = {{ app = 1, green = {weight} }}"
        listener = split if protocol == "tcp" else f"routes = [{{ {split} }}]"
        await reload_with_green(rig, tmp_path, listener, sticky)
        await (await rig.asked())[1].answer(rig.clients[0])
        move_rooms(rig, "s2")
        client = await rig.held_request()
        move_rooms(rig, version_name("green"))
        rig.table.answers.set()
        await (await rig.accept_request("g1")).answer(client)


@pytest.mark.parametrize("target", ["s2", "g1"])
async def test_a_tcp_client_follows_a_room_that_moves_while_it_connects(tmp_path, target):
    async with scripted(tmp_path, "s1", "s2", sticky=TCP_ROOMS, protocol="tcp") as rig:
        await reload_with_green(rig, tmp_path, "split = { app = 1, green = 0 }", TCP_ROOMS)
        rig.origins["s1"].close()
        await rig.exchange(b"edit")
        await eventually(lambda: rig.plane.stats.counters.connect_failures > 0)
        move_rooms(rig, version_name("green") if target == "g1" else target)
        rig.origins["s1"].open()
        await (await rig.accept(target)).hear(b"edit")


@pytest.mark.parametrize(("comes_back", "target"), [(True, "s2"), (True, "g1"), (False, "g1")])
async def test_a_request_follows_a_room_that_moves_while_it_connects(tmp_path, comes_back, target):
    async with scripted(tmp_path, "s1", "s2", sticky=ROOMS) as rig:
        await reload_with_green(rig, tmp_path, SPLIT)
        rig.origins["s1"].close()
        client = await rig.exchange(b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nedit")
        await eventually(lambda: rig.plane.stats.counters.connect_failures > 0)
        move_rooms(rig, version_name("green") if target == "g1" else target)
        if comes_back:
            rig.origins["s1"].open()
        await (await rig.accept_request(target)).answer(client)


@pytest.mark.parametrize("is_denied", [False, True])
async def test_a_waiting_request_obeys_a_reload(tmp_path, is_denied):
    async with scripted(tmp_path, sticky=ROOMS) as rig:
        client = await rig.held_request()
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
            await reload_with_green(rig, tmp_path, SPLIT)
        first, backend = await rig.asked()
        queued = await rig.exchange(get())
        await eventually(
            lambda: any(e.state.queue_entry for c in rig.downstreams for e in c.exchanges)
        )
        if by_reload:
            await reload_with_green(rig, tmp_path, 'pool = "green"')
        else:
            move_rooms(rig, version_name("green"))
        await backend.answer(first)
        await (await rig.accept_request("g1")).answer(queued)


async def test_a_tcp_connection_follows_a_reload_to_another_pool(tmp_path):
    async with scripted(tmp_path, sticky=TCP_ROOMS, protocol="tcp") as rig:
        await rig.exchange(b"hello")
        await (await rig.accept()).hear(b"hello")
        await reload_with_green(rig, tmp_path, 'pool = "green"', TCP_ROOMS)
        places = rig.plane.tunnels.rooms.backend_of
        await eventually(lambda: [place.rule for place in places.values()] == [REROUTED])


@pytest.mark.parametrize("is_room", [False, True])
async def test_a_reload_keeps_only_a_rooms_connecting_client_from_its_old_pool(tmp_path, is_room):
    sticky = TCP_ROOMS if is_room else 'sticky = [{ by = "source-ip" }]'
    async with scripted(tmp_path, sticky=sticky, protocol="tcp") as rig:
        rig.origins["s1"].close()
        await rig.exchange(b"edit")
        await eventually(lambda: rig.plane.stats.counters.connect_failures > 0)
        await reload_with_green(rig, tmp_path, 'pool = "green"', sticky)
        rig.origins["s1"].open()
        await (await rig.accept("g1" if is_room else "s1")).hear(b"edit")


@pytest.mark.parametrize(
    ("protocol", "had_split", "target", "comes_back"),
    [
        ("tcp", False, "g1", True),
        ("tcp", False, "g1", False),
        ("tcp", False, "s2", True),
        ("tcp", True, "g1", True),
        ("tcp", True, "g1", False),
        ("http", False, "g1", False),
    ],
)
async def test_a_client_from_before_a_reload_leaves_a_moved_room_where_it_is(
    tmp_path, protocol, had_split, target, comes_back
):
    async with scripted(tmp_path, "s1", "s2", sticky=TCP_ROOMS, protocol=protocol) as rig:
        await rig.answered()
        spare = f'backend = [{{ name = "x1", address = "127.0.0.1:{rig.origins["s2"].port}" }}]'
        text = f"{rig.config.read_text()}[pool.spare]\n{TCP_ROOMS}\n{spare}\n"
        earlier = "split = { app = 1, spare = 1 }" if had_split else 'pool = "app"'
        rig.config.write_text(text.replace('pool = "app"', earlier))
        await rig.reload()
        rig.origins["s1"].close()
        client = await rig.exchange(b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n")
        await eventually(lambda: rig.plane.stats.counters.connect_failures > 0)
        rig.config.write_text(text)
        split = SPLIT if protocol == "http" else "split = { app = 1, green = 1 }"
        await reload_with_green(rig, tmp_path, split, TCP_ROOMS)
        move_rooms(rig, version_name("green") if target == "g1" else target)
        moved = dict(rig.table.pins)
        if comes_back:
            rig.origins["s1"].open()
        await (await rig.accept_request(target)).answer(client)
        assert {key: rig.table.pins[key] for key in moved} == moved


@pytest.mark.parametrize("protocol", ["http", "tcp"])
async def test_a_claim_from_before_a_reload_leaves_a_moved_room_where_it_is(tmp_path, protocol):
    async with scripted(tmp_path, "s1", "s2", sticky=TCP_ROOMS, protocol=protocol) as rig:
        await rig.answered()
        move_rooms(rig, "s2")
        client = await rig.held_request()
        split = SPLIT if protocol == "http" else "split = { app = 1, green = 1 }"
        await reload_with_green(rig, tmp_path, split, TCP_ROOMS)
        move_rooms(rig, version_name("green"))
        moved = dict(rig.table.pins)
        rig.table.answers.set()
        await (await rig.accept_request("g1")).answer(client)
        assert {key: rig.table.pins[key] for key in moved} == moved
