"""How much a client may waste."""

import pytest

from meshlb.core.protocols.http2.session import Http2Session
from meshlb.proxy.http2.flood_limits import (
    CANCELLED_MAX,
    CANCELLED_PER_S,
    USELESS_FRAMES_MAX,
    FloodAllowance,
)


@pytest.mark.parametrize(
    ("counter", "most", "per_s"),
    [
        ("useless_frames", USELESS_FRAMES_MAX, USELESS_FRAMES_MAX),
        ("resets", CANCELLED_MAX, CANCELLED_PER_S),
    ],
)
@pytest.mark.parametrize("beyond", [0, 1])
def test_a_flood_is_more_than_the_limit_and_what_time_has_forgiven(
    counter, most, per_s, beyond
) -> None:
    session = Http2Session(None, list_bytes_max=1_000, streams_max=1, window_bytes=65_535)
    setattr(session, counter, most + per_s + beyond)
    assert bool(FloodAllowance(0.0).detect_flood(session, 1.0)) == beyond


@pytest.mark.parametrize(
    ("counter", "count", "is_granted"),
    [
        ("resets", 2 * CANCELLED_MAX, True),
        ("resets", 2 * CANCELLED_MAX + 1, False),
        ("useless_frames", USELESS_FRAMES_MAX + 1, False),
    ],
)
def test_only_cancellations_get_a_last_allowance_and_only_once(counter, count, is_granted) -> None:
    session = Http2Session(None, list_bytes_max=1_000, streams_max=1, window_bytes=65_535)
    setattr(session, counter, count)
    allowance = FloodAllowance(0.0)
    assert allowance.grant_last_allowance(session) is is_granted
    assert not allowance.grant_last_allowance(session)
