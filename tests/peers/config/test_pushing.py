"""One configuration for all nodes: `meshlb push` reaches all live members, or none."""

import re
import shutil
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.fakes.certificates import Authority
from tests.peers.config.pushed_cluster import PushedCluster, own_part
from tests.peers.conftest import StartBackends, StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.machine import Machine
from tests.peers.harness.mesh import START_PATIENCE_S, WORKERS, Node
from tests.peers.harness.network import Network
from tests.peers.harness.package import built_package
from tests.peers.harness.ports import free_port


@pytest.fixture
def cluster(tmp_path: Path, start_backends: StartBackends) -> PushedCluster:
    return PushedCluster(tmp_path, start_backends("plain", 3))


def add_own(node: Node, text: str) -> None:
    own = node.folder / "own.toml"
    own.write_text(own.read_text() + text)


def test_a_file_reaches_all_nodes_or_none(cluster: PushedCluster, tmp_path: Path) -> None:
    first, second, third = cluster.nodes
    pushed = cluster.push(cluster.text("s1", "s2"))
    assert pushed.stdout == "push 1: applied by lb-1, lb-2, lb-3\n", pushed.stderr
    assert cluster.all_have_backends("s1", "s2")

    # A fault is told with its line, once.
    told = cluster.refused(cluster.text("s1").replace('pool = "app"', 'pool = "gone"'))
    assert "lb-1: line 12: listener[0].pool" in told
    assert "lb-2" not in told

    # One node lacks a certificate.
    secure = 'tls = { cert = "site.pem", key = "site.key" }'
    files = Authority(tmp_path).sign("site")
    for node in (first, second):
        for file in (files.cert, files.key):
            shutil.copy(file, node.folder)
    told = cluster.refused(cluster.text("s1", more=secure), "--without-files")
    assert "lb-3: " in told
    assert f"{third.folder / 'site.pem'}: No such file" in told

    # A port is taken at one node.
    ports = {node: free_port() for node in cluster.nodes}
    more = '[[listener]]\nname = "more"\npool = "app"'
    before = {node: (node.folder / "own.toml").read_text() for node in cluster.nodes}
    for node, port in ports.items():
        add_own(node, f'[[listener]]\nname = "more"\nbind = "127.0.0.1:{port}"\n')
    with socket.create_server(("127.0.0.1", ports[second])):
        told = cluster.refused(cluster.text("s1", more=more), at=2)
    assert f"lb-2: listener.more.bind: cannot listen on 127.0.0.1:{ports[second]}" in told
    assert "lb-1" not in told
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", ports[first])).close()
    assert cluster.push(cluster.text("s1", more=more), at=2).returncode == 0
    assert cluster.all_have_backends("s1")
    for port in ports.values():
        socket.create_connection(("127.0.0.1", port)).close()
    for node, text in before.items():
        (node.folder / "own.toml").write_text(text)

    # What a reload cannot change needs more than a push.
    told = cluster.refused(cluster.text("s1").replace("workers = ", "workers = 1"))
    assert f"lb-3: node.workers: {WORKERS} → 1{WORKERS}; use `meshlb push --upgrade`" in told

    # An earlier file does not come back unnoticed.
    assert "this is the file of an earlier push" in cluster.refused(cluster.text("s1", "s2"))
    assert cluster.push(cluster.text("s1", "s2"), "--force").returncode == 0

    # As Notepad saves it.
    text = cluster.text("s1", "s3").replace("\n", "\r\n")
    assert cluster.push(text, encoding="utf-8-sig").returncode == 0
    assert cluster.all_have_backends("s1", "s3")


