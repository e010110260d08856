"""What a cluster costs as it grows: a new key, idle nodes, probes, and the news of a crash.

    --nodes 3 12 24 --simulated 128 --seconds N

All real nodes share this machine, so the figures are counts and CPU time, apart from the crash.
Every option is at its default. 128 simulated nodes take four minutes; `--simulated 0` skips them.
"""

import re
import socket
import statistics
import subprocess
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from rich.console import Console
from rich.table import Table

from meshlb.core.membership.timings import LAN
from tests.bench.crash import known_after_s
from tests.bench.frame import ending, origins
from tests.bench.load import answers_to, wrk_command
from tests.bench.usage import Scheduling
from tests.peers.harness.mesh import HEADER, Mesh, Node, Plan, new_secret
from tests.sim.membership import crash_trials, quiet_run
from tests.sim.mesh.plan import Step, draw_plan
from tests.sim.mesh.quiet import quiet
from tests.sim.mesh.trial import Trial
from tests.sim.network import UNIMPAIRED

KEYS_PER_S = 100
"""New keys in the whole cluster: few enough for 24 nodes on two cores."""

CONNECTIONS = 32
"""Clients of each node at full load."""

SETTLE_S = 5.0
CRASHES = 3

KEY_CPU = "CPU of all nodes for a new key (ms)"
KEY_FRAMES = "frames that replicate a new key"
IDLE_CPU = "CPU of an idle node (% of a core)"
IDLE_DATAGRAMS = "datagrams that an idle node sends a second"
IDLE_BYTES = "bytes that an idle node sends a second on its streams"
PROBES = "probes that a backend gets a second"
CRASH = "time until all know of a crash (s)"

Figures = dict[str, float]


def bench(
    root: Path, nodes: tuple[int, ...] = (3, 12, 24), simulated: int = 128, seconds: int = 10
) -> None:
    columns = {f"{size} nodes": real(root / str(size), size, seconds) for size in nodes}
    if simulated:
        columns[f"{simulated} simulated"] = in_simulator(simulated)
    table = Table("measure", *columns)
    for row in (KEY_CPU, KEY_FRAMES, IDLE_CPU, IDLE_DATAGRAMS, IDLE_BYTES, PROBES, CRASH):
        table.add_row(row, *(f"{of[row]:,.2f}" if row in of else "–" for of in columns.values()))
    Console(width=120).print(table)


def real(folder: Path, size: int, seconds: int) -> Figures:
    (origin,) = origins(folder, 1, core=None)
    with socket.create_server(("127.0.0.1", 0), backlog=4_096) as probed:

        def tables(node: Node) -> str:
            return f"""
[[listener]]
name = "web"
bind = "127.0.0.1:{node.port}"
routes = [{{ path = "/probed/", pool = "probed" }}, {{ pool = "app" }}]
[pool.app]
sticky = [{HEADER}]
backend = [{{ name = "s1", address = "127.0.0.1:{origin.port}" }}]
[pool.probed]
health = {{ step = [{{ send = "?" }}] }}  # The default probe could not be counted.
backend = [{{ name = "p1", address = "127.0.0.1:{probed.getsockname()[1]}" }}]
"""

        mesh = Mesh(folder, Plan(tables=tables, secret=new_secret()), size=size)
        with ending([origin, *mesh.nodes]):
            mesh.start()
            time.sleep(SETTLE_S)
            figures = idle(mesh.nodes, probed, seconds)
            victim, *others = mesh.nodes
            victim.kill()
            figures[CRASH] = known_after_s(victim, others)
            mesh.start_again([victim])
            return figures | new_keys(mesh.nodes, seconds)


