"""TLS towards backends that the test plays."""

import ssl
from contextlib import suppress

import pytest
import trio

from meshlb.config.schema import PoolTlsSettings
from meshlb.model import Address
from meshlb.net.tls.to_backends import UpstreamTls
from tests.fakes.soap import GROUP_ID
from tests.runtime.proxy.http2_end import Http2End
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.tls import NAME, VERSIONS, TlsSite
from tests.runtime.proxy.upstream.tls_backends import Farm, backend_context, farm, pool
from tests.runtime.proxy.wire import Wire
from tests.tasks import running_tasks


async def exchange(rig: Rig, backends: Farm, *fields: bytes) -> None:
    client = await rig.exchange(get())
    backend = await backends.accept_request()
    await backend.answer(client, b"hello", *fields)
    client.stream.socket.close()


@pytest.mark.parametrize("version", VERSIONS)
async def test_a_connection_to_a_backend_is_secured_and_kept(tmp_path, site, version):
    """Tickets come behind the first handshake, and do not make an idle connection a used one."""
    async with farm(tmp_path, site, context=backend_context(site.files, version)) as (
        rig,
        backends,
    ):
        client = await rig.exchange(get())
        backend = await backends.accept()
        for body in (b"one", b"x" * 100_000):
            await backend.message()
            await backend.answer(client, body)
            await rig.settled(clients=1, idle_upstreams=1, descriptors=2)
            assert rig.backend().idle[0].is_still_usable()
            await client.say(get())
        assert rig.plane.stats.counters.connects == 1


async def test_a_backend_is_not_trusted_by_an_authority_that_has_left_its_file(tmp_path, site):
    async with farm(tmp_path, site) as (rig, backends):
        client = await rig.exchange(get())
        backend = await backends.accept_request()
        await backend.answer(client)
        await rig.settled(clients=1, idle_upstreams=1, descriptors=2)
        await rig.reload()
        await rig.settled(clients=1, idle_upstreams=1, descriptors=2)
        (tmp_path / "other").mkdir()
        site.authority.ca.write_bytes(TlsSite(tmp_path / "other").authority.ca.read_bytes())
        await rig.reload()
        await rig.settled(clients=1, descriptors=1)
        assert (await client.response_to(get())).status == 503


@pytest.mark.parametrize("version", VERSIONS)
async def test_the_next_connection_resumes_the_session(tmp_path, site, version):
    async with farm(tmp_path, site, context=backend_context(site.files, version)) as (
        rig,
        backends,
    ):
        first = await rig.exchange(get())
        backend = await backends.accept_request()
        await backend.say(ok(b"one")[:-1])
        await first.head()
        before = len(backends.resumed)
        await exchange(rig, backends, b"Connection: close")
        assert backends.resumed[before:] == [True]


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"server_name": '"other.example"'}, "Hostname mismatch"),
        ({"server_name": ""}, "IP address mismatch"),
        ({"ca": ""}, "unable to get local issuer certificate"),
    ],
)
async def test_a_backend_that_is_not_believed_is_down_and_says_why(tmp_path, site, options, reason):
    async with farm(tmp_path, site, pool=pool(site, **options)) as (rig, _):
        assert reason in rig.backend().reason
        assert (await rig.response_to(get())).status == 503


async def test_a_backend_that_is_not_believed_any_more_costs_a_502(tmp_path, site):
    async with farm(tmp_path, site) as (rig, backends):
        stranger = site.authority.sign("stranger", names=("other.example",))
        backends.context = backend_context(stranger)
        assert (await rig.response_to(get())).status == 502
        assert rig.plane.stats.counters.connect_failures == 1


@pytest.mark.parametrize(
    ("options", "status"),
    [
        ({"alt_names": '["no.example", "spiffe://x/Shop"]', "server_name": '"no.example"'}, 200),
        ({"alt_names": '["A.pods.example"]'}, 200),
        ({"alt_names": '["spiffe://x/shop", "a.b.pods.example", "pods.example"]'}, 503),
        ({"alt_names": '["spiffe://x/Shop"]', "ca": ""}, 503),
    ],
)
async def test_alt_names_are_checked_in_place_of_the_server_name(tmp_path, site, options, status):
    files = site.authority.sign("pod", names=(NAME, "*.pods.example", "spiffe://x/Shop"))
    context = backend_context(files)
    async with farm(tmp_path, site, pool=pool(site, **options), context=context) as (rig, backends):
        if status == 200:
            await exchange(rig, backends)
        else:
            assert "the peer's certificate" in rig.backend().reason


