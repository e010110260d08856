"""Sessions that begin without a claim, at real nodes that race, crash, hang and change."""

import asyncio
import itertools
import json
import signal
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from tests.fakes.certificates import Authority
from tests.peers.conftest import StartMesh
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.background import IsOver, in_background
from tests.peers.harness.child import wait_until
from tests.peers.harness.history import RELEASES, compiled
from tests.peers.harness.http import Connection, Response, fetch
from tests.peers.harness.mesh import HEADER, Mesh, Node, Plan, new_secret
from tests.peers.harness.network import Network
from tests.peers.harness.place import LOOPBACK, Place
from tests.peers.harness.ports import free_port
from tests.peers.harness.race import Race
from tests.peers.harness.upgrades import upgrade
from tests.peers.harness.views import assert_one_answer_each, total, wait_agreed

KEYS = 2_000
LOGINS = 200
RULES = ('{ by = "app-cookie", name = "JSESSIONID" }', HEADER)
STALE_FIRST = "JSESSIONID=deleted; JSESSIONID={}"

SERVER = """
    server {{
        listen {address}:{port} backlog=4096;
        add_header X-Backend {name} always;
        location / {{ return 200; }}
        location /login {{
            add_header X-Backend {name};
            add_header Set-Cookie "JSESSIONID=$request_id; Path=/";
            return 200;
        }}
        location /draining {{ return 404; }}
        location /socket.io/ {{
            add_header X-Backend {name};
            return 200 '0{{"sid":"$request_id","upgrades":[],"pingInterval":25000}}';
        }}
        location /hub/negotiate {{ return 200 '{{"connectionToken":"$request_id"}}'; }}
    }}
"""

Sessions = dict[str, str]
"""The backend of each cookie."""

StartApp = Callable[..., Mesh]


def start_servers(root: Path, place: Place = LOOPBACK) -> list[Backend]:
    started = []
    for name in ("s1", "s2", "s3"):
        port = free_port()
        server = SERVER.format(address=place.address, port=port, name=name)
        started.append(backends.nginx_with(server, name, root, port, place))
    backends.start(started)
    return started


@pytest.fixture
def start_app(start_mesh: StartMesh, tmp_path: Path) -> StartApp:
    servers = start_servers(tmp_path)
    return lambda **options: start_mesh(backends=servers, sticky=RULES, balance="", **options)


def direct_pins(*nodes: Node) -> float:
    return sum(node.metric("meshlb_pins_direct_total") for node in nodes)


async def log_in(node: Node, count: int) -> Sessions:
    async with await Connection.open(node.door) as connection:
        responses = [await connection.request("/login") for _ in range(count)]
    return {response.cookie: response.backend for response in responses}


async def backends_at(node: Node, sessions: Sessions) -> Sessions:
    async with await Connection.open(node.door) as connection:
        return {
            cookie: (await connection.request(fields={"Cookie": cookie})).backend
            for cookie in sessions
        }


def wait_direct(nodes: Sequence[Node], run=asyncio.run) -> None:
    """Begin sessions of both kinds until each of `nodes` pins them without a claim."""
    numbers = itertools.count()

    def is_direct(node: Node) -> bool:
        before = direct_pins(node)
        run(log_in(node, 1))
        run(fetch(node.door, fields={"X-Session": f"early-{before}-{next(numbers)}-{node.pid}"}))
        return direct_pins(node) == before + 2

    for node in nodes:
        wait_until(lambda node=node: is_direct(node), f"{node.name} needs no claims")


