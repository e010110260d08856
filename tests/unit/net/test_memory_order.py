"""Where the barriers stand. No test can make a processor reorder, so these record the sequence."""

from array import array
from collections.abc import Iterator
from contextlib import closing
from itertools import groupby

import pytest

from meshlb.net import memory_order
from meshlb.net.memory_order import ordered
from meshlb.workers.scoreboard import Scoreboard


@pytest.fixture
def on_arm(monkeypatch: pytest.MonkeyPatch) -> Iterator[Scoreboard]:
    monkeypatch.setattr(memory_order, "IS_STRONGLY_ORDERED", False)
    with closing(Scoreboard.create()) as scoreboard:
        yield scoreboard


def test_a_processor_that_keeps_the_order_gets_the_view_itself(monkeypatch) -> None:
    monkeypatch.setattr(memory_order, "IS_STRONGLY_ORDERED", True)
    view = memoryview(array("Q", [0]))
    assert ordered(view) is view


def test_a_commit_shows_its_change_then_the_moves_of_keys_then_those_of_all(
    on_arm: Scoreboard, monkeypatch
) -> None:
    monkeypatch.setattr(memory_order, "IS_STRONGLY_ORDERED", True)
    other, seen = Scoreboard(on_arm.fd), []
    monkeypatch.setattr(
        memory_order,
        "fence",
        lambda: seen.append(
            (other.write_count(), other.change_counters[1], other.change_counters[0])
        ),
    )
    on_arm.publish_write(True, memoryview(array("Q", [7, 3])), {1})
    assert [each for each, _ in groupby(seen)] == [(0, 0, 0), (1, 0, 0), (1, 3, 0), (1, 3, 7)]


def test_a_worker_reads_the_changes_between_two_barriers(on_arm: Scoreboard, monkeypatch) -> None:
    assert on_arm.write_count() == 0
    monkeypatch.setattr(memory_order, "IS_STRONGLY_ORDERED", True)
    member = Scoreboard(on_arm.fd)
    monkeypatch.setattr(
        memory_order, "fence", lambda: member.publish_write(True, member.change_counters, set())
    )
    assert (on_arm.write_count(), member.write_count()) == (1, 2)