def test_pools_share_a_context_only_while_they_verify_alike(site):
    def context(protocol: str = "http/1.1", **options: object) -> ssl.SSLContext:
        settings = PoolTlsSettings.model_construct(**{"ca": site.authority.ca, **options})
        return UpstreamTls(settings, pool="app", protocol=protocol).context

    first = context()
    assert context(server_name="other.example") is first
    others = {"protocol": "h2", "verify": False, "alt_names": (NAME,), "min_version": "1.3"}
    assert all(context(**{name: value}) is not first for name, value in others.items())
    assert first not in (context(ca=None), context(cert=site.files.cert, key=site.files.key))
    site.authority.ca.write_text(site.authority.ca.read_text() * 2)
    assert context() is not first


@pytest.mark.parametrize("other_folders", ["", "/nowhere:"])
def test_a_replaced_ca_of_the_system_ends_the_sharing(tmp_path, site, monkeypatch, other_folders):
    (folder := tmp_path / "system").mkdir()
    (folder / "12345678.0").symlink_to(site.authority.ca)
    monkeypatch.setenv("SSL_CERT_DIR", f"{other_folders}{folder}")
    monkeypatch.setenv("SSL_CERT_FILE", "/nowhere")
    first = UpstreamTls(PoolTlsSettings(), pool="app").context
    assert UpstreamTls(PoolTlsSettings(), pool="other").context is first
    site.authority.ca.write_text("")
    assert UpstreamTls(PoolTlsSettings(), pool="app").context is not first


async def test_without_verification_anybody_is_believed(tmp_path, site):
    unchecked = pool(site, ca="", server_name="", verify="false")
    async with farm(tmp_path, site, pool=unchecked) as (rig, backends):
        await exchange(rig, backends)


async def test_a_certificate_is_shown_to_backends_that_ask_for_one(tmp_path, site):
    context = backend_context(site.files)
    context.load_verify_locations(site.authority.ca)
    context.verify_mode = ssl.CERT_REQUIRED
    own = site.authority.sign("lb")
    shown = pool(site, cert=f'"{own.cert}"', key=f'"{own.key}"')
    async with farm(tmp_path, site, context=context, pool=shown) as (rig, backends):
        await exchange(rig, backends)


async def test_probes_ask_by_tls(tmp_path, site):
    health = 'path = "/healthz"\ninterval = "50ms"\nrise = 1\nfall = 1'
    async with scripted(tmp_path, may_listen=False, pool=pool(site), health=health) as rig:
        backends = Farm(rig, backend_context(site.files))
        async with running_tasks(backends.run):
            probe = await backends.accept()
            assert (await probe.message()).line == b"GET /healthz HTTP/1.1"
            await probe.say(ok())
            await eventually(lambda: rig.backend().reason == "")
            assert rig.backend().healthy


async def test_a_truncated_response_without_a_length_does_not_look_complete(tmp_path, site):
    async with farm(tmp_path, site) as (rig, backends):
        client = await rig.exchange(get())
        backend = await backends.accept_request()
        await backend.say(head(b"HTTP/1.1 200 OK"), b"a part")
        backend.stream.socket.close()
        await client.broken()


async def test_a_response_that_ends_with_close_notify_is_complete(tmp_path, site):
    async with farm(tmp_path, site) as (rig, backends):
        client = await rig.exchange(get())
        backend = await backends.accept_request()
        await backend.say(head(b"HTTP/1.1 200 OK"), b"all of it")
        await backend.stream.aclose()
        assert (await client.message()).body == b"all of it"


@pytest.mark.parametrize("resets", [True, False])
async def test_a_backend_that_goes_in_the_handshake_costs_a_502(tmp_path, site, resets, unhurried):
    async with farm(tmp_path, site) as (rig, backends):

        async def go(raw: Wire) -> None:
            if resets:
                raw.reset()
            else:
                raw.close_now()

        backends.greet = go
        assert (await rig.response_to(get())).status == 502


async def test_a_backend_that_stalls_in_the_handshake_costs_a_504(tmp_path, site):
    impatient = pool(site) + '\nconnect_timeout = "100ms"'
    async with farm(tmp_path, site, pool=impatient) as (rig, backends):

        async def stall(raw: Wire) -> None:
            await trio.sleep_forever()

        backends.greet = stall
        assert (await rig.response_to(get())).status == 504


async def test_a_tunnel_of_tls_on_both_sides_half_closes(tmp_path, site):
    async with farm(tmp_path, site, listener=site.listener, protocol="tcp") as (rig, backends):
        # Both sides end without close_notify, which only some releases of Python accept by default.
        for context in (trust := site.trust(), backends.context):
            context.options |= ssl.OP_IGNORE_UNEXPECTED_EOF
        client = await site.client(rig, context=trust)
        await client.say(b"ping")
        backend = await backends.accept()
        await backend.hear(b"ping")
        sent = bytes(range(256)) * 4_000
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.say, sent)
            nursery.start_soon(backend.say, sent)
            await backend.hear(sent)
            await client.hear(sent)
        client.stream.socket.shutdown(trio.socket.SHUT_WR)
        await backend.ended()
        await backend.pass_to(client, b"still here")
        backend.stream.socket.close()
        await client.ended()


