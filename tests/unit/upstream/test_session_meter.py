"""The samples of a process are limited, however many pools and requests it has."""

from meshlb.upstream.session_meter import (
    QUICK_RUN_EVERY_S,
    QUICK_RUNS,
    RUN_EVERY_S,
    RUN_SAMPLES,
    SampleQueue,
    SessionMeter,
)


def test_busy_pools_take_turns_at_one_budget() -> None:
    queue, meters = SampleQueue(), [SessionMeter(is_sticky=True) for _ in range(5)]
    for now in range(int(10 * QUICK_RUN_EVERY_S) + 1):
        for meter in meters * 100:
            if now >= meter.sample_at:
                queue.charge(meter, now)
    assert [meter.sampled for meter in meters] == [3 * RUN_SAMPLES] * 5


def test_pauses_grow_after_the_first_runs_until_more_samples_are_wanted() -> None:
    queue, meter, now = SampleQueue(), SessionMeter(is_sticky=True), 0.0
    for pause_s in [QUICK_RUN_EVERY_S] * QUICK_RUNS + [RUN_EVERY_S] * 2:
        now = max(now, meter.sample_at)
        for _ in range(RUN_SAMPLES):
            queue.charge(meter, now)
        assert meter.sample_at == now + pause_s
    meter.sample_more()
    assert meter.sample_at <= now
    for _ in range(RUN_SAMPLES):
        queue.charge(meter, now)
    meter.sample_more()
    assert meter.sample_at == now + QUICK_RUN_EVERY_S
