"""An imported `squid.conf` next to a real Squid."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.peers.harness.backends import require

ROOT = Path(__file__).parents[3]


def test_an_imported_file_allows_nothing_that_squid_refuses(tmp_path: Path) -> None:
    require("squid", "unshare", "ip", "openssl")
    probe = ["unshare", "--net", "--pid", "--fork", "--mount-proc", "true"]
    if subprocess.run(probe, capture_output=True, check=False).returncode:
        pytest.skip("network namespaces need root")
    shutil.copy(ROOT / "tests/unit/migration/squid/office.conf", tmp_path / "squid.conf")
    command = [sys.executable, "-m", "tests.peers.beside.squid", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "both allow" in done.stdout
    for host in ("www", "inside", "control", "updates"):
        assert f"stricter for {host}" not in done.stdout
