"""The callbacks by which the C fast path asks Python about sessions; `questions` has all others.

For example, C calls `which_session` for a cookie that is not in the decision cache. The answers
come from the code that plain Python uses. A pin is claimed only for an exchange that can wait for
it in C, so no claim is repeated if Python takes the exchange over.
"""

from functools import partial
from typing import Any, Final, Literal

from meshlb.bounded import Memo
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.issued_session_ids import begins_session, may_ask_for_id
from meshlb.core.affinity.session_key import NO_IDS
from meshlb.core.protocols.http.fields import field_value
from meshlb.core.protocols.http.request import RequestHead, RequestParser
from meshlb.core.protocols.http.soap import is_plain_xml, soap_scanner
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.decision_cache.decisions import KnownSession
from meshlb.proxy.exchange.claims_in_c import AfterClaim, AwaitedClaim
from meshlb.proxy.filters.prefix import Prefix
from meshlb.proxy.plans.facts import pack_elements, unpack_elements
from meshlb.proxy.plans.steps import Count
from meshlb.proxy.routing.route import Route
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool


class UnparsedHead(RequestHead):
    """A head that C has validated. It is parsed only if a sticky rule reads further attributes.

    Most decisions on sessions read one field or the cookies, and take less time than the parser.
    """

    __slots__ = ("_head", "_parser")

    def __init__(self, parser: RequestParser, head: bytes, lb_cookies: bytes) -> None:
        """Describe `head`; `lb_cookies` is its `Fact.LB_COOKIES`."""
        self._parser = parser
        self._head = head
        self.method, self.target, _ = head.split(b" ", 2)
        self.lb_cookies = lb_cookies.split(b";") if lb_cookies else []
        self.soap_elements = NO_IDS

    def field(self, name: bytes) -> bytes | None:
        """Do as `RequestHead.field`."""
        return field_value(self._head, name)

    def __getattr__(self, name: str) -> Any:
        """Parse the head for an attribute that `__init__` has not set."""
        if name == "upgrade" and self.field(b"upgrade") is None:  # Each new session asks for it.
            return b""
        return getattr(self._parser.parse(self._head), name)


class _PlainXml(Memo[bool | None]):
    def __missing__(self, content_type: bytes) -> bool | None:
        is_plain = is_plain_xml(content_type)
        self.keep(content_type, is_plain)
        return is_plain


PLAIN_XML: Final = _PlainXml()
"""The results of `is_plain_xml`."""


def soap_elements(
    context: ListenerContext, route: Route, head: bytes, peer: bytes, body: bytes
) -> bytes | None:
    """Return `Fact.SOAP_ELEMENTS` for a body that the C code cannot read; None: more is needed."""
    request = context.heads.parser.parse(head)
    if context.table.is_paused:
        return None
    for pool in route.pools:
        if pool.chooser.sessions.needs_body(request, peer, context.table_now):
            names = pool.chooser.issued_keys.soap_names
            if (scanner := soap_scanner(request, names)) is not None:
                return pack_elements(names, scanner.found) if scanner.feed(body) else None
    return b""


def which_session(
    context: ListenerContext,
    route: Route,
    head: bytes,
    lb_cookies: bytes,
    elements: bytes | None,
    client: bytes,
    secure: bool,
    key: bytes | None,
    has_id: bool,
    is_last: bool,
) -> KnownSession | Literal[False] | None:
    """Choose the backend for a request with a session key; cache it under `key` if reusable.

    If the key is new, the decision has `Count.PINS_CLAIMED`, and `claim_for_request` comes next.
    Return None if the session has to move, or if the cluster has to be asked about an id.
    Return False if the request counts as one without keys: it has only ids that nobody has issued,
    or only cookies of other pools and is to get no session.

    Args:
        elements: see `Fact.SOAP_ELEMENTS`.
        client, secure: see `ClientFacts`.
        has_id: the request may have a session id that a backend has issued, which is part of `key`.
        is_last: the session is unlikely to send more requests, so nothing is remembered.
    """
    pool = route.pool
    split = route.split
    now = context.table_now
    request = UnparsedHead(context.heads.parser, head, lb_cookies)
    if context.table.is_paused:
        return None
    if elements:
        request.soap_elements = unpack_elements(
            route.pools[0].chooser.issued_keys.soap_names, elements
        )
    is_learning = bool(route.pools[0].chooser.issued_keys.learning_rules)
    may_inquire = has_id or is_learning
    if split is not None and not (may_inquire and split.inquiry(request, now)):
        pool = split.follow(request, client, now)
    if pool is None or (may_inquire and pool.chooser.inquiry(request, now)):
        return None
    decision = pool.chooser.follow(request, client, now, may_begin=split is None)
    if decision is None:
        is_first_visit = is_learning and not lb_cookies and pool.chooser.old_proxy.cookie is None
        only_follows = not any(rule.cookie.begins_sessions for rule in pool.rules)
        may_be_keyless = split is None and not has_id and (is_first_visit or only_follows)
        if may_be_keyless and pool.chooser.sessions.find(request, client, now) is None:
            return False
        return None
    if (proposal := decision.proposal) is not None:
        proposed = pool.backends[proposal.backend]
        return _for_one_request(pool, proposed, decision, proposal.key, Count.PINS_CLAIMED)
    if decision.key is None or (backend := _address_of(pool, decision)) is None:
        return None
    # If there are several ids, one without a pin may get one later, and outrank the others.
    if key and not is_last and not (has_id and len(pool.chooser.sessions.ids_in(request)) > 1):
        session = context.remember(key, pool, decision, backend, with_id=has_id)
        if session is not None:
            return session
    lines = pool.chooser.cookies.lines(decision, request, secure=secure)
    return _for_one_request(pool, backend, decision, decision.key, Count.PINS_HIT, lines)


