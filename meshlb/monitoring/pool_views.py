"""Describes a running node's pools and their backends for the admin API.

This module only reads what the node already knows: it changes nothing, and asks no other node.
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
from meshlb.monitoring.facts.stickiness import SessionStatistics
from meshlb.monitoring.facts.traffic import Traffic, quantile
from meshlb.monitoring.findings.cluster_findings import ClusterFindings
from meshlb.monitoring.findings.merging import failing_backends
from meshlb.monitoring.pool_filter import first_pools, matching_pools
from meshlb.monitoring.rules.unserved import protocols_by_pool, unserved_pool_finding
from meshlb.monitoring.split_views import find_pools_with_fallback
from meshlb.net.dns.host_names import ResolvedAddress
from meshlb.node.backends.backend_usage import BackendUsage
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
        sessions: SessionStatistics,
    ) -> None:
        """Keep the parts of the node from which the views are read.

        Args:
            mesh: the node's part in the cluster, with the states and weights set by operators.
            store: the stick table, whose entries (pins) tie sessions to backends.
            serving: serves the clients; its `plane` has the pools and the settings in force.
            usage: the load of each backend, at this node and at the others.
            cluster_findings: the problems (findings) that the nodes report.
        """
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
        """Return a view of each of the `pools`.

        Without `with_loads`, most cluster-wide figures are left empty, as `scan` needs none.
        """
        plane = self._serving.plane
        pins, with_fallback = self._store.counts(), find_pools_with_fallback(plane)
        loads = self.usage.cluster_loads() if with_loads else {}
        response_stats = self._traffic.backend_stats.cluster_wide()
        waiting = self._serving.backend_counts.waiting()
        pool_protocols = protocols_by_pool(plane.settings.listeners)
        failing = failing_backends(self._cluster_findings.current() if with_loads else ())
        pool_clients = self._outages.clients.grouped_by("pool") if with_loads else {}
        backend_clients = self._outages.clients.grouped_by("pool", "backend") if with_loads else {}
        sessions = self._sessions.views(pools) if with_loads else {}

        def view(pool: Pool) -> PoolView:
            # A backend in reserve is up, but gets no new sessions: it is a backup, for example.
            reserve = pool.backends_in_reserve()
            # Backups have numbered tiers. This is the tier that gets new sessions now.
            active_tier = pool.chooser.balancer.best_precedence[0]
            # In panic mode, too many checks fail, so backends stay up although they fail theirs.
            in_panic = {kept.configured_backend for kept in kept_by_panic(pool) if kept.healthy}
            backends = tuple(
                BackendView(
                    name=backend.name,
                    address=_address_text(backend.address),
                    state=backend.state,
                    for_s=time.monotonic() - backend.state_since,
                    weight=backend.weight,
                    connections=backend.node_connections,
                    connections_elsewhere=backend.peer_connections,
                    waiting=waiting.get((pool.name, backend.name), 0),
                    waiting_elsewhere=backend.peer_queued_requests,
                    cluster=loads[pool.name, backend.name] if with_loads else ClusterLoadView(),
                    # The pools of a group share their sessions, so the pins of all of them count.
                    pins=sum(pins.get((p, backend.name), 0) for p in pool.group or [pool.name]),
                    reason=_state_reason(pool, backend),
                    is_checked=pool.settings.health.sends_probes,
                    failing=failing.get(pool.name, {}).get(backend.name, ""),
                    standby=backend.is_standby,
                    reserve=reserve.get(backend.name, ""),
                    # `order` is the API's name for a state that an operator has set.
                    order=self._state_override(pool.name, backend.name),
                    configured_weight=backend.configured_weight,
                    warmth=backend.warmth,  # The progress of slow start.
                    in_panic=backend in in_panic,
                    is_idle_backup=backend.name in reserve and backend.precedence[0] > active_tier,
                    weight_override=self._weight_override(pool.name, backend.name),
                    endpoints=tuple(endpoint.ip for endpoint in backend.endpoints),
                    clients=backend_clients.get((pool.name, backend.name)),
                    **_response_fields(response_stats.get((pool.name, backend.name))),
                )
                for backend in pool.backends.values()
            )

            discovery, protocols = discovery_view(plane, pool), pool_protocols.get(pool.name, ())
            fault = unserved_pool_finding(pool.name, pool.settings, backends, discovery, protocols)
            return PoolView(
                name=pool.name,
                balance=pool.settings.balance or _default_balance(pool),
                clients=pool_clients.get((pool.name,)),
                sessions=sessions.get(pool.name),
                slow_start_s=pool.settings.slow_start_s or None,
                backends=backends,
                max_connections=pool.settings.max_connections,
                discovery=discovery,
                # An unavailable pool is harmless if its routes split their clients among several
                # pools, and the others serve them.
                unserved=fault.sentence if fault and pool.name not in with_fallback else "",
                **_sticky_fields(pool),
            )

        return tuple(map(view, pools))

    def scan(self, pools: Collection[Pool], states: PoolStates) -> None:
        """Add the backends' states of `pools` to `states`, and why any pool cannot serve."""
        pools_with_fallback = find_pools_with_fallback(self._serving.plane)
        states.add(pools, pools_with_fallback)

        # Views are built only for pools that may be full, or whose backends take no new sessions.
        at_risk = [
            pool
            for pool in pools
            if pool.settings.max_connections is not None
            or not any(backend.accepts_new for backend in pool.backends.values())
        ]
        views = self._views_of(at_risk, with_loads=False) if at_risk else ()
        protocols = protocols_by_pool(self._serving.plane.settings.listeners) if at_risk else {}
        for pool, view in zip(at_risk, views, strict=True):
            listener_protocols = protocols.get(pool.name, ())
            finding = unserved_pool_finding(
                pool.name, pool.settings, view.backends, view.discovery, listener_protocols
            )
            if finding and pool.name not in pools_with_fallback:
                states.unserved[pool.name] = finding

    def _state_override(self, pool: PoolName, backend: BackendName) -> OverrideView | None:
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
    discovery = plane.backend_watch.discoverer.state_of(pool.name)
    if discovery is None:
        return None
    return DiscoveryView(
        source=str(discovery.source),
        backends=len(pool.discovered) - len(discovery.leaving),
        answered_at=None if discovery.answered_at is None else iso_time(discovery.answered_at),
        reason=discovery.fault,
    )


