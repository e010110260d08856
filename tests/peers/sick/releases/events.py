"""The events that need a firewall, a supervisor or other users than the usual ones.

Like a fault, an event returns a proof that it has happened. That must hold in every version.
"""

import asyncio
import os
import re
import signal
import socket
import time
from collections.abc import Callable
from contextlib import closing, suppress
from ipaddress import ip_address

from meshlb.net.addresses.neighbours import Neighbours
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node
from tests.peers.harness.upgrades import node_is_ready
from tests.peers.sick import events, faults
from tests.peers.sick.faults import Proof
from tests.peers.sick.releases.site import ReleaseSite
from tests.peers.sick.site import (
    BACKEND_PORTS,
    BACKENDS_AT,
    BACKENDS_MOVED_TO,
    FLOATING,
    UNUSED_FLOATING,
)
from tests.peers.site.machines import Cable
from tests.peers.twins.http1 import read_head, written_head

Event = Callable[[ReleaseSite], Proof]

SIDE_PORT = 8404
SIDE_LISTENER = f'[[listener]]\nname = "side"\nbind = "0.0.0.0:{SIDE_PORT}"\npool = "side"'
TOOL = f"""{SIDE_LISTENER}
[pool.side]
backend = [{{ name = "tool", address = "{BACKENDS_MOVED_TO}:{BACKEND_PORTS["s1"]}" }}]
"""
EDITOR_PORTS = (9011, 9012)
EDITORS = f"""{SIDE_LISTENER}
[pool.side]
balance = "round-robin"
sticky = [{{ by = "header", name = "X-Session", shared = true }}]
health = {{ interval = "1s" }}
backend = [
    {{ name = "e1", address = "{BACKENDS_AT}:{EDITOR_PORTS[0]}" }},
    {{ name = "e2", address = "{BACKENDS_AT}:{EDITOR_PORTS[1]}" }},
]
"""
DATABASE_PORT = 9013
DATABASE = f"""{SIDE_LISTENER}
protocol = "tcp"
[pool.side]
health = {{ interval = "1s" }}
backend = [{{ name = "database", address = "{BACKENDS_AT}:{DATABASE_PORT}" }}]
"""
TRANSACTIONS = 10
MACHINE_OFF = "iif != lo drop"
OFF_S = 5.0
EXPORTS = 20
EXPORT_S = 12.0
BURST_VISITORS = 100


def together(*parts: Event) -> Event:
    def cause(site: ReleaseSite) -> Proof:
        proofs = [part(site) for part in parts]
        return lambda: "all have happened" if all(proof() for proof in proofs) else ""

    return cause


def _operate(node: Node, *words: str) -> None:
    done = meshlb(node, *words)
    assert done.returncode == 0, f"meshlb {' '.join(words)}: {done.stdout}{done.stderr}"


# Networks


def firewall(dropped: str, *, all_nodes: bool = False) -> Event:
    """Drop the packets that match. There may be none, since not all versions send all probes."""

    def cause(site: ReleaseSite) -> Proof:
        for node in site.nodes if all_nodes else [site.sick]:
            site.set_firewall(node, f"{dropped} drop")
        return lambda: "the rule is in force" * ("drop" in site.firewall(site.sick))

    return cause


def forgotten_port(site: ReleaseSite) -> Proof:
    """Do nothing more: `Setup.forgotten_port` has never answered at the node with the address."""
    return lambda: "the rule is in force" * ("drop" in site.firewall(site.sick))


def address_conflict(site: ReleaseSite) -> Proof:
    """Let another machine take the floating address for three seconds."""
    stranger = site.add_machine()
    card = f"eth{Cable.CLIENTS.value}"
    stranger.ip(f"address add {FLOATING}/24 dev {card}")
    with stranger.entered(), closing(Neighbours()) as neighbours:
        neighbours.announce(ip_address(FLOATING), socket.if_nametoindex(card))
    time.sleep(3)
    stranger.ip(f"address delete {FLOATING}/24 dev {card}")
    return lambda: "another machine has announced the address"


def lost_link(site: ReleaseSite) -> Proof:
    """Separate the first two nodes on all networks. A third member still reaches both."""
    pair = site.nodes[:2]
    for node, other in (pair, reversed(pair)):
        hosts = [site.address(other.place, cable) for cable in Cable]
        site.set_firewall(node, *(f"ip saddr {host} counter drop" for host in hosts))
    return lambda: "packets were lost" if re.search("packets [1-9]", site.firewall(pair[0])) else ""


def repaired_link(after_s: float) -> Event:
    def cause(site: ReleaseSite) -> Proof:
        proof = lost_link(site)
        time.sleep(after_s)
        effect = proof()
        for node in site.nodes[:2]:
            site.set_firewall(node)
        time.sleep(5)
        return lambda: effect

    return cause


def lost_gateway_between_sites(site: ReleaseSite) -> Proof:
    """Leave the first node only its backends and the witness. Its name would win a tie."""
    site.nodes[0].place.ip("route delete default")
    return lost_link(site)


# Machines and operators


def power_cut(site: ReleaseSite) -> Proof:
    proof = faults.unplugged(*Cable)(site)
    site.services[site.sick].stop(signal.SIGKILL)
    return proof


def crash(site: ReleaseSite) -> Proof:
    service = site.services[site.sick]
    os.kill(service.pid, signal.SIGKILL)
    return lambda: "restarted" if service.restarts else ""


def restart(choose: Callable[[ReleaseSite], list[Node]]) -> Event:
    """Restart some nodes, one after the other."""

    def cause(site: ReleaseSite) -> Proof:
        for node in choose(site):
            site.services[node].stop()
            site.services[node].start()
            wait_until(lambda node=node: node_is_ready(node), f"{node.name} is ready again")
        return lambda: "restarted"

    return cause


