"""Nodes without `data_dir` keep their data through restarts, upgrades and failed upgrades."""

import asyncio
import os
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshlb.files.memory_files import SHARED_MEMORY
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.commands import command
from tests.peers.harness.history import RELEASES, with_bytecode
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret, replace_in_file
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import is_there, node_is_ready, order, pid_of, upgrade
from tests.peers.harness.writers import redis_client

LAUNCHER = """
import sys
sys.path.insert(0, {program!r})
{planted_bug}
from meshlb.__main__ import main
main()
"""

NEVER_TAKES_OVER = """
import trio
from meshlb.node.upgrade.upgrading import NodeHandoff
NodeHandoff.take_connections = lambda *_: trio.sleep_forever()
"""

DISK_FILLS = """
import errno, os, shutil
def fail(*_):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
os.link = shutil.copy2 = fail
"""


class LoneNode(Node):
    """A node without a cluster or a `data_dir`, and with its own place for temporary files."""

    def __init__(self, folder: Path, *, has_redis: bool = True, options: str = "") -> None:
        super().__init__("lb-1", folder)
        self.temporary = folder / "tmp"
        self.temporary.mkdir(parents=True)
        self.set_environment(TMPDIR=str(self.temporary))
        self.redis_port = free_port()
        self.config.write_text(f"""
            node = {{ name = "lb-1", shutdown_timeout = "1s" {options} }}
            admin.bind = "127.0.0.1:{self.admin_port}"
            {f'redis.bind = "127.0.0.1:{self.redis_port}"' if has_redis else ""}
            listener = [{{ name = "web", bind = "127.0.0.1:{self.port}", pool = "app" }}]
            pool.app.backend = [{{ name = "s1", address = "127.0.0.1:{free_port()}" }}]
        """)

    def install(self, program: Path, planted_bug: str = "") -> None:
        """Have the next start or upgrade run the meshlb in `program`."""
        if self.cwd != self.folder:
            self.cwd = self.folder
            self.run_as("launcher")
            self.set_environment(PYTHONDONTWRITEBYTECODE="1")
        source = LAUNCHER.format(program=str(program), planted_bug=planted_bug)
        (self.folder / "launcher.py").write_text(source)

    def write(self, *keys: str) -> None:
        with redis_client("127.0.0.1", self.redis_port) as redis:
            for key in keys:
                assert redis.set(key, "value")

    def has(self, *keys: str) -> bool:
        with redis_client("127.0.0.1", self.redis_port) as redis:
            return all(redis.get(key) for key in keys)

    def restart(self) -> None:
        assert self.terminate() == 0
        self.start_and_wait()

    def fail_to_upgrade(self) -> None:
        """Order an upgrade, and wait until this process serves again after its failure."""
        pid = pid_of(self)
        asyncio.run(order(self))
        self.wait_resumed(pid)

    def wait_resumed(self, pid: int | None) -> None:
        wait_until(lambda: "upgrade failed" in self.output(), "the upgrade fails")
        wait_until(lambda: pid_of(self) == pid and node_is_ready(self), "the old process serves")

    def make_state_home_unwritable(self) -> None:
        self.state_home.touch()  # Even root cannot create a folder in a file.

    def state_folders(self) -> list[Path]:
        return sorted(self.state_home.glob("meshlb/*"))


@pytest.fixture
def released() -> Path:
    """The last release without state folders."""
    return with_bytecode(RELEASES["0.10.0"])


@pytest.fixture
def in_memory(tmp_path: Path) -> Iterator[str]:
    """A folder in another file system than `tmp_path`."""
    with tempfile.TemporaryDirectory(dir=SHARED_MEMORY) as folder:
        if os.stat(folder).st_dev == tmp_path.stat().st_dev:
            pytest.skip("temporary files are in shared memory")
        yield folder


