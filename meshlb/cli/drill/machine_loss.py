"""The drill scenario `machine`: a machine is lost, and its floating addresses must move.

A floating address is a virtual IP that a live node takes over. The drill takes these addresses and
one pool from a configuration file, starts nodes with stub backends, and cuts one node off. The
nodes run in network namespaces (`meshlb.testbed.machines`), so the drill can use the addresses of a
live cluster without disturbing it.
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
from meshlb.cli.exit_codes import FAULTY_CONFIGURATION, NodeRefusedError
from meshlb.config import Settings, load
from meshlb.config.schema import PoolSettings
from meshlb.errors import ConfigError
from meshlb.model import Address, StickyBy
from meshlb.net.addresses.namespaces import isolate
from meshlb.records import dataclass
from meshlb.testbed.machines import (
    FAILOVER_TIMEOUT_S,
    SAMPLE_ADDRESSES,
    DrillMachines,
    InterfaceAddress,
    MachinesError,
)

BACKENDS_MAX: Final = 16
"""The most backends that get a stub; more would only take longer."""

BACKEND_HEADER: Final = "X-Backend"
"""The response header in which a stub gives its backend's name."""
HEAD_BYTES_MAX: Final = 65_536
"""The longest request head that a stub reads; after a longer one it closes the connection."""


@dataclass(frozen=True, slots=True)
class DrilledConfig:
    """The part of a configuration that the drill tests."""

    pool: str
    addresses: Sequence[InterfaceAddress]
    """The floating addresses, with their prefix lengths."""
    backends: Sequence[str]
    """The names of the pool's backends."""
    sticky: Mapping[str, str]
    """The pool's sticky rule, such as `{"by": "cookie"}`."""
    remarks: Sequence[str] = ()
    """Notes on how the test differs from the configuration."""


def read(path: Path, pool: str | None) -> DrilledConfig:
    """Return the part of a configuration file to test; `pool` is the value of `--pool`.

    Raises:
        NodeRefusedError: the file cannot be used, or does not have the pool, or has several pools
            and `pool` is None.
    """
    try:
        settings = load(path)
    except ConfigError as error:
        raise NodeRefusedError(f"{path}: {error.faults[0]}", code=FAULTY_CONFIGURATION) from None
    pool_name, pool_settings = _choose_pool(settings, pool)

    remarks = []
    addresses: Sequence[InterfaceAddress] = (
        () if settings.cluster is None else settings.cluster.addresses
    )
    if not addresses:
        addresses = SAMPLE_ADDRESSES
        remarks.append("cluster.addresses is not set: the drill uses three sample addresses")
    backends = [str(backend.name) for backend in pool_settings.backends[:BACKENDS_MAX]]

    # Use the first sticky rule whose key the drill's sessions can send. That leaves out keys that
    # are a part of a text, keys that are learnt from responses, and the Host header.
    sticky = {"by": "cookie"}
    plain_rules = (
        candidate
        for candidate in pool_settings.sticky
        if not (candidate.regex or candidate.jwt_claim or candidate.learn)
        and candidate.key_name.lower() != "host"
    )
    rule = next((rule for rule in plain_rules if rule.by in _SUPPORTED_KEY_KINDS), None)
    if rule is None:
        remarks.append(
            f"the drill pins the sessions of pool {pool_name} by a cookie, unlike its configuration"
        )
    else:
        sticky = {"by": rule.by.value, **({"name": rule.name} if rule.name else {})}
    return DrilledConfig(pool_name, addresses, backends or ["s1", "s2"], sticky, remarks)


_SUPPORTED_KEY_KINDS: Final = (StickyBy.COOKIE, StickyBy.APP_COOKIE, StickyBy.HEADER)
"""The kinds of session keys that the clients of a drill can send."""


def _choose_pool(settings: Settings, name: str | None) -> tuple[str, PoolSettings]:
    """Return the name and the settings of the pool `name`, or of the only pool if it is None."""
    pools = {str(pool_name): pool for pool_name, pool in settings.pools.items()}
    if name is None and len(pools) == 1:
        (name,) = pools
    if name not in pools:
        raise NodeRefusedError(
            f"name a pool with --pool: {', '.join(pools) or 'the file has none'}"
        )
    return name, pools[name]


