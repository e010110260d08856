"""Nodes exchange the growth of their counts of clients."""

from typing import Any

import msgpack
import pytest

from meshlb.core.monitoring.outages import OutageDetector
from meshlb.monitoring.facts.recent_clients import (
    NAME_CHARACTERS_MAX,
    OUTCOMES,
    ROWS_MAX,
    ROWS_PER_STEP,
    RecentClients,
    RowKey,
)
from meshlb.monitoring.facts.response_statistics import WINDOW_S
from meshlb.monitoring.rules.blame import SERVED
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from tests.fakes.mesh import FakeMesh

GOOD = ("web", "/", "app", "s1", SERVED)
BAD = ("web", "/", "app", "s1", "status_500")


class Pair:
    """One node has the clients, and the other is asked."""

    def __init__(self) -> None:
        self.meshes: list[Any] = [FakeMesh("a", "b"), FakeMesh("b", "a")]
        self.detector, self.now = OutageDetector(), 0.0
        self.busy = RecentClients(self.meshes[0], OutageDetector())
        self.asked = RecentClients(self.meshes[1], self.detector)

    def steps(self, *totals: dict[RowKey, int] | None) -> None:
        for each in totals:
            self.now += 2
            self.meshes[0].told.clear()
            self.busy.step(each, self.now)
            for topic, payload, _ in self.meshes[0].told:
                assert len(payload) <= PAYLOAD_BYTES_MAX
                self.meshes[1].hear("a", topic, payload)
            self.asked.step({}, self.now)

    def shown(self) -> list[tuple[int, int]]:
        return [(each.served, each.failed) for each in self.asked.grouped_by().values()]


def test_only_growth_is_reported_through_resets_and_upgrades() -> None:
    pair = Pair()
    pair.steps({BAD: 90}, {BAD: 91, GOOD: 5}, {BAD: 40}, {BAD: 41}, None, {BAD: 900}, {BAD: 900})
    assert (pair.shown(), pair.meshes[0].told) == ([(5, 2)], [])
    for _ in range(2):
        pair.now += WINDOW_S
        pair.steps({})
    assert not pair.shown()


def test_healthy_routes_take_turns_and_do_not_delay_a_failing_one() -> None:
    pair = Pair()
    keys = [("web", "é" * 2 * NAME_CHARACTERS_MAX, f"p{n}", "s1", SERVED) for n in range(3_000)]
    pair.steps(*(dict.fromkeys([*keys, BAD], count) for count in range(5)))
    assert [each.service.pool for each in pair.detector.outages()] == ["app"]
    assert len(pair.asked.grouped_by("pool")) == 1 + 4 * ROWS_PER_STEP // 2
    pair.steps(*[{}] * 12)
    assert pair.shown() == [(12_000, 4)]


@pytest.mark.parametrize(
    "row", [5, BAD, (*BAD, 0), (*BAD, 2**60), (*BAD, "1"), ("x" * 501, *BAD[1:], 1)]
)
def test_a_malformed_report_changes_nothing(row: object) -> None:
    pair = Pair()
    pair.meshes[1].hear("a", OUTCOMES, msgpack.packb([(*GOOD, 1), row]))
    pair.steps({})
    assert not pair.shown()


def test_rows_are_bounded_and_an_unknown_reason_is_not_a_failure() -> None:
    pair = Pair()
    for _ in range(ROWS_MAX // 500 + 1):
        pair.meshes[1].hear("a", OUTCOMES, msgpack.packb([(*GOOD[:4], "new", 1)] * 500))
    pair.steps({})
    assert (pair.shown(), pair.asked.grouped_by()[()].reasons) == ([(0, 0)], {"new": ROWS_MAX})
