"""Sites with the usual faults of stickiness, and harmless ones, at one click a minute."""

import itertools
import random

import pytest

from meshlb.core.affinity.diagnosis.rule_check import (
    NO_EVIDENCE_S,
    TRACKED_MAX,
    RuleCheck,
    RuleFault,
)
from meshlb.core.affinity.diagnosis.samples import RuleFlaw, SampledExchange
from meshlb.core.affinity.keys.session_key import KeyRule, extract_key, issued_cookies
from meshlb.core.protocols.http.forwarded import ClientFacts, Forwarding
from meshlb.core.protocols.http.forwarded_guard import ForwardedGuard
from meshlb.core.protocols.http.request import RequestParser, find_cookie
from meshlb.model import StickyBy

BY_APP = KeyRule(StickyBy.APP_COOKIE, "JSESSIONID", 1_800)
BY_OWN = KeyRule(StickyBy.COOKIE, "MESHLB", 1_800)
BY_HEADER = KeyRule(StickyBy.HEADER, "X-Id", 1_800)
BY_ROOM = KeyRule(StickyBy.HEADER, "X-Id", 30, is_shared=True)
BY_ADDRESS = KeyRule(StickyBy.SOURCE_IP, "", 1_800)


class SessionBackends:
    """Three backends that start a new session for each cookie that they do not know."""

    rule, name, attributes, agent, line = BY_APP, "JSESSIONID", "HttpOnly", "Mozilla/5.0", "A: b"
    dropped: tuple[str, ...] = ()
    users, addresses, network, is_relayed = 5, 5, b"10.0.0.%d", False
    renewed_bytes, method, status = 0, "GET", 200

    def __init__(self, **differences) -> None:
        vars(self).update(differences)
        self.now, self.random, self.ids = 0.0, random.Random(1), itertools.count(10**9)
        self.check, self.jars, self.pins, self.logins = RuleCheck([self.rule], 0), {}, {}, {}

    def faults(self, clicks: int) -> list[RuleFault | None]:
        return [self._click(number % self.users) for number in range(clicks)]

    def _click(self, user: int) -> RuleFault | None:
        self.now += 60
        jar, address = self.jars.setdefault(user, {}), self.network % (user % self.addresses)
        lines = [f"User-Agent: {self.agent}", self.line.format(user=user, id=next(self.ids))]
        lines += [f"Cookie: {name}={jar[name]}" for name in jar if name not in self.dropped]
        head = "\r\n".join([f"{self.method} /cart HTTP/1.1", "Host: shop.example", *lines, "", ""])
        request = RequestParser(head_bytes_max=8_192).parse(head.encode())
        key = extract_key(self.rule, request, address) or find_cookie(request.cookies, b"MESHLB")
        backend, until = self.pins.get(key, ("", 0))
        if not (is_known := self.now < until):
            backend = self.random.choice("abc")
        given = {"MESHLB": next(self.ids)} if self.rule is BY_OWN and not key else {}
        if (
            self.name
            and self.logins.get(find_cookie(request.cookies, self.name.encode())) != backend
        ):
            given[self.name] = next(self.ids)
            self.logins[b"%d" % given[self.name]] = backend
        if self.renewed_bytes:
            given["shop_session"] = 10**self.renewed_bytes + next(self.ids)
        for each in filter(None, (key, b"%d" % given.get(self.rule.name, 0))):
            self.pins[each] = backend, self.now + self.rule.ttl_s
        jar.update(given)
        fields = "".join(f"Set-Cookie: {n}={v}; {self.attributes}\r\n" for n, v in given.items())
        forwarding = Forwarding((), None, ForwardedGuard(float, print), "web")
        client, cookies = forwarding.facts(address, request), issued_cookies(fields.encode(), 0)
        client = ClientFacts(address, False, b"", True) if self.is_relayed else client
        seen = SampledExchange(request, request.host, client, self.status, cookies, [self.rule])
        by = self.rule.kind.recorded_as if key or self.rule is BY_OWN else None
        self.check.add(seen.sample(self.now, "", backend, is_known=is_known, by=by, key=key or b""))
        self.check.update_fault(self.now)
        return self.check.fault


