"""Stored pins keep their lifetimes when the wall clock steps."""

from contextlib import closing
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from meshlb.store import LmdbPins
from meshlb.store.pins.clock_steps import (
    CLOCK_OFFSET_KEY,
    LAST_CONTACT_KEY,
    needed_shift_ms,
    pack_offset_record,
)
from tests.fakes.pins import a_key, a_pin

NOW = 1_700_000_000.0


@pytest.mark.parametrize(
    ("step_s", "wall_s", "off_s"),
    [
        pytest.param(0, NOW + 60, 60, id="right"),
        pytest.param(7_200, NOW + 7_260, 60, id="stepped-forward"),
        pytest.param(-7_200, NOW - 7_140, 60, id="stepped-back"),
        pytest.param(-7_200, NOW + 60, 60, id="step-undone"),
        pytest.param(0, 10, 0, id="dead-battery"),
    ],
)
def test_a_restart_costs_pins_only_the_time_that_has_passed(
    tmp_path: Path, step_s: float, wall_s: float, off_s: float
) -> None:
    keys = [a_key(number) for number in range(500)]
    with closing(LmdbPins(tmp_path)) as store:
        for key in keys:
            store.put(key, a_pin(expires_at=NOW + 600, ends_at=NOW + 900))
        store.contact.note_wall_clock(NOW, NOW + step_s)
        store.contact.note_contact(NOW)
    expected = a_pin(expires_at=wall_s + 600 - off_s, ends_at=wall_s + 900 - off_s)
    for _ in range(2):
        with closing(LmdbPins(tmp_path)) as store:
            store.shift_to_wall_clock(wall_s)
            assert all(store.get(key) == expected for key in keys)
            assert store.contact.last_contact() == wall_s - off_s


@pytest.mark.parametrize(("behind_ms", "by_ms"), [(2_000, 0), (2_001, -2_001)])
def test_a_clock_that_has_only_drifted_moves_nothing(behind_ms: int, by_ms: int) -> None:
    notes = {LAST_CONTACT_KEY: (50_000).to_bytes(8, "little"), CLOCK_OFFSET_KEY: b""}
    assert needed_shift_ms(notes, 50_000 - behind_ms) == by_ms


def test_a_note_is_ignored_after_a_contact_that_did_not_renew_it() -> None:
    notes = {LAST_CONTACT_KEY: b"\1"}
    notes[CLOCK_OFFSET_KEY] = pack_offset_record(notes, now_ms=10_000, offset_ms=-5_000)
    assert needed_shift_ms(notes, 20_000) == 5_000
    notes[LAST_CONTACT_KEY] = b"\2"
    assert needed_shift_ms(notes, 20_000) == 0


def test_a_step_moves_a_replaced_table_too_and_only_once(tmp_path: Path) -> None:
    with closing(LmdbPins(tmp_path)) as store:
        store.put(a_key(), a_pin(expires_at=NOW + 600))
        store.incoming().activate()
        store.contact.note_wall_clock(NOW, NOW + 100)
    for expected in ([100], []):
        with closing(LmdbPins(tmp_path)) as store, capture_logs() as logs:
            store.shift_to_wall_clock(NOW + 100)
            assert store.replaced(None, 9) == ([(a_key(), a_pin(expires_at=NOW + 700))], None)
            assert store.contact.last_contact() is None
            assert [line["by_s"] for line in logs] == expected
