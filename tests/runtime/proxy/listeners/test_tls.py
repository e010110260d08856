"""Listeners that end TLS: real handshakes with Python's own client, friendly and hostile."""

import ssl
import time

import pytest
import structlog
import trio

from meshlb.net.scheduler import STEPS_MAX
from meshlb.net.sockets.tcp import is_receive_queue_empty
from meshlb.proxy.listeners import handshakes as tls_handshake
from meshlb.proxy.logs import failure_log
from tests.descriptors import descriptors_left
from tests.runtime.proxy.messages import get, head, ok, post
from tests.runtime.proxy.patience import NEVER_S
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.runtime.proxy.tls import NAME, VERSIONS, TlsSite, client_hello, exchange, pair
from tests.runtime.proxy.wire import Wire

HELLO_HEADER = b"\x16\x03\x01\x02\x00"
PAUSE_S = 0.1


@pytest.fixture
def settings(site: TlsSite) -> dict[str, str]:
    return {"listener": site.listener}


def failures(rig: Rig) -> dict[str, int]:
    return dict(rig.tally.handshakes_failed)


@pytest.mark.parametrize("version", VERSIONS)
async def test_a_request_by_tls_says_so_to_the_backend_and_gets_a_secure_cookie(
    tmp_path, site, version
):
    async with scripted(tmp_path, listener=site.listener, sticky=BY_COOKIE) as rig:
        client = await site.client(rig, context=site.trust(version=version))
        await client.say(get())
        backend = await rig.accept()
        assert (await backend.message())["x-forwarded-proto"] == b"https"
        await backend.say(ok(b"hello"))
        response = await client.message()
        assert response.body == b"hello"
        assert b"Secure" in response["set-cookie"].split(b"; ")
        assert rig.tally.handshakes == 1
        await client.stream.aclose()
        await rig.settled(idle_upstreams=1, descriptors=1)


@pytest.mark.parametrize("version", VERSIONS)
async def test_a_client_that_speaks_none_of_our_protocols_is_told_so_in_the_handshake(
    rig: Rig, site, version
):
    for offered, chosen in (
        (["h2", "http/1.1"], "http/1.1"),
        (["http/1.0"], "http/1.0"),
        (["http/1.0", "http/1.1"], "http/1.1"),
        ([], None),
    ):
        context = site.trust(version=version)
        if offered:
            context.set_alpn_protocols(offered)
        client = await site.client(rig, context=context)
        assert client.stream.tls.selected_alpn_protocol() == chosen
    for offered in (["h2"], ["acme-tls/1", "http/1", "HTTP/1.1"]):
        context = site.trust(version=version)
        context.set_alpn_protocols(offered)
        with pytest.raises(trio.BrokenResourceError) as broken:
            await site.client(rig, context=context)
        assert "NO_APPLICATION_PROTOCOL" in str(broken.value.__cause__).upper().replace(" ", "_")
    await eventually(lambda: failures(rig) == {tls_handshake.REFUSED: 2})


async def test_a_tcp_listener_leaves_it_to_its_backends_what_is_spoken(tmp_path, site):
    async with scripted(tmp_path, listener=site.listener, protocol="tcp") as rig:
        context = site.trust()
        context.set_alpn_protocols(["h2"])
        client = await site.client(rig, context=context)
        assert client.stream.tls.selected_alpn_protocol() is None
        await client.say(b"PRI")
        await (await rig.accept()).hear(b"PRI")


async def test_versions_below_1_2_and_ciphers_without_forward_secrecy_are_refused(rig: Rig, site):
    old = site.trust(version=ssl.TLSVersion.TLSv1_2)
    old.set_ciphers("AES256-GCM-SHA384:AES128-SHA")
    with pytest.raises(trio.BrokenResourceError):
        await site.client(rig, context=old)
    await eventually(lambda: failures(rig) == {tls_handshake.REFUSED: 1})
    assert rig.tally.handshakes == 0


async def test_a_listener_may_insist_on_1_3(tmp_path, site):
    listener = f'tls = {{ {pair(site.files)}, min_version = "1.3" }}'
    async with scripted(tmp_path, listener=listener) as rig:
        with pytest.raises(trio.BrokenResourceError):
            await site.client(rig, context=site.trust(version=VERSIONS[0]))
        await site.client(rig, context=site.trust(version=VERSIONS[1]))


