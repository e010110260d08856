"""Finds the pool and the backend of a request that has missed the decision cache.

The request may have to wait for the cluster: to *claim* a pin for a new session key, or to
*inquire* about a session id that this node does not know. A *version* is one pool of a split.
"""

from collections.abc import Collection
from dataclasses import replace
from functools import partial

from meshlb.core.affinity.backend_chooser import BackendChooser
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.dispatch import (
    Dispatch,
)
from meshlb.core.affinity.split import Split
from meshlb.core.affinity.version_pins import pool_named_by
from meshlb.core.pins.pin import NO_BACKEND, Proposal
from meshlb.core.protocols.http.request import RequestHead
from meshlb.errors import NoQuorumError, SharedKeyError, UpstreamError
from meshlb.model import SessionKey
from meshlb.outcomes import Reason
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange import reporting
from meshlb.proxy.exchange.claims_in_c import AwaitedClaim
from meshlb.proxy.exchange.connection_search import (
    ConnectingExchange,
    find_connection,
)
from meshlb.proxy.exchange.request_state import (
    AWAITING_PIN,
)
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool
from meshlb.upstream.waits import Wait


class BackendSearch:
    """Phase 5 of a request (see `exchange`); it ends with `find_connection` or a refusal."""

    __slots__ = ("_client", "_context", "_exchange", "_request", "_state")

    def __init__(self, exchange: ConnectingExchange, request: RequestHead, client: bytes) -> None:
        """Search for `request`, which comes from the address `client`."""
        self._exchange = exchange
        self._context = exchange.context
        self._state = exchange.state
        self._request = request
        self._client = client

    # The pool, if the route splits

    def choose_pool(self, split: Split[Pool]) -> None:
        """Let `split` choose the pool, at once unless the cluster has to be asked."""
        context = self._context
        choice = None
        if not context.table.is_paused and split.inquiry(self._request, context.table_now) is None:
            choice = pool, proposal = self._choose_version(split, context.table_now)
            if proposal is None:
                self._use_version(pool)
                return
        self._exchange.wait_in_task(AWAITING_PIN, partial(self._ask_version, split, choice))

    def _choose_version(self, split: Split[Pool], now: float) -> tuple[Pool, Proposal | None]:
        near = None if self._exchange.kept is None else self._exchange.kept.pool_among(split.pools)
        failed = () if self._state.dispatch is None else self._state.dispatch.failed_pools
        return split.choose(self._request, self._client, now, near=near, failed=failed)

    async def _ask_version(
        self,
        split: Split[Pool],
        choice: tuple[Pool, Proposal | None] | None,
    ) -> None:
        """Agree with the cluster on the pool; if `choice` is None, first look up the session."""
        dispatch = self._state.ensure_dispatch()
        choice = choice or await self._choose_after_inquiry(split, dispatch)
        pool = (
            None if choice is None else await confirm_pool(self._context, split, choice, dispatch)
        )
        if self._exchange.closed:
            self._state.dispatch = None  # It may have closed before this task began.
        elif pool is None:
            self._exchange.leave_pool(dispatch, self._request)
        else:
            self._use_version(pool)

    async def _choose_after_inquiry(
        self, split: Split[Pool], dispatch: Dispatch[Pool, Backend]
    ) -> tuple[Pool, Proposal | None] | None:
        await self._inquire(split, split.pools[0])
        if not dispatch.recheck():
            return None
        return await self._context.table.decide(partial(self._choose_version, split))

    def _use_version(self, pool: Pool) -> None:
        """Continue on the route to `pool`, which the split has chosen."""
        self._state.route = self._state.route.versions[pool.connector]
        self.choose_backend(pool, has_inquired=False)

    # The backend

    def choose_backend(self, pool: Pool, *, has_inquired: bool) -> None:
        """Choose a backend in `pool` for a request that has missed the decision cache."""
        context = self._context
        self._state.connector = pool.connector
        if not context.table.is_paused:
            if has_inquired or pool.chooser.inquiry(self._request, context.table_now) is None:
                self._follow(self._route(pool, context.table_now))
            else:
                self._exchange.wait_in_task(AWAITING_PIN, partial(self._route_after_inquiry, pool))
        elif (
            self._exchange.kept is not None
            and (decision := self._exchange.kept.decide_as_before(pool)) is not None
        ):
            self._follow(decision)
        else:
            self._exchange.wait_in_task(AWAITING_PIN, partial(self._route_in_upgrade, pool))

    async def _inquire(self, chooser: Split[Pool] | BackendChooser[Backend], pool: Pool) -> bool:
        """Ask the cluster about each unknown id in the request; return whether it may go on."""
        asked: list[SessionKey] = []
        next_inquiry = partial(chooser.inquiry, self._request, asked=asked)
        while (inquiry := await self._context.table.decide(next_inquiry)) is not None:
            asked.append(inquiry.key)
            error = await pool.connector.learner.inquire(inquiry)
            if error is not None and not self._exchange.closed:
                self._context.reactor.update_time()
                reporting.log_failure(self._state, error)
                self._exchange.refuse(error.status)
                return False
        self._context.reactor.update_time()
        return not self._exchange.closed

    async def _route_after_inquiry(self, pool: Pool) -> None:
        if await self._inquire(pool.chooser, pool):
            self._exchange.await_pin(self._request, has_inquired=True)

    def _route(self, pool: Pool, now: float) -> Decision[Backend]:
        kept = self._exchange.kept
        if kept is not None and (endpoint := kept.login_endpoint) is not None:
            return pool.chooser.route_favouring(
                endpoint.configured_backend, self._request, self._client, now
            )
        return pool.chooser.route(self._request, self._client, now)

    async def _route_in_upgrade(self, pool: Pool) -> None:
        """Choose a backend, asking the node's new process for pins; see `PinsDuringUpgrade`."""
        if not await self._inquire(pool.chooser, pool):
            return
        decision = await self._context.table.decide(partial(self._route, pool))
        self._context.reactor.update_time()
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
        dispatch = self._state.dispatch_for(decision)
        if dispatch.has_pool:
            find_connection(self._exchange, decision, self._request)
        else:
            self._exchange.leave_pool(dispatch, self._request)

    def abort(self) -> None:
        """End the exchange after an internal error."""
        self._exchange.abort()


async def confirm_pool(
    context: ListenerContext,
    split: Split[Pool],
    choice: tuple[Pool, Proposal | None],
    dispatch: Dispatch[Pool, Backend],
) -> Pool | None:
    """Return the pool on which the cluster agrees; None: `dispatch.step` says what follows."""
    try:
        pool = await _claim_pool(context, split, choice, dispatch.failed_pools)
    except UpstreamError as error:
        dispatch.fail(error)
        return None
    return pool if dispatch.recheck() else None


async def _claim_pool(
    context: ListenerContext,
    split: Split[Pool],
    choice: tuple[Pool, Proposal | None],
    failed: Collection[Pool],
) -> Pool:
    """Claim the `choice` of `split`, and return the pool that results.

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
        context.reactor.update_time()
    pool = split.agreed(pin, pool, failed)
    if proposal.is_shared and pool.name != (pool_named_by(pin.backend) or pin.pool):
        raise SharedKeyError("the pool of this shared key cannot be used")
    return pool
