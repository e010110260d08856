"""Who the client is behind real HAProxy, nginx and Apache, whichever header they write."""

import json
import os
import signal
from contextlib import closing
from http.client import HTTPConnection
from itertools import product
from pathlib import Path

import pytest

from tests.peers.conftest import StartMesh
from tests.peers.harness import backends
from tests.peers.harness.apache import apache
from tests.peers.harness.backends import Backend, python_backend, require, tool
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Node, replace_in_file
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import Tables
from tests.peers.harness.upgrades import upgrade

PROXY, INSIDER, OUTSIDER, UNKNOWN = "127.0.0.1", "127.0.0.77", "127.9.9.9", "0.0.0.0"
XFF, FORWARDED = "X-Forwarded-For", "Forwarded"
FORGED = {XFF: INSIDER, FORWARDED: f"for={INSIDER}"}
WRITTEN = [(XFF,), (FORWARDED,), (XFF, FORWARDED), ()]

LISTENER = """
[[listener]]
name = "web{number}"
bind = "0.0.0.0:{port}"
trusted_proxies = ["127.0.0.1"]
{option}
login_host = "host"
routes = [
    {{ path = "/admin", not_from = ["127.0.0.0/24"], refuse = 403 }},
    {{ path = "/health", from = ["127.0.0.1"], answer = {{ text = "ok" }} }},
    {{ path = "/health", refuse = 403 }},
    {{ path = "/request", pool = "app", auth = {{ pool = "login", path = "/oauth2/auth", \
fields = ["X-Question"] }} }},
    {{ pool = "app" }},
]
"""
POOLS = """
[pool.app]
backend = [{{ name = "app", address = "127.0.0.1:{app}" }}]
[pool.login]
backend = [{{ name = "login", address = "127.0.0.1:{login}" }}]
"""
HAPROXY = """
listen web
    mode http
    timeout connect 5s
    timeout client 30s
    timeout server 30s
    timeout check 30s  # Otherwise a check fails if it takes longer than its interval.
    bind 127.0.0.1:{port}
    option httpchk GET /health
    {lines}
    server next 127.0.0.1:{next_port} check inter 100ms fall 1
"""


def haproxy(folder: Path, next_port: int, written: tuple[str, ...]) -> Backend:
    lines = {XFF: "option forwardfor", FORWARDED: "http-request add-header Forwarded for=%[src]"}
    port, config = free_port(), folder / "haproxy.cfg"
    chosen = "\n".join(lines[name] for name in written)
    config.write_text(HAPROXY.format(port=port, next_port=next_port, lines=chosen))
    return Backend("haproxy", [tool("haproxy"), "-db", "-f", str(config)], folder, port)


def nginx(folder: Path, next_port: int, written: tuple[str, ...]) -> Backend:
    values = {XFF: "$proxy_add_x_forwarded_for", FORWARDED: "for=$remote_addr"}
    lines = "".join(f"proxy_set_header {name} {values[name]};" for name in written)
    port, location = free_port(), f"location / {{ proxy_pass http://127.0.0.1:{next_port}; }}"
    text = f"server {{ listen 127.0.0.1:{port}; {lines} {location} }}"
    return backends.nginx_with(text, "nginx", folder, port)


def httpd(folder: Path, next_port: int, written: tuple[str, ...]) -> Backend:
    lines = f"ProxyPass / http://127.0.0.1:{next_port}/\n"
    lines += f"ProxyAddHeaders {'On' if XFF in written else 'Off'}\n"
    if FORWARDED in written:
        lines += 'RequestHeader append Forwarded "expr=for=%{REMOTE_ADDR}"\n'
    return apache(folder, ("proxy", "proxy_http", "headers"), lines)


def start_node(
    start_mesh: StartMesh, folder: Path, *, options: list[str], workers: int = 0
) -> tuple[Node, list[int]]:
    app, login = (python_backend(kind, kind, folder) for kind in ("plain", "login"))
    backends.start([app, login])
    text = "".join(
        LISTENER.format(number=n, port=8000 + n, option=option) for n, option in enumerate(options)
    )
    tables = Tables(text + POOLS.format(app=app.port, login=login.port))
    mesh = start_mesh(tables=tables.tables, size=1, workers=workers)
    return mesh.nodes[0], [tables.ports(mesh, 8000 + n)[0] for n in range(len(options))]


