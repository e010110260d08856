"""Ends WebSockets in an orderly way: with a Close frame after a complete frame of the backend.

The client answers with a Close frame of its own, which is forwarded to the backend like all its
bytes. The backend has therefore received everything that came before, and closes as if the client
had wanted it. What the backend sends after our Close is dropped, as the client would (RFC 6455
section 1.4).

A tunnel does not parse the frames. So a backend that has sent nothing for a while, and whose
bytes have all been forwarded, is assumed to be between two frames. A backend that never pauses
is interrupted where `websocket_frames` finds the end of a message. If either guess is wrong, the
client sees a frame that breaks off.

A tunnel's `downstream` is its end towards the client, and `upstream` that towards the backend. The
`tap` of an end is a filter that gets each read there, and returns the bytes to forward.
"""

import math
import os
from collections.abc import Sequence
from typing import Final

import trio

from meshlb.core.monitoring.connection_line import EndedBy
from meshlb.core.protocols.http.websocket import MASK_BYTES, close_frame
from meshlb.core.protocols.http.websocket_frames import FrameSearch
from meshlb.tunnel.registry import Tunnels
from meshlb.tunnel.tunnel import Tunnel, TunnelEnd

QUIET_S: Final = 0.2
"""How long a side must have been silent to be considered between two frames."""

QUIET_LATE_S: Final = 0.05
"""Replaces `QUIET_S` late in a drain, when a tunnel that is still open would soon be cut."""

SPREAD_FRACTION: Final = 0.5
"""The fraction of a drain over which Close frames are spread, to stagger the reconnects."""

CLOSE_REPLY_S_MAX: Final = 2.0
"""The time from our Close frame to the end of the tunnel if the client does not answer."""

SWEEP_S: Final = 0.05
"""How often a drain looks for tunnels that can get their Close frame."""


async def close_websockets(
    tunnels: Tunnels, within_s: float, only: Sequence[Tunnel] | None = None
) -> None:
    """Send Close frames to WebSockets, spread over a part of `within_s`, until cancelled.

    Args:
        only: the tunnels to close; None closes all WebSockets among `tunnels`.
    """
    closing = WebSocketClosing(spread_s=within_s * SPREAD_FRACTION)
    if only is None:
        # Tunnels that exist only in the C code need Python objects before they can get a frame.
        await tunnels.native.convert_all_to_python()
    while True:
        closing.send_due_frames(list(tunnels) if only is None else only)
        await trio.sleep(SWEEP_S)


class WebSocketClosing:
    """Sends Close frames to clients, and ends the tunnels of those that do not reply."""

    def __init__(self, *, spread_s: float = 0.0) -> None:
        """Have `send_due_frames` spread the frames over the next `spread_s`."""
        self._spread_s = spread_s
        self._began_at = trio.current_time()
        self._frames_sent = 0
        self._reply_deadlines: dict[Tunnel, float] = {}
        """For each tunnel that has had its Close frame, the deadline for the client's reply."""

    def send_due_frames(self, tunnels: Sequence[Tunnel]) -> None:
        """Send the Close frames that are due now, and end tunnels whose clients do not answer."""
        now = trio.current_time()
        self.end_unanswered()
        waiting = list(filter(self.needs_close_frame, tunnels))

        # The share of tunnels that have had their frame keeps pace with the elapsed time.
        elapsed_fraction = (now - self._began_at) / self._spread_s if self._spread_s else 1.0
        frames_due = (
            math.ceil((self._frames_sent + len(waiting)) * min(1.0, elapsed_fraction))
            - self._frames_sent
        )
        for tunnel in waiting:
            if frames_due <= 0:
                break
            if self.send_close_if_quiet(
                tunnel, quiet_s=QUIET_S if elapsed_fraction < 1 else QUIET_LATE_S
            ):
                frames_due -= 1
            if elapsed_fraction >= 1 and self._spread_s:  # Time is up, so stop relying on a pause.
                self.close_after_next_message(tunnel)

    @property
    def unanswered_count(self) -> int:
        """The number of tunnels that have had their Close frame, and have not been seen to end."""
        return len(self._reply_deadlines)

    def needs_close_frame(self, tunnel: Tunnel) -> bool:
        """Return whether `tunnel` is an open WebSocket that has had no Close frame."""
        return tunnel.params.is_websocket and not (tunnel.closed or tunnel in self._reply_deadlines)

    def send_close_if_quiet(self, tunnel: Tunnel, *, quiet_s: float = QUIET_S) -> bool:
        """Send the client a Close frame if the backend is between frames; return whether it was."""
        now = trio.current_time()
        if not _is_between_frames(tunnel.upstream, now, quiet_s):
            return False
        tunnel.downstream.send(self._begin_closing(tunnel))
        return True

    def close_after_next_message(self, tunnel: Tunnel) -> None:
        """Send the Close frame after the next message whose end is found, even without a pause."""
        if tunnel.closed or tunnel.upstream.tap is not None:
            return  # A tap means that the search has begun, or that the Close frame was sent.
        search = FrameSearch()

        def tap(chunk: bytes) -> bytes:
            message_end = search.feed(chunk)
            if not message_end:  # No message is known to end in this chunk.
                return chunk
            return chunk[:message_end] + self._begin_closing(tunnel)

        tunnel.upstream.tap = tap

    def cancel_pending_close(self, tunnel: Tunnel) -> None:
        """Undo `close_after_next_message`, unless the Close frame has been sent."""
        if not tunnel.closed and tunnel.upstream.tap is not _drop:
            tunnel.upstream.tap = None

    def _begin_closing(self, tunnel: Tunnel) -> bytes:
        """Return the Close frame for the client, and drop all later bytes from the backend."""
        self._frames_sent += 1
        tunnel.note_ended_by(EndedBy.NODE)
        self._reply_deadlines[tunnel] = trio.current_time() + CLOSE_REPLY_S_MAX
        tunnel.upstream.tap = _drop
        return close_frame()

    def shorten_reply_deadline(self, tunnel: Tunnel, due_at: float) -> None:
        """Wait no longer than `due_at` for the answer to a Close frame, if one has been sent."""
        if tunnel in self._reply_deadlines:
            self._reply_deadlines[tunnel] = min(due_at, self._reply_deadlines[tunnel])

    def end_unanswered(self) -> int:
        """End tunnels whose clients are overdue; return how many it has now seen to be closed."""
        now = trio.current_time()
        before = self.unanswered_count
        for tunnel, due_at in list(self._reply_deadlines.items()):
            if tunnel.closed:
                del self._reply_deadlines[tunnel]
            elif now >= due_at:
                self.force_close(tunnel)
        return before - self.unanswered_count

    def force_close(self, tunnel: Tunnel) -> None:
        """Close the tunnel now, and send the backend a Close frame on the client's behalf."""
        # A Close frame must not land in the middle of a frame from the client.
        if _is_between_frames(tunnel.downstream, trio.current_time(), QUIET_S):
            tunnel.upstream.send(close_frame(mask=os.urandom(MASK_BYTES)))
        tunnel.close()


def _drop(chunk: bytes) -> bytes:
    return b""


def _is_between_frames(end: TunnelEnd, now: float, quiet_s: float) -> bool:
    """Return whether all bytes from `end` were forwarded, and it has been silent for `quiet_s`."""
    return (
        not (end.at_eof or end.closed or end.peer.at_eof or end.peer.backlog)
        and now >= end.progress_at + quiet_s
        and end.is_receive_queue_empty
    )
