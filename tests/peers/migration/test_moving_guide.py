"""Follows docs/moving.md with real HAProxy, nginx, Tomcat, PHP and Redis, and counts lost logins.

`pytest -s` prints a row for each way to move.
"""

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest

from tests.peers.conftest import StartMesh
from tests.peers.harness.backends import (
    Backend,
    accepts,
    nginx_with,
    require,
    start,
    start_redis,
    tool,
)
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.commands import command, meshlb
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import Tables, code_blocks, put
from tests.peers.harness.shoppers import BACK, BOTH, MOVE, USERS, Browser, Shoppers
from tests.peers.harness.tomcat import tomcat

PAGE = REPOSITORY / "docs" / "moving.md"

JSP = """<%@ page session="false" %><%
String name = request.getParameter("login");
HttpSession known = request.getSession(name != null);
if (name != null) known.setAttribute("user", name);
out.print(known == null ? "nobody at " + request.getLocalPort() : known.getAttribute("user"));
%>"""
PHP = """<?php
session_start(["save_handler" => "redis", "save_path" => file_get_contents(__DIR__ . "/store")]);
if (isset($_GET["login"])) $_SESSION["user"] = $_GET["login"];
$_SESSION["clicks"] = ($_SESSION["clicks"] ?? 0) + 1;
session_write_close();
echo $_SESSION["user"] ?? "nobody";
"""
HAPROXY = """
global
 stats socket ipv4@127.0.0.1:{admin} level admin
 localpeer here
defaults
 mode http
 timeout connect 1m
 timeout client 1m
 timeout server 1m
 timeout check 1m
peers own
 peer here 127.0.0.1:{peer}
frontend web
 bind 127.0.0.1:{port}
 default_backend app
backend app
"""
WITHOUT_TABLES = {
    "cookie-insert": ("cookie SERVERID insert indirect nocache", "cookie {name}"),
    "cookie-prefix": ("cookie JSESSIONID prefix", "cookie {name}"),
    "jvmRoute": ("", "\n use-server {name} if {{ req.cook(JSESSIONID) -m end .{name} }}"),
    "balance-source": ("balance source", ""),
}
"""The lines of a backend, and the end of each `server` line."""

BY_COOKIE = "\n stick on req.cook(JSESSIONID)\n stick store-response res.cook(JSESSIONID)"
TABLES = {
    "address": "stick-table type ipv6 size 1m expire 1h peers own\n stick on src",
    "session-id": f"stick-table type string size 1m expire 1h peers own{BY_COOKIE}",  # It cuts ids.
}


@pytest.fixture(scope="module")
def shops(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, int]]:
    """The ports of three engines of Tomcat, each with its own sessions, by their `jvmRoute`."""
    ports = {f"s{number}": free_port() for number in (1, 2, 3)}
    running = tomcat(tmp_path_factory.mktemp("tomcat"), {"shop.jsp": JSP}, routes=ports)
    try:
        start([running])
        wait_until(lambda: all(map(accepts, ports.values())), "all engines accept")
        for port in ports.values():
            Browser("127.0.0.1").get(port)
        yield ports
    finally:
        running.kill()


class Operator:
    """Has an old proxy at `port`, and runs the blocks of the page."""

    node: Node

    def __init__(self, folder: Path, start_mesh: StartMesh) -> None:
        self.folder, self._start_mesh = folder, start_mesh
        self.port, self._admin, self._peer = free_port(), free_port(), free_port()
        self.config = folder / "haproxy.cfg"
        self.places = {
            name: str(folder / name) for name in ("meshlb.toml", "table.txt", "move.state")
        }
        self.places["/run/haproxy/admin.sock"] = f"TCP:127.0.0.1:{self._admin}"

    def follow(self, section: str, block: int = 0) -> str:
        """Run a block, and return the output of its last command."""
        places = self.places | {"/etc/haproxy/haproxy.cfg": str(self.config)}
        for line in code_blocks(section, "sh", PAGE)[block].strip().splitlines():
            match words := [places.get(word, word) for word in line.split()]:
                case ["meshlb", "import", *_]:
                    done = command(*words[1:])
                case ["meshlb", *rest]:
                    done = meshlb(self.node, *rest)
                case _:
                    argv = ["sh", "-c", " ".join(words)]
                    done = subprocess.run(argv, capture_output=True, text=True, check=False)
            assert done.returncode == 0, done
            assert "NOT STICKY" not in done.stderr
        return done.stdout

    def start_haproxy(self, shops: dict[str, int], lines: str, end: str = "") -> Backend:
        servers = [f"server {n} 127.0.0.1:{at} {end.format(name=n)}" for n, at in shops.items()]
        return self.run_haproxy([lines, *servers])

    def run_haproxy(self, lines: list[str], *options: str) -> Backend:
        require("haproxy", "socat")
        head = HAPROXY.format(admin=self._admin, peer=self._peer, port=self.port)
        self.config.write_text(head + "".join(f" {line}\n" for line in lines))
        argv = [tool("haproxy"), "-db", "-f", str(self.config), *options]
        start([haproxy := Backend("haproxy", argv, self.folder, self.port)])
        return haproxy

    def ask_haproxy(self, order: str) -> str:
        argv = ["socat", "-t", "60", "-", f"TCP:127.0.0.1:{self._admin}"]
        return subprocess.check_output(argv, input=f"{order}\n", text=True)

    def start_nodes(self, size: int = 1, *, without: str = "") -> list[int]:
        """Return the ports of nodes with the imported file, `without` a pattern."""
        self.follow("Start a node")
        text = re.sub(without, "", (self.folder / "meshlb.toml").read_text())
        tables = Tables(put(text, {f"127.0.0.1:{self.port}": "0.0.0.0:80"}))
        mesh = self._start_mesh(tables=tables.tables, size=size)
        self.node = mesh.nodes[0]
        return tables.ports(mesh, 80)

    def move_and_go_back(self, users: Shoppers, nodes: list[int]) -> None:
        users.use([self.port, nodes[0]], BOTH, clicks=2)
        self.follow("Move the users")
        users.use(nodes, MOVE)
        users.wake_idle_users()
        users.use([self.port], BACK)
        users.wake_idle_users()


