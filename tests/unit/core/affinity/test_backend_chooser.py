"""What is decided for one request, by the table, the rules and the backends; no I/O at all."""

from dataclasses import replace
from random import Random

import pytest

from meshlb.core.affinity.backend_chooser import BackendChooser
from meshlb.core.affinity.cookies.cookie_writer import COOKIE_FRESH_S
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.keys.session_key import CookieOptions, KeyRule
from meshlb.core.affinity.learning.issued_session_ids import ID_SOURCES
from meshlb.core.pins.change_counters import change_count_of
from meshlb.core.pins.digest import Buckets
from meshlb.core.pins.pin import endpoint_key
from meshlb.core.upstream.balancing import policy_named
from meshlb.model import BackendName, KeySource, StickyBy
from meshlb.wire.messages import Rank
from tests.fakes.tokens import new_token
from tests.unit.core.affinity.chooser import (
    ADDRESS,
    APP_COOKIE,
    COOKIE,
    HEADER,
    NOW,
    POOL,
    SECRET,
    SET_SID,
    Backend,
    FakePool,
    Table,
    backend_name,
    cookie_field,
    issue,
    pin_of,
)


def test_without_rules_a_request_is_balanced_and_nothing_is_kept():
    pool = FakePool()
    decisions = [pool.ask() for _ in range(4)]
    assert [backend_name(d) for d in decisions] == ["s1", "s2", "s3", "s1"]
    assert all((d.rule, d.key, d.pin, d.proposal, d.cookie) == (None,) * 5 for d in decisions)
    assert pool.table.pins == {}


def test_a_client_stays_at_the_backend_of_its_login_if_no_backend_takes_pins():
    pool = FakePool(HEADER)
    for backend in pool.backends.values():
        backend.is_sticky = False
    request = pool.parser.parse(b"GET / HTTP/1.1\r\nHost: shop\r\nX-Key: k\r\n\r\n")
    for _ in range(3):
        decision = pool.chooser.route_favouring(pool.backends["s3"], request, b"192.0.2.1", NOW)
        assert (decision.backend, decision.proposal) == (pool.backends["s3"], None)


def test_a_preferred_backend_is_used_unless_a_pin_overrides_it():
    pool = FakePool(HEADER, COOKIE)
    near = pool.backends["s3"]

    def ask(*fields: bytes) -> Decision[Backend]:
        head = b"\r\n".join((b"GET / HTTP/1.1", b"Host: shop", *fields)) + b"\r\n\r\n"
        return pool.chooser.route_favouring(near, pool.parser.parse(head), b"192.0.2.1", NOW)

    known = pool.ask()
    assert [backend_name(ask()), backend_name(ask()), backend_name(ask(cookie_field(known)))] == [
        "s3",
        "s3",
        "s1",
    ]
    assert ask(b"X-Key: k").proposal.backend == "s3"
    assert backend_name(pool.ask()) == "s2"
    near.accepts_new = False
    assert backend_name(ask()) != "s3"
    near.accepts_new, pool.backends["s3"] = True, Backend(BackendName("s3"))
    assert ask().backend is not near


def test_in_strict_mode_a_minted_key_is_claimed_and_gets_its_cookie_once_it_is_agreed_on():
    pool = FakePool(COOKIE)
    pool.table.is_strict = True
    decision = pool.ask()
    assert (decision.backend, decision.cookie, decision.minted) == (None, None, False)
    assert pool.table.pins == {}
    assert decision.proposal.backend == "s1"
    pool.settled(decision, pin_of("s2"))
    assert backend_name(decision) == "s2"
    opened = pool.sealer.open(decision.cookie)
    assert (opened.key, opened.backend, opened.made_at) == (decision.key, "s2", NOW)


def test_in_strict_mode_a_returned_cookie_is_followed_without_a_claim():
    pool = FakePool(COOKIE)
    first = pool.ask()
    pool.table.is_strict = True
    pool.table.pins.clear()
    again = pool.ask(cookie_field(first))
    assert (again.proposal, backend_name(again)) == (None, "s1")


def test_a_client_without_a_cookie_gets_one_at_once_and_leaves_no_pin():
    pool = FakePool(COOKIE)
    first, second = pool.ask(), pool.ask()
    assert (backend_name(first), backend_name(second)) == ("s1", "s2")
    assert first.key != second.key
    assert first.minted
    assert first.proposal is None
    assert pool.table.pins == {}
    opened = pool.sealer.open(first.cookie)
    assert (opened.key, opened.backend, opened.epoch) == (first.key, "s1", 0)
    assert (opened.made_at, opened.refreshed_at) == (NOW, NOW)


