"""Pins the sessions that backends begin in their responses, before the clients receive them.

Suppose web2 responds with `Set-Cookie: JSESSIONID=abc`. The client's next request may reach any
node, so the response is held until the cluster has agreed that this key belongs to web2. That entry
in the stick table is the session's pin, and the request for agreement is a claim. If the id is in
the body, as with Socket.IO, a `BodyScanner` searches the start of the body first.

`IssuedKeys` says which keys a response issues, and `SessionLearner` claims their pins. In the other
direction, `inquire` fetches the pin of an id that another node has learned.
"""

from collections.abc import Callable, Mapping

import structlog

from meshlb.core.affinity.backend_chooser import BackendChooser
from meshlb.core.affinity.keys.session_key import NO_IDS
from meshlb.core.affinity.learning.issued_session_ids import (
    EVENT_STREAM,
    event_stream_scanner,
    has_id_field,
    may_open_mcp_stream,
    protocol_opened_by,
    session_id_scanner,
)
from meshlb.core.affinity.learning.json_ids import CREATING_STATUSES, IdOutcome, JsonIdReader
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.pins.pin import INQUIRY_BACKEND, Pin, Proposal, inquiry_key
from meshlb.core.protocols.http.body_scanner import BodyScanner, is_searchable
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.core.protocols.http.soap import soap_scanner
from meshlb.errors import NoQuorumError, UpstreamError
from meshlb.logs.throttle import LogThrottle
from meshlb.model import PoolName
from meshlb.net.containment import abort_after_bug
from meshlb.net.reactor import Reactor
from meshlb.outcomes import Reason
from meshlb.upstream.backend import Backend
from meshlb.upstream.claimant import Claimant
from meshlb.upstream.connections.http1 import Upstream
from meshlb.upstream.discovery.endpoint_affinity import endpoint_proposals
from meshlb.upstream.session_meter import SessionMeter

LOG_EVERY_S = 10.0
"""The shortest interval between two warnings about an id that two backends have issued."""

log = structlog.get_logger()


