"""Decides whether a tunnel counts as served or as failed, since it has no status code to tell.

For example, a TCP backend that accepts and at once hangs up gives `CLOSED_AT_ONCE`. The evidence,
`seen`, is a mask of the bits below: which sides have sent bytes, and which has closed first. Frames
are not parsed: a WebSocket's Close frame is noticed only if a read contains nothing else.
"""

from typing import Final

from meshlb.outcomes import WAITED_S, Reason

# Plain bits, because an `enum.Flag` takes a microsecond for each operation.
CLIENT_SENT: Final = 1
BACKEND_SENT: Final = 2
CLIENT_ENDED: Final = 4
BACKEND_ENDED: Final = 8
"""Only the side that ends first has its bit set."""
ENDED: Final = CLIENT_ENDED | BACKEND_ENDED
BACKEND_RESET: Final = 16
CLIENT_RESET: Final = 32
WAS_BRIEF: Final = 64
"""The tunnel lasted less than `WAITED_S`; the C code reports this bit instead of an age."""
CLIENT_SENT_LAST: Final = 128
CLIENT_SENT_CLOSE: Final = 256
BACKEND_SENT_CLOSE: Final = 512
"""Only the side whose Close frame comes first has its bit set."""
END_JUDGED: Final = 1_024
CLOSING: Final = CLIENT_SENT_CLOSE | BACKEND_SENT_CLOSE | END_JUDGED
CARRIES_TLS: Final = 2_048
"""The backend's first bytes begin with `TLS_HANDSHAKE`; only the C code reports this as a bit."""

TLS_HANDSHAKE: Final = b"\x16\x03"
"""The first bytes of a TLS handshake record; see `is_tls_hello` in C."""

CLOSE_FRAME: Final = 0x88
"""The first byte of a Close frame."""

POLICY_VIOLATION: Final = 1_008
APPLICATION_CODE_MIN: Final = 3_000
"""The close codes with which applications ask for a login, as they do after a user has moved."""


def judge(seen: int, age_s: float, *, is_websocket: bool) -> Reason:
    """Return the outcome of a tunnel that has ended, or has been open for `SILENT_S`."""
    if seen & BACKEND_SENT:
        return Reason.SERVED
    is_brief = age_s < WAITED_S
    has_asked = seen & CLIENT_SENT
    if seen & BACKEND_ENDED:
        # Healthy servers hang up on a scanner's garbage, and on a WebSocket without a login.
        is_unprovoked = is_brief and not (has_asked or is_websocket)
        return Reason.CLOSED_AT_ONCE if is_unprovoked else Reason.CLOSED_UNANSWERED
    if has_asked and seen & BACKEND_RESET:
        return Reason.CLOSED_UNANSWERED
    if is_brief:  # This is a one-way message, or a port scan.
        return Reason.SERVED if has_asked or is_websocket else Reason.CLIENT_LEFT
    return Reason.SERVED if is_websocket and not has_asked else Reason.UNANSWERED


def has_client_sent_last(seen: int) -> bool:
    """Return whether the latest bytes came from the client, also if they preceded the tunnel."""
    return bool(seen & CLIENT_SENT_LAST or (seen & CLIENT_SENT and not seen & BACKEND_SENT))


def is_cut_short(seen: int, age_s: float, *, is_websocket: bool) -> bool:
    """Return whether the backend has answered and closed at once, which some protocols do."""
    if seen & BACKEND_SENT_CLOSE:
        return age_s < WAITED_S
    if is_websocket and seen & CLIENT_SENT and not seen & CLIENT_SENT_LAST:
        return False  # A server confirms a client's Close frame, and then has to close first.
    return age_s < WAITED_S and bool(seen & BACKEND_SENT and seen & BACKEND_ENDED)


def close_frame_in(read: bytes, *, is_from_backend: bool) -> int:
    """Return the evidence in a read that begins with `CLOSE_FRAME`; see `note_close` in C."""
    if len(read) < 2 or read[1] != (len(read) - 2 if is_from_backend else len(read) - 6 + 0x80):
        return 0  # The second byte is the length; a client adds a mask, and a bit that says so.
    if not is_from_backend:
        return CLIENT_SENT_CLOSE
    code = int.from_bytes(read[2:4])
    return BACKEND_SENT_CLOSE | END_JUDGED * (
        code == POLICY_VIOLATION or code >= APPLICATION_CODE_MIN
    )


def is_dropped(seen: int, *, by_backend: bool) -> bool:
    """Return whether the backend initiated a WebSocket's end; call at its first FIN or reset."""
    # A client's Close frame that gets no reply was itself the reply to one.
    was_asked = seen & CLIENT_SENT_CLOSE and not seen & CLIENT_SENT_LAST
    return not seen & END_JUDGED and bool(
        seen & BACKEND_SENT_CLOSE or (by_backend and not was_asked)
    )