LOST = {"dropped": ("JSESSIONID", "MESHLB")}
OWN_LOST = {"rule": BY_OWN, "dropped": ("MESHLB",)}
SECURE = LOST | {"attributes": "Secure"}
PUBLIC = {"network": b"11.0.0.%d"}
PROXIED = {"line": "X-Forwarded-For: 192.0.2.{user}", "users": 20, "addresses": 1}


@pytest.mark.parametrize(
    ("flaw", "cookie", "site"),
    [
        ("wrong_name", "SESSION", {"name": "SESSION", "addresses": 1}),
        ("wrong_name", "jsessionid", {"name": "jsessionid"}),
        ("wrong_name", "shop", {"name": "shop"}),
        ("needs_tls", "JSESSIONID", LOST | {"attributes": "Secure", "addresses": 1}),
        ("wrong_name", "shop_session", {"name": "", "renewed_bytes": 300}),
        ("wrong_name", "SESSION", PUBLIC | {"name": "SESSION", "addresses": 3}),
        ("needs_tls", "JSESSIONID", SECURE | {"line": "Referer: https://search.example/"}),
        (
            "needs_tls",
            "JSESSIONID",
            SECURE | {"is_relayed": True, "line": "Forwarded: proto=http"},
        ),
        ("needs_secure", "JSESSIONID", LOST | {"attributes": "SameSite=None"}),
        ("wrong_domain", "JSESSIONID", LOST | {"attributes": "Domain=op.example"}),
        ("wrong_path", "JSESSIONID", LOST | {"attributes": "Path=/car"}),
        ("not_returned", "JSESSIONID", LOST | {"line": "Referer: http://shop.example/"}),
        ("not_returned", "MESHLB", OWN_LOST),
        ("cross_site", "MESHLB", OWN_LOST | {"line": "Sec-Fetch-Site: cross-site"}),
        ("key_missing", "", {"rule": BY_HEADER}),
        ("key_changes", "", {"rule": BY_HEADER, "line": "X-Id: {id}", "addresses": 1}),
        ("key_changes", "", {"rule": BY_HEADER, "line": "X-Id: {id}", "name": ""}),
        ("shared_address", "", PROXIED | {"rule": BY_ADDRESS}),
        ("expires_early", "JSESSIONID", {"rule": KeyRule(BY_APP.by, BY_APP.name, 30)}),
    ],
)
def test_a_fault_is_named_within_twenty_clicks_and_stays(flaw, cookie, site) -> None:
    assert set(SessionBackends(**site).faults(150)[19:]) == {RuleFault(RuleFlaw(flaw), cookie)}


HARMLESS = {
    "a rule that works": {},
    "users who enter ever new rooms": {"rule": BY_ROOM, "line": "X-Id: {id}"},
    "pages outside of any room": {"rule": BY_ROOM},
    "the load-balancer cookie": {"rule": BY_OWN},
    "a header": {"rule": BY_HEADER, "line": "X-Id: {user}"},
    "an office with one address": {"rule": BY_ADDRESS, "addresses": 1, "users": 20},
    "crawlers": LOST | {"agent": "Mozilla/5.0 (compatible; Bingbot)", "attributes": "Secure"},
    "crawlers that pose as browsers": LOST | {"rule": BY_OWN},
    "API clients": LOST | {"agent": "curl/8", "rule": BY_OWN},
    "made-up keys": LOST | {"line": "Cookie: JSESSIONID={id}"},
    "made-up names": LOST | {"line": "Cookie: SESSION={id}"},
    "one stranger's headers": {"rule": BY_HEADER, "line": "X-Id: {id}", "name": "", "users": 1},
    "TLS that ends at a silent proxy": {"attributes": "Secure", "addresses": 1},
    "first visits by TLS that a proxy ends": SECURE | {"line": "Sec-Fetch-Site: none"},
    "forms of a page with TLS": SECURE | {"line": "Origin: https://shop.example"},
    "a trusted proxy that states no scheme": SECURE | {"is_relayed": True},
    "a proxy that only states the client": SECURE | {"line": "X-Real-IP: 192.0.2.{user}"},
    "two strangers at a site without users": OWN_LOST | PUBLIC | {"addresses": 2},
    "a stranger behind a trusted proxy": OWN_LOST | PROXIED | {"is_relayed": True, "users": 1},
    "a rule's cookie that changes with each response": {
        "rule": KeyRule(BY_APP.by, "shop_session", 1_800),
        "renewed_bytes": 300,
    },
    "a token for forms": {"name": "csrftoken"},
    "users who return after their sessions have ended": {"users": 40},
}


