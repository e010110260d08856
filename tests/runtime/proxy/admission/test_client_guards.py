"""Who may stay when a reload or an upgrade changes who is let in.

A connection stays as long as its client would be let in today, and nobody else notices the change.
"""

import base64
import hashlib
import shutil
import ssl
import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress
from pathlib import Path

import bcrypt
import pytest
import trio

from meshlb.config.loader import load
from meshlb.core.protocols.http2.frames import PREFACE
from meshlb.net.reactor import HANG_UPS_PER_BATCH_MAX
from meshlb.net.scheduler import Stage
from meshlb.proxy.admission.access_policy import GRACE_S, ClientCredentials
from meshlb.proxy.upgrade.staying_connections import decide_access
from tests.runtime.proxy.fast_path.traffic import WEBSOCKET, switching
from tests.runtime.proxy.http2_client import Http2Client, opened_websocket
from tests.runtime.proxy.listeners.forward_proxy import Names, forwarding
from tests.runtime.proxy.listeners.forward_proxy import connect as connect_request
from tests.runtime.proxy.listeners.forward_proxy import tunnel as forward_tunnel
from tests.runtime.proxy.listeners.proxy_headers import EXPECTS_PROXY
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.tls import NAME, TlsEnd, TlsSite, exchange, pair
from tests.runtime.proxy.tunnels.opening import ACCEPTING, OPENING, goes_on, tunnel
from tests.runtime.proxy.upgrade.successor import move, successor_of
from tests.runtime.proxy.wire import Wire


def password(user: str, secret: str) -> str:
    digest = base64.b64encode(hashlib.sha1(secret.encode()).digest()).decode()
    return f"{user}:{{SHA}}{digest}\n"


def login(user: str, secret: str) -> bytes:
    return b"Authorization: Basic " + base64.b64encode(f"{user}:{secret}".encode())


ROUTE = 'routes = [{{ path = "/", {} }}]'
TO_APP = ROUTE.format('pool = "app"')
ELSE_REFUSED = 'routes = [{{ path = "/", pool = "app", {} }}, {{ path = "/", refuse = 403 }}]'
CHAT = ELSE_REFUSED.format('header = { "X-Origin" = "old" }')


@pytest.mark.parametrize(
    ("before", "after", "stays"),
    [
        (TO_APP, ROUTE.format('refuse = 403, from = ["127.0.0.0/8"]'), False),
        (TO_APP, ROUTE.format('refuse = 403, from = ["10.0.0.0/8"]'), True),
        (TO_APP, ELSE_REFUSED.format('not_from = ["127.0.0.1"]'), False),
        (TO_APP, ELSE_REFUSED.format('not_from = ["10.0.0.1"]'), True),
        (TO_APP, ROUTE.format('pool = "app", users_file = "users"'), False),
        (TO_APP, ROUTE.format('pool = "app", auth = { pool = "app", path = "/who" }'), False),
        (CHAT, CHAT.replace('"old"', '"new"'), False),
        (CHAT, CHAT.replace('"old"', '"o*"'), True),
        (TO_APP, ELSE_REFUSED.format('unless = [{ header = { X-Origin = "old" } }]'), False),
        (TO_APP, 'max_head = "1KiB"\n' + ROUTE.format("refuse = 403"), False),
        (TO_APP, ELSE_REFUSED.format('header = { Upgrade = "websocket" }'), True),
        (TO_APP, ELSE_REFUSED.format('header = { Connection = "*upgrade*" }'), True),
        (TO_APP, ELSE_REFUSED.format('header = { Sec-WebSocket-Key = "*" }'), True),
        (TO_APP, ELSE_REFUSED.format('header = { Keep-Alive = "5" }'), True),
        (TO_APP, ELSE_REFUSED.format('cookie = { a = "1" }, method = ["GET"]'), True),
        (TO_APP, ROUTE.format('refuse = 403, header = { Upgrade = "websocket" }'), False),
        (TO_APP, EXPECTS_PROXY, False),
        (TO_APP, 'timeouts = { idle = "50s" }', True),
        (TO_APP, 'routes = [{ path = "/other", pool = "app" }]', True),
    ],
)
async def test_a_websocket_stays_as_long_as_its_request_would_be_let_in(
    tmp_path, before, after, stays
):
    (tmp_path / "users").write_text(password("ann", "hush"))
    async with scripted(tmp_path, listener=before) as rig:
        client, backend = await tunnel(
            rig, b"X-Origin: old", b"Keep-Alive: 5", b"Cookie: a=1; long=" + b"x" * 2_000
        )
        await rig.reload((before, after))
        assert await goes_on(client, backend) == stays


