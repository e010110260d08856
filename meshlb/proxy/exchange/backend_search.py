"""Finds the pool and the backend of a request that has missed the decision cache.

The request may have to wait for the cluster: to *claim* a pin for a new session key, or to
*inquire* about a session id that this node does not know. A *version* is one pool of a split.
"""

from collections.abc import Collection
from dataclasses import replace
from functools import partial

from meshlb.core.affinity.backend_chooser import Decision
from meshlb.core.affinity.split import Split
from meshlb.core.affinity.version_pins import pool_named_by
from meshlb.core.pins.pin import NO_BACKEND, Proposal
from meshlb.core.protocols.http.request import RequestHead
from meshlb.errors import NoQuorumError, SharedKeyError, UpstreamError
from meshlb.outcomes import Reason
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange.claims_in_c import AwaitedClaim
from meshlb.proxy.exchange.connection_search import (
    ConnectingExchange,
    find_connection,
)
from meshlb.proxy.exchange.request_state import (
    AWAITING_PIN,
)
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool, any_replaced
from meshlb.upstream.waits import Wait


class BackendSearch:
    """Phase 5 of a request (see `exchange`); it ends with `find_connection` or a refusal."""

    __slots__ = ("_client", "_context", "_exchange", "_request", "_state")

    def __init__(self, exchange: ConnectingExchange, request: RequestHead, client: bytes) -> None:
        """Search for `request`, which comes from the address `client`."""
        self._exchange, self._context, self._state = exchange, exchange.context, exchange.state
        self._request, self._client = request, client

    # The pool, if the route splits

    def choose_pool(self, split: Split[Pool]) -> None:
        """Let `split` choose the pool, at once unless the cluster has to be asked."""
        context, choice = self._context, None
        if not context.table.is_paused and split.inquiry(self._request, context.table_now) is None:
            choice = pool, proposal = self._choose_version(split)
            if proposal is None:
                self._use_version(pool)
                return
        self._exchange.wait_in_task(AWAITING_PIN, partial(self._ask_version, split, choice))

    def _choose_version(self, split: Split[Pool]) -> tuple[Pool, Proposal | None]:
        near = None if self._exchange.kept is None else self._exchange.kept.pool_among(split.pools)
        now, failed = self._context.table_now, self._state.failed_pools
        return split.choose(self._request, self._client, now, near=near, failed=failed)

    async def _ask_version(
        self,
        split: Split[Pool],
        choice: tuple[Pool, Proposal | None] | None,
    ) -> None:
        """Agree with the cluster on the pool; if `choice` is None, first look up the session."""
        context, table = self._context, self._context.table
        if choice is None:
            inquiry = await table.decide(partial(split.inquiry, self._request, context.table_now))
            if inquiry is not None:
                await split.pools[0].connector.inquire(inquiry)
            if any_replaced(split.pools) and self._starts_over():
                return
            choice = await table.decide(partial(self._choose_version, split))
        try:
            pool = await confirm_pool(context, split, choice, self._state.failed_pools)
        except UpstreamError as error:
            if not self._exchange.closed:
                self._state.log_failure(error)
                self._exchange.refuse(503)
            return
        if self._exchange.closed:
            return
        if not ((pool.has_rooms or any_replaced(split.pools)) and self._starts_over()):
            self._use_version(pool)

    def _starts_over(self) -> bool:
        """Route the request again if a reload has changed its route; return whether it has."""
        if self._exchange.closed or not self._state.is_rerouted(self._request):
            return False
        self._context.reactor.catch_up()
        self._exchange.start_over(self._request)
        return True

    def _use_version(self, pool: Pool) -> None:
        """Continue on the route to `pool`, which the split has chosen."""
        self._state.route = self._state.route.versions[pool.connector]
        self.choose_backend(pool, has_inquired=False)

    def leaves_pool(self, split: Split[Pool], error: UpstreamError) -> bool:
        """If `error` is the pool's failure, record it and return whether `split` has another."""
        state, pool = self._state, self._state.route.pool
        if pool is None or pool in state.failed_pools or not has_failed(pool, error):
            return False
        has_session = state.decision is not None and state.decision.client_cookie is not None
        if split.is_fixed and not pool.backends and not has_session:
            return False
        state.failed_pools += (pool,)
        if state.decision is not None and state.decision.has_left_pool:
            return True  # The room's new pool keeps it even with a weight of 0.
        return bool(split.open_pools(state.failed_pools))

    # The backend

    def choose_backend(self, pool: Pool, *, has_inquired: bool) -> None:
        """Choose a backend in `pool` for a request that has missed the decision cache."""
        context, self._state.connector = self._context, pool.connector
        if not context.table.is_paused:
            if (
                has_inquired
                or (inquiry := pool.chooser.inquiry(self._request, context.table_now)) is None
            ):
                self._follow(self._route(pool))
            else:
                self._exchange.wait_in_task(AWAITING_PIN, partial(self._inquire, inquiry))
        elif (
            self._exchange.kept is not None
            and (decision := self._exchange.kept.decide_as_before(pool)) is not None
        ):
            self._follow(decision)
        else:
            self._exchange.wait_in_task(AWAITING_PIN, partial(self._route_in_upgrade, pool))

    async def _inquire(self, inquiry: Proposal) -> None:
        """Ask the cluster about the session id in the request, which this node does not know."""
        await self._state.connector.inquire(inquiry)
        self._context.reactor.catch_up()
        if not self._exchange.closed:
            self._exchange.await_pin(self._request, has_inquired=True)

    def _route(self, pool: Pool) -> Decision[Backend]:
        kept, now = self._exchange.kept, self._context.table_now
        if kept is not None and (endpoint := kept.login_endpoint) is not None:
            return pool.chooser.route_favouring(endpoint.whole, self._request, self._client, now)
        return pool.chooser.route(self._request, self._client, now)

    async def _route_in_upgrade(self, pool: Pool) -> None:
        """Choose a backend, asking the node's new process for pins; see `PinsDuringUpgrade`."""
        decision = await self._context.table.decide(partial(self._route, pool))
        self._context.reactor.catch_up()
        if not self._exchange.closed:
            self._follow(decision)

    def _follow(self, decision: Decision[Backend]) -> None:
        self._state.note_decision(decision)
        if decision.proposal is None:
            find_connection(self._exchange, decision, self._request)
        else:
            self._state.enter_waiting(AWAITING_PIN)
            self._state.connector.claim_soon(decision, self)

    def resume(self, claim: AwaitedClaim) -> None:
        """Continue to wait for a claim that the fast path has begun."""
        if self._exchange.connection.uploading:
            self._exchange.connection.watch_reading(False)
        self._state.enter(AWAITING_PIN)
        self._state.wait_for(None).change_to(Wait.PIN, claim.began_at)
        claim.successor = self

    def claimed(self) -> None:
        """Continue with the backend on which the cluster has agreed."""
        decision = self._state.decision
        if self._exchange.closed or decision is None:
            return
        if not (decision.is_shared and self._starts_over()):
            find_connection(self._exchange, decision, self._request)

    def abort(self) -> None:
        """End the exchange after an internal error."""
        self._exchange.abort()


