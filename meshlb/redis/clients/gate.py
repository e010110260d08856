"""The interface through which the Redis port uses the node's access rules and access log."""

from typing import Final, Protocol

from meshlb.core.monitoring.connection_line import ConnectionLine
from meshlb.outcomes import Reason

PROTOCOL: Final = "Redis"
"""The `protocol` in the access log."""

REFUSALS: Final = {
    Reason.CONNECTION_LIMIT: "ERR max number of clients reached",
    Reason.ADDRESS_DENIED: "ERR connections from this address are not allowed",
    Reason.BLOCKED: "ERR connections from this address are not allowed",
    Reason.RATE_LIMIT: "ERR too many new connections from this address; try again later",
    Reason.NOT_TLS: "ERR this port requires TLS; use rediss://, or redis-cli --tls",
}
"""The error that a refused client gets before it is disconnected, for each reason."""


class ClientGate(Protocol):
    """Admits and logs Redis connections. Each `client` is an IP address; empty if it is unknown."""

    def allows_address(self, client: str) -> bool:
        """Return whether blocks, `from` and `not_from` allow the client's address."""
        ...

    def is_blocked(self, client: str) -> bool:
        """Return whether `meshlb block` refuses the client's address."""
        ...

    def is_within_rate(self, client: str) -> bool:
        """Count a new connection, and return whether the rate limit (option `limit`) allows it."""
        ...

    def log(self, line: ConnectionLine) -> None:
        """Log a connection that has ended, or was refused."""
        ...
