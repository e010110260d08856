"""Names that the nodes answer DNS for, asked by dig and by Python, while nodes drain and die."""

import contextlib
import json
import signal
import socket
import socketserver
import subprocess
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.peers.harness.backends import require
from tests.peers.harness.child import PYTHON, Child, wait_until
from tests.peers.harness.mesh import new_secret
from tests.peers.harness.network import Host, Network
from tests.peers.harness.upgrades import next_pid

NAME = "www.shop.example"
TTL_S = 1

CONFIG = """
node = {{ name = "{name}", workers = {workers}, shutdown_timeout = "10m" }}
admin = {{ bind = "unix:{folder}/admin" }}
cluster = {{ name = "t", bind = "{address}:7946", join = {join}, secrets = ["{secret}"] }}
[dns]
bind = ["{address}:53"]
names = ["{served}"]
nameservers = ["lb-1.shop.example", "lb-2.shop.example", "lb-3.shop.example"]
ttl = "{ttl_s}s"
[[listener]]
name = "raw"
bind = "0.0.0.0:80"
protocol = "tcp"
pool = "app"
[pool.app]
backend = [{{ name = "s1", address = "{backend}:9000" }}]
"""


class Echo(socketserver.BaseRequestHandler):
    """The backend says what it hears."""

    def handle(self) -> None:
        with contextlib.suppress(OSError):
            while said := self.request.recv(100):
                self.request.sendall(said)


class Machine:
    """A host with a node."""

    def __init__(self, host: Host, folder: Path, *, workers: int) -> None:
        folder.mkdir()
        self.host, self.folder, self.workers = host, folder, workers
        argv = [PYTHON, "-m", "meshlb", "run", str(folder / "node.toml")]
        self.node = Child(folder.name, argv, folder / "log", place=host)

    def configure(self, **facts: object) -> None:
        text = CONFIG.format(
            name=self.folder.name,
            folder=self.folder,
            address=self.host.address,
            workers=self.workers,
            **facts,
        )
        (self.folder / "node.toml").write_text(text, encoding="utf-8")


class Tier:
    """Three nodes, and a client that asks them; it is the backend, too."""

    def __init__(self, network: Network, folder: Path) -> None:
        self.network = network
        hosts = [network.host() for _ in range(3)]
        self.client = network.host()
        self.machines = [
            Machine(host, folder / f"lb-{number}", workers=2 if number == 2 else 0)
            for number, host in enumerate(hosts, 1)
        ]
        self.facts = {
            "join": json.dumps([f"{host.address}:7946" for host in hosts]),
            "secret": new_secret(),
            "served": NAME,
            "ttl_s": TTL_S,
            "backend": self.client.address,
        }
        self.resolv_conf = folder / "resolv.conf"
        # All name servers, as the delegation has them; the next one is asked after a second.
        lines = [f"nameserver {host.address}" for host in hosts]
        self.resolv_conf.write_text("\n".join([*lines, "options timeout:1 attempts:5", ""]))

        with self.client.entered():
            self.backend = socketserver.ThreadingTCPServer((self.client.address, 9000), Echo)
        self.backend.daemon_threads = True

    def __enter__(self) -> Tier:
        threading.Thread(target=self.backend.serve_forever, daemon=True).start()
        for machine in self.machines:
            machine.configure(**self.facts)
            machine.node.start()
        return self

    def __exit__(self, *_: object) -> None:
        for machine in self.machines:
            machine.node.kill()
        self.backend.shutdown()
        self.backend.server_close()

    @property
    def addresses(self) -> list[str]:
        return [machine.host.address for machine in self.machines]

    def dig(self, server: Machine, *question: str) -> str:
        """What dig prints."""
        with self.client.entered():
            asked = ["dig", f"@{server.host.address}", "+tries=1", "+time=5", *question]
            return subprocess.run(asked, capture_output=True, text=True).stdout

    def named(self, server: Machine, *options: str, name: str = NAME) -> list[str]:
        """Where a node sends clients to."""
        lines = self.dig(server, name, "A", "+short", *options).splitlines()
        return sorted(line for line in lines if not line.startswith(";"))

    def resolved(self) -> list[str]:
        """Where Python's own resolver leads to, by any of the nodes."""
        program = f"import socket; print(*socket.gethostbyname_ex('{NAME}')[2])"
        mount = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'
        with self.client.entered():
            done = subprocess.run(
                ["unshare", "-m", "sh", "-c", mount, str(self.resolv_conf), PYTHON, "-c", program],
                capture_output=True,
                text=True,
            )
        assert done.returncode == 0, done.stderr
        return sorted(done.stdout.split())

    def wait_named(self, expected: list[str], servers: list[Machine], what: str) -> float:
        return wait_until(lambda: all(self.named(server) == expected for server in servers), what)


@pytest.fixture
def tier(tmp_path: Path) -> Iterator[Tier]:
    require("dig", "unshare", "mount")
    with Network() as network, Tier(network, tmp_path) as made:
        made.wait_named(made.addresses, made.machines, "all nodes name all nodes")
        yield made


def test_a_name_leads_to_no_node_that_drains_or_is_dead(tier: Tier) -> None:
    first, draining, killed = tier.machines
    assert tier.named(first, "+tcp") == tier.addresses
    assert tier.resolved() == tier.addresses

    # A connection that stays holds the draining node up.
    with tier.client.entered():
        tunnel = socket.create_connection((draining.host.address, 80), timeout=60)
    with tunnel:
        tunnel.sendall(b"hello")
        assert tunnel.recv(100) == b"hello"
        draining.node.signal(signal.SIGTERM)
        left = [first.host.address, killed.host.address]
        took_s = tier.wait_named(left, tier.machines, "nobody names who drains")
        print(f"a draining node is out of all answers after {took_s:.2f} s")
        assert tier.resolved() == left
        assert draining.node.is_running

        killed.node.kill()
        others = [first, draining]
        took_s = tier.wait_named([first.host.address], others, "nobody names who is dead")
        print(f"a killed node is out of all answers after {took_s:.2f} s")
        assert tier.resolved() == [first.host.address]


def test_a_node_that_is_cut_off_names_whom_it_reaches(tier: Tier) -> None:
    lost, *others = tier.machines
    tier.network.cut([lost.host], [machine.host for machine in others])
    tier.wait_named([lost.host.address], [lost], "it names itself alone")
    tier.wait_named([machine.host.address for machine in others], others, "they name each other")
    tier.network.heal()
    tier.wait_named(tier.addresses, tier.machines, "all are named again")


def test_a_node_that_reaches_no_backend_is_not_named(tier: Tier) -> None:
    sick, *others = tier.machines
    tier.network.cut([sick.host], [tier.client])
    tier.wait_named([machine.host.address for machine in others], others, "they name each other")


def test_names_follow_a_reload_and_an_upgrade_loses_no_question(tier: Tier) -> None:
    changed, name = tier.machines[1], "xn--bro-hoa.example"
    changed.configure(**{**tier.facts, "served": "Büro.example."})
    changed.node.signal(signal.SIGHUP)
    ask = partial(tier.named, changed, name=name)
    wait_until(lambda: ask() == tier.addresses, "it answers for the other name")
    assert "status: REFUSED" in tier.dig(changed, NAME)

    changed.node.signal(signal.SIGUSR2)
    while next_pid(changed.node) is None:
        assert "status: " in tier.dig(changed, name, "+time=60")
    wait_until(lambda: ask() == tier.addresses, "all are named by the new process")
