"""Builds a node's store, mesh and data plane, and wires them together; `phases` runs them.

This is the only place where the proxy (`Serving`) and the cluster (`Mesh`) meet.

Replicated values are the key-value pairs on which a majority of the voters agrees: Redis data,
certificates and the pushed configuration. A push applies one configuration file on all nodes. A
claim asks the cluster to agree on a pin.

`Contained`, `run_once` and `keep_running` log an exception as a bug in the named part, so that the
rest of the node keeps running; `keep_running` also restarts that part.
"""

import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import field
from functools import partial
from typing import TYPE_CHECKING

import trio

from meshlb import __version__
from meshlb.cluster.addresses.floating_addresses import FloatingAddresses
from meshlb.cluster.addresses.lost_clients import LostClients
from meshlb.cluster.backends.observations import SharedObservations
from meshlb.cluster.blocks import ClusterBlocks, blocks_file
from meshlb.cluster.membership.tags import PROGRAM, ZONE, Tag
from meshlb.cluster.membership.wall_clocks import WallClocks
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.options import ClusterOptions
from meshlb.cluster.rebalancing import NodeLoad, Rebalancer
from meshlb.config import Settings
from meshlb.config.environment_file import update_environment_file
from meshlb.config.file import ConfigFile
from meshlb.config.schema.cluster import RebalanceSettings
from meshlb.core.configuration.keyring import first_hash_key
from meshlb.core.consensus.value import NO_VOTERS
from meshlb.core.fitness.checks import Duty
from meshlb.lifecycle.stage import Stage
from meshlb.lifecycle.upgrade_start import UpgradeStart
from meshlb.model import HashKey, MemberState, NodeName
from meshlb.monitoring.event_survey import EventSurvey
from meshlb.monitoring.facts.client_outcomes import (
    BuiltinServices,
)
from meshlb.monitoring.findings.cluster_findings import ClusterFindings
from meshlb.monitoring.history_files import keep_saving_history, restore_forwarded_guard
from meshlb.monitoring.state import MonitoringState
from meshlb.net.containment import Contained, call_each, keep_running
from meshlb.net.reactor import Reactor
from meshlb.node.acme.certificates import NodeCertificates
from meshlb.node.addresses.delegated_names import DelegatedNames
from meshlb.node.addresses.floating_addresses import client_ports, floating_addresses
from meshlb.node.backends.backend_usage import BackendUsage
from meshlb.node.backends.busy_backends import BusyBackends
from meshlb.node.backends.overrides import AppliedOverrides
from meshlb.node.backends.peer_configurations import PeerConfigurations
from meshlb.node.backends.peer_health import PeerHealthChecks
from meshlb.node.config.acquired_dates import DynamicCertificateDates
from meshlb.node.config.certificate_watch import CertificateWatch
from meshlb.node.config.reloading import Reloader, ReloadFailure
from meshlb.node.config.warnings import log_setting_warnings, watch_dates
from meshlb.node.disk.upkeep import maintain_pin_store, touch_temporary_directory
from meshlb.node.kubernetes import NodeKubernetes
from meshlb.node.listening import AbsentAddresses, ListeningSockets
from meshlb.node.load.rate_limits import ClusterLimits
from meshlb.node.load.rebalancing import close_surplus, count_kinds
from meshlb.node.readiness import Readiness, why_closed, why_unfit
from meshlb.node.redis.redis_gate import RedisGate
from meshlb.node.redis.redis_service import RedisService
from meshlb.node.sensors.serving_sensors import ServingSensors
from meshlb.node.serving import Serving, workers_wanted
from meshlb.node.sessions.move_reports import MoveReports
from meshlb.node.sessions.node_table import ClaimRouter, NodeTable
from meshlb.node.sessions.room_fence import RoomFence
from meshlb.node.sessions.session_balancing import publish_pin_counts
from meshlb.node.supervision.signals import Supervision
from meshlb.node.upgrade.handoff import NodeState
from meshlb.node.upgrade.on_request import UPGRADING, RequestedUpgrades
from meshlb.node.upgrade.upgrading import (
    NodeHandoff,
    Upgrader,
)
from meshlb.node.upkeep import age_overrides, forget_expired_pins, review_fitness
from meshlb.proxy.data_plane.reload_preparation import ProcessRole
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.records import dataclass
from meshlb.store import LmdbPins
from meshlb.store.directory import StoreDirectory
from meshlb.store.files import NO_CLUSTER, standalone_secret
from meshlb.wire.seal import Keyring, cluster_label
from meshlb.workers.supervisor import Supervisor
from meshlb.workers.worker_process import WorkerSpawner
lazy from meshlb.node.addresses.new_addresses import NewAddressCheck
lazy from meshlb.node.config.applied_push import PushRecord
lazy from meshlb.node.config.common_file import PushParticipant
lazy from meshlb.node.config.push_history import PushHistory
lazy from meshlb.node.config.pushing import ConfigPusher
lazy from meshlb.node.config.rotations import CredentialRotator
lazy from meshlb.node.values import NodeValues

