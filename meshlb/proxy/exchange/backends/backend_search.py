"""Finds the pool and the backend of a request that has missed the decision cache.

The request may have to wait for the cluster, for one of two reasons. A new session needs a claim,
in which the nodes agree on its pin. A session id that this node does not know needs an inquiry,
because another node may have pinned it a moment ago.

If the route has a split, which divides its sessions among several pools, the pool is chosen first.

A `Decision` names the chosen backend, or has a `Proposal`: the pin that has to be claimed first. A
`Dispatch` is the state machine for failover, which says how a request goes on after a wait or a
failure. In a hot upgrade, a new process takes over the node, and with it the stick table.
"""

from collections.abc import Collection
from dataclasses import replace
from functools import partial

from meshlb.core.affinity.backend_chooser import BackendChooser
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.dispatch import (
    Dispatch,
)
from meshlb.core.affinity.pins.version_pins import pool_named_by
from meshlb.core.affinity.split import Split
from meshlb.core.pins.pin import NO_BACKEND, Choice, Proposal
from meshlb.core.protocols.http.request import RequestHead
from meshlb.errors import NoQuorumError, SharedKeyError, UpstreamError
from meshlb.model import SessionKey
from meshlb.outcomes import Reason
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange.backends.connection_search import (
    ConnectingExchange,
    find_connection,
)
from meshlb.proxy.exchange.claims_in_c import AwaitedClaim
from meshlb.proxy.exchange.records import reporting
from meshlb.proxy.exchange.request_state import (
    AWAITING_PIN,
)
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool
from meshlb.upstream.waits import Wait


