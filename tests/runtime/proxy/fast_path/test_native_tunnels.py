"""A TCP connection is a struct in C, until Python has to decide something about it."""

import random
import socket
import sys
import time

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.native import is_compiled
from meshlb.net.native_clients import take_from_c
from meshlb.proxy.listeners.acceptor import ACCEPT_CREDIT_MAX
from meshlb.proxy.listeners.tcp_plan import TcpTunnelPlan
from meshlb.tunnel.native_tunnels import SPLICED_FROM_BYTES, UNLOGGED_MAX
from tests.runtime.proxy.listeners.proxy_headers import EXPECTS_PROXY
from tests.runtime.proxy.rig import LOGGED, eventually, log_lines, running, tcp
from tests.runtime.proxy.tunnels.opening import tcp_tunnel
from tests.runtime.proxy.upstream.two_addresses import two_healthy_addresses
from tests.runtime.proxy.wire import Origin, Wire

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")

BY_ADDRESS = 'sticky = [{ by = "source-ip" }]'


async def part(client: Wire, backend: Wire) -> None:
    await client.stream.send_eof()
    await backend.ended()
    await backend.say(b"bye")
    await backend.stream.send_eof()
    assert await client.rest() == b"bye"


@pytest.mark.parametrize("sticky", ["", BY_ADDRESS])
async def test_metrics_count_connections_without_making_their_objects(tmp_path, sticky):
    async with tcp(tmp_path, sticky=sticky) as rig:
        pairs = [await tcp_tunnel(rig) for _ in range(4)]
        tunnels = rig.plane.tunnels
        assert (rig.tally.accepted, rig.plane.stats.counters.relayed_up_bytes) == (4, 8)
        assert tunnels.counts(rig.plane.pools.values()) == {"app/s1": 4}
        assert sum(tunnels.non_websockets_by_listener.values()) == rig.backend().connections == 4
        assert tunnels.native.count == len(tunnels) == 4
        assert [type(plan) for plan in tunnels.native.plans] == [TcpTunnelPlan]
        for pair in pairs:
            await part(*pair)
        await rig.settled()
        assert (rig.plane.stats.counters.connects, rig.plane.stats.counters.relayed_down_bytes) == (
            4,
            12,
        )


async def test_the_c_code_accepts_no_more_clients_than_the_limit(tmp_path):
    async with tcp(tmp_path, listener="max_connections = 4") as rig:
        first = await tcp_tunnel(rig)
        for number in range(4):
            client = rig.connect_now()
            await trio.sleep(0.02)  # While a task is ready, Python accepts.
            await client.say(b"late")
            if number < 3:
                await rig.accept()
        await eventually(lambda: rig.tally.pauses or rig.tally.accepted > 4)
        assert rig.tally.accepted == 4
        await part(*first)
        await (await rig.accept()).hear(b"late")


async def test_a_client_that_comes_alone_is_accepted_on_credit(tmp_path):
    async with tcp(tmp_path, listener=LOGGED) as rig:
        clients, place = rig.plane.stream_listeners[0].clients, (rig.address.host, rig.address.port)
        while not 0 < clients.accept_credit < ACCEPT_CREDIT_MAX:
            sock = socket.create_connection(place, source_address=("127.100.20.3", 0))
            with sock:
                sock.send(b"hi")
                await trio.sleep(0.01)  # While a task is ready, Python accepts.
                await (await rig.accept()).hear(b"hi")
    assert {line["client"] for line in log_lines(tmp_path)} == {"127.100.20.3"}


async def test_a_review_knows_the_address_that_a_proxy_header_gave(tmp_path):
    listener = f'{LOGGED}\n{EXPECTS_PROXY}\nfrom = ["192.0.2.0/24"]'
    async with tcp(tmp_path, listener=listener) as rig:
        client = await rig.exchange(b"PROXY TCP4 192.0.2.7 192.0.2.1 5000 80\r\nhi")
        backend = await rig.accept()
        await backend.hear(b"hi")
        assert rig.plane.tunnels.native.count == 1
        rig.plane.access_review.review_clients(["web"])
        assert (rig.plane.tunnels.native.count, len(rig.plane.tunnels)) == (0, 1)
        await part(client, backend)
    assert log_lines(tmp_path)[0]["client"] == "192.0.2.7"


