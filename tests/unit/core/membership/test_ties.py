"""Sites a, b and c, d have lost their link, and reach the witness w. The node under test is c."""

from dataclasses import replace
from typing import Any

import pytest

from meshlb.core.membership.events import Effect, StreamClosed, StreamReceived
from meshlb.core.membership.ties import CALM_S, UNREACHED, TieReport
from meshlb.wire.messages import Ack, Ping, PingRequest
from meshlb.wire.versions import ALL_FEATURES, WITNESS, Feature, announced_by
from tests.fakes.swim import ALIVE, LEFT, member, membership, open_stream, sent_to, tell, told


class West:
    """Node c. Its peers answer pings and probes, and send `reports`."""

    def __init__(self, *, is_strict: bool = True) -> None:
        versions = announced_by(is_witness=False, is_strict=is_strict)
        self.node = membership("c", is_strict=is_strict, versions=versions)
        self.now = 0.0
        self.sent = list[Effect]()
        self.node.ties.count_pools = lambda: 1
        for name in "dw":
            open_stream(self.node, name)
        tell(self.node, "w", told("w", features=int(WITNESS.features)))
        tell(self.node, "w", *(told(name, synced=True) for name in "abd"))
        self.node.set_synced(0.0)
        self.answer(self.node.set_voters("abcdw", "abcdw", 0.0))
        self.reports = {"a": "cd", "b": "cd", "d": "ab"}

    def answer(self, effects: list[Effect]) -> None:
        self.sent += effects
        for name in "dw":
            for message in sent_to(effects, name):
                if isinstance(message, Ping | PingRequest):
                    self.node.receive(StreamReceived(name, (Ack(message.seq),)), self.now)

    def stands_aside_after(self, seconds: float, **east: Any) -> bool:
        until = self.now + seconds
        while self.now < until:
            self.now = max(self.now, self.node.next_deadline())
            self.answer(self.node.handle_timer(self.now))
            for name, unreached in self.reports.items():
                report = TieReport(name, tuple(unreached), has_majority=True, pools=1)
                report = report if name == "d" else report._replace(**east)
                self.node.receive_tie_report("d" if name == "d" else "w", report, self.now)
            self.answer(self.node.review_ties((), self.now))
        return self.node.me.stands_aside


def test_the_loser_leaves_the_majority_for_pins_but_not_for_values() -> None:
    west = West()
    assert not west.stands_aside_after(4)
    assert west.stands_aside_after(2)
    assert (west.node.ownership.owners, west.node.ownership.quorate) == (("c",), False)
    assert west.node.has_majority
    assert not west.node.is_whole


@pytest.mark.parametrize("east", [{"pools": 0}, {"has_majority": False}])
def test_a_site_that_cannot_serve_loses_even_after_it_has_won(east: dict[str, Any]) -> None:
    west = West()
    assert not west.stands_aside_after(10, **east)
    assert west.stands_aside_after(4)
    assert west.stands_aside_after(1, **east)
    assert west.node.ties.tie.losers == {"a", "b"}


@pytest.mark.parametrize(
    "news",
    [
        told("a", LEFT),
        replace(member("a", ALIVE, synced=True), incarnation=9, stands_aside=True).update(),
        told("e", features=int(ALL_FEATURES & ~Feature.TIES)),
    ],
)
def test_only_a_group_that_could_win_stops_strict_pins(news: Any) -> None:
    node = West().node
    assert node.may_lose_tie(0.0)
    tell(node, "w", news)
    assert not node.may_lose_tie(0.0)


def test_reports_and_probes_go_through_the_member_in_the_middle() -> None:
    west = West()
    report = TieReport("d", ("w", "a"), has_majority=True, pools=1)
    update, passed = sent_to(west.node.receive_tie_report("d", report, 0.0), "w")
    assert (update.name, UNREACHED.unpack(passed.payload)) == ("d", report)
    west.stands_aside_after(5)
    assert [name for name in "abdw" if PingRequest in map(type, sent_to(west.sent, name))] == ["w"]


def test_nobody_stands_aside_while_the_streams_of_a_link_return() -> None:
    west = West()
    west.stands_aside_after(4)
    west.reports |= {"b": "c", "d": "a"}
    assert not west.stands_aside_after(4)


@pytest.mark.parametrize("is_strict", [False, True])
def test_a_single_loser_that_reaches_an_owner_stands_aside_only_if_strict(is_strict: bool) -> None:
    west = West(is_strict=is_strict)
    west.reports = {"a": "c", "b": "c"}
    assert west.stands_aside_after(8) == is_strict


def test_in_the_default_mode_a_tie_is_found_but_nobody_stands_aside() -> None:
    west = West(is_strict=False)
    assert not west.stands_aside_after(30)
    assert west.node.ties.tie == ({"a", "b"}, {"c", "d"})
    assert Feature.TIES not in west.node.me.versions.features, "or release 0.7.0 would stand aside"


def test_a_loser_skips_the_calm_if_the_link_works_and_no_winner_serves() -> None:
    west = West()
    assert west.stands_aside_after(8)
    serving = set()
    west.node.ties.is_serving = serving.__contains__
    west.reports = {}
    open_stream(west.node, "a", west.now)
    assert west.stands_aside_after(5), "one winner is still out of reach"
    serving.add("a")
    open_stream(west.node, "b", west.now)
    assert west.stands_aside_after(5)
    serving.clear()
    assert not west.stands_aside_after(1)


def test_each_relapse_doubles_the_time_until_the_return() -> None:
    west = West()
    for calm_s in (CALM_S, 2 * CALM_S):
        assert west.stands_aside_after(8)
        for name in "ab":
            open_stream(west.node, name, west.now)
        assert west.stands_aside_after(calm_s - 1)
        assert not west.stands_aside_after(2)
        for name in "ab":
            west.node.receive(StreamClosed(name), west.now)


@pytest.mark.parametrize(
    "news",
    [
        [told("a", LEFT), told("b", LEFT)],
        [told("e", features=int(ALL_FEATURES & ~Feature.TIES))],
    ],
    ids=["the winners are gone", "an earlier release joins"],
)
def test_a_loser_returns_at_once_but_needs_new_confirmations(news: list[Any]) -> None:
    west = West()
    assert west.stands_aside_after(8)
    tell(west.node, "w", *news, now=west.now)
    asked = west.node.review_ties((), west.now + 0.01)
    assert not west.node.me.stands_aside
    assert not west.node.ownership.quorate
    west.answer(asked)
    assert west.node.ownership.quorate


@pytest.mark.parametrize(("linked", "owners"), [("d", "cd"), ("a", "ac"), ("ad", "ac")])
def test_a_node_that_starts_during_a_tie_joins_its_own_side(linked: str, owners: str) -> None:
    node = membership("c", is_strict=True)
    loser = replace(member("d", ALIVE, synced=True), stands_aside=True)
    tell(node, "w", told("a", synced=True), loser.update())
    for name in linked:
        open_stream(node, name)
    node.set_synced(0.0)
    assert node.ownership.owners == tuple(owners)
