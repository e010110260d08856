"""The pools of a running node and their backends, as operators see them.

Changes nothing, and asks no other node.
"""

import time
from collections.abc import Collection
from typing import Any

from meshlb.cluster.backends.overrides import WEIGHT
from meshlb.cluster.mesh import Mesh
from meshlb.config.values.kinds import ServicePort
from meshlb.model import Address, BackendName, PoolName, StickyBy
from meshlb.monitoring.facts.outage_watch import OutageWatch
from meshlb.monitoring.facts.pool_states import PoolStates
from meshlb.monitoring.facts.response_statistics import ResponseStatistics
from meshlb.monitoring.facts.stickiness import SessionFigures
from meshlb.monitoring.facts.traffic import Traffic, quantile
from meshlb.monitoring.findings.cluster_findings import ClusterFindings
from meshlb.monitoring.findings.merging import failing_backends
from meshlb.monitoring.pool_filter import first_pools, matching_pools
from meshlb.monitoring.rules.unserved import protocols_by_pool, why_pool
from meshlb.monitoring.split_views import covered_pools
from meshlb.net.dns.host_names import ResolvedAddress
from meshlb.node.backend_usage import BackendUsage
from meshlb.node.serving import Serving
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.store import LmdbPins
from meshlb.upstream.backend import ASKS_FOR_DRAIN, Backend, DnsPresence
from meshlb.upstream.health.panic import kept_by_panic
from meshlb.upstream.pool import Pool
from meshlb.views import (
    BackendView,
    ClusterLoadView,
    DiscoveryView,
    OverrideView,
    PoolView,
    WeightOverrideView,
    iso_time,
)


