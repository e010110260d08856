"""The order within a round, and when each machine gets one."""

import math
from collections.abc import Sequence

from meshlb.cluster.member_loop import Commit, Machine
from tests.fakes.loop import ManualLoop


class Member:
    """A loop, its clock, and one diary for all of its machines."""

    def __init__(self) -> None:
        self.now = 100.0
        self.loop = ManualLoop(lambda: self.now)
        self.diary: list[str] = []

    def read_diary(self) -> list[str]:
        """End the batch; return what has happened since the last call."""
        self.loop.end_batch()
        diary, self.diary = self.diary, []
        return diary


class Echo(Machine[str]):
    """Tells and answers what it hears; a word that ends in "!" needs no commit."""

    def __init__(self, member: Member, *, ahead_s: float = 0.0) -> None:
        self._member = member
        self.lane = member.loop.add(self, ahead_s=ahead_s)
        self.outcome = Commit.DONE
        self.deadline = math.inf
        self._heard: list[str] = []

    def hear(self, *words: str) -> None:
        self._heard += words
        self.lane.wake()

    def set_timer(self, deadline: float) -> None:
        self.deadline = deadline
        self.lane.wake_at(deadline)

    def decide(self, now: float, late_s: float) -> tuple[list[str], list[str]]:
        words, self._heard = self._heard, []
        if self.deadline <= now:
            self.deadline = math.inf
            words.append(f"timer {late_s:g} s late")
        return [w for w in words if w.endswith("!")], [w for w in words if not w.endswith("!")]

    def commit(self) -> Commit:
        self._member.diary.append("commit")
        return self.outcome

    def send_to_peers(self, effects: Sequence[str], now: float) -> Sequence[str]:
        self._member.diary += [f"tell {word}" for word in effects]
        return effects

    def answer_clients(self, answers: Sequence[str]) -> None:
        self._member.diary += [f"answer {word}" for word in answers]

    def next_deadline(self) -> float:
        return self.deadline


def test_the_events_of_a_batch_share_one_commit_and_peers_hear_before_clients() -> None:
    member = Member()
    machine = Echo(member)
    machine.hear("a")
    machine.hear("b")
    assert member.diary == []
    assert member.read_diary() == ["commit", "tell a", "tell b", "answer a", "answer b"]


def test_effects_wait_for_their_flush_and_later_ones_for_the_next() -> None:
    member = Member()
    machine = Echo(member)
    machine.outcome = Commit.FLUSHING
    machine.hear("a")
    assert member.read_diary() == ["commit"]
    machine.hear("b", "read!")
    assert member.read_diary() == ["tell read!", "answer read!"]
    machine.lane.on_flushed(member.now, is_written=True)
    machine.lane.commit(member.now)
    assert member.read_diary() == ["tell a", "answer a", "commit"]
    machine.lane.on_flushed(member.now, is_written=True)
    assert member.read_diary() == ["tell b", "answer b"]


def test_effects_of_failed_commits_keep_their_order_until_one_succeeds() -> None:
    member = Member()
    machine = Echo(member)
    machine.outcome = Commit.FLUSHING
    machine.hear("a")
    member.read_diary()
    machine.hear("b")
    member.read_diary()
    machine.lane.on_flushed(member.now, is_written=False)
    machine.outcome = Commit.FAILED
    machine.hear("c")
    assert member.read_diary() == ["commit"]
    machine.outcome = Commit.DONE
    machine.hear()
    assert member.read_diary()[:4] == ["commit", "tell a", "tell b", "tell c"]


def test_a_flush_of_one_machine_delays_neither_events_nor_timers_of_another() -> None:
    member = Member()
    values, pins = Echo(member), Echo(member)
    values.outcome = Commit.FLUSHING
    values.hear("value")
    values.lane.batch_until = math.inf
    pins.hear("pin")
    assert member.read_diary() == ["commit", "tell pin", "answer pin"]
    values.lane.run_round(member.now)
    pins.set_timer(member.now)
    member.loop.run_due()
    assert member.read_diary()[:3] == ["commit", "commit", "tell timer 0 s late"]


def test_the_alarm_follows_the_earliest_deadline_on_any_clock() -> None:
    member = Member()
    one, other = Echo(member), Echo(member, ahead_s=1_000.0)
    one.set_timer(105.0)
    other.set_timer(1_102.0)
    assert member.loop.alarms == [102.0]
    member.now = 102.5
    member.loop.run_due()
    assert member.read_diary() == ["commit", "tell timer 0.5 s late", "answer timer 0.5 s late"]
    assert member.loop.alarms == [105.0]


def test_a_machine_that_gathers_gets_its_round_when_that_time_is_over() -> None:
    member = Member()
    machine = Echo(member)
    machine.lane.batch_until = 101.0
    machine.hear("a")
    assert member.read_diary() == []
    assert member.loop.alarms == [101.0]
    member.now = 101.0
    member.loop.run_due()
    assert member.read_diary() == ["commit", "tell a", "answer a"]


def test_a_withdrawn_deadline_leaves_the_alarm_to_the_other_machines() -> None:
    member = Member()
    pins, values = Echo(member), Echo(member)
    pins.replaces_deadlines = True
    pins.set_timer(101.0)
    values.set_timer(102.0)
    pins.deadline = 103.0
    pins.hear()
    member.read_diary()
    assert (member.loop.alarms, pins.lane.due_at) == ([102.0], 103.0)
