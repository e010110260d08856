"""Keeps the connections of each room at the backend of its pin, in all processes of a node.

Suppose that a room's pin moves from s1 to s2 while two WebSockets are open at s1: the next client
would be alone at s2. So each process reports where its connections are (`tunnel.room_register`).
This module compares a room's connections with its pin whenever either changes, and has the
misplaced ones closed: those at another backend than the pin's. If the sticky rule is not marked
`shared`, it only counts them.

It also keeps the pins of these rooms alive. If a pin has expired in spite of that, as after a long
stall, it claims the pin again: it asks the cluster to agree on a new one.

Decision: docs/adr/0087-connections-follow-a-shared-pin.md.
"""

import math
from collections import Counter
from collections.abc import Collection, Sequence
from functools import partial
from typing import Final, Protocol

import structlog
import trio

from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.pins.address_pins import code_of
from meshlb.core.pins.pin import LIFETIME_S_MAX, Pin, Proposal, endpoint_key
from meshlb.core.pins.quota import TRIAL_S
from meshlb.errors import NoQuorumError
from meshlb.model import BackendId, BackendName, PoolName, SessionKey, position_of
from meshlb.net.containment import Contained
from meshlb.node.sessions.room_waits import RoomWaits
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.store import LmdbPins
from meshlb.tunnel.registry import tunnel_renewal_interval_s
from meshlb.tunnel.room_register import ROWS_MAX, RoomBackend, RoomReport
from meshlb.upstream.pool import ChangedPools
from meshlb.wire.messages import Rank

BATCH_DELAY_S: Final = 0.02
"""How long changes are collected, so that a storm of clients causes few rounds of reviews."""

RECHECK_S: Final = 0.25
"""How often a room is reviewed while it has connections to close, or no agreed pin."""

ROOMS_PER_BATCH_MAX: Final = 128
"""The most rooms that are reviewed before other tasks may run."""

LOG_EVERY_S: Final = 10.0

log = structlog.get_logger()


class RoomProcess(Protocol):
    """A process with connections: this one, a worker, or an old one left from an upgrade."""

    def close_rooms(self, room_backends: Sequence[RoomBackend]) -> None:
        """Close its connections of these rooms at these backends; a lost command is repeated."""


type _RoomConnections = dict[tuple[RoomProcess, RoomBackend], int]
"""One room's connections: how many each process has at each backend."""


