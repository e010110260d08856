"""Compiles a route into a plan: a short list of steps that the C fast path runs for each request.

Filters and actions contribute their own steps to a `PlanDraft`. This module adds the steps that
find a request's backend and that notice new sessions. It also lists the facts (request properties)
under which the result of a route's conditions is cached. A route is compiled at its first request,
because a cluster may have thousands of routes that change often.

For example, take this route, whose pool is sticky by the application's cookie `SID`:

    { path = "/api", pool = "app", max_body = "1MiB", headers.remove_response = ["Server"] }

Its plan has these steps, which `Do` explains:

    request     LIMIT_BODY 1048576            from the filter for `max_body`
                SEND (key template, picks)    from `_send_steps`
    response    REMOVE (b"server",)           from the filter for `headers`
    learning    LEARN_IF_COOKIE_SET b"sid"    from `_learning_steps`
    switching   ASK_IF_COOKIE_SET b"sid"      from `_upgrade_steps`

A route that the C code cannot serve has a plan too. Its only step is `LEAVE`, which hands the
request over to Python.
"""

import math
from collections.abc import Callable, Iterator, Sequence

from meshlb.config.schema.declarations import options_in_python
from meshlb.config.schema.route import CONDITIONS
from meshlb.core.affinity.learning.issued_session_ids import ISSUING_STATUS, PROTOCOLS
from meshlb.core.protocols.http.body_scanner import SEARCHABLE_CODINGS
from meshlb.model import StickyBy
from meshlb.proxy.context.listener_context import (
    RECHECK_S_MAX,
    ListenerContext,
    pool_check_interval_s,
)
from meshlb.proxy.exchange.streams.room_streams import FAST_PATH_AGE_S_MAX
from meshlb.proxy.fast_path import callbacks
from meshlb.proxy.filters.cors import PREFLIGHT_FIELDS
from meshlb.proxy.logs.access_line import TEMPLATES
from meshlb.proxy.plans.facts import (
    CERTIFICATE_FINGERPRINT,
    Fact,
    Piece,
    Template,
)
from meshlb.proxy.plans.steps import Count, Do, IdRequests, IssuedIdLocations, Plan, Step
from meshlb.proxy.route_parts.plan_draft import PlanDraft, plan_callback
from meshlb.proxy.routing.conditions import FieldConditions, RouteConditions
from meshlb.proxy.routing.route import Route
from meshlb.upstream.pool import Pool


def plan_of(context: ListenerContext, route: Route) -> Plan:
    """Return the plan for `route`, one of the routes of `context`; compile it at the first use."""
    if route.plan is None:
        object.__setattr__(route, "plan", _compile(context, route))  # `Route` is frozen.
    assert route.plan is not None
    return route.plan