@pytest.mark.parametrize("kind", ["plain", "workers", "tls"])
def test_a_login_is_known_at_once_at_every_node(start_app: StartApp, tmp_path: Path, kind: str):
    options = {"workers": {"workers": 2}, "tls": {"authority": Authority(tmp_path)}}
    nodes = start_app(**options.get(kind, {})).nodes
    wait_direct(nodes)
    before = direct_pins(*nodes)

    async def visit(first: Node, second: Node) -> None:
        for _ in range(LOGINS // 4):
            session = await log_in(first, 1)
            assert await backends_at(second, session) == session

    for first, second in itertools.permutations(nodes, 2):
        asyncio.run(visit(first, second))
    assert direct_pins(*nodes) > before + LOGINS
    wait_agreed(nodes)
    assert total(nodes, "conflict") == 0


def test_all_workers_know_a_login_however_its_cookie_is_sent(start_app: StartApp) -> None:
    node = start_app(workers=2).nodes[0]
    wait_direct([node])  # No other node has clients, as behind a floating address.
    for number in range(12):
        for form in ('JSESSIONID="{}"', f"JSESSIONID=old{number}; JSESSIONID={{}}", STALE_FIRST):
            ((cookie, backend),) = asyncio.run(log_in(node, 1)).items()
            session = {form.format(cookie.partition("=")[2]): backend}
            assert asyncio.run(backends_at(node, session)) == session


def test_no_worker_counts_a_request_right_after_a_login_as_new(start_app: StartApp) -> None:
    node = start_app(workers=2).nodes[0]
    wait_direct([node])

    def count(kind: str) -> float:
        return node.metric("meshlb_sticky_requests_total", session=kind)

    for _ in range(40):
        asyncio.run(backends_at(node, asyncio.run(log_in(node, 1))))
    wait_until(lambda: count("known") == 40, "all requests are counted as known")


def test_an_id_that_looks_like_any_parameter_is_known_at_once(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    rules = (*RULES, '{ by = "cookie" }')
    servers = start_servers(tmp_path)
    node = start_mesh(backends=servers, sticky=rules, balance="", workers=2).nodes[0]

    async def negotiate() -> None:
        async with await Connection.open(node.door) as connection:
            response = await connection.request("/hub/negotiate", method="POST")
        target = f"/hub?id={json.loads(response.body)['connectionToken']}"
        assert (await fetch(node.door, target)).backend == response.backend

    wait_direct([node])
    for _ in range(50):
        asyncio.run(negotiate())


def test_raced_keys_get_one_backend_while_backends_are_drained(start_app: StartApp) -> None:
    mesh = start_app()
    wait_direct(mesh.nodes)
    race = Race(lambda: mesh.doors, at_once=3)

    def keys(is_over: IsOver) -> Iterator[str]:
        for number in itertools.takewhile(lambda n: n < KEYS or not is_over(), itertools.count()):
            yield f"key-{number}"

    def go_on() -> None:
        before = direct_pins(*mesh.nodes)
        wait_until(lambda: direct_pins(*mesh.nodes) > before + 50, "keys need no claims")

    with in_background(lambda is_over: race.run(keys(is_over))):
        for node, name in zip(mesh.nodes, ("s1", "s2", "s3"), strict=True):
            for state in ("draining", "up"):
                go_on()
                path = f"/v1/pools/app/backends/{name}/state"
                assert node.ask(path, method="PUT", body={"state": state})[0] == 200
    assert len(race.answered) >= KEYS
    assert_one_answer_each(race.answered, mesh.nodes)
    assert total(mesh.nodes, "conflict") == 0


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "hung"])
def test_the_last_logins_outlast_their_node(start_app: StartApp, number: signal.Signals) -> None:
    victim, *others = start_app().nodes
    wait_direct([victim])
    before = direct_pins(victim)
    sessions = asyncio.run(log_in(victim, LOGINS))
    assert direct_pins(victim) > before
    sessions |= asyncio.run(log_in(victim, 20))
    victim.signal(number)
    for node in others:
        assert asyncio.run(backends_at(node, sessions)) == sessions


def test_the_last_logins_outlast_their_machine(tmp_path: Path) -> None:
    with Network() as network:
        servers = start_servers(tmp_path, network.host())
        hosts = [network.host() for _ in range(3)]
        plan = Plan(backends=servers, sticky=RULES, balance="", secret=new_secret())
        mesh = Mesh(tmp_path, plan, places=hosts)
        mesh.start()
        victim, *others = mesh.nodes
        clients = network.host()

        def run(coroutine):
            with clients.entered():
                return asyncio.run(coroutine)

        wait_direct([victim], run)
        sessions = run(log_in(victim, LOGINS))
        victim.signal(signal.SIGSTOP)  # Nothing more is sent, not even the end of a stream.
        network.unplug(hosts[0])
        victim.kill()
        for node in others:
            assert run(backends_at(node, sessions)) == sessions


