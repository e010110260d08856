"""With `preempt = false`, floating addresses move back only at `meshlb rebalance`."""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from meshlb.core.addresses.holder import MOVE_EVERY_S, STABLE_AFTER_S
from tests.peers.addresses.floating_tier import ADDRESSES, FloatingTier, NodeHost
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import command
from tests.peers.harness.network import Network


@pytest.fixture
def tier(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[FloatingTier]:
    with Network() as network:
        unstarted = FloatingTier(network, tmp_path, size=getattr(request, "param", 3))
        unstarted.facts["in_cluster"] = "#0.11: preempt = false"
        with unstarted as started:
            started.wait_all_answer("each address answers")
            yield started


def rebalance(machine: NodeHost, *options: str) -> str:
    done = command("rebalance", *options, "--admin", f"unix:{machine.folder}/admin")
    assert done.returncode == 0, done.stderr
    return done.stdout


def counts(tier: FloatingTier) -> list[int]:
    return sorted(Counter(tier.places().values()).values())


def wait_until_placed_without(tier: FloatingTier, machine: NodeHost) -> dict[str, str]:
    def are_placed() -> bool:
        return len(places := tier.places()) == 3 and machine.folder.name not in places.values()

    wait_until(are_placed, "the other nodes have all addresses")
    return tier.places()


def test_a_crash_interrupts_clients_once_until_the_operator_rebalances(tier: FloatingTier) -> None:
    rebalance(tier.machines[0], "--addresses")  # On a busy machine, a node may have started late.
    assert counts(tier) == [1, 1, 1]
    lost, other, _ = tier.machines
    (address,) = lost.has()
    lost.node.kill()
    places = wait_until_placed_without(tier, lost)
    lost.start(**tier.facts)

    with tier.client.entered(), closing(HTTPConnection(address, 82, timeout=60.0)) as client:
        client.request("GET", "/shop")
        assert client.getresponse().read() == b"ok"
        wait_until(lambda: lost.command("status"), "the node is back")
        assert other.command("upgrade")
        assert "would hand over" in rebalance(lost, "--dry-run")
        time.sleep(STABLE_AFTER_S + MOVE_EVERY_S)  # By default, an address returns in this time.
        assert tier.places() == places
        client.request("GET", "/shop")
        assert client.getresponse().read() == b"ok", "the connection is still open"

    assert rebalance(lost).count("has moved to lb-1") == 1
    assert counts(tier) == [1, 1, 1]
    assert sum(tier.places()[address] != places[address] for address in ADDRESSES) == 1
    assert not tier.doubles


@pytest.mark.parametrize("tier", [2, 3], indirect=True)
def test_a_drained_node_hands_over_and_gets_an_address_only_once_it_is_ready(
    tier: FloatingTier,
) -> None:
    drained, other, *_ = tier.machines
    assert drained.command("drain", "--node")
    places = wait_until_placed_without(tier, drained)
    assert "has moved" not in rebalance(other, "--addresses")
    assert tier.places() == places

    assert drained.command("ready", "--node")
    wait_until(lambda: "would hand over" in rebalance(other, "--addresses", "--dry-run"), "ready")
    assert rebalance(other, "--addresses").count("has moved") == 1
    assert len(drained.has()) == 1
    assert not tier.doubles


def test_a_rebalance_that_is_refused_moves_no_address(tier: FloatingTier) -> None:
    returning, holder, drained = tier.machines
    for machine in (drained, returning):
        assert machine.command("drain", "--node")
    wait_until(lambda: len(holder.has()) == 3, "one node has all addresses")
    assert returning.command("ready", "--node")
    wait_until(lambda: "would hand over" in rebalance(holder, "--addresses", "--dry-run"), "ready")

    refused = command("rebalance", "--admin", f"unix:{holder.folder}/admin")
    assert "which is not ready" in refused.stderr
    assert len(holder.has()) == 3


@pytest.mark.parametrize("tier", [2], indirect=True)
def test_a_reload_switches_preempt_on_and_the_file_of_the_holder_decides(
    tier: FloatingTier,
) -> None:
    returning, holder = tier.machines
    returning.node.terminate()
    wait_until_placed_without(tier, returning)
    returning.start(**tier.facts)
    file = holder.folder / "node.toml"
    file.write_text(file.read_text().replace("preempt = false", "preempt = true"))
    assert holder.command("reload")
    wait_until(returning.has, "an address has returned", timeout_s=4 * STABLE_AFTER_S)
