"""Keeps each client of a forward proxy at one address of a host, whatever DNS tells this node.

Suppose a site keeps sessions per server, and its DNS gives each node a different subset of its
addresses. So an answer only decides where *new* clients go. A pin records the whole address, in
*pieces* (`core.affinity.address_pins`), and its client stays there until it fails or leaves DNS.

The first node that misses a pinned address in an answer marks it as absent, by a special pin. Any
node that sees it again removes the mark. An address has left DNS once it is absent long enough.

`note_answer` records each DNS answer. `find_now` serves a client that has a usable pin. Otherwise
`find` chooses an address and *claims* it: it proposes the pins to the cluster, where another node's
proposal may win. A *parent* is an upstream proxy through which the destination is reached.
"""

import math
from collections.abc import Callable, Collection, Sequence
from functools import cache, partial
from typing import Final

import structlog
import trio

from meshlb.core.affinity.address_pins import (
    ADDRESSES,
    FORWARD,
    PIECE_TTL_S,
    LookUp,
    chain_for,
    pinned_address,
    renew_address,
)
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.session_key import KeyRule, hash_key
from meshlb.core.load.rate_limits import Limit
from meshlb.core.pins.pin import NO_BACKEND, Pin, Proposal, endpoint_key
from meshlb.core.upstream.balancing import score
from meshlb.errors import NoQuorumError
from meshlb.model import Address, BackendName, PoolName, SessionKey, StickyBy
from meshlb.net import own_time
from meshlb.net.connection_rate import key_of_address, limit_id_of
from meshlb.records import dataclass
from meshlb.upstream.backend import Backend, Endpoint
from meshlb.upstream.connections.connector import PoolContext
from meshlb.upstream.discovery.endpoint_affinity import EndpointChooser

RULE: Final = KeyRule(StickyBy.SOURCE_IP, "", ttl_s=3_600.0)
"""The sticky rule for destinations. Despite `SOURCE_IP`, a logged-in user is keyed by name."""

ADDRESSES_MAX: Final = 64
"""The most addresses used from one DNS answer. A host remembers twice as many, and an address that
was forgotten is restored when a pin names it.
"""

ANSWER_S: Final = 10.0
"""How long requests other than CONNECT may reuse a DNS answer."""

HOLD_S: Final = 300.0
"""How long clients stay at an absent address of a name whose answers are steady."""

STEADY_ANSWERS: Final = 3
"""How many equal answers in a row it takes to be steady. Two are often equal by chance."""

VARYING_S: Final = 3_600.0
"""A name whose answer changes twice in this time is taken to return only some addresses."""

VARYING_HOLD_S: Final = 86_400.0
VARYING_ANSWERS: Final = 50
"""If answers vary, an address counts as gone once absent for this long and this many answers."""

ABSENT: Final = BackendName("@absent")
PRESENT: Final = BackendName("@present")
MARK_TTL_S: Final = {ABSENT: 2 * VARYING_HOLD_S, PRESENT: 30.0}
"""The lifetimes of the marks. While `PRESENT` lasts, the mark of an address does not change."""

PIECES_S_MAX: Final = 1.0
"""How long a client waits for the pieces of its address, which a node up to 0.3.2 never sends."""

POLL_S: Final = 0.02

CLAIMS_BURST: Final = 10_000
CLAIMS_PER_S: Final = 1.0
"""The burst and rate at which one client's pins may be made or moved. Clients can invent names and
ports without end, and every node stores each pin for hours.
"""

COUNTED_CLIENTS_MAX: Final = 16_384
"""The most clients whose claims are counted; those far below the limit are forgotten first."""

WARN_EVERY_S: Final = 600.0

log = structlog.get_logger()


@dataclass(slots=True, eq=False)
class ClientDecision(Decision[Backend]):
    """A decision that names its client, whose claims are limited."""

    client: bytes = b""
    user: str = ""