async def confirm_pool(
    context: ListenerContext,
    split: Split[Pool],
    choice: tuple[Pool, Proposal | None],
    failed: Collection[Pool],
) -> Pool:
    """Return the pool on which the cluster agrees, after `split` has made its `choice`.

    Raises:
        UpstreamError: this node may not begin a session, or cannot use the pool of a shared key.
    """
    pool, proposal = choice
    try:
        if proposal is None:
            return pool
        pin = await context.table.claim(proposal)
        if proposal.moved_from and not proposal.is_shared and pool.has_rooms:
            # An override has moved a room without asking, but its old server still has to save.
            waiting = replace(proposal, moved_from=NO_BACKEND, by_hash=NO_BACKEND, is_shared=True)
            pin = await context.table.claim(waiting)
    except NoQuorumError as error:
        raise UpstreamError(503, str(error), outcome=Reason.NO_QUORUM) from error
    finally:
        context.reactor.catch_up()
    pool = split.agreed(pin, pool, failed)
    if proposal.is_shared and pool.name != (pool_named_by(pin.backend) or pin.pool):
        raise SharedKeyError("the pool of this shared key cannot be used")
    return pool


def has_failed(pool: Pool, error: UpstreamError) -> bool:
    """Return whether `error` is a failure of `pool`, and not of a full queue or of this node."""
    is_unreached = error.status != 503 or isinstance(error, SharedKeyError)
    return is_unreached or not any(each.takes_pinned for each in pool.backends.values())
