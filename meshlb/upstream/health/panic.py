"""Decides whether a pool ignores its health checks because too few backends pass them.

The latest probe of each backend decides, and not `fall`. Otherwise the first backends would go down
just before the last, and lose their sessions.
"""

from typing import Final

from meshlb.model import BackendState
from meshlb.upstream.backend import NOT_PROBED, Backend, DnsPresence, probe_targets
from meshlb.upstream.pool import Pool

IN_PANIC: Final = "serves although its check fails: "
"""The prefix of `Backend.reason` for a backend kept up by a panic; it survives an upgrade."""

VALID_S_PER_BACKEND: Final = 1e-4
"""How long a decision is reused for probes that fail again. Each decision looks at all backends,
so thousands that fail would otherwise occupy the node."""


def has_failed(target: Backend) -> bool:
    """Return whether the latest probe of `target` has failed."""
    return target.reason not in ("", NOT_PROBED)


def kept_by_panic(pool: Pool) -> list[Backend]:
    """Return the targets of probes that stay up although they fail; none without a panic."""
    threshold = pool.settings.health.panic_below
    if not threshold:
        return []
    present = (b for b in pool.backends.values() if b.presence is not DnsPresence.LEAVING)
    targets = [each for each in probe_targets(present) if each.configured_backend.is_sticky]
    # One good address is enough: many a name has an IPv6 address on which nothing listens.
    passing = {each.configured_backend for each in targets if not has_failed(each)}
    counted = {
        each.configured_backend
        for each in targets
        if each.configured_backend.admin_state is BackendState.UP
    }
    if len(passing & counted) >= threshold * len(counted):
        return []
    return [each for each in targets if each.configured_backend not in passing]


def panic_reason(pool: Pool) -> str:
    """Return why a backend that a panic keeps up fails its check; empty without a panic."""
    reasons = (each.reason for each in kept_by_panic(pool) if each.healthy)
    return next(reasons, "").removeprefix(IN_PANIC)
