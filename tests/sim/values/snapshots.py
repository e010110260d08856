"""Snapshots of simulated machines, with or without their memory."""

import copy

from meshlb.core.consensus.attempt import AGREED
from meshlb.core.consensus.events import PeerLost
from meshlb.core.consensus.state import NO_QUORUM, NO_RECORD
from tests.sim.values.world import Host


class Snapshot:
    """A machine as it was at one moment; it can be restored any number of times."""

    def __init__(self, host: Host, *, has_memory: bool = False) -> None:
        self.host = host
        self._shared = {
            id(each): each for each in (NO_RECORD, NO_QUORUM.names_by_store, AGREED, host.values)
        }
        """What the agreement refers to, and must not be copied."""
        machine = host.machine if has_memory else None
        self._saved = copy.deepcopy((host.disk, machine), dict(self._shared))

    def restore(self) -> None:
        """Set the machine back; it runs afterwards only if the snapshot has its memory."""
        host, world = self.host, self.host.world
        world.kill(host)
        host.disk, machine = copy.deepcopy(self._saved, dict(self._shared))
        if machine is None:
            host.disk.revert()
            return
        host.boot(machine)
        assert host.values is not None
        host.values._last_token = 1 << 32  # Above those of the changes that were under way.
        for peer in world.hosts:
            host.take(PeerLost(peer))
        world.connect_all()
        world.update_members()
