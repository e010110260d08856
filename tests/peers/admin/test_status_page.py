"""The dashboard on a route of a listener, where HAProxy has its `stats uri`."""

import asyncio
import base64
import re
from pathlib import Path

import bcrypt

from tests.peers.conftest import StartNode
from tests.peers.harness.http import Response, fetch

ROUTE = """
routes = [
    {{ path = "/stats", status_page = true, users_file = "{users}" }},
    {{ path = "/numbers", status_page = "metrics", users_file = "{users}" }},
]
"""
KNOWN = {"Authorization": "Basic " + base64.b64encode(b"ali:open").decode()}


def test_who_logs_in_reads_the_dashboard_and_steers_nothing(
    start_node: StartNode, tmp_path: Path
) -> None:
    users = tmp_path / "users"
    users.write_text(f"ali:{bcrypt.hashpw(b'open', bcrypt.gensalt(4)).decode()}\n")
    listener = ROUTE.format(users=users)
    node = start_node(plain=1, workers=2, listener=listener)

    def ask(path: str, fields: dict[str, str] = KNOWN) -> Response:
        return asyncio.run(fetch(node.port, path, fields))

    moved = ask("/stats")
    assert (moved.status, moved.field("location")) == (307, "/stats/")
    page = ask("/stats/")
    assert page.status == 200
    assert b'<body class="reader">' in page.body
    assert b'"node":"lb-1"' in ask("/stats/v1/status").body
    needed = set(re.findall(r'ask\("(/v1/\w+)"', page.body.decode())) - {"/v1/explain"}
    needed.remove("/v1/mutes")  # Only the button that unmutes asks, and readers have no buttons.
    assert "/v1/events" in needed
    assert {ask(f"/stats{path}").field("content-type") for path in needed} == {"application/json"}
    assert ask("/stats/", {}).status == ask("/numbers", {}).status == 401
    assert b"\nmeshlb_" in ask("/numbers").body
    assert b"secrets" not in ask("/stats/v1/keys").body  # It is no part of the dashboard.
    assert b'"mutes"' not in ask("/stats/v1/mutes").body
