"""Only the senders that the file names can say who the client is."""

from contextlib import AsyncExitStack
from itertools import product

import pytest

from meshlb.core.protocols.http.forwarded import UNKNOWN_CLIENT
from meshlb.proxy.admission.access_policy import ClientCredentials
from meshlb.proxy.upgrade.staying_connections import decide_access
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.listeners.forward_proxy import Names, forwarding
from tests.runtime.proxy.listeners.proxy_headers import EXPECTS_PROXY
from tests.runtime.proxy.messages import get, ok, post_chunked
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.tls import TlsSite
from tests.runtime.proxy.tunnels.opening import ACCEPTING, OPENING, goes_on
from tests.runtime.proxy.upgrade.successor import move, successor_of
from tests.runtime.proxy.wire import Message

pytestmark = pytest.mark.usefixtures("either_way")

TRUSTING = 'trusted_proxies = ["127.0.0.1"]'
NAMES = (b"X-Real-IP", b"X-Client-IP", b"Client-IP")
LOOKALIKES = (b"X_Real_IP", b"x.real-ip", b"X-Client_IP", b"CLIENT_IP")
STRANGER, OFFICE = b"203.0.113.7", b"10.1.0.5"
LISTED, ELEMENT = b"X-Forwarded-For: " + STRANGER, b"Forwarded: for=" + STRANGER
TELLS = 'headers.set_request = { X-Client = "{client}" }'
HEADER = b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n"
SENDERS = "127.0.0.0/8"


class Visitor:
    """Sends requests on one connection, so that the C code serves the later ones."""

    def __init__(self, rig: Rig) -> None:
        self._rig = rig
        self._wires = None

    async def heard(self, *fields: bytes) -> Message:
        """Return the request that the backend gets for one with these fields."""
        if self._wires is None:
            self._wires = await self._rig.exchange(get(b"/", *fields)), await self._rig.accept()
        else:
            await self._wires[0].say(get(b"/", *fields))
        client, backend = self._wires
        request = await backend.message()
        await backend.answer(client)
        return request

    async def client_for(self, *fields: bytes) -> bytes:
        """Return the client that the backend is told, three times in a row."""
        (client,) = {(await self.heard(*fields))["x-client"] for _ in range(3)}
        return client


@pytest.mark.parametrize("trusting", ["", 'trusted_proxies = ["10.0.0.9"]'])
async def test_a_stranger_names_no_address_to_the_backend(tmp_path, trusting):
    async with scripted(tmp_path, listener=trusting) as rig:
        visitor = Visitor(rig)
        for name in (*NAMES, *LOOKALIKES) * 2:
            request = await visitor.heard(b"%b: %b" % (name, OFFICE), b"CF-Connecting-IP: cdn")
            assert name.lower().decode() not in request
            assert request["cf-connecting-ip"] == b"cdn"


async def test_a_trusted_proxy_names_the_address_of_each_client(tmp_path):
    async with scripted(tmp_path, listener=TRUSTING) as rig:
        visitor = Visitor(rig)
        for name, address in product(NAMES * 2, (OFFICE, STRANGER)):
            request = await visitor.heard(b"%b: %b" % (name, address))
            assert request.all(name.lower().decode()) == [address]
        for name in LOOKALIKES:
            assert name.lower().decode() not in await visitor.heard(b"%b: %b" % (name, OFFICE))


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        ('set_request = { X-Real-IP = "{client}" }', [STRANGER]),
        ('default_request = { X-Real-IP = "{client}" }', [OFFICE]),
        ('remove_request = ["X-Real-IP"]', []),
    ],
)
async def test_a_listener_edits_the_address_that_a_trusted_proxy_names(tmp_path, edit, expected):
    async with scripted(tmp_path, listener=f"{TRUSTING}\nheaders.{edit}") as rig:
        visitor = Visitor(rig)
        for _ in range(3):
            request = await visitor.heard(b"X-Real-IP: " + OFFICE, LISTED)
            assert request.all("x-real-ip") == expected


@pytest.mark.parametrize(("trusting", "expected"), [("", []), (TRUSTING, [OFFICE])])
async def test_the_same_holds_in_http2(tmp_path, trusting, expected):
    async with scripted(tmp_path, listener=f"{trusting}\nhttp2 = true") as rig:
        client, backend = await Http2Client.at(rig), None
        for _ in range(3):
            fields = ("x-real-ip", OFFICE.decode()), ("x_real_ip", OFFICE.decode())
            stream = await client.ask("GET", "/", *fields)
            backend = backend or await rig.accept()
            request = await backend.message()
            assert (request.all("x-real-ip"), request.all("x_real_ip")) == (expected, [])
            await backend.say(ok())
            assert (await client.answer(stream)).status == 200


