"""Subscribers get each message or are disconnected, through upgrades, cuts, stops and crashes."""

import operator
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from redis import Redis, RedisError, ResponseError

from meshlb.node.redis.pubsub_wiring import SILENCE_S_MAX
from meshlb.redis.pubsub.receiver import EXIT_NOTICE_S_MAX, Doubt
from tests.peers.harness import backends, socketio
from tests.peers.harness.backends import require
from tests.peers.harness.child import PATIENCE_S, REPOSITORY, Child, wait_until
from tests.peers.harness.history import RELEASES, compiled
from tests.peers.harness.mesh import Mesh, Node, Plan, alive, new_secret
from tests.peers.harness.network import Network
from tests.peers.harness.upgrades import upgrade
from tests.peers.harness.writers import redis_client

PORT = 6379
EVENTS = "__keyevent@0__:set"
CHANNELS = ("news", "scripts", EVENTS)
SCRIPT = "return redis.call('PUBLISH', KEYS[1], ARGV[1])"
MEGABYTE = 1 << 20
LINK_CLOSED = "link to a peer closed"


@pytest.fixture
def network() -> Iterator[Network]:
    with Network() as made:
        yield made


def mesh_on(network: Network, folder: Path, size: int = 3, **options: object) -> Mesh:
    """Nodes on machines of their own, not started yet."""
    plan = Plan(tables=lambda _: "", redis_port=PORT, secret=new_secret(), **options)
    return Mesh(folder, plan, places=[network.host() for _ in range(size)])


@pytest.fixture
def mesh(network: Network, tmp_path: Path) -> Mesh:
    made = mesh_on(network, tmp_path)
    made.start_voting()
    return made


def client(node: Node) -> Redis:
    """A client on the node's machine. It has one connection, and cannot open another."""
    with node.place.entered():
        return redis_client(
            node.redis_host, PORT, answer_s_max=PATIENCE_S, single_connection_client=True
        )


class Subscriber(threading.Thread):
    """Listens until its connection ends, and never reconnects."""

    def __init__(self, node: Node, *channels: str, command: str = "SUBSCRIBE") -> None:
        super().__init__(daemon=True)
        self.got: list[tuple[str, str]] = []
        self._redis = client(node)
        self._connection = self._redis.connection
        self._connection.send_command(command, *channels)
        for _ in channels:
            self._connection.read_response(push_request=True)
        self._connection._sock.settimeout(None)
        self.start()

    def run(self) -> None:
        with suppress(RedisError, OSError, ValueError):
            while True:
                *_, channel, message = self._connection.read_response(push_request=True)
                self.got.append((channel, message[:40]))

    def leave(self) -> None:
        self._connection._sock.shutdown(socket.SHUT_RDWR)
        self.join()

    def from_node(self, node: Node, channel: str) -> list[str]:
        return [text for at, text in self.got if at == channel and text.startswith(node.name)]


class Publisher(threading.Thread):
    """Causes a numbered message on each of the channels, again and again."""

    def __init__(self, node: Node, channels: tuple[str, ...] = CHANNELS) -> None:
        super().__init__(daemon=True)
        self.node = node
        self.confirmed: dict[str, list[str]] = {channel: [] for channel in channels}
        self.must_stop = threading.Event()
        self._redis = client(node)
        self.start()

    def run(self) -> None:
        actions: dict[str, Callable[[str], object]] = {
            "news": lambda text: self._redis.publish("news", text),
            "scripts": lambda text: self._redis.eval(SCRIPT, 1, "scripts", text),
            EVENTS: lambda text: self._redis.set(text, 1),
        }
        number = 0
        while not self.must_stop.wait(0.02):
            number += 1
            for channel, confirmed in self.confirmed.items():
                with suppress(ResponseError):  # A write may time out while the majority changes.
                    actions[channel](text := f"{self.node.name}:{number}")
                    confirmed.append(text)


def counted(mesh: Mesh, channel: str, count: int) -> None:
    for node in mesh.nodes:
        with client(node) as redis:
            wait_until(lambda at=redis: at.pubsub_numsub(channel)[0][1] == count, "all count")


