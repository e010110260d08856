"""An administrator's slips at real nodes with floating addresses."""

import json
import subprocess
from pathlib import Path

from tests.peers.addresses.floating_tier import FloatingTier
from tests.peers.harness.backends import require, tool
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import command
from tests.peers.harness.network import Network


def test_a_push_takes_no_address_of_another_machine(tmp_path: Path) -> None:
    with Network() as network, FloatingTier(network, tmp_path) as tier:
        first, second, _ = tier.machines
        tier.client.ip("address add 10.78.0.9/24 dev eth0", "address add fd00::9/64 dev eth0 nodad")
        # Only the second node is in these two networks.
        second.host.ip("address add 10.78.0.2/24 dev eth0", "address add fd00::2/64 dev eth0 nodad")
        second.host.ip("address add 10.77.0.50/24 dev eth0")
        tier.wait_all_answer("the site is up")
        used = [tier.client.address, "10.78.0.9", "fd00::9"]
        harmless = ["10.77.0.50", "10.77.0.51", "10.79.0.1"]  # A member's, unused, out of reach.
        added = "".join(f'"{each}", ' for each in used + harmless)
        text = (first.folder / "node.toml").read_text()
        file = tmp_path / "new.toml"
        file.write_text(text.replace("addresses = [", f"addresses = [{added}"))
        push = "push", str(file), "--admin", f"unix:{first.folder}/admin"
        for flag in ("--for-upgrade", "--dry-run"):
            refusal = command(*push, flag, "--force").stderr
            for address in used:
                assert f"{tier.client.hardware_address} answers for {address}." in refusal
            assert refusal.count("answers for") == len(used), refusal
        assert (first.folder / "node.toml").read_text() == text
        assert "answers for" not in command(*push, "--dry-run", "--take-addresses").stderr


def test_an_address_that_waits_for_an_upgrade_blocks_no_later_push(tmp_path: Path) -> None:
    with Network() as network, FloatingTier(network, tmp_path, size=1) as tier:
        (node,) = tier.machines
        tier.wait_all_answer("the site is up")
        text = (node.folder / "node.toml").read_text()
        file = tmp_path / "new.toml"
        file.write_text(text.replace("addresses = [", f'addresses = ["{tier.client.address}", '))
        push = "push", str(file), "--for-upgrade", "--admin", f"unix:{node.folder}/admin"
        assert "answers for" in command(*push).stderr
        for flags in (["--take-addresses"], []):
            done = command(*push, *flags)
            assert done.returncode == 0, done.stderr


def test_a_port_that_never_answers_is_named_until_a_client_arrives(tmp_path: Path) -> None:
    require("nft")
    with Network() as network:
        tier = FloatingTier(network, tmp_path)
        first, _, third = tier.machines
        rule = f"iif eth0 ip saddr != {tier.client.address} tcp dport 80 drop"
        table = f"table ip wall {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}"
        with third.host.entered():
            subprocess.run([tool("nft"), table], check=True)

        def warns() -> bool:
            status = command("status", "--json", "--admin", f"unix:{first.folder}/admin").stdout
            return "lb-3 has never answered at port 80" in str(
                json.loads(status or "{}").get("findings")
            )

        with tier:
            wait_until(warns, "the port is named")
            assert tier.answers(third.host.address, within_s=60)
            wait_until(lambda: not warns(), "the warning has ended")
