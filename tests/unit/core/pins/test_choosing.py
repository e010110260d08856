from meshlb.core.pins.pin import Pin, Proposal
from meshlb.core.pins.primary import pin_to_answer_with, pin_to_propose
from meshlb.core.pins.slots import LocalNode
from meshlb.model import NodeName
from meshlb.wire.messages import Rank
from tests.fakes.pins import NOW, TTL_S, a_key, a_pin, a_proposal

ME, CLAIMER = NodeName("me"), NodeName("n7")
MAJORITY = LocalNode(ME, quorate=True)
MINORITY = LocalNode(ME, quorate=False)
CLAIM = a_proposal(a_key(), "s9")
MOVE = a_proposal(a_key(), "s9", moved_from="s1", moved_from_epoch=2)


def choose(
    known: Pin | None,
    *,
    tried: Pin | None = None,
    proposal: Proposal = CLAIM,
    node: LocalNode = MAJORITY,
) -> tuple[str, int, Rank, str]:
    pin = pin_to_propose(known, tried, proposal, CLAIMER, node, stamp_ms=77, now=NOW)
    return pin.backend, pin.epoch, pin.rank, pin.claimer


def test_in_a_minority_any_known_pin_answers_a_claim() -> None:
    for known in (a_pin("s1", epoch=2), a_pin("s1", rank=Rank.PROVISIONAL), a_pin("", epoch=3)):
        assert pin_to_answer_with(known, MOVE, MINORITY, NOW) == known


def test_a_minority_follows_an_expired_pin_without_a_new_epoch() -> None:
    dead = a_pin("s1", epoch=2, expires_at=NOW - TTL_S)
    assert pin_to_answer_with(dead, CLAIM, MINORITY, NOW) is None
    assert choose(dead, node=MINORITY) == ("s9", 2, Rank.MINORITY, CLAIMER)
    assert choose(dead) == ("s9", 3, Rank.QUORATE, CLAIMER)


def test_a_minority_does_not_go_on_with_a_move_that_it_began_as_a_majority() -> None:
    dead, tried = a_pin("s1", epoch=2, expires_at=NOW - TTL_S), a_pin("s4", epoch=3)
    assert choose(dead, tried=tried, node=MINORITY) == ("s9", 2, Rank.MINORITY, CLAIMER)
    assert choose(dead, tried=tried) == ("s4", 3, Rank.QUORATE, "n1")


def test_an_earlier_proposal_does_not_block_a_later_epoch() -> None:
    assert choose(a_pin("s1", epoch=2), tried=a_pin("s4", epoch=2), proposal=MOVE)[:2] == ("s9", 3)
    assert choose(a_pin("s1", epoch=2), tried=a_pin("s4", epoch=3), proposal=MOVE)[:2] == ("s4", 3)


def test_no_choice_outlives_the_end_of_a_pin() -> None:
    known = a_pin("s1", rank=Rank.PROVISIONAL, expires_at=NOW + 5, ends_at=NOW + 5)
    pin = pin_to_propose(known, None, CLAIM, CLAIMER, MAJORITY, stamp_ms=77, now=NOW)
    assert (pin.expires_at, pin.ends_at) == (NOW + 5, NOW + 5)
