"""Takes a request through the phases before a backend is chosen: filters, file and body.

The filters may refuse the request (a rate limit, a login); then a static file may answer it; then
its body may be buffered. A request that a reload moves to another route passes these phases again.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Protocol

from meshlb.core.protocols.http.framing import NONE
from meshlb.core.protocols.http.request import RequestHead
from meshlb.errors import Cause, DownstreamError
from meshlb.outcomes import Reason
from meshlb.proxy.exchange import reporting
from meshlb.proxy.exchange.buffered_request import BufferedRequest
from meshlb.proxy.exchange.interface import RunningExchange
from meshlb.proxy.exchange.own_answers import answer
from meshlb.proxy.exchange.request_state import (
    AWAITING_BODY,
    AWAITING_FILE,
    AWAITING_LOGIN,
    IDLE,
)
from meshlb.proxy.filters.chain import FilterChain
from meshlb.proxy.filters.filter import Deferred, Filter, WaitingClient
from meshlb.proxy.filters.order import in_order
from meshlb.proxy.route_parts.own_answer import OwnAnswer
from meshlb.proxy.routing.route import Route
from meshlb.upstream.connections.http1 import ResponseReceiver, Upstream
from meshlb.upstream.pool import Pool


class AdmittingExchange(RunningExchange, Protocol):
    """The part of an `Exchange` that `RequestAdmission` uses."""

    def await_pin(self, request: RequestHead) -> None: ...

    def adopt_upstream(self, upstream: Upstream, pool: Pool) -> None: ...

    def refuse_or_abort(self, status: int, location: bytes = b"") -> None: ...


class RequestAdmission:
    """Phases 2 to 4 of a request (see `exchange`); they end with `await_pin` or a response."""

    __slots__ = ("_context", "_exchange", "_receiver", "_state")

    def __init__(self, exchange: AdmittingExchange, *, receiver: ResponseReceiver) -> None:
        """`receiver` takes a response that a filter fetches for the client."""
        self._exchange = exchange
        self._context = exchange.context
        self._state = exchange.state
        self._receiver = receiver

    # 2. Awaiting the filters

    def admit(
        self, filters: Iterator[Filter], request: RequestHead, earlier: FilterChain | None = None
    ) -> None:
        """Run the remaining `filters`; `earlier` is the chain that admitted it before a reload."""
        for each in filters:
            if earlier is None:
                objection = each.admit(self._state, request)
            else:
                objection = each.readmit(self._state, request, earlier.find(type(each)))
            if objection is None:
                continue
            if isinstance(objection, OwnAnswer):
                self.answer(objection)
            else:
                go_on = partial(self.admit, filters, request, earlier)
                self._exchange.wait_in_task(
                    AWAITING_LOGIN, partial(self._await_filter, objection, go_on)
                )
            return
        self._await_file(request)

    def change_route(self, route: Route, request: RequestHead) -> None:
        """Move an admitted request to `route`, which matches it after a reload."""
        state = self._state
        earlier = state.route.filters
        left = [each for each in earlier.admit if route.filters.find(type(each)) is None]
        if route.pools and (kept := [each for each in left if each.follows_request]):
            route = replace(route, filters=in_order(*route.filters.all, *kept))
        state.route = route
        state.decision = None
        state.pinned_to = ""
        for each in left:
            each.revoke(state)
        self.admit(iter(route.filters.admit), request, earlier)

    async def _await_filter(self, decide: Deferred, go_on: Callable[[], None]) -> None:
        reactor = self._context.reactor
        fd = self._exchange.connection.fd
        address_pair = self._exchange.connection.address_pair
        decided = await decide(
            WaitingClient(reactor, fd, address_pair, self._receiver, self._exchange.adopt_upstream)
        )
        if isinstance(decided, OwnAnswer):
            self.answer(decided)
        elif decided:
            go_on()

    def answer(self, own: OwnAnswer) -> None:
        """Send the response with which a filter ends the request."""
        if own.limit:
            self._context.recorder.note_refusal(
                own, self._state.route, self._exchange.connection.client
            )
        if own.goes_on:
            answer(self._context, self._exchange.connection, self._state, own)
        else:
            self._exchange.refuse_or_abort(own.status, own.location)

    # 3. Awaiting a file

    def _await_file(self, request: RequestHead) -> None:
        """Serve a static file if the route has one for `request`; otherwise go on to the pool."""
        if self._state.route.lacks_file(request.method, request.target):
            self._await_body(request)
        else:
            self._exchange.wait_in_task(AWAITING_FILE, partial(self._look_for_file, request))

    async def _look_for_file(self, request: RequestHead) -> None:
        self._state.route = await self._state.route.chosen(request)
        self._context.reactor.update_time()
        if not self._exchange.closed:
            self._await_body(request)

    # 4. Awaiting the body; see `RequestOwner`

    def _await_body(self, request: RequestHead) -> None:
        """Take the whole body from the client first, if a filter asks for that."""
        state = self._state
        context = self._context
        if request.body.kind is not NONE and state.buffered is None:
            for each in state.route.filters.collect_body:
                if (bytes_max := each.collect_body(state, request)) is not None:
                    state.enter(AWAITING_BODY)
                    state.forwarded_at = context.reactor.now
                    connection = self._exchange.connection
                    state.buffered = BufferedRequest(context, connection, self, request, bytes_max)
                    state.buffered.begin()
                    return
        self._exchange.await_pin(request)

    def body_is_buffered(self, request: RequestHead) -> None:
        """Find a backend for `request`, whose head now states the length of the buffered body."""
        state = self._state
        state.enter(IDLE)
        state.request = request
        route = state.find_route(request)
        if route is state.route:
            self._exchange.await_pin(request)
        else:
            self.change_route(route, request)

    def buffer_failed(self, error: DownstreamError) -> None:
        """End a request whose body has no room, or cannot be read back."""
        self._state.note_end(Cause.OVERLOADED if error.status == 503 else Cause.DENIED)
        self._state.outcome = Reason.BUFFER_FULL if error.status >= 500 else Reason.BODY_LIMIT
        reporting.log_failure(self._state, error)
        self._exchange.refuse_or_abort(error.status)

    def resume_upload(self) -> None:
        """Continue, because the backend has been given the whole body."""
        self._receiver.resume_upload()

    def takes_trailer(self, name: bytes) -> bool:
        """Return whether the backend may get a trailer with the lower-case `name`."""
        return self._state.takes_trailer(name)

    def abort(self) -> None:
        """End the exchange after an internal error."""
        self._exchange.abort()
