"""The sentences of recent events."""

from pathlib import Path

import pytest

from meshlb.logs.recent_events import LoggedEvent
from meshlb.monitoring.events import WORDINGS, EventFilter, worded_events
from meshlb.views import EventView

OVERRIDE = "applied a backend state that an operator set via node `by` at time `at`"
DRAINED = {"pool": "app", "backend": "s1", "state": "draining", "by": "lb-2"}


def event_views(logged: list[LoggedEvent], match: str, limit: int) -> list[EventView]:
    return [event.view() for event in worded_events(logged, EventFilter(match, limit))]


@pytest.mark.parametrize(
    ("event", "fields", "subject", "text"),
    [
        (
            "member changed",
            {"member": "lb-2", "state": "alive", "previous": "dead"},
            "member",
            "Member lb-2 is back",
        ),
        (
            "backend is down",
            {"pool": "{0}", "backend": "s1", "reason": "{backend}"},
            "backend",
            "Backend s1 of pool {0} is down: {backend}",
        ),
        (OVERRIDE, DRAINED, "operator", "An operator at lb-2 drained backend s1 of pool app"),
        ("backend is down", {"other": 1}, "backend", "Backend is down (other: 1)"),
        (
            "worker is stuck; killing it",
            {"pid": 7, "also": ["a", "b"]},
            "node",
            "Worker is stuck; killing it (pid: 7; also: a, b)",
        ),
    ],
    ids=["member", "braces in values", "override", "fields of another release", "no sentence"],
)
def test_an_event_gets_a_subject_and_a_sentence(
    event: str, fields: dict[str, object], subject: str, text: str
) -> None:
    (view,) = event_views([LoggedEvent(0.0, "info", event, fields)], "", 10)
    assert (view.subject, view.text, view.event, view.fields) == (subject, text, event, fields)


def test_the_latest_matching_events_are_listed_oldest_first() -> None:
    logged = [LoggedEvent(n, "info", "node started", {"node": f"LB-{n % 2}"}) for n in range(9)]
    assert [view.at[17:19] for view in event_views(logged, "lb-1", 2)] == ["05", "07"]


def test_an_override_that_each_start_logs_again_is_listed_once_at_its_own_time() -> None:
    fields = DRAINED | {"at": "1970-01-01T00:00:10+00:00"}
    logged = [LoggedEvent(at, "info", OVERRIDE, fields) for at in (100.0, 200.0)]
    assert [view.at for view in event_views(logged, "", 10)] == ["1970-01-01T00:00:10.000+00:00"]


def test_an_upgrade_does_not_look_like_a_restart() -> None:
    began, done = "upgrade: the new program is there", "upgrade: this process has taken over"
    texts = ["node started", began, "node started", "member changed", done, "member changed"]
    logged = [LoggedEvent(at, "info", text, {}) for at, text in enumerate(texts)]
    assert [view.event for view in event_views(logged, "", 10)] == texts[:2] + texts[4:]


def test_the_starts_after_a_kill_during_an_upgrade_are_listed() -> None:
    began = "upgrade: the new program is there"
    texts = [began, "node started", "member changed", began, "node started"]
    logged = [LoggedEvent(at, "info", text, {}) for at, text in enumerate(texts)]
    assert [view.event for view in event_views(logged, "", 10)] == texts


def test_each_wording_is_for_an_event_of_the_log() -> None:
    listed = (Path(__file__).parents[2] / "log_events.txt").read_text().splitlines()
    assert WORDINGS.keys() - set(listed) == set(), (
        "add these events to tests/log_events.txt, or remove them from `WORDINGS` in"
        " meshlb/monitoring/events.py"
    )
