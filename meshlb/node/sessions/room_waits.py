"""Delays the requests of a room that has moved, until its old server has had time to save.

Suppose a document moves from s1 to s2. s1 saves it a moment after its editors have left, and if s2
loaded it before that, edits would be lost.

So each node notes when it has seen the room's pin change. Before a process follows a moved pin, it
claims the pin once more (see `core.affinity.room_gate`), and this module holds back the answer to
that claim until the wait is over. A claim asks the cluster for the pin of a key; its `Proposal`
suggests a backend, and names in `moved_from` the one to leave, if any.

Spec: protocol/spec/pins.md, "Shared keys".
"""

import math
from functools import partial
from typing import Final, NamedTuple

import trio

from meshlb.cluster.pins.interfaces import OnClaimed
from meshlb.core.affinity.pins.version_pins import pool_named_by
from meshlb.core.affinity.room_gate import Departure
from meshlb.core.pins.pin import MS_PER_S, Choice, Pin, Proposal
from meshlb.errors import NoQuorumError
from meshlb.model import Address, BackendName, KeySource, SessionKey
from meshlb.net.containment import call_each, run_once
from meshlb.node.backends.peer_health import refuses_connections
from meshlb.node.sessions.shared_keys import SharedKeys
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.upstream.backend import Backend, is_endpoint

REVIEW_EVERY_S: Final = 0.1

HELD_CLAIMS_MAX: Final = 32_768
"""The most claims that are held, including those whose clients have left; further ones get 503.

It is half of a worker's `CLAIMS_WAITING_MAX`, so that other sessions can still begin.
"""


class _HeldClaims(NamedTuple):
    """The callbacks of one room's held claims, with the proposal and the pin of the first claim."""

    proposal: Proposal
    pin: Pin
    callbacks: list[OnClaimed]


