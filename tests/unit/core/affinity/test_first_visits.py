"""A session by the load-balancer cookie has no pin until that cookie comes back."""

import base64
from dataclasses import replace

import pytest

from meshlb.core.affinity.decision import pinned_at
from meshlb.core.affinity.keys.session_key import CookieOptions, KeyRule
from meshlb.core.affinity.pins.pin_keeper import WITHOUT_PIN_S_MAX
from meshlb.core.pins.pin import FETCH_BACKEND, INQUIRY_BACKEND
from meshlb.core.protocols.http.request import RequestParser
from meshlb.model import StickyBy
from tests.unit.core.affinity.chooser import (
    ADDRESS,
    COOKIE,
    HEADER,
    NOW,
    FakePool,
    backend_name,
    cookie_field,
    issue,
    pin_of,
    request,
)


@pytest.mark.parametrize("rules", [(COOKIE,), (HEADER, COOKIE), (COOKIE, HEADER)])
def test_the_shortcut_decides_like_full_routing(rules):
    short, full = FakePool(*rules), FakePool(*rules)
    request = RequestParser().parse(b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n")
    for secure in (False, True, False, True):
        got, expected = short.chooser.route_keyless(NOW), full.ask()
        assert (backend_name(got), got.key, got.cookie) == (
            backend_name(expected),
            expected.key,
            expected.cookie,
        )
        assert short.chooser.cookies.lines(got, request, secure=secure) == (
            b"Set-Cookie: MESHLB=%b; Path=/; HttpOnly%b\r\n" % (got.cookie, b"; Secure" * secure)
        )
    assert short.table.pins == full.table.pins == {}


@pytest.mark.parametrize("rules", [(ADDRESS,), (ADDRESS, COOKIE), (COOKIE, ADDRESS)])
def test_there_is_no_shortcut_if_every_request_has_a_key(rules):
    assert FakePool(*rules).chooser.route_keyless(NOW) is None


@pytest.mark.parametrize("rules", [(), (HEADER,)])
def test_without_a_cookie_rule_the_shortcut_only_takes_a_turn(rules):
    decision = FakePool(*rules).chooser.route_keyless(NOW)
    assert (backend_name(decision), decision.key, decision.cookie) == ("s1", None, None)


@pytest.mark.parametrize("rules", [(), (HEADER,), (COOKIE,)])
def test_following_a_request_without_a_pin_takes_no_turn(rules):
    pool = FakePool(*rules)
    request = RequestParser().parse(b"GET / HTTP/1.1\r\nHost: shop\r\nX-User: ann\r\n\r\n")
    assert pool.chooser.route_if_pinned(request, b"192.0.2.1", NOW) is None
    assert backend_name(pool.ask()) == "s1"


def test_an_address_rule_for_tcp_clients_still_allows_the_shortcut():
    assert (
        backend_name(FakePool(COOKIE, ADDRESS, takes_connections=True).chooser.route_keyless(NOW))
        == "s1"
    )


def test_a_backend_with_several_addresses_needs_full_routing_and_keeps_its_turn():
    pool = FakePool(COOKIE)
    pool.backends["s2"].has_many_endpoints = True
    assert backend_name(pool.chooser.route_keyless(NOW)) == "s1"
    assert pool.chooser.route_keyless(NOW) is None
    assert backend_name(pool.ask()) == "s2"


def test_the_shortcut_makes_no_cookie_for_a_backend_that_is_not_sticky():
    pool = FakePool(COOKIE)
    pool.backends["s1"].is_sticky = False
    decision = pool.chooser.route_keyless(NOW)
    assert (backend_name(decision), decision.cookie) == ("s1", None)


def test_there_is_no_shortcut_in_strict_mode_or_without_a_backend():
    strict, empty = FakePool(COOKIE), FakePool(COOKIE)
    strict.table.is_strict = True
    empty.backends.clear()
    assert [each.chooser.route_keyless(NOW) for each in (strict, empty)] == [None, None]


def test_no_key_or_nonce_is_used_twice_across_draws():
    pool, count = FakePool(COOKIE), 300
    decisions = [pool.chooser.route_keyless(NOW) for _ in range(count)]
    assert len({each.key for each in decisions}) == count
    assert len({base64.urlsafe_b64decode(each.cookie + b"==")[1:13] for each in decisions}) == count


def test_an_upgrade_and_a_backend_with_several_addresses_get_their_pin_at_once():
    pool = FakePool(COOKIE)
    pool.backends["s2"].has_many_endpoints = True
    upgrade, spread = pool.ask(b"Connection: upgrade", b"Upgrade: tunnel"), pool.ask()
    pool.ask()
    pinned = {key: pin.backend for key, pin in pool.table.pins.items()}
    assert pinned == {upgrade.key: "s1", spread.key: "s2"}


def test_a_first_response_gets_its_pin_only_if_it_takes_long():
    pool = FakePool(COOKIE)
    first = pool.ask()
    pool.chooser.pins.renew(first, NOW + WITHOUT_PIN_S_MAX - 0.1)
    assert pool.table.pins == {}
    pool.chooser.pins.renew(first, NOW + WITHOUT_PIN_S_MAX)
    assert pool.table.pins[first.key].backend == "s1"
    pool.table.pins.clear()
    pool.chooser.pins.renew(first, NOW + 2 * WITHOUT_PIN_S_MAX)
    assert pool.table.pins == {}


def test_a_first_request_that_is_refused_gets_the_cookie_of_another_backend_and_no_pin():
    pool = FakePool(COOKIE)
    first = pool.ask()
    pool.chooser.redispatch(first, {"s1"})
    opened = pool.sealer.open(first.cookie)
    assert backend_name(first) in ("s2", "s3")
    assert (opened.key, opened.backend, opened.epoch) == (first.key, backend_name(first), 0)
    assert (first.proposal, pool.table.pins) == (None, {})


def test_a_first_request_that_ends_at_a_backend_without_sessions_gets_no_cookie():
    pool = FakePool(COOKIE)
    pool.backends["s3"].is_sticky = False
    first = pool.ask()
    pool.chooser.redispatch(first, {"s1", "s2"})
    pool.chooser.pins.renew(first, NOW + WITHOUT_PIN_S_MAX)
    assert (backend_name(first), first.cookie, pool.table.pins) == ("s3", None, {})


def test_a_cookie_that_comes_back_to_a_draining_backend_stays_there():
    pool = FakePool(COOKIE)
    first = pool.ask()
    pool.backends["s1"].accepts_new = False
    assert backend_name(pool.ask(cookie_field(first))) == "s1"


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_cookie_of_an_unusable_backend_gets_its_pin_before_it_moves(is_removed):
    pool = FakePool(COOKIE)
    first = pool.ask()
    pool.backends["s1"].accepts_new = pool.backends["s1"].accepts_pinned = False
    if is_removed:
        del pool.backends["s1"]
    proposal = pool.ask(cookie_field(first)).proposal
    assert (proposal.key, proposal.moved_from, proposal.moved_from_epoch) == (first.key, "s1", 0)
    assert pool.table.pins[first.key].backend == "s1"


def test_a_session_is_as_old_as_its_cookie_even_if_its_pin_is_new():
    pool = FakePool(COOKIE)
    came = pool.sealer.open(pool.ask(now=NOW - 60).cookie)
    pin, moved = (replace(pin_of("s1", epoch=n), stamp_ms=int(NOW * 1000)) for n in (0, 1))
    assert [pinned_at(pin, came), pinned_at(moved, came)] == [NOW - 59, NOW]


def test_a_backend_that_is_put_back_keeps_its_turn():
    pool = FakePool(COOKIE)
    unused = pool.chooser.route_keyless(NOW)
    pool.chooser.balancer.put_back(unused.backend)
    assert [backend_name(pool.ask()) for _ in range(3)] == ["s1", "s2", "s3"]


def _ask_with_inquiry(pool, *fields, target):
    """Route a request as the proxy does, with a cluster that has no pins of its own."""
    head = b"\r\n".join((b"POST %b HTTP/1.1" % target, b"Host: shop", *fields)) + b"\r\n\r\n"
    request = pool.parser.parse(head)
    asked = []
    if pool.chooser.inquiry(request, NOW) is not None:
        while (inquiry := pool.chooser.inquiry(request, NOW, asked)) is not None:
            asked.append(inquiry.key)
            if inquiry.backend != FETCH_BACKEND:
                pool.table.pins[inquiry.key] = pin_of(inquiry.backend)
    return pool.route(request, b"192.0.2.1", NOW)


ID_RULES = [
    (KeyRule(StickyBy.QUERY, "session_id", 1_200), b"/?session_id=%d", b"Accept: %d"),
    (KeyRule(StickyBy.QUERY, "sessionId", 1_200), b"/?sessionId=%d", b"Accept: %d"),
    (KeyRule(StickyBy.QUERY, "sid", 1_200), b"/?EIO=4&sid=%d", b"Accept: %d"),
    (KeyRule(StickyBy.QUERY, "id", 1_200), b"/?id=%022d", b"Accept: %d"),
    (KeyRule(StickyBy.QUERY, "connectionToken", 1_200), b"/?connectionToken=%d", b"Accept: %d"),
    (KeyRule(StickyBy.HEADER, "Mcp-Session-Id", 1_200), b"/%d", b"Mcp-Session-Id: %d"),
]


@pytest.mark.parametrize(("rule", "target", "field"), ID_RULES)
def test_an_inquiry_pins_no_session_to_a_backend_that_is_not_sticky(rule, target, field):
    pool = FakePool(COOKIE, rule)
    pool.backends["s3"].is_sticky = False
    pool.backends["s1"].accepts_new = pool.backends["s2"].accepts_new = False
    decision = _ask_with_inquiry(pool, field % 7, target=target % 7)
    assert (backend_name(decision), decision.cookie) == ("s3", None)
    # The cluster was still asked, because a draining backend may have issued the id.
    assert [pin.backend for pin in pool.table.pins.values()] == [INQUIRY_BACKEND]

    pool.backends["s1"].accepts_new = True
    pool.backends["s3"].accepts_new = False
    assert backend_name(_ask_with_inquiry(pool, field % 7, target=target % 7)) == "s1"


@pytest.mark.parametrize("has_sorry_page", [True, False])
def test_a_pin_in_its_grace_period_is_renewed_while_no_sticky_backend_takes_new_sessions(
    has_sorry_page,
):
    pool = FakePool(COOKIE, ID_RULES[0][0])
    _drain(pool, has_sorry_page)
    key = pool.chooser.hasher.hash(ID_RULES[0][0], b"7")
    pool.table.pins[key] = pin_of("s1", expires_at=NOW - 1)
    assert backend_name(_ask_with_inquiry(pool, target=b"/?session_id=7")) == "s1"


def _drain(pool, has_sorry_page):
    pool.backends["s1"].accepts_new = pool.backends["s2"].accepts_new = False
    pool.backends["s3"].accepts_new = has_sorry_page
    pool.backends["s3"].is_sticky = False


@pytest.mark.parametrize("has_sorry_page", [True, False])
@pytest.mark.parametrize("rule", [COOKIE, HEADER])
def test_a_drained_pool_keeps_a_session_until_its_grace_period_ends(rule, has_sorry_page):
    pool = FakePool(rule)
    first = pool.ask(b"X-Key: 7")
    field = cookie_field(first) if rule is COOKIE else b"X-Key: 7"
    expiry = NOW + 3 * rule.ttl_s  # The date in the cookie has long passed by then.
    pool.table.pins[first.key] = pin_of("s2", expires_at=expiry)
    _drain(pool, has_sorry_page)

    assert pool.ask(field, now=expiry + 1).proposal.backend == "s2"
    assert pool.ask(field, now=expiry + rule.grace_s + 1).proposal is None
    pool.backends["s2"].accepts_pinned = False
    assert pool.ask(field, now=expiry + 1).proposal is None


def test_a_drained_pool_renews_the_pin_of_an_issued_id_in_its_grace_period():
    pool = FakePool(COOKIE)
    key = issue(pool, "s2", sid=b"A" * 20)
    _drain(pool, has_sorry_page=False)
    poll = request("/socket.io/?EIO=4&transport=polling&sid=" + "A" * 20)
    proposal = pool.chooser.inquiry(poll, pool.table.pins[key].expires_at + 1, ())
    assert (proposal.key, proposal.backend) == (key, "s2")


@pytest.mark.parametrize(("rule", "target", "field"), ID_RULES)
def test_sessions_that_begin_with_an_inquiry_take_turns(rule, target, field):
    pool = FakePool(COOKIE, rule)
    decisions = [_ask_with_inquiry(pool, field % n, target=target % n) for n in range(6)]
    assert [backend_name(each) for each in decisions] == ["s1", "s2", "s3"] * 2


def test_a_session_that_begins_with_an_inquiry_gets_the_backend_of_its_hash():
    inquiring, plain = (FakePool(COOKIE, ID_RULES[0][0], balance="rendezvous") for _ in range(2))
    for n in range(12):
        target = b"/?session_id=%d" % n
        decision = _ask_with_inquiry(inquiring, target=target)
        assert backend_name(decision) == plain.ask(target=target).proposal.backend


def test_an_inquiry_next_to_a_cookie_takes_no_turn():
    pool = FakePool(COOKIE, ID_RULES[0][0])
    cookie = cookie_field(pool.ask())
    assert backend_name(_ask_with_inquiry(pool, cookie, target=b"/?session_id=7")) == "s1"
    assert backend_name(pool.ask()) == "s2"


@pytest.mark.parametrize(("later_ttl_s", "max_age"), [(4, b"1500"), (4_000, b"5000")])
def test_a_rule_behind_a_persistent_cookie_does_not_shorten_its_life(later_ttl_s, max_age):
    cookie_rule = replace(COOKIE, cookie=CookieOptions(persistent=True))
    pool = FakePool(cookie_rule, replace(HEADER, ttl_s=later_ttl_s))
    first = pool.settled(pool.ask(b"X-Key: 7"), pin_of("s2"))
    request = pool.parser.parse(b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n")
    assert b"; Max-Age=%b\r\n" % max_age in pool.chooser.cookies.lines(first, request, secure=False)


@pytest.mark.parametrize("balance", ["rendezvous", "round-robin"])
def test_new_keys_that_met_a_sorry_page_take_no_turns_from_later_visitors(balance):
    def later_backends(key_count):
        pool = FakePool(HEADER, COOKIE, replace(HEADER, name="Mcp-Session-Id"), balance=balance)
        pool.chooser.balancer.is_notified_of_changes = True
        pool.backends["s1"].weight = 9
        pool.backends["s3"].is_sticky = False
        pool.backends["s3"].precedence = (1, False)

        def set_up(is_up):
            pool.backends["s1"].accepts_new = pool.backends["s2"].accepts_new = is_up
            pool.chooser.balancer.backends_changed()

        pool.ask()
        set_up(False)
        for number in range(key_count):
            head = request("/", f"X-Key: {number}")
            assert pool.chooser.route_if_pinned(head, b"", NOW, may_begin=True) is None
            assert pool.chooser.inquiry(request("/", f"Mcp-Session-Id: {number}"), NOW, ())
        set_up(True)
        return [pool.ask().backend.name for _ in range(20)]

    assert later_backends(40) == later_backends(0)


def test_an_inquiry_takes_no_turn_if_a_certificate_may_route_the_request():
    pool = FakePool(KeyRule(StickyBy.CERTIFICATE, "subject", 1_200), COOKIE, ID_RULES[0][0])
    _ask_with_inquiry(pool, target=b"/?session_id=7")
    assert backend_name(pool.ask()) == "s1"