def test_certificates_go_with_the_file_that_names_them(
    cluster: PushedCluster, tmp_path: Path
) -> None:
    authority, third = Authority(tmp_path), cluster.nodes[2]
    secure = cluster.text("s1", more='tls = { cert = "site.pem", key = "site.key" }')
    places = [(node.place.address, node.port) for node in cluster.nodes]

    def shown() -> set[str]:
        return {ssl.get_server_certificate(place).strip() for place in places}

    for _ in range(2):  # The second one is a renewal: the file that names it is the same.
        new = authority.sign("site")
        pushed = cluster.push(secure)
        assert pushed.returncode == 0, pushed.stderr
        assert shown() == {new.cert.read_text().strip()}
    key = third.folder / "site.key"
    assert key.read_bytes() == new.key.read_bytes()
    assert key.stat().st_mode & 0o777 == 0o640

    # What stands against it at one node changes nothing at any.
    before, held = shown(), key.read_bytes()
    authority.sign("site")
    key.write_bytes(authority.sign("other").key.read_bytes())
    assert f"lb-3: {key} was edited on that node after push 2" in cluster.refused(secure)
    assert shown() == before

    # Who was away takes them too.
    key.write_bytes(held)
    third.kill()
    wait_until(lambda: cluster.nodes[0].members()["lb-3"] == "dead", "lb-3 is missed")
    new = authority.sign("site")
    assert cluster.push(secure).returncode == 0
    cluster.mesh.start_again([third])
    assert shown() == {new.cert.read_text().strip()}


def test_two_pushes_at_once_leave_one_file(cluster: PushedCluster) -> None:
    texts = {at: cluster.text("s1", f"s{at + 1}") for at in (1, 2)}
    with ThreadPoolExecutor() as pool:
        for _ in range(3):
            results = dict(
                pool.map(lambda at: (at, cluster.push(texts[at], "--force", at=at)), texts)
            )
            done = [texts[at] for at, pushed in results.items() if pushed.returncode == 0]
            assert done, results
            assert {node.config.read_text() for node in cluster.nodes} <= {*done}
            assert cluster.all_have_backends("s1", "s2") or cluster.all_have_backends("s1", "s3")
            told = "".join(pushed.stderr for pushed in results.values())
            assert len(done) == 2 or "another push" in told


def test_a_change_by_hand_is_named_everywhere_and_not_lost(cluster: PushedCluster) -> None:
    first, second, third = cluster.nodes
    assert cluster.push(cluster.text("s1", "s2")).returncode == 0
    second.config.write_text(cluster.text("s1", "s3"))
    assert second.ask("/v1/reload", method="POST")[0] == 200
    for node in cluster.nodes:
        wait_until(lambda node=node: [*differing(node)] == ["lb-2"], f"{node.name} names lb-2")
    assert "edited after push 1" in differing(third)["lb-2"]
    assert "--force" in cluster.refused(cluster.text("s1"))
    assert cluster.push(cluster.text("s1"), "--force").returncode == 0
    assert cluster.all_have_backends("s1")
    copies = {path.name: path.read_text() for path in second.folder.glob("node.toml.*")}
    assert copies == {
        "node.toml.before-push-1": cluster.text("s1"),
        "node.toml.before-push-2": cluster.text("s1", "s3"),
    }
    assert [path.name for path in first.folder.glob("node.toml.*")] == ["node.toml.before-push-1"]
    wait_until(lambda: differing(first) == {}, "all are alike")


def test_the_history_lists_the_changes_and_leads_back(cluster: PushedCluster) -> None:
    first, second, _ = cluster.nodes
    assert meshlb(first, "history").stdout == "nothing has been pushed yet\n"
    for backends in ("s1", "s2"), ("s1", "s3"):
        assert cluster.push(cluster.text(*backends)).returncode == 0
    assert "  pool.app.backend.s2: removed\n" in meshlb(second, "history").stdout
    assert "backend.s3: removed" in meshlb(second, "push", "--back-to", "1", "--dry-run").stdout
    assert "one of the last 10 pushes" in meshlb(second, "push", "--back-to", "9").stderr
    assert meshlb(second, "push").returncode == 2

    assert meshlb(second, "push", "--back-to", "1").stdout.startswith("push 3: applied by")
    assert cluster.all_have_backends("s1", "s2")
    assert ", back to push 1\n" in meshlb(first, "history").stdout


