"""Decides which backends lose their connections, by `close_when_down` and `close_backups`.

Suppose a database's primary fails its health check: its open connections must be reset, so that
clients reconnect to the standby. Such a backend is *cut off*. Only the process that probes decides;
workers get the result with the backend's state.

A node reports such a backend as down only after all its processes have reset their connections,
unless `failures` took it down. It waits only a few seconds for a process that hangs. It then kills
a worker that is connected to any address of the server. Another hung worker may still pass on a
waiting client when it wakes up, and so may a process from before an upgrade. If a host name has
several addresses, only the connections to the failing one are closed.
"""

import math
from collections.abc import Callable

from meshlb.upstream.backend import ALL_ADDRESSES, NOT_PROBED, Backend
from meshlb.upstream.pool import Pool


def watch_failover(
    pool: Pool,
    cut_off: Callable[[Backend, tuple[str, ...]], None],
    call_soon: Callable[[Callable[[], None]], None],
) -> None:
    """Call `cut_off` whenever `Backend.cut_off_at` has to change in `pool`, which is in use."""
    if pool.settings.close_when_down or pool.settings.close_backups:
        pool.on_state = _Failover(pool, cut_off, call_soon).review
        for backend in pool.backends.values():
            pool.on_state(backend)
    else:
        for backend in pool.backends.values():
            if backend.cut_off_at:
                cut_off(backend, ())


class _Failover:
    """Follows the backends of one pool."""

    def __init__(
        self,
        pool: Pool,
        cut_off: Callable[[Backend, tuple[str, ...]], None],
        call_soon: Callable[[Callable[[], None]], None],
    ) -> None:
        self._pool = pool
        self._cut_off = cut_off
        self._call_soon = call_soon
        self._leader: Backend | None = None
        """A backend of the first tier that can serve; later tiers are cut off."""
        self._tier = math.inf
        self._is_due = False
        if pool.settings.close_backups and any(
            each.is_cut_off and each.healthy for each in pool.backends.values()
        ):
            self._rank()  # Backups stay cut off through a reload.

    def review(self, backend: Backend) -> None:
        """Handle a probe of `backend`, or a change of its state."""
        tier = backend.precedence[0] if backend.is_in_service else math.inf
        if backend is self._leader and tier > self._tier:
            self._rank()
        elif self._pool.settings.close_backups and tier < self._tier and not self._is_due:
            # Rank later: a new backend gets overrides, such as maintenance, just after it appears.
            self._is_due = True
            self._call_soon(self._rank)
        self._judge(backend)

    def abort(self) -> None:
        """Rank again at the next probe, after an internal error."""
        self._is_due = False
        self._tier = math.inf

    def _rank(self) -> None:
        self._is_due = False
        if not self._pool.chooser.balancer.is_notified:
            return  # A reload has replaced the pool.
        backends = self._pool.backends.values()
        ready = (each for each in backends if each.is_in_service and each.reason != NOT_PROBED)
        self._leader = min(ready, key=lambda each: each.precedence, default=None)
        self._tier = math.inf if self._leader is None else self._leader.precedence[0]
        for backend in backends:
            self._judge(backend)

    def _judge(self, backend: Backend) -> None:
        addresses: tuple[str, ...]
        if backend.precedence[0] > self._tier or self._is_down(backend):
            addresses = ALL_ADDRESSES
        else:
            addresses = tuple(each.ip for each in backend.endpoints if self._is_down(each))
        if addresses != backend.cut_off_at:
            self._cut_off(backend, addresses)

    def _is_down(self, backend: Backend) -> bool:
        is_down = backend.is_falling or not (backend.healthy or backend.reason == NOT_PROBED)
        return is_down and self._pool.settings.close_when_down