class ClaimLimit:
    """Keeps a client from filling the stick table, at one listener of one process."""

    def __init__(self, listener: str) -> None:
        self._listener = listener
        self._warn_at = -math.inf
        self._limit = Limit(b"", requests_per_s=CLAIMS_PER_S, burst=CLAIMS_BURST)
        self._limit.share(part=1.0, processes=1, keys_max=COUNTED_CLIENTS_MAX)

    def admit(self, client: bytes, user: str, now: float) -> bool:
        """Return whether the user, or else the address `client`, may be pinned once more."""
        if self._limit.admit(limit_id_of(user) if user else key_of_address(client), now):
            return True
        if now >= self._warn_at:
            self._warn_at = now + WARN_EVERY_S
            log.warning(
                "client asks for too many destinations; further ones are not pinned",
                listener=self._listener,
                client=user or client.decode(),
            )
        return False


def client_key(
    secret: bytes, client: bytes, user: str, destination: Address, parent: Address | None = None
) -> SessionKey:
    """Return the session key of a user, or else of the address `client`, at `destination`.

    Each `parent` gives a different key, so a pin never leads to the address of another host.
    """
    value = b"%b %b" % (b"user " + user.encode() if user else client, str(destination).encode())
    return hash_key(
        secret, FORWARD, RULE.kind.recorded_as, "" if parent is None else str(parent), value
    )


