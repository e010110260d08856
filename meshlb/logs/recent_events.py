"""The latest events of this process's log, kept in memory for operators.

`meshlb.monitoring.events` turns them into sentences, and shows them.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from meshlb.text.terminal import legible

EVENTS_MAX: Final = 1_000
"""The most events that are kept. Beyond it, the oldest event with the most frequent message is
forgotten, so that a flapping backend does not displace the only upgrade of the night.
"""

FIELDS_MAX: Final = 12
ITEMS_MAX: Final = 8
CHARACTERS_MAX: Final = 400
"""The most fields of an event, items of a list, and characters of a text that are kept. The rest is
only in the log.
"""

LEVELS: Final = ("info", "warning", "error")

ROUTINE_EVENTS: Final = frozenset(
    {
        # Anybody on the network can cause these.
        "TLS handshake failed",
        "missing or invalid PROXY header",
        "refused a DNS question for a name that is not in `dns.names`",
        "request forwarded without its Upgrade header; logged at most once a minute",
        "request refused; logged at most once a minute",
        # These are steps or symptoms of something that has its own event.
        "a new process has taken over this node",
        "backend refuses connections; it may be restarting",
        "cannot connect to a backend",
        "connections handed over",
        "link to a peer closed",
        "node ready",
        "this node is in sync with the cluster",
        "upgrade: the new process is serving",
        "using a state folder",
    }
)
"""The log events that are not kept."""

_NOT_FIELDS: Final = frozenset({"event", "level", "exc_info"})


class LoggedEvent(NamedTuple):
    """An event of the log; its values are those that JSON and msgpack can carry."""

    at: float
    """The time in seconds of the wall clock."""
    level: str
    event: str
    fields: dict[str, Any]
    forgotten_at: float = 0.0
    """The time of the preceding event with this message, if that has been forgotten; else 0."""


class RecentEvents:
    """A bounded list of events, to which any thread may add."""

    def __init__(self) -> None:
        self._by_message: dict[str, deque[LoggedEvent]] = {}
        """The events by their message, oldest first."""
        self.added_count = 0
        """How many events were added since the start; it shows whether there are new ones."""
        self._lock = threading.RLock()  # A destructor may log while an event is added.

    def add(self, level: str, event: str, fields: Mapping[str, Any]) -> None:
        """Keep an event that has just happened, unless it is routine or only for debugging."""
        if level in LEVELS and event not in ROUTINE_EVENTS:
            field_names = islice((name for name in fields if name not in _NOT_FIELDS), FIELDS_MAX)
            plain_fields = {_short_text(name): _serialisable(fields[name]) for name in field_names}
            self._keep(LoggedEvent(time.time(), level, _short_text(event), plain_fields))

    def _keep(self, event: LoggedEvent) -> None:
        with self._lock:
            self.added_count += 1
            self._by_message.setdefault(event.event, deque()).append(event)
            kinds = list(self._by_message.values())
            if sum(map(len, kinds)) > EVENTS_MAX:
                most_frequent = max(kinds, key=len)
                oldest = most_frequent.popleft()
                if most_frequent:
                    most_frequent[0] = most_frequent[0]._replace(forgotten_at=oldest.at)
                else:
                    del self._by_message[oldest.event]

    def all(self) -> list[LoggedEvent]:
        """Return the events, oldest first."""
        with self._lock:
            events = list(chain.from_iterable(self._by_message.values()))
        return sorted(events, key=lambda event: event.at)

    def take(self) -> list[LoggedEvent]:
        """Return the events, oldest first, and forget them."""
        with self._lock:
            events = self.all()
            self._by_message = {}
        return events

    def inherit(self, rows: Iterable[Sequence[Any]]) -> None:
        """Add the events of the process before an upgrade, whose release may have more columns."""
        inherited = [LoggedEvent(*row[: len(LoggedEvent._fields)]) for row in rows]
        with self._lock:
            for event in sorted([*inherited, *self.take()], key=lambda event: event.at):
                self._keep(event)


recent: Final = RecentEvents()
"""The events of this process; those of a node's main process include the events of its workers."""


def _serialisable(value: object) -> object:
    """Return `value` in a bounded form that JSON and msgpack can carry."""
    if value is None or isinstance(value, bool):
        return value
    if type(value) is int and value.bit_length() < 64:
        return value
    if type(value) is float and math.isfinite(value):
        return value
    if isinstance(value, Mapping):
        value = [f"{name}: {item}" for name, item in value.items()]
    if isinstance(value, list | tuple | set | frozenset):
        if len(value) <= ITEMS_MAX:
            return [_short_text(item) for item in value]
        shown = ITEMS_MAX - 1  # The last item says how many are left out.
        return [*map(_short_text, islice(value, shown)), f"and {len(value) - shown:,} more"]
    return _short_text(value)


def _short_text(value: object) -> str:
    """Return `value` as printable text of at most `CHARACTERS_MAX` characters."""
    text = legible(str(value)[: CHARACTERS_MAX + 1])
    return text if len(text) <= CHARACTERS_MAX else text[: CHARACTERS_MAX - 1] + "…"
