"""Closed connections do not use up the local ports, and a lack of ports is no backend's fault.

Some tests run in a network namespace with few ports. As between two machines, the kernel does
not reuse a port in TIME_WAIT there.
"""

import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from itertools import count
from pathlib import Path
from shutil import which

import pytest
import trio

from meshlb.config.schema import HealthSettings
from meshlb.model import Address
from meshlb.net.sockets.connecting import begin_connecting
from meshlb.upstream.health.probe import probe
from tests.runtime.proxy.messages import get, post
from tests.runtime.proxy.rig import Rig, eventually, running, scripted
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.runtime.proxy.wire import Origin, Wire
from tests.unit.upstream.discovery.resolvers import FakeResolver

ROOT = Path(__file__).parents[4]
PORTS = range(40_000, 40_032)
RESERVED = PORTS[-4:]
UNSHARE = ("unshare", "--user", "--map-root-user", "--net", "sh", "-ec")
SET_UP = f"""
PATH=$PATH:/usr/sbin:/sbin ip link set lo up
echo {PORTS[0]} {PORTS[-1]} > /proc/sys/net/ipv4/ip_local_port_range
echo {RESERVED[0]}-{RESERVED[-1]} > /proc/sys/net/ipv4/ip_local_reserved_ports
echo 0 > /proc/sys/net/ipv4/tcp_tw_reuse
"""

_client_ports = count(20_000)


def time_waits(rig: Rig) -> int:
    """Return how many closed connections to the backend still have their ports."""
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
    to_backend = f"0100007F:{rig.origins['s1'].port:04X}"
    return sum(row[2] == to_backend and row[3] in ("04", "05", "06") for row in rows)


@pytest.mark.parametrize("why", ["client leaves", "Connection: close", "PROXY header", "idle"])
async def test_a_backend_sees_a_clean_end_and_the_port_is_free(tmp_path, why):
    pool = 'proxy_protocol = "v1"' * (why == "PROXY header")
    async with scripted(tmp_path, pool=pool) as rig:
        await rig.origins["s1"].skip_probes()
        before = time_waits(rig)
        client, backend = await rig.asked()
        if why != "client leaves":
            await backend.answer(client, b"", *[why.encode()] * (why == "Connection: close"))
        await client.close()
        if why == "idle":
            rig.backend().close_idle(since=trio.current_time() + 1)
        await backend.ended()
        await backend.close()
        with trio.fail_after(30):  # TIME_WAIT lasts twice as long.
            await eventually(lambda: time_waits(rig) <= before)


@pytest.mark.parametrize("answers", [True, False])
async def test_a_backend_that_reads_after_the_close_gets_the_whole_request(tmp_path, answers):
    body = b"x" * 20_000
    async with scripted(tmp_path) as rig:
        rig.origins["s1"].receive_at_most(2_000)
        client = await rig.exchange(post(body))
        backend = await rig.accept()
        if answers:
            await backend.answer(client, b"", b"Connection: close")
        await client.close()
        await rig.settled()
        assert (await backend.message()).body == body
        await backend.ended()


async def asking(rig: Rig, request: bytes) -> Wire:
    """Return a client that has sent `request` from a port outside of the range."""
    source = "127.0.0.1", next(_client_ports)
    sock = socket.create_connection((rig.address.host, rig.address.port), source_address=source)
    rig.clients.append(wire := Wire(trio.SocketStream(trio.socket.from_stdlib_socket(sock))))
    await wire.say(request)
    return wire


async def clients_close_first(folder: Path, protocol: str) -> None:
    async with scripted(folder, protocol=protocol) as rig:
        for _ in range(3 * len(PORTS)):
            client = await asking(rig, post(b"hello"))
            backend = await rig.accept_request()
            assert backend.stream.socket.getpeername()[1] in set(PORTS) - set(RESERVED)
            await client.fin()
            await backend.ended()
            if protocol == "tcp":
                await backend.answer(client, b"after the FIN")
            await backend.close()
            await client.gone()


async def tunnels_stay_half_closed(folder: Path, protocol: str) -> None:
    async with scripted(folder, protocol=protocol) as rig:
        half_closed = []
        for turn in range(3 * len(PORTS)):
            client = await asking(rig, get())
            backend = await rig.accept()
            await client.fin()
            if turn % 12 == 0:
                half_closed.append((client, backend))
                continue
            await backend.rest()
            await backend.close()
            await client.gone()
        for client, backend in half_closed:
            assert await backend.rest() == get()
            await backend.answer(client, b"after other ports were reused")


def use_up(stack: ExitStack, kind: socket.SocketKind, address: Address) -> None:
    with suppress(OSError):
        for _ in PORTS:
            stack.enter_context(socket.socket(type=kind)).connect((address.host, address.port))


