"""A login service behind real HAProxy, nginx and Apache, alone and in chains."""

import json
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import unquote

from tests.peers.conftest import StartMesh
from tests.peers.harness import backends
from tests.peers.harness.apache import apache
from tests.peers.harness.backends import Backend, python_backend, require, tool
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import Tables

CLIENT = "127.0.0.77"
"""Unlike the proxies at 127.0.0.1, this address is not trusted."""
ADMIN, WWW = "admin.example.com", "www.example.com"

LISTENER = """
[[listener]]
name = "{login_host}"
bind = "0.0.0.0:{port}"
trusted_proxies = ["127.0.0.1"]
login_host = "{login_host}"
routes = [{{ {guarded} }}]
"""
LISTENER_PORTS = {"host": 80, "forwarded": 81}
POOLS = """
[pool.app]
backend = [{{ name = "app", address = "127.0.0.1:{app}" }}]
[pool.login]
backend = [{{ name = "login", address = "127.0.0.1:{login}" }}]
"""
GUARDED = """pool = "app", auth = { pool = "login", path = "/oauth2/auth", \
fields = ["X-Question"], sign_in = "https://login.test/?rd={url}" }"""
HAPROXY = """
defaults
    mode http
    timeout connect 5s
    timeout client 30s
    timeout server 30s
    option forwardfor
listen web
    bind 127.0.0.1:{port}
    {lines}
    server next 127.0.0.1:{next_port}
"""
NGINX = """
upstream inner {{ server 127.0.0.1:{next_port}; }}
server {{
    listen 127.0.0.1:{port};
    proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
    {lines}
    location / {{ proxy_pass http://{upstream}; }}
}}
"""

Proxy = Callable[[Path, int], Backend]
"""Makes a proxy in a folder, which forwards to a port."""


def haproxy(lines: str = "") -> Proxy:
    def make(folder: Path, next_port: int) -> Backend:
        port, config = free_port(), folder / "haproxy.cfg"
        config.write_text(HAPROXY.format(port=port, next_port=next_port, lines=lines))
        return Backend("haproxy", [tool("haproxy"), "-db", "-f", str(config)], folder, port)

    return make


def nginx(lines: str, *, by_name: bool = False) -> Proxy:
    def make(folder: Path, next_port: int) -> Backend:
        port, upstream = free_port(), "inner" if by_name else f"127.0.0.1:{next_port}"
        text = NGINX.format(port=port, next_port=next_port, lines=lines, upstream=upstream)
        return backends.nginx_with(text, "nginx", folder, port)

    return make


def httpd(preserves_host: str, more: str = "") -> Proxy:
    def make(folder: Path, next_port: int) -> Backend:
        lines = f"ProxyPreserveHost {preserves_host}\nProxyPass / http://127.0.0.1:{next_port}/\n"
        return apache(folder, ("proxy", "proxy_http", "headers"), lines + more)

    return make


KEEPS_HOST = "proxy_set_header Host $host;"
REPLACES = "proxy_set_header X-Forwarded-Host $host;"
CHAINS = {
    "HAProxy": ("host", [haproxy()]),
    "nginx": ("host", [nginx(KEEPS_HOST)]),
    "nginx with an internal Host": ("forwarded", [nginx(REPLACES)]),
    "Apache": ("host", [httpd("On")]),
    "Apache with an internal Host": ("forwarded", [httpd("Off")]),
    "HAProxy, nginx": ("host", [haproxy(), nginx(KEEPS_HOST)]),
    "HAProxy, Apache": ("host", [haproxy(), httpd("On")]),
    "nginx, Apache": ("forwarded", [nginx(REPLACES), httpd("On")]),
    "nginx with an upstream block, Apache": (
        "forwarded",
        [nginx(REPLACES, by_name=True), httpd("On")],
    ),
    "nginx, Apache with an internal Host": ("forwarded", [nginx(REPLACES), httpd("Off")]),
    "Apache with an internal Host, Apache": ("forwarded", [httpd("Off"), httpd("On")]),
    "Apache, HAProxy": ("host", [httpd("On"), haproxy()]),
    "Apache as the manual says, with an internal Host, HAProxy": (
        "forwarded",
        [httpd("Off", "RequestHeader unset X-Forwarded-Host\n"), haproxy()],
    ),
    "HAProxy as the manual says, Apache with an internal Host": (
        "forwarded",
        [haproxy("http-request set-header X-Forwarded-Host %[req.hdr(host)]"), httpd("Off")],
    ),
}
"""The `login_host` for the proxies in front of the node, and these, the outermost first."""
FORGERIES = [{}, {"X-Forwarded-Host": WWW}, {"Forwarded": f"for=127.0.0.1;host={WWW}"}]


def test_users_return_to_their_site_and_cannot_have_another_one_judged(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    """One node for all chains: starting it takes longer than all requests."""
    require("haproxy", "nginx", "apache2")
    app, login = (python_backend(kind, kind, tmp_path) for kind in ("plain", "login"))
    backends.start([app, login])
    listeners = "".join(
        LISTENER.format(login_host=login_host, port=port, guarded=GUARDED)
        for login_host, port in LISTENER_PORTS.items()
    )
    tables = Tables(listeners + POOLS.format(app=app.port, login=login.port))
    mesh = start_mesh(tables=tables.tables, size=1)
    wrong = {}
    for number, (name, (login_host, chain)) in enumerate(CHAINS.items()):
        (port,) = tables.ports(mesh, LISTENER_PORTS[login_host])
        proxies = []
        for depth, make in enumerate(reversed(chain)):
            folder = tmp_path / f"proxy{number}-{depth}"
            folder.mkdir()
            proxies.append(make(folder, port))
            port = proxies[-1].port
        backends.start(proxies)
        for forged in FORGERIES:
            hosts = hosts_seen(port, {"Host": ADMIN, **forged})
            if set(hosts.values()) != {ADMIN}:
                wrong[name, *forged] = hosts
        for proxy in proxies:
            proxy.kill()
    assert not wrong


def hosts_seen(port: int, fields: dict[str, str]) -> dict[str, str]:
    """Return the host to which a user returns, and those that the service and the backend get."""

    def get(**more: str) -> tuple[str, bytes]:
        with closing(HTTPConnection("127.0.0.1", port, 30, source_address=(CLIENT, 0))) as client:
            client.request("GET", "/request", headers={**fields, **more})
            response = client.getresponse()
            return response.getheader("location", ""), response.read()

    location, _ = get()
    return_url = unquote(location).partition("rd=")[2]
    _, body = get(Cookie="login=ali")
    served = {name.lower(): value for name, value in json.loads(body)["fields"]}
    asked = json.loads(served["x-question"])
    return {
        "return": return_url.split("/")[2],
        "judged URL": asked["x-original-url"].split("/")[2],
        "judged host": asked["x-forwarded-host"],
        "backend": served["x-forwarded-host"],
        "backend's Host": served["host"],
    }
