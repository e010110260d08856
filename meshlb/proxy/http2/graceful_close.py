"""Ends a client's HTTP/2 connection in an orderly way, for example when the node leaves.

Requests that arrive before the GOAWAY are answered. The GOAWAY is the last frame wherever possible:
RFC 9113 allows more frames after it, but `h2`, on which Python's HTTP/2 clients are built, treats
them as errors and fails the current request. So a connection ends once no request is in progress:

- If the client has been quiet for `QUIET_S`, the node sends GOAWAY, and closes.
- If it has not fallen quiet within `WAIT_S`, the node does so at the next moment without a
  request.
- If the client is still busy with new requests then, the node announces the GOAWAY as section 6.8
  describes: it sends one that refuses nothing yet, and a PING to learn that it has been received.

In an upgrade to a new process, the node announces the GOAWAY at the first new request, and after
`WAIT_S` in any case. Streams that are open by then may go on without a limit.
"""

import math
from typing import Final, Protocol

from meshlb.core.protocols.http2.session import Http2Session

QUIET_S: Final = 0.5
"""How long a client must be quiet before the GOAWAY. A request in flight arrives within this time,
even on a slow link.
"""

WAIT_S: Final = 5.0
"""How long the node waits for a client to fall quiet, and then for its answer to the PING.

Requests after that are refused, and the client may send them again elsewhere.
"""


class ClosingConnection(Protocol):
    """The part of a connection that a `GracefulClose` uses."""

    session: Http2Session
    progress_at: float
    """When the connection was last active."""

    def has_request_since(self, at: float) -> bool:
        """Return whether a request that arrived after `at` is in progress."""

    def check_by(self, at: float) -> None:
        """Arrange for `GracefulClose.advance` to be called by `at`."""

    def write_soon(self) -> None:
        """Send the frames that the session has ready."""


class GracefulClose:
    """The state of the orderly close of one connection.

    Attributes:
        has_announced_goaway: the client has been asked to send no further requests.
        is_urgent: the close does not wait for the client to fall quiet, because another process
            takes its requests.
    """

    __slots__ = ("_deadline", "has_announced_goaway", "is_urgent")

    def __init__(self) -> None:
        self.is_urgent = self.has_announced_goaway = False
        self._deadline = math.inf

    def begin(self, connection: ClosingConnection, now: float) -> None:
        """End `connection` as soon as no request would fail."""
        if not connection.session.is_closing:
            connection.session.is_closing = True
            self._start_wait(connection, now)
            self.advance(connection, now)

    def on_request(self, connection: ClosingConnection) -> None:
        """Announce a GOAWAY if a client sends another request although the close is urgent.

        The connection may never become idle, because a WebSocket or a download stays open on it.
        """
        if self.is_urgent:
            self.announce(connection)

    def announce(self, connection: ClosingConnection) -> None:
        """Ask the client now to send no further requests; those in flight are still served."""
        if not (self.has_announced_goaway or connection.session.has_sent_goaway):
            self.has_announced_goaway = True
            connection.session.announce_goaway()
            connection.write_soon()

    def _start_wait(self, connection: ClosingConnection, now: float) -> None:
        self._deadline = now + WAIT_S
        connection.check_by(self._deadline)

    def advance(self, connection: ClosingConnection, now: float) -> None:
        """Take the next step of the close, if it is due.

        Call this at the times given to `check_by`, and whenever the last request has ended.
        """
        session = connection.session
        if not session.is_closing or session.has_sent_goaway:
            return

        if session.is_idle:  # No request is in progress.
            quiet_at = connection.progress_at + QUIET_S
            if now < min(quiet_at, self._deadline) and not self.is_urgent:
                connection.check_by(quiet_at)  # A request may be in flight.
                return
            session.send_goaway()
        elif now < self._deadline:
            connection.check_by(self._deadline)
            return
        elif self.has_announced_goaway:  # The client has had its time to answer the PING.
            session.send_goaway()
        elif self.is_urgent or connection.has_request_since(self._deadline - WAIT_S):
            # The close is urgent, or new requests have arrived during the wait. Requests from
            # before the wait are simply allowed to finish.
            self.has_announced_goaway = True
            session.announce_goaway()
            self._start_wait(connection, now)
        connection.write_soon()
