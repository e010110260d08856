"""Refuses large writes while too many values wait to be sent to the other members.

Clients can cause values faster than a network carries them: an `EXPIRE` of a few bytes sends a
whole value to every voter. Without a limit, the outboxes would overflow and their links close.

Spec: protocol/spec/messages.md, M14.
"""

from collections.abc import Callable
from typing import Final

UNSENT_BYTES_MAX: Final = 64 * 1024 * 1024
"""The limit for values that wait for a link; a further write is refused, and may be repeated.

It is four times the largest request, and takes half a second at 1 Gbit/s.
"""

SMALL_VALUE_BYTES_MAX: Final = 4 * 1024
"""The largest value that is never refused. The limit on active keys bounds the sum of those."""


class WriteBudget:
    """Counts the values of the current round, which are not in the outboxes yet.

    Attributes:
        unsent_bytes: returns how much waits in the outboxes; None if there is no link.
    """

    def __init__(self) -> None:
        self.unsent_bytes: Callable[[], int | None] = lambda: None
        self._bytes_by_key: dict[bytes, int] = {}
        """The size of each key's latest value; the writes of a key in one round share a message."""
        self.round_bytes = 0
        """The sum of these sizes."""

    def admit(self, key: bytes, value_bytes: int) -> bool:
        """Return whether a value may be written now, and if so count it."""
        unsent_bytes = self.unsent_bytes()
        if unsent_bytes is None:
            return True
        round_bytes = self.round_bytes - self._bytes_by_key.get(key, 0) + value_bytes
        if unsent_bytes + round_bytes > UNSENT_BYTES_MAX:
            return False
        self._bytes_by_key[key] = value_bytes
        self.round_bytes = round_bytes
        return True

    def end_round(self) -> None:
        """Forget the counted values, as their messages are in the outboxes now."""
        self._bytes_by_key.clear()
        self.round_bytes = 0
