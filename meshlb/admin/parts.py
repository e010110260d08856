"""Bundles the node's components and the command objects that admin routes use."""

from collections.abc import Awaitable, Callable
from functools import partial

from meshlb.admin.audit_log import AuditLog
from meshlb.admin.commands.backup import BackupParts
from meshlb.admin.commands.blocking import BlockCommands
from meshlb.admin.commands.draining import DrainCommands
from meshlb.admin.commands.inviting import Inviter
from meshlb.admin.commands.keys import KeyCommands
from meshlb.admin.commands.muting import MuteCommands
from meshlb.admin.commands.overriding import override_setting
from meshlb.admin.commands.pins import PinCommands
from meshlb.admin.commands.pool_rebalance import PoolRebalance
from meshlb.admin.commands.rebalance import RebalanceCommands
from meshlb.admin.commands.rollouts import RolloutCommands
from meshlb.admin.commands.route_lookup import routes_at_open_listeners
from meshlb.admin.commands.splits import SplitCommands
from meshlb.admin.confirming import Confirmations
from meshlb.cluster.blocks import ClusterBlocks
from meshlb.cluster.membership.tags import Tag
from meshlb.cluster.membership.wall_clocks import WallClocks
from meshlb.cluster.rebalancing import Rebalancer
from meshlb.monitoring.monitor import Monitor
from meshlb.monitoring.prometheus.exposition import make_registry
from meshlb.node.sessions.move_reports import MoveReports
from meshlb.node.upgrade.on_request import RequestedUpgrades
from meshlb.node.upgrade.upgrading import Successor


class AdminParts:
    """The dependencies of the routes, available to them as `call.parts`.

    Attributes:
        monitor: the source of the status, of the problems that it lists, and of statistics.
        mesh: the node's access to the cluster: its members, the stick table, its secrets, and the
            overrides (states and weights that commands have set).
        config: the configuration file, and the means to reload or push it.
        readiness: says why the node is not ready for clients, if it is not.
        serving: the node's listeners and pools, and its workers.
        stores: what a backup reads, and a restore writes.
        addresses: the floating addresses.
        member_releases: the release that each member runs.
        member_upgrades: asks other members to check or begin their upgrades.
        upgrade: starts the process that takes this node over.
        leave: makes this node drain, leave the cluster and exit.
        blocks: refuses clients by their address, for a time.
        confirmations: asks all nodes whether they have applied a change.
        mutes: keeps known problems from raising alarms.
        rebalance: spreads connections over the nodes.
        pool_rebalance: spreads a pool's sessions over its backends.
        splits: changes how routes divide new sessions between pools.
    """

    def __init__(
        self,
        monitor: Monitor,
        stores: BackupParts,
        *,
        blocks: ClusterBlocks,
        wall_clocks: WallClocks,
        programs: Tag,
        move_reports: MoveReports,
        rebalancer: Rebalancer,
        upgrades_on_request: RequestedUpgrades,
        upgrade: Callable[[], Awaitable[Successor]],
        leave: Callable[[], None],
    ) -> None:
        node = monitor.status_sources
        clock_ahead_s = wall_clocks.ahead_s
        mesh = node.mesh
        store = node.store
        serving = node.serving
        self.monitor = monitor
        self.mesh = mesh
        self.serving = serving
        self.config = node.config
        self.stores = stores
        self.readiness = node.readiness
        self.addresses = node.addresses
        self.member_releases = programs
        self.member_upgrades = upgrades_on_request
        self.upgrade = upgrade
        self.leave = leave

        self.blocks = BlockCommands(blocks, serving.plane)
        self.confirmations = Confirmations(mesh, serving, node.config.reloader, node.addresses)
        self.draining = DrainCommands(
            mesh,
            serving.plane.stick_table,
            store,
            monitor.pools.usage.survey,
            clock_ahead_s,
            # How long a backend may still save the rooms that have left it.
            serving.rooms.waits.remaining_wait_s,
        )
        self.find_routes = partial(routes_at_open_listeners, mesh, store, serving)
        self.inviter = Inviter(mesh, node.config, monitor.members)
        self.keys = KeyCommands(
            mesh, cookie_lifetime_s=lambda: serving.cookie_lifetime_s, clock_ahead_s=clock_ahead_s
        )
        self.metrics = make_registry(monitor.metrics)
        self.mutes = MuteCommands(
            mesh.overrides, monitor.cluster_findings, partial(override_setting, mesh)
        )
        self.audit_log = AuditLog(mesh)
        self.move_reports = move_reports
        self.pins = PinCommands(mesh, store, serving)
        self.pool_rebalance = PoolRebalance(
            mesh, serving.plane.stick_table, store, monitor.pools.usage
        )
        self.rebalance = RebalanceCommands(rebalancer)
        self.rollouts = RolloutCommands(mesh, serving.counters)
        self.splits = SplitCommands(mesh, store, serving)
