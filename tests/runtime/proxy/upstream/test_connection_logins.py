"""Backends that log in a connection, not a request (NTLM, Negotiate): it is one client's alone."""

import pytest
import trio

from tests.runtime.proxy.messages import get, head, ok, post
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.runtime.proxy.tunnels.opening import ACCEPTING, OPENING
from tests.runtime.proxy.wire import Wire

SCHEMES = [b"NTLM", b"Negotiate", b"negotiate", b"Kerberos", b"CredSSP"]


def asks(field: bytes, *, status: bytes = b"401 Unauthorized", name: bytes = b"WWW-Authenticate"):
    return head(b"HTTP/1.1 " + status, name + b": " + field, b"Content-Length: 0")


async def exchange(client: Wire, backend: Wire, request: bytes, answer: bytes) -> None:
    """One request of `client`, by the connection that `backend` has already."""
    await client.say(request)
    assert (await backend.message()).raw.startswith(request[:10])
    await backend.say(answer)
    await client.message()


async def has_its_own(rig: Rig, client: Wire, backend: Wire) -> None:
    """Another client gets another connection, and `client` the same one again, for as long as
    it is there."""
    await rig.answered(get(b"/stranger"))
    await exchange(client, backend, get(b"/again"), ok())
    await exchange(client, backend, post(b"again"), ok())
    client.close_now()
    await backend.gone()


@pytest.mark.parametrize(
    "answer",
    [
        *[asks(scheme) for scheme in SCHEMES],
        asks(b"NTLM TlRMTVNTUAACAAAA"),
        asks(b'Basic realm="a, b", Negotiate, NTLM'),
        asks(b"Negotiate oRQwEqADCgEA", status=b"200 OK"),
        asks(b"NTLM", status=b"407 Proxy Authentication Required", name=b"Proxy-Authenticate"),
        asks(b"Digest realm=x").replace(b"Content", b"www-authenticate: ntlm\r\nContent"),
    ],
)
async def test_a_connection_that_has_carried_a_challenge_is_its_clients_alone(rig: Rig, answer):
    client, backend = await rig.asked()
    await backend.say(answer)
    await client.message()
    await has_its_own(rig, client, backend)


@pytest.mark.parametrize("scheme", SCHEMES)
async def test_so_is_one_by_which_a_client_has_logged_in_without_a_challenge(rig: Rig, scheme):
    client, backend = await rig.answered(get(b"/", b"authorization:  " + scheme + b" YIIG"))
    await has_its_own(rig, client, backend)


async def test_a_login_that_is_said_again_on_another_connection_counts_there_too(rig: Rig):
    login = get(b"/", b"Authorization: Negotiate YIIG")
    client, _ = await rig.answered(login, b"", b"Connection: close")
    await client.say(login)
    backend = await rig.accept_request()
    await backend.answer(client)
    await has_its_own(rig, client, backend)


@pytest.mark.parametrize("field", [b"Basic YTpi", b"Bearer NTLM", b"Digest username=ntlm"])
async def test_clients_that_log_in_with_each_request_share_connections(rig: Rig, field):
    await rig.answered(get(b"/", b"Authorization: " + field))
    await rig.settled(clients=1, idle_upstreams=1, descriptors=2)


@pytest.mark.parametrize("sticky", ["", BY_COOKIE])
async def test_a_client_that_is_logging_in_stays_at_its_backend_without_a_cookie(tmp_path, sticky):
    async with scripted(tmp_path, "s1", "s2", "s3", sticky=sticky) as rig:
        client, backend = await rig.asked()
        await backend.say(asks(b"NTLM"))
        await client.message()
        for answer in (asks(b"NTLM TlRM"), ok(), ok(), ok()):
            await exchange(client, backend, get(b"/", b"Authorization: NTLM TlRM"), answer)


