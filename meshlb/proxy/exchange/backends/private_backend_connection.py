"""A backend connection that is reserved for one client between its requests.

NTLM and Negotiate authenticate a connection, not a request, so the client's next request should go
to the same backend. `upstream/connections/reuse.py` decides whether it is still usable.

A backend with several IP addresses has an endpoint for each, and is their `configured_backend`.
"""

from collections.abc import Iterable
from typing import NamedTuple

from meshlb.core.affinity.decision import Decision
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.http1 import Upstream
from meshlb.upstream.pool import Pool


class PrivateBackendConnection(NamedTuple):
    """A connection that has carried a login by NTLM or Negotiate."""

    upstream: Upstream
    decision: Decision[Backend] | None
    """The choice of a backend that has led to the connection, with its sticky rule and key."""

    @property
    def login_endpoint(self) -> Backend | None:
        """The backend or endpoint at which the client is logged in; None once disconnected."""
        upstream = self.upstream
        return None if upstream.closed else upstream.backend

    def pool_among(self, pools: Iterable[Pool]) -> Pool | None:
        """Return the one of `pools` that has this connection's backend; None if none has."""
        backend = self.upstream.backend.configured_backend
        return next((pool for pool in pools if pool.backends.get(backend.name) is backend), None)

    def decide_same_backend(self, pool: Pool) -> Decision[Backend] | None:
        """Return a decision for the same backend, without consulting the stick table.

        Return None if `pool` lacks that backend.
        """
        backend = self.upstream.backend.configured_backend
        if pool.backends.get(backend.name) is not backend:
            return None
        previous = self.decision or Decision(None)
        return Decision(backend, previous.rule, previous.key)