def test_the_last_logins_outlast_the_crash_of_all_nodes(start_app: StartApp) -> None:
    mesh = start_app()
    maker, *others = mesh.nodes
    wait_direct([maker])
    sessions = asyncio.run(log_in(maker, LOGINS))
    for node in mesh.nodes:  # No node gets the time to pass on its copies.
        node.signal(signal.SIGSTOP)
    for node in mesh.nodes:
        node.kill()
    mesh.start()
    wait_agreed(mesh.nodes)
    assert asyncio.run(backends_at(others[0], sessions)) == sessions


def test_logins_outlast_an_upgrade_and_a_stop(start_app: StartApp) -> None:
    upgraded, stopped, last = start_app().nodes
    wait_direct([upgraded, stopped])
    sessions: Sessions = {}

    async def go_on(is_over: IsOver) -> None:
        while not is_over():
            response = await fetch(upgraded.door, "/login")
            sessions[response.cookie] = response.backend
            await asyncio.sleep(0.02)

    with in_background(go_on):
        upgrade(upgraded)
        wait_direct([upgraded])
    wait_direct([stopped])
    sessions |= asyncio.run(log_in(stopped, LOGINS))
    assert stopped.terminate() == 0
    for node in (upgraded, last):
        assert asyncio.run(backends_at(node, sessions)) == sessions


def test_the_last_logins_outlast_a_drain_of_all_backends(start_app: StartApp) -> None:
    maker, other, _ = start_app().nodes
    for _ in range(3):  # The pins of one turn may happen to be logged before the drain.
        wait_direct([maker])
        sessions = asyncio.run(log_in(maker, 5))
        for state in ("draining", "up"):
            for name in ("s1", "s2", "s3"):
                path = f"/v1/pools/app/backends/{name}/state"
                assert maker.ask(path, method="PUT", body={"state": state})[0] == 200
            assert asyncio.run(backends_at(other, sessions)) == sessions


def start_with_drained_node(root: Path, plan: Plan, *, has_sorry_page: bool = False) -> list[Node]:
    """Start nodes of which only the second has heard that all backends drain themselves."""
    servers = start_servers(root)
    if has_sorry_page:
        port = free_port()
        page = f"server {{ listen 127.0.0.1:{port}; add_header X-Backend sorry; return 200; }}"
        servers.append(backends.nginx_with(page, "sorry", root, port, LOOPBACK))
        backends.start(servers[-1:])
    own = {"sorry": "backup = true\nsticky = false"}
    mesh = Mesh(root, replace(plan, backends=servers, own=own, balance="", secret=new_secret()))
    drained = mesh.nodes[1]
    health = 'path = "/draining"\ndrain_status = "404"'
    drained.write_config(replace(mesh.plan, health=health), mesh.nodes)
    mesh.start()
    wait_until(lambda: [*drained.backend_states().values()].count("draining") == 3, "all drain")
    return mesh.nodes


@pytest.mark.parametrize("has_sorry_page", [False, True], ids=["refusal", "sorry"])
@pytest.mark.parametrize("workers", [0, 2])
def test_a_node_whose_backends_all_drain_serves_the_latest_sessions(
    tmp_path: Path, workers: int, has_sorry_page: bool
) -> None:
    plan = Plan(sticky=(*RULES, '{ by = "cookie" }'), workers=workers)
    maker, drained, _ = start_with_drained_node(tmp_path, plan, has_sorry_page=has_sorry_page)

    async def assert_same(first: Response, target: str, fields: dict[str, str]) -> None:
        assert (await fetch(drained.door, target, fields=fields)).backend == first.backend

    async def visit(number: int) -> None:
        for form in ("JSESSIONID={}", STALE_FIRST):
            login = await fetch(maker.door, "/login")
            await assert_same(login, "/", {"Cookie": form.format(login.cookie.partition("=")[2])})
        header = {"X-Session": f"key-{number}"}
        await assert_same(await fetch(maker.door, fields=header), "/", header)
        target = "/socket.io/?EIO=4&transport=polling"
        opened = await fetch(maker.door, target)
        await assert_same(opened, f"{target}&sid={json.loads(opened.body[1:])['sid']}", {})

    wait_direct([maker])
    for number in range(20):
        asyncio.run(visit(number))

    known = len(drained.pins())
    expected = (200, "sorry", None) if has_sorry_page else (503, None, None)
    for fields in ({"Cookie": "JSESSIONID=unknown"}, {"X-Session": "unknown"}):
        response = asyncio.run(fetch(drained.door, fields=fields))
        assert (response.status, response.field("x-backend"), response.cookie) == expected
    assert len(drained.pins()) == known


