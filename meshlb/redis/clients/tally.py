"""Counts what happens on the connection of one Redis client, for its line in the access log."""

from typing import Any

import trio

from meshlb.core.monitoring.connection_line import ConnectionLine, EndedBy
from meshlb.errors import Cause
from meshlb.outcomes import Reason
from meshlb.redis.clients.client import ClientState
from meshlb.redis.clients.gate import PROTOCOL


class ConnectionTally:
    """The bytes and commands of one connection, its age, and why it has ended."""

    def __init__(self, client: ClientState, address: str) -> None:
        self._client = client
        self._address = address
        self._began_at = trio.current_time()
        self.sent_bytes = 0
        self.received_bytes = 0
        self.commands = 0
        self._ending: tuple[EndedBy, Cause | None] | None = None
        """The party that has ended the connection, and the error; None: this node cuts it."""

    def note_end(self, by: EndedBy, error: Cause | None = None) -> None:
        """Record why the connection ends, unless a reason is known already."""
        self._ending = self._ending or (by, error)

    def pack(self) -> dict[str, Any]:
        """Return the numbers for the next process, as a part of the client's state."""
        age_s = trio.current_time() - self._began_at
        return {"tally": (age_s, self.sent_bytes, self.received_bytes, self.commands)}

    def restore(self, state: dict[str, Any]) -> None:
        """Continue with the numbers that the previous process has counted."""
        tally = state.get("tally", (0.0, 0, 0, 0))  # Releases up to 0.3.2 do not send it.
        age_s, self.sent_bytes, self.received_bytes, self.commands = tally
        self._began_at -= age_s

    def log_line(self) -> ConnectionLine:
        """Return the line for the access log, once the connection has ended."""
        ended_by, error = self._ending or (EndedBy.NODE, None)
        is_refused = self.received_bytes and not (self._client.is_authenticated or error)
        return ConnectionLine(
            PROTOCOL,
            self._address,
            ended_by,
            duration_s=trio.current_time() - self._began_at,
            sent_bytes=self.sent_bytes,
            received_bytes=self.received_bytes,
            failure=Reason.LOGIN_REFUSED if is_refused else None,
            error=Cause.DENIED if is_refused else error,
            counts=(("commands", self.commands),),
        )
