"""The moments at which clients go."""

from trio.testing import MockClock

from meshlb.redis.clients.draining import (
    FOLLOW_UPS_MAX,
    PAUSE_WINDOW_END_S,
    PAUSE_WINDOW_START_S,
    QUIET_S,
    DrainProgress,
)


async def test_a_client_is_at_a_pause_shortly_after_a_reply_or_after_a_long_silence(
    mock_clock: MockClock,
) -> None:
    client = DrainProgress(silent_s=0.0)
    mock_clock.jump(PAUSE_WINDOW_START_S)
    assert not client.is_at_pause, "it has got no reply yet"
    client.note_reply()
    assert not client.is_at_pause
    mock_clock.jump((PAUSE_WINDOW_START_S + PAUSE_WINDOW_END_S) / 2)
    assert client.is_at_pause
    mock_clock.jump(PAUSE_WINDOW_END_S)
    assert not client.is_at_pause
    mock_clock.jump(QUIET_S)
    assert client.is_at_pause


async def test_a_client_that_never_pauses_is_detected(mock_clock: MockClock) -> None:
    busy, calm = DrainProgress(silent_s=0.0), DrainProgress(silent_s=0.0)
    for _ in range(FOLLOW_UPS_MAX + 1):
        for client in (busy, calm):
            client.note_reply()
        busy.note_request()
        mock_clock.jump(2 * PAUSE_WINDOW_START_S)
        calm.note_request()
    assert (busy.skips_pause, calm.skips_pause) == (True, False)
