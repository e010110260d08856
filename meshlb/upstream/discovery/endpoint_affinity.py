"""Keeps each session at one IP address, if the host name of its backend has several.

Suppose the backend `web` resolves to three replicas. Each of these addresses is an endpoint, and
all nodes must send a session to the same endpoint:

- A session has a second pin for its endpoint, next to the pin for its backend, under a key of its
  own (`endpoint_key`). So it stays when other addresses appear or disappear.
- A node that finds no such pin chooses an endpoint by rendezvous hashing, which does not depend on
  the order of the DNS answer. It then claims the pin, that is, has the cluster agree on it.
- If the endpoint fails, or the name no longer has its address, the session moves to the next
  endpoint by the same hashing. With `failover = false`, it moves only in the second case.

A pin refers to an endpoint by a short code and not by its address, because the stick table's store
keeps every name that it has ever seen, and each new container may bring a new address. No
configured backend can have such a code as its name, so nodes without these endpoints keep the pins,
but never route by them.
"""

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from meshlb.core.affinity.cookies.cookie import LbCookie
from meshlb.core.affinity.decision import Decision, pinned_at
from meshlb.core.affinity.pins.lockout import pin_until_grace_ends
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.affinity.pins.version_pins import pool_named_by
from meshlb.core.affinity.room_gate import RoomGate
from meshlb.core.pins.pin import MS_PER_S, NO_BACKEND, Pin, Proposal, endpoint_key
from meshlb.core.pins.quota import is_trial_pin
from meshlb.core.upstream.balancing import FindOffset, no_offset, score
from meshlb.errors import LockedOutError, NoQuorumError, SharedKeyError
from meshlb.model import PoolName, SessionKey
from meshlb.upstream.backend import NOT_PROBED, Backend, Endpoint
from meshlb.upstream.discovery.unknown_backends import FirstSeen

DNS_LAG_MS: Final = 10_000
"""How much later than other nodes a node may learn of a new address from DNS."""


def best_endpoints(backend: Backend, failed: Collection[Backend] = ()) -> list[Endpoint]:
    """Return the endpoints to choose from: healthy ones, else those not yet probed, else any.

    They all have the same address family. A machine may have an IPv4 and an IPv6 address, of which
    some nodes reach only one. So IPv4 is preferred, and all nodes choose among the same endpoints.

    Endpoints in `failed` are left out. After a failure, so are those that are cut off, which means
    that a failover allows no open connection to them.
    """
    best: list[Endpoint] = []
    best_rank = 0
    for endpoint in backend.endpoints:
        if endpoint not in failed and not (failed and endpoint.is_cut_off):
            # The lowest rank wins. Health counts first, and IPv6 adds 1.
            if endpoint.accepts_pinned:
                rank = 0
            elif endpoint.reason == NOT_PROBED:
                rank = 2
            else:
                rank = 4
            rank += ":" in endpoint.ip
            if not best or rank < best_rank:
                best = [endpoint]
                best_rank = rank
            elif rank == best_rank:
                best.append(endpoint)
    return best


