"""Pools without checks and probes with a PROXY header: at real nodes, and beside HAProxy."""

import asyncio
import re
import socket
from pathlib import Path

import pytest

from tests.peers.conftest import StartBackends, StartMesh
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import PATIENCE_S
from tests.peers.harness.commands import meshlb
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import upgraded
from tests.unit.migration.importing import imported

HAPROXY = """
defaults
    mode http
    timeout connect 1m
    timeout client 1m
    timeout server 1m
listen app
    bind 127.0.0.1:{port}
    option httpchk GET /healthz
    {rule}
    server s1 127.0.0.1:{traffic} check {params}
"""


@pytest.mark.parametrize(
    ("params", "rule", "begins"),
    [
        ("send-proxy", "", b"PROXY"),
        ("send-proxy port {checked}", "", b"GET /"),
        ("send-proxy port {traffic}", "", b"GET /"),
        ("send-proxy port {checked} check-send-proxy", "", b"PROXY"),
        ("send-proxy-v2 port {checked} check-send-proxy", "", b"\r\n\r\n\0"),
        ("check-send-proxy", "", b"PROXY"),
        ("send-proxy check-send-proxy", "http-check connect", b"GET /"),
        ("send-proxy", "http-check connect default", b"PROXY"),
        ("send-proxy-v2", "http-check connect port {checked} send-proxy", b"\r\n\r\n\0"),
    ],
)
def test_an_imported_check_has_a_proxy_header_if_it_has_one_in_haproxy(
    tmp_path: Path, start_mesh: StartMesh, params: str, rule: str, begins: bytes
) -> None:
    backends.require("haproxy")

    def old_file(server: socket.socket, port: int) -> str:
        checked = server.getsockname()[1]
        ports = {
            "checked": checked,
            "traffic": free_port() if "{checked}" in params + rule else checked,
        }
        return HAPROXY.format(
            port=port, rule=rule.format(**ports), params=params.format(**ports), **ports
        )

    def first_bytes(server: socket.socket) -> bytes:
        server.settimeout(PATIENCE_S)
        with server.accept()[0] as probe:
            return probe.recv(5, socket.MSG_WAITALL)

    with socket.create_server(("127.0.0.1", 0)) as server:
        (config := tmp_path / "haproxy.cfg").write_text(old_file(server, port := free_port()))
        argv = [backends.tool("haproxy"), "-db", "-f", str(config)]
        backends.start([Backend("h1", argv, tmp_path, port)])
        assert first_bytes(server) == begins

    with socket.create_server(("127.0.0.1", 0)) as server:
        found = imported(old_file(server, free_port()))
        assert not [*found.notes.lines()]
        start_mesh(size=1, tables=lambda _: found.text[found.text.index("[[listener]]") :])
        assert first_bytes(server) == begins


@pytest.mark.parametrize("shared", ["false", "true"], ids=["session", "room"])
def test_sessions_leave_a_dead_backend_that_is_not_checked(
    start_backends: StartBackends, start_mesh: StartMesh, shared: str
) -> None:
    servers = {server.name: server for server in start_backends("plain", 2)}
    rows = [f'{{ name = "{name}", address = "127.0.0.1:{s.port}" }}' for name, s in servers.items()]

    def tables(node: Node) -> str:
        return (
            f'[[listener]]\nname = "web"\nbind = "127.0.0.1:{node.port}"\npool = "app"\n'
            f"[pool.app]\nhealth = false\nbackend = [{', '.join(rows)}]\n"
            'balance = "round-robin"\n'
            f'sticky = [{{ by = "header", name = "X-Session", shared = {shared} }}]'
        )

    first, second = start_mesh(size=2, tables=tables, workers=2).nodes

    def backend_at(node: Node) -> str:
        return asyncio.run(fetch(node.port, "/", fields={"X-Session": "ann"})).backend

    servers.pop(backend_at(first)).kill()
    assert [backend_at(second), backend_at(first)] == [*servers] * 2
    assert first.backend_states() == {"s1": "up", "s2": "up"}
    assert re.search(r"not checked +pool app", meshlb(first, "status").stdout)
    assert meshlb(first, "pools").stdout.count("not checked") == 2

    asyncio.run(upgraded(first))
    assert first.backend_states() == {"s1": "up", "s2": "up"}
    assert [backend_at(first)] == [*servers]