def test_settings_that_need_an_upgrade_wait_for_it(cluster: PushedCluster) -> None:
    first, _, third = cluster.nodes
    later = cluster.text("s1").replace("[node]", '[node]\nflush = "second"')
    pushed = cluster.push(later, "--for-upgrade")
    assert "lb-1, lb-2, lb-3 will apply it after `meshlb upgrade` there" in pushed.stdout, pushed
    assert {node.config.read_text() for node in cluster.nodes} == {later}
    assert "after `meshlb upgrade`" in differing(third)["lb-1"]
    assert first.ask("/v1/upgrade", method="POST", timeout_s=START_PATIENCE_S)[0] == 202
    wait_until(lambda: [*differing(third)] == ["lb-2", "lb-3"], "lb-1 goes by the file")
    preview = cluster.push(later, "--dry-run", at=2).stdout
    assert "node.flush: always → second (at lb-2, lb-3)\nlb-1: no change\n" in preview
    pushed = cluster.push(later, "--upgrade", at=2)
    assert pushed.stdout.endswith("done: upgraded lb-2, lb-3\n"), pushed
    wait_until(lambda: not differing(third), "all use the file")


def test_a_killed_member_is_never_said_to_use_another_configuration(cluster: PushedCluster) -> None:
    first, _, third = cluster.nodes
    assert cluster.push(cluster.text("s1", "s2")).returncode == 0

    def is_seen_as(state: str) -> bool:
        assert differing(first) == {}
        return first.members()[third.name] == state

    third.kill()
    wait_until(lambda: is_seen_as("dead"), "lb-3 is declared dead")
    third.start()
    wait_until(lambda: is_seen_as("alive") and third.is_ready, "lb-3 is back")


def differing(node: Node) -> dict[str, str]:
    return dict(node.status()["config"]["differing"])


def test_who_is_away_catches_up_and_who_is_cut_off_is_told(cluster: PushedCluster) -> None:
    first, second, third = cluster.nodes
    assert cluster.push(cluster.text("s1", "s2")).returncode == 0
    third.kill()
    wait_until(lambda: first.members()["lb-3"] == "dead", "lb-3 is missed")
    pushed = cluster.push(cluster.text("s1", "s3"))
    assert pushed.stdout == "push 2: applied by lb-1, lb-2; lb-3 will apply it on returning\n"
    cluster.mesh.start_again([third])
    assert cluster.all_have_backends("s1", "s3"), "before it lets clients in"

    # It refuses what it has missed, and goes on.
    third.kill()
    wait_until(lambda: first.members()["lb-3"] == "dead", "lb-3 is missed")
    for node in (first, second):
        (node.folder / "files").mkdir()
    files = (
        '[[listener.routes]]\npath = "/files/"\nfiles = "files"\n[[listener.routes]]\npool = "app"'
    )
    text = cluster.text("s1").replace('pool = "app"\n', f"{files}\n", 1)
    pushed = cluster.push(text)
    assert pushed.returncode == 0, pushed.stderr
    cluster.mesh.start_again([third])
    wait_until(lambda: "files" in differing(first).get("lb-3", ""), "lb-3 says what it lacks")
    assert "keeping the previous configuration" in third.output()
    assert sorted(third.backend_states()) == ["s1", "s3"]
    (third.folder / "files").mkdir()
    assert third.ask("/v1/reload", method="POST")[0] == 200
    wait_until(lambda: cluster.all_have_backends("s1"), "lb-3 has caught up")

    for node in (second, third):
        node.kill()
    wait_until(lambda: not first.status()["quorate"], "lb-1 is alone")
    assert "not in the majority" in cluster.refused(cluster.text("s1", "s2"), code=1)


def test_a_cut_ends_with_one_file(tmp_path: Path, start_backends: StartBackends) -> None:
    with Network() as network:
        hosts = [network.host() for _ in range(3)]
        cluster = PushedCluster(tmp_path, start_backends("plain", 2), hosts)
        first, _, third = cluster.nodes
        network.cut(hosts[:2], hosts[2:])
        wait_until(lambda: first.members()["lb-3"] == "dead", "lb-3 is missed")
        wait_until(lambda: not third.status()["quorate"], "lb-3 is alone")
        assert "not in the majority" in cluster.refused(cluster.text("s2"), at=2, code=1)
        assert cluster.push(cluster.text("s1", "s2")).returncode == 0
        assert [*third.backend_states()] == ["s1"]
        network.heal()
        wait_until(lambda: cluster.all_have_backends("s1", "s2"), "lb-3 has caught up")


