"""Members tell each other where they are, and remember that across a restart."""

import pytest
from structlog.testing import capture_logs

from meshlb.cluster.addresses.site_reports import SITE_TOPIC, SITES_FILE, SiteReports
from meshlb.core.addresses.sites import NO_SITE, Site, SiteReport
from tests.fakes.data_dir import DAMAGES
from tests.fakes.voting_mesh import VotingMesh

VOTERS = ("a", "b", "c")
"""The node under test is a."""

HERE = "192.0.2.1"
"""A floating address in the network of a."""

ELSEWHERE = "198.51.100.1"

ONE_SITE = {"b": HERE, "c": HERE}
TWO_SITES = {"b": HERE, "c": ELSEWHERE}
"""The floating address that each other member reports to be in its network."""


def start(folder, *, hears, refuses=False) -> tuple[VotingMesh, SiteReports]:
    """Start node a from what is saved in `folder`, and give it the reports in `hears`."""
    mesh = VotingMesh(*VOTERS)
    reports = SiteReports(mesh, folder, must_refuse_clients=lambda since: refuses, now=0.0)
    reports.add_local_addresses([HERE])
    for name, address in hears.items():
        report = SiteReport(near=(address,), is_witness=False, is_cut_off=False)
        mesh.hear(name, SITE_TOPIC, SITE_TOPIC.pack(report))
    reports.review(VOTERS, now=0.0)
    return mesh, reports


def last_report_sent(mesh: VotingMesh) -> SiteReport:
    _topic, payload, _receiver = mesh.told[-1]
    return SITE_TOPIC.unpack(payload)


def test_a_node_that_starts_in_a_partition_knows_its_site_and_reports_the_cut(tmp_path):
    start(tmp_path, hears=TWO_SITES)
    mesh, reports = start(tmp_path, hears={})
    reports.add_local_addresses(
        []
    )  # Its network has vanished, but it must go on reporting the address.
    rivals = {HERE: {"b"}}  # Only b could have that address too.

    mesh.silent_voters = ("b", "c")
    assert reports.review(VOTERS, now=1.0) == Site(rivals, may_keep=True, is_cut_off=True)
    assert last_report_sent(mesh) == SiteReport(near=(HERE,), is_witness=False, is_cut_off=True)

    mesh.silent_voters = ()
    assert reports.review(VOTERS, now=1.0) == Site(rivals, may_keep=True, is_cut_off=False)
    assert last_report_sent(mesh) == SiteReport(near=(HERE,), is_witness=False, is_cut_off=False)

    assert reports.review(("a", "b"), now=2.0) == NO_SITE, "a pair has its own rules"


def test_nothing_is_saved_where_all_nodes_share_a_network(tmp_path):
    start(tmp_path, hears=ONE_SITE)
    assert not (tmp_path / SITES_FILE).exists()


def test_a_site_that_must_refuse_visitors_keeps_nothing():
    mesh, reports = start(None, refuses=True, hears=TWO_SITES)
    mesh.silent_voters = ("b", "c")
    assert not reports.review(VOTERS, now=1.0).may_keep


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_file_is_logged_and_written_again(tmp_path, damage):
    start(tmp_path, hears=TWO_SITES)
    path = tmp_path / SITES_FILE
    sound = path.read_bytes()
    path.write_bytes(DAMAGES[damage](sound))
    with capture_logs() as log:
        start(tmp_path, hears=TWO_SITES)
    assert [line["event"] for line in log] == ["cannot read the saved sites of members"]
    assert path.read_bytes() == sound
