"""Runs each configuration of `docs/common-jobs.md` in real nodes, and checks that it does its job.

Where the old proxy can be had, it runs as the section has it, before the same servers. The login,
gRPC and the Ingress are run by `test_logins.py`, `test_grpc.py` and `test_ingress_affinity.py`.
"""

import asyncio
import json
import re
import ssl
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import bcrypt
import httpx
import pytest
from redis import Redis
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidProxyStatus

from meshlb.config import parse
from tests.fakes.certificates import Authority
from tests.fakes.soap import CLIENT_ID, element
from tests.peers.affinity.soap_client import SoapClient
from tests.peers.affinity.websocket_client import StickyClient
from tests.peers.backends.websocket import PATIENT, PROTOCOLS
from tests.peers.conftest import StartBackends, StartMesh
from tests.peers.harness import backends, socketio
from tests.peers.harness.backends import Backend, python_backend, require, tool
from tests.peers.harness.child import wait_until
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret, replace_in_file
from tests.peers.harness.operating import start_behind
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import (
    COMING_FROM,
    PAGE,
    RECIPE_DETAILS,
    VISITS,
    Recipe,
    Tables,
    Visitor,
    code,
    code_blocks,
    put,
    two_servers,
)
from tests.peers.harness.shops import shop
from tests.peers.harness.socketio import SocketIOClients

PASSWORD = "open-sesame"
INTERNET_PROXY = "An Internet proxy for appliances"
SOCKET_IO = "Socket.IO on several servers"

TINYPROXY = """
Listen 127.0.0.1
Port {port}
LogLevel Connect
"""


def sources(count: int) -> list[str]:
    """That many addresses of clients, each in a network of its own."""
    return [f"127.0.{number}.1" for number in range(1, count + 1)]


def private_file(path: Path, text: str) -> str:
    path.touch(mode=0o600)
    path.write_text(f"{text}\n")
    return str(path)


def redis_password(folder: Path) -> dict[str, str]:
    """Write the password file, and return its place for a recipe."""
    return {"/etc/meshlb/redis-password": private_file(folder / "password", PASSWORD)}


def test_every_job_is_in_the_table_and_is_named_by_a_test() -> None:
    page = PAGE.read_text("utf-8")
    jobs = re.findall(r"(?m)^## (.+)$", page)
    assert jobs == re.findall(r"(?m)^\| \[(.+?)\]\(#", page)
    tests = "".join(
        file.read_text("utf-8") for file in Path(__file__).parents[1].rglob("test_*.py")
    )
    assert [job for job in jobs if f'"{job}"' not in tests] == []