class SessionLearner:
    """Learns the sessions of one pool from its responses.

    Attributes:
        is_active: whether backends may begin sessions, so that their responses have to be checked.
        reads_locations: whether a response may issue a session key in its `Location` header.
        reads_handshakes: whether the ids of protocols such as Socket.IO are followed.
        reads_json: whether a rule with `learn` expects ids in the JSON of responses.
    """

    def __init__(
        self,
        pool: PoolName,
        *,
        chooser: BackendChooser[Backend],
        meter: SessionMeter,
        table: StickTable,
        table_now: Callable[[], float],
        reactor: Reactor,
    ) -> None:
        """Use these parts, none of which the learner owns; `table_now` is the table's clock."""
        self._issued_keys = chooser.issued_keys
        # The keys of configured sticky rules count, and so do the ids of protocols such as
        # Socket.IO.
        self.is_active = self._issued_keys.has_configured_keys or self._issued_keys.has_protocol_ids
        self.reads_locations = self._issued_keys.reads_locations
        self.reads_handshakes = self._issued_keys.has_protocol_ids
        self.reads_json = bool(self._issued_keys.learning_rules)
        self._pool = pool
        self._chooser = chooser
        self._meter = meter
        self._table = table
        self._table_now = table_now
        self._reactor = reactor
        self._throttle = LogThrottle(LOG_EVERY_S)

    # Responses

    def learn_from_head(
        self,
        response: ResponseHead,
        request: RequestHead | None,
        upstream: Upstream,
        location_ids: Mapping[str, bytes],
    ) -> bool:
        """Pin any session that `response` begins; return whether the response must wait for that.

        If the session id may be in the body, `upstream` is told to scan the body for it.
        `location_ids` are the ids in the `Location` header, from `IssuedKeys.location_in`.
        """
        issued_keys = self._issued_keys
        # Parsed heads are cached, and `has_no_session_id` records that an earlier check of the same
        # head found no session id.
        if (
            response.has_no_session_id
            and request
            and request.has_no_session_id
            and not issued_keys.has_configured_keys
        ):
            return False

        # First look for the session ids of known protocols, such as Socket.IO.
        # `hold_and_scan` delays the whole response while its body is searched for an id.
        # `scan_while_forwarding` lets the body through, and delays only the piece that has the id.
        if issued_keys.has_protocol_ids and request is not None:
            protocol_scanner = session_id_scanner(request, response)
            if protocol_scanner is not None:
                upstream.hold_and_scan(protocol_scanner)
                return True
            event_scanner = event_stream_scanner(request, response)
            if event_scanner is not None:
                upstream.scan_while_forwarding(response, event_scanner)
        if not (issued_keys.has_configured_keys or has_id_field(response.lines_to_forward)):
            # A body of unknown length may be an event stream, so that result is not cached.
            response.has_no_session_id = response.body.length >= 0
            return False

        # Some rules expect their id in a SOAP Header or in a JSON body.
        if issued_keys.soap_names:
            scanner = soap_scanner(response, issued_keys.soap_names)
            if scanner is not None:
                upstream.hold_and_scan(scanner)
                return True
        if (
            issued_keys.learning_rules
            and request
            and (json_scanner := self.json_scanner(request, response))
        ):
            if response.body.length >= 0:
                upstream.hold_and_scan(json_scanner)
                return True
            # A body of unknown length may be a stream without any id, which must not be held.
            upstream.scan_while_forwarding(response, json_scanner)

        return self.learn(response.lines_to_forward, upstream.backend, upstream, location_ids)

    def json_scanner(self, request: RequestHead, response: ResponseHead) -> BodyScanner | None:
        """Return a scanner for the ids that sticky rules with `learn` expect in a JSON response.

        Return None if no such rule applies, or if the body cannot be searched.
        """
        if request.method != b"POST" or response.status not in CREATING_STATUSES:
            return None
        rules = self._chooser.sessions.rules_to_learn(request, self._table_now())
        if rules and is_searchable(response):
            is_stream = (response.field(b"content-type") or b"").lower().startswith(EVENT_STREAM)
            reader = JsonIdReader(rules, self._meter.count_id, is_stream=is_stream)
            return BodyScanner(response, reader)
        # The body cannot be searched, which counts as a miss for each rule.
        for _ in rules:
            self._meter.count_id(IdOutcome.UNREADABLE if response.body.length else IdOutcome.ABSENT)
        return None

    def learn(
        self,
        lines: bytes,
        backend: Backend,
        claimant: Claimant,
        new_ids: Mapping[str, bytes] = NO_IDS,
    ) -> bool:
        """Pin the session that `backend` begins with a response, if there is one.

        The agreed pin applies from the next request with that key on.

        Args:
            lines: the header lines of the response, which may have a session key.
            backend: the sender of the response.
            claimant: the party that waits for the claims.
            new_ids: the keys in its body or its `Location`; see `IssuedKeys.propose_pins`.

        Returns:
            Whether `claimant.on_claimed` will be called, once all claims are decided.
        """
        proposals = self._proposals_for(lines, backend, new_ids)
        undecided_count = len(proposals)
        is_waiting = False
        checks_duplicates = new_ids and self._issued_keys.learning_rules

        def on_decided(_: Pin | NoQuorumError) -> None:
            nonlocal undecided_count
            undecided_count -= 1
            # If all claims are decided within the loop below, `is_waiting` is still False, and the
            # caller continues without a callback.
            if not undecided_count and is_waiting:
                self._reactor.update_time()
                try:
                    if checks_duplicates:
                        self._report_duplicate(new_ids, backend)
                    claimant.on_claimed()
                except Exception:
                    abort_after_bug(claimant)

        for proposal in proposals:
            self._table.claim_soon(proposal, on_decided)
        is_waiting = undecided_count > 0
        if checks_duplicates and not is_waiting:
            self._report_duplicate(new_ids, backend)
        return is_waiting

    def learn_from_interim(self, response: ResponseHead, backend: Backend) -> None:
        """Pin the session of a 1xx response without holding it, as few clients read these."""
        for proposal in self._proposals_for(response.lines_to_forward, backend):
            self._table.claim_soon(proposal, _ignore)

    def _proposals_for(
        self, lines: bytes, backend: Backend, new_ids: Mapping[str, bytes] = NO_IDS
    ) -> list[Proposal]:
        proposals = self._issued_keys.propose_pins(lines, backend, self._table_now(), new_ids)
        # If the backend has several addresses, the session is also pinned to one of them.
        return proposals + endpoint_proposals(proposals, backend)

    def _report_duplicate(self, new_ids: Mapping[str, bytes], backend: Backend) -> None:
        """Count and log it if `backend` has issued an id that is pinned to another backend."""
        pin = self._issued_keys.conflicting_pin(new_ids, backend, self._table_now())
        if pin is None:
            return
        self._meter.count_id(IdOutcome.DUPLICATE)
        if times := self._throttle.due(self._reactor.now, IdOutcome.DUPLICATE):
            log.warning(
                "two backends issued the same id",
                pool=self._pool,
                backend=backend.name,
                pinned_to=pin.backend,
                times=times,
            )

    # Requests

    def will_search_response(self, request: RequestHead) -> bool:
        """Return whether a new id is expected in the body of the response to `request`."""
        if request.websocket:  # Its id comes in a message, and is not needed for routing.
            return False
        if self.reads_handshakes and (protocol_opened_by(request) or may_open_mcp_stream(request)):
            return True
        return (
            self.reads_json
            and request.method == b"POST"
            and bool(self._chooser.sessions.rules_to_learn(request, self._table_now()))
        )

    async def inquire(self, inquiry: Proposal) -> UpstreamError | None:
        """Fetch the pin of a session id, if the cluster has one, by claiming `inquiry`.

        Return an error if the id is one that backends issue, the cluster has no quorum, and strict
        mode forbids guessing the backend. Otherwise return None.
        """
        # For a learned id, the inquiry claims the placeholder backend `INQUIRY_BACKEND` under a
        # separate key. That fetches the real pin without creating one; see `inquiry_key`.
        is_learned = inquiry.backend == INQUIRY_BACKEND
        try:
            pin = await self._table.claim(inquiry)
        except NoQuorumError as error:
            is_refused = is_learned and self._table.is_strict
            return UpstreamError(503, str(error), outcome=Reason.NO_QUORUM) if is_refused else None
        # The cluster has a real pin. Remember that, as a worker may be unable to look the pin up.
        if is_learned and pin.backend != INQUIRY_BACKEND:
            self._chooser.sessions.presume_issued(inquiry_key(inquiry.key), self._table_now())
        return None

    def has_issued_id(self, request: RequestHead) -> bool:
        """Return whether `request` may have a session id that a backend has issued."""
        return self._chooser.sessions.may_have_issued_id(request, self._table_now())

    def has_issued_id_in(self, request_line: bytes) -> bool:
        """Like `has_issued_id`, but for an id in the query. The C fast path calls this."""
        method, target, _ = request_line.split(b" ")
        return self._chooser.sessions.may_have_issued_id_in(method, target, self._table_now())


def _ignore(_: Pin | NoQuorumError) -> None:
    """Ignore the result of a claim, as the next request with the key looks up the pin."""
