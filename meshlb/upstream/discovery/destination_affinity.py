"""Keeps each client of a forward proxy at one IP address of the host that it asks for.

Suppose a site keeps sessions per server, and its DNS gives each node a different subset of its
addresses. A DNS answer therefore only decides where new clients go. After that, the client's pin
keeps it at its address, until the address fails or leaves DNS. One pin is too small for an IP
address, so it holds a short code, and a chain of further pins holds the remaining pieces of the
address (see `core.affinity.pins.address_pins`).

The first node that misses a pinned address in a DNS answer marks the address as absent. The mark is
a special pin, so all nodes see it, and any node that gets the address from DNS again withdraws it.
An address counts as removed from DNS once it has been absent for long enough.

`record_dns_answer` records each DNS answer. `find_now` serves a client that has a usable pin.
Otherwise `find` chooses an address and claims it: it proposes the pins to the cluster, where
another node's proposal may win.
"""

import math
from collections.abc import Callable, Collection, Sequence
from functools import cache, partial
from typing import Final

import structlog
import trio

from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.keys.session_key import KeyRule, hash_key
from meshlb.core.affinity.pins.address_pins import (
    ADDRESSES_POOL,
    FORWARD_POOL,
    PIECE_TTL_S,
    LookUp,
    chain_for,
    pinned_address,
    renew_address,
)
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

DESTINATION_RULE: Final = KeyRule(StickyBy.SOURCE_IP, "", ttl_s=3_600.0)
"""The sticky rule for destinations. Despite `SOURCE_IP`, a logged-in user is keyed by name."""

ADDRESSES_MAX: Final = 64
"""The most addresses that are used from one DNS answer.

Twice as many are remembered for each host. An address that was forgotten is restored when a pin
names it.
"""

DNS_REUSE_S: Final = 10.0
"""How long requests other than CONNECT may reuse a DNS answer."""

STEADY_HOLD_S: Final = 300.0
"""How long clients stay at an address that is absent from DNS, if the answers are steady."""

STEADY_ANSWERS: Final = 3
"""How many equal DNS answers in a row it takes before a name's answers count as steady.

Two answers are often equal by chance.
"""

VARYING_WINDOW_S: Final = 3_600.0
"""If a DNS answer changes twice within this time, it is assumed to list only some addresses."""

VARYING_HOLD_S: Final = 86_400.0
VARYING_ANSWERS: Final = 50
"""If a name's DNS answers vary, an address counts as removed once it has been absent for
`VARYING_HOLD_S`, and from `VARYING_ANSWERS` answers.
"""

# A mark is a pin that holds one of these values in place of a backend's name.
ABSENT: Final = BackendName("@absent")
PRESENT: Final = BackendName("@present")
MARK_TTL_S: Final = {ABSENT: 2 * VARYING_HOLD_S, PRESENT: 30.0}
"""The lifetime of each kind of mark.

`PRESENT` withdraws an `ABSENT` mark. Until it expires, the address is not marked absent again.
"""

PIECES_WAIT_S_MAX: Final = 1.0
"""How long a client waits for the pins that hold the remaining pieces of its pinned address."""

PIECES_POLL_S: Final = 0.02
"""How often the stick table is checked for those pins during the wait."""

CLAIMS_BURST: Final = 10_000
CLAIMS_PER_S: Final = 1.0
"""The burst and the rate at which the pins of one client may be created or moved.

A client can invent any number of host names and ports, and every node stores each pin for hours.
"""

COUNTED_CLIENTS_MAX: Final = 16_384
"""The most clients that the rate limit tracks; those far below it are forgotten first."""

WARN_EVERY_S: Final = 600.0

log = structlog.get_logger()


@dataclass(slots=True, eq=False)
class ClientDecision(Decision[Backend]):
    """A routing decision that also identifies its client, so that `ClaimLimit` can be applied."""

    client: bytes = b""
    """The client's IP address, as text."""
    user: str = ""
    """The name of the user that has logged in; empty if there is none."""


