"""What backends, routes and sticky rules learn from a client's certificate, and who is refused."""

import base64
import hashlib
import ssl
from contextlib import suppress
from datetime import timedelta
from urllib.parse import unquote

import pytest
import trio
from cryptography import x509
from cryptography.x509.oid import NameOID
from structlog.testing import capture_logs

from meshlb.admin.commands.route_lookup import routes_for
from meshlb.cli.inspect import show
from meshlb.config.loader import load
from meshlb.config.schema import RouteSettings, Settings
from meshlb.config.schema.sites import Site as SiteSettings
from meshlb.config.schema.sites import Sites
from meshlb.config.schema.tls import ClientCheckSettings
from meshlb.errors import ConfigError
from meshlb.model import PoolName
from meshlb.native import is_compiled
from meshlb.proxy.logs.failure_log import CERTIFICATE_TEXT_BYTES_MAX
from tests.fakes.certificates import DAY, Authority
from tests.runtime.proxy.listeners.client_certificates import Pki, connect, request, tls_of
from tests.runtime.proxy.messages import ok
from tests.runtime.proxy.rig import Rig, running, scripted
from tests.runtime.proxy.tls import NAME, VERSIONS
from tests.runtime.proxy.tunnels.opening import ACCEPTING, OPENING, goes_on
from tests.runtime.proxy.wire import Message, Wire

TELLING = """headers.set_request = { X-Subject = "{cert_subject}", X-Verify = "{cert_verify}", \
Client-Cert = ":{cert_base64}:", X-Pem = "{cert_pem}", X-Name = "{cert_common_name}", \
X-More = "{cert_issuer} {cert_names} {cert_fingerprint}" }"""
FORGED = (
    *("X-Subject", "x-subject", "X_Subject", "X.SUBJECT", "X~Subject", "X_Verify"),
    *("Client-Cert", "client_cert", "Client-Cert-Chain"),
)


async def heard(rig: Rig, client: Wire, asked: bytes = request(), at: str = "s1") -> Message:
    """The request as the backend gets it."""
    await client.say(asked)
    backend = await rig.accept(at)
    message = await backend.message()
    await backend.say(ok(b"", b"Connection: close"))
    assert (await client.message()).status == 200
    return message


async def status(client: Wire, asked: bytes) -> int:
    return (await client.response_to(asked)).status


async def is_refused(client: Wire) -> bool:
    """Whether the handshake fails; an admitted client gets 400 for this."""
    with suppress(trio.BrokenResourceError):
        await client.stream.send_all(b"?\r\n\r\n")
        return not await client.stream.receive_some()
    return True


@pytest.mark.parametrize("version", VERSIONS)
async def test_the_backend_gets_the_same_identity_after_a_resumption(tmp_path, pki, version):
    der = ssl.PEM_cert_to_DER_cert(pki.ann.cert.read_text())
    async with scripted(tmp_path, listener=pki.tls() + TELLING) as rig:
        context, client = pki.showing(pki.ann, version), None
        for is_resumed in (False, True, True):
            client = await connect(rig, context, resuming=client)
            message = await heard(rig, client)
            assert tls_of(client).session_reused == is_resumed
            assert (message["x-subject"], message["x-verify"]) == (b"CN=ann", b"SUCCESS")
            assert message["client-cert"] == b":%b:" % base64.b64encode(der)
            assert unquote(message["x-pem"]) == pki.ann.cert.read_text()
            assert message["x-more"].decode() == f"CN=one DNS:ann {hashlib.sha256(der).hexdigest()}"
        await heard(rig, client)
        rig.plane.stream_listeners[0].context.sum_up()
        assert not is_compiled() or rig.tally.by_python.total() < 4


async def test_any_subject_stays_one_value(tmp_path, pki):
    parts = {NameOID.ORGANIZATION_NAME: 'a, "b"é\\ ', NameOID.COMMON_NAME: " x\r\nX-Verify: {host}"}
    subject = x509.Name([x509.NameAttribute(oid, text) for oid, text in parts.items()])
    odd = pki.one.sign("odd", names=("a,DNS:b",), subject=subject)
    async with scripted(tmp_path, listener=pki.tls() + TELLING) as rig:
        message = await heard(rig, await connect(rig, pki.showing(odd)))
    assert message["x-subject"] == rb"CN=\ x\0D\0AX-Verify: {host},O=a\, \"b\"\C3\A9\\\20"
    assert message["x-name"] == rb"\20x\0D\0AX-Verify: {host}"
    assert b" DNS:a%2CDNS:b " in message["x-more"]
    assert message["x-verify"] == b"SUCCESS"