@pytest.fixture
def operator(tmp_path: Path, start_mesh: StartMesh) -> Operator:
    return Operator(tmp_path, start_mesh)


def logged_out(row: str, users: Shoppers) -> list[int]:
    counts = {phase: len(users.logged_out[phase]) for phase in (MOVE, BOTH, BACK)}
    shown = ", ".join(f"{count} {phase}" for phase, count in counts.items())
    print(f"\n{row}: logged out {shown}; {sum(users.clicks)} clicks")
    return [*counts.values()]


@pytest.mark.parametrize("row", [*WITHOUT_TABLES, "ip_hash"])
def test_cookies_and_hashes_log_nobody_out(
    row: str, shops: dict[str, int], operator: Operator
) -> None:
    if row == "ip_hash":
        servers = "".join(f"server 127.0.0.1:{port};" for port in shops.values())
        http = f"""upstream app {{ ip_hash; {servers} }}
            server {{ listen 127.0.0.1:{operator.port};
                location / {{ proxy_pass http://app; }} }}"""
        start([nginx_with(http, "old", operator.folder, operator.port)])
        operator.config = operator.folder / "old" / "nginx.conf"
    else:
        operator.start_haproxy(shops, *WITHOUT_TABLES[row])
    nodes = operator.start_nodes()
    with Shoppers(operator.port) as users:
        operator.move_and_go_back(users, nodes)
    assert logged_out(row, users) == [0, 0, 0]


def test_a_move_without_old_proxy_logs_many_out(shops: dict[str, int], operator: Operator) -> None:
    operator.start_haproxy(shops, *WITHOUT_TABLES["cookie-insert"])
    nodes = operator.start_nodes(without=r"(?m)^old_proxy.*|^\[pool.app.old_proxy\][^[]*")
    with Shoppers(operator.port) as users:
        operator.move_and_go_back(users, nodes)
    assert min(logged_out("control", users)) > USERS // 30


@pytest.mark.parametrize("key", TABLES)
def test_a_stick_table_with_the_cookie_logs_nobody_out(
    key: str, shops: dict[str, int], operator: Operator
) -> None:
    before = operator.start_haproxy(shops, TABLES[key])
    users = Shoppers(operator.port)
    cookie, server = code_blocks("Stick tables", "haproxy", PAGE)[0].splitlines()
    servers = [put(server, {"s1": n, "10.0.0.1:8080": f"127.0.0.1:{p}"}) for n, p in shops.items()]
    size = operator.ask_haproxy("show table")
    # HAProxy hands its tables over only once it has stopped waiting for those of other peers.
    settled = re.compile(r"id=own .*flags=0x\w*[37bf] ")
    wait_until(lambda: settled.search(operator.ask_haproxy("show peers")), "HAProxy has settled")
    operator.run_haproxy([TABLES[key], cookie, *servers], "-sf", str(before.pid))
    wait_until(lambda: not before.is_running, "the old process has ended")
    wait_until(lambda: operator.ask_haproxy("show table") == size, "the new one has the table")
    nodes = operator.start_nodes(2)
    with users:
        operator.follow("Stick tables")
        operator.move_and_go_back(users, nodes)
    assert logged_out(f"table by {key}, with the cookie", users) == [0, 0, 0]


