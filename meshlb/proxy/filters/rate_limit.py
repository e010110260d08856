"""Limits the request rate of each client of a route: the option `limit`.

A client is identified by its address, a header or its session, and gets 429 beyond the limit.
`core.load.rate_limits` counts the requests under a key for each client. A limit's parameters are
its rate and burst.

Requests that Python serves pass `admit`. The C fast path counts its requests itself, and `plan`
gives it two callbacks: one for a request's key, and one for the 429 response. A callback returns a
`CallbackResult`, the pair (expiry, result). The C code caches the result by the properties of the
request that it depends on, which are called facts. The expiry is a time, `ALWAYS_VALID` or
`NOT_CACHED`.

For example, a limit by the header `X-Key` has two facts: that header and the client's address.
Python hashes the header once, and C counts further requests with the same facts on its own.
"""

import math
from collections.abc import Sequence
from functools import partial
from typing import Final, Self

from meshlb.config.schema import RouteSettings
from meshlb.core.affinity.keys.session_key import KeyRule, extract_key
from meshlb.core.affinity.split import Split
from meshlb.core.load.rate_limits import LimitPlan, Limits
from meshlb.core.protocols.http.request import RequestHead
from meshlb.model import PoolName, StickyBy
from meshlb.net.connection_rate import key_of_address
from meshlb.proxy.filters.filter import AdmissionResult, Filter, FilteredRequest
from meshlb.proxy.plans.facts import Fact, Piece, fact_of_rule
from meshlb.proxy.plans.steps import Do, Step
from meshlb.proxy.route_parts.host_path import route_name_of
from meshlb.proxy.route_parts.limit_identities import identity_of, params_of
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.proxy.route_parts.plan_draft import (
    ALWAYS_VALID,
    NOT_CACHED,
    CallbackResult,
    PlanDraft,
    PlanRequest,
    plan_callback,
)
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.upstream.pool import Pool

RETRY_AFTER_S_MAX: Final = 86_400
"""The longest `Retry-After` that a client gets."""


class RateLimit(Filter):
    """Counts the requests that are on their way to a pool, and refuses those beyond `limit`."""

    __slots__ = ("_header_rule", "_key_pool", "_params", "_route", "limit")

    def __init__(self, settings: RouteSettings, limits: Limits | LimitPlan) -> None:
        """Count the requests of the route with these `settings`, with one of the `limits`."""
        assert settings.limit is not None
        identity = identity_of(settings, limits)
        requests_per_s, burst = params_of(settings.limit)
        self.limit = limits.of(identity.id, requests_per_s=requests_per_s, burst=burst)
        self._key_pool = identity.key_pool
        self._route = settings
        self._params = settings.limit
        self._header_rule: KeyRule | None = None
        """The rule by which the header's value is hashed; None unless the limit is by a header."""
        if self._params.by == "header":
            self._header_rule = KeyRule(StickyBy.HEADER, identity.header or "", 0.0)

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        if settings.limit is None:
            return None
        return cls(settings, source.limits)

    def admit(self, state: FilteredRequest, request: RequestHead) -> AdmissionResult:
        if (destination := state.destination) is None:
            # A request that this node answers itself is not limited.
            return None
        key = self._key_of(destination, request, state.client_of(request).address, state.table_now)
        if self.limit.admit(key, state.now):
            return None
        return too_many_requests(route_name_of(self._route), self.limit.wait_s(key, state.now))

    def _key_of(
        self, destination: Pool | Split[Pool], request: RequestHead, client: bytes, table_now: float
    ) -> bytes:
        """Return the key under which `request` is counted.

        That is the hash of a header's value or of the session id, or else the client's address.
        `table_now` is the time on the clock of the stick table, which maps sessions to their
        backends.
        """
        key: bytes | None = None
        if self._header_rule is not None:
            if value := _sole_value(request, self._header_rule.token):
                hasher = _first_pool(destination).chooser.hasher
                key = hasher.hash(self._header_rule, value, self._key_pool)
        elif self._params.by == "session":
            key = _session_key(destination, request, client, table_now, self._key_pool)
        return key_of_address(client) if key is None else key

    def plan(self, draft: PlanDraft) -> None:
        """Have the C code count requests, with callbacks for the key and for the 429 response."""
        if (destination := draft.destination) is None:
            return
        key_facts = self._facts_of_key(destination, draft.session_facts)
        refusal_facts = None
        if key_facts is not None:
            refusal_facts = [*key_facts, *draft.local_response_facts]
        ask_for_refusal = plan_callback(refusal_facts, partial(self._decide_refusal, destination))
        ask_for_key = plan_callback(key_facts, partial(self._decide_key, destination))
        draft.counting_steps.append(Step(Do.LIMIT_RATE, ask_for_key, (self.limit, ask_for_refusal)))

    def _facts_of_key(
        self, destination: Pool | Split[Pool], session_facts: Sequence[Piece] | None
    ) -> list[Piece] | None:
        """Return the properties of a request that `_key_of` reads; None if they are unknown.

        With None, nothing is cached. `session_facts` are the properties that determine a request's
        session.
        """
        address = Piece(Fact.ADDRESS)  # Every kind of key falls back to the address.
        if self._params.by == "client":
            return [address]
        if self._header_rule is not None:
            # The lines, unlike their joined values, show whether the header is repeated.
            return [Piece(Fact.FIELDS_FROM, self._header_rule.token + b":"), address]
        if self._params.by != "session" or session_facts is None:
            return None
        if not session_facts:  # No part of a request can name a session.
            return [address]
        # These are the sticky rules for session ids that backends issue.
        id_rules = _first_pool(destination).chooser.sessions.id_rules
        id_facts = filter(None, map(fact_of_rule, id_rules))
        return [*session_facts, *id_facts, address]

    def _decide_key(
        self, destination: Pool | Split[Pool], plan_request: PlanRequest
    ) -> CallbackResult:
        """Return (expiry in the cache, the key under which a request is counted)."""
        client = plan_request.client.address
        key = self._key_of(destination, plan_request.request, client, plan_request.table_now)
        if self._params.by != "session":
            return ALWAYS_VALID, key

        pool = _first_pool(destination)
        if pool.chooser.sessions.ids_in(plan_request.request):
            # Whether a backend's session id takes precedence over a cookie depends on the id's
            # entry in the stick table, which can change.
            return NOT_CACHED, key
        if key != key_of_address(client):
            # The key is that of a session. The session may end, so the result has to expire.
            # `reseal_s` is the age at which a rule's cookie is renewed.
            return plan_request.now + min(rule.reseal_s for rule in pool.rules), key
        if plan_request.has_session_key:
            # The request is counted by its address only until its session is in the stick table.
            return NOT_CACHED, key
        return ALWAYS_VALID, key

    def _decide_refusal(
        self, destination: Pool | Split[Pool], plan_request: PlanRequest
    ) -> CallbackResult:
        """Return (expiry in the cache, the 429 response or None if Python has to send it)."""
        if self._route.users_file is not None:
            # The C code has checked the password by now, and would log the user's name. In Python
            # the limit comes before the login, so a refused request is logged without a user.
            return ALWAYS_VALID, None
        key_expiry, key = self._decide_key(destination, plan_request)
        wait_s = self.limit.wait_s(key, plan_request.now)
        response_expiry, response = plan_request.prerender(
            too_many_requests(route_name_of(self._route), wait_s)
        )
        retry_after_expiry = plan_request.now + retry_after_valid_s(wait_s)
        return min(response_expiry, key_expiry, retry_after_expiry), response

    def explain(self) -> str:
        params = self._params
        client_kind = f"value of {params.name}" if params.by == "header" else params.by
        return f"limits each {client_kind} to {params.requests:,} requests in {params.per_s:g} s"