def _compile(context: ListenerContext, route: Route) -> Plan:
    # Every plan has the conditions, so that the C code can pass a request on to the next route.
    conditions = (
        None
        if route.is_unconditional
        else plan_callback(_skip_decision_facts(route), callbacks.route_accepts)
    )
    pool = route.pool
    log_template = _log_template(context, route)

    # Only Python can carry out the route's action, such as serving files.
    if fallback_reason := _python_only_action(context, route):
        return Plan(conditions=conditions, request=(Step(Do.LEAVE, fallback_reason),))

    # Only Python implements one of the options. The plan names it, for operators to see.
    if option := _python_only_option(context, route):
        leave = Step(Do.LEAVE, Count.OPTION)
        return Plan(conditions=conditions, request=(leave,), python_only_option=option)

    # This node responds itself, as with a redirect, so no step is needed for a backend.
    draft = _draft_plan(context, route)
    if not route.pools:
        return Plan(conditions=conditions, request=tuple(draft.admission_steps), log=log_template)

    # A sticky rule reads the SOAP Header, which is in the body. A split's pools share their rules.
    if soap_names := _soap_names(route.pools[0]):
        waits_for_body = route.pools[0].rules[0].by is StickyBy.SOAP
        draft.admission_steps.insert(0, Step(Do.READ_SOAP, soap_names, waits_for_body))
    request_steps = (
        *draft.admission_steps,
        *draft.request_steps,
        *draft.counting_steps,
        *_send_steps(context, route),
    )

    # The route splits its traffic among several pools. For the response, the C code uses the plan
    # of the route's copy for the chosen pool; see `Route.split_routes`.
    if pool is None:
        return Plan(conditions=conditions, request=request_steps, log=log_template)

    # The route has one pool, so the steps and time-outs for the response are known too.
    idle_s = context.settings.timeouts.idle_s
    return Plan(
        conditions=conditions,
        request=request_steps,
        response=(
            *_response_inspection_steps(pool),
            *draft.inspection_steps,
            *draft.response_steps,
        ),
        learning=tuple(_learning_steps(pool)),
        switching=(*_upgrade_steps(pool), *draft.upgrade_steps),
        # A route's own time limit replaces the pool's `response_timeout`.
        response_timeout_s=math.inf if route.time_limit else pool.settings.response_timeout_s,
        handoff_after_s=_handoff_after_s(route),
        # After the shorter time-out Python takes over, and may find that the longer one applies.
        idle_timeout_s=min(idle_s, pool.settings.stream_timeout_s or idle_s),
        # A periodic check enforces the time-outs, and renews the session's pin.
        recheck_s=min(context.recheck_s, pool_check_interval_s(pool.summary)),
        log=log_template,
    )


def _log_template(context: ListenerContext, route: Route) -> Template | None:
    """Return the template for the route's lines in the access log; None: there is no log."""
    settings = context.settings
    if settings.access_log is None:
        return None
    make_template = TEMPLATES[settings.access_log_format]
    pool_name = None if route.pool is None else route.pool.name
    return make_template(settings.name, route.name, pool_name, has_user=route.login is not None)


def _handoff_after_s(route: Route) -> float:
    """Return the age at which Python takes an exchange of `route` over from the C code."""
    limit_s = route.time_limit.shortest_s if route.time_limit else math.inf
    # Only Python can register a long-running exchange as one of the connections of its room.
    has_rooms = any(pool.has_rooms for pool in route.pools)
    return min(limit_s, FAST_PATH_AGE_S_MAX) if has_rooms else limit_s


def _draft_plan(context: ListenerContext, route: Route) -> PlanDraft:
    """Return the steps of the route's filters and of its action."""
    destination = route.split or route.pool
    tracer = context.recorder.tracer
    # These are the request fields on which the filters' edits of this node's responses depend.
    response_depends_on = [
        name for route_filter in route.filters.all for name in route_filter.own_response_inputs
    ]
    draft = PlanDraft(
        destination=destination,
        sampling=None if tracer is None else tracer.sampling,
        session_facts=None
        if destination is None
        else context.cache.decisions.facts[destination].pieces,
        local_response_facts=[
            Piece(Fact.METHOD),
            *(Piece(Fact.FIELD, name) for name in response_depends_on),
        ],
    )
    # Hosts differ in the client certificates that they require, so a request must not be for a host
    # with other requirements than the SNI name of its connection.
    if context.routes.certificate_checks is not None:
        draft.admission_steps.append(
            Step(Do.LEAVE_UNLESS, callbacks.IS_HOST_ALLOWED_ON_CONNECTION, Count.OWN_ANSWER)
        )
    for route_filter in route.filters.all:
        route_filter.plan(draft)
    route.action.plan(draft)
    return draft


def _python_only_action(context: ListenerContext, route: Route) -> Count | None:
    """Return the reason for falling back if the route's action needs Python; else None."""
    # A route without settings is built in. Of these, C serves only the 404 for "no route matches".
    if route.settings is None:
        return None if route is context.routes.not_found_route else Count.OWN_ANSWER
    return route.action.fallback_reason