class AddressChooser(EndpointChooser):
    """Finds the endpoint of a client, for one host name and port."""

    def __init__(
        self,
        backend: Backend,
        context: PoolContext,
        is_allowed: Callable[[str], bool],
        claims: ClaimLimit,
    ) -> None:
        """Manage the endpoints of `backend`; a pin is followed only if its address `is_allowed`."""
        super().__init__(FORWARD, context.table, context.table_now)
        self._backend = backend
        self._context = context
        self._is_allowed = is_allowed
        self._claims = claims
        self._endpoints: dict[str, Endpoint] = {}
        self._seen: dict[str, tuple[float, int]] = {}
        """For each address, the time and the sequence number of the latest answer that had it."""
        self._answer: frozenset[str] = frozenset()
        self._answers = self._equal_answers = 0
        self._asked_at = self._equal_since = -math.inf
        self._changed_at = -math.inf, -math.inf
        """The times of the last two changes of the answer, oldest first."""

    # Answers of DNS

    @property
    def has_answer(self) -> bool:
        """Whether the name has ever resolved, so that new clients have somewhere to go."""
        return bool(self._answer)

    def note_question(self) -> None:
        """Note that a look-up begins, for which other requests need not wait."""
        self._asked_at = self._table_now()

    def note_answer(self, answer: Sequence[str]) -> None:
        """Send new clients to these addresses, which are allowed."""
        now = self._table_now()
        ips = frozenset(answer[:ADDRESSES_MAX])
        if ips != self._answer:
            if self._answer:
                self._changed_at = self._changed_at[1], now
            self._answer = ips
            self._equal_since = now
            self._equal_answers = 0
        self._answers += 1
        self._equal_answers += 1
        for ip in ips:
            self._endpoint(ip)
            self._seen[ip] = now, self._answers
            mark = self._look_up(self._mark_key(ip))
            if mark is not None and mark.backend == ABSENT:
                self._mark(ip, PRESENT, mark)

    def _endpoint(self, ip: str) -> Endpoint:
        if (endpoint := self._endpoints.get(ip)) is not None:
            return endpoint
        if len(self._endpoints) >= 2 * ADDRESSES_MAX:
            oldest = next(each for each in self._endpoints if each not in self._answer)
            self._endpoints.pop(oldest).retire()
            self._seen.pop(oldest, None)
        endpoint = self._endpoints[ip] = Endpoint(self._backend, ip, 0)
        self._backend.endpoints = list(self._endpoints.values())
        endpoint.reason = ""
        endpoint.set_healthy(True)
        if self._backend.is_retired:
            endpoint.retire()
        return endpoint

    def _has_left(self, ip: str) -> bool:
        """Return whether `ip` has left DNS, and mark it if it is absent for the first time."""
        if ip in self._answer or not self._answer:
            return False
        mark = self._look_up(self._mark_key(ip))
        now = self._table_now()
        if mark is None:
            self._mark(ip, ABSENT, None)
        if mark is None or mark.backend != ABSENT:
            return False
        absent_s = MARK_TTL_S[ABSENT] - (mark.expires_at - now)  # No other node's clock matters.
        # Steady answers are taken as complete; varying ones may just omit an address that exists.
        if self._equal_answers >= STEADY_ANSWERS and self._changed_at[0] < now - VARYING_S:
            return min(absent_s, now - self._equal_since) >= HOLD_S
        misses = self._answers - self._seen.get(ip, (0.0, 0))[1]
        return absent_s >= VARYING_HOLD_S and misses >= VARYING_ANSWERS

    def _mark_key(self, ip: str) -> SessionKey:
        value = f"{self._backend.address} {ip}".encode()
        return hash_key(self._context.key_secret, ADDRESSES, RULE.kind.recorded_as, "", value)

    def _mark(self, ip: str, name: BackendName, before: Pin | None) -> None:
        proposal = _proposal(self._mark_key(ip), ADDRESSES, name, MARK_TTL_S[name], before)
        self._table.claim_soon(proposal, lambda _: None)

    # Clients

    def pinned(self, decision: Decision[Backend]) -> Endpoint | None:
        """Return the endpoint that the client is pinned to, if it may be used."""
        key = _key_of(decision)
        pin = self._look_up(key)
        if pin is None:
            return None
        found = self._usable(pinned_address(key, pin, self._look_up))
        now = self._table_now()
        if found is not None and pin.expires_at < now + RULE.quiet_s:
            self._table.touch(key, pin, RULE.ttl_s)
            renew_address(self._table, key, pin, now)
        return found

    def find_now(self, decision: Decision[Backend]) -> Endpoint | None:
        """Return the client's endpoint; None if that takes a look-up or a claim."""
        return self.pinned(decision) if self._table_now() < self._asked_at + ANSWER_S else None

    async def find(
        self, decision: Decision[Backend], failed: Collection[Backend]
    ) -> Endpoint | None:
        """Return the client's endpoint, repinning if it is in `failed`; None if none is left."""
        if failed and self._backend.is_retired:
            return None  # A reload has cut the wait for the address short, so the pin stays.
        if (found := self.pinned(decision)) is not None and found not in failed:
            return found
        key = _key_of(decision)
        agreed = dict[SessionKey, Pin]()

        def look_up(each: SessionKey) -> Pin | None:
            return agreed.get(each) or self._look_up(each)

        for _ in range(2):  # If another pin wins, the second round follows or moves it.
            judged, ip = await self._await_address(key, look_up)
            found = self._usable(ip)
            if found is None or found in failed:
                found = self._choose(decision, failed)
            if found is None:
                return None
            proposals = _proposals(key, found.ip, judged)
            if not proposals or not self._may_claim(decision):
                break
            try:
                agreed.update(await self._claim(proposals))
            except NoQuorumError:
                break
            if not _proposals(key, found.ip, look_up):
                break
        if (pin := look_up(key)) is not None:  # Its pieces may be left from an earlier pin.
            renew_address(self._table, key, pin, self._table_now())
        return found

    def move_back(self, decision: Decision[Backend], endpoint: Endpoint) -> None:
        """Pin the client to `endpoint` again, because no other address has answered either."""
        for proposal in _proposals(_key_of(decision), endpoint.ip, self._look_up):
            self._table.claim_soon(proposal, lambda _: None)

    def _may_claim(self, decision: Decision[Backend]) -> bool:
        return not isinstance(decision, ClientDecision) or self._claims.admit(
            decision.client, decision.user, trio.current_time()
        )

    def _look_up(self, key: SessionKey) -> Pin | None:
        return self._table.look_up(key, self._table_now())

    def _usable(self, ip: str) -> Endpoint | None:
        if not ip or not (ip in self._endpoints or self._is_allowed(ip)) or self._has_left(ip):
            return None
        return self._endpoint(ip)

    async def _await_address(self, key: SessionKey, look_up: LookUp) -> tuple[LookUp, str]:
        """Wait for the pinned address, whose pieces may be on their way.

        Returns:
            The pins as they were read, and the address, which is empty if it is unknown. A worker's
            table changes at any moment, and a claim must not move a pin that has arrived since.
        """
        read = cache(look_up)
        with own_time.move_on_after(PIECES_S_MAX):
            while (pin := read(key)) is not None:
                if ip := pinned_address(key, pin, read) or self._with_code(pin):
                    return read, ip
                await trio.sleep(POLL_S)
                read.cache_clear()
        return read, ""

    def _with_code(self, pin: Pin) -> str:
        """Return a known address with the short code that `pin` holds; empty if there is none."""
        return next((ip for ip, each in self._endpoints.items() if each.code == pin.backend), "")

    def _choose(self, decision: Decision[Backend], failed: Collection[Backend]) -> Endpoint | None:
        """Choose among the latest answer, or else among recent ones; IPv4 goes first."""
        key = decision.key
        earlier = ""
        since = self._table_now() - HOLD_S
        assert key is not None
        if decision.other_keys:  # Nodes up to 0.3.2 choose the address of a parent by this key.
            key = decision.other_keys[0][1]
            pin = self._look_up(endpoint_key(key))
            earlier = "" if pin is None else self._with_code(pin)
        ranks = {
            self._endpoints[ip]: (
                ip in self._answer,
                ip == earlier,
                ":" not in ip,
                score(key, ip, 1),
            )
            for ip, (seen_at, _) in self._seen.items()
            if (ip in self._answer or seen_at > since) and self._endpoints[ip] not in failed
        }
        return max(ranks, key=ranks.__getitem__, default=None)

    async def _claim(self, proposals: Sequence[Proposal]) -> dict[SessionKey, Pin]:
        """Claim all pins in one round trip.

        Raises:
            NoQuorumError: see `StickTable.claim`.
        """
        results: dict[SessionKey, Pin | NoQuorumError] = {}
        decided = trio.Event()

        def note(key: SessionKey, result: Pin | NoQuorumError) -> None:
            results[key] = result
            if len(results) == len(proposals):
                decided.set()

        for proposal in proposals:
            self._table.claim_soon(proposal, partial(note, proposal.key))
        await decided.wait()
        pins = {}
        for key, result in results.items():
            if isinstance(result, NoQuorumError):
                raise result
            pins[key] = result
        return pins


def _key_of(decision: Decision[Backend]) -> SessionKey:
    assert decision.key is not None
    return endpoint_key(decision.key)


def _proposals(key: SessionKey, ip: str, look_up: LookUp) -> list[Proposal]:
    """Return the claims that are missing to pin `key` to `ip`; the client's own pin comes last."""
    return [
        _proposal(each, FORWARD, name, RULE.ttl_s, pin)
        if each == key
        else _proposal(each, ADDRESSES, name, PIECE_TTL_S, pin)
        for each, name in reversed(chain_for(key, ip).items())
        if (pin := look_up(each)) is None or pin.backend != name
    ]


def _proposal(
    key: SessionKey, pool: PoolName, name: BackendName, ttl_s: float, before: Pin | None
) -> Proposal:
    moved_from, epoch = (NO_BACKEND, 0) if before is None else (before.backend, before.epoch)
    return Proposal(key, pool, name, RULE.kind.recorded_as, ttl_s, None, moved_from, epoch)