@contextmanager
def all_hear_all(mesh: Mesh, channels: tuple[str, ...] = CHANNELS) -> Iterator[None]:
    """Publish and subscribe at all nodes; in the end, each message must have come once to each."""
    subscribers = [Subscriber(node, *channels) for node in mesh.nodes]
    counted(mesh, channels[-1], len(subscribers))
    publishers = [Publisher(node, channels) for node in mesh.nodes]

    def wait_for_more() -> None:
        lists = [confirmed for each in publishers for confirmed in each.confirmed.values()]
        goals = [len(confirmed) + 10 for confirmed in lists]
        wait_until(lambda: all(map(operator.ge, map(len, lists), goals)), "all publish")

    try:
        wait_for_more()
        yield
        wait_for_more()
    finally:
        for publisher in publishers:
            publisher.must_stop.set()
    for publisher in publishers:
        publisher.join()
        for channel, confirmed in publisher.confirmed.items():
            for subscriber in subscribers:
                has_all(subscriber, publisher.node, channel, confirmed)
    assert all(subscriber.is_alive() for subscriber in subscribers)
    for subscriber in subscribers:
        subscriber.leave()


def has_all(subscriber: Subscriber, node: Node, channel: str, confirmed: list[str]) -> None:
    wait_until(lambda: confirmed[-1] in subscriber.from_node(node, channel), "the last has come")
    # A write that has timed out may have taken effect too.
    wanted = set(confirmed)
    assert [text for text in subscriber.from_node(node, channel) if text in wanted] == confirmed


@contextmanager
def socketio_clients_hear_all(mesh: Mesh, folder: Path) -> Iterator[None]:
    """The same for the clients of a Socket.IO server on each machine."""
    script = [backends.tool("node"), str(socketio.FOLDER / "ticker.mjs")]
    servers = [
        Child(
            f"server at {node.name}",
            [*script, node.name, f"redis://{node.redis_host}:{PORT}"],
            folder / f"{node.name}.ticks",
            place=node.place,
        )
        for node in mesh.nodes
    ]

    def lines(server: Child, start: str) -> list[str]:
        return [line.split()[-1] for line in server.output().splitlines() if line.startswith(start)]

    for server in servers:
        server.start()
    wait_until(lambda: all(lines(server, "ready") for server in servers), "the clients connect")
    counted(mesh, "socket.io-request#/#", len(servers))
    for server in servers:
        server.signal(signal.SIGUSR2)
    yield
    for server in servers:
        server.signal(signal.SIGUSR2)
    wait_until(lambda: all(lines(server, "stopped") for server in servers), "the ticks end")
    for node, sender in zip(mesh.nodes, servers, strict=True):
        sent = lines(sender, "sent")
        for server in servers:
            wait_until(lambda at=server, last=sent[-1]: last in lines(at, "got"), "the last tick")
            assert lines(server, f"got {node.name}") == sent
            assert not lines(server, "disconnected")


def cut_off(network: Network, mesh: Mesh, node: Node, seconds: float) -> None:
    network.cut([node.place], [other.place for other in mesh.nodes if other is not node])
    time.sleep(seconds)
    network.heal()
    wait_until(lambda: all(len(alive(each)) == 3 for each in mesh.nodes), "the cut has healed")


@pytest.mark.parametrize("workers", [0, 2])
def test_a_rolling_upgrade_costs_no_message(network: Network, tmp_path: Path, workers: int) -> None:
    socketio.install()
    mesh = mesh_on(network, tmp_path, workers=workers)
    mesh.start_voting()
    with all_hear_all(mesh), socketio_clients_hear_all(mesh, tmp_path):
        for node in mesh.nodes:
            upgrade(node)