@pytest.mark.parametrize("trusted", ["", 'trusted_proxies = ["127.0.0.0/8"]\n'])
async def test_forged_fields_never_arrive_by_any_route_to_the_pool(tmp_path, pki, trusted):
    routes = f'[[listener.routes]]\npath = "/told"\npool = "app"\n{TELLING}'
    forged = [*(f"{name}: forged" for name in FORGED), "X-Forwarded-For: 192.0.2.1"]
    async with scripted(tmp_path, listener=pki.optional + trusted + routes) as rig:
        for files, subject in ((pki.ann, [b"CN=ann"]), (None, []), (pki.bob, [b"CN=bob"])):
            client = await connect(rig, pki.showing(files))
            for path in ("/told", "/other", "/told"):
                message = await heard(rig, client, request(path, NAME, *forged))
                assert b"forged" not in message.raw
            assert message.all("x-subject") == subject
            assert message["x-verify"] == (b"SUCCESS" if files else b"NONE")
            assert ("client-cert" in message) == bool(files)


@pytest.mark.parametrize(
    ("lines", "fault"),
    [
        ('headers.add_request = { X = "{cert_subject}" }', "only for `set_request`"),
        ('headers.default_request = { X = "{cert_verify}" }', "only for `set_request`"),
        ('routes = [{ refuse = 403, certificate = { cn = "a" } }]', "`common_name`"),
        ('tls = { client_verify = "optional" }', "requires `client_ca`"),
        ('tls = { client_crl = "rig.toml" }', "expected revocation lists"),
        ('tls.hosts = [{ names = ["a.test"] }, { names = ["A.test"] }]', "already has that name"),
    ],
)
async def test_a_setting_that_would_protect_nothing_is_refused(tmp_path, lines, fault):
    with pytest.raises(ConfigError, match=fault):
        async with running(tmp_path, {"s1": 1}, listener=lines):
            pass


async def test_routes_require_and_match_certificates(tmp_path, pki):
    routes = """routes = [
        { path = "/agents", require_certificate = true, pool = "app" },
        { path = "/ann", unless = [{ certificate = { common_name = "ann" } }], refuse = 404 },
        { path = "/b", certificate_regex = { subject = '^CN=b' }, refuse = 410 },
    ]"""
    refusals = {
        None: {"/agents": 403, "/agents;x": 403, "//agents/a": 403, "/ann": 404},
        pki.ann: {},
        pki.bob: {"/ann": 404, "/b": 410},
    }
    async with scripted(tmp_path, listener=pki.optional + routes) as rig:
        for files, refused in (*refusals.items(), *refusals.items()):
            client = await connect(rig, pki.showing(files))
            for path in ("/", "/agents", "/agents;x", "//agents/a", "/ann", "/b"):
                if path in refused:
                    assert await status(client, request(path)) == refused[path], (files, path)
                else:
                    await heard(rig, client, request(path))
        assert await is_refused(
            await connect(rig, pki.showing(pki.one.sign("old", ends=-0.5 * DAY)))
        )


async def test_the_refusal_of_a_client_without_certificate_is_that_of_its_route(
    tmp_path, pki, capsys
):
    (tmp_path / "card.txt").write_text("insert your card")
    routes = """routes = [
        { path = "/agents", require_certificate = true, pool = "app", \
error_pages = { 403 = "card.txt" }, headers.set_response = { X-Route = "agents" }, \
cors = { origins = ["https://ui.test"] } },
        { path = "/", method = ["PUT"], refuse = 410 },
    ]"""
    async with scripted(tmp_path, listener=pki.optional + routes) as rig:
        for _ in range(3):
            client = await connect(rig, pki.showing(None))
            answer = await client.response_to(request("/agents", NAME, "Origin: https://ui.test"))
            assert (answer.status, answer.body) == (403, b"insert your card")
            assert answer["X-Route"] == b"agents"
            assert answer["Access-Control-Allow-Origin"] == b"https://ui.test"
        show.routes([*routes_for("https://a/agents", rig.plane.stream_listeners)])
        said = " ".join(capsys.readouterr().out.split())
        assert "web, route /agents → 403, unless the client has a certificate" in said
        assert "runs in Python" in said


