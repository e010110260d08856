"""Which losses matter to so many clients that these are led to another node."""

from collections import Counter
from types import SimpleNamespace

import pytest

from meshlb.config.schema import BackendSettings
from meshlb.core.fitness.checks import Check, Diagnosis, Reading
from meshlb.counters import ListenerCounters, ProxyCounters, WorkerCounters
from meshlb.model import Address
from meshlb.node.sensors.demand import ROUNDS_MAX, Demand
from meshlb.outcomes import Reason
from meshlb.upstream.backend import Backend

HOSTS = {"app": "10.0.1.1", "blog": "10.0.2.1", "wiki": "10.0.2.2", "tool": "127.0.0.1"}


class Node:
    """A node with these pools behind one listener."""

    def __init__(self, *, has_run_tool: bool = False, parent: Address | None = None) -> None:
        self.counters, self.open, self.failing_checks, self.reasons = ListenerCounters(), {}, [], []
        self.backends = {
            pool: Backend(BackendSettings.model_validate({"name": "s", "address": f"{host}:80"}))
            for pool, host in HOSTS.items()
        }
        web = SimpleNamespace(name="web", parent=parent, parents=(), parent_credentials_file=None)
        self.web, web.pool, self.is_rare = web, "app", False
        prober = SimpleNamespace(has_ever_passed=lambda _: has_run_tool)
        plane = SimpleNamespace(
            settings=SimpleNamespace(listeners=[web]),
            backend_watch=SimpleNamespace(prober=prober),
            pools={name: SimpleNamespace(backends={"s": it}) for name, it in self.backends.items()},
        )
        counters = WorkerCounters(ProxyCounters(listeners={"web": self.counters}))
        serving = SimpleNamespace(
            plane=plane,
            backend_counts=SimpleNamespace(connections=self.open.copy),
            counters=lambda: counters,
        )
        serving.backend = lambda _, name: SimpleNamespace(is_sticky=name != "sorry")
        fitness = SimpleNamespace(
            own_failing_checks=self.failing_checks.copy,
            own_reasons=self.reasons.copy,
            failing_elsewhere=lambda _: (),
        )
        fitness.fails_at_minority = lambda *_: self.is_rare
        self.listeners = counters.proxy.listeners
        self.has_address = True
        arrivals = SimpleNamespace(would_cut_many=lambda: self.has_address)
        self.demand = Demand(fitness, serving, None, arrivals)

    def lose(self, check: Check, *subjects: str) -> None:
        self.failing_checks += [Diagnosis(("a",), check, each) for each in subjects]
        for pool, backend in self.backends.items():
            backend.set_healthy(pool not in subjects)

    def serve(self, pools: str, rounds: int = ROUNDS_MAX, outcome=None, backend="") -> int:
        """Get a request a round for each of the `pools`; return the weight of the failures."""
        for _ in range(rounds):
            for pool, times in Counter(pools.split()).items():
                is_up = pool not in self.backends or self.backends[pool].healthy
                usual = Reason.SERVED if is_up else Reason.NO_BACKEND
                self.counters.count(outcome or usual, f"{pool}/{backend}/", times)
            self.demand.update()
        return sum(
            self.demand.with_amount(Reading("a", *each[1:3])).amount for each in self.failing_checks
        )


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
def test_a_lost_pool_matters_if_many_ask_for_it_or_nothing_is_left(lost, asked, percent):
    (node := Node()).lose(Check.POOL, *lost.split())
    assert node.serve(asked) == percent


@pytest.mark.parametrize(("main", "is_rare"), [("tool", False), ("app", True)])
def test_a_local_application_that_has_never_started_is_no_tool(main, is_rare):
    (node := Node()).lose(Check.POOL, "tool")
    node.web.pool, node.is_rare = main, is_rare
    assert node.serve("app tool") == 50


def test_clients_whose_parent_fails_do_not_count_as_served():
    (node := Node(parent=Address("10.0.3.1", 3128))).lose(Check.POOL, "tool")
    node.serve("tool")
    assert node.serve("out", rounds=1, outcome=Reason.PARENT_FAILED) == 90


def test_a_local_backend_that_only_finishes_its_connections_does_not_matter():
    (node := Node(has_run_tool=True)).lose(Check.POOL, "tool")
    node.open["tool", "s"] = 40
    assert node.serve("tool") == 0
    node.open.clear()
    assert node.serve("app tool", rounds=11) == 50