@pytest.mark.parametrize(
    ("seconds", "mode"), [(3, "available"), (12, "available"), (12, "safe"), (40, "available")]
)
def test_a_short_partition_costs_no_message(
    network: Network, tmp_path: Path, seconds: int, mode: str
) -> None:
    socketio.install()
    mesh = mesh_on(network, tmp_path, mode=mode)
    mesh.start_voting()
    # In the default mode, a cut-off node keeps its clients only if none has ever stored a key.
    channels = ("news",) if mode == "safe" else CHANNELS
    with all_hear_all(mesh, channels), socketio_clients_hear_all(mesh, tmp_path):
        cut_off(network, mesh, mesh.nodes[2], seconds)


def test_a_node_that_stands_still_costs_no_message(mesh: Mesh) -> None:
    with all_hear_all(mesh):
        mesh.nodes[2].signal(signal.SIGSTOP)
        time.sleep(12)
        mesh.nodes[2].signal(signal.SIGCONT)


def test_what_is_kept_for_an_absent_node_outlasts_the_publishers_upgrade(
    network: Network, mesh: Mesh
) -> None:
    here, other, absent = mesh.nodes
    subscriber = Subscriber(absent, "news", EVENTS)
    counted(mesh, EVENTS, 1)
    network.cut([absent.place], [here.place, other.place])
    redis = client(here)
    sent = [f"{here.name}:{number}".ljust(40) for number in range(30)]
    for text in sent:
        redis.publish("news", text + "x" * MEGABYTE)
    wait_until(lambda: absent.name not in alive(here), "the node is missed")
    time.sleep(5)  # A subscription is only certainly younger if no delay explains the difference.
    late = Subscriber(absent, "news")
    upgrade(here)
    redis.set(f"{here.name}:key", 1)
    redis.publish("news", f"{here.name}:last")
    network.heal()

    has_all(subscriber, here, "news", [*sent, f"{here.name}:last"])
    assert subscriber.from_node(here, EVENTS) == [f"{here.name}:key"]
    wait_until(lambda: bool(late.got), "the younger subscription gets the younger message")
    assert late.got == [("news", f"{here.name}:last")]


def test_past_the_limit_both_sides_disconnect_the_subscribers_of_the_lost_channels(
    network: Network, mesh: Mesh
) -> None:
    here, other, absent = mesh.nodes
    subscribers = [Subscriber(node, "news") for node in mesh.nodes]
    affected = [Subscriber(node, "others") for node in (other, absent)]
    idle = client(absent)
    counted(mesh, "news", 3)
    network.cut([absent.place], [here.place, other.place])
    wait_until(lambda: alive(absent) == {absent.name}, "the node is alone")
    # An open link would take the first message, and deliver it after the cut.
    wait_until(lambda: LINK_CLOSED in here.output(), "the other side has closed its link")
    for node in (here, absent):  # Both sides drop messages.
        with client(node) as redis:
            for _ in range(40):
                redis.publish("others", "x" * MEGABYTE)
    network.heal()

    are_disconnected(affected)
    wait_until(lambda: "have missed messages" in other.output(), "the node logs the loss")
    assert here.metric("meshlb_pubsub_messages_total", kind="missed") == 9
    assert "its subscribers miss messages" in here.output()
    wait_until(lambda: "bytes of published" in str(here.status()), "the status has the limit")
    assert "seconds that published" not in str(here.status())
    assert idle.publish("news", f"{absent.name}:after") >= 0
    for subscriber in subscribers:
        has_all(subscriber, absent, "news", [f"{absent.name}:after"])


def are_disconnected(subscribers: list[Subscriber]) -> None:
    wait_until(lambda: not any(each.is_alive() for each in subscribers), "all are disconnected")


def listens(node: Node) -> bool:
    with suppress(OSError):
        return node.ask("/healthz")[0] == 200
    return False


def still_hear(subscribers: list[Subscriber], node: Node) -> None:
    """Check that a new message arrives; a node would have disconnected a subscriber before it."""
    text = f"{node.name}:{time.monotonic_ns()}"
    with client(node) as redis:
        redis.publish("news", text)
    for subscriber in subscribers:
        has_all(subscriber, node, "news", [text])