def test_values_survive_a_stop_a_kill_an_upgrade_and_a_new_name(tmp_path: Path) -> None:
    node = LoneNode(tmp_path)
    node.start_and_wait()
    node.write("stopped")
    node.restart()
    node.write("killed")
    node.kill()
    node.start_and_wait()
    upgrade(node)
    node.write("upgraded")
    replace_in_file(node, ('"lb-1"', '"lb-2"'))
    assert node.terminate() == 0
    node.start()
    assert node.wait() == 1
    (folder,) = node.state_folders()
    assert f"found Redis data only in {folder}" in node.output()

    replace_in_file(node, ('"lb-2"', f'"lb-2", data_dir = "{folder}"'))
    node.start_and_wait()
    assert node.has("stopped", "killed", "upgraded")


def test_a_node_without_redis_starts_after_its_secret_is_replaced(tmp_path: Path) -> None:
    node, secret = LoneNode(tmp_path, has_redis=False), new_secret()
    cluster = f'name = "shop", bind = "127.0.0.1:{free_port()}", secrets = ["{secret}"]'
    node.config.write_text(f"{node.config.read_text()}cluster = {{ {cluster} }}\n")
    node.start_and_wait()
    replace_in_file(node, (secret, new_secret()))
    node.restart()
    (folder,) = node.state_folders()
    assert list(folder.glob("values/data.mdb*.unusable"))


def test_two_nodes_of_one_name_and_user_have_their_own_data(tmp_path: Path) -> None:
    first, second = LoneNode(tmp_path / "first"), LoneNode(tmp_path / "second")
    second.set_environment(XDG_STATE_HOME=str(first.state_home))
    first.start_and_wait()
    first.write("first")
    assert first.terminate() == 0
    second.start_and_wait()
    first.start_and_wait()
    assert (first.has("first"), second.has("first")) == (True, False)


def test_a_cluster_keeps_its_values_when_all_nodes_are_killed(tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, Plan(tables=lambda _: "", secret=new_secret(), redis_port=free_port()))
    for node in mesh.nodes:
        replace_in_file(node, ("data_dir =", "# data_dir ="))
        node.set_environment(XDG_STATE_HOME=str(tmp_path / "of-all"))
    mesh.start_voting()
    with mesh.redis(mesh.nodes[0]) as redis:
        assert redis.set("cart", "3 books")
    for node in mesh.nodes:
        node.kill()
    mesh.start_voting()
    with mesh.redis(mesh.nodes[1]) as redis:
        assert redis.exists("cart")


def test_an_ephemeral_node_leaves_nothing(tmp_path: Path) -> None:
    node = LoneNode(tmp_path, options=", ephemeral = true")
    node.start_and_wait()
    node.write("key")
    upgrade(node)
    assert node.has("key")
    node.restart()
    assert not node.has("key")
    assert node.terminate() == 0
    assert (node.state_home.exists(), list(node.temporary.iterdir())) == (False, [])


def test_a_node_with_redis_refuses_to_start_without_a_folder(tmp_path: Path) -> None:
    node = LoneNode(tmp_path)
    node.make_state_home_unwritable()
    node.start()
    assert node.wait() == 1
    for words in (str(node.state_home), "set `node.data_dir`", "`node.ephemeral = true`"):
        assert words in node.output()


def test_a_node_without_redis_starts_without_a_folder_and_an_upgrade_gives_it_one(
    tmp_path: Path,
) -> None:
    node = LoneNode(tmp_path, has_redis=False)
    node.make_state_home_unwritable()
    node.start_and_wait()
    assert "cannot use a state folder" in node.output()
    assert "has no state folder" in command("doctor", str(node.config)).stdout
    (secret,) = [path.read_bytes() for path in node.temporary.glob("*/cookie.secret")]

    node.state_home.unlink()
    upgrade(node)
    assert "has no state folder" not in command("doctor", str(node.config)).stdout
    node.restart()
    assert [(folder / "cookie.secret").read_bytes() for folder in node.state_folders()] == [secret]


