"""Limits requests that an HTTP/2 client cancels, and frames without effect.

A client that cancels its requests immediately could have any number of them in progress at the
backends, whatever its stream limit (CVE-2023-44487). But browsers also cancel everything that they
have requested when somebody leaves a page or pans a map. So the rate is limited as by a token
bucket: a client has an allowance for several pages' worth of cancellations, which refills with time
and with each response. A harmless client uses it up too if its requests time out at a backend that
hangs. So its connection ends by a `GracefulClose`, in which its other requests may finish. A client
that goes on regardless is disconnected, as is one that exceeds its allowance for frames without
effect.

A request whose response has begun is not counted: cancelling is how a gRPC client ends a stream.
A request that this node resets because of an invalid frame always counts, as a client could
otherwise cancel by such frames (CVE-2025-8671).
"""

from typing import Final

from meshlb.core.protocols.http2.session import Http2Session

CANCELLED_MAX: Final = 2_000
"""The most requests that a client may cancel at once.

That is enough for sixteen pages, or for zooming a map from the world down to a street. Each
response restores one. Beyond the limit, the client gets a GOAWAY, and the connection is counted as
a flood. It is closed after as many cancelled or refused requests again.
"""

CANCELLED_PER_S: Final = 128
"""How many cancelled requests are forgiven each second.

This equals `STREAMS_MAX`, the limit on concurrent streams, so a client that waits a second before
it cancels stays within it.
"""

USELESS_FRAMES_MAX: Final = 10_000
"""The most frames without effect that a client may send in a second.

Processing them takes some hundredths of a second. Beyond the limit, the connection ends as a flood.
"""


class FloodAllowance:
    """The refill of one connection's allowances; its `Http2Session` counts what has been used.

    Attributes:
        has_flooded: the client has exceeded an allowance before.
    """

    __slots__ = ("_refilled_at", "has_flooded")

    def __init__(self, now: float) -> None:
        """Begin with the full allowance."""
        self._refilled_at = now
        self.has_flooded = False

    def detect_flood(self, session: Http2Session, now: float) -> str:
        """Return what the client has sent too much of; empty if it is within its limits."""
        if session.useless_frames <= USELESS_FRAMES_MAX and session.resets <= CANCELLED_MAX:
            return ""

        # The allowances are refilled lazily, only when one of them seems to be exceeded.
        elapsed_s = now - self._refilled_at
        self._refilled_at = now
        session.useless_frames = max(
            0, session.useless_frames - int(elapsed_s * USELESS_FRAMES_MAX)
        )
        session.resets = max(0, session.resets - int(elapsed_s * CANCELLED_PER_S))
        if session.useless_frames > USELESS_FRAMES_MAX:
            return "useless frames"
        return "requests that are reset immediately" if session.resets > CANCELLED_MAX else ""

    def grant_last_allowance(self, session: Http2Session) -> bool:
        """Note a flood, and return whether the client's requests in progress may still finish.

        The new allowance is for the requests that the client sends before it has the GOAWAY.
        """
        is_first = not self.has_flooded
        self.has_flooded = True
        session.resets -= min(session.resets, CANCELLED_MAX)
        return (
            is_first
            and session.resets <= CANCELLED_MAX
            and session.useless_frames <= USELESS_FRAMES_MAX
        )
