"""A pool's `old_proxy` finds the same backends as real HAProxy and nginx, and obeys operators."""

import random
import re
import secrets
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from pathlib import Path

import pytest

from meshlb.migration.convert import convert
from meshlb.native import is_compiled
from tests.fakes.servers import Quiet, in_thread
from tests.peers.conftest import StartMesh
from tests.peers.harness.backends import Backend, nginx_with, require, start, tool
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import Tables

DEFAULTS = "defaults\n mode http\n timeout connect 1m\n timeout client 1m\n timeout server 1m\n"


class Shop(Quiet, BaseHTTPRequestHandler):
    """Keeps logins in memory. A page has the server's name, and whether it knows the user."""

    protocol_version, wbufsize = "HTTP/1.1", -1

    def do_GET(self) -> None:
        name, logins = self.server.name, self.server.logins
        self.send_response(200)
        if self.path.startswith("/login"):
            logins.add(login := f"ID={secrets.token_hex(8)}.{name}")
            self.send_header("Set-Cookie", f"{login}; Path=/")
            self.send_header("Set-Cookie", "NODE=any; Path=/")
        page = f"{name} {'in' if logins & {*self.headers.get('Cookie', '').split('; ')} else 'out'}"
        self.send_header("Content-Length", str(len(page)))
        self.end_headers()
        self.wfile.write(page.encode())


@pytest.fixture
def shops() -> Iterator[dict[str, str]]:
    """The addresses of three shops, by their names."""
    servers = {f"s{n}": ThreadingHTTPServer(("127.0.0.1", 0), Shop) for n in (1, 2, 3)}
    with ExitStack() as stack:
        for name, server in servers.items():
            server.name, server.logins = name, set()
            server.handle_error = lambda *_: None  # Health checks reset their connections.
            server.socket.listen(128)
            stack.enter_context(in_thread(server))
        yield {name: f"127.0.0.1:{server.server_port}" for name, server in servers.items()}


def click(port: int, jar: dict[str, str], path: str = "/", *, client: str = "") -> str:
    """Return a page, and store its cookies in `jar`; `client` is sent in a PROXY header."""
    family = "TCP6" if ":" in client else "TCP4"
    head = f"PROXY {family} {client} {client} 1 1\r\n" * bool(client)
    head += f"GET {path} HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n"
    head += f"Cookie: {'; '.join(map('='.join, jar.items()))}\r\n" * bool(jar)
    with socket.create_connection(("127.0.0.1", port)) as line, line.makefile("rb") as reader:
        line.sendall(f"{head}\r\n".encode())
        fields, _, page = reader.read().decode().partition("\r\n\r\n")
    jar.update(re.findall(r"(?im)^set-cookie: ([^=]+)=([^;\r]*)", fields))
    return page


def start_haproxy(sections: dict[int, str], folder: Path, bind: str = "") -> Path:
    require("haproxy")
    listens = (f"listen p{p}\n bind 127.0.0.1:{p} {bind}\n{text}\n" for p, text in sections.items())
    (config := folder / "haproxy.cfg").write_text(DEFAULTS + "".join(listens))
    argv = [tool("haproxy"), "-db", "-f", str(config)]
    start([Backend("haproxy", argv, folder, [*sections][-1])])
    return config


def start_imported(config: Path, start_mesh: StartMesh) -> tuple[Node, dict[int, int]]:
    """Return a node with the imported file, and its port for each of the old proxy's."""
    text = convert(config, directory=config.parent).text
    ports = map(int, re.findall(r'bind = "127.0.0.1:(\d+)', text))
    tables = Tables(text.replace('bind = "127.0.0.1:', 'bind = "0.0.0.0:'))
    mesh = start_mesh(tables=tables.tables, size=1, workers=0)
    return mesh.nodes[0], {port: tables.ports(mesh, port)[0] for port in ports}


COOKIES = {
    "cookie A insert indirect nocache": "cookie {name}",
    "cookie B insert maxidle 1h maxlife 8h httponly": "cookie other-{name}",
    "cookie C insert\n balance source": "cookie {name}",
    "cookie D insert dynamic\n dynamic-cookie-key short": "",
    f"cookie E insert dynamic\n dynamic-cookie-key {'a-long-key.' * 7}": "",
    "cookie NODE rewrite": "cookie {name}",
    "cookie ID prefix": "cookie p{name}",
    "# jvmRoute": "\n use-server {name} if {{ req.cook(ID) -m end .{name} }}",
}
"""A line of a section, and the end of each of its `server` lines."""


