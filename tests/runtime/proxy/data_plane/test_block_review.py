"""Blocks in one data plane: they refuse new and connected clients, and leave all others alone."""

import re
from collections import Counter

import pytest

from meshlb.proxy.admission import access_policy
from meshlb.proxy.admission.access_policy import ClientCredentials
from meshlb.proxy.data_plane import block_review
from meshlb.proxy.upgrade.staying_connections import decide_access
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.listeners.udp_rig import BY_ADDRESS, running
from tests.runtime.proxy.messages import get, head
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.tls import OTHER_NAME, TlsSite, client_hello, sni_routes
from tests.runtime.proxy.tunnels.opening import ACCEPTING, OPENING, goes_on, tcp_tunnel, tunnel
from tests.runtime.proxy.wire import Origin

pytestmark = pytest.mark.usefixtures("either_way")

US = "127.0.0.1/32"
THIEF = "198.51.100.9/32"
ANSWERS = 'routes = [{ path = "/old", redirect = "/new" }]'
BEHIND_PROXY = 'trusted_proxies = ["127.0.0.1"]'
PROXY_PROTOCOL = 'proxy_protocol = true\nproxy_protocol_from = ["127.0.0.1"]'


@pytest.fixture(autouse=True)
def _without_long_waits(monkeypatch):
    monkeypatch.setattr(block_review, "PAUSE_S", 0.0)
    monkeypatch.setattr(access_policy, "GRACE_S", 0.05)


def block(rig, *networks: str) -> None:
    rig.plane.block_review.change(networks, ())


def lift(rig, *networks: str) -> None:
    rig.plane.block_review.change((), networks)


async def status_of(client, *fields: bytes) -> int:
    return (await client.response_to(get(b"/old", *fields))).status


def refusals(rig) -> Counter[str]:
    """Return the counts of the outcomes that a refusal may have."""
    counts = Counter[str]()
    for key, count in rig.tally.outcomes.items():
        for label in {"blocked", "denied", "address_denied"} & {*re.split(r"\W", key)}:
            counts[label] += count
    return counts


def proxy_header(client: bytes) -> bytes:
    return b"PROXY TCP4 %b 127.0.0.1 1000 80\r\n" % client


async def test_an_open_connection_gets_403_for_as_long_as_the_block_lasts(tmp_path):
    async with scripted(tmp_path, listener=f"{ANSWERS}\nhttp2 = true") as rig:
        client, http2 = await rig.client(), await Http2Client.at(rig)

        async def statuses() -> set[int]:
            clients = (client, client, await rig.client())
            found = {await status_of(each) for each in clients}
            return found | {(await http2.get(b"/old")).status}

        assert await statuses() == {308}
        block(rig, THIEF)
        assert await statuses() == {308}
        block(rig, "127.0.0.0/8")
        assert await statuses() == {403}
        await rig.reload(("/new", "/newer"))
        assert await statuses() == {403}
        assert refusals(rig) == {"blocked": 8}
        lift(rig, "127.0.0.0/8")
        assert await statuses() == {308}
        lift(rig, THIEF)
        assert rig.plane.stream_listeners[0].context.routes.address_rules is None


async def test_an_endless_response_and_a_websocket_of_a_blocked_client_end(tmp_path):
    async with scripted(tmp_path) as rig:
        websocket = await tunnel(rig)
        client, backend = await rig.asked(get())
        await backend.say(head(b"HTTP/1.1 200 OK", b"Content-Length: 100") + b"a")
        await client.head()
        await client.hear(b"a")
        block(rig, US)
        await websocket[0].gone()
        await client.gone()


async def test_a_websocket_whose_handshake_was_under_way_ends_too(tmp_path):
    async with scripted(tmp_path) as rig:
        client, backend = await rig.asked(OPENING)
        block(rig, US)
        await backend.say(ACCEPTING)
        await backend.gone()
        await eventually(lambda: not rig.plane.tunnels)
        assert not await goes_on(client, backend)


@pytest.mark.parametrize("log", ["", 'access_log = "access.log"'])
async def test_only_the_blocked_client_behind_a_trusted_proxy_is_refused(tmp_path, log):
    async with scripted(tmp_path, listener=f"{BEHIND_PROXY}\n{ANSWERS}\n{log}") as rig:
        refused = await tunnel(rig, b"X-Forwarded-For: 198.51.100.9")
        other = await tunnel(rig, b"X-Forwarded-For: 198.51.100.8")
        tunnels_in_c = rig.plane.tunnels.native.count
        block(rig, THIEF, US, "2001:db8::/32")
        await refused[0].gone()
        assert await goes_on(*other)
        assert rig.plane.tunnels.native.count == tunnels_in_c // 2

        proxy = await rig.client()
        expected = {
            b"198.51.100.9": 403,
            b"10.0.0.1, 198.51.100.9": 403,
            b"::ffff:198.51.100.9": 403,
            b"[2001:DB8:0::1]:80": 403,
            b"unknown": 403,
            b"198.51.100.9, 198.51.100.8": 308,
            b"2001:db9::1": 308,
        }
        found = {each: await status_of(proxy, b"X-Forwarded-For: " + each) for each in expected}
        assert found == expected
        assert await status_of(proxy) == 308, "the proxy's own health check is exempt"


