"""A client waits for its backend while a reload replaces it. The client is served; its pin stays.

A reload makes a new object for a backend whose address or `health` has changed, and retires the old
object. To the waiting client, that must not look like a backend that is gone.
"""

import math

import pytest

from meshlb.proxy.listeners.tcp import RELOADS_MAX
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.patience import NEVER_S
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.wire import Origin

SESSIONS = 'sticky = [{ by = "source-ip" }]'
ROOMS = 'sticky = [{ by = "source-ip", shared = true }]'
ONE_AT_A_TIME = 'max_connections = 1\nqueue_timeout = "1m"'

each_protocol = pytest.mark.parametrize("protocol", ["http", "tcp"])
each_rule = pytest.mark.parametrize("sticky", [SESSIONS, ROOMS], ids=["session", "room"])
each_option = pytest.mark.parametrize("option", ["address", "health"])


@pytest.fixture(autouse=True)
def _restarts_outlast_reloads(monkeypatch):
    monkeypatch.setattr("meshlb.upstream.connections.connector.RESTART_S_MAX", NEVER_S)


async def change_s1(rig, option: str) -> str:
    """Reload with another value of `option` for s1, and return the origin that s1 is now."""
    old = rig.origins["s1"].port
    new = rig.origins.setdefault("moved", Origin()).port
    changed = f':{new}"' if option == "address" else f':{old}"\nhealth = {{ port = {new} }}'
    await rig.reload((f':{old}"', changed))
    return "moved" if option == "address" else "s1"


async def assert_served_by_s1(rig, client, origin: str) -> None:
    await (await rig.accept_request(origin)).answer(client)
    assert [(pin.backend, pin.epoch) for pin in rig.table.pins.values()] == [("s1", 0)]


@each_protocol
@each_rule
@each_option
async def test_a_client_that_waits_for_its_claim(tmp_path, protocol, sticky, option):
    async with scripted(tmp_path, "s1", "s2", sticky=sticky, protocol=protocol) as rig:
        client = await rig.held_request()
        origin = await change_s1(rig, option)
        rig.table.answers.set()
        await assert_served_by_s1(rig, client, origin)


@each_protocol
@each_rule
@each_option
async def test_a_client_that_waits_for_a_restart(tmp_path, protocol, sticky, option):
    async with scripted(tmp_path, "s1", "s2", sticky=sticky, protocol=protocol) as rig:
        rig.origins["s1"].close()
        client = await rig.exchange(get())
        await eventually(lambda: rig.plane.counters.connect_failures > 0)
        origin = await change_s1(rig, option)
        if origin == "s1":
            rig.origins["s1"].open()
        await assert_served_by_s1(rig, client, origin)


@each_protocol
@each_rule
@each_option
async def test_a_client_that_waits_in_the_queue(tmp_path, protocol, sticky, option):
    async with scripted(
        tmp_path, "s1", "s2", sticky=sticky, protocol=protocol, pool=ONE_AT_A_TIME
    ) as rig:
        await rig.asked()
        client = await rig.exchange(get())
        await eventually(lambda: rig.backend().capacity.counters.waiting == 1)
        await assert_served_by_s1(rig, client, await change_s1(rig, option))


@each_protocol
@each_rule
@each_option
async def test_a_client_that_waits_for_the_pool_of_a_split(tmp_path, protocol, sticky, option):
    async with scripted(tmp_path, "s1", "s2", sticky=sticky, protocol=protocol) as rig:
        split = "split = { app = 1, green = 0 }"
        listener = split if protocol == "tcp" else f"routes = [{{ {split} }}]"
        green = f"[pool.green]\n{sticky}" + rig.add_backend("g1").replace(".app.", ".green.")
        await rig.reload(('pool = "app"', listener), more=green)
        await rig.answered()
        before = dict(rig.table.pins)
        rig.table.pins.clear()  # Another node has made them, and this one hears of them late.
        client = await rig.held_request()
        rig.table.pins.update(before)
        origin = await change_s1(rig, option)
        rig.table.answers.set()
        await (await rig.accept_request(origin)).answer(client)
        assert rig.table.pins == before


@each_rule
@each_option
async def test_a_request_that_waits_for_its_login(tmp_path, sticky, option):
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        await rig.answered()
        routes = 'routes = [{ pool = "app", auth = { pool = "login", path = "/check" } }]'
        login = rig.add_backend("login").replace(".app.", ".login.")
        await rig.reload(('pool = "app"', routes), more=login)
        client = await rig.exchange(get())
        service = await rig.accept_request("login")
        origin = await change_s1(rig, option)
        await service.say(b"HTTP/1.1 204 No Content\r\n\r\n")
        await assert_served_by_s1(rig, client, origin)


async def test_a_login_check_that_waits_for_its_claim_asks_a_stand_in(tmp_path):
    routes = 'routes = [{ pool = "app", auth = { pool = "app", path = "/check" } }]'
    async with scripted(tmp_path, "s1", "s2", sticky=SESSIONS, listener=routes) as rig:
        client = await rig.held_request()
        origin = await change_s1(rig, "address")
        rig.table.answers.set()
        await (await rig.accept_request("s2")).say(b"HTTP/1.1 204 No Content\r\n\r\n")
        await assert_served_by_s1(rig, client, origin)


async def test_a_tcp_client_that_the_reload_refuses_does_not_start_over(tmp_path):
    async with scripted(tmp_path, sticky=SESSIONS, protocol="tcp") as rig:
        client = await rig.held_request()
        origin = await change_s1(rig, "address")
        await rig.reload(('pool = "app"', 'pool = "app"\nnot_from = ["127.0.0.1"]'))
        rig.table.answers.set()
        await client.broken()
        await rig.origins[origin].nobody()


@pytest.mark.parametrize("reloads", [RELOADS_MAX, RELOADS_MAX + 1])
async def test_a_tcp_client_starts_over_only_a_few_times(tmp_path, reloads):
    async with scripted(tmp_path, protocol="tcp") as rig:
        rig.origins["s1"].close()
        client = await rig.exchange(get())
        for _ in range(reloads):
            await eventually(lambda: rig.backend().outage.since < math.inf)
            old, rig.origins["s1"] = rig.origins["s1"], Origin()
            await rig.reload((f':{old.port}"', f':{rig.origins["s1"].port}"'))
            rig.origins["s1"].close()
        rig.origins["s1"].open()
        await (client.broken() if reloads > RELOADS_MAX else rig.accept_request())


@each_rule
@pytest.mark.parametrize("listener", ["web", "renamed"])
async def test_a_tcp_client_keeps_its_turn_at_an_unchanged_backend(tmp_path, sticky, listener):
    async with scripted(tmp_path, sticky=sticky, protocol="tcp", pool=ONE_AT_A_TIME) as rig:
        client, backend = await rig.asked()
        second = await rig.exchange(b"second")
        await eventually(lambda: rig.backend().capacity.counters.waiting == 1)
        await rig.reload(('name = "web"', f'name = "{listener}"'))
        third = await rig.exchange(b"third")
        await eventually(lambda: rig.backend().capacity.counters.waiting == 2)
        for next_client, sent in ((second, b"second"), (third, b"third")):
            client.stream.socket.close()
            backend.stream.socket.close()
            client, backend = next_client, await rig.accept()
            await backend.hear(sent)
        await rig.reload((f'name = "{listener}"', 'name = "web"'))
