"""How long, and how much, a client that is answered may go on to send."""

import pytest

from meshlb.proxy.exchange.bodies.unread_body_limits import (
    DISCONNECT_WAIT_S,
    LINGER_BYTES_MAX,
    LINGER_PAUSE_S,
    LINGER_S,
    UnreadBodyLimits,
)

PIECE_BYTES = LINGER_BYTES_MAX // 8


def test_an_upload_is_taken_up_to_its_limit_and_no_further():
    leftover = UnreadBodyLimits(100.0, expects_more=True)
    assert all(leftover.count_discarded(PIECE_BYTES, 101.0) for _ in range(8))
    assert not leftover.count_discarded(1, 101.0)


def test_lingering_ends_at_its_deadline_even_if_the_client_keeps_sending():
    leftover = UnreadBodyLimits(100.0, expects_more=True)
    assert leftover.count_discarded(1, 100.0 + LINGER_S - 1)
    assert leftover.due_at(100.0 + LINGER_S - 1) == 100.0 + LINGER_S
    assert not leftover.count_discarded(1, 100.0 + LINGER_S)


@pytest.mark.parametrize(
    ("is_missing", "silence_s"), [(True, LINGER_PAUSE_S), (False, DISCONNECT_WAIT_S)]
)
def test_the_silence_timeout_depends_on_whether_input_is_still_missing(is_missing, silence_s):
    leftover = UnreadBodyLimits(100.0, expects_more=is_missing)
    assert leftover.due_at(90.0) == 100.0 + silence_s
    leftover.count_discarded(1, 101.0)
    assert leftover.due_at(101.0) == 101.0 + LINGER_PAUSE_S
