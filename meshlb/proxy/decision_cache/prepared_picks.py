"""Chooses backends in advance for the C fast path, for requests that have no session key.

Balancing runs in Python. While requests arrive in quick succession, it prepares a batch of picks
(web1, web2, web1, …), which takes a third of the time per pick. Each includes a new cookie if the
pool has a `cookie` rule. The stick table gets no entry until that cookie comes back (decision 52
in docs/adr), so an unused pick is easy to undo: the balancer just picks its backend again.
"""

import math
from collections.abc import Callable
from typing import Final

from meshlb.core.affinity.split import Split
from meshlb.native import c_struct
from meshlb.proxy.decision_cache.decisions import KnownSession, pools_of
from meshlb.proxy.plans.steps import Count
from meshlb.upstream.pool import Pool

BATCH_SIZE_MAX: Final = 32
"""The most picks in one batch; more would not make them cheaper."""

PICK_LIFETIME_S: Final = 0.01
"""How long a pick may wait for its request. It is short, as its cookie has a creation time."""

_NEW: Final = Count.PINS_NEW
_UNPINNED: Final = Count.UNPINNED


@c_struct
class PreparedPicks:
    """A batch of backends that are picked in advance from one pool or split, for one listener.

    A split divides new sessions between several pools, which it draws by weight.

    Attributes:
        prepared: the picks, each for one request. The C code takes them from the end.
        until: when they become too old, on the reactor's clock.
        secure: their cookies are for clients that use TLS.
    """

    prepared: list[KnownSession]
    until: float
    secure: bool

    __slots__ = (
        "_balancers",
        "_batch_size",
        "_batch_size_max",
        "_table_ahead_s",
        "_target",
        "prepared",
        "secure",
        "until",
    )

    def __init__(self, target: Pool | Split[Pool], table_ahead_s: Callable[[], float]) -> None:
        """Pick from `target`. `table_ahead_s()` is the stick table's time minus the reactor's."""
        self.prepared = []
        self.until = -math.inf
        self.secure = False
        self._target = target
        pools = pools_of(target)
        self._balancers = {pool.connector: pool.chooser.balancer for pool in pools}
        self._table_ahead_s = table_ahead_s
        self._batch_size = 1
        # A pick cannot be made in advance if it depends on the current load, on `max_connections`,
        # or on the request's URL.
        depends_on_load = any(
            balancer.has_connection_limit or balancer.follows_load
            for balancer in self._balancers.values()
        )
        hashes_url = any(pool.settings.hash_by for pool in pools)
        self._batch_size_max = 1 if depends_on_load or hashes_url else BATCH_SIZE_MAX

    def prepare(self, now: float, secure: bool, url: bytes = b"") -> None:
        """Prepare a new batch of picks. It is empty if Python has to serve the current request.

        `url` is the target of that request, which a pool with `hash_by` needs.
        """
        # The batches double in size for as long as each is used up before it expires.
        was_used_up = not self.prepared and now < self.until
        self._batch_size = min(2 * self._batch_size, self._batch_size_max) if was_used_up else 1

        # `draw` and `undo_advance_picks` first undo the rest of the last batch, through `put_back`.
        target = self._target
        table_now = now + self._table_ahead_s()
        if isinstance(target, Split):
            self._pick_backends(target.draw(self._batch_size), now, table_now, secure, url)
            target.put_back(self._batch_size - len(self.prepared))  # The draws that got no backend.
        else:
            target.chooser.balancer.undo_advance_picks()
            self._pick_backends([target] * self._batch_size, now, table_now, secure, url)

        self.until = now + PICK_LIFETIME_S
        self.secure = secure
        # Each balancer can now have the unused picks undone, so that its policy keeps its order.
        for balancer in self._balancers.values():
            balancer.undo_picks = self.put_back

    def _pick_backends(
        self, pools: list[Pool], now: float, table_now: float, secure: bool, url: bytes
    ) -> None:
        """Pick a backend in each of `pools`, and stop at the first pick that needs Python."""
        prepared = self.prepared
        for pool in pools:
            chooser = pool.chooser
            connector = pool.connector
            meter = pool.connector.meter
            decision = chooser.route_keyless(table_now, url)
            if decision is None or (configured_backend := decision.backend) is None:
                break
            # A backend with a host name has endpoints, its addresses, of which one has to be
            # chosen.
            backend = (
                connector.endpoints.find_now(decision)
                if configured_backend.endpoints
                else configured_backend
            )
            if backend is None:  # No address of its host name can be chosen without waiting.
                chooser.balancer.put_back(configured_backend)
                break
            # These are the fields of `KnownSession` up to `check_logins_from` (infinity: never).
            if decision.cookie is None:
                fields = (backend, connector, meter, decision, b"", _UNPINNED, b"", math.inf)
            else:
                cookie_lines = chooser.cookies.first_visit_lines(decision, secure)
                fields = (
                    backend,
                    connector,
                    meter,
                    decision,
                    decision.key or b"",
                    _NEW,
                    cookie_lines,
                    math.inf,
                )
            # This takes a third of the time of `KnownSession(...)`. The remaining fields, from
            # `until` on, only matter for cached sessions.
            prepared.append(tuple.__new__(KnownSession, (*fields, now, 0, 0, False, 0, b"")))
        prepared.reverse()  # The C code takes the picks from the end.

    def put_back(self, *unused: KnownSession) -> None:
        """Undo all prepared picks and an `unused` one, so that their backends are picked next.

        Otherwise a backend that the C code cannot reach might lose each of its picks.
        """
        self.prepared += unused
        for session in self.prepared:
            configured_backend = session.backend.configured_backend
            self._balancers[session.connector].put_back(configured_backend)
            # Without a session key, the rotation among the backend's addresses has advanced too.
            if not session.key:
                session.connector.endpoints.undo_pick(configured_backend)
        if self.prepared:
            if isinstance(self._target, Split):
                self._target.put_back(len(self.prepared))
            self.prepared.clear()
            self.until = -math.inf