class EndpointChooser:
    """Finds the endpoint of a session, for the backends of one pool."""

    __slots__ = ("_find_offset", "_first_seen", "_pool", "_room_gate", "_table", "_table_now")

    def __init__(
        self,
        pool: PoolName,
        table: StickTable,
        table_now: Callable[[], float],
        find_offset: FindOffset = no_offset,
        gate: RoomGate | None = None,
    ) -> None:
        """Choose endpoints for `pool` by the pins in `table`, whose clock is `table_now`.

        Args:
            find_offset: returns the position at which the round robin over the endpoints begins,
                for requests without a session.
            gate: makes a room wait after it has moved, until its old server has had time to save
                it.
        """
        self._find_offset = find_offset
        self._first_seen = FirstSeen()
        """Dates a pin by when this node first saw it, if its timestamp lies in the future."""
        self._room_gate = gate or RoomGate()
        self._pool = pool
        self._table = table
        self._table_now = table_now

    def find_now(self, decision: Decision[Backend]) -> Endpoint | None:
        """Return the endpoint for `decision` if nothing has to be awaited; None: call `find`."""
        backend = decision.backend
        rule = decision.rule
        key = decision.key
        assert backend is not None
        if len(backend.endpoints) == 1 and not backend.has_many_endpoints:
            return backend.endpoints[0]
        candidates = best_endpoints(backend)
        if not candidates:
            return None

        if rule is None or key is None:  # A request without a session uses round robin.
            if backend.pick_count is None:
                backend.pick_count = self._find_offset()
            backend.pick_count += 1
            candidates = _not_draining(candidates)
            return candidates[backend.pick_count % len(candidates)]
        if not backend.has_many_endpoints:  # No pin is needed for one IPv4 and one IPv6 address.
            return _choose_by_hash(candidates, key, decision.pin, decision.client_cookie)

        now = self._table_now()
        pin = self._table.look_up(endpoint_key(key), now)
        if pin is not None:
            if rule.is_shared and self._room_gate.needs_confirmation(endpoint_key(key), pin, now):
                return None  # The room may have just moved, and have to wait for its old server.
            endpoint = _pinned_endpoint(backend, pin, candidates)
            # Postpone the pin's expiry, unless that was done recently: while more than `quiet_s` of
            # its lifetime remains, there is no need.
            if endpoint is not None and pin.expires_at < now + rule.quiet_s:
                self._table.touch(endpoint_key(key), pin, rule.ttl_s)
            return endpoint

        if not decision.minted:
            return None
        # The key was just generated for a new cookie, so no other node can be claiming it.
        chosen = _choose_by_hash(candidates, key, decision.pin, decision.client_cookie)
        self._table.create_unclaimed(self._proposal(decision, chosen, None))
        return chosen

    def undo_pick(self, backend: Backend) -> None:
        """Undo the round-robin step that `find_now` has made for a request without a session."""
        if backend.pick_count is not None:
            backend.pick_count -= 1

    def cacheable_until(self, decision: Decision[Backend], endpoint: Backend) -> float:
        """Return until when a session may use `endpoint` without another look-up of its pin.

        The time is on the stick table's clock. It is -inf if the session is not pinned there.
        """
        rule = decision.rule
        key = decision.key
        pin = None if key is None else self._table.look_up(endpoint_key(key), self._table_now())
        if (
            rule is None
            or pin is None
            or _pinned_endpoint(endpoint.configured_backend, pin, ()) is not endpoint
        ):
            return -math.inf
        return pin.expires_at - rule.quiet_s

    def ip_of_session(self, key: SessionKey, backend: Backend) -> str:
        """Return the IP address that serves a session; empty if `backend` has no endpoints."""
        candidates = best_endpoints(backend)
        pin = self._table.look_up(endpoint_key(key), self._table_now())
        endpoint = None if pin is None else _pinned_endpoint(backend, pin, candidates)
        if endpoint is None and candidates:
            endpoint = _choose_by_hash(candidates, key, self._table.look_up(key, self._table_now()))
        return "" if endpoint is None else endpoint.ip

    async def find(
        self, decision: Decision[Backend], failed: Collection[Backend]
    ) -> Endpoint | None:
        """Return a session's endpoint, and claim a pin to it if that is necessary.

        If the pinned endpoint is in `failed`, the pin moves. Returns None if no endpoint is left.

        Raises:
            SharedKeyError: a key that many clients share stays pinned to an endpoint that this node
                cannot use.
            LockedOutError: the same for a session whose rule has `failover = false`.
        """
        backend = decision.backend
        key = decision.key
        assert backend is not None
        if not failed:
            endpoint = self.find_now(decision)
            if endpoint is not None:
                return endpoint
        candidates = best_endpoints(backend, failed)
        if not candidates:
            return None
        if decision.rule is None or key is None:
            return _not_draining(candidates)[0]
        chosen = _choose_by_hash(candidates, key, decision.pin, decision.client_cookie)
        if not backend.has_many_endpoints:
            return chosen
        if decision.rule.jwt_claim:
            chosen = self._endpoint_of_cookie(decision, candidates, failed) or chosen

        if decision.forbids_failover:
            kept_pin = pin_until_grace_ends(
                self._table, decision.rule, endpoint_key(key), self._table_now()
            )
            if (
                kept_pin is not None
                and _has_pinned_address(backend, kept_pin)
                and _pinned_endpoint(backend, kept_pin, candidates, failed) is None
            ):
                raise LockedOutError(backend.name)

        pin = self._table.look_up(endpoint_key(key), self._table_now())
        if (
            pin is not None
            and (endpoint := _pinned_endpoint(backend, pin, candidates, failed)) is not None
        ):
            if not decision.is_shared:
                return endpoint  # Another process has just made or moved the pin.
            # This claim moves nothing. It only waits until the room's old server has had time to
            # save it; see `room_gate`.
            chosen = endpoint
            pin = None
        if (
            pin is not None
            and not _has_pinned_address(backend, pin)
            and self._may_be_ahead_of_dns(pin)
        ):
            # DNS may be about to give this node the pinned address too, so the pin must not move.
            return _unpinned_substitute(decision, chosen)
        try:
            agreed_pin = await self._table.claim(self._proposal(decision, chosen, pin))
        except NoQuorumError:
            # Even without agreement, the other nodes choose the same one by hashing.
            return _unpinned_substitute(decision, chosen)
        if decision.is_shared:
            # Record that a claim has confirmed this pin, which `find_now` checks before it follows
            # a pin that has moved.
            self._room_gate.confirm(endpoint_key(key), agreed_pin)
        return _pinned_endpoint(backend, agreed_pin, candidates, failed) or _unpinned_substitute(
            decision, chosen
        )

    def _endpoint_of_cookie(
        self,
        decision: Decision[Backend],
        candidates: Sequence[Endpoint],
        failed: Collection[Backend],
    ) -> Endpoint | None:
        """Return the endpoint of the cookie at whose backend a token's claim begins, if any."""
        assert decision.backend is not None
        for _, key in decision.other_keys:
            if (pin := self._table.look_up(endpoint_key(key), self._table_now())) is not None:
                return _pinned_endpoint(decision.backend, pin, candidates, failed)
        return None

    def _may_be_ahead_of_dns(self, pin: Pin) -> bool:
        """Return whether `pin` is so new that this node may have yet to learn of its address."""
        now = self._table_now()
        return now < self._first_seen.made_at(pin.stamp_ms / MS_PER_S, now) + DNS_LAG_MS / MS_PER_S

    def _proposal(self, decision: Decision[Backend], chosen: Endpoint, pin: Pin | None) -> Proposal:
        """Return a proposal to pin the session to `chosen`, in place of `pin` if there is one."""
        rule = decision.rule
        key = decision.key
        assert rule is not None
        assert key is not None
        backend_pin = decision.pin
        return Proposal(
            endpoint_key(key),
            self._pool,
            chosen.code,
            rule.kind.recorded_as,
            rule.ttl_s,
            rule.max_age_s,
            NO_BACKEND if pin is None else pin.backend,
            0 if pin is None else pin.epoch,  # How often the key was pinned again.
            # If the pin to the backend is a short-lived trial pin, the client may have made the key
            # up. The disk quota for such keys then applies to the new pin as well.
            is_unproven=bool(
                not pin and backend_pin and is_trial_pin(backend_pin.expires_at, self._table_now())
            ),
            is_shared=rule.is_shared,
        )


