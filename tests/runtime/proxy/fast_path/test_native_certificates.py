"""Python learns a client's certificate whenever it takes over from C, even after TLS has failed."""

import ssl
from contextlib import suppress

import pytest

from meshlb.core.protocols.tls.client_identity import identity_of
from meshlb.native import is_compiled
from tests.runtime.proxy.fast_path.traffic import WEBSOCKET, clients_in_c, switching
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.listeners.client_certificates import tls_of
from tests.runtime.proxy.messages import get, ok, post
from tests.runtime.proxy.rig import scripted
from tests.runtime.proxy.tls import NAME, exchange
from tests.runtime.proxy.wire import Wire

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")

DAMAGED_RECORD = b"\x17\3\3\0\x20" + bytes(32)


async def damage(client: Wire) -> None:
    await tls_of(client).transport_stream.send_all(DAMAGED_RECORD)


@pytest.mark.parametrize("has_certificate", [False, True])
@pytest.mark.parametrize("is_websocket", [False, True])
async def test_a_damaged_record_frees_the_backend(tmp_path, pki, has_certificate, is_websocket):
    async with scripted(tmp_path, listener=pki.optional) as rig:
        while not clients_in_c(rig):
            client = await pki.client(
                rig, context=pki.showing(pki.ann if has_certificate else None)
            )
            await exchange(rig, client)
        (struct,) = clients_in_c(rig)
        await client.say(get(b"/", *WEBSOCKET) if is_websocket else post(b"a")[:-1])
        backend = await rig.accept()
        await backend.until(b"\r\n\r\n")
        if is_websocket:
            await backend.accept_upgrade(client, switching())
        await damage(client)
        await backend.gone()
        if not is_websocket:
            assert (b"ann" in identity_of(struct.client).subject) == has_certificate


async def test_the_next_client_inherits_no_request_of_one_whose_tls_has_failed(tmp_path, pki):
    async with scripted(tmp_path, listener=pki.optional + "http2 = true") as rig:
        await exchange(rig, await pki.client(rig))
        context = pki.showing(pki.ann)
        context.set_alpn_protocols(["h2"])
        wire = await pki.client(rig, context=context)
        client, backends = Http2Client(wire.stream), []
        client.h2.initiate_connection()
        for _ in range(3):
            await client.ask("GET", "/")
            backends.append(await rig.accept_request())
        await damage(wire)
        await Wire(tls_of(wire).transport_stream).gone()
        wire.close_now()  # The next client gets the same descriptors.
        following = await pki.client(rig)
        for backend in backends:
            await backend.say_in_vain(ok(b"for Ann"))
        await exchange(rig, following)


@pytest.mark.parametrize(
    ("rule", "moment"),
    [("certificate", moment) for moment in ("handshake", "idle", "upgrade", "websocket")]
    + [("address", "upgrade"), ("address", "websocket")],
)
async def test_a_stricter_rule_disconnects_a_struct(tmp_path, pki, rule, moment):
    async with scripted(tmp_path, listener=pki.optional + "# rules") as rig:
        while not clients_in_c(rig):
            await exchange(rig, client := await pki.client(rig))
        arrived, written = ssl.MemoryBIO(), ssl.MemoryBIO()
        if moment == "handshake":
            tls = pki.trust().wrap_bio(arrived, written, server_hostname=NAME)
            client = await rig.client()
            while True:
                with suppress(ssl.SSLWantReadError):
                    tls.write(get())
                    break
                await client.say(written.read())
                arrived.write(await client.stream.receive_some())
        elif moment != "idle":
            await client.say(get(b"/", *WEBSOCKET))
            backend = await rig.accept_request()
        if moment == "websocket":
            await backend.accept_upgrade(client, switching())
        if rule == "certificate":
            await rig.reload((pki.optional, pki.tls()))
        else:
            await rig.reload(("# rules", 'routes = [{ from = ["127.0.0.1"], refuse = 403 }]'))
        if moment == "handshake":
            await client.say(written.read())
        elif moment == "upgrade":
            await backend.say(switching())
        await client.gone()
