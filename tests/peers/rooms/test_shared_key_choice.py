"""Which backend a shared key gets: in a burst, in a partition, and when its backend fails."""

import asyncio
import re
import signal
import socket
import time
from collections import Counter
from uuid import uuid4

from meshlb.node.backends.peer_health import COMPLETE_ROLL_S_PER_MEMBER
from tests.peers.harness import backends
from tests.peers.harness.child import wait_until
from tests.peers.harness.live import Tunnel
from tests.peers.harness.mesh import Node, Plan, alive, replace_in_file
from tests.peers.harness.node_pair import get
from tests.peers.harness.node_pair import site as site
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import node_is_ready

ROOM = '{ by = "header", name = "X-Session", shared = true }'


def test_a_burst_fills_a_new_backend_and_no_more(start_node):
    own = {"s4": "backup = true"}
    node = start_node(mirror=4, own=own, sticky=[ROOM], balance="least-sessions", workers=2)

    async def burst(rooms: range) -> Counter[str]:
        tunnels = await asyncio.gather(*(Tunnel.open(node.port, str(n)) for n in [*rooms, *rooms]))
        await asyncio.gather(*(each.close() for each in tunnels))
        return Counter(each.backend for each in tunnels[: len(rooms)])

    assert asyncio.run(burst(range(30))) == {"s1": 10, "s2": 10, "s3": 10}
    replace_in_file(node, ("backup = true", "weight = 2"))
    assert node.ask("/v1/reload", method="POST")[0] == 200
    assert asyncio.run(burst(range(30, 60))) == {"s1": 2, "s2": 2, "s3": 2, "s4": 24}


def test_a_stalled_backend_keeps_its_room_and_a_crashed_one_does_not(
    tmp_path, start_backends, request
):
    servers = {each.name: each for each in start_backends("mirror", 2)}
    node = Node("lb-1", tmp_path / "lb-1")
    node.write_config(Plan(backends=list(servers.values()), sticky=[ROOM], health='path = "/"'), ())
    without_cluster = re.sub(r"(?s)\[cluster].*(?=\[admin])", "", node.config.read_text())
    node.config.write_text(without_cluster)
    node.start()
    request.addfinalizer(node.kill)
    wait_until(lambda: node_is_ready(node), "the node is ready")
    home = get(node, "room")
    with socket.create_connection(node.door) as client:
        servers[home].signal(signal.SIGSTOP)
        client.sendall(b"GET / HTTP/1.1\r\nHost: rooms\r\nX-Session: room\r\n\r\n")
        wait_until(lambda: node.backend_states()[home] == "down", "the backend is down")
        assert get(node, "room") == 503
        servers[home].kill()
        wait_until(lambda: get(node, "room") in servers.keys() - {home}, "the room has moved")


def test_a_node_that_alone_lacks_the_backend_refuses_and_leaves_the_pin(site):
    sick, healthy = site.start(sticky=[ROOM], balance="least-sessions", workers=2)
    # On a slow machine the other node may answer too late, so each attempt takes another room.
    rooms = [each for each in range(40) if get(healthy, each) == "s1"]
    site.cut_from_s1(sick)
    assert any((get(sick, each), get(healthy, each)) == (503, "s1") for each in rooms)


def test_both_sides_of_a_partition_choose_alike_and_follow_a_crash(site):
    one, other = site.start(sticky=[ROOM], balance="least-sessions")

    def is_balanced() -> bool:
        pairs = [(get(one, uuid4()), get(one, uuid4())) for _ in range(20)]
        return all(first != second for first, second in pairs)

    wait_until(is_balanced, "rooms are not hashed while both nodes answer")
    before = set(one.pins())
    site.network.cut([one.place], [other.place])
    time.sleep(COMPLETE_ROLL_S_PER_MEMBER)  # For so long, the last roll call still counts.
    homes = {room: get(one, room) for room in range(24)}
    assert {room: get(other, room) for room in reversed(homes)} == homes

    wait_until(lambda: len(alive(one)) == len(alive(other)) == 1, "each node is alone")
    site.servers[0].kill()
    wait_until(lambda: {get(one, room) for room in homes} == {"s2"}, "the rooms have left s1")
    stored = {pin[0] for key, pin in one.pins().items() if key not in before}
    assert stored == {"s2"}, "connections follow the table, so a local pin is not enough"
    site.network.heal()
    wait_until(lambda: one.pins() == other.pins(), "the pins have converged")


def test_a_room_leaves_a_backend_that_passes_its_probes_and_fails_its_requests(
    tmp_path, request, start_mesh
):
    port = free_port()
    http = f"server {{ listen 127.0.0.1:{port}; return 500; }}"
    servers = [backends.nginx_with(http, "s1", tmp_path, port), backends.nginx("s2", tmp_path)]
    for server in servers:
        request.addfinalizer(server.kill)
    backends.start(servers)
    own = {"s2": "backup = true"}
    mesh = start_mesh(size=2, backends=servers, own=own, sticky=[ROOM], health="failures = 2")
    assert get(mesh.nodes[0], "room") == 500
    wait_until(lambda: get(mesh.nodes[0], "room") == "s2", "the room has moved")
