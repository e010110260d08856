"""What the sweep does with one record, and when it has to look again."""

import pytest

from meshlb.core.pins.pin import GRACE_S_MAX, TOMBSTONE_EXTEND_BELOW_S
from meshlb.store.pins.expiry import SWEEP_EXPIRED_MAX, SWEEP_PAUSE_S_MAX, SweepResult, find_expired
from meshlb.store.pins.names import NameNumbers
from meshlb.store.pins.packing import pack, with_expired_flag
from meshlb.wire.messages import Rank
from tests.fakes.pins import NOW, a_key, a_pin

KEY = a_key()


def expiring(in_s: float, backend: str = "s1", rank: Rank = Rank.QUORATE) -> bytes:
    return pack(a_pin(backend, expires_at=NOW + in_s, rank=rank), NameNumbers())


EXPIRED = expiring(0)
ENDED = expiring(-GRACE_S_MAX)
CASES = {
    "lasting": (expiring(1_000), SweepResult(next_sweep_at=NOW + SWEEP_PAUSE_S_MAX)),
    "live": (expiring(5), SweepResult(next_sweep_at=NOW + 5)),
    "provisional": (
        expiring(5, rank=Rank.PROVISIONAL),
        SweepResult(provisional=[KEY], next_sweep_at=NOW),
    ),
    "expired": (
        EXPIRED,
        SweepResult(
            newly_flagged=[(KEY, with_expired_flag(EXPIRED))],
            no_longer_counted=[EXPIRED],
            next_sweep_at=NOW,
        ),
    ),
    "retired": (with_expired_flag(expiring(5 - GRACE_S_MAX)), SweepResult(next_sweep_at=NOW + 5)),
    "ended": (ENDED, SweepResult({KEY: ENDED}, no_longer_counted=[ENDED], next_sweep_at=NOW)),
    "retired-and-ended": (
        with_expired_flag(ENDED),
        SweepResult({KEY: with_expired_flag(ENDED)}, next_sweep_at=NOW),
    ),
    "tombstone": (expiring(TOMBSTONE_EXTEND_BELOW_S + 5, ""), SweepResult(next_sweep_at=NOW + 5)),
    "expired-tombstone": (expiring(0, ""), SweepResult({KEY: expiring(0, "")}, next_sweep_at=NOW)),
    "damaged": (b"nonsense", SweepResult({KEY: b"nonsense"}, next_sweep_at=NOW)),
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
