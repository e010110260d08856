"""Which losses matter to so many clients that these are led to another node."""

from collections import Counter
from types import SimpleNamespace

import pytest
import trio

from meshlb.config.schema import BackendSettings
from meshlb.core.fitness.checks import Check, Diagnosis, Reading
from meshlb.counters import ListenerCounters
from meshlb.model import Address
from meshlb.node.sensors.demand import ROUNDS_MAX, Demand
from meshlb.outcomes import Reason
from meshlb.upstream.backend import Backend

pytestmark = pytest.mark.usefixtures("autojump_clock")

HOSTS = {"app": "10.0.1.1", "blog": "10.0.2.1", "wiki": "10.0.2.2", "tool": "127.0.0.1"}


class Node:
    """A node with these pools behind port 80, and an unused port 81."""

    def __init__(self, *, has_run_tool: bool = False, parent: Address | None = None) -> None:
        self.counters, self.open, self.troubles, self.reasons = ListenerCounters(), {}, [], []
        self.backends = {
            pool: Backend(BackendSettings.model_validate({"name": "s", "address": f"{host}:80"}))
            for pool, host in HOSTS.items()
        }
        web = SimpleNamespace(name="web", parent=parent, parents=(), parent_credentials_file=None)
        self.web, web.pool, self.is_rare = web, "app", False
        prober = SimpleNamespace(has_ever_passed=lambda _: has_run_tool)
        plane = SimpleNamespace(
            settings=SimpleNamespace(listeners=[web]),
            counters=SimpleNamespace(listeners=["web"]),
            addresses={"web": Address("0.0.0.0", 80), "stats": Address("0.0.0.0", 81)},
            backend_watch=SimpleNamespace(prober=prober),
            pools={name: SimpleNamespace(backends={"s": it}) for name, it in self.backends.items()},
        )
        serving = SimpleNamespace(
            plane=plane, connections=self.open.copy, listener_counters=lambda _: [self.counters]
        )
        fitness = SimpleNamespace(
            own_troubles=self.troubles.copy, own_reasons=self.reasons.copy, doubted=lambda _: ()
        )
        fitness.is_rare = lambda *_: self.is_rare
        self.near_and_far = 0, 0
        gateways = SimpleNamespace(
            has_worked="IPv4".__eq__, count_clients=lambda *_: self.near_and_far
        )
        self.demand = Demand(fitness, serving, gateways)

    def lose(self, check: Check, *subjects: str) -> None:
        self.troubles += [Diagnosis(("a",), check, each) for each in subjects]
        for pool, backend in self.backends.items():
            backend.set_healthy(pool not in subjects)

    async def serve(self, pools: str, rounds: int = ROUNDS_MAX, outcome=Reason.SERVED) -> int:
        """Get a request a round for each of the `pools`; return the weight of the troubles."""
        for _ in range(rounds):
            await trio.sleep(1)
            for pool, times in Counter(pools.split()).items():
                self.counters.count(outcome, f"{pool}//", times)
                self.counters.accepted += times
            self.demand.update()
        return sum(self.demand.weighed(Reading("a", *each[1:3])).amount for each in self.troubles)


@pytest.mark.parametrize(
    ("lost", "asked", "percent"),
    [
        ("app", "app blog", 50),
        ("blog", "app app app app blog", 0),
        ("blog wiki", "app app app blog wiki", 40),
        ("blog", "", 0),
        ("app blog wiki tool", "", 100),
        ("tool", "app tool tool", 0),
        ("tool", "tool", 100),
    ],
)
async def test_a_lost_pool_matters_if_many_ask_for_it_or_nothing_is_left(lost, asked, percent):
    (node := Node()).lose(Check.POOL, *lost.split())
    assert await node.serve(asked) == percent


@pytest.mark.parametrize(("main", "is_rare"), [("tool", False), ("app", True)])
async def test_a_local_application_that_has_never_started_is_no_tool(main, is_rare):
    (node := Node()).lose(Check.POOL, "tool")
    node.web.pool, node.is_rare = main, is_rare
    assert await node.serve("app tool") == 50


