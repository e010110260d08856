"""Backends that are host names, as in Docker Compose and Kubernetes, and a name server."""

import itertools
import signal
import socket
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.peers.harness.backends import require
from tests.peers.harness.child import Child, wait_until
from tests.peers.harness.named_network import MACHINES, AddressServer, NamedNetwork, asked


@pytest.fixture
def town(tmp_path: Path) -> Iterator[NamedNetwork]:
    require("ip", "unshare")
    try:
        town = NamedNetwork(tmp_path)
    except OSError as error:
        pytest.skip(f"network namespaces cannot be made here: {error.strerror}")
    yield town
    town.close()


def test_all_nodes_and_workers_lead_a_session_to_one_machine_of_a_name_whatever_its_rule(
    town: NamedNetwork,
) -> None:
    machines = [AddressServer(town, ip) for ip in MACHINES]
    town.start(3, workers=(0, 2, 0))
    first = {key: town.ask(town.nodes[0], X_S=key) for key in map(str, range(40))}
    assert set(first.values()) == set(MACHINES), "the machines share the sessions"
    for node in town.nodes:
        for key, machine in first.items():
            assert town.ask(node, X_S=key) == machine
        assert town.backend(node)["endpoints"] == MACHINES
        assert town.backend(node)["pins"] == len(first)
        assert town.told(node, "/v1/explain?pool=app&key=7")["endpoint"] == first["7"]

    # Sessions that the application begins are where they began.
    for turn in range(12):
        client = town.client(town.nodes[turn % 3])
        client.request("GET", "/login")
        answer = client.getresponse()
        cookies = [cookie.partition(";")[0] for cookie in answer.headers.get_all("Set-Cookie")]
        machine, sid = answer.read().decode(), next(c for c in cookies if c.startswith("SID"))
        for node in town.nodes:
            assert town.ask(node, Cookie=sid) == machine

    # TCP and UDP, by the client's address.
    assert len({raw(town, node) for node in town.nodes}) == 1
    assert len({datagram(town, node) for node in town.nodes}) == 1

    # One that is dead loses its sessions, all of them to the same ones from each node.
    dead = machines[0]
    dead.stop()
    second = {key: town.ask(town.nodes[1], X_S=key) for key in first}
    assert all(second[key] == first[key] for key in first if first[key] != dead.ip)
    assert dead.ip not in second.values()
    for node in town.nodes:
        for key, machine in second.items():
            assert town.ask(node, X_S=key) == machine
        assert town.backend(node)["state"] == "up"
    wait_until(lambda: dead.ip in str(town.backend(town.nodes[0])["reason"]), "the reason names it")


def raw(town: NamedNetwork, node: str) -> str:
    return asked(town.client(node, 9090))


def datagram(town: NamedNetwork, node: str) -> str:
    with town.entered():
        client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with client:
        client.settimeout(60)
        client.sendto(b"?", (node, 514))
        return client.recv(100).decode()


def test_sessions_follow_a_name_also_on_open_connections_and_stay_when_machines_are_added(
    town: NamedNetwork,
) -> None:
    for ip in MACHINES:
        AddressServer(town, ip)
    old, new, third = MACHINES
    town.places = [old]
    town.start(2, workers=(0, 2))
    clients = [town.client(node) for node in town.nodes]
    keys = [str(number) for number in range(30)]

    def places() -> Counter[str]:
        return Counter(asked(client, X_S=key) for client in clients for key in keys)

    assert places() == {old: 60}
    tunnels = [town.client(node, 9090) for node in town.nodes]
    assert [asked(tunnel) for tunnel in tunnels] == [old, old]
    assert {datagram(town, node) for node in town.nodes} == {old}
    town.places = [new]  # The old one still answers.
    wait_until(lambda: places() == {new: 60}, "all sessions have followed")
    assert [asked(tunnel) for tunnel in tunnels] == [old, old], "tunnels stay"
    wait_until(lambda: {raw(town, node) for node in town.nodes} == {new}, "new ones do not")
    wait_until(lambda: {datagram(town, node) for node in town.nodes} == {new}, "nor datagrams")
    pinned_before = places()
    town.places = [new, third]
    fresh = itertools.count(1_000)
    wait_until(
        lambda: all(
            {asked(client, X_S=str(next(fresh))) for _ in range(20)} == {new, third}
            for client in clients
        ),
        "new sessions begin at both",
    )
    assert places() == pinned_before, "those that were there stay"


def test_a_backend_whose_name_nobody_resolves_says_so_and_one_that_is_known_stays(
    town: NamedNetwork,
) -> None:
    machine = AddressServer(town, MACHINES[0])
    town.places, town.is_silent = [machine.ip], True
    (node,) = town.start(1)
    address = town.nodes[0]
    assert town.backend(address)["state"] == "down"
    assert town.backend(address)["reason"] == (
        "the name app.test does not resolve: the name servers do not answer"
    )
    town.is_silent = False
    wait_until(lambda: town.backend(address)["state"] == "up", "the name is known")
    town.is_silent = True
    said = node.output().count("the name servers do not answer")
    wait_until(
        lambda: node.output().count("the name servers do not answer") > said, "they are silent"
    )
    assert town.ask(address, X_S="1") == machine.ip
    assert town.backend(address)["state"] == "up"


def test_sessions_stay_at_their_machine_over_a_reload_and_an_upgrade(town: NamedNetwork) -> None:
    for ip in MACHINES:
        AddressServer(town, ip)
    nodes = town.start(2, workers=(0, 2))
    keys = [str(number) for number in range(30)]
    first = [town.ask(town.nodes[0], X_S=key) for key in keys]
    tunnels = [town.client(node, 9090) for node in town.nodes]
    reached = [asked(tunnel) for tunnel in tunnels]
    for node, address in zip(nodes, town.nodes, strict=True):
        config = town.folder / f"{node.name[-1]}.toml"
        config.write_text(config.read_text().replace('"500ms"', '"400ms"'))
        node.signal(signal.SIGHUP)
        wait_until(partial(has_reloaded, node), "it has reloaded")
        assert [town.ask(address, X_S=key) for key in keys] == first
        node.signal(signal.SIGUSR2)
        wait_until(partial(has_followed, node), "the new process serves")
        assert [town.ask(address, X_S=key) for key in keys] == first
    assert [asked(tunnel) for tunnel in tunnels] == reached


def has_followed(node: Child) -> bool:
    return node.output().count("node ready") == 2


def has_reloaded(node: Child) -> bool:
    return "configuration reloaded" in node.output()