def _python_only_option(context: ListenerContext, route: Route) -> str:
    """Return the name of an option that keeps `route` off the fast path; empty if none does."""
    levels = [
        ("listener", context.settings),
        ("listener.routes", route.settings),
        *(("pool", pool.settings) for pool in route.pools),
    ]
    for level, settings in levels:
        if settings is not None and (option := next(options_in_python(settings), "")):
            return f"{level}.{option}"
    return ""


# The cache key for whether a route accepts a request


def _skip_decision_facts(route: Route) -> list[Piece] | None:
    """Return the facts that decide whether a request skips `route` for the next one.

    Return None if they are unknown, so that the result is not cached.
    """
    if route.settings is None:  # The route is built in.
        return None
    # A condition that only Python implements may read anything.
    if any(option.partition(".")[0] in CONDITIONS for option in options_in_python(route.settings)):
        return None
    facts = [] if route.conditions is None else list(_facts_of_conditions(route.conditions))
    return facts + route.action.skip_facts()


def _facts_of_conditions(conditions: RouteConditions) -> Iterator[Piece]:
    if conditions.allowed_networks or conditions.excluded_networks:
        yield Piece(Fact.ADDRESS)
    if conditions.scheme is not None:
        yield Piece(Fact.SCHEME)
    if conditions.methods or any(exclusion.methods for exclusion in conditions.unless):
        yield Piece(Fact.METHOD)
    # A CORS preflight also matches by the method that it announces.
    if conditions.cors is not None:
        yield from (Piece(Fact.FIELD, name) for name in PREFLIGHT_FIELDS)
    yield from _facts_of_fields(conditions.field_conditions)
    for exclusion in conditions.unless:
        yield from (Piece(Fact.HOST), Piece(Fact.PLACE, exclusion.host_path.paths))
        yield from _facts_of_fields(exclusion.field_conditions)


def _facts_of_fields(field_conditions: FieldConditions) -> Iterator[Piece]:
    yield from (Piece(Fact.FIELD, name) for name, _ in field_conditions.fields)
    yield from (Piece(Fact.COOKIE, name) for name, _ in field_conditions.cookies)
    yield from (Piece(Fact.PARAMETER, name.encode()) for name, _ in field_conditions.query)
    if field_conditions.certificate:
        yield CERTIFICATE_FINGERPRINT
    # A parameter may also be sent with percent-escapes in its name.
    if field_conditions.query:
        yield Piece(Fact.ESCAPED_PARAMETERS)


# The steps that find the backend


def _send_steps(context: ListenerContext, route: Route) -> Iterator[Step]:
    """Yield the last steps for a request, which find its backend and send it there."""
    destination = route.split or route.pools[0]
    session_facts = context.cache.decisions.facts[destination]
    # A session id that a backend has issued, such as Socket.IO's, may outrank the request's
    # cookies.
    if id_rules := route.pools[0].chooser.sessions.id_rules:
        id_locations = IssuedIdLocations(
            tuple(rule.token for rule in id_rules if rule.by is StickyBy.HEADER),
            tuple(rule.token + b"=" for rule in id_rules if rule.by is StickyBy.QUERY),
            _issued_id_checker(route.pools),
        )
        yield Step(Do.LOOK_FOR_ID, session_facts.template_with_ids, id_locations)
    yield from _expected_id_steps(route.pools)
    recheck_s = min(
        _handoff_after_s(route), *(pool_check_interval_s(pool.summary) for pool in route.pools)
    )
    # A short time-out or `ttl` may be due before the connection's next regular check.
    if recheck_s < RECHECK_S_MAX:
        yield Step(Do.CHECK_WITHIN, recheck_s)
    if route.split is not None:
        yield Step(Do.SPLIT, route.split_routes)
    yield Step(Do.SEND, session_facts.template, context.cache.picks_of(destination))


