"""The events of the demo so far, and the results of its clients."""

from collections import deque
from collections.abc import Callable
from dataclasses import field
from typing import Final

from meshlb.records import dataclass

EVENTS_MAX: Final = 200
LOSSES_MAX: Final = 50
"""How many events and losses the live view keeps."""


@dataclass(frozen=True, slots=True)
class StoryEvent:
    """One line of the story; `tone` is `good`, `bad`, `plain` or `quiet`."""

    at_s: float
    text: str
    tone: str


class Story:
    """The latest events; each is also passed to `listener`, for a terminal that cannot redraw."""

    def __init__(self, clock: Callable[[], float], listener: Callable[[StoryEvent], None]) -> None:
        self._clock = clock
        self._listener = listener
        self.events: deque[StoryEvent] = deque(maxlen=EVENTS_MAX)

    def add(self, text: str, tone: str = "plain") -> None:
        """Add an event that happened now."""
        event = StoryEvent(self._clock(), text, tone)
        self.events.append(event)
        self._listener(event)


@dataclass(slots=True)
class Score:
    """The results of the clients; the demo succeeds while `losses` is empty."""

    connected: int = 0
    """Clients that are connected now."""
    connections: int = 0
    dropped: int = 0
    """Connections that were lost."""
    returns: int = 0
    """Reconnections of clients that had a backend."""
    through_another_node: int = 0
    kept: int = 0
    """Returns to the same process, with everything remembered."""
    moved: int = 0
    """Returns to another process, because the previous one is gone."""
    moved_with_session: int = 0
    """Such moves after which the client was still signed in, with its basket."""
    asked: int = 0
    """Requests through a random node during a WebSocket, answered by the same backend."""
    said: int = 0
    longest_absence_s: float = 0.0
    losses: list[str] = field(default_factory=list)
    """One line for each time that a client lost its backend without cause, or its session."""

    def lose(self, what: str) -> None:
        """Record a loss without cause."""
        if len(self.losses) < LOSSES_MAX:
            self.losses.append(what)
