"""What a client's load-balancer cookie decides: a replica of its pin, with dates of its own."""

from dataclasses import replace

import pytest

from tests.unit.core.affinity.chooser import (
    COOKIE,
    NOW,
    SECRET,
    FakePool,
    backend_name,
    cookie_field,
    pin_of,
)


def test_a_cookie_brings_back_a_pin_that_the_table_has_lost():
    pool = FakePool(COOKIE)
    first = pool.ask()
    pool.table.pins.clear()
    again = pool.ask(cookie_field(first))
    assert (backend_name(again), again.proposal) == ("s1", None)
    assert pool.table.pins[first.key].backend == "s1"


def test_a_cookie_whose_pin_was_lost_and_whose_backend_is_down_moves_with_its_age():
    pool = FakePool(COOKIE)
    first = pool.ask()
    pool.table.pins.clear()
    pool.backends["s1"].accepts_new = pool.backends["s1"].accepts_pinned = False
    again = pool.ask(cookie_field(first), now=NOW + 60)
    assert (again.proposal.key, again.proposal.moved_from) == (first.key, "s1")
    pool.settled(again, pin_of("s2", epoch=1), now=NOW + 61)
    opened = pool.sealer.open(again.cookie)
    assert (opened.made_at, opened.refreshed_at) == (NOW, NOW + 61)


def test_a_cookie_that_is_idle_for_too_long_claims_its_key_as_a_new_one():
    pool = FakePool(COOKIE)
    first = pool.ask()
    later = NOW + 1.25 * COOKIE.ttl_s
    assert backend_name(pool.ask(cookie_field(first), now=NOW + 1_199)) == "s1"
    again = pool.ask(cookie_field(first), now=later + 1)
    assert (again.proposal.key, again.proposal.moved_from) == (first.key, "")
    pool.settled(again, pin_of("s3"), now=later + 1)
    assert pool.sealer.open(again.cookie).made_at == int(later + 1)


def test_a_cookie_that_a_slow_clock_has_dated_does_not_move_its_session():
    """Its pin was on the way to a node that was starved, and whose clock was an hour ahead."""
    pool = FakePool(COOKIE)
    first = pool.ask()
    assert first.key not in pool.table.pins
    there = pool.ask(cookie_field(first), now=NOW + 3_600)
    assert (there.proposal.key, there.proposal.backend) == (first.key, backend_name(first))


@pytest.mark.parametrize("fate", ["gone", "drained"])
def test_a_session_that_is_over_begins_elsewhere_where_its_backend_takes_no_new_ones(fate):
    pool = FakePool(COOKIE)
    first = pool.ask()
    old = backend_name(first)
    assert first.key not in pool.table.pins
    if fate == "gone":
        del pool.backends[old]
    else:
        pool.backends[old].accepts_new = False
    again = pool.ask(cookie_field(first), now=NOW + 3_600)
    assert again.proposal.backend not in (old, "")


def test_max_age_ends_a_session_however_much_it_is_used():
    pool = FakePool(replace(COOKIE, max_age_s=3_600))
    first = pool.ask()
    pool.table.pins[first.key] = pin_of("s1", expires_at=NOW + 9_999)
    assert pool.ask(cookie_field(first), now=NOW + 3_600).key == first.key
    assert pool.ask(cookie_field(first), now=NOW + 3_601).key != first.key


@pytest.mark.parametrize(
    "pin", [pin_of("s2", epoch=1), pin_of("s2"), pin_of("s1", epoch=1)], ids=["both", "name", "no"]
)
def test_a_cookie_that_differs_from_its_pin_is_resealed(pin):
    pool = FakePool(COOKIE)
    first = pool.ask()
    pool.table.pins[first.key] = pin
    again = pool.ask(cookie_field(first))
    opened = pool.sealer.open(again.cookie)
    assert (opened.backend, opened.epoch) == (pin.backend, pin.epoch)
    assert backend_name(again) == pin.backend


def test_a_cookie_under_an_older_secret_is_resealed():
    pool = FakePool(COOKIE)
    first = pool.ask()
    pool.sealer.use_secrets([b"t" * 32, SECRET])
    again = pool.ask(cookie_field(first))
    assert (backend_name(again), again.key) == ("s1", first.key)
    assert pool.sealer.open(again.cookie).sealed_by_older_key is False
