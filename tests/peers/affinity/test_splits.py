"""A release from a plain route to its promotion, at three nodes that clients reach at random."""

import asyncio
import json
from functools import partial
from pathlib import Path

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import Mesh, Node, replace_in_file
from tests.peers.harness.versions import (
    RULES,
    Session,
    moved,
    new_sessions,
    on_new_version,
    split_of,
    start_versions,
    tables,
    visit,
)

SESSIONS = 40
"""How many sessions of each application begin at each step."""

SLACK = 6
"""By how many of them a share may be missed: each of three processes may be off by two."""


def change_routes(mesh: Mesh, changes: dict[str, str]) -> list[str]:
    for node in mesh.nodes:
        replace_in_file(node, *changes.items())
        status, answer = node.ask("/v1/reload", method="POST")
        assert status == 200, answer
    return answer["changes"]


def weigh(node: Node, share: int, *, move: bool = False) -> None:
    for app in RULES:
        body = {"weights": {f"{app}-old": 100 - share, f"{app}-new": share}, "move": move}
        status, answer = node.ask(f"/v1/splits/{app}-new+{app}-old", method="PUT", body=body)
        assert status == 200, answer


def begin(nodes: list[Node], name: str, share: int) -> list[Session]:
    sessions = new_sessions(name, SESSIONS)
    visit(nodes, sessions, times=2)
    slack = SLACK if 0 < share < 100 else 0
    expected = SESSIONS * share / 100
    assert all(abs(count - expected) <= slack for count in on_new_version(sessions).values())
    return sessions


async def at_once(mesh: Mesh, key: str) -> set[str]:
    asked = (fetch(door, "/header", {"X-Session": key}) for door in mesh.doors)
    return {response.backend for response in await asyncio.gather(*asked)}


def check_what_operators_see(node: Node) -> None:
    said = meshlb(node, "split", "java-old=3", "java-new=1").stdout
    assert "75 %" in said
    assert "java-old 75 %, java-new 25 %" in meshlb(node, "status").stdout
    explained = meshlb(node, "explain", "--url", f"http://shop:{node.port}/java").stdout
    assert "java-old 75 %, java-new 25 %" in explained
    assert node.metric("meshlb_split_share", split="java-new+java-old", pool="java-new") == 0.25
    assert meshlb(node, "split", "--reset", "java-new").returncode == 0
    assert node.metric("meshlb_split_share", split="java-new+java-old", pool="java-new") == 0.05
    for body in (
        {"weights": {"java-old": 1, "header-new": 1}},
        {"weights": {"java-old": 1, "java-new": 0}, "moves": True},
    ):
        assert node.ask("/v1/splits/java-new+java-old", method="PUT", body=body)[0] == 400
    assert node.ask("/v1/splits/java-new", method="DELETE")[0] == 404


def test_no_session_changes_its_version_until_a_rollback_or_an_outage_moves_it(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    servers = start_versions(tmp_path)
    mesh = start_mesh(tables=partial(tables, servers=servers), workers=1)
    first, second, third = nodes = mesh.nodes
    sessions = begin(nodes, "plain", 0)

    change_routes(mesh, {f'pool = "{app}-old"': split_of(app, 5) for app in RULES})
    sessions += begin(nodes, "canary", 5)
    check_what_operators_see(first)

    weigh(first, 50)
    assert {len(asyncio.run(at_once(mesh, f"race-{number}"))) for number in range(10)} == {1}
    sessions += begin(nodes, "half", 50)
    third.kill()
    visit(nodes, sessions)
    mesh.start_again([third])
    sessions += begin([third], "restarted", 50)
    weigh(second, 0)
    sessions += begin(nodes, "paused", 0)
    visit(nodes, sessions)
    assert moved(sessions) == []

    # Sessions that a rollback has moved stay moved, at all nodes; the others were not asked.
    rolled_back, sessions = sessions[::2], sessions[1::2]
    weigh(third, 0, move=True)
    visit(nodes, rolled_back)
    weigh(third, 100)
    visit(nodes, rolled_back + sessions, times=2)
    assert (set(on_new_version(rolled_back).values()), moved(sessions)) == ({0}, [])

    # No request fails when a version dies, even before the health checks have noticed.
    weigh(first, 50)
    for server in servers[:2]:
        server.kill()
    orphans = [session for session in sessions if session.version == "old"][::5]
    visit(nodes, orphans)
    assert {session.version for session in orphans} == {"new"}
    wait_until(lambda: len(first.status()["backends_down"]) == len(RULES), "the old pools are down")
    assert first.status()["unserved_pools"] == {}

    changes = change_routes(mesh, {split_of(app, 5): f'pool = "{app}-new"' for app in RULES})
    assert any("meshlb split --reset" in line for line in changes)
    promoted = [session for session in sessions if session.version == "new"]
    for session in promoted:
        del session.backends[:-1]
    visit(nodes, promoted)
    assert moved(promoted) == []

    lines = map(json.loads, (first.folder / "access.log").read_text().splitlines()[:-1])
    assert {(line["pool"][-3:], line["backend"][:3]) for line in lines} == {
        ("old", "old"),
        ("new", "new"),
    }