@pytest.mark.parametrize("name", [*NAMES, *LOOKALIKES])
async def test_no_trailer_names_an_address(rig, name):
    request = post_chunked(b"a", trailers=(b"%b: %b" % (name, OFFICE),))
    assert (await rig.response_to(request)).status == 400


async def test_a_cached_client_is_unknown_once_its_proxy_sends_forwarded_alone(tmp_path):
    forged = b"X-Forwarded-For: " + OFFICE, ELEMENT
    async with scripted(tmp_path, listener=f"{TRUSTING}\n{TELLS}") as rig:
        visitor = Visitor(rig)
        assert await visitor.client_for(*forged) == OFFICE
        assert await visitor.client_for(ELEMENT) == UNKNOWN_CLIENT
        assert await visitor.client_for(*forged) == UNKNOWN_CLIENT
        assert await visitor.client_for() == b"127.0.0.1"

        await rig.reload((TRUSTING, f'{TRUSTING}\nclient_header = "Forwarded"'))
        assert await visitor.client_for(*forged) == STRANGER
        await eventually(lambda: not rig.plane.forwarded_guard.listed())


async def test_a_proxy_that_is_expected_but_not_trusted_has_unknown_clients(tmp_path):
    async with scripted(tmp_path, listener=f'client_header = "X-Forwarded-For"\n{TELLS}') as rig:
        visitor = Visitor(rig)
        assert await visitor.client_for() == b"127.0.0.1"
        assert await visitor.client_for(LISTED) == UNKNOWN_CLIENT
        assert await visitor.client_for() == b"127.0.0.1"


@pytest.mark.parametrize("kind", ["http", "tcp", "tls", "forward"])
async def test_a_proxy_header_of_another_sender_closes_the_connection(tmp_path, kind):
    options = EXPECTS_PROXY.replace(SENDERS, "10.0.0.0/8")
    if kind == "forward":
        started = forwarding(tmp_path, Names(), '["127.0.0.1:*"]', options=options)
    elif kind == "tls":
        started = scripted(tmp_path, listener=f"{options}\n{TlsSite(tmp_path).listener}")
    else:
        started = scripted(tmp_path, listener=options, protocol=kind)
    async with started as rig:
        await (await rig.client()).close()  # A test of the port is not counted.
        await (await rig.exchange(HEADER)).gone()
        assert rig.plane.stream_listeners[0].context.listener_counters.proxy_headers_refused == 1


@pytest.mark.parametrize("change", ["reload", "upgrade"])
@pytest.mark.parametrize(("senders", "stays"), [("127.0.0.1", True), ("10.0.0.0/8", False)])
@pytest.mark.parametrize("kind", ["idle", "websocket", "tcp"])
async def test_a_client_stays_as_long_as_its_proxy_may_send_the_header(
    tmp_path, kind, senders, stays, change
):
    protocol = "tcp" if kind == "tcp" else "http"
    listener = f'{EXPECTS_PROXY}\ntimeouts = {{ idle = "1h" }}'
    async with scripted(tmp_path, listener=listener, protocol=protocol) as rig:
        for _ in range(2):  # The C code serves the second client.
            if kind == "tcp":
                client = await rig.exchange(HEADER + b"a")
                await (backend := await rig.accept()).hear(b"a")
            elif kind == "websocket":
                client, backend = await rig.asked(HEADER + OPENING)
                await backend.accept_upgrade(client, ACCEPTING)
            else:
                client, backend = await rig.answered(HEADER + get(), b"", b"Connection: close")
        async with AsyncExitStack() as stack:
            if change == "reload":
                await rig.reload((SENDERS, senders))
            else:
                successor = await stack.enter_async_context(successor_of(rig, SENDERS, senders))
                assert move(rig, successor) == 2
            if not stays:
                await client.gone()
            elif kind == "idle":
                await client.silent()
            else:
                assert await goes_on(client, backend)


@pytest.mark.parametrize(("sender", "stays"), [(b"127.0.0.1", True), (b"10.0.9.5", False)])
async def test_the_client_of_an_earlier_process_is_judged_by_its_proxy_too(tmp_path, sender, stays):
    credentials = ClientCredentials(STRANGER, True, False, None, sender=sender)
    async with scripted(tmp_path, listener=EXPECTS_PROXY) as rig:
        assert decide_access(rig.plane, "web", credentials, pytest.fail)[0] == stays
