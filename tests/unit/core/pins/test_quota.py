"""Which pins give way when room is short."""

from collections import Counter
from itertools import product

import pytest

from meshlb.core.pins import quota
from meshlb.core.pins.pin import GRACE_S_MAX
from meshlb.core.pins.quota import TRIAL_S, PinQuota
from tests.fakes.pins import TTL_S, a_key, a_pin, summed

TRIAL, LASTING = a_pin(expires_at=TRIAL_S), a_pin(expires_at=TTL_S)


def test_trial_pins_displace_only_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota, "TRIAL_PINS_MAX", 2)
    pins = PinQuota()
    displaced = [pins.add(a_key(n), pin) for n, pin in enumerate([LASTING, TRIAL, TRIAL, TRIAL])]
    assert displaced == [None, None, None, a_key(1)]


def test_a_lasting_pin_in_memory_has_its_whole_grace_period() -> None:
    pins = PinQuota()
    pins.add(a_key(), LASTING)
    pins.now = TTL_S + GRACE_S_MAX - 1
    assert not pins.is_past_grace(a_key(), LASTING)
    pins.now += 1
    assert pins.is_past_grace(a_key(), LASTING)


def test_a_trial_pin_has_only_the_grace_period_of_its_short_lifetime() -> None:
    pins = PinQuota()
    pins.add(a_key(), TRIAL)
    pins.now = TRIAL_S * 1.25
    assert not pins.is_past_grace(a_key(), TRIAL)
    pins.now += quota.NOW_LAG_S
    assert pins.is_past_grace(a_key(), TRIAL)


def test_lasting_pins_displace_only_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota, "WAITING_PINS_MAX", 1)
    pins = PinQuota()
    displaced = [pins.add(a_key(n), pin) for n, pin in enumerate([TRIAL, LASTING, LASTING])]
    assert displaced == [None, None, a_key(1)]


def test_pins_get_half_of_the_space_but_always_some() -> None:
    assert quota.records_max(10_000 * quota.PIN_BYTES) == 5_000
    assert quota.records_max(0) == quota.RECORDS_MIN


@pytest.mark.parametrize(
    ("records", "written"), [(49, [TRIAL, LASTING]), (50, [LASTING]), (99, [LASTING]), (100, [])]
)
def test_the_second_half_of_the_room_is_for_lasting_pins(records, written) -> None:
    pins = PinQuota()
    pins.records_max = 100
    pins.records = records
    assert [pin for pin in (TRIAL, LASTING) if pins.fits_on_disk(pin)] == written


TABLE = {
    a_key(2, slot=1): TRIAL,
    a_key(1, slot=1): LASTING,
    a_key(slot=0): a_pin("s2"),
    b"\xff" * 16: TRIAL,
}


@pytest.fixture
def filled() -> PinQuota:
    pins = PinQuota()
    for key, pin in TABLE.items():
        pins.add(key, pin)
    return pins


def test_counts_sums_and_order_follow_the_pins_until_none_is_left(filled: PinQuota) -> None:
    left = dict(TABLE)
    for key, pin in TABLE.items():
        assert filled.get(key) == pin
        assert filled.pop(key) == left.pop(key)
        assert filled.get(key) is None
        assert list(filled.between(None, None)) == sorted(left.items())
        assert dict(filled.counts) == Counter((each.pool, each.backend) for each in left.values())
        checksums = summed(left.items()).checksums()
        assert filled.checksums == {
            bucket: total for bucket, total in enumerate(checksums) if total
        }


def test_a_range_excludes_its_first_key_and_includes_its_last(filled: PinQuota) -> None:
    for after, upto in product(TABLE, repeat=2):
        expected = sorted((key, pin) for key, pin in TABLE.items() if after < key <= upto)
        assert list(filled.between(after, upto)) == expected


def test_reviews_page_through_all_pins_and_begin_again() -> None:
    pins = PinQuota()
    records = [(a_key(number), TRIAL) for number in range(quota.SWEEP_BATCH_PINS + 1)]
    for key, pin in records:
        pins.add(key, pin)
    assert [pins.next_sweep_batch() for _ in range(3)] == [records[:-1], records[-1:], records[:-1]]
