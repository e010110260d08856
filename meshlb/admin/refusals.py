"""The errors that several routes of the admin API share, and the look-ups that raise them."""

from collections.abc import Iterator
from contextlib import contextmanager

from meshlb.errors import AdminError
from meshlb.model import BackendName, PoolName
from meshlb.node.serving import Serving
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool


def bad_request(message: str) -> AdminError:
    """Return the error for a malformed parameter or body."""
    return AdminError(400, "bad_request", message)


@contextmanager
def after_change() -> Iterator[None]:
    """Set `has_changed` in each `AdminError` of a block that follows a request's first change.

    The request then goes into the audit log, although it has failed.
    """
    try:
        yield
    except AdminError as error:
        error.has_changed = True
        raise


def pool_named(serving: Serving, name: str) -> Pool:
    """Return a pool; raise `AdminError` if there is none of this name."""
    pools = serving.plane.pools
    if (pool := pools.get(PoolName(name))) is None:
        known_names = ", ".join(pools) or "none"
        raise AdminError(
            404, "unknown_pool", f"there is no pool {name!r}; the node has: {known_names}"
        )
    return pool


def backend_named(pool: Pool, name: str) -> Backend:
    """Return a backend of `pool`; raise `AdminError` if there is none of this name."""
    if (backend := pool.backends.get(BackendName(name))) is None:
        known_names = ", ".join(pool.backends)
        message = f"the pool {pool.name!r} has no backend {name!r}; it has: {known_names}"
        raise AdminError(404, "unknown_backend", message)
    return backend