def test_a_node_whose_backends_all_drain_serves_the_latest_tcp_clients(tmp_path: Path) -> None:
    plan = Plan(sticky=('{ by = "source-ip" }',), protocol="tcp", timeouts="{}")
    maker, drained, _ = start_with_drained_node(tmp_path, plan)
    numbers = itertools.count(1)

    async def backend_at(node: Node, source: str) -> str:
        async with await Connection.open(node.door, source=source) as connection:
            return (await connection.request()).backend

    def begin_session() -> tuple[str, str]:
        source = str(IPv4Address("127.1.0.0") + next(numbers))
        return source, asyncio.run(backend_at(maker, source))

    wait_until(lambda: begin_session() and direct_pins(maker), "keys need no claims")
    for _ in range(20):
        source, backend = begin_session()
        assert asyncio.run(backend_at(drained, source)) == backend


def test_a_limit_by_session_knows_a_login_at_the_other_nodes(start_app: StartApp) -> None:
    limit = '{ requests = 20, per = "1d", by = "session" }'
    routes = f'routes = [{{ path = "/api", pool = "app", limit = {limit} }}]'
    maker, other, _ = start_app(listener=routes).nodes

    async def visit() -> int:
        (cookie,) = await log_in(maker, 1)
        await asyncio.sleep(0.02)
        return (await fetch(other.door, "/api", fields={"Cookie": cookie})).status

    assert {asyncio.run(visit()) for _ in range(100)} == {200}
    assert direct_pins(maker) == 0


def test_commands_see_the_latest_pins_of_other_nodes(start_app: StartApp) -> None:
    maker, asked, _ = start_app().nodes
    wait_direct([maker])
    ((cookie, backend),) = asyncio.run(log_in(maker, 1)).items()
    query = f"pool=app&key={cookie.partition('=')[2]}"
    status, explained = asked.ask(f"/v1/explain?{query}")
    assert (status, explained["backend"], explained["rank"]) == (200, backend, "quorate")
    known = len(asked.pins())
    asyncio.run(log_in(maker, 5))
    assert len(asked.pins()) == known + 5


def test_a_flood_of_stale_ids_beside_a_hung_peer_stops_no_login(start_app: StartApp) -> None:
    flooded, other, hung = nodes = start_app().nodes
    wait_direct(nodes)
    numbers = itertools.count()

    async def send_stale_ids(is_over: IsOver) -> None:
        async with await Connection.open(flooded.door) as connection:
            while not is_over():
                cookie = f"JSESSIONID=stale{next(numbers)}"
                assert (await connection.request(fields={"Cookie": cookie})).status == 200

    async def flood(is_over: IsOver) -> None:
        await asyncio.gather(*(send_stale_ids(is_over) for _ in range(50)))

    with in_background(flood):
        wait_until(lambda: next(numbers) > 1_000, "the flood is on")
        sessions = asyncio.run(log_in(flooded, 50))
        hung.signal(signal.SIGSTOP)
        sessions |= asyncio.run(log_in(flooded, 10))
        assert asyncio.run(backends_at(other, sessions)) == sessions


def test_all_keys_are_claimed_while_a_member_is_of_the_last_release(start_app: StartApp) -> None:
    mesh = start_app()
    old, *new = mesh.nodes
    today = old.cwd

    def restart(program: Path) -> None:
        assert old.terminate() == 0
        old.cwd = program
        mesh.start_again([old])

    wait_direct(new)
    restart(compiled(RELEASES["0.10.0"]))
    before = direct_pins(*new)
    for node in new:
        sessions = asyncio.run(log_in(node, 50))
        assert asyncio.run(backends_at(old, sessions)) == sessions
    assert direct_pins(*new) == before
    restart(today)
    wait_direct(mesh.nodes)


def test_a_strict_cluster_claims_every_key(start_app: StartApp) -> None:
    nodes = start_app(mode="strict").nodes
    asyncio.run(log_in(nodes[0], LOGINS))
    assert (direct_pins(*nodes), total(nodes, "new")) == (0, LOGINS)
