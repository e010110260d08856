"""The built-in clients of Node.js, which use HTTP/2 where a listener offers it."""

import os
import subprocess
import threading
from pathlib import Path

from websockets.sync.server import ServerConnection, serve

from tests.fakes.certificates import Authority
from tests.peers.conftest import StartNode
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend, require, tool
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port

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

IMPATIENT_CLIENT = """
const site = `https://${host}`;
let hasGoaway = false;
const onGoaway = () => (hasGoaway = true);
const { subscribe } = await import("node:diagnostics_channel");
subscribe("http2.client.stream.created", ({ stream: { session } }) => {
  if (!session.listeners("goaway").includes(onGoaway)) session.on("goaway", onGoaway);
});
const events = (await fetch(`${site}/events`)).text().catch((error) => `${error.cause}`);
while (!hasGoaway) {
  const hanging = () => fetch(`${site}/hanging`, { signal: AbortSignal.timeout(80) });
  await Promise.allSettled(Array.from({ length: 80 }, hanging));
}
// After a GOAWAY, `fetch` may hold a request back until the event stream has ended.
(await import("node:https")).get(`${site}/end`);
console.log(await events);
"""

HANGING_SERVER = """
let events;
require("http").createServer((request, response) => {
  if (request.url === "/events") (events = response).write("first ");
  if (request.url === "/end") events.end("last"), response.end();
}).listen({ port: +process.argv[1], host: "127.0.0.1", backlog: 4096 });
"""


def run_client(
    script: str, start_node: StartNode, folder: Path, backend_port: int
) -> tuple[Node, str]:
    """Start a node before `backend_port`; return it, and what `script` prints as its client."""
    require("node")
    authority = Authority(folder)
    files = authority.sign("localhost", names=("localhost",))

    def tables(node: Node) -> str:
        return TABLES.format(port=node.port, files=files, backend_port=backend_port)

    node = start_node(tables=tables)
    program = f'const host = "localhost:{node.port}"; {script}; process.exit();'
    return node, subprocess.check_output(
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
        _, printed = run_client(ECHO_CLIENT, start_node, tmp_path, port)
    assert printed == "hello"


def test_requests_that_time_out_by_the_thousand_cut_no_event_stream(
    start_node: StartNode, tmp_path: Path
) -> None:
    require("node")
    port = free_port()
    server = Backend("s1", [tool("node"), "--eval", HANGING_SERVER, str(port)], tmp_path, port)
    backends.start([server])
    try:
        node, printed = run_client(IMPATIENT_CLIENT, start_node, tmp_path, port)
    finally:
        server.kill()
    assert printed == "first last"
    wait_until(lambda: node.metric("meshlb_http2_floods_total") > 0, "the flood is counted")
