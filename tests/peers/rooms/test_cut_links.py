"""One cut link, with a server on each side, lets no room be served at both."""

import json
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import pytest

from meshlb.node.sessions.room_fence import CONNECT_S_MAX, NOTICE_S_MAX, REVIEW_EVERY_S
from tests.peers.harness import backends
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.live import HANDSHAKE
from tests.peers.harness.mesh import START_PATIENCE_S, Mesh, Node, Plan, alive, new_secret
from tests.peers.harness.network import Host, Network
from tests.peers.harness.node_pair import get
from tests.peers.harness.upgrades import upgrade

RULES = ('{ by = "header", name = "X-Session", shared = true }', '{ by = "query", name = "user" }')
SERVICE_RESTART = b"\x88\x02" + (1012).to_bytes(2)
TWO_REVIEWS_S = 2 * (CONNECT_S_MAX + REVIEW_EVERY_S)


class Racks:
    """Some nodes, and the servers s1 and s2, each on a host of its own."""

    def __init__(
        self,
        folder: Path,
        stack: ExitStack,
        size: int,
        *,
        has_gateway: bool = False,
        **options: object,
    ) -> None:
        self.network = stack.enter_context(Network())
        self.servers = []
        for name in ("s1", "s2"):
            host = self.network.host()
            server = backends.python_backend("mirror", name, folder, "--host", host.address)
            server.place = host
            stack.callback(server.kill)
            self.servers.append(server)
        backends.start(self.servers)
        plan = Plan(backends=self.servers, secret=new_secret(), sticky=RULES, **options)
        mesh = Mesh(folder, plan, size=size, places=[self.network.host() for _ in range(size)])
        self.nodes = mesh.nodes
        gateway = self.network.host() if has_gateway else None
        for node in self.nodes:
            stack.callback(node.kill)
            if gateway is not None:
                node.place.ip(f"route add default via {gateway.address}")
        mesh.start()
        wait_until(lambda: all(len(n.status()["voters"]) == size for n in self.nodes), "all vote")
        self.s1, self.s2 = (server.place for server in self.servers)

    def room_at(self, backend: str) -> str:
        rooms = (str(uuid4()) for _ in range(200))
        room = next(each for each in rooms if get(self.nodes[0], each) == backend)
        assert get(self.nodes[1], room) == backend
        return room

    def cut(self, *sides: list[Node | Host]) -> None:
        self.network.cut(*([getattr(each, "place", each) for each in side] for side in sides))


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Racks]]:
    with ExitStack() as stack:
        yield lambda size, **options: Racks(tmp_path, stack, size, **options)


def open_websocket(node: Node, room: str) -> socket.socket:
    with node.place.entered():
        client = socket.create_connection(node.door, START_PATIENCE_S)
    fields = "".join(f"{name}: {value}\r\n" for name, value in HANDSHAKE.items())
    client.sendall(f"GET / HTTP/1.1\r\nHost: a\r\nX-Session: {room}\r\n{fields}\r\n".encode())
    assert client.recv(4096).startswith(b"HTTP/1.1 101")
    return client


def wait_until_moved(room: str, mover: Node, *, lost: str, to: str) -> None:
    # An earlier request would take an idle connection to `lost`, and wait for its time-out.
    wait_until(lambda: mover.backend_states()[lost] == "down", f"{lost} is down")
    wait_until(lambda: get(mover, room) == to, "the room has moved")


def wait_for_the_move(room: str, mover: Node, cut_off: Node) -> None:
    """Wait until `mover` serves `room` at s1; `cut_off` must have left s2 by then."""
    wait_until_moved(room, mover, lost="s2", to="s1")
    assert [get(cut_off, room) for _ in range(8)] == [503] * 8


def findings(node: Node) -> str:
    return json.dumps(node.status()["findings"])


