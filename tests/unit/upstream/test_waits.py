"""How long a request has waited for what."""

from meshlb.upstream.waits import Wait, Waits


def test_waits_of_one_kind_add_up_and_pauses_do_not_count() -> None:
    waits = Waits(queue_s=1)
    for wait, now in ((Wait.CONNECTION, 10), (Wait.PIN, 12), (None, 15), (Wait.CONNECTION, 20)):
        waits.change_to(wait, now)
    waits.change_to(None, 24)
    assert waits.durations_s == [3, 1, 6]
