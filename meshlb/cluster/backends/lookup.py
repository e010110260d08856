"""Finds the address of a backend that a session is pinned to, but that this node does not know.

An operator adds a backend to the configuration file of one node after another. Until all nodes are
reloaded, sessions that started on the new backend reach nodes that lack it, and these ask the
others. An answer is used only if its configuration was applied later than this node's. So a backend
that was removed disappears from each node as soon as that node is reloaded.

Spec: protocol/spec/broadcast.md, "Topics".
"""

from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from meshlb.cluster.asking import Survey
from meshlb.cluster.mesh import Mesh
from meshlb.core.clock.restart import DRIFT_MS
from meshlb.core.fitness.checks import Duty
from meshlb.model import Address, BackendName, NodeName, PoolName, UnixAddress
from meshlb.net import own_time
from meshlb.wire.topics import Topic


class LookupQuery(NamedTuple):
    """A query for the address of a backend."""

    pool: PoolName
    backend: BackendName


class LookupReply(NamedTuple):
    """The address of the backend in a node's configuration."""

    pool: PoolName
    backend: BackendName
    address: str
    since_ms: int
    """When the configuration of that node was applied, by the wall clock."""


# `in_lockdown`: these messages pass even while stolen secrets are being replaced.
QUERY_TOPIC: Final = Topic("backend-sought", LookupQuery, in_lockdown=True)
REPLY_TOPIC: Final = Topic("backend-found", LookupReply, in_lockdown=True)

ANSWER_S_MAX: Final = 1.0
"""How long to wait for answers, while a client is kept waiting. Members whose version does not know
the query never answer.
"""

OPEN_QUERIES_MAX: Final = 64
"""The most queries that this node may have open. Any further backend is treated as gone."""


class BackendLookup:
    """Looks up backends in the configurations of other nodes, and answers their queries."""

    def __init__(
        self,
        mesh: Mesh,
        *,
        listed: Callable[[PoolName, BackendName], Address | None],
        since_ms: Callable[[], int],
        ahead_s: Callable[[NodeName], float | None],
    ) -> None:
        """Answer queries of the other members in `mesh` from now on.

        Args:
            mesh: the mesh of this node.
            listed: returns the address of a backend in this node's configuration.
            since_ms: returns when that configuration was applied, by the wall clock.
            ahead_s: returns how far the wall clock of a member is ahead, if that is known.
        """
        self._clock_skew_s = ahead_s
        self._mesh = mesh
        self._configured_address = listed
        self._config_applied_at_ms = since_ms
        self._survey = Survey[LookupReply]()
        mesh.broadcasts.handle(QUERY_TOPIC, self._receive_query)
        mesh.broadcasts.handle(REPLY_TOPIC, self._receive_answer)

    async def find(self, pool: PoolName, backend: BackendName) -> Address | None:
        """Return the backend's address in another node's configuration that is newer than ours.

        Return None if no node has one, if a query for this backend is already open, or if too many
        queries are.
        """
        query = LookupQuery(pool, backend)
        if query in self._survey.pending or len(self._survey.pending) >= OPEN_QUERIES_MAX:
            return None

        def may_skip(silent: Collection[NodeName]) -> bool:
            """Return whether to stop waiting for the `silent` members.

            A sick (alive but degraded) member, which has given up the duty `AWAITED`, is waited for
            only if the session would otherwise lose its backend.
            """
            is_found = any(
                answer.since_ms > self._config_applied_at_ms() for answer in answers.values()
            )
            duties_given_up = self._mesh.fitness.given_up
            return is_found and all(Duty.AWAITED in duties_given_up(name) for name in silent)

        with self._survey.collecting(query) as answers, own_time.move_on_after(ANSWER_S_MAX):
            await self._mesh.broadcasts.broadcast(QUERY_TOPIC, query, may_skip=may_skip)
        newest = max(answers.values(), key=lambda answer: answer.since_ms, default=None)
        if newest is None or newest.since_ms <= self._config_applied_at_ms():
            return None
        return Address.parse(newest.address)

    def _receive_query(self, sender: NodeName, query: LookupQuery) -> None:
        """Send this node's address of the backend, ahead of the query's acknowledgement."""
        address = self._configured_address(*query)
        # A Unix socket exists only on this machine, so its address is useless to others.
        if address is not None and not isinstance(address, UnixAddress):
            reply = LookupReply(*query, str(address), self._config_applied_at_ms())
            self._mesh.best_effort.post(REPLY_TOPIC, reply, to=sender)

    def _receive_answer(self, sender: NodeName, reply: LookupReply) -> None:
        """Record an answer, with its time converted to this node's wall clock."""
        # This raises if the address is malformed, before anything changes.
        Address.parse(reply.address)
        ahead_ms = round((self._clock_skew_s(sender) or 0) * 1000)
        if abs(ahead_ms) > DRIFT_MS:
            reply = reply._replace(since_ms=reply.since_ms - ahead_ms)
        self._survey.answers_to(LookupQuery(reply.pool, reply.backend))[sender] = reply