class PoolViews:
    """Describes the pools of one node, with the figures that it has of the cluster."""

    def __init__(
        self,
        mesh: Mesh,
        store: LmdbPins,
        serving: Serving,
        *,
        usage: BackendUsage,
        cluster_findings: ClusterFindings,
        traffic: Traffic,
        outages: OutageWatch,
        sessions: SessionFigures,
    ) -> None:
        self._mesh = mesh
        self._store = store
        self._serving = serving
        self.usage = usage
        self._cluster_findings = cluster_findings
        self._traffic = traffic
        self._outages = outages
        self._sessions = sessions

    def all(self) -> tuple[PoolView, ...]:
        """Return all pools, in the order of the configuration."""
        return self._views_of(self._serving.plane.pools.values(), with_loads=True)

    def matching(self, match: str, limit: int | None) -> tuple[tuple[PoolView, ...], int]:
        """Return at most `limit` pools that contain `match`, and the total number of matches."""
        failing = failing_backends(self._cluster_findings.current())
        matching = matching_pools(self._serving.plane.pools.values(), match, failing)
        return self._views_of(first_pools(matching, limit, failing), with_loads=True), len(matching)

    def _views_of(self, pools: Collection[Pool], *, with_loads: bool) -> tuple[PoolView, ...]:
        counts, covered = self._store.counts(), covered_pools(plane := self._serving.plane)
        loads = self.usage.everywhere() if with_loads else {}
        lately, waiting = self._traffic.answers.everywhere(), self._serving.backend_counts.waiting()
        protocols = protocols_by_pool(plane.settings.listeners)
        failing = failing_backends(self._cluster_findings.current() if with_loads else ())
        of_pool = self._outages.clients.by("pool") if with_loads else {}
        of_backend = self._outages.clients.by("pool", "backend") if with_loads else {}
        sessions = self._sessions.views(pools) if with_loads else {}

        def view(pool: Pool) -> PoolView:
            why, reserve = failing.get(pool.name, {}), pool.reserve()
            tier = pool.chooser.balancer.first[0]
            kept = {each.configured_backend for each in kept_by_panic(pool) if each.healthy}
            backends = tuple(
                BackendView(
                    name=backend.name,
                    address=_place(backend.address),
                    state=backend.state,
                    for_s=time.monotonic() - backend.state_since,
                    weight=backend.weight,
                    connections=backend.in_use,
                    connections_elsewhere=backend.elsewhere,
                    waiting=waiting.get((pool.name, backend.name), 0),
                    waiting_elsewhere=backend.waiting_elsewhere,
                    cluster=loads[pool.name, backend.name] if with_loads else ClusterLoadView(),
                    pins=sum(counts.get((p, backend.name), 0) for p in pool.group or [pool.name]),
                    reason=_reason(pool, backend),
                    failing=why.get(backend.name, ""),
                    standby=backend.is_standby,
                    reserve=reserve.get(backend.name, ""),
                    order=self._override(pool.name, backend.name),
                    configured_weight=backend.configured_weight,
                    warmth=backend.warmth,
                    in_panic=backend in kept,
                    is_idle_backup=backend.name in reserve and backend.precedence[0] > tier,
                    weight_override=self._weight_override(pool.name, backend.name),
                    endpoints=tuple(endpoint.ip for endpoint in backend.endpoints),
                    clients=of_backend.get((pool.name, backend.name)),
                    **_answers(lately.get((pool.name, backend.name))),
                )
                for backend in pool.backends.values()
            )
            discovery, used_by = discovery_view(plane, pool), protocols.get(pool.name, ())
            unserved = why_pool(pool.name, pool.settings, backends, discovery, used_by)
            return PoolView(
                name=pool.name,
                balance=pool.settings.balance,
                clients=of_pool.get((pool.name,)),
                sessions=sessions.get(pool.name),
                slow_start_s=pool.settings.slow_start_s or None,
                backends=backends,
                max_connections=pool.settings.max_connections,
                discovery=discovery,
                unserved=unserved.sentence if unserved and pool.name not in covered else "",
                has_rooms=pool.has_rooms,
                cookie_ttl_s=next((r.ttl_s for r in pool.rules if r.by is StickyBy.COOKIE), None),
            )

        return tuple(map(view, pools))

    def scan(self, pools: Collection[Pool], states: PoolStates) -> None:
        """Add the backends' states of `pools` to `states`, and why any pool cannot serve."""
        states.add(pools, covered := covered_pools(self._serving.plane))
        suspects = [
            pool
            for pool in pools
            if pool.settings.max_connections is not None
            or not any(backend.accepts_new for backend in pool.backends.values())
        ]
        views = self._views_of(suspects, with_loads=False) if suspects else ()
        protocols = protocols_by_pool(self._serving.plane.settings.listeners) if suspects else {}
        for pool, view in zip(suspects, views, strict=True):
            used_by = protocols.get(pool.name, ())
            found = why_pool(pool.name, pool.settings, view.backends, view.discovery, used_by)
            if found and pool.name not in covered:
                states.unserved[pool.name] = found

    def _override(self, pool: PoolName, backend: BackendName) -> OverrideView | None:
        override = self._mesh.overrides.latest(pool, backend)
        if override is None:
            return None
        return OverrideView(
            state=override.state, by=override.by, at=iso_time(override.stamp_ms / 1000)
        )

    def _weight_override(self, pool: PoolName, backend: BackendName) -> WeightOverrideView | None:
        override = self._mesh.overrides.setting(WEIGHT, pool, backend)
        if override is None or (weight := WEIGHT.value_of(override)) is None:
            return None
        return WeightOverrideView(
            weight=weight, by=override.by, at=iso_time(override.stamp_ms / 1000)
        )


def discovery_view(plane: DataPlane, pool: Pool) -> DiscoveryView | None:
    """Return where `pool` finds its backends; None if the configuration lists them."""
    known = plane.backend_watch.discoverer.of(pool.name)
    if known is None:
        return None
    return DiscoveryView(
        source=str(known.source),
        backends=len(pool.found) - len(known.leaving),
        answered_at=None if known.answered_at is None else iso_time(known.answered_at),
        reason=known.fault,
    )


def _place(address: Address) -> str:
    """Return the address of a backend, with its IP address if it was found by name."""
    if isinstance(address, ResolvedAddress):
        return str(Address(address.ip, address.port))
    return str(address)


def _reason(pool: Pool, backend: Backend) -> str:
    if backend.is_standby:
        return "a healthy standby"
    if backend.presence is DnsPresence.LEAVING and pool.settings.discover is None:
        return (
            "configured on another node, but not yet on this one: update and reload this node too"
        )
    if backend.presence is DnsPresence.LEAVING and not backend.reason:
        if isinstance(pool.settings.discover, ServicePort):
            return "its pod is terminating"
        return f"{pool.settings.discover} no longer resolves to it"
    if backend.asks_for_drain and backend.healthy and not backend.reason:
        return ASKS_FOR_DRAIN
    return backend.reason


def _answers(lately: ResponseStatistics | None) -> dict[str, Any]:
    if lately is None:
        return {}
    return {
        "requests": lately.requests,
        "errors": lately.errors,
        "median_s": quantile(0.5, lately.times),
        "p95_s": quantile(0.95, lately.times),
    }