def test_users_stay_logged_in_while_they_alternate_between_haproxy_and_meshlb(
    shops: dict[str, str], start_mesh: StartMesh, tmp_path: Path
) -> None:
    sections = {
        free_port(): f" {line}\n"
        + "".join(f" server {name} {at} {end.format(name=name)}\n" for name, at in shops.items())
        for line, end in COOKIES.items()
    }
    node, ports = start_imported(start_haproxy(sections, tmp_path), start_mesh)
    chance = random.Random(1)
    for old, new in ports.items():
        users: list[dict[str, str]] = [{} for _ in range(12)]
        for number, jar in enumerate(users):
            if number % 4 < 2:  # This user sees the form at one proxy, and logs in at the other.
                click((new, old)[number % 2], jar)
            click((old, new)[number % 2], jar, "/login")
        for port in (old, new, old, new, new):
            chance.shuffle(users)
            pages = [click(port, jar) for jar in users]
            assert all(page.endswith(" in") for page in pages), sections[old]
        if is_compiled():
            before = node.metric("meshlb_python_requests_total")
            assert [click(new, jar) for jar in users] == pages
            assert node.metric("meshlb_python_requests_total") == before > 0, sections[old]


WEIGHTS = ((1, 1, 1), (5, 2, 3), (10, 100, 40))


def compare_hashes(ports: dict[int, int]) -> None:
    chance = random.Random(1)
    clients = [str(ip_address(chance.randbytes(size))) for size in (4, 16) * 25]
    for old, new in ports.items():
        pages = [click(old, {}, client=client) for client in clients]
        assert len(set(pages)) > 1
        assert [click(new, {}, client=client) for client in clients] == pages


def test_addresses_get_the_servers_of_balance_source(
    shops: dict[str, str], start_mesh: StartMesh, tmp_path: Path
) -> None:
    gone = f"127.0.0.1:{free_port()}"
    others = "".join(
        f" server {word} {gone} weight 3 {word} inter 50ms fall 1\n"
        for word in ("check", "disabled", "backup")
    )
    sections = {
        free_port(): f" balance source\n{others}"
        + "".join(
            f" server {name} {at} weight {weight} inter 1m\n"
            for (name, at), weight in zip(shops.items(), weights, strict=True)
        )
        + " http-request return status 200 content-type a/b string wait if { nbsrv gt 3 }\n"
        + " timeout check 1m"
        for weights in WEIGHTS
    }
    config = start_haproxy(sections, tmp_path, "accept-proxy")
    wait_until(lambda: all(click(p, {}, client="::1") != "wait" for p in sections), "one is down")
    config.write_text(re.sub("http-request.*", "", config.read_text()))
    compare_hashes(start_imported(config, start_mesh)[1])


def test_addresses_get_the_servers_of_ip_hash(
    shops: dict[str, str], start_mesh: StartMesh, tmp_path: Path
) -> None:
    gone, text = f"127.0.0.1:{free_port()}", ""
    for weights, other in zip(WEIGHTS, ("", "weight=3 down", "weight=30"), strict=True):
        servers = [
            f"server {at} weight={n};" for at, n in zip(shops.values(), weights, strict=True)
        ]
        servers.insert(1, other and f"server {gone} {other};")
        port = free_port()
        text += f"""upstream u{port} {{ ip_hash; {" ".join(servers)} }}
            server {{ listen 127.0.0.1:{port} proxy_protocol;
                set_real_ip_from 127.0.0.1; real_ip_header proxy_protocol;
                location / {{ proxy_pass http://u{port}; }} }}\n"""
    start([nginx_with(text, "old", tmp_path, port)])
    compare_hashes(start_imported(tmp_path / "old" / "nginx.conf", start_mesh)[1])


