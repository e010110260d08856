"""`meshlb rebalance` at real nodes, with clients that reconnect through DNS round robin."""

import asyncio
import json
import ssl
from pathlib import Path

import pytest

from tests.fakes.certificates import Authority
from tests.peers.cli.crowd import CLIENTS, Crowd, crowd_at, rebalance
from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.lasting import LastingSite, clients_of, earlier
from tests.peers.harness.mesh import Node, replace_in_file
from tests.peers.harness.upgrades import upgrade

COME_BACK = 1012


async def assert_even(crowd: Crowd, nodes: list[Node]) -> None:
    counts = await crowd.counts(nodes)
    mean = sum(counts) / len(counts)
    # The last round's slowest tenth may come back after the end.
    assert max(abs(count - mean) for count in counts) <= mean / 10 + 2, counts
    assert {len(backends) for backends in crowd.backends.values()} == {1}, "a session has moved"


def test_a_node_that_has_returned_gets_its_share_and_no_session_moves(start_mesh: StartMesh):
    mesh = start_mesh(echo=3)
    returned, asked, _ = mesh.nodes

    async def story() -> None:
        async with crowd_at(mesh.nodes, mesh) as crowd:
            returned.kill()
            await asyncio.to_thread(wait_until, lambda: crowd.codes.total() == 30, "they notice")
            await crowd.counts(mesh.nodes)
            await asyncio.to_thread(mesh.start_again, [returned])
            crowd.codes.clear()
            code, said = await rebalance(asked, "--dry-run")
            assert (code, "would close about 81" in said, crowd.codes) == (0, True, {}), said
            code, said = await rebalance(asked)
            assert (code, "within 10 % of even" in said) == (0, True), said
            await assert_even(crowd, mesh.nodes)
            closed = sum(node.metric("meshlb_websockets_rebalanced_total") for node in mesh.nodes)
            assert crowd.codes == {COME_BACK: closed}
            assert returned.metric("meshlb_rebalance_state", state="even") == 1
            assert "rebalance ended" in asked.output()

    asyncio.run(story())


@pytest.mark.parametrize("workers", [0, 2])
def test_websockets_with_tls_in_earlier_processes_are_spread_automatically(
    start_mesh: StartMesh, tmp_path: Path, workers: int
) -> None:
    authority = Authority(tmp_path)
    files = authority.sign("localhost")
    tls = f'tls = {{ cert = "{files.cert}", key = "{files.key}" }}'
    mesh = start_mesh(size=2, echo=2, workers=workers, listener=tls)
    full, empty = mesh.nodes

    async def story() -> None:
        async with crowd_at([full], mesh, ssl.create_default_context(cafile=authority.ca)) as crowd:
            await asyncio.to_thread(upgrade, full)
            assert sum(earlier(full).values()) == CLIENTS
            auto = '[cluster.rebalance]\nauto = true\ndelay = "1s"\n[admin]'
            replace_in_file(empty, ("[admin]", auto))
            assert empty.ask("/v1/reload", method="POST")[0] == 200
            await asyncio.to_thread(wait_until, lambda: bool(crowd.codes), "it begins")
            assert full.ask("/v1/reload", method="POST")[0] == 200
            await asyncio.to_thread(wait_until, lambda: "rebalance ended" in empty.output(), "end")
            await assert_even(crowd, mesh.nodes)
            assert crowd.codes.keys() == {COME_BACK}

    asyncio.run(story())


def test_it_ends_for_loyal_clients_a_stop_and_a_drain(start_mesh: StartMesh) -> None:
    mesh = start_mesh(size=2, echo=1, workers=2)
    full, empty = mesh.nodes

    async def story() -> None:
        async with crowd_at([full], mesh) as crowd:
            crowd.choose = lambda last: last
            code, said = await rebalance(empty)
            assert (code, "clients do not spread" in said) == (1, True), said
            assert 30 <= crowd.codes[COME_BACK] < 50
            assert full.ask("/v1/rebalance", method="POST", body={"rate": 1})[0] == 202
            code, said = await rebalance(empty, "--stop", "--json")
            assert (code, json.loads(said)["state"]) == (0, "stopped")
            assert meshlb(empty, "drain", "--node").returncode == 0
            code, said = await rebalance(full)
            assert (code, "lb-2, which is not ready" in said) == (1, True), said

    asyncio.run(story())
    for body in ({"rate": 0}, {"rate": True}, {"force": "yes"}, {"dryrun": True}):
        assert full.ask("/v1/rebalance", method="POST", body=body)[0] == 400
    assert meshlb(full, "rebalance", "--stop", "--dry-run").returncode == 2


def test_a_client_of_http2_is_asked_for_a_new_connection(start_mesh: StartMesh, tmp_path: Path):
    site = LastingSite(tmp_path / "site")
    full, _ = start_mesh(size=2, tables=site.tables).nodes
    with clients_of(site, [("websocket2", full.port)] * 6) as clients:
        assert full.ask("/v1/rebalance", method="POST", body={})[0] == 202
        wait_until(lambda: len(clients.faults()) >= 3, "the surplus is closed")
        assert set(clients.faults().values()) == {f"Close {COME_BACK} after a GOAWAY"}
