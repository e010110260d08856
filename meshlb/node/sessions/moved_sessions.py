"""Ends the connections and UDP flows of individual sessions that an operator moves elsewhere.

The node that rebalances a pool first announces the session keys that it is about to move. Each node
then watches the pins of these keys for a while, and closes a session's connections once its pin has
left the backend. So a move that fails disconnects nobody, and a move whose command is interrupted
still ends properly.

Spec: protocol/spec/broadcast.md, B141.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import trio

from meshlb.bounded import keep_newest
from meshlb.cluster.asking import Survey
from meshlb.cluster.mesh import Mesh
from meshlb.model import BackendId, BackendName, NodeName, PoolName, SessionKey
from meshlb.node.serving import Serving
from meshlb.wire.topics import Topic

KEYS_MAX: Final = 500
"""The most keys in one announcement, so that it fits into a payload."""

WATCH_S: Final = 20.0
"""How long a key is watched.

A room may wait half of that for its writes to finish.
"""

WATCHED_MAX: Final = 50_000
"""The most keys that are watched; beyond that, the oldest is forgotten.

Even a rebalance at the highest rate does not reach this number.
"""

POLL_S: Final = 0.2

CLOSE_AGAIN_S: Final = 4.0
"""How often the closing is repeated, for a client that was still connecting to the old backend."""


class Announcement(NamedTuple):
    """The keys whose pins are about to leave a backend."""

    number: int
    """The number of this announcement, which each node sends back to confirm it."""
    pool: PoolName
    backend: BackendName
    keys: tuple[SessionKey, ...]


# With `in_lockdown`, a topic stays in use while the cluster replaces stolen secrets.
LEAVING: Final = Topic("sessions-leaving", Announcement, in_lockdown=True)
WATCHING: Final = Topic("sessions-watching", int, in_lockdown=True)


class _Watch(NamedTuple):
    close_at: float
    """The earliest time at which the session's connections are closed, if its pin has moved."""
    expires_at: float
    """When the key is forgotten."""


class MovedSessions:
    """Announces the sessions that this node moves, and follows the announcements of others."""

    def __init__(self, mesh: Mesh, serving: Serving) -> None:
        """Confirm the other members' announcements from now on; the caller has to start `run`."""
        self._mesh = mesh
        self._serving = serving
        self._survey = Survey[bool]()
        """Collects the members' confirmations of each announcement."""
        self._watched: dict[tuple[BackendId, SessionKey], _Watch] = {}
        self._has_keys = trio.Event()
        mesh.broadcasts.handle(LEAVING, self._on_announcement)
        mesh.broadcasts.handle(WATCHING, self._on_confirmation)

    async def announce(self, backend: BackendId, keys: Sequence[SessionKey]) -> list[NodeName]:
        """Make all nodes watch `keys`; return the live nodes that have not confirmed this."""
        self._watch(backend, keys)
        confirmed = await self._survey.ask(
            self._mesh, LEAVING, lambda number: Announcement(number, *backend, tuple(keys))
        )
        # `proxies` are the members that serve clients.
        live = (member.name for member in self._mesh.proxies() if member.is_live)
        return [name for name in live if name != self._mesh.name and name not in confirmed]

    def _on_announcement(self, sender: NodeName, announcement: Announcement) -> None:
        # During an upgrade, do not confirm: the next process would not know these keys.
        if not self._serving.handover.is_paused:
            self._watch((announcement.pool, announcement.backend), announcement.keys)
            self._mesh.best_effort.post(WATCHING, announcement.number, to=sender)

    def _on_confirmation(self, sender: NodeName, number: int) -> None:
        self._survey.answers_to(number)[sender] = True

    def _watch(self, backend: BackendId, keys: Sequence[SessionKey]) -> None:
        watch = _Watch(close_at=0.0, expires_at=trio.current_time() + WATCH_S)
        for key in keys:
            keep_newest(self._watched, (backend, key), watch, WATCHED_MAX)
        self._has_keys.set()

    async def run(self) -> None:
        """Close the connections of watched sessions that have moved, until cancelled."""
        while True:
            if not self._watched:
                self._has_keys = trio.Event()  # A trio event cannot be cleared.
                await self._has_keys.wait()
            await trio.sleep(POLL_S)
            if not self._serving.handover.is_paused:
                self._close_moved(trio.current_time())

    def _close_moved(self, now: float) -> None:
        moved: dict[BackendId, list[SessionKey]] = {}
        for (backend, key), watch in list(self._watched.items()):
            if now >= watch.expires_at:
                del self._watched[backend, key]
            elif now >= watch.close_at and self._has_moved_from(key, backend[1]):
                self._watched[backend, key] = watch._replace(close_at=now + CLOSE_AGAIN_S)
                moved.setdefault(backend, []).append(key)
        for backend, keys in moved.items():
            self._serving.tunnel_closing.close_sessions(backend, tuple(keys))

    def _has_moved_from(self, key: SessionKey, backend: BackendName) -> bool:
        """Return whether `key` is now pinned to another backend than `backend`."""
        pin = self._mesh.table.look_up(key, self._mesh.clock.now())
        return pin is not None and pin.backend != backend
