"""Over days, a key that is used within its ttl keeps its backend, and a broken core is noticed."""

from dataclasses import replace

import pytest

from meshlb.model import NodeName, StickyBy
from tests.fakes.pins import a_key, a_pin
from tests.sim.days.applications import APPLICATIONS
from tests.sim.days.cluster import Cluster
from tests.sim.days.mutations import MUTATIONS
from tests.sim.days.plan import DAY_S, HOUR_S, Change, Client, Disk, Plan, Visit, draw_plan
from tests.sim.days.trial import run_plan

SEEDS = 12
SEEDS_PER_TEST = 4
"""Few: `make sim DAYS=1` goes on with as many as there is time for."""

FIRST, SECOND = HOSTS = NodeName("n0"), NodeName("n1")


def scene(
    *pauses_s: float, changes: tuple[Change, ...] = (), kind: str = "header", tunnel_s: float = 0.0
) -> Plan:
    """Return a history of two nodes, and of clients with a ttl of a day that make these pauses."""
    visits = tuple(Visit(0, tunnel_s, pause_s) for pause_s in (*pauses_s, 0.0))
    # Several keys, so that each node is the primary of some.
    clients = tuple(Client(number, kind, DAY_S, 10.0, visits, False) for number in range(4))
    return Plan(0, HOSTS, (Change(0.0, "snapshot", FIRST), *changes), clients)


def outage(at: float, until: float, disk: Disk) -> tuple[Change, ...]:
    """Return the changes by which both nodes stop, and the first starts first, with `disk`."""
    stops = (Change(at, "stop", host) for host in HOSTS)
    return *stops, Change(until, "start", FIRST, disk), Change(until + 20.0, "start", SECOND)


def partition(
    *pauses_s: float, nodes: tuple[int, ...], mended_at: float, kind: str = "header"
) -> Plan:
    """Return a `scene` at a busy site that splits after an hour; the clients visit `nodes`."""
    changes = Change(HOUR_S, "cut", FIRST), Change(mended_at, "mend", FIRST)
    plan = scene(*pauses_s, changes=changes, kind=kind)
    visits = tuple(
        replace(visit, node=node) for visit, node in zip(plan.clients[0].visits, nodes, strict=True)
    )
    clients = tuple(replace(plan.clients[0], number=number, visits=visits) for number in range(12))
    return replace(plan, hosts=(*HOSTS, NodeName("n2")), clients=clients, is_busy=True)


UNRECORDED_USE = 2 * HOUR_S, 200.0, DAY_S - 10.0
"""The pauses after which a client returns in the grace period of its pin."""
RETURNS_AT = 10.0 + sum(UNRECORDED_USE)

SCENES = {
    "the-minority-has-seen-the-last-use": partition(
        2 * HOUR_S, DAY_S - 10.0, nodes=(0, 0, 1), mended_at=3 * HOUR_S
    ),
    "the-majority-has-seen-the-last-use": partition(
        2 * HOUR_S, DAY_S - 10.0, nodes=(0, 1, 0), mended_at=3 * HOUR_S, kind="app-cookie"
    ),
    "a-partition-ends-in-the-grace-period": partition(
        *UNRECORDED_USE, nodes=(0, 0, 0, 1), mended_at=RETURNS_AT - 60.0
    ),
    "an-empty-disk-starts-first": scene(5 * HOUR_S, changes=outage(HOUR_S, 3 * HOUR_S, "empty")),
    "a-device-is-connected-for-hours": scene(19.5 * HOUR_S, kind="mqtt", tunnel_s=5.5 * HOUR_S),
    "an-mcp-client-pauses": scene(200.0, DAY_S - 10.0, kind="mcp"),
    "an-old-disk-lacks-the-last-use": scene(
        20 * HOUR_S,
        10 * HOUR_S,
        changes=(
            Change(HOUR_S, "snapshot", FIRST),
            *outage(21 * HOUR_S, 23 * HOUR_S, "old"),
            Change(23.5 * HOUR_S, "stop", SECOND),
        ),
    ),
    "the-only-copy-is-in-its-grace-period": scene(
        200.0, DAY_S - 10.0, changes=outage(HOUR_S, DAY_S + 60.0, "empty")
    ),
    "the-only-copy-of-an-issued-id-is-in-its-grace-period": scene(
        200.0, DAY_S - 10.0, changes=outage(HOUR_S, DAY_S + 60.0, "empty"), kind="mcp"
    ),
    "the-only-copy-is-in-its-grace-period-after-a-brief-outage": scene(
        200.0, DAY_S - 10.0, changes=outage(DAY_S + 30.0, DAY_S + 40.0, "empty")
    ),
}

