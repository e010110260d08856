"""Backends that are host names, as in Docker Compose and Kubernetes, and a name server."""

import itertools
import signal
import socket
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.peers.harness.child import Child, wait_until
from tests.peers.harness.named_network import (
    MACHINES,
    NODE,
    AddressServer,
    NamedNetwork,
    asked,
    named_network,
)


@pytest.fixture
def network(tmp_path: Path) -> Iterator[NamedNetwork]:
    with named_network(tmp_path) as network:
        yield network


def test_all_nodes_and_workers_lead_a_session_to_one_machine_of_a_name_whatever_its_rule(
    network: NamedNetwork,
) -> None:
    machines = [AddressServer(network, ip) for ip in MACHINES]
    network.start(3, workers=(0, 2, 0))
    first = {key: network.ask(network.nodes[0], X_S=key) for key in map(str, range(40))}
    assert set(first.values()) == set(MACHINES), "the machines share the sessions"
    for node in network.nodes:
        for key, machine in first.items():
            assert network.ask(node, X_S=key) == machine
        assert network.backend(node)["endpoints"] == MACHINES
        assert network.backend(node)["pins"] == len(first)
        assert network.told(node, "/v1/explain?pool=app&key=7")["endpoint"] == first["7"]

    # Sessions that the application begins are where they began.
    for turn in range(12):
        client = network.client(network.nodes[turn % 3])
        client.request("GET", "/login")
        answer = client.getresponse()
        cookies = [cookie.partition(";")[0] for cookie in answer.headers.get_all("Set-Cookie")]
        machine, sid = answer.read().decode(), next(c for c in cookies if c.startswith("SID"))
        for node in network.nodes:
            assert network.ask(node, Cookie=sid) == machine

    # TCP and UDP, by the client's address.
    assert len({raw(network, node) for node in network.nodes}) == 1
    assert len({datagram(network, node) for node in network.nodes}) == 1

    # One that is dead loses its sessions, all of them to the same ones from each node.
    dead = machines[0]
    dead.stop()
    second = {key: network.ask(network.nodes[1], X_S=key) for key in first}
    assert all(second[key] == first[key] for key in first if first[key] != dead.ip)
    assert dead.ip not in second.values()
    for node in network.nodes:
        for key, machine in second.items():
            assert network.ask(node, X_S=key) == machine
        assert network.backend(node)["state"] == "up"
    wait_until(
        lambda: dead.ip in str(network.backend(network.nodes[0])["reason"]), "the reason names it"
    )


def raw(network: NamedNetwork, node: str) -> str:
    return asked(network.client(node, 9090))


def datagram(network: NamedNetwork, node: str) -> str:
    with network.entered():
        client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with client:
        client.settimeout(60)
        client.sendto(b"?", (node, 514))
        return client.recv(100).decode()


def test_sessions_follow_a_name_also_on_open_connections_and_stay_when_machines_are_added(
    network: NamedNetwork,
) -> None:
    for ip in MACHINES:
        AddressServer(network, ip)
    old, new, third = MACHINES
    network.places = [old]
    network.start(2, workers=(0, 2))
    clients = [network.client(node) for node in network.nodes]
    keys = [str(number) for number in range(30)]

    def places() -> Counter[str]:
        return Counter(asked(client, X_S=key) for client in clients for key in keys)

    assert places() == {old: 60}
    tunnels = [network.client(node, 9090) for node in network.nodes]
    assert [asked(tunnel) for tunnel in tunnels] == [old, old]
    assert {datagram(network, node) for node in network.nodes} == {old}
    network.places = [new]  # The old one still answers.
    wait_until(lambda: places() == {new: 60}, "all sessions have followed")
    assert [asked(tunnel) for tunnel in tunnels] == [old, old], "tunnels stay"
    wait_until(lambda: {raw(network, node) for node in network.nodes} == {new}, "new ones do not")
    wait_until(
        lambda: {datagram(network, node) for node in network.nodes} == {new}, "nor datagrams"
    )
    pinned_before = places()
    network.places = [new, third]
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
    network: NamedNetwork,
) -> None:
    machine = AddressServer(network, MACHINES[0])
    network.places, network.is_silent = [machine.ip], True
    (node,) = network.start(1)
    address = network.nodes[0]
    assert network.backend(address)["state"] == "down"
    assert network.backend(address)["reason"] == (
        "the name app.test does not resolve: the name servers do not answer"
    )
    network.is_silent = False
    wait_until(lambda: network.backend(address)["state"] == "up", "the name is known")
    network.is_silent = True
    said = node.output().count("the name servers do not answer")
    wait_until(
        lambda: node.output().count("the name servers do not answer") > said, "they are silent"
    )
    assert network.ask(address, X_S="1") == machine.ip
    assert network.backend(address)["state"] == "up"


def test_sessions_stay_at_their_machine_over_a_reload_and_an_upgrade(network: NamedNetwork) -> None:
    for ip in MACHINES:
        AddressServer(network, ip)
    nodes = network.start(2, workers=(0, 2))
    keys = [str(number) for number in range(30)]
    first = [network.ask(network.nodes[0], X_S=key) for key in keys]
    tunnels = [network.client(node, 9090) for node in network.nodes]
    reached = [asked(tunnel) for tunnel in tunnels]
    for node, address in zip(nodes, network.nodes, strict=True):
        config = network.folder / f"{node.name[-1]}.toml"
        config.write_text(config.read_text().replace('"500ms"', '"400ms"'))
        node.signal(signal.SIGHUP)
        wait_until(partial(has_reloaded, node), "it has reloaded")
        assert [network.ask(address, X_S=key) for key in keys] == first
        node.signal(signal.SIGUSR2)
        wait_until(partial(has_followed, node), "the new process serves")
        assert [network.ask(address, X_S=key) for key in keys] == first
    assert [asked(tunnel) for tunnel in tunnels] == reached


@pytest.mark.parametrize(("workers", "is_added_while_off"), [(0, False), (2, True)])
def test_idle_sessions_stay_over_a_restart_at_the_address_that_their_name_had_alone(
    network: NamedNetwork, workers: int, is_added_while_off: bool
) -> None:
    for ip in MACHINES:
        AddressServer(network, ip)
    network.places = MACHINES[:1]
    template = NODE.replace("workers = {workers}", 'workers = {workers}, data_dir = "data"')
    (node,) = network.start(1, workers=(workers,), template=template)
    (address,) = network.nodes
    keys = [str(number) for number in range(30)]
    assert {network.ask(address, X_S=key) for key in keys} == {MACHINES[0]}
    if not is_added_while_off:
        network.places = MACHINES
        wait_until(lambda: network.backend(address)["endpoints"] == MACHINES, "it knows them all")
    for client in network.clients:
        client.close()
    node.signal(signal.SIGTERM)
    wait_until(lambda: not node.is_running, "it has stopped")

    network.places = MACHINES
    node.start()
    wait_until(partial(has_followed, node), "it serves again")
    assert network.backend(address)["endpoints"] == MACHINES
    assert {network.ask(address, X_S=key) for key in keys} == {MACHINES[0]}


def has_followed(node: Child) -> bool:
    return node.output().count("node ready") == 2


def has_reloaded(node: Child) -> bool:
    return "configuration reloaded" in node.output()
