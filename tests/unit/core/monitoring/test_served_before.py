"""Outages and harmless situations at busy and quiet sites, by their own past, in virtual time."""

import json
from collections import Counter
from collections.abc import Callable

import pytest

from meshlb.core.monitoring.outages import OutageDetector, TrafficScope
from meshlb.core.monitoring.served_before import TABLE_SIZE_MAX, ServedBefore
from meshlb.monitoring.rules.blame import classify_clients
from meshlb.monitoring.rules.outages import outage_findings
from meshlb.outcomes import ClientSample
from tests.fakes.evidence import evidence_from

Clients = Callable[[int], list[ClientSample]]
PAGE = ClientSample(0, 1, 1, 999, 0, 5, 0, 0, 0, "served", "app", "s1", "/")


def clients(outcome: str = "served", **fields) -> Clients:
    """Return one client for each turn; a field may be a function of the turn."""
    fields = {"page": lambda n: 1 + n % 3, "outcome": outcome, **fields}
    return lambda n: [PAGE._replace(**{k: v(n) if callable(v) else v for k, v in fields.items()})]


def at_door(outcome: str, address: object = 1) -> Clients:
    return clients(outcome, address=address, page=0, pool="", backend="", route="")


def in_turns(*kinds: Clients) -> Clients:
    return lambda n: kinds[n % len(kinds)](n)


def new(turn: int) -> int:
    return 1_000 + turn


class VisitedSite:
    def __init__(self, pause_s: int) -> None:
        self.past, self.detector = ServedBefore(), OutageDetector()
        self.pause_s, self.now, self.turn = pause_s, 0, 0

    def run(self, turns: int, kind: Clients) -> list[bool]:
        """Return whether there is an outage after each turn."""
        found = []
        for _ in range(turns):
            self.now, self.turn = self.now + self.pause_s, self.turn + 1
            self.detector.step([], self.now - 1)
            some = kind(self.turn)
            rows = self.past.add_remarks(
                Counter(("web", it.route, it.pool, it.backend, it.outcome) for it in some),
                [("web", it) for it in some if it.page or not it.pool],
                self.now,
                in_outage=[each.service for each in self.detector.outages()],
                false_claims=["own_cert_expired"],
            )
            counts = [
                classify_clients(TrafficScope("n1", *key[:4]), key[4], n) for key, n in rows.items()
            ]
            self.detector.step(counts, self.now)
            self.detector.forget_idle(self.now)
            found.append(bool(self.detector.outages()))
        return found

    def severity(self) -> str:
        found = outage_findings(evidence_from({}, (), outages=self.detector.outages()), ())
        return " ".join(each.severity for each in found)

    def restart(self, *, has_same_settings: bool = False) -> None:
        pages, habits = json.loads(json.dumps([self.past.pack(), self.detector.saved_baselines()]))
        self.past, self.detector, self.now = ServedBefore(), OutageDetector(), 0
        self.past.restore(pages)
        self.detector.load_baselines(habits, 0, has_same_settings=has_same_settings)


@pytest.fixture(params=[2, 60])
def site(request: pytest.FixtureRequest) -> VisitedSite:
    return VisitedSite(request.param)


USERS, TUNNELS = clients(), clients(page=0)


def brief(turn: int) -> list[ClientSample]:
    return TUNNELS(turn) + clients("brief", page=0)(turn)


TOTAL = {
    "pages are lost": (USERS, clients("status_404")),
    "pages with a query are lost": (clients(query=7), clients("status_404", query=7)),
    "pages with ids are lost": (clients(page=new), clients("status_404", page=new)),
    "pages that never repeat are refused": (
        clients(page=new, family=lambda n: -n),
        clients("status_403", page=new, family=lambda n: -n),
    ),
    "only images, and all are lost": (USERS, clients("status_404", wants_image=1)),
    "logins fail": (USERS, clients("status_401")),
    "redirects": (USERS, clients(redirects=1)),
    "new visitors get redirects": (USERS, clients(redirects=1, address=new)),
    "a new gateway is refused": (USERS, clients("status_403", address=66)),
    "slow": (USERS, clients(took_ms=2_000)),
    "handshakes fail": (USERS, at_door("tls_broken_off")),
    "the node's clock is wrong": (USERS, at_door("own_cert_expired", new)),
    "connections end at once": (TUNNELS, brief),
    "no answer": (TUNNELS, clients("unanswered", page=0)),
}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("name", TOTAL)
def test_an_outage_lasts_until_clients_are_served_as_before(
    site: VisitedSite, name: str, restarts: bool
) -> None:
    before, during = TOTAL[name]
    assert not any(site.run(10, before))
    if restarts:
        site.restart()
    assert all(site.run(80, during)[6 if site.pause_s == 2 else 4 :])
    assert site.severity() == "error"
    assert not site.run(1, before)[-1]


