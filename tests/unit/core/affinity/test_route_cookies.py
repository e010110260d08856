"""What a client's load-balancer cookie decides: a replica of its pin, with dates of its own."""

from dataclasses import replace

import pytest

from tests.unit.core.affinity.chooser import COOKIE, NOW, SECRET, World, cookie_field, name, pin_of


def test_a_cookie_brings_back_a_pin_that_the_table_has_lost():
    world = World(COOKIE)
    first = world.ask()
    world.table.pins.clear()
    again = world.ask(cookie_field(first))
    assert (name(again), again.proposal) == ("s1", None)
    assert world.table.pins[first.key].backend == "s1"


def test_a_cookie_whose_pin_was_lost_and_whose_backend_is_down_moves_with_its_age():
    world = World(COOKIE)
    first = world.ask()
    world.table.pins.clear()
    world.backends["s1"].takes_new = world.backends["s1"].takes_pinned = False
    again = world.ask(cookie_field(first), now=NOW + 60)
    assert (again.proposal.key, again.proposal.moved_from) == (first.key, "s1")
    world.settled(again, pin_of("s2", epoch=1), now=NOW + 61)
    opened = world.sealer.open(again.cookie)
    assert (opened.made_at, opened.refreshed_at) == (NOW, NOW + 61)


def test_a_cookie_that_is_idle_for_too_long_claims_its_key_as_a_new_one():
    world = World(COOKIE)
    first = world.ask()
    later = NOW + 1.25 * COOKIE.ttl_s
    assert name(world.ask(cookie_field(first), now=NOW + 1_199)) == "s1"
    again = world.ask(cookie_field(first), now=later + 1)
    assert (again.proposal.key, again.proposal.moved_from) == (first.key, "")
    world.settled(again, pin_of("s3"), now=later + 1)
    assert world.sealer.open(again.cookie).made_at == int(later + 1)


def test_a_cookie_that_a_slow_clock_has_dated_does_not_move_its_session():
    """Its pin was on the way to a node that was starved, and whose clock was an hour ahead."""
    world = World(COOKIE)
    first = world.ask()
    assert first.key not in world.table.pins
    there = world.ask(cookie_field(first), now=NOW + 3_600)
    assert (there.proposal.key, there.proposal.backend) == (first.key, name(first))


@pytest.mark.parametrize("fate", ["gone", "drained"])
def test_a_session_that_is_over_begins_elsewhere_where_its_backend_takes_no_new_ones(fate):
    world = World(COOKIE)
    first = world.ask()
    old = name(first)
    assert first.key not in world.table.pins
    if fate == "gone":
        del world.backends[old]
    else:
        world.backends[old].takes_new = False
    again = world.ask(cookie_field(first), now=NOW + 3_600)
    assert again.proposal.backend not in (old, "")


def test_max_age_ends_a_session_however_much_it_is_used():
    world = World(replace(COOKIE, max_age_s=3_600))
    first = world.ask()
    world.table.pins[first.key] = pin_of("s1", expires_at=NOW + 9_999)
    assert world.ask(cookie_field(first), now=NOW + 3_600).key == first.key
    assert world.ask(cookie_field(first), now=NOW + 3_601).key != first.key


@pytest.mark.parametrize(
    "pin", [pin_of("s2", epoch=1), pin_of("s2"), pin_of("s1", epoch=1)], ids=["both", "name", "no"]
)
def test_a_cookie_that_differs_from_its_pin_is_resealed(pin):
    world = World(COOKIE)
    first = world.ask()
    world.table.pins[first.key] = pin
    again = world.ask(cookie_field(first))
    opened = world.sealer.open(again.cookie)
    assert (opened.backend, opened.epoch) == (pin.backend, pin.epoch)
    assert name(again) == pin.backend


def test_a_cookie_under_an_older_secret_is_resealed():
    world = World(COOKIE)
    first = world.ask()
    world.sealer.use([b"t" * 32, SECRET])
    again = world.ask(cookie_field(first))
    assert (name(again), again.key) == ("s1", first.key)
    assert world.sealer.open(again.cookie).sealed_by_older_key is False
