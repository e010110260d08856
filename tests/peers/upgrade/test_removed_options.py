"""A push and a backup of 0.10.0 with options that are gone still bring their configuration."""

import base64
import subprocess
from pathlib import Path

from meshlb.cli.backup.archive import read_config_files
from tests.peers.config.pushed_cluster import PushedCluster
from tests.peers.conftest import StartBackends
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.history import RELEASES, compiled
from tests.peers.harness.mesh import Node, new_secret
from tests.peers.harness.pythons import python_of


def old_command(node: Node, *words: object) -> None:
    released = compiled(RELEASES["0.10.0"])
    command = [python_of(released), "-m", "meshlb", *words, f"--admin=127.0.0.1:{node.admin_port}"]
    subprocess.run(command, cwd=released, check=True)


def test_a_node_that_has_missed_a_push_and_a_restore_get_the_migrated_file(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    cluster = PushedCluster(tmp_path, start_backends("plain", 2))
    first, second, away = cluster.nodes
    for node in cluster.nodes:
        assert node.terminate() == 0
        node.cwd = compiled(RELEASES["0.10.0"])
    cluster.mesh.start()
    wait_until(lambda: len(first.status()["voters"]) == 3, "all vote")
    assert away.terminate() == 0

    text = cluster.text("s1", "s2")
    cluster.file.write_text(text.replace("[node]\n", '[node]\nkernel_relay = "off"\n'))
    old_command(first, "push", cluster.file)
    key, backup = tmp_path / "key", tmp_path / "backup"
    key.write_text(new_secret())
    old_command(first, "backup", backup, f"--key-file={key}", f"--folder={first.folder}")

    away.cwd = REPOSITORY
    cluster.mesh.start_again([away])
    wait_until(lambda: away.backend_states().keys() == {"s1", "s2"}, "the push is in force")
    assert away.config.read_text() == text
    refused = cluster.refused(cluster.file.read_text(), at=2)
    assert "node.kernel_relay: removed" in refused
    assert cluster.push(text).returncode == 0
    assert second.config.read_text() == text

    with backup.open("rb") as file:
        files = read_config_files(file, base64.b64decode(key.read_text()))
    assert files.content[files.config][1].decode() == text


def test_a_missed_push_still_applies_after_its_removed_line_is_deleted_on_each_node(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    cluster = PushedCluster(tmp_path, start_backends("plain", 2))
    first, second, away = cluster.nodes
    for node in cluster.nodes:
        assert node.terminate() == 0
        node.cwd = compiled(RELEASES["0.10.0"])
    cluster.mesh.start()
    wait_until(lambda: len(first.status()["voters"]) == 3, "all vote")
    assert away.terminate() == 0
    text = cluster.text("s1", "s2")
    cluster.file.write_text(text.replace("[node]\n", '[node]\nkernel_relay = "off"\n'))
    old_command(first, "push", cluster.file)

    for node in (first, second):
        assert node.terminate() == 0
        node.config.write_text(text)
        node.cwd = REPOSITORY
    away.cwd = REPOSITORY
    away.config.write_text(cluster.text("s1"))  # The same edit makes its file newer than the push.
    cluster.mesh.start_again([first, second])
    cluster.mesh.start_again([away])
    wait_until(lambda: away.backend_states().keys() == {"s1", "s2"}, "the push is in force")
    assert away.config.read_text() == text
