"""The ordinary events on which versions are compared.

An event hits the node with the floating address, unless it says otherwise. Trades in the changelog
refer to the names of rows.
"""

from dataclasses import dataclass

from tests.peers.sick import faults
from tests.peers.sick.events import reload, stalled_disk
from tests.peers.sick.releases import events
from tests.peers.sick.releases.events import Event, firewall, together
from tests.peers.sick.site import FLOATING, REDIS_PORT, UNUSED_FLOATING, WEB_PORT, Setup
from tests.peers.sick.table import EXT4, PLAIN, ROUTED
from tests.peers.site.machines import SWITCH, Cable


@dataclass(frozen=True, slots=True)
class EventRow:
    name: str
    shape: str
    event: Event
    setup: Setup = PLAIN
    watched_s: float = 35
    """How long users go on from the beginning of the event. Remedies take up to 25 s."""
    held: int = 12
    """The long-lived connections at the floating address."""
    pause_s: float = 1
    """The time between two new sessions."""
    has_orders: bool = True
    """Whether slow POSTs are in progress. They delay a planned move, which hides other delays."""
    has_database: bool = True
    """Whether scripts and a pool open connections to a database."""


STRICT = Setup(mode="strict")
DATABASE = Setup(tables=events.DATABASE)
STRANGERS = f"iif != lo ip saddr != {Cable.CLIENTS.address(SWITCH)}"
"""Matches the packets of all but the clients, and so the probes of other members."""
NO_PINGS = firewall("icmp type { echo-request, echo-reply }")
BY_THE_MANUAL = f"{STRANGERS} tcp dport {REDIS_PORT}"

HARMLESS = [
    EventRow(
        "storage-stall",
        "pair",
        stalled_disk(55, all_nodes=True),
        Setup(disk="ext4", workers=2),
        watched_s=70,
        held=0,  # Chance decides which node has the address afterwards.
    ),
    EventRow("slow-snapshot", "witness", stalled_disk(10), EXT4),
    EventRow("busy-disk", "pair", faults.slow_disk(bytes_per_s=50_000, for_s=6), EXT4),
    EventRow("nothing", "three", faults.nothing),
    EventRow("quiet-night", "pair", events.night, watched_s=40),
    EventRow("burst", "pair", events.burst),
    EventRow("firewall-by-the-manual", "pair", firewall(BY_THE_MANUAL)),
    EventRow("firewall-at-all-nodes", "three", firewall(BY_THE_MANUAL, all_nodes=True)),
    EventRow("firewall-for-clients-only", "pair", firewall(f"{STRANGERS} tcp dport {WEB_PORT}")),
    EventRow("firewall-without-pings", "pair", NO_PINGS, ROUTED),
    EventRow(
        "monitor",
        "pair",
        events.monitor_loses_its_tool,
        Setup(tables=events.TOOL),
        watched_s=50,
        held=100,
        # The monitor must make up a large share of the new clients.
        pause_s=4,
        has_orders=False,
        has_database=False,
    ),
    EventRow("gateway-unneeded", "pair", faults.no_gateway()),
    EventRow("reload", "three", reload, watched_s=20),
    EventRow("upgrade", "pair", events.upgrade, watched_s=20),
    EventRow("upgrade-with-workers", "three", events.upgrade, Setup(workers=2), watched_s=20),
    EventRow(
        "node-return",
        "pair",
        events.node_return,
        Setup(addresses=(FLOATING, UNUSED_FLOATING)),
        watched_s=65,
    ),
    EventRow(
        "port-never-answered",
        "witness",
        events.forgotten_port,
        Setup(tables=events.TOOL, forgotten_port=events.SIDE_PORT),
    ),
    EventRow("witness-restart", "witness", events.restart(lambda site: site.nodes[2:])),
    EventRow(
        "export-during-move", "pair", events.exports_during_a_move, Setup(tables=events.EDITORS)
    ),
]
"""These need no remedy, so whatever a remedy costs here is pure harm."""

FAULTS = [
    EventRow("link-lost", "witness", events.lost_link, watched_s=45),
    EventRow("link-lost-strict", "witness", events.lost_link, STRICT),
    EventRow(
        "link-repaired-drain",
        "witness",
        together(events.repaired_link(22), events.drain_holder),
        STRICT,
        watched_s=45,
    ),
    EventRow(
        "site-gateway-lost", "witness", events.lost_gateway_between_sites, ROUTED, watched_s=45
    ),
    EventRow(
        "site-gateway-lost-strict",
        "witness",
        events.lost_gateway_between_sites,
        Setup(is_routed=True, mode="strict"),
        watched_s=45,
    ),
    EventRow("gateway-lost", "pair", faults.no_gateway(), ROUTED),
    EventRow("clients-unplugged", "pair", faults.unplugged(Cable.CLIENTS)),
    EventRow("backends-unplugged", "pair", faults.unplugged(Cable.BACKENDS)),
    EventRow("web-closed", "pair", firewall(f"tcp dport {WEB_PORT}")),
    EventRow("redis-closed", "pair", firewall(f"tcp dport {REDIS_PORT}")),
    EventRow("address-conflict", "pair", events.address_conflict),
    EventRow("disk-full", "pair", faults.full_disk),
    EventRow("power-cut", "three", events.power_cut, watched_s=25),
    EventRow("crash", "witness", events.crash, watched_s=25),
    EventRow("node-restart", "three", events.restart(lambda site: [site.sick]), watched_s=25),
    EventRow("node-drain", "pair", events.drain_holder, watched_s=20),
    EventRow(
        "drain-with-idle-pools",
        "pair",
        events.drain_holder,
        watched_s=20,
        held=0,  # Like orders, downloads delay the move in some releases.
        has_orders=False,
    ),
    EventRow(
        "drain-in-transactions",
        "pair",
        events.with_transactions(events.drain_holder),
        DATABASE,
        watched_s=20,
    ),
    EventRow("reboot-in-transactions", "three", events.with_transactions(events.reboot), DATABASE),
    EventRow("upgrade-with-node-off", "three", together(events.other_machine_off, events.upgrade)),
    EventRow("backend-restart", "pair", events.backend_restart, watched_s=20),
]

ROWS = [*HARMLESS, *FAULTS]
