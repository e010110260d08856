"""Members that lead and follow rebalances, in virtual time."""

from contextlib import suppress
from dataclasses import replace
from itertools import cycle

import msgpack
import pytest
import trio

from meshlb.cluster.rebalancing import (
    ANSWER_S_MAX,
    AUTO_CHECK_S_MAX,
    KIND_PROGRESS,
    NOT_SERVED,
    PROGRESS,
    REPORT,
    NodeLoad,
    RebalanceError,
    Rebalancer,
)
from meshlb.config.schema.cluster import RebalanceSettings
from meshlb.core.load.rebalancing import RATE_MAX, ConnectionKind
from tests.fakes.mesh import FakeMesh, a_member

HOUR_S = 3_600


class Member(FakeMesh):
    """A node whose clients come back to all nodes in turn, or to itself if they are loyal."""

    def __init__(self, name: str, cluster: dict[str, Member], websockets: int) -> None:
        super().__init__(name, *sorted({"a", "b", "c"} - {name}))
        self.cluster, self.websockets, self.closed = cluster, websockets, 0
        self.why_not_ready, self.is_cut_off, self.doors = "", False, cycle("abc")
        self.kinds = {"tcp": (90 * (name == "b"), 0)}
        self.settings = RebalanceSettings()
        self.rebalancer = Rebalancer(
            self,
            settings=lambda: self.settings,
            own_load=lambda: NodeLoad(self.websockets, self.closed, self.why_not_ready),
            own_kind_counts=lambda: dict(self.kinds),
            close=self.close,
        )

    proxies = FakeMesh.members

    def add(self, kind: str, opened: int, closed: int = 0) -> None:
        self.kinds[kind] = self.kinds[kind][0] + opened, self.kinds[kind][1] + closed

    def close(self, kind: ConnectionKind, count: int) -> None:
        if kind is not ConnectionKind.WEBSOCKETS:
            self.add(kind, -count, count)
            for _ in range(count):
                self.cluster[next(self.doors)].add(kind, 1)
            return
        self.websockets, self.closed = self.websockets - count, self.closed + count
        for _ in range(count):
            self.cluster[next(self.doors)].websockets += 1

    def post(self, topic, said, to=None) -> None:
        for name, other in self.cluster.items():
            is_cut_off = self.is_cut_off or other.is_cut_off
            if other is not self and to in (None, name) and not is_cut_off:
                token = trio.lowlevel.current_trio_token()
                token.run_sync_soon(other.hear, self.name, topic, topic.pack(said))


Cluster = dict[str, Member]


@pytest.fixture
async def cluster(nursery: trio.Nursery) -> Cluster:
    members: Cluster = {}
    for name, websockets in zip("abc", (0, 437, 463), strict=True):
        members[name] = Member(name, members, websockets)
        await nursery.start(members[name].rebalancer.run)
    return members


def closed(cluster: Cluster) -> int:
    return sum(member.closed for member in cluster.values())


def states(cluster: Cluster) -> set[str]:
    return {member.rebalancer.progress.state for member in cluster.values()}


def switch_auto(cluster: Cluster, *, auto: bool) -> None:
    for member in cluster.values():
        member.settings = RebalanceSettings(auto=auto)


async def closes_nothing_more(cluster: Cluster) -> bool:
    await trio.sleep(0.01)
    before = closed(cluster)
    await trio.sleep(HOUR_S / 6)
    return closed(cluster) == before


async def test_a_dry_run_closes_nothing(autojump_clock, cluster: Cluster) -> None:
    plan = await cluster["a"].rebalancer.begin(rate=None, is_dry_run=True)
    await trio.sleep(60)
    assert (plan.state, plan.expected, closed(cluster)) == ("planned", 810, 0)


async def test_any_node_shows_and_stops_a_rebalance(autojump_clock, cluster: Cluster) -> None:
    await cluster["a"].rebalancer.begin(rate=None)
    await trio.sleep(2.2)
    assert cluster["c"].rebalancer.progress.closed > 0
    with pytest.raises(RebalanceError, match="a is already leading"):
        await cluster["b"].rebalancer.begin(rate=None)
    await cluster["c"].rebalancer.stop()
    assert await closes_nothing_more(cluster)
    assert states(cluster) == {"stopped"}
    with pytest.raises(RebalanceError, match="no rebalance is running"):
        await cluster["c"].rebalancer.stop()


