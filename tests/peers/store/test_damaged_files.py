"""A node whose `data_dir` is damaged gets everything back from the others."""

import os
import urllib.request

from tests.fakes.data_dir import DAMAGES, is_listed
from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.operating import refused_start
from tests.peers.harness.ports import free_port

ONE_BY_ONE = "MESHLB_EACH_FILE" in os.environ
"""Whether to restart the node for each file, which takes minutes."""


def test_a_node_with_damaged_files_takes_all_from_its_peers(start_mesh: StartMesh) -> None:
    mesh = start_mesh(nginx=2, redis_port=free_port(), on_unusable_store="empty")
    first, _, hit = mesh.nodes
    folder = hit.folder / "state"
    mesh.wait_for_votes()
    visit = urllib.request.Request(f"http://127.0.0.1:{first.port}/", headers={"X-Session": "a"})
    urllib.request.urlopen(visit).close()
    first.ask("/v1/pools/app/backends/s1/state", method="PUT", body={"state": "draining"})
    with mesh.redis(first) as redis:
        redis.set("session", "cart")

    def has_all() -> None:
        mesh.wait_for_votes()
        wait_until(lambda: hit.backend_states()["s1"] == "draining", "it knows of the drain")
        wait_until(lambda: hit.pins() == first.pins() != {}, "it has the pin")
        wait_until((folder / "members").exists, "it has saved the members")
        with mesh.redis(hit) as redis:
            assert redis.get("session") == "cart"

    has_all()
    files = [path for path in folder.rglob("*") if path.is_file() and path.suffix != ".new"]
    assert [path for path in files if not is_listed(str(path.relative_to(folder)))] == []
    for damage in DAMAGES.values():
        for chosen in [[path] for path in files] if ONE_BY_ONE else [files]:
            hit.kill()
            for path in chosen:
                path.write_bytes(damage(path.read_bytes()))
            mesh.start_again([hit])
            has_all()
    for name in ("keyring", "overrides"):
        assert (folder / f"{name}.3.unusable").exists()
    assert "Traceback" not in hit.output()


def test_by_default_a_damaged_node_waits_until_its_peers_have_everything(
    start_mesh: StartMesh,
) -> None:
    mesh = start_mesh(nginx=2, redis_port=free_port())
    behind, knowing, hit = mesh.nodes
    folder = hit.folder / "state"
    mesh.wait_for_votes()
    behind.kill()
    with mesh.redis(hit) as redis:
        redis.set("session", "cart")
    knowing.kill()
    hit.kill()
    for path in folder.rglob("data.mdb"):
        path.write_bytes(DAMAGES["zeros"](path.read_bytes()))
    hit.start()
    wait_until(lambda: "no other node answers" in hit.output(), "it waits")
    assert hit.terminate() == 0
    hit.start()
    behind.start()
    wait_until(lambda: f"behind: {knowing.name}" in hit.output(), "it waits for the second peer")
    assert not list(folder.rglob("*.unusable"))
    knowing.start()
    mesh.wait_ready()
    mesh.wait_for_votes()
    with mesh.redis(hit) as redis:
        assert redis.get("session") == "cart"
    assert len(list(folder.rglob("data.mdb.unusable"))) == 2

    def is_reported() -> bool:
        return "A damaged store was set aside" in str(hit.ask("/v1/findings"))

    wait_until(is_reported, "there is a finding")
    for path in folder.rglob("*.unusable"):
        path.unlink()
    wait_until(lambda: not is_reported(), "the finding ends")
    assert not [node.name for node in mesh.nodes if "Traceback" in node.output()]


def test_a_node_of_a_pair_keeps_damaged_values_until_its_peer_has_all_writes(
    start_mesh: StartMesh,
) -> None:
    mesh = start_mesh(nginx=1, size=2, redis_port=free_port())
    peer, hit = mesh.nodes
    data, mark = (hit.folder / "state/values" / name for name in ("data.mdb", "ahead"))
    mesh.wait_for_votes()
    peer.terminate()
    with mesh.redis(hit) as redis:
        redis.set("session", "cart")
    hit.terminate()
    sound = data.read_bytes()
    data.write_bytes(DAMAGES["zeros"](sound))
    peer.start()
    assert "confirmed without a majority" in refused_start(hit)
    data.write_bytes(sound)
    hit.start()
    mesh.wait_ready()
    wait_until(lambda: not mark.exists(), "the peer has the write")
    hit.terminate()
    data.write_bytes(DAMAGES["zeros"](sound))
    hit.start()
    mesh.wait_ready()
    mesh.wait_for_votes()
    with mesh.redis(hit) as redis:
        assert redis.get("session") == "cart"
