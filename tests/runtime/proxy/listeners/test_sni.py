"""TLS passed through by name: the backend, which the test plays, ends it."""

import ssl

import pytest
import trio

from meshlb.proxy.listeners.handshakes import (
    BROKEN_OFF,
    CROWDED_OUT,
    PLAIN_TEXT,
    TIMED_OUT,
    SniHandshake,
)
from tests.runtime.proxy.messages import head
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.tls import NAME, OTHER_NAME, TlsSite, client_hello, exchange, sni_routes
from tests.runtime.proxy.tunnels.opening import goes_on
from tests.runtime.proxy.wire import Origin, Wire


async def shake_hands(rig: Rig, site: TlsSite, name: str | None) -> tuple[Wire, trio.SSLStream]:
    raw = await rig.client()
    context = site.trust()
    context.check_hostname = False
    return raw, trio.SSLStream(raw.stream, context, server_hostname=name, https_compatible=True)


@pytest.mark.parametrize(
    ("name", "pool"),
    [
        (NAME, "app"),
        (OTHER_NAME, "other"),
        ("y.example", "other"),
        ("a.b.example", "app"),
        (None, "app"),
    ],
)
async def test_a_name_leads_to_its_pool_and_any_other_to_the_listeners(tmp_path, site, name, pool):
    other = Origin()
    async with scripted(tmp_path, **sni_routes(other)) as rig:
        origin = other if pool == "other" else rig.origins["s1"]
        _, client = await shake_hands(rig, site, name)
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(site.files.cert, site.files.key)

        async def answer() -> None:
            wire = await origin.accept()
            server = trio.SSLStream(wire.stream, context, server_side=True)
            await server.send_all(b"hello from " + pool.encode())
            assert await server.receive_some(100) == b"thanks"
            await server.aclose()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(answer)
            assert await client.receive_some(100) == b"hello from " + pool.encode()
            await client.send_all(b"thanks")
            assert await client.receive_some(100) == b""
        await client.aclose()
        other.close()


async def test_a_hello_in_single_bytes_arrives_whole_and_first(tmp_path, site):
    other = Origin()
    async with scripted(tmp_path, **sni_routes(other)) as rig:
        said = client_hello(site, OTHER_NAME)
        client = await rig.client()
        await client.dribble(said)
        await client.say(b"and more")
        backend = await other.accept()
        await backend.hear(said + b"and more")
        client.stream.socket.close()
        await backend.gone()
        other.close()


async def test_a_client_without_tls_is_disconnected_and_counted(tmp_path):
    other = Origin()
    async with scripted(tmp_path, **sni_routes(other)) as rig:
        client = await rig.exchange(b"GET / HTTP/1.1\r\n\r\n")
        await client.gone()
        assert dict(rig.tally.handshakes_failed) == {PLAIN_TEXT: 1}
        other.close()


async def test_a_stalled_hello_makes_room_at_a_full_listener(tmp_path, site):
    other = Origin()
    async with scripted(tmp_path, **sni_routes(other, "max_connections = 2")) as rig:
        said = client_hello(site, OTHER_NAME)
        oldest = await rig.exchange(said[:100])
        slow = await rig.exchange(said[:100])
        await eventually(lambda: rig.tally.connections == 2)
        await rig.exchange(said)
        await (await other.accept()).hear(said)
        await oldest.gone()
        await slow.say(said[100:])
        await (await other.accept()).hear(said)
        assert dict(rig.tally.handshakes_failed) == {CROWDED_OUT: 1}
        other.close()


async def test_a_client_that_stalls_or_breaks_off_in_its_hello_is_let_go(tmp_path, site, unhurried):
    other = Origin()
    async with scripted(tmp_path, **sni_routes(other, 'timeouts = { idle = "100ms" }')) as rig:
        said = client_hello(site, OTHER_NAME)
        stalled = await rig.exchange(said[:100])
        await stalled.gone()
        for resets in (True, False):
            leaving = await rig.exchange(said[:100])
            await eventually(lambda: rig.tally.connections == 1)
            assert isinstance(rig.downstreams[0], SniHandshake)
            if resets:
                leaving.reset()
            else:
                leaving.close_now()
            await rig.settled()
        looking = await rig.client()
        looking.stream.socket.close()
        await rig.settled()
        assert dict(rig.tally.handshakes_failed) == {TIMED_OUT: 1, BROKEN_OFF: 2}
        other.close()


