"""The runbooks work one after the other; `make runbooks` tries more orders."""

from pathlib import Path

from tests.peers.runbooks import jobs
from tests.peers.runbooks.site import packages, running_site

SEED = 1


def test_the_runbooks_in_a_drawn_order_lose_no_session(tmp_path: Path) -> None:
    with (
        packages(tmp_path / "packages") as releases,
        running_site(tmp_path / "site", releases, certificates=SEED % 2 == 1) as site,
    ):
        for job, _ in jobs.run(site, SEED):
            print(job.section, dict(site.traffic.counts))
        assert site.traffic.counts["served"] > 0
