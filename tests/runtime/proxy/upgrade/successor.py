"""A second data plane that takes over the sockets and connections of a rig."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from meshlb.config.loader import load
from meshlb.proxy.upgrade import handover
from tests.runtime.proxy.rig import Rig, started
from tests.runtime.proxy.sticky import BY_HEADER

BY_HEADER_4S = BY_HEADER + '\nttl = "4s"'


@asynccontextmanager
async def successor_of(rig: Rig, old: str = "", new: str = "") -> AsyncIterator[Rig]:
    """Another plane at the same sockets, with the same table; the file may be changed first."""
    rig.config.write_text(rig.config.read_text().replace(old, new))
    sockets = {name: sock.dup() for name, sock in rig.plane.sockets.items()}
    handover.pause(rig.plane)
    async with started(load(rig.config), rig.table, sockets=sockets) as successor:
        successor.config, successor.origins = rig.config, rig.origins
        yield successor


def move(rig: Rig, successor: Rig) -> int:
    """Everything that can move, moves; how much that was."""
    moved = 0
    while taken := handover.next_batch(rig.plane):
        sockets = [sock.dup() for sock in taken.sockets]
        for sock in sockets:
            sock.setblocking(False)
        handover.adopt_batch(successor.plane, taken.states, sockets)
        taken.on_confirmed()
        moved += len(taken.states)
    return moved
