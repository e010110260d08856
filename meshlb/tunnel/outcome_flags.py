"""Decides whether a tunnel counts as served or as failed, since it has no status code to show it.

The decision uses the tunnel's event flags, a mask of the bits below. They record which sides have
sent bytes, and which side has closed first. For example, a TCP backend that accepts and hangs up at
once gives the outcome `CLOSED_AT_ONCE`.

Frames are not parsed: a WebSocket's Close frame is noticed only if a read contains nothing else.
"""

from typing import Final

from meshlb.outcomes import GAVE_UP_AFTER_S, Reason

# Plain bits, because an `enum.Flag` takes a microsecond for each operation.
CLIENT_SENT: Final = 1
BACKEND_SENT: Final = 2
CLIENT_ENDED: Final = 4
BACKEND_ENDED: Final = 8
"""Of these two bits, only that of the side which ends first is set."""
ENDED: Final = CLIENT_ENDED | BACKEND_ENDED
BACKEND_RESET: Final = 16
CLIENT_RESET: Final = 32
WAS_BRIEF: Final = 64
"""The tunnel lasted less than `GAVE_UP_AFTER_S`; the C code reports this bit instead of an age."""
CLIENT_SENT_LAST: Final = 128
"""The client has sent the latest bytes."""
CLIENT_SENT_CLOSE: Final = 256
BACKEND_SENT_CLOSE: Final = 512
"""Of these two bits, only that of the side whose Close frame comes first is set."""
DROP_DECIDED: Final = 1_024
"""It is settled whether the backend has dropped this WebSocket; a later end does not count.

The backend drops a WebSocket if it initiates its end.
"""
CLOSING: Final = CLIENT_SENT_CLOSE | BACKEND_SENT_CLOSE | DROP_DECIDED
"""The bits that say how a WebSocket has begun to close."""
CARRIES_TLS: Final = 2_048
"""The backend's first bytes begin with `TLS_HANDSHAKE`; only the C code reports this as a bit."""

TLS_HANDSHAKE: Final = b"\x16\x03"
"""The first bytes of a TLS handshake record; see `is_tls_hello` in C."""

CLOSE_FRAME: Final = 0x88
"""The first byte of a Close frame."""

POLICY_VIOLATION: Final = 1_008
APPLICATION_CODE_MIN: Final = 3_000
"""The close codes with which applications ask for a login, as they do after a user has moved."""


def outcome_of(event_flags: int, age_s: float, *, is_websocket: bool) -> Reason:
    """Return the outcome of a tunnel that has ended, or is `STILL_WAITING_AFTER_S` old."""
    if event_flags & BACKEND_SENT:
        return Reason.SERVED

    # From here on, the backend has sent nothing.
    is_brief = age_s < GAVE_UP_AFTER_S
    client_has_sent = event_flags & CLIENT_SENT
    if event_flags & BACKEND_ENDED:
        # Healthy servers hang up on a scanner's garbage, and on a WebSocket without a login.
        is_unprovoked = is_brief and not (client_has_sent or is_websocket)
        return Reason.CLOSED_AT_ONCE if is_unprovoked else Reason.CLOSED_UNANSWERED
    if client_has_sent and event_flags & BACKEND_RESET:
        return Reason.CLOSED_UNANSWERED
    if is_brief:  # This is a one-way message, or a port scan.
        return Reason.SERVED if client_has_sent or is_websocket else Reason.CLIENT_LEFT
    return Reason.SERVED if is_websocket and not client_has_sent else Reason.UNANSWERED


def has_client_sent_last(event_flags: int) -> bool:
    """Return whether the client has sent the latest bytes, even if before the tunnel began."""
    return bool(
        event_flags & CLIENT_SENT_LAST
        or (event_flags & CLIENT_SENT and not event_flags & BACKEND_SENT)
    )


def has_closed_right_after_reply(event_flags: int, age_s: float, *, is_websocket: bool) -> bool:
    """Return whether the backend has sent bytes and closed at once, as some protocols do."""
    if event_flags & BACKEND_SENT_CLOSE:
        return age_s < GAVE_UP_AFTER_S
    if is_websocket and event_flags & CLIENT_SENT and not event_flags & CLIENT_SENT_LAST:
        return False  # A server confirms a client's Close frame, and then has to close first.
    return age_s < GAVE_UP_AFTER_S and bool(
        event_flags & BACKEND_SENT and event_flags & BACKEND_ENDED
    )


def close_frame_flags(chunk: bytes, *, is_from_backend: bool) -> int:
    """Return the event flags for a read that begins with `CLOSE_FRAME`.

    Returns 0 unless the read is exactly one Close frame. See also `note_close_frame` in C.
    """
    # The second byte is the payload's length, which follows a two-byte header. A client's frame has
    # four more bytes for its mask, and sets the bit 0x80 to say so.
    if len(chunk) < 2 or chunk[1] != (len(chunk) - 2 if is_from_backend else len(chunk) - 6 + 0x80):
        return 0
    if not is_from_backend:
        return CLIENT_SENT_CLOSE

    code = int.from_bytes(chunk[2:4])
    if code == POLICY_VIOLATION or code >= APPLICATION_CODE_MIN:
        # The application may be asking for a login, so this does not count as a drop.
        return BACKEND_SENT_CLOSE | DROP_DECIDED
    return BACKEND_SENT_CLOSE


def is_dropped_by_backend(event_flags: int, *, by_backend: bool) -> bool:
    """Return whether the backend has dropped a WebSocket, that is, has initiated its end.

    Call this at the first FIN or reset; `by_backend` says whether that came from the backend.
    """
    # If the backend has sent bytes after the client's Close frame, they were its reply, and the
    # client has initiated the end. A Close frame that gets no reply was itself a reply.
    client_closed_first = event_flags & CLIENT_SENT_CLOSE and not event_flags & CLIENT_SENT_LAST
    return not event_flags & DROP_DECIDED and bool(
        event_flags & BACKEND_SENT_CLOSE or (by_backend and not client_closed_first)
    )
