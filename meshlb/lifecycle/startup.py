"""Starts the monitoring and the admin API of a node, once its clients are served.

Importing them takes longer than importing everything that clients need. Admin requests that arrive
earlier wait in the socket's backlog. Before that, the node completes its private copy of the
program files (`kept_program`), so that a node whose API answers no longer needs the installed
files.
"""

import contextlib
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib import import_module
from typing import Final

import structlog
import trio
lazy from starlette.types import Receive, Scope, Send

from meshlb.files import kept_program
from meshlb.files.disk_threads import in_own_thread
from meshlb.lifecycle.wiring import Node
from meshlb.monitoring.history_files import WEBHOOK_FILE, HistoryFile
from meshlb.net.containment import Contained, keep_running, run_once
from meshlb.net.sockets.tcp import describe
from meshlb.node.garbage_collector import freeze_gc
lazy from meshlb.admin.api import build_app
lazy from meshlb.admin.commands.backup import BackupParts
lazy from meshlb.admin.parts import AdminParts
lazy from meshlb.admin.probes_only import probe_response
lazy from meshlb.admin.serve import serve
lazy from meshlb.lifecycle.monitoring_wiring import build_monitor
lazy from meshlb.monitoring.facts.member_parts import MemberParts
lazy from meshlb.monitoring.monitor import Monitor
lazy from meshlb.monitoring.rules.all_rules import RULES

# The modules that are imported late.
RULE_MODULES: Final = ("meshlb.monitoring.rules.all_rules", "meshlb.monitoring.facts.member_parts")
MONITORING_MODULES: Final = ("meshlb.lifecycle.monitoring_wiring",)
REDIS_MONITORING_MODULES: Final = ("meshlb.monitoring.facts.redis_limits",)
ADMIN_API_MODULES: Final = ("meshlb.admin.serve", "meshlb.admin.api")

SWITCH_INTERVAL_S: Final = 0.0005
"""Python's thread switch interval during an import: how long clients wait before the importing
thread is asked to release the interpreter lock.
"""

IMPORT_RETRY_S: Final = 1.0
"""The pause after the admin API could not be imported."""

IMPORT_DELAY_S_MAX: Final = 0.2
"""How long importing the admin API is put off while clients are not served yet, so that it does not
compete for the CPU."""

WITNESS_CHECK_EVERY_S: Final = 10.0
"""How often a witness without monitoring looks for something to report."""

log = structlog.get_logger()


async def serve_operators(node: Node, on_ready: Callable[[AdminParts], None] | None) -> None:
    """Monitor the node and serve its admin API until cancelled.

    `on_ready` is called once both clients and the API are served.

    A witness should stay small, so at first it imports only the monitoring's rules. It loads the
    monitoring when a rule finds a problem, and both the monitoring and the API at the first
    request.
    """
    is_witness = node.settings.cluster is not None and node.settings.cluster.witness
    with trio.move_on_after(IMPORT_DELAY_S_MAX):
        await node.stage.serving_started.wait()
    with Contained("copy of the program"):
        await in_own_thread(partial(try_to_copy_program, kept_program.complete))
    if is_witness:
        await run_once("findings", _wait_until_needed, node)
    async with trio.open_nursery() as nursery:
        api = _AdminApi(node, nursery, waits_for_request=is_witness)
        await nursery.start(keep_running, "start of monitoring", api.build)
        if not api.is_built.is_set():
            # The first attempt has failed. It is repeated; meanwhile, report that to operators.
            with Contained("findings"):
                node.cluster_findings.report_failure()
        await nursery.start(keep_running, "admin API", api.serve)
        if on_ready is not None:
            await api.is_built.wait()
            await node.stage.serving_started.wait()
            on_ready(api.parts)