@pytest.mark.parametrize(("refused", "stays"), [("127.0.0.1", False), ("10.0.0.1", True)])
async def test_a_hello_that_began_before_a_reload_is_judged_by_the_new_guards(
    tmp_path, site, refused, stays
):
    other = Origin()
    async with scripted(tmp_path, **sni_routes(other, "# guards")) as rig:
        rig.origins["o1"] = other
        said = client_hello(site, OTHER_NAME)
        client = await rig.exchange(said[:100])
        await eventually(lambda: rig.tally.connections == 1)
        await rig.reload(("# guards", f'not_from = ["{refused}"]'))
        await client.say(said[100:])
        if stays:
            await (await other.accept()).hear(said)
        else:
            await client.gone()
        assert rig.tally.unserved == (0 if stays else 1)


def mixed(origin: Origin, site: TlsSite, more: str = "") -> dict[str, str]:
    """Return `sni_routes` for an HTTP listener that terminates TLS for all other names."""
    return {**sni_routes(origin, f"{site.listener}\n{more}"), "protocol": "http"}


async def test_one_port_ends_tls_for_some_names_and_passes_it_through_for_others(tmp_path, site):
    other = Origin()
    async with scripted(tmp_path, **mixed(other, site)) as rig:
        rig.origins["o1"] = other
        client = await site.client(rig)
        await exchange(rig, client)
        await client.say(head(b"GET / HTTP/1.1", b"Host: " + OTHER_NAME.encode()))
        assert (await client.message()).status == 421
        said = client_hello(site, OTHER_NAME)
        passed = await rig.exchange(said)
        await (await other.accept()).hear(said)
        passed.stream.socket.close()


@pytest.mark.parametrize("name", [NAME, OTHER_NAME])
async def test_a_port_with_tls_waits_for_the_rest_of_a_hello(tmp_path, site, name):
    other = Origin()
    async with scripted(tmp_path, **mixed(other, site)) as rig:
        rig.origins["o1"] = other
        said = client_hello(site, name)
        client = await rig.exchange(said[:100])
        await eventually(lambda: any(getattr(each, "_peeked_bytes", 0) for each in rig.downstreams))
        await client.say(said[100:])
        if name == NAME:
            assert (await client.stream.receive_some(1)) == b"\x16"
            return
        backend = await other.accept()
        await backend.hear(said)
        assert await goes_on(client, backend)


async def test_half_a_hello_does_not_keep_a_port_with_tls_waiting(tmp_path, site, unhurried):
    other = Origin()
    async with scripted(tmp_path, **mixed(other, site, 'timeouts = { idle = "100ms" }')) as rig:
        rig.origins["o1"] = other
        stalled = await rig.exchange(client_hello(site, OTHER_NAME)[:100])
        await stalled.gone()
        leaving = await rig.exchange(client_hello(site, OTHER_NAME)[:100])
        await eventually(lambda: rig.tally.connections == 1)
        leaving.stream.socket.close()
        await rig.settled()
        assert dict(rig.tally.handshakes_failed) == {TIMED_OUT: 1, BROKEN_OFF: 1}


async def test_a_tunnel_lasts_as_long_as_its_name_is_passed_through(tmp_path, site):
    other = Origin()
    async with scripted(tmp_path, **mixed(other, site)) as rig:
        rig.origins["o1"] = other
        said = client_hello(site, OTHER_NAME)
        client = await rig.exchange(said)
        backend = await other.accept()
        await backend.hear(said)
        await rig.reload(("y.example", "z.example"))
        assert await goes_on(client, backend)
        await rig.reload(("*.other.example", "y.example"))
        await client.gone()
