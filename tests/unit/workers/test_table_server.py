import math

import pytest

from meshlb.core.pins.pin import LIFETIME_S_MAX
from meshlb.errors import NoQuorumError, WorkerError
from meshlb.workers.messages import Claim, ClaimResult, CreateUnclaimed, Message, Touch
from tests.fakes.pins import NOW, TTL_S, a_key, a_pin, a_proposal
from tests.unit.workers.main_process_side import MainProcessSide, Table


def test_a_claim_is_answered_once_it_has_ended() -> None:
    scene = MainProcessSide()
    scene.table_server.handle(Claim(7, a_proposal(a_key())))
    assert scene.answers == []
    ((proposal, on_done),) = scene.table.claims
    assert proposal == a_proposal(a_key())
    on_done(a_pin("s2"))
    assert scene.answers == [ClaimResult(7, a_pin("s2"), "")]


def test_a_refusal_says_why() -> None:
    scene = MainProcessSide()
    scene.table_server.handle(Claim(7, a_proposal(a_key())))
    scene.table.claims[0][1](NoQuorumError("a minority"))
    assert scene.answers == [ClaimResult(7, None, "a minority")]


def test_a_closed_server_sends_no_answers() -> None:
    scene = MainProcessSide()
    scene.table_server.handle(Claim(7, a_proposal(a_key())))
    scene.table_server.close()
    scene.table.claims[0][1](a_pin())
    assert scene.answers == []


def test_a_late_answer_from_the_previous_table_is_dropped_after_reopening() -> None:
    scene = MainProcessSide()
    scene.table_server.handle(Claim(7, a_proposal(a_key())))
    scene.table_server.close()
    scene.table_server.handle(CreateUnclaimed(a_proposal(a_key()), None))
    assert scene.table.planted == [], "its store is closed"
    other = Table()
    scene.table_server.reopen(other, lambda: NOW)
    scene.table_server.handle(Claim(7, a_proposal(a_key())))
    scene.table.claims[0][1](a_pin("s1"))
    assert scene.answers == []
    other.claims[0][1](a_pin("s2"))
    assert scene.answers == [ClaimResult(7, a_pin("s2"), "")]


def test_a_workers_unclaimed_pin_is_stored() -> None:
    scene = MainProcessSide()
    scene.table_server.handle(CreateUnclaimed(a_proposal(a_key()), None))
    scene.table_server.handle(CreateUnclaimed(a_proposal(a_key(2)), 3))
    assert scene.table.planted == [(a_proposal(a_key()), None), (a_proposal(a_key(2)), 3)]


def test_in_strict_mode_nothing_is_pinned_without_agreement() -> None:
    scene = MainProcessSide()
    scene.table.is_strict = True
    scene.table_server.handle(CreateUnclaimed(a_proposal(a_key()), None))
    scene.table_server.handle(CreateUnclaimed(a_proposal(a_key(2)), 3))
    assert scene.table.planted == [(a_proposal(a_key(2)), 3)]


@pytest.mark.parametrize(
    ("backend", "epoch", "counts"), [("s1", 0, True), ("s2", 0, False), ("s1", 1, False)]
)
def test_a_touch_applies_only_if_backend_and_epoch_match(
    backend: str, epoch: int, counts: bool
) -> None:
    scene = MainProcessSide()
    scene.table.pins[a_key()] = a_pin("s1")
    scene.table_server.handle(Touch(a_key(), backend, epoch, TTL_S))
    assert scene.table.touched == ([(a_key(), TTL_S)] if counts else [])


@pytest.mark.parametrize(
    "message",
    [
        Claim(7, a_proposal(a_key(), ttl_s=math.nan)),
        Claim(7, a_proposal(a_key(), max_age_s=math.inf)),
        Claim(7, a_proposal(a_key(), moved_from="s2", moved_from_epoch=2**32)),
        CreateUnclaimed(a_proposal(a_key(), ttl_s=-1.0), None),
        CreateUnclaimed(a_proposal(a_key()), 2**32),
        Touch(a_key(), "s1", 0, 1e300),
    ],
)
def test_a_pin_that_no_store_has_room_for_is_refused(message: Message) -> None:
    scene = MainProcessSide()
    scene.table.pins[a_key()] = a_pin("s1")
    with pytest.raises(WorkerError):
        scene.table_server.handle(message)
    assert scene.table.claims == scene.table.planted == scene.table.touched == []


def test_the_longest_lifetime_is_accepted_and_a_second_more_is_not() -> None:
    server = MainProcessSide().table_server
    server.handle(Claim(7, a_proposal(a_key(), ttl_s=LIFETIME_S_MAX)))
    with pytest.raises(WorkerError, match="out of range"):
        server.handle(Claim(8, a_proposal(a_key(), ttl_s=LIFETIME_S_MAX + 1)))
