"""One process of a node: runs memberships one after another, until the node stops or is upgraded.

A *membership* begins when the process joins the cluster. Signals, the reactor, the listening
sockets and the data plane outlive it. A membership ends because the node stops, or for an upgrade.
If the upgrade fails, the next membership starts with the same connections. If it succeeds, the
process stays for as long as it has connections that could not move.
"""

import contextlib
import signal
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import structlog
import trio

from meshlb.cluster.options import ClusterOptions
from meshlb.config import Settings
from meshlb.config.changes import differences
from meshlb.config.file import ConfigFile
from meshlb.config.kept_files import kept_if_needed
from meshlb.errors import ConfigError, HandOverError, UpgradeError, first_of
from meshlb.files import kept_program
from meshlb.lifecycle.startup import ADMIN_API, MONITORING, keep_program, load, serve_operators
from meshlb.lifecycle.wiring import Node, ProcessParts
from meshlb.logs.recent_events import recent
from meshlb.net import descriptors
from meshlb.net.containment import FatalError, keep_running, run_once
from meshlb.net.dns.host_names import use_own_threads
from meshlb.net.fd_passing import FdMessage
from meshlb.net.memory import keep_memory
from meshlb.net.reactor import Reactor
from meshlb.node.kubernetes import NodeKubernetes
from meshlb.node.listening import ListeningSockets
from meshlb.node.serving import workers_wanted
from meshlb.node.supervision.sd_notify import turn_watchdog_off
from meshlb.node.supervision.signals import SuccessorProcess, Supervision
from meshlb.node.supervision.watchdog import feed_watchdog
from meshlb.node.upgrade.handoff import NodeState
from meshlb.node.upgrade.upgrading import (
    NodeHandoff,
    Successor,
    Upgrader,
    directory_in,
    redis_message,
)
from meshlb.node.upkeep import freeze_gc, watch_unusable
from meshlb.records import constructors
from meshlb.store import Owner, open_pins
from meshlb.store.directory import StoreDirectory
from meshlb.workers.worker_process import Standby

if TYPE_CHECKING:
    from meshlb.admin.parts import AdminParts

SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR2)

HELD_BACK = {signal.SIGHUP, signal.SIGUSR2}
"""Signals that `meshlb.__main__` blocks until they have a handler, as they would kill the process.
"""

log = structlog.get_logger()


async def run(
    settings: Settings,
    config: ConfigFile,
    *,
    ready: "Callable[[AdminParts], None] | None" = None,
) -> None:
    """Run a node until it is told to stop, or another process takes over.

    Args:
        settings: the configuration.
        config: the file that contains it.
        ready: called once the node serves clients.

    Raises:
        DescriptorError: the limit on open file descriptors may be too low.
        ListenError: an address cannot be bound.
        StoreError: the store cannot be opened.
        HandOverError: the previous process continues instead.
    """
    use_own_threads()
    descriptors.raise_limit()
    keep_program(kept_program.begin)
    freeze_gc()
    inheritance = NodeHandoff.expected()
    if inheritance is not None or (settings.cluster and settings.cluster.witness):
        keep_program(kept_program.complete)  # No client waits for this process.
    try:
        await _run(settings, config, ready=ready, inheritance=inheritance)
    except (Exception, FatalError, BaseExceptionGroup) as caught:
        error = _unwrap_fatal(caught)
    else:
        return
    if inheritance is not None and isinstance(error, Exception):
        await inheritance.refuse([str(first_of(error))])
    raise error


def _unwrap_fatal(error: BaseException) -> BaseException:
    """Return `error` with each `FatalError` replaced by its cause, which the operator needs."""
    if isinstance(error, BaseExceptionGroup):
        causes = [_unwrap_fatal(each) for each in error.exceptions]
        return error.derive(causes).with_traceback(error.__traceback__)
    if isinstance(error, FatalError) and error.__cause__ is not None:
        return _unwrap_fatal(error.__cause__)
    return error


