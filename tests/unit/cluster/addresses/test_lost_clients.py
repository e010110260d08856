"""Members tell each other who is connected, and whoever takes an address over tells the clients."""

import contextlib
import struct
from ipaddress import ip_address
from types import SimpleNamespace

import trio
import trio.testing
from structlog.testing import capture_logs

from meshlb.cluster.addresses import lost_clients
from meshlb.cluster.addresses.lost_clients import (
    CLIENTS_TOPIC,
    CONNECTIONS_POLL_S,
    TICKLE_DELAYS_S,
    LostClients,
)
from meshlb.hooks import Notification
from tests.fakes.mesh import FakeMesh
from tests.tasks import running_tasks

X, Y = "10.0.0.101", "10.0.0.102"


def connection(number, address=X):
    ends = struct.pack("!H4sH", 80, ip_address("192.0.2.1").packed, number)
    return ip_address(address).packed + ends


class Cluster:
    """Members that could all have both addresses, and what clients hear."""

    def __init__(self, *names):
        self.holders = {X: None, Y: None}
        self.there = {name: set() for name in names}
        self.heard, self.posted = [], []
        self.deaf = set()
        self.fault, self.meshes = None, {}
        self.members = {name: self._make(name) for name in names}

    def _make(self, name):
        addresses = SimpleNamespace(
            on_taken=Notification(),
            addresses=[X, Y],
            holders=lambda: self.holders,
            peers_able_to_hold=lambda address: [other for other in self.there if other != name],
        )
        mesh = self.meshes[name] = FakeMesh(name)
        mesh.post = lambda topic, *said, to: self._post(name, topic, said, to)
        return LostClients(
            mesh,
            addresses,
            connections=lambda ips, ports: self._list(name, ips),
            ports=lambda: [80],
            tickler=lambda ip: contextlib.nullcontext(
                SimpleNamespace(tickle=lambda some, sequence: self._tickle(ip, some, sequence))
            ),
        )

    def _list(self, name, ips):
        if self.fault:
            raise self.fault
        yield frozenset(each for each in self.there[name] if each[:4] in [ip.packed for ip in ips])

    def _tickle(self, ip, some, sequence):
        self.heard += [(ip.packed + client, sequence) for client in some]

    def _post(self, sender, topic, said, to):
        assert topic == CLIENTS_TOPIC
        self.posted.append((sender, to))
        if to not in self.deaf:
            for each in said:
                self.meshes[to].hear(sender, topic, topic.pack(each))

    def move(self, address, to):
        self.holders[address] = to
        if to is not None:
            self.members[to].on_address_taken(address)


@contextlib.asynccontextmanager
async def running(cluster):
    async with running_tasks(*(member.run for member in cluster.members.values())):
        await trio.testing.wait_all_tasks_blocked()
        yield


async def serve_one_client_at_a(cluster):
    """Give "a" the address X and a client there, and wait until it has reported the client."""
    cluster.move(X, "a")
    cluster.there["a"] = {connection(1)}
    await trio.sleep(2 * CONNECTIONS_POLL_S)


async def test_the_next_holder_tickles_the_clients_of_a_lost_member(autojump_clock):
    cluster = Cluster("a", "b", "c")
    async with running(cluster):
        cluster.move(X, "a")
        cluster.move(Y, "b")
        cluster.there["a"] = {connection(number) for number in range(120)}
        cluster.there["b"] = {connection(7, Y)}
        await trio.sleep(3 * CONNECTIONS_POLL_S)
        cluster.move(X, None)
        await trio.sleep(3.0)
        assert cluster.heard == []
        cluster.move(X, "c")
        await trio.sleep(sum(TICKLE_DELAYS_S) + 1.0)
    sequences = {sequence for _, sequence in cluster.heard}
    assert len(sequences) == len(TICKLE_DELAYS_S)
    for sequence in sequences:
        told = [client for client, number in cluster.heard if number == sequence]
        assert sorted(told) == sorted(cluster.there["a"])
    assert cluster.members["c"].notified_count == 120