def _address_text(address: Address) -> str:
    """Return the address of a backend, with its IP address if it was found by name."""
    if isinstance(address, ResolvedAddress):
        return str(Address(address.ip, address.port))
    return str(address)


def _state_reason(pool: Pool, backend: Backend) -> str:
    """Return why `backend` is in its current state, in words for operators; it may be empty."""
    if backend.is_standby:
        return "a healthy standby"
    # A leaving backend gets no new sessions, and is removed once it is down. Without discovery, it
    # is one that only another node's configuration lists.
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
    if not (pool.settings.health.sends_probes or backend.reason):
        return "not checked"
    return backend.reason


def _sticky_fields(pool: Pool) -> dict[str, Any]:
    """Return the fields of a `PoolView` that describe the pool's sticky rules."""
    return {
        "has_rooms": pool.has_rooms,
        "fails_over": all(rule.fails_over for rule in pool.rules),
        "cookie_ttl_s": next((r.ttl_s for r in pool.rules if r.by is StickyBy.COOKIE), None),
    }


def _response_fields(stats: ResponseStatistics | None) -> dict[str, Any]:
    """Return the fields of `BackendView` about a backend's recent responses."""
    if stats is None:
        return {}
    return {
        "requests": stats.requests,
        "errors": stats.errors,
        "median_s": quantile(0.5, stats.first_byte_histogram),
        "p95_s": quantile(0.95, stats.first_byte_histogram),
    }


def _default_balance(pool: Pool) -> str:
    """Return the method by which most sessions begin in a pool without `balance`."""
    has_keys_of_clients = any(
        not (rule.by is StickyBy.COOKIE or rule.is_issued) for rule in pool.settings.sticky
    )
    return "rendezvous" if has_keys_of_clients else "round-robin"