class ClaimLimit:
    """Limits the rate of each client's new pins, so that a client cannot fill the stick table.

    Each listener of each process has a limit of its own.
    """

    def __init__(self, listener: str) -> None:
        self._listener = listener
        self._next_warning_at = -math.inf
        self._limit = Limit(b"", requests_per_s=CLAIMS_PER_S, burst=CLAIMS_BURST)
        # No other process shares this limit, so this one may use all of it.
        self._limit.apply_sharing(part=1.0, processes=1, keys_max=COUNTED_CLIENTS_MAX)

    def admit(self, client_ip: bytes, user: str, now: float) -> bool:
        """Count one claim of a pin; return False if the client is over its limit.

        A client is identified by its `user` name if it has one, and otherwise by its IP address.
        """
        if self._limit.admit(limit_id_of(user) if user else key_of_address(client_ip), now):
            return True
        if now >= self._next_warning_at:
            self._next_warning_at = now + WARN_EVERY_S
            log.warning(
                "client asks for too many destinations; further ones are not pinned",
                listener=self._listener,
                client=user or client_ip.decode(),
            )
        return False


def client_key(
    secret: bytes, client: bytes, user: str, destination: Address, parent: Address | None = None
) -> SessionKey:
    """Return the session key for a client's connections to `destination`.

    A client is identified by its `user` name if it has one, and otherwise by its IP address.
    `parent` is the upstream proxy, if any, through which the destination is reached. Each parent
    gives a different key, so a pin never leads to the address of another host.
    """
    value = b"%b %b" % (b"user " + user.encode() if user else client, str(destination).encode())
    return hash_key(
        secret,
        FORWARD_POOL,
        DESTINATION_RULE.kind.recorded_as,
        "" if parent is None else str(parent),
        value,
    )


