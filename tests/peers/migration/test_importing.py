"""What `meshlb import` writes serves real clients as the old proxy did."""

import asyncio
import re
from pathlib import Path

from meshlb.migration.convert import convert
from tests.peers.conftest import StartBackends, StartMesh
from tests.peers.harness.backends import Backend, require, start, tool
from tests.peers.harness.child import wait_until
from tests.peers.harness.http import fetch
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import Tables, put

INGRESS = """
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: shop
  annotations:
    nginx.ingress.kubernetes.io/affinity: cookie
    nginx.ingress.kubernetes.io/session-cookie-name: route
    nginx.ingress.kubernetes.io/rewrite-target: /$2
spec:
  ingressClassName: nginx
  rules:
  - host: app.test
    http:
      paths:
      - path: /cart(/|$)(.*)
        pathType: ImplementationSpecific
        backend: { service: { name: cart, port: { number: 80 } } }
      - path: /shop(/|$)(.*)
        pathType: ImplementationSpecific
        backend: { service: { name: web, port: { number: 80 } } }
"""


def test_hosts_paths_and_the_sticky_cookie_of_an_ingress_work_on_every_node(
    start_backends: StartBackends, start_mesh: StartMesh, tmp_path: Path
) -> None:
    (tmp_path / "ingress.yaml").write_text(INGRESS)
    converted = convert(tmp_path / "ingress.yaml", directory=tmp_path)
    cart, web = start_backends("plain", 2)
    places = {
        f"{name}.default.svc.cluster.local:80": f"127.0.0.1:{backend.port}"
        for name, backend in (("cart", cart), ("web", web))
    }
    # Names of Services lead nowhere here, wherever the file has them.
    text = re.sub(
        'discover = "dns:(.*?)"',
        r'backend = [{ name = "pod", address = "\1" }]',
        put(converted.text, places),
    )
    tables = Tables(text)
    mesh = start_mesh(tables=tables.tables, size=2)

    async def visit() -> None:
        for port in tables.ports(mesh, 8080):
            in_cart = await fetch(port, "/cart/")
            assert in_cart.backend == cart.name
            assert in_cart.cookie is not None
            assert in_cart.cookie.startswith("route")
            assert (await fetch(port, "/shop/")).backend == web.name
            assert (await fetch(port, "/shop")).backend == web.name
            assert (await fetch(port, "/")).status == 404

    asyncio.run(visit())


HAPROXY = """
defaults
    mode http
    timeout connect 9s
    timeout client 9s
    timeout server 9s
    option redispatch
    default-server inter 200ms rise 1 fall 1
listen shop
    bind :8080
    cookie SRV insert indirect nocache
    server s1 10.0.0.1:80 check cookie a
    server s2 10.0.0.2:80 check backup
    server s3 10.0.0.3:80 check backup cookie c
"""


def test_backups_serve_and_let_go_as_with_haproxy(
    start_backends: StartBackends, start_mesh: StartMesh, tmp_path: Path
) -> None:
    require("haproxy")
    backends = start_backends("plain", 3)
    places = {f"10.0.0.{n}:80": f"127.0.0.1:{b.port}" for n, b in enumerate(backends, 1)}
    config, port = tmp_path / "haproxy.cfg", free_port()
    config.write_text(put(HAPROXY, places))
    tables = Tables(convert(config, directory=tmp_path).text)
    config.write_text(put(config.read_text(), {":8080": f"127.0.0.1:{port}"}))
    haproxy = Backend("haproxy", [tool("haproxy"), "-db", "-f", str(config)], tmp_path, port)
    start([haproxy])
    mesh = start_mesh(tables=tables.tables, size=1)
    proxies = [port, *tables.ports(mesh, 8080)]
    jars: list[list[str]] = [[] for _ in proxies]
    """The cookies of the clients of each proxy."""

    def ask(proxy: int, jar: list[str], number: int) -> str:
        response = asyncio.run(fetch(proxies[proxy], fields={"Cookie": jar[number]}))
        jar[number] = response.cookie or jar[number]
        return response.backend if response.status == 200 else str(response.status)

    for running, first, known in (
        ((1, 2, 3), "s1", []),
        ((2, 3), "s2", ["s2"]),
        ((1, 2, 3), "s1", ["s1", "s1"]),
        ((3,), "s3", ["s3", "s3", "s3"]),
        ((1, 2, 3), "s1", ["s3", "s3", "s3", "s3"]),
    ):
        for number, backend in enumerate(backends, 1):
            if backend.is_running and number not in running:
                backend.kill()
            elif not backend.is_running and number in running:
                start([backend])
        for proxy, jar in enumerate(jars):
            wait_until(lambda p=proxy, first=first: ask(p, ["none=1"], 0) == first, f"{first} has")
            assert [ask(proxy, jar, number) for number in range(len(jar))] == known, proxy
            jar.append("none=1")
            assert ask(proxy, jar, -1) == first