@pytest.mark.parametrize("fault", [{"why_not_ready": "it drains"}, {"is_cut_off": True}])
async def test_nothing_is_closed_while_a_node_is_not_ready(
    autojump_clock, cluster: Cluster, fault
) -> None:
    await cluster["b"].rebalancer.begin(rate=None)
    await trio.sleep(2.2)
    vars(cluster["a"]).update(fault)
    assert await closes_nothing_more(cluster)
    assert cluster["b"].rebalancer.progress.reason.startswith("a is not ready")
    with pytest.raises(RebalanceError, match="could reconnect to a"):
        await cluster["b"].rebalancer.begin(rate=None)
    switch_auto(cluster, auto=True)
    assert await closes_nothing_more(cluster)
    forced = await cluster["b"].rebalancer.begin(rate=None, is_forced=True)
    assert [*forced.left_out] == ["a"]


async def test_tunnels_are_named_but_closed_only_on_request(autojump_clock, cluster) -> None:
    switch_auto(cluster, auto=True)
    await trio.sleep(HOUR_S / 6)
    leader, websockets = cluster["a"].rebalancer, closed(cluster)
    assert leader.counts_of_other_kinds(ConnectionKind.WEBSOCKETS) == {
        "tcp": {"a": 0, "b": 90, "c": 0}
    }
    await leader.begin(rate=None, kind=ConnectionKind.TCP)
    await trio.sleep(120)
    assert (states(cluster), closed(cluster)) == ({"even"}, websockets)
    assert all(27 <= member.kinds["tcp"][0] <= 33 for member in cluster.values())


async def test_a_rebalance_of_tunnels_does_not_replace_the_automatic_one(autojump_clock, cluster):
    switch_auto(cluster, auto=True)
    await trio.sleep(15)
    await cluster["a"].rebalancer.begin(rate=None, kind=ConnectionKind.TCP)
    await trio.sleep(HOUR_S / 6)
    assert cluster["a"].websockets > 250


async def test_a_node_without_a_kind_is_left_out_of_its_rebalance(autojump_clock, cluster):
    cluster["c"].kinds, cluster["b"].doors = {}, cycle("ab")
    begun = await cluster["a"].rebalancer.begin(rate=None, kind=ConnectionKind.TCP)
    await trio.sleep(120)
    assert (begun.left_out, states(cluster)) == ({"c": NOT_SERVED}, {"even"})


async def test_a_report_with_a_negative_count_is_no_answer(autojump_clock, cluster) -> None:
    cluster["c"].kinds = {"tcp": (-1, 0)}
    with pytest.raises(RebalanceError, match="it does not answer"):
        await cluster["a"].rebalancer.begin(rate=None, kind=ConnectionKind.TCP)


async def test_of_two_leaders_only_one_goes_on(
    autojump_clock, cluster: Cluster, nursery: trio.Nursery
) -> None:
    cluster["a"].handle(PROGRESS, lambda sender, progress: None)  # It misses the other's start.
    await cluster["b"].rebalancer.begin(rate=2)
    await cluster["a"].rebalancer.begin(rate=2)
    await trio.sleep(10)
    assert cluster["b"].rebalancer.leader == cluster["c"].rebalancer.leader == "a"
    assert closed(cluster) <= 22


async def test_nothing_is_closed_once_the_leader_is_gone(autojump_clock, cluster: Cluster) -> None:
    await cluster["a"].rebalancer.begin(rate=None)
    await trio.sleep(2.2)
    cluster["a"].is_cut_off = True
    assert await closes_nothing_more(cluster)
    assert "a, which led it" in cluster["b"].rebalancer.progress.reason


async def test_a_rebalance_ends_with_the_upgrade_of_its_leader(autojump_clock, cluster: Cluster):
    await cluster["a"].rebalancer.begin(rate=None)
    await trio.sleep(2.2)
    cluster["a"].is_cut_off = True
    cluster["a"] = Member("a", cluster, 0)
    cluster["b"].view[1] = a_member("a", boot_id=2)
    assert "a, which led it" in cluster["b"].rebalancer.progress.reason
    assert (await cluster["b"].rebalancer.begin(rate=None)).state == "running"


