"""A machine's own address is listed as floating, at real nodes."""

import json
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from meshlb.net.addresses.interfaces import Interfaces, local_ips
from tests.peers.addresses.floating_tier import ADDRESSES, FloatingTier, NodeHost
from tests.peers.harness.child import PYTHON, wait_until
from tests.peers.harness.commands import command
from tests.peers.harness.network import Network

OWN = ("10.78.0.2", "fd00::2")
"""The addresses of lb-2 in the two networks that `tier` adds."""


@pytest.fixture
def tier(tmp_path: Path):
    with Network() as network:
        made = FloatingTier(network, tmp_path)
        for number, machine in enumerate(made.machines, 1):
            machine.host.ip(
                f"address add 10.78.0.{number}/24 dev eth0",
                f"address add fd00::{number}/64 dev eth0 nodad",
            )
        yield made


def own_at(machine: NodeHost) -> set[str]:
    with machine.host.entered():
        return {*map(str, local_ips())}.intersection(OWN)


def asked(machine: NodeHost, *words: str) -> str:
    done = command(*words, "--admin", f"unix:{machine.folder}/admin")
    return done.stdout + done.stderr


def names_owner(machine: NodeHost) -> bool:
    """Return whether the node's status has one finding for each address of `OWN`, with lb-2."""
    done = command("status", "--json", "--admin", f"unix:{machine.folder}/admin")
    findings = map(str, json.loads(done.stdout or "{}").get("findings", ()))
    about = [text for text in findings if any(address in text for address in OWN)]
    return len(about) == len(OWN) and all("permanent address of lb-2" in text for text in about)


def test_a_push_of_a_members_only_address_is_refused_and_check_warns(tier, tmp_path):
    first, second, _ = tier.machines
    with tier:
        tier.wait_all_answer("the site is up")
        text = (first.folder / "node.toml").read_text()
        file = tmp_path / "new.toml"
        added = "".join(f'"{each}", ' for each in (*OWN, "10.78.0.1"))
        file.write_text(text.replace("addresses = [", f"addresses = [{added}"))
        for flags in (["--for-upgrade"], ["--dry-run"], ["--for-upgrade", "--take-addresses"]):
            refusal = asked(first, "push", str(file), "--force", *flags)
            for address in OWN:
                assert f"{address} is the only or primary address of lb-2" in refusal
            assert "10.78.0.1 is the only or primary address of lb-1" in refusal
        assert (first.folder / "node.toml").read_text() == text
    with second.host.entered():
        argv = [PYTHON, "-m", "meshlb", "check", str(file)]
        checked = subprocess.run(argv, capture_output=True, text=True, check=True)
    assert checked.stderr.count("only or primary address of this machine") == len(OWN)


def test_nodes_that_start_with_a_members_only_address_leave_it_on_its_machine(tier):
    first, second, third = tier.machines
    listed = {**tier.facts, "addresses": [*tier.facts["addresses"], *OWN]}
    second.host.ip("route add default via 10.78.0.254")
    # keepalived has left this address, which must still be taken over.
    second.host.ip(f"address add {ADDRESSES[0]}/24 dev eth0")

    def restart(machine: NodeHost) -> None:
        machine.node.terminate()
        machine.start(**listed)
        wait_until(lambda: names_owner(machine), f"{machine.folder.name} names the owner")

    def assert_untouched() -> None:
        tier.wait_all_answer("the other addresses float")
        assert [own_at(machine) for machine in tier.machines] == [set(), {*OWN}, set()]
        for machine in tier.machines:
            lines = machine.node.output().splitlines()
            acquired = [line for line in lines if "acquired a floating address" in line]
            assert not [line for line in acquired if any(address in line for address in OWN)]

    with tier:
        tier.wait_all_answer("the site is up")
        restart(first)  # lb-2 does not list the addresses yet.
        restart(second)
        restart(third)
        assert_untouched()
        second.node.terminate()
        restart(first)  # Only its data directory knows of them now.
        assert_untouched()
        assert not second.has()
        second.host.ip("route get 203.0.113.1")  # It fails without the default route.


def test_an_address_added_by_hand_is_taken_over_and_does_not_replace_a_lost_one(tmp_path):
    with Network() as network:
        tier = FloatingTier(network, tmp_path, size=1)
        (node,) = tier.machines
        tier.facts["addresses"].append("10.78.0.9/24")
        with node.host.entered():  # systemd sets this.
            Path("/proc/sys/net/ipv4/conf/all/promote_secondaries").write_text("1")
        node.host.ip("address add 10.78.0.1/24 dev eth0", "address add 10.78.0.9/24 dev eth0")

        def copies() -> list[str]:
            with node.host.entered(), closing(Interfaces()) as interfaces:
                found = [str(each.address) for each in interfaces.addresses()]
            return [each for each in found if each.startswith("10.78.")]

        with tier:
            wait_until(lambda: {*copies()} == {"10.78.0.1/24", "10.78.0.9/32"}, "it is leased")
            node.host.ip("address delete 10.78.0.1/24 dev eth0")
            wait_until(lambda: not copies(), "it is free for another machine")
