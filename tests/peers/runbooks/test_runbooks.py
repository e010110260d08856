"""The runbooks work one after the other; `make runbooks` tries more orders."""

from pathlib import Path

from tests.peers.runbooks import jobs
from tests.peers.runbooks.site import LATER, THIS, packages, running_site

SEED = 1629
"""Machines join after a theft, and workers, which make each start dearer, come last."""

LEFT_TO_MAKE = ("upgrading: Downgrade", "upgrading: With the Debian package")
"""Only `make runbooks` types these, which take a quarter of the time.
test_replaced_program.py and test_mixed_releases.py go to the last release and back, and
test_debian_package.py upgrades with `apt`."""


def test_the_runbooks_in_a_drawn_order_lose_no_session(tmp_path: Path) -> None:
    order = [job for job in jobs.drawn_order(SEED) if job.section not in LEFT_TO_MAKE]
    with (
        packages(tmp_path / "packages", (THIS, LATER)) as releases,
        running_site(tmp_path / "site", releases, certificates=SEED % 2 == 1) as site,
    ):
        for job, _ in jobs.run(site, order, SEED):
            print(job.section, dict(site.traffic.counts))
        assert site.traffic.counts["served"] > 0
