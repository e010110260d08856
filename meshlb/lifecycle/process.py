"""Runs the main process of a node, until the node stops or a hot upgrade replaces the process.

The process builds a `Node` each time that it joins the cluster. Signals, the reactor, the listening
sockets and the data plane outlive that object. A `Node` ends because the node stops, or for an
upgrade. If the upgrade fails, the process builds a new `Node`, which continues with the same
connections. If it succeeds, the process stays for as long as it has connections that could not
move.
"""

import contextlib
import signal
from collections.abc import Callable
from functools import partial

import structlog
import trio

from meshlb.cluster.options import ClusterOptions
from meshlb.config import Settings
from meshlb.config.changes import differences
from meshlb.config.file import ConfigFile
from meshlb.config.kept_files import with_snapshots_if_needed
from meshlb.errors import ConfigError, HandOverError, UpgradeError, first_of
from meshlb.files import kept_program
from meshlb.lifecycle.directory_choice import (
    directory_of_last_run,
    on_unusable_at_start,
    open_directory,
    refuse_upgrade_without_folder,
)
from meshlb.lifecycle.phases import Phases
from meshlb.lifecycle.startup import (
    ADMIN_API_MODULES,
    MONITORING_MODULES,
    import_modules,
    serve_operators,
    try_to_copy_program,
)
from meshlb.lifecycle.wiring import Node, ProcessParts
from meshlb.logs.recent_events import recent
from meshlb.net import descriptors
from meshlb.net.containment import FatalError, keep_running, run_once
from meshlb.net.dns.host_names import use_own_threads
from meshlb.net.fd_passing import FdMessage
from meshlb.net.memory import manage_memory
from meshlb.net.reactor import Reactor
from meshlb.node.disk.upkeep import watch_unusable_stores
from meshlb.node.garbage_collector import freeze_gc
from meshlb.node.kubernetes import NodeKubernetes
from meshlb.node.listening import ListeningSockets
from meshlb.node.redis.redis_service import disconnect_subscribers
from meshlb.node.serving import workers_wanted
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
from meshlb.records import generate_constructors
from meshlb.store import Owner, open_pins
from meshlb.workers.worker_process import WorkerSpawner
lazy from meshlb.admin.parts import AdminParts
lazy from meshlb.node.disk.damaged_files import set_damaged_files_aside
lazy from meshlb.node.disk.damaged_stores import replace_damaged_stores
lazy from meshlb.workers.upgrade.warm_up import warm_up

SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR2)

BLOCKED_AT_START = {signal.SIGHUP, signal.SIGUSR2}
"""Signals that `meshlb.__main__` blocks until they have a handler, as they would kill the process.
"""

log = structlog.get_logger()


async def run(
    settings: Settings,
    config: ConfigFile,
    *,
    on_ready: Callable[[AdminParts], None] | None = None,
) -> None:
    """Run a node until it is told to stop, or another process takes over.

    Args:
        settings: the configuration.
        config: the file that contains it.
        on_ready: called once the node serves clients.

    Raises:
        DescriptorError: the limit on open file descriptors may be too low.
        ListenError: an address cannot be bound.
        StoreError: the store cannot be opened.
        HandOverError: the upgrade that started this process has failed; the old process continues.
    """
    # Look-ups of host names get threads of their own, so that hung ones hold up no access to files.
    use_own_threads()
    descriptors.raise_limit()
    # The node runs from a copy of its program files, so that an installation does not affect it.
    try_to_copy_program(kept_program.begin)
    freeze_gc()
    handoff = NodeHandoff.from_environment()  # None unless an upgrade has started this process.
    if handoff is not None or (settings.cluster and settings.cluster.witness):
        # No client waits for this process, so there is no need to put off the copying.
        try_to_copy_program(kept_program.complete)

    try:
        await _run(settings, config, on_ready=on_ready, handoff=handoff)
    except (Exception, FatalError, BaseExceptionGroup) as caught:
        error = _unwrap_fatal(caught)
    else:
        return
    if handoff is not None and isinstance(error, Exception):
        # Tell the previous process why this one cannot take over, so that it continues.
        await handoff.refuse([str(first_of(error))])
    raise error


def _unwrap_fatal(error: BaseException) -> BaseException:
    """Return `error` with each `FatalError` replaced by its cause, which the operator needs."""
    if isinstance(error, BaseExceptionGroup):
        causes = [_unwrap_fatal(exception) for exception in error.exceptions]
        return error.derive(causes).with_traceback(error.__traceback__)
    if isinstance(error, FatalError) and error.__cause__ is not None:
        return _unwrap_fatal(error.__cause__)
    return error


