"""The scenario `machine`: a whole machine is lost, and its floating addresses answer elsewhere.

The drill takes the floating addresses and one pool from a configuration file, starts nodes with
stub backends (*stand-ins*), and cuts one node off. The nodes run in network namespaces
(`meshlb.testbed.machines`), so the drill can use a live cluster's addresses without reaching it.
"""

import contextlib
import json
import secrets
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import httpx
import trio

from meshlb.cli.client import AdminClient
from meshlb.cli.drill.options import DrillOptions
from meshlb.cli.drill.scenarios import Drill, DrillOutcome
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.config import Settings, load
from meshlb.config.schema import PoolSettings
from meshlb.errors import ConfigError
from meshlb.model import Address, StickyBy
from meshlb.net.addresses.namespaces import isolate
from meshlb.records import dataclass
from meshlb.testbed.machines import MOVE_S, SAMPLE, DrillMachines, MachinesError, Network

BACKENDS_MAX: Final = 16
"""The most backends that get a stand-in; more would only take longer."""

BACKEND_HEADER: Final = "X-Backend"
HEAD_BYTES_MAX: Final = 65_536
"""The longest request head that a stand-in reads; beyond it, it closes the connection."""


@dataclass(frozen=True, slots=True)
class DrilledConfig:
    """The part of a configuration that the drill tests."""

    pool: str
    addresses: Sequence[Network]
    backends: Sequence[str]
    sticky: Mapping[str, str]
    """The pool's sticky rule, such as `{"by": "cookie"}`."""
    remarks: Sequence[str] = ()
    """Notes on how the test differs from the configuration."""


def read(path: Path, pool: str | None) -> DrilledConfig:
    """Return the part of a configuration file to test.

    Raises:
        NodeRefusedError: it cannot be used, or has several pools and `pool` names none of them.
    """
    try:
        settings = load(path)
    except ConfigError as error:
        raise NodeRefusedError(f"{path}: {error.faults[0]}") from None
    name, chosen = _pool(settings, pool)
    remarks = []
    addresses: Sequence[Network] = () if settings.cluster is None else settings.cluster.addresses
    if not addresses:
        addresses = SAMPLE
        remarks.append("cluster.addresses is not set: the drill uses three sample addresses")
    backends = [str(backend.name) for backend in chosen.backends[:BACKENDS_MAX]]
    sticky = {"by": "cookie"}
    whole = (
        it for it in chosen.sticky if not (it.regex or it.learn) and it.key_name.lower() != "host"
    )
    rule = next((rule for rule in whole if rule.by in _KNOWN), None)
    if rule is None:
        remarks.append(
            f"the drill pins the sessions of pool {name} by a cookie, unlike its configuration"
        )
    else:
        sticky = {"by": rule.by.value, **({"name": rule.name} if rule.name else {})}
    return DrilledConfig(name, addresses, backends or ["s1", "s2"], sticky, remarks)


_KNOWN: Final = (StickyBy.COOKIE, StickyBy.APP_COOKIE, StickyBy.HEADER)
"""The kinds of session keys that the clients of a drill can send."""


def _pool(settings: Settings, name: str | None) -> tuple[str, PoolSettings]:
    known = {str(each): pool for each, pool in settings.pools.items()}
    if name is None and len(known) == 1:
        (name,) = known
    if name not in known:
        raise NodeRefusedError(
            f"name a pool with --pool: {', '.join(known) or 'the file has none'}"
        )
    return name, known[name]


def conduct(trial: DrilledConfig, plan: "partial[DrillOptions]") -> DrillOutcome:
    """Run the drill.

    `plan` has the options of the command line, and lacks those that describe the machines.

    Raises:
        NodeRefusedError: the network namespaces cannot be set up here.
    """
    try:
        isolate()
    except OSError as error:
        raise NodeRefusedError(
            f"cannot create a network namespace: {error.strerror}. Run the drill as root, or"
            " allow unprivileged user namespaces; a container needs CAP_SYS_ADMIN"
        ) from None
    with tempfile.TemporaryDirectory(prefix="meshlb-drill-") as folder:
        try:
            return trio.run(_run, trial, Path(folder), plan)
        except MachinesError as error:
            raise NodeRefusedError(str(error)) from None


