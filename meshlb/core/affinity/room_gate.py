"""Says when a request has to wait because its room may have just moved to another backend.

A room's old server saves the document some time after the last client has left, and the new server
must not load it before that.

Only the node's main process knows whether the old server has had time to save; see
`node.sessions.room_waits`.
So before a process follows a pin that has moved, it claims the pin once more, as if to agree on it
with the cluster. The answer is held back until the wait is over.

A reload can move rooms without changing their pins. It then closes the gate of their pool for a
while, which makes their requests ask in the same way.

Decision: docs/adr/0090-a-room-waits-for-its-old-server.md.
"""

from typing import Final

from meshlb.bounded import keep_newest
from meshlb.core.pins.pin import NO_BACKEND, Pin
from meshlb.model import Address, BackendName, SessionKey
from meshlb.records import dataclass

CLOSING_S: Final = 1.0
"""The time in which all nodes close the connections of a room that has moved. The configured
`save_time` begins after it.
"""

CONFIRMED_MAX: Final = 16_384
"""The most moved pins that a process remembers for a pool; it asks about the others again."""


@dataclass(slots=True)
class Departure:
    """The wait for a server that rooms have left."""

    until: float
    """The time, on the stick table's clock, at which the server is assumed to have saved."""
    address_to_probe: Address | None = None
    """The server's address, to be probed for whether it refuses connections; None if it is unknown
    or has been probed.
    """


class RoomGate:
    """Tracks, for one pool in one process, which rooms have to wait after a move.

    Attributes:
        wait_s: how long the requests of a room wait after a move; 0 in a pool without rooms.
        is_fenced: whether the node refuses all rooms, which it does by refusing their claims; see
            `node.sessions.room_fence`.
    """

    __slots__ = ("_confirmed", "_departures", "is_fenced", "wait_s")

    def __init__(self, save_s: float = 0.0) -> None:
        """Start without waits; `save_s` is the longest `save_time` of the shared rules, or 0."""
        self.wait_s = save_s and CLOSING_S + save_s
        self.is_fenced = False
        self._departures: dict[BackendName, Departure] = {}
        """The waits from `close`, by backend; that for `NO_BACKEND` applies to the whole pool."""
        self._confirmed: dict[SessionKey, tuple[int, int]] = {}
        """By key, the epoch (version number) and the creation time of the moved pin whose wait is
        over.
        """

    def close(
        self, now: float, name: BackendName = NO_BACKEND, old_address: Address | None = None
    ) -> None:
        """Make all rooms wait, or only those of the backend `name`, which was at `old_address`."""
        self._departures[name] = Departure(now + self.wait_s, old_address)

    def inherit(self, old_gate: RoomGate, now: float) -> None:
        """Continue the waits of the gate that a reload replaces."""
        self._departures = {
            name: departure
            for name, departure in old_gate._departures.items()
            if departure.until > now
        }

    def departures(self, pin: Pin, now: float) -> list[Departure]:
        """Return the waits from `close` that still apply to `pin`."""
        found = map(self._departures.get, (NO_BACKEND, pin.backend))
        return [departure for departure in found if departure is not None and departure.until > now]

    def needs_confirmation(self, key: SessionKey, pin: Pin, now: float) -> bool:
        """Return whether a claim has to confirm `pin` before a request follows it."""
        # A pin with an epoch above 0 has replaced another one, so its room may have moved.
        if self.wait_s and pin.epoch and self._confirmed.get(key) != (pin.epoch, pin.stamp_ms):
            return True
        return self.is_fenced or bool(self._departures and self.departures(pin, now))

    def confirm(self, key: SessionKey, pin: Pin) -> None:
        """Note that a claim has ended with `pin`, so that its wait is over."""
        if pin.epoch:
            keep_newest(self._confirmed, key, (pin.epoch, pin.stamp_ms), CONFIRMED_MAX)