async def no_port_is_left(folder: Path, _: str) -> None:
    async with scripted(
        folder, "s1", "s2", sticky=BY_COOKIE, health='failures = 1\ninterval = "10m"'
    ) as rig:
        await rig.origins["s1"].skip_probes()
        rig.backend("s2").set_healthy(False)
        client, address = await asking(rig, get()), rig.backend().address
        backend = await rig.accept_request()
        cookie = b"Cookie: " + (await backend.answer(client, b"", b"Connection: close")).cookie
        await backend.close()
        rig.backend("s2").set_healthy(True)
        with ExitStack() as stack:
            use_up(stack, socket.SOCK_STREAM, address)
            use_up(stack, socket.SOCK_DGRAM, address)
            with suppress(OSError):  # Those in TIME_WAIT.
                while True:
                    stack.enter_context(begin_connecting(rig.backend().sockaddr))
            response = await (await asking(rig, get(b"/", cookie))).message()
            assert (response.status, "set-cookie" in response) == (503, False)
            for health in (HealthSettings(), HealthSettings(protocol="udp")):
                assert await probe(address, health) is None
        assert rig.backend().healthy
        assert {pin.backend for pin in rig.table.pins.values()} <= {"s1"}


def change_address(verb: str) -> None:
    subprocess.run(
        ["sh", "-c", f"PATH=$PATH:/usr/sbin ip addr {verb} 192.0.2.1 dev lo"], check=True
    )


async def the_node_loses_its_address(folder: Path, _: str) -> None:
    change_address("add")
    with closing(Origin("192.0.2.1")) as first, closing(Origin("192.0.2.1")) as second:
        backends = {"s1": f"192.0.2.1:{first.port}", "s2": f"192.0.2.1:{second.port}"}
        async with running(folder, backends, sticky=BY_COOKIE) as rig:
            rig.origins = {"s1": first, "s2": second}
            rig.backend("s2").set_healthy(False)
            client = await asking(rig, get())
            backend = await rig.accept_request()
            cookie = b"Cookie: " + (await backend.answer(client, b"", b"Connection: close")).cookie
            await backend.close()
            rig.backend("s2").set_healthy(True)

            change_address("del")
            response = await (await asking(rig, get(b"/", cookie))).message()
            assert (response.status, "set-cookie" in response) == (502, False)
            assert {pin.backend for pin in rig.table.pins.values()} == {"s1"}


def turn_off_ipv6() -> None:
    with suppress(FileNotFoundError):  # The kernel may have no IPv6 at all.
        Path("/proc/sys/net/ipv6/conf/all/disable_ipv6").write_text("1")


async def the_ipv4_address_refuses(folder: Path, _: str) -> None:
    turn_off_ipv6()
    FakeResolver("127.0.0.1", "::1")
    for _turn in range(2):  # The resolver rotates its addresses.
        assert "refused" in await probe(Address("app.test", 80), HealthSettings())

    with closing(Origin()) as first, closing(Origin()) as second:
        backends = {"s1": f"app.test:{first.port}", "s2": f"127.0.0.1:{second.port}"}
        async with running(folder, backends, health='interval = "10m"') as rig:
            rig.origins = {"s2": second}
            first.close()
            for _turn in range(2):  # Round robin chooses `s1` once.
                client = await asking(rig, get())
                with trio.fail_after(30):
                    backend = await rig.accept_request("s2")
                await backend.answer(client, b"", b"Connection: close")


async def ipv6_is_turned_off(_: Path, protocol: str) -> None:
    turn_off_ipv6()
    fault = await probe(Address("::1", 80), HealthSettings(protocol=protocol))
    assert fault, "a probe without a result keeps the node from starting"


@pytest.mark.parametrize(
    ("story", "protocol"),
    [
        (clients_close_first, "tcp"),
        (clients_close_first, "http"),
        (tunnels_stay_half_closed, "tcp"),
        (no_port_is_left, "http"),
    ],
)
def test_a_node_with_few_ports_serves_on(tmp_path, story: Callable, protocol):
    run_in_namespace(tmp_path, story, protocol)


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_a_probe_of_an_ipv6_address_fails_if_ipv6_is_turned_off(tmp_path, protocol):
    run_in_namespace(tmp_path, ipv6_is_turned_off, protocol)


def test_without_ipv6_a_client_leaves_a_name_whose_ipv4_address_refuses(tmp_path):
    run_in_namespace(tmp_path, the_ipv4_address_refuses, "http")


def test_a_session_keeps_its_pin_while_the_node_has_no_route_to_its_pool(tmp_path):
    run_in_namespace(tmp_path, the_node_loses_its_address, "http")


def run_in_namespace(tmp_path: Path, story: Callable, protocol: str) -> None:
    if not which("unshare") or subprocess.run([*UNSHARE, SET_UP], check=False).returncode:
        pytest.skip("this user cannot set up a network namespace")
    module = "tests.runtime.net.sockets.test_local_ports"
    command = [sys.executable, "-m", module, story.__name__, tmp_path, protocol]
    subprocess.run([*UNSHARE, SET_UP + 'exec "$@"', "sh", *command], check=True, cwd=ROOT)


if __name__ == "__main__":
    trio.run(globals()[sys.argv[1]], Path(sys.argv[2]), sys.argv[3])
