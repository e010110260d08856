"""Describes a connection, flow or tunnel that has ended, for its line in an access log.

Every layer that serves clients may fill in a `ConnectionLine`; `proxy.logs` formats and writes it.
"""

import enum
from typing import NamedTuple

from meshlb.errors import Cause
from meshlb.outcomes import Reason


class EndedBy(enum.StrEnum):
    """The party that was the first to end a connection."""

    CLIENT = enum.auto()
    BACKEND = enum.auto()
    TIMEOUT = enum.auto()
    """The node, because nothing was sent for too long."""
    NODE = enum.auto()
    """The node, for any other reason: a refusal, a drain, a limit or its own shutdown."""


class OpeningRequest(NamedTuple):
    """The HTTP request that opened a tunnel, and that has an access-log line of its own."""

    request_id: str
    method: str
    target: str


class ConnectionLine(NamedTuple):
    """The fields of the access-log line that is written when a connection ends."""

    protocol: str
    """`TCP`, `UDP` or `Redis`; after a request, `WebSocket`, `CONNECT` or `Upgrade`."""
    client: str
    """The client's IP address."""
    ended_by: EndedBy = EndedBy.NODE
    duration_s: float = 0.0
    sent_bytes: int = 0
    """The bytes sent to the client."""
    received_bytes: int = 0
    """The bytes received from the client."""
    pool: str | None = None
    backend: str | None = None
    key: bytes | None = None
    """The hash of the session key."""
    host: str = ""
    """The server name that the client has asked for, by SNI or in its request."""
    user: str = ""
    wait_s: float = 0.0
    """The part of `duration_s` in which the client waited for a backend."""
    tried: tuple[str, ...] = ()
    """The backends that were tried, in order; empty unless one of them has failed."""
    failure: Reason | None = None
    """Why the client was refused or not served."""
    error: Cause | None = None
    """Why a connection that was served has ended badly."""
    counts: tuple[tuple[str, int], ...] = ()
    """Extra log fields of the protocol as (name, count), such as a number of datagrams."""
    request: OpeningRequest | None = None
    is_partial: bool = False
    """Whether logging began after the connection, so that its first bytes and time are missing."""
