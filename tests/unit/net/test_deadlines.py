"""Time-outs are asked for when due, again when wanted, and never twice."""

from meshlb.net.deadlines import CHECKS_MAX, GRACE_S, TICK_S, Deadlines


class Subject:
    def __init__(self, again_after: list[float | None]) -> None:
        self.asked_at: list[float] = []
        self._again_after = again_after

    def check_deadline(self, now: float) -> float | None:
        self.asked_at.append(now)
        after = self._again_after.pop(0)
        return None if after is None else now + after


def test_a_subject_is_asked_at_most_one_tick_late_and_then_as_it_wishes():
    deadlines = Deadlines()
    deadlines.expire(1.0)
    assert deadlines.next_at == float("inf")
    subject = Subject([2.0, None])
    deadlines.add(subject, 5.0)
    assert 5.0 <= deadlines.next_at <= 5.0 + TICK_S + 1e-9
    for now, count in ((4.99, 0), (5.0 + TICK_S + 1e-9, 1), (6.0, 1), (7.0 + 3 * TICK_S, 2)):
        deadlines.expire(now)
        assert len(subject.asked_at) == count
    assert deadlines.next_at == float("inf")


def test_a_forgotten_subject_is_skipped_and_others_of_its_tick_are_not():
    deadlines = Deadlines()
    gone, other = Subject([]), Subject([None])
    tick = deadlines.add(gone, 5.0)
    assert deadlines.add(other, 5.0) == tick
    deadlines.forget(gone, tick)
    deadlines.expire(5.25)
    assert (gone.asked_at, other.asked_at) == ([], [5.25])


def test_forgetting_a_tick_that_has_fired_changes_nothing():
    deadlines = Deadlines()
    subject = Subject([1.0, None])
    tick = deadlines.add(subject, 5.0)
    deadlines.expire(5.25)
    deadlines.forget(subject, tick)
    deadlines.expire(6.5)
    assert subject.asked_at == [5.25, 6.5]


def test_a_clock_that_jumps_asks_everybody_in_order_of_their_time():
    deadlines = Deadlines()
    asked: list[str] = []

    class Named:
        def __init__(self, name: str) -> None:
            self.name = name

        def check_deadline(self, now: float) -> float | None:
            asked.append(self.name)
            return None

    for at, name in ((9.0, "c"), (1.0, "a"), (5.0, "b")):
        deadlines.add(Named(name), at)
    deadlines.expire(1_000.0)
    deadlines.expire(1_000.0 + GRACE_S)
    assert asked == ["a", "b", "c"]


def test_a_subject_that_is_due_at_once_is_asked_in_the_next_round_not_for_ever():
    deadlines = Deadlines()
    subject = Subject([0.0, None])
    deadlines.add(subject, 1.0)
    deadlines.expire(1.25)
    assert len(subject.asked_at) == 1


def test_many_that_are_due_at_once_are_asked_in_turns():
    deadlines = Deadlines()
    many = [Subject([None]) for _ in range(2 * CHECKS_MAX + 1)]
    for subject in many:
        deadlines.add(subject, 5.0)
    asked = []
    while deadlines.next_at <= 5.25:
        deadlines.expire(5.25)
        asked.append(sum(len(subject.asked_at) for subject in many))
    assert asked == [CHECKS_MAX, 2 * CHECKS_MAX, 2 * CHECKS_MAX + 1]
    assert deadlines.next_at == float("inf")


def test_after_a_pause_time_outs_wait_a_moment_but_exact_timers_do_not():
    deadlines = Deadlines()
    time_out, timer = Subject([None]), Subject([None])
    deadlines.add(time_out, 5.0)
    deadlines.add_exact(timer, 6.0)
    deadlines.expire(60.0)
    assert (time_out.asked_at, timer.asked_at) == ([], [60.0])
    assert deadlines.next_at == 60.0 + GRACE_S


def test_time_outs_pass_in_a_process_that_is_always_late():
    deadlines = Deadlines()
    many = [Subject([None]) for _ in range(3 * CHECKS_MAX)]
    for subject in many:
        deadlines.add(subject, 5.0)
    for now in (60.0, 120.0, 180.0, 240.0):
        deadlines.expire(now)
    assert all(subject.asked_at for subject in many)