@pytest.mark.parametrize("key", TABLES)
def test_a_stick_table_alone_keeps_all_who_logged_in_before_it_was_loaded(
    key: str, shops: dict[str, int], operator: Operator
) -> None:
    operator.start_haproxy(shops, TABLES[key])
    nodes = operator.start_nodes()
    with Shoppers(operator.port) as users:
        with users.copying():
            operator.follow("Stick tables")
        operator.move_and_go_back(users, nodes)
    logged_out(f"table by {key}, alone", users)
    assert users.lost_though_copied == []


@pytest.mark.parametrize("applications", ["running", "stopped"])
def test_a_switch_from_redis_and_back_keeps_all_who_logged_in_before_a_pass(
    applications: str, operator: Operator, start_values: StartMesh, tmp_path: Path
) -> None:
    def point_at(port: int | None) -> None:
        (tmp_path / "next").write_text(f"tcp://127.0.0.1:{port}")
        (tmp_path / "next").replace(tmp_path / "store")

    require("php")
    if b"redis" not in subprocess.check_output(["php", "-m"]):
        pytest.skip("php-redis is not installed")
    redis, mesh = start_redis(tmp_path), start_values(size=1)
    operator.node = mesh.nodes[0]
    operator.places["redis://old.internal:6379"] = f"redis://127.0.0.1:{redis}"
    point_at(redis)
    (tmp_path / "shop.php").write_text(PHP)
    argv = [tool("php"), "-q", "-S", f"127.0.0.1:{operator.port}", str(tmp_path / "shop.php")]
    start([Backend("php", argv, tmp_path, operator.port)])
    with Shoppers(operator.port) as users:
        for block, (phase, target) in enumerate([(MOVE, mesh.plan.redis_port), (BACK, redis)]):
            users.phase = phase
            for _ in range(2):
                with users.copying():
                    operator.follow("Sessions in Redis", block)
            with users.paused() if applications == "stopped" else nullcontext():
                point_at(target)
                operator.follow("Sessions in Redis", block)
            users.use(users.ports, phase)
            users.wake_idle_users()
    counts = logged_out(f"Redis, applications {applications}", users)
    assert users.lost_though_copied == []
    assert applications == "running" or counts == [0, 0, 0]


@pytest.mark.parametrize("srvkey", ["name", "addr"])
def test_a_table_with_odd_keys_replaces_no_pin_and_undoes_no_unpin(
    srvkey: str, shops: dict[str, int], operator: Operator
) -> None:
    def pages(port: int, keys: list[str]) -> list[str]:
        return [Browser("127.0.0.1", {"ID": key}).get(port) for key in keys]

    def pin_of(key: str) -> dict:
        return operator.node.ask(f"/v1/explain?pool=app&key={key}")[1]

    def load(entry: str, *options: str) -> subprocess.CompletedProcess[str]:
        text = f"# table: app, type: string, size:9, used:1\n0x1: key=brief use=0 {entry}\n"
        return meshlb(operator.node, "restore", "-", "--haproxy-table", *options, given=text)

    table = f"stick-table type string len 20 size 1k srvkey {srvkey}\n stick on req.cook(ID)"
    operator.start_haproxy({f"web:{n}": port for n, port in shops.items()}, table, "id 7{name[5]}")
    (port,) = operator.start_nodes(without="web-(?=s2)")  # Only its address identifies this one.
    forms = ("a b", "a=b==", "a\\x41", "é", "a\tb", "x" * 19, "y" * 20, "é" * 40)
    keys = [f"{number}{form}" for form in forms for number in range(3)]
    expected = pages(operator.port, keys)
    own = pages(port, ["a", "b", "gone"])
    assert meshlb(operator.node, "unpin", "gone").returncode == 0
    for key in ("a", "b", "gone", "by-id"):
        operator.ask_haproxy(f"set table app key {key} data.server_id 73")

    assert operator.follow("Stick tables") == "pins: 25 copied, 3 kept\n"
    assert [pages(port, keys[at::3]) for at in range(3)] == [expected[at::3] for at in range(3)]
    assert pages(port, ["a", "b", "by-id"]) == [*own[:2], f"nobody at {shops['s3']}"]
    assert "backend" not in pin_of("gone")

    for entry, remedy in (("1", "show servers state"), ("1 server_key=old", "server old: ")):
        done = load(f"exp=1 server_id={entry}")
        assert (done.returncode, remedy in done.stderr) == (4, True), done
    assert "there is no pool" in load("exp=1 server_id=1", "--pool", "other").stderr
    for seconds, outcome in ((900, "copied"), (3_000, "kept")):
        done = load(f"exp={seconds}000 server_id=1 server_key=web:s1", "--json")
        assert json.loads(done.stdout)["pins"] == {outcome: 1}
        assert seconds / 2 < pin_of("brief")["expires_in_s"] < seconds * 1.5
