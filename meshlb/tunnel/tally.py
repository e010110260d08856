"""Collects the data for one tunnel's line in the access log: bytes, duration and who ended it.

Only the tunnels of a listener with an access log have a tally. This module must not depend on the
log's format.
"""

import time
from collections.abc import Callable, Mapping
from typing import Any, Self

from meshlb.core.monitoring.connection_line import ConnectionLine, EndedBy, OpeningRequest
from meshlb.errors import Cause
from meshlb.tunnel.outcome_flags import BACKEND_ENDED, BACKEND_RESET, CLIENT_ENDED, CLIENT_RESET

WriteLine = Callable[[ConnectionLine, float], None]
"""Logs a connection that has ended; the number is the seconds since its end."""


class TunnelTally:
    """The access-log data of one tunnel so far.

    Attributes:
        received_bytes: the bytes that have come from the client.
        sent_bytes: the bytes that have come from the backend.
    """

    __slots__ = (
        "_began_at",
        "_ended_by",
        "_error",
        "_is_end_recorded",
        "_line",
        "_write",
        "received_bytes",
        "sent_bytes",
    )

    def __init__(self, line: ConnectionLine, write: WriteLine) -> None:
        """Continue from the bytes and the duration in `line`; `finish` passes it to `write`."""
        self._line = line
        self._write = write
        # This reads the system's clock, as the reactor's cached time advances only at events.
        self._began_at = time.monotonic() - line.duration_s
        self.received_bytes = line.received_bytes
        self.sent_bytes = line.sent_bytes
        self._is_end_recorded = False
        self._ended_by = line.ended_by
        self._error = line.error

    def note_end(self, ended_by: EndedBy, error: Cause | None = None) -> None:
        """Note who ends the tunnel, unless another party has begun to end it."""
        if not self._is_end_recorded:
            self._is_end_recorded = True
            self._ended_by = ended_by
            self._error = error

    def add(self, received_bytes: int, sent_bytes: int, event_flags: int) -> None:
        """Add the bytes that the C code has counted; `event_flags` say who has ended the tunnel."""
        self.received_bytes += received_bytes
        self.sent_bytes += sent_bytes
        if event_flags & CLIENT_ENDED:
            self.note_end(
                EndedBy.CLIENT, Cause.CLIENT_CLOSED if event_flags & CLIENT_RESET else None
            )
        elif event_flags & BACKEND_ENDED:
            self.note_end(
                EndedBy.BACKEND, Cause.BACKEND_FAILED if event_flags & BACKEND_RESET else None
            )

    def finish(self, *, ago_s: float = 0.0) -> None:
        """Write the log line of a tunnel that has ended `ago_s` seconds ago.

        If no end was recorded before, the line says that this node has aborted the tunnel.
        """
        self.note_end(EndedBy.NODE, Cause.ABORTED)
        self._write(self._current_line(ago_s), ago_s)

    def _current_line(self, ago_s: float = 0.0) -> ConnectionLine:
        return self._line._replace(
            ended_by=self._ended_by,
            error=self._error,
            duration_s=max(0.0, time.monotonic() - ago_s - self._began_at),
            received_bytes=self.received_bytes,
            sent_bytes=self.sent_bytes,
        )

    def pack(self) -> dict[str, Any]:
        """Return the tally as a message for another process; `unpack` is the inverse."""
        return {**self._current_line()._asdict(), "has_end": self._is_end_recorded}

    @classmethod
    def unpack(cls, packed: Mapping[str, Any], write: WriteLine) -> Self:
        """Return the tally that another process has packed; unknown fields are ignored."""
        line = ConnectionLine(
            **{key: packed[key] for key in packed.keys() & ConnectionLine._fields}
        )
        # A later release may append fields to the request.
        request = None if line.request is None else OpeningRequest(*line.request[:3])
        tally = cls(line._replace(tried=tuple(line.tried), request=request), write)
        tally._is_end_recorded = packed["has_end"]
        return tally