@pytest.mark.parametrize("situation", HARMLESS)
def test_a_harmless_situation_is_never_a_fault(situation: str) -> None:
    assert set(SessionBackends(**HARMLESS[situation]).faults(150)) == {None}


def test_a_fault_begins_with_a_release_outlasts_a_night_and_ends_with_the_repair() -> None:
    site = SessionBackends()
    site.faults(50)
    site.name, site.jars = "SESSION", {}
    assert site.faults(20)[-1] is not None
    site.now += NO_EVIDENCE_S / 2
    site.name = "JSESSIONID"
    first, *_, last = site.faults(20)
    assert (first, last) == (RuleFault(RuleFlaw.WRONG_NAME, "SESSION"), None)


@pytest.mark.parametrize(("addresses", "is_fault"), [(1, False), (2, False), (3, True)])
def test_two_addresses_do_not_outvote_others_whose_sessions_stick(addresses, is_fault) -> None:
    site = SessionBackends(rule=BY_OWN)
    site.faults(20)
    site.dropped, site.addresses = ("MESHLB",), addresses
    assert any(site.faults(12 * 60)) == is_fault


@pytest.mark.parametrize(("users_bytes", "guests_bytes"), [(0, 300), (32, 32)])
@pytest.mark.parametrize(
    ("method", "status", "is_fault"),
    [("GET", 200, False), ("POST", 302, False), ("GET", 302, True), ("POST", 419, True)],
)
def test_a_cookie_that_changes_with_each_response_is_only_lost_if_clients_are_sent_away(
    users_bytes, guests_bytes, method, status, is_fault
) -> None:
    site = SessionBackends(renewed_bytes=users_bytes)
    site.faults(20)
    vars(site).update(name="", jars={}, renewed_bytes=guests_bytes, method=method, status=status)
    assert any(site.faults(150)) == is_fault


def test_crawlers_that_pose_as_browsers_are_no_fault_in_a_night_without_users() -> None:
    site = SessionBackends(line="Referer: http://shop.example/")
    site.faults(20)
    site.dropped = ("JSESSIONID",)
    assert not any(site.faults(12 * 60))


def test_the_evidence_is_bounded() -> None:
    site = SessionBackends(users=999, addresses=999, attributes="Secure")
    site.faults(2 * TRACKED_MAX)
    tables = [each for each in vars(site.check).values() if isinstance(each, dict | set)]
    assert max(map(len, tables)) == TRACKED_MAX


def test_the_first_lost_session_raises_a_suspicion_for_a_while() -> None:
    healthy, faulty = SessionBackends(), SessionBackends(name="PHPSESSID")
    while not faulty.check.is_suspicious(faulty.now):
        assert faulty.faults(1) == healthy.faults(1) == [None]
        assert not healthy.check.is_suspicious(healthy.now)
        assert faulty.now < 1_000
    assert not faulty.check.is_suspicious(faulty.now + 600)