async def test_certificates_are_chosen_by_name_and_the_first_one_is_the_default(tmp_path, site):
    other = site.authority.sign("other", names=("b.example", "*.c.example"))
    listener = f"tls = {{ {pair(site.files)}, certificates = [{{ {pair(other)} }}] }}"
    async with scripted(tmp_path, listener=listener) as rig:
        for name, shown in (
            (NAME, NAME),
            ("b.example", "b.example"),
            ("x.c.example", "b.example"),
            ("x.y.c.example", NAME),
            ("unknown.example", NAME),
        ):
            context = site.trust()
            context.check_hostname = False
            client = await site.client(rig, context=context, name=name)
            names = client.stream.tls.getpeercert()["subjectAltName"]
            assert names[0] == ("DNS", shown)


async def test_clients_must_show_a_certificate_where_the_listener_asks_for_one(tmp_path, site):
    listener = f'tls = {{ {pair(site.files)}, client_ca = "{site.authority.ca}" }}'
    async with scripted(tmp_path, listener=listener) as rig:
        nobody = await site.client(rig, context=site.trust(version=VERSIONS[1]))
        await nobody.say_in_vain(get())
        await nobody.broken()
        await eventually(lambda: failures(rig) == {tls_handshake.REFUSED: 1})
        context = site.trust()
        known = site.authority.sign("client")
        context.load_cert_chain(known.cert, known.key)
        await exchange(rig, await site.client(rig, context=context))


async def test_large_bodies_pass_both_ways_whatever_the_sizes(rig: Rig, site):
    client = await site.client(rig)
    up, down = bytes(range(256)) * 4_000, bytes(reversed(range(256))) * 8_001
    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.say, post(up))
        backend = await rig.accept()
        assert (await backend.message()).body == up
        nursery.start_soon(backend.say, ok(down))
        assert (await client.message()).body == down


async def test_a_client_that_reads_slowly_gets_it_all(rig: Rig, site):
    client = await site.client(rig, receive_bytes=65_536)
    await client.say(get())
    backend = await rig.accept_request()
    body = bytes(range(256)) * 32_000
    async with trio.open_nursery() as nursery:
        nursery.start_soon(backend.say, ok(body))
        with trio.move_on_after(0.05):
            await trio.sleep_forever()
        assert (await client.message()).body == body


async def test_a_head_in_single_bytes_is_read(rig: Rig, site):
    client = await site.client(rig)
    await client.dribble(get())
    backend = await rig.accept_request()
    await backend.answer(client, b"x")


async def test_a_response_without_a_length_ends_with_close_notify(rig: Rig, site):
    client = await site.client(rig)
    await client.say(get())
    backend = await rig.accept_request()
    await backend.say(head(b"HTTP/1.1 200 OK"), b"all of it")
    backend.stream.socket.close()
    # The client's side raises if the end was not stated.
    assert (await client.message()).body == b"all of it"


async def test_a_response_that_is_cut_off_ends_without_close_notify(rig: Rig, site):
    client = await site.client(rig)
    await client.say(get())
    backend = await rig.accept_request()
    await backend.say(head(b"HTTP/1.1 200 OK"), b"a part")
    await client.until(b"a part")
    backend.reset()
    await client.broken()


async def test_an_idle_client_gets_close_notify(tmp_path, site):
    async with scripted(
        tmp_path, listener=site.listener + '\ntimeouts = { idle = "100ms" }'
    ) as rig:
        client = await site.client(rig)
        await client.ended()


async def test_a_client_that_closes_without_close_notify_is_released(rig: Rig, site):
    client = await site.client(rig)
    await exchange(rig, client)
    client.stream.socket.close()
    await rig.settled()


async def test_plain_http_gets_a_plain_answer_and_is_counted(rig: Rig, site):
    client = await rig.exchange(get())
    response = await client.message()
    assert response.status == 400
    await client.ended()
    assert failures(rig) == {tls_handshake.PLAIN_TEXT: 1}


@pytest.mark.parametrize(
    ("said", "reason"),
    [
        (b"\x00\x01\x02", tls_handshake.PLAIN_TEXT),
        (HELLO_HEADER + bytes(512), tls_handshake.REFUSED),
        (b"\x16\x03\x01\x00\x05hello", tls_handshake.REFUSED),
    ],
)
async def test_garbage_ends_the_connection_and_is_counted(rig: Rig, site, said, reason):
    client = await rig.exchange(said)
    await client.gone()
    await eventually(lambda: failures(rig) == {reason: 1})
    await rig.settled()


