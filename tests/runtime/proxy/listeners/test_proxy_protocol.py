"""The PROXY protocol at both sides of the data plane: who is believed, and who is announced."""

import ssl
from dataclasses import replace

import pytest
import trio

from meshlb.core.protocols.proxy_protocol import (
    SIGNATURE,
    AddressPair,
    ProxyVersion,
    read_header,
    write_header,
)
from meshlb.model import Address, BackendState
from tests.runtime.proxy.listeners.proxy_headers import (
    BY_TLS,
    ENDS,
    EXPECTS_PROXY,
    V1,
    V2,
    address_pair_of,
    announced,
)
from tests.runtime.proxy.messages import get, head, ok, post
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.sticky import BY_ADDRESS, BY_COOKIE
from tests.runtime.proxy.tls import NAME, TlsEnd, TlsSite
from tests.runtime.proxy.tunnels.opening import ACCEPTING, OPENING
from tests.runtime.proxy.wire import Wire

ENDS_V6 = AddressPair(Address("2001:db8::7", 4711), Address("2001:db8::1", 443))
HASTY = EXPECTS_PROXY + '\ntimeouts = { idle = "150ms" }'


async def served(client: Wire, backend: Wire) -> None:
    await backend.message()
    await backend.answer(client)


# In


@pytest.mark.parametrize("ends", [ENDS, ENDS_V6])
@pytest.mark.parametrize("version", ProxyVersion)
async def test_the_announced_address_is_the_clients(tmp_path, version, ends):
    async with scripted(tmp_path, listener=EXPECTS_PROXY) as rig:
        client = await rig.exchange(write_header(version, ends) + get())
        backend = await rig.accept()
        request = await backend.message()
        assert request["x-forwarded-for"] == ends.source.host.encode()
        await backend.answer(client, b"first")
        await client.say(get(b"/again"))
        assert (await backend.message())["x-forwarded-for"] == ends.source.host.encode()
        await backend.answer(client, b"second")


@pytest.mark.parametrize("version", ProxyVersion)
async def test_a_header_may_come_byte_by_byte(tmp_path, version):
    async with scripted(tmp_path, listener=EXPECTS_PROXY) as rig:
        client = await rig.client()
        await client.dribble(write_header(version, ENDS) + post(b"body"))
        backend = await rig.accept()
        request = await backend.message()
        assert (request["x-forwarded-for"], request.body) == (b"192.0.2.7", b"body")
        await backend.answer(client)


async def test_a_client_who_has_come_by_tls_comes_without_it_as_well(tmp_path):
    """Both are clients of one proxy in front, at one address, and with one cookie."""
    async with scripted(tmp_path, listener=EXPECTS_PROXY, sticky=BY_COOKIE) as rig:
        fields: tuple[bytes, ...] = ()
        backend = None
        for header, proto in ((BY_TLS, b"https"), (write_header(V2, ENDS), b"http")):
            client = await rig.client()
            for number in range(3):
                await client.say((b"" if number else header) + get(b"/", *fields))
                backend = backend or await rig.accept()
                assert (await backend.message())["x-forwarded-proto"] == proto
                await backend.say(ok())
                answer = await client.message()
                if not fields:
                    fields = (b"Cookie: " + answer.cookie,)


@pytest.mark.parametrize("certificate_bytes", [1_500, 5_000, 65_000])
async def test_a_header_may_carry_the_whole_certificate_of_the_client(tmp_path, certificate_bytes):
    certificate = b"\x28" + certificate_bytes.to_bytes(2) + bytes(certificate_bytes)
    tls = b"\x20" + (5 + len(certificate)).to_bytes(2) + b"\3" + bytes(4) + certificate
    plain = write_header(V2, ENDS)
    header = plain[:14] + (len(plain) - 16 + len(tls)).to_bytes(2) + plain[16:] + tls
    async with scripted(tmp_path, listener=EXPECTS_PROXY) as rig:
        client = await rig.client()
        await client.dribble(header + get(), size=997)
        backend = await rig.accept()
        request = await backend.message()
        assert request["x-forwarded-for"] == b"192.0.2.7"
        assert request["x-forwarded-proto"] == b"https"
        await backend.answer(client)


async def test_a_client_that_came_to_the_proxy_in_front_by_tls_counts_as_https(tmp_path):
    async with scripted(tmp_path, listener=EXPECTS_PROXY, sticky=BY_COOKIE) as rig:
        for header, proto in ((BY_TLS, b"https"), (write_header(V2, ENDS), b"http")):
            client = await rig.exchange(header + get())
            backend = await rig.accept()
            assert (await backend.message())["x-forwarded-proto"] == proto
            await backend.say(ok(b"", b"Connection: close"))
            cookies = (await client.message()).all("set-cookie")
            assert (b"Secure" in cookies[0].split(b"; ")) == (proto == b"https")


