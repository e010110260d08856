"""What the sweep does with a record, and when it has to look again."""

import random
from dataclasses import replace

import pytest

from meshlb.core.pins.pin import GRACE_S_MAX, TOMBSTONE_EXTEND_BELOW_S
from meshlb.model import KeySource
from meshlb.store import LmdbPins
from meshlb.store.pins import expiry
from meshlb.store.pins.expiry import SWEEP_EXPIRED_MAX, SWEEP_PAUSE_S_MAX, SweepResult, find_expired
from meshlb.store.pins.names import NameNumbers
from meshlb.store.pins.packing import pack, with_expired_flag
from meshlb.wire.messages import Rank
from tests.fakes.pins import NOW, a_key, a_pin
from tests.unit.store.pins.checks import assert_holds, assert_saved, commit, full_disk, some_pins

KEY = a_key()


def expiring(in_s: float, backend: str = "s1", rank: Rank = Rank.QUORATE) -> bytes:
    return pack(a_pin(backend, expires_at=NOW + in_s, rank=rank), NameNumbers())


LATER = NOW + SWEEP_PAUSE_S_MAX
IN_5_S = SweepResult(upcoming=[(round((NOW + 5) * 1_000), KEY)], next_sweep_at=LATER)
EXPIRED = expiring(0)
ENDED = expiring(-GRACE_S_MAX)
CASES = {
    "lasting": (expiring(1_000), SweepResult(next_sweep_at=LATER)),
    "live": (expiring(5), IN_5_S),
    "provisional": (
        expiring(5, rank=Rank.PROVISIONAL),
        SweepResult(provisional=[KEY], next_sweep_at=NOW),
    ),
    "expired": (
        EXPIRED,
        SweepResult(
            newly_flagged=[(KEY, with_expired_flag(EXPIRED))],
            no_longer_counted=[EXPIRED],
            next_sweep_at=LATER,
        ),
    ),
    "retired": (with_expired_flag(expiring(5 - GRACE_S_MAX)), IN_5_S),
    "ended": (ENDED, SweepResult({KEY: ENDED}, no_longer_counted=[ENDED], next_sweep_at=LATER)),
    "retired-and-ended": (
        with_expired_flag(ENDED),
        SweepResult({KEY: with_expired_flag(ENDED)}, next_sweep_at=LATER),
    ),
    "tombstone": (expiring(TOMBSTONE_EXTEND_BELOW_S + 5, ""), SweepResult(next_sweep_at=NOW + 5)),
    "expired-tombstone": (
        expiring(0, ""),
        SweepResult({KEY: expiring(0, "")}, next_sweep_at=NOW - TOMBSTONE_EXTEND_BELOW_S),
    ),
    "damaged": (b"nonsense", SweepResult({KEY: b"nonsense"}, next_sweep_at=LATER)),
}


@pytest.mark.parametrize("case", CASES)
def test_a_record_is_retired_and_removed_on_time(case: str) -> None:
    value, expected = CASES[case]
    stored = [(a_key(0), expiring(1_000)), (KEY, value), (a_key(2), expiring(1_000))]
    assert find_expired(stored, prolongs=lambda key: False, now=NOW) == expected


def test_a_step_that_ends_early_says_where_to_go_on() -> None:
    stored = [(a_key(number), ENDED) for number in range(SWEEP_EXPIRED_MAX + 1)]
    swept = find_expired(stored, prolongs=lambda key: False, now=NOW)
    assert swept.stopped_after == a_key(SWEEP_EXPIRED_MAX - 1)


def sweep_while_due(store: LmdbPins, now: float) -> None:
    for _ in range(1_000):
        if not store.needs_sweep(now):
            return
        store.sweep(now, 16)
    pytest.fail("the sweep does not come to rest")


@pytest.mark.parametrize("noted_max", [4, expiry.UPCOMING_PINS_MAX])
@pytest.mark.parametrize("seed", range(3))
def test_every_pin_is_flagged_and_removed_by_the_time_the_sweep_rests(
    store: LmdbPins, monkeypatch: pytest.MonkeyPatch, seed: int, noted_max: int
) -> None:
    monkeypatch.setattr(expiry, "UPCOMING_PINS_MAX", noted_max)
    store.allow_journal()
    rng = random.Random(seed)
    keys = [rng.randbytes(16) for _ in range(150)]
    records = {}
    now = NOW
    for _ in range(60):
        for key in rng.sample(keys, 6):  # New pins, and some that are extended, cut short or moved.
            pin = records.get(key) or replace(
                a_pin(rng.choice(["s1", "s2"]), rank=Rank.QUORATE),
                pool=rng.choice(["app", "api"]),
                claimer=rng.choice(["n1", "n2"]),
                by=rng.choice(list(KeySource)),
                stamp_ms=rng.randrange(1 << 41),
            )
            epoch = pin.epoch + rng.randrange(2)
            lifetime_s = rng.choice([rng.randrange(1, 900), 900])
            records |= commit(store, {key: replace(pin, epoch=epoch, expires_at=now + lifetime_s)})
        now += rng.randrange(60)
        sweep_while_due(store, now)
        records = {key: pin for key, pin in records.items() if pin.expires_at + GRACE_S_MAX > now}
        expired = {key for key, pin in records.items() if pin.expires_at <= now}
        assert_holds(store, records, retired=expired)
        assert len(store._sweep._upcoming) <= noted_max
    assert_saved(store, records, retired=expired)


def test_a_pin_expires_without_a_round_over_the_others(store: LmdbPins) -> None:
    commit(store, some_pins(range(99), rank=Rank.QUORATE, expires_at=NOW + 1_000))
    commit(store, some_pins([99], rank=Rank.QUORATE, expires_at=NOW + 5))
    sweep_while_due(store, NOW)
    assert store.sweep(NOW + 5, 1) == 1
    assert not store.needs_sweep(NOW + 6)


def test_a_noted_pin_that_the_disk_refuses_to_flag_is_flagged_later(
    store: LmdbPins, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshlb.store.pins.lmdb_pins.RETRY_S", 0.0)
    records = commit(store, some_pins([1], rank=Rank.QUORATE, expires_at=NOW + 5))
    sweep_while_due(store, NOW)
    with full_disk():
        store.sweep(NOW + 5)
    assert_holds(store, records)
    commit(store, later := some_pins([2], rank=Rank.QUORATE, expires_at=NOW + 1_000))
    sweep_while_due(store, NOW + 6)
    assert_holds(store, records | later, retired=records)
