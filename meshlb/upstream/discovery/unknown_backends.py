"""Backends that pins refer to, but that this node does not know yet.

Nodes look up the DNS name of a pool at different moments. So a pin may refer to a backend that
another node has found a moment ago, and the pin must not move because of that. An `UnknownBackend`
stands in for the backend until this node knows whether it exists. Must not know how that is found
out.
"""

import math
from collections.abc import Callable, Iterable
from typing import Final

import trio

from meshlb.bounded import keep_newest
from meshlb.config.schema import BackendSettings
from meshlb.model import Address, BackendName
from meshlb.upstream.backend import Backend

UNKNOWN_MAX: Final = 1_024
"""The most unknown backends of one pool; beyond that the oldest is forgotten.

The next pin that refers to it starts over.
"""

AGAIN_S: Final = 2.0
"""The pause before the next attempt to identify a backend, if the last one had no result."""


class UnknownBackend(Backend):
    """Stands in for a backend until this node knows whether it exists.

    Attributes:
        decided: set once the pool has the backend, or the backend is known to be gone, or that
            cannot be found out.
        gone_before: pins made up to this time, in table time, refer to a backend that is gone.
        again_at: the earliest time for the next attempt, if the last one had no result.
        made_at: when the first pin that refers to the backend was made.
    """

    __slots__ = ("again_at", "decided", "gone_before", "made_at")

    def __init__(self, name: BackendName, made_at: float) -> None:
        """Create it for a pin that was made at `made_at`."""
        super().__init__(BackendSettings.model_construct(name=name, address=Address("", 0)))
        self.made_at = made_at
        self.decided = trio.Event()
        self.gone_before = self.again_at = -math.inf


class UnknownBackends:
    """The unknown backends of one pool."""

    def __init__(
        self, identify: Callable[[UnknownBackend], None], table_now: Callable[[], float]
    ) -> None:
        """Begin with none; `identify` leads to `decide` or `found`, sooner or later.

        `table_now` is the clock.
        """
        self._identify = identify
        self._table_now = table_now
        self._by_name: dict[BackendName, UnknownBackend] = {}

    def find(self, name: BackendName, made_at: float) -> UnknownBackend | None:
        """Return the unknown backend of a pin that was made at `made_at`; None if it is gone."""
        unknown = self._by_name.get(name)
        if unknown is None or (
            unknown.decided.is_set()
            and made_at > unknown.gone_before
            and self._table_now() >= unknown.again_at
        ):
            unknown = UnknownBackend(name, made_at)
            keep_newest(self._by_name, name, unknown, UNKNOWN_MAX)
            self._identify(unknown)
        return unknown if made_at > unknown.gone_before else None

    def gone_before(self, name: BackendName) -> float:
        """Return up to when pins refer to a backend that `find` has just reported as gone."""
        return self._by_name[name].gone_before

    def found(self, names: Iterable[BackendName]) -> None:
        """Forget these backends, which the pool has now."""
        for name in names:
            unknown = self._by_name.pop(name, None)
            if unknown is not None:
                unknown.decided.set()

    def decide(self, name: BackendName, *, gone_before: float | None) -> None:
        """Move pins made up to `gone_before`; None: nothing could be found out for now."""
        unknown = self._by_name.get(name)
        if unknown is not None:
            if gone_before is None:
                unknown.again_at = self._table_now() + AGAIN_S
            else:
                unknown.gone_before = gone_before
            unknown.decided.set()
