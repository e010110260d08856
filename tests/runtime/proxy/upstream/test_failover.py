"""Pools that close the connections of a backend that is down, or of a backup."""

import fcntl
import socket
import sys
import termios
from contextlib import suppress

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.config.schema import BackendSettings
from meshlb.model import Address, BackendState
from meshlb.upstream.discovery.service_discovery import mark_arriving
from meshlb.upstream.health.prober import Prober
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import eventually, running, scripted
from tests.runtime.proxy.tunnels.opening import chat, tunnel
from tests.runtime.proxy.upstream.two_addresses import (
    resolve_to_two_addresses,
    two_healthy_addresses,
)
from tests.runtime.proxy.wire import Origin
from tests.tasks import running_tasks

DOWN = "close_when_down = true"
BACKUPS = {"protocol": "tcp", "pool": "close_backups = true", "own": {"s2": "backup = true"}}
BY_ADDRESS = 'sticky = [{ by = "source-ip" }]'


async def connected(rig, name="s1"):
    client, backend = await rig.exchange(b"x"), await rig.accept(name)
    await backend.hear(b"x")
    return client, backend


async def fill_buffers(client) -> None:
    with suppress(trio.TooSlowError):
        while True:
            with trio.fail_after(0.1):
                await client.stream.socket.send(bytes(1 << 16))


def arrived_bytes(wire) -> int:
    queued = fcntl.ioctl(wire.stream.socket.fileno(), termios.FIONREAD, bytes(4))
    return int.from_bytes(queued, sys.byteorder)


@pytest.mark.parametrize("kind", ["tcp", "websocket", "upload"])
async def test_no_buffered_byte_reaches_a_backend_that_is_down(tmp_path, kind):
    protocol = "tcp" if kind == "tcp" else "http"
    async with scripted(tmp_path, protocol=protocol, pool=DOWN) as rig:
        if kind == "upload":
            client = await rig.exchange(
                b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 999999999\r\n\r\n"
            )
            await (backend := await rig.accept()).head()
        else:
            client, backend = await (connected if kind == "tcp" else tunnel)(rig)
            await chat(client, backend)
        await fill_buffers(client)
        rig.backend().set_healthy(False)
        assert rig.backend().connections == 0
        arrived = arrived_bytes(backend)
        assert len(await backend.broken()) <= arrived


async def test_a_request_on_the_fast_path_gets_502(tmp_path):
    async with scripted(tmp_path, pool=DOWN) as rig:
        client, backend = await rig.answered()
        await client.ask(backend, get())
        rig.backend().set_healthy(False)
        assert (await client.message()).status == 502
        await backend.broken()


async def test_a_connection_by_http2_is_reset(tmp_path):
    async with scripted(tmp_path, pool=f'{DOWN}\nprotocol = "h2"') as rig:
        client = await rig.exchange(get())
        backend = await rig.accept()
        await backend.say(b"\0\0\0\4\0\0\0\0\0")  # SETTINGS
        await backend.until(b"\1\5\0\0\0\1")  # HEADERS of the first stream
        rig.backend().set_healthy(False)
        assert (await client.message()).status == 502
        await backend.broken()


async def test_failed_requests_that_take_a_backend_down_close_its_tunnels(tmp_path):
    health = 'interval = "10m"\nfailures = 1'
    async with scripted(tmp_path, "s1", "s2", pool=DOWN, health=health, sticky=BY_ADDRESS) as rig:
        websocket, _ = await tunnel(rig)
        client, backend = await rig.asked()
        await backend.say(b"HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n")
        assert (await client.message()).status == 500
        await websocket.broken()


async def test_connections_stay_until_a_reload_sets_the_option(tmp_path):
    async with scripted(tmp_path, protocol="tcp", health='interval = "10m"\nrise = 9') as rig:
        ends = await connected(rig)
        rig.backend().set_healthy(False)
        await chat(*ends)
        await rig.reload(("[pool.app]", f"[pool.app]\n{DOWN}"))
        await ends[0].broken()


async def test_maintenance_and_the_same_server_in_another_pool_close_nothing(tmp_path):
    async with scripted(tmp_path, protocol="tcp", pool=DOWN) as rig:
        ends = await connected(rig)
        same = f'backend = [{{ name = "s1", address = "{rig.backend().address}" }}]'
        await rig.reload(('name = "s1"', 'name = "renamed"'))
        await rig.reload(("[pool.app]", f"[pool.other]\n{DOWN}\n{same}\n[pool.app]"))
        rig.backend(pool="other").set_healthy(False)
        rig.backend("renamed").set_admin_state(BackendState.MAINTENANCE)
        await chat(*ends)
        rig.backend("renamed").set_healthy(False)
        await ends[0].broken()


