"""Version pins: stick-table entries that name a pool in place of a backend, as in `@pool:canary`.

A split divides a route's new sessions between several pools, such as two versions of an
application. Version pins keep two nodes from sending one new session to different pools; see the
module `split`.

Spec: protocol/spec/pins.md, "Version pins".
"""

import base64
import string
from functools import lru_cache
from typing import Final

from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.pins.pin import NO_BACKEND, Choice, Pin, Proposal
from meshlb.model import BackendName, PoolName, SessionKey
from meshlb.wire.limits import NAME_BYTES_MAX

NEW_SESSION_TTL_S: Final = 60.0
"""How long the version pin of a new session lasts. By then the session's own pin has reached all
nodes, even if the node that should have sent it has died."""

_PREFIX: Final = "@pool:"
"""The start of a version pin's `backend`. No real backend has such a name, and lists and counts of
pins leave out all whose backend begins with `@`.
"""

_PACKED_PREFIX: Final = "@="
"""The start of a version pin's `backend` if the pool's name is too long to follow `_PREFIX`."""

_DIGITS: Final = "\0-." + string.digits + string.ascii_uppercase + "_" + string.ascii_lowercase
"""The characters of pool names, as the digits of a number. No name has the first one."""

_PACKED_BYTES: Final = 48
"""The size of that number for the longest name. In base 85, it takes 60 characters."""

PACKED_NAMES_MAX: Final = 256
"""How many packed names are cached, so that a request need not convert one."""


def version_name(pool: PoolName) -> BackendName:
    """Return the `backend` of a version pin that leads to `pool`."""
    name = BackendName(_PREFIX + pool)
    return name if len(name) <= NAME_BYTES_MAX else _pack(pool)


def pool_named_by(backend: BackendName) -> PoolName:
    """Return the pool to which a pin with this `backend` leads; empty if it is no version pin."""
    if not backend.startswith((_PREFIX, _PACKED_PREFIX)):
        return PoolName("")
    return PoolName(backend[len(_PREFIX) :]) if backend.startswith(_PREFIX) else _unpack(backend)


@lru_cache(PACKED_NAMES_MAX)
def _pack(pool: PoolName) -> BackendName:
    number = 0
    for character in pool:
        number = number * len(_DIGITS) + _DIGITS.index(character)
    return BackendName(_PACKED_PREFIX + base64.b85encode(number.to_bytes(_PACKED_BYTES)).decode())


@lru_cache(PACKED_NAMES_MAX)
def _unpack(backend: BackendName) -> PoolName:
    try:
        number = int.from_bytes(base64.b85decode(backend[len(_PACKED_PREFIX) :]))
    except ValueError:  # A restored backup or a faulty member may have any name.
        return PoolName("")
    name = ""
    while number:
        number, digit = divmod(number, len(_DIGITS))
        name = _DIGITS[digit] + name
    return PoolName(name)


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
        choice=Choice.ANY if by_hash else Choice.FIXED,
    )