async def test_a_flood_of_failures_is_counted_and_logged_once(tmp_path, site, monkeypatch):
    monkeypatch.setattr(failure_log, "HANDSHAKE_LOG_EVERY_S", 60.0)
    async with scripted(tmp_path, listener=site.listener) as rig:
        with structlog.testing.capture_logs() as lines:
            for _ in range(5):
                await (await rig.exchange(HELLO_HEADER + bytes(512))).gone()
            await eventually(lambda: failures(rig) == {tls_handshake.REFUSED: 5})
        assert [line["event"] for line in lines] == ["TLS handshake failed"]


@pytest.mark.parametrize("said", [b"\x16", HELLO_HEADER, HELLO_HEADER + bytes(100)])
async def test_a_stalled_handshake_is_cut_off(tmp_path, site, said):
    listener = site.listener + '\ntimeouts = { idle = "100ms" }'
    async with scripted(tmp_path, listener=listener) as rig:
        client = await rig.exchange(said)
        await client.gone()
        assert failures(rig) == {tls_handshake.TIMED_OUT: 1}
        await rig.settled()


async def test_time_in_which_the_node_does_not_read_is_not_the_clients(rig: Rig, site):
    client = await rig.exchange(HELLO_HEADER)
    await eventually(lambda: bool(rig.downstreams))
    (handshake,) = rig.downstreams
    await eventually(lambda: is_receive_queue_empty(handshake.fd))
    due_at = handshake.check_deadline(0.0)
    client.stream.socket._sock.send(b"\x01")
    time.sleep(PAUSE_S)  # noqa: ASYNC251 - the node stands still
    assert handshake.check_deadline(due_at) is not None
    assert not handshake.closed
    await eventually(lambda: is_receive_queue_empty(handshake.fd))
    assert handshake.check_deadline(0.0) >= due_at + PAUSE_S / 2


@pytest.mark.parametrize("resets", [True, False])
async def test_a_client_may_go_at_any_point_of_the_handshake(rig: Rig, site, resets):
    """Cut after each of its flights, and in the midst of them."""
    flights = client_hello(site, NAME)
    cuts = [1, 5, 100, len(flights) - 40, len(flights) - 1]
    for cut in cuts:
        client = await rig.exchange(flights[:cut])
        if resets:
            client.reset()
        else:
            client.close_now()
    await rig.settled()
    await eventually(lambda: sum(failures(rig).values()) == len(cuts))
    await site.client(rig)


async def test_a_handshake_in_single_bytes_succeeds(rig: Rig, site):
    raw = await rig.client()
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = site.trust().wrap_bio(incoming, outgoing, server_hostname=NAME)
    while True:
        try:
            tls.do_handshake()
        except ssl.SSLWantReadError:
            await raw.dribble(outgoing.read())
            incoming.write(await raw.some(65_536))
        else:
            break
    await raw.dribble(outgoing.read())
    await eventually(lambda: rig.tally.handshakes == 1)
    assert rig.tally.handshakes == 1


async def test_the_oldest_stalled_handshake_makes_room(tmp_path, site):
    async with scripted(tmp_path, listener=site.listener + "\nmax_connections = 6") as rig:
        stalled = [await rig.exchange(b"\x16") for _ in range(5)]
        await eventually(lambda: rig.tally.connections == 5)
        await trio.sleep(tls_handshake.STALLED_AFTER_S + PAUSE_S)
        await site.client(rig)
        await trio.sleep(3 * PAUSE_S)
        assert not failures(rig), "the last free place was taken, and no client waits"
        await exchange(rig, await site.client(rig))
        await stalled[0].gone()
        assert failures(rig) == {tls_handshake.CROWDED_OUT: 1}


async def test_a_stalled_handshake_makes_room_when_descriptors_run_out(rig: Rig):
    stalled = await rig.exchange(b"\x16")
    await eventually(lambda: rig.tally.connections == 1)
    with trio.socket.socket() as newcomer, descriptors_left(0):
        await newcomer.connect((rig.address.host, rig.address.port))
        await stalled.gone()
    assert failures(rig) == {tls_handshake.CROWDED_OUT: 1}


class HandshakeInProgress:
    """A handshake of which the test says whether it is stalled."""

    def __init__(self, *, is_stalled: bool) -> None:
        self.is_stalled = is_stalled
        self.has_failed = False

    def fail(self, reason: str) -> None:
        self.has_failed = True


