"""Overrides in a cluster that runs for years; messages arrive at once, and time is counted."""

import itertools
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from meshlb.cluster.backends.override_gossip import OverrideGossip
from meshlb.cluster.backends.overrides import (
    ABSENT_S_MAX,
    OVERRIDES_MAX,
    REFRESH_EVERY_S,
    LocalTarget,
    OverrideLimitError,
    ages_file,
)
from meshlb.cluster.transport.broadcasts import Broadcasts
from meshlb.model import BackendState
from meshlb.node.upkeep import SAVE_AGES_EVERY_S, age_overrides
from meshlb.store.files import NO_CLUSTER, overrides_file
from meshlb.wire.codec import decode, encode
from meshlb.wire.messages import BackendOverride
from meshlb.wire.versions import OUR_VERSIONS
from tests.fakes.collaborators import Targets, bare_overrides

DAY_S = 86_400
DRAINING, UP = BackendState.DRAINING, BackendState.UP
PAST = [f"vm-{number}" for number in range(OVERRIDES_MAX)]
DEAD = [BackendOverride("app", name, DRAINING, 1, "old") for name in PAST]

ticks = itertools.count(2)


class Member:
    def __init__(self, *backends: str, folder: Path | None = None) -> None:
        self.name, self.peers = f"lb-{next(ticks)}", {}
        self.has(*backends)
        files = overrides_file(folder, NO_CLUSTER), ages_file(folder, NO_CLUSTER)
        self.known = bare_overrides(self.name, *files)
        self.known.targets.bind(Targets(lambda override: self.backends.get(override.backend)))
        self.broadcasts = Broadcasts(self._send, lambda: self.peers, is_refused=lambda topic: False)
        self.gossip = OverrideGossip(
            self.known, broadcasts=self.broadcasts, on_new_override=id, send_to_all=self._forward
        )

    def has(self, *backends: str) -> None:
        self.backends = dict.fromkeys(backends, LocalTarget("10.0.0.1:80"))

    def _send(self, peer, message) -> None:
        self.peers[peer].broadcasts.receive(self.name, 1, *decode(encode([message])))

    def _forward(self, messages, but) -> None:
        for name in self.peers.keys() - {but}:
            self.peers[name].gossip.receive(self.name, messages)

    def meet(self, other: Member) -> None:
        self.peers[other.name], other.peers[self.name] = other, self
        self._greet(other)
        other._greet(self)

    def _greet(self, other: Member) -> None:
        def send(*messages) -> None:
            other.gossip.receive(self.name, messages)

        self.gossip.send_all(
            SimpleNamespace(
                name=other.name, dialect=OUR_VERSIONS.negotiate(OUR_VERSIONS), send=send
            )
        )

    def order(self, *backends: str, state: BackendState = DRAINING) -> list[BackendOverride]:
        return self.known.make("app", backends, state, wall_ms=next(ticks))

    def drain(self, *backends: str) -> None:
        self.gossip.refresh(self.order(*backends))

    def names(self) -> set[str]:
        return {override.backend for override in self.known.all()}


def wait(elapsed_s: int, *members: Member) -> None:
    for member in members:
        member.gossip.refresh(member.known.review(elapsed_s))


