"""Builds the status of a running node and of the cluster's members, as the admin API shows it.

This module only reads local state. `meshlb.monitoring.rules` then looks for problems (findings) in
the result, and `monitor` adds those to the status.
"""

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Any

import trio

from meshlb import __version__
from meshlb.cluster.addresses.floating_addresses import FloatingAddresses
from meshlb.cluster.membership.member_changes import cost_of_leaving, why_minority
from meshlb.cluster.membership.tags import Tag
from meshlb.cluster.membership.wall_clocks import WallClocks
from meshlb.cluster.mesh import Mesh
from meshlb.config import Settings
from meshlb.core.configuration.acme_schedule import SECOND_MS, Issuance, next_order_ms
from meshlb.core.membership.members import Member
from meshlb.model import BackendState, MemberState
from meshlb.monitoring.facts.client_outcomes import BuiltinServices
from meshlb.monitoring.facts.pool_states import PoolStates
from meshlb.monitoring.facts.reached_limits import ReachedLimits
from meshlb.monitoring.facts.traffic import Traffic
from meshlb.monitoring.findings.finding import Finding
from meshlb.monitoring.pool_views import discovery_view
from meshlb.monitoring.rules.unserved import full_listeners, unserved_node_findings
from meshlb.monitoring.split_views import split_views
from meshlb.native import is_compiled
from meshlb.net.descriptors import fd_limit
from meshlb.net.tls.openssl import why_unavailable
from meshlb.node.addresses.address_watch import AddressWatch
from meshlb.node.config.parts import ConfigParts
from meshlb.node.kubernetes import NodeKubernetes
from meshlb.node.readiness import Readiness
from meshlb.node.serving import Serving
from meshlb.node.sessions.room_fence import RoomFence
from meshlb.node.upgrade.upgrading import Upgrader
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.records import dataclass
from meshlb.store import LmdbPins
from meshlb.upstream.backend import is_endpoint
from meshlb.views import (
    CertificateView,
    ConfigView,
    DiscoveryView,
    EarlierProcessView,
    GatewayApiView,
    KernelRelayView,
    KubernetesView,
    MemberView,
    OpenSslView,
    PushedView,
    StatusView,
    StoreView,
    SyncView,
    UpgradeView,
    iso_time,
)
from meshlb.wire.versions import ALL_FEATURES, Feature, common_dialect


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusSources:
    """The parts of a node from which its status is read."""

    mesh: Mesh
    store: LmdbPins
    """The stick table, whose entries (pins) tie sessions to backends."""
    serving: Serving
    """Serves the clients; its `plane` has the listeners and pools."""
    ports: BuiltinServices
    """The Redis port and the name server."""
    config: ConfigParts
    """The components that change the configuration, such as by a reload."""
    readiness: Readiness
    room_fence: RoomFence
    limits: ReachedLimits
    addresses: FloatingAddresses
    """The floating IP addresses, which move between the members."""
    address_watch: AddressWatch
    upgrader: Upgrader
    is_taking_over: Callable[[], bool]
    """A function that returns whether the previous process of an upgrade is still handing over."""
    started_at: float
    """When the process started, by the monotonic clock."""