class AddressChooser(EndpointChooser):
    """Chooses the endpoint (IP address) for each client of one host name and port."""

    def __init__(
        self,
        backend: Backend,
        context: PoolContext,
        is_allowed: Callable[[str], bool],
        claims: ClaimLimit,
    ) -> None:
        """Manage the endpoints of `backend`, which stands for the host name and port.

        Args:
            is_allowed: returns whether the proxy may connect to an IP address. A pin to any other
                address is not followed.
            claims: limits how many pins each client may create or move.
        """
        super().__init__(FORWARD_POOL, context.table, context.table_now)
        self._backend = backend
        self._context = context
        self._is_allowed = is_allowed
        self._claim_limit = claims
        self._endpoints: dict[str, Endpoint] = {}
        """The known endpoints by IP address, oldest first."""
        self._last_seen: dict[str, tuple[float, int]] = {}
        """For each address, (time, sequence number) of the latest DNS answer that listed it."""
        self._latest_ips: frozenset[str] = frozenset()
        """The addresses in the latest DNS answer."""
        self._answer_count = self._equal_answer_count = 0
        self._dns_queried_at = self._unchanged_since = -math.inf
        self._change_times = -math.inf, -math.inf
        """The times of the last two changes of the DNS answer, oldest first."""

    # DNS answers

    @property
    def has_resolved(self) -> bool:
        """Whether the name has ever resolved, so that new clients have somewhere to go."""
        return bool(self._latest_ips)

    def record_dns_query(self) -> None:
        """Record that a DNS look-up begins, so that `find_now` demands no other for a while."""
        self._dns_queried_at = self._table_now()

    def record_dns_answer(self, answer: Sequence[str]) -> None:
        """Record a DNS answer, to whose addresses new clients go. They must be allowed ones."""
        now = self._table_now()
        ips = frozenset(answer[:ADDRESSES_MAX])
        if ips != self._latest_ips:
            # The very first answer does not count as a change.
            if self._latest_ips:
                self._change_times = self._change_times[1], now
            self._latest_ips = ips
            self._unchanged_since = now
            self._equal_answer_count = 0
        self._answer_count += 1
        self._equal_answer_count += 1
        for ip in ips:
            self._get_or_add_endpoint(ip)
            self._last_seen[ip] = now, self._answer_count
            mark = self._look_up_pin(self._mark_key(ip))
            if mark is not None and mark.backend == ABSENT:
                self._set_mark(ip, PRESENT, mark)

    def _get_or_add_endpoint(self, ip: str) -> Endpoint:
        """Return the endpoint for `ip`, and create it if it is not known."""
        if (endpoint := self._endpoints.get(ip)) is not None:
            return endpoint
        if len(self._endpoints) >= 2 * ADDRESSES_MAX:
            oldest_ip = next(
                known_ip for known_ip in self._endpoints if known_ip not in self._latest_ips
            )
            self._endpoints.pop(oldest_ip).retire()
            self._last_seen.pop(oldest_ip, None)

        endpoint = self._endpoints[ip] = Endpoint(self._backend, ip, 0)
        self._backend.endpoints = list(self._endpoints.values())
        # A new endpoint starts as "not probed yet", and would not be usable.
        endpoint.reason = ""
        endpoint.set_healthy(True)
        if self._backend.is_retired:
            endpoint.retire()
        return endpoint

    def _is_removed_from_dns(self, ip: str) -> bool:
        """Return whether `ip` has been absent from DNS for so long that its clients have to move.

        If the latest answer lacks the address, and it has no mark yet, this marks it as absent.
        """
        if ip in self._latest_ips or not self._latest_ips:
            return False
        mark = self._look_up_pin(self._mark_key(ip))
        now = self._table_now()
        if mark is None:
            self._set_mark(ip, ABSENT, None)
        if mark is None or mark.backend != ABSENT:
            return False

        # The mark's age follows from its remaining lifetime, so no other node's clock matters.
        absent_s = MARK_TTL_S[ABSENT] - (mark.expires_at - now)
        # Steady answers are taken as complete; varying ones may just omit an address that exists.
        if (
            self._equal_answer_count >= STEADY_ANSWERS
            and self._change_times[0] < now - VARYING_WINDOW_S
        ):
            return min(absent_s, now - self._unchanged_since) >= STEADY_HOLD_S
        answers_without_ip = self._answer_count - self._last_seen.get(ip, (0.0, 0))[1]
        return absent_s >= VARYING_HOLD_S and answers_without_ip >= VARYING_ANSWERS

    def _mark_key(self, ip: str) -> SessionKey:
        """Return the stick-table key under which `ip` is marked as absent or present."""
        value = f"{self._backend.address} {ip}".encode()
        return hash_key(
            self._context.key_secret, ADDRESSES_POOL, DESTINATION_RULE.kind.recorded_as, "", value
        )

    def _set_mark(self, ip: str, state: BackendName, old_mark: Pin | None) -> None:
        """Propose to mark `ip` as `ABSENT` or `PRESENT`, without waiting for the result."""
        proposal = _proposal(self._mark_key(ip), ADDRESSES_POOL, state, MARK_TTL_S[state], old_mark)
        self._table.claim_soon(proposal, lambda _: None)

    # Clients

    def pinned_endpoint(self, decision: Decision[Backend]) -> Endpoint | None:
        """Return the endpoint that the client is pinned to, if it may be used."""
        key = _endpoint_key_of(decision)
        pin = self._look_up_pin(key)
        if pin is None:
            return None
        endpoint = self._usable_endpoint(pinned_address(key, pin, self._look_up_pin))
        now = self._table_now()
        # Postpone the expiry of the pin and of its pieces, unless that was done recently: while
        # more than `quiet_s` of its lifetime remains, there is no need.
        if endpoint is not None and pin.expires_at < now + DESTINATION_RULE.quiet_s:
            self._table.touch(key, pin, DESTINATION_RULE.ttl_s)
            renew_address(self._table, key, pin, now)
        return endpoint

    def find_now(self, decision: Decision[Backend]) -> Endpoint | None:
        """Return the client's pinned endpoint; None if a DNS look-up or a claim is due first."""
        return (
            self.pinned_endpoint(decision)
            if self._table_now() < self._dns_queried_at + DNS_REUSE_S
            else None
        )

    async def find(
        self, decision: Decision[Backend], failed: Collection[Backend]
    ) -> Endpoint | None:
        """Return the client's endpoint, and pin the client to it if that is necessary.

        If the pinned endpoint is in `failed`, the pin moves. Returns None if no endpoint is left.
        """
        if failed and self._backend.is_retired:
            # A reload has cut short the wait for the address, which is no reason to move the pin.
            return None
        if (endpoint := self.pinned_endpoint(decision)) is not None and endpoint not in failed:
            return endpoint

        key = _endpoint_key_of(decision)
        agreed_pins = dict[SessionKey, Pin]()

        def look_up(pin_key: SessionKey) -> Pin | None:
            return agreed_pins.get(pin_key) or self._look_up_pin(pin_key)

        # If another node's proposal wins, the second round follows that pin, or moves it.
        for _ in range(2):
            look_up_snapshot, ip = await self._await_address(key, look_up)
            endpoint = self._usable_endpoint(ip)
            if endpoint is None or endpoint in failed:
                endpoint = self._choose(decision, failed)
            if endpoint is None:
                return None

            proposals = _missing_proposals(key, endpoint.ip, look_up_snapshot)
            if not proposals or not self._may_claim(decision):
                break  # The client is pinned there already, or is served without a new pin.
            try:
                agreed_pins.update(await self._claim_all(proposals))
            except NoQuorumError:
                # The cluster cannot agree on a pin now, so the client is served without one.
                break
            if not _missing_proposals(key, endpoint.ip, look_up):
                break  # The cluster has agreed on this address.

        # The pins with the address's pieces may be left from an earlier pin, and so expire sooner.
        if (pin := look_up(key)) is not None:
            renew_address(self._table, key, pin, self._table_now())
        return endpoint

    def move_back(self, decision: Decision[Backend], endpoint: Endpoint) -> None:
        """Pin the client back to `endpoint`, after the other addresses have failed as well."""
        for proposal in _missing_proposals(
            _endpoint_key_of(decision), endpoint.ip, self._look_up_pin
        ):
            self._table.claim_soon(proposal, lambda _: None)

    def _may_claim(self, decision: Decision[Backend]) -> bool:
        return not isinstance(decision, ClientDecision) or self._claim_limit.admit(
            decision.client, decision.user, trio.current_time()
        )

    def _look_up_pin(self, key: SessionKey) -> Pin | None:
        return self._table.look_up(key, self._table_now())

    def _usable_endpoint(self, ip: str) -> Endpoint | None:
        """Return the endpoint for `ip`; None if that is empty, forbidden or removed from DNS."""
        if (
            not ip
            or not (ip in self._endpoints or self._is_allowed(ip))
            or self._is_removed_from_dns(ip)
        ):
            return None
        return self._get_or_add_endpoint(ip)

    async def _await_address(self, key: SessionKey, look_up: LookUp) -> tuple[LookUp, str]:
        """Wait until the pins with all pieces of the pinned address have arrived, if they do.

        Returns:
            A look-up function that gives the pins as they were read here, and the address, which is
            empty if it is unknown. The caller bases its claim on that snapshot, because a worker's
            table changes at any moment, and a claim must not move a pin that has arrived since.
        """
        cached_look_up = cache(look_up)
        # A time-out of `own_time` does not count the time in which this process is stalled.
        with own_time.move_on_after(PIECES_WAIT_S_MAX):
            while (pin := cached_look_up(key)) is not None:
                # Even without the pieces, the pin's short code may match a known address.
                if ip := pinned_address(key, pin, cached_look_up) or self._ip_matching_code(pin):
                    return cached_look_up, ip
                await trio.sleep(PIECES_POLL_S)
                cached_look_up.cache_clear()
        return cached_look_up, ""

    def _ip_matching_code(self, pin: Pin) -> str:
        """Return a known address with the short code that `pin` holds; empty if there is none."""
        return next(
            (ip for ip, endpoint in self._endpoints.items() if endpoint.code == pin.backend), ""
        )

    def _choose(self, decision: Decision[Backend], failed: Collection[Backend]) -> Endpoint | None:
        """Choose a new endpoint among the addresses of recent DNS answers; None if all failed."""
        key = decision.key
        legacy_pinned_ip = ""
        recent_since = self._table_now() - STEADY_HOLD_S
        assert key is not None
        if decision.other_keys:
            # The host is a parent proxy. All nodes choose its address by this other key, under
            # which an address may also be stored.
            key = decision.other_keys[0][1]
            pin = self._look_up_pin(endpoint_key(key))
            legacy_pinned_ip = "" if pin is None else self._ip_matching_code(pin)

        # The highest rank wins.
        ranks = {
            self._endpoints[ip]: (
                ip in self._latest_ips,
                ip == legacy_pinned_ip,
                ":" not in ip,  # IPv4 is preferred.
                score(key, ip, 1),  # Rendezvous hashing, with equal weights.
            )
            for ip, (seen_at, _) in self._last_seen.items()
            if (ip in self._latest_ips or seen_at > recent_since)
            and self._endpoints[ip] not in failed
        }
        return max(ranks, key=ranks.__getitem__, default=None)

    async def _claim_all(self, proposals: Sequence[Proposal]) -> dict[SessionKey, Pin]:
        """Claim all proposals in one round trip; return the pins that the cluster has agreed on.

        Raises:
            NoQuorumError: see `StickTable.claim`.
        """
        results: dict[SessionKey, Pin | NoQuorumError] = {}
        all_decided = trio.Event()

        def on_result(key: SessionKey, result: Pin | NoQuorumError) -> None:
            results[key] = result
            if len(results) == len(proposals):
                all_decided.set()

        for proposal in proposals:
            self._table.claim_soon(proposal, partial(on_result, proposal.key))
        await all_decided.wait()
        pins = {}
        for key, result in results.items():
            if isinstance(result, NoQuorumError):
                raise result
            pins[key] = result
        return pins


