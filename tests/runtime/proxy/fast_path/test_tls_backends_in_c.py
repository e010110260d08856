"""Requests that the fast path sends to a backend over TLS."""

import pytest

from meshlb.native import is_compiled
from meshlb.net.tls.channel import direct_openssl
from meshlb.proxy.http1.connection import ConnectionPhase
from tests.runtime.proxy.known import Known
from tests.runtime.proxy.messages import head, ok, post
from tests.runtime.proxy.tls import VERSIONS
from tests.runtime.proxy.upstream.tls_backends import known_over_tls

pytestmark = pytest.mark.skipif(
    not is_compiled() or direct_openssl() is None,
    reason="the native part was not compiled, or this Python hides OpenSSL",
)


def encrypted(session: Known, *records: bytes) -> bytes:
    """Return what the backend would send for these records, so that they can arrive together."""
    stream = session.backend.stream.tls
    for record in records:
        stream._ssl_object.write(record)
    return stream._outgoing.read()


@pytest.mark.parametrize("version", VERSIONS)
async def test_exchanges_of_any_size_stay_in_c(tmp_path, version):
    async with known_over_tls(tmp_path, version) as (session, _):
        for size in (0, 1, 16_384, 40_000):
            await session.ask()
            await session.backend.say(ok(b"x" * size + b"y")[:-1])
            await session.client.head()
            await session.client.hear(b"x" * size)
            assert session.phase is ConnectionPhase.FAST
            await session.backend.say(b"y")
            await session.client.hear(b"y")
        assert session.rig.plane.stats.counters.connects == 1


async def test_an_upload_stays_in_c(tmp_path):
    async with known_over_tls(tmp_path) as (session, _):
        await session.begin_upload(b"he")
        await session.client.say(b"llo")
        await session.backend.hear(b"llo")
        assert session.phase is ConnectionPhase.FAST
        await session.answered()


async def test_an_upload_that_the_backend_takes_slowly_arrives_whole(tmp_path):
    async with known_over_tls(tmp_path) as (session, _):
        body = bytes(range(256)) * 40_000
        request = post(body, b"Cookie: " + session.cookie)
        session.rig.nursery.start_soon(session.client.say, request)
        await session.client.silent()
        assert (await session.backend.message()).body == body
        await session.answered()


async def test_a_record_that_arrives_in_two_parts_stays_in_c(tmp_path):
    async with known_over_tls(tmp_path) as (session, _):
        await session.ask()
        record = encrypted(session, ok(b"whole"))
        await session.backend.stream.socket.send(record[:20])
        await session.client.silent()
        assert session.phase is ConnectionPhase.FAST
        await session.backend.stream.socket.send(record[20:])
        assert (await session.client.message()).body == b"whole"


@pytest.mark.parametrize("is_announced", [True, False])
async def test_a_response_without_a_length_is_complete_only_with_close_notify(
    tmp_path, is_announced
):
    async with known_over_tls(tmp_path) as (session, _):
        await session.ask()
        await session.backend.say(head(b"HTTP/1.1 200 OK") + b"some")
        await session.client.until(b"some\r\n")
        if is_announced:
            await session.backend.close()
            await session.client.hear(b"0\r\n\r\n")
        else:
            session.backend.close_now()
            assert await session.client.remains() == b""


async def test_a_forged_response_costs_a_502(tmp_path):
    async with known_over_tls(tmp_path) as (session, _):
        await session.client.say(post(b"a", b"Cookie: " + session.cookie))
        await session.backend.message()
        record = bytearray(encrypted(session, ok(b"forged")))
        record[-1] ^= 1
        await session.backend.stream.socket.send(record)
        assert (await session.client.message()).status == 502


async def test_an_idle_connection_with_an_unread_record_is_not_quiet(tmp_path):
    async with known_over_tls(tmp_path) as (session, _):
        session.backend.say_now(encrypted(session, ok(b"unasked")))
        assert not session.rig.backend().idle[0].is_still_usable()


async def test_a_connection_that_c_has_used_leaves_a_session_to_resume(tmp_path):
    async with known_over_tls(tmp_path) as (session, backends):
        await session.ask()
        other = await session.rig.exchange(session.asks())
        backend = await backends.accept_request()
        await backend.answer(other)
        await session.answered()
        assert backends.resumed[-1]
