import subprocess
import sys
from pathlib import Path

from tests.peers.harness.network import spare_network


def test_an_address_answers_again_without_its_machine_or_one_line_says_why_not(
    tmp_path: Path,
) -> None:
    command = [sys.executable, "-m", "meshlb.demo.floating_address", str(tmp_path)]
    with spare_network():
        done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr
    *_, last = done.stdout.splitlines()
    assert "answers again after" in last or "no floating address is shown" in last
