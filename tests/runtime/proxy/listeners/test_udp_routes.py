"""UDP flows while the node has no route to a backend; each story has its own network namespace."""

import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from shutil import which

import pytest
import trio

from meshlb.upstream.health.outage import RESTART_S_MAX
from tests.runtime.proxy.listeners.udp_rig import BY_ADDRESS, Port, UdpRig, running

ROOT = Path(__file__).parents[4]
UNSHARE = ("unshare", "--user", "--map-root-user", "--net", "sh", "-ec")
# Rules that come before the local routes can make a loopback address unreachable.
SET_UP = """
export PATH=$PATH:/usr/sbin:/sbin
ip link set lo up
ip rule add priority 100 lookup local
ip rule del priority 0
ip rule add priority 10 lookup 10
"""
HOSTS = {"s1": "127.0.1.1", "s2": "127.0.1.2"}


def change_routes(verb: str, kind: str, *names: str) -> None:
    for name in names:
        if kind == "missing":  # This gives ENETUNREACH.
            words = ["rule", verb, "priority", "5", "to", HOSTS[name], "unreachable"]
        else:
            words = ["route", verb, kind, HOSTS[name], "table", "10"]
        subprocess.run(["ip", *words], check=True)


@asynccontextmanager
async def two_machines(pool: str = BY_ADDRESS) -> AsyncIterator[UdpRig]:
    with closing(Port(HOSTS["s1"], 53)) as first, closing(Port(HOSTS["s2"], 53)) as second:
        ports = {"s1": first, "s2": second}
        async with running(pool=pool, is_probed=False, ports=ports) as rig:
            yield rig


async def a_pinned_client_fails_over(kind: str, flow: str) -> None:
    async with two_machines() as rig:
        client = rig.client()
        for _ in range(2):
            await rig.exchange(client, "s1")
        change_routes("add", kind, "s1")
        await rig.exchange(client if flow == "open" else rig.client(), "s2")
        assert {pin.backend for pin in rig.table.pins.values()} == {"s2"}
        assert not any(rig.dropped.values())


async def clients_without_a_pin_fail_over(kind: str, _: str) -> None:
    async with two_machines(pool="") as rig:
        change_routes("add", kind, "s1")
        for _turn in range(4):
            await rig.exchange(rig.client(), "s2")


async def a_moment_without_a_route_moves_nothing(kind: str, flow: str) -> None:
    async with two_machines(pool="" if flow == "unpinned" else BY_ADDRESS) as rig:
        client = rig.client()
        await rig.exchange(client, "s1")
        change_routes("add", kind, "s1")
        await rig.send(rig.client() if flow == "new" else client, b"line")
        await rig.backends["s2"].nothing()
        change_routes("del", kind, "s1")
        assert await rig.backends["s1"].hear() == b"line"


async def pins_stay_while_the_whole_pool_has_no_route(kind: str, _: str) -> None:
    async with two_machines() as rig:
        client = rig.client()
        await rig.exchange(client, "s1")
        source = rig.backends["s1"].peer
        change_routes("add", kind, "s1", "s2")
        for sender in (client, rig.client()):
            await rig.send(sender, b"lost")
        await trio.sleep(RESTART_S_MAX)
        while sum(rig.dropped.values()) < 2:  # noqa: ASYNC110  # Counters have no event.
            await trio.sleep(0.05)
        change_routes("del", kind, "s1", "s2")
        await rig.exchange(client, "s1")
        assert rig.backends["s1"].peer == source
        assert {pin.backend for pin in rig.table.pins.values()} == {"s1"}


@pytest.mark.parametrize(
    ("story", "kind", "flow"),
    [
        (a_pinned_client_fails_over, "missing", "open"),
        (a_pinned_client_fails_over, "unreachable", "new"),
        (clients_without_a_pin_fail_over, "blackhole", "new"),
        (a_moment_without_a_route_moves_nothing, "unreachable", "open"),
        (a_moment_without_a_route_moves_nothing, "missing", "new"),
        (a_moment_without_a_route_moves_nothing, "prohibit", "unpinned"),
        (pins_stay_while_the_whole_pool_has_no_route, "unreachable", "both"),
    ],
)
def test_flows_wait_for_a_route_and_then_fail_over(story: Callable, kind: str, flow: str) -> None:
    if not which("unshare") or subprocess.run([*UNSHARE, SET_UP], check=False).returncode:
        pytest.skip("this user cannot set up a network namespace")
    module = "tests.runtime.proxy.listeners.test_udp_routes"
    command = [sys.executable, "-m", module, story.__name__, kind, flow]
    subprocess.run([*UNSHARE, SET_UP + 'exec "$@"', "sh", *command], check=True, cwd=ROOT)


if __name__ == "__main__":
    trio.run(globals()[sys.argv[1]], *sys.argv[2:])
