"""Gives the Redis port the address rules, the rate limit and the access log of a listener.

These features are implemented in `proxy`, which `redis` may not import.
"""

import trio

from meshlb.config import PubsubSettings
from meshlb.core.load.rate_limits import Limits
from meshlb.core.monitoring.connection_line import ConnectionLine
from meshlb.net.connection_rate import connection_limit_at, key_of_address
from meshlb.net.dns.host_names import is_loopback
from meshlb.outcomes import REDIS_PORT
from meshlb.proxy.logs.access_log import AccessLogs
from meshlb.proxy.logs.connection_log import ConnectionLog
from meshlb.proxy.routing.conditions import RouteConditions


class RedisGate:
    """The `ClientGate` of a node's Redis server."""

    def __init__(self, limits: Limits, access_logs: AccessLogs) -> None:
        """Use the limits and logs of the data plane. Call `apply` next."""
        self._limits = limits
        self._access_logs = access_logs
        self._log = ConnectionLog()
        self.remote_clients = 0
        """How many allowed clients have connected other than through the loopback."""

    def apply(self, settings: PubsubSettings) -> None:
        """Use these settings from now on."""
        self._has_rules = bool(settings.from_ or settings.not_from)
        self._networks = RouteConditions(among=settings.from_, not_among=settings.not_from)
        self._rate = connection_limit_at(REDIS_PORT, settings.limit, self._limits)
        destination = self._access_logs.at(settings.access_log)
        form = settings.access_log_format
        only = settings.access_log_only
        self._log.apply(REDIS_PORT, destination, form, only)

    def has_place_for(self, client: str) -> bool:
        """Return whether `from` and `not_from` allow the client; neither allows an unknown one."""
        return not self._has_rules or (bool(client) and self._networks.is_within(client.encode()))

    def is_within_rate(self, client: str) -> bool:
        """Count a new connection, and return whether `limit` allows it."""
        self.remote_clients += bool(client) and not is_loopback(client)
        rate = self._rate
        return rate is None or rate.admit(key_of_address(client.encode()), trio.current_time())

    def log(self, line: ConnectionLine) -> None:
        """Log a connection that has ended, or was refused."""
        self._log.write(line)