@pytest.mark.parametrize(
    "name", ["pages are lost", "logins fail", "redirects", "slow", "no answer"]
)
def test_an_outage_of_every_second_client_does_not_become_usual(
    site: VisitedSite, name: str
) -> None:
    before, during = TOTAL[name]
    site.run(120, before)
    site.restart()
    assert all(site.run(200, in_turns(before, during))[25:])
    assert site.severity() == "error"
    assert not site.run(12, before)[-1]


@pytest.mark.parametrize(
    "name", ["pages are lost", "pages with a query are lost", "redirects", "slow"]
)
def test_a_quiet_night_does_not_make_a_node_blind(site: VisitedSite, name: str) -> None:
    site.run(10, TOTAL[name][0])
    site.now += 40_000
    site.detector.forget_idle(site.now)
    assert site.run(8, TOTAL[name][1])[-1]


@pytest.mark.parametrize("outcome", ["tls_broken_off", "own_cert_rejected", "client_cert_missing"])
def test_a_node_without_a_past_tells_a_crowd_from_a_stranger(
    site: VisitedSite, outcome: str
) -> None:
    assert not any(site.run(30, at_door(outcome)))
    assert site.run(8, at_door(outcome, new))[-1]


HARMLESS = {
    "a crawler": (USERS, clients("status_404", page=new)),
    "guessed ids in a query": (
        USERS,
        lambda n: USERS(n) + clients("status_404", query=new, address=66)(n),
    ),
    "many scanners": (USERS, clients("status_403", page=77, address=new)),
    "redirects of unknown pages": (USERS, clients(page=new, redirects=1)),
    "a bot that provokes errors": (USERS, clients("status_500", page=77, address=66)),
    "a crawler with many addresses": (
        USERS,
        clients("status_500", page=new, address=new, is_crawler=1),
    ),
    "a bot that was served before": (
        clients(address=lambda n: n % 2),
        clients("backend_closed", page=new),
    ),
    "a bot that fuzzes a form": (USERS, clients("status_500", page=1, address=66)),
    "a bot that guesses a login": (USERS, clients("status_401", page=1, address=66)),
    "a bot without a login": (USERS, clients(redirects=1, page=1, address=66)),
    "an impatient bot": (USERS, clients("gave_up", page=77, address=66)),
    "one slow client": (USERS, clients(took_ms=3_000, page=1, address=66)),
    "a wrong clock": (USERS, at_door("own_cert_expired")),
    "a scan of TLS": (USERS, at_door("tls_broken_off", 66)),
    "another host": (USERS, at_door("no_route")),
    "a closed route": (USERS, clients("denied", page=0, route="/admin")),
    "a guessed password": (USERS, clients("login_refused", address=66)),
    "a client at its limit": (USERS, lambda n: USERS(n) + 5 * clients("status_429")(n)),
    "a slow export": (USERS, clients(page=77, took_ms=9_000)),
    "a little slower": (USERS, clients(took_ms=300)),
    "long polls": (in_turns(USERS, clients(took_ms=25_000)), clients(took_ms=25_000)),
    "usual redirects": (in_turns(USERS, clients(redirects=1)), clients(redirects=1)),
    "a brief protocol": (in_turns(brief, brief, brief, TUNNELS), brief),
}


@pytest.mark.parametrize("name", HARMLESS)
def test_strangers_and_old_habits_are_not_an_outage(site: VisitedSite, name: str) -> None:
    for kind in HARMLESS[name]:
        assert not any(site.run(40, kind))