def _for_one_request(
    pool: Pool,
    backend: Backend,
    decision: Decision[Backend],
    key: bytes,
    counted: Count,
    lines: bytes = b"",
) -> KnownSession:
    connector = pool.connector
    return KnownSession(backend, connector, connector.meter, decision, key, counted, lines)


def _address_of(pool: Pool, decision: Decision[Backend]) -> Backend | None:
    backend = decision.backend
    if backend is not None and backend.endpoints:
        return pool.connector.endpoints.find_now(decision)
    return backend


def record_pin(route: Route, session: KnownSession) -> None:
    """Store the pin of a session that begins with a WebSocket, as its cookie may not come back."""
    route.pools[0].chooser.pins.record(session.decision)


def claim_for_request(
    context: ListenerContext,
    route: Route,
    head: bytes,
    session: KnownSession,
    fd: int,
    after: AfterClaim,
    lb_cookies: bytes,
    secure: bool,
) -> AwaitedClaim:
    """Claim the pin that `session` proposes, for a request that waits in C."""
    request = UnparsedHead(context.heads.parser, head, lb_cookies)
    result = partial(_agreed_session, route.pools[0], session.decision, request, secure)
    claim = AwaitedClaim(context.reactor, fd, after, result)
    session.connector.claim_soon(session.decision, claim)
    return claim


def _agreed_session(
    pool: Pool, decision: Decision[Backend], request: RequestHead, secure: bool
) -> KnownSession | None:
    agreed = decision.backend
    if agreed is None or agreed.has_many_endpoints or pool.backends.get(agreed.name) is not agreed:
        return None
    if decision.key is None or (backend := _address_of(pool, decision)) is None:
        return None
    lines = pool.chooser.cookies.lines(decision, request, secure=secure)
    return _for_one_request(pool, backend, decision, decision.key, Count.PINS_CLAIMED, lines)


def claim_for_response(
    context: ListenerContext,
    route: Route,
    head: bytes,
    session: KnownSession,
    fd: int,
    after: AfterClaim | None,
    received: bytes,
    head_bytes: int,
    is_over: bool,
) -> AwaitedClaim | bool:
    """Pin the session that a response begins, if it begins one; see `SessionLearner`.

    Return the claim for which the response has to wait, or else whether the C code may forward it.

    Args:
        after: None if this response cannot wait in C.
        received: the response's head of `head_bytes`, and as much of its body as has arrived.
        is_over: that is all of the body.
    """
    chooser = route.pools[0].chooser
    body = received[head_bytes:]
    keys = chooser.issued_keys
    learner = session.connector.learner
    request = UnparsedHead(context.heads.parser, head, b"")
    # A head with a new id is in no cache, and most ids are found without the parser.
    parse = partial(
        context.heads.response_parser.parse, received[:head_bytes], method=request.method
    )
    lines = received[received.index(b"\n") + 1 : head_bytes - len(b"\r\n")]
    scanner = None
    if keys.has_protocol_ids and may_ask_for_id(request):
        scanner = begins_session(request, parse())
    if scanner is not None and not is_over:
        return False  # The id has to be kept alive for as long as the response lasts.
    if scanner is None and keys.soap_names:
        scanner = soap_scanner(parse(), keys.soap_names)
    if scanner is None and keys.learning_rules and request.method == b"POST":
        if after is not None and is_over:
            scanner = learner.json_scanner(request, parse())
        elif chooser.sessions.rules_to_learn(request, context.table_now):
            return False
    if scanner is not None and not scanner.feed(body):
        return False
    new_ids = NO_IDS if scanner is None else scanner.found
    if keys.reads_locations and field_value(received[:head_bytes], b"location"):
        response = parse()
        if (prefix := route.filters.find(Prefix)) is not None:
            response = prefix.edit_switch(request, response, session.backend.address)
        new_ids = {
            **new_ids,
            **keys.location_in(response.status, response.forward, request.target),
        }
    if after is None:
        return not keys.propose_pins(lines, session.backend, context.table_now, new_ids)
    claim = AwaitedClaim(context.reactor, fd, after, lambda: received)
    claim.response = lambda: (parse(), body)
    return claim if learner.learn(lines, session.backend, claim, new_ids) else True
