"""For how long a backend has accepted no connection."""

from meshlb.upstream.health.activity import SILENCE_S_MAX, Activity, LocalActivities


def test_a_silence_begins_with_the_first_unanswered_connect_and_is_forgotten_in_the_end() -> None:
    now = 100.0
    activity = Activity(clock=lambda: now)
    activity.note_timeout(5.0, activity.accepted_count)
    now += 10
    activity.note_timeout(5.0, activity.accepted_count)
    assert activity.silent_s == 15
    now += SILENCE_S_MAX
    assert activity.silent_s == 0


def test_a_time_out_is_not_a_silence_if_another_connection_was_accepted_meanwhile() -> None:
    activity = Activity(clock=lambda: 100.0)
    before = activity.accepted_count
    activity.note_accepted()
    activity.note_timeout(5.0, before)
    assert activity.silent_s == 0


def test_the_activity_at_an_address_is_kept_as_long_as_a_backend_has_it() -> None:
    activities = LocalActivities()
    kept = activities.activity_at("a")
    kept.note_accepted()
    assert activities.activity_at("a").accepted_count == 1
    del kept
    assert activities.activity_at("a").accepted_count == 0
