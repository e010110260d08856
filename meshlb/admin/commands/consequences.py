"""Warns an operator of effects of a change that they may not expect, as one node sees them.

For example, `meshlb drain web1` may leave a pool without a backend, and `meshlb ready web1` brings
no new sessions while web1 has weight 0. A `change` here is the response of the route that made it,
such as `{"pool": "app", "backend": "web1", "state": "up"}`.

An override is a state or weight that a command has set, and that takes precedence over the
configuration. A split divides a route's new sessions between pools by weight. `plane` has the
node's listeners, pools and splits as they are now.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from meshlb.cluster.backends.overrides import Overrides
from meshlb.config.values.pool_weights import PoolWeights
from meshlb.core.affinity.split import Split, SplitOverride
from meshlb.model import BackendId, BackendState, PoolName
from meshlb.monitoring.rules.unserved import effect_on_clients, protocols_by_pool
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool

ALL_POOLS = "*"
"""The scope of a change that may affect any pool."""


def warn_of_unusable_pools(plane: DataPlane, scope: str) -> Iterator[str]:
    """Yield a warning for each pool or split in `scope` that cannot serve new clients.

    `scope` is the name of a pool or of a split, or `ALL_POOLS`.
    """
    # A pool that is only used through splits is checked with those, further down.
    directly_used = _directly_used_pools(plane)
    for name, pool in plane.pools.items():
        if (
            scope in (ALL_POOLS, name)
            and name in directly_used
            and not pool.chooser.balancer.accepts_sessions
        ):
            yield f"new clients of pool {name} get no backend: {_why_no_new_sessions(pool)}"
    for split in plane.route_splits.values():
        if scope in (ALL_POOLS, split.name, *split.weights):
            yield from _warn_of_split(split, is_changed=scope == split.name)


def _directly_used_pools(plane: DataPlane) -> set[PoolName]:
    """Return the pools that get clients other than through a split."""
    return set[PoolName]().union(
        *(listener.unsplit_pools for listener in plane.settings.listeners),
        *(site.unsplit_pools for site in plane.settings.sites.hosts.values()),
    )


def warn_before_taking_out(
    plane: DataPlane, pool: Pool, names: Collection[str], state: BackendState
) -> Iterator[str]:
    """Yield a warning for each pool that would refuse clients if these backends got `state`.

    `state` is draining or maintenance. It would also apply in the partners of `pool`.
    """
    is_drain = state is BackendState.DRAINING
    sharing_pools = (pool, *pool.partners)
    # A backend that keeps no sessions is a "sorry" page, and no substitute.
    emptied = [
        candidate
        for candidate in sharing_pools
        if not any(
            backend.accepts_new and backend.is_sticky and name not in names
            for name, backend in candidate.backends.items()
        )
    ]
    for candidate in emptied:
        serving = [
            name
            for name, backend in candidate.backends.items()
            if name in names and (backend.accepts_new if is_drain else backend.accepts_pinned)
        ]
        lacks_fallback = candidate.name in _directly_used_pools(plane) or any(
            (split.weights.get(candidate.name) or candidate in split.available_pools())
            and (split.has_fixed_shares or not split.available_pools(emptied))
            for split in plane.route_splits.values()
        )
        if serving and lacks_fallback:
            clients = "new clients" if is_drain else "clients"
            yield (
                f"pool {candidate.name} has no other backend that takes sessions; without"
                f" {', '.join(serving)}, its {clients} {_effect_without(plane, candidate, names)}"
            )


def _effect_without(plane: DataPlane, pool: Pool, names: Collection[str]) -> str:
    """Return words such as "get 503", for a pool in which only `names` take sessions."""
    for name, backend in pool.backends.items():
        if backend.accepts_new and name not in names:
            return f"get only the page of {name}"
    return effect_on_clients(protocols_by_pool(plane.settings.listeners).get(pool.name, ()))


def _warn_of_split(split: Split[Pool], *, is_changed: bool) -> Iterator[str]:
    """Yield a warning for each pool that has a weight in `split`, but takes no new sessions.

    If the other pools take its clients, it warns only if the split itself `is_changed`.
    """
    usable_pools = [pool for pool in split.pools if pool.chooser.balancer.accepts_sessions]
    # The advice is to give weight 100 to the first usable pool, and 0 to all others.
    advised_weights = " ".join(
        f"{pool.name}={100 * (pool in usable_pools[:1])}" for pool in split.pools
    )
    for pool in split.pools:
        if pool in usable_pools or not split.weights[pool.name]:
            continue
        # A fixed split does not fail over to its other pools.
        if split.has_fixed_shares or not split.available_pools():
            yield (
                f"new clients of split {split.name} get 503 from pool {pool.name}:"
                f" {_why_no_new_sessions(pool)}"
                + (f", or run `meshlb split {advised_weights}`" if usable_pools else "")
            )
        elif is_changed:
            reason = _why_no_new_sessions(pool)
            yield f"pool {pool.name} has a weight, but gets no clients: {reason}"


def _why_no_new_sessions(pool: Pool) -> str:
    """Explain why a pool takes no new sessions, naming the cause that is quickest to fix."""
    # `is_sticky` is false for a backend that is configured to keep no sessions.
    backends = [candidate for candidate in pool.backends.values() if candidate.is_sticky]
    if not backends:
        return "it has no backend that takes sessions; add one"
    backend = max(backends, key=lambda candidate: candidate.healthy)  # A healthy one, if any.
    if backend.healthy and (blocker := _blocker(pool, backend)):
        return blocker
    return f"its backends are down ({backend.name}: {backend.reason}); start or repair them"


def _blocker(pool: Pool, backend: Backend) -> str:
    """Return the setting that keeps new sessions from `backend`, and how to undo it; or ""."""
    name = f"{pool.name}/{backend.name}"
    # `admin_state` is the state that has been set for it, whatever its health.
    if backend.admin_state is not BackendState.UP:
        return f"{backend.name} is set to {backend.admin_state}; run `meshlb ready {name}`"
    if backend.asks_for_drain and backend.healthy:
        return f"{backend.name} asks for a drain by its health check; let it respond as usual"
    if not backend.weight:
        argument = "--reset" if backend.configured_weight else "1"
        return f"{backend.name} has weight 0; run `meshlb weight {name} {argument}`"
    return ""


def _changed_backends(
    plane: DataPlane, change: Mapping[str, Any]
) -> Iterable[tuple[Pool, Backend]]:
    """Return the backend that `change` names, or all backends of its pool if it names none."""
    pool = plane.pools.get(change.get("pool", ""))
    if pool is None:
        return ()
    return [
        (pool, backend)
        for name, backend in pool.backends.items()
        if change.get("backend", name) == name
    ]


def warn_if_ineffective(plane: DataPlane, change: Mapping[str, Any]) -> Iterator[str]:
    """Yield warnings if a backend that was just enabled or weighted still gets no new sessions."""
    if change.get("state") != BackendState.UP and not change.get("weight"):
        return
    for pool, backend in _changed_backends(plane, change):
        if blocker := _blocker(pool, backend):
            yield f"{backend.name} of pool {pool.name} still gets no new sessions: {blocker}"
    # The pool as a whole may get no sessions, because an operator has given it weight 0.
    for split in plane.route_splits.values():
        if split.name in plane.splits.overrides and split.weights.get(change.get("pool", "")) == 0:
            yield (
                f"pool {change['pool']} gets no new sessions from split {split.name}, until"
                " `meshlb split` gives it a weight again"
            )


def warn_if_overruled(
    plane: DataPlane, overrides: Overrides, change: Mapping[str, Any]
) -> Iterator[str]:
    """Yield a warning if `change` has lost against an override with a later timestamp."""
    advice = "another override has a later time; repeat this command to replace it"
    for pool, backend in _changed_backends(plane, change):
        name = f"{backend.name} of pool {pool.name}"
        latest = overrides.latest(pool.name, backend.name)
        if latest is not None and change.get("state", latest.state) != latest.state:
            yield f"{name} is set to {latest.state} by node {latest.by}: {advice}"
        if change.get("weight", backend.weight) != backend.weight:
            yield f"{name} has weight {backend.weight}: {advice}"


class OverridesInForce:
    """A snapshot of the overrides before a change, to find those that the change ends."""

    def __init__(self, plane: DataPlane) -> None:
        self._plane = plane
        self._overridden_backends: dict[BackendId, tuple[Backend, BackendState]] = {
            (pool.name, name): (backend, backend.admin_state)
            for pool in plane.pools.values()
            for name, backend in pool.backends.items()
            if backend.admin_state is not BackendState.UP or backend.weight_override is not None
        }
        """Each backend whose state or weight is overridden, with its state before the change."""
        overrides = plane.splits.overrides.items()
        self._split_overrides = {
            name: override for name, override in overrides if name in plane.settings.splits
        }
        self._configured_weights = [
            (split.name, split.configured_weights) for split in plane.route_splits.values()
        ]
        """The name and the configured weights of each route's split; names may repeat."""

    def extended_splits(self) -> Iterator[tuple[str, str, SplitOverride]]:
        """Yield the overridden splits that the change has only extended by pools of weight 0.

        A split is named after its pools, so it now has another name. Each item is the old name,
        the new name, and the override with weight 0 for the new pools.
        """
        splits = self._plane.settings.splits
        for new_name in splits.keys() - dict(self._configured_weights):
            # Several routes may have this split, each with its own configured weights.
            new_weights = [
                split.configured_weights
                for split in self._plane.route_splits.values()
                if split.name == new_name
            ]
            zeros = {pool: 0 for weights in new_weights for pool in weights}

            # Find the old splits that equal the new one after padding with weights of 0.
            padded = [
                (old_name, {**zeros, **weights}) for old_name, weights in self._configured_weights
            ]
            origins = {old_name for old_name, weights in padded if weights in new_weights}
            if len(origins) != 1:
                continue
            old_name = origins.pop()
            if old_name in splits or old_name not in self._split_overrides:
                continue  # The old split still exists, or had no override.

            # An override applies to all routes with these pools, so none may have other weights.
            if all((old_name, weights) in padded for weights in new_weights):
                override = self._split_overrides[old_name]
                yield old_name, new_name, override._replace(weights=zeros | override.weights)

    def mark_carried_over(self, split: str) -> None:
        """Note that the override of `split` was carried over, so that `warn_of_ended` skips it."""
        self._split_overrides.pop(split, None)

    def warn_of_ended(self) -> Iterator[str]:
        """Yield a warning for each override that the change has ended as a side effect."""
        yield from self._warn_of_ended_for_backends()
        for name, old_override in self._split_overrides.items():
            new_override = self._plane.splits.overrides.get(name)
            weights = old_override.weights.items()
            if name not in self._plane.settings.splits:
                yield (
                    f"the weights {PoolWeights(weights)} from `meshlb split` no longer apply, as no"
                    " route has exactly these pools now; the file decides until you set others"
                )
            elif old_override.moves_sessions and new_override and not new_override.moves_sessions:
                # `--move` moves sessions out of the pools of weight 0. If these have all got a
                # weight again, the operator expects it to end.
                emptied = [pool for pool, weight in weights if not weight]
                if not all(new_override.weights[pool] for pool in emptied):
                    yield f"this ends the --move of split {name}; add --move to continue it"

    def _warn_of_ended_for_backends(self) -> Iterator[str]:
        """Yield warnings about a maintenance that has ended, and about renamed backends."""
        pools = self._plane.pools
        # A description of the override of each backend that no longer exists, by its address.
        orphans = {}
        for (pool_name, name), (old_backend, old_state) in self._overridden_backends.items():
            new_backend = pools[pool_name].backends.get(name) if pool_name in pools else None
            if new_backend is None:
                overridden = (
                    f"weight {old_backend.weight}" if old_state is BackendState.UP else old_state
                )
                orphans[old_backend.address] = f"the override of {pool_name}/{name} ({overridden})"
            elif (
                old_state == BackendState.MAINTENANCE
                and new_backend.admin_state == BackendState.DRAINING
            ):
                yield (
                    f"this ends the maintenance of {name}, so its sessions reach it again;"
                    f" `meshlb maintenance {pool_name}/{name}` undoes that"
                )

        # A backend that was renamed has the same address, but has lost its override.
        if orphans:
            for pool in pools.values():
                for name, backend in pool.backends.items():
                    if (
                        backend.address in orphans
                        and (pool.name, name) not in self._overridden_backends
                    ):
                        yield (
                            f"{orphans[backend.address]} does not apply to {pool.name}/{name},"
                            " which has the same address; set it again for that name"
                        )
