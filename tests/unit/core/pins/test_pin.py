"""Which of two pins wins, how long a pin lives, and how it travels."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.pins.pin import (
    EPOCH_MAX,
    KEYS_PER_STAMP_MAX,
    LIFETIME_S_MAX,
    NEVER,
    TOMBSTONE_AGE_S_MAX,
    TOMBSTONE_GRACE_S,
    Choice,
    Pin,
    StampClock,
    claim_from_proposal,
    endpoint_key,
    epoch_after,
    extended_tombstone,
    inquiry_key,
    is_conflict,
    is_in_grace,
    is_storable,
    is_valid_claim,
    merge,
    new_lifetime,
    pin_from_record,
    proposal_from_claim,
    proposal_from_pin,
    record_from_pin,
    renewed,
    same_pin,
    tombstone,
    touch_interval_s,
    touched,
)
from meshlb.model import KeySource, NodeName
from meshlb.wire.messages import Claim, Rank
from tests.fakes.pins import NOW, a_key, a_pin, a_proposal

TTL_S = 100.0
RECORD = record_from_pin(a_key(), a_pin(), now=NOW)
MOVE = a_proposal(a_key(), "s2", moved_from="s1", moved_from_epoch=3)

# Merge ---------------------------------------------------------------------------------------

WINNERS = {
    "a higher epoch, whatever its rank": (
        a_pin("s2", epoch=2, rank=Rank.PROVISIONAL),
        a_pin("s1", epoch=1),
    ),
    "a higher rank, whatever its stamp": (
        a_pin("s2", stamp_ms=9),
        a_pin("s1", rank=Rank.MINORITY, stamp_ms=1),
    ),
    "an earlier stamp": (a_pin("s1", stamp_ms=1), a_pin("s2", stamp_ms=2)),
    "of equal stamps, the later claimer": (a_pin("s2", claimer="n2"), a_pin("s1", claimer="n1")),
    "of one pin, the one that lives longer": (a_pin(expires_at=NOW + 20), a_pin(expires_at=NOW)),
    "of one pin, the one that ends earlier": (a_pin(ends_at=NOW + 9_000), a_pin()),
}


@pytest.mark.parametrize(("winner", "loser"), WINNERS.values(), ids=WINNERS)
def test_of_two_pins_of_a_key_one_wins_in_whichever_order_they_come(
    winner: Pin, loser: Pin
) -> None:
    assert merge(winner, loser) is winner
    assert merge(loser, winner) == winner


def test_equal_pins_keep_the_later_expiry_and_the_earlier_end() -> None:
    one = a_pin(expires_at=NOW + 10, ends_at=NOW + 100)
    merged = merge(one, a_pin(expires_at=NOW + 20, ends_at=NOW + 90))
    assert merged == replace(one, expires_at=NOW + 20, ends_at=NOW + 90)


@pytest.mark.parametrize(
    ("other", "conflicts"),
    [
        (a_pin("s2"), True),
        (a_pin("s1", stamp_ms=2), False),
        (a_pin("s2", epoch=1), False),
        (a_pin("s2", rank=Rank.PROVISIONAL), False),
        (a_pin(""), False),
    ],
)
def test_two_agreed_backends_of_one_epoch_are_a_conflict(other: Pin, conflicts: bool) -> None:
    assert is_conflict(a_pin("s1"), other) is conflicts
    assert is_conflict(other, a_pin("s1")) is conflicts


def test_a_tombstone_beats_its_pin_and_outlives_it_by_the_grace_period() -> None:
    pin = a_pin(epoch=4, expires_at=NOW + 7_200)
    stone = tombstone(pin, stamp_ms=5, by=NodeName("n2"), now=NOW)
    assert merge(pin, stone) is stone
    assert (stone.is_tombstone, stone.epoch) == (True, 5)
    assert stone.expires_at == pin.expires_at + 3_600


def test_a_tombstone_is_prolonged_by_its_grace_until_it_is_too_old() -> None:
    stone = a_pin("", stamp_ms=round(NOW * 1_000), expires_at=NOW + TOMBSTONE_GRACE_S)
    latest = NOW + TOMBSTONE_AGE_S_MAX
    longer = extended_tombstone(stone, now=latest)
    assert longer is not None
    assert same_pin(longer, stone)
    assert longer.expires_at == latest + TOMBSTONE_GRACE_S
    assert extended_tombstone(stone, now=latest + 1.0) is None


@pytest.mark.parametrize(
    ("pin", "is_rejected"),
    [
        (a_pin("s1", epoch=3), True),
        (a_pin("s9", epoch=2), True),
        (a_pin("s9", epoch=3), False),
        (a_pin("s1", epoch=4), False),
    ],
)
def test_a_move_rejects_what_it_moves_from_and_everything_older(
    pin: Pin, is_rejected: bool
) -> None:
    assert MOVE.rejects(pin) is is_rejected
    assert not a_proposal(a_key()).rejects(pin), "a first claim rejects no pin"


# Lifetime ------------------------------------------------------------------------------------


def test_a_pin_lives_until_it_expires_and_a_tombstone_never() -> None:
    pin = a_pin(expires_at=NOW + 1)
    assert (pin.is_live(NOW), pin.is_live(NOW + 1), a_pin("").is_live(NOW)) == (True, False, False)


@pytest.mark.parametrize(
    ("max_age_s", "lifetime"), [(None, (NOW + TTL_S, NEVER)), (40.0, (NOW + 40, NOW + 40))]
)
def test_a_fresh_pin_lives_for_its_ttl_and_no_longer_than_its_max_age(
    max_age_s: float | None, lifetime: tuple[float, float]
) -> None:
    assert new_lifetime(a_proposal(a_key(), ttl_s=TTL_S, max_age_s=max_age_s), NOW) == lifetime


@pytest.mark.parametrize(
    ("after_s", "ends_at", "expires_at"),
    [
        (18.7, NEVER, None),
        (18.75, NEVER, NOW + 118.75),
        (25.0, NEVER, NOW + 125),
        (90.0, NOW + 150, NOW + 150),
        (90.0, NOW + 110, None),
    ],
)
def test_a_use_gives_the_whole_ttl_again_before_a_quarter_of_it_has_passed(
    after_s: float, ends_at: float, expires_at: float | None
) -> None:
    pin = a_pin(expires_at=NOW + TTL_S, ends_at=ends_at)
    used = touched(pin, TTL_S, NOW + after_s)
    assert (used and used.expires_at) == expires_at
    assert renewed(pin, TTL_S, NOW + after_s).expires_at == min(NOW + after_s + TTL_S, ends_at)


@pytest.mark.parametrize(
    ("pin", "after_s", "has_grace"),
    [
        (a_pin(expires_at=NOW), -0.1, False),
        (a_pin(expires_at=NOW), 0.0, True),
        (a_pin(expires_at=NOW), 24.9, True),
        (a_pin(expires_at=NOW), 25.0, False),
        (a_pin(expires_at=NOW, ends_at=NOW), 0.0, False),
        (a_pin("", expires_at=NOW), 0.0, False),
    ],
)
def test_an_expired_pin_has_grace_for_as_long_as_a_use_may_be_unheard_of(
    pin: Pin, after_s: float, has_grace: bool
) -> None:
    assert is_in_grace(pin, TTL_S, NOW + after_s) is has_grace
    assert touch_interval_s(7 * 86_400) == 300, "however long the ttl"


# Records -------------------------------------------------------------------------------------


@given(lifetime_s=st.floats(0.001, 600_000), max_age_s=st.none() | st.floats(0.001, 1_000_000))
def test_a_pin_travels_with_durations_and_arrives_as_it_was(
    lifetime_s: float, max_age_s: float | None
) -> None:
    ends_at = NEVER if max_age_s is None else NOW + max_age_s
    pin = a_pin(expires_at=min(NOW + lifetime_s, ends_at), ends_at=ends_at)
    arrived = pin_from_record(record_from_pin(a_key(), pin, now=NOW), now=NOW)
    assert same_pin(arrived, pin)
    assert abs(arrived.expires_at - pin.expires_at) <= 0.001
    assert arrived.ends_at == ends_at or abs(arrived.ends_at - ends_at) <= 0.001


def test_an_expired_pin_travels_without_time_left_but_keeps_its_end() -> None:
    record = record_from_pin(a_key(), a_pin(expires_at=NOW - 5, ends_at=NOW - 5), now=NOW)
    assert (record.expires_in_ms, record.ends_in_ms) == (0, 1)


def test_a_peer_can_make_no_pin_immortal_nor_give_it_an_end_that_no_store_can_keep() -> None:
    absurd = replace(RECORD, expires_in_ms=2**64 - 1, ends_in_ms=2**64 - 1)
    pin = pin_from_record(absurd, now=NOW)
    assert pin.expires_at == pin.ends_at == NOW + LIFETIME_S_MAX


@pytest.mark.parametrize(
    ("fields", "is_kept"),
    [
        ({"epoch": 2**32 - 1, "stamp_ms": 2**48 - 1}, True),
        ({"epoch": 2**32}, False),
        ({"stamp_ms": 2**48}, False),
    ],
)
def test_a_record_that_no_store_can_keep_is_not_acceptable(
    fields: dict[str, Any], is_kept: bool
) -> None:
    assert is_storable(replace(RECORD, **fields)) is is_kept


def test_after_the_last_epoch_there_is_no_other() -> None:
    assert [epoch_after(epoch) for epoch in (0, EPOCH_MAX - 1, EPOCH_MAX)] == [1, *[EPOCH_MAX] * 2]


# Stamps --------------------------------------------------------------------------------------


def test_stamps_follow_the_wall_clock_and_grow_even_when_it_goes_back() -> None:
    clock = StampClock()
    assert [clock.next_stamp(b"key", now) for now in (2.5, 2.5, 1.0)] == [2_500, 2_501, 2_502]


def test_a_burst_of_new_keys_at_two_nodes_is_not_dated_in_the_future() -> None:
    one, other = StampClock(), StampClock()
    for number in range(20_000):
        key, now = b"%d" % number, 1 + number / 20_000
        other.observe(key, stamp_ms := one.next_stamp(key, now), now)
        one, other = other, one
    assert stamp_ms == 1_999


def test_the_clock_moves_on_once_too_many_keys_share_a_stamp() -> None:
    clock = StampClock()
    keys = [b"%d" % number for number in range(KEYS_PER_STAMP_MAX + 1)]
    assert [clock.next_stamp(key, 1.0) for key in keys][-2:] == [1_000, 1_001]
    assert clock.next_stamp(keys[0], 1.0) == 1_001


@pytest.mark.parametrize(
    ("seen_ms", "next_ms"), [(5_000, 5_001), (61_000, 61_001), (61_001, 1_000)]
)
def test_a_stamp_is_later_than_those_seen_but_for_clocks_that_run_far_ahead(
    seen_ms: int, next_ms: int
) -> None:
    after_pin, after_table = StampClock(), StampClock()
    after_pin.observe(b"key", seen_ms, now=1.0)
    after_table.observe_table(seen_ms, now=1.0)
    assert after_pin.next_stamp(b"key", 1.0) == after_table.next_stamp(b"key", 1.0) == next_ms


def test_a_pin_without_an_end_is_limited_in_its_lifetime_too() -> None:
    absurd = replace(RECORD, expires_in_ms=2**64 - 1, ends_in_ms=0)
    assert pin_from_record(absurd, now=NOW).expires_at == NOW + 400 * 86_400


def test_a_claim_cannot_ask_for_an_endless_pin() -> None:
    claim = Claim(1, a_key(), RECORD.pool, RECORD.backend, RECORD.by, 2**63, 2**63, "", 0, False)
    proposal = proposal_from_claim(claim)
    assert proposal.ttl_s == proposal.max_age_s == LIFETIME_S_MAX


# Identities, proposals and derived keys --------------------------------------------------------


@pytest.mark.parametrize(
    "other",
    [
        a_pin("s2"),
        a_pin(pool="other"),
        a_pin(by=KeySource.PATH),
        a_pin(epoch=1),
        a_pin(rank=Rank.MINORITY),
        a_pin(stamp_ms=1),
        a_pin(claimer="n2"),
    ],
)
def test_every_field_but_the_lifetime_belongs_to_the_identity(other: Pin) -> None:
    assert not same_pin(a_pin(), other)
    assert merge(a_pin(), other) == merge(other, a_pin())


def test_an_expired_pin_does_not_prevail_over_a_new_one() -> None:
    assert not a_pin(epoch=5, expires_at=NOW).prevails_over_epoch(0, NOW)


def test_a_move_is_a_failover_unless_it_follows_another_proxy() -> None:
    assert MOVE.is_failover
    assert not replace(MOVE, choice=Choice.FIXED_UNLESS_UNPINNED).is_failover
    assert not a_proposal(a_key()).is_failover


def test_a_proposal_arrives_as_it_was_sent() -> None:
    proposal = replace(MOVE, ttl_s=0.001, max_age_s=90.0)
    claim = claim_from_proposal(proposal, request=1, is_hedged=False)
    assert is_valid_claim(claim)
    assert proposal_from_claim(claim) == proposal


def test_a_pin_is_claimed_again_with_the_lifetime_that_it_has_left() -> None:
    pin = a_pin(expires_at=NOW + 10, ends_at=NOW + 90)
    assert proposal_from_pin(a_key(), pin, now=NOW) == a_proposal(a_key(), ttl_s=10, max_age_s=90)


def test_derived_keys_invert_the_last_byte_or_the_last_four_bits() -> None:
    assert endpoint_key(a_key(0x125A)) == a_key(0x12A5)
    assert inquiry_key(a_key(0x125A)) == a_key(0x1255)