if TYPE_CHECKING:
    from meshlb.redis.upgrade.client_handover import ParkedClient


ADDRESSES_FRACTION_MAX = 0.7
"""The part of `shutdown_timeout` that clients get to finish before floating addresses move."""


@dataclass(slots=True)
class ProcessParts:
    """The parts of this process that outlive a `Node`, which a failed upgrade replaces."""

    serve_operators: Callable[[Node], Awaitable[None]]
    """The task that runs the monitoring and serves the admin API."""
    handoff: NodeHandoff | None
    """The handover from the previous process. None if no upgrade has started this process, and also
    once clients are accepted.
    """
    directory: StoreDirectory
    listening: ListeningSockets
    reactor: Reactor
    """The task that waits for the sockets of all connections, and calls their handlers."""
    supervision: Supervision
    """Receives signals, and keeps the supervisor, such as systemd, watching the right process."""
    nursery: trio.Nursery
    upgrader: Upgrader
    worker_spawner: WorkerSpawner
    """The object that starts worker processes, if the node has any."""
    config: ConfigFile
    kubernetes: NodeKubernetes
    serving: Serving | None = None
    """The part that serves clients; the first `Node` creates it, and later ones find it paused."""
    redis_clients: Sequence[ParkedClient] = ()
    """The Redis clients that wait for the next `Node`, in this process or in a new one."""
    started_at: float = field(default_factory=time.monotonic)
    """When the process started, in monotonic seconds; `uptime_s` is counted from here."""
    loaded_at: float = field(default_factory=time.time)
    """When the settings were applied, in seconds of the wall clock."""
    reload_failure: ReloadFailure | None = None
    """The last failed reload of the previous `Node`, if any."""
    state: NodeState = field(default_factory=NodeState)
    """The state that the previous `Node` has left, in this process or in the one before."""
    monitoring: MonitoringState = field(default_factory=MonitoringState)


