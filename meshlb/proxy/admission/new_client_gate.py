"""Admits the new clients of one listener, whatever its protocol, and counts those it refuses.

A new connection or UDP flow passes three checks:

1. `max_connections`. At a full listener, connections wait in the kernel's queue, while a new flow
   evicts the flow that has been idle for longest.
2. The lists of networks in `from` and `not_from`, except at an HTTP listener, which judges each
   request instead.
3. The rate `limit`.

The last two come later than the first, because the client's address may be in a PROXY header.
"""

import math
from collections.abc import Callable

from meshlb.core.load.rate_limits import Limit
from meshlb.counters import ListenerCounters
from meshlb.net.connection_rate import key_of_address
from meshlb.net.reactor import Reactor
from meshlb.outcomes import Reason
from meshlb.proxy.admission.access_policy import AccessPolicy
from meshlb.proxy.admission.client_register import ListenerClients


class NewClientGate:
    """The admission checks of one listener, in one process.

    Attributes:
        access_policy: the current access rules, which decide which clients may connect and stay.
        rules_rechecked_at: when the connected clients were last checked against changed access
            rules. It is infinite until all are checked, because a client may become a tunnel
            meanwhile.
        checks_address: whether `admit` may refuse a client.
        earlier_process_connections: how many connections to this listener are still served by
            processes from before an upgrade. They count towards `max_connections`.
    """

    def __init__(
        self,
        reactor: Reactor,
        clients: ListenerClients,
        counters: ListenerCounters,
        share_of: Callable[[int], int],
        log_refusal: Callable[[str, Reason], None],
    ) -> None:
        """Call `apply` next. `share_of` returns this process's share of a number of clients."""
        self._reactor = reactor
        self._clients = clients
        self._counters = counters
        self._share_of = share_of
        self._log_refusal = log_refusal
        self.rules_rechecked_at = -math.inf
        self._unchecked_clients = 0
        self.earlier_process_connections = 0

    def apply(
        self, access_policy: AccessPolicy, rate_limit: Limit | None, *, max_connections: int
    ) -> None:
        """Use other rules from now on; `max_connections` is for the whole node."""
        self.access_policy = access_policy
        self._rate_limit = rate_limit
        self._clients_max = self._share_of(max_connections)
        self.follow_address_rules()

    def follow_address_rules(self) -> None:
        """Update `checks_address`, because the first block may have begun, or the last ended."""
        self.checks_address = (
            self.access_policy.refuses_connections_by_address or self._rate_limit is not None
        )

    def add_unchecked(self, change: int) -> None:
        """Add `change` to the number of clients that await a recheck of their access."""
        self._unchecked_clients += change
        self.rules_rechecked_at = math.inf if self._unchecked_clients else self._reactor.now

    def use_successor_policy(self, access_policy: AccessPolicy) -> None:
        """Use the access rules of the listener that has replaced this one.

        They apply to the remaining clients that become tunnels, such as WebSockets, from now on.
        """
        self.access_policy = access_policy
        # Leaving one client unchecked keeps `rules_rechecked_at` infinite, so each new tunnel is
        # checked.
        self.add_unchecked(1)

    @property
    def has_unchecked(self) -> bool:
        """Whether any connected client has yet to be checked against changed access rules."""
        return self._unchecked_clients > 0

    @property
    def free_capacity(self) -> int:
        """How many more clients this process may take; negative if it has too many."""
        # Those connections are counted for the whole node, so only a share is charged here.
        earlier_share = self.earlier_process_connections and self._share_of(
            self.earlier_process_connections
        )
        return self._clients_max - self._clients.total - earlier_share

    @property
    def is_full(self) -> bool:
        """Whether the limit of clients is reached."""
        return self.free_capacity <= 0

    def admit(self, client: str) -> bool:
        """Return whether this IP address may open another connection or flow; count a refusal."""
        if not self.checks_address:
            return True
        if (reason := self.refusal_reason(client)) is not None:
            self.count_refused(client, reason)
        return reason is None

    def refusal_reason(self, client: str) -> Reason | None:
        """Like `admit`, but return the reason for a refusal, or None. The caller counts it."""
        if not self.checks_address:
            return None
        address = client.encode()
        rate_limit = self._rate_limit
        if not self.access_policy.may_connect(address):
            return self.access_policy.reason_to_refuse(address)
        if rate_limit is not None and not rate_limit.admit(
            key_of_address(address), self._reactor.now
        ):
            return Reason.RATE_LIMIT
        return None

    def count_refused(self, client: str, reason: Reason) -> None:
        """Count and log a client that is turned away."""
        self._log_refusal(client, reason)
        self._counters.unserved += 1
        self._counters.count(reason)
