"""`meshlb rebalance --pool` refills a backend, and closes just the WebSockets that have moved."""

import json
from collections import Counter
from contextlib import ExitStack

import pytest
from websockets.sync.client import connect

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import HEADER, Node

SESSIONS = 60


def backends_by_key(node: Node) -> dict[str, str]:
    return {key: pin[0] for key, pin in node.pins().items()}


@pytest.mark.parametrize(("balance", "workers"), [("round-robin", 2), ("rendezvous", 0)])
def test_an_empty_backend_gets_its_share(start_mesh: StartMesh, balance, workers) -> None:
    mesh = start_mesh(echo=3, size=2, sticky=[HEADER], balance=balance, workers=workers)
    node, other = mesh.nodes

    def rebalance(*words: str) -> dict:
        done = meshlb(node, "rebalance", "--pool", "app", "--json", *words)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    assert meshlb(node, "maintenance", "s3").returncode == 0
    with ExitStack() as stack:
        clients = [
            stack.enter_context(
                connect(f"ws://127.0.0.1:{other.port}/", additional_headers={"X-Session": str(n)})
            )
            for n in range(SESSIONS)
        ]
        assert meshlb(node, "ready", "s3", "--timeout", "1m").returncode == 0
        before = backends_by_key(node)
        planned = rebalance("--dry-run")["changes"]["s3"]
        assert backends_by_key(node) == before

        assert 0 < rebalance()["moved"] == planned <= SESSIONS // 3
        after = backends_by_key(node)
        assert [at for key, at in after.items() if at != before[key]] == ["s3"] * planned
        if balance == "round-robin":
            assert set(Counter(after.values()).values()) == {SESSIONS // 3}

        def close_codes() -> list[int]:
            return [each.close_code for each in clients if each.close_code]

        wait_until(lambda: len(close_codes()) >= planned, "the moved clients are asked to leave")
        assert rebalance()["moved"] == 0
        assert close_codes() == [1012] * planned
        assert set(node.backend_states().values()) == {"up"}
