"""Limits the request rate of each client of a route: the option `limit`.

A client is identified by its address, a header or its session, and gets 429 beyond the limit.
`core.load.rate_limits` counts the requests, under a *key* for each client. A limit's parameters are
its rate and burst.

Requests that Python serves pass `admit`. The C fast path counts its requests itself, and `plan`
gives it two callbacks (*questions*): one for a request's key, and one for the 429 response. A
callback returns a `Decided`, the pair (expiry, result). C caches the result under the properties of
the request that it depends on (*facts*). The expiry is a time, `ALWAYS` (it never expires) or
`ONCE` (it is not cached).

For example, a limit by the header `X-Key` has two facts: that header and the client's address.
Python hashes the header once, and C counts further requests with the same facts on its own.
"""

import math
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final, Self

from meshlb.config.schema import ListenerSettings, RouteSettings
from meshlb.config.schema.route import LimitSettings
from meshlb.core.affinity.session_key import KeyRule
from meshlb.core.affinity.split import Split
from meshlb.core.load.rate_limits import Limit, LimitPlan, Limits
from meshlb.core.protocols.http.request import RequestHead
from meshlb.model import StickyBy
from meshlb.net.connection_rate import key_of_address, limit_id_of
from meshlb.proxy.filters.filter import Filter, FilteredRequest, Objection
from meshlb.proxy.plans.facts import Fact, Piece, fact_of_rule
from meshlb.proxy.plans.steps import Do, Step
from meshlb.proxy.route_parts.own_answer import OwnAnswer
from meshlb.proxy.route_parts.place import name_of
from meshlb.proxy.route_parts.plan_draft import (
    ALWAYS,
    ONCE,
    Decided,
    PlanDraft,
    PlanRequest,
    question,
)
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.upstream.pool import Pool

RETRY_AFTER_S_MAX: Final = 86_400
"""The longest `Retry-After` that a client gets."""


class RateLimit(Filter):
    """Counts the requests that are on their way to a pool, and refuses those beyond `limit`."""

    __slots__ = ("_header", "_params", "_route", "limit")

    def __init__(self, limit: Limit, settings: RouteSettings) -> None:
        """Count with `limit`, for the route with these `settings`."""
        assert settings.limit is not None
        self.limit = limit
        self._route = settings
        self._params = settings.limit
        self._header: KeyRule | None = None
        if self._params.by == "header":
            self._header = KeyRule(StickyBy.HEADER, self._params.name or "", 0.0)

    @classmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        if settings.limit is None:
            return None
        return cls(counter_of(settings, source.limits), settings)

    def admit(self, state: FilteredRequest, request: RequestHead) -> Objection:
        if (target := state.destination) is None:
            return None
        key = self._key_of(target, request, state.client_of(request).address, state.table_now)
        if self.limit.admit(key, state.now):
            return None
        return too_many(name_of(self._route), self.limit.wait_s(key, state.now))

    def _key_of(
        self, target: Pool | Split[Pool], request: RequestHead, client: bytes, table_now: float
    ) -> bytes:
        """Return the key that counts `request`; a session id or header value in it is hashed."""
        key: bytes | None = None
        if self._header is not None:
            value = request.field(self._header.token)
            key = _first_pool(target).chooser.hasher.hash(self._header, value) if value else None
        elif self._params.by == "session":
            key = _session_key(target, request, client, table_now)
        return key_of_address(client) if key is None else key

    def plan(self, draft: PlanDraft) -> None:
        if (target := draft.destination) is None:
            return
        key_facts = self._facts_of_key(target, draft.session_facts)
        refusal_facts = None
        if key_facts is not None:
            refusal_facts = [*key_facts, *draft.answer_facts]
        ask_for_refusal = question(refusal_facts, partial(self._decide_refusal, target))
        ask_for_key = question(key_facts, partial(self._decide_key, target))
        draft.count.append(Step(Do.LIMIT_RATE, ask_for_key, (self.limit, ask_for_refusal)))

    def _facts_of_key(
        self, target: Pool | Split[Pool], session_facts: Sequence[Piece] | None
    ) -> list[Piece] | None:
        """Return the facts that `_key_of` reads; None if they are unknown, so nothing is cached."""
        address = Piece(Fact.ADDRESS)  # Every kind of key falls back to the address.
        if self._params.by == "client":
            return [address]
        if self._header is not None:
            return [Piece(Fact.FIELD, self._header.token), address]
        if self._params.by != "session" or session_facts is None:
            return None
        if not session_facts:
            return [address]
        id_rules = _first_pool(target).chooser.sessions.id_rules
        id_facts = filter(None, map(fact_of_rule, id_rules))
        return [*session_facts, *id_facts, address]

    def _decide_key(self, target: Pool | Split[Pool], asked: PlanRequest) -> Decided:
        """Return (expiry in the cache, the key under which a request is counted)."""
        client = asked.client.address
        key = self._key_of(target, asked.request, client, asked.table_now)
        if self._params.by != "session":
            return ALWAYS, key
        pool = _first_pool(target)
        if pool.chooser.sessions.ids_in(asked.request):
            return ONCE, key  # Whether a session id outranks a cookie depends on the id's pin.
        if key != key_of_address(client):
            # The key is that of a session, which may end.
            return asked.now + min(rule.reseal_s for rule in pool.rules), key
        if asked.has_session_key:
            return ONCE, key  # The session's key replaces the address once it has a pin.
        return ALWAYS, key

    def _decide_refusal(self, target: Pool | Split[Pool], asked: PlanRequest) -> Decided:
        """Return (expiry in the cache, the 429 response or None if Python has to send it)."""
        if self._route.users_file is not None:
            return ALWAYS, None  # The C code knows the user by now, but a refusal names none.
        key_until, key = self._decide_key(target, asked)
        wait_s = self.limit.wait_s(key, asked.now)
        response_until, response = asked.repeated(too_many(name_of(self._route), wait_s))
        retry_after_until = asked.now + repeated_s(wait_s)
        return min(response_until, key_until, retry_after_until), response

    def explain(self) -> str:
        params = self._params
        each = f"value of {params.name}" if params.by == "header" else params.by
        return f"limits each {each} to {params.requests:,} requests in {params.per_s:g} s"


