"""Whatever fails the clients of a cluster is reported, at every node and by every channel."""

from pathlib import Path

from tests.peers.outages.table import OUTAGES
from tests.peers.outages.trial import failing, unreported


def test_every_outage_is_reported_and_nine_of_ten_with_their_cause(tmp_path: Path) -> None:
    with failing(OUTAGES, tmp_path, patience_s=180, pause_s=3) as tiers:
        records = [record for tier in tiers for record in tier.records]
        assert unreported(records) == []
        unexplained = [record.words for record in records if not record.has_cause]
        assert len(unexplained) <= len(records) // 10, unexplained