def test_a_node_that_dies_in_the_middle_leaves_nothing_undecided(cluster: PushedCluster) -> None:
    first, second, third = cluster.nodes
    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor() as pool:
        slow = cluster.text("s1", "s2").replace(
            "backend = [",
            f'backend = [\n{{ name = "slow", address = "127.0.0.1:{silent.getsockname()[1]}" }},',
        )
        slow = slow.replace('interval = "1s"', 'interval = "20s", timeout = "8s", path = "/"')
        pushed = pool.submit(cluster.push, slow)
        wait_until(lambda: is_on_trial(first), "nodes are trying the file out")
        third.kill()
        assert pushed.result().returncode == 0, pushed.result()
        assert cluster.all_have_backends("s1", "s2", "slow")
        cluster.mesh.start_again([third])
        wait_until(lambda: cluster.all_have_backends("s1", "s2", "slow"), "lb-3 has caught up")

        again = slow.replace('"slow"', '"slower"')
        pushed = pool.submit(cluster.push, again)
        wait_until(lambda: is_on_trial(first), "nodes are trying the file out")
        first.kill()
        assert pushed.result().returncode == 1
        wait_until(lambda: second.members()["lb-1"] == "dead", "lb-1 is missed")
        pushed = cluster.push(cluster.text("s1"), at=1)
        assert pushed.returncode == 0, pushed.stderr
        assert cluster.all_have_backends("s1")
        cluster.mesh.start_again([first])
        wait_until(lambda: cluster.all_have_backends("s1"), "lb-1 has caught up")


def is_on_trial(node: Node) -> bool:
    """Whether a push at this node waits for others."""
    return bool(node.status()["config"]["waiting_for"])


def test_a_node_of_the_package_may_write_its_file(tmp_path: Path) -> None:
    package = built_package()
    with Network() as network:
        machine = Machine("lb-1", network.host(), tmp_path / "lb-1")
        machine.boot()
        machine.put(package, f"/srv/{package.name}")
        machine.says("apt-get", "install", "--yes", f"/srv/{package.name}")
        address = machine.host.address
        machine.says("meshlb", "init", "--address", address, "--backend", f"{address}:9001")
        wait_until(lambda: machine.tries("meshlb", "status"), "it runs")
        config = "/etc/meshlb/node.toml"
        about = machine.says("stat", "--format=%U %G %a", config)
        machine.says("tee", "/srv/new.toml", text=machine.says("cat", config) + "# new\n")
        assert "applied by lb-1" in machine.meshlb("push /srv/new.toml")
        assert machine.says("cat", config).endswith("# new\n")
        assert machine.says("stat", "--format=%U %G %a", config) == about == "root meshlb 660\n"
        machine.says("chmod", "g-w", config)
        assert f"chmod g+w {config}" in machine.execute("meshlb", "push", "/srv/new.toml").stderr


def test_the_file_of_one_node_is_none_for_all(start_mesh: StartMesh) -> None:
    mesh = start_mesh(plain=1, size=2)
    first, second = mesh.nodes
    for options in ((), ("--for-upgrade",)):
        pushed = meshlb(first, "push", str(first.config), *options)
        assert pushed.returncode == 2
        told = [line for line in pushed.stderr.splitlines() if "`own_file`" in line]
        assert [line.split(": ")[1:3] for line in told] == [
            ["lb-2", place] for place in ("node.name", "cluster.bind", "admin.bind")
        ]
    # What is each node's own moves into a file of its own, and none has to start again.
    for node in mesh.nodes:
        (node.folder / "own.toml").write_text(own_part(node))
    lines = first.config.read_text().splitlines(keepends=True)
    common = [each for each in lines if not re.match(r'bind =|data_dir =|name = "lb-', each)]
    text = "".join(common).replace("[node]\n", '[node]\nown_file = "own.toml"\n')
    (first.folder / "new.toml").write_text(text)
    pushed = meshlb(first, "push", str(first.folder / "new.toml"))
    assert pushed.stdout == "push 1: applied by lb-1, lb-2\n", pushed.stderr
    assert first.config.read_text() == second.config.read_text() == text
