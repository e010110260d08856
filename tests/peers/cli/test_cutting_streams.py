"""`--cut-after` lets a job's event stream finish, and cuts the endless streams of SockJS."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from tests.peers.conftest import StartMesh
from tests.peers.harness import socketio
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.commands import command, meshlb
from tests.peers.harness.mesh import COOKIE, Mesh, Node
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import upgrade

MOVE = ("--timeout", "0s", "--move", "100ms")
ROLLOUT = ("rollout", "--deploy", "true", "--drain", "0s", "--move", "100ms", "--observe", "1s")


@pytest.fixture
def servers(tmp_path: Path) -> list[Backend]:
    return socketio.start_jobs_servers(tmp_path)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def open_stream(stack: ExitStack, node: Node, method: str, path: str) -> Iterator[bytes]:
    """Return the rest of a response whose first piece has arrived."""
    url = f"http://127.0.0.1:{node.port}{path}"
    response = stack.enter_context(httpx.stream(method, url, timeout=PATIENCE_S, trust_env=False))
    pieces = response.iter_raw()
    next(pieces)
    return pieces


def open_streams_at_s1(
    stack: ExitStack, mesh: Mesh, method: str, path: str
) -> list[Iterator[bytes]]:
    """Open a stream through each node; `{}` in the path stands for the node's name."""
    assert meshlb(mesh.nodes[0], "drain", "s2").returncode == 0
    streams = [open_stream(stack, node, method, path.format(node.name)) for node in mesh.nodes]
    assert meshlb(mesh.nodes[0], "ready", "s2").returncode == 0
    return streams


def assert_are_cut(streams: list[Iterator[bytes]]) -> None:
    for stream in streams:
        with pytest.raises((httpx.ReadError, httpx.RemoteProtocolError)):
            b"".join(stream)


@pytest.mark.parametrize("workers", [0, 2])
def test_a_drain_lets_jobs_finish_and_cuts_sockjs_also_in_a_process_from_before_an_upgrade(
    start_mesh: StartMesh, servers: list[Backend], stack: ExitStack, workers: int
) -> None:
    mesh = start_mesh(backends=servers, sticky=[COOKIE], workers=workers)
    asked, _, upgraded = mesh.nodes
    jobs = open_streams_at_s1(stack, mesh, "GET", "/stream")
    endless = open_streams_at_s1(stack, mesh, "POST", "/sockjs/000/{}/xhr_streaming")
    upgrade(upgraded)

    # Each node carries out the commands of a move in the order in which they were sent.
    assert meshlb(asked, "maintenance", "s1").returncode == 0
    path = "/v1/pools/app/backends/s1/move"
    assert asked.ask(path, method="POST", body={"to": 1, "streams": "keep"})[0] == 200
    assert asked.ask(path, method="POST", body={"to": 1, "streams": ["cut"]})[0] == 400
    remainder = asked.ask("/v1/pools/app/backends/s1/remainder")[1]
    assert remainder["unable_to_cut"] == []
    httpx.get(f"http://127.0.0.1:{servers[0].port}/finish", trust_env=False)
    assert [b"".join(job) for job in jobs] == [b"data: result\n\n"] * 3

    in_vain = meshlb(asked, "drain", "s1", *MOVE, "--finish", "0s")
    assert (in_vain.returncode, "--cut-after" in in_vain.stderr) == (3, True), in_vain
    drained = meshlb(asked, "drain", "s1", *MOVE, "--cut-after", "100ms", "--json")
    assert (drained.returncode, json.loads(drained.stdout)["outcome"]) == (0, "done"), drained
    assert_are_cut(endless)
    assert asked.status()["findings"] == []


@pytest.mark.parametrize(
    "words", [("drain", "s1", *MOVE), (*ROLLOUT, "--min-requests", "0", "s1")], ids=lambda c: c[0]
)
def test_a_command_ends_as_soon_as_the_last_job_has_its_result(
    start_mesh: StartMesh, servers: list[Backend], stack: ExitStack, words: tuple[str, ...]
) -> None:
    mesh = start_mesh(backends=servers, sticky=[COOKIE], size=2)
    jobs = open_streams_at_s1(stack, mesh, "GET", "/stream")
    with ThreadPoolExecutor() as threads:
        running = threads.submit(meshlb, mesh.nodes[0], *words, "--cut-after", "1h")
        wait_until(
            lambda: running.done() or mesh.nodes[1].backend_states()["s1"] == "maintenance",
            "the sessions have moved",
        )
        httpx.get(f"http://127.0.0.1:{servers[0].port}/finish", trust_env=False)
    assert running.result().returncode == 0, running.result()
    assert [b"".join(job) for job in jobs] == [b"data: result\n\n"] * 2


def test_a_rollout_cuts_sockjs_and_passes(
    start_mesh: StartMesh, servers: list[Backend], stack: ExitStack
) -> None:
    mesh = start_mesh(backends=servers, sticky=[COOKIE], size=2)
    endless = open_streams_at_s1(stack, mesh, "POST", "/sockjs/000/{}/xhr_streaming")
    done = meshlb(mesh.nodes[0], *ROLLOUT, "--min-requests", "0", "--cut-after", "100ms")
    assert done.returncode == 0, done
    assert done.stdout.count("cutting the requests") == 1
    assert_are_cut(endless)


@pytest.mark.parametrize(
    ("words", "advice"),
    [(("drain", "s1"), "give --move too"), (("rollout", "--canary", "a"), "with --deploy")],
)
def test_the_option_needs_a_move(words: tuple[str, ...], advice: str) -> None:
    refused = command(*words, "--cut-after", "1s", "--admin", f"127.0.0.1:{free_port()}")
    assert (refused.returncode, advice in refused.stderr) == (2, True), refused