def test_a_cookie_is_followed_and_its_pin_touched_only_when_it_is_worth_it():
    pool = FakePool(COOKIE)
    first = pool.ask()
    again = pool.ask(cookie_field(first))
    assert (backend_name(again), again.pin.backend, again.cookie) == ("s1", "s1", None)
    assert pool.table.pins == {first.key: again.pin}
    assert not again.minted
    assert pool.table.touched == []
    pool.ask(cookie_field(first), now=NOW + 700)
    assert pool.table.touched == [first.key]


def test_a_cookie_in_use_is_sealed_again_so_that_it_outlives_its_ttl():
    pool = FakePool(COOKIE)
    field, due = cookie_field(pool.ask()), NOW + COOKIE.reseal_s
    assert pool.ask(field, now=due).cookie is None, "expected no new cookie before it is due"
    cookie = pool.ask(field, now=due + 1).cookie
    assert cookie is not None, "expected a cookie with the time of this request, got none"
    opened = pool.sealer.open(cookie)
    assert (opened.backend, opened.made_at, opened.refreshed_at) == ("s1", NOW, due + 1)


def test_renewing_touches_a_live_pin_and_does_not_restore_a_lost_one():
    pool = FakePool(COOKIE)
    decision = pool.ask(cookie_field(pool.ask()))
    pool.chooser.pins.renew(decision, NOW)
    assert pool.table.touched == []
    pool.chooser.pins.renew(decision, NOW + 700)
    assert pool.table.touched == [decision.key]
    pool.table.pins.clear()
    pool.chooser.pins.renew(decision, NOW + 800)
    FakePool().chooser.pins.renew(FakePool().ask(), NOW)
    assert pool.table.touched == [decision.key]
    assert pool.table.pins == {}


def test_a_new_key_is_proposed_and_followed_once_it_is_settled():
    pool = FakePool(HEADER)
    decision = pool.ask(b"X-Key: k")
    proposal = decision.proposal
    assert decision.backend is None
    assert (proposal.backend, proposal.pool, proposal.by) == ("s1", POOL, KeySource.HEADER)
    assert (proposal.ttl_s, proposal.max_age_s) == (1_200, None)
    assert (proposal.moved_from, proposal.moved_from_epoch) == ("", 0)
    pool.settled(decision, pin_of("s3"))
    assert (backend_name(decision), decision.proposal, decision.cookie) == ("s3", None, None)
    assert backend_name(pool.ask(b"x-key:k")) == "s3"


def test_a_pin_to_an_unavailable_backend_gets_a_proposal_to_move():
    pool = FakePool(HEADER)
    pool.settled(pool.ask(b"X-Key: k"), pin_of("s2", epoch=7))
    pool.backends["s2"].accepts_new = pool.backends["s2"].accepts_pinned = False
    decision = pool.ask(b"X-Key: k")
    assert decision.backend is None
    assert decision.proposal.backend != "s2"
    assert (decision.proposal.moved_from, decision.proposal.moved_from_epoch) == ("s2", 7)


def test_a_draining_backend_keeps_its_pins_and_is_never_proposed():
    pool = FakePool(HEADER)
    pool.settled(pool.ask(b"X-Key: k"), pin_of("s1"))
    pool.backends["s1"].accepts_new = False
    assert backend_name(pool.ask(b"X-Key: k")) == "s1"
    assert "s1" not in {pool.ask(b"X-Key: %d" % n).proposal.backend for n in range(6)}


@pytest.mark.parametrize("rules", [(), (COOKIE,), (HEADER,), (ADDRESS,)])
def test_without_an_available_backend_there_is_no_decision_or_proposal(rules):
    pool = FakePool(*rules)
    for backend in pool.backends.values():
        backend.accepts_new = backend.accepts_pinned = False
    decision = pool.ask(b"X-Key: k")
    assert (decision.backend, decision.proposal, decision.cookie) == (None, None, None)
    assert pool.table.pins == {}


def test_the_first_rule_that_finds_a_key_decides():
    pool = FakePool(HEADER, ADDRESS)
    assert pool.ask(b"X-Key: k").rule is HEADER
    assert pool.ask().rule is ADDRESS
    assert pool.ask(b"X-Key:").rule is ADDRESS


