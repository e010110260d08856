from dataclasses import replace

import pytest

from meshlb.cluster.pins.move_log import MOVES_MAX, REASON_CHARACTERS_MAX, Move, MoveLog
from meshlb.core.pins.pin import Pin, Proposal
from meshlb.model import KeySource
from meshlb.wire.messages import Rank
from tests.fakes.pins import a_key

PROPOSAL = Proposal(a_key(1), "app", "s2", KeySource.HEADER, 60.0, None, moved_from="s1")
PIN = Pin("app", "s2", KeySource.HEADER, 1, Rank.QUORATE, 7, "a", 100.0)
MOVE = Move(a_key(1), 1, 7, "a", "s1", "s2", "s1 is down")


def test_several_claims_that_end_in_one_pin_are_one_move() -> None:
    log = MoveLog()
    for _ in range(2):
        log.note_claim(PROPOSAL, PIN, claimer="a", reason="s1 is down")
    assert log.moves_of(a_key(1)) == [*log.unsent] == [MOVE]


@pytest.mark.parametrize("other", [{"claimer": "b"}, {"backend": "s1"}, {"epoch": 2}])
def test_a_claim_that_ends_in_another_claims_pin_is_not_a_move(other: dict[str, object]) -> None:
    log = MoveLog()
    log.note_claim(PROPOSAL, replace(PIN, **other), claimer="a", reason="s1 is down")
    assert log.moves_of(a_key(1)) == []


def test_the_latest_moves_stay_and_long_reasons_are_cut() -> None:
    log = MoveLog()
    for number in range(MOVES_MAX + 1):
        log.note_claim(replace(PROPOSAL, key=a_key(number)), PIN, claimer="a", reason="x" * 999)
    assert log.moves_of(a_key(0)) == []
    assert [move.reason for move in log.moves_of(a_key(1))] == ["x" * REASON_CHARACTERS_MAX]
    assert len(log.unsent) == MOVES_MAX


def test_the_next_process_inherits_the_moves_without_sending_them_again() -> None:
    earlier, later = MoveLog(), MoveLog()
    earlier.add(MOVE)
    later.inherit(earlier.pack())
    assert (later.moves_of(a_key(1)), [*later.unsent]) == ([MOVE], [])
