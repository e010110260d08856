"""A limit at one process, and what processes tell each other of it."""

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.load import rate_limits as limits
from meshlb.core.load.rate_limits import COUNT_MAX, KEY_BYTES_MAX, REPORT_DELAY_S, Limit, Limits
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from tests.examples import examples

ID = b"a route "


def limit_of(owner: Limits | None = None, *, requests_per_s: float = 10.0, burst: int = 5) -> Limit:
    return (owner or Limits()).of(ID, requests_per_s=requests_per_s, burst=burst)


def let_in(limit: Limit, count: int, now: float, key: bytes = b"c") -> int:
    """How many of so many requests are let in at once."""
    return sum(limit.admit(key, now) for _ in range(count))


def test_a_burst_is_let_in_and_then_the_rate() -> None:
    limit = limit_of()
    assert let_in(limit, 9, 100.0) == 5
    assert [let_in(limit, 9, 100.0 + n / 10) for n in range(1, 50)] == [1] * 49
    assert let_in(limit, 9, 200.0) == 5


def test_a_refused_client_gets_the_time_to_wait() -> None:
    limit = limit_of(requests_per_s=0.5, burst=2)
    assert limit.wait_s(b"c", 1.0) == 0
    assert let_in(limit, 3, 1.0) == 2
    wait_s = limit.wait_s(b"c", 1.0)
    assert wait_s == pytest.approx(2, abs=0.01)
    assert not limit.admit(b"c", 1.0 + wait_s - 0.1)
    assert limit.admit(b"c", 1.0 + wait_s)


def test_a_request_that_is_taken_back_frees_its_slot() -> None:
    limit = limit_of()
    assert let_in(limit, 5, 1.0) == 5
    limit.take_back(b"c")
    limit.take_back(b"nobody")
    assert let_in(limit, 5, 1.0) == 1


def test_requests_admitted_elsewhere_are_charged_even_beyond_the_burst() -> None:
    one, other = Limits(), Limits()
    for each in (one, other):
        each.set_sharing(part=1.0, processes=2)
    here, there = limit_of(one), limit_of(other)
    assert let_in(here, 9, 1.0) + let_in(there, 9, 1.0) == 10
    for payload in one.drain_reports():
        other.receive(payload, 1.0)
    assert not there.admit(b"c", 1.2)
    assert there.wait_s(b"c", 1.2) > 0
    assert there.admit(b"c", 2.5)


def test_a_client_far_below_the_limit_is_not_reported() -> None:
    one = Limits()
    one.set_sharing(part=1.0, processes=3)
    limit = limit_of(one, requests_per_s=30.0, burst=30)
    for second in range(100):
        assert limit.admit(b"c", float(second))
        assert one.drain_reports() == []


def test_many_new_clients_do_not_keep_a_busy_one_from_being_reported() -> None:
    one = Limits()
    one.set_sharing(part=1.0, processes=3)
    limit = limit_of(one, requests_per_s=30.0, burst=30)
    for step in range(100):
        for client in (b"c", *(b"%d.%d" % (step, number) for number in range(5))):
            assert limit.admit(client, step / 20)
    assert one.drain_reports()


def test_a_part_of_a_limit_is_a_lower_rate_and_a_smaller_burst() -> None:
    owner = Limits()
    limit = limit_of(owner, requests_per_s=10.0, burst=5)
    owner.set_sharing(part=0.4, processes=1)
    assert let_in(limit, 9, 1.0) == 2
    assert sum(let_in(limit, 9, 1.0 + n / 100) for n in range(1, 1_001)) == 40
    owner.set_sharing(part=0.01, processes=1)
    assert let_in(limit, 9, 1_000.0) == 1


def test_unreported_admissions_are_charged_only_to_clients_near_their_limit() -> None:
    owner = Limits()
    limit = limit_of(owner, requests_per_s=10.0, burst=6)
    assert let_in(limit, 9, 1.0, b"greedy") == 6
    assert let_in(limit, 1, 1.0, b"modest") == 1
    owner.set_sharing(part=0.5, processes=1, owed_s=0.4)
    assert limit.wait_s(b"greedy", 1.0) == pytest.approx((6 + 4 - 2) / 5, abs=0.01)
    assert limit.wait_s(b"modest", 1.0) == 0


def test_a_limit_keeps_its_state_only_while_it_is_referenced() -> None:
    owner = Limits()
    limit = limit_of(owner)
    assert limit_of(owner) is limit
    assert owner.of(b"another ", requests_per_s=1.0, burst=1) is not limit
    let_in(limit, 5, 1.0)
    del limit
    assert let_in(limit_of(owner), 5, 1.0) == 5