async def test_clients_are_remembered_until_they_have_been_tickled(
    autojump_clock,
):
    cluster = Cluster("a", "b")
    async with running(cluster):
        await serve_one_client_at_a(cluster)
        cluster.fault = OSError("cannot assign requested address")
        cluster.move(X, "b")
        await trio.sleep(0.5)
        cluster.move(X, None)
        await trio.sleep(10.0)
        cluster.fault = None
        assert cluster.heard == []
        cluster.move(X, "b")
        await trio.sleep(0.1)
        cluster.move(X, "b")  # It was away for so short a time that nobody has noticed.
        await trio.sleep(10.0)
    assert len(cluster.heard) == 1 + len(TICKLE_DELAYS_S)


async def test_a_connection_that_this_machine_has_is_left_alone(autojump_clock):
    cluster = Cluster("a", "b")
    async with running(cluster):
        cluster.move(X, "a")
        cluster.there["a"] = {connection(1), connection(2)}
        await trio.sleep(2 * CONNECTIONS_POLL_S)
        cluster.there["b"] = {connection(2)}  # Both are processes on one machine.
        cluster.move(X, "b")
        await trio.sleep(0.5)
        assert {client for client, _ in cluster.heard} == {connection(1)}


async def test_a_member_that_regains_its_address_does_not_tickle_its_own_clients(autojump_clock):
    cluster = Cluster("a", "b")
    async with running(cluster):
        await serve_one_client_at_a(cluster)
        cluster.members["a"] = cluster._make("a")  # The next process.
        async with running_tasks(cluster.members["a"].run):
            await trio.sleep(0.1)
            cluster.move(X, "a")
            await trio.sleep(5.0)
    assert cluster.heard == []


async def test_only_changes_are_broadcast_and_a_reconnected_member_gets_the_full_list(
    autojump_clock,
):
    cluster = Cluster("a", "b")
    async with running(cluster):
        await serve_one_client_at_a(cluster)
        cluster.posted.clear()
        await trio.sleep(5 * CONNECTIONS_POLL_S)
        assert cluster.posted == [], "nothing has changed"
        cluster.deaf = {"b"}
        cluster.there["a"] = {connection(2)}
        await trio.sleep(2 * CONNECTIONS_POLL_S)
        cluster.deaf = set()
        cluster.members["a"].on_stream_opened("b")
        await trio.sleep(2 * CONNECTIONS_POLL_S)
        cluster.move(X, "b")
        await trio.sleep(0.5)
    assert {client for client, _ in cluster.heard} == {connection(2)}


async def test_connections_that_end_with_an_address_move_are_still_tickled(autojump_clock):
    cluster = Cluster("a", "b")
    async with running(cluster):
        await serve_one_client_at_a(cluster)
        cluster.move(X, None)
        cluster.there["a"] = set()
        await trio.sleep(3 * CONNECTIONS_POLL_S)
        cluster.move(X, "b")
        await trio.sleep(0.5)
    assert {client for client, _ in cluster.heard} == {connection(1)}


async def test_polling_connections_takes_at_most_one_percent_of_a_core(autojump_clock, monkeypatch):
    cluster, looks = Cluster("a", "b"), []
    spent = iter(range(1_000))
    monkeypatch.setattr(lost_clients.time, "thread_time", lambda: next(spent) / 10)
    cluster._list = lambda name, ips: looks.append(trio.current_time()) or iter([frozenset()])
    async with running(cluster):
        cluster.move(X, "a")
        await trio.sleep(100.0)
    assert 3 <= len(looks) <= 6, "each takes two tenths of a second"


async def test_a_failure_to_list_connections_is_logged_once(autojump_clock):
    cluster = Cluster("a", "b")
    cluster.fault = OSError("no such protocol")
    async with running(cluster):
        with capture_logs() as logs:
            cluster.move(X, "a")
            await trio.sleep(10 * CONNECTIONS_POLL_S)
        assert [each["reason"] for each in logs] == ["no such protocol"]
        cluster.fault = None
        cluster.there["a"] = {connection(1)}
        await trio.sleep(2 * CONNECTIONS_POLL_S)
        cluster.meshes["b"].hear("a", CLIENTS_TOPIC, b"\xc1")
        assert cluster.members["b"].known_client_count == 1


async def test_a_cluster_without_floating_addresses_does_nothing(autojump_clock):
    cluster = Cluster("a")
    cluster.members["a"]._addresses.addresses = []
    with trio.fail_after(1.0):
        await cluster.members["a"].run()
