"""DNS, syslog and RADIUS stay with their servers and lose nothing; no client repeats a datagram."""

import asyncio
import json
import shutil
import socket
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.peers.conftest import StartMesh, StartNode
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node, replace_in_file
from tests.peers.harness.ports import free_port
from tests.peers.harness.udp_servers import PATH, Bind, FreeRadius, Rsyslog
from tests.peers.harness.upgrades import upgraded

KINDS = {"dns": Bind, "syslog": Rsyslog, "radius": FreeRadius}
MISSING = [p for kind in KINDS.values() for p in kind.programs if not shutil.which(p, path=PATH)]


def listener(name: str, port: int, more: str) -> str:
    return f'[[listener]]\nname = "{name}"\nbind = "127.0.0.1:{port}"\nprotocol = "udp"\n{more}\n'


def pool(name: str, *ports: int) -> str:
    backends = (f'{{ name = "s{n}", address = "127.0.0.1:{p}" }}' for n, p in enumerate(ports, 1))
    return f"""[pool.{name}]
balance = "round-robin"
sticky = [{{ by = "source-ip" }}]
health = {{ protocol = "udp", timeout = "200ms" }}
backend = [{", ".join(backends)}]
"""


@pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}")
def test_clients_keep_their_servers_through_a_restart_a_reload_an_upgrade_and_a_kill(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    servers = {name: {s: kind(s, tmp_path) for s in ("s1", "s2")} for name, kind in KINDS.items()}
    for server in (each for pair in servers.values() for each in pair.values()):
        server.start()
        server.wait_bound()
    ports = defaultdict[tuple[Node, str], int](free_port)

    def tables(node: Node) -> str:
        return "".join(
            listener(name, ports[node, name], f'pool = "{name}"')
            + pool(name, *(each.port for each in pair.values()))
            for name, pair in servers.items()
        )

    def ask(node: Node, name: str) -> str:
        return servers[name]["s1"].ask(ports[node, name])

    def ask_all(node: Node) -> dict[str, str]:
        return {name: ask(node, name) for name in KINDS}

    first, second, third = start_mesh(tables=tables).nodes
    homes = ask_all(third)
    assert set(homes.values()) <= {"s1", "s2"}
    third.kill()
    assert ask_all(first) == homes
    with ThreadPoolExecutor(1) as thread:
        for count, (name, home) in enumerate(homes.items(), 1):
            servers[name][home].terminate()
            answer = thread.submit(ask, first, name)
            wait_until(
                lambda count=count: first.output().count("it may be restarting") == count,
                "the node notices the closed port",
            )
            servers[name][home].start()
            assert answer.result() == home, name

        def reload_and_upgrade() -> None:
            replace_in_file(first, ('"200ms"', '"300ms"'))
            assert first.ask("/v1/reload", method="POST")[0] == 200
            asyncio.run(upgraded(first))

        changes = thread.submit(reload_and_upgrade)
        while not changes.done():
            assert ask_all(first) == homes
        changes.result()
    assert ask_all(first) == ask_all(second) == homes


def test_a_flow_of_a_split_keeps_its_socket_and_its_counts_through_an_upgrade(
    start_node: StartNode, tmp_path: Path
) -> None:
    def hear(sock: socket.socket) -> tuple[bytes, object]:
        while not (heard := sock.recvfrom(100))[0]:  # Health checks are empty.
            pass
        return heard

    log = tmp_path / "access.log"
    old, new, client = sockets = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(3)]
    with old, new, client:
        for sock in sockets:
            sock.bind(("127.0.0.1", 0))
            sock.settimeout(PATIENCE_S)
        more = f'split = {{ old = 1, new = 0 }}\naccess_log = "{log}"'
        pools = pool("old", old.getsockname()[1]) + pool("new", new.getsockname()[1])
        node = start_node(workers=2, tables=lambda node: listener("udp", node.port, more) + pools)
        client.sendto(b"before", node.door)
        _, source = hear(old)
        replace_in_file(node, ("old = 1, new = 0", "old = 0, new = 1"))
        asyncio.run(upgraded(node))
        client.sendto(b"after", node.door)
        assert hear(old) == (b"after", source)
        old.sendto(b"reply", source)
        assert hear(client) == (b"reply", node.door)

        moved = meshlb(node, "split", "old=0", "new=1", "--move")
        assert moved.returncode == 0, moved.stderr
        wait_until(lambda: bool(log.read_text()), "the flow leaves its pool")
        line = json.loads(log.read_text())
        assert (line["pool"], line["received_bytes"], line["bytes"]) == ("old", 11, 5)
        client.sendto(b"moved", node.door)
        assert hear(new)[0] == b"moved"
