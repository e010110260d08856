"""The moments at which clients go."""

from trio.testing import MockClock

from meshlb.redis.clients.draining import (
    FOLLOW_UPS_MAX,
    FOLLOWED_UP_S,
    NEXT_S,
    QUIET_S,
    ClientDeparture,
)


async def test_a_client_is_at_a_pause_shortly_after_a_reply_or_after_a_long_silence(
    mock_clock: MockClock,
) -> None:
    client = ClientDeparture(silent_s=0.0)
    mock_clock.jump(FOLLOWED_UP_S)
    assert not client.is_at_pause, "it has got no reply yet"
    client.answered()
    assert not client.is_at_pause
    mock_clock.jump((FOLLOWED_UP_S + NEXT_S) / 2)
    assert client.is_at_pause
    mock_clock.jump(NEXT_S)
    assert not client.is_at_pause
    mock_clock.jump(QUIET_S)
    assert client.is_at_pause


async def test_a_client_that_never_pauses_is_detected(mock_clock: MockClock) -> None:
    busy, calm = ClientDeparture(silent_s=0.0), ClientDeparture(silent_s=0.0)
    for _ in range(FOLLOW_UPS_MAX + 1):
        for client in (busy, calm):
            client.answered()
        busy.asked()
        mock_clock.jump(2 * FOLLOWED_UP_S)
        calm.asked()
    assert (busy.skips_pause, calm.skips_pause) == (True, False)
