"""Keeps each session at one address, if the host name of its backend has several.

If `web` resolves to three replicas, each address is an *endpoint*. All nodes must choose the same:

- A session is pinned to its endpoint as it is to its backend, under a key of its own
  (`endpoint_key`). So it stays there when other addresses appear or disappear.
- A node that finds no such pin proposes an endpoint by rendezvous hashing, whatever the order of
  the addresses in the name server's answer.
- If the endpoint fails, or the name no longer has its address, the session moves to the next one by
  the same hashing.

A pin refers to an endpoint by a short code and not by its address: stores keep every name that they
have ever seen, and each new container may bring a new address. No backend in a configuration can
have such a name, so nodes without these endpoints keep the pins, but never route by them.
"""

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from meshlb.core.affinity.cookie import LbCookie
from meshlb.core.affinity.decision import Decision, pinned_at
from meshlb.core.affinity.room_gate import RoomGate
from meshlb.core.affinity.table import StickTable
from meshlb.core.affinity.version_pins import pool_named_by
from meshlb.core.pins.pin import MS_PER_S, NO_BACKEND, Pin, Proposal, endpoint_key
from meshlb.core.pins.quota import is_on_trial
from meshlb.core.upstream.balancing import FindOffset, no_offset, score
from meshlb.errors import NoQuorumError, SharedKeyError
from meshlb.model import PoolName, SessionKey
from meshlb.upstream.backend import NOT_PROBED, Backend, Endpoint
from meshlb.upstream.discovery.unknown_backends import FirstSeen

NEWS_MS: Final = 10_000
"""How much later than others some nodes may learn of a new address."""


def best_endpoints(backend: Backend, failed: Collection[Backend] = ()) -> list[Endpoint]:
    """Return the endpoints to choose from: healthy ones, else those not yet probed, else any.

    They are of one address family. A machine may have an IPv4 and an IPv6 address, of which some
    nodes reach only one. So IPv4 is preferred, and all nodes choose among the same endpoints.
    An endpoint that is cut off never replaces one that has `failed`.
    """
    best: list[Endpoint] = []
    best_rank = 0
    for endpoint in backend.endpoints:
        if endpoint not in failed and not (failed and endpoint.is_cut_off):
            rank = 0 if endpoint.accepts_pinned else 2 if endpoint.reason == NOT_PROBED else 4
            rank += ":" in endpoint.ip
            if not best or rank < best_rank:
                best = [endpoint]
                best_rank = rank
            elif rank == best_rank:
                best.append(endpoint)
    return best


