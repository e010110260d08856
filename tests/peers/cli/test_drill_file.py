"""A drill of every kind of traffic: it passes a killed node, and fails without stickiness."""

import json
import socket
import socketserver
import subprocess
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from tests.fakes.servers import in_thread
from tests.fakes.soap import GROUP_ID, element, envelope
from tests.peers.conftest import StartMesh
from tests.peers.harness import backends
from tests.peers.harness.child import PYTHON
from tests.peers.harness.mesh import COOKIE, Node
from tests.peers.harness.ports import free_port

PASSWORD = "0123456789abcdef0123"
BY_ADDRESS = '{ by = "source-ip" }'
BYTES = r"""
send = 'hello {session}\n'
expect = 'hello {session}\n'
backend_pattern = '(s\d):'
source = "127.0.9.0/29"
"""
TRAFFIC = {
    "split": 'listener = "web"\npath = "/split"\nbackend_header = "X-Backend"',
    "soap": """listener = "web"
path = "/soap"
send_first = "@login.xml"
send = "@count.xml"
key_pattern = 'urn:uuid:[0-9a-f-]+'
backend_pattern = '<backend>(.*?)<'""",
    "socket.io": r"""listener = "web"
socket_io = "/socket.io?user={session}"
send = '42["say","hi"]'
expect = '"said"'
backend_pattern = '"backend":"(s\d)'""",
    "tcp": f'listener = "tcp"\nkeep_open = true{BYTES}',
    "udp": f'listener = "udp"\ntimeout = 15{BYTES}',
    "probe": r"""listener = "tcp"
probe = "bash -c 'exec 3<>/dev/tcp/$DRILL_HOST/$DRILL_PORT && echo >&3 && head -1 <&3 | grep :'"
backend_pattern = '(s\d):'""",
}


class NamedEcho(socketserver.BaseRequestHandler):
    """Repeats what it gets, after its name: `s2` at 127.0.0.2."""

    def handle(self) -> None:
        is_stream = isinstance(self.request, socket.socket)
        sock = self.request if is_stream else self.request[1]
        name = f"s{sock.getsockname()[0][-1]}:".encode()
        with suppress(OSError):
            while is_stream and (received := sock.recv(1024)):
                sock.sendall(name + received)
            if not is_stream:
                sock.sendto(name + self.request[0], self.client_address)


@pytest.fixture
def echo_port() -> Iterator[int]:
    port = free_port()
    with ExitStack() as stack:
        for host in ("127.0.0.1", "127.0.0.2"):
            for kind in (socketserver.ThreadingTCPServer, socketserver.ThreadingUDPServer):
                server = kind((host, port), NamedEcho)
                server.daemon_threads = True
                stack.enter_context(in_thread(server))
        yield port


class Installation:
    """The backends of all kinds, and the tables of a node in front of them."""

    def __init__(self, folder: Path, echo_port: int) -> None:
        def addresses(kind: str) -> list[str]:
            pair = [backends.python_backend(kind, name, folder / kind) for name in ("s1", "s2")]
            backends.start(pair)
            return [f"127.0.0.1:{each.port}" for each in pair]

        self.echo_port = echo_port
        self.ports: dict[tuple[str, str], int] = defaultdict(free_port)
        self.plain, self.soap, self.rooms = map(addresses, ("plain", "soap", "rooms"))

    def tables(self, node: Node, *, swapped: bool = False) -> str:
        """If `swapped`, each backend has the address of the other one."""
        step = -1 if swapped else 1
        echoes = [f"127.0.0.{number}:{self.echo_port}" for number in (1, 2)][::step]
        stable, canary = self.plain[::step]
        pools = {
            "stable": (COOKIE, [stable]),
            "canary": (COOKIE, [canary]),
            "soap": (f'{{ by = "soap", name = "{GROUP_ID}" }}', self.soap[::step]),
            "rooms": (COOKIE, self.rooms[::step]),
            "tcp": (BY_ADDRESS, echoes),
            "udp": (BY_ADDRESS, echoes),
        }
        lines = [
            f'[[listener]]\nname = "web"\nbind = "127.0.0.1:{node.port}"\npool = "rooms"',
            '[[listener.routes]]\npath = "/split"\nsplit = { stable = 1, canary = 1 }',
            '[[listener.routes]]\npath = "/soap"\npool = "soap"',
        ]
        for name in ("tcp", "udp", "forward"):
            lines.append(f'[[listener]]\nname = "{name}"\nprotocol = "{name}"')
            lines.append(f'bind = "127.0.0.1:{self.ports[node.name, name]}"')
            lines.append(
                f'pool = "{name}"' if name in pools else 'allow = ["localhost:*", "127.0.0.1:*"]'
            )
        for name, (rule, addresses) in pools.items():
            lines.append(f'[pool.{name}]\nbalance = "round-robin"\nsticky = [{rule}]')
            if name == "udp":
                lines.append('health = { protocol = "udp", step = [{ send = "a", expect = "a" }] }')
            for number, address in enumerate(addresses, start=1):
                lines.append(f'[[pool.{name}.backend]]\nname = "s{number}"\naddress = "{address}"')
        return "\n".join(lines)


