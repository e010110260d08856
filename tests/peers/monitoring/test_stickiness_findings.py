"""What operators learn about sessions that do not stick, or that move."""

import asyncio
import uuid
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler

from tests.fakes.servers import http_port
from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node
from tests.peers.harness.upgrades import upgraded

TABLES = """
[[listener]]
name = "web"
bind = "127.0.0.1:{port}"
pool = "app"

[pool.app]
balance = "round-robin"
sticky = [{{ by = "app-cookie", name = "JSESSIONID" }}]
health = {{ interval = "10m", timeout = "1m" }}
backend = [
    {{ name = "s1", address = "127.0.0.1:{first}" }},
    {{ name = "s2", address = "127.0.0.1:{second}" }},
]
"""


class Renamed(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(204)
        self.send_header("Set-Cookie", f"SESSION={uuid.uuid4()}")
        self.end_headers()


def click(node: Node, cookie: str) -> str:
    with closing(HTTPConnection("127.0.0.1", node.port, timeout=60)) as client:
        client.request("GET", "/", headers={"Cookie": cookie})
        return client.getresponse().headers["Set-Cookie"]


def is_named(node: Node) -> bool:
    cause = "backends set the cookie SESSION, but the rule looks for JSESSIONID"
    return cause in [each["detail"] for each in node.status()["findings"]]


def test_a_wrong_name_and_a_move_are_shown_and_the_finding_outlasts_an_upgrade(
    start_mesh: StartMesh,
) -> None:
    with http_port(Renamed) as first, http_port(Renamed) as second:

        def tables(node: Node) -> str:
            return TABLES.format(port=node.port, first=first, second=second)

        (node,) = start_mesh(tables=tables, size=1).nodes
        wait_until(lambda: not node.status()["backends_down"], "both backends are up")
        for _ in range(5):
            click(node, click(node, "a=b"))
        wait_until(lambda: is_named(node), "the cause is named")
        for state in ("up", "maintenance"):
            node.ask("/v1/pools/app/backends/s1/state", method="PUT", body={"state": state})
            for key in "ab":  # Each backend gets one of them.
                click(node, f"JSESSIONID={key}")
        shown = " ".join(meshlb(node, "pools").stdout.split())
        assert "known session: 14 % of 14; sessions moved: 1 (maintenance: 1)" in shown
        asyncio.run(upgraded(node))
        wait_until(lambda: is_named(node), "the new process names the cause")