class EndpointChooser:
    """Finds the endpoint of a session, for the backends of one pool."""

    __slots__ = ("_find_offset", "_first_seen", "_gate", "_pool", "_table", "_table_now")

    def __init__(
        self,
        pool: PoolName,
        table: StickTable,
        table_now: Callable[[], float],
        find_offset: FindOffset = no_offset,
        gate: RoomGate | None = None,
    ) -> None:
        """Look pins up in `table`, whose clock is `table_now`.

        Requests without a session take the endpoints in turn, beginning at `find_offset`.
        """
        self._find_offset = find_offset
        self._first_seen = FirstSeen()
        self._gate = gate or RoomGate()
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
        here = best_endpoints(backend)
        if not here:
            return None
        if rule is None or key is None:
            if backend.pick_count is None:
                backend.pick_count = self._find_offset()
            backend.pick_count += 1
            here = _not_draining(here)
            return here[backend.pick_count % len(here)]
        if not backend.has_many_endpoints:
            return _choose(here, key, decision.pin, decision.client_cookie)
        now = self._table_now()
        pin = self._table.look_up(endpoint_key(key), now)
        if pin is not None:
            if rule.is_shared and self._gate.must_ask(endpoint_key(key), pin, now):
                return None
            found = _pinned(backend, pin, here)
            if found is not None and pin.expires_at < now + rule.quiet_s:
                self._table.touch(endpoint_key(key), pin, rule.ttl_s)
            return found
        if not decision.minted:
            return None
        chosen = _choose(here, key, decision.pin, decision.client_cookie)
        self._table.create_unclaimed(self._proposal(decision, chosen, None))
        return chosen

    def put_back(self, backend: Backend) -> None:
        """Undo the pick that `find_now` has made for a request without a session."""
        if backend.pick_count is not None:
            backend.pick_count -= 1

    def stays_until(self, decision: Decision[Backend], endpoint: Backend) -> float:
        """Return the table time until which a session needs no look-up of its pin to `endpoint`."""
        rule = decision.rule
        key = decision.key
        pin = None if key is None else self._table.look_up(endpoint_key(key), self._table_now())
        if (
            rule is None
            or pin is None
            or _pinned(endpoint.configured_backend, pin, ()) is not endpoint
        ):
            return -math.inf
        return pin.expires_at - rule.quiet_s

    def of(self, key: SessionKey, backend: Backend) -> str:
        """Return the IP address that a session is at; empty if `backend` has no host name."""
        here = best_endpoints(backend)
        pin = self._table.look_up(endpoint_key(key), self._table_now())
        found = None if pin is None else _pinned(backend, pin, here)
        if found is None and here:
            found = _choose(here, key, self._table.look_up(key, self._table_now()))
        return "" if found is None else found.ip

    async def find(
        self, decision: Decision[Backend], failed: Collection[Backend]
    ) -> Endpoint | None:
        """Return a session's endpoint, repinning if it is in `failed`; None if none is left.

        Raises:
            SharedKeyError: a shared key stays at an endpoint that this node cannot use.
        """
        backend = decision.backend
        key = decision.key
        assert backend is not None
        if not failed:
            found = self.find_now(decision)
            if found is not None:
                return found
        here = best_endpoints(backend, failed)
        if not here:
            return None
        if decision.rule is None or key is None:
            return _not_draining(here)[0]
        chosen = _choose(here, key, decision.pin, decision.client_cookie)
        if not backend.has_many_endpoints:
            return chosen
        pin = self._table.look_up(endpoint_key(key), self._table_now())
        if pin is not None and (found := _pinned(backend, pin, here, failed)) is not None:
            if not decision.is_shared:
                return found  # Another process has just made or moved the pin.
            chosen, pin = found, None  # The claim only waits for the old server; see `room_gate`.
        if pin is not None and not _knows(backend, pin) and self._is_news(pin):
            return _stand_in(decision, chosen)
        try:
            agreed = await self._table.claim(self._proposal(decision, chosen, pin))
        except NoQuorumError:
            # Even without agreement, the other nodes choose the same one by hashing.
            return _stand_in(decision, chosen)
        if decision.is_shared:
            self._gate.confirm(endpoint_key(key), agreed)
        return _pinned(backend, agreed, here, failed) or _stand_in(decision, chosen)

    def _is_news(self, pin: Pin) -> bool:
        """Return whether `pin` is so new that this node may have yet to learn of its address."""
        now = self._table_now()
        return now < self._first_seen.made_at(pin.stamp_ms / MS_PER_S, now) + NEWS_MS / MS_PER_S

    def _proposal(self, decision: Decision[Backend], chosen: Endpoint, pin: Pin | None) -> Proposal:
        rule = decision.rule
        key = decision.key
        assert rule is not None
        assert key is not None
        first = decision.pin
        return Proposal(
            endpoint_key(key),
            self._pool,
            chosen.code,
            rule.kind.recorded_as,
            rule.ttl_s,
            rule.max_age_s,
            NO_BACKEND if pin is None else pin.backend,
            0 if pin is None else pin.epoch,
            is_unproven=bool(
                not pin and first and is_on_trial(first.expires_at, self._table_now())
            ),
            is_shared=rule.is_shared,
        )


def _stand_in(decision: Decision[Backend], endpoint: Endpoint) -> Endpoint:
    """Return `endpoint` as an unpinned substitute; raise for a shared key, which allows none."""
    if decision.is_shared:
        raise SharedKeyError("the address that this shared key is pinned to cannot be used")
    return endpoint


def _pinned(
    backend: Backend, pin: Pin, here: Sequence[Endpoint], failed: Collection[Backend] = ()
) -> Endpoint | None:
    """Return the endpoint that `pin` refers to, if it can be used.

    An endpoint that this node has not probed yet is usable: the pin's maker may have probed it.
    """
    for endpoint in backend.endpoints:
        if (
            endpoint.code == pin.backend
            and endpoint not in failed
            and (endpoint.accepts_pinned or endpoint.reason == NOT_PROBED or endpoint in here)
        ):
            return endpoint
    return None


def _not_draining(here: Sequence[Endpoint]) -> list[Endpoint]:
    """Return the endpoints that do not ask for a drain, or else all."""
    return [endpoint for endpoint in here if not endpoint.asks_for_drain] or list(here)


def _knows(backend: Backend, pin: Pin) -> bool:
    return any(endpoint.code == pin.backend for endpoint in backend.endpoints)


def _choose(
    here: Sequence[Endpoint], key: bytes, pin: Pin | None, sent_cookie: LbCookie | None = None
) -> Endpoint:
    """Choose by rendezvous hashing, among endpoints older than the session if there are any."""
    if len(here) == 1:
        return here[0]
    if pin is not None and (pinned_ms := round(pinned_at(pin, sent_cookie) * MS_PER_S)):
        since_ms = max(pinned_ms - NEWS_MS, min(endpoint.since_ms for endpoint in here))
        here = [endpoint for endpoint in here if endpoint.since_ms <= since_ms]
    return max(_not_draining(here), key=lambda endpoint: score(key, endpoint.ip, 1))


def endpoint_proposals(proposals: Iterable[Proposal], backend: Backend) -> list[Proposal]:
    """Return the pins to the endpoint, for sessions that the endpoint itself has begun."""
    if not isinstance(backend, Endpoint) or not backend.configured_backend.has_many_endpoints:
        return []
    return [
        Proposal(endpoint_key(p.key), p.pool, backend.code, p.by, p.ttl_s, p.max_age_s)
        for p in proposals
        if not pool_named_by(p.backend)
    ]
