"""Limits the request rate of each client of a route: the option `limit`.

A client is identified by its address, a header or its session, and gets 429 beyond the limit.
Below, a limit's *place* is an id for the requests that it covers, and its *terms* are its rate and
burst. `core.load.rate_limits` counts the requests.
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

    __slots__ = ("_header", "_route", "_terms", "limit")

    def __init__(self, limit: Limit, settings: RouteSettings) -> None:
        """Count with `limit`, for the route with these `settings`."""
        assert settings.limit is not None
        self.limit, self._route, self._terms = limit, settings, settings.limit
        name = settings.limit.name or ""
        self._header = KeyRule(StickyBy.HEADER, name, 0.0) if self._terms.by == "header" else None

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
            key = _first_pool(target).chooser.hash(self._header, value) if value else None
        elif self._terms.by == "session":
            key = _session_key(target, request, client, table_now)
        return key_of_address(client) if key is None else key

    def plan(self, draft: PlanDraft) -> None:
        if (target := draft.destination) is None:
            return
        facts = self._facts_of_key(target, draft.session_facts)
        refusal = question(
            facts and [*facts, *draft.answer_facts], partial(self._which_refusal, target)
        )
        which_key = question(facts, partial(self._which_key, target))
        draft.count.append(Step(Do.LIMIT_RATE, which_key, (self.limit, refusal)))

    def _facts_of_key(
        self, target: Pool | Split[Pool], of_session: Sequence[Piece] | None
    ) -> list[Piece] | None:
        """Return the facts that `_key_of` reads; None: they are not known."""
        of_ids = filter(None, map(fact_of_rule, _first_pool(target).chooser.sessions.id_rules))
        by = {
            "client": [],
            "header": None if self._header is None else [Piece(Fact.FIELD, self._header.token)],
            "session": of_session and [*of_session, *of_ids],
        }.get(self._terms.by)
        return None if by is None else [*by, Piece(Fact.ADDRESS)]

    def _which_key(self, target: Pool | Split[Pool], asked: PlanRequest) -> Decided:
        """Decide under which key a request is counted."""
        request, client, pool = asked.request, asked.client.address, _first_pool(target)
        key = self._key_of(target, request, client, asked.table_now)
        if self._terms.by != "session":
            return ALWAYS, key
        if pool.chooser.sessions.ids_in(request):
            return ONCE, key  # Its pin decides whether an id outranks a cookie.
        if key != key_of_address(client):
            return asked.now + min(rule.reseal_s for rule in pool.rules), key
        # Do not cache this for a session key, which replaces the address once it has a pin.
        return ONCE if asked.has_session_key else ALWAYS, key

    def _which_refusal(self, target: Pool | Split[Pool], asked: PlanRequest) -> Decided:
        """Decide on the response to a client that is beyond the limit; None: Python sends it."""
        if self._route.users_file is not None:
            return ALWAYS, None  # The C code knows the user by now, but a refusal names none.
        key_until, key = self._which_key(target, asked)
        wait_s = self.limit.wait_s(key, asked.now)
        until, refusal = asked.repeated(too_many(name_of(self._route), wait_s))
        return min(until, key_until, asked.now + repeated_s(wait_s)), refusal

    def explain(self) -> str:
        terms = self._terms
        each = f"value of {terms.name}" if terms.by == "header" else terms.by
        return f"limits each {each} to {terms.requests:,} requests in {terms.per_s:g} s"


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
    place, terms = _place_of(settings), _terms_of(limit)
    # Equal routes at other nodes, or at other listeners of the same site, share one count. They
    # still do while a reload has changed the terms at some nodes and not yet at others.
    id_ = limit_id_of(place, terms) if place in limits.contested else place
    requests_per_s, burst = terms
    return limits.of(id_, requests_per_s=requests_per_s, burst=burst)


def contested(listeners: Iterable[ListenerSettings]) -> frozenset[bytes]:
    """Return the ids of the limits whose rate or burst differs between listeners; see `Limits`."""
    terms: dict[bytes, set[tuple[float, int]]] = {}
    for listener in listeners:
        for route in listener.routes:
            if route.limit is not None:
                terms.setdefault(_place_of(route), set()).add(_terms_of(route.limit))
    return frozenset(place for place, several in terms.items() if len(several) > 1)


def _terms_of(limit: LimitSettings) -> tuple[float, int]:
    """Return the rate per second, and the burst."""
    return limit.requests / limit.per_s, limit.burst or limit.requests


def _place_of(settings: RouteSettings) -> bytes:
    """Return an id for the requests that a limit covers and for how it identifies clients."""
    limit = settings.limit
    assert limit is not None
    if limit.group is not None:
        return limit_id_of("group", limit.group, limit.by, limit.name)
    # Unset conditions are left out, so that the id is the same in all releases.
    newer = "_regex", "also", "certificate"
    further = (settings.header, settings.cookie, settings.query, settings.unless)
    return limit_id_of(
        settings.host,
        settings.path,
        settings.exact,
        *settings.from_,
        None,
        *settings.not_from,
        settings.scheme,
        *settings.method,
        settings.pool,
        limit.by,
        limit.name,
        *(each for each in further if each),
        *((name, value) for name, value in settings if name.endswith(newer) and value),
    )
