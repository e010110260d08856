"""Nodes that are to bind addresses which their machine does not have yet."""

import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import dns.message
import httpx
import pytest

from tests.peers.harness.backends import require
from tests.peers.harness.child import PATIENCE_S, PYTHON, Child, wait_until
from tests.peers.harness.commands import command
from tests.peers.harness.mesh import new_secret
from tests.peers.harness.network import Namespace, skip_without_namespaces

CONFIG = """
node = {{ name = "lb-1", workers = {workers} }}
admin = {{ bind = "unix:{folder}/admin" }}
cluster = {{ name = "t", bind = "{cluster}:7946", secrets = ["{secret}"] }}
listener = [
    {{ name = "web", bind = "{web}", routes = [{{ refuse = 403 }}] }},
    {{ name = "log", bind = "{log}", pool = "log", protocol = "udp" }},
]
{more}
[pool.log]
backend = [{{ name = "s1", address = "127.0.0.1:9001" }}]
health = {{ protocol = "udp" }}
"""
OWN_PORTS = """
redis = { bind = "10.1.2.4:6379", password_file = "password" }
dns = { bind = ["10.1.2.5:53"], names = ["shop.test"], nameservers = ["ns.other.test"] }
"""
GET = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"


@pytest.fixture
def machine() -> Iterator[Namespace]:
    """One without a network but for its loopback."""
    require("ip")
    with skip_without_namespaces():
        namespace = Namespace()
    namespace.ip("link set lo up")
    yield namespace
    namespace.close()


def node(
    machine: Namespace,
    folder: Path,
    *,
    cluster: str = "127.0.0.1",
    web: str,
    log: str,
    workers: int = 0,
    more: str = "",
    **env: str,
) -> Child:
    text = CONFIG.format(
        folder=folder,
        secret=new_secret(),
        cluster=cluster,
        web=web,
        log=log,
        workers=workers,
        more=more,
    )
    (folder / "node.toml").write_text(text)
    argv = [PYTHON, "-m", "meshlb", "run", str(folder / "node.toml")]
    started = Child("lb-1", argv, folder / "log", env, place=machine)
    started.start()
    return started


