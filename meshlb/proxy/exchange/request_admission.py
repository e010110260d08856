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
from meshlb.proxy.exchange.bodies.buffered_request import BufferedRequest
from meshlb.proxy.exchange.interface import RunningExchange
from meshlb.proxy.exchange.own_answers import send_own_response
from meshlb.proxy.exchange.records import reporting
from meshlb.proxy.exchange.request_state import (
    AWAITING_BODY,
    AWAITING_FILE,
    AWAITING_LOGIN,
    IDLE,
)
from meshlb.proxy.filters.chain import FilterChain
from meshlb.proxy.filters.filter import DeferredAdmission, Filter, WaitingClient
from meshlb.proxy.filters.order import ordered_chain
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.proxy.routing.route import Route
from meshlb.upstream.connections.http1 import ResponseReceiver, Upstream
from meshlb.upstream.pool import Pool


class AdmittingExchange(RunningExchange, Protocol):
    """The part of an `Exchange` that `RequestAdmission` uses."""

    def await_pin(self, request: RequestHead) -> None:
        """Go on to choose a backend, for which the cluster may have to agree on a new session."""

    def adopt_upstream(self, upstream: Upstream, pool: Pool) -> None:
        """Forward the response of `upstream`, such as a login service that a filter has called."""

    def refuse_or_abort(self, status: int, location: bytes = b"") -> None: ...


class RequestAdmission:
    """The checks before a backend is chosen; they end with `await_pin` or a response.

    The numbers below are those of the request's phases; phase 1 has found its route.
    """

    __slots__ = ("_context", "_exchange", "_receiver", "_state")

    def __init__(self, exchange: AdmittingExchange, *, receiver: ResponseReceiver) -> None:
        """Prepare to admit a request. `receiver` takes a response that a filter fetches for it."""
        self._exchange = exchange
        self._context = exchange.context
        self._state = exchange.state
        self._receiver = receiver

    # 2. Awaiting the filters

    def admit(
        self,
        filters: Iterator[Filter],
        request: RequestHead,
        previous_filters: FilterChain | None = None,
    ) -> None:
        """Run the remaining `filters` in order, and then go on to the static files.

        A filter may let the request pass, answer it, or decide later in a task.

        Args:
            previous_filters: the filters that have admitted the request before it was moved to this
                route; None if this is its first route.
        """
        for route_filter in filters:
            if previous_filters is None:
                objection = route_filter.admit(self._state, request)
            else:
                objection = route_filter.readmit(
                    self._state, request, previous_filters.find(type(route_filter))
                )
            if objection is None:
                continue
            if isinstance(objection, LocalResponse):
                self.send_filter_response(objection)
            else:  # The filter needs a task. Afterwards the iterator resumes at the next filter.
                run_remaining = partial(self.admit, filters, request, previous_filters)
                self._exchange.wait_in_task(
                    AWAITING_LOGIN, partial(self._await_filter, objection, run_remaining)
                )
            return
        self._await_file(request)

    def change_route(self, route: Route, request: RequestHead) -> None:
        """Move an admitted request to `route`, which matches it after a reload."""
        state = self._state
        previous_filters = state.route.filters
        missing_filters = [
            route_filter
            for route_filter in previous_filters.admit
            if route.filters.find(type(route_filter)) is None
        ]
        # Some kinds of filter still apply to the request although its new route lacks them.
        if route.pools and (
            carried_over := [
                route_filter for route_filter in missing_filters if route_filter.survives_rerouting
            ]
        ):
            route = replace(route, filters=ordered_chain(*route.filters.all, *carried_over))

        state.route = route
        state.decision = None
        state.pinned_to = ""
        # Undo the admission by the filters that the new route's settings lack.
        for route_filter in missing_filters:
            route_filter.revoke(state)
        self.admit(iter(route.filters.admit), request, previous_filters)

    async def _await_filter(
        self, decide: DeferredAdmission, run_remaining: Callable[[], None]
    ) -> None:
        """Wait for a filter's decision; then answer the request, or run the remaining filters."""
        reactor = self._context.reactor
        fd = self._exchange.connection.fd
        address_pair = self._exchange.connection.address_pair
        result = await decide(
            WaitingClient(reactor, fd, address_pair, self._receiver, self._exchange.adopt_upstream)
        )
        if isinstance(result, LocalResponse):
            self.send_filter_response(result)
        elif result:  # False means that the client already has a response, or has left.
            run_remaining()

    def send_filter_response(self, own_response: LocalResponse) -> None:
        """Send the response with which a filter ends the request."""
        if own_response.limit:  # A limit, such as a rate limit, has refused the request.
            self._context.recorder.record_limited_request(
                own_response, self._state.route, self._exchange.connection.client
            )
        if own_response.keep_alive:  # The client's connection stays open.
            send_own_response(self._context, self._exchange.connection, self._state, own_response)
        else:
            self._exchange.refuse_or_abort(own_response.status, own_response.location)

    # 3. Awaiting a file

    def _await_file(self, request: RequestHead) -> None:
        """Serve a static file if the route has one for `request`; otherwise go on to the pool."""
        if self._state.route.lacks_file(request.method, request.target):
            self._await_body(request)
        else:
            self._exchange.wait_in_task(AWAITING_FILE, partial(self._look_for_file, request))

    async def _look_for_file(self, request: RequestHead) -> None:
        # If the file exists, this is a copy of the route that serves it.
        self._state.route = await self._state.route.try_files(request)
        self._context.reactor.update_time()
        if not self._exchange.closed:
            self._await_body(request)

    # 4. Awaiting the body. The public methods implement `RequestOwner`, for the `BufferedRequest`.

    def _await_body(self, request: RequestHead) -> None:
        """Take the whole body from the client first, if a filter asks for that."""
        state = self._state
        context = self._context
        if request.body.kind is not NONE and state.buffered_body is None:
            for route_filter in state.route.filters.collect_body:
                if (bytes_max := route_filter.collect_body(state, request)) is not None:
                    state.enter(AWAITING_BODY)
                    state.forwarded_at = context.reactor.now
                    connection = self._exchange.connection
                    state.buffered_body = BufferedRequest(
                        context, connection, self, request, bytes_max
                    )
                    state.buffered_body.begin()
                    return
        self._exchange.await_pin(request)

    def on_body_buffered(self, request: RequestHead) -> None:
        """Find a backend for `request`, whose head now states the length of the buffered body."""
        state = self._state
        state.enter(IDLE)
        state.request = request
        # A reload may have changed the route during the upload.
        route = state.find_route(request)
        if route is state.route:
            self._exchange.await_pin(request)
        else:
            self.change_route(route, request)

    def on_buffer_failed(self, error: DownstreamError) -> None:
        """End a request whose body does not fit into the buffer, or cannot be read back."""
        self._state.note_early_end(Cause.OVERLOADED if error.status == 503 else Cause.DENIED)
        self._state.outcome = Reason.BUFFER_FULL if error.status >= 500 else Reason.BODY_LIMIT
        reporting.log_failure(self._state, error)
        self._exchange.refuse_or_abort(error.status)

    def resume_upload(self) -> None:
        """Continue, because the backend has been given the whole body."""
        self._receiver.resume_upload()

    def allows_trailer(self, name: bytes) -> bool:
        """Return whether the backend may get a trailer with the lower-case `name`."""
        return self._state.allows_trailer(name)

    def abort(self) -> None:
        """End the exchange after an internal error."""
        self._exchange.abort()