@pytest.mark.parametrize(
    ("listener", "field"),
    [
        ('client_header = "X-Forwarded-For"', b"X-Forwarded-For: 10.0.0.1"),
        (BEHIND_PROXY, b"Forwarded: for=10.0.0.1"),
    ],
)
async def test_a_block_does_not_close_a_site_whose_clients_are_all_unknown(
    tmp_path, listener, field
):
    async with scripted(tmp_path, listener=f"{listener}\n{ANSWERS}") as rig:
        block(rig, THIEF)
        assert [await status_of(await rig.client(), field) for _ in range(2)] == [308, 308]


@pytest.mark.parametrize("pool", ["", BY_ADDRESS], ids=["not sticky", "sticky"])
async def test_tcp_clients_are_refused_and_others_stay_in_the_fast_path(tmp_path, pool):
    async with scripted(tmp_path, protocol="tcp", pool=pool) as rig:
        block(rig, THIEF)
        earlier = [await tcp_tunnel(rig) for _ in range(3)]
        listener = rig.plane.stream_listeners[0]
        assert (listener.clients.opening_plan is None) == (rig.plane._reactor.fast_path is None)
        block(rig, US)
        await (await rig.client()).gone()
        for client, _ in earlier:
            await client.gone()
        assert refusals(rig) == {"blocked": 1}
        lift(rig, US)
        assert await goes_on(*await tcp_tunnel(rig))


async def test_the_client_in_a_proxy_header_is_blocked_and_its_proxy_is_not(tmp_path):
    async with scripted(tmp_path, protocol="tcp", listener=PROXY_PROTOCOL) as rig:
        tunnels = []
        for address in (b"198.51.100.9", b"198.51.100.8"):
            client = await rig.exchange(proxy_header(address) + b"hi")
            tunnels.append((client, await rig.accept()))
            await tunnels[-1][1].hear(b"hi")
        block(rig, THIEF, US)
        await tunnels[0][0].gone()
        assert await goes_on(*tunnels[1])
        await (await rig.exchange(proxy_header(b"198.51.100.9"))).gone()


async def test_tls_of_a_blocked_address_is_not_passed_through(tmp_path):
    site, other = TlsSite(tmp_path), Origin()
    settings = sni_routes(other, site.listener) | {"protocol": "http"}
    hello = client_hello(site, OTHER_NAME)
    async with scripted(tmp_path, **settings) as rig:
        earlier = await rig.exchange(hello)
        await (await other.accept()).hear(hello)
        block(rig, US)
        await earlier.gone()
        await (await rig.exchange(hello)).gone()
        await other.nobody()
        assert (await (await site.client(rig)).response_to(get())).status == 403
        other.close()


async def test_a_tcp_listener_that_terminates_tls_refuses_a_blocked_address(tmp_path):
    site = TlsSite(tmp_path)
    async with scripted(tmp_path, protocol="tcp", listener=site.listener) as rig:
        earlier = await site.client(rig)
        await earlier.say(b"hi")
        backend = await rig.accept()
        await backend.hear(b"hi")
        block(rig, US)
        await backend.gone()
        await (await rig.exchange(client_hello(site, OTHER_NAME))).gone()
        assert rig.tally.unserved == 1


@pytest.mark.parametrize("pool", ["", BY_ADDRESS], ids=["not sticky", "sticky"])
async def test_udp_flows_of_a_blocked_address_end_and_others_stay(pool):
    async with running(pool=pool, is_probed=False) as rig:
        block(rig, THIEF)
        blocked, other = rig.client("127.0.0.2"), rig.client()
        for client in (blocked, other, rig.client("127.0.0.2")):
            await rig.exchange(client, "s1")
        (listener,) = rig.plane.listeners
        block(rig, "127.0.0.2/32")
        await eventually(lambda: listener.clients.total == 1)
        for client in (blocked, rig.client("127.0.0.2")):
            await rig.send(client, b"refused")
        await eventually(lambda: rig.dropped == {"refused": 2})
        await rig.exchange(other, "s1")
        lift(rig, "127.0.0.2/32")
        await rig.exchange(blocked, "s1")


async def test_an_earlier_process_is_told_to_end_the_connection_of_a_blocked_client(tmp_path):
    idle = ClientCredentials(b"127.0.0.1", False, False, None)
    async with scripted(tmp_path) as rig:
        block(rig, US)
        assert not decide_access(rig.plane, "web", idle, pytest.fail)[0]