def reboot(site: ReleaseSite) -> Proof:
    site.services[site.sick].stop()
    site.set_firewall(site.sick, MACHINE_OFF)
    time.sleep(OFF_S)
    site.set_firewall(site.sick)
    site.services[site.sick].start()
    return lambda: "rebooted" * node_is_ready(site.sick)


def node_return(site: ReleaseSite) -> Proof:
    """Stop the other node of a pair until the first has both addresses, and start it again."""

    def holders() -> set[str | None]:
        addresses = site.sick.status()["addresses"]
        return {addresses[each]["holder"] for each in (FLOATING, UNUSED_FLOATING)}

    (other,) = site.healthy
    site.services[other].stop()
    wait_until(lambda: holders() == {site.sick.name}, "one node has both addresses")
    site.services[other].start()
    return lambda: "it has an address again" * (other.name in holders())


def other_machine_off(site: ReleaseSite) -> Proof:
    other = site.healthy[0]
    site.services[other].stop()
    site.set_firewall(other, MACHINE_OFF)
    return lambda: "switched off"


def upgrade(site: ReleaseSite) -> Proof:
    """Let a new process of the same version take over."""
    before = site.sick.status()
    _operate(site.sick, "upgrade")
    after = site.sick.status()
    assert after["version"] == before["version"], "the program has changed during the run"
    return lambda: "a new process" * (after["pid"] != before["pid"])


def drain_holder(site: ReleaseSite) -> Proof:
    """Drain the node that has the floating address now."""
    name = site.holder(site.sick)
    _operate(next((node for node in site.nodes if node.name == name), site.sick), "drain", "--node")
    return lambda: "drained"


def backend_restart(site: ReleaseSite) -> Proof:
    site.users.lost_backends.add(site.backends[0].name)
    return events.restarts(1)(site)


# Users


def night(site: ReleaseSite) -> Proof:
    site.users.are_asleep = True
    time.sleep(30)
    site.users.are_asleep = False
    return lambda: "no visitors"


def burst(site: ReleaseSite) -> Proof:
    async def arrive() -> None:
        for number in range(BURST_VISITORS):
            site.users.spawn(site.users.visit(FLOATING, f"burst-{number}"))
            await asyncio.sleep(0.02)

    site.crowd.start(arrive()).result()
    return lambda: f"{BURST_VISITORS} visitors"


def monitor_loses_its_tool(site: ReleaseSite) -> Proof:
    """Poll the listener of `TOOL`, whose backend the node with the address then loses."""
    answers = []

    async def poll(_: int) -> None:
        answers.append(await site.users.get(FLOATING, "monitor", port=SIDE_PORT, is_user=False))

    site.crowd.start(site.users.repeat(poll, 2))
    time.sleep(6)
    site.set_firewall(site.sick, f"ip saddr {BACKENDS_MOVED_TO} drop")
    return lambda: "the monitor has noticed" * (any(answers) and not all(answers))


def _are_backends_up(node: Node) -> bool:
    pools = node.ask("/v1/pools")[1]["pools"]
    return all(backend["state"] == "up" for pool in pools for backend in pool["backends"])


def with_transactions(move: Event) -> Event:
    """Open idle connections to `DATABASE` first. Both of their ends must learn of the move."""

    def cause(site: ReleaseSite) -> Proof:
        ends = []

        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with suppress(OSError):
                if await reader.readline():  # Health checks send nothing.
                    ends.append(((reader, writer), "backend"))
                    return
            writer.close()

        async def serve() -> None:
            await (await asyncio.start_server(accept, BACKENDS_AT, DATABASE_PORT)).serve_forever()

        async def begin() -> None:
            for _ in range(TRANSACTIONS):
                reader, writer = await asyncio.open_connection(FLOATING, SIDE_PORT)
                writer.write(b"BEGIN\n")
                ends.append(((reader, writer), "client"))

        async def expect_ends() -> None:
            for connection, side in ends:
                site.users.spawn(site.users.expect_end(connection, side))

        site.stack.callback(site.crowd.start(serve()).cancel)
        wait_until(lambda: all(map(_are_backends_up, site.nodes)), "the database is up")
        site.crowd.start(begin()).result()
        wait_until(lambda: len(ends) == 2 * TRANSACTIONS, "all transactions have begun")
        proof = move(site)
        site.crowd.start(expect_ends()).result()
        return proof

    return cause


def exports_during_a_move(site: ReleaseSite) -> Proof:
    """Drain one of the `EDITORS` while scripts, which follow no redirect, wait for its rooms."""
    begun = []

    async def export(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError, asyncio.CancelledError):
            await read_head(reader)
            begun.append(writer.get_extra_info("sockname")[1])
            await asyncio.sleep(EXPORT_S)
            fields = [("content-length", "0"), ("connection", "close")]
            writer.write(written_head("HTTP/1.1 200 OK", fields))

    async def serve(port: int) -> None:
        await (await asyncio.start_server(export, BACKENDS_AT, port)).serve_forever()

    async def fetch() -> None:
        for room in range(EXPORTS):
            site.users.spawn(site.users.get(FLOATING, f"room-{room}", port=SIDE_PORT, timeout_s=60))

    for port in EDITOR_PORTS:
        site.stack.callback(site.crowd.start(serve(port)).cancel)
    wait_until(lambda: all(map(_are_backends_up, site.nodes)), "the editors are up")
    site.crowd.start(fetch()).result()
    wait_until(lambda: len(begun) >= EXPORTS, "all exports have begun")
    _operate(site.sick, "drain", "e1", "--pool=side", "--timeout=1s", "--move=1s", "--finish=1m")
    return lambda: "exports were waiting" * (EDITOR_PORTS[0] in begun)
