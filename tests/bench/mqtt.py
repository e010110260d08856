"""CPU of a known MQTT device's connection, at meshlb and at HAProxy with the same rule.

A device connects, sends CONNECT, gets the CONNACK of mosquitto, and disconnects. It has been there
before, so its client id has a pin. `--together` devices do this at a time; with 1, the proxy sleeps
between any two events.
"""

import os
import random
import socket
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from tests.bench import proxies
from tests.bench.frame import LOAD_CORE, PROXY_CORE, Column, in_turn, print_table
from tests.bench.usage import Scheduling
from tests.fakes.first_packets import mqtt_connect
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend, require
from tests.peers.harness.child import PATIENCE_S, PYTHON
from tests.peers.harness.mosquitto import SESSION_PRESENT, mosquitto
from tests.peers.harness.ports import free_port

DISCONNECT = b"\xe0\x00"

HAPROXY_CONFIG = """
global
    nbthread 1
    maxconn 4000
listen mqtt
    mode tcp
    bind 127.0.0.1:{port} backlog 4096
    timeout connect 5s
    timeout client 1h
    timeout server 1h
    tcp-request inspect-delay 10s
    tcp-request content reject unless {{ req.payload(0,0),mqtt_is_valid }}
    stick-table type string len 64 size 1m expire 1d
    stick on req.payload(0,0),mqtt_field_value(connect,client_identifier)
{servers}
"""

MESHLB_CONFIG = """
node = {{ name = "bench", workers = 0, data_dir = "state" }}
admin.bind = "127.0.0.1:{admin_port}"
listener = [{{ name = "mqtt", bind = "127.0.0.1:{port}", protocol = "tcp", pool = "mqtt" }}]
[pool.mqtt]
sticky = [{{ by = "mqtt", ttl = "1d" }}]
backend = [{servers}]
"""


def haproxy(folder: Path, brokers: Sequence[Backend]) -> Backend:
    port, config = free_port(), folder / "haproxy.cfg"
    servers = "\n".join(f"    server {each.name} 127.0.0.1:{each.port}" for each in brokers)
    config.write_text(HAPROXY_CONFIG.format(port=port, servers=servers))
    return proxies.haproxy_with(config, folder, port)


def meshlb(folder: Path, brokers: Sequence[Backend]) -> Backend:
    port, config = free_port(), folder / "meshlb.toml"
    servers = ", ".join(
        f'{{ name = "{each.name}", address = "127.0.0.1:{each.port}" }}' for each in brokers
    )
    config.write_text(MESHLB_CONFIG.format(port=port, admin_port=free_port(), servers=servers))
    return Backend("meshlb", [PYTHON, "-m", "meshlb", "run", str(config)], folder, port)


def visit(port: int, packets: Sequence[bytes]) -> int:
    """Connect with all these CONNECT packets at a time; return how many found their session."""
    with ExitStack() as stack:
        clients = []
        for packet in packets:
            client = stack.enter_context(socket.create_connection(("127.0.0.1", port), PATIENCE_S))
            client.sendall(packet)
            clients.append(client)
        known = sum(client.recv(len(SESSION_PRESENT)) == SESSION_PRESENT for client in clients)
        for client in clients:
            client.sendall(DISCONNECT)
        for client in clients:
            client.recv(1)  # Wait for the broker's close, so that this round pays for it.
    return known


def bench(root: Path, *, devices: int = 2_000, together: int = 20, rounds: int = 5) -> None:
    """Measure, after a round in which the devices get their pins."""
    require("haproxy")
    brokers = [mosquitto(f"s{number}", root) for number in (1, 2, 3)]
    for broker in brokers:
        broker.pin(LOAD_CORE)
    backends.start(brokers)
    started = {}
    for make in (haproxy, meshlb):
        (folder := root / make.__name__).mkdir()
        started[make.__name__] = proxy = make(folder, brokers)
        proxy.pin(PROXY_CORE)
    backends.start([*started.values()])
    os.sched_setaffinity(0, {LOAD_CORE})

    def measure(proxy: Backend) -> list[float]:
        packets = [mqtt_connect(f"{proxy.name}-{n}", password=b"p" * 32) for n in range(devices)]
        random.shuffle(packets)  # In the same order, round robin alone would find the sessions.
        before = Scheduling.of(proxy)
        batches = (packets[at : at + together] for at in range(0, devices, together))
        known = sum(visit(proxy.port, batch) for batch in batches)
        return [1e6 * (Scheduling.of(proxy) - before).running_s / devices, devices - known]

    columns = [Column("CPU of a connection (µs)"), Column("lost sessions", digits=0)]
    title = f"{devices:,} known devices, {together} at a time"
    print_table(title, columns, in_turn(rounds, started, measure))
