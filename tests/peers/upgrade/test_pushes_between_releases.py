"""Nodes of 0.10.0 and of this release apply each other's pushes, and keep a tool's user list."""

from pathlib import Path

from tests.peers.config.pushed_cluster import PushedCluster
from tests.peers.conftest import StartBackends
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.history import RELEASES, compiled
from tests.peers.harness.mesh import Node

STAFF = 'routes = [{ path = "/staff", users_file = "users", pool = "app" }]'


def users(*names: str) -> str:
    return "".join(f"{name}:{{SHA}}qUqP5cyxm6YcTAhz05Hph5gvu9M=\n" for name in names)


def test_pushes_and_a_tools_user_list_outlast_a_rolling_upgrade(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    cluster = PushedCluster(tmp_path, start_backends("plain", 3))
    first, second, third = cluster.nodes
    released = compiled(RELEASES["0.10.0"])

    def restart(node: Node, program: Path) -> None:
        if node.is_running:
            assert node.terminate() == 0
        node.cwd = program
        cluster.mesh.start_again([node])

    def push(backend: str, names: str, *, at: int) -> None:
        (tmp_path / "users").write_text(users(*names.split()))
        pushed = cluster.push(cluster.text(backend, more=STAFF), at=at)
        assert pushed.returncode == 0, pushed

    def all_have(backend: str, names: str) -> bool:
        lists = {(node.folder / "users").read_text() for node in cluster.nodes}
        is_well = not any(node.status()["config"]["differing"] for node in cluster.nodes)
        return is_well and lists == {users(*names.split())} and cluster.all_have_backends(backend)

    for node in cluster.nodes:
        assert node.terminate() == 0
        node.cwd = released
    cluster.mesh.start()
    wait_until(lambda: len(first.status()["voters"]) == 3, "all vote")
    push("s1", "ali bea cem", at=0)
    assert third.terminate() == 0
    push("s2", "ali bea", at=0)
    restart(third, REPOSITORY)
    wait_until(lambda: all_have("s2", "ali bea"), "the upgraded node has caught up")

    assert second.terminate() == 0
    push("s3", "ali dan", at=2)
    restart(second, released)
    wait_until(lambda: all_have("s3", "ali dan"), "the node of 0.10.0 has caught up")

    for node in cluster.nodes:
        (node.folder / "users").write_text(users("ali"))
        assert node.ask("/v1/reload", method="POST")[0] == 200
    wait_until(lambda: third.status()["config"]["pushed"]["superseded"], "the reload is noted")
    for node in first, second:
        restart(node, REPOSITORY)
    wait_until(lambda: all_have("s3", "ali"), "all are upgraded")
    pushes = first.ask("/v1/configuration/history")[1]["pushes"]
    assert [(each["number"], each["changes"] is None) for each in pushes] == [(2, True), (3, False)]
    assert pushes[-1]["superseded"] == {"users": "lb-3"}
