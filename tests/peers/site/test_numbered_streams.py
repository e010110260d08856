"""The checks that `make soak` and `make sick` apply to every byte of a stream."""

import pytest

from tests.peers.site.line import Frame
from tests.peers.site.numbered import FalseEndError, NumberedFlow, WrongBytesError
from tests.peers.site.stream import Habit, PlannedResetError, Stream
from tests.peers.soak.judge import Harm
from tests.peers.soak.links import FORGETS_AFTER_S, Firewall
from tests.peers.soak.streams import harms_of


@pytest.mark.parametrize("size_bytes", [1, 63, 64, 1_000])
def test_the_sent_bytes_pass_in_pieces_of_any_size(size_bytes: int) -> None:
    flow = NumberedFlow("one")
    sent = flow.next_piece(70) + flow.next_piece(500)
    flow.is_finished = True
    for start in range(0, len(sent), size_bytes):
        flow.check(sent[start : start + size_bytes])
    flow.check_end()


@pytest.mark.parametrize(
    ("damage", "verdict"),
    [
        (lambda sent: sent[:200] + sent[130:], "70 repeated bytes"),
        (lambda sent: sent + sent[-128:], "128 repeated bytes at 640"),
        (lambda sent: sent[:128] + sent[192:], "64 missing bytes"),
        (lambda sent: sent[:300] + b"!" + sent[301:], "changed bytes at 300"),
        (lambda _: NumberedFlow("two").next_piece(640), "changed bytes at 19"),
    ],
)
def test_each_kind_of_damage_is_named(damage, verdict: str) -> None:
    flow = NumberedFlow("one")
    with pytest.raises(WrongBytesError, match=verdict):
        flow.check(damage(flow.next_piece(640)))


@pytest.mark.parametrize(("received_bytes", "is_finished"), [(99, True), (100, False)])
def test_a_clean_end_before_that_of_the_sender_is_false(received_bytes, is_finished) -> None:
    flow = NumberedFlow("one")
    flow.check(flow.next_piece(100)[:received_bytes])
    flow.is_finished = is_finished
    with pytest.raises(FalseEndError):
        flow.check_end()


@pytest.mark.parametrize(
    ("first", "second", "harms"),
    [
        (PlannedResetError, ConnectionError, []),
        (PlannedResetError, FalseEndError, [Harm.FALSE_END]),
        (ConnectionError, PlannedResetError, [Harm.CUT]),
        (ConnectionError, WrongBytesError, [Harm.CUT, Harm.WRONG_BYTES]),
    ],
)
def test_a_planned_reset_explains_only_the_visible_cut_after_it(first, second, harms) -> None:
    stream = Stream("TCP", "lb-1", Habit.BROKEN, has_tls=False, lasts_s=1)
    stream.fail("client", first())
    stream.fail("backend", second())
    assert [*harms_of(stream)] == harms


def test_the_firewall_forgets_a_connection_that_is_idle_in_both_directions() -> None:
    def passes(ends: bytes, timeouts: float, flags: bytes = b"\x10") -> bool:
        frame = Frame(bytes(26) + ends + bytes(9) + flags, is_inbound=True)
        return firewall.passes(frame, timeouts * FORGETS_AFTER_S)

    firewall, there, back = Firewall(), b"AAAABBBBaabb", b"BBBBAAAAbbaa"
    assert all([passes(there, 0), passes(back, 0.9), passes(there, 1.8)])
    assert not any([passes(there, 2.9), passes(back, 3)])
    assert passes(there, 3.1, flags=b"\x02")
