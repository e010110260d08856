"""The commands that a client has queued between MULTI and EXEC, and the keys that it watches."""

from collections.abc import Sequence
from typing import Any, Final, TypeAlias

from meshlb.redis.transactions.snapshot import Version

QUEUED_BYTES_MAX: Final = 16 * 1024 * 1024
"""Total size of the arguments in one transaction."""

QUEUED_BYTES_EACH: Final = 256
"""Overhead of a queued command, in addition to its arguments."""

WATCHED_MAX: Final = 10_000
"""Keys that a client may watch."""

Watched: TypeAlias = dict[tuple[int, bytes], Version]
"""The versions of keys, by database and key."""


class Transaction:
    """The transaction of a client; each EXEC is followed by a new one.

    Attributes:
        is_open: the client has sent MULTI.
        is_faulty: a command was refused, so EXEC will run none.
        calls: the commands that wait for EXEC.
        watched: the keys that must not change before EXEC.
        size_bytes: the size of `calls`.
    """

    def __init__(self) -> None:
        self.is_open = self.is_faulty = False
        self.calls: list[Any] = []
        self.watched: Watched = {}
        self.size_bytes = 0

    @property
    def has_begun(self) -> bool:
        """Whether the client has sent MULTI, or watches keys."""
        return self.is_open or bool(self.watched)

    def queue(self, call: object, arguments: Sequence[bytes]) -> bool:
        """Queue `call` for EXEC; return False if there is no room."""
        self.size_bytes += QUEUED_BYTES_EACH + sum(map(len, arguments))
        if self.size_bytes > QUEUED_BYTES_MAX:
            self.is_faulty = True
            self.calls.clear()
            return False
        self.calls.append(call)
        return True