def run_machine_drill(config: DrilledConfig, make_options: partial[DrillOptions]) -> DrillOutcome:
    """Move this process into a network namespace of its own, and run the drill there.

    `make_options` has the options of the command line bound to it, and is later called with those
    that describe the simulated machines.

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
            return trio.run(_run, config, Path(folder), make_options)
        except MachinesError as error:
            raise NodeRefusedError(str(error)) from None


async def _run(
    config: DrilledConfig, folder: Path, make_options: partial[DrillOptions]
) -> DrillOutcome:
    """Start the stub backends and the machines, run the drill, and stop them again."""
    machines = DrillMachines(folder, config.addresses)
    async with trio.open_nursery() as nursery:
        toml_tables = [await _start_stub_backends(nursery, config, machines.address)]
        try:
            await machines.start(f'pool = "{config.pool}"', "\n".join(toml_tables))
            outcome = await _drill(config, machines, make_options)
        except MachinesError as error:
            outcome = DrillOutcome([], str(error))
        finally:
            machines.stop()
            nursery.cancel_scope.cancel()
    return outcome


async def _drill(
    config: DrilledConfig, machines: DrillMachines, make_options: partial[DrillOptions]
) -> DrillOutcome:
    """Cut off the machine that holds the first floating address, while sessions run."""
    node_by_address = await machines.holders(machines.machines)
    lost_machine = next(
        machine
        for machine in machines.machines
        if machine.node.name == node_by_address[machines.addresses[0]]
    )
    # How long each address of the lost machine was down; None if it did not come back in time.
    downtime_s: dict[str, float | None] = {}

    # `drill` and `options` are assigned below, before this is called.
    async def disruption() -> None:
        drill.recorder.begin_fault(trio.current_time())
        machines.disconnect(lost_machine)
        lost_addresses = [
            address for address, name in node_by_address.items() if name == lost_machine.node.name
        ]
        downtime_s.update(await machines.measure_downtime_s(lost_addresses))
        await trio.sleep(options.hold_s)
        drill.recorder.end_fault(trio.current_time())
        machines.reconnect(lost_machine)
        await trio.sleep(options.request_interval_s)  # Time for one more request of each session.

    sticky_by = config.sticky["by"]
    name = config.sticky.get("name", "")
    urls = [httpx.URL(f"http://{Address(address, 80)}/") for address in machines.addresses]
    options = make_options(
        scenario="machine",
        pools=[config.pool],
        urls=urls,
        addresses=urls,
        backend_header=BACKEND_HEADER,
        header=name if sticky_by == StickyBy.HEADER else "",
        cookie=name if sticky_by == StickyBy.APP_COOKIE else "",
    )

    # Leave out the admin API of the lost node. It sees all backends as down, which would excuse any
    # session that moves to another backend.
    admin_clients = [
        AdminClient(f"unix:{machine.admin}", token=None)
        for machine in machines.machines
        if machine != lost_machine
    ]
    drill = Drill([options], admin_clients, disruption=disruption)
    outcome = await drill.run()

    dead_addresses = [address for address, waited_s in downtime_s.items() if waited_s is None]
    if dead_addresses:
        problem = (
            f"{', '.join(dead_addresses)} did not answer again within {FAILOVER_TIMEOUT_S:g} s"
        )
        return replace(outcome, problem=problem)
    rounded_s = {address: round(waited_s or 0.0, 1) for address, waited_s in downtime_s.items()}
    reports = [replace(report, addresses_silent_s=rounded_s) for report in outcome.reports]
    return replace(outcome, reports=reports)


# The backends ------------------------------------------------------------------------------


async def _start_stub_backends(nursery: trio.Nursery, config: DrilledConfig, host: str) -> str:
    """Start a stub on `host` for each backend; return the pool's table as TOML."""
    rule = ", ".join(f"{option} = {json.dumps(value)}" for option, value in config.sticky.items())
    table = f'pool."{config.pool}"'  # The name may have a dot.
    lines = [f"[{table}]", f"sticky = [{{ {rule} }}]"]
    lines += [f"[{table}.health]", 'interval = "500ms"', "rise = 1"]
    cookie = config.sticky["name"] if config.sticky["by"] == StickyBy.APP_COOKIE else ""
    for name in config.backends:
        listeners = await trio.open_tcp_listeners(0, host=host)
        port = listeners[0].socket.getsockname()[1]
        nursery.start_soon(trio.serve_listeners, partial(_serve_as_stub, name, cookie), listeners)
        lines += [f"[[{table}.backend]]", f'name = "{name}"']
        lines += [f'address = "{Address(host, port)}"']
    return "\n".join(lines)


async def _serve_as_stub(name: str, cookie: str, stream: trio.SocketStream) -> None:
    """Answer each GET with the backend's name in `BACKEND_HEADER`.

    Unless `cookie` is empty, set a cookie of that name for each client that does not send it, as an
    application with its own session cookie does.
    """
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