async def test_a_websocket_is_opened_by_the_connection_that_is_logged_in(rig: Rig):
    client, backend = await rig.head_forwarded(OPENING)
    await backend.say(asks(b"NTLM"))
    assert "connection" not in await client.message()
    await exchange(client, backend, OPENING, asks(b"NTLM TlRM"))
    await exchange(client, backend, OPENING, ACCEPTING)
    await client.pass_to(backend, b"frame")
    await rig.settled(tunnels=1, exchanges=1, descriptors=2)


async def pass_on(client: Wire, message: bytes, backend: Wire, size: int) -> None:
    """Have `client` say more than fits the kernel's buffers, and `backend` hear the first part."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.say, message)
        await backend.exactly(size)


@pytest.mark.parametrize("expects", [b"X-A: b", b"Expect: 100-continue"])
@pytest.mark.parametrize("rest_bytes", [10, 5_000_000])
async def test_a_login_goes_on_though_each_step_is_answered_before_the_end_of_its_upload(
    rig: Rig, rest_bytes, expects
):
    upload = post(bytes(rest_bytes), b"Authorization: NTLM TlRM", expects)
    begun, rest = upload[:-rest_bytes], upload[-rest_bytes:]
    client = await rig.exchange(begun)
    backend = await rig.accept()
    for _ in range(2):
        assert (await backend.head()).raw.startswith(b"POST")
        await backend.say(asks(b"NTLM TlRM"))
        answer = await client.message()
        assert (answer.status, "connection" in answer) == (401, False)
        await pass_on(client, rest + begun, backend, rest_bytes)
    await backend.head()
    await pass_on(client, rest, backend, rest_bytes)
    await backend.answer(client, b"stored")
    await has_its_own(rig, client, backend)


async def test_a_login_whose_backend_breaks_off_within_an_answered_upload_ends(rig: Rig):
    upload = post(bytes(9_000_000), b"Authorization: NTLM TlRM")
    client, backend = await rig.head_forwarded(upload[:-8_999_000])
    await backend.say(asks(b"NTLM TlRM"))
    assert (await client.message()).status == 401
    backend.reset()
    rig.nursery.start_soon(client.say_in_vain, bytes(8_999_000))
    await client.gone()
    await client.close()
    await rig.settled()


async def test_a_backend_that_breaks_off_before_the_last_piece_of_an_answered_upload_is_replaced(
    rig: Rig,
):
    upload = post(b"body", b"Authorization: NTLM TlRM")
    client, backend = await rig.head_forwarded(upload[:-1])
    await backend.say(asks(b"NTLM TlRM"))
    assert (await client.message()).status == 401
    backend.reset()
    await client.say(upload[-1:] + upload)
    backend = await rig.accept()
    assert (await backend.message()).body == b"body"
    await client.silent()
    await backend.answer(client, b"stored")


async def test_a_login_that_the_backend_has_ended_is_begun_anew(rig: Rig):
    client, backend = await rig.asked()
    await backend.say(asks(b"NTLM"))
    await client.message()
    await backend.close()
    await eventually(lambda: rig.in_use["descriptors"] == 1)
    await client.say(post(b"body"))
    backend = await rig.accept()
    assert (await backend.message()).body == b"body"
    await backend.answer(client)


async def test_a_client_that_is_logged_in_does_not_move_to_another_process(rig: Rig):
    client, backend = await rig.asked()
    assert not rig.downstreams[0].may_move
    await backend.answer(client)
    assert rig.downstreams[0].may_move
    await exchange(client, backend, get(), asks(b"Negotiate"))
    assert not rig.downstreams[0].may_move


async def test_a_clients_own_connection_is_not_used_beyond_its_keep_alive(rig: Rig, unhurried):
    client, backend = await rig.asked()
    await backend.answer(client, b"", b"WWW-Authenticate: NTLM", b"Keep-Alive: timeout=2")
    await trio.sleep(2)
    await client.say(get())
    assert not await backend.goes_on()
    await (await rig.accept_request()).answer(client)
