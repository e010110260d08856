"""The official SDKs of the Model Context Protocol, with both transports, through several nodes."""

import asyncio
import itertools
import json
import subprocess
from collections.abc import Sequence
from http.cookiejar import CookieJar
from pathlib import Path
from typing import Any

import pytest

from tests.peers.conftest import StartMesh
from tests.peers.harness import backends, socketio
from tests.peers.harness.child import PATIENCE_S
from tests.peers.harness.mesh import COOKIE
from tests.peers.harness.ports import free_port

SESSIONS = 6
"""For each transport; enough for each of two nodes to begin one at each server."""


def start_servers(root: Path) -> list[backends.Backend]:
    pytest.importorskip("mcp")
    socketio.install()
    folder, port = root / "typescript", free_port()
    folder.mkdir()
    argv = ["node", str(socketio.FOLDER / "mcp_server.mjs"), "typescript", str(port)]
    servers = [
        backends.Backend("typescript", argv, folder, port),
        backends.python_backend("mcp_server", "python", root),
    ]
    backends.start(servers)
    return servers


def typescript_sessions(ports: Sequence[int]) -> dict[str, list[str]]:
    """Return the server of each session by its transport, for clients that keep no cookies."""
    argv = ["node", str(socketio.FOLDER / "mcp_client.mjs"), str(SESSIONS), *map(str, ports)]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == 0, done.stderr
    servers: dict[str, list[str]] = json.loads(done.stdout)
    return servers


async def python_sessions(ports: Sequence[int], path: str) -> list[str]:
    """Return the server of each session, for clients that share one cookie jar."""
    import httpx2
    from mcp import ClientSession
    from mcp.client.sse import sse_client
    from mcp.client.streamable_http import streamable_http_client

    jar, next_port, begun = CookieJar(), itertools.cycle(ports), asyncio.Barrier(SESSIONS)

    def new_client(**_: Any) -> httpx2.AsyncClient:
        numbers = itertools.count()

        async def through_next_port(request: httpx2.Request) -> None:
            request.url = request.url.copy_with(port=next(next_port))
            if next(numbers) == 0:
                await begun.wait()  # No first request has a cookie.

        hooks = {"request": [through_next_port]}
        return httpx2.AsyncClient(cookies=jar, event_hooks=hooks, trust_env=False, timeout=None)

    async def session() -> str:
        url = f"http://127.0.0.1:{ports[0]}{path}"
        async with (
            new_client() as http,
            sse_client(url, httpx_client_factory=new_client)
            if path == "/sse"
            else streamable_http_client(url, http_client=http) as streams,
            ClientSession(*streams) as client,
        ):
            server = (await client.initialize()).server_info.name
            for _ in ports:
                await client.send_ping()
            return server

    async with asyncio.timeout(PATIENCE_S):
        return await asyncio.gather(*(session() for _ in range(SESSIONS)))


def test_each_message_reaches_the_server_of_its_session_through_any_node(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    ports = start_mesh(size=2, backends=start_servers(tmp_path), sticky=[COOKIE]).ports
    for path, servers in typescript_sessions(ports).items():
        assert set(servers) == {"python", "typescript"}, path
        assert set(asyncio.run(python_sessions(ports, path))) == {"python", "typescript"}, path