def test_a_new_pool_that_hangs_is_an_outage(site: VisitedSite) -> None:
    site.run(10, USERS)
    hanging = clients("gave_up", page=77, family=78, pool="new", route="/new")
    assert site.run(10, lambda n: USERS(n) + hanging(n))[-1]


def test_pages_are_bounded_and_a_large_pool_does_not_displace_a_small_one() -> None:
    site = VisitedSite(2)
    site.run(10, USERS)
    other = PAGE._replace(pool="wiki", route="/wiki", family=78)
    site.run(1, lambda _: [other._replace(page=new(n)) for n in range(2 * TABLE_SIZE_MAX)])
    assert len(site.past.pack()) <= TABLE_SIZE_MAX
    assert site.run(10, clients("status_403"))[-1]


@pytest.mark.parametrize(
    "fields",
    [
        pytest.param({"page": 77, "address": new}, id="new visitors at a new page"),
        pytest.param({"address": new, "is_crawler": 1}, id="crawlers at pages that were served"),
        pytest.param({"page": 77}, id="the only address"),
        pytest.param({"address": 66}, id="a new address at several pages"),
        pytest.param({"page": 77, "address": 66, "pool": "new"}, id="a new pool"),
    ],
)
def test_three_failures_suffice_unless_they_are_one_strangers(fields: dict) -> None:
    site = VisitedSite(60)
    site.run(10, USERS)
    assert site.run(3, clients("status_500", **fields))[-1]


@pytest.mark.parametrize("outcome", ["status_404", "status_500"])
def test_a_lost_image_is_a_warning_until_pages_fail_too(site: VisitedSite, outcome: str) -> None:
    icon, lost = clients(page=9, wants_image=1), clients("status_404", page=9, wants_image=1)
    site.run(40, lambda n: USERS(n) + icon(n))
    site.run(200, lambda n: USERS(n) + lost(n))
    assert site.severity() == "warning"
    site.run(10, lambda n: in_turns(USERS, clients(outcome))(n) + lost(n))
    assert site.severity() == "error"


def test_two_lost_pages_at_a_quiet_site_are_a_warning_and_three_an_error() -> None:
    site = VisitedSite(60)
    site.run(4, USERS)
    site.run(3, clients("status_404", page=new, address=new))
    for expected in ("", "warning", "error"):
        site.run(1, clients("status_404", address=new))
        assert site.severity() == expected


@pytest.mark.parametrize(("ignored", "expected"), [(10, "warning"), (1, "error")])
def test_a_backend_that_ignores_more_clients_than_its_pool_has_may_only_get_junk(
    ignored: int, expected: str
) -> None:
    site, other, junk = (
        VisitedSite(60),
        clients(page=0, backend="s2"),
        clients("unanswered", page=0),
    )
    site.run(6, TUNNELS)
    site.run(5, lambda n: other(n) + ignored * junk(n))
    assert site.severity() == expected
    site.run(3, lambda n: ignored * junk(n))
    assert site.severity() == "error"


def test_a_regular_client_that_loses_its_page_is_an_outage(site: VisitedSite) -> None:
    site.run(10, clients(address=lambda n: n % 2))
    assert site.run(4, clients("status_500", page=1))[-1]


@pytest.mark.parametrize(("page", "turns"), [(2, 1), (2, 8), (new, 8)])
def test_a_redirect_loop_needs_only_one_earlier_visitor(page: object, turns: int) -> None:
    site, visit = VisitedSite(60), clients(page=page, address=new, redirects=1)
    site.run(1, USERS)
    elsewhere = clients(page=77, address=new, pool="wiki", route="/wiki")
    assert site.run(3, lambda n: turns * visit(n) + elsewhere(n))[-1]


@pytest.mark.parametrize("is_same", [False, True])
def test_a_restart_loses_routes_only_with_other_settings(site: VisitedSite, is_same: bool) -> None:
    site.run(10, USERS)
    site.restart(has_same_settings=is_same)
    assert site.detector.are_settings_proven() == is_same
    assert any(site.run(10, at_door("no_route"))) != is_same
