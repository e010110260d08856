import pytest

from meshlb.core.fitness.load import LoadMeter


@pytest.mark.parametrize(
    ("lags", "is_starved"),
    [([0.2] * 20, True), ([1, 0, 0, 0] * 5, True), ([0.05] * 30, False), ([0] * 9 + [9], False)],
)
def test_only_repeated_stalls_are_starvation(lags, is_starved) -> None:
    meter, now = LoadMeter(), 0.0
    for lag_s in lags:
        meter.note_lag(lag_s, now := now + 0.5 + lag_s)
    assert meter.is_starved(now) == is_starved
