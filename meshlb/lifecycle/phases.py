"""Runs a `Node`, from joining the cluster until leaving it.

The phases are

    join, pull the table      clients are refused until the stick table is in sync
    serve
    drain, leave              on SIGTERM, Ctrl-C or `meshlb leave`; a second SIGTERM stops at once
    or pause                  for a hot upgrade; if that fails, `process` builds a new `Node`

`Phases.run` starts the parts, lets `_accept_when_ready` admit clients, and ends in `_leave`, or in
`_pause` for an upgrade. In an upgrade, the old process sees the new one as a `Successor`, and the
new process sees the old one through a `NodeHandoff`.
"""

import signal
import time
from functools import partial

import structlog
import trio

from meshlb import __version__
from meshlb.cluster.membership.member_changes import cost_of_leaving
from meshlb.errors import ConfigError
from meshlb.lifecycle.wiring import ADDRESSES_FRACTION_MAX, Node
from meshlb.logs.recent_events import recent
from meshlb.logs.recent_moves import recent_moves
from meshlb.model import MemberState
from meshlb.monitoring.facts.client_outcomes import (
    missing_port_outcomes,
    pack_port_outcomes,
)
from meshlb.monitoring.history_files import (
    restore_address_ages,
    restore_events,
    restore_move_log,
    restore_moves,
)
from meshlb.native import is_compiled
from meshlb.net.containment import Contained, keep_running, run_once
from meshlb.net.start_progress import has_start_ended
from meshlb.node.garbage_collector import freeze_gc
from meshlb.node.supervision import sd_notify
from meshlb.node.upgrade.handoff import NodeState
from meshlb.node.upgrade.upgrading import (
    REDIS_S_MAX,
    NodeHandoff,
    Successor,
)

CASTING_VOTE_S_MAX = 1.0
"""How long an upgrade waits for the other node of a pair to take the casting vote."""

COMMON_STOP_S = 0.5
"""How long a node that stops keeps the casting vote, in case the other node is stopped with it.

So after a common stop, operators know that the first voter can start alone.
"""

LEAVE_S_MAX = 2.0
"""How long leaving the cluster may take; draining gets the rest of `shutdown_timeout`."""

LEAVE_FRACTION_MAX = 0.4
"""The largest part of a short `shutdown_timeout` that leaving the cluster may take."""

ADDRESSES_CUT_S_MAX = 1.0
"""How long cutting the remaining clients may take after that, before the addresses move anyway."""

TAKEOVER_FRACTION_MAX = 0.5
"""The part of `shutdown_timeout` for which a node that stops during an upgrade waits until the
previous process has handed over its connections.
"""

REDIS_FRACTION_MIN = 0.2
"""The part of `shutdown_timeout` that is reserved for Redis clients. Other clients are drained
first: an application may need its sessions until its last request has ended."""

READY_POLL_S = 0.02

log = structlog.get_logger()


