"""Decides which requests are sent again, and how often, and keeps their bodies for it."""

from typing import Final

from meshlb.core.protocols.http.request import RequestHead
from meshlb.errors import UpstreamError
from meshlb.model import BackendName

REFUSALS_MAX: Final = 2
"""How often a request is sent again if backends have not begun to process it (RFC 9113 8.7)."""

REPEATED_BYTES_MAX: Final = 64 << 10
"""The largest body that is kept for another attempt, until the response begins."""


class Retries:
    """The retry state of one request, until its response begins.

    Attributes:
        body: the part of the body that has arrived, if it may be sent again.
        discarded: the backend of each response that a filter has discarded.
        may_have_been_seen: a backend has got a part of the request, and has not refused it.
        moves: how often the request has been sent again because its room (a session that many
            clients share) has moved to another backend.
        refusals: how many attempts a backend has not begun to process.
    """

    __slots__ = ("body", "discarded", "may_have_been_seen", "moves", "refusals")

    def __init__(self) -> None:
        self.body: list[bytes] = []
        self.discarded: tuple[BackendName, ...] = ()
        self.may_have_been_seen = False
        self.moves = 0
        self.refusals = 0

    def keep(self, chunk: bytes, received_bytes: int) -> None:
        """Save `chunk` for a retry; forget the whole body once that has grown too large.

        `received_bytes` is the size of the body up to the end of `chunk`.
        """
        if received_bytes <= REPEATED_BYTES_MAX:
            self.body.append(chunk)
        else:
            self.body.clear()

    def may_follow(
        self, error: UpstreamError, request: RequestHead, received_bytes: int, *, unanswered: bool
    ) -> bool:
        """Return whether to send the request again after `error`.

        Any request can be repeated if the backend has not begun to process it, and no part of its
        body has been forgotten. `unanswered` means that a reused connection ended without a
        response, so that the backend may or may not have processed the request. Then the request
        has to be idempotent (RFC 9110 9.2.2), and its last attempt uses a new connection.
        """
        if error.is_unprocessed:
            self.refusals += 1
            return self.refusals <= REFUSALS_MAX and received_bytes <= REPEATED_BYTES_MAX
        return unanswered and request.is_repeatable

    def may_follow_buffered(self, error: UpstreamError, *, is_cut_short: bool) -> bool:
        """Return whether to retry a request whose body is buffered, and so may have any size.

        Args:
            is_cut_short: the backend connection ended during the upload, without a response.
        """
        self.refusals += 1
        return self.refusals <= REFUSALS_MAX and (error.is_unprocessed or is_cut_short)
