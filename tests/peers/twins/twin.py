"""One of the two nodes: its addresses, its file, and what its admin API shows."""

import asyncio
import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from tests.peers.harness.child import PATIENCE_S, PYTHON, end_successors
from tests.peers.harness.mesh import Node, Plan
from tests.peers.harness.ports import free_port
from tests.peers.twins.http1 import Body, body_pieces, read_head, written_head

LOOK_S = 0.05
"""The pause between two looks at what is waited for."""

INCOMPARABLE = re.compile(
    "|".join(
        [
            r"status (config\.digest|workers\.\d+\.(connections|tunnels))",
            r"status (pid|pins|uptime_s|config\.loaded_at|workers\.\d+\.pid)",
            r"status findings\..*|pool .*\.for_s",
            r"pool .*\.(order\.at|median_s|p95_s)",
            r"(pool|listener) .*\bclients(\..*)?",  # They are sampled every two seconds.
            r"pool .*\bsessions\..*",  # Their period begins again with each process.
            r"metric (process_|python_|meshlb_loop_lag|\w+_created\b|\w+_seconds_(bucket|sum)).*",
            r"metric meshlb_worker_process_.*",
            r"metric meshlb_finding\{.*",
            r'metric meshlb_outcomes_total.*(listener="\[|reason="(still_waiting|gave_up)").*',
            r'metric meshlb_outcomes_total.*reason="(client_left|body_stalled|unanswered)".*',
            r'metric meshlb_(backend_connects_total|connections\{kind="upstream"\})',
            r'metric meshlb_values_seconds_count\{kind="read"\}',
            r"metric meshlb_(client_wait_seconds_count|clients_waiting|clients_shed_total).*",
        ]
    )
)
"""What differs between any two nodes: times, processes, which worker has accepted a client, whether
an idle backend connection has expired, how often a blocked Redis client has read its key, and which
clients had to wait for the CPU."""

COUNTED_LATE = ("metric meshlb_relayed_bytes_total", "metric meshlb_tunnel_bytes_total")
"""What is exact only once all tunnels have ended."""


@dataclass(frozen=True, kw_only=True)
class Program:
    """How a twin is started."""

    python: str = PYTHON
    environment: Mapping[str, str] = field(default_factory=dict)
    source: Path | None = None
    """The folder with its package `meshlb`, if that is not the installed one."""


@cache
def port(purpose: str) -> int:
    """Return the port for a purpose. All stories of both twins use it, at their own addresses."""
    return free_port()


class Twin:
    """A node without peers, whose listeners and backends are in the network `127.NUMBER.0.0/16`.

    Attributes:
        tables: returns its listeners and pools.
        pid: the process that is the node now.
        edition: the number that the listener `edition` answers with, as the file has it.
        padding: a number in settings that have no effect on any story.
    """

    def __init__(self, number: int, folder: Path, program: Program, plan: Plan) -> None:
        self.network = f"127.{number}"
        self.host = f"{self.network}.0.1"
        self.node = Node("lb-1", folder)
        self.node.run_by(program.python)
        self.node.set_environment(**program.environment)
        self.tables: Callable[[], str] = str
        self.pid = self.edition = self.padding = 0
        self._plan = plan
        folder.mkdir()
        if program.source is not None:
            self.node.cwd = program.source
        elif program.python != PYTHON:
            self.node.cwd = folder  # In the repository it would import this checkout's meshlb.

    def write_config(self, more: str = "") -> None:
        self.node.write_config(self._plan, [])
        with self.node.config.open("a") as file:
            file.write(f"""
[redis]
bind = "{self.host}:{port("redis")}"

[[listener]]
name = "edition"
bind = "{self.host}:{port("listener")}"
routes = [{{ answer = {{ text = "{self.edition}" }} }}]
{self.tables()}
{more}
""")

    async def start(self) -> None:
        self.write_config()
        self.node.start()
        self.pid = self.node.pid
        while not await asyncio.to_thread(lambda: self.node.is_ready):  # noqa: ASYNC110 - polls
            await asyncio.sleep(LOOK_S)

    def kill(self) -> None:
        self.node.kill()
        end_successors(self.node.folder)

    async def ask(self, path: str, method: str = "GET", body: object = None) -> tuple[int, Any]:
        """Ask the admin API, and ask again if the process that had the connection has ended."""
        at = self.node.admin_port
        async with asyncio.timeout(PATIENCE_S):
            while True:
                try:
                    status, text = await _fetch("127.0.0.1", at, method, path, body)
                except EOFError, ConnectionResetError:
                    await asyncio.sleep(LOOK_S)
                else:
                    return status, json.loads(text) if text.startswith("{") else text

    async def until(self, path: str, holds: Callable[[Any], object]) -> Any:
        """Return the first answer of the admin API that meets a condition."""
        while not holds(answer := (await self.ask(path))[1]):  # noqa: ASYNC110 - polls
            await asyncio.sleep(4 * LOOK_S)
        return answer

    async def view(self) -> dict[str, object]:
        """Return all that operators see, as one value for each name."""
        seen: dict[str, object] = {"/readyz": (await self.ask("/readyz"))[0]}
        seen |= _flat("status ", (await self.ask("/v1/status"))[1])
        for pool in (await self.ask("/v1/pools"))[1]["pools"]:
            pool["backends"] = {backend["name"]: backend for backend in pool["backends"]}
            seen |= _flat(f"pool {pool['name']} ", pool)
        return await self.metrics() | {
            name: value.replace(f"{self.network}.", "127.x.") if isinstance(value, str) else value
            for name, value in seen.items()
            if not INCOMPARABLE.fullmatch(name)
        }

    async def metrics(self) -> dict[str, float]:
        """Return the part of `view` that comes from the metrics."""
        lines = (await self.ask("/metrics"))[1].splitlines()
        samples = (f"metric {line}".rpartition(" ") for line in lines if not line.startswith("#"))
        return {
            name: float(value)
            for name, _, value in samples
            if float(value) and not INCOMPARABLE.fullmatch(name)
        }

    async def edition_in_force(self) -> int:
        return int((await _fetch(self.host, port("listener"), "GET", "/", None))[1])


async def _fetch(host: str, at: int, method: str, path: str, body: object) -> tuple[int, str]:
    content = b"" if body is None else json.dumps(body).encode()
    fields = [("host", f"{host}:{at}"), ("content-length", str(len(content)))]
    fields += [("content-type", "application/json"), ("connection", "close")]
    reader, writer = await asyncio.open_connection(host, at)
    try:
        writer.write(written_head(f"{method} {path} HTTP/1.1", fields) + content)
        head = await read_head(reader)
        return int(head.start), (await Body(body_pieces(reader, head)).rest()).decode()
    finally:
        writer.close()


def _flat(prefix: str, value: Any) -> Iterator[tuple[str, object]]:
    for key, each in value.items() if isinstance(value, dict) else enumerate(value):
        if isinstance(each, dict | list):
            yield from _flat(f"{prefix}{key}.", each)
        else:
            yield f"{prefix}{key}", each
