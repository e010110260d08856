"""`meshlb block` and `meshlb unblock` with real nodes."""

import asyncio
import json
import socket
from pathlib import Path

from tests.peers.conftest import StartBackends, StartNode
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret, replace_in_file
from tests.peers.harness.network import Network
from tests.peers.harness.ports import free_port
from tests.peers.harness.site import NetworkedMesh
from tests.peers.harness.upgrades import upgrade

THIEF = "127.1.0.9"
LIFTED = "127.1.0.8"


def status_for(node: Node, source: str) -> int:
    return asyncio.run(fetch(node.door, source=source)).status


def statuses(mesh: Mesh, source: str) -> list[int]:
    return [status_for(node, source) for node in mesh.nodes if node.is_running]


def listed(node: Node) -> set[str]:
    return {block["address"] for block in node.ask("/v1/blocks")[1]["blocks"]}


def said(node: Node, *words: str, code: int = 0) -> str:
    done = meshlb(node, *words)
    assert done.returncode == code, done
    return done.stdout + done.stderr


def bad_input_changes_nothing(node: Node) -> None:
    assert "expected an IP address" in said(node, "block", THIEF, "shop.example", code=2)
    assert "not_from" in said(node, "block", THIEF, "--for", "91d", code=2)
    assert "needs an ADDRESS" in said(node, "block", "--for", "1h", code=2)
    assert "`trusted_proxies`" in said(node, "block", THIEF, "10.0.0.0/8", code=1)
    assert "has no block" in said(node, "unblock", THIEF, code=1)
    for body in ({"addresses": THIEF}, {"addresses": [1]}, {"for_s": 0}, {"for_s": True}):
        body = {"addresses": [THIEF], "for_s": 1} | body
        assert node.ask("/v1/blocks", method="POST", body=body)[0] == 400, body
    assert said(node, "block") == "nothing is blocked\n"


def test_a_block_holds_at_all_nodes_through_reloads_upgrades_and_restarts(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    listener = 'trusted_proxies = ["10.1.0.1"]'
    plan = Plan(
        backends=start_backends("plain", 1), secret=new_secret(), listener=listener, workers=0
    )
    mesh = Mesh(tmp_path, plan, size=2)
    one, other = mesh.nodes
    replace_in_file(other, ("workers = 0", "workers = 1"))
    mesh.start()
    bad_input_changes_nothing(one)

    # The members and the commands are at 127.0.0.1.
    answer = json.loads(said(one, "block", THIEF, LIFTED, "127.0.0.0/24", "--json"))
    assert (answer["confirmed"], answer["cannot_enforce"]) == (["lb-1", "lb-2"], [])
    assert (statuses(mesh, THIEF), statuses(mesh, "127.1.0.7")) == ([403] * 2, [200] * 2)
    assert f"{THIEF} is blocked until " in said(other, "block")
    assert "meshlb unblock 127.0.0.0/24" in said(other, "unblock", "127.0.0.2", code=1)
    assert (other.status()["blocks"], other.metric("meshlb_blocks")) == (3, 3)
    assert "POST /v1/blocks for_s=3600 addresses=['127.1.0.9/32'" in said(other, "events")

    said(other, "reload")
    upgrade(other)
    assert statuses(mesh, THIEF) == [403] * 2

    one.kill()
    said(other, "unblock", LIFTED)
    said(other, "block", "127.1.0.7")
    mesh.start_again([one])
    assert [statuses(mesh, each) for each in (LIFTED, "127.1.0.7")] == [[200] * 2, [403] * 2]

    assert "shortens the block" in said(one, "block", THIEF, "--for", "1s")
    wait_until(lambda: statuses(mesh, THIEF) == [200] * 2, "the block has ended")
    assert listed(one) == listed(other) == {"127.0.0.0/24", "127.1.0.7"}

    many = [f"2001:db8:{number:x}::/64" for number in range(1, 1_001)]
    said(one, "block", *many)
    assert listed(other) >= {*many}
    assert "further warnings are left out" in said(one, "block", *many, "--for", "1m")
    said(other, "unblock", *many)
    assert len(listed(one)) == 2


def test_a_single_node_keeps_its_blocks_and_starts_without_a_damaged_file(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    mesh = Mesh(
        tmp_path, Plan(backends=start_backends("plain", 1), secret=new_secret(), workers=1), size=1
    )
    (node,) = mesh.nodes
    mesh.start()
    said(node, "block", THIEF)
    node.kill()
    mesh.start_again([node])
    assert status_for(node, THIEF) == 403

    node.kill()
    saved = node.folder / "state" / "blocks"
    saved.write_bytes(saved.read_bytes()[:-3])
    mesh.start_again([node])
    assert status_for(node, THIEF) == 200
    assert "cannot read the saved blocks" in node.output()


def test_the_redis_port_counts_a_blocked_client_as_blocked(start_node: StartNode) -> None:
    port = free_port()
    node = start_node(tables=lambda _: "", pubsub_port=port)
    said(node, "block", THIEF)
    with socket.create_connection((node.redis_host, port), source_address=(THIEF, 0)) as client:
        assert b"not allowed" in client.recv(100)
    assert node.metric("meshlb_outcomes_total", reason="blocked") == 1


def test_both_sides_of_a_partition_block_and_lift_and_agree_afterwards(tmp_path: Path) -> None:
    with Network() as network:
        site = NetworkedMesh.build(network, tmp_path, size=3)
        first, _, minority = nodes = site.mesh.nodes
        client = site.clients.address
        said(first, "block", "192.0.2.1", "192.0.2.2")
        site.cut([0, 1], [2])
        site.wait_cut([0, 1], [2])

        assert "not confirmed by lb-3" in said(first, "unblock", "192.0.2.1")
        assert "not confirmed by lb-1" in said(minority, "block", client)
        assert [site.run(fetch(node.door)).status for node in nodes] == [200, 200, 403]
        site.heal()
        assert [listed(node) for node in nodes] == [{"192.0.2.2", client}] * 3
        assert [site.run(fetch(node.door)).status for node in nodes] == [403] * 3
