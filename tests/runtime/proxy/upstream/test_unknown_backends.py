"""Pins to backends that other nodes have found, and this one has not."""

from collections.abc import Iterator
from types import SimpleNamespace

import pytest
import trio

from meshlb.core.pins.pin import Proposal
from meshlb.model import Address, BackendName, KeySource, PoolName, SessionKey
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.upstream.connections.connector import UNKNOWN_BACKEND_WAIT_S_MAX
from tests.fakes.name_server import NameServer
from tests.runtime.proxy.listeners.udp_rig import Port
from tests.runtime.proxy.listeners.udp_rig import running as running_udp
from tests.runtime.proxy.rig import ASKED, DictTable, running, scripted
from tests.runtime.proxy.wire import Origin

APP = PoolName("app")
HERE, NOBODY, GONE = "127.0.0.1", "127.0.0.9", "127.0.0.8"


@pytest.fixture
def server() -> Iterator[NameServer]:
    server = NameServer()
    yield server
    server.close()


def found_by(server: NameServer, port: int) -> str:
    """The lines of a pool."""
    return f"""
        sticky = [{{ by = "source-ip" }}]
        discover = "dns:app.test:{port}"
        resolvers = ["127.0.0.1:{server.port}"]
    """


def pin(plane: DataPlane, table: DictTable, backend: str) -> SessionKey:
    """Have another node pin the client of the test to `backend`."""
    key = plane.pools[APP].chooser.sessions.find_by_text(HERE.encode(), 0)[0].key
    proposal = Proposal(key, APP, BackendName(backend), KeySource.SOURCE_IP, 600.0, None)
    table.pins[key] = table.pin(proposal, 0)
    return key


@pytest.mark.parametrize("protocol", ["http", "tcp"])
async def test_a_client_reaches_the_backend_that_its_pin_names(tmp_path, server, protocol):
    server.records["app.test", "A"] = [NOBODY]
    origin = Origin()
    pool = found_by(server, origin.port)
    async with running(tmp_path, {}, protocol=protocol, pool=pool) as rig:
        rig.origins["here"] = origin
        key = pin(rig.plane, rig.table, HERE)
        client = await rig.exchange(ASKED)
        backend = await origin.accept()
        await backend.message()
        await backend.answer(client, b"here")
        assert rig.table.claims == []
        assert rig.table.pins[key].backend == HERE
        await rig.leave()


@pytest.mark.parametrize("protocol", ["http", "tcp"])
async def test_a_client_moves_where_nobody_is_at_the_address_of_its_pin(tmp_path, server, protocol):
    server.records["app.test", "A"] = [HERE]
    origin = Origin()
    pool = found_by(server, origin.port)
    async with running(tmp_path, {}, protocol=protocol, pool=pool) as rig:
        rig.origins["here"] = origin
        key = pin(rig.plane, rig.table, GONE)
        await rig.exchange(ASKED)
        await (await origin.accept()).message()
        assert rig.table.pins[key].backend == HERE
        await rig.leave()


async def test_a_flow_of_datagrams_finds_it_too(server):
    server.records["app.test", "A"] = [NOBODY]
    port = Port()
    async with running_udp("s1", pool=found_by(server, port.port)) as rig:
        pin(rig.plane, rig.table, HERE)
        client = rig.client()
        await rig.send(client, b"question")
        assert await port.hear() == b"question"
        assert rig.table.claims == []
    port.close()


async def test_a_request_is_served_elsewhere_while_no_node_names_its_backend(tmp_path, unhurried):
    async def never(pool: PoolName, name: BackendName) -> None:
        await trio.sleep_forever()

    async with scripted(tmp_path, pool='sticky = [{ by = "source-ip" }]') as rig:
        rig.plane.backend_watch.discoverer.peers.bind(
            SimpleNamespace(find=never, has_member_behind=lambda: False)
        )
        key = pin(rig.plane, rig.table, "new")
        with trio.fail_after(2 * UNKNOWN_BACKEND_WAIT_S_MAX):
            client, backend = await rig.asked()
        await backend.answer(client)
        assert rig.table.pins[key].backend == "new"


@pytest.mark.parametrize("protocol", ["http", "tcp"])
async def test_a_client_reaches_its_backend_although_a_reload_interrupts_the_search(
    tmp_path, unhurried, protocol
):
    origin, is_asked, is_reloaded = Origin(), trio.Event(), trio.Event()

    async def after_reload(pool: PoolName, name: BackendName) -> Address:
        is_asked.set()
        await is_reloaded.wait()
        return Address(HERE, origin.port)

    rule = 'sticky = [{ by = "source-ip" }]'
    async with scripted(tmp_path, protocol=protocol, pool=rule) as rig:
        rig.origins["new"] = origin
        rig.plane.backend_watch.discoverer.peers.bind(
            SimpleNamespace(find=after_reload, has_member_behind=lambda: False)
        )
        key = pin(rig.plane, rig.table, "new")
        client = await rig.exchange(ASKED)
        await is_asked.wait()
        await rig.reload((rule, f'{rule}\nconnect_timeout = "7s"'))
        is_reloaded.set()
        with trio.fail_after(2 * UNKNOWN_BACKEND_WAIT_S_MAX):
            backend = await origin.accept()
        await backend.message()
        await backend.answer(client, b"here")
        assert rig.table.pins[key].backend == "new"
        await rig.leave()


@pytest.mark.parametrize("protocol", ["http", "tcp"])
async def test_a_waiting_client_gets_a_stand_in_if_a_reload_removes_its_listener(
    tmp_path, unhurried, protocol
):
    is_asked = trio.Event()

    async def never(pool: PoolName, name: BackendName) -> None:
        is_asked.set()
        await trio.sleep_forever()

    rule = 'sticky = [{ by = "source-ip" }]'
    async with scripted(tmp_path, protocol=protocol, pool=rule) as rig:
        rig.plane.backend_watch.discoverer.peers.bind(
            SimpleNamespace(find=never, has_member_behind=lambda: False)
        )
        key = pin(rig.plane, rig.table, "new")
        client = await rig.exchange(ASKED)
        await is_asked.wait()
        await rig.reload(
            ('name = "web"\nbind = "127.0.0.1:0"', 'name = "other"\nbind = "127.0.0.2:0"'),
            (rule, f'{rule}\nconnect_timeout = "7s"'),
        )
        with trio.fail_after(2 * UNKNOWN_BACKEND_WAIT_S_MAX):
            backend = await rig.origins["s1"].accept()
        await backend.message()
        await backend.answer(client)
        assert rig.table.pins[key].backend == "new"