CAUGHT_BY = {
    "asks-about-ids-with-a-short-ttl": "an-mcp-client-pauses",
    "keeps-later-uses-to-itself": "an-old-disk-lacks-the-last-use",
    "keeps-grace-periods-to-itself": "a-partition-ends-in-the-grace-period",
    "trusts-logs-after-a-partition": "the-minority-has-seen-the-last-use",
    "renews-tunnels-each-quarter-of-the-ttl": "a-device-is-connected-for-hours",
    "trusts-any-table": "an-empty-disk-starts-first",
}


@pytest.mark.parametrize("first", range(0, SEEDS, SEEDS_PER_TEST))
def test_a_key_that_is_used_within_its_ttl_keeps_its_backend(first: int) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        result = run_plan(draw_plan(seed))
        assert not result.violation, f"replay with {result.plan.replay}: {result.violation}"
        assert result.answers


def test_a_session_that_each_side_has_begun_ends_at_one_backend() -> None:
    """The minority begins it first, so only its rank lets the majority's pin win."""
    plan = partition(60.0, 60.0, HOUR_S, 60.0, nodes=(0, 1, 0, 0, 2), mended_at=2 * HOUR_S)
    clients = tuple(replace(client, first_at=1.5 * HOUR_S) for client in plan.clients)
    result = run_plan(replace(plan, clients=clients))
    assert not result.violation, f"{result.violation}\n{result.evidence()}"
    assert (result.rivals, result.answers) == (len(clients), 3 * len(clients))


def test_these_seeds_try_each_kind_of_rule() -> None:
    tried = {client.application for seed in range(SEEDS) for client in draw_plan(seed).clients}
    assert {APPLICATIONS[name].by for name in tried} == set(StickyBy)


@pytest.mark.parametrize("name", SCENES)
def test_sessions_keep_their_backends_in_a_scene(name: str) -> None:
    result = run_plan(SCENES[name])
    assert not result.violation, f"{result.violation}\n{result.evidence()}"
    assert result.answers >= len(result.plan.clients)


@pytest.mark.parametrize("has_run_on", [True, False])
def test_a_node_drops_a_deleted_pin_only_if_the_others_have_kept_their_majority(
    has_run_on: bool,
) -> None:
    """The others restart one by one, or all at once. Their tombstone of the pin is long gone."""
    away, *others = hosts = tuple(NodeName(f"n{number}") for number in range(5))
    cluster = Cluster(Plan(0, hosts, (), ()))
    cluster.found()
    cluster.skip_to(HOUR_S)
    process = cluster.proxies[away].process
    process.store.put(a_key(), a_pin(expires_at=process.table_now() + DAY_S))
    process.store.commit()
    cluster.change(Change(0.0, "crash", away))
    cluster.settle()

    for group in [[host] for host in others] if has_run_on else [others]:
        for kind in ("stop", "start"):
            cluster.skip_to(cluster.now + 600.0)
            for host in group:
                cluster.change(Change(0.0, kind, host))
            cluster.settle()
    cluster.skip_to(5 * HOUR_S)
    cluster.change(Change(0.0, "start", away))
    cluster.settle()
    for proxy in cluster.proxies.values():
        pin = proxy.process.table.look_up(a_key(), proxy.process.table_now())
        assert (pin is None) == has_run_on


@pytest.mark.parametrize("name", MUTATIONS)
def test_a_broken_core_is_noticed(name: str) -> None:
    with MUTATIONS[name].applied():
        violation = run_plan(SCENES[CAUGHT_BY[name]]).violation
    assert violation.startswith("a session has lost its backend"), violation or "it has survived"