def test_clients_that_are_gone_make_room() -> None:
    limit = limit_of()
    for n in range(1_000):
        assert limit.admit(b"%d" % n, float(n))
    assert len(limit) < 5


def test_clients_of_a_slow_limit_are_forgotten_once_they_have_regained_all_of_it() -> None:
    limit = limit_of(requests_per_s=0.01, burst=1_000)
    let_in(limit, 100, 0.0, b"busy")
    for n in range(2_000):
        assert limit.admit(b"%d" % n, float(n))
    assert len(limit) < 400
    assert let_in(limit, 1_000, 2_000.0, b"busy") == 920


def test_beyond_the_client_limit_the_emptiest_bucket_is_evicted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "KEYS_MAX", 100)
    monkeypatch.setattr(limits, "KEYS_MIN", 10)
    limit = limit_of()
    let_in(limit, 5, 1.0, b"greedy")
    for n in range(500):
        assert limit.admit(b"%d" % n, 1.0)
        assert len(limit) <= 100
    assert not limit.admit(b"greedy", 1.0)


def test_many_clients_take_several_payloads() -> None:
    one, other = Limits(), Limits()
    for each in (one, other):
        each.set_sharing(part=1.0, processes=2)
    here, there = limit_of(one), limit_of(other)
    for n in range(2_000):
        let_in(here, 5, 1.0, b"%016d" % n)
    payloads = one.drain_reports()
    assert len(payloads) > 1
    assert all(len(payload) <= PAYLOAD_BYTES_MAX for payload in payloads)
    for payload in payloads:
        other.receive(payload, 1.0)
    assert len(there) == 2_000
    assert one.drain_reports() == []


@pytest.mark.parametrize(
    "payload",
    [
        msgpack.packb([ID, 5]),
        msgpack.packb([ID, {b"c": 1, b"d": 0}]),
        msgpack.packb([ID, {b"c": COUNT_MAX + 1}]),
        msgpack.packb([ID, {b"c" * (KEY_BYTES_MAX + 1): 1}]),
    ],
)
def test_a_malformed_report_changes_nothing(payload: bytes) -> None:
    owner = Limits()
    limit = limit_of(owner)
    with pytest.raises(ValueError, match=r"is malformed|has an unexpected type"):
        owner.receive(payload, 1.0)
    assert len(limit) == 0


def test_a_newcomer_gets_the_clients_with_long_waits() -> None:
    one, other = Limits(), Limits()
    here, there = (limit_of(each, requests_per_s=0.01, burst=3) for each in (one, other))
    quick = one.of(b"quick   ", requests_per_s=10.0, burst=3)
    assert [let_in(limit, 3, 1.0) for limit in (here, quick)] == [3, 3]
    (payload,) = one.snapshot(2.0, is_exact=False)
    other.receive(payload, 2.0)
    assert there.admit(b"c", 2.0)
    assert not there.admit(b"c", 2.0)


@pytest.mark.parametrize("burst", [1, 3])
def test_the_next_process_of_a_node_makes_a_client_wait_exactly_as_long(burst: int) -> None:
    one, other = Limits(), Limits()
    here, there = (limit_of(each, requests_per_s=0.01, burst=burst) for each in (one, other))
    assert let_in(here, 9, 1.0) == burst
    (payload,) = one.snapshot(31.0)
    other.receive(payload, 31.0)
    assert there.wait_s(b"c", 31.0) == pytest.approx(70.0, abs=0.01)


def test_a_report_for_an_unknown_limit_changes_nothing() -> None:
    owner = Limits()
    limit = limit_of(owner)
    owner.receive(msgpack.packb([b"unknown ", {b"c": 9}]), 1.0)
    assert len(limit) == 0


steps = st.tuples(st.floats(0.001, 2.0), st.integers(0, 2), st.integers(1, 8))


