"""Where the sessions of a backend go."""

import pytest

from meshlb.cli.rollout.placement import (
    LOAD_FACTOR_MAX,
    TARGETS_MAX,
    TargetBackend,
    destination_weights,
)
from meshlb.core.upstream.balancing import weights_that_fit


@pytest.mark.parametrize("size", [3, 10, 80])
def test_sessions_go_to_backends_that_are_done_and_overload_none(size: int) -> None:
    pins, done = {f"s{number}": 1_000 for number in range(size)}, list[str]()
    for name in list(pins):
        moving = pins.pop(name)
        onto = destination_weights(
            moving, {other: TargetBackend(1, count) for other, count in pins.items()}, done
        )
        assert len(onto) <= TARGETS_MAX
        assert not done or onto.keys() <= set(done)
        for other, weight in onto.items():
            pins[other] += moving * weight // sum(onto.values())
        assert max(pins.values()) <= 1_020 * size / (size - 1)
        pins[name] = 0
        done.append(name)


def test_a_small_backend_gets_only_a_part_of_a_large_ones_sessions() -> None:
    onto = destination_weights(
        1_000, {"small": TargetBackend(1, 0), "large": TargetBackend(9, 1_000)}, ["small"]
    )
    assert onto == {"small": 200 * LOAD_FACTOR_MAX, "large": 1_000 - 200 * LOAD_FACTOR_MAX}


def test_rooms_avoid_backends_that_lack_space_for_their_part() -> None:
    even = {"a": 1, "b": 1}
    assert weights_that_fit(even, {"a": 5, "b": 20}, 10) == even
    assert weights_that_fit(even, {"a": 1, "b": 20}, 10) == {"b": 20}
    assert weights_that_fit(even, {"a": 3, "b": 7}, 10) == {"a": 3, "b": 7}
    assert weights_that_fit(even, {"a": 0, "b": -1}, 10) == even
    assert weights_that_fit({"a": 1}, {"a": 0, "b": 9}, 0) == {"b": 9}
