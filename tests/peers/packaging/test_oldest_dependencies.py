"""The lowest versions that `pyproject.toml` allows: a node works with them, and its store as well.

What cannot be had here is skipped, and says so.
"""

import asyncio
import os
import re
import signal
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.own_network import machine_network
from tests.peers.conftest import StartBackends
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.commands import outputs
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import COOKIE, Mesh, Plan, new_secret
from tests.peers.harness.upgrades import is_there

KEPT = REPOSITORY / ".pytest_cache" / "lowest"
PROJECT = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
DEPENDENCIES: list[str] = PROJECT["dependencies"]
BOUND = re.compile(r"([a-z0-9-]+)>=([0-9.]+)(?:,<[0-9.]+)?")
NOT_TO_BE_HAD = (
    "Could not find a version that satisfies the requirement",
    "Failed building wheel",
)
STORE_TESTS = ("tests/unit/store/pins/test_reading.py", "tests/unit/store/test_environment.py")


def lowest() -> list[str]:
    """Exactly the versions that are the lowest allowed."""
    bounds = [BOUND.fullmatch(dependency) for dependency in DEPENDENCIES]
    assert all(bounds), "a dependency has a lower bound, and at most an upper one"
    return [f"{bound[1]}=={bound[2]}" for bound in bounds if bound is not None]


def environment(*wanted: str) -> Path:
    """One with these packages, made once per checkout: that takes pip longer than the tests."""
    made_of = KEPT.with_suffix(".txt")
    asked = "\n".join([sys.version, *wanted])
    if made_of.exists() and made_of.read_text() == asked:
        return KEPT
    made_of.unlink(missing_ok=True)
    # To give it a pip of its own takes longer than to install a package.
    make = [sys.executable, "-m", "venv", "--clear", "--without-pip", str(KEPT)]
    subprocess.run(make, check=True)
    pip = [sys.executable, "-m", "pip", "--python", str(KEPT / "bin" / "python"), "install"]
    # Of most packages a node imports a small part: it compiles that itself.
    pip += ["--quiet", "--disable-pip-version-check", "--no-compile"]
    with machine_network():
        ran = subprocess.run([*pip, *wanted], capture_output=True, text=True, check=False)
    if any(reason in ran.stderr for reason in NOT_TO_BE_HAD):
        pytest.skip(f"not to be had here: {ran.stderr.strip().splitlines()[-1]}")
    assert ran.returncode == 0, ran.stderr[-4000:]
    made_of.write_text(asked)
    return KEPT


@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="the lowest version of Python is 3.11")
def test_the_lowest_versions_that_are_allowed_work(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    made = environment(*lowest())
    prove(str(made / "bin" / "python"), Plan(backends=start_backends("echo", 2)), tmp_path / "mesh")
    # Its LMDB forgets open tables when its map grows.
    (lmdb,) = made.glob("lib/*/site-packages/lmdb")
    (tmp_path / "lmdb").symlink_to(lmdb)
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *STORE_TESTS],
        cwd=REPOSITORY,
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout[-4000:]


def prove(python: str, plan: Plan, folder: Path) -> None:
    """Two nodes, one of them in that environment: all that a node does there in its life."""

    def meshlb(*words: str) -> list[str]:
        admin = ["--admin", f"http://127.0.0.1:{node.admin_port}"]
        return outputs(*([word, *admin] for word in words), python=python)

    mesh = Mesh(
        folder,
        Plan(backends=plan.backends, sticky=[COOKIE], secret=new_secret(), workers=1),
        size=2,
    )
    node, other = mesh.nodes
    node.run_by(python)
    key, manual = outputs(["keygen"], ["--help"], python=python)
    assert len(key) == len(new_secret()) + 1
    assert "Inspect:" in manual
    mesh.start()
    first = asyncio.run(fetch(node.port))
    assert first.cookie is not None
    keeps_session(mesh.ports, first.cookie, first.backend)
    assert node.metric("meshlb_members", state="alive") == 2
    assert all(meshlb("status", "members", "pools", "pins", "heals", "top", "reload"))

    (worker,) = node.status()["workers"]
    os.kill(worker["pid"], signal.SIGKILL)
    wait_until(
        lambda: [w["accepting"] for w in node.status()["workers"] if w["restarts"]] == [True],
        "another worker has taken its place",
    )
    keeps_session(mesh.ports, first.cookie, first.backend)

    assert "upgraded" in meshlb("upgrade")[0]
    pid = int(node.status()["pid"])
    assert pid != node.pid
    keeps_session(mesh.ports, first.cookie, first.backend)
    os.kill(pid, signal.SIGTERM)
    wait_until(lambda: not is_there(pid), "it has left")
    assert other.terminate() == 0
    assert "Traceback" not in node.output()


def keeps_session(ports: Sequence[int], cookie: str, backend: str | None) -> None:
    for port in ports:
        assert asyncio.run(fetch(port, fields={"Cookie": cookie})).backend == backend