def _endpoint_key_of(decision: Decision[Backend]) -> SessionKey:
    """Return the key of the client's pin to an address, which is derived from its session key."""
    assert decision.key is not None
    return endpoint_key(decision.key)


def _missing_proposals(key: SessionKey, ip: str, look_up: LookUp) -> list[Proposal]:
    """Return proposals for the pins that are still missing or wrong to pin `key` to `ip`.

    The pins with the pieces of the address come first, and the client's own pin comes last.
    """
    return [
        _proposal(chain_key, FORWARD_POOL, backend_name, DESTINATION_RULE.ttl_s, pin)
        if chain_key == key
        else _proposal(chain_key, ADDRESSES_POOL, backend_name, PIECE_TTL_S, pin)
        for chain_key, backend_name in reversed(chain_for(key, ip).items())
        if (pin := look_up(chain_key)) is None or pin.backend != backend_name
    ]


def _proposal(
    key: SessionKey, pool: PoolName, name: BackendName, ttl_s: float, old_pin: Pin | None
) -> Proposal:
    """Return a proposal to pin `key` to the backend `name`, in place of `old_pin`, if any."""
    # The epoch counts how often the key was pinned again; of two pins, the higher epoch wins.
    moved_from, epoch = (NO_BACKEND, 0) if old_pin is None else (old_pin.backend, old_pin.epoch)
    return Proposal(
        key, pool, name, DESTINATION_RULE.kind.recorded_as, ttl_s, None, moved_from, epoch
    )
