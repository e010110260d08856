"""Tracks the locks that a Redis client holds, so that a drain can wait until it releases them.

A library takes a lock with `SET key token NX PX 60000`, and releases it by deleting the key if that
still holds its token. A client that is disconnected in between, and can reach no other node, leaves
the lock behind, and others have to wait until it expires. PHP, for example, keeps a user's session
locked for as long as it takes to produce a page. A drain is the node's graceful disconnection of
its clients, for example before it stops.
"""

from functools import partial
from typing import Final, NamedTuple

import trio

from meshlb.redis.keys.changes import KeyOutcome, KeyStep
from meshlb.redis.keys.document import Document
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.protocol.resp import Request

LOCK_REQUEST_LENGTHS: Final = frozenset((3, 4, 6))
"""The numbers of words in requests that may take a lock.

These are `SETNX key token`, `SET key token NX` and `SET key token NX PX 60000`.
"""

_RELEASE_COMMANDS: Final = frozenset((b"DEL", b"UNLINK", b"EVAL", b"EVALSHA"))
"""The commands with which libraries release a lock."""

LOCKS_MAX: Final = 16
"""The most locks tracked per client, since caches use SET NX too; the oldest are forgotten."""

TOKEN_BYTES_MAX: Final = 256
"""The size of the longest value that is taken to be a lock's token."""

POLL_LOCKS_S: Final = 0.05
"""How often to check whether a lock has expired, or another connection has released it."""


class _Lock(NamedTuple):
    keyspace: Keyspace
    key: bytes
    token: bytes


class Locks:
    """The locks that one client may hold, as guessed from its requests."""

    __slots__ = ("_checks_in_flight", "_locks", "_next_poll_at")

    def __init__(self) -> None:
        self._locks: list[_Lock] = []
        """The locks that the client has tried to take, and that are not known to be gone."""
        self._next_poll_at: float | None = None
        """When to check the locks next; None until a drain first calls `poll`."""
        self._checks_in_flight = 0
        """The number of checks that are still in flight."""

    def note_request(self, keyspace: Keyspace | None, request: Request) -> None:
        """Remember a request that may take a lock, and forget locks that it releases."""
        command = request[0].upper()
        # Releases matter only during a drain. `poll` finds the locks that were released before it.
        if self._next_poll_at is not None and command in _RELEASE_COMMANDS:
            self._locks = [lock for lock in self._locks if lock.key not in request]

        locking_command = b"SET" if len(request) > 3 else b"SETNX"
        if len(request) not in LOCK_REQUEST_LENGTHS or command != locking_command:
            return
        _, key, token, *options = request
        is_set_if_absent = not options or any(option.upper() == b"NX" for option in options)
        if is_set_if_absent and keyspace is not None and len(token) <= TOKEN_BYTES_MAX:
            # The slice keeps the newest locks, and leaves space for this one.
            self._locks = [*self._locks[1 - LOCKS_MAX :], _Lock(keyspace, key, token)]

    @property
    def are_held(self) -> bool:
        """Whether the client still has a lock, according to the latest `poll`; False before any."""
        return self._next_poll_at is not None and bool(self._locks)

    def poll(self) -> None:
        """Start to check which locks the client still has, if a check is due; call repeatedly."""
        now = trio.current_time()
        if not self._checks_in_flight and now >= (self._next_poll_at or 0.0):
            self._checks_in_flight = len(self._locks)
            for lock in [*self._locks]:
                step = KeyStep(lock.key, partial(_has_token, lock.token))
                lock.keyspace.change_soon(step, partial(self._on_checked, lock))
            self._next_poll_at = now + POLL_LOCKS_S

    def _on_checked(self, lock: _Lock, outcome: object) -> None:
        """Forget `lock` if its key no longer holds the client's token; keep it after an error."""
        self._checks_in_flight -= 1
        if isinstance(outcome, KeyOutcome) and not outcome.reply and lock in self._locks:
            self._locks.remove(lock)


def _has_token(token: bytes, document: Document | None, now_ms: int) -> KeyOutcome:
    """Reply 1 if the key holds `token`, or else 0; returning the same `document` is a read."""
    return KeyOutcome(document, int(document is not None and document.content == token))