def _sole_value(request: RequestHead, name: bytes) -> bytes | None:
    """Return the value of the header `name`; None if it is missing or sent with different values.

    Backends may read only the first or the last of several lines. If the others were part of the
    key, a client could use a valid API key without limit by adding a new line to each request.
    """
    joined = request.field(name)
    if joined is None or b"," not in joined:  # Repeated lines are joined by a comma.
        return joined
    fields = (line.partition(b":") for line in request.lines_to_forward.split(b"\r\n"))
    values = {value.strip(b" \t") for each, _, value in fields if each.lower() == name}
    # The lines lack the headers that this node rewrites, such as the list `X-Forwarded-For`.
    if not values:
        return joined
    return values.pop() if len(values) == 1 else None


def _first_pool(destination: Pool | Split[Pool]) -> Pool:
    """Return `destination` itself, or its first pool if it is a split between several."""
    return destination.pools[0] if isinstance(destination, Split) else destination


def _session_key(
    destination: Pool | Split[Pool],
    request: RequestHead,
    client: bytes,
    now: float,
    key_pool: PoolName | None,
) -> bytes | None:
    """Return the key of the session by which `request` is routed.

    Return None if no session has begun, or if other clients may send its key too. With
    `key_pool`, return the key that the same session id would have in that pool.
    """
    pools: Sequence[Pool]
    if isinstance(destination, Split):
        followed = destination.pool_if_pinned(request, client, now)
        # Without a pool to follow, the session may be about to move, so look in all pools.
        pools = destination.pools if followed is None else (followed,)
    else:
        pools = (destination,)
    for pool in pools:
        sessions = pool.chooser.sessions
        # A session is established if it has a valid cookie or a pin, so that a client cannot just
        # make it up.
        if (session := sessions.find(request, client, now)) and sessions.is_established(
            session, now
        ):
            rule = session.rule
            if not rule.is_own_to_client:
                return None
            if key_pool is None or rule.by is StickyBy.COOKIE:  # Each pool sets its own cookie.
                return session.key
            # Of several cookies with one name, the first need not be that of the session.
            hasher = pool.chooser.hasher
            value = extract_key(rule, request, client)
            if value is None or hasher.hash(rule, value) != session.key:
                return session.key
            return hasher.hash(rule, value, key_pool)
    return None


def too_many_requests(route: str, wait_s: float) -> LocalResponse:
    """Return the 429 response for a client that may try again after `wait_s`."""
    retry_after_s = min(max(1, math.ceil(wait_s)), RETRY_AFTER_S_MAX)
    reason = f"a client exceeded the request `limit` of the route {route or 'for all'}"
    return LocalResponse(429, retry_after_s=retry_after_s, limit="rate", reason=reason)


def retry_after_valid_s(wait_s: float) -> float:
    """Return the time until the `Retry-After` for `wait_s`, which is rounded up, changes."""
    return wait_s - max(0, math.ceil(wait_s) - 1)
