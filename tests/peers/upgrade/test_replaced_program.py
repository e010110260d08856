"""Nodes whose files an installation replaces or removes while they run."""

import asyncio
import os
import shutil
import signal
import subprocess
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.fakes.certificates import Authority, unverified
from tests.peers.conftest import StartBackends
from tests.peers.harness.c_part import can_compile
from tests.peers.harness.child import PYTHON, REPOSITORY, wait_until
from tests.peers.harness.history import (
    LATEST_RELEASE,
    RELEASES,
    compiled,
    extract,
)
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.pythons import python_of
from tests.peers.harness.upgrades import upgraded

SCRIPT = "return redis.call('GET', KEYS[1])"


def install(program: Path, site: Path) -> None:
    """Remove all files of the installed release and write the new ones, as pip does."""
    if (site / "meshlb").exists():
        shutil.rmtree(site / "meshlb")
    shutil.copytree(program / "meshlb", site / "meshlb")


def unpack(program: Path, site: Path) -> None:
    """Replace the files one by one and then remove those that are left, as dpkg does."""
    left = {str(path) for path in site.rglob("*") if path.is_file()}

    def replace(source: str, target: str) -> None:
        os.replace(shutil.copy2(source, f"{target}.dpkg-new"), target)
        left.discard(target)

    shutil.copytree(program / "meshlb", site / "meshlb", copy_function=replace, dirs_exist_ok=True)
    for path in left:
        os.unlink(path)


def started(plan: Plan, program: Path, folder: Path) -> tuple[Mesh, Node]:
    mesh = Mesh(folder, plan, size=1)
    (node,) = mesh.nodes
    node.cwd = folder / "site"
    install(program, node.cwd)
    mesh.start()
    return mesh, node


def add_site_with_tls(node: Node) -> str:
    """Reload with features whose modules the node has not loaded; return the URL of a file."""
    files, port = Authority(node.folder).sign("localhost"), free_port()
    (node.folder / "public").mkdir()
    (node.folder / "public" / "page.txt").write_text("page")
    with node.config.open("a") as config:
        config.write(f"""
[[listener]]
name = "site"
bind = "127.0.0.1:{port}"
pool = "app"
tls = {{ cert = "{files.cert}", key = "{files.key}" }}
[[listener.routes]]
path = "/"
files = "{node.folder / "public"}"
""")
    status, answer = node.ask("/v1/reload", method="POST")
    assert status == 200, answer
    return f"https://127.0.0.1:{port}/page.txt"


def interpreter_of(node: Node) -> Path:
    return Path(f"/proc/{node.status()['pid']}/exe").readlink()


def fetch(url: str) -> bytes:
    context = unverified()
    with urllib.request.urlopen(url, context=context, timeout=60) as response:
        return bytes(response.read())


@pytest.mark.parametrize("installer", [install, unpack], ids=["pip", "dpkg"])
@pytest.mark.parametrize("release", RELEASES)
def test_this_release_is_installed_over_an_earlier_one_and_back(
    release: str,
    installer: Callable[[Path, Path], None],
    start_backends: StartBackends,
    tmp_path: Path,
) -> None:
    earlier, backends = compiled(RELEASES[release]), start_backends("mirror", 1)
    plan = Plan(backends=backends, secret=new_secret(), redis_port=free_port(), workers=1)
    mesh, node = started(plan, earlier, tmp_path)
    with mesh.redis(node) as redis:
        redis.set("session", "cart")
        old_python = interpreter_of(node)
        installer(REPOSITORY, node.cwd)
        assert fetch(add_site_with_tls(node)) == b"page"
        assert redis.eval(SCRIPT, 1, "session") == "cart"
        asyncio.run(upgraded(node))
        assert node.status()["version"] != release
        assert interpreter_of(node) == Path(PYTHON).resolve()
        assert redis.get("session") == "cart"
        installer(earlier, node.cwd)
        asyncio.run(upgraded(node))
        assert node.status()["version"] == release
        assert interpreter_of(node) == old_python == Path(python_of(earlier)).resolve()
    with mesh.redis(node) as redis:
        assert redis.get("session") == "cart"
    assert "Traceback" not in node.output()


def test_the_latest_release_runs_with_its_c_part(tmp_path: Path) -> None:
    mesh = Mesh(
        tmp_path, Plan(tables=lambda _: "", secret=new_secret(), redis_port=free_port()), size=2
    )
    commit = RELEASES[LATEST_RELEASE]
    if not can_compile(python_of(compiled(commit))):
        pytest.skip("there is no C compiler, or no Python.h")
    programs = compiled(commit), extract(commit, tmp_path / "site", "meshlb")
    for node, program in zip(mesh.nodes, programs, strict=True):
        node.cwd = program
        node.set_environment(MESHLB_NATIVE="1")
    mesh.start()
    for node in mesh.nodes:
        status = node.status()
        assert (status["version"], status["compiled"]) == (LATEST_RELEASE, True)


def test_a_node_needs_none_of_its_files_once_it_is_ready(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    backends = start_backends("mirror", 1)
    plan = Plan(backends=backends, secret=new_secret(), redis_port=free_port(), workers=1)
    mesh, node = started(plan, REPOSITORY, tmp_path)
    shutil.rmtree(node.cwd / "meshlb")
    for name in ("meshlb", "lupa", "trio"):
        (node.cwd / f"{name}.py").write_text("raise SystemExit('another release')")

    url = add_site_with_tls(node)
    assert fetch(url) == b"page"
    assert "<script>" in node.ask("/")[1]

    # The worker, the one in reserve, and the template from which they are forked.
    children = Path(f"/proc/{node.pid}/task/{node.pid}/children").read_text().split()
    for pid in children:
        os.kill(int(pid), signal.SIGKILL)
    wait_until(
        lambda: {str(each["pid"]) for each in node.status()["workers"]} - {*children, "None"},
        "a worker comes from a new template",
    )
    assert fetch(url) == b"page"
    with mesh.redis(node) as redis:
        redis.set("session", "cart")
        assert redis.eval(SCRIPT, 1, "session") == "cart"


@pytest.mark.parametrize("release", [*RELEASES, "this"])
def test_a_witness_is_upgraded_by_its_first_request(
    release: str, start_backends: StartBackends, tmp_path: Path
) -> None:
    backends = start_backends("mirror", 1)
    plan = Plan(backends=backends, secret=new_secret(), witness="lb-3")
    nodes = _, _, witness = Mesh(tmp_path, plan).nodes
    witness.cwd = tmp_path / "site"
    install(REPOSITORY if release == "this" else compiled(RELEASES[release]), witness.cwd)
    for node in nodes:
        node.start()
    wait_until(lambda: "node ready" in witness.output(), "the witness is ready")
    install(compiled(RELEASES[LATEST_RELEASE]) if release == "this" else REPOSITORY, witness.cwd)
    command = [PYTHON, "-m", "meshlb", "upgrade", "--admin", f"127.0.0.1:{witness.admin_port}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert witness.status()["pid"] != witness.pid
