"""How a release is judged."""

import random

import pytest

from meshlb.core.monitoring.comparison import Tally, Thresholds, compare, handicap_of, summed

LIMITS = Thresholds(requests_min=50, errors_max=0.01, slowdown_max=2, doubtful_max=0.05)


def periods(count: int, *, ms: float = 1, failed: int = 0, doubtful: int = 0) -> list[Tally]:
    return [Tally(10 - failed, failed, doubtful, 10, round(10_000 * ms))] * count


@pytest.mark.parametrize(
    ("new", "old", "result"),
    [
        (periods(5), periods(5), "good"),
        ([], periods(5), "scarce"),
        (periods(4), periods(5), "scarce"),
        (periods(10, ms=10), periods(10), "worse"),
        (periods(10, ms=3), periods(10, ms=0.3), "worse"),
        (periods(2, ms=10), periods(10), "unclear"),
        (periods(10, ms=0.5), periods(10, ms=0.1), "good"),
        (periods(1, ms=500) + periods(5), periods(5), "good"),
        (periods(10, ms=10), periods(1, ms=500) + periods(9), "worse"),
        ([Tally(0, 3)], [Tally(50)], "broken"),
        ([Tally(50, 1)], [Tally(50)], "unclear"),
        ([Tally(50)], [Tally(50)], "good"),
        (periods(10, failed=2), periods(10, failed=2), "good"),
        (periods(10, failed=10), periods(10, failed=10), "scarce"),
        (periods(10, doubtful=10), periods(10, doubtful=1), "worse"),
        (periods(10, doubtful=2), periods(10), "worse"),
        (periods(10, doubtful=4), periods(10, doubtful=4), "good"),
        (periods(10, doubtful=10), periods(10, doubtful=6), "worse"),
        (periods(2, doubtful=5), periods(2, doubtful=4), "unclear"),
        ([Tally(100, redirected=30)], [Tally(100)], "good"),
        ([Tally(100, redirected=100)], [Tally(100)], "worse"),
        ([Tally(100, brief=100)], [Tally(100)], "worse"),
        ([Tally(100, brief=100)], [Tally(100, brief=90)], "good"),
        (periods(10, ms=20, doubtful=1), periods(10, failed=10), "good"),  # A repair
        ([Tally(100, denied=40)], [Tally(100)], "good"),
        ([Tally(100, denied=90)], [Tally(100)], "worse"),
        ([Tally(90, waiting=10)], [Tally(900)], "worse"),
        ([Tally(60, waiting=40)], [Tally(100, waiting=40)], "good"),  # Long polls
        ([Tally(0, waiting=60)], [Tally(100, waiting=100)], "scarce"),
    ],
)
def test_counts_get_their_result(new: list[Tally], old: list[Tally], result: str) -> None:
    assert compare(new, old, LIMITS).result == result


def test_a_machine_that_was_always_slow_is_not_blamed_on_the_release() -> None:
    for count, others_ms, result in ((5, 1, "good"), (5, 8, "worse"), (4, 1, "worse")):
        handicap = handicap_of(summed(periods(count, ms=9)), summed(periods(9, ms=others_ms)))
        assert compare(periods(10, ms=10), periods(10), LIMITS, handicap=handicap).result == result


def test_chance_seldom_condemns_a_release_that_equals_the_old_one() -> None:
    chance, condemned = random.Random(1), 0

    def period() -> Tally:
        failed = sum(chance.random() < 0.05 for _ in range(5))
        time_us = sum(chance.lognormvariate(9, 1.2) for _ in range(5))
        return Tally(5 - failed, failed, 0, 5, round(time_us))

    for _ in range(200):
        new, old = [period() for _ in range(20)], [period() for _ in range(30)]
        results = {compare(new[:n], old[: 10 + n], LIMITS).result for n in range(20)}
        condemned += bool(results & {"broken", "worse"})
    assert condemned <= 2
