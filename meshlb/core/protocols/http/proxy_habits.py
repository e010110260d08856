"""Remembers which of `X-Forwarded-For` and `Forwarded` each trusted proxy writes.

A proxy passes on the header that it does not write, so a client can forge that one. But if a
request names its client in only one of the two, the proxy has written that one: this is a
*sighting*. `forwarded` relies on the sightings when the two headers name different clients.

A sighting of the other header has two explanations. The proxy has been reconfigured, and the new
header is right from now on. Or two proxies share one address, and a client could teach us a header
through the first, and then forge it through the second. So after each such switch neither header is
believed for a while, and that time grows if the switches go on, as in BGP's route flap damping.

Spec: protocol/security.md, "Clients that are not known".
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple

from meshlb.bounded import keep_newest

PROXIES_MAX: Final = 8_192
"""The most proxies that are remembered; beyond it, the one with the oldest sighting is dropped."""

DOUBT_S_MIN: Final = 5.0
DOUBT_GROWTH: Final = 4
DOUBT_S_MAX: Final = 3_600.0
"""How long neither header is believed after a proxy's first switch, the factor for each further
one, and the limit.
"""

LIFETIME_S: Final = 86_400.0
"""How long a sighting and a switch are remembered. Another proxy may have the address by then."""

REFRESH_S: Final = 600.0
"""How often a sighting that confirms a habit is recorded, and reported to other processes."""

Sighting = tuple[str, bytes, bytes]
"""The name of a listener, the address of a proxy, and the header that it has sent alone."""

PackedHabit = tuple[str, bytes, bytes, float, float, float]
"""The name of a listener, the address of a proxy, and a `Habit` with ages in place of its times.
The processes of other releases read this after an upgrade.
"""


class Habit(NamedTuple):
    """What is known of one proxy."""

    header: bytes
    """The lower-case name of the header in the latest sighting."""
    seen_at: float
    """The time of that sighting, or up to `REFRESH_S` before."""
    switched_at: float
    """The time of the first sighting of `header` after one of the other header."""
    doubt_s: float
    """How long after `switched_at` no header is believed; 0 if the proxy has never switched."""


class ProxyHabits:
    """The habits of the proxies at all listeners of one process.

    A worker sends its sightings to the main process, which answers all workers with the habits.
    """

    def __init__(self, now: Callable[[], float], on_switch: Callable[[str], None]) -> None:
        """Start without habits.

        Args:
            now: returns the time in monotonic seconds.
            on_switch: called with a listener's name after one of its proxies has switched. Cached
                results must not hide the sightings that would show a switch back.
        """
        self._now = now
        self._on_switch = on_switch
        self._habits: dict[tuple[str, bytes], Habit] = {}
        self._unreported: dict[Sighting, None] = {}
        """An ordered set of the sightings since the last `take_sightings`."""

    def header_of(self, listener: str, proxy: bytes) -> bytes | None:
        """Return the name of the header that `proxy` writes; None if that is not known."""
        now = self._now()
        habit = self._current((listener, proxy), now)
        if habit is None or now < habit.switched_at + habit.doubt_s:
            return None
        return habit.header

    def observe(self, listener: str, proxy: bytes, header: bytes) -> None:
        """Record that `proxy` has named a client in `header`, and has not sent the other one."""
        now = self._now()
        habit = self._current((listener, proxy), now)
        if habit is None:
            habit = Habit(header, now, now, 0.0)
        elif habit.header != header:
            last_doubt_s = habit.doubt_s if now - habit.switched_at < LIFETIME_S else 0.0
            doubt_s = min(max(DOUBT_GROWTH * last_doubt_s, DOUBT_S_MIN), DOUBT_S_MAX)
            habit = Habit(header, now, now, doubt_s)
        elif now - habit.seen_at >= REFRESH_S:
            habit = habit._replace(seen_at=now)
        else:
            return  # This is the usual request, which tells nothing new.
        proxy = bytes(proxy)  # A `TlsClient` would keep its certificate alive.
        self._keep(listener, proxy, habit)
        keep_newest(self._unreported, (listener, proxy, header), None, PROXIES_MAX)

    def take_sightings(self) -> list[Sighting]:
        """Return the sightings that have changed a habit since the last call, oldest first."""
        sightings = list(self._unreported)
        self._unreported.clear()
        return sightings

    def pack(self, sightings: Iterable[Sighting] | None = None) -> list[PackedHabit]:
        """Return the habits for another process: all, or those of the proxies in `sightings`."""
        now = self._now()
        keys = self._habits if sightings is None else {sighting[:2] for sighting in sightings}
        return [
            (*key, habit.header, now - habit.seen_at, now - habit.switched_at, habit.doubt_s)
            for key in keys
            if (habit := self._current(key, now)) is not None
        ]

    def adopt(self, packed: Iterable[Sequence[Any]]) -> None:
        """Take over the habits that another process has packed."""
        now = self._now()
        # A later release may append further items.
        for listener, proxy, header, seen_s_ago, switched_s_ago, doubt_s, *_ in packed:
            habit = Habit(header, now - seen_s_ago, now - switched_s_ago, doubt_s)
            self._keep(listener, proxy, habit)

    def _current(self, key: tuple[str, bytes], now: float) -> Habit | None:
        habit = self._habits.get(key)
        return habit if habit is not None and now - habit.seen_at < LIFETIME_S else None

    def _keep(self, listener: str, proxy: bytes, habit: Habit) -> None:
        before = self._habits.get((listener, proxy))
        keep_newest(self._habits, (listener, proxy), habit, PROXIES_MAX)
        # The longest doubt outlasts all cached results, so from then on they can stay.
        if before is not None and before.header != habit.header and habit.doubt_s < DOUBT_S_MAX:
            self._on_switch(listener)