def test_a_tcp_client_is_known_by_its_address_and_has_no_cookie():
    pool = FakePool(COOKIE, HEADER, ADDRESS)
    decision = pool.chooser.route(None, b"192.0.2.1", NOW)
    assert decision.rule is ADDRESS
    assert decision.key == pool.chooser.hasher.hash(ADDRESS, b"192.0.2.1")
    assert FakePool(COOKIE).chooser.route(None, b"192.0.2.1", NOW).backend is not None


def test_after_a_failed_connect_a_plain_request_goes_elsewhere():
    pool = FakePool()
    decision = pool.ask()
    pool.chooser.redispatch(decision, {"s1"})
    assert backend_name(decision) in ("s2", "s3")
    pool.chooser.redispatch(decision, {"s1", "s2", "s3"})
    assert (decision.backend, decision.proposal) == (None, None)


def test_after_a_failed_connect_a_pinned_key_has_to_move():
    pool = FakePool(HEADER)
    decision = pool.settled(pool.ask(b"X-Key: k"), pin_of("s1", epoch=2))
    pool.chooser.redispatch(decision, {"s1"})
    assert decision.backend is None
    assert decision.proposal.backend in ("s2", "s3")
    assert (decision.proposal.moved_from, decision.proposal.moved_from_epoch) == ("s1", 2)
    pool.settled(decision, pin_of("s2", epoch=3))
    assert backend_name(decision) == "s2"


def test_routing_without_the_pin_picks_another_backend_and_leaves_the_pin():
    pool = FakePool(HEADER)
    decision = pool.settled(pool.ask(b"X-Key: k"), pin_of("s1"))
    pool.chooser.choose_stand_in(decision, {"s1"})
    assert backend_name(decision) in ("s2", "s3")
    assert decision.proposal is None
    assert pool.table.pins[decision.key].backend == "s1"


def test_a_settled_pin_of_an_unusable_or_unknown_backend_is_not_followed():
    pool = FakePool(HEADER)
    pool.backends["s2"].accepts_pinned = False
    for backend in ("s2", "removed"):
        decision = pool.settled(pool.ask(b"X-Key: " + backend.encode()), pin_of(backend))
        assert decision.backend is None
        assert decision.pin.backend == backend


def test_a_value_stands_for_a_key_under_each_rule():
    pool = FakePool(COOKIE, HEADER, ADDRESS)
    first = pool.settled(pool.ask(), pin_of("s1"))
    assert pool.keys_of(first.cookie)[0] == first.key
    assert pool.keys_of(b"k") == [
        pool.chooser.hasher.hash(HEADER, b"k"),
        pool.chooser.hasher.hash(ADDRESS, b"k"),
        *(
            pool.chooser.hasher.hash(KeyRule(by, place, ttl_s=600), b"k")
            for by, place in ID_SOURCES
        ),
    ]


@pytest.mark.parametrize(
    ("written", "is_known_as"),
    [(b"::ffff:192.0.2.1", b"192.0.2.1"), (b"2001:DB8:0::1", b"2001:db8::1")],
)
def test_an_address_is_found_however_it_is_written(written, is_known_as):
    pool = FakePool(HEADER, ADDRESS)
    assert pool.keys_of(written) == [
        pool.chooser.hasher.hash(HEADER, written),
        pool.chooser.hasher.hash(ADDRESS, is_known_as),
    ]


def test_a_session_that_an_application_begins_is_claimed_for_the_backend_that_began_it():
    pool = FakePool(HEADER, APP_COOKIE, ADDRESS)
    assert pool.chooser.issued_keys.has_configured_keys
    [learnt] = pool.chooser.issued_keys.propose_pins(SET_SID, pool.backends["s3"], NOW)
    assert (learnt.backend, learnt.by, learnt.ttl_s) == ("s3", KeySource.APP_COOKIE, 600)
    assert pool.ask(b"Cookie: sid=7").key == learnt.key
    assert (
        pool.chooser.issued_keys.propose_pins(b"Set-Cookie: other=7\r\n", pool.backends["s3"], NOW)
        == []
    )


def test_a_session_that_is_known_is_not_claimed_again():
    pool = FakePool(APP_COOKIE)
    [learnt] = pool.chooser.issued_keys.propose_pins(SET_SID, pool.backends["s3"], NOW)
    pool.table.pins[learnt.key] = pin_of("s3")
    assert pool.chooser.issued_keys.propose_pins(SET_SID, pool.backends["s3"], NOW) == []


