"""The image that `make image` has built: unpacked, and run as a container engine would."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import tarfile
from pathlib import Path
from typing import Any

import pytest

from tests.peers.harness import backends
from tests.peers.harness.backends import require
from tests.peers.harness.child import REPOSITORY, Child, wait_until
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import new_secret
from tests.peers.harness.network import Network

IMAGE = REPOSITORY / "dist" / "meshlb-image.tar"

CONTAINER = """
mount --bind "$0" "$0"
mount -t proc proc "$0/proc"
for each in null urandom; do touch "$0/dev/$each"; mount --bind "/dev/$each" "$0/dev/$each"; done
mkdir -p "$0/dev/shm"
mount -t tmpfs tmpfs "$0/dev/shm"
exec chroot --userspec=meshlb:meshlb "$0" env -i "$@"
"""


@pytest.fixture
def root(tmp_path: Path):
    """Where the image is unpacked; it is large."""
    if not IMAGE.exists() or os.geteuid() != 0:
        pytest.skip("an image takes root, and `make image`")
    require("unshare", "nsenter", "setpriv", "tar")
    yield tmp_path / "root"
    shutil.rmtree(tmp_path / "root")


def test_the_image_runs_a_node_that_answers_and_leaves(root: Path, tmp_path: Path) -> None:
    image = unpacked(root)
    assert image["User"] == "meshlb"
    listed = json.loads((root / "usr/share/meshlb/image.cdx.json").read_text())["components"]
    kinds = {each["purl"].partition("@")[0] for each in listed}
    assert {"pkg:conda/python", "pkg:conda/openssl", "pkg:deb/debian/libc6"} <= kinds
    assert not (root / "usr/bin/python3").exists()
    policy = ["chroot", root, "test", "-f", "/usr/lib/meshlb/current/ssl/openssl.cnf"]
    subprocess.run(policy, check=True)
    with Network() as network:
        host = network.host()
        origin = backends.python_backend("mirror", "s1", tmp_path, "--host", host.address)
        origin.place = host
        backends.start([origin])
        template = (REPOSITORY / "docker" / "node.toml").read_text()
        template = template.replace("10.79.46.11:9000", f"{host.address}:{origin.port}")
        (root / "etc/meshlb/node.toml").write_text(template)
        (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{host.address} lb-1 mesh\n")
        (root / "run/secrets").mkdir(parents=True)
        (root / "run/secrets/meshlb").write_text(new_secret())

        inside = ["unshare", "--mount", "--pid", "--fork", "--kill-child"]
        environment = [*image["Env"], "NODE_NAME=lb-1", f"NODE_ADDRESS={host.address}"]
        command = [*environment, *image["Entrypoint"], *image["Cmd"]]
        argv = [*inside, "sh", "-ec", CONTAINER, str(root), *command]
        node = Child("container", argv, tmp_path / "log", place=host)
        node.start()

        def is_healthy() -> bool:
            """What the health check of the image asks."""
            (pid,) = first_process(node) or [0]
            there = ["nsenter", f"--target={pid}", "--all", "--root", "--wdns=/"]
            check = [*there, "env", "-i", *image["Env"], "meshlb", "status"]
            return bool(pid) and subprocess.run(check, capture_output=True).returncode == 0

        wait_until(lambda: not node.is_running or is_healthy(), "the node is healthy")
        with host.entered():
            answer = asyncio.run(fetch((host.address, 8080)))
        assert (answer.status, answer.backend) == (200, "s1")
        (pid,) = first_process(node)
        os.kill(pid, getattr(signal, image["StopSignal"]))
        assert node.wait() == 0


def first_process(node: Child) -> list[int]:
    """That of the container, as this system knows it."""
    children = Path(f"/proc/{node.pid}/task/{node.pid}/children")
    return [int(pid) for pid in children.read_text().split()]


def unpacked(root: Path) -> Any:
    """Put the files of the image below `root`; how to run it."""
    root.mkdir()
    with tarfile.open(IMAGE) as archive:

        def blob(descriptor: Any) -> Any:
            return archive.extractfile("blobs/" + descriptor["digest"].replace(":", "/"))

        index = json.load(archive.extractfile("index.json"))
        manifest = json.load(blob(index["manifests"][0]))
        for layer in manifest["layers"]:
            unpack = ["tar", "--extract", "--gzip", "--directory", root]
            subprocess.run(unpack, input=blob(layer).read(), check=True)
        return json.load(blob(manifest["config"]))["config"]
