"""Delays the requests of a room that has moved, until its old server has had time to save.

Suppose a document moves from s1 to s2. s1 saves it a moment after its editors have left, and if s2
loaded it before that, edits would be lost. So each node notes when it has seen the pin change, and
holds back the answers to the room's claims; `core.affinity.room_gate` makes every process ask.

Spec: protocol/spec/pins.md, "Shared keys".
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import trio

from meshlb.cluster.pins.stick_table import OnClaimed
from meshlb.core.affinity.room_gate import Departure
from meshlb.core.affinity.version_pins import pool_named_by
from meshlb.core.pins.pin import MS_PER_S, Pin, Proposal
from meshlb.errors import NoQuorumError
from meshlb.model import Address, BackendName, KeySource, SessionKey
from meshlb.net.containment import call_each, run_once
from meshlb.node.peer_health import refuses
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.upstream.backend import Backend, is_endpoint

REVIEW_EVERY_S: Final = 0.1

HELD_MAX: Final = 32_768
"""The most claims that wait, including those whose clients have left; a further one gets 503.
It is half of a worker's `CLAIMS_WAITING_MAX`, so that other sessions can still begin."""


class _HeldClaims(NamedTuple):
    """The claims of one room, with the proposal and the outcome of the first."""

    proposal: Proposal
    pin: Pin
    callbacks: list[OnClaimed]


class RoomWaits:
    """The rooms that have just moved, and the claims that wait for them at this node."""

    def __init__(self, plane: DataPlane) -> None:
        """Store the data plane of this process; the caller runs `run`."""
        self._plane = plane
        self._table = plane.table
        self._left: dict[SessionKey, dict[BackendName, Departure]] = {}
        self._held: dict[SessionKey, _HeldClaims] = {}
        self._held_count = 0
        self._watched_since = math.inf
        self._has_work = trio.Event()

    def note_move(self, key: SessionKey, old: Pin, new: Pin) -> None:
        """Begin a wait if a room leaves a server."""
        pool = self._plane.pools.get(old.pool)
        if pool is None or not (wait_s := pool.chooser.gate.wait_s) or old.by is KeySource.COOKIE:
            return
        now = self._table.now()
        if old.backend == new.backend or not old.is_live(now) or pool_named_by(old.backend):
            return
        server: Backend | None = pool.backends.get(old.backend)
        if is_endpoint(old.backend):
            by_code = {each.code: each for b in pool.backends.values() for each in b.endpoints}
            server = by_code.get(old.backend)
            target = by_code.get(new.backend)
            if (
                server is not None
                and target is not None
                and server.configured_backend is not target.configured_backend
            ):
                return  # The room has waited when it changed its backend.
        address = None if server is None else server.address
        self._left.setdefault(key, {})[old.backend] = Departure(now + wait_s, address)
        self._has_work.set()

    def left_s(self, name: BackendName) -> float:
        """Return how long the last room that has left a backend of this name still waits."""
        ends = (left[name].until for left in self._left.values() if name in left)
        return max(0.0, max(ends, default=0.0) - self._table.now())

    def claim(
        self, agree: Callable[[Proposal, OnClaimed], None], proposal: Proposal, on_done: OnClaimed
    ) -> None:
        """Claim a shared key with `agree`, and call `on_done` once the room may open."""
        only_asks = not (proposal.moved_from or proposal.by_hash)
        if only_asks and (pin := self._renewed_pin(proposal)) is not None:
            self._answer(proposal, on_done, pin)
        else:
            agree(proposal, partial(self._answer, proposal, on_done))

    def _renewed_pin(self, proposal: Proposal) -> Pin | None:
        if (pin := self._table.look_up(proposal.key, self._table.now())) is not None:
            self._table.touch(proposal.key, pin, proposal.ttl_s)
        return pin

    def _answer(self, proposal: Proposal, on_done: OnClaimed, pin: Pin | NoQuorumError) -> None:
        if not (isinstance(pin, Pin) and self._departures(proposal, pin)):
            on_done(pin)
        elif self._held_count >= HELD_MAX:
            on_done(NoQuorumError("too many requests wait for rooms that have moved"))
        else:
            self._held_count += 1
            held = self._held.setdefault(proposal.key, _HeldClaims(proposal, pin, []))
            held.callbacks.append(on_done)
            self._has_work.set()

    def _departures(self, proposal: Proposal, pin: Pin) -> list[Departure]:
        """Return the waits that keep a room from opening at the backend of `pin`."""
        now = self._table.now()
        left = self._left.get(proposal.key, {})
        found = [each for name, each in left.items() if name != pin.backend]
        if (pool := self._plane.pools.get(proposal.pool)) is not None:
            found += pool.chooser.gate.departures(pin, now)
            # After a start or an upgrade, only the pin says when it has moved.
            if pin.epoch and (moved_at := pin.stamp_ms / MS_PER_S) < self._watched_since:
                found.append(Departure(moved_at + pool.chooser.gate.wait_s))
        return [each for each in found if each.until > now]

    async def run(self) -> None:
        """Answer claims whose wait is over, until cancelled."""
        await self._plane.accepting.wait()
        self._watched_since = self._table.now()
        async with trio.open_nursery() as nursery:
            while True:
                await self._has_work.wait()
                while self._left or self._held:
                    for address, departures in self._review().items():
                        nursery.start_soon(run_once, "rooms", _probe, address, departures)
                    await trio.sleep(REVIEW_EVERY_S)
                self._has_work = trio.Event()

    def _review(self) -> dict[Address, list[Departure]]:
        """End the waits that are over, and return the servers to probe for the others."""
        unprobed: dict[Address, list[Departure]] = {}
        for key, held in list(self._held.items()):
            pin = self._renewed_pin(held.proposal) or held.pin  # It may have moved again.
            if not (departures := self._departures(held.proposal, pin)):
                self._held_count -= len(held.callbacks)
                call_each("rooms", self._held.pop(key).callbacks, pin)
            for each in departures:
                if each.unprobed is not None:
                    unprobed.setdefault(each.unprobed, []).append(each)
                    each.unprobed = None
        now = self._table.now()
        for key, left in list(self._left.items()):
            if all(each.until <= now for each in left.values()):
                del self._left[key]
        return unprobed


async def _probe(address: Address, departures: list[Departure]) -> None:
    """End the waits for a server that has crashed, and so saves nothing."""
    if await refuses(address):
        for each in departures:
            each.until = 0.0