async def test_a_reset_does_not_overtake_bytes_that_the_kernel_has_taken(tmp_path):
    async with tcp(tmp_path) as rig:
        client = await rig.exchange(b"hi", receive_bytes=1_024)
        backend = await rig.accept()
        await backend.say(bytes(10_000))
        await eventually(lambda: rig.plane.stats.counters.relayed_down_bytes == 10_000)
        assert rig.plane.tunnels.native.count == 1
        backend.reset()
        await eventually(lambda: not rig.plane.tunnels.native.count)
        assert len(await client.broken()) == 10_000


async def test_a_remembered_session_follows_its_pin(tmp_path):
    async with tcp(tmp_path, "s1", "s2", sticky=BY_ADDRESS) as rig:
        for _ in range(3):
            await tcp_tunnel(rig)
        rig.table.pins.clear()
        await rig.exchange(b"again")
        await (await rig.accept("s2")).hear(b"again")


async def test_a_native_tunnel_keeps_its_pin_alive(tmp_path):
    async with tcp(tmp_path, sticky='sticky = [{ by = "source-ip", ttl = "2s" }]') as rig:
        await tcp_tunnel(rig)
        await eventually(lambda: len(rig.table.touched) >= 2)
        assert rig.plane.tunnels.native.count == 1


async def test_only_a_long_transfer_is_left_to_python_for_splicing(tmp_path):
    async with tcp(tmp_path) as rig:
        client, backend = await tcp_tunnel(rig)
        sent_bytes, piece = 0, bytes(40_000)
        while rig.plane.tunnels.native.count:
            await backend.pass_to(client, piece)
            sent_bytes += len(piece)
        assert sent_bytes >= SPLICED_FROM_BYTES
        await part(client, backend)


@pytest.mark.parametrize("is_taken", [False, True])
async def test_a_backend_that_does_not_answer_is_replaced(tmp_path, is_taken):
    async with tcp(tmp_path, "s1", "s2", pool='connect_timeout = "1s"') as rig:
        native = rig.plane.stream_listeners[0].clients.native
        with rig.swallowing():
            await rig.exchange(b"hi")
            await eventually(lambda: len(native) == rig.tally.connections == 1)
            if is_taken:
                take_from_c(native)
            await (await rig.accept("s2")).hear(b"hi")


async def test_a_backend_that_accepts_late_gets_a_native_tunnel(tmp_path):
    async with tcp(tmp_path, pool='connect_timeout = "1m"') as rig:
        with rig.swallowing():
            await rig.exchange(b"hi")
            await eventually(lambda: len(rig.plane.stream_listeners[0].clients.native) == 1)
        rig.origins["s1"].open()
        await (await rig.accept()).hear(b"hi")
        assert rig.plane.tunnels.native.count == 1


async def test_python_may_take_a_tunnel_at_any_moment(tmp_path):
    draw, expected = random.Random(76), []
    async with tcp(tmp_path, listener=LOGGED, sticky=BY_ADDRESS) as rig:
        for _ in range(3 * UNLOGGED_MAX):
            wires, sent, ended = await tcp_tunnel(rig), [2, 0], list[int]()
            while len(ended) < 2:
                side = draw.choice([each for each in (0, 1) if each not in ended])
                piece = draw.randbytes(draw.choice([0, 1, 300, 40_000]))
                await (wires[side].say(piece) if piece else wires[side].stream.send_eof())
                if draw.random() < 0.1:
                    list(rig.plane.tunnels)
                await (wires[1 - side].hear(piece) if piece else wires[1 - side].ended())
                sent[side] += len(piece)
                ended += [] if piece else [side]
            expected.append((*sent, ("client", "backend")[ended[0]]))
            assert len(rig.plane.tunnels.native.unlogged) < UNLOGGED_MAX
        await rig.settled()
        assert rig.plane.stats.counters.relayed_up_bytes == sum(each[0] for each in expected)
    logged = [
        (line["received_bytes"], line["bytes"], line["ended_by"]) for line in log_lines(tmp_path)
    ]
    assert sorted(logged) == sorted(expected)


async def test_a_pause_of_the_node_does_not_use_up_the_time_of_a_backend(tmp_path):
    async with tcp(tmp_path, pool='connect_timeout = "1s"') as rig:
        with rig.swallowing():
            await rig.exchange(b"hi")
            await eventually(lambda: len(rig.plane.stream_listeners[0].clients.native) == 1)
        time.sleep(1.3)  # noqa: ASYNC251  # The second SYN is refused meanwhile.
        rig.origins["s1"].open()
        await eventually(lambda: len(rig.plane.tunnels) or rig.tally.unserved)
        assert not rig.plane.stats.counters.connect_failures


