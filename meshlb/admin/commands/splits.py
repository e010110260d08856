"""Serves `meshlb split`: checks the weights that an operator gives, and sets them on all nodes.

A split divides a route's new sessions between pools, for example for a canary release. It is named
after its pools. The operator's weights are an override, which takes precedence over the configured
ones.
"""

from collections.abc import Iterable, Mapping

from meshlb.admin.commands.overriding import override_setting
from meshlb.cluster.backends.split_overrides import SPLIT
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.transport.broadcasts import Receipt
from meshlb.config.values.pool_weights import WEIGHTS_DESCRIPTION, PoolWeights, read_weights
from meshlb.core.affinity.split import SplitOverride
from meshlb.errors import AdminError
from meshlb.monitoring.split_views import split_views
from meshlb.node.serving import Serving
from meshlb.store import LmdbPins
from meshlb.views import SplitView


class SplitCommands:
    """Shows and changes splits; it raises `AdminError` to refuse a request."""

    def __init__(self, mesh: Mesh, store: LmdbPins, serving: Serving) -> None:
        self._mesh = mesh
        self._store = store
        self._serving = serving

    def all(self) -> tuple[SplitView, ...]:
        """Return the splits of all routes, and the overrides whose routes are gone."""
        return tuple(split_views(self._mesh, self._store, self._serving.plane).values())

    async def set(self, name: str, weights: object, *, moves_sessions: bool) -> Receipt:
        """Set the weights of a split, cluster-wide.

        `weights` is the request's unchecked JSON value. With `moves_sessions`, the existing
        sessions of the pools with weight 0 move too.
        """
        splits = self._serving.plane.settings.splits
        override = parse_override(splits, name, weights, moves_sessions=moves_sessions)
        return await override_setting(self._mesh, SPLIT, name, "", override)

    async def reset(self, name: str) -> Receipt:
        """Return to the configured weights, cluster-wide, even if no route has the split now."""
        known_names = dict.fromkeys(split.name for split in self.all())
        if name not in known_names:
            raise unknown_split_error(name, known_names)
        return await override_setting(self._mesh, SPLIT, name, "", None)


def parse_override(
    splits: Mapping[str, PoolWeights], name: str, weights: object, *, moves_sessions: bool
) -> SplitOverride:
    """Return the override for one of the configured `splits`, from the `weights` of a request.

    Raises:
        AdminError: there is no such split, or the weights do not fit it.
    """
    configured = splits.get(name)
    if configured is None:
        raise unknown_split_error(name, splits)
    try:
        requested = dict(read_weights(weights))
    except ValueError:
        raise AdminError(400, "bad_request", f"`weights` must be {WEIGHTS_DESCRIPTION}") from None
    if requested.keys() != set(configured.pools):
        expected = ", ".join(configured.pools)
        raise AdminError(400, "bad_request", f"`weights` must name exactly the pools {expected}")
    if moves_sessions and all(requested.values()):
        message = "only the sessions of a pool with weight 0 can move, but every pool has a weight"
        raise AdminError(400, "bad_request", message)
    return SplitOverride({pool: requested[pool] for pool in configured.pools}, moves_sessions)


def unknown_split_error(name: str, known_names: Iterable[str]) -> AdminError:
    """Return the error for a split that no route has."""
    listed = ", ".join(known_names) or "none"
    return AdminError(404, "unknown_split", f"there is no split {name!r}; the node has: {listed}")
