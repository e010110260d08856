"""The commands of `docs/logouts.md` lead from a user's address to the reason of a move."""

import gzip
import shutil
import subprocess
from pathlib import Path

import httpx
import pytest

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import COOKIE
from tests.peers.harness.recipes import code, put

PAGE = REPOSITORY / "docs" / "logouts.md"
USER = "127.0.9.1"


@pytest.mark.skipif(shutil.which("jq") is None, reason="jq is not installed")
def test_an_address_leads_to_the_reason_of_its_move(start_mesh: StartMesh, tmp_path: Path) -> None:
    log = tmp_path / "access.log"
    mesh = start_mesh(size=1, plain=2, sticky=[COOKIE], listener=f'access_log = "{log}"')
    (node,) = mesh.nodes
    url = f"http://127.0.0.1:{node.port}/"
    search = put(
        code("1. Find the session", "sh", PAGE), {"/var/log/meshlb": tmp_path, "203.0.113.7": USER}
    )

    def found() -> list[list[str]]:
        output = subprocess.check_output(["sh", "-c", search], text=True)
        return [line.split("\t")[1:] for line in output.splitlines()]

    httpx.get(url)  # This client has another address.
    with httpx.Client(transport=httpx.HTTPTransport(local_address=USER)) as browser:
        for _ in range(3):
            browser.get(url)
        wait_until(lambda: log.exists() and log.read_text().count("\n") == 4, "all are logged")
        _, key, old, *_ = found()[0]

        # The logs of earlier days are compressed.
        (tmp_path / "access.log.2.gz").write_bytes(gzip.compress(log.read_bytes()))
        log.write_text("")
        assert meshlb(node, "maintenance", old).returncode == 0
        browser.get(url)
        wait_until(lambda: log.stat().st_size > 0, "the move is logged")

    (new,) = {"s1", "s2"} - {old}
    assert found() == [
        ["app", key, old, "new", "-"],
        ["app", key, old, "kept", "-"],
        ["app", key, new, "moved", old],
    ]
    last_change = meshlb(node, "explain", key).stdout.splitlines()[-1]
    assert f"moved from {old} to {new}" in last_change
    assert last_change.endswith(f"{old} is in maintenance")
    assert f"1 session left {old}" in meshlb(node, "events", "--since", "1h").stdout
