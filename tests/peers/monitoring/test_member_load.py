"""What operators see of each real node: its load, its drain, and its DNS record."""

import json
import socket
from pathlib import Path

from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret

FLOATING = "192.0.2.101"


def tables(node: Node) -> str:
    return "".join(
        f'[[listener]]\nname = "{name}"\nbind = "{host}:{node.port}"\n'
        'routes = [{ redirect = "https://{host}" }]\ntimeouts = { head = "10m" }\n'
        for name, host in (("own", "127.0.0.1"), ("floating", FLOATING))
    )


def test_a_drained_node_is_seen_with_the_clients_of_its_worker(tmp_path: Path) -> None:
    plan = Plan(tables=tables, secret=new_secret(), workers=1, addresses=[FLOATING])
    mesh = Mesh(tmp_path, plan, size=2)
    mesh.start()
    first, second = mesh.nodes

    def seen() -> list[tuple[str, int | None]]:
        members = first.ask("/v1/members?details=true")[1]["members"]
        return [(each["condition"], each["connections"]) for each in members]

    reminder = "DNS record for this machine (127.0.0.1)"
    assert reminder in meshlb(second, "drain", "--node").stderr
    assert "upgraded: " in meshlb(second, "upgrade").stdout, "a drained node never becomes ready"
    with socket.create_connection(second.door) as client:
        client.sendall(b"GET")
        wait_until(lambda: seen() == [("", 0), ("drained", 1)], lambda: str(seen()))
    wait_until(lambda: "drained" in meshlb(first, "members").stdout, "the table says so")
    wait_until(lambda: "drained: lb-2" in meshlb(first, "ready", "--node").stderr, "it says where")

    checked = meshlb(first, "doctor", str(first.config), "--json", "--site=127.0.0.9")
    assert "127.0.0.9, where nobody serves" in str(json.loads(checked.stdout)["findings"])
    assert reminder in meshlb(second, "leave", "--yes").stderr