def test_a_deletion_next_to_a_new_cookie_does_not_begin_a_second_session():
    pool = FakePool(APP_COOKIE)
    deletion = b"Set-Cookie: sid=deleted; Max-Age=0; Path=/shop/\r\n"
    for lines in (SET_SID + deletion, deletion + SET_SID):
        [learnt] = pool.chooser.issued_keys.propose_pins(lines, pool.backends["s3"], NOW)
        assert pool.ask(b"Cookie: sid=7").key == learnt.key


def test_an_old_cookie_in_front_does_not_hide_that_of_the_session():
    pool = FakePool(APP_COOKIE)
    [learnt] = pool.chooser.issued_keys.propose_pins(SET_SID, pool.backends["s3"], NOW)
    pool.table.pins[learnt.key] = pin_of("s3")
    for cookies in (b"sid=old; sid=7", b"sid=7; sid=old", b"a=b;sid=;sid = older; sid=7 "):
        assert pool.ask(b"Cookie: " + cookies).backend.name == "s3"
    assert pool.ask(b"Cookie: sid=old; sid=older").key == pool.ask(b"Cookie: sid=old").key


def test_a_cookie_in_front_does_not_hide_an_id_that_the_old_proxy_has_truncated():
    pool = FakePool(KeyRule(StickyBy.APP_COOKIE, "sid", ttl_s=600, old_key_length=3))
    pool.table.pins[pool.ask(b"Cookie: sid=123").key] = pin_of("s3")
    for cookies in (b"sid=12345", b"sid=other; sid=12345"):
        assert pool.ask(b"Cookie: " + cookies).proposal.backend == "s3"


@pytest.mark.parametrize(("given", "said"), [(b'"7.s3"', b"7.s3"), (b"7.s3", b'"7.s3"')])
def test_a_client_may_leave_out_the_quotes_of_a_cookie_or_add_them(given: bytes, said: bytes):
    pool = FakePool(APP_COOKIE)
    [learnt] = pool.chooser.issued_keys.propose_pins(
        SET_SID.replace(b"7", given), pool.backends["s3"], NOW
    )
    pool.table.pins[learnt.key] = pin_of("s3")
    assert pool.ask(b'Cookie: $Version="1"; sid=' + said + b'; $Path="/"').key == learnt.key


def test_a_client_of_engineio_without_cookies_comes_back_by_its_session():
    for rules in ((COOKIE,), (KeyRule(StickyBy.QUERY, "sid", ttl_s=600),)):
        pool = FakePool(*rules)
        assert pool.chooser.issued_keys.has_protocol_ids
        key = issue(pool, "s3", sid=b"7")
        for _ in range(3):
            again = pool.ask(target=b"/socket.io/?EIO=4&transport=polling&sid=7")
            assert (backend_name(again), again.cookie) == ("s3", None)
        assert key in pool.keys_of(b"7")


def test_an_id_that_no_backend_has_issued_does_not_hide_a_new_client():
    assert FakePool(COOKIE).ask(target=b"/?EIO=4&sid=7").minted
    assert not FakePool(ADDRESS, COOKIE).chooser.issued_keys.has_protocol_ids


@pytest.mark.parametrize("rules", [(COOKIE,), (KeyRule(StickyBy.HEADER, "mcp-session-id", 600),)])
def test_a_session_id_issued_in_a_header_is_followed_in_requests(rules):
    pool = FakePool(*rules)
    issue(pool, "s3", b"Mcp-Session-Id: 7\r\n")
    assert backend_name(pool.ask(b"mcp-session-id: 7")) == "s3"


@pytest.mark.parametrize("parameter", [name for by, name in ID_SOURCES if by is StickyBy.QUERY])
def test_an_issued_id_outranks_the_cookie_and_leaves_it_unchanged(parameter: str):
    pool = FakePool(COOKIE)
    cookie = cookie_field(pool.ask())
    issue(pool, "s3", **{parameter: b"7"})
    by_id = pool.ask(cookie, target=b"/?a=b&%b=7" % parameter.encode())
    assert (backend_name(by_id), by_id.cookie) == ("s3", None)
    assert backend_name(pool.ask(cookie, target=b"/?%b=8" % parameter.encode())) == "s1"


def test_an_issued_id_outranks_an_application_cookie_before_the_cookie_rule():
    pool = FakePool(APP_COOKIE, COOKIE)
    issue(pool, "s2", SET_SID)
    issue(pool, "s3", b"Mcp-Session-Id: 7\r\n")
    assert backend_name(pool.ask(b"Cookie: sid=7")) == "s2"
    assert backend_name(pool.ask(b"Cookie: sid=7", b"Mcp-Session-Id: 7")) == "s3"


