"""Two nodes and nothing else: who has the floating addresses while one of them fails.

`make bench BENCH=addresses BENCH_ARGS='--machines 2'` measures the same, beside keepalived.
"""

import os
import random
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.bench.address_tiers import Machine
from tests.bench.addresses import Tier, cut, gone, killed, stopped
from tests.peers.harness.backends import require
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Node
from tests.peers.harness.network import Network

FAULTS = {"killed": killed("meshlb"), "stopped": stopped, "gone": gone, "cut off": cut()}
NICENESS = -15


def rest(tier: Tier, machine: Machine) -> set[str]:
    """What the kernel of the other machine has."""
    places = zip(tier.machines, tier.kernels.held, strict=True)
    (held,) = [held for other, held in places if other is not machine]
    return held


def prioritize(tier: Tier, watchers: set[threading.Thread]) -> None:
    """Give the nodes and `watchers` the CPU before other tests.

    A node that waits for the CPU for most of a second rightly loses its addresses to the other.
    """
    threads = [each.native_id for each in watchers if each.native_id]
    for machine in tier.machines:
        threads += map(int, os.listdir(f"/proc/{machine.programs['meshlb'].pid}/task"))
    for thread in threads:
        with suppress(PermissionError, ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, thread, NICENESS)


def test_one_of_two_nodes_has_all_addresses_until_the_other_is_back(tmp_path: Path) -> None:
    require("tc")
    with ExitStack() as stack:
        earlier = {*threading.enumerate()}
        tier = Tier("meshlb", 2, tmp_path, stack)
        watchers = {*threading.enumerate()} - earlier
        tier.settle()
        for name, fault in FAULTS.items():
            prioritize(tier, watchers)
            tier.settle()
            tier.kernels.doubles.clear()
            lost, began_at = tier.holder(random.Random(1)), time.monotonic()
            end = fault(tier, lost)
            wait_until(lambda lost=lost: rest(tier, lost) == {*tier.addresses}, f"{name}: moved")
            wait_until(lambda: tier.client.is_served(for_s=0.5), f"{name}: all answer")
            print(f"{name}: all answer again after {time.monotonic() - began_at:.1f} s")
            end()
            tier.settle()
            assert name == "cut off" or not tier.kernels.doubles, name
        nothing_moves_where_only_the_nodes_are_cut_off(tier)


def nothing_moves_where_only_the_nodes_are_cut_off(tier: Tier) -> None:
    """Packets between them are lost, but not what they ask of the whole network."""
    tier.kernels.doubles.clear()
    before = [*tier.kernels.held]
    first, second = [machine.host for machine in tier.machines]
    for sender, receiver in ((first, second), (second, first)):
        Network.cut_one_way(tier.network, [sender], [receiver])
    nodes = [machine.programs["meshlb"] for machine in tier.machines]
    for node in nodes:
        assert isinstance(node, Node)
        wait_until(lambda node=node: "dead" in node.members().values(), "each is alone")
    wait_until(lambda: tier.client.is_served(for_s=5.0), "all addresses answer for a while")
    assert tier.kernels.held == before
    assert not tier.kernels.doubles
    Network.heal(tier.network)
    tier.settle()
