"""Sites a, b and c, d have lost their link, and reach the witness w. The node under test is c."""

from dataclasses import replace
from typing import Any

import pytest

from meshlb.core.membership.events import Effect, StreamClosed, StreamReceived
from meshlb.core.membership.gossip import Outbox
from meshlb.core.membership.members import Member, View
from meshlb.core.membership.ties import HOLD_DOWN_S, NO_TIE, UNREACHED, TieBreaker, TieReport
from meshlb.core.membership.timings import LAN
from meshlb.wire.messages import Ack, Ping, PingRequest
from meshlb.wire.versions import ALL_FEATURES, WITNESS_VERSIONS, Feature, versions_to_announce
from tests.fakes.collaborators import Serving
from tests.fakes.swim import ALIVE, DEAD, LEFT, member, membership, open_stream, sent_to, tell, told


class West:
    """Node c. Its peers answer pings and probes, and send `reports`."""

    def __init__(self, *, is_strict: bool = True) -> None:
        versions = versions_to_announce(is_witness=False, is_strict=is_strict)
        self.node = membership("c", is_strict=is_strict, versions=versions)
        self.now = 0.0
        self.sent = list[Effect]()
        self.node.ties.serving.bind(Serving(count_usable_pools=lambda: 1))
        for name in "dw":
            open_stream(self.node, name)
        tell(self.node, "w", told("w", features=int(WITNESS_VERSIONS.features)))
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
    assert not west.node.has_all_members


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
        replace(member("a", ALIVE, synced=True), incarnation=9, stands_aside=True).to_update(),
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
    west.node.ties.serving.get().is_member_serving = serving.__contains__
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
    for hold_down_s in (HOLD_DOWN_S, 2 * HOLD_DOWN_S):
        assert west.stands_aside_after(8)
        for name in "ab":
            open_stream(west.node, name, west.now)
        assert west.stands_aside_after(hold_down_s - 1)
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
    tell(node, "w", told("a", synced=True), loser.to_update())
    for name in linked:
        open_stream(node, name)
    node.set_synced(0.0)
    assert node.ownership.owners == tuple(owners)


# The tie breaker alone, with the times of T2 to T5 in membership.md ----------------------------

A, B, C, D = (member(name, synced=True) for name in "abcd")
DIAL_S = LAN.contact_max_s + 2


def aside(loser: Member) -> Member:
    return replace(loser, stands_aside=True)


def breaker(
    me: Member, *others: Member, linked: str = "w", is_strict: bool = True
) -> tuple[TieBreaker, Outbox]:
    outbox = Outbox(View(me))
    outbox.streams = dict.fromkeys(linked)
    for other in others:
        outbox.view.apply(other.to_update(), 0.0)
    breaker = TieBreaker(outbox, LAN, is_strict=is_strict)
    breaker.serving.bind(Serving())
    return breaker, outbox


def review(ties: TieBreaker, now: float, *, silent_peers: str = "", **unreached_by: str) -> bool:
    """Deliver the reports of others through the witness; return whether c stands aside."""
    for author, names in unreached_by.items():
        ties.receive("w", TieReport(author, tuple(names), has_majority=True, pools=1), now)
    return ties.review(silent_peers, now, has_majority=True)


@pytest.mark.parametrize(
    ("linked", "cut", "times"), [("w", "", [2, 3]), ("aw", "a", [0, 1, 2, 3]), ("aw", "", [])]
)
def test_a_missed_member_is_reported_each_second(linked, cut, times) -> None:
    ties, outbox = breaker(C, A, linked=linked)
    posted = []
    for now in (0, 0.5, 1, 1.5, 2, 2.5, 3):
        review(ties, now, silent_peers=cut)
        posted += [(now, UNREACHED.unpack(m.payload)) for m in sent_to(outbox.drain(), "w")]
    assert posted == [(now, TieReport("c", ("a",), has_majority=True, pools=0)) for now in times]


def test_a_bystander_posts_nothing_and_knows_a_tie_until_the_reports_expire() -> None:
    ties, outbox = breaker(C, A, B, linked="abw")
    review(ties, 0.0, a="b", b="a")
    review(ties, 3.9)
    assert (ties.tie, ties.relays) == (({"a"}, {"b"}), {"a": "w", "b": "w"})
    review(ties, 4.0)
    assert (ties.tie, ties.relays) == (NO_TIE, {})
    assert outbox.drain() == []


@pytest.mark.parametrize(("others", "tie"), [([A], ({"a"}, {"c"})), ([A, B], NO_TIE)])
def test_in_the_default_mode_a_single_member_loses_only_without_a_bystander(others, tie) -> None:
    ties, _ = breaker(C, *others, linked="bw", is_strict=False)
    review(ties, 0.0, silent_peers="a", a="c")
    assert ties.tie == tie


@pytest.mark.parametrize(
    ("winner", "loses_at", "yields_at"), [(A, 0, DIAL_S), (A, 10, 12), (aside(A), 10, 10 + DIAL_S)]
)
def test_a_loser_waits_both_for_a_dial_and_for_all_reports(winner, loses_at, yields_at) -> None:
    ties, _ = breaker(C, winner)
    review(ties, 0.0, silent_peers="a")
    assert not review(ties, loses_at, silent_peers="a", a="c")
    assert not review(ties, yields_at - 0.1, a="c")
    assert review(ties, yields_at, a="c")


def test_a_member_returns_only_after_a_dial_time_in_the_majority() -> None:
    ties, _ = breaker(aside(C), A, linked="aw")
    assert [review(ties, now) for now in (0.0, DIAL_S - 0.1, DIAL_S)] == [True, True, False]


def test_a_loser_does_not_return_although_its_rival_stands_aside_too() -> None:
    ties, _ = breaker(aside(C), aside(A))
    review(ties, 0.0, a="c")
    assert review(ties, DIAL_S, a="c")


@pytest.mark.parametrize(
    ("other", "linked", "is_strict", "joins"),
    [
        (A, "d", True, True),
        (A, "d", False, False),
        (A, "w", True, False),
        (aside(A), "d", True, False),
        (replace(A, state=DEAD), "d", True, False),
        (replace(A, synced=False), "d", True, False),
    ],
)
def test_a_strict_newcomer_loses_if_it_reaches_a_loser_and_misses_a_live_winner(
    other, linked, is_strict, joins
) -> None:
    ties, _ = breaker(C, other, aside(D), linked=linked, is_strict=is_strict)
    assert ties.is_on_losing_side() is joins