def test_a_value_that_a_client_has_made_up_does_not_outrank_the_cookie():
    pool = FakePool(COOKIE, KeyRule(StickyBy.QUERY, "id", ttl_s=600))
    cookie = cookie_field(pool.ask())
    pool.settled(pool.ask(target=b"/?id=7"), pin_of("s3"))
    assert backend_name(pool.ask(cookie, target=b"/?id=7")) == "s1"


def test_the_cookie_decides_while_the_backend_of_an_issued_id_is_down():
    pool = FakePool(COOKIE)
    cookie = cookie_field(pool.ask())
    issue(pool, "s3", sid=b"7")
    pool.backends["s3"].accepts_pinned = False
    assert backend_name(pool.ask(cookie, target=b"/?sid=7")) == "s1"


def test_a_cookie_decides_on_its_first_return_if_an_issued_id_has_the_same_backend():
    pool = FakePool(COOKIE)
    visit = pool.ask()
    issue(pool, "s1", sid=b"7")
    assert pool.ask(cookie_field(visit), target=b"/?sid=7").key == visit.key


def test_an_issued_id_chooses_among_the_addresses_of_the_backend_of_the_cookie():
    pool = FakePool(COOKIE)
    cookie = cookie_field(pool.ask())
    pool.ask(cookie)  # The cookie gets its pin when it comes back.
    key = issue(pool, "s1", sid=b"7")
    assert pool.ask(cookie, target=b"/?sid=7").key != key
    pool.backends["s1"].has_many_endpoints = True
    assert pool.ask(cookie, target=b"/?sid=7").key == key


@pytest.mark.parametrize("backend", ["s1", "s3"])
def test_a_request_with_a_cookie_and_an_issued_id_keeps_both_alive(backend: str):
    pool = FakePool(COOKIE)
    visit = pool.ask()
    pool.ask(cookie_field(visit))
    key = issue(pool, backend, sid=b"7")
    decision = pool.ask(cookie_field(visit), target=b"/?sid=7", now=NOW + 1_000)
    assert set(pool.table.touched) == {visit.key, key}
    pool.table.touched.clear()
    pool.chooser.pins.renew(decision, NOW + 1_100)
    assert set(pool.table.touched) == {visit.key, key}


@pytest.mark.parametrize(
    ("line", "is_asked_about"),
    [
        (b"POST /messages?sessionId=7", True),
        (b"GET /socket.io/?EIO=4&sid=7", True),
        (b"GET /hub?id=" + b"x" * 22, True),
        (b"GET /poll?connectionToken=7", True),
        (b"GET /game?sessionId=7", False),
        (b"GET /forum?sid=7", False),
        (b"POST /product?id=7", False),
    ],
)
def test_the_cluster_is_asked_about_an_unknown_id_of_a_protocol(line: bytes, is_asked_about: bool):
    pool = FakePool(COOKIE)
    request = pool.parser.parse(line + b" HTTP/1.1\r\nHost: shop\r\n\r\n")
    assert (pool.chooser.inquiry(request, NOW) is not None) == is_asked_about
    assert pool.chooser.sessions.may_have_issued_id(request, NOW) == is_asked_about
    assert backend_name(pool.ask()) == "s1", "the inquiry has used up a turn"


def test_a_rule_for_a_parameter_in_other_letter_case_does_not_hide_an_issued_id():
    pool = FakePool(COOKIE, KeyRule(StickyBy.QUERY, "SID", ttl_s=600))
    issue(pool, "s3", sid=b"7")
    assert backend_name(pool.ask(target=b"/?sid=7")) == "s3"


def test_a_websocket_goes_where_its_session_of_engineio_is_whatever_cookie_it_brings():
    pool = FakePool(COOKIE)
    visit = pool.ask()
    key = issue(pool, "s3", sid=b"7")
    opening = cookie_field(visit), b"Connection: Upgrade", b"Upgrade: websocket"
    target = b"/socket.io/?EIO=4&transport=websocket&sid=7"
    assert (backend_name(visit), backend_name(pool.ask(*opening, target=target))) == ("s1", "s3")
    assert pool.ask(*opening, target=target[:-1] + b"8").key == visit.key
    # Where both agree, the cookie's own pin is kept alive for as long as the WebSocket is open.
    pool.table.pins[key] = replace(pool.table.pins[key], backend=BackendName("s1"))
    assert pool.ask(*opening, target=target).key == visit.key