@pytest.mark.parametrize(
    ("older", "is_found"),
    [(tls_handshake.EXAMINED_MAX - 1, True), (tls_handshake.EXAMINED_MAX, False)],
)
def test_only_the_oldest_handshakes_are_searched_for_a_stalled_one(older, is_found):
    handshakes = tls_handshake.ListenerHandshakes()
    for _ in range(older):
        handshakes.add(HandshakeInProgress(is_stalled=False))
    handshakes.add(stalled := HandshakeInProgress(is_stalled=True))
    handshakes.evict_stalled(1, client_count=older + 1)
    assert stalled.has_failed == is_found


@pytest.mark.parametrize(
    ("stalled", "others", "closed"),
    [(5, 5, 0), (8, 2, 3), (2_000, 0, tls_handshake.EVICTED_AT_ONCE_MAX)],
)
def test_a_full_listener_closes_only_the_handshakes_beyond_their_share(stalled, others, closed):
    handshakes = tls_handshake.ListenerHandshakes()
    begun = [HandshakeInProgress(is_stalled=True) for _ in range(stalled)]
    for each in begun:
        handshakes.add(each)
    handshakes.evict_stalled(4_096, client_count=stalled + others)
    assert sum(each.has_failed for each in begun) == closed


async def test_a_drain_gives_a_stalled_handshake_only_the_time_for_a_head(
    tmp_path, site, unhurried
):
    listener = site.listener + '\ntimeouts = { head = "1s", idle = "1h" }'
    async with scripted(tmp_path, listener=listener) as rig:
        client = await rig.exchange(HELLO_HEADER)
        await eventually(lambda: rig.tally.connections == 1)
        rig.nursery.start_soon(lambda: rig.plane.drain(timeout_s=NEVER_S))
        await client.gone()
        assert failures(rig) == {tls_handshake.TIMED_OUT: 1}


async def test_many_handshakes_at_once_take_several_turns_and_all_succeed(tmp_path, site):
    count = 3 * STEPS_MAX
    patient = f'{site.listener}\ntimeouts = {{ idle = "5m" }}\nmax_connections = {count}'
    async with scripted(tmp_path, listener=patient) as rig:
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(site.client, rig)
        await eventually(lambda: rig.tally.handshakes == count)
        assert rig.tally.handshakes == count


async def test_a_websocket_by_tls_passes_both_ways_and_half_closes(rig: Rig, site):
    upgrade = (b"Upgrade: websocket", b"Connection: Upgrade", b"Sec-WebSocket-Version: 13")
    key = b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ=="
    client = await site.client(rig)
    await client.say(get(b"/", *upgrade, key))
    backend = await rig.accept_head()
    accept = b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
    await backend.say(head(b"HTTP/1.1 101 Switching Protocols", *upgrade[:2], accept))
    await client.head()
    async with trio.open_nursery() as nursery:
        sent = bytes(range(256)) * 4_000
        nursery.start_soon(client.say, sent)
        nursery.start_soon(backend.say, sent)
        await backend.hear(sent)
        await client.hear(sent)
    await backend.stream.send_eof()
    await client.ended()
    await rig.settled(tunnels=1, exchanges=1, descriptors=2)
    client.stream.socket.close()
    await backend.gone()


async def test_tcp_listeners_end_tls_as_well(tmp_path, site):
    async with scripted(tmp_path, listener=site.listener, protocol="tcp") as rig:
        client = await site.client(rig)
        await client.say(b"ping")
        backend = await rig.accept()
        await backend.hear(b"ping")
        await backend.pass_to(client, b"pong")
        assert client.stream.tls.selected_alpn_protocol() is None


async def test_a_backend_that_closes_its_side_first_still_gets_what_the_client_sends(
    tmp_path, site
):
    async with scripted(tmp_path, listener=site.listener, protocol="tcp") as rig:
        client = await site.client(rig)
        await client.say(b"ping")
        backend = await rig.accept()
        await backend.hear(b"ping")
        await backend.say(b"over")
        await backend.stream.send_eof()
        await client.hear(b"over")
        await client.ended()
        await send_after_the_end(client, b"and yet")
        await backend.hear(b"and yet")


async def send_after_the_end(client: Wire, said: bytes) -> None:
    """Python's own `SSLSocket` would do; trio's stream sends nothing after an end."""
    tls = client.stream.tls
    tls._ssl_object.write(said)
    await tls.transport_stream.send_all(tls._outgoing.read())