@pytest.mark.parametrize(("workers", "mode"), [(0, ""), (2, ""), (0, "strict")])
def test_a_minority_leaves_its_rooms_before_the_majority_moves_them(start, workers, mode):
    racks = start(3, workers=workers, mode=mode)
    first, second, third = racks.nodes
    room = racks.room_at("s2")
    users = (f"/?user={number}" for number in range(200))
    user = next(each for each in users if get(third, "", each) == "s2")
    with open_websocket(third, room) as editor:
        assert {get(third, room) for _ in range(8)} == {"s2"}, "the decision is remembered"
        racks.cut([first, second, racks.s1], [third, racks.s2])
        assert editor.recv(4096) == SERVICE_RESTART
    wait_for_the_move(room, first, third)
    assert get(third, uuid4()) == 503
    assert get(third, "", user) == "s2", "a session that is not shared goes on"
    wait_until(lambda: "rooms_refused" in findings(third), "the status says why")

    assert third.ask("/v1/reload", method="POST")[0] == 200
    assert get(third, room) == 503

    racks.network.heal()
    answers = []
    wait_until(lambda: answers.append(get(third, room)) or "s1" in answers, "it serves again")
    assert "s2" not in answers


def test_a_node_goes_on_refusing_rooms_through_an_upgrade(start):
    racks = start(3)
    first, second, third = racks.nodes
    room = racks.room_at("s2")
    racks.cut([first, second, racks.s1], [third, racks.s2])
    wait_until(lambda: get(third, room) == 503, "it refuses the room")
    upgrade(third)
    assert get(third, room) == 503
    assert third.output().count("refusing rooms without the majority") == 1


def test_a_node_that_has_lost_only_its_peers_goes_on_also_with_a_backend_that_was_off(start):
    racks = start(3)
    first, second, third = racks.nodes
    room = racks.room_at("s2")
    racks.network.unplug(racks.s1)
    wait_until(lambda: third.backend_states()["s1"] == "down", "s1 is down")
    time.sleep(NOTICE_S_MAX)
    racks.cut([first, second], [third])
    wait_until(lambda: len(alive(third)) == 1, "it is alone")
    time.sleep(TWO_REVIEWS_S)
    assert (get(third, room), get(third, uuid4())) == ("s2", "s2")


@pytest.mark.parametrize("have_peers_ended", [False, True])
def test_an_upgrade_does_not_take_a_backend_that_was_off_for_a_cut(start, have_peers_ended):
    racks = start(3)
    first, second, third = racks.nodes
    room = racks.room_at("s2")
    racks.network.unplug(racks.s1)
    wait_until(lambda: third.backend_states()["s1"] == "down", "s1 is down")
    time.sleep(NOTICE_S_MAX)
    if have_peers_ended:
        first.kill()
        second.kill()
    else:
        racks.cut([first, second], [third])
    wait_until(lambda: len(alive(third)) == 1, "it is alone")
    upgrade(third)
    time.sleep(TWO_REVIEWS_S)
    assert get(third, room) == "s2"


def test_a_node_whose_peers_have_crashed_goes_on_when_a_backend_loses_power(start):
    racks = start(3)
    first, second, third = racks.nodes
    room = racks.room_at("s2")
    for node in first, second:
        node.kill()
    wait_until(lambda: len(alive(third)) == 1, "it is alone")
    racks.network.unplug(racks.s1)
    time.sleep(TWO_REVIEWS_S)
    assert get(third, room) == "s2"

    third.kill()
    third.start_and_wait()
    time.sleep(TWO_REVIEWS_S)
    assert get(third, room) == "s2", "also after a restart"


def test_a_minority_goes_on_if_availability_comes_first(start):
    racks = start(3, mode="available")
    first, second, third = racks.nodes
    room = racks.room_at("s2")
    racks.cut([first, second, racks.s1], [third, racks.s2])
    wait_until_moved(room, first, lost="s2", to="s1")
    assert get(third, room) == "s2"


