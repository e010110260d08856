"""The rows of the table: one check for each feature, which serves all protocols.

All checks run at the same time, and wait for each other at each `yield`:

    before the first    a check sets its options; then the nodes start
    before the second   it gives them something to remember; then they are reloaded or upgraded
    after that          it finds out whether the feature works

A check that would disturb the others yields again, perhaps with a step for its cluster.
"""

import json
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from threading import Lock
from typing import Any

from meshlb.upstream.health.outage import RESTART_S_MAX
from tests.peers.harness.child import PYTHON, Child, wait_until
from tests.peers.harness.mesh import Mesh
from tests.peers.harness.upgrades import node_is_ready
from tests.peers.protocols.cell import Cell, Story, new_address
from tests.peers.protocols.clients import (
    QUESTION,
    SERVER_NAME,
    Client,
    Forward,
    Http,
    Passthrough,
    Redis,
    Tcp,
    Udp,
    WebSocket,
)

OTHER = {"s1": "s2", "s2": "s1"}
QUICK_CHECKS = {"interval": "1s", "fall": 1}
SHORT_FLOWS = {"timeouts": {"idle": "15s"}}
COME_BACK = 1012
DRILL_SESSIONS = 2

QUESTIONS = 10

_one_rebalance = Lock()


def expect(what: str, found: object, expected: object) -> None:
    assert found == expected, f"{what}: expected {expected}, found {found}"


def talk(client: Client) -> str:
    """Ask `QUESTIONS` times, and return the backend that gave all answers."""
    (backend,) = {client.ask() for _ in range(QUESTIONS)}
    return backend


def _expect_bytes(cell: Cell, counted: Callable[[], float], *, answers: int) -> None:
    sent = answers * {WebSocket: 4, Redis: 5}.get(cell.kind, 2)
    wait_until(lambda: counted() >= sent, f"{sent} bytes to the client are counted")
    if cell.kind is not Passthrough:  # TLS adds its own.
        expect("bytes to the client", counted(), sent)


def access_log(cell: Cell) -> Story:
    path = cell.folder / f"{cell.name}.log"
    cell.go_direct()
    cell.options = {"access_log": str(path), "access_log_format": "json"}
    if cell.kind is Udp:
        cell.options |= SHORT_FLOWS
    yield
    client = cell.connect()
    talk(client)
    yield
    talk(client)
    client.close()

    def logged() -> list[dict[str, Any]]:
        lines = map(json.loads, path.read_text().split("\n")[:-1])
        return [line for line in lines if line["client"] == client.address]

    def total(key: str) -> int:
        return sum(line.get(key) or 0 for line in logged())

    wait_until(path.exists, "the log is written")
    _expect_bytes(cell, partial(total, "bytes"), answers=2 * QUESTIONS)
    if cell.kind in (Tcp, Udp, Forward):
        expect("bytes of the client", total("received_bytes"), 2 * QUESTIONS * len(QUESTION))
    ends = [line["ended_by"] for line in logged() if "duration_ms" in line]
    requests = {Http: 2 * QUESTIONS, WebSocket: 1, Forward: 1}.get(cell.kind, 0)
    expect("lines of requests", len(logged()) - len(ends), requests)
    if cell.kind is Udp:  # The client may have had several flows.
        expect("ended by", ends[-1], "timeout")
    elif cell.kind is not Http:
        expect("ended by", ends, ["client"])


def addresses(cell: Cell) -> Story:
    outsider, banned = "127.2.0.1", new_address()
    cell.go_direct()
    cell.options |= {"from": ["127.0.0.0/15"], "not_from": [banned]}
    for _ in ("before", "after"):
        yield
        cell.visit()
        assert cell.is_refused(outsider), "a client outside of `from` was served"
        assert cell.is_refused(banned), "a client in `not_from` was served"
    reason = "denied" if cell.kind in (Http, WebSocket) else "address_denied"
    wait_until(lambda: cell.outcomes(reason=reason) >= 2, f"refusals are counted as {reason}")


