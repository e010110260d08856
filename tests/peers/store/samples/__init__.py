"""Data directories that earlier releases have written, each in an archive named after its release.

`python -m tests.peers.store.samples RELEASE COMMIT` adds one. Never make an existing one again.
"""

from pathlib import Path
from typing import Final

from tests.peers.harness.backends import Backend
from tests.peers.harness.mesh import Mesh, Plan
from tests.peers.harness.ports import free_port
from tests.peers.harness.sessions import keys

FOLDER: Final = Path(__file__).parent

SECRET: Final = "c2FtcGxlcyBvZiBzdG9yZXMgaGF2ZSBubyBzZWNyZXQ="
SESSIONS: Final = keys("user", 12)
STREAM_ENTRIES: Final = 300
MEMBERS: Final = {f"member-{number}": float(number) for number in range(300)}
LIFETIME_S: Final = 36_000


def sample_mesh(folder: Path, backends: list[Backend]) -> Mesh:
    """Return the cluster of one node that writes a sample, or opens it."""
    sticky = ['{ by = "header", name = "X-Session", ttl = "1d" }']
    plan = Plan(backends=backends, sticky=sticky, secret=SECRET, redis_port=free_port(), workers=0)
    return Mesh(folder, plan, size=1)