async def test_a_queued_client_does_not_take_the_place_that_becomes_free(tmp_path):
    pool = f'{DOWN}\nmax_connections = 1\nqueue_timeout = "1h"'
    async with scripted(tmp_path, "s1", "s2", protocol="tcp", pool=pool, sticky=BY_ADDRESS) as rig:
        await connected(rig)
        await rig.exchange(b"queued")
        await eventually(lambda: rig.backend().capacity.counters.waiting == 1)
        rig.backend().set_healthy(False)
        await (await rig.accept("s2")).hear(b"queued")


async def test_a_client_whose_connection_is_being_opened_goes_elsewhere(tmp_path):
    pool = f'{DOWN}\nconnect_timeout = "1m"'
    async with scripted(tmp_path, "s1", "s2", protocol="tcp", pool=pool) as rig:
        with rig.swallowing():
            await rig.exchange(b"late")
            await eventually(lambda: rig.backend().connections == 1)
            rig.backend().set_healthy(False)
        rig.origins["s1"].open()
        await (await rig.accept("s2")).hear(b"late")


async def test_only_the_failing_address_of_a_name_loses_its_connections(tmp_path):
    async with two_healthy_addresses(tmp_path, DOWN) as rig:
        for _ in range(2):
            await rig.exchange(b"x")
        staying, failing = await rig.accept("s1"), await rig.accept("s2")
        rig.backend().endpoints[1].set_healthy(False)
        await failing.broken()
        await staying.hear(b"x")
        assert len(rig.plane.tunnels) == 1


async def test_a_backup_loses_connections_and_sessions_when_the_primary_is_back(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_ADDRESS, **BACKUPS) as rig:
        for _ in range(2):
            rig.backend().set_healthy(False)
            ends = await connected(rig, "s2")
            rig.backend().set_admin_state(BackendState.DRAINING)
            rig.backend().set_healthy(True)
            await rig.reload()
            await chat(*ends)
            rig.backend().set_admin_state(BackendState.UP)
            await ends[0].broken()
            await connected(rig, "s1")
        assert rig.plane.pools["app"].backends_in_reserve() == {"s2": "in reserve, as a backup"}
        await rig.reload(("close_backups = true", ""))
        assert rig.backend("s2").accepts_pinned


async def test_a_discovered_primary_closes_nothing_until_it_has_passed_a_probe(tmp_path):
    async with scripted(tmp_path, "s1", "s2", protocol="tcp", pool="close_backups = true") as rig:
        rig.backend("s2").set_admin_state(BackendState.DRAINING)
        ends = await connected(rig)
        rig.backend("s2").set_admin_state(BackendState.UP)
        pool = rig.plane.pools["app"]
        # An SRV record with a lower priority number makes backups of all others.
        demoted = [each.model_copy(update={"backup": 1}) for each in pool.settings.backends]
        record = BackendSettings.model_construct(name="new", address=Address("127.0.0.1", 1))
        (primary,) = pool.set_backends([*demoted, record])
        mark_arriving(primary)
        await chat(*ends)
        primary.reason = ""
        primary.set_healthy(True)
        await ends[0].broken()


async def test_a_backup_takes_over_from_a_primary_that_refuses_connections(tmp_path, unhurried):
    async with scripted(tmp_path, "s1", "s2", health='interval = "500ms"', **BACKUPS) as rig:
        await connected(rig)
        rig.origins["s1"].close()
        client, _ = await connected(rig, "s2")
        rig.origins["s1"].open()
        await client.broken()


async def test_a_udp_flow_ends(tmp_path):
    health = 'interval = "10m"\nprotocol = "udp"\ntimeout = "10ms"'
    with socket.socket(type=socket.SOCK_DGRAM) as server, socket.socket(type=server.type) as client:
        server.bind(("127.0.0.1", 0))
        backends = {"s1": server.getsockname()[1]}
        async with running(tmp_path, backends, protocol="udp", pool=DOWN, health=health) as rig:
            client.sendto(b"x", (rig.address.host, rig.address.port))
            await eventually(lambda: rig.backend().connections == 1)
            rig.backend().set_healthy(False)
            assert rig.backend().connections == 0


