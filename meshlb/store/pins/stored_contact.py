"""Keeps, with the stick table, when this node was last in the majority of its cluster.

The offset of table time from the wall clock is saved with it; `clock_steps` says why.
"""

import math
from typing import Final, Protocol

from meshlb.core.clock.restart import DRIFT_MS
from meshlb.core.pins.pin import MS_PER_S
from meshlb.store.pins.clock_steps import (
    CLOCK_OFFSET_KEY,
    LAST_CONTACT_KEY,
    MEMBER_COUNT_KEY,
    MINORITY_KEY,
    pack_offset_record,
)
from meshlb.store.pins.database import PinDatabase

CONTACT_SAVE_INTERVAL_S: Final = 120.0
"""How old the saved `last_contact` may get while no pin changes.

After a crash the node seems to have been away up to that much longer, and so may copy a peer's
table instead of only comparing it with its own.
"""


class MetadataCommitter(Protocol):
    """The store that commits the metadata; `LmdbPins` implements it."""

    degraded: str | None

    def force_commit(self) -> None:
        """Commit even if no pin has changed. Never raises; see `degraded`."""


class StoredContact:
    """The last contact and the clock offset; it implements `ContactStore` of `cluster.pins`."""

    def __init__(self, database: PinDatabase, store: MetadataCommitter) -> None:
        self._database = database
        self._store = store
        self._clock_offset_ms = 0
        """How far table time is ahead of the wall clock, as saved."""
        self._save_contact_at = -math.inf
        """The table time from which `note_contact` commits again."""

    def last_contact(self) -> float | None:
        """Return the table time when this node was last in the majority; None if it never was."""
        value = self._database.metadata[LAST_CONTACT_KEY]
        return int.from_bytes(value, "little") / MS_PER_S if value else None

    def last_member_count(self) -> int:
        """Return the number of members when this node was last in the majority; 0 if unknown."""
        return int.from_bytes(self._database.metadata[MEMBER_COUNT_KEY], "little")

    def has_served_in_minority(self) -> bool:
        """Return whether `note_minority` was called after the last contact."""
        return bool(self._database.metadata[MINORITY_KEY])

    def note_minority(self) -> None:
        """Record that this node serves clients without the majority. Never raises."""
        if self.last_contact() is not None and not self.has_served_in_minority():
            self._database.set_metadata(MINORITY_KEY, b"\1")
            self._store.force_commit()

    def note_contact(self, now: float, *, members: int = 0) -> None:
        """Record that this node is in the majority of a cluster with `members` members.

        Unless that number has changed, the record may wait until `CONTACT_SAVE_INTERVAL_S` has
        passed, the next write or `close`. Never raises.
        """
        must_commit = now >= self._save_contact_at or members != self.last_member_count()
        if self.has_served_in_minority():
            self._database.set_metadata(MINORITY_KEY, b"")
        now_ms = round(now * MS_PER_S)
        self._database.set_metadata(LAST_CONTACT_KEY, now_ms.to_bytes(8, "little"))
        self._database.set_metadata(MEMBER_COUNT_KEY, members.to_bytes(2, "little"))
        # The saved clock offset is valid only together with the last contact, so it is saved again.
        if self._clock_offset_ms:
            self._set_clock_offset_record(now_ms)
        if must_commit or self._store.degraded is not None:
            self._store.force_commit()
            self._save_contact_at = now + CONTACT_SAVE_INTERVAL_S

    def save_next_at_once(self) -> None:
        """Make the next `note_contact` commit, because pins have changed."""
        self._save_contact_at = -math.inf

    def note_wall_clock(self, now: float, wall_s: float) -> None:
        """Save the offset of table time from the wall clock if that has jumped. Never raises."""
        offset_ms = round((now - wall_s) * MS_PER_S)
        if abs(offset_ms - self._clock_offset_ms) > DRIFT_MS:
            self._clock_offset_ms = offset_ms
            self._set_clock_offset_record(round(now * MS_PER_S))
            self._store.force_commit()

    def _set_clock_offset_record(self, now_ms: int) -> None:
        offset_record = pack_offset_record(
            self._database.metadata, now_ms=now_ms, offset_ms=self._clock_offset_ms
        )
        self._database.set_metadata(CLOCK_OFFSET_KEY, offset_record)
