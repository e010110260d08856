"""The status of a running node and of its members, without the findings.

Changes nothing, and asks no other node. Must not know the rules that judge a status.
"""

import os
import time
from collections.abc import Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import trio

from meshlb import __version__
from meshlb.cluster.membership.member_changes import cost_of_leaving, why_minority
from meshlb.core.configuration.acme_schedule import SECOND_MS, Issuance, next_order_ms
from meshlb.core.membership.members import Member
from meshlb.model import BackendState
from meshlb.monitoring.facts.pool_states import PoolStates
from meshlb.monitoring.facts.reached_limits import ReachedLimits
from meshlb.monitoring.facts.traffic import Traffic
from meshlb.monitoring.findings.finding import Finding
from meshlb.monitoring.pool_views import discovery_view
from meshlb.monitoring.prometheus.metrics import members_by_state
from meshlb.monitoring.rules.unserved import full_listeners, why_node
from meshlb.monitoring.split_views import split_views
from meshlb.monitoring.views import (
    CertificateView,
    ConfigView,
    DiscoveryView,
    EarlierProcessView,
    FloatingAddressView,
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
from meshlb.native import is_compiled
from meshlb.net.descriptors import allowed
from meshlb.net.tls.openssl import why_unavailable
from meshlb.upstream.backend import is_endpoint
from meshlb.wire.versions import ALL_FEATURES, Feature, common_of

if TYPE_CHECKING:
    from meshlb.node.addresses.address_watch import AddressWatch
    from meshlb.node.wiring import Node


def status_view(
    node: "Node",
    states: PoolStates,
    unserved: tuple[Finding, ...],
    limits: ReachedLimits,
    watch: "AddressWatch",
) -> StatusView:
    """Return the facts about `node`."""
    ready, reason = node.readiness()
    cluster, addresses = node.settings.cluster, watch.view()
    return StatusView(
        node=node.mesh.name,
        version=__version__,
        pid=os.getpid(),
        cluster=cluster.name if cluster is not None else None,
        zone=node.settings.node.zone,
        uptime_s=time.monotonic() - node.parts.started_at,
        members=members_by_state(node.mesh.members()),
        backends={state.value: states.backends[state] for state in BackendState},
        pins=len(node.store)
        - sum(n for (_, name), n in node.store.counts().items() if is_endpoint(name)),
        in_sync=node.mesh.readiness()[0],
        ready=ready,
        reason=reason,
        quorate=node.mesh.is_quorate,
        unserved=tuple(each.sentence for each in unserved),
        unserved_pools={pool: each.sentence for pool, each in states.unserved.items()},
        backends_down=states.down,
        limits=limits.view(),
        unmet=tuple(sorted(map(str, node.mesh.membership.unmet))),
        minority=why_minority(node.mesh.membership),
        voters=tuple(sorted(node.mesh.membership.voters)),
        witnesses=tuple(sorted(m.name for m in node.mesh.members() if m.is_witness)),
        cost_of_leaving=cost_of_leaving(node.mesh.membership),
        duties_given_up={
            each.name: duties for each in node.mesh.members() if (duties := _given_up(node, each))
        },
        addresses=addresses,
        dns=node.names.view(),
        protocol=_protocol(node),
        listeners={name: str(address) for name, address in node.serving.plane.addresses.items()},
        sync=sync_views(node),
        store=_store(node),
        workers=node.serving.workers,
        upgrade=_upgrade(node),
        discovery=_discoveries(node),
        splits=tuple(split_views(node).values()),
        kubernetes=_kubernetes(node),
        config=_configuration(node),
        kernel_relay=KernelRelayView(reason="this release has no kernel relay"),
        pubsub=node.redis.view(),
        values=None if node.values is None else node.values.view(),
        certificates=tuple(map(_certificate, node.certificates.known())),
        compiled=is_compiled(),
        openssl=OpenSslView(available=not why_unavailable(), reason=why_unavailable()),
    )


def _discoveries(node: "Node") -> dict[str, DiscoveryView]:
    return {
        pool.name: found
        for pool in node.serving.plane.pools.values()
        if pool.name in node.reloader.settings.pools  # An Ingress has no line here.
        and (found := discovery_view(node, pool)) is not None
    }


def _kubernetes(node: "Node") -> KubernetesView | None:
    own = node.parts.kubernetes
    if own.mirror is None:
        return None
    if own.controller is None:
        return KubernetesView(api=own.mirror.api.url, reason=own.fault)
    found, summary = own.controller.findings, own.controller.gateway_summary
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


def _store(node: "Node") -> StoreView:
    store = node.store
    return StoreView(
        written=store.degraded is None,
        reason=store.degraded or "",
        waiting=store.unwritten,
        forgotten=store.forgotten,
    )


def unserved_at(
    node: "Node", traffic: Traffic, addresses: Mapping[str, FloatingAddressView]
) -> tuple[Finding, ...]:
    """Return why clients of `node` do not reach their pools."""
    cluster = node.settings.cluster
    is_strict = cluster is not None and cluster.mode == "strict"
    listeners = node.serving.counters().proxy.listeners
    processes = node.serving.accepting_processes
    return (
        *why_node(
            is_strict=is_strict and not node.mesh.is_quorate,
            minority=why_minority(node.mesh.membership),
            addresses={
                a: it for a, it in addresses.items() if not node.addresses.is_held_unheard(a)
            },
            unrouted=traffic.unrouted(node.reloader.loaded_at),
            full=full_listeners(listeners, processes=processes, descriptors=allowed()),
        ),
        *traffic.overload.findings(listeners, trio.current_time()),
    )


def _configuration(node: "Node") -> ConfigView:
    failure = node.reloader.last_failure
    return ConfigView(
        loaded_at=iso_time(node.reloader.loaded_at),
        failed_at=None if failure is None else iso_time(failure.at),
        faults=() if failure is None else failure.faults,
        digest=node.parts.config.digest.hex(),
        **_pushed(node),
        **_rotations(node),
    )


def _upgrade(node: "Node") -> UpgradeView:
    upgrader, earlier = node.parts.upgrader, node.serving.earlier.all
    ahead_s = time.time() - time.monotonic()
    settled = [each for each in earlier if each.pid and each.listeners]
    return UpgradeView(
        failed_at=None if upgrader.failed_at is None else iso_time(upgrader.failed_at),
        reason=upgrader.failure,
        taking_over=node.is_taking_over or len(settled) < len(earlier),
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


def _protocol(node: "Node") -> int | None:
    spoken = common_of(member.versions for member in node.mesh.members() if member.is_live)
    return None if spoken is None else spoken.version


def member_views(node: "Node") -> tuple[MemberView, ...]:
    """Return all members in the view, sorted by name."""
    sync = sync_views(node)
    return tuple(
        MemberView(
            name=member.name,
            address=str(member.address) if node.settings.cluster is not None else "",
            state=member.state.name.lower(),
            incarnation=member.incarnation,
            boot_id=f"{member.boot_id:016x}",  # Too large for a JSON number.
            synced=member.synced,
            is_self=member.name == node.mesh.name,
            for_s=max(0.0, trio.current_time() - member.since),
            protocol=(member.versions.lowest, member.versions.highest),
            features=_feature_names(ALL_FEATURES & member.versions.features),
            sync=sync.get(member.name),
            version=node.programs.of(member.name),
            zone=node.zones.of(member.name) or None,
            witness=member.is_witness,
            duties_given_up=_given_up(node, member),
            clock_ahead_s=0.0
            if member.name == node.mesh.name
            else node.wall_clocks.ahead_s(member.name),
        )
        for member in sorted(node.mesh.members(), key=lambda member: member.name)
    )


def _given_up(node: "Node", member: Member) -> tuple[str, ...]:
    duties = node.mesh.fitness.given_up(member.name) if member.is_live else ()
    return tuple(str(each.name).lower() for each in duties)


def sync_views(node: "Node") -> dict[str, SyncView]:
    """Return the latest comparison of the table with that of each peer."""
    now = node.mesh.clock.now()
    return {
        peer: SyncView(age_s=max(0.0, now - sync.as_of), differing_keys=sync.differing)
        for peer, sync in node.mesh.pins.repair.sync().items()
    }


def _rotations(node: "Node") -> dict[str, Any]:
    if (rotator := node.rotator) is None:
        return {}
    return {"overdue_rotations": rotator.overdue(), "failed_rotations": rotator.faults}


def _pushed(node: "Node") -> dict[str, Any]:
    """Return the fields about the configuration that all nodes have in common."""
    if (pushing := node.pushing) is None:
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