def drill(
    folder: Path, nodes: Sequence[Node], traffic: dict[str, str], faults: str
) -> dict[str, Any]:
    """Run a drill file, and return the report of each of its drills."""
    (folder / "login.xml").write_text(envelope())
    (folder / "count.xml").write_text(envelope(element(GROUP_ID, "{session}")))
    admins = json.dumps([f"http://127.0.0.1:{node.admin_port}" for node in nodes])
    tables = "\n".join(f'[[traffic]]\nname = "{name}"\n{text}' for name, text in traffic.items())
    (folder / "drill.toml").write_text(
        f'admin = {admins}\nreport = "drill.html"\njunit = "drill.xml"\n'
        f"sessions = 4\nrate = 5\ntimeout = 60\nmax_gap = 600\nhold = 2\n{tables}\n{faults}"
    )
    argv = [PYTHON, "-m", "meshlb", "drill", "file", str(folder / "drill.toml"), "--json"]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert done.stdout, done.stderr
    report = json.loads(done.stdout)
    assert done.returncode == (0 if report["passed"] else 1)
    assert len(ElementTree.parse(folder / "drill.xml").getroot()) == len(report["drills"])
    assert ("<strong>Passed" in (folder / "drill.html").read_text()) == report["passed"]
    return {each["title"]: each for each in report["drills"]}


def failures(reports: dict[str, Any]) -> dict[str, list[str]]:
    return {
        title: [check["found"] for check in report["checks"] if not check["passed"]]
        for title, report in reports.items()
        if not report["passed"]
    }


def reloading(nodes: Sequence[Node], suffix: str) -> str:
    """The command that gives the nodes another configuration."""
    return " && ".join(
        f"cp {node.config}.{suffix} {node.config}"
        f" && {PYTHON} -m meshlb reload --admin 127.0.0.1:{node.admin_port}"
        for node in nodes
    )


def test_every_kind_of_traffic_fails_without_stickiness_and_passes_a_killed_node(
    start_mesh: StartMesh, echo_port: int, tmp_path: Path
) -> None:
    (tmp_path / "password").touch(mode=0o600)
    (tmp_path / "password").write_text(PASSWORD)
    port, password = free_port(), f'password_file = "{tmp_path}/password"'
    site = Installation(tmp_path, echo_port)
    mesh = start_mesh(tables=site.tables, redis_port=port, redis=password)
    mesh.wait_for_votes()
    *others, victim = mesh.nodes
    for node in others:
        text = node.config.read_text()
        Path(f"{node.config}.good").write_text(text)
        swapped = text.replace(site.tables(node), site.tables(node, swapped=True))
        Path(f"{node.config}.swapped").write_text(swapped)
    urls = json.dumps([f"redis://{node.redis_host}:{port}" for node in mesh.nodes])
    behind = site.ports["lb-1", "tcp"]  # A destination whose server changes with the swap.
    traffic = TRAFFIC | {
        "tunnel": f'listener = "forward"\nconnect = "localhost:{behind}"{BYTES}',
        "values": f"url = {urls}\n{password}",
    }
    flush = f"import redis; redis.Redis('127.0.0.1', {port}, password='{PASSWORD}').flushall()"
    move = f"meshlb split stable=1 canary=0 --move --admin 127.0.0.1:{victim.admin_port}"
    faults = f"""
[[fault]]
name = "swap"
command = '''{PYTHON} -c "{flush}" && {reloading(others, "swapped")}'''
repair = "{reloading(others, "good")}"
[[fault]]
name = "kill"
command = "{PYTHON} -m {move} && kill -9 {victim.pid}"
repair = "kill -INT $PPID"  # The node stays dead, so do not wait for it.
[[fault]]
name = "later"
maintenance = "tcp/s1"
"""
    pinned = {"pinned tunnel": f'listener = "forward"\nconnect = "localhost:{echo_port}"'}
    pinned["mistyped"] = 'listener = "web"\npath = "/split"\nbackend_header = "X-Bakend"'
    reports = drill(tmp_path, mesh.nodes, traffic | pinned, faults)

    found = failures(reports)
    reasons = {"soap": "status 500", "values": "read no value", "socket.io": ""}
    for name in traffic:
        assert reasons.get(name, "answered by s") in " ".join(found.pop(f"swap, {name}")), name
        assert found.pop(f"later, {name}") == [
            "the fault was not caused, because the drill was stopped"
        ]
    assert found.keys() == {"later, pinned tunnel", "later, mistyped"}, found
    warned = [title for title in reports if "only pins" in " ".join(reports[title]["warnings"])]
    assert warned == ["swap, mistyped", "kill, mistyped"]
    assert reports["kill, pinned tunnel"]["keeps"] == "backend"
    assert any(reports[f"kill, {name}"]["errors"] for name in traffic)
