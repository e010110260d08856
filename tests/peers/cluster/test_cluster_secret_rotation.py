"""The cluster's secret changes under real nodes, and no client notices."""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from meshlb.admin.api import ROUTES
from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import COOKIE, HEADER, Mesh, Node, new_secret, replace_in_file
from tests.peers.harness.operating import secret_states, switch_secret
from tests.peers.harness.sessions import ask_anybody

KEYS = [f"key-{number}" for number in range(60)]
CLIENTS = 12


async def cookies_of(mesh: Mesh, cookies: Sequence[str]) -> list[tuple[str, str]]:
    """The cookie that each client holds after one more request, and the backend it got."""
    after = []
    for number in range(CLIENTS):
        held = cookies[number] if cookies else ""
        port = mesh.ports[number % len(mesh.ports)]
        response = await fetch(port, fields={"Cookie": held} if held else {})
        assert response.status == 200
        after.append((response.cookie or held, response.backend))
    return after


def test_a_rotation_keeps_every_client_also_when_all_nodes_are_killed_after_it(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    mesh = start_mesh(nginx=3, sticky=[HEADER, COOKIE])
    before = asyncio.run(ask_anybody(mesh.ports, KEYS))
    first = asyncio.run(cookies_of(mesh, []))
    secret = new_secret()

    old, new = switch_secret(mesh, secret)
    assert set(secret_states(mesh.nodes[0])[new].values()) == {"sealing"}
    second = asyncio.run(cookies_of(mesh, [cookie for cookie, _ in first]))
    assert [backend for _, backend in second] == [backend for _, backend in first]
    assert all(one[0] != other[0] for one, other in zip(first, second, strict=True))

    hasty = meshlb(mesh.nodes[2], "keys", "remove", old)
    assert hasty.returncode == 1
    assert "clients still have cookies" in hasty.stderr
    removed = meshlb(mesh.nodes[2], "keys", "remove", old, "--force")
    assert removed.returncode == 0, removed.stderr
    for node in mesh.nodes:
        wait_until(
            lambda node=node: set(secret_states(node)) == {new}, f"{node.name} has forgotten"
        )
    assert asyncio.run(cookies_of(mesh, [cookie for cookie, _ in second])) == second
    assert asyncio.run(ask_anybody(mesh.ports, KEYS)) == before

    # Their configurations still name the old secret, and nothing else.
    for node in mesh.nodes:
        node.kill()
    mesh.start()
    assert asyncio.run(ask_anybody(mesh.ports, KEYS)) == before
    assert asyncio.run(cookies_of(mesh, [cookie for cookie, _ in second])) == second
    assert not any(node.metric("meshlb_pins_total", outcome="new") for node in mesh.nodes)

    newcomer = join(mesh, "lb-4", secret, tmp_path)
    wait_until(lambda: newcomer.is_ready, "a node with the new secret alone is ready")
    assert asyncio.run(ask_anybody([newcomer.port], KEYS)) == before

    stranger = join(mesh, "lb-5", mesh.plan.secret, tmp_path)
    wait_until(lambda: "other-secret" in stranger.output(), "the refusal is in its log")
    assert not stranger.is_ready
    for node in (*mesh.nodes, newcomer, stranger):
        assert secret not in node.output()
        assert mesh.plan.secret not in node.output()


def test_a_secret_stays_while_a_stopped_node_needs_it(start_mesh: StartMesh) -> None:
    mesh = start_mesh(nginx=1, sticky=[HEADER])
    wait_until(lambda: all(len(each.status()["voters"]) == 3 for each in mesh.nodes), "all vote")
    node, _, stopped = mesh.nodes
    (old,) = secret_states(node)
    stopped.terminate()
    wait_until(lambda: node.members().get(stopped.name, "left") == "left", "it has left")
    assert meshlb(node, "keys", "install", "-", given=new_secret()).returncode == 0
    (new,) = set(secret_states(node)) - {old}
    assert meshlb(node, "keys", "use", new).returncode == 0
    assert f"need the secret {old}: {stopped.name}" in meshlb(node, "keys", "remove", old).stderr
    assert meshlb(node, "forget", stopped.name).returncode == 0
    wait_until(lambda: stopped.name not in node.status()["voters"], "it has lost its vote")
    assert meshlb(node, "keys", "remove", old).returncode == 0


def test_after_a_theft_no_push_or_invitation_passes_until_each_machine_has_the_code(
    start_mesh: StartMesh,
) -> None:
    mesh = start_mesh(nginx=3, sticky=[COOKIE])
    wait_until(lambda: all(len(each.status()["voters"]) == 3 for each in mesh.nodes), "all vote")
    first, second, stopped = mesh.nodes
    before = asyncio.run(cookies_of(mesh, []))
    stopped.terminate()
    for node in mesh.nodes:
        (node.folder / "secret").write_text(mesh.plan.secret)
        replace_in_file(node, (f'secrets = ["{mesh.plan.secret}"]', 'secrets_file = "secret"'))

    def stolen(node: Node, code: str = "", *more: str) -> Any:
        words = ["--folder", str(node.folder), *(("--code", "-") if code else ()), *more]
        return meshlb(node, "keys", "rotate", "--stolen", *words, given=code)

    for line in ("\n# Stolen, except for 01234567. Waiting for:", ""):
        (first.folder / "secret").write_text(mesh.plan.secret + line)
        assert first.ask("/v1/reload", method="POST")[0] == 200
        if line:
            wait_until(lambda: "delete the line" in str(first.status()), "the remedy is named")
    wait_until(lambda: first.ask("/v1/upgrades")[0] == 200, "the lockdown ends without the line")

    begun = stolen(first)
    assert "Waiting for lb-2, lb-3" in begun.stderr
    code = begun.stdout
    assert "already has a code" in stolen(first).stderr
    assert "mistyped" in stolen(second, code[2:]).stderr
    assert first.ask(f"/v1/invitation?until={int(time.time()) + 600}")[0] == 409
    for each in (route for route in ROUTES if not route.allowed_in_lockdown):
        assert "stolen secrets still work" in str(first.ask(each.path, method=each.method)), each
    assert "stolen secrets still work" in str(second.ask("/v1/upgrades"))
    for node in (first, second):
        assert "stolen secrets still work" in meshlb(node, "push", str(node.config)).stderr
    wait_until(lambda: "stolen_secrets" in str(first.status()["findings"]), "there is a finding")

    sound = stopped.config.read_text()
    stopped.config.write_text(
        f'{sound}\n[[listener]]\nname = "x"\nbind = "127.0.0.1:1"\nroutes = [{{ files = "." }}]\n'
    )
    assert "may reveal the new credentials" in stolen(stopped, code).stderr
    stopped.config.write_text(sound)
    assert "The node is stopped" in stolen(stopped, code).stderr
    assert "Waiting for lb-3" in stolen(second, code).stderr
    assert stolen(second, code, "--force").returncode == 0
    mesh.start_again([stopped])
    for node in mesh.nodes:
        wait_until(lambda node=node: "Done" in stolen(node, code).stderr, f"{node.name} is done")
        assert mesh.plan.secret not in (node.folder / "secret").read_text()
        assert code.strip() not in node.output()
    rotated = meshlb(first, "keys", "rotate", "secret")
    assert rotated.returncode == 0, rotated.stderr
    assert "earlier theft" in stolen(first, code).stderr
    before.reverse()  # New sessions would get their backends in the first order.
    after = asyncio.run(cookies_of(mesh, [cookie for cookie, _ in before]))
    assert [backend for _, backend in after] == [backend for _, backend in before]


def join(mesh: Mesh, name: str, secret: str, folder: Path) -> Node:
    """Start a node that the mesh did not have, with one secret in its configuration."""
    node = Node(name, folder / name)
    node.write_config(replace(mesh.plan, secret=secret), mesh.nodes)
    node.start()
    return node
