"""The built-in clients of Node.js, which use HTTP/2 where a listener offers it."""

import os
import subprocess
import threading
from pathlib import Path

from websockets.sync.server import ServerConnection, serve

from tests.fakes.certificates import Authority
from tests.peers.conftest import StartNode
from tests.peers.harness.backends import require
from tests.peers.harness.child import PATIENCE_S
from tests.peers.harness.mesh import Node

TABLES = """
[[listener]]
name = "web"
bind = "127.0.0.1:{port}"
pool = "app"
http2 = true
tls = {{ cert = "{files.cert}", key = "{files.key}" }}

[pool.app]
backend = [{{ name = "s1", address = "127.0.0.1:{backend_port}" }}]
"""

ECHO_CLIENT = """
const socket = new WebSocket(`wss://${host}/chat`);
socket.onopen = () => socket.send("hello");
console.log(await new Promise((resolve) => {
  socket.onmessage = ({ data }) => resolve(data);
  socket.onclose = ({ code }) => resolve(`closed with ${code}`);
}));
"""


def run_client(script: str, start_node: StartNode, folder: Path, backend_port: int) -> str:
    """Start a node before `backend_port`, and return what `script` prints as its client."""
    require("node")
    authority = Authority(folder)
    files = authority.sign("localhost", names=("localhost",))

    def tables(node: Node) -> str:
        return TABLES.format(port=node.port, files=files, backend_port=backend_port)

    node = start_node(tables=tables)
    program = f'const host = "localhost:{node.port}"; {script}; process.exit();'
    return subprocess.check_output(
        ["node", "--input-type=module", "--eval", program],
        env={**os.environ, "NODE_EXTRA_CA_CERTS": str(authority.ca)},
        text=True,
        timeout=PATIENCE_S,
    ).strip()


def test_a_websocket_with_a_key_of_its_own_connects(start_node: StartNode, tmp_path: Path) -> None:
    def echo(connection: ServerConnection) -> None:
        connection.send(connection.recv())

    with serve(echo, "127.0.0.1", 0) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        port = server.socket.getsockname()[1]
        assert run_client(ECHO_CLIENT, start_node, tmp_path, port) == "hello"
