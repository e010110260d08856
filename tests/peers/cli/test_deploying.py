"""The manual's recipes for deployments, and `meshlb drain --wait`, at real nodes."""

import asyncio
import json
import signal
import socket
import ssl
import subprocess
from collections.abc import Awaitable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from tests.fakes.certificates import Authority
from tests.peers.cli.crowd import CLIENTS, Crowd, crowd_at
from tests.peers.conftest import StartBackends, StartMesh
from tests.peers.harness.backends import python_backend, start
from tests.peers.harness.child import PYTHON, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.deploying import COME_BACK, KINDS, PAGE, STICKY, Operator, User
from tests.peers.harness.lasting import earlier
from tests.peers.harness.mesh import HEADER, Mesh, Node, Plan, new_secret, replace_in_file
from tests.peers.harness.recipes import Tables, code, put
from tests.peers.harness.upgrades import upgrade

RULE = '{ by = "app-cookie", name = "JSESSIONID", ttl = "20m" }'
SOONER = {"30m": "300ms", "1m": "300ms"}


async def with_users(users: Sequence[User], deployment: Awaitable[None]) -> None:
    """Keep the users busy for as long as the deployment takes."""

    async def deploy() -> None:
        await deployment
        for user in users:
            user.is_leaving = True

    await asyncio.gather(deploy(), *(user.stay(long_s=0.7) for user in users))


async def roll(operator: Operator, ports: Sequence[int]) -> None:
    def check_deadline(left: str) -> None:
        since_drain = operator.output().partition(f"{left}: draining")[2]
        assert f"{left}: moving" in since_drain, f"a session has left {left} before its deadline"

    users = [await User(kind, ports, check_deadline).log_in() for kind in KINDS * 3]
    first = {user.process for user in users}
    await with_users(users, operator.follow("Rolling deployment", SOONER))
    assert len(first) > 1
    assert not first & {await user.get() for user in users}, "an old process still serves"


async def backends_of(users: Sequence[User]) -> set[str]:
    return {(await user.get()).split()[0] for user in users}


async def release_and_roll_back(operator: Operator, ports: Sequence[int]) -> None:
    old = [await User(kind, ports).log_in() for kind in KINDS]
    await operator.follow("Canary", {})
    new = [await User(kind, ports).log_in() for kind in KINDS]
    assert (await backends_of(old), await backends_of(new)) == ({"b1"}, {"g1"})
    await operator.follow("Rollback", {})
    assert await backends_of(old + new) == {"b1"}

    def check_deadline(left: str) -> None:
        assert (left, "timed out; moving" in operator.output()) == ("b1", True)

    users = [await User(kind, ports, check_deadline).log_in() for kind in KINDS]
    await with_users(users, operator.follow("Blue-green", SOONER))
    assert await backends_of(old + new + users) == {"g1"}
    assert "refused" not in operator.output()


