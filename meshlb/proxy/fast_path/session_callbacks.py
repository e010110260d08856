"""The callbacks by which the C fast path has Python find and pin the backend of a session.

For example, C calls `resolve_session` for a cookie that is not in the decision cache. The results
come from the code that Python uses when it serves a request itself.

To claim a pin is to have the cluster agree on it. A pin is claimed here only for an exchange that
can wait for that in C, so no claim is repeated if Python takes the exchange over.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, Literal

from meshlb.bounded import Memo
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.keys.session_key import NO_IDS
from meshlb.core.affinity.learning.issued_session_ids import (
    EVENT_STREAM,
    may_ask_for_id,
    session_id_scanner,
)
from meshlb.core.protocols.http.fields import field_value
from meshlb.core.protocols.http.request import RequestHead, RequestParser
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.core.protocols.http.soap import is_plain_xml, soap_scanner
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.decision_cache.decisions import KnownSession
from meshlb.proxy.exchange.claims_in_c import AwaitedClaim, ResumeInC
from meshlb.proxy.filters.prefix import Prefix
from meshlb.proxy.plans.facts import pack_elements, unpack_elements
from meshlb.proxy.plans.steps import Count
from meshlb.proxy.routing.route import Route
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool

PAGE_BYTES_MAX: Final = 1 << 20
"""The longest response that stays in C if it begins a session; a longer one is a download."""


class LazyRequestHead(RequestHead):
    """A request head that C has validated, and that is parsed only if a sticky rule needs that.

    Most decisions on sessions read one field or the cookies, and take less time than the parser.
    """

    __slots__ = ("_head", "_parser")

    def __init__(self, parser: RequestParser, head: bytes, lb_cookies: bytes) -> None:
        """Wrap the raw `head`; `lb_cookies` has its load-balancer cookies, joined by `;`."""
        self._parser = parser
        self._head = head
        self.method, self.target, _ = head.split(b" ", 2)
        self.lb_cookies = lb_cookies.split(b";") if lb_cookies else []
        self.soap_elements = NO_IDS

    def field(self, name: bytes) -> bytes | None:
        """Return the value of the field with the lower-case `name`, or None, without the parser."""
        return field_value(self._head, name)

    def __getattr__(self, name: str) -> Any:
        """Parse the head for an attribute that `__init__` has not set."""
        # Each new session reads `upgrade`, so the usual case does without the parser.
        if name == "upgrade" and self.field(b"upgrade") is None:
            return b""
        return getattr(self._parser.parse(self._head), name)


class _PlainXmlCache(Memo[bool | None]):
    def __missing__(self, content_type: bytes) -> bool | None:
        is_plain = is_plain_xml(content_type)
        self.keep(content_type, is_plain)
        return is_plain


PLAIN_XML: Final = _PlainXmlCache()
"""The cached results of `is_plain_xml` by Content-Type, for the C code's SOAP reader."""


def soap_elements(
    context: ListenerContext, route: Route, head: bytes, peer: bytes, body: bytes
) -> bytes | None:
    """Return the value of `Fact.SOAP_ELEMENTS` for a body that the C code cannot parse.

    `body` is the part that has arrived. Return None if Python has to take the request over, for
    example because that part does not have the entire SOAP Header.
    """
    request = context.heads.parser.parse(head)
    # The stick table pauses during a hot upgrade, and only Python can wait for it.
    if context.stick_table.is_paused:
        return None
    for pool in route.pools:
        if pool.chooser.sessions.needs_body(request, peer, context.table_now):
            names = pool.chooser.issued_keys.soap_names
            if (scanner := soap_scanner(request, names)) is not None:
                return pack_elements(names, scanner.found) if scanner.feed(body) else None
    return b""


