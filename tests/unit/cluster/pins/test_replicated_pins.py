"""Turns wake whoever takes them: what they have queued must not wait for something else."""

from meshlb.core.membership.events import ViewChanged
from meshlb.core.pins.pin import TOMBSTONE_GRACE_S, claim_from_proposal
from meshlb.model import BootId
from meshlb.wire.messages import Claim, Delta, PullChunk, Replicate, ViewMarker
from tests.fakes.claims import ME, B, key_held_by
from tests.fakes.pins import NOW, a_key, a_pin, a_proposal
from tests.unit.cluster.pins.stepped_node import SteppedNode


def a_claim(nth: int) -> Claim:
    key = key_held_by(ME, B, owners=(ME, B), nth=nth)
    return claim_from_proposal(a_proposal(key), request=nth + 1, is_hedged=False)


def test_replies_to_several_frames_are_sent_in_one_turn() -> None:
    world = SteppedNode()
    world.sent.clear()
    world.turns.on_frame(B, [a_claim(0)])
    world.turns.on_frame(B, [a_claim(1)])
    assert world.turns.lane.is_woken
    assert not world.sent
    world.turns.run_once()
    assert [type(message) for message in world.sent] == [Replicate, Replicate]
    assert world.pins.commits == 1


def test_a_mark_for_a_stream_that_was_replaced_is_not_sent_on_the_new_one() -> None:
    world = SteppedNode()
    world.turns.on_event(ViewChanged((ME, B), view_id=8, quorate=True))
    world.turns.on_stream_opened(B, BootId(2))
    world.sent.clear()
    world.turns.run_once()
    assert not world.sent


def test_a_marker_behind_a_gap_is_valid_only_once_the_gap_is_filled() -> None:
    world = SteppedNode()
    world.turns.on_frame(B, [Delta(BootId(2), 5, 6, ()), ViewMarker(7)])
    assert world.turns.claims.missing_markers == {B}
    world.turns.pull(B, is_synced=True)
    world.turns.on_frame(B, [PullChunk(1, (), True)])
    assert not world.turns.claims.missing_markers


def test_a_prolonged_tombstone_is_replicated() -> None:
    world = SteppedNode()
    stone = a_pin("", stamp_ms=round(NOW * 1_000), expires_at=NOW + 1.0)
    world.pins[a_key()] = stone
    assert world.turns.prolong_tombstone(a_key(), stone)
    assert world.turns.lane.is_woken
    world.turns.run_once()
    (delta,) = [message for message in world.sent if isinstance(message, Delta)]
    assert delta.pins[0].expires_in_ms == TOMBSTONE_GRACE_S * 1_000
    assert world.pins[a_key()].expires_at == NOW + TOMBSTONE_GRACE_S


def test_a_tombstone_of_long_ago_is_not_prolonged() -> None:
    world = SteppedNode()
    assert not world.turns.prolong_tombstone(
        a_key(), a_pin("", stamp_ms=1_000, expires_at=NOW + 1.0)
    )
    assert world.pins == {}
