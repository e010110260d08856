"""Tracks the locks that a Redis client holds, so that a drain can wait until it releases them.

A library takes a lock by `SET key token NX PX 60000`, and releases it if the key still has its
token. A client that is disconnected meanwhile and can reach no other node leaves the lock behind,
and others wait until it expires: PHP keeps the session of a user locked for as long as a page
takes.
"""

from functools import partial
from typing import Final, NamedTuple

import trio

from meshlb.redis.keys.changes import KeyEdit, KeyOutcome
from meshlb.redis.keys.document import Document
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.protocol.resp import Request

LOCKING: Final = frozenset((3, 4, 6))
"""Number of words in a SETNX or SET request that takes a lock."""

_RELEASING: Final = frozenset((b"DEL", b"UNLINK", b"EVAL", b"EVALSHA"))

LOCKS_MAX: Final = 16
"""The most locks tracked per client, since caches use SET NX too; the oldest are forgotten."""

TOKEN_BYTES_MAX: Final = 256
"""A longer value is not a token."""

POLL_LOCKS_S: Final = 0.05
"""How often to check whether a lock has expired, or another connection has released it."""


class _Lock(NamedTuple):
    keyspace: Keyspace
    key: bytes
    token: bytes


class Locks:
    """The locks of one client."""

    __slots__ = ("_noted", "_poll_at", "_unanswered")

    def __init__(self) -> None:
        self._noted: list[_Lock] = []
        self._poll_at: float | None = None
        self._unanswered = 0

    def note(self, keyspace: Keyspace | None, request: Request) -> None:
        """Remember a request that may take a lock, and forget locks that it releases."""
        word = request[0].upper()
        if self._poll_at is not None and word in _RELEASING:
            self._noted = [lock for lock in self._noted if lock.key not in request]
        if len(request) not in LOCKING or word != (b"SET" if len(request) > 3 else b"SETNX"):
            return
        _, key, token, *options = request
        is_new = not options or any(option.upper() == b"NX" for option in options)
        if is_new and keyspace is not None and len(token) <= TOKEN_BYTES_MAX:
            self._noted = [*self._noted[1 - LOCKS_MAX :], _Lock(keyspace, key, token)]

    @property
    def are_held(self) -> bool:
        """Whether the client still has a lock, according to the latest `poll`."""
        return self._poll_at is not None and bool(self._noted)

    def poll(self) -> None:
        """Start checking which locks the client still has; to be called repeatedly."""
        now = trio.current_time()
        if not self._unanswered and now >= (self._poll_at or 0.0):
            self._unanswered = len(self._noted)
            for lock in [*self._noted]:
                step = KeyEdit(lock.key, partial(_has_token, lock.token))
                lock.keyspace.ask(step, partial(self._note_holder, lock))
            self._poll_at = now + POLL_LOCKS_S

    def _note_holder(self, lock: _Lock, answer: object) -> None:
        self._unanswered -= 1
        if isinstance(answer, KeyOutcome) and not answer.reply and lock in self._noted:
            self._noted.remove(lock)


def _has_token(token: bytes, document: Document | None, now_ms: int) -> KeyOutcome:
    return KeyOutcome(document, int(document is not None and document.content == token))
