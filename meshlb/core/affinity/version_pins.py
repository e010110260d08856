"""Version pins: stick-table entries that name a pool in place of a backend, as in `@pool:canary`.

A split divides a route's new sessions between several pools, such as two versions of an
application. Version pins keep two nodes from sending one new session to different pools; see the
module `split`.

Spec: protocol/spec/pins.md, "Version pins".
"""

from typing import Final

from meshlb.core.affinity.session_key import KeyRule
from meshlb.core.pins.pin import NO_BACKEND, Pin, Proposal
from meshlb.model import BackendName, PoolName, SessionKey

NEW_SESSION_TTL_S: Final = 60.0
"""How long the version pin of a new session lasts. By then the session's own pin has reached all
nodes, even if the node that should have sent it has died."""

_PREFIX: Final = "@pool:"
"""The start of a version pin's `backend`. No real backend has such a name, and lists and counts of
pins leave out all whose backend begins with `@`.
"""


def version_name(pool: PoolName) -> BackendName:
    """Return the `backend` of a version pin that leads to `pool`."""
    return BackendName(_PREFIX + pool)


def pool_named_by(backend: BackendName) -> PoolName:
    """Return the pool to which a pin with this `backend` leads; empty if it is no version pin."""
    return PoolName(backend[len(_PREFIX) :] if backend.startswith(_PREFIX) else "")


def first_version_pin(
    key: SessionKey,
    pool: PoolName,
    rule: KeyRule,
    *,
    in_place_of: Pin | None = None,
    session_keys: tuple[SessionKey, ...] = (),
    by_hash: BackendName = NO_BACKEND,
) -> Proposal:
    """Return the proposal, for the cluster to agree on, that a new session begins in `pool`.

    Args:
        key: the session's key in the split, which is the same for all of its pools.
        in_place_of: an existing version pin that is to be replaced, if any.
        session_keys: the session's own keys in the split's pools. The main process checks them,
            because it may have a pin that a worker process cannot read.
        by_hash: the choice to use instead if this node may have to decide alone.
    """
    moved_from, epoch = (in_place_of.backend, in_place_of.epoch) if in_place_of else (NO_BACKEND, 0)
    ttl_s = min(NEW_SESSION_TTL_S, rule.ttl_s)
    return Proposal(
        key,
        pool,
        version_name(pool),
        rule.kind.recorded_as,
        ttl_s,
        None,  # No `max_age_s`.
        moved_from,
        epoch,
        session_keys=session_keys,
        by_hash=by_hash,
        is_shared=rule.is_shared,
    )