async def _run(
    settings: Settings,
    config: ConfigFile,
    *,
    on_ready: Callable[[AdminParts], None] | None,
    handoff: NodeHandoff | None,
) -> None:
    """Open what lasts as long as the process, run the node, and then wind down."""
    async with contextlib.AsyncExitStack() as stack:
        spawner = WorkerSpawner()
        inherited = None  # In an upgrade, the message with the old process's sockets and state.
        successor: SuccessorProcess | None = None  # None if the node was told to stop at once.
        stack.push_async_callback(spawner.reap)
        kubernetes = NodeKubernetes(settings)
        if handoff is not None:
            await run_once("Kubernetes", kubernetes.prepare)
            await _prepare_takeover(settings, config, spawner)
            # Report that this process is ready, and wait until the old one has paused.
            inherited = await handoff.request_sockets(settings)
            settings = _reread_if_changed(settings, config, NodeState.of(inherited))
            recent.inherit(NodeState.of(inherited).events)
        elif not await _wait_for_usable_stores(settings, config):
            return

        # The ports come first, and are closed last. So a process that starts while this node is
        # still stopping fails there, instead of taking itself for a second node without a folder.
        listening = ListeningSockets(settings, inherited)
        stack.callback(listening.close)
        directory = open_directory(settings, config.path, directory_in(inherited))
        stack.callback(directory.close)
        reactor = stack.enter_context(contextlib.closing(Reactor()))
        with trio.open_signal_receiver(*SIGNALS) as signals:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, BLOCKED_AT_START)
            supervision = Supervision(signals)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(reactor.run)
                processes = workers_wanted(settings) + 1
                nursery.start_soon(keep_running, "memory upkeep", manage_memory, processes)
                await nursery.start(partial(supervision.run, is_first=handoff is None))
                parts = ProcessParts(
                    serve_operators=partial(serve_operators, on_ready=on_ready),
                    handoff=handoff,
                    directory=directory,
                    listening=listening,
                    reactor=reactor,
                    supervision=supervision,
                    nursery=nursery,
                    upgrader=Upgrader(),
                    worker_spawner=spawner,
                    config=config,
                    kubernetes=kubernetes,
                    state=NodeState.of(inherited),
                    redis_clients=() if handoff is None else handoff.redis_clients,
                )
                # These tasks end as soon as this process no longer is the node.
                async with trio.open_nursery() as node_tasks:
                    is_handing_over = partial(_is_handing_over, parts)
                    node_tasks.start_soon(keep_running, "watchdog", feed_watchdog, is_handing_over)
                    node_tasks.start_soon(keep_running, "Kubernetes", kubernetes.run)
                    # If files that the settings name may be replaced without a reload, the settings
                    # get copies of their contents.
                    successor, lingers = await _run_nodes(with_snapshots_if_needed(settings), parts)
                    node_tasks.cancel_scope.cancel()
                await _wind_down(parts, successor, lingers=lingers)
                nursery.cancel_scope.cancel()
            if successor is not None:
                # The supervisor, such as a shell or a container, still watches this PID. So close
                # everything, and become a small program that lasts as long as the node does.
                await stack.aclose()
                successor.exec_stand_in()


def _is_handing_over(parts: ProcessParts) -> bool:
    """Return whether a new process is taking over, or has failed and this one has yet to resume."""
    is_paused = parts.serving is not None and parts.serving.handover.is_paused
    return is_paused or parts.upgrader.successor is not None


async def _wait_for_usable_stores(settings: Settings, config: ConfigFile) -> bool:
    """Replace damaged stores if the cluster can restore them; return False if told to stop."""
    node = settings.node
    # If the node has to wait for its peers, it uses the time to copy its program files.
    on_wait = partial(try_to_copy_program, kept_program.complete)
    if settings.cluster is None or on_unusable_at_start(settings, config.path) is not None:
        return True
    if (directory := directory_of_last_run(settings, config.path)) is None:
        return True
    cluster = ClusterOptions.of(settings.cluster)
    return await replace_damaged_stores(node.name, cluster, directory, on_wait)


async def _prepare_takeover(settings: Settings, config: ConfigFile, spawner: WorkerSpawner) -> None:
    """Do the slow parts of a start while the previous process still serves."""
    refuse_upgrade_without_folder(settings, config.path)
    if workers_wanted(settings):
        await spawner.load()
    _preload_modules(settings)
    await run_once("warm-up", warm_up)


