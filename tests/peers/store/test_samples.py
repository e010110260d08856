"""What earlier releases have stored opens whole, also after they were killed."""

import asyncio
import json
import tarfile
import time
from pathlib import Path

import pytest

from tests.peers.conftest import StartBackends
from tests.peers.harness.clock import FakeClock
from tests.peers.harness.sessions import ask_anybody
from tests.peers.store.samples import (
    FOLDER,
    LIFETIME_S,
    MEMBERS,
    SESSIONS,
    STREAM_ENTRIES,
    sample_mesh,
)

AWAY_S = 600


@pytest.mark.parametrize("sample", sorted(FOLDER.glob("*.tar.xz")), ids=lambda path: path.name[:-7])
def test_a_node_starts_with_all_that_an_earlier_release_has_stored(
    sample: Path, start_backends: StartBackends, tmp_path: Path
) -> None:
    mesh = sample_mesh(tmp_path, start_backends("nginx", 3))
    (node,) = mesh.nodes
    with tarfile.open(sample) as archive:
        archive.extraction_filter = getattr(tarfile, "tar_filter", None)
        archive.extractall(node.folder)
    facts = json.loads((node.folder / "facts.json").read_text())
    FakeClock(tmp_path / "clock", ahead_s=facts["written_at"] + AWAY_S - time.time()).use(node)

    for _ in ("migrates", "reads what it has migrated"):
        mesh.start_voting()
        assert node.status()["pins"] == len(SESSIONS)
        assert asyncio.run(ask_anybody(mesh.doors, SESSIONS[::-1])) == facts["sessions"]
        assert node.backend_states()["s3"] == "draining"
        with mesh.redis(node) as redis:
            assert redis.get("session") == "cart"
            assert redis.ttl("session") in range(LIFETIME_S - 3_600, LIFETIME_S)
            assert dict(redis.zrange("scores", 0, -1, withscores=True)) == MEMBERS
            assert redis.lrange("jobs", 0, -1) == ["a", "b"]
            texts = [int(fields["text"]) for _, fields in redis.xrange("news")]
            assert texts == [*range(STREAM_ENTRIES)]
        version = node.status()["version"]
        assert node.terminate() == 0
        for store in ("state", "state/values"):
            assert (node.folder / store / "release").read_text() == f"{version}\n"
        assert not [*node.folder.rglob("*.unusable")]
        (node.folder / "state/values/clock").unlink(missing_ok=True)