class Phases:
    """Starts and stops the parts of a node in the right order, and follows signals."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._may_listen = trio.Event()
        self._reloads_due = 0
        """The number of SIGHUP reloads that are unfinished, or left to the next process."""

    async def run(self) -> Successor | None:
        """Serve until told to leave, or until another process is ready to take over.

        Returns:
            The new process, in which case serving is paused; None if the node has left.
        """
        node = self._node
        parts = node.parts
        if node.is_first_in_process:
            with Contained("recent events"):
                # In an upgrade, the old process hands the recent events over instead.
                if parts.handoff is None:
                    restore_events(parts.directory.path)
                restore_moves(
                    parts.directory.path, parts.state.moves, is_upgrade=parts.handoff is not None
                )
            with Contained("discovery"):
                resolver = node.serving.plane.backend_watch.resolver
                restore_address_ages(parts.directory.path, resolver.ages)
        with Contained("history of pins"):
            restore_move_log(parts.directory.path, node.mesh.pins.history.moves)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_running, "signals", self._handle_signals, nursery)
            if node.is_first_in_process:
                # The data plane runs in the process's nursery, because it outlives this `Node`.
                await parts.nursery.start(partial(node.serving.run, may_listen=self._may_listen))
                if parts.handoff is not None:
                    parts.handoff.pass_to_serving(node.serving)
            await nursery.start(node.mesh.run)
            if node.voting is not None:
                nursery.start_soon(node.voting.run)
            await nursery.start(keep_running, "rebalancing", node.rebalancer.run)
            node.start_background_tasks(nursery)
            with Contained("start"):
                self._log_start(parts.listening.admin.place)
                node.update_environment_file(node.reloader.settings)
            node.reloader.allow_reloads()
            nursery.start_soon(self._accept_when_ready, nursery)

            await node.stage.should_end.wait()
            successor = await node.upgrade_start.prepare(node.addresses)
            if successor is None:
                await self._leave()
            else:
                await self._pause(successor)
            nursery.cancel_scope.cancel()

        if successor is not None and node.stage.stop_requested.is_set():
            # A stop request has arrived during the pause; the handover passes it on.
            parts.supervision.requeue_stop()
        return successor

    def _log_start(self, admin_address: object) -> None:
        node = self._node
        log.info(
            "node started",
            node=node.settings.node.name,
            version=__version__,
            admin=str(admin_address),
            cluster=str(node.mesh.membership.me.address)
            if node.settings.cluster is not None
            else None,
            listeners={
                name: str(address) for name, address in node.serving.plane.addresses.items()
            },
            compiled=is_compiled(),
        )

    async def _accept_when_ready(self, nursery: trio.Nursery) -> None:
        """Accept clients once the stick table is in sync, and the configuration is up to date."""
        node = self._node
        parts = node.parts
        is_reload_due = node.parts.state.is_reload_due
        node.mesh.counters.claims.update(parts.state.claims)

        # Wait for everything that clients need. `readiness` returns (is in sync, reason).
        while not node.mesh.readiness()[0]:  # noqa: ASYNC110 - it depends on many things
            await trio.sleep(READY_POLL_S)
        await nursery.start(keep_running, "files in data_dir", node.mesh.disk.run)
        if node.values is not None:
            await run_once("the cluster's clock", node.values.agree_on_time)
        if node.config_pusher is not None:
            await run_once(
                "pushed configuration", node.config_pusher.participant.wait_until_caught_up
            )
        await keep_running("Kubernetes", parts.kubernetes.wait_applied)
        if node.is_first_in_process:  # Otherwise the data plane still has its rate-limit counts.
            with Contained("shared rate limits"):
                node.rate_limits.inherit(parts.state.admitted)

        # Accept clients, and continue with what the previous `Node` has left.
        self._may_listen.set()
        await node.serving.wait_accepting()
        with Contained("monitoring"):
            self._restore_start_times()
        node.serving.handover.resume()
        node.redis.open(parts.state.redis)
        with Contained("monitoring"):
            outcomes = parts.state.port_outcomes or {}
            # Keep only those counts from before an upgrade that the ports' own counters do not
            # have.
            node.ports.earlier_outcomes = missing_port_outcomes(node.ports, outcomes)
        with Contained("Redis clients"):
            node.redis.adopt(parts.redis_clients)
        parts.redis_clients = ()
        parts.state = NodeState()

        freeze_gc()
        log.info("node ready", node=node.settings.node.name)
        sd_notify.notify_ready()
        if (handoff := parts.handoff) is not None:
            parts.handoff = None
            node.stage.begin_takeover()
            parts.nursery.start_soon(self._take_over, handoff)
        else:
            self._allow_journals()
        node.stage.serving_started.set()
        if is_reload_due:  # A SIGHUP has arrived during the upgrade.
            await run_once("reloads", self._reload)

    def _restore_start_times(self) -> None:
        """Restore since when each finding has lasted, and each backend whose state is unchanged."""
        node = self._node
        node.parts.monitoring.restore_incidents(node.parts.state)
        for pool, name, state, since in node.parts.state.backends_since:
            backend = node.serving.backend(pool, name)
            if backend is not None and backend.state.value == state:
                backend.state_since = since

    async def _take_over(self, handoff: NodeHandoff) -> None:
        """Take over the connections of the previous process.

        Afterwards, move any listener whose configured address has changed in the upgrade.
        """
        node = self._node
        parts = node.parts
        await handoff.take_connections(node.serving, parts.directory, parts.supervision)
        log.info("upgrade: this process has taken over", version=__version__)
        node.stage.takeover_complete.set()
        self._allow_journals()
        await run_once("reloads", node.reloader.rebind_listeners)

    def _allow_journals(self) -> None:
        """Let the stores use their journals, as no previous process can reopen them any more."""
        node = self._node
        node.store.allow_journal()
        if node.voting is not None:
            node.voting.on_takeover_final()

    async def _handle_signals(self, nursery: trio.Nursery) -> None:
        """Upgrade on SIGUSR2, reload on SIGHUP, and stop on any other signal."""
        node = self._node
        async for signal_number in node.parts.supervision.queue:
            if signal_number == signal.SIGUSR2:
                nursery.start_soon(run_once, "upgrades", node.upgrade_start.upgrade_by_signal)
            elif signal_number == signal.SIGHUP:
                # A waiting reload has not read the file yet, so it also covers this signal.
                if not node.reloader.is_waiting:
                    nursery.start_soon(run_once, "reloads", self._reload)
            elif node.stage.stop_requested.is_set():
                log.warning(
                    "second stop request: this node is stopping at once, without finishing its"
                    " drain"
                )
                node.parts.nursery.cancel_scope.cancel()
            else:
                node.stage.leave()

    async def _reload(self) -> None:
        """Reload the configuration on SIGHUP; errors go to the log.

        During an upgrade, `_reloads_due` stays raised, so that the next process does the reload.
        """
        node = self._node
        self._reloads_due += 1
        if node.serving.handover.is_paused and node.stage.serving_started.is_set():
            return  # The node is paused for an upgrade.
        # A reload ends with `READY=1`, which is not true of a node that is starting or stopping.
        is_reported = has_start_ended() and not node.stage.stop_requested.is_set()
        if is_reported:
            sd_notify.notify_reloading()
        try:
            await node.reloader.reload()
        except ConfigError:
            if node.serving.handover.is_paused and node.stage.serving_started.is_set():
                return  # An upgrade has begun meanwhile, so the reload stays due.
        finally:
            if is_reported and not node.stage.stop_requested.is_set():
                sd_notify.notify_ready()
        self._reloads_due -= 1

    async def _pause(self, successor: Successor) -> None:
        """Stop all new work for an upgrade, and share all that this node knows with the cluster."""
        node = self._node
        if node.voting is not None:
            # The other node of a pair then goes on, however long the next process takes to start.
            node.voting.shared.rounds.begin_leaving()
            with trio.move_on_after(CASTING_VOTE_S_MAX):
                await node.voting.shared.rounds.wait_until_handed_over()

        # Keep this node's report on its own health unchanged from now on.
        node.mesh.fitness.freeze_for_upgrade()
        node.dns.stop_answering()
        parts = node.parts
        parts.redis_clients = await node.redis.pause_for_upgrade(timeout_s=REDIS_S_MAX)
        with Contained("upgrades") as socket_creation:
            control_sockets = successor.open_control_sockets(node.serving.processes)
        if socket_creation.has_failed:  # The handover then fails, and this process resumes.
            await successor.give_up()
            control_sockets = []
        await node.serving.handover.pause(control_sockets)
        # Without `for_good`, no departure is announced: the next process continues as this member.
        await node.mesh.leave(for_good=False)
        # The addresses stay on the interfaces, for the next process.
        node.addresses.stop_renewing()
        parts.state = self._collect_state()

    def _collect_state(self) -> NodeState:
        """Return the state with which the next `Node` continues, here or in a new process."""
        node = self._node
        # Trio's clock has a different offset in each process, so pass on `time.monotonic` values.
        ahead_s = time.monotonic() - trio.current_time()
        members = node.mesh.members()
        alive_since = {
            member.name: member.since + ahead_s
            for member in members
            if member.state is MemberState.ALIVE
        }
        state = NodeState(
            members=alive_since,
            addresses=node.addresses.held_history(),
            used_addresses=node.addresses.addresses_in_use(),
            is_drained=node.addresses.is_away,
            are_rooms_fenced=node.serving.plane.are_rooms_fenced,
            down_before_cut=[*node.room_fence.down_before_cut()],
            pinged=[*node.sensors.pings.ever_worked],
            backends=node.serving.plane.backend_watch.pack(),
            admitted=node.serving.limits.bucket_levels(),
            proxy_habits=[
                (*sighting, 0.0, 0.0, 0.0)
                for sighting in node.serving.plane.forwarded_guard.as_sightings()
            ],
            redis=node.redis.state(),
            reloads=(node.reloader.succeeded, node.reloader.failed),
            revoked=[*node.reloader.credentials.revoked],
            claims=dict(node.mesh.counters.claims),
            was_reloaded=node.upgrade_start.was_reloaded,
            is_reload_due=self._reloads_due > 0,
            fitness=node.mesh.fitness.pack(),
            backends_since=[
                (*backend_id, backend.state.value, backend.state_since)
                for backend_id, backend in node.serving.backends()
            ],
        )
        with Contained("monitoring"):
            outcomes, findings = pack_port_outcomes(node.ports), node.parts.monitoring.pack()
            state = state._replace(
                port_outcomes=outcomes, events=recent.all(), moves=recent_moves.pack(), **findings
            )
        return state

    async def _leave(self) -> None:
        """Drain and leave the cluster within `shutdown_timeout`."""
        node = self._node
        total_s = node.reloader.settings.node.shutdown_timeout_s
        deadline = trio.current_time() + total_s
        leave_s = min(LEAVE_S_MAX, total_s * LEAVE_FRACTION_MAX)
        sd_notify.notify_stopping()
        node.parts.supervision.note_stopping()
        log.info(
            "this node is shutting down: it drains its clients and leaves the cluster",
            node=node.settings.node.name,
            within_s=total_s,
        )
        is_pair = node.voting is not None and node.voting.shared.consensus.casting_voter is not None
        if quorum_warning := cost_of_leaving(node.mesh.membership, stops_writes=not is_pair):
            log.warning(
                "this node is shutting down, which leaves the cluster without a majority",
                reason=quorum_warning,
            )

        if node.voting is not None:
            node.voting.shared.rounds.begin_leaving(after_s=min(COMMON_STOP_S, leave_s / 2))

        # First direct new clients elsewhere: by DNS, and by releasing the floating addresses.
        with Contained("DNS server"):
            node.dns.leave()
        with trio.move_on_after(total_s * TAKEOVER_FRACTION_MAX):
            await node.stage.takeover_complete.wait()
        with trio.move_on_after(total_s * ADDRESSES_FRACTION_MAX):
            # This releases each address once its clients have gone.
            await run_once("floating addresses", node.addresses.stay_away)
        with trio.move_on_after(ADDRESSES_CUT_S_MAX):
            await run_once("floating addresses", node.addresses.disconnect_and_give_up)
        with Contained("floating addresses"):
            node.addresses.give_up()

        # Then drain, but reserve time for the Redis clients and for leaving the cluster.
        deadline -= leave_s
        redis_reserve_s = total_s * REDIS_FRACTION_MIN if node.redis.clients else 0.0
        left_s = max(0.0, deadline - trio.current_time())
        await node.serving.drain(timeout_s=max(0.0, left_s - redis_reserve_s))
        # A stuck worker delays the end of that drain; the Redis clients still get their reserve.
        redis_s = max(deadline - trio.current_time(), min(left_s, redis_reserve_s))
        await node.redis.close(timeout_s=redis_s)
        if node.voting is not None:
            # A partner that has just started may still have to catch up.
            with trio.move_on_at(max(deadline, trio.current_time() + leave_s / 2)):
                await node.voting.shared.rounds.wait_until_handed_over()
        with trio.move_on_after(leave_s):
            await node.mesh.leave()
        log.info("this node has shut down and left the cluster", node=node.settings.node.name)