class RoomWaits:
    """The rooms that have just moved, and the claims that wait for them at this node."""

    def __init__(self, plane: DataPlane) -> None:
        """Store the data plane of this process; the caller has to start `run`."""
        self._plane = plane
        self._table = plane.stick_table
        self._recent_departures: dict[SessionKey, dict[BackendName, Departure]] = {}
        """For each room that has just moved, the wait for each backend that it has left."""
        self._held: dict[SessionKey, _HeldClaims] = {}
        self._held_count = 0
        self._watched_since = math.inf
        """Since when this process has seen pins change, by the stick table's clock."""
        self._has_work = trio.Event()

    def note_move(self, key: SessionKey, old: Pin, new: Pin) -> None:
        """Begin a wait if this change of a pin takes a room away from a server."""
        pool = self._plane.pools.get(old.pool)
        # `wait_s` is 0 in a pool without rooms. A load-balancer cookie identifies one client.
        if (
            pool is None
            or not (wait_s := pool.chooser.room_gate.wait_s)
            or old.by is KeySource.COOKIE
        ):
            return
        now = self._table.now()
        # No server is left if the pin had expired, or if it only named a pool of a split (a route's
        # division of new sessions between pools).
        if old.backend == new.backend or not old.is_live(now) or pool_named_by(old.backend):
            return

        old_server: Backend | None = pool.backends.get(old.backend)
        if is_endpoint(old.backend):
            # This is the room's second pin, to one address of a backend that has several.
            endpoints_by_code = {
                endpoint.code: endpoint
                for backend in pool.backends.values()
                for endpoint in backend.endpoints
            }
            old_server = endpoints_by_code.get(old.backend)
            new_server = endpoints_by_code.get(new.backend)
            if (
                old_server is not None
                and new_server is not None
                and old_server.configured_backend is not new_server.configured_backend
            ):
                return  # The room has already waited when its first pin changed the backend.

        address = None if old_server is None else old_server.address
        self._recent_departures.setdefault(key, {})[old.backend] = Departure(now + wait_s, address)
        self._has_work.set()

    def remaining_wait_s(self, name: BackendName) -> float:
        """Return the longest remaining wait of the rooms that have left a backend of this name."""
        deadlines = (
            by_backend[name].until
            for by_backend in self._recent_departures.values()
            if name in by_backend
        )
        return max(0.0, max(deadlines, default=0.0) - self._table.now())

    def claim(self, shared_keys: SharedKeys, proposal: Proposal, on_done: OnClaimed) -> None:
        """Claim a room's pin, and call `on_done` once the room may open."""
        # A claim that neither moves the room nor has a free choice of backend only asks whether the
        # wait is over. If the pin is known here, the cluster need not be asked.
        is_only_checking = not proposal.moved_from and proposal.choice is Choice.FIXED
        if self._plane.are_rooms_fenced:
            on_done(NoQuorumError("this node is cut off, and the others may move its rooms"))
        elif is_only_checking and (pin := self._renewed_pin(proposal)) is not None:
            self._answer_or_hold(proposal, on_done, pin)
        else:
            shared_keys.claim(proposal, partial(self._answer_or_hold, proposal, on_done))

    def _renewed_pin(self, proposal: Proposal) -> Pin | None:
        """Return the key's live pin, after postponing its expiry; None if it has none."""
        if (pin := self._table.look_up(proposal.key, self._table.now())) is not None:
            self._table.touch(proposal.key, pin, proposal.ttl_s)
        return pin

    def _answer_or_hold(
        self, proposal: Proposal, on_done: OnClaimed, pin: Pin | NoQuorumError
    ) -> None:
        """Pass the outcome of a claim to `on_done`, or hold it back while the room has to wait."""
        if not (isinstance(pin, Pin) and self._pending_departures(proposal, pin)):
            on_done(pin)
        elif self._held_count >= HELD_CLAIMS_MAX:
            on_done(NoQuorumError("too many requests wait for rooms that have moved"))
        else:
            self._held_count += 1
            held = self._held.setdefault(proposal.key, _HeldClaims(proposal, pin, []))
            held.callbacks.append(on_done)
            self._has_work.set()

    def _pending_departures(self, proposal: Proposal, pin: Pin) -> list[Departure]:
        """Return the waits that keep a room from opening at the backend of `pin`."""
        now = self._table.now()
        by_backend = self._recent_departures.get(proposal.key, {})
        departures = [departure for name, departure in by_backend.items() if name != pin.backend]
        if (pool := self._plane.pools.get(proposal.pool)) is not None:
            # These are the waits that the data plane of this process has noted itself.
            departures += pool.chooser.room_gate.departures(pin, now)
            # After a start or an upgrade, this process has not seen the move, so it takes the time
            # from the pin. A pin whose epoch is above 0 has replaced an earlier one.
            if pin.epoch and (moved_at := pin.stamp_ms / MS_PER_S) < self._watched_since:
                departures.append(Departure(moved_at + pool.chooser.room_gate.wait_s))
        return [departure for departure in departures if departure.until > now]

    async def run(self) -> None:
        """Answer claims whose wait is over, until cancelled."""
        await self._plane.accepting.wait()
        self._watched_since = self._table.now()
        async with trio.open_nursery() as nursery:
            while True:
                await self._has_work.wait()
                while self._recent_departures or self._held:
                    for address, departures in self._release_due_claims().items():
                        nursery.start_soon(
                            run_once, "rooms", _end_waits_if_crashed, address, departures
                        )
                    await trio.sleep(REVIEW_EVERY_S)
                self._has_work = trio.Event()

    def _release_due_claims(self) -> dict[Address, list[Departure]]:
        """Answer the claims whose wait is over, and forget the waits that have ended.

        Returns:
            The waits that still hold claims back and have not been probed, by the old server's
                address.
        """
        to_probe: dict[Address, list[Departure]] = {}
        for key, held in list(self._held.items()):
            pin = self._renewed_pin(held.proposal) or held.pin  # The room may have moved again.
            if not (departures := self._pending_departures(held.proposal, pin)):
                self._held_count -= len(held.callbacks)
                call_each("rooms", self._held.pop(key).callbacks, pin)
            for departure in departures:
                if departure.address_to_probe is not None:
                    to_probe.setdefault(departure.address_to_probe, []).append(departure)
                    departure.address_to_probe = None

        now = self._table.now()
        for key, by_backend in list(self._recent_departures.items()):
            if all(departure.until <= now for departure in by_backend.values()):
                del self._recent_departures[key]
        return to_probe


async def _end_waits_if_crashed(address: Address, departures: list[Departure]) -> None:
    """End these waits if their server refuses connections: it has crashed, so it saves nothing."""
    if await refuses_connections(address):
        for departure in departures:
            departure.until = 0.0