@pytest.mark.parametrize(
    ("is_other_file_system", "workers"), [(False, 0), (True, 1)], ids=["linked", "copied"]
)
def test_an_upgrade_from_0_10_0_moves_the_temporary_store(
    tmp_path: Path, released: Path, in_memory: str, is_other_file_system: bool, workers: int
) -> None:
    node = LoneNode(tmp_path, options=f", workers = {workers}")
    temporary = Path(in_memory) if is_other_file_system else node.temporary
    node.set_environment(TMPDIR=str(temporary))
    node.install(released)
    node.start_and_wait()
    keys = [f"before-{number}" for number in range(500)]
    node.write(*keys)
    (secret,) = [path.read_bytes() for path in temporary.glob("*/cookie.secret")]

    node.install(REPOSITORY)
    pid = upgrade(node)
    node.write("after")
    if workers:
        node.restart()
    else:
        os.kill(pid, signal.SIGKILL)
        node.wait()
        node.start_and_wait()
    assert node.has(*keys, "after")
    assert [(folder / "cookie.secret").read_bytes() for folder in node.state_folders()] == [secret]
    assert list(temporary.iterdir()) == []


@pytest.mark.parametrize("planted_bug", ["", DISK_FILLS], ids=["unwritable", "full"])
def test_0_10_0_keeps_serving_if_its_store_cannot_be_moved(
    tmp_path: Path, released: Path, planted_bug: str
) -> None:
    node = LoneNode(tmp_path)
    if not planted_bug:
        node.make_state_home_unwritable()
    node.install(released)
    node.start_and_wait()
    node.write("before")

    node.install(REPOSITORY, planted_bug)
    node.fail_to_upgrade()
    assert "node.ephemeral = true" in node.output()
    assert node.has("before")
    assert node.state_folders() == []

    node.install(REPOSITORY)
    replace_in_file(node, ('"lb-1"', '"lb-1", ephemeral = true'))
    upgrade(node)
    assert node.has("before")


def test_0_10_0_keeps_serving_if_another_folder_may_be_the_nodes_own(
    tmp_path: Path, released: Path
) -> None:
    node = LoneNode(tmp_path)
    node.install(REPOSITORY)
    node.start_and_wait()
    assert node.terminate() == 0
    (earlier,) = node.state_folders()
    replace_in_file(node, ('"lb-1"', '"lb-2"'))
    node.install(released)
    node.start_and_wait()
    node.write("before")

    node.install(REPOSITORY)
    node.fail_to_upgrade()
    assert f"found Redis data only in {earlier}" in node.output()
    earlier.rename(tmp_path / "moved")
    upgrade(node)
    assert node.has("before")


def test_0_10_0_resumes_with_the_writes_of_a_new_process_that_dies(
    tmp_path: Path, released: Path, in_memory: str
) -> None:
    node = LoneNode(tmp_path, options=", workers = 1")
    node.set_environment(TMPDIR=in_memory)
    node.install(released)
    node.start_and_wait()
    node.write("before")

    node.install(REPOSITORY, NEVER_TAKES_OVER)
    _, response = asyncio.run(order(node))
    wait_until(lambda: node.output().count('"node ready"') == 2, "the new process serves")
    node.write("meanwhile")
    os.kill(response["pid"], signal.SIGKILL)
    node.wait_resumed(node.pid)
    assert node.has("before", "meanwhile")
    node.write("resumed")

    node.install(REPOSITORY)
    upgrade(node)
    node.restart()
    assert node.has("before", "meanwhile", "resumed")
    assert len(node.state_folders()) == 1


def test_a_downgrade_to_0_10_0_keeps_the_values_and_does_not_delete_the_folder(
    tmp_path: Path, released: Path
) -> None:
    node = LoneNode(tmp_path)
    node.install(REPOSITORY)
    node.start_and_wait()
    node.write("before")

    node.install(released)
    pid = upgrade(node)
    assert node.has("before")
    node.write("downgraded")
    assert node.terminate() == 0
    wait_until(lambda: not is_there(pid), "0.10.0 has stopped")

    node.install(REPOSITORY)
    node.start_and_wait()
    assert node.has("before", "downgraded")
