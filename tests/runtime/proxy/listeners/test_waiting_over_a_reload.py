"""Where a client arrives if something changes while it waits: protocol x wait x event.

The client's key belongs to the backend s1 of the pool `app`; `waiting_clients` has the waits and
the events. A reload retires the object of a backend whose address or `health` has changed. To the
waiting client, that must not look like a backend that is gone.
"""

import math

import pytest

from meshlb.core.affinity.dispatch import RELOADS_MAX
from tests.runtime.proxy.listeners.waiting_clients import ONE_AT_A_TIME, ROOMS, SESSIONS, staged
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.patience import NEVER_S
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.wire import Origin

EVENTS = ["same_file", "new_health", "new_address", "other_pool", "moved_pin", "removed_listener"]

TABLE = """
http          login       session,room  s1  s1   moved  o1  s2  s1
http          inquiry     session       s1  s1   moved  o1  s2  s1
http,tcp      pool_claim  session,room  s1  s1   moved  o1  s2  s1
udp           pool_claim  session       s1  s1   moved  o1  s2  -
http,tcp,tls  claim       session       s1  s1   moved  s1  s2  s1
http,tcp,tls  claim       room          s1  s1   moved  o1  s2  s1
udp           claim       session       s1  s1   moved  s1  s2  -
check         claim       session       s1  s2   s2     s1  s2  s1
http,tcp,tls  queue       session       s1  s1   moved  s1  s1  s1
http          queue       room          s1  s1   moved  o1  -   s1
tcp,tls       queue       room          s1  s1   moved  o1  s2  s1
check         queue       session       s1  s2   s2     s1  s1  s1
http,tcp,tls  restart     session       s1  s1   moved  s1  s1  s1
http,tcp,tls  restart     room          s1  s1   moved  o1  s2  s1
udp           restart     session       s1  s1   moved  s1  s1  -
check         restart     session       s1  503  503    s1  s1  s1
http,tcp      connect     session       s1  -    s1     s1  s1  s1
"""
"""Each row has protocols, a wait, kinds of key, and the client's backend after each of `EVENTS`.

`tls` is passed through, and `check` is the request to a login service. `moved` is s1 at its new
address, and o1 belongs to the other pool. A dash is not run. UDP has no rooms, and its flows end
with their listener. The last test of the table has the waits of rooms that the C code would carry.
"""


def cases(*waits: str) -> pytest.MarkDecorator:
    """Parametrize a test with the cells of the rows for `waits`."""
    cells = [
        (protocol, wait, key, event, expected)
        for protocols, wait, keys, *results in map(str.split, TABLE.strip().splitlines())
        if wait in waits
        for protocol in protocols.split(",")
        for key in keys.split(",")
        for event, expected in zip(EVENTS, results, strict=True)
        if expected != "-"
    ]
    return pytest.mark.parametrize(("protocol", "wait", "key", "event", "expected"), cells)


@pytest.fixture(autouse=True)
def _restarts_outlast_reloads(monkeypatch):
    monkeypatch.setattr("meshlb.upstream.connections.connector.RESTART_S_MAX", NEVER_S)


async def arrival(tmp_path, protocol: str, wait: str, key: str, event: str) -> str:
    """Return where the client arrives, and check that it has not moved its pin."""
    async with staged(tmp_path, protocol, wait, ROOMS if key == "room" else SESSIONS) as stage:
        async with getattr(stage, wait)():
            await getattr(stage, event)()
        arrived = await stage.arrival()
        assert stage.pinned == ("s2" if event == "moved_pin" else "s1")
        return arrived


@cases("claim")
async def test_a_client_that_waits_for_its_claim(tmp_path, protocol, wait, key, event, expected):
    assert await arrival(tmp_path, protocol, wait, key, event) == expected


@cases("login", "inquiry", "pool_claim", "queue", "restart", "connect")
async def test_a_client_in_any_other_wait(tmp_path, protocol, wait, key, event, expected):
    assert await arrival(tmp_path, protocol, wait, key, event) == expected


@pytest.mark.plain
@pytest.mark.parametrize(("protocol", "wait"), [("http", "queue"), ("tcp", "connect")])
async def test_a_client_that_waits_in_python_follows_its_room(tmp_path, protocol, wait):
    assert await arrival(tmp_path, protocol, wait, "room", "moved_pin") == "s2"


async def test_a_tcp_client_that_the_reload_refuses_does_not_start_over(tmp_path):
    async with scripted(tmp_path, sticky=SESSIONS, protocol="tcp") as rig:
        client = await rig.held_request()
        moved = rig.origins["moved"] = Origin()
        await rig.reload((f':{rig.origins["s1"].port}"', f':{moved.port}"'))
        await rig.reload(('pool = "app"', 'pool = "app"\nnot_from = ["127.0.0.1"]'))
        rig.table.answers.set()
        await client.broken()
        await moved.nobody()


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


@pytest.mark.parametrize("sticky", [SESSIONS, ROOMS], ids=["session", "room"])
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