async def _run(
    settings: Settings,
    config: ConfigFile,
    *,
    ready: "Callable[[AdminParts], None] | None",
    inheritance: NodeHandoff | None,
) -> None:
    async with contextlib.AsyncExitStack() as stack:
        standby, inherited = Standby(), None
        next_process: SuccessorProcess | None = None  # None if the node was told to stop at once.
        stack.push_async_callback(standby.reap)
        kubernetes = NodeKubernetes(settings)
        if inheritance is not None:
            await run_once("Kubernetes", kubernetes.prepare)
            await _prepare_takeover(settings, standby)
            inherited = await inheritance.claim(settings)
            settings = _latest(settings, config, NodeState.of(inherited))
            recent.inherit(NodeState.of(inherited).events)
        elif not await _wait_to_start(settings):
            return
        directory = StoreDirectory(settings.node.data_dir, inherited=directory_in(inherited))
        stack.callback(directory.close)
        listening = ListeningSockets(settings, inherited)
        stack.callback(listening.close)
        reactor = stack.enter_context(contextlib.closing(Reactor()))
        with trio.open_signal_receiver(*SIGNALS) as signals:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, HELD_BACK)
            supervision = Supervision(signals)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(reactor.run)
                processes = workers_wanted(settings) + 1
                nursery.start_soon(keep_running, "memory upkeep", keep_memory, processes)
                await nursery.start(partial(supervision.run, is_first=inheritance is None))
                parts = ProcessParts(
                    serve_operators=partial(serve_operators, ready=ready),
                    inheritance=inheritance,
                    directory=directory,
                    listening=listening,
                    reactor=reactor,
                    supervision=supervision,
                    nursery=nursery,
                    upgrader=Upgrader(),
                    standby=standby,
                    config=config,
                    kubernetes=kubernetes,
                    state=NodeState.of(inherited),
                    redis_clients=() if inheritance is None else inheritance.redis_clients,
                )
                async with trio.open_nursery() as as_node:
                    is_handing_over = partial(_is_handing_over, parts)
                    as_node.start_soon(keep_running, "watchdog", feed_watchdog, is_handing_over)
                    as_node.start_soon(keep_running, "Kubernetes", kubernetes.run)
                    next_process, lingers = await _live(kept_if_needed(settings), parts)
                    as_node.cancel_scope.cancel()
                await _wind_down(parts, next_process, lingers=lingers)
                nursery.cancel_scope.cancel()
            if next_process is not None:
                await stack.aclose()
                next_process.stand_in()


def _is_handing_over(parts: ProcessParts) -> bool:
    """Return whether a new process is taking over, or has failed and this one has yet to resume."""
    is_paused = parts.serving is not None and parts.serving.handover.is_paused
    return is_paused or parts.upgrader.successor is not None


async def _wait_to_start(settings: Settings) -> bool:
    """Wait for usable stores; return False if told to stop."""
    node = settings.node
    on_wait = partial(keep_program, kept_program.complete)
    if settings.cluster is None or node.data_dir is None or node.on_unusable_store is not None:
        return True
    from meshlb.node.damaged_stores import replace_damaged_stores

    cluster = ClusterOptions.of(settings.cluster)
    return await replace_damaged_stores(node.name, cluster, node.data_dir, on_wait)


async def _prepare_takeover(settings: Settings, standby: Standby) -> None:
    """Do the slow parts of a start while the previous process still serves."""
    from meshlb.workers.upgrade.warm_up import warm_up

    if workers_wanted(settings):
        await standby.load()
    _import_ahead(settings)
    await run_once("warm-up", warm_up)


def _import_ahead(settings: Settings) -> None:
    """Import the parts that a membership loads on demand, before clients have to wait for that."""
    cluster = settings.cluster
    if cluster is not None:
        import meshlb.node.values
    if settings.redis_clients is not None:
        import meshlb.redis.clients.server
    if cluster is not None and not cluster.witness:
        import meshlb.node.config.pushing
        import meshlb.node.config.rotations  # noqa: F401 - to be found loaded
    if cluster is None or not cluster.witness:
        load(MONITORING + ADMIN_API)
        for _ in constructors():
            pass