def resolve_session(
    context: ListenerContext,
    route: Route,
    head: bytes,
    lb_cookies: bytes,
    packed_soap_elements: bytes | None,
    client: bytes,
    secure: bool,
    cache_key: bytes | None,
    has_issued_id: bool,
    is_last_request: bool,
) -> KnownSession | Literal[False] | None:
    """Choose the backend for a request with a session key, and cache that choice if it is reusable.

    Args:
        lb_cookies, packed_soap_elements: the values of `Fact.LB_COOKIES` and `Fact.SOAP_ELEMENTS`.
        client, secure: the real client's address, and whether it uses TLS; see `ClientFacts`.
        cache_key: the key in the session cache; None: the choice is not cached.
        has_issued_id: the request may have a session id that a backend has issued, which is part of
            `cache_key`.
        is_last_request: the session is unlikely to send more requests, so nothing is cached.

    Returns:
        A `KnownSession` with the backend. If the session key is new, it is marked with
        `Count.PINS_CLAIMED`, and the C code calls `claim_for_request` next.

        None if Python has to take the request over: the session has to move, or the cluster has to
        be asked about an id.

        False if the request is to be balanced like one without a session key: it has only ids that
        nobody has issued, or only cookies of other pools and is to get no session.
    """
    pool = route.pool
    split = route.split
    now = context.table_now
    request = LazyRequestHead(context.heads.parser, head, lb_cookies)
    # The stick table pauses during a hot upgrade, and only Python can wait for it.
    if context.stick_table.is_paused:
        return None
    if packed_soap_elements:
        request.soap_elements = unpack_elements(
            route.pools[0].chooser.issued_keys.soap_names, packed_soap_elements
        )

    # Find the pool. If a backend-issued id has no pin here, another node may have pinned it; Python
    # then has to ask the cluster (an inquiry). A route that splits has no `pool` so far.
    # A rule with the option `learn` accepts only ids that a backend has issued.
    has_learning_rules = bool(route.pools[0].chooser.issued_keys.learning_rules)
    may_need_inquiry = has_issued_id or has_learning_rules
    if split is not None and not (may_need_inquiry and split.inquiry(request, now)):
        pool = split.pool_if_pinned(request, client, now)
    if pool is None or (may_need_inquiry and pool.chooser.inquiry(request, now)):
        return None

    # With `may_begin`, a key without a pin is balanced too, and gets a proposal to claim.
    decision = pool.chooser.route_if_pinned(request, client, now, may_begin=split is None)
    if decision is None:  # No pin leads to a backend.
        may_have_only_unissued_ids = (
            has_learning_rules and not lb_cookies and pool.chooser.old_proxy.cookie is None
        )
        pool_begins_no_sessions = not any(rule.cookie.begins_sessions for rule in pool.rules)
        may_be_keyless = (
            split is None
            and not has_issued_id
            and (may_have_only_unissued_ids or pool_begins_no_sessions)
        )
        if may_be_keyless and pool.chooser.sessions.find(request, client, now) is None:
            return False
        return None
    if (proposal := decision.proposal) is not None:  # The key is new, and has to be claimed.
        proposed = pool.backends[proposal.backend]
        return _uncached_session(pool, proposed, decision, proposal.key, Count.PINS_CLAIMED)
    if decision.key is None or (backend := _endpoint_of(pool, decision)) is None:
        return None

    # A request with several ids is not cached: an id without a pin may get one later, and then
    # outrank the others.
    if (
        cache_key
        and not is_last_request
        and not (has_issued_id and len(pool.chooser.sessions.ids_in(request)) > 1)
    ):
        session = context.cache_decision(cache_key, pool, decision, backend, with_id=has_issued_id)
        if session is not None:
            return session
    cookie_lines = pool.chooser.cookies.lines(decision, request, secure=secure)
    return _uncached_session(pool, backend, decision, decision.key, Count.PINS_HIT, cookie_lines)


def _uncached_session(
    pool: Pool,
    backend: Backend,
    decision: Decision[Backend],
    session_key: bytes,
    counter: Count,
    cookie_lines: bytes = b"",
) -> KnownSession:
    """Return a `KnownSession` that is valid for one request, and is not cached."""
    connector = pool.connector
    return KnownSession(
        backend, connector, connector.meter, decision, session_key, counter, cookie_lines
    )


def _endpoint_of(pool: Pool, decision: Decision[Backend]) -> Backend | None:
    """Return the chosen backend or, if it has a host name, the endpoint (address) to connect to.

    Return None if there is no backend, or if no endpoint can be chosen at once.
    """
    backend = decision.backend
    if backend is not None and backend.endpoints:
        return pool.connector.endpoints.find_now(decision)
    return backend


def record_pin(route: Route, session: KnownSession) -> None:
    """Store the pin of a session that begins with a WebSocket, as its cookie may not come back."""
    route.pools[0].chooser.pins.store_minted(session.decision)


def claim_for_request(
    context: ListenerContext,
    route: Route,
    head: bytes,
    session: KnownSession,
    fd: int,
    after_claim: ResumeInC,
    lb_cookies: bytes,
    secure: bool,
) -> AwaitedClaim:
    """Claim the pin that `session` proposes, for a request that waits in C meanwhile.

    Args:
        fd: the descriptor of the client's connection.
        after_claim: resumes the exchange in C when the claim has ended.
    """
    request = LazyRequestHead(context.heads.parser, head, lb_cookies)
    get_result = partial(_agreed_session, route.pools[0], session.decision, request, secure)
    claim = AwaitedClaim(context.reactor, fd, after_claim, get_result)
    session.connector.claim_soon(session.decision, claim)
    return claim


