"""Pins the sessions that backends begin in their responses, before the clients hear of them.

Suppose web2 responds with `Set-Cookie: JSESSIONID=abc`. The client's next request may reach any
node, so the response is held until the cluster has agreed that this key belongs to web2. If the id
is in the body, as with Socket.IO, a `BodyScanner` searches the start of the body first.

`IssuedKeys` says which keys a response issues, and `SessionLearner` claims their pins. In the other
direction, `inquire` fetches the pin of an id that another node has learned.
"""

from collections.abc import Callable, Mapping

import structlog

from meshlb.core.affinity.backend_chooser import BackendChooser
from meshlb.core.affinity.issued_session_ids import (
    EVENT_STREAM,
    begins_event_stream,
    begins_session,
    has_id_field,
)
from meshlb.core.affinity.json_ids import CREATING_STATUSES, IdOutcome, JsonIdReader
from meshlb.core.affinity.session_key import NO_IDS
from meshlb.core.affinity.table import StickTable
from meshlb.core.pins.pin import INQUIRED, Pin, Proposal, inquiry_key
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
        is_active: whether backends may begin sessions, so that their responses have to be seen.
        reads_locations: whether a response may issue a key in its `Location`.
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
        """Use these parts; the learner owns none of them."""
        self._keys = chooser.issued_keys
        self.is_active = self._keys.has_configured_keys or self._keys.has_protocol_ids
        self.reads_locations = self._keys.reads_locations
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

        Some responses name that session only in their body. `location_ids` is the result of
        `IssuedKeys.location_in`.
        """
        keys = self._keys
        # `is_without_id` caches that an earlier look at the same head found no session id.
        if (
            response.is_without_id
            and request
            and request.is_without_id
            and not keys.has_configured_keys
        ):
            return False
        # `hold_for` delays the whole response while its body is searched for an id. `watch_for`
        # lets the body through, and delays only the piece that has the id.
        if keys.has_protocol_ids and request is not None:
            packet = begins_session(request, response)
            if packet is not None:
                upstream.hold_for(packet)
                return True
            if (events := begins_event_stream(request, response)) is not None:
                upstream.watch_for(response, events)
        if not (keys.has_configured_keys or has_id_field(response.forward)):
            response.is_without_id = response.body.length >= 0
            return False
        if keys.soap_names:
            scanner = soap_scanner(response, keys.soap_names)
            if scanner is not None:
                upstream.hold_for(scanner)
                return True
        if keys.learning_rules and request and (body := self.json_scanner(request, response)):
            if response.body.length >= 0:
                upstream.hold_for(body)
                return True
            upstream.watch_for(response, body)  # A stream must not wait for an id that it lacks.
        return self.learn(response.forward, upstream.backend, upstream, location_ids)

    def json_scanner(self, request: RequestHead, response: ResponseHead) -> BodyScanner | None:
        """Return a scanner that reads the ids of rules with `learn`; None if there are none."""
        if request.method != b"POST" or response.status not in CREATING_STATUSES:
            return None
        rules = self._chooser.sessions.rules_to_learn(request, self._table_now())
        if rules and is_searchable(response):
            is_stream = (response.field(b"content-type") or b"").lower().startswith(EVENT_STREAM)
            reader = JsonIdReader(rules, self._meter.count_id, is_stream=is_stream)
            return BodyScanner(response, reader)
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
            lines: the field lines of the response, which may have a session key.
            backend: the sender of the response.
            new_ids: the keys in its body or its `Location`; see `IssuedKeys.propose_pins`.

        Returns:
            Whether `claimant.claimed` will be called, once all claims are decided.
        """
        proposals = self._keys.propose_pins(lines, backend, self._table_now(), new_ids)
        proposals += endpoint_proposals(proposals, backend)
        undecided = len(proposals)
        waits = False
        checks_issuer = new_ids and self._keys.learning_rules

        def on_decided(_: Pin | NoQuorumError) -> None:
            nonlocal undecided
            undecided -= 1
            # If all claims are decided within the loop below, `waits` is still False, and the
            # caller continues without a callback.
            if not undecided and waits:
                self._reactor.update_time()
                try:
                    if checks_issuer:
                        self._report_duplicate(new_ids, backend)
                    claimant.claimed()
                except Exception:
                    abort_after_bug(claimant)

        for proposal in proposals:
            self._table.claim_soon(proposal, on_decided)
        waits = undecided > 0
        if checks_issuer and not waits:
            self._report_duplicate(new_ids, backend)
        return waits

    def learn_from_interim(self, response: ResponseHead, backend: Backend) -> None:
        """Pin the session of an interim response, which is not held: few clients read these."""
        for proposal in self._keys.propose_pins(response.forward, backend, self._table_now()):
            self._table.claim_soon(proposal, _ignore)

    def _report_duplicate(self, new_ids: Mapping[str, bytes], backend: Backend) -> None:
        """Count and log it if `backend` has issued an id that is pinned to another backend."""
        pin = self._keys.other_issuer(new_ids, backend, self._table_now())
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

    async def inquire(self, inquiry: Proposal) -> UpstreamError | None:
        """Fetch the pin of a session id, if the cluster has one; see `BackendChooser.inquiry`.

        Return an error if the strict mode forbids to guess where a learned id belongs.
        """
        # For a learned id, the inquiry claims the placeholder backend `INQUIRED` under a separate
        # key. That fetches the real pin without creating one; see `inquiry_key`.
        is_learned = inquiry.backend == INQUIRED
        try:
            pin = await self._table.claim(inquiry)
        except NoQuorumError as error:
            is_refused = is_learned and self._table.is_strict
            return UpstreamError(503, str(error), outcome=Reason.NO_QUORUM) if is_refused else None
        if is_learned and pin.backend != INQUIRED:  # A worker may be unable to look this pin up.
            self._chooser.sessions.presume_issued(inquiry_key(inquiry.key), self._table_now())
        return None

    def has_issued_id(self, request: RequestHead) -> bool:
        """Return whether `request` may have a session id that a backend has issued."""
        return self._chooser.sessions.may_have_issued_id(request, self._table_now())

    def has_issued_id_in(self, request_line: bytes) -> bool:
        """Do as `has_issued_id`, for an id in the query. The fast path calls this."""
        method, target, _ = request_line.split(b" ")
        return self._chooser.sessions.may_have_issued_id_in(method, target, self._table_now())


def _ignore(_: Pin | NoQuorumError) -> None:
    """Do nothing, as the next request with the key looks up the pin."""