def status_view(
    sources: StatusSources, pool_states: PoolStates, unserved: tuple[Finding, ...]
) -> StatusView:
    """Return the status of this node, without findings; `StatusView` explains the fields.

    Args:
        pool_states: the result of a scan of all pools.
        unserved: the result of `unserved_findings`.
    """
    why_not_ready = sources.readiness.explain()
    settings = sources.config.reloader.settings
    cluster = settings.cluster
    addresses = sources.address_watch.view()
    return StatusView(
        node=sources.mesh.name,
        version=__version__,
        pid=os.getpid(),
        cluster=cluster.name if cluster is not None else None,
        zone=settings.node.zone,
        uptime_s=time.monotonic() - sources.started_at,
        members=members_by_state(sources.mesh.members()),
        backends={state.value: pool_states.backends[state] for state in BackendState},
        pins=_session_count(sources.store),
        blocks=len(sources.serving.plane.blocked.networks),
        in_sync=sources.mesh.readiness()[0],
        ready=not why_not_ready,
        reason=why_not_ready,
        drained=sources.readiness.is_only_drained,
        quorate=sources.mesh.is_quorate,
        unserved=tuple(finding.sentence for finding in unserved),
        unserved_pools={pool: finding.sentence for pool, finding in pool_states.unserved.items()},
        backends_down=pool_states.down,
        limits=sources.limits.view(),
        # These are the addresses in `cluster.join` at which no node has answered.
        unmet=tuple(sorted(map(str, sources.mesh.membership.unmet_seeds))),
        minority=why_minority(sources.mesh.membership),
        voters=tuple(sorted(sources.mesh.membership.voters)),
        # A witness votes, but serves no clients.
        witnesses=tuple(
            sorted(member.name for member in sources.mesh.members() if member.is_witness)
        ),
        # This is a warning if the others would lose the majority without this node.
        cost_of_leaving=cost_of_leaving(sources.mesh.membership),
        rooms_depend_on=sources.room_fence.indispensable_node,
        duties_given_up={
            member.name: duties
            for member in sources.mesh.members()
            if (duties := _duties_given_up(sources.mesh, member))
        },
        addresses=addresses,
        dns=sources.ports.name_server.view(),
        protocol=_common_protocol_version(sources.mesh),
        listeners={name: str(address) for name, address in sources.serving.plane.addresses.items()},
        sync=sync_views(sources.mesh),
        store=_store_view(sources.store),
        workers=sources.serving.workers,
        upgrade=_upgrade_view(sources),
        discovery=_discovery_views(sources.serving.plane, settings),
        unchecked_pools=_unchecked_pools(settings),
        splits=tuple(split_views(sources.mesh, sources.store, sources.serving.plane).values()),
        kubernetes=_kubernetes_view(sources.config.kubernetes),
        config=_config_view(sources.config),
        kernel_relay=KernelRelayView(reason="this release has no kernel relay"),
        pubsub=sources.ports.redis.view(),
        values=None if sources.ports.values is None else sources.ports.values.view(),
        certificates=tuple(map(_certificate_view, sources.config.certificates.issuances())),
        compiled=is_compiled(),
        openssl=OpenSslView(available=not why_unavailable(), reason=why_unavailable()),
    )


def _session_count(store: LmdbPins) -> int:
    # A session that is pinned to an endpoint (one address of a backend) also has a pin to the
    # backend itself, and must not count twice.
    counts = store.counts().items()
    return len(store) - sum(count for (_, backend), count in counts if is_endpoint(backend))


def _unchecked_pools(settings: Settings) -> tuple[str, ...]:
    return tuple(name for name, pool in settings.pools.items() if not pool.health.sends_probes)


def _discovery_views(plane: DataPlane, settings: Settings) -> dict[str, DiscoveryView]:
    return {
        pool.name: discovery
        for pool in plane.pools.values()
        if pool.name in settings.pools  # This leaves out the pools of Ingress objects.
        and (discovery := discovery_view(plane, pool)) is not None
    }


def _kubernetes_view(kubernetes: NodeKubernetes) -> KubernetesView | None:
    """Return the state of the Kubernetes integration; None if the node does not watch its API."""
    # `mirror` is the node's copy of the objects in the Kubernetes API.
    if kubernetes.mirror is None:
        return None
    # Without an Ingress controller, there is only the connection to the API to report.
    if kubernetes.controller is None:
        return KubernetesView(api=kubernetes.mirror.api.url, reason=kubernetes.fault)
    findings = kubernetes.controller.findings
    summary = kubernetes.controller.gateway_summary
    gateway_api = GatewayApiView(
        gateways=summary.gateways,
        routes=summary.routes,
        rejected={str(resource): reason for resource, reason in summary.rejected.items()},
        notes={str(resource): tuple(notes) for resource, notes in summary.notes.items()},
    )
    return KubernetesView(
        api=kubernetes.mirror.api.url,
        reason=kubernetes.fault,
        ingresses=len(findings.objects) - len(findings.rejected),
        rejected={str(name): reason for name, reason in findings.rejected.items()},
        notes={str(name): tuple(notes) for name, notes in findings.notes.items()},
        gateway_api=gateway_api if findings.gateway.gateways else None,
    )


