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
        self._started_at = trio.current_time()
        self.sent_bytes = 0
        self.received_bytes = 0
        self.commands = 0
        self._end_reason: tuple[EndedBy, Cause | None] | None = None
        """The party that has ended the connection, and the error, if any.

        If it is still None at the end, the log says that this node has ended the connection.
        """

    def note_end(self, ended_by: EndedBy, error: Cause | None = None) -> None:
        """Record why the connection ends, unless a reason is known already."""
        self._end_reason = self._end_reason or (ended_by, error)

    def pack(self) -> dict[str, Any]:
        """Return the counts as a part of the client's state, for the next process in an upgrade."""
        age_s = trio.current_time() - self._started_at
        return {"tally": (age_s, self.sent_bytes, self.received_bytes, self.commands)}

    def restore(self, state: dict[str, Any]) -> None:
        """Continue with the counts of the process that has handed the client over."""
        age_s, self.sent_bytes, self.received_bytes, self.commands = state["tally"]
        self._started_at -= age_s

    def log_line(self) -> ConnectionLine:
        """Return the line for the access log, once the connection has ended."""
        ended_by, error = self._end_reason or (EndedBy.NODE, None)
        # A client that has sent requests, but has never logged in, is logged as a refused login.
        is_login_refused = self.received_bytes and not (self._client.is_authenticated or error)
        return ConnectionLine(
            PROTOCOL,
            self._address,
            ended_by,
            duration_s=trio.current_time() - self._started_at,
            sent_bytes=self.sent_bytes,
            received_bytes=self.received_bytes,
            failure=Reason.LOGIN_REFUSED if is_login_refused else None,
            error=Cause.DENIED if is_login_refused else error,
            counts=(("commands", self.commands),),
        )