def _preload_modules(settings: Settings) -> None:
    """Import the modules that a `Node` loads on demand, before clients have to wait for that."""
    cluster = settings.cluster
    if cluster is not None:
        import meshlb.node.values
    if settings.redis is not None:
        import meshlb.node.redis.pubsub_wiring
        import meshlb.redis.clients.server
    if cluster is not None and not cluster.witness:
        import meshlb.node.config.pushing
        import meshlb.node.config.rotations  # noqa: F401 - imported only to have it loaded
    if cluster is None or not cluster.witness:
        import_modules(MONITORING_MODULES + ADMIN_API_MODULES)
        for _ in generate_constructors():  # This generates the `__init__` methods of dataclasses.
            pass


def _reread_if_changed(settings: Settings, config: ConfigFile, state: NodeState) -> Settings:
    """Read the configuration again if it has changed since this process was started.

    Otherwise the upgrade would undo a reload or a push that the previous process has confirmed.

    Raises:
        HandOverError: this process cannot use the new configuration.
    """
    if not state.was_reloaded and config.digest_on_disk() == config.digest:
        return settings
    try:
        latest = config.load()
        faults = [str(change) for change in differences(settings, latest) if change.needs_restart]
    except ConfigError as error:
        faults = list(error.faults)
    if faults:
        raise HandOverError(
            f"the configuration has changed during the upgrade ({'; '.join(faults)});"
            " check it, and upgrade again"
        )
    config.mark_applied()
    return latest


async def _run_nodes(
    settings: Settings, parts: ProcessParts
) -> tuple[SuccessorProcess | None, bool]:
    """Run one `Node` after another, until the node has stopped or continues in another process.

    Returns:
        The new process if this one has to stand in for it towards the supervisor, else None;
        and whether it was upgraded, and so keeps the connections that could not move.
    """
    if settings.node.on_unusable_store is None:
        parts.nursery.start_soon(
            keep_running, "store upkeep", watch_unusable_stores, parts.directory
        )
    while True:
        cluster = settings.cluster
        store = open_pins(
            parts.directory.path,
            Owner(cluster.name if cluster is not None else "", settings.node.name),
            on_unusable=parts.directory.on_unusable,
        )
        try:
            if parts.directory.on_unusable == "empty":
                set_damaged_files_aside(parts.directory.path, cluster.name if cluster else None)
            node = Node(settings, store, parts)
            try:
                store.allow_journal()
                successor = await Phases(node).run()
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

        signal_message, signal_channel = parts.supervision.begin_handover()
        if await _hand_over(successor, signal_message, settings, parts):
            signal_message.close()
            next_process = await parts.supervision.finish_handover(
                successor.program, signal_channel
            )
            return next_process, True
        # The upgrade has failed, so join the cluster again with a new `Node`.
        parts.supervision.abort_handover()


async def _wind_down(
    parts: ProcessParts, next_process: SuccessorProcess | None, *, lingers: bool
) -> None:
    """After an upgrade, finish the remaining connections, and leave signals to the new process."""
    if lingers:
        await run_once("earlier process", _linger, parts, next_process)
    if next_process is not None:
        await parts.supervision.leave_signals_to(next_process)


async def _linger(parts: ProcessParts, next_process: SuccessorProcess | None) -> None:
    """Serve the connections that could not move until they end, or leave that to the workers."""
    assert parts.serving is not None
    # Forget the new process: its exit status is for the process that the supervisor watches.
    parts.upgrader.successor = None
    earlier_process = await parts.serving.handover.linger()
    if earlier_process is None:
        return
    stop = partial(earlier_process.stop, parts.serving.plane.settings.node.shutdown_timeout_s)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_running, "signals", parts.supervision.linger, next_process, stop)
        await earlier_process.linger()
        nursery.cancel_scope.cancel()


async def _hand_over(
    successor: Successor, signal_message: FdMessage, settings: Settings, parts: ProcessParts
) -> bool:
    """Give the node's sockets, state and clients to the new process; return False if that fails.

    `signal_message` carries the socket on which that process receives forwarded signals.
    """
    assert parts.serving is not None
    timeout_s = settings.node.shutdown_timeout_s
    try:
        await successor.take_over(
            parts.serving,
            parts.listening,
            parts.directory,
            [signal_message, redis_message(parts.redis_clients)],
            state=parts.state,
            timeout_s=timeout_s,
        )
    except UpgradeError as error:
        parts.upgrader.record_failure(str(error), error.faults)
        if successor.has_served:
            parts.redis_clients = disconnect_subscribers(parts.redis_clients)
        return False
    for sock, _ in parts.redis_clients:
        sock.close()
    parts.listening.hand_over()
    log.info("a new process has taken over this node", pid=successor.pid)
    return True
