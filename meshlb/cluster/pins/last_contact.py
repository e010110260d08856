"""Records on disk when this node was last in the majority, for its next start; see `absence`.

After a long downtime, a member of a cluster does not trust its clock at first. The downtime may
only seem long because the clock is fast. So it keeps the pins that expired while it was off.

All times are table time, the clock by which pins expire.

Spec: protocol/spec/replication.md, A1 and A2.
"""

import math
from typing import Final, Protocol

from meshlb.core.pins.pin import TOMBSTONE_GRACE_S

CONTACT_EVERY_S: Final = 10.0
"""How often a node records in its store that it is in contact with the majority."""

DOWNTIME_GRACE_S: Final = 60.0
"""How long a member keeps the pins that expired while it was off, once it has met the majority."""

DOWNTIME_GRACE_S_MAX: Final = 86_400.0
"""The longest time for which it keeps those pins, even if it does not meet the majority."""


class ContactStore(Protocol):
    """The part of a store that keeps the last contact; `StoredContact` implements it."""

    def last_contact(self) -> float | None:
        """Return when this node was last in the majority; None if it never was."""
        ...

    def last_member_count(self) -> int:
        """Return the number of members at the last contact; 0 if unknown."""
        ...

    def has_served_in_minority(self) -> bool:
        """Return whether the table was in use without the majority since it last had one."""
        ...

    def note_contact(self, now: float, *, members: int) -> None:
        """Record that this node is in the majority of a cluster with `members` members."""
        ...

    def note_minority(self) -> None:
        """Record that this node serves clients without the majority."""
        ...


class ContactRecorder:
    """Records the contact with the majority, and says which expired pins may be swept."""

    def __init__(self, store: ContactStore, now: float) -> None:
        self._store = store
        self._record_at = -math.inf
        self._downtime_s = now - (store.last_contact() or math.inf)
        """For how long this node was away; minus infinity if it never had contact."""
        distrusts_clock = self._downtime_s > TOMBSTONE_GRACE_S and store.last_member_count() > 1
        self._keep_expired_until = now + DOWNTIME_GRACE_S_MAX if distrusts_clock else -math.inf

    def sweep_cutoff(self, now: float) -> float:
        """Return the time by which a pin must have expired to be swept."""
        return now - self._downtime_s if now < self._keep_expired_until else now

    def is_due(self, now: float) -> bool:
        """Return whether `record` has something to do."""
        return now >= self._record_at

    def record(self, now: float, *, is_quorate: bool, members: int) -> None:
        """Record whether this node, which has to be in sync, is in the majority."""
        if not is_quorate:
            self._store.note_minority()
            return
        self._record_at = now + CONTACT_EVERY_S
        self._keep_expired_until = min(self._keep_expired_until, now + DOWNTIME_GRACE_S)
        # During the grace period no contact is recorded, so that the expired pins would be kept
        # after another restart too.
        if now >= self._keep_expired_until:
            self._store.note_contact(now, members=members)
