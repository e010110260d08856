"""A cluster of 0.10.0 whose file needs a new line serves its clients through every step."""

import asyncio
import base64
import json
import shutil
import socket
import ssl
import subprocess
from pathlib import Path

from meshlb.config import load
from meshlb.errors import ConfigError
from tests.fakes.certificates import Authority
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.history import RELEASES, extract
from tests.peers.harness.mesh import START_PATIENCE_S, Mesh, Node, Plan, new_secret, replace_in_file
from tests.peers.harness.pythons import python_of
from tests.peers.harness.upgrades import upgraded
from tests.unit.config.samples import ONCE_TOLERATED

BALANCER, STRANGER = "127.0.0.2", "127.0.0.3"
TABLES = """
[[listener]]
name = "web"
bind = "127.0.0.1:{0.port}"
proxy_protocol = true
routes = [{{ answer = {{ status = 200 }} }}]
"""
LINE = f'#0.11: proxy_protocol_from = ["{BALANCER}"]'


def is_served(node: Node, sender: str) -> bool:
    with socket.create_connection(node.door, START_PATIENCE_S, (sender, 0)) as client:
        try:
            client.sendall(
                b"PROXY TCP4 10.1.0.1 10.0.0.1 40000 80\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\n"
            )
            return client.recv(12) == b"HTTP/1.1 200"
        except ConnectionError:
            return False


def test_a_marked_line_serves_both_releases_with_a_restart_after_each_step(tmp_path: Path) -> None:
    installed = extract(RELEASES["0.10.0"], tmp_path / "installed", "meshlb")
    mesh = Mesh(tmp_path, Plan(secret=new_secret(), tables=TABLES.format))
    first, second, third = mesh.nodes
    for node in mesh.nodes:
        node.cwd = installed
    mesh.start()

    def restart(node: Node) -> None:
        node.kill()
        mesh.start_again([node])
        assert all(is_served(each, BALANCER) for each in mesh.nodes)

    def install(program: Path) -> None:
        shutil.rmtree(installed / "meshlb")
        shutil.copytree(program / "meshlb", installed / "meshlb")

    old = extract(RELEASES["0.10.0"], tmp_path / "old", "meshlb")
    install(REPOSITORY)
    refused = meshlb(first, "upgrade", "--all", patience_s=4 * START_PATIENCE_S)
    assert refused.returncode == 2, refused
    assert refused.stderr.count("`proxy_protocol_from = [") >= len(mesh.nodes)
    assert {node.status()["version"] for node in mesh.nodes} == {"0.10.0"}
    install(old)
    restart(first)

    for node in mesh.nodes:
        replace_in_file(node, ("proxy_protocol = true", f"proxy_protocol = true\n{LINE}"))
    assert meshlb(first, "reload").returncode == 0
    restart(second)
    assert is_served(second, STRANGER), "0.10.0 takes the line for a comment"

    # The first node changes its release in place, and the second one by a restart.
    install(REPOSITORY)
    asyncio.run(upgraded(first))
    restart(second)
    for node in first, second:
        wait_until(lambda at=node: not is_served(at, STRANGER), "the line is in force")
    assert third.status()["version"] == "0.10.0"
    assert meshlb(second, "upgrade", "--check-for", "0.10.0").returncode == 0

    install(old)
    restart(second)
    assert second.status()["version"] == "0.10.0"


MARKED_LINES = {
    'proxy_protocol_from = ["10.0.9.0/24", "::1"]': True,
    'proxy_protocol_from = ["10.0.9.5/24"]': False,
    'proxy_protocol_from = "10.0.9.0/24"': False,
    'client_header = "Forwarded"': True,
    'client_header = "forwarded"': False,
    'login_host = "Host"': False,
    'trusted_headers = ["Remote-User"]': True,
    'trusted_headers = ["Remote User"]': False,
    "ephemeral = true": False,
    "preempt = false": False,
}
"""Lines for an HTTP listener, and whether they are right."""


def test_the_package_refuses_the_marked_lines_that_the_node_would(tmp_path: Path) -> None:
    installed = extract(RELEASES["0.10.0"], tmp_path / "installed", "meshlb")
    script = (REPOSITORY / "docker/debian/check_lines.py").read_text()
    for module, name in ("marked_lines", "unmarked"), ("required_lines", "faults"):
        source = (REPOSITORY / f"meshlb/config/{module}.py").read_text()
        script = script.replace(f"from meshlb.config.{module} import {name}\n", source)
    pool = '[pool.app]\nbackend = [{ name = "a", address = "127.0.0.1:9" }]\n'
    start = f'{pool}[[listener]]\nname = "web"\nbind = "127.0.0.1:80"\npool = "app"\n'
    udp = start.replace("[pool.app]", "[pool.app]\nhealth = false") + 'protocol = "udp"'
    header = '#0.11: client_header = "Forwarded"\n'
    cluster = (
        f'[cluster]\nname = "a"\nsecrets = ["{new_secret()}"]\nbind = "127.0.0.1:7946"\n'
        'addresses = ["192.0.2.1"]\n'
    )
    texts = {
        **{f"{start}#0.11: {line}": is_right for line, is_right in MARKED_LINES.items()},
        f"[node]\n#0.11: ephemeral = true\n{start}": True,
        f"{cluster}#0.11: preempt = false\n{start}": True,
        f'{cluster}#0.11: preempt = "no"\n{start}': False,
        f"{start}[listener.timeouts]\n{header}": False,
        f'{start}protocol = "tcp"\n{header}': False,
        f'[node]\nkernel_relay = "off"\n{start}': False,
        f'[pubsub]\nbind = "127.0.0.1:6379"\n{start}': False,
        f'[redis]\nbind = "127.0.0.1:6379"\nsessions = false\n{start}': True,
        udp: True,
        **{f"{udp}\n{line}": False for line in ONCE_TOLERATED},
    }
    contents = {text.encode(): is_right for text, is_right in texts.items()}
    contents |= {start.encode("utf-8-sig"): True, start.encode("utf-16"): False}

    files = Authority(tmp_path).sign("localhost")
    pem = files.cert.read_text()
    certificates = {
        pem.encode("utf-8-sig"): True,
        ssl.PEM_cert_to_DER_cert(pem): True,
        pem.encode("utf-16"): False,
        base64.b64encode(pem.encode()): False,
        json.dumps(pem).encode(): False,
    }
    for number, (certificate, is_right) in enumerate(certificates.items()):
        (tmp_path / f"{number}.crt").write_bytes(certificate)
        tls = f'tls = {{ cert = "{number}.crt", key = "{files.key}" }}'
        contents[(start + tls).encode()] = is_right
    (tmp_path / "token").write_text("a-token-that-is-long-enough-for-a-node", "utf-16")
    contents[f'[admin]\ntoken_file = "token"\n{start}'.encode()] = False

    config = tmp_path / "node.toml"
    for text, is_right in contents.items():
        config.write_bytes(text)
        try:
            load(config)
        except ConfigError:
            assert not is_right, text
        else:
            assert is_right, text
        command = python_of(installed), "-c", script, str(config)
        done = subprocess.run(command, cwd=installed, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stderr) == (0 if is_right else 2, ""), text
