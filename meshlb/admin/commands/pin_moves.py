"""Moves pins to other backends for an operator, as a drain and the rebalance of a pool do."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.core.pins.pin import Pin, Proposal, proposal_from_pin
from meshlb.errors import AdminError, NoQuorumError
from meshlb.model import SessionKey
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool

PINS_PER_TURN_MAX: Final = 2_000
"""The most records that a search looks at before other tasks get their turn."""

CLAIMS_MAX: Final = 32
"""The most pins that move at a time, so that the claims of clients do not queue behind them."""

WRITES_S_MAX: Final = 10.0
"""How long a step waits for the running writes of its rooms, unless `finish_time` is shorter."""

WRITES_POLL_S: Final = 0.25

Redirect = Callable[[Proposal], Proposal]
"""A function that changes a proposed pin to name the session's new backend or pool."""


def targets_in(pool: Pool) -> list[Backend]:
    """Return the backends to which sessions may be moved."""
    # Use only the backup tier; this node's zone says nothing of clients.
    level, _ = pool.chooser.balancer.first
    targets = [
        each
        for each in pool.backends.values()
        if each.accepts_new and each.is_sticky and each.precedence[0] == level
    ]
    # Prefer backends that are open in all pools that share sessions, or these would move again.
    return [
        each
        for each in targets
        if all(other.backends[each.name].accepts_new for other in pool.sharing(each.name))
    ] or targets


async def move_pins(mesh: Mesh, pins: Sequence[tuple[SessionKey, Pin]], redirect: Redirect) -> int:
    """Move the live ones among `pins`, and return how many have moved."""
    rest = iter(pins)
    moved = 0
    refusal = ""

    async def move_some() -> None:
        nonlocal moved, refusal
        for key, pin in rest:
            now = mesh.clock.now()
            if refusal or not pin.is_live(now):
                continue
            proposal = replace(
                redirect(proposal_from_pin(key, pin, now=now)),
                moved_from=pin.backend,
                moved_from_epoch=pin.epoch,
            )
            try:
                agreed = await mesh.table.claim(proposal)
                moved += agreed.backend != pin.backend
            except NoQuorumError as error:
                refusal = str(error)

    async with trio.open_nursery() as nursery:
        for _ in range(min(CLAIMS_MAX, len(pins))):
            nursery.start_soon(move_some)
    if refusal:
        raise AdminError(409, "no_majority", f"sessions cannot be moved: {refusal}")
    return moved
