"""The status of a running node and of its members, without the findings.

This module only reads local state; `meshlb.monitoring.rules` judges it.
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
from meshlb.monitoring.facts.client_outcomes import OwnPorts
from meshlb.monitoring.facts.pool_states import PoolStates
from meshlb.monitoring.facts.reached_limits import ReachedLimits
from meshlb.monitoring.facts.traffic import Traffic
from meshlb.monitoring.findings.finding import Finding
from meshlb.monitoring.pool_views import discovery_view
from meshlb.monitoring.rules.unserved import full_listeners, why_node
from meshlb.monitoring.split_views import split_views
from meshlb.native import is_compiled
from meshlb.net.descriptors import allowed
from meshlb.net.tls.openssl import why_unavailable
from meshlb.node.addresses.address_watch import AddressWatch
from meshlb.node.config.parts import ConfigParts
from meshlb.node.kubernetes import NodeKubernetes
from meshlb.node.readiness import Readiness
from meshlb.node.serving import Serving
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
from meshlb.wire.versions import ALL_FEATURES, Feature, common_of


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusSources:
    """The parts that a status describes."""

    mesh: Mesh
    store: LmdbPins
    serving: Serving
    ports: OwnPorts
    config: ConfigParts
    readiness: Readiness
    limits: ReachedLimits
    addresses: FloatingAddresses
    address_watch: AddressWatch
    upgrader: Upgrader
    is_taking_over: Callable[[], bool]
    started_at: float


def status_view(
    own: StatusSources, states: PoolStates, unserved: tuple[Finding, ...]
) -> StatusView:
    """Return the facts about this node."""
    reason = own.readiness.explain()
    settings = own.config.reloader.settings
    cluster = settings.cluster
    addresses = own.address_watch.view()
    return StatusView(
        node=own.mesh.name,
        version=__version__,
        pid=os.getpid(),
        cluster=cluster.name if cluster is not None else None,
        zone=settings.node.zone,
        uptime_s=time.monotonic() - own.started_at,
        members=members_by_state(own.mesh.members()),
        backends={state.value: states.backends[state] for state in BackendState},
        pins=len(own.store)
        - sum(n for (_, name), n in own.store.counts().items() if is_endpoint(name)),
        in_sync=own.mesh.readiness()[0],
        ready=not reason,
        reason=reason,
        drained=own.readiness.is_only_drained,
        quorate=own.mesh.is_quorate,
        unserved=tuple(each.sentence for each in unserved),
        unserved_pools={pool: each.sentence for pool, each in states.unserved.items()},
        backends_down=states.down,
        limits=own.limits.view(),
        unmet=tuple(sorted(map(str, own.mesh.membership.unmet))),
        minority=why_minority(own.mesh.membership),
        voters=tuple(sorted(own.mesh.membership.voters)),
        witnesses=tuple(sorted(m.name for m in own.mesh.members() if m.is_witness)),
        cost_of_leaving=cost_of_leaving(own.mesh.membership),
        duties_given_up={
            each.name: duties
            for each in own.mesh.members()
            if (duties := _given_up(own.mesh, each))
        },
        addresses=addresses,
        dns=own.ports.names.view(),
        protocol=_protocol(own.mesh),
        listeners={name: str(address) for name, address in own.serving.plane.addresses.items()},
        sync=sync_views(own.mesh),
        store=_store(own.store),
        workers=own.serving.workers,
        upgrade=_upgrade(own),
        discovery=_discoveries(own.serving.plane, settings),
        splits=tuple(split_views(own.mesh, own.store, own.serving.plane).values()),
        kubernetes=_kubernetes(own.config.kubernetes),
        config=_configuration(own.config),
        kernel_relay=KernelRelayView(reason="this release has no kernel relay"),
        pubsub=own.ports.redis.view(),
        values=None if own.ports.values is None else own.ports.values.view(),
        certificates=tuple(map(_certificate, own.config.certificates.known())),
        compiled=is_compiled(),
        openssl=OpenSslView(available=not why_unavailable(), reason=why_unavailable()),
    )


def _discoveries(plane: DataPlane, settings: Settings) -> dict[str, DiscoveryView]:
    return {
        pool.name: found
        for pool in plane.pools.values()
        if pool.name in settings.pools  # An Ingress has no line here.
        and (found := discovery_view(plane, pool)) is not None
    }


def _kubernetes(own: NodeKubernetes) -> KubernetesView | None:
    if own.mirror is None:
        return None
    if own.controller is None:
        return KubernetesView(api=own.mirror.api.url, reason=own.fault)
    found = own.controller.findings
    summary = own.controller.gateway_summary
    gateway_api = GatewayApiView(
        gateways=summary.gateways,
        routes=summary.routes,
        rejected={str(about): reason for about, reason in summary.rejected.items()},
        notes={str(about): tuple(notes) for about, notes in summary.notes.items()},
    )
    return KubernetesView(
        api=own.mirror.api.url,
        reason=own.fault,
        ingresses=len(found.objects) - len(found.rejected),
        rejected={str(name): reason for name, reason in found.rejected.items()},
        notes={str(name): tuple(notes) for name, notes in found.notes.items()},
        gateway_api=gateway_api if found.gateway.gateways else None,
    )


def _store(store: LmdbPins) -> StoreView:
    return StoreView(
        written=store.degraded is None,
        reason=store.degraded or "",
        waiting=store.unwritten,
        forgotten=store.forgotten,
    )


def unserved_at(own: StatusSources, traffic: Traffic) -> tuple[Finding, ...]:
    """Return why clients of this node do not reach their pools."""
    cluster = own.config.reloader.settings.cluster
    addresses = own.address_watch.view()
    is_strict = cluster is not None and cluster.mode == "strict"
    listeners = own.serving.counters().proxy.listeners
    processes = own.serving.accepting_processes
    return (
        *why_node(
            is_strict=is_strict and not own.mesh.is_quorate,
            minority=why_minority(own.mesh.membership),
            addresses={
                a: it for a, it in addresses.items() if not own.addresses.is_held_unheard(a)
            },
            unrouted=traffic.unrouted(own.config.reloader.loaded_at),
            full=full_listeners(listeners, processes=processes, descriptors=allowed()),
        ),
        *traffic.overload.findings(listeners, trio.current_time()),
    )


def _configuration(config: ConfigParts) -> ConfigView:
    failure = config.reloader.last_failure
    return ConfigView(
        loaded_at=iso_time(config.reloader.loaded_at),
        failed_at=None if failure is None else iso_time(failure.at),
        faults=() if failure is None else failure.faults,
        digest=config.file.digest.hex(),
        **_pushed(config),
        **_rotations(config),
    )


def _upgrade(own: StatusSources) -> UpgradeView:
    upgrader = own.upgrader
    earlier = own.serving.earlier.all
    ahead_s = time.time() - time.monotonic()
    settled = [each for each in earlier if each.pid and each.listeners]
    return UpgradeView(
        failed_at=None if upgrader.failed_at is None else iso_time(upgrader.failed_at),
        reason=upgrader.failure,
        taking_over=own.is_taking_over() or len(settled) < len(earlier),
        earlier=tuple(
            EarlierProcessView(
                pid=each.pid,
                version=each.version,
                since=iso_time(each.since + ahead_s),
                connections=each.connections,
            )
            for each in settled
        ),
    )


def _protocol(mesh: Mesh) -> int | None:
    spoken = common_of(member.versions for member in mesh.members() if member.is_live)
    return None if spoken is None else spoken.version


def member_views(
    mesh: Mesh, programs: Tag, zones: Tag, wall_clocks: WallClocks, *, has_cluster: bool
) -> tuple[MemberView, ...]:
    """Return all members in the view, sorted by name."""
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
            duties_given_up=_given_up(mesh, member),
            clock_ahead_s=0.0 if member.name == mesh.name else wall_clocks.ahead_s(member.name),
        )
        for member in sorted(mesh.members(), key=lambda member: member.name)
    )


def members_by_state(members: Iterable[Member]) -> dict[str, int]:
    """Return the number of members in each state."""
    counts = Counter(member.state for member in members)
    return {state.name.lower(): counts[state] for state in MemberState}


def _given_up(mesh: Mesh, member: Member) -> tuple[str, ...]:
    duties = mesh.fitness.given_up(member.name) if member.is_live else ()
    return tuple(str(each.name).lower() for each in duties)


def sync_views(mesh: Mesh) -> dict[str, SyncView]:
    """Return the latest comparison of the table with that of each peer."""
    now = mesh.clock.now()
    return {
        peer: SyncView(age_s=max(0.0, now - sync.as_of), differing_keys=sync.differing)
        for peer, sync in mesh.pins.repair.sync().items()
    }


def _rotations(config: ConfigParts) -> dict[str, Any]:
    if (rotator := config.rotator) is None:
        return {}
    return {"overdue_rotations": rotator.overdue(), "failed_rotations": rotator.faults}


def _pushed(config: ConfigParts) -> dict[str, Any]:
    """Return the fields about the configuration that all nodes have in common."""
    if (pushing := config.pushing) is None:
        return {}
    agreed = pushing.common.agreed
    if agreed.file is None:
        return {"differing": pushing.differing(), "waiting_for": pushing.waiting_for}
    return {
        "pushed": PushedView(
            number=agreed.number,
            digest=agreed.file.digest.hex(),
            by=agreed.file.by,
            at=iso_time(agreed.at_ms / SECOND_MS),
            files=tuple(agreed.file.beside),
        ),
        "differing": pushing.differing(),
        "waiting_for": pushing.waiting_for,
    }


def _certificate(entry: tuple[tuple[str, ...], Issuance]) -> CertificateView:
    names, known = entry
    is_held = known.held_until_ms > time.time() * SECOND_MS
    return CertificateView(
        names=names,
        ends=iso_time(known.ends_ms / SECOND_MS) if known.chain else None,
        next_order=iso_time(max(next_order_ms(known) / SECOND_MS, time.time())),
        ordered_by=known.holder if is_held else "",
        failures=known.failures,
        reason=known.fault,
    )


@lru_cache(maxsize=8)  # Members of one release have the same features.
def _feature_names(features: Feature) -> tuple[str, ...]:
    return tuple(str(each.name).lower() for each in features)
