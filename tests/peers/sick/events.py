"""Ordinary events at a site, none of which is worth a connection. They have the form of faults."""

import resource
import signal
import socket
import time
from contextlib import ExitStack
from copy import copy

from tests.bench.usage import family
from tests.peers.harness import backends
from tests.peers.sick import faults
from tests.peers.sick.faults import Fault, Proof
from tests.peers.sick.site import FLOATING, TOOL_PORT, WEB_PORT, SickSite
from tests.peers.site.machines import Cable

RESTART_S = 6.0
DOWNLOADS, CROWD = 8, 200


def stalled_disk(for_s: float, *, all_nodes: bool = False) -> Fault:
    """Freeze the file system for a while, as a snapshot or the failover of a SAN does."""

    def cause(site: SickSite) -> Proof:
        with ExitStack() as stall:
            for node in site.nodes if all_nodes else [site.sick]:
                view = copy(site)
                view.sick = node
                view.stack = stall
                proof = faults.frozen_disk(view)
            effect = proof()
            time.sleep(for_s)
        return lambda: effect

    return cause


def restarts(count: int) -> Fault:
    """Restart so many backends, one after the other."""

    def cause(site: SickSite) -> Proof:
        for backend in site.backends[:count]:
            backend.kill()
            time.sleep(RESTART_S)
            backends.start([backend])
        return lambda: "a backend was down" * ("backend is down" in site.sick.output())

    return cause


def tool_on_another_machine(site: SickSite) -> Proof:
    with site.healthy[0].place.entered():
        site.stack.enter_context(socket.create_server(("127.0.0.1", TOOL_PORT)))
    return lambda: "the tool is up" * ("tool" not in site.healthy[0].status()["backends_down"])


def _connect(site: SickSite, request: bytes) -> socket.socket:
    with site.switch.entered():
        client = site.stack.enter_context(socket.create_connection((FLOATING, WEB_PORT), 30))
    client.sendall(request)
    return client


def full_uplink(site: SickSite) -> Proof:
    clients = [_connect(site, b"GET /files/film HTTP/1.1\r\n") for _ in range(DOWNLOADS)]
    proof = faults.narrow(Cable.CLIENTS, bits_per_s=1_000_000)(site)
    for client in clients:
        client.sendall(b"Host: shop\r\n\r\n")
        faults.alternate(site, (lambda client=client: client.recv(1 << 20), 0.2))
    return proof


def crowd(site: SickSite) -> Proof:
    """Let clients take all descriptors that they may have."""
    for pid in family(site.sick.pid):
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (CROWD, CROWD))
    for _ in range(CROWD):
        _connect(site, b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n")
    return lambda: "accepts no client" * ("out of descriptors" in site.sick.output())


def reload(site: SickSite) -> Proof:
    """Give the nodes another health check, one after the other."""
    for node in (*site.healthy, site.sick):
        node.config.write_text(node.config.read_text().replace('path = "/" ', 'path = "/up" '))
        node.signal(signal.SIGHUP)
        time.sleep(2)
    return lambda: "reloaded" * ("reloaded" in site.sick.output())
