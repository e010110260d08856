"""Classifies how a request ended: a `Reason` for the metrics, and a coarser `Cause` for the log.

For example, `Reason.BODY_STALLED` is logged as `Cause.BACKEND_TIMEOUT`. Error texts are never read.
"""

import re
from typing import Final

from meshlb.errors import Cause, DownstreamError, UpstreamError
from meshlb.outcomes import Reason

ERROR_STATUS_MIN: Final = 400
"""The lowest status that counts as an error."""

_BY_STATUS: Final = {
    status: Reason[f"STATUS_{status}"] for status in (401, 403, 404, 429, 500, 501, 502, 503, 504)
}
"""The statuses of backends that have a reason of their own; others count as 4xx or 5xx."""

_BY_OWN_STATUS: Final = {
    401: Reason.LOGIN_REFUSED,
    403: Reason.DENIED,
    407: Reason.LOGIN_REFUSED,
    408: Reason.CLIENT_SLOW,
    413: Reason.BODY_LIMIT,
    429: Reason.RATE_LIMIT,
}
"""The reasons for the statuses with which this node refuses a request itself."""

_CAUSES: Final = {
    Reason.BAD_REQUEST: Cause.BAD_REQUEST,
    Reason.BODY_LIMIT: Cause.BAD_REQUEST,
    Reason.RATE_LIMIT: Cause.BAD_REQUEST,
    Reason.DENIED: Cause.DENIED,
    Reason.LOGIN_REFUSED: Cause.DENIED,
    Reason.CLIENT_SLOW: Cause.CLIENT_TIMEOUT,
    Reason.LOGIN_UNAVAILABLE: Cause.LOGIN_UNAVAILABLE,
    Reason.NO_QUORUM: Cause.NO_QUORUM,
    Reason.NO_BACKEND: Cause.NO_BACKEND,
    Reason.LOCKED_OUT: Cause.NO_BACKEND,
    Reason.QUEUE_FULL: Cause.QUEUE_FULL,
    Reason.QUEUE_TIMEOUT: Cause.QUEUE_TIMEOUT,
    Reason.CONNECT_TIMEOUT: Cause.CONNECT_TIMEOUT,
    Reason.BACKEND_TIMEOUT: Cause.BACKEND_TIMEOUT,
    Reason.BODY_STALLED: Cause.BACKEND_TIMEOUT,
    Reason.OVERLOADED: Cause.OVERLOADED,
    Reason.BUFFER_FULL: Cause.ABORTED,
}
"""The cause for each reason. Unlisted reasons are backend failures; see `cause_of`."""

GRPC_ERRORS: Final = {
    # UNKNOWN, INTERNAL, UNAVAILABLE and DATA_LOSS.
    **dict.fromkeys((b"2", b"13", b"14", b"15"), Reason.GRPC_FAILED),
    # DEADLINE_EXCEEDED, PERMISSION_DENIED, RESOURCE_EXHAUSTED, UNIMPLEMENTED and UNAUTHENTICATED.
    **dict.fromkeys((b"4", b"7", b"8", b"12", b"16"), Reason.GRPC_REFUSED),
}
"""The `grpc-status` values that count as errors. Others, like NOT_FOUND, are normal answers."""

_find_grpc_status = re.compile(rb"(?im)^grpc-status: *(\d+)").search


def cause_of(reason: Reason, *, has_backend: bool) -> Cause:
    """Return the `Cause` that the log shows for an error's `reason`.

    `has_backend` says whether the request has reached a backend.
    """
    return _CAUSES.get(reason, Cause.BACKEND_FAILED if has_backend else Cause.CONNECT_FAILED)


def of_error(error: DownstreamError | UpstreamError) -> Reason:
    """Return the reason for a request that fails with `error`."""
    if isinstance(error, UpstreamError):
        return error.outcome
    return _BY_OWN_STATUS.get(error.status, Reason.BAD_REQUEST)


def of_status(status: int) -> Reason:
    """Return the reason for a complete response of a backend."""
    if status < ERROR_STATUS_MIN:
        return Reason.SERVED
    return _BY_STATUS.get(status) or (Reason.STATUS_4XX if status < 500 else Reason.STATUS_5XX)


def of_own_status(status: int) -> Reason:
    """Return the reason for a response that this node has made itself, such as a static file."""
    if status < ERROR_STATUS_MIN:
        return Reason.SERVED
    if status == 404:
        return Reason.FILE_MISSING
    return _BY_OWN_STATUS.get(status) or (
        Reason.BAD_REQUEST if status < 500 else Reason.FILE_FAILED
    )


def grpc_status_in(trailers: bytes) -> bytes | None:
    """Return the value of `grpc-status`, if these lines have one."""
    found = _find_grpc_status(trailers)
    return None if found is None else found[1]
