"""Periods end together."""

import pytest

from meshlb.core.clock.ticks import next_tick


def test_periods_end_together_whenever_they_began() -> None:
    assert next_tick(7.6) == next_tick(7.01, 1.0) == next_tick(6.0, 2.0) == 8.0


@pytest.mark.parametrize("start", [0.0, 200_000.0, 1.8e9])
def test_rounding_neither_repeats_nor_skips_a_tick(start: float) -> None:
    now = start
    for _ in range(1_000):
        now = next_tick(now, 0.1)
    assert now - start == pytest.approx(100)
