"""Real nodes give the same verdict, and share their mutes."""

import asyncio
import signal
from typing import Any

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node
from tests.peers.harness.upgrades import upgraded


def failed_reloads(node: Node, among: str = "findings") -> list[dict[str, Any]]:
    return [each for each in node.status()[among] if each["kind"] == "reload_failed"]


def test_a_finding_and_its_mute_reach_all_nodes_also_after_a_restart(start_mesh: StartMesh) -> None:
    mesh = start_mesh(plain=1, witness="lb-3", workers=0)
    first, second, witness = mesh.nodes
    file = first.folder / "node.toml"
    sound = file.read_text()
    file.write_text(sound + "\n[nonsense")
    assert first.ask("/v1/reload", method="POST")[0] == 422
    for node in (second, witness):  # Nobody asks the first node.
        wait_until(lambda at=node: bool(failed_reloads(at)), "the finding arrives")
    (finding,) = failed_reloads(witness)
    assert finding["nodes"] == ["lb-1"]
    assert second.metric("meshlb_finding", id=finding["id"], muted="false") == 1
    said = meshlb(second, "status")
    assert (said.returncode, finding["id"] in said.stdout) == (0, True)

    assert second.ask("/v1/mutes/nonsense", method="PUT", body={"for_s": 1})[0] == 404
    for for_s in (0, True, "1h", 90 * 86_400 + 1):
        assert second.ask("/v1/mutes/disk", method="PUT", body={"for_s": for_s})[0] == 400
    second.kill()
    assert "is muted until" in meshlb(witness, "mute", finding["id"], "--for", "2h").stdout
    wait_until(lambda: "applied a mute" in first.output(), "the mute is logged")
    mesh.start_again([second])
    asyncio.run(upgraded(second))
    for node in mesh.nodes:
        wait_until(lambda at=node: bool(failed_reloads(at, "muted")), "the finding is muted")
        assert failed_reloads(node) == []
    assert "muted until" in " ".join(meshlb(second, "status", "--all").stdout.split())

    assert meshlb(second, "unmute", finding["id"]).returncode == 0
    assert failed_reloads(first)
    wait_until(lambda: "removed a mute" in first.output(), "its end is logged")
    file.write_text(sound)
    first.ask("/v1/reload", method="POST")
    assert failed_reloads(first) == []
    wait_until(lambda: not failed_reloads(witness), "the end of the finding arrives")


def test_a_witness_that_nobody_asks_reports_its_trouble(start_mesh: StartMesh) -> None:
    node, _, witness = start_mesh(size=3, tables=lambda _: "", witness="lb-3", workers=0).nodes
    witness.kill()  # The harness has asked this process.
    starts = witness.output().count("node started")
    witness.start()
    wait_until(lambda: witness.output().count("node started") > starts, "the witness starts")
    (witness.folder / "node.toml").write_text("[nonsense")
    witness.signal(signal.SIGHUP)
    wait_until(lambda: bool(failed_reloads(node)), "the finding arrives")


def test_a_witness_that_nobody_asks_reports_a_store_set_aside(start_mesh: StartMesh) -> None:
    node, _, witness = start_mesh(size=3, tables=lambda _: "", witness="lb-3", workers=0).nodes
    witness.kill()
    (values,) = witness.folder.rglob("values/data.mdb")
    values.with_name("data.mdb.unusable").write_bytes(b"damaged")
    witness.start()
    wait_until(lambda: "set aside" in str(node.status()["findings"]), "the finding arrives")