@pytest.mark.parametrize("condition", ['unless = [{ path = "/chat" }]', 'method = ["POST"]'])
async def test_a_websocket_ends_once_a_condition_leaves_it_without_a_route(tmp_path, condition):
    async with scripted(tmp_path) as rig:
        client, backend = await tunnel(rig)
        await rig.reload(('pool = "app"', ROUTE.format(f'pool = "app", {condition}')))
        assert not await goes_on(client, backend)


@pytest.mark.parametrize(
    ("after", "stays"),
    [('not_from = ["127.0.0.1"]', False), ('from = ["10.0.0.0/8", "127.0.0.0/8"]', True)],
)
async def test_a_connection_of_a_tcp_listener_stays_as_long_as_its_address_may(
    tmp_path, after, stays
):
    async with scripted(tmp_path, protocol="tcp", listener="# guards") as rig:
        client = await rig.exchange(b"hello")
        backend = await rig.accept()
        await backend.hear(b"hello")
        await rig.reload(("# guards", after))
        assert await goes_on(client, backend) == stays


async def test_a_reload_disconnects_only_users_whose_password_has_changed(tmp_path):
    users = tmp_path / "users"
    users.write_text(password("ann", "hush") + password("bob", "hush"))
    route = ROUTE.format('pool = "app", users_file = "users"')
    async with scripted(tmp_path, listener=route) as rig:
        ann, for_ann = await tunnel(rig, login("ann", "hush"))
        bob, for_bob = await tunnel(rig, login("bob", "hush"))
        users.write_text(password("ann", "another") + password("bob", "hush"))
        await rig.reload()
        await ann.gone()
        await for_ann.gone()
        assert await goes_on(bob, for_bob)


def hash_again(users: Path) -> None:
    """Give Ann another hash of the same password, and Bob another password."""
    ann = bcrypt.hashpw(b"hush", bcrypt.gensalt(4)).decode()
    users.write_text(password("bob", "another") + f"ann:{ann}\n")


@pytest.mark.parametrize("moves", [False, True])
async def test_a_password_that_is_only_hashed_again_keeps_its_tunnels(tmp_path, moves):
    users = tmp_path / "users"
    users.write_text(password("ann", "hush") + password("bob", "hush"))
    route = ROUTE.format('pool = "app", users_file = "users"')
    async with scripted(tmp_path, listener=route) as rig:
        ann, for_ann = await tunnel(rig, login("ann", "hush"))
        bob, _ = await tunnel(rig, login("bob", "hush"))
        hash_again(users)
        async with successor_of(rig) as successor:
            if moves:
                move(rig, successor)
            else:
                await rig.reload()
            await bob.gone()
            assert await goes_on(ann, for_ann)


async def test_a_password_that_is_only_hashed_again_keeps_tunnels_of_a_forward_proxy(tmp_path):
    users = tmp_path / "users"
    users.write_text(password("ann", "hush") + password("bob", "hush"))
    allow, options = '["127.0.0.1:PORT"]', 'users_file = "users"'
    async with forwarding(tmp_path, Names(), allow, options=options) as rig:
        (ann, for_ann), (bob, _) = [
            await forward_tunnel(rig, connect_request(rig, "127.0.0.1", b"Proxy-" + credentials))
            for credentials in (login("ann", "hush"), login("bob", "hush"))
        ]
        hash_again(users)
        await rig.reload()
        await bob.gone()
        assert await goes_on(ann, for_ann)


