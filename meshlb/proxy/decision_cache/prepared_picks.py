"""Chooses backends in advance for the C fast path, for requests that have no session key.

Balancing runs in Python. While requests arrive in quick succession, it prepares a batch of choices
(web1, web2, web1, …), which takes a third of the time per choice. Each includes a new cookie if the
pool has a `cookie` rule. No pin is stored until that cookie comes back (decision 52), so an unused
choice is easy to undo: its backend just gets its turn in the rotation back.
"""

import math
from collections.abc import Callable
from typing import Final

from meshlb.core.affinity.split import Split
from meshlb.native import c_struct
from meshlb.proxy.decision_cache.decisions import KnownSession, pools_of
from meshlb.proxy.plans.steps import Count
from meshlb.upstream.pool import Pool

PREPARED_MAX: Final = 32
"""The most choices that are made at once; more would not make them cheaper."""

PREPARED_S: Final = 0.01
"""How long a choice may wait for its request; a cookie states when it was made."""

_NEW: Final = Count.PINS_NEW
_UNPINNED: Final = Count.UNPINNED


@c_struct
class PreparedPicks:
    """The next backends of one pool or split, for one listener.

    Attributes:
        prepared: the decisions for one request each. The C code takes them from the end.
        until: when they become too old, on the reactor's clock.
        secure: their cookies are for clients that use TLS.
    """

    prepared: list[KnownSession]
    until: float
    secure: bool

    __slots__ = (
        "_balancers",
        "_count",
        "_count_max",
        "_table_ahead_s",
        "_target",
        "prepared",
        "secure",
        "until",
    )

    def __init__(self, target: Pool | Split[Pool], table_ahead_s: Callable[[], float]) -> None:
        """Choose backends of `target`. `table_ahead_s()` is table time minus reactor time."""
        self.prepared = []
        self.until = -math.inf
        self.secure = False
        self._target = target
        pools = pools_of(target)
        self._balancers = {pool.connector: pool.chooser.balancer for pool in pools}
        self._table_ahead_s = table_ahead_s
        self._count = 1
        follows_load = any(each.may_wait or each.follows_load for each in self._balancers.values())
        hashes = any(pool.settings.hash_by for pool in pools)
        self._count_max = 1 if follows_load or hashes else PREPARED_MAX

    def prepare(self, now: float, secure: bool, url: bytes = b"") -> None:
        """Replace the prepared decisions; none are left if Python has to carry the request.

        `url` is the target of that request, which a pool with `hash_by` needs.
        """
        were_used = not self.prepared and now < self.until
        self._count = min(2 * self._count, self._count_max) if were_used else 1
        target = self._target
        table_now = now + self._table_ahead_s()
        if isinstance(target, Split):
            self._choose(target.draw(self._count), now, table_now, secure, url)
            target.put_back(self._count - len(self.prepared))
        else:
            target.chooser.balancer.take_back_picks()
            self._choose([target] * self._count, now, table_now, secure, url)
        self.until = now + PREPARED_S
        self.secure = secure
        for balancer in self._balancers.values():
            balancer.undo_picks = self.put_back

    def _choose(
        self, pools: list[Pool], now: float, table_now: float, secure: bool, url: bytes
    ) -> None:
        """Prepare a decision in each of `pools`, up to the first one that needs Python."""
        prepared = self.prepared
        for pool in pools:
            chooser = pool.chooser
            connector = pool.connector
            meter = pool.connector.meter
            decision = chooser.begin_unrecorded(table_now, url)
            if decision is None or (configured_backend := decision.backend) is None:
                break
            backend = (
                connector.endpoints.find_now(decision)
                if configured_backend.endpoints
                else configured_backend
            )
            if backend is None:
                chooser.balancer.put_back(configured_backend)
                break
            if decision.cookie is None:
                fields = (backend, connector, meter, decision, b"", _UNPINNED, b"", math.inf)
            else:
                lines = chooser.cookies.first_visit_lines(decision, secure)
                fields = (
                    backend,
                    connector,
                    meter,
                    decision,
                    decision.key or b"",
                    _NEW,
                    lines,
                    math.inf,
                )
            # This takes a third of the time of `KnownSession(*fields)`.
            prepared.append(tuple.__new__(KnownSession, (*fields, now, 0, 0, False, 0, b"")))
        prepared.reverse()

    def put_back(self, *unused: KnownSession) -> None:
        """Drop the prepared decisions and an `unused` one, and give their backends the next turns.

        Otherwise a backend that the C code cannot reach might lose each of its turns.
        """
        self.prepared += unused
        for session in self.prepared:
            configured_backend = session.backend.configured_backend
            self._balancers[session.connector].put_back(configured_backend)
            if not session.key:
                session.connector.endpoints.put_back(configured_backend)
        if self.prepared:
            if isinstance(self._target, Split):
                self._target.put_back(len(self.prepared))
            self.prepared.clear()
            self.until = -math.inf
