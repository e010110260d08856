"""Ids that backends issue keep their backend for the whole ttl, as any other key does."""

from dataclasses import replace

import pytest

from meshlb.core.affinity.backend_chooser import UNKNOWN_ID_TTL_S
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.pins.pin import Pin, Proposal, is_in_grace, new_pin, renewed
from meshlb.model import NodeName, StickyBy
from meshlb.wire.messages import Rank
from tests.unit.core.affinity.chooser import COOKIE, NOW, FakePool, backend_name, issue, request

ID_FIELD = "Mcp-Session-Id: abc"


def answer(known: Pin | None, claim: Proposal, now: float) -> Pin:
    """Return the answer of a primary that has the record `known`."""
    if known is not None and is_in_grace(known, claim.ttl_s, now):
        return renewed(known, claim.ttl_s, now)
    return new_pin(claim, epoch=0, rank=Rank.QUORATE, stamp_ms=1, claimer=NodeName("n"), now=now)


@pytest.mark.parametrize("ttl_s", [60.0, 1_800.0, 7 * 86_400.0])
@pytest.mark.parametrize("has_own_rule", [False, True])
@pytest.mark.parametrize("sees_pin", [True, False])
def test_an_issued_id_keeps_its_backend_after_a_pause_of_almost_the_ttl(
    ttl_s: float, has_own_rule: bool, sees_pin: bool
) -> None:
    cookie_rule = replace(COOKIE, ttl_s=ttl_s)
    own_rules = [KeyRule(StickyBy.HEADER, "Mcp-Session-Id", ttl_s)] if has_own_rule else []
    pool = FakePool(cookie_rule, *own_rules)
    lines = ID_FIELD.encode() + b"\r\n"
    proposal = pool.chooser.issued_keys.propose_pins(lines, pool.backends["s3"], NOW)[0]
    # The last use was at `NOW`, too soon after the one before it to be recorded.
    known = replace(answer(None, proposal, NOW), expires_at=NOW + cookie_rule.quiet_s)
    if sees_pin:
        pool.table.pins[proposal.key] = known

    now = NOW + ttl_s - 1
    inquiry = pool.chooser.inquiry(request("/", ID_FIELD), now)
    assert inquiry is not None
    pin = pool.table.pins[inquiry.key] = answer(known, inquiry, now)
    assert backend_name(pool.ask(ID_FIELD.encode(), now=now)) == "s3"
    assert pin.expires_at == now + ttl_s


def test_an_id_that_no_backend_has_issued_is_remembered_only_briefly() -> None:
    inquiry = FakePool(COOKIE).chooser.inquiry(request("/", ID_FIELD), NOW)
    assert inquiry is not None
    pin = answer(None, inquiry, NOW)
    assert pin.expires_at == pin.ends_at == NOW + UNKNOWN_ID_TTL_S


def test_a_long_response_renews_the_pin_of_its_id_where_it_cannot_be_read() -> None:
    pool = FakePool(COOKIE)
    decision = pool.chooser.issued_keys.with_issued_ids(pool.ask(), {"sid": b"abc"})
    key = issue(pool, "s1", sid=b"abc")
    del pool.table.pins[key]
    unseen = {}
    pool.table.touch_unseen = unseen.__setitem__
    pool.chooser.pins.renew(decision, NOW + 60)
    assert unseen[key] == COOKIE.ttl_s