async def test_a_backend_is_reported_down_only_after_all_processes_have_left_it(tmp_path):
    async with scripted(tmp_path, protocol="tcp", pool=DOWN, health='interval = "50ms"') as rig:
        have_left = trio.Event()
        rig.plane.backend_watch.set_process_barrier(have_left.wait)
        rig.origins["s1"].close()
        await eventually(lambda: rig.backend().is_cut_off)
        assert rig.backend().healthy
        have_left.set()
        await eventually(lambda: not rig.backend().healthy)
        rig.origins["s1"].open()
        await eventually(lambda: rig.backend().accepts_new)


async def test_an_address_is_reported_down_only_after_all_processes_have_left_it(tmp_path):
    first = Origin()
    backends, health = {"s1": f"localhost:{first.port}"}, 'interval = "50ms"'
    async with running(tmp_path, backends, protocol="tcp", pool=DOWN, health=health) as rig:
        rig.origins = {"s1": first, "s2": Origin("127.0.0.2", first.port)}
        await resolve_to_two_addresses(rig)
        failing = rig.backend().endpoints[1]
        prober, have_left = Prober(rig.plane.pools.values()), trio.Event()
        prober.process_barrier.bind(have_left.wait)
        async with running_tasks(prober.run):
            await eventually(lambda: failing.healthy)
            rig.origins["s2"].close()
            await eventually(lambda: failing.is_cut_off)
            assert failing.healthy
            for _ in range(2):
                await connected(rig, "s1")
            have_left.set()
            await eventually(lambda: not failing.healthy)
            rig.origins["s2"].open()
            await eventually(lambda: failing.accepts_new)
        await rig.leave()


@pytest.mark.parametrize("failures", [0, 1])
async def test_a_falling_backend_is_left_at_once_and_the_log_says_why(tmp_path, failures):
    health = 'interval = "10m"\nfailures = 1'
    async with scripted(tmp_path, protocol="tcp", pool=DOWN, health=health) as rig:
        await connected(rig)
        rig.backend().failures = failures  # The only backend of a pool never rests.
        with capture_logs() as logs:
            rig.backend().set_falling(True)
        assert rig.backend().connections == 0
        assert [each["option"] for each in logs] == ["close_when_down"]


async def test_requests_that_the_node_cuts_off_are_no_failures_of_the_backup(tmp_path):
    options = BACKUPS | {"protocol": "http", "health": 'interval = "10m"\nfailures = 1'}
    async with scripted(tmp_path, "s1", "s2", **options) as rig:
        rig.backend().set_healthy(False)
        client = await rig.exchange(get())
        await (await rig.accept("s2")).message()
        rig.backend().set_healthy(True)
        assert (await client.message()).status == 502
        assert rig.backend("s2").healthy


async def test_an_address_that_is_cut_off_is_no_last_resort(tmp_path, unhurried):
    first, spare = Origin(), Origin()
    backends = {"s1": f"localhost:{first.port}", "s2": spare.port}
    async with running(tmp_path, backends, **BACKUPS | {"pool": DOWN}) as rig:
        rig.origins = {"s1": first, "s2": spare}
        await resolve_to_two_addresses(rig)
        demoted = rig.backend().endpoints[1]
        demoted.reason = "status 503"
        demoted.set_healthy(False)
        first.close()
        await connected(rig, "s2")
        await rig.leave()


async def test_a_udp_flow_does_not_move_to_an_address_that_is_cut_off(tmp_path):
    health = 'interval = "10m"\nprotocol = "udp"\ntimeout = "10ms"'
    options = BACKUPS | {"protocol": "udp", "pool": DOWN, "health": health}
    with socket.socket(type=socket.SOCK_DGRAM) as old, socket.socket(type=old.type) as spare:
        for server in (old, spare):
            server.bind(("127.0.0.1", 0))
        backends = {"s1": f"localhost:{old.getsockname()[1]}", "s2": spare.getsockname()[1]}
        async with running(tmp_path, backends, **options) as rig:
            await resolve_to_two_addresses(rig)
            demoted, closed = rig.backend().endpoints
            closed.set_healthy(True)
            demoted.set_healthy(False)
            spare.sendto(b"x", (rig.address.host, rig.address.port))
            await eventually(lambda: rig.backend("s2").connections == 1)