async def test_a_long_response_is_cut_only_if_its_password_has_changed(tmp_path, unhurried):
    users = tmp_path / "users"
    users.write_text(password("ann", "hush") + password("bob", "hush"))
    route = ROUTE.format('pool = "app", users_file = "users"')
    async with scripted(tmp_path, listener=route) as rig:
        streams = []
        for user in ("ann", "bob"):
            client, backend = await rig.asked(get(b"/events", login(user, "hush")))
            await backend.say(b"HTTP/1.1 200 OK\r\n\r\ndata: 1\n")
            await client.until(b"data: 1\n")
            streams.append((client, backend))
        (ann, for_ann), (bob, _) = streams
        hash_again(users)
        await rig.reload()
        await bob.gone()
        await for_ann.say(b"data: 2\n")
        await ann.until(b"data: 2\n")


async def test_a_password_that_a_client_has_sent_unasked_satisfies_a_new_login(tmp_path):
    (tmp_path / "users").write_text(password("ann", "hush"))
    async with scripted(tmp_path, listener=TO_APP) as rig:
        ann, for_ann = await tunnel(rig, login("ann", "hush"))
        eve, _ = await tunnel(rig, login("ann", "guess"))
        await rig.reload((TO_APP, ROUTE.format('pool = "app", users_file = "users"')))
        await eve.gone()
        assert await goes_on(ann, for_ann)


