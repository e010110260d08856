"""Tracks backends that pins name, but that this node does not know yet.

Nodes look up the DNS name of a pool at different moments. So a pin may refer to a backend that
another node has found a moment ago, and the pin must not move because of that. An `UnknownBackend`
stands in for the backend until this node knows whether it exists.
"""

import math
from collections.abc import Callable, Hashable, Iterable
from typing import Final

import trio

from meshlb.bounded import keep_newest
from meshlb.config.schema import BackendSettings
from meshlb.model import Address, BackendName
from meshlb.net.containment import Contained
from meshlb.upstream.backend import Backend

UNKNOWN_MAX: Final = 1_024
"""The most unknown backends of one pool; beyond that the oldest is forgotten.

The next pin that refers to a forgotten backend starts a new search for it.
"""

SEARCH_RETRY_S: Final = 2.0
"""The pause before the next attempt to identify a backend, if the last one had no result."""


FIRST_SEEN_MAX: Final = 16_384
"""The most entries of a `FirstSeen`; beyond that the oldest is forgotten, and seems new again."""

FIRST_SEEN_IDLE_S: Final = 3_600.0
"""How long a `FirstSeen` keeps its entries after the last use."""


class FirstSeen:
    """Dates pins by when this node first saw them, as a timestamp may be from a wrong clock."""

    __slots__ = ("_first_seen_at", "_used_at")

    def __init__(self) -> None:
        self._first_seen_at: dict[Hashable, float] = {}
        self._used_at = -math.inf

    def time_of(self, subject: Hashable, now: float) -> float:
        """Return when `subject` was first seen, which is `now` if this is the first call for it."""
        if now > self._used_at + FIRST_SEEN_IDLE_S:
            self._first_seen_at.clear()
        self._used_at = now
        if subject not in self._first_seen_at:
            keep_newest(self._first_seen_at, subject, now, FIRST_SEEN_MAX)
        return self._first_seen_at[subject]

    def made_at(self, stamped_at: float, now: float) -> float:
        """Return a pin's timestamp, or when that timestamp was first seen if that is earlier."""
        # Only timestamps from the future are recorded. They keep their date once the clock passes
        # them.
        was_in_future = stamped_at > now or stamped_at in self._first_seen_at
        return min(stamped_at, self.time_of(stamped_at, now)) if was_in_future else stamped_at


class UnknownBackend(Backend):
    """Stands in for a backend until this node knows whether it exists.

    Attributes:
        decided: set once the pool has the backend, or the backend is known to be gone, or the
            search has ended without a result.
        gone_before: the backend is known to be gone for pins that were made up to this time, on the
            stick table's clock. A later pin may refer to a new backend with the same name.
        retry_at: the earliest time for the next search, if the last one had no result.
        pin_made_at: when the first pin that refers to the backend was made.
    """

    __slots__ = ("decided", "gone_before", "pin_made_at", "retry_at")

    def __init__(self, name: BackendName, made_at: float) -> None:
        """Create the placeholder for a pin that was made at `made_at`."""
        super().__init__(BackendSettings.model_construct(name=name, address=Address("", 0)))
        self.pin_made_at = made_at
        self.decided = trio.Event()
        self.gone_before = self.retry_at = -math.inf


class UnknownBackends:
    """The unknown backends of one pool."""

    def __init__(
        self, identify: Callable[[UnknownBackend], None], table_now: Callable[[], float]
    ) -> None:
        """Begin without unknown backends; `table_now` is the stick table's clock.

        `identify` starts a search for a backend, and must lead to a call of `end_search` or
        `on_found`.
        """
        self._identify = identify
        self._table_now = table_now
        self._by_name: dict[BackendName, UnknownBackend] = {}
        self.first_seen = FirstSeen()

    def find(self, name: BackendName, made_at: float) -> UnknownBackend | None:
        """Return the placeholder for the backend of a pin that was made at `made_at`.

        This starts a search for the backend if one is due. Returns None if the backend is gone.
        """
        made_at = self.first_seen.made_at(made_at, self._table_now())
        unknown = self._by_name.get(name)
        # Search for the first time, or again if the last search has ended without a result that
        # covers this pin.
        if unknown is None or (
            unknown.decided.is_set()
            and made_at > unknown.gone_before
            and self._table_now() >= unknown.retry_at
        ):
            unknown = UnknownBackend(name, made_at)
            keep_newest(self._by_name, name, unknown, UNKNOWN_MAX)
            # `Contained` reports an exception as a bug in "discovery", and suppresses it.
            with Contained("discovery") as search:
                self._identify(unknown)
            if search.has_failed:
                self.end_search(name, gone_before=None)
        return unknown if made_at > unknown.gone_before else None

    def gone_before(self, name: BackendName) -> float:
        """Return `UnknownBackend.gone_before` of a backend that `find` has reported as gone."""
        return self._by_name[name].gone_before

    def on_found(self, names: Iterable[BackendName]) -> None:
        """Forget these backends, which the pool has now, and wake the clients waiting for them."""
        for name in names:
            unknown = self._by_name.pop(name, None)
            if unknown is not None:
                unknown.decided.set()

    def abandon(self) -> None:
        """End all searches without a result, because a reload has replaced or removed the pool."""
        for name, unknown in self._by_name.items():
            if not unknown.decided.is_set():
                self.end_search(name, gone_before=None)

    def end_search(self, name: BackendName, *, gone_before: float | None) -> None:
        """End the search for a backend, and wake the clients that wait for it.

        The backend counts as gone for pins that were made up to `gone_before`. None means that the
        search had no result, and may be repeated after `SEARCH_RETRY_S`.
        """
        unknown = self._by_name.get(name)
        if unknown is not None:
            if gone_before is None:
                unknown.retry_at = self._table_now() + SEARCH_RETRY_S
            else:
                unknown.gone_before = gone_before
            unknown.decided.set()