class _AdminApi:
    """The admin API of a node, which answers only health probes until `build` has succeeded."""

    def __init__(self, node: Node, nursery: trio.Nursery, *, waits_for_request: bool) -> None:
        self._node = node
        self._nursery = nursery
        self._waits_for_request = waits_for_request
        self._monitor: Monitor | None = None
        self.is_built = trio.Event()

    async def build(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Start the monitoring unless it is running already, and build the API's routes."""
        node = self._node
        if self._monitor is None:
            self._monitor = await _start_monitoring(node, self._nursery)
        if self._waits_for_request:
            await trio.lowlevel.wait_readable(node.parts.listening.admin.sock)
        await _import_in_thread(ADMIN_API_MODULES)
        # Exempt what was just imported from garbage collection, as it lives as long as the node.
        freeze_gc()
        self.parts = _admin_parts(node, self._monitor)
        self._app = build_app(self.parts)
        self._nursery.start_soon(keep_running, "confirmations", self.parts.confirmations.run)
        self.is_built.set()
        task_status.started()

    async def serve(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Accept requests until cancelled."""
        node = self._node
        # The server accepts the requests from now on, so a repeated `build` must not wait for one.
        self._waits_for_request = False
        await serve(
            node.settings.admin,
            self._handle_request,
            tls=lambda: node.reloader.credentials.admin_tls,
            door=node.parts.listening.admin,
            token=lambda: node.reloader.credentials.admin_token,
            named_tokens=lambda: node.reloader.credentials.named_tokens,
            task_status=task_status,
        )

    async def _handle_request(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request to the API; until that is built, answer only health probes."""
        if self.is_built.is_set():
            await self._app(scope, receive, send)
        else:
            why_not_ready = self._node.readiness.explain() or self._node.readiness.why_unfit()
            await probe_response(scope["path"], why_not_ready)(scope, receive, send)


async def _wait_until_needed(witness: Node) -> None:
    """Return once the admin API has a request, or the witness has something to report."""
    await _import_in_thread(RULE_MODULES)
    while True:
        with trio.move_on_after(WITNESS_CHECK_EVERY_S):
            await trio.lowlevel.wait_readable(witness.parts.listening.admin.sock)
            return
        member = _member_parts(witness)
        if any(rule.wakes_witness(member) for rule in RULES):
            return


def _member_parts(node: Node) -> MemberParts:
    return MemberParts(
        mesh=node.mesh,
        voting=node.voting,
        reloader=node.reloader,
        upgrader=node.parts.upgrader,
        certificate_watch=node.certificate_watch,
        absent=node.absent_addresses,
        directory=node.parts.directory,
    )


async def _start_monitoring(node: Node, nursery: trio.Nursery) -> Monitor:
    await _import_in_thread(MONITORING_MODULES)
    if node.settings.redis is not None:
        await _import_in_thread(REDIS_MONITORING_MODULES)
    freeze_gc()
    file = HistoryFile(node.parts.directory.path / WEBHOOK_FILE)
    monitor = build_monitor(node, _member_parts(node), file, await in_own_thread(file.load))
    nursery.start_soon(keep_running, "monitoring", monitor.run)
    return monitor


def _admin_parts(node: Node, monitor: Monitor) -> AdminParts:
    return AdminParts(
        monitor,
        BackupParts(node.mesh, node.store, node.ports, node.voting, node.hash_key),
        blocks=node.blocks,
        wall_clocks=node.wall_clocks,
        programs=node.releases,
        move_reports=node.move_reports,
        rebalancer=node.rebalancer,
        upgrades_on_request=node.upgrades_on_request,
        upgrade=node.upgrade_start.upgrade,
        leave=node.stage.leave,
    )


async def _import_in_thread(modules: Sequence[str]) -> None:
    """Import modules in a thread, so that clients are served meanwhile; retry on `OSError`."""
    while True:
        try:
            await in_own_thread(partial(import_modules, modules))
            break
        except OSError as error:  # No descriptor is free to read a module.
            log.error("cannot load the admin API; retrying", reason=describe(error))
            await trio.sleep(IMPORT_RETRY_S)


def import_modules(modules: Sequence[str]) -> None:
    """Import modules. If this is called in a thread, it lets the event loop run often."""
    with _short_switch_interval():
        for name in modules:
            import_module(name)


def try_to_copy_program(step: Callable[[], None]) -> None:
    """Run one step of making the private copy of the program files (see `kept_program`).

    If the step fails, the node runs from the installed files.
    """
    try:
        with _short_switch_interval():
            step()
    except OSError as error:
        log.warning(
            "cannot copy the program's files; restart this node after the next installation",
            reason=describe(error),
        )


@contextlib.contextmanager
def _short_switch_interval() -> Iterator[None]:
    """Make Python switch between threads more often, so that the event loop waits less."""
    usual_s = sys.getswitchinterval()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    try:
        yield
    finally:
        sys.setswitchinterval(usual_s)
