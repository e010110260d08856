"""What `shared = true` costs with many WebSockets, and whom a removed backend disturbs.

    --tunnels N --rooms N --ttl 30s --seconds S

Two clusters of three nodes run at once, with and without the setting, and each has N WebSockets.
CPU is that of all three nodes. The rounds of messages alternate between the clusters, and the table
has their median. At the end one of three backends leaves the file, and a client joins each room.
"""

import multiprocessing
import select
import socket
import statistics
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path

from tests.bench.echo import FROM_CLIENT
from tests.bench.frame import Column, counts, mesh_of_three, print_table
from tests.bench.tunnel_load import open_tunnel, receive_message, start_echo
from tests.bench.usage import running_s
from tests.peers.harness.mesh import Mesh

ROUNDS = 11
AT_A_TIME = 50

_clients: dict[socket.socket, int] = {}
"""The WebSockets of one load process, each with the number of its room."""


def _join(port: int, rooms: list[int]) -> None:
    _clients.update({open_tunnel(port, f"/echo?room={room}"): room for room in rooms})


def _talk() -> None:
    clients = list(_clients)
    for start in range(0, len(clients), AT_A_TIME):
        for client in clients[start : start + AT_A_TIME]:
            client.send(FROM_CLIENT)
        for client in clients[start : start + AT_A_TIME]:
            receive_message(client)


def _closed() -> list[int]:
    """Return the room of each client that has got a Close frame, or was cut."""
    poller = select.poll()
    for client in _clients:
        poller.register(client, select.POLLIN)
    ready = dict(poller.poll(0))
    return [room for client, room in _clients.items() if client.fileno() in ready]


class LoadedNodes:
    """Three nodes, each with a process for its clients."""

    def __init__(self, root: Path, rule: str, tunnels: int, rooms: int) -> None:
        root.mkdir()
        self.mesh: Mesh = mesh_of_three(
            root, backends=start_echo(root, 3), sticky=[rule], workers=0
        )
        self.rooms = [number * rooms // tunnels for number in range(tunnels)]
        context = multiprocessing.get_context("spawn")
        self.loads = [ProcessPoolExecutor(1, context) for _ in self.mesh.nodes]
        for number, load in enumerate(self.loads):
            load.submit(_join, self.mesh.ports[number], self.rooms[number::3]).result()

    def cpu_s(self) -> float:
        return sum(running_s(node.pid) for node in self.mesh.nodes)

    def message_us(self) -> float:
        before = self.cpu_s()
        for load in self.loads:
            load.submit(_talk).result()
        return (self.cpu_s() - before) / len(self.rooms) / 2 * 1e6

    def remove_backend(self) -> list[int]:
        """Count its clients, those that are closed a second later, and other closed ones."""
        (gone, *staying), nodes = self.mesh.plan.backends, self.mesh.nodes
        rooms = sorted(set(self.rooms))
        pins = {room: nodes[0].ask(f"/v1/explain?pool=app&key={room}")[1] for room in rooms}
        was_there = {room: pin["backend"] == gone.name for room, pin in pins.items()}
        for node in nodes:
            node.write_config(replace(self.mesh.plan, backends=staying), nodes)
            assert node.ask("/v1/reload", method="POST")[0] == 200
        self.loads[0].submit(_join, nodes[0].port, rooms).result()
        time.sleep(1)
        closed = Counter(was_there[r] for load in self.loads for r in load.submit(_closed).result())
        return [sum(was_there[room] for room in self.rooms), closed[True], closed[False]]


def bench(
    root: Path, tunnels: int = 20_000, rooms: int = 2_000, ttl: str = "30s", seconds: int = 60
) -> None:
    sites = {}
    for flag in ("false", "true"):
        print(f"opening {tunnels:,} WebSockets with shared = {flag}", flush=True)
        rule = f'{{ by = "query", name = "room", ttl = "{ttl}", shared = {flag} }}'
        sites[f"shared = {flag}"] = LoadedNodes(root / flag, rule, tunnels, rooms)
    print(f"measuring for {seconds} s, and then {ROUNDS} rounds of messages", flush=True)
    time.sleep(15)  # New tunnels are judged once.
    before = {name: site.cpu_s() for name, site in sites.items()}
    time.sleep(seconds)
    rows = {name: [(it.cpu_s() - before[name]) / seconds * 100] for name, it in sites.items()}
    rounds = [[site.message_us() for site in sites.values()] for _ in range(ROUNDS)]
    for (name, site), costs in zip(sites.items(), zip(*rounds, strict=True), strict=True):
        rows[name] += [statistics.median(costs), *site.remove_backend()]
    columns = [Column("idle, % of a core", 2), Column("µs a message", 2)]
    columns += counts("at the removed backend", "of these closed", "others closed")
    print_table(f"{tunnels:,} WebSockets in {rooms:,} rooms, ttl {ttl}", columns, rows)