def _agreed_session(
    pool: Pool, decision: Decision[Backend], request: RequestHead, secure: bool
) -> KnownSession | None:
    """Return the session for the backend on which the cluster has agreed, once a claim has ended.

    Return None if Python has to take the request over: there is no such backend, it has several
    addresses, or the pool no longer has it.
    """
    agreed_backend = decision.backend
    if (
        agreed_backend is None
        or agreed_backend.has_many_endpoints
        or pool.backends.get(agreed_backend.name) is not agreed_backend
    ):
        return None
    if decision.key is None or (backend := _endpoint_of(pool, decision)) is None:
        return None
    cookie_lines = pool.chooser.cookies.lines(decision, request, secure=secure)
    return _uncached_session(
        pool, backend, decision, decision.key, Count.PINS_CLAIMED, cookie_lines
    )


def _may_last(
    received: bytes, head_bytes: int, is_body_complete: bool, parse: Callable[[], ResponseHead]
) -> bool:
    """Return whether a response is an event stream or a download that has yet to end."""
    if is_body_complete:
        return False
    content_type = field_value(received[:head_bytes], b"content-type") or b""
    return content_type.lower().startswith(EVENT_STREAM) or parse().body.length > PAGE_BYTES_MAX


def claim_for_response(
    context: ListenerContext,
    route: Route,
    head: bytes,
    session: KnownSession,
    fd: int,
    after_claim: ResumeInC | None,
    received: bytes,
    head_bytes: int,
    is_body_complete: bool,
) -> AwaitedClaim | bool:
    """Pin the session that a response begins, if it begins one, to the responding backend.

    Args:
        head: the head of the request.
        fd: the descriptor of the client's connection.
        after_claim: resumes the exchange in C when the claim has ended; None if this response
            cannot wait in C.
        received: the response's head of `head_bytes`, and as much of its body as has arrived.
        is_body_complete: `received` has all of the body.

    Returns:
        The claim for which the response has to wait, True if the C code may forward the response
        at once, or False if Python has to take the exchange over.
    """
    chooser = route.pools[0].chooser
    body = received[head_bytes:]
    issued_keys = chooser.issued_keys
    learner = session.connector.learner
    request = LazyRequestHead(context.heads.parser, head, b"")
    # A head with a new id misses the parser's cache, and most ids are found without the parser. So
    # the response is parsed only on demand.
    parse_response = partial(
        context.heads.response_parser.parse, received[:head_bytes], method=request.method
    )
    header_lines = received[received.index(b"\n") + 1 : head_bytes - len(b"\r\n")]

    # Look for a new id in the body: that of a protocol such as Socket.IO, in a SOAP Header, or in
    # the JSON that answers a POST.
    scanner = None
    if issued_keys.has_protocol_ids and may_ask_for_id(request):
        scanner = session_id_scanner(request, parse_response())
    if scanner is not None and not is_body_complete:
        return False  # Python has to keep the id's pin alive for as long as the response lasts.
    if scanner is None and issued_keys.soap_names:
        scanner = soap_scanner(parse_response(), issued_keys.soap_names)
    if scanner is None and issued_keys.learning_rules and request.method == b"POST":
        if after_claim is not None and is_body_complete:
            scanner = learner.json_scanner(request, parse_response())
        elif chooser.sessions.rules_to_learn(request, context.table_now):
            return False
    if scanner is not None and not scanner.feed(body):
        return False  # The scanner needs more of the body.
    new_ids = NO_IDS if scanner is None else scanner.found

    # Look for a new id in the `Location`, as the client will see it.
    if issued_keys.reads_locations and field_value(received[:head_bytes], b"location"):
        response = parse_response()
        # `Prefix` maps the backend's URLs to the route's prefix. Despite its name, this method does
        # so for any response.
        if (prefix := route.filters.find(Prefix)) is not None:
            response = prefix.edit_upgrade_response(request, response, session.backend.address)
        new_ids = {
            **new_ids,
            **issued_keys.location_in(response.status, response.lines_to_forward, request.target),
        }

    # A response that cannot wait in C stays there only if it needs no new pin.
    # So does one that may last: only Python keeps such a pin alive until the response ends.
    if after_claim is None or _may_last(received, head_bytes, is_body_complete, parse_response):
        return not issued_keys.propose_pins(
            header_lines, session.backend, context.table_now, new_ids
        )
    claim = AwaitedClaim(context.reactor, fd, after_claim, lambda: received)
    claim.response = lambda: (parse_response(), body)
    must_wait = learner.learn(header_lines, session.backend, claim, new_ids)
    return claim if must_wait else True