def test_of_two_nodes_the_one_with_the_vote_goes_on(start):
    racks = start(2)
    first, second = racks.nodes
    room = racks.room_at("s2")
    with second.place.entered():
        assert f"if {first.name} and a backend are lost" in meshlb(second, "status").stdout
    racks.cut([first, racks.s1], [second, racks.s2])
    wait_for_the_move(room, first, second)


def test_the_other_one_goes_on_once_the_machine_with_the_vote_is_proven_off(start):
    racks = start(2)
    first, second = racks.nodes
    room = racks.room_at("s1")
    for host in first.place, racks.s1:
        racks.network.unplug(host)
    wait_until_moved(room, second, lost="s1", to="s2")
    time.sleep(TWO_REVIEWS_S)
    assert get(second, room) == "s2"
    assert "refusing rooms" not in second.output()


@pytest.mark.parametrize("gateway_is_with", ["lb-1", "lb-2"])
def test_if_the_network_of_a_pair_is_cut_in_two_the_half_with_the_gateway_goes_on(
    start, gateway_is_with
):
    racks = start(2, has_gateway=True)
    first, second = racks.nodes
    mover, other = (first, second) if gateway_is_with == "lb-1" else (second, first)
    room = racks.room_at("s2")
    time.sleep(TWO_REVIEWS_S)  # The nodes find out that their gateway answers.
    racks.network.divide([other.place, racks.s2])
    wait_for_the_move(room, mover, other)
    other.kill()
    other.start_and_wait()
    wait_until(lambda: other.output().count("refusing rooms") == 2, "also after a restart")
    racks.network.reunite([other.place, racks.s2])
    wait_until(lambda: get(other, room) != 503, "the other node serves again")
    assert {get(node, room) for node in racks.nodes} == {"s1"}


@pytest.mark.parametrize("lost", ["lb-1", "lb-2"])
def test_either_of_two_nodes_goes_on_if_the_other_loses_power_with_a_backend(start, lost):
    racks = start(2, has_gateway=True)
    gone, survivor = racks.nodes if lost == "lb-1" else racks.nodes[::-1]
    room = racks.room_at("s1")
    time.sleep(TWO_REVIEWS_S)
    for host in gone.place, racks.s1:
        racks.network.unplug(host)
    wait_until_moved(room, survivor, lost="s1", to="s2")
    assert "refusing rooms" not in survivor.output()


def test_a_room_that_one_of_two_nodes_moves_alone_is_counted_as_moved(start):
    racks = start(2)
    first, second = racks.nodes
    room = racks.room_at("s1")
    second.kill()
    wait_until(lambda: len(alive(first)) == 1, "it is alone")
    racks.servers[0].kill()
    wait_until_moved(room, first, lost="s1", to="s2")
    assert 'meshlb_pins_total{outcome="moved"} 1.0' in first.ask("/metrics")[1]


def test_the_node_without_the_vote_takes_no_room_from_the_other_in_the_end(start):
    racks = start(2)
    first, second = racks.nodes
    room = racks.room_at("s1")
    racks.cut([second], [racks.s1])
    wait_until(lambda: second.backend_states()["s1"] == "down", "s1 is down")
    time.sleep(NOTICE_S_MAX)
    racks.cut([first], [second])
    wait_until(lambda: get(second, room) == "s2", "it takes s1 for dead")
    racks.network.heal()
    wait_until(lambda: first.pins() == second.pins(), "the pins have converged")
    assert get(first, room) == "s1"


def test_only_the_winner_of_a_tie_opens_and_moves_rooms(start):
    racks = start(3, witness="lb-3")
    winner, loser, _ = racks.nodes
    room = racks.room_at("s2")

    racks.cut([winner], [loser])
    wait_until(lambda: get(loser, uuid4()) == 503, "the loser opens no room")
    assert get(winner, uuid4()) in ("s1", "s2")
    assert get(loser, room) == "s2", "nobody has a reason to move this room"

    racks.cut([winner, racks.s1], [loser, racks.s2])
    wait_for_the_move(room, winner, loser)
    racks.network.heal()
    wait_until(lambda: get(loser, room) == "s1", "the loser serves again")