@pytest.mark.parametrize(
    ("size", "end", "afterwards"),
    [
        (3, Node.kill, "restart"),
        (3, Node.terminate, "restart"),
        (3, Node.kill, "heal"),
        (3, Node.kill, "forget"),
        (2, Node.kill, "restart"),
    ],
)
def test_a_node_that_ends_while_it_is_cut_off_disconnects_the_subscribers_of_the_others(
    network: Network, tmp_path: Path, size: int, end: Callable[[Node], object], afterwards: str
) -> None:
    mesh = mesh_on(network, tmp_path, size)
    mesh.start_voting()
    *others, publisher = mesh.nodes
    here = others[0]
    subscribers = [
        Subscriber(here, "news"),
        Subscriber(here, "n*", command="PSUBSCRIBE"),
        Subscriber(here, "orders", command="SSUBSCRIBE"),
        Subscriber(here, EVENTS),
    ]
    idle = client(here)
    still_hear(subscribers[:2], publisher)

    network.cut([publisher.place], [node.place for node in others])
    client(publisher).publish("news", "lost")
    end(publisher)
    wait_until(lambda: here.members()[publisher.name] == "dead", "the node is missed")
    assert all(subscriber.is_alive() for subscriber in subscribers), "it may only be cut off"
    if afterwards == "forget":
        assert here.ask(f"/v1/members/{publisher.name}", method="DELETE")[0] < 300
    else:
        if afterwards == "restart":
            publisher.start()
            wait_until(lambda: listens(publisher), "it listens again")
        network.heal()
    are_disconnected(subscribers)
    assert "may have missed messages" in here.output()
    assert idle.ping()


def test_a_node_that_stops_behind_one_cut_link_disconnects_only_the_subscribers_behind_it(
    network: Network, mesh: Mesh
) -> None:
    here, other, publisher = mesh.nodes
    behind, reached = Subscriber(here, "news"), Subscriber(other, "news")
    still_hear([behind, reached], publisher)
    network.cut([publisher.place], [here.place])
    client(publisher).publish("news", "lost")
    publisher.terminate()
    are_disconnected([behind])
    network.heal()
    mesh.start_again([publisher])
    still_hear([reached], publisher)


def test_a_node_that_stood_still_while_a_publishers_node_crashed_disconnects_its_subscribers(
    mesh: Mesh,
) -> None:
    stalled, other, publisher = mesh.nodes
    behind, reached = Subscriber(stalled, "news"), Subscriber(other, "news")
    still_hear([behind, reached], publisher)
    stalled.signal(signal.SIGSTOP)
    wait_until(lambda: publisher.members()[stalled.name] == "dead", "the node is missed")
    still_hear([reached], publisher)
    publisher.kill()
    stalled.signal(signal.SIGCONT)
    are_disconnected([behind])
    mesh.start_again([publisher])
    still_hear([reached], publisher)


def test_a_node_that_is_busy_while_another_crashes_disconnects_nobody(mesh: Mesh) -> None:
    busy, other, publisher = mesh.nodes
    subscribers = [Subscriber(busy, "news"), Subscriber(other, "news")]
    still_hear(subscribers, publisher)
    busy.signal(signal.SIGSTOP)
    publisher.kill()
    wait_until(lambda: other.members()[publisher.name] != "alive", "the node is suspected")
    busy.signal(signal.SIGCONT)
    mesh.start_again([publisher])
    still_hear(subscribers, publisher)


@contextmanager
def keeps_publishing(node: Node) -> Iterator[None]:
    """Keep the links of `node` busy; a peer's machine then resets them if its process exits."""
    must_stop = threading.Event()

    def publish(redis: Redis) -> None:
        while not must_stop.wait(0.001):
            redis.publish("others", "x")

    thread = threading.Thread(target=publish, args=[client(node)])
    thread.start()
    try:
        yield
    finally:
        must_stop.set()
        thread.join()