def test_the_recipes_fail_no_request_and_move_no_session_before_its_deadline(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    names = ("s1", "s2", "s3", "b1", "g1")
    backends = [python_backend("deployed", name, tmp_path) for name in names]
    start(backends)
    s1, s2, s3, b1, g1 = (f"127.0.0.1:{backend.port}" for backend in backends)
    rolling = {"10.0.0.11:8080": s1, "10.0.0.12:8080": s2, "10.0.0.13:8080": s3}
    versions = {'"web"': '"shop"', ':80"': ':81"', "10.0.0.11:8080": b1, "10.0.0.12:8080": g1}
    text = put(code("Rolling deployment", "toml", PAGE), rolling)
    text += put(code("Canary", "toml", PAGE), versions)
    text = put(text, {', { by = "cookie" }': ""})  # `STICKY` has it.
    tables = Tables(put(text, {RULE: STICKY, '"1s"': '"200ms"'}))
    mesh = start_mesh(tables=tables.tables)

    async def story() -> None:
        first, second = (Operator(node, backends) for node in mesh.nodes[:2])
        await asyncio.gather(
            roll(first, tables.ports(mesh, 80)),
            release_and_roll_back(second, tables.ports(mesh, 81)),
        )

    asyncio.run(story())


def drain(node: Node, *words: str) -> tuple[int, Any]:
    done = meshlb(node, "drain", "--json", *words)
    return done.returncode, json.loads(done.stdout)


def load_shown(node: Node) -> list[tuple[int, int]]:
    """Return the requests in flight and the tunnels of all nodes, for each backend."""
    (pool,) = node.ask("/v1/pools")[1]["pools"]
    return [(b["cluster"]["in_flight"], b["cluster"]["tunnels"]) for b in pool["backends"]]


def interrupted(node: Node, *words: str) -> tuple[int, str]:
    """Press Ctrl-C once a command has printed a line."""
    command = [PYTHON, "-m", "meshlb", *words, "--admin", f"127.0.0.1:{node.admin_port}"]
    with subprocess.Popen(
        ["env", "--default-signal=INT", *command], stdout=-1, stderr=subprocess.STDOUT, text=True
    ) as process:
        assert process.stdout is not None
        first = process.stdout.readline()
        process.send_signal(signal.SIGINT)
        said = first + process.stdout.read()
    return process.returncode, said


def wait_and_move(mesh: Mesh, crowd: Crowd) -> None:
    asked, _, upgraded = mesh.nodes
    upgrade(upgraded)
    assert sum(earlier(upgraded).values()) == CLIENTS // 2
    at_s1 = {number for number, had in crowd.backends.items() if had == {"s1"}}
    expected = [(0, len(at_s1)), (0, CLIENTS - len(at_s1))]
    for node in (asked, upgraded):
        wait_until(lambda node=node: load_shown(node) == expected, "all tunnels are shown")

    refused = meshlb(asked, "drain", "--all", "--timeout", "0s", "--move", "1s")
    assert (refused.returncode, asked.backend_states()["s1"]) == (1, "up"), refused.stderr
    path = "/v1/pools/app/backends/s1/move"
    assert asked.ask(path, method="POST", body={"to": 1})[1]["error"]["code"] == "not_draining"
    for body in ({}, {"to": 2}, {"to": True}, {"from": 1, "to": 0}, {"to": 1, "form": 0}):
        assert asked.ask(path, method="POST", body=body)[0] == 400

    status, said = drain(asked, "s1", "--timeout", "0s")
    (left,) = said["backends"]
    assert (status, left["tunnels"], left["pins"]) == (3, len(at_s1), len(at_s1)), said
    status, text = interrupted(asked, "drain", "s1", "--wait")
    assert (status, "s1 stays draining" in text, crowd.codes) == (130, True, {}), text

    status, said = drain(asked, "s1", "--timeout", "0s", "--move", "1s")
    assert (status, said["moved"], upgraded.backend_states()["s1"]) == (
        0,
        len(at_s1),
        "maintenance",
    )
    wait_until(lambda: load_shown(asked) == [(0, 0), (0, CLIENTS)], "all have come back")
    assert crowd.codes == {COME_BACK: len(at_s1)}


def test_what_is_left_at_any_node_is_shown_awaited_and_moved(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    authority = Authority(tmp_path)
    files = authority.sign("localhost")
    tls = f'tls = {{ cert = "{files.cert}", key = "{files.key}" }}'
    backends = start_backends("echo", 2)
    plan = Plan(backends=backends, secret=new_secret(), listener=tls, sticky=(HEADER,))
    mesh = Mesh(tmp_path, plan)
    asked, with_workers, upgraded = mesh.nodes
    with_workers.write_config(replace(plan, workers=2), mesh.nodes)
    mesh.start()

    async def story() -> None:
        trust = ssl.create_default_context(cafile=authority.ca)
        async with crowd_at([with_workers, upgraded], mesh, trust) as crowd:
            await asyncio.to_thread(wait_and_move, mesh, crowd)

    asyncio.run(story())
    with_workers.kill()
    status, said = drain(asked, "s1", "--timeout", "0s")
    assert (status, [*said["backends"][0]["missing"]]) == (4, ["lb-2"])
    assert drain(asked, "s1", "--timeout", "1m", "--ignore", "lb-2")[0] == 0
    wait_until(lambda: "+ lb-2 is not counted" in meshlb(asked, "pools").stdout, "it is named")


def test_cookies_and_old_requests_are_awaited_and_pins_move_by_their_keys(
    start_mesh: StartMesh, start_backends: StartBackends
) -> None:
    backends = start_backends("deployed", 3)
    node, _ = start_mesh(size=2, backends=backends, balance="least-connections").nodes
    for _ in range(3):
        asyncio.run(User("MESHLB", [node.port]).log_in())
    status, said = drain(node, "s3", "--timeout", "0s")
    (left,) = said["backends"]
    assert (status, left["pins"], left["returning_s"] > 0) == (3, 0, True), said
    assert meshlb(node, "ready", "s3", "--timeout", "1m").stdout.endswith("up at lb-1, lb-2\n")

    for _ in range(120):
        asyncio.run(User("X-Session", [node.port]).log_in())
    before = node.pins()
    assert meshlb(node, "drain", "s1").returncode == 0
    node.ask("/v1/pools/app/backends/s1/move", method="POST", body={"from": 0.25, "to": 0.75})
    moved = {key: pin[0] for key, pin in node.pins().items() if pin != before[key]}
    assert moved.keys() == {k for k, pin in before.items() if pin[0] == "s1" and "4" <= k < "c"}
    assert set(moved.values()) == {"s2", "s3"}

    with socket.create_connection(node.door) as client:
        client.sendall(b"GET /slow/600 HTTP/1.1\r\nHost: a\r\n\r\n")
        wait_until(lambda: (1, 0) in load_shown(node), "the request is in flight")
        new_backends = "[pool.app]", "[pool.app]\ntls = { verify = false }"
        replace_in_file(node, new_backends, ('timeout = "3s"', 'timeout = "100ms"'))
        assert meshlb(node, "reload").returncode == 0
        assert (1, 0) in load_shown(node)
