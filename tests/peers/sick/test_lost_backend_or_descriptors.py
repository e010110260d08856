"""One node of a pair loses a backend, a parent proxy or its descriptors."""

import resource
import signal
import socket
from contextlib import ExitStack

import pytest

from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Node
from tests.peers.harness.node_pair import get
from tests.peers.harness.node_pair import site as site
from tests.peers.harness.upgrades import next_pid, node_is_ready, pid_of


def wait_unfit(node: Node) -> None:
    wait_until(lambda: "'unfit'" in str(node.ask("/readyz")), f"{node.name} is unfit")


@pytest.mark.parametrize(("mode", "workers", "meanwhile"), [("safe", 2, "s2"), ("strict", 0, 503)])
def test_a_session_stays_at_a_backend_that_another_node_reaches(site, mode, workers, meanwhile):
    sick, healthy = site.start(mode=mode, workers=workers)
    # On a slow machine the other node may answer too late, so each attempt takes another session.
    sessions = [each for each in range(40) if get(healthy, each) == "s1"]
    site.cut_from_s1(sick)
    assert any((get(sick, each), get(healthy, each)) == (meanwhile, "s1") for each in sessions[1:])
    assert get(healthy, sessions[0]) == "s1"

    site.servers[0].kill()
    wait_until(
        lambda: (
            get(sick, sessions[0]) == "s2"
            and ("s2", 1) in [pin[:2] for pin in healthy.pins().values()]
        ),
        "the session leaves a backend that is dead for all",
    )


def test_an_unfit_node_can_be_upgraded_and_is_ready_once_it_is_the_last(site):
    sick, healthy = site.start()
    site.cut_from_all(sick)
    wait_unfit(sick)
    assert healthy.is_ready
    sick.signal(signal.SIGUSR2)
    wait_until(lambda: (pid_of(sick) or 0) == next_pid(sick), "the next process runs")
    wait_unfit(sick)
    assert sick.status()["ready"], "`meshlb upgrade` waits for this"
    healthy.kill()
    wait_until(lambda: node_is_ready(sick), "the last node is ready")


def test_a_reload_switches_to_findings_only_and_back(site):
    sick, healthy = site.start(workers=2)
    site.cut_from_all(sick)
    wait_unfit(sick)
    usual = sick.config.read_text()
    sick.config.write_text(usual.replace("[cluster]", '[cluster]\non_sickness = "report"'))
    sick.signal(signal.SIGHUP)
    wait_until(lambda: sick.is_ready, "the node takes its duties back")
    wait_until(lambda: "keeps its duties" in str(healthy.status()["findings"]), "a finding stays")
    sick.config.write_text(usual)
    sick.signal(signal.SIGHUP)
    wait_unfit(sick)


def test_a_node_that_does_not_reach_its_parent_proxy_is_unfit(site):
    sick, healthy = site.start(
        tables=lambda node: (
            f"""
[[listener]]
name = "out"
bind = "{node.place.address}:{node.port}"
protocol = "forward"
allow = ["shop.example:80"]
parent = "http://{site.servers[0].place.address}:9000"
"""
        )
    )
    assert get(sick, "", "http://shop.example/") == "s1"
    site.cut_from_s1(sick)
    with sick.place.entered(), socket.create_connection(sick.door) as client:
        client.sendall(b"GET http://shop.example/ HTTP/1.1\r\nHost: shop.example\r\n\r\n")
        wait_unfit(sick)
    assert healthy.is_ready


def test_a_node_whose_workers_have_no_descriptors_is_unfit(site):
    sick, healthy = site.start(workers=2)
    for worker in sick.status()["workers"]:
        resource.prlimit(worker["pid"], resource.RLIMIT_NOFILE, (3, 3))
    with sick.place.entered(), socket.create_connection(sick.door):
        wait_unfit(sick)
    assert healthy.is_ready


def test_a_node_that_is_full_of_clients_is_fitter_than_one_without_descriptors(site):
    full, sick = site.start(workers=0)
    resource.prlimit(full.pid, resource.RLIMIT_NOFILE, (256, 256))
    with ExitStack() as stack, full.place.entered():
        for _ in range(300):
            client = stack.enter_context(socket.create_connection(full.door))
            client.sendall(b"GET / HTTP/1.1\r\n")
        wait_until(lambda: "out of descriptors" in full.output(), "it accepts no more clients")
        resource.prlimit(sick.pid, resource.RLIMIT_NOFILE, (3, 3))
        wait_until(lambda: "node gave up duties" in sick.output(), "the other one is unfit")
        assert full.is_ready