def test_a_crash_that_resets_a_busy_link_disconnects_nobody(mesh: Mesh) -> None:
    here, _, publisher = mesh.nodes
    subscriber = Subscriber(here, "news")
    still_hear([subscriber], publisher)
    with keeps_publishing(here):
        publisher.signal(signal.SIGSTOP)  # With unread bytes, its machine will reset the link.
        time.sleep(0.1)
        publisher.kill()
        mesh.start_again([publisher])
    still_hear([subscriber], publisher)


def test_a_crash_in_a_short_cut_disconnects_the_subscribers(network: Network, mesh: Mesh) -> None:
    here, _, publisher = mesh.nodes
    subscriber = Subscriber(here, "news")
    still_hear([subscriber], publisher)
    closed_count = here.output().count(LINK_CLOSED)
    network.cut_one_way([publisher.place], [here.place])
    client(publisher).publish("news", "lost")
    publisher.signal(signal.SIGSTOP)
    time.sleep(SILENCE_S_MAX)
    client(here).publish("others", "unread")  # This makes the machine discard the link at once.
    time.sleep(SILENCE_S_MAX)
    publisher.kill()
    network.heal()
    wait_until(lambda: here.output().count(LINK_CLOSED) > closed_count, "the link is reset")
    mesh.start_again([publisher])
    are_disconnected([subscriber])
    wait_until(lambda: Doubt.RESET.value in here.output(), "the log has the reason")


def test_a_node_that_publishes_behind_a_rejecting_firewall_and_ends_disconnects_the_subscribers(
    mesh: Mesh,
) -> None:
    require("nft")
    here, _, publisher = mesh.nodes
    subscriber = Subscriber(here, "news")
    still_hear([subscriber], publisher)
    rule = f"ip saddr {here.place.address} meta l4proto tcp reject with tcp reset"
    table = f"table ip wall {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}"
    closed_count = here.output().count(LINK_CLOSED)
    with keeps_publishing(here):
        with publisher.place.entered():
            subprocess.run([backends.tool("nft"), table], check=True)
        wait_until(lambda: here.output().count(LINK_CLOSED) > closed_count, "the link is reset")
    client(publisher).publish("news", "lost")
    time.sleep(3)
    assert subscriber.is_alive(), "the node may yet return with its messages"
    publisher.kill()
    with publisher.place.entered():
        subprocess.run([backends.tool("nft"), "delete table ip wall"], check=True)
    mesh.start_again([publisher])
    are_disconnected([subscriber])


@pytest.mark.parametrize("size", [2, 3])
def test_a_restart_with_working_links_disconnects_nobody(
    network: Network, tmp_path: Path, size: int
) -> None:
    mesh = mesh_on(network, tmp_path, size)
    mesh.start_voting()
    *others, publisher = mesh.nodes
    subscribers = [Subscriber(node, "news", EVENTS) for node in others]
    for end in Node.terminate, Node.kill:
        for down_s in 0, EXIT_NOTICE_S_MAX + 2:
            still_hear(subscribers, publisher)
            end(publisher)
            time.sleep(down_s)
            mesh.start_again([publisher])
    still_hear(subscribers, publisher)


def test_a_node_that_stops_right_after_a_flood_first_delivers_it(mesh: Mesh) -> None:
    here, _, publisher = mesh.nodes
    subscriber = Subscriber(here, "news")
    sent = [f"{publisher.name}:{number}".ljust(40) for number in range(4)]
    here.signal(signal.SIGSTOP)
    with client(publisher) as redis:
        for text in sent:
            redis.publish("news", text + "x" * 2 * MEGABYTE)
    publisher.signal(signal.SIGTERM)
    here.signal(signal.SIGCONT)
    publisher.wait()
    # On a busy machine the node may run out of time, which the subscriber has to learn.
    wait_until(
        lambda: subscriber.from_node(publisher, "news") == sent or not subscriber.is_alive(),
        "the subscriber has all messages, or is disconnected",
    )


