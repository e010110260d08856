"""People search their logs for the values of `ended_by`."""

from pathlib import Path

from meshlb.core.monitoring.connection_line import EndedBy


def test_the_manual_explains_every_party_that_ends_a_connection() -> None:
    manual = (Path(__file__).parents[4] / "docs/monitoring/requests.md").read_text()
    (row,) = (line for line in manual.splitlines() if line.startswith("| `ended_by`"))
    assert [party for party in EndedBy if f"`{party}`" not in row] == []
