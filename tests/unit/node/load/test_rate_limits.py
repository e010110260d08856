"""What nodes tell each other of limits, and how much of a limit each side of a cut has."""

from dataclasses import replace
from types import SimpleNamespace

import msgpack
import pytest
import trio
from trio.testing import MockClock

from meshlb.cluster.mesh import NO_PORT
from meshlb.core.fitness.checks import NO_DUTY, Duty
from meshlb.core.load.rate_limits import REPORT_EVERY_S, Limits
from meshlb.core.membership.members import Member
from meshlb.model import BootId, MemberState, NodeName
from meshlb.node.load.rate_limits import ADMITTED, RESERVE_SHARE_S, TOTALS, ClusterLimits
from meshlb.wire.messages import Payload
from meshlb.wire.versions import OUR_VERSIONS, WITNESS_VERSIONS


class Node:
    """`n0` of three nodes, whose mesh and data plane are as small as can be."""

    def __init__(self, *others: str) -> None:
        self.limits = Limits()
        self.limit = self.limits.of(b"a route ", requests_per_s=0.001, burst=8)
        self.posted: list[Payload] = []
        self.states = ["alive", *(others or ("alive", "alive"))]
        self.member_count, self.is_quorate = 3, True
        self.exited_members, self.silent_voters = set(), set()
        self.fitness = SimpleNamespace(given_up=lambda member: NO_DUTY)
        self.best_effort = SimpleNamespace(post=self.post, watch=self.watch)
        self.broadcasts = SimpleNamespace(handle=lambda *pair: self.handlers.update([pair]))
        self.name, self.boots = NodeName("n0"), [1, 1, 1]
        self.witness = ""
        self.handlers, self.topics = {}, []
        self.sharing = ClusterLimits(self, self)  # type: ignore[arg-type]  # all that it asks
        self.hear = self.handlers[ADMITTED]

    def post(self, topic: object, *said: Payload, to: str | None = None) -> None:
        self.posted += said
        self.topics += [(to, topic)] * len(said)

    def watch(self, *, opened: object, closed: object) -> None:
        self.opened = opened

    def members(self) -> list[Member]:
        listed = [
            Member(NodeName(f"n{n}"), NO_PORT, BootId(self.boots[n]), 0, said, True, "", 0)
            for n, said in enumerate(MemberState[state.upper()] for state in self.states)
        ]
        versions = {self.witness: WITNESS_VERSIONS}
        return [replace(m, versions=versions.get(m.name, OUR_VERSIONS)) for m in listed]

    def share_limits(self, *, part: float, nodes: int, owed_s: float, offset: int) -> None:
        self.part, self.owed_s, self.offset = part, owed_s, offset
        self.limits.set_sharing(part=part, processes=nodes, owed_s=owed_s)

    def receive_admitted(self, payload: bytes, *, is_total: bool = False) -> None:
        self.limits.receive(payload, 1.0, is_total=is_total)

    def bucket_levels(self, *, is_exact: bool) -> list[bytes]:
        return self.limits.snapshot(1.0, is_exact=is_exact)

    def report_admitted(self, tell) -> None:
        tell(self.limits.drain_reports())


@pytest.mark.parametrize(
    ("others", "is_quorate", "ended", "part", "later"),
    [
        (("alive", "alive"), True, "", 1, 1),
        (("alive", "suspect"), True, "", 2 / 3, 2 / 3),
        (("alive", "dead"), True, "", 2 / 3, 1),
        (("alive", "suspect"), True, "n2", 1, 1),
        (("alive", "dead"), True, "n2", 1, 1),
        (("alive", "left"), True, "", 1, 1),
        (("dead", "dead"), False, "", 1 / 3, 1 / 3),
        (("dead", "dead"), False, "n1", 1 / 2, 1 / 2),
        (("dead", "dead"), False, "n1 n2", 1, 1),
    ],
)
def test_a_nodes_share_of_a_limit_follows_the_states_of_the_members(
    others: tuple[str, ...], is_quorate: bool, ended: str, part: float, later: float
) -> None:
    node = Node(*others)
    node.is_quorate, node.exited_members = is_quorate, set(ended.split())
    node.member_count = 3 - others.count("left")
    node.sharing.update_share(1.0)
    assert node.part == pytest.approx(part)
    node.sharing.update_share(RESERVE_SHARE_S + 1)
    assert node.part == pytest.approx(later)


@pytest.mark.parametrize("others", [("left", "left"), ("dead", "dead"), ("alive", "alive")])
def test_a_node_that_has_left_keeps_its_share(others: tuple[str, ...]) -> None:
    node = Node(*others)
    node.sharing.update_share(1.0)
    part = node.part
    node.states[0] = "left"
    for now in (2.0, 3.0):
        node.sharing.update_share(now)
    assert node.part == part


@pytest.mark.parametrize("is_quorate", [True, False])
def test_a_witness_gets_no_share_of_a_limit(is_quorate) -> None:
    node = Node("suspect", "alive")
    node.witness, node.is_quorate = "n2", is_quorate
    node.sharing.update_share(1.0)
    assert node.part == 1 / 2


@pytest.mark.parametrize(
    ("state", "is_quorate", "part"),
    [("alive", True, 1), ("alive", False, 2 / 3), ("suspect", True, 2 / 3)],
)
def test_the_majority_reserves_no_share_for_a_sick_member(state, is_quorate, part) -> None:
    node = Node("alive", state)
    node.silent_voters, node.is_quorate = {"n2"}, is_quorate
    node.fitness.given_up = {"n2": Duty.AWAITED}.get
    node.sharing.update_share(1.0)
    assert node.part == part


