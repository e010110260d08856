"""Limits how long, and how many, Redis clients may stay connected without logging in."""

from collections.abc import Callable
from typing import Final

import trio

from meshlb.core.monitoring.connection_line import EndedBy
from meshlb.counters import RedisCounters
from meshlb.errors import RedisLimit
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.strangers import Strangers
from meshlb.redis.clients.client import ClientState
from meshlb.redis.clients.tally import ConnectionTally

LOGIN_TIMEOUT_S: Final = 10.0
"""How long a client may take to give the password before it is disconnected.

Requests that it has sent by then may take as long again to be answered.
"""


class LoginDeadline:
    """Ends the connection of one client if it does not log in in time, or too many others wait.

    Attributes:
        scope: the scope in which requests are served; it is cancelled at the deadline.
    """

    def __init__(
        self,
        client: ClientState,
        tally: ConnectionTally,
        unauthenticated: Strangers,
        *,
        disconnect: Callable[[], None],
        is_answering: Callable[[], bool],
    ) -> None:
        """Nothing is timed until `begin`.

        Args:
            unauthenticated: the connections that have not logged in; at its limit, a new one evicts
                the oldest.
            disconnect: ends the connection at once.
            is_answering: returns whether a request of the client is being answered.
        """
        self._client = client
        self._tally = tally
        self._unauthenticated = unauthenticated
        self._disconnect = disconnect
        self._is_answering = is_answering
        self.scope = trio.CancelScope()
        self._deadline = 0.0

    def begin(self, reactor: Reactor, counters: RedisCounters) -> None:
        """Start to wait for the password."""
        self._deadline = trio.current_time() + LOGIN_TIMEOUT_S
        reactor.schedule(self, self._deadline)  # It will call `check_deadline`.
        if self._unauthenticated.add(self._disconnect):
            counters.beyond_limits[RedisLimit.LOGINS] += 1

    def end(self) -> None:
        """Stop counting the connection as unauthenticated: it has logged in, or is closed."""
        self._unauthenticated.discard(self._disconnect)

    def check_deadline(self, now: float) -> float | None:
        """Disconnect a client that has not logged in by the deadline; the reactor calls this.

        Returns:
            When to check again, or None if no further check is needed.
        """
        if self._client.is_authenticated:
            return None
        # A request that came in time may still be unanswered, and may be the login.
        if self._is_answering() and now < self._deadline + LOGIN_TIMEOUT_S:
            return now
        self._tally.note_end(EndedBy.TIMEOUT)
        self.scope.cancel()
        return None

    def abort(self) -> None:
        """End the connection because of a bug."""
        self._disconnect()