def test_rules_behind_one_that_always_matches_learn_no_sessions():
    assert not FakePool(ADDRESS, APP_COOKIE).chooser.issued_keys.has_configured_keys
    assert not FakePool(COOKIE, ADDRESS, HEADER).chooser.issued_keys.has_configured_keys
    assert FakePool(APP_COOKIE, COOKIE).chooser.issued_keys.has_configured_keys
    assert FakePool(COOKIE, APP_COOKIE).chooser.issued_keys.has_configured_keys


def test_a_rule_behind_the_cookie_chooses_for_a_first_visit_and_the_cookie_keeps_it():
    pool = FakePool(COOKIE, HEADER)
    first = pool.settled(pool.ask(b"X-Key: 7"), pin_of("s2"))
    assert first.cookie is not None, "the response has to set the cookie"
    for fields in ((b"X-Key: 8",), ()):
        assert backend_name(pool.ask(cookie_field(first), *fields)) == "s2", (
            "the cookie comes first"
        )
    without_cookie = pool.ask(b"X-Key: 7")
    assert backend_name(without_cookie) == "s2", "a client without cookies is known by its header"
    assert without_cookie.cookie is not None


def test_a_pin_of_a_rule_behind_the_cookie_lives_as_long_as_that_rule_says():
    pool = FakePool(COOKIE, replace(HEADER, ttl_s=86_400, max_age_s=90_000))
    proposal = pool.ask(b"X-Key: 7").proposal
    assert proposal is not None
    assert (proposal.ttl_s, proposal.max_age_s) == (86_400, 90_000)


def test_a_client_with_neither_a_cookie_nor_another_key_begins_a_session_of_its_own():
    pool = FakePool(COOKIE, HEADER)
    assert [backend_name(pool.ask()) for _ in range(3)] == ["s1", "s2", "s3"]


def test_an_address_behind_the_cookie_is_for_first_visits_unless_the_pool_takes_connections_too():
    pool = FakePool(COOKIE, ADDRESS)
    assert pool.ask().proposal is not None, "the address has to be claimed"
    pool = FakePool(COOKIE, ADDRESS, takes_connections=True)
    assert [backend_name(pool.ask()) for _ in range(3)] == ["s1", "s2", "s3"]


def test_the_session_behind_a_first_visit_is_found_for_its_limits():
    pool = FakePool(COOKIE, HEADER)
    begun = pool.settled(pool.ask(b"X-Key: 7"), pin_of("s2"))
    asked = pool.parser.parse(b"GET / HTTP/1.1\r\nHost: shop\r\nX-Key: 7\r\n\r\n")
    assert pool.chooser.sessions.find(asked, b"", NOW).key == begun.key


def test_a_decision_holds_until_its_pin_or_its_cookie_has_to_be_renewed():
    pool = FakePool(COOKIE)
    first = pool.ask()
    # The client has yet to get its cookie.
    assert pool.chooser.cache_policy.validity(first, NOW) is None
    again = pool.ask(cookie_field(first))
    until, check_logins_from, moves = pool.chooser.cache_policy.validity(again, NOW)
    assert NOW < until < again.pin.expires_at
    assert check_logins_from == NOW + 30
    assert moves == pool.table.change_counters[0]
    assert pool.ask(cookie_field(first), now=until - 0.1).cookie is None
    later = pool.ask(cookie_field(first), now=until + 0.1)
    assert later.cookie is not None or first.key in pool.table.touched
    assert pool.chooser.cache_policy.validity(again, until + 0.1) is None


def test_a_decision_does_not_hold_where_the_pin_has_moved_or_is_not_agreed_on():
    pool = FakePool(COOKIE)
    first = pool.ask()
    again = pool.ask(cookie_field(first))
    pool.table.pins[first.key] = pin_of("s2", epoch=1)
    pool.table.change_counters[0] += 1
    assert pool.chooser.cache_policy.validity(again, NOW) is None
    pool.table.pins[first.key] = replace(again.pin, rank=Rank.PROVISIONAL)
    assert pool.chooser.cache_policy.validity(pool.ask(cookie_field(first)), NOW) is None
    pool.table.pins[first.key] = again.pin
    assert pool.chooser.cache_policy.validity(again, NOW) is not None
    pool.table.change_counters[0] = 0
    assert pool.chooser.cache_policy.validity(again, NOW) is None


