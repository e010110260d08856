"""Runs the examples of `docs/coming-from.md`: the files for Envoy and Traefik, and the replay."""

import asyncio
import subprocess
from pathlib import Path

import pytest

from meshlb.migration.convert import convert
from tests.peers.conftest import StartBackends, StartMesh
from tests.peers.harness.backends import Backend, require, start, tool
from tests.peers.harness.http import fetch
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import (
    COMING_FROM,
    VISITS,
    Recipe,
    Tables,
    Visitor,
    code,
    put,
    two_servers,
)


@pytest.mark.parametrize(("section", "count"), [("Envoy", 2), ("Traefik", 3)])
def test_a_cookie_leads_to_one_server_through_every_node(
    start_backends: StartBackends, start_mesh: StartMesh, section: str, count: int
) -> None:
    recipe = Recipe(
        section, two_servers("10.0.1.{}:9001", start_backends("plain", count)), COMING_FROM
    )
    ports = recipe.ports(start_mesh(tables=recipe.tables, size=2), 80)

    async def visit() -> None:
        clients = [Visitor("127.0.0.1", 80, "lb") for _ in range(4)]
        servers = [{await client.visit(ports) for _ in range(VISITS)} for client in clients]
        assert sorted(map(len, servers)) == [1] * len(clients)
        assert set.union(*servers) == {"s1", "s2"}
        if section == "Traefik":
            assert {(await fetch(port, "/api/x")).backend for port in ports} == {"s3"}

    asyncio.run(visit())


WITH_LOST_RULE = """
listen shop
    mode http
    bind :8080
    http-request deny if { path /closed } { path,length 1 }
    http-request return status 204 if { path /closed }
    http-request redirect location /new
"""
ACCESS_LOG = """
192.0.2.1 - - [02/Jan/2027:07:00:00 +0000] "GET /a?[1-3]$(id) HTTP/1.1" 302 0 "-" "curl"
192.0.2.1 - - [02/Jan/2027:07:00:00 +0000] "POST /b HTTP/1.1" 302 0 "-" "GET /c HTTP/1.1"
192.0.2.1:1 [02/Jan/2027:07:00:00.000] shop~ 204 0/0 "GET https://shop.example/closed HTTP/2.0"
"""


def test_the_replay_of_a_log_finds_a_closed_path(start_mesh: StartMesh, tmp_path: Path) -> None:
    require("haproxy")
    require("curl")
    config = tmp_path / "haproxy.cfg"
    config.write_text(WITH_LOST_RULE)
    tables = Tables(convert(config, directory=tmp_path).text)
    (new,) = tables.ports(start_mesh(tables=tables.tables, size=1), 8080)
    old = free_port()
    config.write_text(put(WITH_LOST_RULE, {":8080": f"127.0.0.1:{old}"}))
    haproxy = Backend("haproxy", [tool("haproxy"), "-db", "-f", str(config)], tmp_path, old)
    (tmp_path / "access.log").write_text(ACCESS_LOG)
    script = put(
        code("Compare both proxies", "sh", COMING_FROM), {":80 ": f":{old} ", ":8080": f":{new}"}
    )
    start([haproxy])
    try:
        output = subprocess.check_output(["sh", "-c", script], cwd=tmp_path, text=True)
    finally:
        haproxy.kill()
    assert output.splitlines() == [
        "same /a?[1-3]$(id): 302 http://shop.example/new -> 302 http://shop.example/new",
        "DIFFERENT /closed: 204  -> 403 ",
    ]