def test_every_file_is_valid_without_the_tables_that_tests_add(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    for name in ("site", "control"):
        authority.sign(name)
    for name in ("control-ca.pem", "devices-ca.pem"):
        (tmp_path / name).write_bytes(authority.ca.read_bytes())
    for name, text in {"secret": new_secret(), "redis-password": PASSWORD, "users": "a:!"}.items():
        private_file(tmp_path / name, text)
    for name in ("index.html", "closed.html"):
        (tmp_path / name).write_text("<p>A page")
    files = re.findall(r"(?s)```toml\n(.*?)```", PAGE.read_text("utf-8"))
    assert files
    for text in files:
        here = re.sub("/etc/meshlb|/var/lib/meshlb|/srv/site", str(tmp_path), text)
        assert parse(here, directory=tmp_path).listeners


# Web sites ---------------------------------------------------------------------------------


def test_a_browser_is_sent_to_https_and_keeps_its_backend_until_that_dies(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    authority = Authority(tmp_path)
    authority.sign("site", names=("localhost",))
    servers = start_backends("plain", 2)
    places = {**two_servers("10.0.1.{}:9001", servers), "/etc/meshlb": tmp_path}
    recipe = Recipe("A site with HTTPS", places)
    mesh = recipe.alone(tmp_path)
    mesh.start()
    (plain,), (secure,) = recipe.ports(mesh, 80), recipe.ports(mesh, 443)
    trust = ssl.create_default_context(cafile=authority.ca)
    url = f"https://localhost:{secure}/"
    with httpx.Client(verify=trust, http2=True, timeout=60) as browser:
        moved = browser.get(f"http://127.0.0.1:{plain}/a?b", headers={"Host": "shop.example"})
        assert (moved.status_code, moved.headers["Location"]) == (308, "https://shop.example/a?b")
        assert browser.get(url).http_version == "HTTP/2"
        (name,) = {browser.get(url).headers["X-Backend"] for _ in range(VISITS)}
        other, used = sorted(servers, key=lambda server: server.name == name)
        used.kill()
        assert browser.get(url).headers["X-Backend"] == other.name


def test_during_maintenance_only_staff_reach_the_hosts(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    servers, office, page = start_backends("plain", 2), "127.0.9.1", tmp_path / "closed.html"
    page.write_text("Back at noon.")
    places = {**two_servers("10.0.1.{}:9001", servers), "10.0.0.0/8": office, "closed.html": page}
    recipe = Recipe("Maintenance with an exception for staff", places)
    mesh = recipe.alone(tmp_path)
    mesh.start()
    (port,) = recipe.ports(mesh, 80)
    with httpx.Client(transport=httpx.HTTPTransport(local_address=office), timeout=60) as staff:
        for host, server in zip(("shop.example", "blog.example"), servers, strict=True):
            request = {"url": f"http://127.0.0.1:{port}/", "headers": {"Host": host}}
            refused = httpx.get(**request, timeout=60)
            assert (refused.status_code, refused.text) == (503, "Back at noon.")
            assert staff.get(**request).headers["X-Backend"] == server.name


def test_a_single_page_application_gets_its_files_and_its_api(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    site, script = tmp_path / "site", "start();\n" * 500
    site.mkdir()
    (site / "index.html").write_text("the page")
    (site / "app.js").write_text(script)
    places = {**two_servers("10.0.1.{}:9001", start_backends("plain", 2)), "/srv/site": site}
    recipe = Recipe("Static files and an API", places)
    mesh = recipe.alone(tmp_path)
    mesh.start()
    (port,) = recipe.ports(mesh, 80)
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60) as browser:
        assert browser.get("/").text == browser.get("/orders/7").text == "the page"
        file = browser.get("/app.js", headers={"Accept-Encoding": "gzip"})
        assert (file.text, file.headers["Content-Encoding"]) == (script, "gzip")
        assert browser.get("/api/request?a=1").json()["target"] == "/request?a=1"


# A session store ---------------------------------------------------------------------------


def test_both_backends_know_a_login_and_it_outlives_the_one_that_made_it(tmp_path: Path) -> None:
    store = f"127.0.0.1:{free_port()}"
    in_shops = {"PASSWORD": PASSWORD, "mesh.internal:6379": store}
    servers = [shop("Express", name, tmp_path, in_shops) for name in ("s1", "s2")]
    places = (
        two_servers("10.0.1.{}:9001", servers) | redis_password(tmp_path) | {"0.0.0.0:6379": store}
    )
    recipe = Recipe("A session store", places)
    mesh = recipe.alone(tmp_path)
    mesh.start()
    start_behind(mesh, servers)
    (port,) = recipe.ports(mesh, 80)
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60) as browser:
        first = browser.get("/login/ann").json()["backend"]
        pages = [browser.get("/").json() for _ in range(VISITS)]
        assert {(page["backend"], page["user"]) for page in pages} == {("s1", "ann"), ("s2", "ann")}
        next(server for server in servers if server.name == first).kill()
        assert [browser.get("/").json()["user"] for _ in range(2)] == ["ann", "ann"]


# Dynatrace Managed -------------------------------------------------------------------------


def test_a_monitoring_cluster_reaches_its_control_centre_through_one_proxy_or_none(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    authority = Authority(tmp_path)
    here = authority.sign("control", names=("control.example",))
    there = authority.sign("centre", names=("control.example", "localhost"))
    files = ("--cert", str(there.cert), "--key", str(there.key))
    centres = [python_backend("websocket", name, tmp_path, *files) for name in ("c1", "c2")]
    proxies = [forward_proxy(name, tmp_path) for name in ("squid-1", "squid-2")]
    backends.start([*centres, *proxies])
    _, balancing, direct = code_blocks(INTERNET_PROXY, "toml")
    places = {
        **two_servers("10.0.1.{}:3128", proxies),
        **two_servers("10.0.2.{}:443", centres),
        "/etc/meshlb/control-ca.pem": authority.ca,
        "/etc/meshlb/control.pem": here.cert,
        "/etc/meshlb/control.key": here.key,
    }
    recipe = Tables(put(balancing + direct, places))
    mesh = start_mesh(tables=recipe.tables, size=2)
    trust = ssl.create_default_context(cafile=authority.ca)

    async def call(source: str, host: str, port: int, proxy: str | None) -> str:
        """Who answers a node of the monitoring cluster."""
        options: dict[str, Any] = {"ssl": trust, "proxy": proxy, "local_addr": (source, 0)}
        options |= {"subprotocols": PROTOCOLS, **PATIENT}
        if proxy is None:
            options["host"] = "127.0.0.1"
        async with connect(f"wss://{host}:{port}/echo", **options) as control:
            assert control.response is not None
            await control.send("status")
            assert await control.recv() == "status"
            return control.response.headers["Server"]

    async def call_often() -> None:
        for source in sources(8):
            for port in recipe.ports(mesh, 3128) * 2:
                await call(source, "localhost", centres[0].port, f"http://127.0.0.1:{port}")
            answers = {
                await call(source, "control.example", port, None)
                for port in recipe.ports(mesh, 443) * 2
            }
            assert len(answers) == 1

    asyncio.run(call_often())
    for proxy in proxies:
        clients = [
            each for each in sources(8) if pinned(mesh.nodes[0], "proxies", each) == proxy.name
        ]
        assert clients
        assert proxy.output().count(": CONNECT localhost:") == 4 * len(clients)


def forward_proxy(name: str, root: Path) -> Backend:
    require("tinyproxy")
    folder, port = root / name, free_port()
    folder.mkdir()
    config = folder / "tinyproxy.conf"
    config.write_text(TINYPROXY.format(port=port))
    return Backend(name, [tool("tinyproxy"), "-d", "-c", str(config)], folder, port)


def pinned(node: Node, pool: str, key: str) -> str:
    """The backend that a key is pinned to, as that node knows it."""
    status, answer = node.ask(f"/v1/explain?pool={pool}&key={key}")
    assert status == 200, answer
    return str(answer["backend"])


# HAProxy -----------------------------------------------------------------------------------


def test_websockets_come_back_by_cookie_as_with_haproxy(
    start_backends: StartBackends, start_mesh: StartMesh, tmp_path: Path
) -> None:
    servers = start_backends("echo", 2)
    places = two_servers("10.0.1.{}:9001", servers)
    old = haproxy(
        put(code("Sticky WebSockets in HAProxy", "haproxy", RECIPE_DETAILS), places), tmp_path
    )
    recipe = Recipe("Sticky WebSockets", places)
    mesh = start_mesh(tables=recipe.tables, size=2)

    for first, ports in ((0, [old.port]), (100, recipe.ports(mesh, 80))):
        clients = [StickyClient(number, ports, {}) for number in range(first, first + 10)]
        asyncio.run(drop_and_return(clients))
        assert {len(set(client.backends)) for client in clients} == {1}
        assert {client.backends[0] for client in clients} == {"s1", "s2"}
        assert {tuple(client.visits) for client in clients} == {tuple(range(1, VISITS + 1))}

    # HAProxy believes whoever names a server.
    forged = {"Cookie": "SRV=s2"}
    assert {asyncio.run(fetch(old.port, fields=forged)).backend for _ in range(4)} == {"s2"}
    (port, _) = recipe.ports(mesh, 80)
    assert {asyncio.run(fetch(port, fields=forged)).backend for _ in range(4)} == {"s1", "s2"}


async def drop_and_return(clients: Sequence[StickyClient]) -> None:
    async with asyncio.TaskGroup() as group:
        for client in clients:
            group.create_task(client.drop_and_return(VISITS))


def test_all_clients_of_a_room_reach_one_server_through_any_node(
    start_backends: StartBackends, start_mesh: StartMesh
) -> None:
    recipe = Recipe(
        "One server for each room", two_servers("10.0.1.{}:9001", start_backends("plain", 2))
    )
    ports = recipe.ports(start_mesh(tables=recipe.tables, size=2), 80)
    with httpx.Client(timeout=60) as client:
        for room in range(VISITS):
            urls = [f"http://127.0.0.1:{port}/?room={room}" for port in ports * 2]
            assert len({client.get(url).headers["X-Backend"] for url in urls}) == 1


def test_an_api_client_keeps_its_server_until_its_session_is_released(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    recipe = Recipe("API clients", two_servers("10.0.1.{}:9001", start_backends("plain", 2)))
    mesh = recipe.alone(tmp_path)
    mesh.start()
    (node,) = mesh.nodes
    (port,) = recipe.ports(mesh, 80)
    url = f"http://127.0.0.1:{port}/"
    with httpx.Client(headers={"X-Session-Id": "job-7"}, timeout=60) as client:
        assert len({client.get(url).headers["X-Backend"] for _ in range(VISITS)}) == 1
    assert len(node.pins()) == 1
    status, answer = node.ask("/v1/pins?pool=app&key=job-7", method="DELETE")
    assert status == 200, answer
    assert node.pins() == {}


def haproxy(text: str, root: Path) -> Backend:
    """HAProxy as a section has it, started."""
    require("haproxy")
    folder, port = root / "haproxy", free_port()
    folder.mkdir()
    config = folder / "haproxy.cfg"
    config.write_text(put(text, {"bind :80": f"bind 127.0.0.1:{port}"}))
    proxy = Backend("haproxy", [tool("haproxy"), "-db", "-f", str(config)], folder, port)
    backends.start([proxy])
    return proxy


# Huawei ELB, AWS ALB and NLB ---------------------------------------------------------------


def visitors(network: int) -> list[Visitor]:
    """Several of each kind."""
    return [
        Visitor(f"127.{network}.{number}.1", port, keeps)
        for number in range(6)
        for port, keeps in ((1883, ""), (80, "MESHLB"), (80, "JSESSIONID"))
    ]


def test_durations_are_renewed_by_use_and_run_out_without(
    start_backends: StartBackends, start_mesh: StartMesh
) -> None:
    recipe = Recipe(
        "Stickiness as in a cloud", two_servers("10.0.1.{}:9001", start_backends("plain", 2))
    )
    mesh = start_mesh(tables=recipe.tables, size=2)
    ports = {port: recipe.ports(mesh, port) for port in (80, 1883)}

    def visit(those: Sequence[Visitor]) -> list[str]:
        async def all_at_once() -> list[str]:
            return await asyncio.gather(*(each.visit(ports[each.port]) for each in those))

        return asyncio.run(all_at_once())

    regulars = visitors(1)
    servers = visit(regulars)
    assert all(visit(regulars) == servers for _ in range(VISITS))
    answered = {(each.port, server) for each, server in zip(regulars, servers, strict=True)}
    assert answered == {(port, server) for port in ports for server in ("s1", "s2")}

    for node in mesh.nodes:
        replace_in_file(node, ('"20m"', '"3s"'), ('"1d"', '"3s"'))
        assert node.ask("/v1/reload", method="POST")[0] == 200
    newcomers = visitors(2)[:3]
    visit(newcomers)

    def ages() -> dict[str, float]:
        """By key, how long ago the pins were made that have up to three seconds left."""
        return {
            pin["key"]: (datetime.now(UTC) - datetime.fromisoformat(pin["made_at"])).total_seconds()
            for pool in ("by-address", "by-cookie")
            for pin in mesh.nodes[0].ask(f"/v1/pins?pool={pool}")[1]["pins"]
            if 0 < pin["expires_in_s"] <= 3
        }

    renewed: set[str] = set()

    def are_renewed() -> bool:
        visit(newcomers)
        renewed.update(key for key, age in ages().items() if age > 4)
        return len(renewed) >= len(newcomers)  # Whoever paused for too long has a second one.

    wait_until(are_renewed, "who comes again and again is remembered for longer")
    wait_until(lambda: not ages(), "who stays away is forgotten")


# nginx -------------------------------------------------------------------------------------


def test_an_address_leads_to_one_server_as_with_ip_hash(
    start_backends: StartBackends, start_mesh: StartMesh, tmp_path: Path
) -> None:
    places = two_servers("10.0.1.{}:9001", start_backends("plain", 2))
    port = free_port()
    text = put(
        code("Stickiness by address in nginx", "nginx", RECIPE_DETAILS),
        {**places, "listen 80": f"listen 127.0.0.1:{port}"},
    )
    old = backends.nginx_with(text, "old", tmp_path, port)
    backends.start([old])
    recipe = Recipe("Stickiness by address", places)
    mesh = start_mesh(tables=recipe.tables, size=2)
    networks, neighbours = sources(32), [f"127.0.0.{number}" for number in range(2, 34)]

    async def answers(ports: Sequence[int], clients: Sequence[str]) -> list[str]:
        """The server of each client, which has to be the same at every port."""
        found = []
        for client in clients:
            asked = [await fetch(port, source=client) for port in ports * 2]
            (server,) = {response.backend for response in asked}
            found.append(server)
        return found

    for ports in ([old.port], recipe.ports(mesh, 80)):
        assert set(asyncio.run(answers(ports, networks))) == {"s1", "s2"}
    # Neighbours are one client to nginx, and many here.
    assert len(set(asyncio.run(answers([old.port], neighbours)))) == 1
    assert set(asyncio.run(answers(recipe.ports(mesh, 80), neighbours))) == {"s1", "s2"}


# Socket.IO with Redis ----------------------------------------------------------------------


@pytest.mark.parametrize(("has_cookies", "broker"), [(True, "redis"), (False, "nodes")])
def test_socketio_clients_keep_their_server_and_hear_those_of_the_other(
    start_mesh: StartMesh, tmp_path: Path, has_cookies: bool, broker: str
) -> None:
    socketio.install()
    servers = [chat_server(name, tmp_path) for name in ("io-1", "io-2")]
    recipe = Recipe(SOCKET_IO, two_servers("10.0.1.{}:3000", servers) | redis_password(tmp_path))
    mesh = start_mesh(tables=recipe.tables, size=2)
    if broker == "nodes":
        brokers = recipe.ports(mesh, 6379)
    else:
        brokers = [backends.start_redis(tmp_path, "--requirepass", PASSWORD)] * 2
    (tmp_path / "node_modules").symlink_to(socketio.FOLDER / "node_modules")
    for server, port in zip(servers, brokers, strict=True):
        places = {"PASSWORD": PASSWORD, "mesh.internal:6379": f"127.0.0.1:{port}"}
        (server.folder / "server.mjs").write_text(
            f"import {{ serve }} from {json.dumps(str(socketio.FOLDER / 'chat.mjs'))};\n"
            + put(code(SOCKET_IO, "js"), places)
            + "serve(io, process.argv[2], process.argv[3]);\n"
        )
    start_behind(mesh, servers)

    with SocketIOClients(recipe.ports(mesh, 80), 12, cookies=has_cookies) as clients:
        welcomes = clients.wait_for("welcome")
        clients.wait_for("upgrade")
        answers = clients.say(since=0)
        assert clients.of("connect_error", "disconnect") == []
        assert all(answers[n]["backend"] == welcomes[n]["backend"] for n in answers)
        everywhere = {(n, name) for n in answers for name in ("io-1", "io-2")}
        wait_until(
            lambda: (
                everywhere <= {(said["client"], said["backend"]) for said in clients.of("said")}
            ),
            "everybody has heard what was said at each server",
        )


def chat_server(name: str, folder: Path) -> Backend:
    port = free_port()
    own = folder / name
    own.mkdir()
    return Backend(name, [tool("node"), str(own / "server.mjs"), name, str(port)], own, port)


# Squid or tinyproxy ------------------------------------------------------------------------


def test_an_appliance_goes_out_with_its_password_as_with_tinyproxy(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    authority = Authority(tmp_path)
    files = authority.sign("centre", names=("localhost",))
    centre = python_backend(
        "websocket", "c1", tmp_path, "--cert", str(files.cert), "--key", str(files.key)
    )
    hashed = bcrypt.hashpw(b"open-sesame", bcrypt.gensalt(4)).decode()
    (tmp_path / "users").write_text(f"appliance:{hashed}\n")
    (tmp_path / "hosts").write_text("^localhost$\n")
    old = tinyproxy(
        put(
            code("Squid or tinyproxy", "tinyproxy", COMING_FROM),
            {"443": centre.port, "/etc/tinyproxy/hosts": tmp_path / "hosts"},
        ),
        tmp_path,
    )
    backends.start([centre, old])
    here = f'"localhost:{centre.port}", "127.0.0.1:{centre.port}"'
    places = {'".control.example:443"': here, "/etc/meshlb/users": tmp_path / "users"}
    recipe = Tables(put(code_blocks(INTERNET_PROXY, "toml")[0], places))
    mesh = start_mesh(tables=recipe.tables, size=2)
    trust = ssl.create_default_context(cafile=authority.ca)

    async def call(proxy: str, port: int) -> str:
        options: dict[str, Any] = {
            "ssl": trust,
            "proxy": proxy,
            "subprotocols": PROTOCOLS,
            **PATIENT,
        }
        async with connect(f"wss://localhost:{port}/echo", **options) as control:
            await control.send("status")
            return str(await control.recv())

    for port in (old.port, *recipe.ports(mesh, 3128)):
        proxy = f"127.0.0.1:{port}"
        assert asyncio.run(call(f"http://appliance:open-sesame@{proxy}", centre.port)) == "status"
        with pytest.raises(InvalidProxyStatus):
            asyncio.run(call(f"http://appliance:sesame@{proxy}", centre.port))
        with pytest.raises(InvalidProxyStatus):
            asyncio.run(call(f"http://appliance:open-sesame@{proxy}", old.port))


def tinyproxy(text: str, root: Path) -> Backend:
    """Tinyproxy as a section has it."""
    require("tinyproxy")
    folder, port = root / "tinyproxy", free_port()
    folder.mkdir()
    config = folder / "tinyproxy.conf"
    config.write_text(put(text, {"Port 3128": f"Listen 127.0.0.1\nPort {port}"}))
    return Backend("tinyproxy", [tool("tinyproxy"), "-d", "-c", str(config)], folder, port)


# WSO2 --------------------------------------------------------------------------------------


def soap_cluster(services: Sequence[Backend], folder: Path) -> tuple[Recipe, Mesh]:
    """Start three nodes with the page's own `[node]` and `[cluster]`."""
    mesh = Mesh(folder, Plan())
    places = two_servers("10.0.1.{}:9763", services) | redis_password(folder)
    places["/etc/meshlb/secret"] = private_file(folder / "secret", new_secret())
    for number, node in enumerate(mesh.nodes, start=1):
        places[f"10.0.0.{number}:7946"] = node.cluster_address
    recipe = Recipe("A cluster for SOAP services", places)
    for node in mesh.nodes:
        own = {
            "lb-1": node.name,
            "/var/lib/meshlb": node.folder / "state",
            f'bind = "{mesh.nodes[0].cluster_address}"': f'bind = "{node.cluster_address}"',
        }
        admin = f'[admin]\nbind = "127.0.0.1:{node.admin_port}"\n'
        node.config.write_text(put(recipe.tables(node), own) + admin)
    mesh.start_voting()
    return recipe, mesh


def test_three_types_of_session_keep_their_service_and_their_state_after_a_node_has_died(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    recipe, mesh = soap_cluster(start_backends("soap", 2), tmp_path)
    ports = recipe.ports(mesh, 8280)
    callers = {element(CLIENT_ID, f"client-{number}"): SoapClient(ports) for number in range(32)}
    anonymous = SoapClient(ports)
    services = [caller.count(name)[0] for name, caller in callers.items()]
    assert set(services) == {"s1", "s2"}
    service, _ = anonymous.count()
    console = {"Cookie": "JSESSIONID=of-a-console"}
    asyncio.run(fetch(ports[0], fields=console))
    before = pinned(mesh.nodes[1], "services", "of-a-console")
    first, _, last = recipe.ports(mesh, 6379)
    with Redis("127.0.0.1", first, password=PASSWORD) as store:
        store.set("session:of-a-console", "ann")

    mesh.nodes[0].kill()
    with Redis("127.0.0.1", last, password=PASSWORD) as store:
        assert store.get("session:of-a-console") == b"ann"
    ports = recipe.ports(mesh, 8280)
    for caller in (anonymous, *callers.values()):
        caller.ports = ports
    for calls in range(2, 5):
        assert [caller.count(name) for name, caller in callers.items()] == [
            (service, calls) for service in services
        ]
        assert anonymous.count() == (service, calls)
    asyncio.run(fetch(ports[0], fields=console))
    assert pinned(mesh.nodes[1], "services", "of-a-console") == before