def test_a_pin_is_looked_up_again_only_if_some_pin_has_moved_since_the_decision():
    pool = FakePool(COOKIE)
    first = pool.ask()
    pool.ask(cookie_field(first))  # This stores the pin.
    pool.table.look_ups = 0
    again = pool.ask(cookie_field(first))
    assert pool.chooser.cache_policy.validity(again, NOW) is not None
    assert pool.table.look_ups == 1
    pool.table.change_counters[0] += 1
    assert pool.chooser.cache_policy.validity(again, NOW)[2] == pool.table.change_counters[0]
    assert pool.table.look_ups == 2


def test_a_decision_does_not_hold_if_the_table_has_not_stored_the_pin_of_its_cookie():
    pool = FakePool(COOKIE)
    again = pool.ask(cookie_field(pool.ask()))
    pool.table.pins.clear()
    assert pool.chooser.cache_policy.validity(again, NOW) is None


def test_the_move_of_a_pin_changes_only_the_count_of_its_own_key():
    buckets, moved, other = Buckets(), b"ab" + bytes(14), b"ac" + bytes(14)
    before = [change_count_of(buckets.change_counters, key) for key in (moved, other)]
    buckets.replace(moved, pin_of("s1"), pin_of("s2", epoch=1))
    assert [change_count_of(buckets.change_counters, key) for key in (moved, other)] == [
        before[0] + 1,
        before[1],
    ]


def test_a_move_that_only_the_cookie_knows_of_is_proposed_again_with_the_same_backend():
    pool = FakePool(COOKIE)
    first = pool.ask()
    pool.backends["s1"].accepts_pinned = pool.backends["s1"].accepts_new = False
    moved = pool.settled(pool.ask(cookie_field(first)), pin_of("s3", epoch=1))
    pool.table.pins[first.key] = pin_of("s1")  # The move was a local pin, which has ended.
    assert {pool.ask(cookie_field(moved)).proposal.backend for _ in range(3)} == {"s3"}


def test_a_session_that_has_to_move_keeps_the_date_at_which_it_began():
    pool = FakePool(COOKIE)
    first = pool.ask()
    pool.table.pins.clear()
    pool.backends["s1"].accepts_pinned = pool.backends["s1"].accepts_new = False
    moved = pool.settled(
        pool.ask(cookie_field(first), now=NOW + 60), pin_of("s2", epoch=1), NOW + 60
    )
    assert moved.cookie is not None
    opened = pool.sealer.open(moved.cookie)
    assert opened is not None
    assert (opened.made_at, opened.refreshed_at) == (NOW, NOW + 60)


@pytest.mark.parametrize(
    ("later_s", "same_site", "is_renewed"),
    [
        (COOKIE_FRESH_S + 1, None, True),
        (COOKIE_FRESH_S - 1, None, False),
        (COOKIE_FRESH_S + 1, "lax", False),
    ],
)
def test_a_client_that_leaves_for_a_login_gets_a_young_cookie_once(later_s, same_site, is_renewed):
    pool = FakePool(replace(COOKIE, cookie=CookieOptions(same_site=same_site)))
    now = NOW + later_s
    decision = pool.ask(cookie_field(pool.ask()), now=now)
    assert decision.cookie is None
    assert (pool.chooser.cookies.refresh_for_login(decision, now).cookie is not None) is is_renewed


def test_the_body_is_needed_only_if_no_rule_before_the_one_for_soap_finds_a_key():
    soap = KeyRule(by=StickyBy.SOAP, name="Session", ttl_s=1_200)

    def needs_body(rules: tuple[KeyRule, ...], *fields: bytes) -> bool:
        pool = FakePool(*rules)
        head = b"\r\n".join((b"POST / HTTP/1.1", b"Host: shop", *fields)) + b"\r\n\r\n"
        return pool.chooser.sessions.needs_body(pool.parser.parse(head), b"192.0.2.1", NOW)

    assert needs_body((COOKIE, HEADER, soap))
    assert needs_body((COOKIE, HEADER, soap), b"Cookie: MESHLB=of-another-pool")
    assert not needs_body((COOKIE, HEADER, soap), cookie_field(FakePool(COOKIE).ask()))
    assert not needs_body((COOKIE, HEADER, soap), b"X-Key: k")
    assert not needs_body((COOKIE, HEADER))


