"""What is next for a certificate, from what is known and the time."""

import math
from dataclasses import replace

import msgpack
import pytest

from meshlb.core.configuration import acme_schedule as issuance
from meshlb.core.configuration.acme_schedule import (
    DAY_MS,
    FAULT_CHARACTERS_MAX,
    LEASE_MS,
    PAUSES_S,
    RETRY_AFTER_S_MAX,
    SECOND_MS,
    UNREACHABLE_BACKOFF_S,
    CertificatePair,
    Issuance,
    IssuanceStep,
    IssuanceTask,
)
from meshlb.model import NodeName

NOW = 1_000 * DAY_MS
A, B = NodeName("lb-1"), NodeName("lb-2")
PAIR, NAMES = CertificatePair(b"chain", b"key"), ["a.test", "b.test"]


def issued(draw: float = 0.0) -> Issuance:
    """One of 90 days, whose authority has no say in its renewal."""
    return replace(issue(Issuance(), draw=draw), ask_ms=0)


def issue(
    known: Issuance, now_ms: int = NOW, *, days: float = 90, names: list[str] = NAMES, draw=0.0
) -> Issuance:
    """A new one, at `now_ms`."""
    ends_ms = now_ms + round(days * DAY_MS)
    return issuance.issued(known, PAIR, names, now_ms, begins_ms=now_ms, ends_ms=ends_ms, draw=draw)


def fail(known: Issuance, now_ms: int = NOW, **how: object) -> Issuance:
    usual = {"was_reached": True, "ends_order": False}
    return issuance.failed(known, "no", now_ms, **{**usual, **how})  # type: ignore[arg-type]  # any of them


def test_one_node_orders_and_the_others_look_again_when_it_may_be_dead() -> None:
    held = issuance.held(Issuance(), A, NOW)
    assert held is not None
    assert issuance.held(held, B, NOW + LEASE_MS - 1) is None
    assert issuance.next_step(held, B, NOW) == IssuanceStep(IssuanceTask.WAIT, NOW + LEASE_MS)
    assert issuance.next_step(held, A, NOW).task is IssuanceTask.ORDER
    assert issuance.next_step(held, B, NOW + LEASE_MS).task is IssuanceTask.ORDER
    taken = issuance.held(held, B, NOW + LEASE_MS)
    assert taken is not None
    assert taken.holder == B


def test_the_next_node_goes_on_with_the_order_of_a_dead_one() -> None:
    dead = replace(issued(), order="https://ca/1", holder=A, held_until_ms=NOW + LEASE_MS)
    assert issuance.next_step(dead, B, NOW + LEASE_MS).task is IssuanceTask.ORDER
    taken = issuance.held(dead, B, NOW + LEASE_MS)
    assert taken is not None
    assert taken.order == "https://ca/1"


def test_a_certificate_is_renewed_a_third_of_its_life_before_its_end_or_a_little_earlier() -> None:
    assert issuance.next_step(issued(), A, NOW) == IssuanceStep(
        IssuanceTask.WAIT, NOW + 60 * DAY_MS
    )
    assert issuance.next_step(issued(), A, NOW + 60 * DAY_MS).task is IssuanceTask.ORDER
    assert issued(draw=1.0).renew_ms == NOW + 57 * DAY_MS


def test_the_authority_is_asked_when_it_wants_a_certificate_renewed() -> None:
    fresh = issue(Issuance())
    assert issuance.next_step(fresh, A, NOW).task is IssuanceTask.POLL_RENEWAL_TIME
    told = issuance.advised(fresh, NOW, renew_ms=NOW + DAY_MS, ask_after_s=7_200)
    assert issuance.next_step(told, A, NOW) == IssuanceStep(
        IssuanceTask.WAIT, NOW + 7_200 * SECOND_MS
    )
    assert issuance.next_step(told, A, NOW + DAY_MS).task is IssuanceTask.ORDER


@pytest.mark.parametrize(
    ("asked_s", "waited_s"),
    [(0.0, 60), (-5.0, 60), (3_600.0, 3_600), (1e12, 86_400), (math.inf, 86_400), (None, 21_600)],
)
def test_it_is_asked_again_within_a_day_and_not_within_a_minute(
    asked_s: float | None, waited_s: int
) -> None:
    told = issuance.advised(issue(Issuance()), NOW, renew_ms=None, ask_after_s=asked_s)
    assert told.ask_ms == NOW + waited_s * SECOND_MS
    assert told.renew_ms == NOW + 60 * DAY_MS


