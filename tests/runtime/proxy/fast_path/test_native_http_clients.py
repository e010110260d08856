"""C owns a client from `accept` to its end, and Python can take it over at any point between.

In C a client is a *struct*, and in Python an *object*. A struct's `to_python()` hands the client
over and returns its object, or None if the client has ended in C. Reading `rig.downstreams` hands
all clients over.
"""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from meshlb.config.loader import load
from meshlb.core.protocols.tls.names_and_tickets import EXTENSIONS_MAX, offers_ticket
from meshlb.native import is_compiled
from meshlb.net.reactor import HANG_UPS_PER_BATCH_MAX
from meshlb.proxy.admission.overload_queue import SHED_CLIENT_LEFT
from meshlb.proxy.listeners.handshakes import TIMED_OUT
from meshlb.tunnel.backend_closing import POSITIONS
from meshlb.upstream.backend import ALL_ADDRESSES
from tests.fakes.client_hellos import hello, hello_of, vector
from tests.native.building import hook
from tests.runtime.proxy.fast_path.traffic import (
    WEBSOCKET,
    clients_in_c,
    keep_slow_clients_in_c,
    switching,
    talk,
)
from tests.runtime.proxy.listeners.proxy_headers import EXPECTS_PROXY
from tests.runtime.proxy.messages import EVENT_STREAM, get, ok, post
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.tls import NAME, TlsSite, exchange
from tests.runtime.proxy.wire import Wire

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")

WITH_AND_WITHOUT_TLS = pytest.mark.parametrize("has_tls", [False, True])
CLOSE = b"Connection: close"
EXTENSION_TYPES = [0, 35, 41, 35 << 8]
"""server_name, session_ticket, pre_shared_key, and session_ticket with its bytes swapped."""


@asynccontextmanager
async def connected(tmp_path, has_tls: bool, more: str = "") -> AsyncIterator[tuple[Rig, Wire]]:
    """Yield a client that C owns."""
    site = TlsSite(tmp_path)
    async with scripted(tmp_path, listener=site.listener * has_tls + "\n" + more) as rig:
        keep_slow_clients_in_c(rig)
        # Python gets a slow handshake, and a backend's first response.
        while not clients_in_c(rig):
            client = await (site.client(rig) if has_tls else rig.client())
            await exchange(rig, client)
        yield rig, client


@WITH_AND_WITHOUT_TLS
@pytest.mark.parametrize("end", ["fin", "reset", "last", "last-with-body", "websocket"])
async def test_an_ordinary_client_never_gets_an_object(tmp_path, has_tls, end):
    async with connected(tmp_path, has_tls) as (rig, client):
        (struct,) = clients_in_c(rig)
        if end == "websocket":
            await client.say(get(b"/", *WEBSOCKET))
            backend = await rig.accept_request()
            await backend.accept_upgrade(client, switching())
            await talk(client, backend)
        elif end.startswith("last"):
            await client.say(get(b"/", CLOSE) if end == "last" else post(b"body", CLOSE))
            await (await rig.accept_request()).answer(client, b"done")
            await client.ended()
        client.reset() if end == "reset" else client.close_now()
        await eventually(lambda: not clients_in_c(rig))
        assert struct.to_python() is None
        assert rig.tally.handshakes == rig.tally.accepted * has_tls


