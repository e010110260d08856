"""Which members must agree before a site keeps an address."""

from meshlb.core.addresses.sites import SETTLED_S, Site, SiteReport, Sites

HERE, THERE = SiteReport(("x",), False, False), SiteReport((), False, False)
CUT_OFF = HERE._replace(is_cut_off=True)


def review(sites: Sites, own=HERE, now=0.0, *, others="bc", live="bc") -> Site:
    return sites.review(own, now, others=others, live=live)


def test_a_member_is_no_rival_while_it_reports_that_it_is_cut_off() -> None:
    sites = Sites({"c": THERE}, 0.0)
    assert not review(sites).may_keep, "b may be anywhere"
    sites.receive("b", CUT_OFF)
    assert review(sites, CUT_OFF) == Site({"x": set()}, may_keep=True, is_cut_off=True)
    assert review(Sites(sites.reports, 0.0), CUT_OFF).rivals == {"x": {"b"}}, "after a restart"
    sites.receive("b", HERE)
    assert review(sites, CUT_OFF).rivals == {"x": {"b"}}


def test_only_a_lasting_majority_shows_that_a_member_is_dead_or_forgotten() -> None:
    sites = Sites({"b": HERE, "c": THERE}, 0.0)
    for now, own in ((0, HERE), (50, CUT_OFF), (100, HERE)):
        assert review(sites, own, now, others="c", live="c").rivals == {"x": {"b"}}
    assert review(sites, HERE, 100 + SETTLED_S, live="c").rivals == {"x": set()}
    review(sites, HERE, 200, others="c")
    assert [*sites.reports] == ["c"]