async def test_the_new_process_of_a_leader_is_followed(autojump_clock, cluster: Cluster) -> None:
    await cluster["a"].rebalancer.begin(rate=None)
    await trio.sleep(2.2)
    cluster["b"].view[1] = a_member("a", boot_id=2)  # The news of its start comes late.
    await trio.sleep(2.2)
    assert states(cluster) == {"running"}


async def test_one_node_rebalances_automatically_after_another_has_returned(
    autojump_clock, cluster
) -> None:
    switch_auto(cluster, auto=True)
    await trio.sleep(55)
    assert closed(cluster) == 0
    await trio.sleep(120)
    assert states(cluster) == {"even"}
    assert {member.rebalancer.leader for member in cluster.values()} == {"a"}
    cluster["c"].websockets = 0
    assert await closes_nothing_more(cluster)
    cluster["a"].view[2] = replace(cluster["a"].view[2], boot_id=2)
    await trio.sleep(180)
    assert cluster["c"].websockets > 170


async def test_automatic_rebalances_end_if_clients_are_loyal(
    autojump_clock, cluster: Cluster
) -> None:
    for name, member in cluster.items():
        member.doors = cycle(name)
    switch_auto(cluster, auto=True)
    await trio.sleep(HOUR_S / 2)
    assert states(cluster) == {"failed"}
    await trio.sleep(2 * HOUR_S)
    assert closed(cluster) == 3 * 60


async def test_switching_auto_off_stops_an_automatic_rebalance(
    autojump_clock, cluster: Cluster
) -> None:
    switch_auto(cluster, auto=True)
    await trio.sleep(75)
    assert states(cluster) == {"running"}
    switch_auto(cluster, auto=False)
    await trio.sleep(1)
    assert states(cluster) == {"stopped"}


@pytest.mark.parametrize(
    ("topic", "said"),
    [
        (PROGRESS, ["running", "", False, 1, 0, 0, [["b", 1, 1, 2_001]], {}]),
        (PROGRESS, ["running", "", False, 1, 0, 0, [["b", 1, 1, -1]], {}]),
        (PROGRESS, ["other", "", False, 1, 0, 0, [["b", 1, 1, 1]], {}]),
        (PROGRESS, ["running"]),
        (KIND_PROGRESS, ["quic", ["running", "", False, 1, 0, 0, [["b", 1, 1, 1]], {}]]),
        (REPORT, [0, [-1, 0, ""]]),
    ],
)
async def test_a_malformed_message_closes_nothing(
    autojump_clock, cluster: Cluster, topic, said
) -> None:
    cluster["b"].hear("a", topic, msgpack.packb(said))
    assert (closed(cluster), cluster["b"].rebalancer.progress) == (0, None)


async def test_an_order_to_close_more_than_the_highest_rate_is_ignored(
    autojump_clock, cluster
) -> None:
    begun = await cluster["a"].rebalancer.begin(rate=None)
    nodes = tuple(node._replace(order=RATE_MAX + 1) for node in begun.nodes)
    cluster["b"].hear("a", PROGRESS, PROGRESS.pack(begun._replace(nodes=nodes)))
    assert cluster["b"].websockets > 400


async def test_a_silent_node_does_not_hold_up_the_command(autojump_clock, cluster) -> None:
    cluster["c"].is_cut_off = True
    with trio.fail_after(3 * ANSWER_S_MAX), suppress(RebalanceError):
        await cluster["a"].rebalancer.begin(rate=None)


async def test_a_long_delay_does_not_keep_a_shorter_one_from_applying(
    autojump_clock, cluster
) -> None:
    for delay_s, wait_s in ((86_400.0, 2), (1.0, 3 * AUTO_CHECK_S_MAX)):
        assert not closed(cluster)
        for member in cluster.values():
            member.settings = RebalanceSettings.model_construct(auto=True, delay_s=delay_s)
        await trio.sleep(wait_s)
    assert closed(cluster)
