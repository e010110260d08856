"""Defines a route: which requests it matches, a list of filters, and one action.

For example, a route matches `shop.example/api` (its *place*) for POST only (a condition), applies a
rate limit (a filter), and forwards to a pool (the action). `route_matching` chooses the route.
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
from meshlb.core.protocols.http.response import answer
from meshlb.proxy.actions.action import Action
from meshlb.proxy.actions.files import Files, FilesFirst
from meshlb.proxy.actions.fixed_answer import NOT_FOUND
from meshlb.proxy.actions.pool import ToPool
from meshlb.proxy.filters.chain import NO_FILTERS, FilterChain
from meshlb.proxy.filters.client_certificate import ClientCertificate
from meshlb.proxy.filters.filter import Responder, Variables
from meshlb.proxy.filters.login import Login
from meshlb.proxy.filters.request_headers import RequestHeaders
from meshlb.proxy.filters.time_limit import TimeLimit
from meshlb.proxy.logins.route_login import RouteLogin
from meshlb.proxy.plans.steps import Plan
from meshlb.proxy.route_parts.own_answer import OwnAnswer
from meshlb.proxy.route_parts.place import ANYWHERE, RoutePlace
from meshlb.proxy.routing.conditions import RouteConditions
from meshlb.records import dataclass
from meshlb.upstream.connections.connector import Connector
from meshlb.upstream.pool import Pool

_NO_VERSIONS: Final[Mapping[Connector, "Route"]] = MappingProxyType({})


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """A rule that matches requests and says how they are handled.

    Attributes:
        name: the name in logs, such as `shop.example/api`; empty for any host and path.
        id: tells a listener's routes apart; usually its number, and empty for the first route.
        conditions: conditions on a request other than its place; None: there are none.
        pool_filters: (pool name, filters) pairs; a split uses these in place of `filters`.
        settings: its options; None if this node has added the route.
        next_at_place: the next route with the same host and path, tried if this one does not match.
        pool, split: copied from the action, for quick access on each request.
        pools: the action's pool, or all pools of its split; never the static files of `files`.
        files: the action, if it tries static files before a pool; otherwise None.
        versions: for each pool of `split`, a copy of this route to that pool, by its connector.
        time_limit: the `TimeLimit` among the filters, if any, for quick access.
        is_final: a matching host and path suffice, so the search for a route can stop here.
        plan: the steps for the C code; None until `fast_path.plan` has compiled them.
    """

    name: str = ""
    id: bytes = b""
    place: RoutePlace = ANYWHERE
    conditions: RouteConditions | None = None
    filters: FilterChain = NO_FILTERS
    pool_filters: tuple[tuple[str, FilterChain], ...] = ()
    action: Action = NOT_FOUND
    settings: RouteSettings | None = field(default=None, compare=False)
    next_at_place: "Route | None" = None
    pool: Pool | None = field(init=False)
    split: Split[Pool] | None = field(init=False)
    pools: tuple[Pool, ...] = field(init=False)
    files: FilesFirst | None = field(init=False)
    versions: "Mapping[Connector, Route]" = field(init=False, compare=False, repr=False)
    time_limit: TimeLimit | None = field(init=False)
    is_final: bool = field(init=False)
    plan: Plan | None = field(init=False, compare=False)

    def __post_init__(self) -> None:
        action = self.action
        versions = _NO_VERSIONS
        pools: tuple[Pool, ...] = () if action.pool is None else (action.pool,)
        if action.split is not None:
            pools = action.split.pools
            own = dict(self.pool_filters)
            versions = {
                each.connector: replace(
                    self, action=action.with_pool(each), filters=own.get(each.name, self.filters)
                )
                for each in pools
            }
        is_final = action.takes_all and self.conditions is None and not self.needs_certificate
        object.__setattr__(self, "pool", action.pool)
        object.__setattr__(self, "split", action.split)
        object.__setattr__(self, "pools", pools)
        object.__setattr__(self, "files", action if type(action) is FilesFirst else None)
        object.__setattr__(self, "versions", versions)
        object.__setattr__(self, "time_limit", self.filters.find(TimeLimit))
        object.__setattr__(self, "is_final", is_final)
        object.__setattr__(self, "plan", None)

    def explain(self) -> list[str]:
        """Return a line for each filter, and one for the action."""
        return [*(each.explain() for each in self.filters.all), self.action.explain()]

    # Which clients are kept out. The search for a route depends on it; see `RouteTable.closes`.

    @property
    def login(self) -> RouteLogin | None:
        """The login that is required; None: there is none."""
        found = self.filters.find(Login)
        return None if found is None else found.login

    @property
    def needs_certificate(self) -> bool:
        """Whether clients without a certificate are refused."""
        return self.filters.find(ClientCertificate) is not None

    @property
    def closes(self) -> bool:
        """Whether the route keeps some or all clients out."""
        return self.action.refuses or self.login is not None or self.needs_certificate

    # What responds

    @property
    def backend_host(self) -> bytes:
        """The `Host` that backends get from this route; empty: the client's."""
        found = self.filters.find(RequestHeaders)
        return b"" if found is None else found.backend_host

    def leads_to(self, pool: Pool | None) -> bool:
        """Return whether `pool` may answer requests for this route."""
        if pool is None:
            return not self.pools
        return pool in self.pools or (self.files is not None and pool is self.files.folder)

    def lacks_file(self, method: bytes, target: bytes) -> bool:
        """Return whether no static file can answer, as far as is known without disk I/O.

        `target` is the client's. After False, `chosen` decides.
        """
        return self.files is None or self.files.lacks(method, self.filters.backend_target(target))

    async def chosen(self, request: RequestHead) -> "Route":
        """Return a copy of the route that serves the requested file if it exists, else `self`."""
        files = self.files
        filters = self.filters
        if files is None or not await files.has(filters.backend_target(request.target)):
            return self
        return replace(
            self, action=Files(files.folder), filters=filters.for_responder(Responder.FILES)
        )

    def answered_by(self, pool: Pool) -> "Route":
        """Return the route for a response of a login service, which `pool` stands for."""
        filters = self.filters.for_responder(Responder.LOGIN_SERVICE)
        return replace(self, action=ToPool(pool), filters=filters)

    def render(
        self, own: OwnAnswer, request: RequestHead | None, variables: Variables, added: bytes = b""
    ) -> "partial[bytes]":
        """Return a `RenderAnswer` for this node's `own` response, as the filters complete it.

        `added`: lines that are not edited, each with its CRLF.
        """
        page = own.page
        filters = self.filters.all
        for each in filters:
            page = page or each.error_page(own.status, request, variables, self.pool)

        def edit(lines: bytes) -> bytes:
            for each in filters:
                lines = each.edit_answer(own.status, request, variables, lines)
            return lines + added

        return partial(
            answer,
            own.status,
            at=time.time(),
            retry_after_s=own.retry_after_s,
            location=own.location,
            head_only=request is not None and request.method == b"HEAD",
            page=page,
            edit=edit,
        )


NOWHERE: Final = Route()
"""The route of a request that no other route takes: it answers with 404."""