async def test_the_announced_address_is_the_session_key(tmp_path):
    async with scripted(tmp_path, "s1", "s2", listener=EXPECTS_PROXY, sticky=BY_ADDRESS) as rig:
        for client_number in (1, 2):
            ends = AddressPair(Address(f"192.0.2.{client_number}", 1), ENDS.destination)
            for _ in range(2):
                client = await rig.exchange(
                    write_header(V1, ends) + get(b"/", b"Connection: close")
                )
                backend = await rig.accept_request(f"s{client_number}")
                await backend.answer(client, b"", b"Connection: close")
        assert len(rig.table.claims) == 2


@pytest.mark.parametrize(
    "header", [b"PROXY UNKNOWN\r\n", write_header(V2, ENDS)[:12] + b"\x20\0\0\0"]
)
async def test_a_header_that_names_nobody_leaves_the_connections_own_address(tmp_path, header):
    async with scripted(tmp_path, listener=EXPECTS_PROXY) as rig:
        client = await rig.exchange(header + get())
        backend = await rig.accept()
        assert (await backend.message())["x-forwarded-for"] == b"127.0.0.1"
        await backend.answer(client)


@pytest.mark.parametrize(
    "begun",
    [
        get(),
        b"\x16\x03\x01\x02\x00",
        b"PROXY TCP4 192.0.2.7 198.51.100.1 4711\r\n" + get(),
        b"\r\n" + get(),
    ],
)
async def test_a_connection_without_a_valid_header_is_closed_and_counted(tmp_path, begun):
    async with scripted(tmp_path, listener=EXPECTS_PROXY) as rig:
        client = await rig.exchange(begun)
        assert await client.remains() == b""
        assert rig.tally.proxy_headers_refused == 1
        assert not rig.origins["s1"].wires
        await rig.settled()


@pytest.mark.parametrize("begun", [b"", b"PROXY TCP4 ", write_header(V2, ENDS)[:-1]])
async def test_a_header_that_does_not_come_in_time_ends_the_connection(tmp_path, begun):
    async with scripted(tmp_path, listener=HASTY) as rig:
        client = await rig.exchange(begun)
        assert await client.remains() == b""
        assert rig.tally.proxy_headers_refused == 1
        await rig.settled()


async def test_a_client_that_only_checks_the_port_is_not_counted(tmp_path):
    async with scripted(tmp_path, listener=EXPECTS_PROXY) as rig:
        for how in ("closes", "cuts its header", "resets"):
            client = await rig.exchange(b"PROXY" if how == "cuts its header" else b"")
            client.reset() if how == "resets" else await client.close()
            await rig.settled()
        assert rig.tally.proxy_headers_refused == 1
        assert rig.tally.accepted == 3


async def test_a_tcp_listener_passes_on_what_follows_the_header(tmp_path):
    async with scripted(tmp_path, listener=EXPECTS_PROXY, protocol="tcp") as rig:
        client = await rig.exchange(write_header(V2, ENDS) + b"\x00first")
        backend = await rig.accept()
        await backend.hear(b"\x00first")
        await backend.pass_to(client, b"second")
        await rig.settled(tunnels=1, exchanges=1, descriptors=2)


async def test_a_tcp_listener_lets_in_the_clients_of_its_networks(tmp_path):
    networks = f'{EXPECTS_PROXY}\nfrom = ["192.0.2.0/24"]\nnot_from = ["192.0.2.66"]'
    async with scripted(tmp_path, listener=networks, protocol="tcp") as rig:
        for host in ("198.51.100.7", "192.0.2.66"):
            ends = replace(ENDS, source=Address(host, 1))
            await (await rig.exchange(write_header(V2, ends) + b"first")).broken()
        await rig.settled()
        assert rig.tally.unserved == 2
        ends = replace(ENDS, source=Address("192.0.2.7", 1))
        await rig.exchange(write_header(V2, ends) + b"first")
        await (await rig.accept()).hear(b"first")


async def test_a_drain_serves_clients_that_sent_a_proxy_header_and_closes_the_others(tmp_path):
    async with scripted(tmp_path, listener=EXPECTS_PROXY) as rig:
        silent = await rig.client()
        await eventually(lambda: rig.tally.connections == 1)
        client = rig.connect_now()
        client.say_now(write_header(V1, ENDS) + get())
        rig.plane.stream_listeners[0].drain()
        backend = await rig.accept_request()
        await backend.say(ok())
        assert (await client.message())["connection"] == b"close"
        assert await silent.remains() == b""


