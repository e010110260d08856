"""Decides which requests are sent again, and how often, and keeps their bodies for it."""

from typing import Final

from meshlb.core.protocols.http.request import RequestHead
from meshlb.errors import UpstreamError
from meshlb.model import BackendName

REFUSALS_MAX: Final = 2
"""How often a request is sent again if backends have not begun to process it (RFC 9113 8.7)."""

RETRY_BODY_BYTES_MAX: Final = 64 << 10
"""The largest body that is kept for another attempt, until the response begins."""


class Retries:
    """The retry state of one request, until its response begins.

    Attributes:
        body: the part of the body that has arrived, if it may be sent again.
        discarded_from: the backend of each response that a filter has discarded.
        may_have_been_processed: a backend has got a part of the request, and has not refused it.
        room_moves: how often the request has been sent again because its room has moved to another
            backend.
        refusals: how many attempts a backend has not begun to process.
    """

    __slots__ = ("body", "discarded_from", "may_have_been_processed", "refusals", "room_moves")

    def __init__(self) -> None:
        self.body: list[bytes] = []
        self.discarded_from: tuple[BackendName, ...] = ()
        self.may_have_been_processed = False
        self.room_moves = 0
        self.refusals = 0

    def save_chunk(self, chunk: bytes, received_bytes: int) -> None:
        """Save `chunk` for a retry; forget the whole body once that has grown too large.

        `received_bytes` is the size of the body up to the end of `chunk`.
        """
        if received_bytes <= RETRY_BODY_BYTES_MAX:
            self.body.append(chunk)
        else:
            self.body.clear()

    def should_retry(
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
            return self.refusals <= REFUSALS_MAX and received_bytes <= RETRY_BODY_BYTES_MAX
        return unanswered and request.is_repeatable

    def should_retry_buffered(self, error: UpstreamError, *, closed_during_upload: bool) -> bool:
        """Return whether to retry a request whose body is buffered, and so may have any size.

        Args:
            closed_during_upload: the backend connection ended during the upload, without a
                response.
        """
        self.refusals += 1
        return self.refusals <= REFUSALS_MAX and (error.is_unprocessed or closed_during_upload)