def blocks(cell: Cell) -> Story:
    blocked = new_address()
    cell.go_direct()
    yield
    connected, other = cell.connect(blocked), cell.connect()
    connected.ask()
    other.ask()
    cell.order("/v1/blocks", method="POST", addresses=[blocked], for_s=3_600)
    assert cell.is_refused(blocked), "a blocked client was served"
    wait_until(lambda: cell.is_cut(connected), "the blocked client's connection is refused")
    # In this thread, Python's `ssl` would report the reset once more, for the wrong connection.
    with ThreadPoolExecutor(1) as thread:
        thread.submit(other.ask).result()
    yield
    assert cell.is_refused(blocked), "a blocked client was served after the upgrade"
    cell.run("unblock", blocked)
    cell.visit(blocked)


def rate_limit(cell: Cell) -> Story:
    allowed, greedy = 10, new_address()
    unit = "requests" if cell.kind in (Http, WebSocket, Forward) else "connections"
    cell.go_direct()
    cell.guards = {
        "request_limit" if cell.kind is Forward else "limit": {unit: allowed, "per": "1d"}
    }

    def expect_refusal() -> None:
        """Allow a few more: workers hear of each other's clients a moment later."""
        for attempt in range(allowed - 2):
            if cell.is_refused(greedy):
                return
            time.sleep(attempt)
        raise AssertionError("a client that is over its limit is still served")

    yield
    for _ in range(allowed):
        cell.visit(greedy)
    expect_refusal()
    wait_until(lambda: cell.outcomes(reason="rate_limit") > 0, "refusals are counted")
    yield
    expect_refusal()
    cell.visit()


def pins(cell: Cell) -> Story:
    key = address = new_address()
    cell.go_direct()
    yield
    pool, backend = cell.name, cell.visit(address)
    yield
    expect("the backend at another node", cell.visit(address, cell.mesh.nodes[-1]), backend)
    if cell.kind is Forward:
        pool, key, backend = "@forward", f"{address} {cell.destination}", "127.0.0.1"
    else:
        routes = cell.run("explain", "--url", _url(cell), "--from", address)
        assert f"pool {pool}" in " ".join(routes.split()), routes
    explained = json.loads(cell.run("explain", key, "--pool", pool, "--json"))
    expect("the explained backend", explained["backend"], backend)
    listed = json.loads(cell.run("pins", "--pool", pool, "--limit=1000", "--json"))["pins"]
    expect("listed", [it["backend"] for it in listed if it["key"] == explained["key"]], [backend])


def _url(cell: Cell) -> str:
    scheme = "tls" if cell.kind is Passthrough else cell.kind.protocol
    return f"{scheme}://{SERVER_NAME}:{cell.port}"


def drill(cell: Cell) -> Story:
    cell.go_direct()
    yield
    words = [PYTHON, "-m", "meshlb", "drill", "--json", *_drill_options(cell)]
    trust = {"SSL_CERT_FILE": str(cell.folder / "authority.pem")}
    command = Child(cell.name, words, cell.folder / f"{cell.name}.json", trust)
    command.start()
    cell.clients.callback(command.kill)

    def has_gone_on(seen: set[object]) -> bool:
        assert command.is_running, command.output()
        if cell.kind is Redis:
            with cell.mesh.redis(cell.node) as values:
                seen.add(frozenset(map(values.get, values.keys("meshlb:drill-*"))))
        else:
            seen.add(sum(origin.questions for origin in cell.origins.values()))
        return len(seen) > 2 * DRILL_SESSIONS

    wait_until(partial(has_gone_on, set()), "the drill has begun")
    yield
    wait_until(partial(has_gone_on, set()), "the drill goes on")
    command.signal(signal.SIGINT)
    assert command.wait() == 0, command.output()
    report = json.loads(command.output())
    expect("the report", (report["passed"], report["sessions"]), (True, DRILL_SESSIONS))