async def test_connections_opened_in_plain_text_are_not_used_by_tls(rig: Rig, tmp_path, site):
    _, backend = await rig.answered(get(), b"plain")
    await rig.settled(clients=1, idle_upstreams=1, descriptors=2)
    backends = Farm(rig, backend_context(site.files))
    async with running_tasks(backends.run):
        await rig.reload(("[pool.app]", f"[pool.app]\n{pool(site)}"))
        await backend.ended()
        await exchange(rig, backends)


async def test_http2_is_agreed_on_in_the_handshake(tmp_path, site):
    context = backend_context(site.files)
    context.set_alpn_protocols(["h2"])
    settings = f'protocol = "h2"\n{pool(site)}'
    async with farm(tmp_path, site, context=context, pool=settings) as (rig, backends):
        client = await rig.exchange(get())
        backend = await Http2End(await backends.accept()).greet()
        stream_id, fields = await backend.request()
        assert fields[b":scheme"] == b"https"
        await backend.say(stream_id, b"hello")
        assert (await client.message()).body == b"hello"


async def test_a_backend_whose_tls_offers_no_http2_is_down(tmp_path, site):
    settings = f'protocol = "h2"\n{pool(site)}'
    async with farm(tmp_path, site, pool=settings) as (rig, _):
        assert rig.backend().reason.endswith("speaks TLS but does not offer HTTP/2 (ALPN)")
        assert (await rig.response_to(get())).status == 503


async def test_a_connection_has_the_host_of_its_requests_as_its_server_name(tmp_path, site):
    files = site.authority.sign("farm", names=(NAME, "a.test", "b.test"))
    context, names = backend_context(files), []
    context.sni_callback = lambda tls, name, _: names.append(name)
    lines = pool(site, use_request_host="true")
    health = 'interval = "10m"\nfailures = 1'
    async with farm(tmp_path, site, context=context, pool=lines, health=health) as (rig, backends):
        names.clear()
        client = await rig.client()
        wires: dict[str, Wire] = {}
        for host in ("a.test", "b.test", "A.test:8443", "unknown.test", "192.0.2.1", "b.test"):
            await client.say(f"GET / HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
            if host == "unknown.test":  # That is not the backend's fault, so it stays up.
                assert (await client.message()).status == 502
                assert rig.plane.stats.counters.redispatches == 0
                client = await rig.client()
                continue
            name = host.lower().partition(":")[0]
            wires[name] = wires.get(name) or await backends.accept()
            assert (await wires[name].message())["host"] == host.encode()
            await wires[name].say(ok(b""))
            assert (await client.message()).status == 200
        assert names == ["a.test", "b.test", "unknown.test", NAME]


@pytest.mark.parametrize(
    "alert", [ssl.ALERT_DESCRIPTION_INTERNAL_ERROR, ssl.ALERT_DESCRIPTION_HANDSHAKE_FAILURE]
)
async def test_a_backend_is_not_blamed_for_any_alert_that_only_one_host_gets(tmp_path, site, alert):
    context = backend_context(site.files)
    context.sni_callback = lambda tls, name, _: None if name == NAME else alert
    lines = pool(site, use_request_host="true")
    health = 'interval = "10m"'
    async with farm(tmp_path, site, context=context, pool=lines, health=health) as (rig, _):
        request = b"GET / HTTP/1.1\r\nHost: unknown.test\r\n\r\n"
        assert (await rig.response_to(request)).status == 502
        assert rig.plane.stats.counters.redispatches == 0

        context.sni_callback = lambda *_: alert  # Now the backend itself is broken.
        assert (await rig.response_to(request)).status == 502
        assert rig.plane.stats.counters.redispatches == 1


def test_the_server_name_of_a_backend_lacks_the_final_dot_of_its_address():
    tls = UpstreamTls(PoolTlsSettings(verify=False), pool="app")
    assert tls.server_name_for(Address("app.test.", 443)) == "app.test"


async def test_a_held_response_ends_at_close_notify_without_a_fin(tmp_path, site):
    sticky = f'[[pool.app.sticky]]\nby = "soap"\nname = "{GROUP_ID}"'
    async with farm(tmp_path, site, sticky=sticky) as (rig, backends):
        client = await rig.exchange(get())
        backend = await backends.accept_request()
        await backend.say(head(b"HTTP/1.1 200 OK", b"Content-Type: text/xml") + b"busy")
        await client.silent()
        with suppress(trio.BrokenResourceError):
            await backend.stream.tls.unwrap()  # It waits for the proxy's close_notify.
        assert (await client.message()).body == b"busy"