class Node:
    """The parts of one node, wired together; `startup` adds the monitoring and the admin API.

    Attributes:
        settings: the settings at the start; `reloader.settings` has those in force.
        parts: the parts of the process, which outlive this object.
        store: the stick table's entries (pins) on disk.
        stage: whether the node serves yet, is taking over, or is to stop.
        wall_clocks: how far the wall clocks of the other members are from this node's.
        blocks: the addresses that `meshlb block` refuses.
        voting: the replicated values, and this node's role as a voter; None if not needed.
        values: the same object if Redis clients can store values; otherwise None.
        config_pusher: applies one configuration file on all nodes; None if this node takes no part.
        rotator: replaces tokens, the Redis password and the CA; None without `config_pusher`.
        releases: announces this node's release to the other members, and knows theirs.
        zones: does the same for the nodes' zones.
        dns: the DNS server for the names that are delegated to the cluster.
        ports: the services on ports other than the listeners: Redis and DNS.
    """

    def __init__(self, settings: Settings, store: LmdbPins, parts: ProcessParts) -> None:
        """Build everything; `Phases.run` starts to serve."""
        self.settings = settings
        self.parts = parts
        self.store = store
        self.stage = Stage(has_previous_process=parts.handoff is not None)
        call_each("start", [log_setting_warnings], settings)
        self.mesh = self._new_mesh(settings, store, parts)
        self._table = NodeTable(self.mesh.table)

        self.is_first_in_process = parts.serving is None
        if parts.serving is None:
            parts.serving = self._new_serving()
        else:  # An upgrade has failed, so the paused data plane gets the new stick table.
            parts.serving.handover.attach_table(store, self._table, self.mesh.clock.now)
        self.serving = parts.serving
        self._wire_sessions()
        with Contained("fitness checks"):  # The node continues without the duties it had given up.
            self.mesh.fitness.restore(parts.state.fitness)
        self._overrides: AppliedOverrides = self._apply_overrides()
        self.wall_clocks = WallClocks(self.mesh, time.time)
        self._share_slow_start()
        self.backend_usage = self._new_usage()
        self.rate_limits = ClusterLimits(self.mesh, self.serving.limits)
        self.releases, self.zones = self._new_tags()
        self.cluster_findings = ClusterFindings(self.mesh)
        self.move_reports = MoveReports(self.mesh)

        self.voting = values = self._open_values()
        self.values = values if settings.redis is not None and settings.redis.sessions else None
        self.certificates = self._new_certificates(values)
        self.redis = self._new_redis_service()
        self.blocks = self._new_blocks()
        self.addresses = self._new_addresses()
        self._watch_networks()

        self.reloader = self._new_reloader()
        self.mesh.fitness.policy.bind(self.reloader)
        self._share_configured_backends()
        self.certificate_watch = CertificateWatch(self.reloader)
        self.absent_addresses = AbsentAddresses(lambda: self.reloader.settings)
        self.readiness = self._new_readiness()
        self.dns = self._new_delegated_names()
        # These are the counts of Redis and DNS clients, by outcome, from before an upgrade.
        earlier_outcomes = parts.state.port_outcomes or {}
        self.ports = BuiltinServices(self.redis, self.values, self.dns, earlier_outcomes)
        self.config_pusher = self._new_config_pusher(values)
        self.upgrade_start = UpgradeStart(
            self.stage,
            store,
            self.serving,
            self.reloader,
            upgrader=parts.upgrader,
            nursery=parts.nursery,
        )
        self.upgrades_on_request = self._new_upgrades()
        self.rotator, self.rebalancer = self._new_rotator(values), self._new_rebalancer()

    def _new_mesh(self, settings: Settings, store: LmdbPins, parts: ProcessParts) -> Mesh:
        # Read this before `shift_to_wall_clock` shifts it, so that it stays comparable with the
        # pins' stamps.
        last_contact = store.contact.last_contact()
        store.shift_to_wall_clock(time.time())
        mesh = Mesh(
            settings.node.name,
            reactor=parts.reactor,
            cluster=ClusterOptions.of(settings.cluster) if settings.cluster is not None else None,
            store=store,
            data_dir=parts.directory.path,
            last_contact=last_contact,
            last_member_count=store.contact.last_member_count(),
            alive_since=parts.state.members_on_clock(trio.current_time()),
            ports=[sock.dup() for sock in parts.listening.cluster],
            on_override=lambda override: self._overrides.apply(override),
            on_keys=self._update_secrets,
        )
        # A tombstone is the record of an unpinned key. It is prolonged while a member is away,
        # which may still have the deleted pin.
        store.tombstone_keeper.bind(mesh)
        # A provisional pin was made without agreement, so the cluster is asked to agree on it.
        store.on_provisional.subscribe(mesh.pins.add_provisional)
        return mesh

    def _apply_overrides(self) -> AppliedOverrides:
        """Apply the operators' overrides now, and later also to newly discovered backends.

        An override is a setting that a command has changed, such as a backend's state or weight.
        """
        applied = AppliedOverrides(self.mesh.overrides, self.serving)
        for override in self.mesh.overrides.all():
            with Contained("overrides"):
                applied.apply(override)
        self.serving.on_backends_discovered.subscribe(applied.apply_to_discovered)
        return applied

    def _new_blocks(self) -> ClusterBlocks:
        """Enforce the saved blocks now, and later those of commands and of other members."""

        def enforce(added: Collection[str], removed: Collection[str]) -> None:
            self.serving.change_blocks(added, removed)
            if added:
                self.redis.review_addresses()

        cluster = self.settings.cluster
        label = NO_CLUSTER if cluster is None else cluster_label(cluster.name)
        blocks = ClusterBlocks(self.mesh, blocks_file(self.parts.directory.path, label), enforce)
        # After a failed upgrade, the data plane still has the blocks of the previous `Node`.
        saved = blocks.table.in_force.keys()
        enforced = self.serving.plane.blocked.networks
        if saved != enforced:
            enforce(saved - enforced, enforced - saved)
        return blocks

    def _new_reloader(self) -> Reloader:
        """Return the reloader, which continues with the reload history of the previous `Node`."""
        reloader = Reloader(
            self.parts.config.load,
            self.settings,
            folder=self.parts.config.path.absolute().parent,
            mesh=self.mesh,
            serving=self.serving,
            overrides=self._overrides,
            # The sites are the routes and certificates from Kubernetes Ingress or Gateway objects.
            add_sites=self.parts.kubernetes.with_ingress_settings,
            site_lifetimes=DynamicCertificateDates(
                self.serving.plane, self.certificates, self.parts.kubernetes.lifetimes
            ).facts,
            revoked=frozenset((kind, digest) for kind, digest in self.parts.state.revoked),
            data_dir=None if self.parts.directory.is_temporary else self.parts.directory.path,
        )
        reloader.on_change.subscribe(self._on_settings_changed)
        reloader.loaded_at = self.parts.loaded_at
        reloader.succeeded, reloader.failed = self.parts.state.reloads
        reloader.on_credentials.subscribe(self._on_credentials_changed)
        reloader.last_failure = self.parts.reload_failure
        self.redis.apply_settings(self.settings.redis, reloader.credentials)
        return reloader

    def _wire_sessions(self) -> None:
        """Connect the stick table to the data plane: secrets, balancing, and moves of sessions."""
        cookie_secrets, key_secret = self._secrets()
        self.serving.use_secrets(cookie_secrets=cookie_secrets, key_secret=key_secret)
        self.mesh.pins.on_moved.subscribe(self.serving.plane.count_move)
        # This reports those moves and all other events. It cannot wait for the monitoring, which a
        # witness loads only when it needs it.
        self.event_survey = EventSurvey(self.mesh)
        self.serving.rooms.watch_store(self.store)

        # Before a session moves away from a backend, peers are asked whether they can reach it.
        plane = self.serving.plane
        self._peer_health = PeerHealthChecks(
            self.mesh,
            lambda: plane.pools,
            plane.backend_watch,
            is_in_use=self.serving.backend_counts.is_in_use,
        )
        self._busy_backends = BusyBackends(self.mesh, lambda: plane.pools, plane.backend_watch)
        self.room_fence = RoomFence(
            self.mesh,
            self.serving,
            self.settings.cluster,
            self._casting_voter,
            self.parts.state.down_before_cut,
        )
        self.serving.fence_rooms(is_fenced=self.parts.state.are_rooms_fenced)
        router = ClaimRouter(
            self.mesh, self.serving, self.store, self._peer_health, self.room_fence
        )
        self._table.router.bind(router)
        self.mesh.pins.is_backend_down.bind(router.is_backend_down)
        with Contained("monitoring"):
            self.parts.monitoring.restore_faults(self.parts.state)

    def _casting_voter(self) -> NodeName | None:
        """Return the one of two voters that goes on without the other, if there is one."""
        return None if self.voting is None else self.voting.shared.consensus.casting_voter

    def _new_tags(self) -> tuple[Tag, Tag]:
        """Return the tags by which members announce their release and their zone, in this order."""
        zones = Tag(
            self.mesh,
            ZONE,
            self.settings.node.zone or "",
            on_change=lambda: self.mesh.use_zones(zones),
        )
        return Tag(self.mesh, PROGRAM, __version__), zones

    def _share_configured_backends(self) -> None:
        """Exchange with the other nodes the addresses of backends that a reload has added."""
        if self.settings.cluster is not None:
            peers = PeerConfigurations(self.mesh, self.reloader, self.wall_clocks)
            discoverer = self.serving.plane.backend_watch.discoverer
            discoverer.peers.bind(peers)

    def _share_slow_start(self) -> None:
        """Exchange with the other nodes since when each backend has been up, for slow start."""
        slow_start = self.serving.plane.backend_watch.slow_start
        mesh = self.mesh
        shared = SharedObservations(
            mesh, here=slow_start.observations, on_change=slow_start.on_peer_observations
        )
        slow_start.peers.bind(shared)
        slow_start.on_change.subscribe(shared.send_changes)

    def _open_values(self) -> NodeValues | None:
        """Return the replicated values; None if there is neither a cluster nor Redis data."""
        redis_settings = self.settings.redis
        if self.settings.cluster is None and (
            redis_settings is None or not redis_settings.sessions
        ):
            return None
        folder = self.parts.directory.path
        reactor = self.parts.reactor
        return NodeValues(
            self.settings,
            self.mesh,
            folder,
            reactor,
            keyring=self._keyring(),
            on_clock=self.serving.set_cookie_clock,
            is_temporary=self.parts.directory.is_temporary,
            on_unusable=self.parts.directory.on_unusable,
        )

    def _new_certificates(self, values: NodeValues | None) -> NodeCertificates:
        certificates = NodeCertificates(
            self.parts.directory.path,
            self.mesh,
            # Without a cluster, certificates are not shared.
            None if self.settings.cluster is None or values is None else values.shared,
            keyring=self._keyring,
            give_to_listeners=self.serving.use_issued_certificates,
        )
        certificates.use_settings(self.settings)
        return certificates

    def _new_config_pusher(self, values: NodeValues | None) -> ConfigPusher | None:
        """Return what applies pushed configuration; None on a witness, or without a cluster."""
        cluster = self.settings.cluster
        if cluster is None or cluster.witness or values is None:
            return None
        folder = self.parts.directory.path
        pushed_config = PushParticipant(
            self.mesh,
            self.parts.config,
            values=values.shared,
            reloader=self.reloader,
            push_record=PushRecord(folder, cluster_label(cluster.name)),
            backup_folder=folder,
        )
        new_addresses = NewAddressCheck(self.mesh, self.addresses.addresses)
        return ConfigPusher(
            pushed_config, self.mesh, self.releases, new_addresses, PushHistory(values.shared)
        )

    def _new_rotator(self, values: NodeValues | None) -> CredentialRotator | None:
        if self.config_pusher is None or values is None:
            return None
        pushed_config = self.config_pusher.participant
        return CredentialRotator(
            self.mesh, pushed_config, values=values.shared, reloader=self.reloader
        )

    def _on_settings_changed(self, settings: Settings) -> None:
        self.certificates.use_settings(settings)
        self.certificate_watch.on_reload()
        self.update_environment_file(settings)
        if self.config_pusher is not None:
            self.config_pusher.participant.on_file_changed()
        else:
            # Record that the node now uses the settings that were loaded last.
            self.parts.config.mark_applied()

    def update_environment_file(self, settings: Settings) -> None:
        """Update the admin API's address in the environment file, off the event loop."""
        self.mesh.disk.submit(
            "environment", lambda: update_environment_file(self.parts.config.path, settings)
        )

    def _on_credentials_changed(self, settings: Settings) -> None:
        self.redis.apply_settings(settings.redis, self.reloader.credentials)
        if self.config_pusher is not None:
            # Update the digests of the file's tables and of the Redis password, which the nodes
            # compare.
            self.config_pusher.participant.compare_tables()
            # A rotation or `ca.pem` may be due for the new files.
            self.config_pusher.participant.wake()

    def _new_redis_service(self) -> RedisService:
        shared_values = None if self.values is None else self.values.shared
        port = self.parts.listening.redis
        plane = self.serving.plane
        gate = RedisGate(plane.rate_limits, plane.access_logs, plane.blocked)
        # This node can take over Redis clients from a sick node while it serves and is not drained.
        self.mesh.fitness.offer(
            Duty.REDIS, lambda: self.redis.is_serving and not self.addresses.is_away
        )
        service = RedisService(
            self.settings.redis,
            self.mesh,
            port,
            shared_values,
            self.parts.reactor,
            gate=gate,
            previous_state=self.parts.state.redis,
        )
        if shared_values is not None:
            shared_values.rounds.on_turning_away.subscribe(service.turn_clients_away)
        return service

    def _new_addresses(self) -> FloatingAddresses:
        def preempts() -> bool:
            cluster = self.reloader.settings.cluster
            return cluster is None or cluster.preempt

        addresses = floating_addresses(
            self.settings.cluster,
            self.mesh,
            voters=lambda: NO_VOTERS if self.voting is None else self.voting.voters_list,
            preempts=preempts,
            leaves_redis_to_partner=lambda: self.values is not None and self.values.is_standing_by,
            serving=self.serving,
            redis=self.redis,
            folder=self.parts.directory.path,
            leave_timeout_s=self._address_drain_timeout_s,
            is_taking_over=lambda: self.stage.is_taking_over,
        )
        self.redis.floating_addresses = addresses.addresses.keys()
        state = self.parts.state
        # Continue with the floating addresses that the previous `Node` had.
        addresses.restore(state.addresses, state.used_addresses, is_away=state.is_drained)
        return addresses

    def _watch_networks(self) -> None:
        """Track the clients at floating addresses, and the paths to clients and backends."""
        pinged = self.parts.state.pinged
        ports = partial(client_ports, self.serving, self.redis)
        self.lost_clients = LostClients(self.mesh, self.addresses, ports)
        self.sensors = ServingSensors(self.mesh, self.serving, self.redis, self.addresses, pinged)

    def _new_readiness(self) -> Readiness:
        readiness = Readiness(
            self.mesh,
            self.serving,
            self.addresses,
            self.voting,
            self.parts.kubernetes,
            self.absent_addresses,
        )
        self.mesh.membership.ties.serving.bind(readiness)
        return readiness

    def _address_drain_timeout_s(self) -> float:
        """Return how long a planned move of a floating address may wait for long requests."""
        if why_unfit(self.mesh, Duty.ADDRESS):
            return 0.0  # This node is sick, so its addresses move at once.
        total_s = self.reloader.settings.node.shutdown_timeout_s
        return total_s * ADDRESSES_FRACTION_MAX if self.stage.stop_requested.is_set() else total_s

    def _new_delegated_names(self) -> DelegatedNames:
        # This node can replace a sick one in the DNS answers while it is ready and reachable.
        self.mesh.fitness.offer(
            Duty.DNS,
            lambda: (
                not self.readiness.why_not_ready()
                and not (
                    self.stage.stop_requested.is_set() or self.absent_addresses.why_unreachable()
                )
            ),
        )
        return DelegatedNames(
            lambda: self.reloader.settings,
            self.mesh,
            self.parts.listening.dns,
            floating=self.addresses,
            absent_addresses=lambda: self.absent_addresses.hosts(),
            text_records=self.certificates.text_records,
            refuses_redis=lambda: (
                self.values is not None and self.values.shared.rounds.turns_clients_away
            ),
            why_closed=lambda: why_closed(self.mesh, self.serving),
            why_degraded=lambda: self.readiness.why_lacking_values() or self.readiness.why_unfit(),
        )

    def _new_upgrades(self) -> RequestedUpgrades:
        """Return the part that upgrades this node when another member asks for that."""

        def why_not_ready() -> str:
            if self.stage.is_taking_over or self.serving.handover.is_paused:
                return UPGRADING
            why_no_majority = "" if self.mesh.is_quorate else "it is not in the majority"
            return (
                why_closed(self.mesh, self.serving)
                or self.readiness.why_not_voting()
                or why_no_majority
            )

        return RequestedUpgrades(
            self.mesh,
            self.parts.upgrader,
            self.reloader,
            self.parts.config.path.absolute(),
            upgrade=self.upgrade_start.upgrade,
            why_not_ready=why_not_ready,
        )

    def _new_rebalancer(self) -> Rebalancer:
        def settings() -> RebalanceSettings:
            cluster = self.reloader.settings.cluster
            return RebalanceSettings() if cluster is None else cluster.rebalance

        return Rebalancer(
            self.mesh,
            settings=settings,
            own_load=self._own_load,
            own_kind_counts=partial(count_kinds, self.serving, self.redis),
            close=partial(close_surplus, self.serving, self.redis),
        )

    def _own_load(self) -> NodeLoad:
        """Return this node's WebSocket counts, and why a rebalance must not send it more, if so."""
        counters = self.serving.counters()
        reason = self.readiness.why_not_ready() or self.readiness.why_unfit()
        if self.stage.stop_requested.is_set():
            reason = "the node is leaving"
        elif self.serving.handover.is_paused or self.stage.is_taking_over:
            reason = "the node is being upgraded"
        elif not self.mesh.is_quorate:
            reason = "the node has lost the majority"
        return NodeLoad(counters.websockets, counters.proxy.websockets_rebalanced, reason)

    def _keyring(self) -> Keyring:
        """Return the cluster's keyring, or without a cluster one with this node's own secret."""
        keys = self.mesh.keys
        return (
            Keyring((standalone_secret(self.parts.directory.path),))
            if keys is None
            else keys.keyring
        )

    def hash_key(self) -> HashKey:
        """Return the key under which session keys are hashed."""
        return HashKey(self._secrets()[1])

    def _secrets(self) -> tuple[tuple[bytes, ...], bytes]:
        """Return the secrets for load-balancer cookies, and the one that hashes session keys."""
        if (keys := self.mesh.keys) is not None:
            return keys.cookie_secrets, keys.hash_key
        secrets = self._keyring().secrets
        return secrets, first_hash_key(secrets[0])

    def _new_serving(self) -> Serving:
        cluster = self.settings.cluster
        workers = Supervisor(
            workers_wanted(self.settings),
            store=self.store,
            table=self._table,
            table_now=self.mesh.clock.now,
            is_strict=cluster is not None and cluster.mode == "strict",
            spawner=self.parts.worker_spawner,
        )
        plane = self._new_plane(workers.role)
        restore_forwarded_guard(self.parts.directory.path, plane.forwarded_guard)
        plane.forwarded_guard.adopt(self.parts.state.proxy_habits)
        plane.prune_forwarded_guard()
        self.parts.kubernetes.attach_discoverer(plane.backend_watch.discoverer)
        return Serving(plane, workers)

    def _new_plane(self, role: ProcessRole) -> DataPlane:
        cookie_secrets, key_secret = self._secrets()
        # The data plane takes ownership of the listeners' sockets.
        sockets = self.parts.listening.listeners
        self.parts.listening.listeners = {}
        return DataPlane(
            self.settings,
            self._table,
            reactor=self.parts.reactor,
            table_now=self.mesh.clock.now,
            cookie_secrets=cookie_secrets,
            key_secret=key_secret,
            sockets=sockets,
            role=role,
            known_backends=self.parts.state.backends,
        )

    def _new_usage(self) -> BackendUsage:
        return BackendUsage(
            self.mesh, self.serving, self.store, is_taking_over=lambda: self.stage.is_taking_over
        )

    def start_background_tasks(self, nursery: trio.Nursery) -> None:
        """Start the background tasks, each of which is restarted on its own after a bug."""

        def keep(part: str, run: Callable[..., Awaitable[None]], *arguments: object) -> None:
            nursery.start_soon(keep_running, part, run, *arguments, name=part)

        parts = self.parts
        cluster = self.settings.cluster
        if self.voting is not None:
            keep(
                "upgrades",
                self.upgrade_start.replace_if_restored,
                self.voting.shared.rounds.memory_restored,
            )
        keep("upkeep of the stores", maintain_pin_store, self.store, self.mesh)
        keep("upkeep of the stores", forget_expired_pins, self.mesh)
        keep("overrides", age_overrides, self.mesh)
        keep("access rules", self.blocks.run)
        address_ages = self.serving.plane.backend_watch.resolver.ages
        guard = self.serving.plane.forwarded_guard
        keep(
            "recent events",
            keep_saving_history,
            parts.directory.path,
            address_ages,
            guard,
            self.mesh.pins.history.moves,
        )
        keep("upkeep of the stores", touch_temporary_directory, parts.directory)
        keep("certificates", watch_dates, lambda: self.reloader.certificate_dates)
        keep("certificates", self.certificate_watch.run)
        if cluster is not None:
            for part in (self.releases, self.zones, self.wall_clocks, self.event_survey):
                keep("messages between members", part.run)
            keep("floating addresses", self.addresses.run)
        else:
            keep("fitness checks", review_fitness, self.mesh)
        if cluster is not None and not cluster.witness:
            keep("connection counts", self.backend_usage.run)
            keep("shared rate limits", self.rate_limits.run)
            keep("floating addresses", self.lost_clients.run)
            keep("fitness checks", self.sensors.run)
        if cluster is None or not cluster.witness:
            keep("checks before a session moves", self._peer_health.run)
            keep("history of pins", self.move_reports.run)
            keep("rooms", self.room_fence.run)
            keep("connection counts", publish_pin_counts, self.serving.plane, self.store)
            keep("reports of busy backends", self._busy_backends.run)
        if self.config_pusher is not None and self.rotator is not None:
            keep("pushed configuration", self.config_pusher.participant.run)
            keep("pushed configuration", self.config_pusher.new_addresses.run)
            keep("rotation of credentials", self.rotator.run)
        refresh = self.reloader.refresh_sites
        listeners = self.serving.plane.listeners
        # Only the node with the lowest name writes to the Kubernetes API server.
        keep("Kubernetes", parts.kubernetes.serve, refresh, self._has_lowest_name, listeners)
        keep("DNS server", self.dns.run)
        keep("Redis clients", self.redis.run)
        keep("Redis clients", self.redis.run_pubsub_upkeep)
        keep("upgrades", self.upgrades_on_request.run)
        keep("certificates", self.certificates.run, self.stage.serving_started)
        keep("admin API", parts.serve_operators, self)

    def _has_lowest_name(self) -> bool:
        """Return whether this node's name sorts first among the alive nodes that serve clients."""
        members = self.mesh.members()
        names = [
            member.name
            for member in members
            if member.state is MemberState.ALIVE and not member.is_witness
        ]
        return min(names, default=None) == self.mesh.name

    def close(self) -> None:
        """Release what this object has opened itself; call it after `Phases.run`."""
        self.addresses.close()
        self.absent_addresses.close()
        # If the wall clock has jumped, this saves its offset from the stick table's clock.
        self.store.contact.note_wall_clock(self.mesh.clock.now(), time.time())
        if self.voting is not None:
            self.voting.close()

    def _update_secrets(self) -> None:
        """Apply changed secrets of the cluster at once to cookies, session keys and stored data."""
        keys = self.mesh.keys
        assert keys is not None
        self.serving.use_secrets(cookie_secrets=keys.cookie_secrets, key_secret=keys.hash_key)
        self.certificates.on_secrets_changed()