def _expected_id_steps(pools: Sequence[Pool]) -> Iterator[Step]:
    """Yield a step that notices requests for a new session id, if one of `pools` follows any."""
    handshakes: tuple[tuple[bytes, bytes], ...] = ()
    if any(pool.chooser.issued_keys.has_protocol_ids for pool in pools):
        # `dict.fromkeys` drops duplicates, and keeps the order.
        handshakes = tuple(
            dict.fromkeys((each.target_hint, each.continuation_parameter) for each in PROTOCOLS)
        )
    includes_posts = any(pool.chooser.issued_keys.learning_rules for pool in pools)
    if handshakes or includes_posts:
        yield Step(Do.EXPECT_ID, IdRequests(handshakes, includes_posts), SEARCHABLE_CODINGS)


def _issued_id_checker(pools: Sequence[Pool]) -> Callable[[bytes], bool]:
    """Return a function that checks a request line for an id that one of `pools` has issued."""
    if len(pools) == 1:
        return pools[0].connector.learner.has_issued_id_in
    return lambda line: any(pool.connector.learner.has_issued_id_in(line) for pool in pools)


# The steps for a response


def _response_inspection_steps(pool: Pool) -> Iterator[Step]:
    """Yield the steps that involve Python in the responses which may affect their session."""
    # Protocols such as Socket.IO and MCP issue session ids, which may come in an event stream.
    if pool.chooser.issued_keys.has_protocol_ids:
        yield Step(Do.WATCH_EVENTS, ISSUING_STATUS)
    # A response that may begin a login has to renew the load-balancer cookie.
    if any(rule.by is StickyBy.COOKIE for rule in pool.rules):
        yield Step(Do.ASK_IF_LOGIN)
    yield from _old_proxy_cookie_steps(pool)


def _old_proxy_cookie_steps(pool: Pool) -> Iterator[Step]:
    """Yield a step for the sticky cookie of the proxy that meshlb has replaced, if one is needed.

    When a backend sets that cookie, Python may have to write the backend's name into it.
    """
    if (old_cookie := pool.chooser.old_proxy.cookie) is not None and old_cookie.is_edited:
        yield Step(Do.ASK_IF_COOKIE_SET, old_cookie.name.lower())


def _learning_steps(pool: Pool) -> Iterator[Step]:
    """Yield the steps that find the responses in which a backend may issue a new session key."""
    issued_keys = pool.chooser.issued_keys
    yield from (Step(Do.LEARN_IF_FIELD, name) for name in issued_keys.key_fields)
    yield from (Step(Do.LEARN_IF_COOKIE_SET, name) for name in issued_keys.key_cookies)
    if issued_keys.has_protocol_ids:
        yield Step(Do.LEARN_IF_HANDSHAKE)
    # These rules look for a new id in the `Location` of a 201 or 202, and `learning_rules` in the
    # JSON that answers a POST.
    if issued_keys.creation_rules:
        yield Step(Do.LEARN_IF_CREATED)
    yield from (Step(Do.LEARN_IF_POST, rule.label.encode()) for rule in issued_keys.learning_rules)
    if names := _soap_names(pool):
        yield Step(Do.LEARN_IF_SOAP, names)


def _soap_names(pool: Pool) -> tuple[bytes, ...]:
    return tuple(name.encode() for name in pool.chooser.issued_keys.soap_names)


def _upgrade_steps(pool: Pool) -> Iterator[Step]:
    """Yield the steps that find a new session key in the fields of a 101 (protocol upgrade)."""
    issued_keys = pool.chooser.issued_keys
    if issued_keys.key_fields:
        yield Step(Do.ASK_IF_FIELD, tuple(issued_keys.key_fields))
    yield from (Step(Do.ASK_IF_COOKIE_SET, name) for name in issued_keys.key_cookies)
    yield from _old_proxy_cookie_steps(pool)
