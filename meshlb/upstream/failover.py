"""Decides which backends lose their connections, by `close_when_down` and `close_backups`.

Suppose a database's primary fails its health check: its open connections must be reset, so that
clients reconnect to the standby. Resetting a backend's connections, and opening no new ones, is
called cutting it off. With `close_backups`, backup backends are also cut off while a backend of an
earlier tier is in service. A backend's tier is its `backup` number, which is 0 if it is not a
backup. Only the process that probes decides; workers get the result with the backend's state.

A node reports a failed backend as down only after all its processes have reset their connections,
unless passive health checks (the option `failures`) took the backend down. The node waits only a
few seconds for a process that hangs. It then kills a worker that is connected to any address of the
server. Another hung worker may still forward a waiting client when it wakes up, and so may a
process from before an upgrade. If a host name has several addresses, only the connections to the
failing address are closed.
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
    """Call `cut_off` whenever a backend of `pool` has to be cut off, or may be used again.

    Args:
        pool: a pool that is in use.
        cut_off: called with a backend, and the new value for its `Backend.cut_off_ips`.
        call_soon: schedules a call for later.
    """
    if pool.settings.close_when_down or pool.settings.close_backups:
        pool.on_state.subscribe(_Failover(pool, cut_off, call_soon).on_backend_state)
        for backend in pool.backends.values():
            pool.on_state.notify(backend)
    else:
        # Neither option is set, so end any cut-off that remains from earlier settings.
        for backend in pool.backends.values():
            if backend.cut_off_ips:
                cut_off(backend, ())


class _Failover:
    """Decides which backends of one pool are cut off, whenever one of them changes."""

    def __init__(
        self,
        pool: Pool,
        cut_off: Callable[[Backend, tuple[str, ...]], None],
        call_soon: Callable[[Callable[[], None]], None],
    ) -> None:
        self._pool = pool
        self._cut_off = cut_off
        self._call_soon = call_soon
        self._active_backend: Backend | None = None
        """A backend of the lowest tier that is in service; None if no such backend is known."""
        self._active_tier = math.inf
        """The tier of `_active_backend`, or infinity without one. Backends of higher tiers are cut
        off.
        """
        self._is_choice_scheduled = False
        if pool.settings.close_backups and any(
            backend.is_cut_off and backend.healthy for backend in pool.backends.values()
        ):
            self._choose_active_tier()  # Backups stay cut off through a reload.

    def on_backend_state(self, backend: Backend) -> None:
        """Handle a probe of `backend`, or a change of its state."""
        # `precedence[0]` is the backend's tier.
        tier = backend.precedence[0] if backend.is_in_service else math.inf
        if backend is self._active_backend and tier > self._active_tier:
            # It has left its tier, so a backup may have to take over.
            self._choose_active_tier(is_settled=False)
        elif self._pool.settings.close_backups and tier < self._active_tier:
            # A lower tier is in service again. Switch to it later, because a new backend gets an
            # operator's overrides, such as maintenance, just after it appears.
            self._schedule_choice()
        self._update_cut_off(backend, is_settled=False)

    def _schedule_choice(self) -> None:
        if not self._is_choice_scheduled:
            self._is_choice_scheduled = True
            self._call_soon(self._choose_active_tier)

    def abort(self) -> None:
        """Recover from an internal error, so that the tier is chosen again at the next probe."""
        self._is_choice_scheduled = False
        self._active_tier = math.inf

    def _choose_active_tier(self, *, is_settled: bool = True) -> None:
        """Find the lowest tier that is in service, and update the cut-off of all backends."""
        self._is_choice_scheduled = False
        if not self._pool.chooser.balancer.is_notified_of_changes:
            return  # A reload has replaced the pool.
        backends = self._pool.backends.values()
        in_service = (
            candidate
            for candidate in backends
            if candidate.is_in_service and candidate.reason != NOT_PROBED
        )
        self._active_backend = min(
            in_service, key=lambda candidate: candidate.precedence, default=None
        )
        self._active_tier = (
            math.inf if self._active_backend is None else self._active_backend.precedence[0]
        )
        for backend in backends:
            self._update_cut_off(backend, is_settled=is_settled)

    def _update_cut_off(self, backend: Backend, *, is_settled: bool) -> None:
        """Work out at which addresses `backend` is cut off, and report it if that has changed.

        Without `is_settled`, the pool may be in the middle of a change: a DNS answer renumbers the
        tiers one backend at a time. A cut-off because of the tier then has to wait for the result.
        """
        is_unneeded = backend.precedence[0] > self._active_tier
        if is_unneeded and not (is_settled or backend.is_cut_off):
            is_unneeded = False
            self._schedule_choice()
        addresses: tuple[str, ...]
        if is_unneeded or self._must_close_as_down(backend):
            addresses = ALL_ADDRESSES
        else:
            addresses = tuple(
                endpoint.ip for endpoint in backend.endpoints if self._must_close_as_down(endpoint)
            )
        if addresses != backend.cut_off_ips:
            self._cut_off(backend, addresses)

    def _must_close_as_down(self, backend: Backend) -> bool:
        """Return whether `backend` has failed, and the pool has `close_when_down` set."""
        # `is_falling`: it has failed, but is marked down only once its connections are closed.
        is_down = backend.is_falling or not (backend.healthy or backend.reason == NOT_PROBED)
        return is_down and self._pool.settings.close_when_down
