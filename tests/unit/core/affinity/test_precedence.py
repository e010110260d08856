"""Where new sessions begin: near before far, and at a backup only while nobody else is up."""

import pytest

from meshlb.core.affinity.keys.session_key import KeyRule
from tests.unit.core.affinity.chooser import (
    ADDRESS,
    COOKIE,
    HEADER,
    NOW,
    FakePool,
    backend_name,
    cookie_field,
    pin_of,
)

NEAR, FAR, BACKUP, FAR_BACKUP, LAST = (0, False), (0, True), (1, False), (1, True), (2, False)


def world_of(*rules: KeyRule, balance: str = "round-robin", **places: tuple[int, bool]) -> FakePool:
    pool = FakePool(*rules, balance=balance)
    for backend in pool.backends.values():
        backend.precedence = places.get(backend.name, NEAR)
    pool.chooser.balancer.is_notified_of_changes = True
    return pool


def where(pool: FakePool, count: int = 6) -> set[str | None]:
    """Where new clients begin."""
    found = set()
    for number in range(count):
        decision = pool.ask(b"X-Key: %d" % number, client=b"192.0.2.%d" % number)
        found.add(decision.proposal.backend if decision.proposal else backend_name(decision))
    return found


def take_out(pool: FakePool, *names: str) -> None:
    for each in pool.backends.values():
        each.accepts_new = each.accepts_pinned = each.name not in names
    pool.chooser.balancer.backends_changed()


@pytest.mark.parametrize("balance", ["round-robin", "least-connections", "rendezvous"])
@pytest.mark.parametrize("rules", [(), (COOKIE,), (HEADER,), (ADDRESS,)])
def test_new_sessions_go_to_another_zone_only_while_no_local_backend_is_up(rules, balance):
    pool = world_of(*rules, balance=balance, s3=FAR)
    assert where(pool) == {"s1", "s2"}
    take_out(pool, "s1")
    assert where(pool) == {"s2"}
    take_out(pool, "s1", "s2")
    assert where(pool) == {"s3"}
    take_out(pool)
    assert where(pool) == {"s1", "s2"}


def test_backups_come_in_one_after_the_other_after_those_of_all_zones():
    pool = world_of(s1=FAR, s2=BACKUP, s3=LAST)
    for out, first in (((), "s1"), (("s1",), "s2"), (("s1", "s2"), "s3")):
        take_out(pool, *out)
        assert where(pool) == {first}
        assert pool.chooser.balancer.best_precedence == pool.backends[first].precedence


def test_local_backups_come_before_remote_ones():
    pool = world_of(s1=FAR, s2=FAR_BACKUP, s3=BACKUP)
    take_out(pool, "s1")
    assert where(pool) == {"s3"}


def test_a_session_stays_at_a_backup_and_far_away_when_the_others_are_back():
    pool = world_of(COOKIE, s1=NEAR, s2=FAR, s3=BACKUP)
    for out, backend in ((("s1",), "s2"), (("s1", "s2"), "s3")):
        take_out(pool, *out)
        first = pool.ask()
        take_out(pool)
        assert backend_name(first) == backend_name(pool.ask(cookie_field(first))) == backend


def test_an_expired_session_is_balanced_like_a_new_one():
    pool = world_of(COOKIE, s1=NEAR, s2=NEAR, s3=BACKUP)
    take_out(pool, "s1", "s2")
    first = pool.ask()
    assert backend_name(first) == "s3"
    take_out(pool)
    later = NOW + 2 * COOKIE.ttl_s
    assert pool.ask(cookie_field(first), now=later).proposal.backend in ("s1", "s2")
    take_out(pool, "s1")
    first = pool.ask()
    take_out(pool)
    for _ in range(3):  # Among its equals, the old backend is as good as any.
        assert pool.ask(cookie_field(first), now=later).proposal.backend == "s2"


def test_a_full_zone_overflows_to_other_zones_but_not_to_backups():
    pool = world_of(s1=NEAR, s2=FAR, s3=BACKUP)
    pool.chooser.balancer.has_connection_limit = True
    assert where(pool) == {"s1"}
    pool.backends["s1"].is_full = True
    assert where(pool) == {"s2"}
    pool.backends["s2"].is_full = True
    assert where(pool) == {"s1"}  # There they wait.
    assert pool.chooser.balancer.best_precedence == NEAR


def test_a_request_that_fails_at_one_backend_goes_to_the_next_in_order():
    pool = world_of(HEADER, s1=NEAR, s2=FAR, s3=BACKUP)
    decision = pool.settled(pool.ask(b"X-Key: k"), pin_of("s1"))
    failed = set()
    for failing, following in (("s1", "s2"), ("s2", "s3")):
        failed.add(failing)
        pool.chooser.redispatch(decision, failed)
        assert decision.proposal.backend == following


@pytest.mark.parametrize("rule", [COOKIE, HEADER])
def test_a_non_sticky_backup_serves_requests_without_pinning_them(rule):
    pool = world_of(rule, s3=BACKUP)
    pool.backends["s3"].is_sticky = False
    begun = pool.ask(b"X-Key: k")
    if begun.proposal:
        pool.settled(begun, pin_of("s1"))
    fields = [b"X-Key: k"] if rule is HEADER else [cookie_field(begun)]
    assert backend_name(pool.ask(*fields)) == "s1"

    take_out(pool, "s1", "s2")
    known, new = pool.ask(*fields), pool.ask(b"X-Key: new")
    for sorry in (known, new):
        assert (backend_name(sorry), sorry.proposal, sorry.cookie) == ("s3", None, None)
    lines = b"Set-Cookie: a=b\r\nX-Key: handed-out\r\n"
    assert not pool.chooser.issued_keys.propose_pins(lines, pool.backends["s3"], NOW)
    take_out(pool)
    assert backend_name(pool.ask(*fields)) == "s1"


def test_failing_over_to_a_non_sticky_backup_keeps_the_pin():
    pool = world_of(HEADER, s3=BACKUP)
    pool.backends["s3"].is_sticky = False
    decision = pool.settled(pool.ask(b"X-Key: k"), pin_of("s1"))
    pool.chooser.redispatch(decision, {"s1", "s2"})
    assert (backend_name(decision), decision.proposal) == ("s3", None)
    assert backend_name(pool.ask(b"X-Key: k")) == "s1"
