"""The archive that `make archive` has built: its installer, and upgrades from one to the next."""

import asyncio
import hashlib
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshlb.version import UPGRADE_PATH
from tests.peers.addresses.floating_tier import FloatingTier
from tests.peers.harness import backends
from tests.peers.harness.child import REPOSITORY
from tests.peers.harness.history import RELEASES, extract
from tests.peers.harness.live import live, more
from tests.peers.harness.machine import Machine
from tests.peers.harness.mesh import Mesh, Plan, new_secret
from tests.peers.harness.network import Network
from tests.peers.harness.ports import free_port

NEXT_ARCHIVE = """
cd /srv/archive/program
echo "$1" > VERSION
cd lib/python3*/site-packages/meshlb
sed -i "s/^NEXT_RELEASE = .*/NEXT_RELEASE = '$1'/" version.py
sed -i /of_no_package/d node/__init__.py
echo "$2" >> node/__init__.py
cd /srv/archive/program
find . -type f -exec sha256sum {} + > ../SHA256SUMS
"""
"""Gives the unpacked archive the version $1, and the statement $2, which only a node runs."""


@pytest.fixture(scope="module")
def archive() -> Path:
    found = list(REPOSITORY.glob("dist/meshlb-*-linux-*.tar.gz"))
    if not found:
        pytest.skip("there is no archive: run `make archive`")
    return max(found, key=lambda path: path.stat().st_mtime)


@pytest.fixture
def unpacked(archive: Path, tmp_path: Path) -> Iterator[Path]:
    folder = tmp_path / "large" / "the archive"
    folder.mkdir(parents=True)
    subprocess.run(["tar", "-xf", archive, "--strip-components=1", "-C", folder], check=True)
    yield folder
    shutil.rmtree(folder.parent)


def run(*argv: str | Path) -> subprocess.CompletedProcess[str]:
    """Run a command in the environment of an appliance that has a Python of its own."""
    environment = {"PATH": "/usr/bin:/bin", "PYTHONHOME": "/opt/another-python"}
    return subprocess.run(argv, env=environment, capture_output=True, text=True)


def test_the_installer_changes_nothing_unless_the_archive_and_the_place_are_good(
    unpacked: Path,
) -> None:
    install, prefix = unpacked / "install", unpacked.parent / "prefix"
    assert ", compiled" in run(install, "--prefix", prefix).stderr
    release = (prefix / "current").resolve()

    listed = json.loads((release / "meshlb.cdx.json").read_text())["components"]
    names = {each["name"] for each in listed}
    assert {"python", "openssl", "libstdcxx", "trio", "isal"} <= names
    assert not {"pip", "readline", "tk"} & names
    assert "PYTHON SOFTWARE FOUNDATION LICENSE" in (release / "LICENSES.txt").read_text()
    assert (release / "docs/troubleshooting.md").is_file()
    # No node needs SQLite, but a copy from Redis does.
    copying = run(release / "bin/python3", "-I", "-c", "import meshlb.cli.backup.copy_state")
    assert copying.returncode == 0, copying.stderr

    with (unpacked / "SHA256SUMS").open("a") as sums:
        sums.write(f"{hashlib.sha256().hexdigest()}  ./lost.py\n")
    for place, reason in [
        (prefix, "damaged or incomplete"),
        (unpacked.parent, "not from an archive"),
        (unpacked, "without spaces"),
        ("relative", "an absolute path"),
    ]:
        refused = run(install, "--prefix", place)
        assert refused.returncode == 1
        assert reason in refused.stderr
    if os.geteuid() == 0:
        for folder in (prefix, prefix.parent):
            for owner, mode in [(65534, 0o755), (0, 0o777)]:
                os.chown(folder, owner, 0)
                folder.chmod(mode)
                assert f"can change {folder};" in run(install, "--prefix", prefix).stderr
            folder.chmod(0o755)
    assert list((prefix / "releases").iterdir()) == [(prefix / "current").resolve()] == [release]


