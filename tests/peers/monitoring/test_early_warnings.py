"""Real nodes name what will fail next, and a move ends streams of events."""

import socket
import ssl
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.fakes.certificates import DAY, Authority
from tests.peers.conftest import StartMesh
from tests.peers.harness.backends import Backend, require, start
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import upgrade


def texts(node: Node) -> str:
    return "\n".join(each["text"] for each in node.status()["findings"])


def move_streams(node: Node, ca: Path) -> None:
    """Open streams by both protocols, at an earlier process and at the present one."""
    with ExitStack() as stack:

        def open_stream(protocol: str) -> subprocess.Popen[bytes]:
            url = f"https://localhost:{node.port}"
            command = ["curl", "-4sSN", protocol, "--cacert", ca, url, f"{url}/events"]
            curl = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(curl.kill)
            assert curl.stdout.readline() == b"okdata: 0\n"
            return curl

        meshlb(node, "drain", "s2")
        streams = [open_stream("--http1.1"), open_stream("--http2")]
        upgrade(node)
        streams += [open_stream("--http1.1"), open_stream("--http2")]
        meshlb(node, "ready", "s2")
        done = meshlb(node, "drain", "s1", "--timeout", "0s", "--move", "300ms")
        assert done.returncode == 0, done.stdout + done.stderr
        assert [each.wait(60) for each in streams] == [0] * 4, "a stream was broken off"


def test_a_move_ends_event_streams_and_only_failures_cost_redundancy(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    require("node", "curl")
    authority, backends = Authority(tmp_path), []
    files = authority.sign("localhost", begins=-99 * DAY)
    for name in ("s1", "s2"):
        (tmp_path / name).mkdir()
        script, port = REPOSITORY / "tests/peers/backends/lasting.mjs", free_port()
        words = "node", script, free_port(), port, files.cert, files.key
        backends.append(Backend(name, [*map(str, words)], tmp_path / name, port))
    start(backends)
    tls = f'tls = {{ cert = "{files.cert}", key = "{files.key}" }}'
    node, busy, lost = start_mesh(
        backends=backends,
        workers=2,
        listener=f"{tls}\nhttp2 = true\nmax_connections = 100",
        pool=f'tls = {{ ca = "{authority.ca}", server_name = "localhost" }}',
    ).nodes
    with ExitStack() as stack:
        trust = ssl.create_default_context(cafile=authority.ca)
        for _ in range(85):
            client = socket.create_connection(("127.0.0.1", busy.port))
            stack.enter_context(trust.wrap_socket(client, server_hostname="localhost"))
        move_streams(node, authority.ca)
        assert not {"redundancy", "errors"} & {each["kind"] for each in node.status()["findings"]}
        meshlb(node, "ready", "s1")
        backends[1].kill()
        lost.kill()
        for text in (
            "The certificate chain of backend s1 of pool app expires soon",
            "Nearly used up: max_connections of listener web",
            "Pool app is down to its last backend",
            "One more failure loses the majority",
        ):
            wait_until(lambda text=text: text in texts(node), text)


def one_node(folder: Path, backend: socket.socket, listener: str) -> Node:
    """Start a node with a worker, whose only backend is the listening socket `backend`."""

    def tables(node: Node) -> str:
        return (
            f'[[listener]]\nname = "web"\nbind = "127.0.0.1:{node.port}"\npool = "app"\n'
            f'{listener}\n[[pool.app.backend]]\nname = "s1"\n'
            f'address = "127.0.0.1:{backend.getsockname()[1]}"\n'
        )

    mesh = Mesh(folder, Plan(tables=tables, secret=new_secret(), workers=1), size=1)
    mesh.start()
    return mesh.nodes[0]


def test_tunnels_count_towards_the_warning_about_max_connections(tmp_path: Path) -> None:
    with ExitStack() as stack:
        backend = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        node = one_node(tmp_path, backend, 'protocol = "tcp"\nmax_connections = 10')
        for _ in range(9):
            stack.enter_context(socket.create_connection(node.door)).sendall(b"hello")
        text = "Nearly used up: max_connections of listener web"
        wait_until(lambda: text in texts(node), text)


def test_an_upgrade_keeps_recent_requests_and_takes_no_earlier_refusal_for_a_new_one(
    tmp_path: Path,
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as backend:
        node = one_node(tmp_path, backend, "")

        def exceed_the_limit_of_heads() -> None:
            with socket.create_connection(node.door) as client:
                client.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
                with backend.accept()[0] as upstream:
                    upstream.recv(4_096)
                    with suppress(OSError):
                        upstream.sendall(b"HTTP/1.1 200 OK\r\nX: " + b"a" * 300_000)
                    assert b" 502 " in client.recv(4_096)

        def recent_requests() -> int:
            return node.ask("/v1/pools")[1]["pools"][0]["backends"][0]["requests"] or 0

        exceed_the_limit_of_heads()
        upgrade(node)
        wait_until(lambda: node.metric("meshlb_outcomes_total") >= 1, "the counts are inherited")
        assert recent_requests() == 1
        assert "A limit is reached" not in texts(node)
        exceed_the_limit_of_heads()
        wait_until(lambda: "A limit is reached" in texts(node), "a new refusal is reported")