def test_users_stay_logged_in_from_nginxs_consistent_hash_and_back(
    shops: dict[str, str], start_mesh: StartMesh, tmp_path: Path
) -> None:
    gone, text = f"127.0.0.1:{free_port()}", ""
    keys = ("$remote_addr", "$binary_remote_addr", "$arg_room")
    for key, weights, other in zip(keys, WEIGHTS, ("backup", "down", "weight=30"), strict=True):
        servers = [
            f"server {at} weight={n};" for at, n in zip(shops.values(), weights, strict=True)
        ]
        servers[0] = servers[0].replace(":", ":0")  # The ring depends on the spelling.
        port = free_port()
        text += f"""upstream u{port} {{
                {" ".join(servers)} server {gone} {other}; hash {key} consistent; }}
            server {{ listen 127.0.0.1:{port} proxy_protocol;
                set_real_ip_from 127.0.0.1; real_ip_header proxy_protocol;
                location / {{ proxy_pass http://u{port}; }} }}\n"""
    start([nginx_with(text, "old", tmp_path, port)])
    chance = random.Random(1)
    for old, new in start_imported(tmp_path / "old" / "nginx.conf", start_mesh)[1].items():
        users: dict[str, dict[str, str]] = {}
        for here, there, newcomers in ((old, new, 90), (new, old, 30)):
            for size in (4, 16) * (newcomers // 2):
                at = str(ip_address(chance.randbytes(size)))
                click(here, users.setdefault(at, {}), f"/login?room=%41{at}", client=at)
            pages = {click(there, jar, f"/?room=%41{at}", client=at) for at, jar in users.items()}
            assert len(pages) > 1
            assert pages <= {"s1 in", "s2 in", "s3 in"}


def test_a_cluster_follows_a_replaced_cookie_and_warns_of_unknown_names(
    shops: dict[str, str], start_mesh: StartMesh
) -> None:
    backends = ", ".join(f'{{ name = "{name}", address = "{at}" }}' for name, at in shops.items())
    tables = Tables(
        '[[listener]]\nname = "web"\nbind = "0.0.0.0:80"\npool = "app"\n[pool.app]\n'
        'sticky = [{ by = "cookie" }]\nhealth.timeout = "1m"\n'
        f'old_proxy = {{ cookie = "SRV" }}\nbackend = [{backends}]\n'
    )
    mesh, jar = start_mesh(tables=tables.tables, size=2, workers=1), {}
    port = tables.ports(mesh, 80)[0]
    for name in shops:  # The other node reaches the former backend, which must not prevent this.
        jar["SRV"] = name
        assert click(port, jar) == click(port, jar) == f"{name} out"

    def is_warned() -> bool:
        click(port, {"SRV": "web1", "ID": secrets.token_hex(8)})
        return "SRV names no backend" in str(mesh.nodes[0].ask("/v1/findings")[1])

    wait_until(is_warned, "a finding names the cookie")


def start_node(shops: dict[str, str], start_mesh: StartMesh, ttl: str) -> tuple[Node, int]:
    backends = ", ".join(f'{{ name = "{name}", address = "{at}" }}' for name, at in shops.items())
    tables = Tables(
        f'[[listener]]\nname = "web"\nbind = "0.0.0.0:80"\npool = "app"\n[pool.app]\n'
        f'sticky = [{{ by = "app-cookie", name = "ID", ttl = "{ttl}" }},'
        f' {{ by = "path", name = "id", ttl = "{ttl}" }}]\nhealth.timeout = "1m"\n'
        f'old_proxy = {{ cookie = "ID", part = "suffix" }}\nbackend = [{backends}]\n'
    )
    mesh = start_mesh(tables=tables.tables, size=1, workers=1)
    return mesh.nodes[0], tables.ports(mesh, 80)[0]


def test_a_name_undoes_no_unpin_and_no_move(shops: dict[str, str], start_mesh: StartMesh) -> None:
    node, port = start_node(shops, start_mesh, "1h")
    users = [{"ID": f"{number}.s1"} for number in range(30)]
    assert {click(port, jar) for jar in users} == {"s1 out"}
    for jar in users[:20]:
        assert node.ask(f"/v1/pins?pool=app&key={jar['ID']}", method="DELETE")[0] == 200
    assert {click(port, jar) for jar in users[:20]} != {"s1 out"}

    assert meshlb(node, "drain", "s1").returncode == 0
    assert click(port, {"ID": "early.s1"}) == click(port, {}, "/;id=link.s1") == "s1 out"
    moved = meshlb(node, "drain", "s1", "--wait", "--timeout", "1s", "--move", "1s")
    assert moved.returncode == 0, moved
    assert click(port, {"ID": "late.s1"}) != "s1 out"
    assert meshlb(node, "ready", "s1").returncode == 0
    assert {click(port, jar) for jar in users} == {"s2 out", "s3 out"}


def test_new_names_do_not_prolong_a_drain_for_ever(
    shops: dict[str, str], start_mesh: StartMesh
) -> None:
    node, port = start_node(shops, start_mesh, "1s")
    assert meshlb(node, "drain", "s1").returncode == 0
    wait_until(lambda: click(port, {"ID": f"{secrets.token_hex()}.s1"}) != "s1 out", "s1 is closed")
    assert meshlb(node, "drain", "s1", "--wait").returncode == 0