def idle(nodes: list[Node], probed: socket.socket, seconds: int) -> Figures:
    def counts() -> list[float]:
        return [time.monotonic(), cpu_s(nodes), stream_bytes(nodes)]

    began_at, datagrams = time.monotonic(), total(nodes, "meshlb_mesh_datagrams", kind="sent")
    asked_s = time.monotonic() - began_at
    accept_all(probed)
    before = counts()
    time.sleep(seconds)
    passed_s, spent_s, sent = (now - then for now, then in zip(counts(), before, strict=True))
    probes = accept_all(probed)
    datagrams = total(nodes, "meshlb_mesh_datagrams", kind="sent") - datagrams
    return {
        IDLE_CPU: 100 * spent_s / passed_s / len(nodes),
        IDLE_DATAGRAMS: datagrams / (passed_s + asked_s) / len(nodes),
        IDLE_BYTES: sent / passed_s / len(nodes),
        PROBES: probes / passed_s,
    }


def new_keys(nodes: list[Node], seconds: int) -> Figures:
    """Count frames at `KEYS_PER_S`, and CPU time at full load, including that of the request."""

    def send(prefix: str, *, connections: int, pause_ms: int, seconds: int) -> int:
        load = partial(wrk_command, connections=connections, seconds=seconds)
        commands = [load(n.port, "keys.lua", f"{prefix}-{n.name}-", pause_ms, 0) for n in nodes]
        return answers_to(commands, nodes).count

    frames = total(nodes, "meshlb_mesh_deltas", direction="sent")
    pins = nodes[0].status()["pins"]
    send("paced", connections=1, pause_ms=1_000 * len(nodes) // KEYS_PER_S, seconds=3)
    frames = total(nodes, "meshlb_mesh_deltas", direction="sent") - frames
    pins = nodes[0].status()["pins"] - pins
    before_s = cpu_s(nodes)
    keys = send("full", connections=CONNECTIONS, pause_ms=0, seconds=seconds)
    return {KEY_CPU: 1e3 * (cpu_s(nodes) - before_s) / keys, KEY_FRAMES: frames / pins}


def total(nodes: list[Node], counter: str, **labels: str) -> float:
    return sum(node.metric(f"{counter}_total", **labels) for node in nodes)


def cpu_s(nodes: list[Node]) -> float:
    return sum(Scheduling.of(node).running_s for node in nodes)


def stream_bytes(nodes: list[Node]) -> int:
    """Return the bytes that both ends of all streams between these nodes have sent."""
    ports = " or ".join(f"sport = :{node.cluster_port}" for node in nodes)
    listed = subprocess.run(["ss", "-Htin", ports], capture_output=True, text=True, check=True)
    return sum(map(int, re.findall(r"bytes_(?:sent|received):(\d+)", listed.stdout)))


def accept_all(server: socket.socket) -> int:
    """Return the number of connections since the last call."""
    count = 0
    server.setblocking(False)
    with suppress(BlockingIOError):
        while True:
            server.accept()[0].close()
            count += 1
    return count


def in_simulator(size: int) -> Figures:
    conditions = {"nodes": size, "seed": 1, "impairment": UNIMPAIRED, "timings": LAN}
    idling = quiet_run(duration_s=10.0, **conditions)
    crashes = crash_trials(trials=CRASHES, hang=False, **conditions)
    return {
        KEY_FRAMES: simulated_frames(size),
        IDLE_DATAGRAMS: idling.sent_datagrams_per_s,
        CRASH: statistics.median(crashes.detected_s),
    }


def simulated_frames(size: int) -> float:
    """Return the frames for each new key among whole nodes, at `KEYS_PER_S`."""
    plan = replace(draw_plan(3, nodes=size), profile="lan", ttl_s=1_200.0, faults=(), steps=())
    with quiet():
        trial = Trial(replace(plan, is_coded=False, log_entries_max=65_536))
        trial.world.steps_max = 100_000_000
        trial.mesh.start_all()
        trial.world.run(3 * SETTLE_S)
        processes = trial.mesh.processes()
        before = sum(process.counters.deltas_sent for process in processes)
        for key in range(KEYS_PER_S):
            at = trial.world.now + key / KEYS_PER_S
            trial.plan_step(Step(at, "request", processes[key % size].name, key))
        trial.world.run(trial.world.now + 2.0)
    assert all(len(process.store) == KEYS_PER_S for process in processes)
    return (sum(process.counters.deltas_sent for process in processes) - before) / KEYS_PER_S
