"""Gives the Redis port the same address rules, rate limit and access log as a listener has.

These features are implemented in the package `proxy`, which the package `redis` may not import.
"""

import trio

from meshlb.config import RedisSettings
from meshlb.core.load.rate_limits import Limits
from meshlb.core.monitoring.connection_line import ConnectionLine
from meshlb.net.connection_rate import connection_limit_for_port, key_of_address
from meshlb.net.dns.host_names import is_loopback
from meshlb.outcomes import REDIS_PORT
from meshlb.proxy.logs.access_log import AccessLogs
from meshlb.proxy.logs.connection_log import ConnectionLog
from meshlb.proxy.routing.blocked_addresses import BlockedAddresses
from meshlb.proxy.routing.conditions import RouteConditions


class RedisGate:
    """Admits and logs the clients of the Redis port, as the server's `ClientGate`.

    A `client` is an IP address, or empty if the address is unknown.
    """

    def __init__(self, limits: Limits, access_logs: AccessLogs, blocked: BlockedAddresses) -> None:
        """Use the limits, logs and blocks of the data plane. Call `apply` next."""
        self._limits = limits
        self._access_logs = access_logs
        self._blocked = blocked
        self._log = ConnectionLog()
        self.remote_clients = 0
        """How many allowed clients have connected other than through the loopback."""

    def apply(self, settings: RedisSettings) -> None:
        """Use these settings from now on."""
        self._has_address_rules = bool(settings.from_ or settings.not_from)
        self._networks = RouteConditions(
            allowed_networks=settings.from_, excluded_networks=settings.not_from
        )
        self._rate_limit = connection_limit_for_port(REDIS_PORT, settings.limit, self._limits)
        destination = self._access_logs.log_for(settings.access_log)
        log_format = settings.access_log_format
        log_filter = settings.access_log_only
        self._log.apply(REDIS_PORT, destination, log_format, log_filter)

    def allows_address(self, client: str) -> bool:
        """Return whether blocks and lists allow the client; the lists allow no unknown one."""
        if self.is_blocked(client):
            return False
        return not self._has_address_rules or (
            bool(client) and self._networks.allows_client(client.encode())
        )

    def is_blocked(self, client: str) -> bool:
        """Return whether `meshlb block` refuses the client."""
        return bool(self._blocked) and self._blocked.has(client.encode())

    def is_within_rate(self, client: str) -> bool:
        """Count a new connection, and return whether `limit` allows it."""
        if client and not is_loopback(client):
            self.remote_clients += 1
        rate_limit = self._rate_limit
        return rate_limit is None or rate_limit.admit(
            key_of_address(client.encode()), trio.current_time()
        )

    def log(self, line: ConnectionLine) -> None:
        """Log a connection that has ended, or was refused."""
        self._log.write(line)