def by_host(pki: Pki) -> str:
    return f"""{TELLING}
    [listener.tls]
    cert = "{pki.files.cert}"
    key = "{pki.files.key}"
    hosts = [
        {{ names = ["a.test"], client_ca = "{pki.one.ca}" }},
        {{ names = ["b.test"], client_ca = "{pki.other.ca}" }},
    ]"""


@pytest.mark.parametrize("version", VERSIONS)
async def test_neither_a_connection_nor_a_ticket_of_one_host_admits_to_another(
    tmp_path, pki, version
):
    async with scripted(tmp_path, listener=by_host(pki)) as rig:
        ann, nobody = pki.showing(pki.ann, version), pki.showing(None, version)
        first = await connect(rig, ann, "a.test")
        assert (await heard(rig, first, request("/", "A.test.:443")))["x-subject"] == b"CN=ann"
        for host in ("b.test", "B.TEST.", "open.test", "b.test"):
            assert await status(first, request("/", host)) == 421
        again = await connect(rig, ann, "a.test", resuming=first)
        assert (await heard(rig, again, request("/", "a.test")))["x-subject"] == b"CN=ann"
        assert tls_of(again).session_reused
        assert await is_refused(await connect(rig, ann, "b.test", resuming=again))
        unasked = await connect(rig, nobody, "open.test")
        assert (await heard(rig, unasked, request("/", NAME)))["x-verify"] == b"NONE"
        assert await status(unasked, request("/", "a.test")) == 421
        assert await is_refused(await connect(rig, nobody, "a.test", resuming=unasked))
        elsewhere = await connect(rig, ann, "open.test", resuming=again)
        assert (await heard(rig, elsewhere, request("/", "open.test")))["x-verify"] == b"NONE"
        await heard(rig, await connect(rig, pki.showing(pki.eve), "b.test"), request("/", "b.test"))


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("is_by_host", [False, True])
async def test_a_reload_revokes_connections_tunnels_and_tickets(tmp_path, pki, version, is_by_host):
    lists = tmp_path / "revoked.pem"
    lists.write_bytes(pki.one.revoking())
    listener = pki.tls(f', client_crl = "{lists}"')
    if is_by_host:
        listener = listener.replace("client_ca", f'hosts = [{{ names = ["{NAME}"], client_ca')
        listener = listener.replace(" }\n", " }] }\n")
    async with scripted(tmp_path, listener=listener) as rig:
        held = []
        for context in (pki.showing(pki.ann, version), pki.showing(pki.bob, version)):
            idle = await connect(rig, context)
            await heard(rig, idle)
            tunnel = await connect(rig, context, resuming=idle)
            await tunnel.say(OPENING.replace(b"Host: ", b"Host: %b\r\nX-Was: " % NAME.encode()))
            backend = await rig.accept_request()
            await backend.accept_upgrade(tunnel, ACCEPTING)
            assert tls_of(tunnel).session_reused
            held.append((await connect(rig, context, resuming=tunnel), idle, tunnel, backend))
        lists.write_bytes(pki.one.revoking(pki.ann))
        await rig.reload()
        assert [await goes_on(*each[2:]) for each in held] == [False, True]
        await held[0][1].gone()
        await heard(rig, held[1][1])
        assert [await is_refused(each[0]) for each in held] == [True, False]


@pytest.mark.parametrize("is_by_host", [False, True])
@pytest.mark.parametrize("version", VERSIONS)
async def test_a_lower_depth_ends_connections_tickets_and_handshakes_of_longer_chains(
    tmp_path, pki, version, is_by_host
):
    issuer = Authority(tmp_path, "issuer", issuer=pki.one)
    cat = issuer.sign("cat")
    cat.cert.write_bytes(cat.cert.read_bytes() + issuer.ca.read_bytes())
    listener = pki.tls(", client_verify_depth = 1")
    if is_by_host:
        listener = listener.replace("client_ca", f'hosts = [{{ names = ["{NAME}"], client_ca')
        listener = listener.replace(" }\n", " }] }\n")
    async with scripted(tmp_path, listener=listener) as rig:
        far, near = pki.showing(cat, version), pki.showing(pki.ann, version)
        of_far, of_near = await connect(rig, far), await connect(rig, near)
        await heard(rig, of_far)
        await heard(rig, of_near)
        resuming = await connect(rig, far, resuming=of_far)
        await rig.reload(("depth = 1", "depth = 0"))
        await of_far.gone()
        await heard(rig, of_near)
        clients = (resuming, await connect(rig, far), await connect(rig, near))
        assert [await is_refused(client) for client in clients] == [True, True, False]


