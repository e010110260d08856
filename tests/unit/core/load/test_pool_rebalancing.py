"""How many sessions the rebalance of a pool moves, and which ones."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.load.pool_rebalancing import IssuedIds, session_changes_for, take_move
from meshlb.model import StickyBy
from tests.fakes.pins import a_pin
from tests.unit.core.affinity.chooser import ADDRESS, APP_COOKIE, COOKIE, HEADER

PATH = KeyRule(StickyBy.URL_PATH, "", 60)


@given(st.lists(st.tuples(st.integers(0, 50), st.integers(1, 5)), min_size=1, max_size=6))
def test_each_backend_ends_within_one_of_its_share_and_a_second_run_moves_nothing(backends):
    sessions = {name: count for name, (count, _) in enumerate(backends)}
    weights = {name: weight for name, (_, weight) in enumerate(backends)}
    after = {name: sessions[name] + n for name, n in session_changes_for(sessions, weights).items()}
    total = sum(sessions.values())
    assert sum(after.values()) == total
    assert all(abs(after[it] - total * weights[it] / sum(weights.values())) < 1 for it in after)
    assert not any(session_changes_for(after, weights).values())


def test_a_session_moves_only_from_a_fuller_backend_to_an_emptier_one_that_its_hash_allows():
    changes = {"full": -2, "even": 0, "empty": 2}
    assert take_move(changes, "even", None) is None
    assert take_move(changes, "full", "even") is None
    assert take_move(changes, "full", "empty") == "empty"
    assert take_move(changes, "full", None) == "empty"
    assert take_move(changes, "full", None) is None


@pytest.mark.parametrize(
    ("rules", "hashes", "movable"),
    [
        ([HEADER, ADDRESS], False, {"header", "source-ip"}),
        ([HEADER, COOKIE], False, {"cookie"}),
        ([APP_COOKIE, KeyRule(StickyBy.QUERY, "SID", 60)], False, set()),
        ([replace(HEADER, learn="id", is_shared=True)], True, set()),
        ([replace(HEADER, ttl_s=86_400), COOKIE], False, {"header", "cookie"}),
        ([COOKIE, APP_COOKIE], False, set()),
        ([PATH], False, set()),
        ([PATH], True, {"path"}),
        ([replace(PATH, is_shared=True)], False, {"path"}),
    ],
)
def test_ids_that_a_server_may_have_issued_stay(rules, hashes, movable):
    ids = IssuedIds([rules], balances_by_hash=hashes)
    pins = [a_pin("s1", by=rule.kind.recorded_as, expires_at=rule.ttl_s) for rule in rules]
    assert {pin.by for pin in pins if not ids.may_include(pin, 0.0)} == movable


@pytest.mark.parametrize("beyond_ttl_s", [0.5, 86_400])
def test_an_id_stays_after_a_slow_delivery_or_a_lowered_ttl(beyond_ttl_s):
    pin = a_pin("s1", by=HEADER.kind.recorded_as, expires_at=COOKIE.ttl_s + beyond_ttl_s)
    assert IssuedIds([[replace(HEADER, ttl_s=3_600), COOKIE]], balances_by_hash=False).may_include(
        pin, 0.0
    )


def test_an_id_stays_although_its_websocket_has_renewed_it_in_advance():
    rules = [replace(HEADER, ttl_s=7 * 86_400), replace(COOKIE, ttl_s=86_400)]
    pin = a_pin("s1", by=HEADER.kind.recorded_as, expires_at=86_400 + 3_000)
    assert IssuedIds([rules], balances_by_hash=False).may_include(pin, 0.0)
