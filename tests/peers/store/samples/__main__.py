"""Has a release write a data directory, kills it, and saves that directory as a sample."""

import asyncio
import json
import sys
import tarfile
import tempfile
import time
from pathlib import Path

from tests.peers.harness import backends
from tests.peers.harness.child import wait_until
from tests.peers.harness.clock import FakeClock
from tests.peers.harness.history import with_bytecode
from tests.peers.harness.mesh import Mesh
from tests.peers.harness.sessions import ask_anybody
from tests.peers.store.samples import (
    FOLDER,
    LIFETIME_S,
    MEMBERS,
    SESSIONS,
    STREAM_ENTRIES,
    sample_mesh,
)

FLUSHED_AFTER_S = 15


def fill(mesh: Mesh, clock: FakeClock) -> dict[str, str]:
    """Store a bit of everything; return the backend of each session."""
    (node,) = mesh.nodes
    with mesh.redis(node) as redis:
        redis.set("session", "cart", ex=LIFETIME_S)
        # The machine has booted with a wrong date, so the store's time has an offset.
        time.sleep(FLUSHED_AFTER_S)
        clock.set(0)
        wait_until(lambda: redis.expiretime("session") > time.time(), "the date is right")
        redis.zadd("scores", MEMBERS)
        redis.rpush("jobs", "a", "b")
        with redis.pipeline() as transaction:  # Single writes would fill the journal.
            for number in range(STREAM_ENTRIES):
                transaction.xadd("news", {"text": f"{number:0100}"})
            transaction.execute()
    sessions = asyncio.run(ask_anybody(mesh.doors, SESSIONS))
    assert node.ask("/v1/pools/app/backends/s3/state", method="PUT", body={"state": "draining"})
    time.sleep(FLUSHED_AFTER_S)
    return sessions


def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Drop the owner; leave out the links to shared memory, which a reboot breaks too."""
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return None if member.issym() else member


def main(release: str, commit: str, folder: Path) -> None:
    servers = [backends.nginx(f"s{number}", folder) for number in (1, 2, 3)]
    mesh, clock = sample_mesh(folder, servers), FakeClock(folder / "clock", ahead_s=-400 * 86_400)
    (node,) = mesh.nodes
    node.cwd = with_bytecode(commit)
    clock.use(node)
    try:
        backends.start(servers)
        mesh.start_voting()
        facts = {"sessions": fill(mesh, clock), "written_at": round(time.time())}
    finally:
        node.kill()
        for server in servers:
            server.terminate()
    (folder / "facts.json").write_text(json.dumps(facts))
    with tarfile.open(FOLDER / f"{release}.tar.xz", "x:xz") as archive:
        archive.add(node.folder / "state", "state", filter=anonymous)
        archive.add(folder / "facts.json", "facts.json", filter=anonymous)


with tempfile.TemporaryDirectory() as temporary:
    main(sys.argv[1], sys.argv[2], Path(temporary))