def _drill_options(cell: Cell) -> list[str]:
    asks = [f"--send={QUESTION.decode()}", "--backend-pattern=(s[12])"]
    scheme, *options = {
        Http: ["http", "--backend-pattern=(s[12])"],
        WebSocket: ["http", "--websocket=/", *asks],
        Tcp: ["tcp", *asks],
        Passthrough: ["tls", f"--host={SERVER_NAME}", *asks],
        Udp: ["udp", *asks],
        Forward: ["http", f"--connect=tcp://{cell.destination}", *asks],
        Redis: ["redis"],
    }[cell.kind]
    for node in cell.mesh.nodes:
        host, port = cell.door(node)
        options += [
            f"--url={scheme}://{host}:{port}",
            f"--admin=http://127.0.0.1:{node.admin_port}",
        ]
    options += [f"--source={new_address()}" for _ in range(DRILL_SESSIONS)]
    return [*options, f"--sessions={DRILL_SESSIONS}", "--rate=2", "--timeout=60", "--max-gap=600"]


def rebalance(cell: Cell) -> Story:
    cell.go_direct()
    yield
    backends = {client: talk(client) for client in [cell.connect() for _ in range(6)]}
    yield
    yield
    kind = {WebSocket: "websockets", Redis: "redis"}.get(cell.kind, cell.kind.protocol)
    moved: dict[Client, str] = {}

    def come_back(client: Client) -> None:
        client.wait_closed()
        if client in backends:
            moved[client] = cell.connect(client.address, cell.mesh.nodes[-1]).ask()

    def is_spread() -> bool:
        with _one_rebalance:
            cell.run("rebalance", "--kind", kind)
            if not moved:  # TCP and passthrough are one kind, so only the other may have moved.
                return False
            for client, backend in moved.copy().items():
                expect("the backend after the move", backend, backends[client])
                _expect_close_code(client, COME_BACK)
            backends.clear()
            cell.clients.close()
            return True

    for client, backend in backends.items():
        expect("the backend before the rebalance", client.ask(), backend)
    with ThreadPoolExecutor(len(backends)) as threads, cell.clients:
        threads.map(come_back, backends)
        wait_until(is_spread, "clients have moved to the empty node")


def _expect_close_code(client: Client, code: int) -> None:
    if isinstance(client, WebSocket):
        expect("the code of the Close", getattr(client.frames.close_rcvd, "code", None), code)


def splits(cell: Cell) -> Story:
    old, new, address = f"{cell.name}-1", f"{cell.name}-2", new_address()
    cell.target = {"split": {old: 1, new: 0}}
    versions = zip((old, new), cell.pool["backend"], strict=True)
    cell.pools = {name: cell.pool | {"backend": [backend]} for name, backend in versions}
    yield
    expect("new sessions", {cell.visit(address), *cell.new_sessions()}, {"s1"})
    cell.order(f"/v1/splits/{old}+{new}", weights={old: 0, new: 1})
    yield
    expect("new sessions", set(cell.new_sessions()), {"s2"})
    expect("the old session", {cell.visit(address, node) for node in cell.mesh.nodes}, {"s1"})


def backend_drain(cell: Cell) -> Story:
    yield
    client = cell.connect()
    drained = talk(client)
    cell.set_state(drained, "draining")
    yield
    expect("new sessions", set(cell.new_sessions()), {OTHER[drained]})
    expect("the old session", {client.ask(), cell.visit(client.address)}, {drained})
    cell.run("drain", drained, "--pool", cell.name, "--wait", "--timeout=1s", "--move=1s")
    if cell.kind not in (Http, Udp):
        client.wait_closed()
        _expect_close_code(client, COME_BACK)
    moved = client.ask() if cell.kind in (Http, Udp) else cell.visit(client.address)
    expect("the moved session", moved, OTHER[drained])


def node_drain(cell: Cell) -> Story:
    cell.go_direct()
    yield
    client = cell.connect()
    backend = talk(client)
    yield
    yield
    yield  # No request could wait for as long as the rebalances may take.
    expect("the backend", client.ask(), backend)
    if cell.kind in (WebSocket, Redis):
        yield _leave
        client.wait_closed()
        _expect_close_code(client, COME_BACK)
        return
    origin = cell.origins[backend]
    before = origin.questions
    origin.may_answer.clear()
    client.send()
    wait_until(lambda: origin.questions > before, "the question reaches the backend")
    yield _leave
    origin.may_answer.set()
    expect("the answer that was under way", client.receive(), backend)


