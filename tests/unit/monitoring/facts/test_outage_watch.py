"""Which events are named as the change before an outage."""

from pathlib import Path

import pytest

from meshlb.monitoring.facts.outage_watch import CHANGE_EVENT_PREFIXES


@pytest.mark.parametrize("beginning", CHANGE_EVENT_PREFIXES)
def test_each_change_is_an_event_that_a_node_logs(beginning: str) -> None:
    assert f"\n{beginning}" in (Path(__file__).parents[3] / "log_events.txt").read_text()
