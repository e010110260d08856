"""Defines a route: which requests it matches, a list of filters, and one action.

For example, a route matches `shop.example/api` (its host and path) for POST only (a condition),
applies a rate limit (a filter), and forwards to a pool (the action). `route_matching` chooses the
route of a request.
"""

import time
from collections.abc import Mapping
from dataclasses import field, replace
from functools import partial
from types import MappingProxyType
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.core.affinity.split import Split
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import build_response
from meshlb.proxy.actions.action import Action
from meshlb.proxy.actions.files import Files, FilesFirst
from meshlb.proxy.actions.fixed_answer import NOT_FOUND
from meshlb.proxy.actions.pool import ToPool
from meshlb.proxy.filters.body_limit import BodyLimit
from meshlb.proxy.filters.chain import NO_FILTERS, FilterChain
from meshlb.proxy.filters.client_certificate import ClientCertificate
from meshlb.proxy.filters.filter import GetVariables, Responder
from meshlb.proxy.filters.login import Login
from meshlb.proxy.filters.rate_limit import RateLimit
from meshlb.proxy.filters.request_headers import RequestHeaders
from meshlb.proxy.filters.time_limit import TimeLimit
from meshlb.proxy.logins.route_login import RouteLogin
from meshlb.proxy.plans.steps import Plan
from meshlb.proxy.route_parts.host_path import ANY_HOST_PATH, HostPath
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.proxy.routing.conditions import RouteConditions
from meshlb.records import dataclass
from meshlb.upstream.connections.connector import Connector
from meshlb.upstream.pool import Pool