def _store_view(store: LmdbPins) -> StoreView:
    return StoreView(
        written=store.degraded is None,
        reason=store.degraded or "",
        waiting=store.uncommitted_count,
        forgotten=store.dropped_pins,
    )


def unserved_findings(sources: StatusSources, traffic: Traffic) -> tuple[Finding, ...]:
    """Return findings for why clients of this node do not reach their pools.

    These are faults of the node or a listener, such as a floating address that no node holds.
    """
    cluster = sources.config.reloader.settings.cluster
    addresses = sources.address_watch.view()
    is_strict = cluster is not None and cluster.mode == "strict"
    listeners = sources.serving.counters().proxy.listeners
    processes = sources.serving.accepting_processes
    return (
        *unserved_node_findings(
            is_strict=is_strict and not sources.mesh.is_quorate,
            minority=why_minority(sources.mesh.membership),
            # An address is not unserved if a member that this node cannot hear presumably holds it.
            addresses={
                address: view
                for address, view in addresses.items()
                if not sources.addresses.is_held_by_silent_member(address)
            },
            # These listeners have had recent requests since the reload, but none matched a route.
            unrouted=traffic.unrouted(sources.config.reloader.loaded_at),
            full=full_listeners(listeners, processes=processes, descriptors=fd_limit()),
        ),
        *traffic.overload.findings(listeners, trio.current_time()),
    )


def _config_view(config: ConfigParts) -> ConfigView:
    failure = config.reloader.last_failure
    return ConfigView(
        loaded_at=iso_time(config.reloader.loaded_at),
        failed_at=None if failure is None else iso_time(failure.at),
        faults=() if failure is None else failure.faults,
        digest=config.file.digest.hex(),
        **_push_fields(config),
        **_rotation_fields(config),
    )


def _upgrade_view(sources: StatusSources) -> UpgradeView:
    upgrader = sources.upgrader
    # These are the old processes that still serve connections which could not be moved.
    earlier = sources.serving.earlier.all
    wall_offset_s = time.time() - time.monotonic()
    # A process that has not reported its pid and its listeners yet is still handing over.
    reported = [process for process in earlier if process.pid and process.listeners]
    return UpgradeView(
        failed_at=None if upgrader.failed_at is None else iso_time(upgrader.failed_at),
        reason=upgrader.failure,
        taking_over=sources.is_taking_over() or len(reported) < len(earlier),
        earlier=tuple(
            EarlierProcessView(
                pid=process.pid,
                version=process.version,
                since=iso_time(process.replaced_at + wall_offset_s),
                connections=process.connections,
            )
            for process in reported
        ),
    )


def _common_protocol_version(mesh: Mesh) -> int | None:
    """Return the highest protocol version that all live members speak; None if there is none."""
    common = common_dialect(member.versions for member in mesh.members() if member.is_live)
    return None if common is None else common.version


