import pytest

from meshlb.core.membership.failure_detector import LAG_THRESHOLD_S, SCORE_MAX, LocalHealth


def test_silent_helpers_are_blamed_on_this_node_and_honest_nacks_are_not():
    health = LocalHealth(unhealthy_lag_s=0.15)
    health.on_probe_failed(nacks_missing=0, helpers=3)
    assert health.scale == 1
    health.on_probe_failed(nacks_missing=2, helpers=3)
    assert health.scale == 3


def test_a_failed_probe_without_helpers_lowers_local_health():
    health = LocalHealth(unhealthy_lag_s=0.15)
    health.on_probe_failed(nacks_missing=0, helpers=0)
    assert health.score == 1


def test_the_score_stays_in_its_bounds():
    health = LocalHealth(unhealthy_lag_s=0.15)
    health.on_probe_succeeded()
    assert health.score == 0
    for _ in range(2 * SCORE_MAX):
        health.on_accused()
    assert health.score == SCORE_MAX


def test_the_same_standstill_is_credited_once():
    health = LocalHealth(unhealthy_lag_s=0.15)
    assert health.record_lag(since=1.0, now=2.0) == pytest.approx(1.0)
    assert health.record_lag(since=1.2, now=2.0) == 0.0
    assert health.record_lag(since=1.5, now=2.3) == pytest.approx(0.3)


def test_ordinary_jitter_is_no_lag():
    health = LocalHealth(unhealthy_lag_s=0.15)
    assert health.record_lag(since=1.0, now=1.0 + LAG_THRESHOLD_S / 2) == 0.0
    assert health.record_lag(since=2.0, now=1.0) == 0.0


def test_only_a_lag_that_others_would_notice_lowers_health():
    health = LocalHealth(unhealthy_lag_s=0.15)
    health.record_lag(since=1.0, now=1.1)
    assert health.score == 0
    health.record_lag(since=2.0, now=2.2)
    assert health.score == 1
