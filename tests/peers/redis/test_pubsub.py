"""Socket.IO servers that hear each other by way of the nodes, each as the client library has it."""

import json
from pathlib import Path

import pytest
from redis import Redis
from socketio import RedisManager

from tests.peers.conftest import StartMesh
from tests.peers.harness import backends, socketio
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import COOKIE
from tests.peers.harness.operating import redis_clients, start_behind
from tests.peers.harness.ports import free_port
from tests.peers.harness.socketio import FOLDER, SocketIOClients
from tests.peers.harness.upgrades import tunnels

CLIENTS = 24
"""So many that each node has some, though each client takes any node."""

ROOMS = 2

ADDRESSES = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
"""Of the nodes, as the harness binds them."""


def socketio_servers(folder: Path, redis_port: int, **options: object) -> list[Backend]:
    """Two servers, not started yet, each of which tries the nodes in another order."""
    found = []
    for first, name in enumerate(("s1", "s2")):
        place, port = folder / name, free_port()
        place.mkdir(parents=True)
        redis = {"port": redis_port, "addresses": ADDRESSES[first:] + ADDRESSES[:first]}
        what = {"backend": name, "port": port, "redis": redis, **options}
        argv = [backends.tool("node"), str(FOLDER / "adapter.mjs"), json.dumps(what)]
        found.append(Backend(name, argv, place, port))
    return found


def all_hear_all(clients: SocketIOClients) -> bool:
    """Everybody says a word; whether all of its room heard it, and all sockets were counted."""
    since = len(clients.reports)
    answers = clients.say(f"word {since}", since=since)
    # The answers to another word come behind all that is to come of the first one.
    clients.say("and another", since=len(clients.reports))
    heard = [report for report in clients.of("said") if report["text"] == f"word {since}"]
    sockets = {answer["sockets"] for answer in answers.values()}
    return sockets == {CLIENTS} and len(heard) == CLIENTS * CLIENTS // ROOMS


@pytest.mark.parametrize(
    ("library", "sharded"), [("redis", False), ("ioredis", False), ("redis", True)]
)
def test_rooms_span_servers_at_different_nodes_also_after_one_was_killed(
    library: str, sharded: bool, start_mesh: StartMesh, tmp_path: Path
) -> None:
    socketio.install()
    port = free_port()
    servers = socketio_servers(tmp_path, port, library=library, sharded=sharded)
    mesh = start_mesh(backends=servers, sticky=[COOKIE], pubsub_port=port)
    start_behind(mesh, servers)
    with SocketIOClients(mesh.ports, CLIENTS) as clients:
        welcomes = clients.wait_for("welcome")
        assert {welcome["backend"] for welcome in welcomes.values()} == {"s1", "s2"}
        clients.wait_for("upgrade")
        wait_until(lambda: sorted(map(redis_clients, mesh.nodes)) == [1, 1, 2], "servers connect")
        wait_until(lambda: all_hear_all(clients), "all hear all")

        node = max(mesh.nodes, key=redis_clients)
        wait_until(lambda: sum(map(tunnels, mesh.nodes)) == CLIENTS, "all tunnels are counted")
        dropped, since = tunnels(node), len(clients.reports)
        node.kill()
        clients.wait_for("welcome", since=since, count=dropped)
        wait_until(lambda: all_hear_all(clients), "all hear all again")


@pytest.mark.parametrize("library", ["redis", "ioredis"])
def test_who_loses_the_connection_gets_what_was_said_meanwhile(
    library: str, start_mesh: StartMesh, tmp_path: Path
) -> None:
    """Connection state recovery: sessions and messages are kept by the nodes."""
    socketio.install()
    port = free_port()
    servers = socketio_servers(tmp_path, port, library=library, streams=True)
    mesh = start_mesh(backends=servers, sticky=[COOKIE], redis_port=port)
    start_behind(mesh, servers)
    with SocketIOClients(mesh.ports, CLIENTS) as clients:
        clients.wait_for("upgrade")
        wait_until(lambda: all_hear_all(clients), "all hear all")
        wait_until(lambda: sum(map(tunnels, mesh.nodes)) == CLIENTS, "all tunnels are counted")
        # By this one servers only read. What they are just writing by a connection is lost with it.
        node = mesh.nodes[0]
        dropped, since = tunnels(node), len(clients.reports)
        assert dropped
        node.kill()
        clients.wait_for("disconnect", since=since, count=dropped)
        clients.say("while some are away", since=since)
        back = clients.wait_for("welcome", since=since, count=dropped)
        assert {welcome["recovered"] for welcome in back.values()} == {True}

        def heard() -> set[tuple[int, int]]:
            said = [each for each in clients.of("said") if each["text"] == "while some are away"]
            return {(each["client"], each["by"]) for each in said}

        # Some may hear it twice, as with a Redis: their server finds it in the stream for them, and
        # reads it once more when its own connection for news is back later than they are.
        users = range(CLIENTS)
        everybody = {(one, by) for one in users for by in users if one % ROOMS == by % ROOMS}
        wait_until(lambda: heard() == everybody, "all have heard all")


def test_whoever_emits_at_one_node_reaches_the_clients_of_python_servers_at_others(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    socketio.install()
    port = free_port()
    urls = [f"redis://{address}:{port}" for address in ADDRESSES]
    servers = [
        backends.python_backend("rooms", name, tmp_path, "--redis", url)
        for name, url in (("s1", urls[0]), ("s2", urls[1]))
    ]
    mesh = start_mesh(backends=servers, sticky=[COOKIE], pubsub_port=port)
    start_behind(mesh, servers)
    with SocketIOClients(mesh.ports, CLIENTS) as clients, Redis.from_url(urls[2]) as redis:
        welcomes = clients.wait_for("welcome")
        assert {welcome["backend"] for welcome in welcomes.values()} == {"s1", "s2"}
        wait_until(lambda: redis.pubsub_numsub("socketio") == [(b"socketio", 2)], "both subscribe")
        outsider = RedisManager(urls[2], write_only=True)
        outsider.emit("said", {"backend": "none of them"})
        heard = clients.wait_for("said")
        assert {report["backend"] for report in heard.values()} == {"none of them"}
        outsider.redis.close()