@pytest.mark.parametrize(("lost", "per_s", "percent"), [("app", 1, 100), ("blog", 4, 50)])
def test_open_connections_do_not_hide_that_new_clients_fail(lost, per_s, percent):
    (node := Node()).lose(Check.POOL, lost)
    node.open["wiki", "s"] = 5_000
    assert node.serve(f"{lost} " * per_s) == percent


@pytest.mark.parametrize(
    ("outcome", "percent"),
    [(Reason.NO_BACKEND, 100), (Reason.NO_QUORUM, 100), (Reason.SERVED, 0), (Reason.STATUS_500, 0)],
)
def test_one_lost_backend_matters_only_if_its_clients_are_locked_out(outcome, percent):
    (node := Node()).lose(Check.BACKEND, *(f"{pool}/s2 at 10.0.1.2:80" for pool in HOSTS))
    assert node.serve("") == 0
    assert node.serve("app", outcome=outcome) == percent


@pytest.mark.parametrize(
    ("outcome", "backend", "percent"),
    [(Reason.SERVED, "s", 0), (Reason.RATE_LIMIT, "", 0), (Reason.SERVED, "sorry", 100)],
)
def test_failed_health_checks_matter_only_if_clients_fail_too(outcome, backend, percent):
    (node := Node()).lose(Check.POOL, *HOSTS)
    assert node.serve("app", outcome=outcome, backend=backend) == percent


def test_a_monitor_does_not_make_a_burst_last():
    (node := Node()).lose(Check.POOL, "blog")
    node.open["app", "s"] = 40
    assert [node.serve("blog"), node.serve("blog " * 500, rounds=3)] == [0, 0]


def test_open_connections_outweigh_a_monitor():
    (node := Node()).lose(Check.POOL, "blog")
    node.open["app", "s"] = 40
    assert node.serve("blog") == 0


def test_open_connections_outweigh_a_rare_monitor_of_a_listeners_pool():
    (node := Node()).lose(Check.POOL, "app")
    node.open["wiki", "s"] = 40
    assert not any(node.serve("app", rounds=1) + node.serve("", rounds=4) for _ in range(4))


@pytest.mark.parametrize(
    ("asked", "has_address", "percent"),
    [
        ("app wiki", True, 0),
        ("app wiki", False, 50),
        ("app", True, 100),
        ("app " * 5 + "wiki", True, 50),
    ],
)
def test_a_listeners_pool_is_a_side_pool_while_others_are_served(asked, has_address, percent):
    (node := Node()).lose(Check.POOL, "app")
    node.open["wiki", "s"] = 5
    node.has_address = has_address
    assert node.serve(asked) == percent


@pytest.mark.parametrize(("busiest", "percent"), [("web", 50), ("other", 0)])
def test_a_served_monitor_does_not_hide_that_the_busiest_listener_fails(busiest, percent):
    (node := Node()).lose(Check.POOL, "app")
    node.listeners["other"] = ListenerCounters()
    node.open["wiki", "s"] = node.listeners[busiest].connections = 200
    for _ in range(ROUNDS_MAX):
        node.listeners["other"].count(Reason.SERVED, "blog//")
        weight = node.serve("app", rounds=1)
    assert weight == percent


def test_one_burst_is_no_demand():
    (node := Node()).lose(Check.POOL, "blog")
    assert [node.serve(""), node.serve("blog " * 50, rounds=2)] == [0, 0]


def test_a_loss_that_has_driven_clients_away_matters_until_it_is_repaired():
    (node := Node()).lose(Check.POOL, "app")
    node.reasons.append(node.failing_checks[0]._replace(amount=50))
    assert node.serve("") == 50
    node.reasons.clear()  # The next node has turned out to lack another pool.
    assert node.serve("") == 50
    node.failing_checks.clear()
    node.serve("")
    node.lose(Check.POOL, "app")
    assert node.serve("") == 0


@pytest.mark.parametrize(("asked", "percent"), [("app", 0), ("wiki", 100)])
def test_a_wrong_mtu_matters_for_the_pools_on_that_network(asked, percent):
    (node := Node()).lose(Check.BACKEND_NETWORK, HOSTS["blog"])
    assert node.serve(asked) == percent


@pytest.mark.parametrize(("outcome", "percent"), [(Reason.SERVED, 0), (Reason.PARENT_FAILED, 100)])
def test_a_lost_parent_matters_unless_clients_are_served_without_it(outcome, percent):
    (node := Node(parent=Address("10.0.3.1", 3128))).lose(Check.PARENT, "10.0.3.1:3128")
    assert node.serve("out", outcome=outcome) == percent
