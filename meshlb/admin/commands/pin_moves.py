"""Moves pins to other backends for an operator, as a drain and the rebalance of a pool do.

A pin moves by a claim, which is a request that the cluster agree on the session's backend.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.pins.pin import Pin, Proposal, proposal_from_pin
from meshlb.errors import AdminError, NoQuorumError
from meshlb.model import SessionKey
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool

PINS_PER_TIME_SLICE_MAX: Final = 2_000
"""The most records that a search of the stick table reads before other tasks may run."""

CONCURRENT_CLAIMS_MAX: Final = 32
"""The most pins that move at a time, so that the claims of clients do not queue behind them."""

ROOM_WRITES_S_MAX: Final = 10.0
"""How long a move waits for the write requests of rooms to finish, unless the option `finish_time`
is shorter.
"""

ROOM_WRITES_POLL_S: Final = 0.25

Redirect = Callable[[Proposal], Proposal]
"""A function that changes a proposed pin to name the session's new backend or pool."""


def move_targets(pool: Pool) -> list[Backend]:
    """Return the backends to which sessions may be moved."""
    # A precedence is a backend's backup tier, and whether it is in another zone than this node.
    # Use only the tier that now gets new sessions, since the clients may be at any node.
    active_tier, _ = pool.chooser.balancer.best_precedence
    targets = [
        backend
        for backend in pool.backends.values()
        if backend.accepts_new and backend.is_sticky and backend.precedence[0] == active_tier
    ]

    # Several pools may share their sessions. Prefer the backends that take new sessions in all of
    # these pools, or the sessions would move again.
    preferred = [
        backend
        for backend in targets
        if all(
            other.backends[backend.name].accepts_new
            for other in pool.pools_sharing_backend(backend.name)
        )
    ]
    return preferred or targets


async def move_pins(
    mesh: Mesh,
    table: StickTable,
    pins: Sequence[tuple[SessionKey, Pin]],
    redirect: Redirect,
    on_moved: Callable[[Pin], None] = lambda old_pin: None,
) -> int:
    """Move those of `pins` that have not expired, and return how many have moved.

    `on_moved` is called with each of them that this node has moved, and no other node before it.

    Raises:
        AdminError: the cluster has no majority to agree on a move; some pins may have moved.
    """
    remaining = iter(pins)  # All tasks take their pins from this one iterator.
    moved = 0
    refusal = ""

    async def move_remaining() -> None:
        nonlocal moved, refusal
        for key, pin in remaining:
            now = mesh.clock.now()
            if refusal or not pin.is_live(now):
                continue
            # Name the pin to leave. Its epoch counts its moves, so the claim loses against a later
            # one.
            proposal = replace(
                redirect(proposal_from_pin(key, pin, now=now)),
                moved_from=pin.backend,
                moved_from_epoch=pin.epoch,
            )
            try:
                agreed = await table.claim(proposal)
                if agreed.backend != pin.backend:
                    moved += 1
                    if agreed.claimer == mesh.name:
                        on_moved(pin)
            except NoQuorumError as error:
                refusal = str(error)

    async with trio.open_nursery() as nursery:
        for _ in range(min(CONCURRENT_CLAIMS_MAX, len(pins))):
            nursery.start_soon(move_remaining)
    if refusal:
        raise AdminError(409, "no_majority", f"sessions cannot be moved: {refusal}")
    return moved
