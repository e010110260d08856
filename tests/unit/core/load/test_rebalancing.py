"""Rounds of a rebalance, against clients that come back in several ways."""

from collections.abc import Callable
from itertools import pairwise
from random import Random

import pytest

from meshlb.core.load.rebalancing import (
    ATTEMPTS_MAX,
    ROUND_MIN,
    STEP_S,
    Rebalance,
    RebalanceSchedule,
    expected_closes,
    surplus_of,
)

Choice = Callable[[Random, str, list[str]], str | None]


def anywhere(rng: Random, came_from: str, names: list[str]) -> str:
    return rng.choice(names)


def play(
    start: list[int], choose: Choice, *, seed: int = 0, rate: int = 50
) -> tuple[Rebalance, list[int], list[int]]:
    """Return an ended rebalance, the counts, and the closes of each step; a return takes 1-5 s."""
    rng, counts = Random(seed), {f"n{number}": count for number, count in enumerate(start)}
    rebalance = Rebalance(dict(counts), rate=rate, now=0.0)
    doors, away, closes = [*counts], [], []
    while rebalance.ending is None:
        assert len(closes) < 50_000, "the rebalance does not end"
        now = STEP_S * len(closes)
        for at, name in away:
            if at <= now and name in counts:
                counts[name] += 1
        away = [each for each in away if each[0] > now]
        orders = rebalance.step(dict(counts), closed=sum(closes), now=now)
        for name, count in orders.items():
            counts[name] -= count
            away += [(now + rng.uniform(1, 5), choose(rng, name, doors)) for _ in range(count)]
        closes.append(sum(orders.values()))
    return rebalance, list(counts.values()), closes


@pytest.mark.parametrize(
    "start", [[0, 437, 463], [300, 0], [9, 0, 0], [0, *[40] * 11], [0, *[10] * 23], [900, 50, 50]]
)
def test_clients_that_choose_at_random_end_up_even(start: list[int]) -> None:
    for seed in range(10):
        rebalance, counts, _ = play(start, anywhere, seed=seed)
        mean = sum(counts) / len(counts)
        assert rebalance.ending == ("even", "")
        assert max(abs(count - mean) for count in counts) <= max(1, mean / 10)


def test_the_estimate_is_near_what_is_closed() -> None:
    _, _, closes = play([0, 4_370, 4_630], anywhere)
    assert sum(closes) == pytest.approx(expected_closes({"a": 0, "b": 4_370, "c": 4_630}), rel=0.1)


@pytest.mark.parametrize("rate", [1, 7, 50])
def test_all_nodes_together_keep_to_the_rate(rate: int) -> None:
    _, _, closes = play([0, 437, 463], anywhere, rate=rate)
    assert max(map(sum, pairwise(closes))) <= rate


@pytest.mark.parametrize("counts", [[0, 0, 0], [1, 0, 0], [90, 100, 110]])
def test_even_nodes_close_nothing(counts: list[int]) -> None:
    rebalance, _, closes = play(counts, anywhere)
    assert (rebalance.ending, closes) == (("even", ""), [])


def test_a_node_that_lacks_less_than_one_for_each_other_node_is_not_even() -> None:
    assert surplus_of({f"n{number}": 10 if number else 0 for number in range(24)})


@pytest.mark.parametrize(
    ("choose", "reason", "closed_max"),
    [
        (lambda rng, came_from, names: None, "do not come back", ROUND_MIN),
        (lambda rng, came_from, names: rng.choice([None, None, "n0"]), "do not come back", 65),
        (lambda rng, came_from, names: came_from, "do not spread", 90),
        (lambda rng, came_from, names: rng.choice(names[1:]), "do not spread", 90),
        (lambda rng, came_from, names: rng.choice(["n0", *names[1:] * 4]), "do not spread", 1_900),
    ],
    ids=["never", "few", "same node", "one node is not in DNS", "one node is rare"],
)
def test_clients_that_do_not_spread_end_it(choose: Choice, reason: str, closed_max: int) -> None:
    rebalance, _, closes = play([0, 437, 463], choose)
    assert rebalance.ending.outcome == "failed"
    assert reason in rebalance.ending.reason
    assert sum(closes) <= closed_max


def test_it_ends_if_no_websocket_can_be_closed() -> None:
    counts = {"a": 0, "b": 100}
    rebalance = Rebalance(counts, rate=50, now=0.0)
    for step in range(100):
        rebalance.step(counts, closed=0, now=step * STEP_S)
    assert "b found no WebSocket to close" in rebalance.ending.reason


def attempts_in_a_day(schedule: RebalanceSchedule, *, has_failed: bool) -> list[int]:
    times = []
    for now in range(0, 86_400, 10):
        ready, silent = ({"a": 1}, ["b"]) if now % 20 else ({"a": 1, "b": 1}, [])
        schedule.note_nodes(ready, silent=silent, now=now)
        if schedule.is_due(now, delay_s=60):
            times.append(now)
            schedule.note_ending(has_failed=has_failed, now=now)
    return times


def test_automatic_attempts_end_until_a_node_becomes_ready_again() -> None:
    schedule = RebalanceSchedule()
    assert attempts_in_a_day(schedule, has_failed=True) == [60, 300, 1_260][:ATTEMPTS_MAX]
    assert attempts_in_a_day(schedule, has_failed=True) == []
    schedule.note_nodes({"a": 1}, silent=[], now=0)
    assert attempts_in_a_day(schedule, has_failed=False) == [60]