_NO_SPLIT_ROUTES: Final[Mapping[Connector, Route]] = MappingProxyType({})


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """A rule that matches requests and says how they are handled.

    Attributes:
        name: the name in logs, such as `shop.example/api`; empty for any host and path.
        id: tells a listener's routes apart; usually its number, and empty for the first route.
        host_path: the host and path that it matches.
        conditions: conditions on a request other than host and path; None: there are none.
        pool_filters: (pool name, filters) pairs. Requests that a split sends to such a pool get
            these in place of `filters`.
        settings: its options; None for a built-in route, which is not configured.
        is_for_any_address: it also answers clients that the listener's address rules refuse.
        is_bare_prefix_copy: it is a copy of a less specific route, for an exact path such as
            `/app`, and so comes after the configured routes for that exact path.
        has_added_login: it is a copy with the login of another route; see `route_limits`.
        next_at_host_path: the next route with the same host and path, tried if this one is skipped.
        pool: the action's pool, copied here for quick access on each request.
        split: the action's weighted split between several pools, copied likewise.
        pools: the action's pool, or all pools of its split; never the static files of `files`.
        files: the action, if it tries static files before a pool; otherwise None.
        split_routes: for each pool of `split`, a copy of this route that leads to just that pool.
            The keys are the pools' connectors, which find the connections to their backends.
        time_limit: the `TimeLimit` among the filters, if any, for quick access.
        is_unconditional: a matching host and path suffice, so the search for a route can stop here.
        plan: the steps for the C fast path; None until `fast_path.plan` has compiled them.
    """

    name: str = ""
    id: bytes = b""
    host_path: HostPath = ANY_HOST_PATH
    conditions: RouteConditions | None = None
    filters: FilterChain = NO_FILTERS
    pool_filters: tuple[tuple[str, FilterChain], ...] = ()
    action: Action = NOT_FOUND
    settings: RouteSettings | None = field(default=None, compare=False)
    is_for_any_address: bool = False
    is_bare_prefix_copy: bool = False
    has_added_login: bool = False
    next_at_host_path: Route | None = None
    pool: Pool | None = field(init=False)
    split: Split[Pool] | None = field(init=False)
    pools: tuple[Pool, ...] = field(init=False)
    files: FilesFirst | None = field(init=False)
    split_routes: Mapping[Connector, Route] = field(init=False, compare=False, repr=False)
    time_limit: TimeLimit | None = field(init=False)
    is_unconditional: bool = field(init=False)
    plan: Plan | None = field(init=False, compare=False)

    def __post_init__(self) -> None:
        action = self.action
        routes_by_connector = _NO_SPLIT_ROUTES
        pools: tuple[Pool, ...] = () if action.pool is None else (action.pool,)
        if action.split is not None:
            pools = action.split.pools
            filters_by_pool = dict(self.pool_filters)
            routes_by_connector = {
                pool.connector: replace(
                    self,
                    action=action.with_pool(pool),
                    filters=filters_by_pool.get(pool.name, self.filters),
                )
                for pool in pools
            }
        is_unconditional = (
            action.never_skips and self.conditions is None and not self.needs_certificate
        )

        # The dataclass is frozen, so its derived fields cannot simply be assigned.
        object.__setattr__(self, "pool", action.pool)
        object.__setattr__(self, "split", action.split)
        object.__setattr__(self, "pools", pools)
        object.__setattr__(self, "files", action if type(action) is FilesFirst else None)
        object.__setattr__(self, "split_routes", routes_by_connector)
        object.__setattr__(self, "time_limit", self.filters.find(TimeLimit))
        object.__setattr__(self, "is_unconditional", is_unconditional)
        object.__setattr__(self, "plan", None)

    @property
    def destination_names(self) -> list[str]:
        """The names of the pools, and of the folder of files, to which it may send requests."""
        folders = () if self.files is None else (self.files.folder,)
        return [destination.name for destination in (*self.pools, *folders)]

    def shares_destination(self, other: Route) -> bool:
        """Return whether both routes lead to one pool, or to one folder of files."""
        return not {*self.destination_names}.isdisjoint(other.destination_names)

    def explain(self) -> list[str]:
        """Describe each filter and the action in one line each, for `meshlb explain`."""
        return [
            *(route_filter.explain() for route_filter in self.filters.all),
            self.action.explain(),
        ]

    # Access restrictions. The search for a route depends on them; see
    # `RouteTable.restricts_access`.

    @property
    def login(self) -> RouteLogin | None:
        """The login that is required; None: there is none."""
        route_filter = self.filters.find(Login)
        return None if route_filter is None else route_filter.login

    @property
    def needs_certificate(self) -> bool:
        """Whether clients without a certificate are refused."""
        return self.filters.find(ClientCertificate) is not None

    @property
    def restricts_access(self) -> bool:
        """Whether the route refuses requests, or requires a login or a client certificate."""
        return self.action.refuses or self.login is not None or self.needs_certificate

    @property
    def has_limits(self) -> bool:
        """Whether the route has a `limit` or a `max_body`."""
        return any(type(each) in (RateLimit, BodyLimit) for each in self.filters.admit)

    @property
    def may_restrict_only_get(self) -> bool:
        """Whether a HEAD may escape a restriction, because the conditions name GET without it."""
        if self.conditions is None:
            return False
        restricting = self.restricts_access or self.has_limits
        method_lists = [self.conditions.methods] if restricting else []
        method_lists += [
            entry.methods
            for entry in self.conditions.unless
            if (restricting if entry.is_reversed else not self.action.refuses)
        ]
        return any(b"GET" in methods and b"HEAD" not in methods for methods in method_lists)

    # The source of the response

    @property
    def backend_host(self) -> bytes:
        """The `Host` that backends get from this route; empty: the client's."""
        route_filter = self.filters.find(RequestHeaders)
        return b"" if route_filter is None else route_filter.backend_host

    def leads_to(self, pool: Pool | None) -> bool:
        """Return whether `pool` may answer requests for this route; None stands for this node."""
        if pool is None:
            return not self.pools
        return pool in self.pools or (self.files is not None and pool is self.files.folder)

    def lacks_file(self, method: bytes, target: bytes) -> bool:
        """Return whether no static file can answer, as far as is known without disk I/O.

        `target` is the client's, before any rewrite. If the result is False, `try_files` has to
        check the disk.
        """
        return self.files is None or self.files.lacks_file(
            method, self.filters.backend_target(target)
        )

    async def try_files(self, request: RequestHead) -> Route:
        """Return a copy of the route that serves the requested file; `self` if there is none."""
        files = self.files
        filters = self.filters
        if files is None or not await files.has_file(filters.backend_target(request.target)):
            return self
        return replace(
            self, action=Files(files.folder), filters=filters.for_responder(Responder.FILES)
        )

    def for_login_service(self, pool: Pool) -> Route:
        """Return a copy of the route for relaying a response of the login service `pool`."""
        filters = self.filters.for_responder(Responder.LOGIN_SERVICE)
        return replace(self, action=ToPool(pool), filters=filters)

    def render(
        self,
        response: LocalResponse,
        request: RequestHead | None,
        variables: GetVariables,
        extra_lines: bytes = b"",
    ) -> partial[bytes]:
        """Return a function that renders a response of this node, as the filters edit it.

        That function is a `RenderResponse`: it still needs to know whether the connection is
        closed.

        Args:
            request: None if there is no valid request.
            variables: returns the request's values for placeholders such as `{client}`.
            extra_lines: header lines that the filters do not edit, each with its CRLF.
        """
        page = response.page
        filters = self.filters.all
        for route_filter in filters:
            page = page or route_filter.error_page(response.status, request, variables, self.pool)

        def edit(lines: bytes) -> bytes:
            for route_filter in filters:
                lines = route_filter.edit_own_response(response.status, request, variables, lines)
            return lines + extra_lines

        return partial(
            build_response,
            response.sent_status or response.status,
            at=time.time(),
            retry_after_s=response.retry_after_s,
            location=response.location,
            head_only=request is not None and request.method == b"HEAD",
            page=page,
            edit=edit,
        )


NOT_FOUND_ROUTE: Final = Route()
"""The route of a request that no other route takes: it answers with 404."""