async def test_a_short_timeout_is_not_divided_between_two_attempts(tmp_path):
    async with tcp(tmp_path, pool='connect_timeout = "300ms"') as rig:
        with rig.swallowing():
            client = await rig.exchange(b"hi")
            await eventually(lambda: rig.backend().connections or rig.tally.unserved)
            assert not rig.plane.stream_listeners[0].clients.native
            await client.broken()


async def test_a_silent_address_of_a_name_is_left_long_before_the_timeout(tmp_path):
    async with two_healthy_addresses(tmp_path, 'connect_timeout = "1m"') as rig:
        with rig.swallowing():
            for _ in range(2):
                await rig.exchange(b"x")
                await rig.accept("s2")
        assert rig.backend().endpoints[0].failures == 1


async def test_a_backend_that_answers_and_hangs_up_at_once_is_asked_once(tmp_path):
    """Only another process can be done before the C code looks at the new connection."""
    count = "import socket\ns = socket.socket(fileno=0)\nfor n in range(9999):\n"
    count += " try: s.accept()[0].send(b'%d' % n)\n except OSError: pass"
    with socket.create_server(str(tmp_path / "s"), family=socket.AF_UNIX) as sock:
        server = await trio.lowlevel.open_process([sys.executable, "-c", count], stdin=sock)
    try:
        async with running(tmp_path, {"s1": f"unix:{tmp_path}/s"}, protocol="tcp") as rig:
            numbers = [int(await (await rig.client()).rest()) for _ in range(200)]
            await rig.leave()
    finally:
        server.kill()
        await server.wait()
    assert numbers[-1] - numbers[0] == 199


async def test_a_node_may_stop_without_a_drain_while_it_connects(tmp_path):
    origin = Origin()
    with capture_logs() as logs:
        async with running(tmp_path, {"s1": origin.port}, protocol="tcp") as rig:
            rig.origins = {"s1": origin}
            with rig.swallowing():
                client = await rig.exchange(b"hi")
                await eventually(lambda: len(rig.plane.stream_listeners[0].clients.native) == 1)
    client.reset()
    assert not [each for each in logs if each["log_level"] == "error"]


@pytest.mark.plants_bug
async def test_a_bug_after_a_failed_connect_closes_the_client(tmp_path, monkeypatch):
    async with tcp(tmp_path) as rig:
        pair = await tcp_tunnel(rig)
        (plan,) = rig.plane.tunnels.native.plans
        plan.short_of_ports_until = float("inf")
        backend = rig.backend()
        backend.failures = 1  # This makes the C code call `leave`.
        leave = type(backend).leave
        with capture_logs(), monkeypatch.context() as patch:
            patch.setattr(type(backend), "leave", lambda *given: (leave(*given), 1 / 0))
            await rig.connect_now().broken()
        await part(*pair)
        await rig.settled()


@pytest.mark.plants_bug
async def test_a_bug_at_the_end_of_a_tunnel_still_frees_its_backend(tmp_path, monkeypatch):
    async with tcp(tmp_path) as rig:
        pair = await tcp_tunnel(rig)
        native = rig.plane.tunnels.native
        (tunnel,) = native.matching(bool)
        with capture_logs(), monkeypatch.context() as patch:
            patch.setitem(native.in_rooms, tunnel, None)
            patch.setattr(TcpTunnelPlan, "leave_room", lambda *_: 1 / 0)
            await part(*pair)
            await eventually(lambda: not native.count)
        assert rig.backend().connections == 0


@pytest.mark.plants_bug
async def test_a_tunnel_that_python_fails_to_take_over_is_reset(tmp_path, monkeypatch):
    async with tcp(tmp_path) as rig:
        pair = await tcp_tunnel(rig)
        (tunnel,) = rig.plane.tunnels.native.matching(bool)
        with capture_logs(), monkeypatch.context() as patch:
            patch.setattr(TcpTunnelPlan, "credentials_and_tally", lambda *_: 1 / 0)
            tunnel.to_python()
        for wire in pair:
            await wire.broken()
        await rig.settled()


@pytest.mark.plants_bug
async def test_a_client_that_python_fails_to_retry_is_reset(tmp_path, monkeypatch):
    async with tcp(tmp_path) as rig:
        pair = await tcp_tunnel(rig)
        (plan,) = rig.plane.tunnels.native.plans
        plan.short_of_ports_until = float("inf")
        with capture_logs(), monkeypatch.context() as patch:
            patch.setattr("meshlb.proxy.listeners.tcp_plan.FailedAttempt", lambda *_: 1 / 0)
            await rig.connect_now().broken()
        await part(*pair)
        await rig.settled()