async def test_clients_whose_parent_fails_do_not_count_as_served():
    (node := Node(parent=Address("10.0.3.1", 3128))).lose(Check.POOL, "tool")
    await node.serve("tool")
    assert await node.serve("out", rounds=1, outcome=Reason.PARENT_FAILED) == 90


async def test_a_local_backend_that_only_finishes_its_connections_does_not_matter():
    (node := Node(has_run_tool=True)).lose(Check.POOL, "tool")
    node.open["tool", "s"] = 40
    assert await node.serve("tool") == 0
    node.open.clear()
    assert await node.serve("app tool", rounds=11) == 50


@pytest.mark.parametrize(("near", "far", "percent"), [(20, 1, 0), (20, 9, 100), (5, 0, 100)])
async def test_a_gateway_does_not_matter_to_quiet_clients_on_the_own_network(near, far, percent):
    await (node := Node()).serve("app")
    node.near_and_far = near, far
    node.lose(Check.GATEWAY, "IPv4")
    assert await node.serve("") == percent


async def test_a_monitor_does_not_hide_that_a_node_has_started_without_a_gateway():
    (node := Node()).lose(Check.GATEWAY, "IPv6")
    await node.serve("app", rounds=1)
    assert await node.serve("") == 100


async def test_an_unused_port_does_not_matter_after_an_upgrade():
    (node := Node()).lose(Check.CLIENT_PORT, "port 81 in lan")
    node.open["app", "s"] = 40
    assert await node.serve("") == 0


async def test_open_connections_outweigh_a_monitor():
    (node := Node()).lose(Check.POOL, "blog")
    node.open["app", "s"] = 40
    assert await node.serve("blog") == 0


async def test_one_burst_is_no_demand():
    (node := Node()).lose(Check.POOL, "blog")
    assert [await node.serve(""), await node.serve("blog " * 50, rounds=2)] == [0, 0]


async def test_a_loss_that_has_driven_clients_away_matters_until_it_is_repaired():
    (node := Node()).lose(Check.POOL, "app")
    node.reasons.append(node.troubles[0]._replace(amount=50))
    assert await node.serve("") == 50
    node.reasons.clear()  # The next node has turned out to lack another pool.
    assert await node.serve("") == 50
    node.troubles.clear()
    await node.serve("")
    node.lose(Check.POOL, "app")
    assert await node.serve("") == 0


@pytest.mark.parametrize(("asked", "percent"), [("app", 0), ("wiki", 100)])
async def test_a_wrong_mtu_matters_for_the_pools_on_that_network(asked, percent):
    (node := Node()).lose(Check.BACKEND_NETWORK, HOSTS["blog"])
    assert await node.serve(asked) == percent


@pytest.mark.parametrize(("outcome", "percent"), [(Reason.SERVED, 0), (Reason.PARENT_FAILED, 100)])
async def test_a_lost_parent_matters_unless_clients_are_served_without_it(outcome, percent):
    (node := Node(parent=Address("10.0.3.1", 3128))).lose(Check.PARENT, "10.0.3.1:3128")
    assert await node.serve("out", outcome=outcome) == percent


@pytest.mark.parametrize(
    ("check", "subject", "arriving", "percent"),
    [
        (Check.CLIENT_PORT, "port 80 in lan", 1, 100),
        (Check.CLIENT_PORT, "port 80 in lan", 50, 0),  # A flood crowds the probes out.
        (Check.CLIENT_PORT, "port 81 in lan", 5, 0),
        (Check.GATEWAY, "IPv4", 1, 100),
        (Check.GATEWAY, "IPv4", 5, 0),  # The clients are on the node's own network.
        (Check.GATEWAY, "IPv6", 0, 0),  # It has never had one.
    ],
)
async def test_a_port_or_gateway_matters_if_its_clients_stay_away(
    check, subject, arriving, percent
):
    await (node := Node()).serve("app " * 5)
    node.lose(check, subject)
    assert await node.serve("app " * arriving) == percent
