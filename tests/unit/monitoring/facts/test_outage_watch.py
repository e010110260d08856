"""Which events are named as the change before an outage."""

from pathlib import Path

import pytest

from meshlb.logs.recent_events import ITEMS_MAX, RecentEvents
from meshlb.monitoring.facts.outage_watch import CHANGE_EVENT_PREFIXES, recent_changes


@pytest.mark.parametrize("beginning", CHANGE_EVENT_PREFIXES)
def test_each_change_is_an_event_that_a_node_logs(beginning: str) -> None:
    assert f"\n{beginning}" in (Path(__file__).parents[3] / "log_events.txt").read_text()


def test_a_discovery_names_its_backends_unless_the_event_lacks_some() -> None:
    events = RecentEvents()
    for new in (["s3"], [f"s{number}" for number in range(ITEMS_MAX + 1)]):
        fields = {"pool": "app", "new": new, "leaving": ["old"], "count": 20}
        events.add("info", "discovery changed the backends of a pool", fields)
    assert [change.backends for change in recent_changes(events)] == [["s3", "old"], []]