def _first_pool(target: Pool | Split[Pool]) -> Pool:
    return target.pools[0] if isinstance(target, Split) else target


def _session_key(
    target: Pool | Split[Pool], request: RequestHead, client: bytes, now: float
) -> bytes | None:
    """Return the key of the session that `request` is routed by, or None if it has not begun."""
    pools: Sequence[Pool]
    if isinstance(target, Split):
        followed = target.follow(request, client, now)
        pools = target.pools if followed is None else (followed,)  # None: it may be about to move.
    else:
        pools = (target,)
    for pool in pools:
        sessions = pool.chooser.sessions
        if (session := sessions.find(request, client, now)) and sessions.has_begun(session, now):
            return session.key if session.rule.identifies_client else None
    return None


def too_many(route: str, wait_s: float) -> OwnAnswer:
    """Return the refusal of a client that may try again after `wait_s`."""
    retry_after_s = min(max(1, math.ceil(wait_s)), RETRY_AFTER_S_MAX)
    reason = f"a client exceeded the request `limit` of the route {route or 'for all'}"
    return OwnAnswer(429, retry_after_s=retry_after_s, limit="rate", reason=reason)


def repeated_s(wait_s: float) -> float:
    """Return how long the `Retry-After` for `wait_s`, in whole seconds, stays the same."""
    return wait_s - max(0, math.ceil(wait_s) - 1)


def counter_of(settings: RouteSettings, limits: Limits | LimitPlan) -> Limit:
    """Return the counter for the requests of a route that has a `limit`."""
    limit = settings.limit
    assert limit is not None
    coverage = _coverage_id(settings)
    params = _params_of(limit)
    # Equal routes at other nodes, or at other listeners of the same site, share one count. They
    # still do while a reload has changed the parameters at some nodes and not yet at others.
    id_ = limit_id_of(coverage, params) if coverage in limits.contested else coverage
    requests_per_s, burst = params
    return limits.of(id_, requests_per_s=requests_per_s, burst=burst)


def contested(listeners: Iterable[ListenerSettings]) -> frozenset[bytes]:
    """Return the ids of the limits whose rate or burst differs between listeners; see `Limits`."""
    params: dict[bytes, set[tuple[float, int]]] = {}
    for listener in listeners:
        for route in listener.routes:
            if route.limit is not None:
                params.setdefault(_coverage_id(route), set()).add(_params_of(route.limit))
    return frozenset(coverage for coverage, several in params.items() if len(several) > 1)


def _params_of(limit: LimitSettings) -> tuple[float, int]:
    """Return the rate per second, and the burst."""
    return limit.requests / limit.per_s, limit.burst or limit.requests


def _coverage_id(settings: RouteSettings) -> bytes:
    """Return an id for the requests that a limit covers and for how it identifies clients."""
    limit = settings.limit
    assert limit is not None
    if limit.group is not None:
        return limit_id_of("group", limit.group, limit.by, limit.name)
    # Unset conditions are left out, so that the id is the same in all releases.
    newer_suffixes = "_regex", "also", "certificate"
    further = (settings.header, settings.cookie, settings.query, settings.unless)
    return limit_id_of(
        settings.host,
        settings.path,
        settings.exact,
        *settings.from_,
        None,  # This separates the two lists.
        *settings.not_from,
        settings.scheme,
        *settings.method,
        settings.pool,
        limit.by,
        limit.name,
        *(each for each in further if each),
        *((name, value) for name, value in settings if name.endswith(newer_suffixes) and value),
    )
