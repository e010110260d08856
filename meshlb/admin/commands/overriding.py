"""Sets overrides on all nodes, and turns refusals into errors of the admin API.

An override is a state or a setting, such as a backend's weight, that a command has set. It takes
precedence over the configuration file. The API calls it an order.
"""

from collections.abc import Sequence
from typing import TypedDict

from meshlb.cluster.backends.overrides import OverrideLimitError, Setting
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.transport.broadcasts import Receipt
from meshlb.errors import AdminError
from meshlb.model import BackendName, BackendState, PoolName
from meshlb.upstream.pool import Pool


class ReceiptView(TypedDict):
    """The members that have received an order."""

    acknowledged: Sequence[str]
    waiting_for: Sequence[str]
    """Live members that have not acknowledged it in time."""
    gone: Sequence[str]
    """Members that died or left before they acknowledged it."""


def receipt_view(receipt: Receipt) -> ReceiptView:
    """Return the fields of a response that say which members have acknowledged a broadcast."""
    return {
        "acknowledged": receipt.acknowledged,
        "waiting_for": receipt.waiting_for,
        "gone": receipt.gone,
    }


async def override_states(
    mesh: Mesh, pool: PoolName, backends: Sequence[BackendName], state: BackendState
) -> Receipt:
    """Set the state of backends, cluster-wide; return which members have acknowledged that."""
    try:
        return await mesh.set_backend_states(pool, backends, state)
    except OverrideLimitError as error:
        raise AdminError(409, "too_many", str(error)) from None


async def override_pool_states(mesh: Mesh, pool: Pool, state: BackendState) -> Receipt:
    """Set the state of all backends of `pool`, like `override_states`."""
    stays_pinned = not all(rule.fails_over for rule in pool.rules)
    try:
        return await mesh.set_pool_state(
            pool.name, list(pool.backends), state, has_pins_without_failover=stays_pinned
        )
    except OverrideLimitError as error:
        raise AdminError(409, "too_many", str(error)) from None


async def override_setting[T](
    mesh: Mesh, setting: Setting[T], scope: str, name: str, value: T | None
) -> Receipt:
    """Override a setting, cluster-wide; with None, the configuration applies again.

    `scope` and `name` say what the setting is for, such as a pool and one of its backends.
    """
    try:
        return await mesh.override_setting(setting, scope, name, value)
    except OverrideLimitError as error:
        raise AdminError(409, "too_many", str(error)) from None
