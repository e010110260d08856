"""What `meshlb status` says of a site that does not work: who is not served, and which limits."""

import asyncio
from http.server import BaseHTTPRequestHandler

from tests.fakes.servers import http_port
from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port

TABLES = """
[[listener]]
name = "web"
bind = "127.0.0.1:{port}"
routes = [{{ path = "/down", pool = "down" }}, {{ pool = "app" }}]

[pool.app]
sticky = [{{ by = "cookie" }}]
backend = [
    {{ name = "s1", address = "127.0.0.1:{there}" }},
    {{ name = "s2", address = "127.0.0.1:{gone}" }},
]

[pool.down]
sticky = [{{ by = "cookie" }}]
backend = [{{ name = "d1", address = "127.0.0.1:{gone}" }}]
"""


class Verbose(BaseHTTPRequestHandler):
    """Answers with a head of more than any response may have."""

    def do_GET(self) -> None:
        self.send_response(200)
        for number in range(300):
            self.send_header(f"X-{number}", "a" * 1_024)
        self.end_headers()


def test_status_names_pools_without_a_backend_and_limits_that_are_reached(
    start_mesh: StartMesh,
) -> None:
    gone = free_port()
    with http_port(Verbose) as there:

        def tables(node: Node) -> str:
            return TABLES.format(port=node.port, there=there, gone=gone)

        (node,) = start_mesh(tables=tables, size=1).nodes
        wait_until(lambda: bool(node.status()["backends_down"]), "s2 is down")
        status = node.status()
        assert status["backends_down"] == {"app": ["s2"]}
        assert "d1 is down" in status["unserved_pools"]["down"]
        assert status["limits"] == []

        asyncio.run(fetch(node.door))
        wait_until(lambda: bool(node.status()["limits"]), "the head is noticed")
        (limit,) = node.status()["limits"]
        assert limit["limit"] == "bytes in the head of a response"
        assert limit["most"] == 256 << 10
