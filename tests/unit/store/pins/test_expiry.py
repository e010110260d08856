"""What the sweep does with one record, and when it has to look again."""

import pytest

from meshlb.core.pins.pin import GRACE_S_MAX, TOMBSTONE_FADES_S
from meshlb.store.pins.expiry import REST_S_MAX, SWEEP_DEAD_MAX, SweepResult, find_expired
from meshlb.store.pins.names import NameNumbers
from meshlb.store.pins.packing import pack, retired
from meshlb.wire.messages import Rank
from tests.fakes.pins import NOW, a_key, a_pin

KEY = a_key()


def expiring(in_s: float, backend: str = "s1", rank: Rank = Rank.QUORATE) -> bytes:
    return pack(a_pin(backend, expires_at=NOW + in_s, rank=rank), NameNumbers())


EXPIRED = expiring(0)
ENDED = expiring(-GRACE_S_MAX)
CASES = {
    "lasting": (expiring(1_000), SweepResult(due_at=NOW + REST_S_MAX)),
    "live": (expiring(5), SweepResult(due_at=NOW + 5)),
    "provisional": (expiring(5, rank=Rank.PROVISIONAL), SweepResult(provisional=[KEY], due_at=NOW)),
    "expired": (
        EXPIRED,
        SweepResult(retiring=[(KEY, retired(EXPIRED))], uncounted=[EXPIRED], due_at=NOW),
    ),
    "retired": (retired(expiring(5 - GRACE_S_MAX)), SweepResult(due_at=NOW + 5)),
    "ended": (ENDED, SweepResult({KEY: ENDED}, uncounted=[ENDED], due_at=NOW)),
    "retired-and-ended": (retired(ENDED), SweepResult({KEY: retired(ENDED)}, due_at=NOW)),
    "tombstone": (expiring(TOMBSTONE_FADES_S + 5, ""), SweepResult(due_at=NOW + 5)),
    "expired-tombstone": (expiring(0, ""), SweepResult({KEY: expiring(0, "")}, due_at=NOW)),
    "damaged": (b"nonsense", SweepResult({KEY: b"nonsense"}, due_at=NOW)),
}


@pytest.mark.parametrize("case", CASES)
def test_a_record_is_retired_and_removed_on_time(case: str) -> None:
    value, expected = CASES[case]
    stored = [(a_key(0), expiring(1_000)), (KEY, value), (a_key(2), expiring(1_000))]
    assert find_expired(stored, prolongs=lambda key: False, now=NOW) == expected


def test_a_step_that_ends_early_says_where_to_go_on() -> None:
    stored = [(a_key(number), ENDED) for number in range(SWEEP_DEAD_MAX + 1)]
    swept = find_expired(stored, prolongs=lambda key: False, now=NOW)
    assert swept.stopped_after == a_key(SWEEP_DEAD_MAX - 1)