class BackendSearch:
    """The choice of one request's backend; it ends with `find_connection` or a refusal."""

    __slots__ = ("_client_ip", "_context", "_exchange", "_request", "_state")

    def __init__(
        self, exchange: ConnectingExchange, request: RequestHead, client_ip: bytes
    ) -> None:
        """Search for `request`, which comes from the address `client_ip`."""
        self._exchange = exchange
        self._context = exchange.context
        self._state = exchange.state
        self._request = request
        self._client_ip = client_ip

    # The pool, if the route has a split

    def choose_pool(self, split: Split[Pool]) -> None:
        """Let `split` choose the pool, at once unless the cluster has to be asked."""
        context = self._context
        choice = None
        # During a hot upgrade the stick table is paused, and only a task can fetch pins.
        if (
            not context.stick_table.is_paused
            # `inquiry` returns None if the request has no session id to ask about. `table_now` is
            # the time on the clock by which pins expire.
            and split.inquiry(self._request, context.table_now) is None
        ):
            choice = pool, proposal = self._pick_pool(split, context.table_now)
            if proposal is None:  # No claim is needed.
                self._use_pool(pool)
                return
        self._exchange.wait_in_task(AWAITING_PIN, partial(self._agree_on_pool, split, choice))

    def _pick_pool(self, split: Split[Pool], now: float) -> tuple[Pool, Proposal | None]:
        """Return the pool that `split` picks, and the pin to claim for it, if any."""
        # Prefer the pool in which the client has an authenticated backend connection.
        preferred_pool = (
            None
            if self._exchange.private_connection is None
            else self._exchange.private_connection.pool_among(split.pools)
        )
        failed_pools = () if self._state.dispatch is None else self._state.dispatch.failed_pools
        return split.choose(
            self._request, self._client_ip, now, favoured=preferred_pool, failed=failed_pools
        )

    async def _agree_on_pool(
        self,
        split: Split[Pool],
        choice: tuple[Pool, Proposal | None] | None,
    ) -> None:
        """Agree with the cluster on the pool; if `choice` is None, first look up the session."""
        dispatch = self._state.ensure_dispatch()
        choice = choice or await self._pick_pool_after_inquiry(split, dispatch)
        pool = (
            None if choice is None else await confirm_pool(self._context, split, choice, dispatch)
        )
        if self._exchange.closed:
            # `close` clears the dispatch, but may have run before this task created one.
            self._state.dispatch = None
        elif pool is None:
            self._exchange.leave_pool(dispatch, self._request)
        else:
            self._use_pool(pool)

    async def _pick_pool_after_inquiry(
        self, split: Split[Pool], dispatch: Dispatch[Pool, Backend]
    ) -> tuple[Pool, Proposal | None] | None:
        """Ask the cluster about unknown session ids, and then pick a pool.

        Return None if a reload has changed the route meanwhile; `dispatch.step` then says what
        follows.
        """
        await self._look_up_unknown_ids(split, split.pools[0])
        if not dispatch.recheck():
            return None
        # This calls `_pick_pool` with the time. If the table is paused, it also fetches the pins.
        return await self._context.stick_table.call_with_lookups(partial(self._pick_pool, split))

    def _use_pool(self, pool: Pool) -> None:
        """Continue on the route to `pool`, which the split has chosen."""
        self._state.route = self._state.route.split_routes[pool.connector]
        self.choose_backend(pool, has_inquired=False)

    # The backend

    def choose_backend(self, pool: Pool, *, has_inquired: bool) -> None:
        """Choose a backend in `pool`, at once unless the cluster has to be asked.

        Args:
            has_inquired: the cluster has already been asked about the request's unknown session
                ids.
        """
        context = self._context
        self._state.connector = pool.connector
        if not context.stick_table.is_paused:
            if has_inquired or pool.chooser.inquiry(self._request, context.table_now) is None:
                self._follow_decision(self._decide_backend(pool, context.table_now))
            else:
                self._exchange.wait_in_task(
                    AWAITING_PIN, partial(self._choose_backend_after_inquiry, pool)
                )
        # The stick table is paused for a hot upgrade. A client with an authenticated backend
        # connection can stay at that backend without a look-up.
        elif (
            self._exchange.private_connection is not None
            and (decision := self._exchange.private_connection.decide_same_backend(pool))
            is not None
        ):
            self._follow_decision(decision)
        else:
            self._exchange.wait_in_task(
                AWAITING_PIN, partial(self._choose_backend_during_upgrade, pool)
            )

    async def _look_up_unknown_ids(
        self, chooser: Split[Pool] | BackendChooser[Backend], pool: Pool
    ) -> bool:
        """Ask the cluster about each unknown session id in the request.

        Return False if the request has been refused, or its client has left.
        """
        inquired_keys: list[SessionKey] = []
        next_inquiry = partial(chooser.inquiry, self._request, already_asked=inquired_keys)
        while (
            inquiry := await self._context.stick_table.call_with_lookups(next_inquiry)
        ) is not None:
            inquired_keys.append(inquiry.key)
            error = await pool.connector.learner.inquire(inquiry)
            if error is not None and not self._exchange.closed:
                self._context.reactor.update_time()
                reporting.log_failure(self._state, error)
                self._exchange.refuse(error.status)
                return False
        self._context.reactor.update_time()  # The cached clock is stale after an await.
        return not self._exchange.closed

    async def _choose_backend_after_inquiry(self, pool: Pool) -> None:
        if await self._look_up_unknown_ids(pool.chooser, pool):
            self._exchange.await_pin(self._request, has_inquired=True)

    def _decide_backend(self, pool: Pool, now: float) -> Decision[Backend]:
        """Ask the pool's chooser; prefer the backend at which the client is logged in, if any."""
        private_connection = self._exchange.private_connection
        if (
            private_connection is not None
            and (endpoint := private_connection.login_endpoint) is not None
        ):
            return pool.chooser.route_favouring(
                endpoint.configured_backend, self._request, self._client_ip, now
            )
        return pool.chooser.route(self._request, self._client_ip, now)

    async def _choose_backend_during_upgrade(self, pool: Pool) -> None:
        """Choose a backend during a hot upgrade, when pins are fetched from the new process."""
        if not await self._look_up_unknown_ids(pool.chooser, pool):
            return
        decision = await self._context.stick_table.call_with_lookups(
            partial(self._decide_backend, pool)
        )
        self._context.reactor.update_time()
        if not self._exchange.closed:
            self._follow_decision(decision)

    def _follow_decision(self, decision: Decision[Backend]) -> None:
        """Connect to the backend of `decision`, or claim its pin and go on in `on_claimed`."""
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
        # Time the wait from when the fast path began it.
        self._state.switch_wait(None).change_to(Wait.PIN, claim.began_at)
        claim.successor = self  # The claim now calls `on_claimed` here, instead of the C code.

    def on_claimed(self) -> None:
        """Continue with the backend on which the cluster has agreed."""
        decision = self._state.decision
        if self._exchange.closed or decision is None:
            return
        dispatch = self._state.dispatch_for(decision)
        # The dispatch stays in the pool unless the claim has failed or the route has changed.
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
    """Claim the pool in `choice`, and return the pool on which the cluster agrees.

    Return None if the claim has failed or the route has changed; `dispatch.step` then says what
    follows.
    """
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
    failed_pools: Collection[Pool],
) -> Pool:
    """Claim the `choice` of `split`, and return the pool that results.

    Raises:
        UpstreamError: this node may not begin a session, or cannot use the pool of a shared key.
    """
    pool, proposal = choice
    try:
        if proposal is None:
            return pool
        pin = await context.stick_table.claim(proposal)
        if proposal.moved_from and not proposal.is_shared and pool.has_rooms:
            # An operator's override has moved a room. Its old backend still has to save the room's
            # state, so claim again as a shared key, which waits for that.
            shared_proposal = replace(
                proposal, moved_from=NO_BACKEND, choice=Choice.FIXED, is_shared=True
            )
            pin = await context.stick_table.claim(shared_proposal)
    except NoQuorumError as error:
        raise UpstreamError(503, str(error), outcome=Reason.NO_QUORUM) from error
    finally:
        context.reactor.update_time()
    pool = split.pool_after_claim(pin, pool, failed_pools)
    # All clients of a shared key must meet in the pool of its pin, so no other pool will do.
    # A pin names its pool in `pool`, or, if it only chooses a pool, in place of a backend.
    if proposal.is_shared and pool.name != (pool_named_by(pin.backend) or pin.pool):
        raise SharedKeyError("the pool of this shared key cannot be used")
    return pool