def _latest(settings: Settings, config: ConfigFile, state: NodeState) -> Settings:
    """Read the configuration again if it has changed since this process was started.

    Otherwise the upgrade would undo a reload or a push that the previous process has confirmed.

    Raises:
        HandOverError: this process cannot use the new configuration.
    """
    if not state.was_reloaded and config.digest_now() == config.digest:
        return settings
    try:
        latest = config.load()
        faults = [str(each) for each in differences(settings, latest) if each.needs_restart]
    except ConfigError as error:
        faults = list(error.faults)
    if faults:
        raise HandOverError(
            f"the configuration has changed during the upgrade ({'; '.join(faults)});"
            " check it, and upgrade again"
        )
    config.mark_applied()
    return latest


async def _live(settings: Settings, parts: ProcessParts) -> tuple[SuccessorProcess | None, bool]:
    """Run memberships until the node has stopped, or continues in another process.

    Returns the new process, if this one has to stand in for it towards the supervisor, and whether
    this one may keep the connections that could not move.
    """
    if settings.node.on_unusable_store is None:
        parts.nursery.start_soon(keep_running, "store upkeep", watch_unusable, parts.directory)
    while True:
        cluster = settings.cluster
        store = open_pins(
            parts.directory.path,
            Owner(cluster.name if cluster is not None else "", settings.node.name),
            on_unusable=settings.node.on_unusable_store,
        )
        try:
            if settings.node.on_unusable_store == "empty":
                from meshlb.node.damaged_files import set_damaged_files_aside

                set_damaged_files_aside(parts.directory.path, cluster.name if cluster else None)
            node = Node(settings, store, parts)
            try:
                # Releases up to 0.4.1 hand over no fitness, and could not resume with a journal.
                if parts.inheritance is None or parts.state.fitness is not None:
                    store.allow_journal()
                successor = await node.run()
            finally:
                node.close()
        finally:
            if parts.serving is not None:
                parts.serving.handover.detach_table()
            store.close()
        settings = node.reloader.settings
        parts.loaded_at = node.reloader.loaded_at
        parts.reload_failure = node.reloader.last_failure
        if successor is None:
            return None, False
        watched, channel = parts.supervision.begin_handover()
        if await _hand_over(successor, watched, settings, parts):
            watched.close()
            if not successor.keeps_watchdog:
                await turn_watchdog_off()
            next_process = await parts.supervision.finish_handover(successor.program, channel)
            return next_process, successor.knows_earlier
        parts.supervision.abort_handover()


async def _wind_down(
    parts: ProcessParts, next_process: SuccessorProcess | None, *, lingers: bool
) -> None:
    if lingers:
        await run_once("earlier process", _linger, parts, next_process)
    if next_process is not None:
        await parts.supervision.leave_signals_to(next_process)


async def _linger(parts: ProcessParts, next_process: SuccessorProcess | None) -> None:
    """Serve the connections that could not move until they end, or leave that to the workers."""
    assert parts.serving is not None
    parts.upgrader.successor = None  # Its exit status is for the process that is watched.
    earlier = await parts.serving.handover.linger()
    if earlier is None:
        return
    stop = partial(earlier.stop, parts.serving.plane.settings.node.shutdown_timeout_s)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_running, "signals", parts.supervision.linger, next_process, stop)
        await earlier.linger()
        nursery.cancel_scope.cancel()


async def _hand_over(
    successor: Successor, watched: FdMessage, settings: Settings, parts: ProcessParts
) -> bool:
    assert parts.serving is not None
    timeout_s = settings.node.shutdown_timeout_s
    try:
        await successor.take_over(
            parts.serving,
            parts.listening,
            parts.directory,
            [watched, redis_message(parts.redis_clients)],
            state=parts.state,
            timeout_s=timeout_s,
        )
    except UpgradeError as error:
        parts.upgrader.failed(str(error), error.faults)
        return False
    for sock, _ in parts.redis_clients:
        sock.close()
    parts.listening.hand_over()
    log.info("a new process has taken over this node", pid=successor.pid)
    return True
