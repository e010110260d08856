"""The samples of a process are limited, however many pools and requests it has."""

from meshlb.upstream.session_meter import (
    BURST_EVERY_S,
    QUICK_BURST_EVERY_S,
    QUICK_BURSTS,
    SAMPLES_PER_BURST,
    SampleQueue,
    SessionMeter,
)


def test_busy_pools_take_turns_at_one_budget() -> None:
    queue, meters = SampleQueue(), [SessionMeter(is_sticky=True) for _ in range(5)]
    for now in range(int(10 * QUICK_BURST_EVERY_S) + 1):
        for meter in meters * 100:
            if now >= meter.sample_at:
                queue.count_sample(meter, now)
    assert [meter.sample_count for meter in meters] == [3 * SAMPLES_PER_BURST] * 5


def test_pauses_grow_after_the_first_runs_until_more_samples_are_wanted() -> None:
    queue, meter, now = SampleQueue(), SessionMeter(is_sticky=True), 0.0
    for pause_s in [QUICK_BURST_EVERY_S] * QUICK_BURSTS + [BURST_EVERY_S] * 2:
        now = max(now, meter.sample_at)
        for _ in range(SAMPLES_PER_BURST):
            queue.count_sample(meter, now)
        assert meter.sample_at == now + pause_s
    meter.sample_more()
    assert meter.sample_at <= now
    for _ in range(SAMPLES_PER_BURST):
        queue.count_sample(meter, now)
    meter.sample_more()
    assert meter.sample_at == now + QUICK_BURST_EVERY_S