def test_a_cookie_without_a_pin_describes_its_session_until_that_has_ended():
    pool = FakePool(HEADER, replace(COOKIE, max_age_s=600))
    first = pool.ask()
    proposal, cookie = pool.chooser.proposal_for_cookie(first.cookie, NOW + 599)
    assert (proposal.key, proposal.backend, cookie.made_at) == (first.key, "s1", NOW)
    assert pool.chooser.proposal_for_cookie(first.cookie, NOW + 601) is None
    assert pool.chooser.proposal_for_cookie(b"forged", NOW) is None
    assert FakePool(HEADER).chooser.proposal_for_cookie(first.cookie, NOW) is None
    assert FakePool(COOKIE).chooser.proposal_for_cookie(first.cookie, NOW + 86_400) is None


def test_only_another_backend_of_the_same_precedence_is_an_alternative():
    pool = FakePool(COOKIE)
    s1, s2, s3 = pool.backends.values()
    s3.precedence = (1, False)
    assert pool.chooser.balancer.has_alternative(s1)
    assert not pool.chooser.balancer.has_alternative(s1, failed=[s2.name])
    s2.accepts_new = False
    assert not pool.chooser.balancer.has_alternative(s1)
    assert pool.chooser.balancer.has_alternative(s3)


def test_a_pin_to_a_backend_outside_of_the_pool_is_touched_like_any_other():
    table, moved_pod = Table(), Backend(BackendName("elsewhere"))
    chooser: BackendChooser[Backend] = BackendChooser(
        POOL,
        rules=[ADDRESS],
        backends={},
        policy=policy_named("round-robin"),
        table=table,
        sealer=None,
        key_secret=SECRET,
        random_bytes=Random(0).randbytes,
        find_unknown_backend=lambda name, made_at: moved_pod,
    )
    key = chooser.hasher.hash(ADDRESS, b"192.0.2.1")
    table.pins[key] = pin_of("elsewhere", expires_at=NOW + 1)
    assert chooser.route(None, b"192.0.2.1", NOW).backend is moved_pod
    assert table.touched == [key]


def test_a_new_key_is_unproven_unless_a_backend_issues_it_or_a_tunnel_uses_it() -> None:
    pool = FakePool(HEADER, ADDRESS)
    proposals = [
        pool.ask(b"X-Key: a").proposal,
        pool.ask(b"X-Key: a", b"Connection: upgrade", b"Upgrade: websocket").proposal,
        pool.chooser.route(None, b"192.0.2.1", NOW).proposal,
        pool.chooser.issued_keys.propose_pins(b"X-Key: a\r\n", pool.backends["s1"], NOW)[0],
    ]
    assert [each and each.is_unproven for each in proposals] == [True, False, False, False]


def test_a_shared_key_that_no_backend_can_have_takes_no_turn() -> None:
    pool = FakePool(replace(HEADER, is_shared=True))
    for backend in pool.backends.values():
        backend.is_sticky = False
    assert backend_name(pool.ask(b"X-Key: room")) is None
    assert backend_name(pool.ask()) == "s1"


def test_a_claim_has_the_key_of_its_cookie_until_a_pin_names_its_address():
    by_claim = KeyRule(by=StickyBy.HEADER, name="Authorization", ttl_s=1_200, jwt_claim="sub")
    pool = FakePool(by_claim, APP_COOKIE)
    pool.backends["s2"].has_many_endpoints = True
    cookie_keys = ((APP_COOKIE, issue(pool, "s2", SET_SID)),)
    fields = b"Authorization: Bearer " + new_token(sub="ann").encode(), b"Cookie: sid=7"
    first = pool.settled(pool.ask(*fields), pin_of("s2"))
    parallel = pool.ask(*fields)
    assert first.other_keys == parallel.other_keys == cookie_keys

    pool.table.pins[endpoint_key(first.key)] = pin_of("s2")
    assert pool.ask(*fields).other_keys == ()


@pytest.mark.parametrize("hash_by", ["target", "path"])
@pytest.mark.parametrize("is_fast_path", [False, True])
@pytest.mark.parametrize("retry", ["redispatch", "choose_stand_in"])
def test_a_retried_request_goes_where_its_url_would_without_the_failed_backend(
    hash_by: str, is_fast_path: bool, retry: str
):
    pool = FakePool(balance="rendezvous", hash_by=hash_by)
    for target in (b"/page%d?a" % n for n in range(20)):
        decision = (
            pool.chooser.route_keyless(NOW, target) if is_fast_path else pool.ask(target=target)
        )
        failed = decision.backend
        getattr(pool.chooser, retry)(decision, {failed.name})
        failed.accepts_new = False
        assert decision.backend is pool.ask(target=target).backend
        assert (decision.key, decision.proposal) == (None, None)
        failed.accepts_new = True
