"""A fake mesh in which all members vote."""

from types import SimpleNamespace

from meshlb.store.disk_queue import DiskQueue
from tests.fakes.mesh import FakeMesh


class VotingMesh(FakeMesh):
    """All voters answer, except those that a test lists as `silent`."""

    def __init__(self, *names: str) -> None:
        super().__init__(*names)
        self.membership = SimpleNamespace(proven_voters=frozenset(names))
        self.silent_voters, self.disk = (), DiskQueue()