# Out


@pytest.mark.parametrize("version", ProxyVersion)
async def test_a_backend_gets_the_proxy_header_before_anything_else(tmp_path, version):
    async with scripted(tmp_path, pool=f'proxy_protocol = "{version}"') as rig:
        client = await rig.exchange(post(b"body"))
        backend, ends = await announced(rig)
        own = client.stream.socket
        assert ends == AddressPair(Address(*own.getsockname()), Address(*own.getpeername()))
        assert (await backend.message()).body == b"body"
        await backend.answer(client)


async def test_what_one_proxy_said_is_passed_on_to_the_backend(tmp_path):
    async with scripted(tmp_path, listener=EXPECTS_PROXY, pool='proxy_protocol = "v2"') as rig:
        client = await rig.exchange(write_header(V1, ENDS_V6) + get())
        backend, ends = await announced(rig)
        assert ends == ENDS_V6
        await served(client, backend)


async def test_an_announced_connection_serves_its_client_again_and_nobody_else(tmp_path):
    async with scripted(tmp_path, pool='proxy_protocol = "v1"') as rig:
        first = await rig.exchange(get())
        backend, ends = await announced(rig)
        await served(first, backend)
        for request in (get(b"/again"), post(b"body")):
            await first.say(request)
            await served(first, backend)

        second = await rig.exchange(get())
        other_backend, other_ends = await announced(rig)
        assert other_ends != ends
        await served(second, other_backend)

        await rig.settled(clients=2, descriptors=4)
        await first.close()
        await backend.ended()
        await rig.settled(clients=1, descriptors=2)


@pytest.mark.parametrize(
    ("request_", "stated", "is_used"),
    [
        (get(b"/2"), (), True),
        (post(b"2", path=b"/2"), (), False),
        (post(b"2", path=b"/2"), (b"Keep-Alive: timeout=5",), True),
    ],
)
async def test_a_post_takes_no_announced_connection_that_may_end_at_any_moment(
    tmp_path, unhurried, request_, stated, is_used
):
    async with scripted(tmp_path, pool='proxy_protocol = "v1"') as rig:
        client = await rig.exchange(get())
        backend, _ = await announced(rig)
        await backend.message()
        await backend.answer(client, b"", *stated)
        await trio.sleep(1.9)
        await client.say(request_)
        if not is_used:
            await backend.ended()
            backend, _ = await announced(rig)
        await served(client, backend)


async def test_an_announced_connection_that_its_backend_closed_is_replaced_by_another(tmp_path):
    async with scripted(tmp_path, pool='proxy_protocol = "v1"') as rig:
        client = await rig.exchange(get())
        backend, ends = await announced(rig)
        await served(client, backend)
        await backend.close()
        await rig.settled(clients=1, descriptors=1)
        await client.say(post(b"body"))
        again, same_ends = await announced(rig)
        assert same_ends == ends
        await served(client, again)


async def test_a_client_whose_session_moves_gives_up_its_announced_connection(tmp_path):
    async with scripted(
        tmp_path, "s1", "s2", pool='proxy_protocol = "v2"', sticky=BY_ADDRESS
    ) as rig:
        client = await rig.exchange(get())
        old, _ = await announced(rig, "s1")
        await served(client, old)
        rig.backend("s1").set_admin_state(BackendState.MAINTENANCE)
        await client.say(get())
        new, _ = await announced(rig, "s2")
        await served(client, new)
        await old.gone()
        await rig.settled(clients=1, descriptors=2)


async def test_the_proxy_header_can_be_sent_to_a_single_backend(tmp_path):
    own = {"s2": 'proxy_protocol = "v1"'}
    async with scripted(tmp_path, "s1", "s2", own=own) as rig:
        client = await rig.exchange(get())
        shared = await rig.accept("s1")
        await served(client, shared)
        await client.say(get())
        private, _ = await announced(rig, "s2")
        await served(client, private)
        other = await rig.exchange(get())
        await served(other, shared)
        await other.say(get())
        another, _ = await announced(rig, "s2")
        await served(other, another)


async def test_a_tunnel_begins_with_the_header(tmp_path):
    async with scripted(tmp_path, pool='proxy_protocol = "v2"') as rig:
        client = await rig.exchange(OPENING)
        backend, _ = await announced(rig)
        await backend.head()
        await backend.say(ACCEPTING)
        assert (await client.head()).status == 101
        await client.pass_to(backend, b"up")


