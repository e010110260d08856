"""Nodes that are to bind addresses which their machine does not have yet."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.peers.harness.backends import require
from tests.peers.harness.child import PATIENCE_S, PYTHON, Child, wait_until
from tests.peers.harness.mesh import new_secret
from tests.peers.harness.network import Namespace

CONFIG = """
node = {{ name = "lb-1" }}
admin = {{ bind = "unix:{folder}/admin" }}
cluster = {{ name = "t", bind = "{cluster}:7946", secrets = ["{secret}"] }}
listener = [
    {{ name = "web", bind = "{web}", pool = "app" }},
    {{ name = "log", bind = "{log}", pool = "log", protocol = "udp" }},
]
[pool.app]
backend = [{{ name = "s1", address = "127.0.0.1:9001" }}]
[pool.log]
backend = [{{ name = "s1", address = "127.0.0.1:9001" }}]
health = {{ protocol = "udp" }}
"""


@pytest.fixture
def machine() -> Iterator[Namespace]:
    """One without a network but for its loopback."""
    require("ip")
    try:
        namespace = Namespace()
    except OSError as error:
        pytest.skip(f"network namespaces cannot be made here: {error.strerror}")
    namespace.ip("link set lo up")
    yield namespace
    namespace.close()


def node(
    machine: Namespace, folder: Path, *, cluster: str = "127.0.0.1", web: str, log: str
) -> Child:
    text = CONFIG.format(folder=folder, secret=new_secret(), cluster=cluster, web=web, log=log)
    (folder / "node.toml").write_text(text)
    argv = [PYTHON, "-m", "meshlb", "run", str(folder / "node.toml")]
    notified = {"NOTIFY_SOCKET": str(folder / "notify")}
    started = Child("lb-1", argv, folder / "log", notified, place=machine)
    started.start()
    return started


def test_a_node_waits_for_addresses_that_come_late_and_tells_its_supervisor(
    machine: Namespace, tmp_path: Path
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor:
        supervisor.bind(str(tmp_path / "notify"))
        supervisor.settimeout(PATIENCE_S)
        late = node(machine, tmp_path, cluster="10.1.2.3", web="10.1.2.4:80", log="[fd00::5]:514")
        told = supervisor.recv(1000).decode()
        assert "the address 10.1.2.3, 10.1.2.4, fd00::5" in told
        assert "EXTEND_TIMEOUT_USEC=" in told
        machine.ip("address add 10.1.2.3/32 dev lo", "address add 10.1.2.4/32 dev lo")
        while "the address fd00::5" not in told:
            told = supervisor.recv(1000).decode()
        machine.ip("address add fd00::5/128 dev lo")
        while "READY=1" not in told:
            told = supervisor.recv(1000).decode()
    assert "the addresses to listen on" in late.output()
    assert late.terminate() == 0


def test_a_node_that_waits_for_an_address_leaves_when_it_is_told(
    machine: Namespace, tmp_path: Path
) -> None:
    late = node(machine, tmp_path, web="10.1.2.4:80", log="127.0.0.1:514")
    wait_until(lambda: "the addresses to listen on" in late.output(), "it waits")
    assert late.terminate() == 0


@pytest.mark.parametrize("other", ["127.0.0.1", "10.1.2.3"])
def test_an_address_in_use_ends_a_node_at_once_whether_another_one_is_missing_or_not(
    machine: Namespace, tmp_path: Path, other: str
) -> None:
    with machine.entered():
        taken = socket.create_server(("127.0.0.1", 8080))
    with taken:
        late = node(machine, tmp_path, cluster=other, web="127.0.0.1:8080", log="127.0.0.1:514")
        assert late.wait() == 1
    assert "cannot listen on 127.0.0.1:8080: the address is in use" in late.output()