class Rooms:
    """The rooms that have connections at this node."""

    def __init__(self, plane: DataPlane) -> None:
        """Store the data plane of this process; the caller has to start `run`."""
        self._plane = plane
        self._register = plane.tunnels.rooms
        """The register of this process's own connections to rooms."""
        self._rooms: dict[SessionKey, _RoomConnections] = {}
        self.waits = RoomWaits(plane)
        """Delays the requests of a room that has moved, until its old server has had time to save.
        """
        self._writing: set[tuple[RoomProcess, RoomBackend]] = set()
        """Where a request that may be saving a room has no response yet."""
        self._misplaced: dict[SessionKey, _RoomConnections] = {}
        """The misplaced connections that the last review of each room has found."""
        self._due: set[SessionKey] = set()
        """The rooms to review in the next round."""
        self._to_recheck: set[SessionKey] = set()
        """The rooms to review again at `_recheck_at`, even if nothing changes."""
        self._claiming: set[SessionKey] = set()
        """The rooms whose claim has no answer yet."""
        self._key_secret = b""
        self._outdated_keys: dict[SessionKey, bytes] = {}
        """The rooms whose keys were hashed with an earlier secret, each with that secret."""
        self._store: LmdbPins | None = None
        self._renew_at = math.inf
        """When all rooms are reviewed next, which renews their pins."""
        self._recheck_at = math.inf
        self._next_log_at = -math.inf
        self._has_changes = trio.Event()
        self._register.on_reports_pending.subscribe(self._wake)

    def watch_store(self, store: LmdbPins | None) -> None:
        """Watch the pins in `store` for moves; with None, stop reading the store."""
        self._store = store
        if store is not None:
            store.buckets.on_moved.subscribe(self._on_pin_moved)
            store.buckets.on_reset.subscribe(self.review_all)

    def connections_of(self, key: SessionKey) -> Counter[BackendName]:
        """Return how many connections of a room are at each backend."""
        counts = Counter[BackendName]()
        for (_, room_backend), count in self._rooms.get(key, {}).items():
            counts[room_backend.backend] += count
        return counts

    def writing_at(self, backends: Collection[BackendId]) -> set[int]:
        """Return the rooms that have a write without a response at these backends.

        Each room is represented by the first two bytes of its key; see `position_of`.
        """
        return {
            position_of(room_backend.key)
            for _, room_backend in self._writing
            if (room_backend.pool, room_backend.backend) in backends
        }

    def misplaced_counts(self) -> list[tuple[PoolName, KeyRule, int]]:
        """Return how many connections are misplaced, for each pool and sticky rule."""
        counts = Counter[tuple[PoolName, str]]()
        for room in self._misplaced.values():
            for (_, room_backend), count in room.items():
                counts[room_backend.pool, room_backend.rule] += count
        find_rule = self._register.find_rule
        return [
            (pool_and_label[0], rule, count)
            for pool_and_label, count in counts.items()
            if (rule := find_rule(*pool_and_label))
        ]

    # Changes

    def receive(self, process: RoomProcess, report: RoomReport) -> None:
        """Apply a report of `process` on where its connections are.

        Raises:
            ValueError: the report is malformed.
        """
        if not all(
            count >= 0 and 0 < room_backend.ttl_s <= LIFETIME_S_MAX
            for room_backend, count in report.rows
        ):
            raise ValueError("a number in the report of rooms is out of range")

        # A first report replaces all that the process has reported before: set those counts to 0.
        rooms_to_reset = self._rooms.values() if report.is_first else ()
        zero_rows = [
            (room_backend, 0)
            for room in rooms_to_reset
            for holder, room_backend in room
            if holder is process
        ]

        for room_backend, count in (*zero_rows, *report.rows):
            room = self._rooms.setdefault(room_backend.key, {})
            room[process, room_backend] = count
            self._writing.discard((process, room_backend))
            if not count:
                del room[process, room_backend]
            if not room:
                del self._rooms[room_backend.key]
                self._outdated_keys.pop(room_backend.key, None)
            self._due.add(room_backend.key)
            self._wake()
        self._writing.update((process, room_backend) for room_backend in report.writing)

    def review_all(self, among: ChangedPools = None) -> None:
        """Review soon the rooms of the pools in `among`; all rooms if it is None."""
        self._due.update(self._misplaced)
        for key, room in self._rooms.items():
            if among is None or any(room_backend.pool in among for _, room_backend in room):
                self._due.add(key)
                self._wake()

    def note_key_secret(self, secret: bytes) -> None:
        """Note the secret that hashes session keys; a new secret gives each room another key."""
        if secret != self._key_secret:
            secret_by_room = dict.fromkeys(self._rooms, self._key_secret) | self._outdated_keys
            self._outdated_keys = {
                key: room_secret
                for key, room_secret in secret_by_room.items()
                if room_secret != secret
            }
            self._key_secret = secret
            self.review_all()

    def _on_pin_moved(self, key: SessionKey, old: Pin, new: Pin) -> None:
        # The store is in the middle of a write, so no exception may escape from here.
        with Contained("rooms"):
            self.waits.note_move(key, old, new)
        # The pin may also be a room's second pin, to one address of its backend. `endpoint_key`
        # maps the keys of the two pins to each other.
        for room_key in (key, endpoint_key(key)) if self._rooms else ():
            if room_key in self._rooms:
                self._due.add(room_key)
                self._wake()

    def _wake(self) -> None:
        self._has_changes.set()

    # Reviews

    async def run(self) -> None:
        """Review rooms until cancelled."""
        await self._plane.accepting.wait()  # Before that, the table may not be in sync.
        self.review_all()  # An earlier run may have failed halfway.
        self._wake()
        while True:
            with trio.move_on_at(min(self._renew_at, self._recheck_at)):
                await self._has_changes.wait()
            await trio.sleep(BATCH_DELAY_S)

            self._collect_due()
            self._has_changes = trio.Event()
            due = list(self._due)
            self._due = set()
            for start in range(0, len(due), ROOMS_PER_BATCH_MAX):
                # The stick table pauses for an upgrade. If that fails, `review_all` is called.
                if self._plane.stick_table.is_paused:
                    break
                self._review_batch(due[start : start + ROOMS_PER_BATCH_MAX])
                await trio.lowlevel.checkpoint()

    def _collect_due(self) -> None:
        """Apply this process's own reports, and add the rooms whose timer has run out to `_due`."""
        # In an upgrade, the next process gets the reports.
        if not self._plane.stick_table.is_paused:
            for report in self._register.take_reports():
                self.receive(self._plane.room_connections, report)
        if trio.current_time() >= self._renew_at:
            self._due.update(self._rooms)
            self._renew_at = math.inf
        if trio.current_time() >= self._recheck_at:
            self._due |= self._to_recheck
            self._to_recheck.clear()
            self._recheck_at = math.inf

    def _review_batch(self, keys: Sequence[SessionKey]) -> None:
        """Review these rooms, and tell the processes to close their misplaced connections."""
        to_close: dict[RoomProcess, list[RoomBackend]] = {}
        for key in keys:
            self._misplaced.pop(key, None)
            with Contained("rooms") as containment:
                misplaced = key in self._rooms and self._review(key, self._rooms[key])
            if containment.has_failed:
                self._schedule_recheck(key)
            elif misplaced:
                self._misplaced[key] = misplaced
                for process, room_backend in misplaced:
                    if self._register.is_shared(room_backend.pool, room_backend.rule):
                        to_close.setdefault(process, []).append(room_backend)
                        self._schedule_recheck(key)
                        self._log_closing(room_backend)

        for process, room_backends in to_close.items():
            for start in range(0, len(room_backends), ROWS_MAX):
                process.close_rooms(room_backends[start : start + ROWS_MAX])

    def _review(self, key: SessionKey, room: _RoomConnections) -> _RoomConnections:
        """Keep the pin of a room alive, and return the room's misplaced connections."""
        table = self._plane.stick_table
        # The backend with the most connections in one process stands for the room.
        _, room_backend = max(room, key=room.__getitem__)
        tunnels = self._plane.tunnels
        if room_backend.ttl_s == TRIAL_S:  # A single request must not make a trial pin last.
            tunnels.renew_pins(key, TRIAL_S)
        else:
            tunnels.renew_in_advance(key, room_backend.pool, room_backend.rule, room_backend.ttl_s)
        self._renew_at = min(
            self._renew_at, trio.current_time() + tunnel_renewal_interval_s(room_backend.ttl_s)
        )

        pin = table.look_up(key, table.now())
        stored = None if self._store is None else self._store.get(key)
        rule = self._register.find_rule(room_backend.pool, room_backend.rule)
        if pin is None and rule is not None and rule.is_shared:
            # A tombstone is the record of a key that has been unpinned.
            if stored is not None and stored.is_tombstone:
                return dict(room)  # The room was unpinned, so all its connections are misplaced.
            # The pin has expired, so pin the room again to where its connections are.
            self._claim_again(
                Proposal(
                    key,
                    room_backend.pool,
                    room_backend.backend,
                    rule.kind.recorded_as,
                    rule.ttl_s,
                    None,  # No maximum age.
                )
            )
        elif pin is not None and pin.rank is Rank.PROVISIONAL and pin != stored:
            # This pin was made here without agreement, and is not in the store. So no change in
            # the store will announce its end.
            self._schedule_recheck(key)
        return {
            (process, room_backend): count
            for (process, room_backend), count in room.items()
            if self._is_misplaced(room_backend, pin)
        }

    def _claim_again(self, proposal: Proposal) -> None:
        key = proposal.key
        self._schedule_recheck(key)
        if key not in self._claiming:
            self._claiming.add(key)
            try:
                self._plane.stick_table.claim_soon(proposal, partial(self._on_claim_done, key))
            except Exception:
                self._claiming.discard(key)
                raise

    def _on_claim_done(self, key: SessionKey, answer: Pin | NoQuorumError) -> None:
        self._claiming.discard(key)

    def _is_misplaced(self, room_backend: RoomBackend, pin: Pin | None) -> bool:
        """Return whether a client that joined the room now might get to another server."""
        if (
            room_backend.key in self._outdated_keys
            or self._register.find_rule(room_backend.pool, room_backend.rule) is None
        ):
            # The secret or the sticky rule has changed, so a new client may get another key.
            return self._register.is_shared(room_backend.pool, room_backend.rule)
        if self._plane.are_rooms_fenced:
            return self._register.is_shared(room_backend.pool, room_backend.rule)
        if pin is None:
            return False
        if pin.backend != room_backend.backend:
            return True

        pool = self._plane.pools.get(room_backend.pool)
        table = self._plane.stick_table
        if pool is None or (backend := pool.backends.get(room_backend.backend)) is None:
            return False  # The backend is gone. If another client comes, it moves the pin.
        if str(backend.address) != room_backend.address:
            return True  # The backend has kept its name, but has a new address.

        # At a backend with several IP addresses, a second pin says which of them has the room.
        endpoint_pin = (
            table.look_up(endpoint_key(room_backend.key), table.now())
            if backend.has_many_endpoints
            else None
        )
        return (
            endpoint_pin is not None
            and bool(room_backend.ip)
            and endpoint_pin.backend != code_of(room_backend.ip)
        )

    def _schedule_recheck(self, key: SessionKey) -> None:
        self._to_recheck.add(key)
        self._recheck_at = min(self._recheck_at, trio.current_time() + RECHECK_S)

    def _log_closing(self, room_backend: RoomBackend) -> None:
        if trio.current_time() >= self._next_log_at and not self._plane.are_rooms_fenced:
            self._next_log_at = trio.current_time() + LOG_EVERY_S
            log.info(
                "closing connections whose shared pin has moved",
                pool=room_backend.pool,
                backend=room_backend.backend,
            )