def test_it_is_not_asked_about_a_certificate_that_has_ended() -> None:
    ended = fail(issue(Issuance()), NOW + 91 * DAY_MS)
    assert issuance.next_step(ended, A, NOW + 91 * DAY_MS).task is IssuanceTask.WAIT


def test_an_authority_that_wants_every_certificate_replaced_at_once_gets_fewer_and_fewer() -> None:
    known, now_ms, times = issue(Issuance()), NOW, []
    for _ in range(6):
        known = issuance.advised(known, now_ms, renew_ms=NOW - DAY_MS, ask_after_s=None)
        now_ms = max(now_ms, issuance.next_order_ms(known))
        times.append((now_ms - NOW) // SECOND_MS)
        known = issue(known, now_ms)
    assert times == [0, 3_600, 25_200, 111_600, 198_000, 284_400]
    assert issue(known, now_ms + 60 * DAY_MS).haste == 0


def test_a_ca_cannot_postpone_renewal_until_expiry() -> None:
    told = issuance.advised(issued(), NOW, renew_ms=NOW + 500 * DAY_MS, ask_after_s=None)
    assert told.renew_ms == NOW + 81 * DAY_MS


def test_each_failure_in_a_row_has_all_nodes_wait_longer() -> None:
    known, now_ms = Issuance(), NOW
    for pause_s in (*PAUSES_S, PAUSES_S[-1]):
        known = fail(known, now_ms)
        assert known.retry_ms == now_ms + pause_s * SECOND_MS
        assert issuance.next_step(known, B, now_ms) == IssuanceStep(
            IssuanceTask.WAIT, known.retry_ms
        )
        now_ms = known.retry_ms
    done = issue(known, now_ms)
    assert (done.failures, done.fault, done.retry_ms) == (0, "", 0)


def test_an_authority_out_of_reach_is_tried_again_soon_and_keeps_its_order() -> None:
    known = fail(replace(Issuance(), order="https://ca/1"), was_reached=False)
    assert known.retry_ms == NOW + UNREACHABLE_BACKOFF_S[0] * SECOND_MS
    assert known.order == "https://ca/1"
    assert not fail(known, ends_order=True).order


def test_an_order_that_cannot_be_reached_for_long_is_given_up() -> None:
    known, now_ms = replace(Issuance(), order="https://gone/1"), NOW
    while known.order:
        known = fail(known, now_ms, was_reached=False)
        now_ms = known.retry_ms
    assert 1_200 < (now_ms - NOW) // SECOND_MS < 7_200


@pytest.mark.parametrize(("asked_s", "waited_s"), [(7_200.0, 7_200), (1e12, RETRY_AFTER_S_MAX)])
def test_an_authority_is_left_alone_for_as_long_as_it_asks_and_not_for_ever(
    asked_s: float, waited_s: int
) -> None:
    assert fail(Issuance(), retry_after_s=asked_s).retry_ms == NOW + waited_s * SECOND_MS


def test_the_issuance_survives_packing_and_keeps_unknown_fields() -> None:
    known = replace(issued(), digests={"a.test": b"digest"}, order="https://ca/1", fault="é")
    assert issuance.unpack(issuance.pack(known)) == known
    later = {**msgpack.unpackb(issuance.pack(known)), "added": 1}
    held = issuance.held(issuance.unpack(msgpack.packb(later)), "a", NOW)
    assert msgpack.unpackb(issuance.pack(issuance.release_lease(held))) == later


def test_of_a_long_fault_the_beginning_is_kept() -> None:
    known = issuance.failed(Issuance(), "x" * 10_000, NOW, was_reached=True, ends_order=False)
    assert len(known.fault) == FAULT_CHARACTERS_MAX


def test_the_fewest_existing_certificates_stand_in_for_names_without_one() -> None:
    both, one, third = (
        issued(),
        replace(issued(), names="a.test"),
        replace(issued(), names="c.test"),
    )
    others = [Issuance(), replace(Issuance(), names="a.test b.test c.test"), one, third, both]
    assert issuance.stand_ins(["a.test", "b.test", "c.test"], others, NOW) == [both, third]
    assert issuance.stand_ins(["d.test"], others, NOW) == []
    assert issuance.stand_ins(["a.test"], [], NOW) == []


def test_an_expired_certificate_stands_in_only_for_names_that_no_valid_one_has() -> None:
    expired = issue(Issuance(), NOW - 100 * DAY_MS, names=[*NAMES, "c.test"])
    others = [expired, issued()]
    assert issuance.stand_ins(NAMES, others, NOW) == [issued()]
    assert issuance.stand_ins([*NAMES, "c.test"], others, NOW) == [issued(), expired]


# When some names fail ----------------------------------------------------------------------


def test_a_name_that_the_ca_rejects_gets_a_separate_certificate() -> None:
    names = ["a.test", "b.test", "c.test"]
    assert issuance.outcasts(names, ["b.test", "other.test"]) == ("b.test",)
    assert issuance.outcasts(names, names) == ()
    assert issuance.outcasts(names, ["other.test"]) == ()
    apart = issuance.without(Issuance(), ["b.test"])
    assert issuance.shares(names, apart) == [("a.test", "c.test"), ("b.test",)]
    again = issuance.without(apart, ["a.test"])
    assert issuance.shares(names, again) == [("c.test",), ("b.test",), ("a.test",)]


@pytest.mark.parametrize("size", [2, 3, 10, 100])
def test_an_unidentified_faulty_name_is_isolated_by_bisection(size: int) -> None:
    left, attempts = [[f"{n}.test" for n in range(size)]], 0
    while faulty := next(
        (names for names in left if names != ["1.test"] and "1.test" in names), []
    ):
        left.remove(faulty)
        others = issuance.outcasts(faulty, [])
        left += [[name for name in faulty if name not in others], [*others]]
        attempts += 1
    assert attempts <= 7
    assert issuance.outcasts(["1.test"], []) == ()


def test_ip_addresses_get_a_certificate_of_their_own() -> None:
    hosts = ["2001:db8::1", "203.0.113.7", "a.test"]
    assert issuance.shares(hosts, Issuance()) == [("a.test",), ("2001:db8::1", "203.0.113.7")]
    assert issuance.shares(hosts[:2], Issuance()) == [("2001:db8::1", "203.0.113.7")]


def test_a_split_that_an_earlier_release_forgot_is_recovered_from_the_certificate() -> None:
    known = issue(issuance.without(Issuance(), ["c.test"]))
    forgetful = replace(known, apart="")
    assert issuance.shares([*NAMES, "c.test"], forgetful) == [("a.test", "b.test"), ("c.test",)]


def test_a_name_that_fails_in_a_renewal_keeps_the_old_certificate_and_its_failures() -> None:
    old, at_ms = fail(issued(), NOW + 60 * DAY_MS), NOW + 60 * DAY_MS
    own = fail(issuance.inherited(Issuance(), old, ["b.test"]), at_ms)
    assert (own.chain, own.names, own.failures) == (b"chain", "b.test", 2)
    assert issuance.next_order_ms(own) == at_ms + PAUSES_S[1] * SECOND_MS
    newer = issue(Issuance(), at_ms)
    assert issuance.inherited(newer, old, ["b.test"]).ends_ms == newer.ends_ms


def test_after_a_split_the_other_names_keep_their_certificate_and_are_ordered_soon() -> None:
    old = replace(issued(), order="https://ca/1")
    after = issuance.without(old, ["b.test"], soon_ms=NOW + 60 * DAY_MS)
    assert (after.chain, after.order, after.failures) == (b"chain", "", 0)
    assert issuance.next_order_ms(after) <= NOW + 60 * DAY_MS + SECOND_MS


def test_an_operator_may_have_a_failure_tried_again_sooner_but_not_often() -> None:
    known = Issuance()
    for _ in range(8):
        known = fail(known)
    sooner = issuance.shorten_backoff(known, NOW, at_once=False)
    assert sooner.retry_ms == NOW + 900 * SECOND_MS
    assert issuance.shorten_backoff(sooner, NOW + 60 * SECOND_MS, at_once=False) == sooner
    assert issuance.shorten_backoff(known, NOW, at_once=True).retry_ms == NOW
    assert issuance.shorten_backoff(issued(), NOW, at_once=True) == issued()


# Short lives -------------------------------------------------------------------------------


def test_a_certificate_of_some_days_is_renewed_after_half_of_its_life() -> None:
    assert issue(Issuance(), days=6).renew_ms == NOW + 3 * DAY_MS


def test_the_nearer_the_end_the_sooner_a_renewal_is_tried_again() -> None:
    known, now_ms, attempts = issue(Issuance(), days=1), NOW + DAY_MS // 2, 0
    while now_ms < NOW + DAY_MS:
        known, attempts = fail(known, now_ms), attempts + 1
        assert known.retry_ms - now_ms <= max(900 * SECOND_MS, (known.ends_ms - now_ms) // 2)
        now_ms = known.retry_ms
    assert 10 < attempts < 30
