"""The scenario that loses a machine, with real nodes in namespaces of its own."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from meshlb.cli.drill.machine_loss import BACKENDS_MAX, read
from tests.peers.harness.network import spare_network

CONFIG = """
[cluster]
name = "shop"
bind = "10.0.0.1:7946"
join = ["10.0.0.2:7946"]
secrets = ["QUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUE="]
addresses = ["10.0.0.101/24", "10.0.0.102/24", "fd00::103/64"]
[[listener]]
name = "web"
bind = "0.0.0.0:80"
pool = "shop"
[pool.shop]
sticky = [{ by = "app-cookie", name = "JSESSIONID" }]
backend = [
    { name = "s1", address = "10.0.1.1:9001" },
    { name = "s2", address = "10.0.1.2:9001" },
]
"""


def drill(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "meshlb", "drill", "machine", *arguments]
    with spare_network():
        return subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)


@pytest.mark.parametrize("more", [[], ["--await-return"]])
def test_a_drill_takes_a_machine_away_and_every_session_keeps_its_backend(
    tmp_path: Path, more: list[str]
) -> None:
    file = tmp_path / "node.toml"
    # The name of a pool may have a dot.
    text = CONFIG.replace('pool = "shop"', 'pool = "shop.eu"')
    file.write_text(text.replace("[pool.shop]", '[pool."shop.eu"]'))
    options = ["--json", "--sessions=10", "--rate=10", "--hold=2", "--timeout=10", "--max-gap=600"]
    done = drill(str(file), *options, *more)
    if "create a network namespace" in done.stderr or "set up the simulated" in done.stderr:
        pytest.skip(done.stderr)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert report["violations"] == []
    assert report["sessions"] == 10
    assert "10.0.0.101" in report["addresses_silent_s"]
    has_warning = any("has not tried the return" in warning for warning in report["warnings"])
    assert has_warning != bool(more)


def test_a_drill_without_a_file_or_a_pool_says_what_to_name(tmp_path: Path) -> None:
    assert "needs the configuration FILE" in drill().stderr
    file = tmp_path / "node.toml"
    file.write_text(CONFIG)
    assert "--pool: shop" in drill(str(file), "--pool", "other").stderr


def test_a_drill_stands_in_for_a_limited_number_of_backends(tmp_path: Path) -> None:
    more = (
        f'[[pool.many.backend]]\nname = "m{n}"\naddress = "192.0.2.{n + 1}:80"'
        for n in range(BACKENDS_MAX + 1)
    )
    (tmp_path / "node.toml").write_text("\n".join([CONFIG, *more]))
    assert len(read(tmp_path / "node.toml", "many").backends) == BACKENDS_MAX