def test_a_subscription_to_events_is_confirmed_once_all_linked_nodes_know_it(
    network: Network, tmp_path: Path
) -> None:
    mesh = mesh_on(network, tmp_path, 4, witness="lb-4")
    mesh.start_voting()
    here, _, writer, _ = mesh.nodes
    still_hear([Subscriber(here, "news")], writer)
    redis, subscriber = client(writer), client(here)
    connection = subscriber.connection
    network.cut([here.place], [writer.place])
    connection.send_command("SUBSCRIBE", EVENTS)
    client(here).set(f"{here.name}:early", 1)
    assert not connection.can_read(timeout=0)
    network.heal()
    assert connection.read_response(push_request=True) == ["subscribe", EVENTS, 1]

    assert redis.pubsub_numsub(EVENTS) == [(EVENTS, 1)]
    redis.set(f"{writer.name}:late", 1)
    keys = [connection.read_response(push_request=True)[-1] for _ in range(2)]
    assert keys == [f"{here.name}:early", f"{writer.name}:late"]


def test_a_subscription_to_events_that_was_made_in_a_cut_ends_if_it_has_missed_one(
    network: Network, mesh: Mesh
) -> None:
    here, other, absent = mesh.nodes
    network.cut([absent.place], [here.place, other.place])
    wait_until(lambda: alive(absent) == {absent.name}, "the node is alone")
    events, news = Subscriber(absent, EVENTS), Subscriber(absent, "news")
    client(here).set("key", 1)
    network.heal()
    are_disconnected([events])
    still_hear([news], here)


def test_next_to_a_node_of_0_10_0_only_an_end_in_a_cut_disconnects_subscribers(
    network: Network, tmp_path: Path
) -> None:
    mesh = mesh_on(network, tmp_path)
    here, other, older = mesh.nodes
    older.cwd = compiled(RELEASES["0.10.0"])
    mesh.start_voting()
    subscriber = Subscriber(here, "news", EVENTS)
    for end in Node.terminate, Node.kill:
        still_hear([subscriber], older)
        end(older)
        mesh.start_again([older])
    still_hear([subscriber], older)

    network.cut([older.place], [here.place, other.place])
    wait_until(lambda: here.members()[older.name] == "dead", "the node is missed")
    older.kill()
    network.heal()
    are_disconnected([subscriber])


def test_a_killed_node_disconnects_no_subscriber_of_another(mesh: Mesh) -> None:
    here, other, killed = mesh.nodes
    subscribers = [Subscriber(node, "news") for node in mesh.nodes]
    counted(mesh, "news", 3)
    killed.kill()
    redis = client(here)
    for _ in range(40):
        redis.publish("others", "x" * MEGABYTE)
    mesh.start_again([killed])
    subscribers[2] = Subscriber(killed, "news")
    counted(mesh, "news", 3)
    redis.publish("news", f"{here.name}:after")
    for subscriber in subscribers:
        has_all(subscriber, here, "news", [f"{here.name}:after"])
    assert [
        node.metric("meshlb_pubsub_messages_total", kind="missed") for node in (here, other)
    ] == [0, 0]


def test_nodes_of_two_releases_exchange_messages_and_repeat_none_in_the_upgrade(
    network: Network, tmp_path: Path
) -> None:
    mesh = mesh_on(network, tmp_path)
    package = tmp_path / "program" / "meshlb"
    package.parent.mkdir()
    package.symlink_to(compiled(RELEASES["0.10.0"]) / "meshlb")
    for node in mesh.nodes[1:]:
        node.cwd = package.parent
    mesh.start_voting()
    with all_hear_all(mesh):
        time.sleep(1)

    subscribers = [Subscriber(node, "news") for node in mesh.nodes]
    publishers = [Publisher(node) for node in mesh.nodes]
    with ExitStack() as stack:
        for publisher in publishers:
            stack.callback(publisher.must_stop.set)
        package.unlink()
        package.symlink_to(REPOSITORY / "meshlb")
        for node in mesh.nodes[1:]:
            upgrade(node)
    for subscriber in subscribers:
        assert subscriber.is_alive()
        assert len(set(subscriber.got)) == len(subscriber.got) > 0
    for publisher in publishers:
        publisher.join()
    with all_hear_all(mesh):
        upgrade(mesh.nodes[1])
