"""Adds up what one tunnel's line in the access log needs: its bytes, its time and who ended it.

Only the tunnels of a listener with an access log have a tally. Must not know the log's format.
"""

import time
from collections.abc import Callable, Mapping
from typing import Any, Self

from meshlb.core.connection_line import ConnectionLine, EndedBy, OpeningRequest
from meshlb.errors import Cause


class TunnelTally:
    """The figures of one tunnel so far.

    Attributes:
        received_bytes, sent_bytes: what has come from the client, and from the backend.
    """

    __slots__ = ("_began_at", "_has_end", "_line", "_write", "received_bytes", "sent_bytes")

    def __init__(self, line: ConnectionLine, write: Callable[[ConnectionLine], None]) -> None:
        """Go on from the bytes and the duration in `line`; `finish` calls `write`."""
        self._line, self._write = line, write
        # The reactor's clock stands still while the kernel relays.
        self._began_at = time.monotonic() - line.duration_s
        self.received_bytes, self.sent_bytes = line.received_bytes, line.sent_bytes
        self._has_end = False

    def note_end(self, ended_by: EndedBy, error: Cause | None = None) -> None:
        """Note who ends the tunnel, unless another party has begun to end it."""
        if not self._has_end:
            self._has_end = True
            self._line = self._line._replace(ended_by=ended_by, error=error)

    def finish(self) -> None:
        """Write the line. If nobody has ended the tunnel before, this node has cut it."""
        self.note_end(EndedBy.NODE, Cause.ABORTED)
        self._write(self._so_far())

    def _so_far(self) -> ConnectionLine:
        return self._line._replace(
            duration_s=time.monotonic() - self._began_at,
            received_bytes=self.received_bytes,
            sent_bytes=self.sent_bytes,
        )

    def pack(self) -> dict[str, Any]:
        """Return the tally as another process takes it; `unpack` is the inverse."""
        return {**self._so_far()._asdict(), "has_end": self._has_end}

    @classmethod
    def unpack(cls, packed: Mapping[str, Any], write: Callable[[ConnectionLine], None]) -> Self:
        """Return the tally that another process has packed, without facts of later releases."""
        line = ConnectionLine(
            **{key: packed[key] for key in packed.keys() & ConnectionLine._fields}
        )
        request = None if line.request is None else OpeningRequest(*line.request[:3])
        tally = cls(line._replace(tried=tuple(line.tried), request=request), write)
        tally._has_end = packed["has_end"]
        return tally
