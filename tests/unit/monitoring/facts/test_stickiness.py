"""The figures of sticky pools at all nodes, and the faults of their rules."""

import time
from collections import Counter
from types import SimpleNamespace

import msgpack
import pytest
import trio

from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.logs.recent_moves import RecentMoves
from meshlb.model import StickyBy
from meshlb.monitoring.facts.response_statistics import WINDOW_S
from meshlb.monitoring.facts.stickiness import SESSIONS, RuleChecks, SessionStatistics
from meshlb.views import SessionsView
from tests.fakes.mesh import FakeMesh


def pool_by(cookie: str):
    return SimpleNamespace(name="app", rules=[KeyRule(StickyBy.APP_COOKIE, cookie, 60)])


async def test_figures_are_the_recent_ones_of_all_nodes(autojump_clock) -> None:
    mesh, totals = FakeMesh("here", "there"), Counter({"app/known": 100})
    moves = RecentMoves()
    moves.add("app", "s1", "down", time.time() - 3 * WINDOW_S)
    figures = SessionStatistics(mesh, lambda: totals, moves)
    figures.step(0)
    totals.update({"app/known": 5, "app/down": 1})
    moves.add("app", "s1", "down", time.time())
    moves.add("app", "s1", "rebalanced", time.time())
    figures.step(WINDOW_S)
    figures.step(WINDOW_S + 1)
    _, (_, payload, _) = mesh.told
    mesh.hear("there", SESSIONS, payload)
    mesh.hear("there", SESSIONS, msgpack.packb([False, [["app", "known", -1]]]))
    mesh.hear("there", SESSIONS, msgpack.packb([False, [["app", "later", 1], ["app", "new", 2]]]))
    expected = SessionsView(known=10, new=2, keyless=0, moved={"down": 2, "rebalanced": 2})
    assert figures.views([pool_by("a")]) == {"app": expected}
    mesh.lose("there")
    assert figures.views([pool_by("a")]) == {"app": expected}
    await trio.sleep(WINDOW_S)
    assert figures.views([pool_by("a")])["app"].known == 5


async def test_a_node_whose_monitoring_starts_after_its_links_gets_the_figures_of_an_idle_peer():
    early, late = FakeMesh("early", "late"), FakeMesh("late", "early")
    of_early = SessionStatistics(early, lambda: Counter({"app/known": 7}), RecentMoves())
    of_early.step(0)
    early.told.clear()
    of_late = SessionStatistics(late, Counter, RecentMoves())

    def exchange() -> int:
        of_late.step(1)
        of_early.step(1)
        count = len(early.told) + len(late.told)
        for name, sender, receiver in (("early", early, late), ("late", late, early)):
            while sender.told:
                receiver.hear(name, SESSIONS, sender.told.pop(0)[1])
        return count

    assert [exchange() for _ in range(3)] == [1, 1, 0]
    assert of_late.views([pool_by("a")])["app"].known == 7


@pytest.mark.parametrize("pools", [{}, {"app": pool_by("SESSION")}])
def test_a_fault_outlasts_upgrades_and_reloads_but_not_its_rule(pools) -> None:
    packed = [("app", "wrong_name", "SESSION")]
    checks = RuleChecks([*packed, ("shop", "of_a_later_release", "")])
    for now in (0, 600):
        checks.step((), {"app": pool_by("JSESSIONID")}, now)
    assert (list(checks.failing()), checks.pack()) == (["app"], packed)
    assert checks.suspicious(600) == ("app",)
    checks.step((), pools, 601)
    assert checks.pack() == []