def member_views(
    mesh: Mesh, programs: Tag, zones: Tag, wall_clocks: WallClocks, *, has_cluster: bool
) -> tuple[MemberView, ...]:
    """Return all members that this node knows, sorted by name.

    Args:
        programs: the release that each member runs.
        zones: the zone that each member has announced.
        wall_clocks: how far each other member's wall clock is ahead of this node's.
        has_cluster: False for a node without `[cluster]`, for which no address is shown.
    """
    sync = sync_views(mesh)
    return tuple(
        MemberView(
            name=member.name,
            address=str(member.address) if has_cluster else "",
            state=member.state.name.lower(),
            incarnation=member.incarnation,
            boot_id=f"{member.boot_id:016x}",  # Too large for a JSON number.
            synced=member.synced,
            is_self=member.name == mesh.name,
            for_s=max(0.0, trio.current_time() - member.since),
            protocol=(member.versions.lowest, member.versions.highest),
            features=_feature_names(ALL_FEATURES & member.versions.features),
            sync=sync.get(member.name),
            version=programs.of(member.name),
            zone=zones.of(member.name) or None,
            witness=member.is_witness,
            duties_given_up=_duties_given_up(mesh, member),
            clock_ahead_s=0.0 if member.name == mesh.name else wall_clocks.ahead_s(member.name),
        )
        for member in sorted(mesh.members(), key=lambda member: member.name)
    )


def members_by_state(members: Iterable[Member]) -> dict[str, int]:
    """Return the number of members in each state."""
    counts = Counter(member.state for member in members)
    return {state.name.lower(): counts[state] for state in MemberState}


def _duties_given_up(mesh: Mesh, member: Member) -> tuple[str, ...]:
    """Return the duties, such as floating addresses, that a degraded member leaves to others."""
    duties = mesh.fitness.given_up(member.name) if member.is_live else ()
    return tuple(str(duty.name).lower() for duty in duties)


def sync_views(mesh: Mesh) -> dict[str, SyncView]:
    """Return, for each peer, the result of the latest comparison of its stick table with ours."""
    now = mesh.clock.now()
    return {
        peer: SyncView(age_s=max(0.0, now - sync.as_of), differing_keys=sync.differing)
        for peer, sync in mesh.pins.repair.last_comparisons().items()
    }


def _rotation_fields(config: ConfigParts) -> dict[str, Any]:
    """Return the fields of `ConfigView` about overdue and failed key rotations."""
    if (rotator := config.rotator) is None:
        return {}
    return {"overdue_rotations": rotator.overdue(), "failed_rotations": rotator.faults}


def _push_fields(config: ConfigParts) -> dict[str, Any]:
    """Return the fields of `ConfigView` about the configuration that is pushed to all nodes."""
    if (pusher := config.pusher) is None:
        return {}
    pushed = pusher.participant.agreed
    if pushed.file is None:  # Nothing has been pushed yet.
        return {"differing": pusher.differing_members(), "waiting_for": pusher.waiting_for}
    return {
        "pushed": PushedView(
            number=pushed.number,
            digest=pushed.file.digest.hex(),
            by=pushed.file.by,
            at=iso_time(pushed.at_ms / SECOND_MS),
            files=tuple(pushed.file.attachments),  # The files that were pushed along with it.
            superseded=dict(pushed.file.superseded),
        ),
        "differing": pusher.differing_members(),
        "waiting_for": pusher.waiting_for,
    }


def _certificate_view(entry: tuple[tuple[str, ...], Issuance]) -> CertificateView:
    """Return the view of an ACME certificate, given its host names and the state of its order."""
    names, issuance = entry
    # One node at a time holds the lease on ordering a certificate.
    is_leased = issuance.held_until_ms > time.time() * SECOND_MS
    return CertificateView(
        names=names,
        ends=iso_time(issuance.ends_ms / SECOND_MS) if issuance.chain else None,
        next_order=iso_time(max(next_order_ms(issuance) / SECOND_MS, time.time())),
        ordered_by=issuance.holder if is_leased else "",
        failures=issuance.failures,
        reason=issuance.fault,
    )


@lru_cache(maxsize=8)  # Members of one release have the same features.
def _feature_names(features: Feature) -> tuple[str, ...]:
    return tuple(str(feature.name).lower() for feature in features)
