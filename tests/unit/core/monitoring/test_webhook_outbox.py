"""Which node posts which notice."""

import pytest

from meshlb.core.monitoring.webhook_outbox import (
    BUNDLE_MAX,
    DEFERRED_RETRY_S,
    ENDED_MAX,
    HOLD_S_MAX,
    PAUSE_S_MAX,
    QUEUED_MAX,
    REJECTIONS_MAX,
    Course,
    Notice,
    Outbox,
    PostFailure,
    Schedule,
    SenderState,
)

START = Notice("disk-1", True, False, ("a",), "{}")


def see(box: Outbox, at: float, *found: Notice, is_cut_off: bool = False) -> Notice | None:
    for now in (at, at + 10):
        box.observe(dict.fromkeys(found, 3.0), (), now, is_cut_off=is_cut_off)
    return box.next_notice(at + 10)


def test_a_blip_is_not_posted() -> None:
    box = Outbox("a", 0)
    box.observe({START: 3.0}, (), 50, is_cut_off=False)
    assert see(box, 55) is None


def test_the_next_node_posts_in_order_what_the_first_could_not() -> None:
    box = Outbox("b", 0)
    box.peers["a"] = SenderState(1)
    assert (see(box, 50, START), see(box, 70)) == (None, None)
    box.peers["a"] = SenderState(3, failures=1)
    for expected in (START._replace(serial=1), START._replace(serial=2, is_start=False)):
        assert box.next_notice(80) == expected
        box.note_posted(expected)
    assert box.next_notice(80) is None


def test_of_nodes_that_take_the_same_ticket_at_their_start_only_one_posts() -> None:
    a, b = Outbox("a", 0), Outbox("b", 0)
    a.peers["b"], b.peers["a"] = b.state, a.state
    for box in (a, b):
        box.observe({START: 0.0}, (), 3, is_cut_off=False)
        assert box.next_notice(3) is None
    a.peers["b"], b.peers["a"] = b.state, a.state
    assert (a.next_notice(4), b.next_notice(4)) == (START._replace(serial=1), None)


def test_neither_a_mute_nor_a_partition_ends_a_finding() -> None:
    box = Outbox("b", 0)
    box.note_posted(START._replace(serial=1))
    for now in (50, 60):
        box.observe({}, {START.id}, now, is_cut_off=False)
    assert see(box, 70, is_cut_off=True) is None
    assert see(box, 90) == START._replace(serial=2, is_start=False)


def test_waiting_and_ended_notices_are_bounded() -> None:
    box = Outbox("a", 0)
    see(box, 50, *(START._replace(id=str(n)) for n in range(QUEUED_MAX + 1)))
    assert len(box.queue) == QUEUED_MAX
    for n in range(ENDED_MAX + 1):
        box.note_posted(Notice(str(n), False, False, (), "", 2))
    assert len(box.posted) == ENDED_MAX


def test_the_outbox_says_when_the_delay_of_a_start_is_over() -> None:
    box = Outbox("a", 0)
    box.observe({START: 1.0}, (), 50, is_cut_off=False)
    assert (box.next_notice(50), box.observe_at) == (None, 51)
    box.observe({START: 1.0}, (), 51, is_cut_off=False)
    assert (box.next_notice(51), box.observe_at) == (START._replace(serial=1), float("inf"))


def test_a_new_finding_does_not_wait_behind_rejected_ones() -> None:
    box, rejected = Outbox("a", 0), [START._replace(id=str(n)) for n in range(5)]
    see(box, 50, *rejected)
    for each in rejected:
        box.note_failure(each, 60, is_rejected=True)
    assert see(box, 100, *rejected, START) == START._replace(serial=1)


def test_a_rejected_notice_is_given_up_only_once_its_finding_has_ended() -> None:
    box = Outbox("a", 0)
    notice = see(box, 50, START)
    for _ in range(REJECTIONS_MAX):
        box.note_failure(notice, 60, is_rejected=True)
    assert not box.should_give_up(notice)
    assert box.should_give_up(see(box, 100))
    box.note_posted(notice)
    end = box.next_notice(200)
    for _ in range(REJECTIONS_MAX):
        box.note_failure(end, 200)
        assert not box.should_give_up(end)
        box.note_failure(end, 200, is_rejected=True)
    assert box.should_give_up(end)


def spread(extent: int) -> Notice:
    return START.with_course(Course(extent))