async def test_a_tcp_connection_begins_with_the_header(tmp_path):
    async with scripted(tmp_path, protocol="tcp", pool='proxy_protocol = "v1"') as rig:
        client = await rig.exchange(b"up")
        backend, ends = await announced(rig)
        assert ends.source.host == "127.0.0.1"
        await backend.hear(b"up")
        await backend.close()
        await client.ended()


@pytest.mark.parametrize("health", ['interval = "10m"', 'interval = "10m"\npath = "/healthz"'])
@pytest.mark.parametrize("version", ProxyVersion)
async def test_a_probe_names_its_own_connection_or_says_that_it_is_local(tmp_path, version, health):
    """Servers such as Gunicorn refuse `UNKNOWN`, and were down."""
    pool = f'proxy_protocol = "{version}"'
    async with scripted(tmp_path, pool=pool, health=health, may_listen=False) as rig:
        backend = await rig.accept()
        own = address_pair_of(backend)
        expected = write_header(V1, own) if version is V1 else SIGNATURE + b"\x20\0\0\0"
        assert await backend.exactly(len(expected)) == expected
        if "path" in health:
            assert (await backend.head()).line == b"GET /healthz HTTP/1.1"
            await backend.say(ok())
        await backend.gone()
        await backend.close()
        rig.may_listen.set()
        await rig.plane.accepting.wait()


async def test_a_request_is_answered_with_502_where_the_backend_refuses_the_header(tmp_path):
    async with scripted(tmp_path, pool='proxy_protocol = "v2"') as rig:
        client = await rig.exchange(get())
        backend, _ = await announced(rig)
        backend.reset()
        answer = await client.message()
        assert answer.status == 502
        assert answer.raw.startswith(head(b"HTTP/1.1 502 Bad Gateway")[:12])


# With TLS


async def test_the_header_comes_before_the_handshake_of_a_client(tmp_path):
    site = TlsSite(tmp_path)
    async with scripted(tmp_path, listener=f"{EXPECTS_PROXY}\n{site.listener}") as rig:
        raw = await rig.client()
        await raw.dribble(write_header(V2, ENDS))
        tls = trio.SSLStream(raw.stream, site.trust(), server_hostname=NAME)
        await tls.do_handshake()
        client = Wire(TlsEnd(tls))
        await client.say(get())
        backend = await rig.accept()
        request = await backend.message()
        assert request["x-forwarded-for"] == b"192.0.2.7"
        assert request["x-forwarded-proto"] == b"https"
        await backend.answer(client, b"secret")


async def test_a_client_that_shakes_hands_without_a_header_is_closed(tmp_path):
    site = TlsSite(tmp_path)
    async with scripted(tmp_path, listener=f"{EXPECTS_PROXY}\n{site.listener}") as rig:
        raw = await rig.client()
        tls = trio.SSLStream(raw.stream, site.trust(), server_hostname=NAME)
        with pytest.raises(trio.BrokenResourceError):
            await tls.do_handshake()
        assert rig.tally.proxy_headers_refused == 1


async def test_the_header_goes_before_the_handshake_with_a_backend(tmp_path):
    site = TlsSite(tmp_path)
    tls = f'tls = {{ ca = "{site.authority.ca}", server_name = "{NAME}" }}'
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(site.files.cert, site.files.key)
    told: list[AddressPair | None] = []
    own: list[AddressPair] = []
    async with scripted(tmp_path, pool=f'proxy_protocol = "v1"\n{tls}', may_listen=False) as rig:
        for whose in ("of a probe", "of a client"):
            raw = await rig.accept()
            begun = b""
            while (header := read_header(begun)) is None:
                begun += await raw.exactly(1)
            told.append(header.address_pair)
            own.append(address_pair_of(raw))
            # What the wire has read ahead belongs to the handshake.
            stream = trio.SSLStream(Ahead(raw), context, server_side=True)
            await stream.do_handshake()
            if whose == "of a probe":
                rig.may_listen.set()
                await rig.plane.accepting.wait()
                client = await rig.exchange(get())
                continue
            await stream.receive_some()
            await stream.send_all(ok(b"secret"))
            assert (await client.message()).body == b"secret"
        assert told[0] == own[0]
        assert told[1] not in (None, own[1])


class Ahead(trio.abc.Stream):
    """A wire as a stream."""

    def __init__(self, wire: Wire) -> None:
        self._wire = wire

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        return await self._wire.some(max_bytes or 65_536)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._wire.stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self._wire.stream.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self._wire.close()