def _unpinned_substitute(decision: Decision[Backend], endpoint: Endpoint) -> Endpoint:
    """Return `endpoint` as a temporary substitute, to which the session is not pinned.

    Raises:
        SharedKeyError: many clients share the key, and must all stay at the pinned endpoint.
        LockedOutError: the session's rule has `failover = false`.
    """
    if decision.forbids_failover:
        raise LockedOutError(endpoint.name)
    if decision.is_shared:
        raise SharedKeyError("the address that this shared key is pinned to cannot be used")
    return endpoint


def _pinned_endpoint(
    backend: Backend, pin: Pin, candidates: Sequence[Endpoint], failed: Collection[Backend] = ()
) -> Endpoint | None:
    """Return the endpoint that `pin` refers to; None if it is unknown or cannot be used.

    An endpoint that this node has not probed yet is usable, since the node that made the pin may
    have probed it. So is an unhealthy one that is among `candidates`, since none is better then.
    """
    for endpoint in backend.endpoints:
        if (
            endpoint.code == pin.backend
            and endpoint not in failed
            and (endpoint.accepts_pinned or endpoint.reason == NOT_PROBED or endpoint in candidates)
        ):
            return endpoint
    return None


def _not_draining(candidates: Sequence[Endpoint]) -> list[Endpoint]:
    """Return the endpoints whose health check asks for no drain; all if there are no such ones."""
    return [endpoint for endpoint in candidates if not endpoint.asks_for_drain] or list(candidates)


def _has_pinned_address(backend: Backend, pin: Pin) -> bool:
    return any(endpoint.code == pin.backend for endpoint in backend.endpoints)


def _choose_by_hash(
    candidates: Sequence[Endpoint], key: bytes, pin: Pin | None, sent_cookie: LbCookie | None = None
) -> Endpoint:
    """Choose an endpoint by rendezvous hashing, preferring those that are older than the session.

    `pin` is the session's pin to its backend, which together with `sent_cookie` shows its age.
    """
    if len(candidates) == 1:
        return candidates[0]
    if pin is not None and (pinned_at_ms := round(pinned_at(pin, sent_cookie) * MS_PER_S)):
        # Leave out addresses that some nodes may not have known when the session began. If that
        # would leave none, keep the oldest.
        cutoff_ms = max(
            pinned_at_ms - DNS_LAG_MS, min(endpoint.since_ms for endpoint in candidates)
        )
        candidates = [endpoint for endpoint in candidates if endpoint.since_ms <= cutoff_ms]
    return max(_not_draining(candidates), key=lambda endpoint: score(key, endpoint.ip, 1))


def endpoint_proposals(proposals: Iterable[Proposal], backend: Backend) -> list[Proposal]:
    """Return proposals that pin sessions to the endpoint that has issued their session ids.

    `proposals` are the suggested pins to the backend. Those that only record which pool of a
    weighted split has the session are skipped. The result is empty unless `backend` is an endpoint
    of a host name with several addresses.
    """
    if not isinstance(backend, Endpoint) or not backend.configured_backend.has_many_endpoints:
        return []
    return [
        Proposal(
            endpoint_key(proposal.key),
            proposal.pool,
            backend.code,
            proposal.by,
            proposal.ttl_s,
            proposal.max_age_s,
        )
        for proposal in proposals
        if not pool_named_by(proposal.backend)
    ]