async def test_a_client_behind_a_proxy_header_keeps_its_address_in_c_and_in_python(tmp_path):
    async with scripted(tmp_path, listener=EXPECTS_PROXY) as rig:
        client = await rig.exchange(b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n")
        await eventually(lambda: clients_in_c(rig))
        for _ in range(2):
            await client.say(get())
            backend = await rig.accept()
            assert (await backend.message())["x-forwarded-for"] == b"192.0.2.1"
            await backend.answer(client, b"", CLOSE)
            assert rig.downstreams[0].address_pair.destination.host == "192.0.2.2"


@WITH_AND_WITHOUT_TLS
@pytest.mark.parametrize("moment", range(4))
async def test_python_can_take_over_at_each_moment_of_an_exchange(tmp_path, has_tls, moment):
    async with connected(tmp_path, has_tls) as (rig, client):

        def reach(now: int) -> None:
            if now == moment:
                assert clients_in_c(rig)[0].to_python() in rig.downstreams

        reach(0)
        await client.say(post(b"ab")[:-1])
        backend = await rig.accept()
        await backend.until(b"\r\n\r\na")
        reach(1)
        await client.pass_to(backend, b"b")
        reach(2)
        await backend.say(ok(b"cd", CLOSE)[:-1])
        await client.until(b"\r\n\r\nc")
        reach(3)
        await backend.pass_to(client, b"d")
        await exchange(rig, client)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_python_can_take_over_in_the_middle_of_a_handshake(tmp_path, version):
    site, arrived, written = TlsSite(tmp_path), ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = site.trust(version=version).wrap_bio(arrived, written, server_hostname=NAME)
    async with scripted(tmp_path, listener=site.listener) as rig:
        client = await rig.client()
        while True:
            with suppress(ssl.SSLWantReadError):
                tls.write(get())
                break
            await client.say(written.read())
            arrived.write(await client.stream.receive_some())
            assert len(rig.downstreams) == 1
        await client.say(written.read())
        await rig.accept_request()
        assert rig.tally.handshakes == 1


async def test_clients_that_wait_keep_their_places_when_python_takes_over(tmp_path, busy):
    async with scripted(tmp_path, listener=TlsSite(tmp_path).listener) as rig:
        async with busy(rig):
            cut, staying, leaving = clients = [rig.connect_now() for _ in range(3)]
            for client in clients:
                client.say_now(hello_of(NAME))
            await eventually(lambda: rig.tally.waiting == 3)
            assert len(clients_in_c(rig)) == 3
            min(rig.downstreams, key=lambda each: each.fd).cut()
            await cut.gone()
            await leaving.close()
            await eventually(lambda: rig.tally.shed == {SHED_CLIENT_LEFT: 1})
            assert rig.tally.waiting == len(rig.downstreams) == 1
        assert (await staying.stream.receive_some()).startswith(b"\x16")
        assert (rig.tally.waiting, rig.tally.waits.counts[-1]) == (0, 3)


async def test_a_handshake_that_trickles_gains_no_time(tmp_path):
    listener = TlsSite(tmp_path).listener + '\ntimeouts = { idle = "200ms" }'
    async with scripted(tmp_path, listener=listener) as rig:
        client = await rig.client()
        for byte in hello_of(NAME)[:-1]:
            if not rig.tally.handshakes_failed:
                await client.say_in_vain(bytes([byte]))
                await trio.sleep(0.03)
        assert rig.tally.handshakes_failed == {TIMED_OUT: 1}


async def test_c_closes_an_idle_connection(tmp_path):
    async with scripted(tmp_path, listener='timeouts = { idle = "500ms" }') as rig:
        client = await rig.client()
        await eventually(lambda: clients_in_c(rig))
        (struct,) = clients_in_c(rig)
        await client.ended()
        assert struct.to_python() is None


@WITH_AND_WITHOUT_TLS
async def test_a_reload_makes_objects_only_if_it_changes_the_plan(tmp_path, has_tls):
    async with connected(tmp_path, has_tls, 'timeouts = { idle = "1h" }') as (rig, client):
        await rig.reload(("[pool.app]\n", '[pool.app]\nconnect_timeout = "9s"\n'))
        assert len(clients_in_c(rig)) == 1
        await rig.reload(('"1h"', '"2h"'))
        assert not clients_in_c(rig)
        await exchange(rig, client)


@WITH_AND_WITHOUT_TLS
async def test_a_reload_that_no_longer_admits_it_disconnects_a_struct(tmp_path, has_tls):
    async with connected(tmp_path, has_tls, "# rules") as (rig, client):
        await rig.reload(("# rules", EXPECTS_PROXY))
        await client.gone()


async def test_a_request_behind_the_last_one_reaches_no_backend(tmp_path):
    async with connected(tmp_path, has_tls=False) as (rig, client):
        await client.say(post(b"body", CLOSE))
        backend = await rig.accept_request()
        await backend.answer(client)
        await client.say(get())
        await eventually(lambda: not clients_in_c(rig))
        await backend.silent()


@pytest.mark.parametrize("is_looked_for", [False, True])
async def test_a_websocket_waits_for_a_backend_that_accepts_late(tmp_path, is_looked_for):
    async with connected(tmp_path, has_tls=False) as (rig, client):
        (struct,), connects = clients_in_c(rig), rig.plane.stats.counters.connects
        with rig.swallowing():
            await client.say(get(b"/", *WEBSOCKET))
            await eventually(lambda: rig.backend().connections == 1)
            if is_looked_for:
                assert rig.downstreams, "Python has found no client to take over"
        rig.origins["s1"].open()
        backend = await rig.accept_request()
        await backend.accept_upgrade(client, switching())
        await talk(client, backend)
        assert rig.plane.stats.counters.connects == connects + 1
        assert (struct.to_python() is not None) == is_looked_for


@pytest.mark.parametrize("fault", ["refuses", "swallows"])
async def test_a_websocket_goes_elsewhere_if_its_backend_does_not_accept(tmp_path, fault):
    async with scripted(tmp_path, "s1", "s2", pool='connect_timeout = "400ms"') as rig:
        with rig.swallowing() if fault == "swallows" else nullcontext(rig.origins["s1"].close()):
            for _ in range(2):
                client = await rig.exchange(get(b"/", *WEBSOCKET))
                await (await rig.accept_request("s2")).say(switching())
                assert (await client.head()).status == 101
        assert rig.plane.stats.counters.redispatches


async def test_a_websocket_whose_backend_is_silent_times_out(tmp_path):
    async with scripted(tmp_path, pool='response_timeout = "200ms"') as rig:
        client, _ = await rig.asked(get(b"/", *WEBSOCKET))
        assert (await client.head()).status == 504


@WITH_AND_WITHOUT_TLS
async def test_a_websocket_has_the_same_terms_whoever_has_opened_it(tmp_path, has_tls):
    opened = []
    for is_looked_for in False, True:
        async with connected(tmp_path, has_tls) as (rig, client):
            await client.say(get(b"/", *WEBSOCKET))
            backend = await rig.accept_request()
            if is_looked_for:
                assert rig.downstreams, "Python has found no client to take over"
            await backend.accept_upgrade(client, switching())
            (tunnel,) = rig.plane.tunnels
            opened.append(
                (tunnel.credentials, tunnel.key, tunnel.params.labels, tunnel.params.idle_s)
            )
    assert opened[0] == opened[1]


async def test_a_crowd_is_accepted_only_up_to_the_limit(tmp_path):
    async with scripted(tmp_path, listener="max_connections = 20") as rig:
        for _ in range(30):
            rig.connect_now()
        await eventually(lambda: rig.tally.pauses)
        assert rig.tally.accepted == rig.tally.connections == 20


async def test_a_drain_makes_the_objects_of_many_clients_in_turns(tmp_path):
    async with scripted(tmp_path) as rig:
        clients = [rig.connect_now() for _ in range(3 * HANG_UPS_PER_BATCH_MAX)]
        await eventually(lambda: len(clients_in_c(rig)) == len(clients))
        rig.plane.stream_listeners[0].drain()
        assert len(clients_in_c(rig)) == 2 * HANG_UPS_PER_BATCH_MAX
        for client in clients:
            await client.ended()


async def test_a_reload_makes_the_objects_of_idle_clients_in_turns(tmp_path):
    async with scripted(tmp_path, listener='timeouts = { idle = "1h" }') as rig:
        clients = [rig.connect_now() for _ in range(3 * HANG_UPS_PER_BATCH_MAX)]
        await eventually(lambda: len(clients_in_c(rig)) == len(clients))
        path = tmp_path / "rig.toml"
        path.write_text(path.read_text().replace('"1h"', '"200ms"'))
        rig.plane.commit(await rig.plane.prepare(load(path)))
        assert len(clients_in_c(rig)) == 2 * HANG_UPS_PER_BATCH_MAX
        for client in clients:
            await client.ended()


@pytest.mark.parametrize("is_down", [False, True])
async def test_closing_the_connections_to_a_backend_leaves_idle_clients_in_c(tmp_path, is_down):
    async with connected(tmp_path, has_tls=False) as (rig, _):
        idle = clients_in_c(rig)
        client, backend = await rig.asked(get())
        await backend.say(EVENT_STREAM + b"9\r\ndata: 1\n\n\r\n")
        await client.until(b"data: 1")
        assert len(clients_in_c(rig)) == 2
        if is_down:
            rig.plane.cut_offs.cut_off(rig.backend(), ALL_ADDRESSES)
        else:
            rig.plane.backend_closing.close(rig.backend(), POSITIONS)
        await backend.gone()
        assert clients_in_c(rig) == idle


@given(
    st.sampled_from([0, EXTENSIONS_MAX - 1]),
    st.lists(st.tuples(st.sampled_from(EXTENSION_TYPES), st.binary(max_size=3)), max_size=4),
    st.lists(st.tuples(st.integers(40, 100), st.integers(0, 255)), max_size=2),
    st.integers(0, 400),
)
def test_c_finds_a_ticket_where_python_does(padding, extensions, damage, size):
    listed = b"".join(kind.to_bytes(2) + vector(2, content) for kind, content in extensions)
    record = bytearray(hello(extensions=b"\0\x15\0\0" * padding + listed))
    for at, byte in damage:
        record[at % len(record)] = byte
    for each in (bytes(record), bytes(record[:size])):
        assert hook("offers_ticket")(each) == offers_ticket(each)