async def _run(trial: DrilledConfig, folder: Path, plan: "partial[DrillOptions]") -> DrillOutcome:
    machines = DrillMachines(folder, trial.addresses)
    async with trio.open_nursery() as nursery:
        tables = [await _pool_with_stand_ins(nursery, trial, machines.address)]
        try:
            await machines.start(f'pool = "{trial.pool}"', "\n".join(tables))
            outcome = await _drill(trial, machines, plan)
        except MachinesError as error:
            outcome = DrillOutcome([], str(error))
        finally:
            machines.stop()
            nursery.cancel_scope.cancel()
    return outcome


async def _drill(
    trial: DrilledConfig, machines: DrillMachines, plan: "partial[DrillOptions]"
) -> DrillOutcome:
    holders = await machines.holders(machines.machines)
    lost = next(m for m in machines.machines if m.node.name == holders[machines.addresses[0]])
    silent_s: dict[str, float | None] = {}

    async def disruption() -> None:
        drill.recorder.begin_fault(trio.current_time())
        machines.lose(lost)
        theirs = [address for address, name in holders.items() if name == lost.node.name]
        silent_s.update(await machines.silent_s(theirs))
        await trio.sleep(options.hold_s)
        drill.recorder.end_fault(trio.current_time())
        machines.bring_back(lost)
        await trio.sleep(options.round_s)

    by = trial.sticky["by"]
    name = trial.sticky.get("name", "")
    urls = [httpx.URL(f"http://{Address(address, 80)}/") for address in machines.addresses]
    options = plan(
        scenario="machine",
        pools=[trial.pool],
        urls=urls,
        addresses=urls,
        backend_header=BACKEND_HEADER,
        header=name if by == StickyBy.HEADER else "",
        cookie=name if by == StickyBy.APP_COOKIE else "",
    )
    # The lost node sees all backends as down, which must not excuse a session that moves.
    clients = [AdminClient(f"unix:{m.admin}", token=None) for m in machines.machines if m != lost]
    drill = Drill([options], clients, disruption=disruption)
    outcome = await drill.run()
    away = [address for address, waited_s in silent_s.items() if waited_s is None]
    if away:
        problem = f"{', '.join(away)} did not answer again within {MOVE_S:g} s"
        return replace(outcome, problem=problem)
    rounded_s = {address: round(waited_s or 0.0, 1) for address, waited_s in silent_s.items()}
    reports = [replace(report, addresses_silent_s=rounded_s) for report in outcome.reports]
    return replace(outcome, reports=reports)


# The backends ------------------------------------------------------------------------------


async def _pool_with_stand_ins(nursery: trio.Nursery, trial: DrilledConfig, host: str) -> str:
    """Start a stand-in for each backend; return the pool's table as TOML."""
    rule = ", ".join(f"{option} = {json.dumps(value)}" for option, value in trial.sticky.items())
    lines = [f"[pool.{trial.pool}]", f"sticky = [{{ {rule} }}]"]
    lines += [f"[pool.{trial.pool}.health]", 'interval = "500ms"', "rise = 1"]
    cookie = trial.sticky["name"] if trial.sticky["by"] == StickyBy.APP_COOKIE else ""
    for name in trial.backends:
        listeners = await trio.open_tcp_listeners(0, host=host)
        port = listeners[0].socket.getsockname()[1]
        nursery.start_soon(trio.serve_listeners, partial(_stand_in, name, cookie), listeners)
        lines += [f"[[pool.{trial.pool}.backend]]", f'name = "{name}"']
        lines += [f'address = "{Address(host, port)}"']
    return "\n".join(lines)


async def _stand_in(name: str, cookie: str, stream: trio.SocketStream) -> None:
    """Answer each GET with the backend's name; set `cookie`, if given, for new clients."""
    head = b""
    with contextlib.suppress(trio.BrokenResourceError):
        async for chunk in stream:
            head += chunk
            if len(head) > HEAD_BYTES_MAX:
                return
            if not head.endswith(b"\r\n\r\n"):
                continue
            lines = ["HTTP/1.1 200 OK", f"{BACKEND_HEADER}: {name}", "Content-Length: 0"]
            if cookie and f"{cookie}=".encode() not in head:
                lines.append(f"Set-Cookie: {cookie}={secrets.token_hex(8)}")
            await stream.send_all("\r\n".join([*lines, "", ""]).encode())
            head = b""