async def test_an_idle_client_leaves_once_its_proxy_header_is_no_longer_trusted(tmp_path):
    async with scripted(tmp_path, listener=EXPECTS_PROXY) as rig:
        client = await rig.exchange(b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n" + get())
        await (await rig.accept_request()).answer(client)
        await rig.reload((EXPECTS_PROXY, 'timeouts = { idle = "1h" }'))
        await client.gone()


@pytest.mark.parametrize("step", ["proxy header", "tls", "server name"])
async def test_a_client_in_a_handshake_leaves_once_its_proxy_header_is_no_longer_trusted(
    tmp_path, site, step
):
    more = (
        'sni = [{ names = ["a.test"], pool = "app" }]' if step == "server name" else site.listener
    )
    listener = f'{EXPECTS_PROXY}\ntimeouts = {{ idle = "1h" }}\n{more}'
    header = b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n"
    async with scripted(tmp_path, protocol="tcp", listener=listener) as rig:
        client = await rig.exchange(header[:8] if step == "proxy header" else header)
        await client.silent()
        await rig.reload((EXPECTS_PROXY, ""))
        await client.gone()


async def test_a_response_in_progress_may_end_and_an_endless_one_is_cut(tmp_path, unhurried):
    async with scripted(tmp_path, listener=TO_APP) as rig:
        short, for_short = await rig.asked()
        endless, for_endless = await rig.asked()
        await for_endless.say(
            b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n"
        )
        await endless.until(b"data: 1\n")
        await rig.reload((TO_APP, ROUTE.format("refuse = 403")))
        await for_short.answer(short, b"as it began")
        assert (await short.response_to(get())).status == 403
        began_at = trio.current_time()
        await endless.gone()
        assert trio.current_time() >= began_at + GRACE_S / 2
        await for_endless.gone()


@pytest.mark.parametrize("listener", ["kept", "replaced"])
@pytest.mark.parametrize("after", [ROUTE.format("refuse = 403"), EXPECTS_PROXY, ""])
async def test_a_tunnel_that_was_asked_for_before_the_change_is_judged_too(
    tmp_path, site, after, listener
):
    before = TO_APP if listener == "kept" else site.listener
    async with scripted(tmp_path, listener=before) as rig:
        client = await (rig.client() if listener == "kept" else site.client(rig))
        await client.say(OPENING)
        backend = await rig.accept_request()
        await rig.reload((before, after))
        await backend.say_in_vain(ACCEPTING)
        if after:
            await client.gone()
            await backend.gone()
        else:
            await client.head()
            assert await goes_on(client, backend)


# By TLS


@asynccontextmanager
async def asking_for_certificates(folder: Path, site: TlsSite) -> AsyncIterator[tuple[Rig, Path]]:
    """A listener that believes one authority, in a file of its own."""
    ca = folder / "clients.pem"
    ca.write_bytes(site.authority.ca.read_bytes())
    listener = f'tls = {{ {pair(site.files)}, client_ca = "{ca}" }}'
    async with scripted(folder, listener=listener) as rig:
        yield rig, ca


async def test_a_client_without_a_certificate_is_closed_once_one_is_required(tmp_path, site):
    async with scripted(tmp_path, listener=f"http2 = true\n{site.listener}") as rig:
        idle, busy = await site.client(rig), await site.client(rig)
        await exchange(rig, idle)
        await busy.say(get())
        backend = await rig.accept_request()
        needed = f'{pair(site.files)}, client_ca = "{site.authority.ca}"'
        await rig.reload((pair(site.files), needed))
        await idle.gone()
        await backend.answer(busy, b"as it began", b"Connection: close")
        await busy.gone()


async def test_a_client_stays_as_long_as_the_authority_of_its_certificate_is_trusted(
    tmp_path, site
):
    async with asking_for_certificates(tmp_path, site) as (rig, ca):
        shown = site.authority.sign("client", names=("client",))
        context = site.trust()
        context.load_cert_chain(shown.cert, shown.key)
        client = await site.client(rig, context=context)
        (tmp_path / "other").mkdir()
        other = TlsSite(tmp_path / "other").authority.ca.read_bytes()
        ca.write_bytes(ca.read_bytes() + other)
        await rig.reload()
        await exchange(rig, client)
        ca.write_bytes(other)
        await rig.reload()
        await client.gone()


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder in which `root` has signed `issuer`, and `issuer` the client `ann`."""
    if shutil.which("openssl") is None:
        pytest.skip("openssl is not installed")
    folder = tmp_path_factory.mktemp("pki")
    new = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {}.key"
    for name, subject, options in (
        ("root", "root", new),
        ("other", "other", new),
        ("impostor", "root", new),
        ("renewed", "root", "-key root.key"),
        ("issuer", "issuer", f"{new} -CA root.pem -CAkey root.key"),
        ("crossed", "issuer", "-key issuer.key -CA other.pem -CAkey other.key"),
        ("ann", "ann", f"{new} -CA issuer.pem -CAkey issuer.key"),
    ):
        words = f"openssl req -x509 -subj /CN={subject} -out {name}.pem {options.format(name)}"
        subprocess.run(words.split(), cwd=folder, check=True, capture_output=True)
    return folder


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize(
    ("sent", "before", "after", "stays"),
    [
        ("ann issuer", "other root", "root", True),
        ("ann issuer", "root", "renewed", True),
        ("ann issuer", "root", "other crossed", True),
        ("ann issuer", "root issuer", "root", True),
        ("ann", "root issuer", "issuer renewed", True),
        ("ann", "root issuer", "root", False),
        ("ann issuer", "other root", "other", False),
        ("ann issuer", "root", "impostor", False),
    ],
)
async def test_full_and_resumed_sessions_stay_exactly_if_a_new_handshake_succeeds(
    tmp_path, site, pki, version, sent, before, after, stays
):
    def join(file: str, names: str) -> Path:
        (tmp_path / file).write_text("".join((pki / f"{n}.pem").read_text() for n in names.split()))
        return tmp_path / file

    context = site.trust(version=version)
    context.load_cert_chain(join("sent.pem", sent), pki / "ann.key")
    listener = f'tls = {{ {pair(site.files)}, client_ca = "{join("trusted.pem", before)}" }}'
    async with scripted(tmp_path, listener=listener) as rig:
        tunnels, session = [], None
        for number in range(3):  # The third has the ticket of a session that was itself resumed.
            tls = trio.SSLStream((await rig.client()).stream, context, server_hostname=NAME)
            if session is not None:
                tls.session = session
            client = Wire(TlsEnd(tls))
            await client.say(OPENING)
            backend = await rig.accept_request()
            await backend.accept_upgrade(client, ACCEPTING)
            assert tls.session_reused == (number > 0)
            session = tls.session
            tunnels.append((client, backend))
        join("trusted.pem", after)
        await rig.reload()
        assert [await goes_on(*each) for each in tunnels] == [stays] * 3
        with nullcontext() if stays else pytest.raises(trio.BrokenResourceError):
            newcomer = await site.client(rig, context=context)
            await newcomer.stream.send_all(b"?\r\n\r\n")
            await newcomer.stream.receive_some()


async def test_a_handshake_that_began_before_a_reload_is_judged_by_the_new_settings(tmp_path, site):
    async with scripted(tmp_path, listener=site.listener) as rig:
        raw = await rig.client()
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        hello = site.trust().wrap_bio(incoming, outgoing, server_hostname="app.example")
        with suppress(ssl.SSLWantReadError):
            hello.do_handshake()
        await raw.say(outgoing.read())
        incoming.write(await raw.stream.receive_some())
        needed = f'{pair(site.files)}, client_ca = "{site.authority.ca}"'
        await rig.reload((pair(site.files), needed))
        with suppress(ssl.SSLWantReadError):
            hello.do_handshake()
        await raw.say_in_vain(outgoing.read())
        await raw.gone()
        assert rig.tally.unserved == 1


async def test_a_client_is_closed_once_its_version_of_tls_is_refused(tmp_path, site):
    async with scripted(tmp_path, listener=site.listener) as rig:
        older = await site.client(rig, context=site.trust(version=ssl.TLSVersion.TLSv1_2))
        newer = await site.client(rig, context=site.trust(version=ssl.TLSVersion.TLSv1_3))
        await rig.reload((pair(site.files), f'{pair(site.files)}, min_version = "1.3"'))
        await older.gone()
        await exchange(rig, newer)


# By HTTP/2


async def test_by_http2_a_websocket_ends_and_other_requests_go_on(tmp_path):
    route = "http2 = true\n" + TO_APP
    async with scripted(tmp_path, listener=route) as rig:
        client = await Http2Client.at(rig)
        stream = await client.ask("GET", "/slow")
        backend = await rig.accept_request()
        refused = 'routes = [{ path = "/slow", refuse = 403 }]'
        await rig.reload((TO_APP, refused))
        await backend.say(ok(b"as it began"))
        assert (await client.answer(stream)).body == b"as it began"
        stream = await client.ask("GET", "/slow")
        assert (await client.answer(stream)).status == 403


async def test_an_http2_websocket_that_is_routed_by_upgrade_stays(tmp_path):
    route = "http2 = true\n" + ELSE_REFUSED.format('header = { Upgrade = "websocket" }')
    async with scripted(tmp_path, listener=route) as rig:
        client = await Http2Client.at(rig)
        stream, backend = await opened_websocket(rig, client)
        await rig.reload(("http2 = true", 'http2 = true\nmax_head = "20KiB"'))
        await client.send(stream, b"still there")
        await backend.hear(b"still there")


# In another process


@pytest.mark.parametrize(
    ("after", "stays"),
    [
        (ROUTE.format("refuse = 403"), False),
        (ROUTE.format('pool = "app", users_file = "users"'), False),
        ('timeouts = { idle = "50s" }', True),
    ],
)
async def test_a_tunnel_that_moves_in_an_upgrade_is_judged_by_the_new_file(tmp_path, after, stays):
    (tmp_path / "users").write_text(password("ann", "hush"))
    async with scripted(tmp_path, listener=TO_APP) as rig:
        client, backend = await tunnel(rig)
        async with successor_of(rig, TO_APP, after) as successor:
            assert move(rig, successor) == 1
            assert await goes_on(client, backend) == stays


async def test_a_tunnel_of_a_removed_listener_is_not_judged_by_another_one(tmp_path):
    async with scripted(tmp_path, listener=TO_APP) as rig:
        client, backend = await tunnel(rig)
        async with successor_of(rig, TO_APP, ROUTE.format("refuse = 403")) as successor:
            successor.plane.stream_listeners[0].name = "another"
            assert move(rig, successor) == 1
            assert await goes_on(client, backend)


@pytest.mark.parametrize(
    ("listener", "is_announced", "path", "verdict"),
    [
        ("web", False, b"/open", (True, True)),
        ("web", True, b"/open", (False, True)),
        ("web", False, b"/closed", (True, False)),
        ("removed", True, b"/closed", (True, True)),
    ],
)
async def test_clients_of_an_earlier_process_are_judged_by_the_guards_of_their_listener(
    tmp_path, listener, is_announced, path, verdict
):
    access_policy = 'routes = [{ path = "/closed", refuse = 403 }]'
    credentials = ClientCredentials(b"127.0.0.1", is_announced, False, None, get(path), "app")
    async with scripted(tmp_path, listener=access_policy) as rig:
        *admits, pools = decide_access(rig.plane, listener, credentials, pytest.fail)
        assert (tuple(admits), list(pools)) == (verdict, ["app"] * (path == b"/open"))


async def test_an_earlier_process_learns_that_a_former_forward_proxy_refuses_its_tunnel(tmp_path):
    head = b"CONNECT a.test:443 HTTP/1.1\r\nHost: a.test:443\r\n\r\n"
    credentials = ClientCredentials(b"127.0.0.1", False, False, None, head, "127.0.0.2")
    async with scripted(tmp_path) as rig:
        *admits, pools = decide_access(rig.plane, "web", credentials, pytest.fail)
        assert (admits, list(pools)) == ([True, False], [])


async def test_an_idle_client_in_plain_text_does_not_go_on_where_tls_is_needed(tmp_path, site):
    async with scripted(tmp_path, listener=TO_APP) as rig:
        client = await rig.client()
        await eventually(lambda: rig.tally.connections == 1)
        async with successor_of(rig, TO_APP, site.listener) as successor:
            assert move(rig, successor) == 1
            await client.gone()


@pytest.mark.parametrize("way", ["websocket", "http2", "websocket-without-proxy-header"])
async def test_a_client_cannot_evade_its_check_by_changing_its_protocol(tmp_path, way):
    site, path = TlsSite(tmp_path), tmp_path / "rig.toml"
    with_ca = f'tls = {{ client_ca = "{site.authority.ca}",'
    async with scripted(tmp_path, listener=site.listener + "\nhttp2 = true") as rig:
        clients = [await site.client(rig) for _ in range(HANG_UPS_PER_BATCH_MAX + 1)]
        await eventually(lambda: rig.tally.handshakes == len(clients))
        rule = f"{EXPECTS_PROXY}\ntls = {{" if way.endswith("header") else with_ca
        path.write_text(path.read_text().replace("tls = {", rule))
        stricter = await rig.plane.prepare(load(path))
        context = rig.plane.stream_listeners[0].context
        # The last client waits for its check, as it would in a crowd. The steps take time, or one
        # long round would run them all before the client has sent anything.
        step_s = 0.001
        for _ in range(50_000):
            context.reactor.scheduler.enqueue(
                lambda: step_s and time.sleep(step_s), Stage.IN_PROGRESS
            )
        rig.plane.commit(stricter)
        opening = get(b"/", *WEBSOCKET)
        for client in clients:
            await client.say_in_vain(PREFACE if way == "http2" else opening)
        if way == "websocket":
            backend = await rig.accept_request()
            await backend.say(switching())
            await backend.gone()
        step_s = 0
        await eventually(lambda: context.gate.rules_rechecked_at <= trio.current_time())
        assert not context.clients.total
