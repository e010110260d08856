"""The event log of the demo, and the counters for the results of its clients."""

from collections import deque
from collections.abc import Callable
from dataclasses import field
from typing import Final

from meshlb.records import dataclass

EVENTS_MAX: Final = 200
"""The number of events that are kept for the live view (the latest)."""

LOSSES_MAX: Final = 50
"""The number of losses that are recorded; further ones are dropped."""


@dataclass(frozen=True, slots=True)
class DemoEvent:
    """One line of the event log. `tone` sets its colour: `good`, `bad`, `plain` or `quiet`."""

    at_s: float
    text: str
    tone: str


class EventLog:
    """The latest events. Each is also passed to a callback, for output that cannot be redrawn."""

    def __init__(self, clock: Callable[[], float], on_event: Callable[[DemoEvent], None]) -> None:
        self._clock = clock
        self._on_event = on_event
        self.events: deque[DemoEvent] = deque(maxlen=EVENTS_MAX)

    def add(self, text: str, tone: str = "plain") -> None:
        """Add an event that happened now."""
        event = DemoEvent(self._clock(), text, tone)
        self.events.append(event)
        self._on_event(event)


@dataclass(slots=True)
class Score:
    """The results of the clients; the demo succeeds while `losses` is empty."""

    connected: int = 0
    """Clients that are connected now."""
    connections: int = 0
    dropped: int = 0
    """Connections that were lost."""
    reconnections: int = 0
    """Reconnections of clients that had a backend."""
    through_another_node: int = 0
    kept_backend: int = 0
    """Reconnections to the same backend process, which remembered all of the client's messages."""
    moved: int = 0
    """Reconnections to another backend process, after an outage of the previous one."""
    moved_with_session: int = 0
    """Such moves after which the client was still signed in, with its basket."""
    cross_checks: int = 0
    """Requests through another node that reached the same backend as the client's WebSocket."""
    messages: int = 0
    """Chat messages that the backend has echoed to their sender."""
    longest_absence_s: float = 0.0
    """The longest time that a client needed to reconnect after losing its connection."""
    losses: list[str] = field(default_factory=list)
    """One line for each time that a client lost its backend without cause, or its session."""

    def record_loss(self, description: str) -> None:
        """Record that a client has lost its backend without cause, or its session."""
        if len(self.losses) < LOSSES_MAX:
            self.losses.append(description)
