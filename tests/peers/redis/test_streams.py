"""Streams at real nodes: they outlast a weekend and an upgrade, and cannot fill the store."""

import json
from collections.abc import Sequence
from pathlib import Path

import pytest
from redis import ResponseError

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.clock import FakeClock
from tests.peers.harness.commands import meshlb
from tests.peers.harness.history import RELEASES, with_bytecode
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port

WEEKEND_S = 60 * 3_600
EVENTS = [f"event {number}" for number in range(500)]


def started(folder: Path, program: Path) -> tuple[Mesh, FakeClock]:
    mesh = Mesh(folder, Plan(tables=lambda _: "", redis_port=free_port(), secret=new_secret()))
    clock = FakeClock(folder / "clock")
    for node in mesh.nodes:
        node.cwd = program
        clock.use(node)
    mesh.start_voting()
    return mesh, clock


def add_events(mesh: Mesh, node: Node, key: str) -> None:
    pipeline = mesh.redis(node).pipeline(transaction=False)
    for count, text in enumerate(EVENTS, 1):
        pipeline.xadd(key, {"text": text})
        if count % 50 == 0:
            pipeline.execute()


def events_at(mesh: Mesh, node: Node, key: str) -> list[str]:
    return [fields["text"] for _, fields in mesh.redis(node).xrange(key)]


def spend_weekend_off(mesh: Mesh, clock: FakeClock, programs: Sequence[Path]) -> None:
    for node, program in zip(mesh.nodes, programs, strict=True):
        assert node.terminate() == 0
        node.cwd = program
    clock.set(WEEKEND_S)
    mesh.start_voting()


@pytest.mark.parametrize("release", ["this", "0.10.0"])
def test_a_stream_is_whole_after_a_weekend_in_which_all_nodes_were_off(
    tmp_path: Path, release: str
) -> None:
    program = REPOSITORY if release == "this" else with_bytecode(RELEASES[release])
    mesh, clock = started(tmp_path, program)
    add_events(mesh, mesh.nodes[0], "events")
    spend_weekend_off(mesh, clock, [REPOSITORY] * 3)
    for node in mesh.nodes:
        assert events_at(mesh, node, "events") == EVENTS


def test_one_upgraded_node_makes_older_nodes_keep_an_untouched_stream(tmp_path: Path) -> None:
    released = with_bytecode(RELEASES["0.10.0"])
    mesh, clock = started(tmp_path, released)
    upgraded, older, _ = mesh.nodes
    add_events(mesh, older, "before")
    assert upgraded.terminate() == 0
    upgraded.cwd = REPOSITORY
    mesh.start_again([upgraded])
    wait_until(
        lambda: upgraded.metric("meshlb_values_seconds_count", kind="write") >= 5,
        "the upgraded node writes the four chunks and the key",
    )
    add_events(mesh, upgraded, "after")

    spend_weekend_off(mesh, clock, [REPOSITORY, released, released])
    for key in ("before", "after"):
        mesh.redis(older).xadd(key, {"text": "Monday"})
        for node in mesh.nodes:
            assert events_at(mesh, node, key) == [*EVENTS, "Monday"]


def test_an_untrimmed_stream_is_named_and_then_refused_while_logins_go_on(
    start_values: StartMesh,
) -> None:
    mesh = start_values(size=1, redis='max_total = "16MiB"')
    (node,) = mesh.nodes
    client = mesh.redis(node)

    def add(count: int) -> None:
        for _ in range(count):
            client.xadd("audit", {"text": "x" * 100_000})

    def findings() -> list[str]:
        status = json.loads(meshlb(node, "status", "--json").stdout)
        return [it["text"] for it in status["findings"] if "Redis stream" in it["text"]]

    add(50)
    large = "The Redis stream 'audit' in database 0 is large"
    wait_until(lambda: findings() == [large], "the status names the stream")
    with pytest.raises(ResponseError, match="the stream is too large"):
        add(50)
    assert node.metric("meshlb_redis_beyond_limits_total", limit="collection") == 1
    assert all(client.set(f"session:{number}", "x" * 50_000) for number in range(100))

    assert node.terminate() == 0
    mesh.start_voting()
    client = mesh.redis(node)
    wait_until(lambda: findings() == [large.replace("large", "full")], "a restart finds it again")
    client.xtrim("audit", maxlen=5)
    add(1)
    wait_until(lambda: not findings(), "the finding ends")
