"""How soon three nodes have a certificate, also while nodes are killed that order one.

    --certificates N

Each certificate is for another name, which all nodes learn by a reload. Pebble refuses some nonces,
and asks any of the nodes after a pause of up to two seconds. In each fifth, the node that orders
gets a SIGKILL, and DNS names it no longer until the others have the certificate. Orders are counted
at the authority: one for each certificate is right.
"""

import random
import signal
import ssl
import statistics
import time
from pathlib import Path

from cryptography import x509

from meshlb.config.certificates.loading import server_names
from tests.bench import curves
from tests.bench.frame import Column, counts, mesh_of_three, print_table
from tests.peers.harness.authority import Pebble, shown
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Mesh, Node, Plan
from tests.peers.tls.acme_nodes import ADDRESSES, address_of, tables

KILLED_EACH = 5
KILLED_AFTER_S_MAX = 3.0

COLUMNS = [
    Column("certificates", digits=0),
    Column("median s", digits=1),
    Column("longest s", digits=1),
    *counts("orders at the authority", "failed"),
]


def bench(root: Path, certificates: int = 50) -> None:
    curves.announce()
    pebble = Pebble(root / "pebble", ADDRESSES)
    times_s: dict[str, list[float]] = {"all live": [], "the one that orders is killed": []}
    orders = {kind: [0, 0] for kind in times_s}
    pebble.start()
    issuer = pebble.root()
    mesh = mesh_of_three(root, tables=_tables(pebble, "n0.test"))
    _wait_shown(mesh, pebble, issuer, "n0.test")
    for number in range(1, certificates + 1):
        kind = [*times_s][number % KILLED_EACH == 0]
        before = _orders(mesh, pebble)
        times_s[kind].append(_one(mesh, pebble, issuer, f"n{number}.test", kind != "all live"))
        for index, (old, new) in enumerate(zip(before, _orders(mesh, pebble), strict=True)):
            orders[kind][index] += new - old
    rows = {
        kind: [len(times), statistics.median(times), max(times), *orders[kind]]
        for kind, times in times_s.items()
        if times
    }
    print_table("from a reload until all nodes that live show the certificate", COLUMNS, rows)


def _tables(pebble: Pebble, name: str):  # type: ignore[no-untyped-def]  # see `tables`
    return tables(pebble, 'challenge = "http-01"', names=[name])


def _one(mesh: Mesh, pebble: Pebble, root: str, name: str, is_killing: bool) -> float:
    """The seconds until all have the certificate for `name`."""
    plan = Plan(tables=_tables(pebble, name), secret=mesh.plan.secret)
    for node in mesh.nodes:
        node.write_config(plan, mesh.nodes)
    began_at = time.monotonic()
    for node in mesh.nodes:
        node.signal(signal.SIGHUP)
    victims: list[Node] = []
    if is_killing:
        wait_until(lambda: bool(_ordering(mesh, name)), "a node orders")
        time.sleep(random.uniform(0, KILLED_AFTER_S_MAX))
        victims = _ordering(mesh, name)[:1]
        for victim in victims:
            pebble.names.addresses.remove(address_of(victim))
            victim.kill()
    _wait_shown(mesh, pebble, root, name)
    took_s = time.monotonic() - began_at
    if victims:
        mesh.start_again(victims)
        _wait_shown(mesh, pebble, root, name)
        pebble.names.addresses += map(address_of, victims)
    return took_s


def _ordering(mesh: Mesh, name: str) -> list[Node]:
    return [
        node
        for node in mesh.nodes
        if any("certificate order placed" in s and name in s for s in node.output().splitlines())
    ]


def _wait_shown(mesh: Mesh, pebble: Pebble, root: str, name: str) -> None:
    def is_shown(node: Node) -> bool:
        try:
            found = shown(address_of(node), pebble.tls_port, name, root)
        except OSError, ssl.SSLError:
            return False
        return found is not None and name in server_names(x509.load_der_x509_certificate(found))

    living = [node for node in mesh.nodes if node.is_running]
    wait_until(lambda: all(map(is_shown, living)), f"all show {name}")


def _orders(mesh: Mesh, pebble: Pebble) -> tuple[int, int]:
    """Orders that the authority has taken, and attempts that have failed."""
    failed = sum(node.output().count("certificate order failed") for node in mesh.nodes)
    return pebble.output().count("Added order "), failed
