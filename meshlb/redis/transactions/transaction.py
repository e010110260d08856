"""The commands that a client has queued between MULTI and EXEC, and the keys that it watches."""

from collections.abc import Sequence
from typing import Any, Final

from meshlb.redis.transactions.snapshot import KeyVersion

QUEUED_BYTES_MAX: Final = 16 * 1024 * 1024
"""The maximum total size of the commands that one transaction queues."""

QUEUED_OVERHEAD_BYTES: Final = 256
"""The overhead that is counted for each queued command, in addition to its arguments."""

WATCHED_MAX: Final = 10_000
"""The most keys that a client may watch."""

type WatchedKeys = dict[tuple[int, bytes], KeyVersion]
"""The versions that keys had when the client sent WATCH, by (database, key)."""


class Transaction:
    """The transaction of a client; each EXEC replaces it with a new one.

    Attributes:
        is_open: the client has sent MULTI.
        is_faulty: a command was refused while it was being queued, so EXEC will run none.
        calls: the commands that wait for EXEC, each a `Call` (a command with its arguments).
        watched: the keys that must not change before EXEC.
        missing_check_count: how often those of them that are missing were read again.
        size_bytes: the size of `calls`, as it counts towards `QUEUED_BYTES_MAX`.
    """

    def __init__(self) -> None:
        self.is_open = self.is_faulty = False
        self.calls: list[Any] = []
        self.watched: WatchedKeys = {}
        self.missing_check_count = 0
        self.size_bytes = 0

    @property
    def has_begun(self) -> bool:
        """Whether the client has sent MULTI, or watches keys."""
        return self.is_open or bool(self.watched)

    def queue(self, call: object, arguments: Sequence[bytes]) -> bool:
        """Queue `call` for EXEC; if the transaction gets too large, fail it and return False."""
        self.size_bytes += QUEUED_OVERHEAD_BYTES + sum(map(len, arguments))
        if self.size_bytes > QUEUED_BYTES_MAX:
            self.is_faulty = True
            self.calls.clear()
            return False
        self.calls.append(call)
        return True