def test_the_installer_keeps_a_release_whose_file_the_new_one_refuses(unpacked: Path) -> None:
    prefix, config = unpacked.parent / "prefix", unpacked.parent / "node.toml"
    install = unpacked / "install", "--prefix", prefix, "--config", config
    listener = '[[listener]]\nname = "a"\nbind = "127.0.0.1:8080"\nproxy_protocol = true\n'
    config.write_text(f"{listener}routes = [{{ refuse = 404 }}]\n")
    assert run(*install).returncode == 0

    # Turn what is installed into 0.10.0.
    old = (prefix / "current").resolve()
    (program,) = old.glob("lib/python3*/site-packages/meshlb")
    shutil.rmtree(program)
    extract(RELEASES["0.10.0"], program.parent, "meshlb")
    sums = unpacked / "SHA256SUMS"
    sums.write_text(sums.read_text().partition("\n")[2])  # This makes it another release.

    (old / "VERSION").write_text("0.9.1\n")
    refused = run(*install)
    assert (refused.returncode, UPGRADE_PATH in refused.stderr) == (1, True), refused
    (old / "VERSION").write_text("0.10.0\n")

    refused = run(*install)
    assert (refused.returncode, "`proxy_protocol_from = [" in refused.stderr) == (1, True), refused
    assert (prefix / "current").resolve() == old
    config.write_text(config.read_text() + '#0.11: proxy_protocol_from = ["10.0.0.0/8"]\n')
    assert run(*install).returncode == 0
    assert (prefix / "current").resolve() != old == (prefix / "previous").resolve()


# The archive's Python is built for old systems, and cannot start a process in every way.


def test_the_archives_python_holds_floating_addresses(unpacked: Path, tmp_path: Path) -> None:
    python = str(unpacked / "program/bin/python3")
    with Network() as network, FloatingTier(network, tmp_path, python=python) as tier:
        tier.wait_all_answer("each address answers")
        tier.machines[0].node.kill()
        tier.wait_all_answer("the other nodes have all addresses")
        assert not tier.machines[0].has()


def test_the_archives_python_runs_redis_scripts(unpacked: Path, tmp_path: Path, start_backends):
    plan = Plan(backends=start_backends("plain", 1), secret=new_secret(), redis_port=free_port())
    mesh = Mesh(tmp_path, plan, size=1)
    mesh.nodes[0].run_by(str(unpacked / "program/bin/python3"))
    mesh.start_voting()
    with mesh.redis(mesh.nodes[0]) as redis:
        assert redis.eval("return 6 * 7", 0) == 42


def test_two_commands_make_a_node_whose_clients_outlast_good_and_broken_archives(
    archive: Path, tmp_path: Path
) -> None:
    with Network() as network:
        machine = Machine("lb-1", network.host(), tmp_path / "lb-1")
        machine.boot()
        address = machine.host.address
        origin = backends.python_backend("mirror", "s1", tmp_path, "--host", address)
        origin.place = machine.host
        backends.start([origin])
        machine.put(archive, "/srv/meshlb.tar.gz")
        machine.says("sh", "-ec", "cd /srv; tar xf meshlb.tar.gz; mv meshlb-*/ archive")
        postrm = "/var/lib/dpkg/info/meshlb.postrm"  # The machine has had the Debian package.
        machine.put(REPOSITORY / "docker/debian/postrm", postrm)
        package = "env", "DPKG_MAINTSCRIPT_PACKAGE=meshlb", "sh", postrm
        machine.says(*package, "remove")
        machine.says("touch", "/usr/local/bin/meshlb")
        assert "another installation" in machine.execute("/srv/archive/install").stderr
        machine.says("rm", "/usr/local/bin/meshlb")
        machine.says("/srv/archive/install", "init", f"--backend={address}:{origin.port}")
        machine.says(*package, "purge")
        assert machine.tries("test", "-e", "/etc/meshlb/node.toml")

        def install(version: str, statement: str = "", *, status: int = 0) -> None:
            machine.says("sh", "-ec", NEXT_ARCHIVE, "sh", version, statement)
            machine.says("/srv/archive/install", status=status)

        async def scenario() -> None:
            async with live((address, 80), newcomers=True, sockets=10) as going:
                first = machine.says("readlink", "/opt/meshlb/current")
                await asyncio.to_thread(install, "9.1", "import of_no_package", status=1)
                assert machine.says("readlink", "/opt/meshlb/current") == first
                await asyncio.to_thread(install, "9.20.30")
                assert machine.says("readlink", "/opt/meshlb/previous") == first
                await more(going, ["s1"])

        with network.host().entered():
            asyncio.run(scenario())
        assert "9.20.30" in machine.says("/usr/local/bin/meshlb", "status")
        assert len(machine.says("ls", "/opt/meshlb/releases").split()) == 2
