"""Which events of the log are kept, and how much of them."""

import json
from pathlib import Path

import msgpack
import pytest
import structlog

from meshlb.logs import log_output
from meshlb.logs.recent_events import (
    CHARACTERS_MAX,
    EVENTS_MAX,
    FIELDS_MAX,
    ITEMS_MAX,
    ROUTINE_EVENTS,
    RecentEvents,
    recent,
)
from tests.memory import allocating_below


def test_events_are_kept_even_below_the_level_of_the_log(
    capsys: pytest.CaptureFixture[str],
) -> None:
    log_output.configure(level="error", form="json")
    recent.take()
    try:
        structlog.get_logger().info("backend is up", backend="s1")
        structlog.get_logger().info("TLS handshake failed")
    finally:
        structlog.reset_defaults()
    assert capsys.readouterr().err == ""
    assert [each[1:4] for each in recent.take()] == [("info", "backend is up", {"backend": "s1"})]


def test_a_flapping_backend_does_not_displace_a_rare_event() -> None:
    events = RecentEvents()
    events.add("info", "configuration reloaded", {})
    for number in range(2 * EVENTS_MAX):
        events.add("warning", "backend is down", {"number": number})
    first, second, *_ = kept = events.all()
    assert len(kept) == EVENTS_MAX
    assert (first.event, second.fields) == ("configuration reloaded", {"number": EVENTS_MAX + 1})


def test_events_that_all_differ_are_bounded_too() -> None:
    events = RecentEvents()
    for number in range(EVENTS_MAX + 2):
        events.add("info", f"event {number}", {})
    assert [each.event for each in events.all()][::EVENTS_MAX] == ["event 2"]


def test_any_fields_become_short_values_that_json_and_msgpack_can_carry() -> None:
    events = RecentEvents()
    odd = {"text": "\udcff\x1b" * 999, "list": list(range(99)), "nan": float("nan"), "big": 2**70}
    events.add("error", "odd", {"exc_info": True} | odd | {f"f{n}": Path() for n in range(99)})
    (kept,) = events.all()
    json.dumps(kept, allow_nan=False, ensure_ascii=False).encode()
    msgpack.packb(kept)
    assert list(kept.fields)[:4] == list(odd)
    assert len(kept.fields) == FIELDS_MAX
    assert len(kept.fields["text"]) == CHARACTERS_MAX
    assert kept.fields["list"][ITEMS_MAX - 1 :] == ["and 92 more"]


def test_inherited_events_come_first_and_may_have_more_columns() -> None:
    events = RecentEvents()
    events.add("info", "node started", {})
    events.inherit([[1.0, "info", "node started", {"node": "a"}, "a novelty"]])
    assert [each.fields for each in events.all()] == [{"node": "a"}, {}]


def test_each_routine_event_is_an_event_of_the_log() -> None:
    listed = (Path(__file__).parents[2] / "log_events.txt").read_text().splitlines()
    assert ROUTINE_EVENTS - set(listed) == set()


def test_a_huge_field_is_cut_before_it_is_escaped() -> None:
    text = "\x1b" * 1_000 * CHARACTERS_MAX
    with allocating_below(len(text)):
        RecentEvents().add("error", "odd", {"text": text})