@pytest.mark.parametrize("protocol", ["http", "tcp"])
async def test_each_certificate_of_one_address_has_its_own_backend(tmp_path, pki, protocol):
    sticky = 'sticky = [{ by = "certificate" }]'
    async with scripted(
        tmp_path, "s1", "s2", listener=pki.tls(), sticky=sticky, protocol=protocol
    ) as rig:
        ann, bob, client = pki.showing(pki.ann), pki.showing(pki.bob), None
        for _ in range(3):
            client = await connect(rig, ann, resuming=client)
            await heard(rig, client, at="s1")
        for _ in range(3):
            await heard(rig, await connect(rig, bob), at="s2")
        assert len(rig.table.pins) == 2


async def test_a_site_that_begins_to_ask_for_certificates_refuses_older_connections(tmp_path, pki):
    def serving(check: ClientCheckSettings | None) -> Settings:
        site = SiteSettings(secure=(RouteSettings(pool=PoolName("app")),), client_check=check)
        sites = Sites({"a.test": site, "b.test": unchanged}, frozenset(settings.pools))
        return settings.with_sites(sites, settings.pools)

    unchanged = SiteSettings(secure=(RouteSettings(pool=PoolName("app")),))
    async with scripted(tmp_path, listener=pki.listener) as rig:
        settings = load(tmp_path / "rig.toml")
        listener = settings.listeners[0].model_copy(update={"ingress": True})
        settings = settings.model_copy(update={"listeners": (listener,)})
        await rig.plane.apply(serving(None))
        nobody = pki.showing(None)
        older = await connect(rig, nobody, "a.test")
        for _ in range(2):
            await heard(rig, older, request("/", "a.test"))
        await rig.plane.apply(serving(ClientCheckSettings.model_construct(client_ca=pki.one.ca)))
        assert await status(older, request("/", "a.test")) == 421
        assert await is_refused(await connect(rig, nobody, "a.test", resuming=older))
        ann = await connect(rig, pki.showing(pki.ann), "a.test")
        await heard(rig, ann, request("/", "a.test"))
        await rig.plane.apply(serving(ClientCheckSettings.model_construct(client_ca=pki.other.ca)))
        await ann.gone()


@pytest.mark.parametrize("version", VERSIONS)
async def test_the_log_says_whose_certificate_is_refused_and_why(tmp_path, pki, version):
    lists = tmp_path / "revoked.pem"
    lists.write_bytes(pki.one.revoking(pki.bob))
    huge = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "x" * 5_000)])
    refused = (pki.bob, pki.one.sign("old", ends=-DAY / 2), pki.other.sign("x", subject=huge), None)
    async with scripted(tmp_path, listener=pki.tls(f', client_crl = "{lists}"')) as rig:
        with capture_logs() as lines:
            for files in refused:
                assert await is_refused(await connect(rig, pki.showing(files, version)))
    lines = [line for line in lines if line["event"] == "TLS handshake failed"]
    assert {line["client"] for line in lines} == {"127.0.0.1"}
    assert [(line.get("subject"), line["reason"].rpartition(": ")[2]) for line in lines] == [
        ("CN=bob", "certificate revoked"),
        ("CN=old", "certificate has expired"),
        ("O=".ljust(CERTIFICATE_TEXT_BYTES_MAX, "x"), "unable to get local issuer certificate"),
        (None, "peer did not return a certificate"),
    ]


async def test_a_client_is_disconnected_when_its_certificate_expires(tmp_path, pki):
    routes = 'routes = [{ path = "/moved", redirect = "/" }]'
    async with scripted(tmp_path, listener=pki.tls() + routes) as rig:
        valid, lasts = await connect(rig, pki.showing(pki.bob)), timedelta(seconds=2)
        await heard(rig, valid)
        with capture_logs() as lines:
            while True:  # A slow machine needs a longer lifetime.
                brief = await connect(rig, pki.showing(pki.one.sign("brief", ends=lasts)))
                with suppress(trio.BrokenResourceError):
                    await brief.stream.send_all(request("/moved"))
                    if await brief.stream.receive_some():
                        break
                lasts *= 2
            await brief.gone()
        ended = [line for line in lines if line["event"].startswith("client disconnected")]
        assert (ended[-1]["subject"], ended[-1]["reason"]) == (
            "CN=brief",
            "certificate has expired",
        )
        await heard(rig, valid)