def _leave(mesh: Mesh) -> None:
    (node,) = mesh.nodes
    status, answer = node.ask("/v1/leave", method="POST", body={})
    assert status == 202, answer
    wait_until(lambda: not node_is_ready(node), "the node drains")


def slow_start(cell: Cell) -> Story:
    cell.pool["slow_start"] = "1h"
    yield
    (pool,) = (each for each in cell.node.ask("/v1/pools")[1]["pools"] if each["name"] == cell.name)
    expect("the warmth", [each["warmth"] for each in pool["backends"]], [1, 1])
    # Sessions need not alternate: if a busy peer answers late, the hash of the key decides.
    first = cell.visit()
    assert any(cell.visit() != first for _ in range(20)), f"only {first} got new sessions"
    cell.set_state("s2", "maintenance")
    cell.set_state("s2", "up")
    yield
    backends = cell.new_sessions(30)
    assert backends.count("s2") < 10, f"a cold backend got its full share: {backends}"
    cell.set_state("s1", "draining")
    expect("the only backend", cell.visit(), "s2")


def backups(cell: Cell) -> Story:
    address = new_address()
    cell.pool["backend"][1]["backup"] = True
    cell.pool["health"] |= QUICK_CHECKS
    yield
    expect("new sessions", {cell.visit(address), *cell.new_sessions()}, {"s1"})
    cell.origins["s1"].stop()
    wait_until(lambda: not cell.is_refused(address), "the backup serves")
    yield
    expect("all sessions", {cell.visit(address), *cell.new_sessions()}, {"s2"})
    cell.origins["s1"].start()
    wait_until(lambda: set(cell.new_sessions()) == {"s1"}, "new sessions avoid the backup")
    expect("the session at the backup", cell.visit(address), "s2")


def restart(cell: Cell) -> Story:
    address = new_address()
    yield
    cell.visit(address)
    yield

    def survives_quick_restart() -> bool:
        origin = cell.origins[cell.visit(address)]
        with ThreadPoolExecutor(1) as threads:
            stopped_at = time.monotonic()
            origin.stop()
            answer = threads.submit(cell.visit, address)
            time.sleep(RESTART_S_MAX / 4)
            origin.start()
            if time.monotonic() - stopped_at > RESTART_S_MAX / 2:
                return False  # This machine is too busy, so the node may rightly have given up.
        expect("the session", {answer.result(), cell.visit(address)}, {origin.name})
        return True

    wait_until(survives_quick_restart, "the backend restarts in time")


def metrics(cell: Cell) -> Story:
    if cell.kind is Udp:
        cell.options = SHORT_FLOWS
    yield
    client = cell.connect()
    backend = talk(client)
    place = {} if cell.kind is Redis else {"pool": cell.name, "backend": backend}
    wait_until(lambda: cell.outcomes(reason="served", **place) > 0, "the client is counted")
    before = cell.outcomes(reason="served", **place)
    yield
    cell.visit(client.address)
    wait_until(lambda: cell.outcomes(reason="served", **place) > before, "the count goes on")
    assert cell.metric("meshlb_accepted_total") >= 2
    if cell.kind is Redis:
        return
    client.ask()
    client.close()
    name = "meshlb_http_bytes_total" if cell.kind is Http else "meshlb_tunnel_bytes_total"
    counted = partial(cell.metric, name, direction="downstream", **place)
    _expect_bytes(cell, counted, answers=QUESTIONS + 2)


def findings(cell: Cell) -> Story:
    cell.go_direct()
    if cell.kind is Redis:
        cell.options = {"max_total": "1MiB"}
    yield
    cell.new_sessions()

    def fail() -> None:
        with suppress(OSError), cell.connect() as client:
            client.send(bytes(600_000)) if isinstance(client, Redis) else client.send()
            client.sock.settimeout(2 * RESTART_S_MAX)
            client.receive()

    def is_reported() -> bool:
        threads.submit(fail)
        return bool(cell.outages())

    expect("findings while clients are served", cell.outages(), [])
    yield
    for origin in cell.origins.values():
        origin.stop()
    with ThreadPoolExecutor(20) as threads:
        wait_until(is_reported, "the failing clients are a finding")
