"""MQTT devices and RDP users keep their backends at real nodes, with the manual's recipes."""

import asyncio
import json
import socket
import subprocess
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.descriptors import allow_descriptors
from tests.fakes.certificates import Authority
from tests.fakes.first_packets import mqtt_connect, rdp_request
from tests.peers.conftest import StartMesh, StartNode
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend, python_backend, require
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node
from tests.peers.harness.mosquitto import NEW_SESSION, SESSION_PRESENT, mosquitto
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import Recipe, two_servers
from tests.peers.harness.upgrades import upgrade

CLIENTS = 60
FLEET = 2_000
MQTT = ['{ by = "mqtt" }']
BROKER_FRONT = """
listen broker
    bind 127.0.0.1:{port} accept-proxy
    timeout connect 1m
    timeout client 1m
    timeout server 1m
    tcp-request session reject unless {{ src 127.0.9.1 }}
    server broker 127.0.0.1:{broker_port}
"""
WITH_AND_WITHOUT_WORKERS = pytest.mark.parametrize("workers", [0, 2])


@pytest.fixture
def brokers(tmp_path: Path) -> list[Backend]:
    allow_descriptors(8 * FLEET)
    started = [mosquitto(name, tmp_path) for name in ("s1", "s2")]
    backends.start(started)
    return started


@pytest.fixture
def servers(tmp_path: Path) -> list[Backend]:
    started = [python_backend("named_echo", name, tmp_path) for name in ("s1", "s2")]
    backends.start(started)
    return started


def connect(port: int, source: str = "127.0.0.1") -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), PATIENCE_S, (source, 0))


def echoing_server(client: socket.socket, sent: bytes) -> str:
    """Return the name of the server that a client has reached, which must have got `sent`."""
    with client.makefile("rb") as received:
        name = received.readline().decode().strip()
        assert received.read(len(sent)) == sent
    return name


def server_for(port: int, packet: bytes, source: str = "127.0.0.1") -> str:
    with connect(port, source) as client:
        client.sendall(packet)
        return echoing_server(client, packet)


def succeeds(node: Node, *words: str) -> str:
    done = meshlb(node, *words)
    assert done.returncode == 0, done.stderr
    return done.stdout


