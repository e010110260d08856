"""Members tell each other where they are, and remember that across a restart."""

from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from meshlb.cluster.addresses.site_reports import SITE, SITES_FILE, SiteReports
from meshlb.core.addresses.sites import NO_SITE, SiteReport
from meshlb.wire.versions import Feature, Versions
from tests.fakes.data_dir import DAMAGES
from tests.fakes.voting_mesh import VotingMesh


def start(folder, *, refuses=False, **near) -> tuple[VotingMesh, SiteReports]:
    mesh = VotingMesh(*"abc")
    reports = SiteReports(mesh, folder, lambda since: refuses, 0.0)
    reports.add_near(["x"])
    for name, address in near.items():
        mesh.hear(name, SITE, SITE.pack(SiteReport((address,), False, False)))
    reports.review("abc", 0.0)
    return mesh, reports


def test_a_node_that_starts_in_a_partition_knows_its_site_and_reports_the_cut(tmp_path):
    start(tmp_path, b="x", c="y")
    mesh, reports = start(tmp_path)
    reports.add_near([])
    for mesh.silent in ("bc", ""):
        assert reports.review("abc", 1.0) == ({"x": {"b"}}, True, bool(mesh.silent))
        assert SITE.unpack(mesh.told[-1][1]) == (("x",), False, bool(mesh.silent))
    assert reports.review("ab", 2.0) == NO_SITE, "a pair has its own rules"


def test_nothing_is_saved_where_all_nodes_share_a_network(tmp_path):
    start(tmp_path, b="x", c="x")
    assert not (tmp_path / SITES_FILE).exists()


def test_a_site_that_must_refuse_visitors_keeps_nothing():
    mesh, reports = start(None, refuses=True, b="x", c="y")
    mesh.silent = "bc"
    assert not reports.review("abc", 1.0).may_keep


@pytest.mark.parametrize("name", ["c", "no-voter"])
def test_an_older_member_switches_the_rules_off_even_after_a_restart(tmp_path, name):
    mesh, reports = start(tmp_path, b="x", c="y")
    mesh.view[2] = replace(mesh.view[2], name=name, versions=Versions(2, 2, Feature.VALUES))
    assert not reports.review("abc", 1.0).may_keep
    _, restarted = start(tmp_path)
    assert not restarted.site.may_keep


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_file_is_logged_and_written_again(tmp_path, damage):
    start(tmp_path, b="x", c="y")
    path = tmp_path / SITES_FILE
    path.write_bytes(DAMAGES[damage](sound := path.read_bytes()))
    with capture_logs() as log:
        start(tmp_path, b="x", c="y")
    assert [line["event"] for line in log] == ["cannot read the saved sites of members"]
    assert path.read_bytes() == sound