def ask(machine: Namespace, folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    return command(*words, f"--admin=unix:{folder}/admin", place=machine)


def absent(machine: Namespace, folder: Path) -> set[str]:
    """Return the addresses that the findings name."""
    findings = json.loads(ask(machine, folder, "status", "--json").stdout)["findings"]
    return {it["text"].split()[-1] for it in findings if it["kind"] == "address_absent"}


def reply(
    machine: Namespace, host: str, port: int, request: bytes = GET, kind: int = socket.SOCK_STREAM
) -> bytes:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with suppress(OSError), machine.entered(), socket.socket(family, kind) as sock:
        sock.settimeout(PATIENCE_S)
        sock.connect((host, port))
        sock.send(request)
        return sock.recv(1000)
    return b""


def edit(folder: Path, old: str, new: str) -> None:
    config = folder / "node.toml"
    config.write_text(config.read_text().replace(old, new, 1))


def test_a_node_serves_without_some_addresses_and_at_each_once_it_appears(
    machine: Namespace, tmp_path: Path
) -> None:
    (tmp_path / "password").write_text(new_secret())
    late = node(
        machine,
        tmp_path,
        cluster="10.1.2.3",
        web="127.0.0.1:80",
        log="[fd00::5]:514",
        workers=2,
        more=OWN_PORTS,
    )
    wait_until(lambda: b" 403 " in reply(machine, "127.0.0.1", 80), late.output)
    hosts = {"10.1.2.3", "10.1.2.4", "10.1.2.5", "fd00::5"}
    assert absent(machine, tmp_path) == hosts
    added = '{ name = "new", bind = "10.1.2.9:80", routes = [{ refuse = 403 }] },'
    edit(tmp_path, "listener = [", f"listener = [{added}")
    for verb in ("reload", "upgrade"):
        refused = ask(machine, tmp_path, verb)
        assert refused.returncode, verb
        assert "10.1.2.9:80: this machine has no such address" in refused.stderr
    edit(tmp_path, "10.1.2.9", "10.1.2.4")
    assert (done := ask(machine, tmp_path, "reload")).returncode == 0, done.stderr
    edit(tmp_path, ":6379", ":6380")
    assert (done := ask(machine, tmp_path, "upgrade")).returncode == 0, done.stderr

    machine.ip(*(f"address add {host} dev lo" for host in hosts))
    wait_until(lambda: not absent(machine, tmp_path), "the findings end")
    assert b" 403 " in reply(machine, "10.1.2.4", 80)
    assert reply(machine, "10.1.2.4", 6380, b"PING\r\n").startswith(b"-NOAUTH")
    query = dns.message.make_query("shop.test", "A").to_wire()
    assert bytes([10, 1, 2, 3]) in reply(machine, "10.1.2.5", 53, query, socket.SOCK_DGRAM)
    assert "Traceback" not in late.output()


def test_a_node_without_any_listeners_address_is_not_ready_and_leaves_when_it_is_told(
    machine: Namespace, tmp_path: Path
) -> None:
    late = node(machine, tmp_path, web="10.1.2.4:80", log="10.1.2.4:514")
    wait_until(lambda: "the addresses to listen on" in late.output(), "it reports the address")
    transport = httpx.HTTPTransport(uds=str(tmp_path / "admin"))
    with httpx.Client(transport=transport, base_url="http://localhost", timeout=PATIENCE_S) as http:
        wait_until(lambda: "address 10.1.2.4" in http.get("/readyz").text, "it says why")
        machine.ip("address add 10.1.2.4 dev lo")
        wait_until(lambda: http.get("/readyz").is_success, "it is ready")
        machine.ip("address delete 10.1.2.4/32 dev lo")
        wait_until(lambda: absent(machine, tmp_path), "the loss is a finding")
        assert http.get("/readyz").is_success
    assert late.terminate() == 0


def test_the_supervisor_learns_which_address_is_absent(machine: Namespace, tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor:
        supervisor.bind(str(tmp_path / "notify"))
        supervisor.settimeout(PATIENCE_S)
        node(
            machine,
            tmp_path,
            web="127.0.0.1:80",
            log="[fd00::5]:514",
            NOTIFY_SOCKET=str(tmp_path / "notify"),
        )
        told = ""
        while "READY=1" not in told:
            told += supervisor.recv(1000).decode()
    assert "the address fd00::5" in told


def test_a_reload_accepts_a_tentative_address(machine: Namespace, tmp_path: Path) -> None:
    late = node(machine, tmp_path, web="127.0.0.1:80", log="127.0.0.1:514")
    wait_until(lambda: b" 403 " in reply(machine, "127.0.0.1", 80), late.output)
    machine.ip("link add name near up type veth peer name far", "address add fd00::7/64 dev near")
    edit(tmp_path, "127.0.0.1:80", "[fd00::7]:80")
    assert (done := ask(machine, tmp_path, "reload")).returncode == 0, done.stderr
    wait_until(lambda: absent(machine, tmp_path) == {"fd00::7"}, "it is a finding")
    machine.ip("link set far up")
    wait_until(lambda: not absent(machine, tmp_path), "the finding ends")
    wait_until(lambda: b" 403 " in reply(machine, "fd00::7", 80), "it is served")


def test_a_member_serves_alone_until_it_has_its_cluster_address(
    machine: Namespace, tmp_path: Path
) -> None:
    first = node(machine, tmp_path, web="127.0.0.1:80", log="127.0.0.1:514")
    wait_until(lambda: b" 403 " in reply(machine, "127.0.0.1", 80), first.output)
    (folder := tmp_path / "second").mkdir()
    (folder / "node.toml").write_text((tmp_path / "node.toml").read_text())
    edit(folder, '"127.0.0.1:7946"', '"10.1.2.3:7946", join = ["127.0.0.1:7946"]')
    for old, new in (
        ('"lb-1"', '"lb-2"'),
        (":80", ":81"),
        (":514", ":515"),
        ('/admin"', '/second/admin"'),
    ):
        edit(folder, old, new)
    argv = [PYTHON, "-m", "meshlb", "run", str(folder / "node.toml")]
    second = Child("lb-2", argv, folder / "log", place=machine)
    second.start()
    wait_until(lambda: b" 403 " in reply(machine, "127.0.0.1", 81), second.output)
    assert "lb-2" not in ask(machine, tmp_path, "members").stdout
    machine.ip("address add 10.1.2.3 dev lo")
    wait_until(lambda: "lb-2" in ask(machine, tmp_path, "members").stdout, "it joins")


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