@WITH_AND_WITHOUT_WORKERS
def test_a_device_with_a_new_address_gets_its_queued_message_after_its_node_was_killed(
    start_mesh: StartMesh, brokers: list[Backend], workers: int
) -> None:
    require("mosquitto_sub", "mosquitto_pub")
    recipe = Recipe("MQTT devices", two_servers("10.0.1.{}:1883", brokers))
    mesh = start_mesh(tables=recipe.tables, workers=workers)
    first, *others = recipe.ports(mesh, 1883)

    def run(program: str, port: int, options: str) -> str:
        words = f"{program} -h 127.0.0.1 -p {port} -q 1 -t commands {options}".split()
        return subprocess.check_output(words, text=True, timeout=PATIENCE_S)

    def device(number: int, network: int) -> str:
        version = ("31", "311", "5")[number % 3]
        return f"-V {version} -c -i meter-{number} -A 127.0.{network}.{number + 1}"

    for number in range(CLIENTS):
        run("mosquitto_sub", first, f"{device(number, 1)} -E")
    for broker in brokers:
        run("mosquitto_pub", broker.port, f"-m {broker.name}")
    mesh.nodes[0].kill()
    # A device at a broker that does not know it would wait for its message in vain.
    messages = [
        run("mosquitto_sub", others[number // 2 % 2], f"{device(number, 2)} -C 1").strip()
        for number in reversed(range(CLIENTS))
    ]
    assert set(messages) == {"s1", "s2"}


def test_a_device_with_a_certificate_keeps_its_broker_which_learns_its_address(
    start_mesh: StartMesh, brokers: list[Backend], tmp_path: Path
) -> None:
    require("mosquitto_sub", "mosquitto_pub", "haproxy")
    # Mosquitto 2.0 lacks the PROXY protocol, so HAProxy reads the header before each broker.
    fronts = []
    for broker in brokers:
        port, config = free_port(), tmp_path / f"{broker.name}.cfg"
        config.write_text(BROKER_FRONT.format(port=port, broker_port=broker.port))
        argv = [backends.tool("haproxy"), "-db", "-f", str(config)]
        fronts.append(Backend(f"front-{broker.name}", argv, tmp_path, port))
    backends.start(fronts)
    authority = Authority(tmp_path, "devices-ca")
    authority.sign("site", names=("localhost",))
    places = {**two_servers("10.0.1.{}:1883", fronts), "/etc/meshlb": tmp_path}
    recipe = Recipe("MQTT with TLS and client certificates", places)
    mesh = start_mesh(tables=recipe.tables)
    first, second, _ = recipe.ports(mesh, 8883)

    def subscribe(port: int, options: str) -> subprocess.CompletedProcess[str]:
        words = f"mosquitto_sub -h localhost -p {port} --cafile {authority.ca} -q 1 -t commands"
        return subprocess.run(
            f"{words} {options}".split(), capture_output=True, text=True, timeout=PATIENCE_S
        )

    files = authority.sign("meter")

    def device(number: int, source: str = "127.0.9.1") -> str:
        return f"-c -i meter-{number} -A {source} --cert {files.cert} --key {files.key}"

    for number in range(10):
        assert subscribe(first, f"{device(number)} -E").returncode == 0
    for broker in brokers:
        publish = f"mosquitto_pub -h 127.0.0.1 -p {broker.port} -q 1 -t commands -m {broker.name}"
        subprocess.run(publish.split(), check=True, timeout=PATIENCE_S)
    messages = {subscribe(second, f"{device(number)} -C 1").stdout for number in range(10)}
    assert messages == {"s1\n", "s2\n"}
    for refused in ("-i meter-0 -A 127.0.9.1", device(0, source="127.0.9.2")):
        assert subscribe(first, f"{refused} -E -W 5").returncode != 0, refused


@WITH_AND_WITHOUT_WORKERS
def test_a_fleet_that_reconnects_at_once_at_another_node_finds_its_sessions(
    start_mesh: StartMesh, brokers: list[Backend], workers: int
) -> None:
    recipe = Recipe("MQTT devices", two_servers("10.0.1.{}:1883", brokers))
    mesh = start_mesh(tables=recipe.tables, workers=workers)
    ports = recipe.ports(mesh, 1883)
    connections: list[asyncio.StreamWriter] = []

    async def connack(number: int, port: int) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        connections.append(writer)
        writer.write(mqtt_connect(f"meter-{number}"))
        return await reader.readexactly(len(SESSION_PRESENT))

    async def begin_and_move(number: int) -> bytes:
        assert await connack(number, ports[0]) == NEW_SESSION
        return await connack(number, ports[1])  # The new pin may still be on its way there.

    async def run() -> None:
        async with asyncio.timeout(4 * PATIENCE_S):
            moved = await asyncio.gather(*map(begin_and_move, range(FLEET)))
            assert Counter(moved) == {SESSION_PRESENT: FLEET}
            mesh.nodes[1].kill()
            returned = await asyncio.gather(*(connack(n, ports[2]) for n in range(FLEET)))
            assert Counter(returned) == {SESSION_PRESENT: FLEET}

    async def run_and_close() -> None:
        try:
            await run()
        finally:
            for writer in connections:
                writer.close()

    asyncio.run(run_and_close())


@WITH_AND_WITHOUT_WORKERS
def test_a_user_finds_the_desktop_from_another_computer_after_a_node_was_killed(
    start_mesh: StartMesh, servers: list[Backend], workers: int
) -> None:
    recipe = Recipe("Remote desktops", two_servers("10.0.1.{}:3389", servers))
    mesh = start_mesh(tables=recipe.tables, workers=workers)
    first, *others = recipe.ports(mesh, 3389)
    numbers = range(1, CLIENTS + 1)
    desktops = {n: server_for(first, rdp_request(f"user{n}"), f"127.0.1.{n}") for n in numbers}
    nameless = {n: server_for(first, rdp_request(), f"127.0.3.{n}") for n in numbers}
    assert {*desktops.values()} == {*nameless.values()} == {"s1", "s2"}

    mesh.nodes[0].kill()
    for n in reversed(numbers):
        port = others[n // 2 % 2]
        assert server_for(port, rdp_request(f"User{n}"), f"127.0.2.{n}") == desktops[n]
        assert server_for(port, rdp_request(), f"127.0.3.{n}") == nameless[n]
    explained = json.loads(succeeds(mesh.nodes[1], "explain", "USER7", "--json"))
    assert (explained["rule"], explained["backend"]) == ("rdp", desktops[7])


def test_operators_find_remove_drain_and_rebalance_the_pins_of_devices(
    start_mesh: StartMesh, servers: list[Backend]
) -> None:
    mesh = start_mesh(backends=servers, size=2, protocol="tcp", sticky=MQTT, workers=2)
    node, other = mesh.nodes
    packets = [mqtt_connect(f"meter-{number}") for number in range(8)]

    def reached(packets: Sequence[bytes]) -> Counter[str]:
        return Counter(server_for(other.port, packet) for packet in packets)

    name = server_for(other.port, packets[0])
    explained = succeeds(node, "explain", "meter-0")
    assert name in explained
    assert "mqtt" in explained
    succeeds(node, "unpin", "meter-0")
    wait_until(lambda: not other.pins(), "the pin is removed")

    assert reached(packets).keys() == {"s1", "s2"}
    succeeds(node, "drain", "s2", "--timeout", "0s", "--move", "1s")
    assert reached(packets) == {"s1": 8}

    succeeds(node, "ready", "s2", "--timeout", "1m")
    with ExitStack() as stack:
        clients = [stack.enter_context(connect(other.port)) for _ in packets]
        for client, packet in zip(clients, packets, strict=True):
            client.sendall(packet)
            assert echoing_server(client, packet) == "s1"
        assert json.loads(succeeds(node, "rebalance", "--pool", "app", "--json"))["moved"] == 4
        wait_until(lambda: other.metric("meshlb_connections", kind="tunnels") == 4, "half are cut")
    assert reached(packets) == {"s1": 4, "s2": 4}


@WITH_AND_WITHOUT_WORKERS
def test_devices_that_send_their_id_after_an_upgrade_are_pinned_by_it(
    start_node: StartNode, servers: list[Backend], workers: int
) -> None:
    node = start_node(backends=servers, protocol="tcp", sticky=MQTT, workers=workers)
    packets = [mqtt_connect(f"meter-{number}") for number in range(8)]
    known = [server_for(node.port, packet) for packet in packets[:4]]
    with ExitStack() as stack:
        clients = [stack.enter_context(connect(node.port)) for _ in packets]
        for client, packet in zip(clients, packets, strict=True):
            client.sendall(packet[:9])
        wait_until(
            lambda: node.metric("meshlb_connections", kind="downstream") == len(clients), "all wait"
        )
        upgrade(node)
        reached = {}
        for client, packet in reversed([*zip(clients, packets, strict=True)]):
            client.sendall(packet[9:])
            reached[packet] = echoing_server(client, packet)
    assert [reached[packet] for packet in packets[:4]] == known
    assert {packet: server_for(node.port, packet) for packet in packets} == reached
    wait_until(
        lambda: node.metric("meshlb_connection_keys_total", outcome="found") == 4 + 8 + 8,
        "the keys of both processes are counted",
    )


@WITH_AND_WITHOUT_WORKERS
def test_a_finding_says_that_clients_begin_with_tls_but_not_that_they_lack_an_id(
    start_node: StartNode, servers: list[Backend], workers: int
) -> None:
    def tables(node: Node) -> str:
        return "".join(
            f'[[listener]]\nname = "{pool}"\nbind = "127.0.0.1:{port}"\nprotocol = "tcp"\n'
            f'pool = "{pool}"\n[pool.{pool}]\nsticky = [{MQTT[0]}]\n'
            f'backend = [{{ name = "s1", address = "127.0.0.1:{servers[0].port}" }}]\n'
            for pool, port in ports.items()
        )

    def reported() -> list[str]:
        findings = json.loads(meshlb(node, "status", "--json").stdout)["findings"]
        return [each["text"] for each in findings if "TLS or another protocol" in each["detail"]]

    ports = {pool: free_port() for pool in ("nameless", "scanned", "encrypted")}
    node = start_node(tables=tables, workers=workers)
    with ExitStack() as stack:
        for number in range(3):
            device = stack.enter_context(connect(ports["scanned"]))
            device.sendall(packet := mqtt_connect(f"meter-{number}"))
            echoing_server(device, packet)
        for _ in range(20):
            server_for(ports["nameless"], mqtt_connect(""))
            server_for(ports["scanned"], b"GET / HTTP/1.1\r\n\r\n")
        for _ in range(20):
            server_for(ports["encrypted"], b"\x16\x03\x01")
        wait_until(lambda: bool(reported()), "a finding appears")
        assert reported() == ["The sticky rule of pool encrypted does not work"]
