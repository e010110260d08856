"""Says when a request may not follow its room's pin at once, because the room may have just moved.

Only the node's main process knows whether the old server has had time to save (`node.room_waits`).
So a process claims each moved pin once more before it follows it, and the answer comes after the
wait. A reload can move rooms without changing their pins; it *closes* the gate of their pool.

Decision: docs/adr/0090-a-room-waits-for-its-old-server.md.
"""

from typing import Final

from meshlb.bounded import keep_newest
from meshlb.core.pins.pin import NO_BACKEND, Pin
from meshlb.model import Address, BackendName, SessionKey
from meshlb.records import dataclass

CLOSING_S: Final = 1.0
"""The time in which all nodes close the connections of a room; `save_time` follows it."""

CONFIRMED_MAX: Final = 16_384
"""The most moved pins that a process remembers for a pool; it asks about the others again."""


@dataclass(slots=True)
class Departure:
    """The wait for a server that rooms have left."""

    until: float
    """The table time at which the server is assumed to have saved."""
    unprobed: Address | None = None
    """Its address, unless that is unknown or has been probed for whether it refuses connections."""


class RoomGate:
    """The gate of one pool in one process.

    Attributes:
        wait_s: how long the requests of a room wait after a move; 0 in a pool without rooms.
    """

    __slots__ = ("_closed", "_confirmed", "wait_s")

    def __init__(self, save_s: float = 0.0) -> None:
        self.wait_s = save_s and CLOSING_S + save_s
        self._closed: dict[BackendName, Departure] = {}
        self._confirmed: dict[SessionKey, tuple[int, int]] = {}

    def close(self, now: float, name: BackendName = NO_BACKEND, old: Address | None = None) -> None:
        """Make all rooms wait, or only those of the backend `name`, which had the address `old`."""
        self._closed[name] = Departure(now + self.wait_s, old)

    def inherit(self, before: "RoomGate", now: float) -> None:
        """Continue the waits of the gate that a reload replaces."""
        self._closed = {name: each for name, each in before._closed.items() if each.until > now}

    def departures(self, pin: Pin, now: float) -> list[Departure]:
        """Return the waits from `close` that still apply to `pin`."""
        found = map(self._closed.get, (NO_BACKEND, pin.backend))
        return [each for each in found if each is not None and each.until > now]

    def must_ask(self, key: SessionKey, pin: Pin, now: float) -> bool:
        """Return whether a claim has to confirm `pin` before a request follows it."""
        if self.wait_s and pin.epoch and self._confirmed.get(key) != (pin.epoch, pin.stamp_ms):
            return True
        return bool(self._closed and self.departures(pin, now))

    def confirm(self, key: SessionKey, pin: Pin) -> None:
        """Note that a claim has ended with `pin`, so that its wait is over."""
        if pin.epoch:
            keep_newest(self._confirmed, key, (pin.epoch, pin.stamp_ms), CONFIRMED_MAX)
