"""Runs the demo: starts all processes and clients, kills some, and finally stops everything.

All tasks run in one nursery. The processes are stopped after it has closed, whatever has ended the
demo.
"""

import math
import os
import signal
import sys
import tempfile
import time
import webbrowser
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import httpx
import trio
from rich.console import Console
from rich.live import Live
from rich.text import Text

from meshlb.demo import floating_address
from meshlb.demo.client import DemoClient, SharedByClients
from meshlb.demo.mesh_watch import MeshWatch
from meshlb.demo.ports import Ports
from meshlb.demo.stage import DemoCluster, DemoProcess, build_cluster
from meshlb.demo.story import DemoEvent, EventLog, Score
from meshlb.demo.view import DemoScreen, format_event, suggestions, summary
from meshlb.errors import MeshlbError
from meshlb.records import dataclass
from meshlb.testbed.child import Child, describe_exit
from meshlb.testbed.clients import RequestPacer
from meshlb.testbed.judgement import Outages
from meshlb.text.host_port import split_port

START_TIMEOUT_S: Final = 60.0
"""How long the cluster may take to start on a busy machine."""
POLL_S: Final = 0.2
REPORT_INTERVAL_S: Final = 5.0
"""The time between two status lines, if the terminal cannot redraw."""
FRAMES_PER_SECOND: Final = 4
RESTART_DELAY_S: Final = 8.0
"""The pause before a process that has ended is started again; shorter in a short run."""
RESTART_DELAY_S_MIN: Final = 2.0
EXIT_INTERRUPTED: Final = 130
"""The exit code if Ctrl-C came before the mesh was up, as shells report it."""
KILL_NODE_AFTER_S: Final = 15.0
"""The time into the demo at which it kills a node; a short run does so after a third."""
KILL_BACKEND_AFTER_S: Final = 30.0
"""The time into the demo at which it kills a backend; a short run does so after two thirds."""
FLOATING_ADDRESS_RUN_S_MIN: Final = 25.0
"""The length of the shortest run that has time to show the failover of a floating IP address."""
CLIENTS_PER_S: Final = 20.0
"""How many clients per second arrive at the start."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoOptions:
    """The options of the command line."""

    nodes: int
    backends: int
    clients: int
    seconds: float | None
    """How long to run; None: until Ctrl-C."""
    port: int
    kill: bool
    """Whether to kill a node, and later a backend, provided that each is not the only one."""
    no_browser: bool


def run_demo(options: DemoOptions) -> int:
    """Run the demo; return the exit code, which is 0 only if no client had an unexcused loss.

    Examples are a lost session or basket, and a change of backend that no outage explains.
    """
    console = Console(highlight=False, soft_wrap=not sys.stdout.isatty())
    with tempfile.TemporaryDirectory(prefix="meshlb-demo-") as directory, Ports() as ports:
        try:
            stage = build_cluster(
                Path(directory),
                ports,
                nodes=options.nodes,
                backends=options.backends,
                port=options.port,
            )
            return trio.run(Director(options, stage, console).run)
        except MeshlbError as error:
            print(f"meshlb: {error}", file=sys.stderr)
            return 1


class Director:
    """One run of the demo."""

    def __init__(self, options: DemoOptions, stage: DemoCluster, console: Console) -> None:
        self._options = options
        self._stage = stage
        self._console = console
        self._started_at = time.monotonic()
        self._outages = Outages()
        """The periods in which backends were out of service, which excuse a client's move."""
        self._score = Score()
        """The counters of all clients' results."""
        self._story = EventLog(lambda: time.monotonic() - self._started_at, self._on_event)
        self._is_stopping = False
        self._has_come_up = False
        """Whether the start-up has succeeded: all nodes were ready and saw each other."""
        self._startup_error = ""
        """The reason why the cluster has not come up, if it has not."""

    async def run(self) -> int:
        """Run the demo from the first start to the last stop; return the exit code."""
        limits = httpx.Limits(max_connections=None, max_keepalive_connections=64)
        async with httpx.AsyncClient(trust_env=False, limits=limits) as http:
            watch = MeshWatch(self._stage.nodes, self._story, http, self._outages)
            try:
                with trio.CancelScope() as scope:
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(_cancel_on_signal, scope)
                        await self._run_scenario(nursery, watch, http)
                        scope.cancel()
                conflicts = await self._count_conflicts(watch)
            finally:
                with trio.CancelScope(shield=True):
                    await self._stop_all()

        if self._startup_error:
            print(f"meshlb: {self._startup_error}", file=sys.stderr)
            return 1
        if not self._has_come_up:
            return EXIT_INTERRUPTED
        for text in summary(self._score, title=self._title(), conflicts=conflicts):
            self._console.print(Text(text))
        no_client_connected = self._options.clients > 0 and self._score.connections == 0
        return 1 if self._score.losses or no_client_connected else 0

    async def _run_scenario(
        self, nursery: trio.Nursery, watch: MeshWatch, http: httpx.AsyncClient
    ) -> None:
        """Start the cluster and the demo's tasks; return when the time is up or start-up fails."""
        self._log_changed_ports()
        for child in self._stage.children:
            self._start(child)
        if self._console.is_terminal:
            nursery.start_soon(self._draw, watch)
        self._startup_error = await self._wait_until_up(watch)
        if self._startup_error:
            return

        self._has_come_up = True
        self._story.add("the cluster is up: every node is ready and sees every other", "good")
        for child in self._stage.children:
            nursery.start_soon(self._restart_on_exit, child)
        nursery.start_soon(watch.run)
        nursery.start_soon(self._start_clients, http)
        if self._options.kill and (self._options.seconds or math.inf) >= FLOATING_ADDRESS_RUN_S_MIN:
            nursery.start_soon(self._show_floating_address)
        if not self._console.is_terminal:
            self._console.print(suggestions(self._stage))
            nursery.start_soon(self._report, watch)
        elif not self._options.no_browser:
            nursery.start_soon(_open_browser, f"http://{self._stage.nodes[0].http}/")

        if self._options.kill:
            total_s = self._options.seconds or math.inf
            nursery.start_soon(self._kill, self._stage.nodes, min(KILL_NODE_AFTER_S, total_s / 3))
            backend_kill_s = min(KILL_BACKEND_AFTER_S, total_s * 2 / 3)
            nursery.start_soon(self._kill, self._stage.backends, backend_kill_s)
        await trio.sleep(float("inf") if self._options.seconds is None else self._options.seconds)

    def _log_changed_ports(self) -> None:
        """Log each node that did not get the port that was requested for it."""
        for number, node in enumerate(self._stage.nodes):
            requested_port = self._options.port + number
            actual_port = int(split_port(node.http)[1])
            if requested_port != actual_port:
                self._story.add(f"port {requested_port} is in use; {node.name} takes {actual_port}")

    def _start(self, child: Child) -> None:
        child.start()
        self._story.add(f"{child.name} starts, pid {child.pid}", "quiet")

    async def _wait_until_up(self, watch: MeshWatch) -> str:
        """Wait for the cluster; return "" once it is up, or the reason and the last log lines."""
        with trio.move_on_after(START_TIMEOUT_S):
            while True:
                for child in self._stage.children:
                    if not child.is_running:
                        return f"{child.name} exited during start-up\n{child.log_tail()}"
                await watch.poll()
                backends_up = [backend["state"] == "up" for backend in watch.backends.values()]
                if watch.is_cluster_up and all(backends_up):
                    return ""
                await trio.sleep(POLL_S)
        log_tails = [
            f"{node.name}: {node.child.log_tail()}"
            for node in self._stage.nodes
            if not watch.snapshots[node.name].is_ready
        ]
        return "\n".join([f"the cluster did not come up within {START_TIMEOUT_S:g} s", *log_tails])

    async def _restart_on_exit(self, child: Child) -> None:
        """Start a process again whenever it has ended, for whatever reason."""
        restart_s = RESTART_DELAY_S
        if self._options.seconds is not None:
            restart_s = max(RESTART_DELAY_S_MIN, min(RESTART_DELAY_S, self._options.seconds / 4))
        while True:
            status = await child.wait()
            self._outages.add(child.name, "gone", trio.current_time())
            self._story.add(
                f"{child.name} (pid {child.pid}) {describe_exit(status)}; back in {restart_s:g} s",
                "bad",
            )
            await trio.sleep(restart_s)
            self._start(child)

    async def _kill(self, processes: Sequence[DemoProcess], after_s: float) -> None:
        """Kill the second of these nodes or backends, if there are at least two."""
        await trio.sleep(after_s)
        if len(processes) < 2 or not processes[1].child.is_running:
            return
        victim = processes[1]
        self._story.add(
            f"the demo now kills {victim.name} (pid {victim.child.pid}) with SIGKILL; "
            "--no-kill turns this off"
        )
        victim.child.kill()

    async def _show_floating_address(self) -> None:
        """Run the subprocess that shows a floating IP's failover, and log the lines it prints."""
        # If the subprocess fails, the demo goes on.
        with tempfile.TemporaryDirectory(prefix="meshlb-demo-") as folder:
            read_fd, write_fd = os.pipe()
            process = floating_address.start(Path(folder), write_fd)
            partial_line = b""
            try:
                async with trio.lowlevel.FdStream(read_fd) as events:
                    async for chunk in events:
                        *lines, partial_line = (partial_line + chunk).split(b"\n")
                        for event in lines:
                            self._story.add(event.decode())
            finally:
                process.kill()
                process.wait()

    async def _start_clients(self, http: httpx.AsyncClient) -> None:
        shared = SharedByClients(
            nodes={node.name: node.http for node in self._stage.nodes},
            outages=self._outages,
            story=self._story,
            score=self._score,
            http=http,
        )
        pacer = RequestPacer(CLIENTS_PER_S)
        async with trio.open_nursery() as nursery:
            for number in range(1, self._options.clients + 1):
                await pacer.acquire()
                nursery.start_soon(DemoClient(f"client-{number}", shared).run)

    async def _draw(self, watch: MeshWatch) -> None:
        screen = DemoScreen(self._stage, watch, self._score, self._story, self._title)
        with Live(screen, console=self._console, screen=True, auto_refresh=False) as live:
            while True:
                live.refresh()
                await trio.sleep(1 / FRAMES_PER_SECOND)

    async def _report(self, watch: MeshWatch) -> None:
        """Log a status line at intervals, for output that is not a terminal."""
        while True:
            await trio.sleep(REPORT_INTERVAL_S)
            # A backend's pins are the sessions that the stick table binds to it.
            pins = ", ".join(
                f"{name} {backend['pins']}" for name, backend in watch.backends.items()
            )
            self._story.add(
                f"{self._score.connected} clients connected, {self._score.kept_backend} of "
                f"{self._score.reconnections} returns to their backend, {self._score.moved} moved "
                f"with cause, {len(self._score.losses)} without; pins: {pins}"
            )

    def _on_event(self, event: DemoEvent) -> None:
        # On a terminal, `_draw` shows the events.
        if not self._console.is_terminal and not self._is_stopping:
            self._console.print(format_event(event))

    async def _count_conflicts(self, watch: MeshWatch) -> int | None:
        """Return how many session keys were confirmed for two backends; None if unknown."""
        with trio.move_on_after(3.0):
            return await watch.count_conflicts()
        return None

    async def _stop_all(self) -> None:
        """Stop all processes, nodes before backends; each takes a bounded time."""
        self._is_stopping = True
        for group in (self._stage.nodes, self._stage.backends):
            async with trio.open_nursery() as nursery:
                for server in group:
                    nursery.start_soon(server.child.stop)

    def _title(self) -> str:
        counts = (
            (self._options.nodes, "node"),
            (self._options.backends, "backend"),
            (self._options.clients, "client"),
        )
        phrases = [f"{count} {noun}{'' if count == 1 else 's'}" for count, noun in counts]
        return f"meshlb demo: {', '.join(phrases)}, {time.monotonic() - self._started_at:.0f} s"


async def _cancel_on_signal(scope: trio.CancelScope) -> None:
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async for _ in signals:
            scope.cancel()
            return


async def _open_browser(url: str) -> None:
    """Open a browser if there is a desktop. Without one, a text browser would take the terminal."""
    if os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"):
        await trio.to_thread.run_sync(webbrowser.open, url)