async def test_a_silent_member_is_assumed_to_use_its_share(autojump_clock: MockClock) -> None:
    node = Node()
    node.sharing.update_share(trio.current_time())
    node.hear(NodeName("n2"), Payload(msgpack.packb((b"a route ", {b"c": 1}))))
    await trio.sleep(0.6)
    node.silent_voters = {"n2"}
    node.sharing.update_share(trio.current_time())
    assert node.part == pytest.approx(2 / 3)
    assert node.owed_s == pytest.approx(0.2)
    node.sharing.update_share(trio.current_time())
    assert not node.owed_s


async def test_admitted_requests_are_broadcast_to_the_other_nodes() -> None:
    one, other = Node(), Node()
    for node in (one, other):
        node.sharing.update_share(1.0)
    assert all(one.limit.admit(b"c", 1.0) for _ in range(8))
    one.report_admitted(one.sharing._broadcast)
    for payload in one.posted:
        other.hear(NodeName("one"), payload)
    assert not other.limit.admit(b"c", 1.0)


def connected(name: str) -> Node:
    """Return a node that has joined with five requests of a client, as after a failed upgrade."""
    node = Node()
    node.name = NodeName(name)
    assert all(node.limit.admit(b"c", 1.0) for _ in range(5))
    for peer in {"n0", "n1", "n2"} - {name}:
        node.opened(peer)
    node.sharing.send_totals_to_new_members(0.0)
    return node


def requests_left(node: Node) -> int:
    return sum(node.limit.admit(b"c", 1.0) for _ in range(9))


def test_exactly_one_node_sends_its_counts_to_a_restarted_member() -> None:
    first, second = nodes = [connected(name) for name in ("n0", "n1")]
    for node in nodes * 2:
        node.boots[2] = 2
        node.sharing.send_totals_to_new_members(1.0)
    assert [msgpack.unpackb(payload) for payload in first.posted] == [[b"a route ", {b"c": 5}]]
    assert (first.topics, second.topics) == ([("n2", TOTALS)], [])


@pytest.mark.parametrize(("later_s", "informed"), [(0.1, ["n0", "n1"]), (60.0, ["n0"])])
def test_two_members_that_restart_together_get_the_counts(later_s, informed) -> None:
    node = connected("n2")
    node.boots[0], node.states[1] = 2, "dead"
    node.sharing.send_totals_to_new_members(1.0)
    node.boots[1], node.states[1] = 2, "alive"
    node.sharing.send_totals_to_new_members(1.0 + later_s)
    assert [name for name, _ in node.topics] == informed


def test_two_members_that_appear_at_the_same_moment_get_the_counts() -> None:
    node = connected("n2")
    node.boots[:2] = 2, 2
    node.sharing.send_totals_to_new_members(1.0)
    assert len(node.posted) == 2


def test_a_silent_member_is_not_relied_on_to_send_the_counts() -> None:
    node = connected("n2")
    node.silent_voters, node.boots[1] = {"n0"}, 2
    node.sharing.send_totals_to_new_members(1.0)
    assert node.topics == [("n1", TOTALS)]


@pytest.mark.parametrize(("total", "left"), [(2, 3), (5, 3), (7, 1)])
def test_totals_add_only_what_a_node_has_not_counted(total: int, left: int) -> None:
    node = connected("n0")
    for sender in ("n1", "n2"):
        node.handlers[TOTALS](sender, msgpack.packb((b"a route ", {b"c": total})))
    assert requests_left(node) == left


async def test_nothing_stays_of_the_reports_of_a_former_member() -> None:
    node = connected("n0")
    for sender in ("n1", "former"):
        node.hear(sender, msgpack.packb((b"a route ", {b"c": 1})))
    node.opened("n2")
    assert [*node.sharing._reported_at] == ["n1"]


async def test_requests_that_are_reported_after_the_totals_count_once() -> None:
    node, newcomer = connected("n0"), Node()
    node.sharing.update_share(1.0)
    assert all(node.limit.admit(b"c", 1.0) for _ in range(2))
    node.boots[2] = 2
    node.sharing.send_totals_to_new_members(1.0)
    node.report_admitted(node.sharing._broadcast)
    for (_, topic), payload in zip(node.topics, node.posted, strict=True):
        newcomer.handlers[topic]("n0", payload)
    assert requests_left(newcomer) == 1


def test_counts_are_inherited_in_an_upgrade() -> None:
    node = Node()
    node.sharing.inherit(connected("n0").bucket_levels(is_exact=True))
    assert requests_left(node) == 3


def test_a_malformed_broadcast_changes_nothing() -> None:
    node = Node()
    with pytest.raises(ValueError, match="has an unexpected type"):
        node.hear(NodeName("one"), Payload(msgpack.packb(5)))
    assert node.limit.admit(b"c", 1.0)


def test_members_derive_consecutive_positions_from_the_same_base() -> None:
    offsets = []
    for name in ("n0", "n1", "n2"):
        node = Node()
        node.name, node.boots = NodeName(name), [77, 5, 6]
        node.sharing.update_share(0.0)
        offsets.append(node.offset)
    assert offsets == [77, 78, 79]


async def test_the_majority_has_the_whole_limit_after_a_minute(autojump_clock: MockClock) -> None:
    node, parts = Node("alive", "dead"), []
    vars(node).update(accepting_processes=1, has_shared_limits=True)
    for at in (1, 59, 61):
        await trio.sleep_until(at)
        node.sharing._tick()
        parts.append(node.part)
    assert parts == pytest.approx([2 / 3, 2 / 3, 1])


async def test_only_a_node_without_shared_limits_reports_less_often() -> None:
    node = Node()
    node.accepting_processes = 1
    for has_limits in (True, False):
        node.has_shared_limits = has_limits
        periods_s = [node.sharing._tick() for _ in range(3)]
        assert (periods_s[-1] == REPORT_EVERY_S) == has_limits