def posted_in(phases: list[tuple[int, int]], box: Outbox | None = None) -> list[Notice]:
    """Return what is posted; a phase has its seconds and the finding's extent, or 0 without it."""
    box, now, posted = box or Outbox("a", 0), 50, []
    for seconds, extent in phases:
        for _ in range(seconds // 5):
            now += 5
            box.observe({spread(extent): 1.0} if extent else {}, (), now, is_cut_off=False)
            if notice := box.next_notice(now):
                box.note_posted(notice)
                posted.append(notice)
    return posted


@pytest.mark.parametrize("gone_s", [20, 60, 180, 600, 850])
def test_a_finding_that_has_come_back_ends_only_when_it_stops_flapping(gone_s: int) -> None:
    flapping = [(10, 1), (gone_s, 0)] * 10
    assert [each.is_start for each in posted_in(flapping)] == [True, False, True]
    later = posted_in([*flapping, (HOLD_S_MAX, 0), (10, 1), (20, 0)])[3:]
    assert [each.is_start for each in later] == [False, True, False]


def test_the_next_sender_knows_that_a_finding_flaps() -> None:
    box, flapping = Outbox("b", 0), [(60, 0), (10, 1)] * 3
    box.note_posted(posted_in(flapping)[-1])
    assert posted_in(flapping, box) == []


def test_worse_is_posted_once_and_again_after_a_lasting_improvement() -> None:
    posted = posted_in([*[(60, 1), (60, 2)] * 20, (1_000, 1), (10, 2)])
    assert [each.course[:2] for each in posted] == [(1, 0), (2, 1), (1, -1), (2, 1)]


def test_steps_that_the_sender_has_posted_as_one_do_not_wait() -> None:
    box = Outbox("b", 0)
    box.peers["a"] = SenderState(1)
    posted_in([(10, 1), (10, 2), (10, 3)], box)
    assert len(box.queue) == 3
    box.note_posted(spread(3)._replace(serial=1))
    assert box.queue == []


def test_a_daily_heartbeat_is_retried_soon_and_only_repeated_failures_are_reported() -> None:
    schedule = Schedule()
    schedule.note(PostFailure("refused"), 0)
    assert (schedule.due_at(86_400), schedule.failure(0)) == (30, "")
    schedule.note(PostFailure("refused"), 30)
    assert (schedule.failure(60), schedule.failure(200)) == ("refused", "")
    schedule.note(None, 60)
    assert (schedule.due_at(86_400), schedule.failure(60)) == (86_460, "")


def test_a_start_of_release_0_4_gets_worse_only_by_its_severity() -> None:
    box = Outbox("a", 0)
    box.note_posted(START._replace(serial=1))
    assert see(box, 50, spread(5)) is None
    assert see(box, 70, spread(5)._replace(is_error=True)).course.trend == 1


def test_a_deferred_mail_is_given_up_at_last_and_never_follows_a_later_one() -> None:
    box = Outbox("a", 0)
    box.note_posted(start := START._replace(serial=1))
    assert not box.defer(start, ("a@b",), 0, len(DEFERRED_RETRY_S))
    assert box.defer(start, ("a@b",), 0)
    assert box.deferred
    box.note_posted(start._replace(serial=2, is_start=False))
    box.defer(start, ("a@b",), 0)
    assert not box.deferred


@pytest.mark.parametrize(
    ("asked_s", "pause_s"), [(20, 20), (1_800, 30), (float("inf"), PAUSE_S_MAX)]
)
def test_no_node_gets_the_turn_during_a_pause_that_the_receiver_asks_for(asked_s, pause_s) -> None:
    box = Outbox("a", 0)
    notice = see(box, 50, START)
    box.peers["b"] = SenderState(2)
    box.pause(asked_s, 60)
    box.note_failure(notice, 60)
    assert (box.next_notice(59 + pause_s), box.is_sender) == (None, True)
    assert (box.next_notice(60 + pause_s), box.is_sender) == (None, False)


def test_starts_are_bundled_without_their_ends_and_go_singly_once_rejected() -> None:
    box, found = Outbox("a", 0), [START._replace(id=str(n)) for n in range(BUNDLE_MAX + 1)]
    see(box, 50, *found)
    first, *others = box.bundle(see(box, 70))
    assert [first, *others] == [each._replace(serial=1) for each in found[:-1]]
    box.note_failure(first, 80, *others, is_rejected=True)
    for name in (found[-1].id, found[-1].id, first.id):
        (notice,) = box.bundle(box.next_notice(90))
        assert notice.id == name
        box.note_posted(notice)


def test_a_standby_keeps_what_began_and_ended_while_the_sender_was_delayed() -> None:
    sender, standby = Outbox("a", 0), Outbox("b", 0)
    see(sender, 50, START)
    sender.note_delay()
    standby.peers["a"] = sender.state
    assert (see(standby, 50, START), see(standby, 70), see(standby, 600)) == (None, None, None)
    standby.peers.clear()
    assert standby.next_notice(610) == START._replace(serial=1)