def get(port: int, source: str, path: str, fields: dict[str, str]) -> tuple[int, bytes]:
    with closing(HTTPConnection("127.0.0.1", port, 30, source_address=(source, 0))) as client:
        client.request("GET", path, headers={"Cookie": "login=ali", **fields})
        response = client.getresponse()
        return response.status, response.read()


def seen_as(port: int, source: str, fields: dict[str, str]) -> tuple[str, bool]:
    """Return the address that the login service is told, and whether `/admin` is open."""
    status, body = get(port, source, "/request", fields)
    assert status == 200
    served = {name.lower(): value for name, value in json.loads(body)["fields"]}
    address = json.loads(served["x-question"])["x-real-ip"]
    assert address in served["x-forwarded-for"].replace(" ", "").split(",")[-2:]
    return address, get(port, source, "/admin", fields)[0] != 403


def test_no_outsider_passes_for_its_proxy_or_for_an_insider(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    """Each proxy has its own listener, which names its header unless that is the default."""
    require("haproxy", "nginx", "apache2")
    rows = list(product((haproxy, nginx, httpd), WRITTEN))
    options = [
        f'client_header = "{FORWARDED}"' if written == (FORWARDED,) else "" for _, written in rows
    ]
    _, ports = start_node(start_mesh, tmp_path, options=options)
    proxies = []
    for (make, written), port in zip(rows, ports, strict=True):
        (folder := tmp_path / str(port)).mkdir()
        proxies.append(make(folder, port, written))
    backends.start(proxies)

    for (make, written), proxy in zip(rows, proxies, strict=True):
        row = make.__name__, written
        if not written:
            # Its clients cannot be told from its health checks.
            assert seen_as(proxy.port, OUTSIDER, {}) == (PROXY, True), row
            continue
        assert seen_as(proxy.port, OUTSIDER, FORGED) == (OUTSIDER, False), row
        # If the proxy dropped its own header for this, the client would trip the guard.
        get(proxy.port, OUTSIDER, "/", {"Connection": XFF, FORWARDED: FORGED[FORWARDED]})
        assert seen_as(proxy.port, INSIDER, {}) == (INSIDER, True), row
        for forged in ({}, FORGED, {XFF: PROXY}, {FORWARDED: f"for={PROXY}"}, {XFF: "unknown"}):
            assert seen_as(proxy.port, OUTSIDER, forged) == (OUTSIDER, False), (row, forged)
    assert [get(port, PROXY, "/health", {})[0] for port in ports] == [200] * len(ports)
    assert not any("is DOWN" in proxy.output() for proxy in proxies)


@pytest.mark.parametrize("workers", [0, 2])
def test_the_guard_outlives_reloads_upgrades_and_a_kill_until_the_option_is_set(
    start_mesh: StartMesh, tmp_path: Path, workers: int
) -> None:
    node, (port,) = start_node(start_mesh, tmp_path, options=["# option"], workers=workers)
    forged = {XFF: INSIDER, FORWARDED: f"for={OUTSIDER}"}

    def clients() -> set[tuple[str, bool]]:
        return {seen_as(port, PROXY, forged) for _ in range(6)}

    def has_finding() -> bool:
        return "set `client_header`" in json.dumps(node.status())

    assert get(port, PROXY, "/", {FORWARDED: f"for={OUTSIDER}"})[0] == 200
    wait_until(has_finding, "a finding names the option")
    wait_until(lambda: any(node.folder.rglob("forwarded-proxies")), "the list is saved")
    wait_until(lambda: clients() == {(UNKNOWN, False)}, "no process knows the client")
    node.signal(signal.SIGHUP)
    wait_until(lambda: node.metric("meshlb_reloads_total") == 1, "a reload")
    assert clients() == {(UNKNOWN, False)}
    node.kill()
    node.start_and_wait()
    assert clients() == {(UNKNOWN, False)}
    for file in node.folder.rglob("forwarded-proxies"):
        file.unlink()  # The old process has to hand the list over.
    pid = upgrade(node)
    assert clients() == {(UNKNOWN, False)}

    replace_in_file(node, ("# option", f'client_header = "{FORWARDED}"'))
    os.kill(pid, signal.SIGHUP)
    wait_until(lambda: clients() == {(OUTSIDER, False)}, "all processes know the client")
    wait_until(lambda: not has_finding(), "the finding ends")
