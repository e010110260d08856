from meshlb.logs.throttle import KINDS_MAX, LogThrottle


def test_an_event_is_due_at_once_and_then_once_an_interval_with_all_occurrences_since() -> None:
    throttle = LogThrottle(10.0)
    assert [throttle.due(now, times=2) for now in (0, 1, 9.9, 10, 19, 25)] == [2, 0, 0, 6, 0, 4]


def test_one_kind_too_many_makes_the_oldest_due_again() -> None:
    throttle = LogThrottle(10.0)
    assert [throttle.due(0, kind) for kind in range(KINDS_MAX + 1)] == [1] * (KINDS_MAX + 1)
    assert [throttle.due(1, kind) for kind in (1, 0)] == [0, 1]


def test_a_growing_interval_has_a_limit_and_is_short_again_after_a_quiet_time() -> None:
    throttle = LogThrottle(10.0, interval_s_max=40.0)
    logged = [now for now in (*range(120), *range(500, 520)) if throttle.due(now)]
    assert logged == [0, 10, 30, 70, 110, 500, 510]
