"""The result of one use of a backend: a request, tunnel, flow or connection attempt.

`Backend.leave` uses it for passive health checks: a 503 or a refused connection is a failure.
"""

import enum
from typing import Final, NamedTuple


class HealthSignal(enum.Enum):
    """The evidence that an outcome gives about the health of the backend."""

    NONE = enum.auto()
    """No evidence: no client waited for the response, or the backend is not to blame."""
    GOOD = enum.auto()
    FAILED = enum.auto()
    """The backend sent no response, a broken one, or a status that means that it cannot serve."""
    UNREACHED = enum.auto()
    """The backend has refused the connection, or has not accepted it in time."""


class BackendOutcome(NamedTuple):
    """The outcome of a request, tunnel, flow or connection attempt; times are in seconds."""

    status: int = 0
    """The status that the client has received; 0 if this was not a request."""
    request_at: float = 0.0
    """When the head of the request had arrived."""
    response_at: float = 0.0
    """When the head of the response had arrived."""
    ended_at: float = 0.0
    """When the exchange ended."""
    request_body_bytes: int = 0
    """The size of the request body."""
    response_body_bytes: int = 0
    """The size of the response body."""
    signal: HealthSignal = HealthSignal.NONE
    """The evidence about the backend's health if `status` is 0. Otherwise `Backend.leave` judges
    the backend by the status.
    """


UNUSED: Final = BackendOutcome()
"""An outcome that says nothing about the backend's health."""

FAILED: Final = BackendOutcome(signal=HealthSignal.FAILED)

UNREACHED: Final = BackendOutcome(signal=HealthSignal.UNREACHED)