@examples(100, in_search=200)
@given(st.lists(steps, max_size=40), st.floats(0.0, REPORT_DELAY_S - 0.21))
def test_a_client_below_its_limit_is_refused_nowhere(
    offered: list[tuple[float, int, int]], delay_s: float
) -> None:
    """It fits a bucket that sees all its requests at once; the nodes hear of them late."""
    rate, burst = 10.0, 12
    nodes = [Limits() for _ in range(3)]
    for node in nodes:
        node.set_sharing(part=1.0, processes=3)
    counters = [limit_of(node, requests_per_s=rate, burst=burst) for node in nodes]
    now, level, tick = 0.0, 0.0, 0
    mail: list[tuple[float, int, bytes]] = []

    def pass_until(then: float) -> None:
        nonlocal tick, mail
        while (at := tick / 10) <= then:
            for sender, node in enumerate(nodes):
                mail += [(at + delay_s, sender, payload) for payload in node.drain_reports()]
            tick += 1
            for due, sender, payload in mail:
                if due <= at:
                    for receiver, node in enumerate(nodes):
                        if receiver != sender:
                            node.receive(payload, at)
            mail = [each for each in mail if each[0] > at]

    for pause_s, where, count in offered:
        now += pause_s
        level = max(0.0, level - pause_s * rate)
        pass_until(now)
        for _ in range(count):
            if level + 1 <= burst:
                level += 1
                assert counters[where].admit(b"c", now)


def test_a_planned_limit_gets_its_terms_only_once_the_plan_is_applied() -> None:
    owner = Limits()
    used = owner.of(b"used", requests_per_s=0.001, burst=2)
    identities = {b"route": limits.LimitIdentity(b"new", None)}
    plan = limits.LimitPlan(owner, identities)
    assert plan.of(b"used", requests_per_s=0.001, burst=5) is used
    new = plan.of(b"new", requests_per_s=0.001, burst=1)
    assert plan.of(b"new", requests_per_s=0.001, burst=1) is new
    assert (let_in(used, 9, 1.0), owner.find(b"new")) == (2, None)
    plan.apply()
    assert (let_in(used, 9, 1.0, b"other"), let_in(new, 9, 1.0)) == (5, 1)
    assert (owner.find(b"new"), owner.identities) == (new, identities)


def one_of_two() -> Limit:
    """A limit of 10 a second and a burst of 20 that two processes share."""
    owner = Limits()
    owner.set_sharing(part=1.0, processes=2)
    return limit_of(owner, burst=20)


def test_each_request_is_reported_once_and_none_that_was_taken_back() -> None:
    limit = one_of_two()
    let_in(limit, 8, 1.0)
    assert [limit.drain_report(), limit.drain_report()] == [{b"c": 8}, {}]
    let_in(limit, 3, 1.0)
    limit.take_back(b"c")
    assert limit.drain_report() == {b"c": 2}


def test_a_client_is_reported_from_half_of_its_share_of_the_burst_on() -> None:
    limit = one_of_two()
    let_in(limit, 5, 1.0)
    assert limit.drain_report() == {}
    limit.add(b"busy elsewhere", 5, 1.0)
    for key in (b"c", b"busy elsewhere"):
        let_in(limit, 1, 1.0, key)
    assert limit.drain_report() == {b"c": 6, b"busy elsewhere": 1}


def test_requests_that_have_leaked_are_reported_only_if_they_were_due_before() -> None:
    limit = one_of_two()
    let_in(limit, 4, 1.0, b"calm")
    let_in(limit, 8, 1.0, b"due")
    for key in (b"calm", b"due"):
        let_in(limit, 6, 9.0, key)
    assert limit.drain_report() == {b"calm": 6, b"due": 14}


def test_leakage_is_credited_to_a_late_report_only_once() -> None:
    limit, leaked = one_of_two(), int(10 * REPORT_DELAY_S)
    limit.add(b"c", 20, 1.0)
    for _ in range(2):
        limit.add(b"c", leaked, 60.0)
    assert let_in(limit, 99, 60.0) == 20 - leaked


def test_the_time_to_wait_shrinks_as_time_passes() -> None:
    limit = limit_of(requests_per_s=0.5, burst=2)
    let_in(limit, 2, 1.0)
    assert limit.wait_s(b"c", 2.5) == pytest.approx(0.5, abs=0.01)


def test_a_reported_count_fits_its_field_however_large_the_burst() -> None:
    limit = limit_of(burst=4 * COUNT_MAX)
    for _ in range(2):
        limit.add(b"c", COUNT_MAX, 1.0)
    assert limit.snapshot(1.0, is_exact=True) == {b"c": COUNT_MAX}


def test_a_client_that_is_calm_after_a_flood_is_no_longer_reported() -> None:
    limit = one_of_two()
    limit.add(b"c", 1_000, 1.0)
    assert limit.admit(b"c", 110.0)
    assert limit.drain_report() == {}
