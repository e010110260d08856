"""Decides whether a pool ignores its health checks because too few backends pass them.

This is Envoy's panic mode. It uses the latest probe of each backend, and does not wait for
`fall` failures in a row. Otherwise the backends that fail first would go down just before the panic
begins, and lose their sessions.
"""

from typing import Final

from meshlb.model import BackendState
from meshlb.upstream.backend import NOT_PROBED, Backend, DnsPresence, probe_targets
from meshlb.upstream.pool import Pool

PANIC_PREFIX: Final = "serves although its check fails: "
"""The prefix of `Backend.reason` for a backend kept up by a panic; it survives an upgrade."""

PANIC_CACHE_S_PER_BACKEND: Final = 1e-4
"""How long the result of `kept_by_panic` is reused, for each backend in the pool.

It is reused for probes that fail again. Computing it looks at all backends, so thousands of failing
backends would otherwise keep the node busy.
"""


def has_failed(target: Backend) -> bool:
    """Return whether the latest probe of `target` has failed."""
    return target.reason not in ("", NOT_PROBED)


def kept_by_panic(pool: Pool) -> list[Backend]:
    """Return the probe targets that stay up although they fail; empty if there is no panic.

    A probe target is a backend, or one address of a backend's host name.
    """
    threshold = pool.settings.health.panic_below
    if not threshold:
        return []

    # A leaving backend is a discovered one that DNS no longer lists, or a pod that is draining.
    present = (
        backend for backend in pool.backends.values() if backend.presence is not DnsPresence.LEAVING
    )
    # A backend that is not sticky only serves an error page, and does not count.
    targets = [target for target in probe_targets(present) if target.configured_backend.is_sticky]
    # One good address is enough: many host names have an IPv6 address on which nothing listens.
    passing = {target.configured_backend for target in targets if not has_failed(target)}
    counted = {
        target.configured_backend
        for target in targets
        if target.configured_backend.admin_state is BackendState.UP
    }
    if len(passing & counted) >= threshold * len(counted):
        return []
    return [target for target in targets if target.configured_backend not in passing]


def panic_reason(pool: Pool) -> str:
    """Return the probe error of one backend that a panic keeps up; empty without a panic."""
    reasons = (target.reason for target in kept_by_panic(pool) if target.healthy)
    return next(reasons, "").removeprefix(PANIC_PREFIX)