@pytest.mark.parametrize(("deployments", "every_s"), [(1_024, DAY_S), (12, 10)])
def test_three_times_the_cap_of_drained_names_leave_nothing(deployments, every_s) -> None:
    node, witness = Member("kept"), Member()
    node.meet(witness)
    node.drain("kept")
    for deployment in range(deployments):
        pods = [f"pod-{deployment}-{n}" for n in range(3 * OVERRIDES_MAX // deployments)]
        node.has("kept", *pods)
        node.drain(*pods)
        assert node.names() >= {"kept", *pods}
        assert witness.names() >= {*pods}
        assert max(len(node.names()), len(witness.names())) <= OVERRIDES_MAX
        wait(every_s, node, witness)
    node.has("kept")
    for _ in range(7):
        wait(DAY_S, node, witness)
    assert node.names() == witness.names() == {"kept"}


def test_a_full_table_of_an_earlier_release_makes_room_and_then_empties(tmp_path) -> None:
    overrides_file(tmp_path, NO_CLUSTER).save(DEAD)
    Member("vm-0", "s1", folder=tmp_path).drain("s1")
    for _ in range(7):
        restarted = Member("vm-0", "s1", folder=tmp_path)
        assert len(restarted.names()) == OVERRIDES_MAX
        wait(DAY_S, restarted)
        restarted.known.save_ages()
    assert Member(folder=tmp_path).names() == {"vm-0", "s1"}
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 300


def test_a_damaged_file_of_ages_loses_no_override(tmp_path) -> None:
    Member("s1", folder=tmp_path).drain("s1")
    (tmp_path / "override-ages").write_bytes(bytes(100))
    assert Member(folder=tmp_path).names() == {"s1"}


def test_a_backend_that_returns_at_the_last_moment_is_drained_at_all_nodes() -> None:
    a, b = Member(), Member()
    a.meet(b)
    a.drain("s1")
    wait(10, a)
    wait(ABSENT_S_MAX, b)
    assert b.names() == set()
    a.has("s1")
    wait(10, a)
    assert b.names() == {"s1"}


def test_a_member_that_was_away_for_weeks_has_time_to_vouch_and_learns_of_ready() -> None:
    node, away = Member(), Member("s1", "s2")
    away.known.merge(node.order("s1", "s2", "gone"))
    node.order("s2", state=UP)
    node.known.review(3 * ABSENT_S_MAX, reaches_all_members=False)
    wait(REFRESH_EVERY_S, node)
    assert node.names() == {"s1", "s2", "gone"}
    node.meet(away)
    wait(DAY_S, away, node)
    assert node.names() == {"s1", "s2"}
    assert away.known.latest("app", "s2").state is UP


def test_a_new_node_passes_on_the_orders_for_backends_that_it_finds_late() -> None:
    node, early, waiting, late = Member(), Member("s1"), Member("s1"), Member("s1")
    node.known.merge(Member("s1").order("s1"))
    node.meet(early)
    node.known.targets.get().is_undiscovered = lambda _: not node.backends
    node.meet(waiting)
    node.has("s1")
    node.meet(late)
    assert waiting.names() == late.names() == {"s1"}
    wait(10, node)
    assert early.names() == {"s1"}


def test_one_member_vouches_for_all() -> None:
    a, b = Member("s1"), Member("s1")
    a.meet(b)
    a.drain("s1")
    wait(REFRESH_EVERY_S - 10, a, b)
    wait(10, a)
    assert b.known.review(10) == []


def test_only_orders_in_force_fill_the_table_and_a_refusal_changes_nothing() -> None:
    node = Member("s1", *PAST)
    before = node.order(*PAST)
    with pytest.raises(OverrideLimitError, match="4,096"):
        node.order("vm-0", "s1", state=BackendState.MAINTENANCE)
    assert [*node.known.all()] == before
    node.order("vm-7", state=UP)
    node.order("s1")
    assert node.names() == {"s1", *PAST} - {"vm-7"}


async def test_the_origin_learns_which_members_have_no_room(autojump_clock) -> None:
    node, full = Member("s1", "vm-0"), Member("s1", *PAST)
    full.order(*PAST)
    node.meet(full)
    for backend, state, lacking in (
        ("s1", DRAINING, {full.name}),
        ("s1", UP, set()),
        ("vm-0", DRAINING, set()),
    ):
        assert (await node.gossip.broadcast(*node.order(backend, state=state)))[1] == lacking


@pytest.mark.parametrize(
    ("back", "is_doubted"),
    [
        (LocalTarget("10.0.0.1:80"), False),
        (LocalTarget("10.0.0.1:80", is_discovered=True), True),
        (LocalTarget("10.0.0.2:80"), True),
    ],
)
def test_a_briefly_absent_backend_keeps_its_drain(tmp_path, back, is_doubted) -> None:
    node = Member("s1", folder=tmp_path)
    order = node.order("s1")
    node.has()
    wait(6 * DAY_S, node)
    node.backends["s1"] = back
    wait(DAY_S, node)
    node.known.save_ages()
    node = Member("s1", folder=tmp_path)
    assert [*node.known.all()] == order
    assert node.known.possibly_misapplied() == (order if is_doubted else [])
    node.order("s1")
    assert node.known.possibly_misapplied() == []


def test_a_backend_that_goes_and_returns_between_two_reviews_is_doubted() -> None:
    node, found = Member(), LocalTarget("10.0.0.1:80", is_discovered=True)
    node.backends["s1"] = found
    (order,) = node.order("s1")
    for sighting, doubted in ((found, []), (None, []), (found, [order])):
        node.backends["s1"] = sighting
        node.known.note_discovery(order.pool)
        assert node.known.possibly_misapplied() == doubted


def test_a_backend_that_is_discovered_late_after_a_start_is_not_doubted(tmp_path) -> None:
    Member("s1", folder=tmp_path).drain("s1")
    node = Member(folder=tmp_path)
    wait(10, node)
    node.backends["s1"] = LocalTarget("10.0.0.1:80", is_discovered=True)
    wait(10, node)
    assert node.known.possibly_misapplied() == []


async def test_a_node_saves_the_ages_now_and_then_and_when_it_stops(autojump_clock) -> None:
    steps, saves = [], []
    overrides = SimpleNamespace(save_ages=lambda: saves.append(sum(steps)))
    with trio.move_on_after(1.5 * SAVE_AGES_EVERY_S):
        await age_overrides(SimpleNamespace(review_overrides=steps.append, overrides=overrides))
    assert saves == [SAVE_AGES_EVERY_S, sum(steps)]
