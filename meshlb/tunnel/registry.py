"""Holds all tunnels of one process: starts them, keeps their pins alive, counts and closes them.

A tunnel is either a `Tunnel` object or a struct in the C fast path (`native_tunnels`). Its
`TunnelParams` are its backend and time-outs; its `credentials` are what access rules know about its
client. If many clients share its session, as in a chat, the tunnel also belongs to a room; see
`room_register`.

A `Tunnel` enters by `start` if it is new, by `adopt` from another process, or by `take_over` from
the C code, and leaves by `release`. Meanwhile `add_event_flags` collects its event flags, which
record which sides have sent bytes or closed. From these, `count_outcome` counts it once as served
or failed; see `outcome_flags`.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, lru_cache, partial
from typing import Protocol

import trio

from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.pins.pin_keeper import renew_pins
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.pins.pin import LIFETIME_S_MAX, advance_s
from meshlb.counters import ProxyCounters
from meshlb.model import PoolName, SessionKey
from meshlb.net.native_clients import NativeClient
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.tcp import address_pair_of, local_host
from meshlb.net.stream import ReactorStream
from meshlb.tunnel.native_tunnels import OwnedTunnels, TunnelPlan
from meshlb.tunnel.outcome_flags import (
    BACKEND_SENT,
    CLIENT_SENT_LAST,
    ENDED,
    has_client_sent_last,
    has_closed_right_after_reply,
    outcome_of,
)
from meshlb.tunnel.room_register import RoomBackend, RoomRegister
from meshlb.tunnel.tally import TunnelTally
from meshlb.tunnel.tunnel import (
    RENEWAL_INTERVAL_S_MAX,
    Tunnel,
    TunnelEnd,
    TunnelListener,
    TunnelParams,
    TunnelState,
)
from meshlb.upstream.backend import Backend
from meshlb.upstream.outcome import HealthSignal
from meshlb.upstream.pool import Pool

RENEWALS_PER_TTL = 20
"""How often an open connection touches its pin within the pin's idle lifetime.

Most of these touches write nothing. The time between two of them, plus `touch_gain_s`, must be less
than the pin's grace period (see `meshlb.core.pins.pin`), so that a timer may also be a little late.
"""

ADOPTED_RENEWAL_FRACTION = 0.25
"""How much of the usual wait for its first renewal is left to a tunnel from another process. It may
have been almost due there.
"""

RENEWALS_PER_BATCH_MAX = 100
RENEWAL_BATCH_PAUSE_S = 0.01
"""The pace at which pins get a longer ttl after a reload. It spreads their writes."""

PARAMS_MAX = 128
"""How many `TunnelParams`, and how many credentials, are cached so that tunnels can share them."""


def renewal_interval_s(ttl_s: float) -> float:
    """Return the longest time for which an open connection may leave its pin untouched."""
    return min(ttl_s / RENEWALS_PER_TTL, RENEWAL_INTERVAL_S_MAX)


def tunnel_renewal_interval_s(ttl_s: float) -> float:
    """Return the time between two renewals of a tunnel's pin."""
    return advance_s(ttl_s) + renewal_interval_s(ttl_s)


def _identity(value: Hashable) -> Hashable:
    """Return `value`. Wrapped in `lru_cache`, this interns equal values."""
    return value


def _params_of(
    backend: Backend,
    ttl_s: float | None,
    idle_s: float,
    is_websocket: bool,
    listener: TunnelListener,
    labels: str,
    rule_label: str,
) -> TunnelParams:
    """Return the parameters of new tunnels; `ttl_s` is None if they have no pins."""
    renew_every_s = idle_s if ttl_s is None else tunnel_renewal_interval_s(ttl_s)
    return TunnelParams(
        backend, ttl_s or 0.0, renew_every_s, idle_s, is_websocket, listener, labels, rule_label
    )


def _retired_by_address(backends: Iterable[Backend]) -> dict[Hashable, list[Backend]]:
    """Return those of `backends` that a reload has removed or replaced, by name and address."""
    found: dict[Hashable, list[Backend]] = {}
    for backend in backends:
        if backend.is_retired:
            found.setdefault((backend.name, backend.address), []).append(backend)
    return found


def as_python_tunnel(found: Tunnel | NativeClient) -> Tunnel | None:
    """Return a tunnel as a Python object, converting one of C's; None if it has ended there."""
    return found if isinstance(found, Tunnel) else found.to_python()


class Carrier(Protocol):
    """The HTTP/2 connection that carries a client's tunnel in one of its streams."""

    fd: int
    closed: bool

    def send_away(self) -> None:
        """Make the client use a new connection."""


class Tunnels:
    """All tunnels of one process; `len` returns their number, and iteration yields them.

    Attributes:
        counters: the counters of the process.
        rooms: the tunnels and streams (SSE, gRPC) that are closed when their session moves to
            another backend; see `room_register`.
        native: the tunnels that exist only in the C code.
        params_of, plan_of: cached constructors of `TunnelParams` and `TunnelPlan`, which is the
            form of the parameters that the C code reads.
        shared: returns the given credentials, or equal ones of another tunnel, which saves memory.
        carriers: for each tunnel in an HTTP/2 stream, its client's connection.
    """

    def __init__(
        self,
        reactor: Reactor,
        counters: ProxyCounters,
        table: StickTable,
        table_now: Callable[[], float],
        find_pool: Callable[[PoolName], Pool | None],
    ) -> None:
        self.counters = counters
        self.rooms = RoomRegister(find_pool)
        self.native = OwnedTunnels(reactor, self)
        self._websockets = 0
        self._non_websockets_by_listener: Counter[TunnelListener] = Counter()
        self.carriers: dict[Tunnel, Carrier] = {}
        self._reactor = reactor
        self._table = table
        self._table_now = table_now
        self.params_of = lru_cache(PARAMS_MAX)(_params_of)
        self.plan_of = lru_cache(PARAMS_MAX)(partial(TunnelPlan, self.native))
        self.shared = lru_cache(PARAMS_MAX)(_identity)
        self._open: dict[Tunnel, int | None] = {}
        """The tunnels in Python, each with its event flags; None if no outcome is left to count."""
        self._by_backend: Counter[Backend] = Counter()
        self._emptied = trio.Event()
        self._emptied.set()

    def __len__(self) -> int:
        """Return the number of open tunnels."""
        return len(self._open) + self.native.count

    def __iter__(self) -> Iterator[Tunnel]:
        """Iterate over all tunnels, in the order that `matching` describes."""
        return self.matching(bool)  # As a predicate, `bool` selects all tunnels.

    def matching(self, applies: Callable[[TunnelParams], bool]) -> Iterator[Tunnel]:
        """Iterate over the open tunnels whose parameters satisfy `applies`.

        The Python tunnels come first, then those of the C code, each group oldest first. A C tunnel
        becomes a Python object when the iteration reaches it. Tunnels may end in the meantime.
        """
        return filter(None, map(as_python_tunnel, self.matching_unconverted(applies)))

    def forget_params(self) -> None:
        """Empty the caches that would keep replaced backends, and their pools, in memory."""
        self.params_of.cache_clear()
        self.plan_of.cache_clear()

    def count_bytes(self) -> None:
        """Add the bytes moved so far to the metrics, before any backend's series is removed."""
        self.native.sum_up()
        for tunnel in list(self._open):
            tunnel.count_bytes()

    def matching_unconverted(
        self, applies: Callable[[TunnelParams], bool]
    ) -> list[Tunnel | NativeClient]:
        """Like `matching`, but leave C's tunnels unconverted; `as_python_tunnel` converts one."""
        return [
            *(tunnel for tunnel in self._open if applies(tunnel.params)),
            *self.native.matching(applies),
        ]

    def local_host_of(self, tunnel: Tunnel | NativeClient) -> str:
        """Return the IP address that the client of a tunnel has connected to; empty once closed."""
        if not isinstance(tunnel, Tunnel):
            assert self._reactor.fast_path is not None
            if (fd := self._reactor.fast_path.client_fd_of(tunnel)) >= 0:
                return local_host(fd)
            converted = as_python_tunnel(tunnel)
            return "" if converted is None else self.local_host_of(converted)
        if tunnel.closed:
            return ""
        if (carrier := self.carriers.get(tunnel)) is not None:
            return "" if carrier.closed else local_host(carrier.fd)
        return local_host(tunnel.client_fd)

    @property
    def websockets(self) -> int:
        """The number of open tunnels that are WebSockets."""
        return self._websockets + self.native.websockets

    @property
    def non_websockets_by_listener(self) -> Counter[TunnelListener]:
        """The number of open tunnels that are not WebSockets, by listener."""
        counts = self._non_websockets_by_listener.copy()
        for plan in self.native.plans:
            if plan.tunnels and not plan.is_websocket:
                counts[plan.listener] += len(plan.tunnels)
        return counts

    def successor_of(self, backend: Backend) -> Backend | None:
        """Return the backend that has the pool, name and address of `backend` now, if any."""
        pool = self.rooms.find_pool(backend.pool)
        found = None if pool is None else pool.backends.get(backend.name)
        return found if found is not None and found.address == backend.address else None

    def belongs_to(self, used: Backend, backend: Backend) -> bool:
        """Return whether the connections to `used` are counted and drained with `backend`.

        Those of a replaced backend belong to its successor. If its pool has none, as after the pool
        was renamed, they belong to that server in any pool, or else no drain could reach them.
        """
        return used is backend or (
            used.is_retired
            and (used.name, used.address) == (backend.name, backend.address)
            and self.successor_of(used) in (backend, None)
        )

    def to_backend(self, backend: Backend) -> list[Tunnel | NativeClient]:
        """Return the tunnels to `backend`, also those to a predecessor that a reload replaced."""
        incarnations = {
            backend,
            *(used for used in self._counts_by_backend() if self.belongs_to(used, backend)),
        }
        return self.matching_unconverted(lambda params: params.backend in incarnations)

    def counts(self, pools: Iterable[Pool]) -> Counter[str]:
        """Count the tunnels of each backend that has any, as in `{"app/web1": 3}`.

        As in `to_backend`, this includes the tunnels to a predecessor that a reload has replaced.
        """
        per_backend = self._counts_by_backend()
        retired = _retired_by_address(per_backend)
        counts = Counter[str]()
        if not per_backend:
            return counts
        for pool in pools:
            for backend in pool.backends.values():
                incarnations = {backend, *retired.get((backend.name, backend.address), ())}
                if count := sum(
                    per_backend.get(used, 0)
                    for used in incarnations
                    if used is backend or self.belongs_to(used, backend)
                ):
                    counts[f"{pool.name}/{backend.name}"] = count
        return counts

    def _counts_by_backend(self) -> dict[Backend, int]:
        counts = dict(self._by_backend)
        for plan in self.native.plans:
            if count := len(plan.tunnels):
                counts[plan.params.backend] = counts.get(plan.params.backend, 0) + count
        return counts

    def start(
        self,
        downstream: ReactorStream,
        upstream: ReactorStream,
        backend: Backend,
        decision: Decision[Backend],
        *,
        idle_s: float,
        is_websocket: bool,
        listener: TunnelListener,
        labels: str = "",
        event_flags: int = 0,
        credentials: Hashable = None,
        tally: TunnelTally | None = None,
        needs_object: bool = True,
    ) -> Tunnel | None:
        """Start a tunnel between two streams, which must not be used afterwards.

        The caller has called `backend.enter()`, and the tunnel calls `backend.leave()` at its end.
        The passive health check counts a success now, since a tunnel has no response to judge by.

        Args:
            listener: the listener, which is notified when the tunnel ends.
            labels: the `pool/backend/route` under which the outcome is counted; empty: it is not.
            event_flags: which sides have sent bytes before the start; see `outcome_flags`.
            credentials: what the listener needs to check the client's access again later.
            tally: collects the data for the tunnel's line in the access log; None: it gets none.
            needs_object: whether the caller needs a `Tunnel`, which rules out the C code.

        Returns:
            The tunnel; None if the C code relays it.
        """
        backend.record_health_signal(HealthSignal.GOOD)
        rule = decision.rule
        key = decision.key if rule is not None else None
        if key is None and decision.other_keys:  # The handshake's response has begun the session.
            rule, key = decision.other_keys[0]
        ttl_s, rule_label = (None, "") if rule is None else (rule.ttl_s, rule.label)
        params = self.params_of(
            backend.configured_backend, ttl_s, idle_s, is_websocket, listener, labels, rule_label
        )
        interned_credentials = self.shared(credentials)

        fast_path = self._reactor.fast_path
        if fast_path and not needs_object and downstream.can_leave_to_c and upstream.can_leave_to_c:
            plan = self.plan_of(params, backend, tally is not None)
            socks = downstream.leave_to_c(), upstream.leave_to_c()
            fast_path.relay(plan, *socks, key, interned_credentials, tally, event_flags)
            return None

        down = TunnelEnd.from_stream(self._reactor, downstream)
        up = TunnelEnd.from_stream(self._reactor, upstream)
        tunnel = self._register(params, key, down, up, interned_credentials)
        if labels:  # Only then is the outcome counted.
            self._open[tunnel] = event_flags
        if event_flags:
            tunnel.client_sent_last = has_client_sent_last(event_flags)
        tunnel.tally = tally
        tunnel.start()
        return tunnel

    def adopt(
        self,
        params: TunnelParams,
        key: SessionKey | None,
        downstream: TunnelState,
        upstream: TunnelState,
        credentials: Hashable = None,
        tally: TunnelTally | None = None,
    ) -> Tunnel:
        """Continue a tunnel that another process has sent."""
        params.backend.enter()
        down, up = (TunnelEnd.adopted(self._reactor, end) for end in (downstream, upstream))
        renew_at = None
        if key is not None:
            wait_s = renewal_interval_s(params.ttl_s) * ADOPTED_RENEWAL_FRACTION
            renew_at = self._reactor.now + wait_s
        tunnel = self._register(params, key, down, up, self.shared(credentials), renew_at)
        tunnel.tally = tally
        tunnel.open_ends()
        return tunnel

    def take_over(
        self,
        params: TunnelParams,
        key: SessionKey | None,
        states: Sequence[TunnelState],
        credentials: Hashable,
        *,
        event_flags: int | None,
        renew_at: float,
        began_at: float,
    ) -> Tunnel:
        """Register a tunnel that the C code hands over; the caller then calls its `open_ends`.

        `states` are its client's and its backend's end. `event_flags` is None if no outcome is left
        to count.
        """
        down, up = (TunnelEnd.adopted(self._reactor, end) for end in states)
        tunnel = self._register(params, key, down, up, self.shared(credentials), renew_at, began_at)
        self._open[tunnel] = event_flags
        params.listener.tunnel_began()
        return tunnel

    def _register(
        self,
        params: TunnelParams,
        key: SessionKey | None,
        down: TunnelEnd,
        up: TunnelEnd,
        credentials: Hashable,
        renew_at: float | None = None,
        began_at: float | None = None,
    ) -> Tunnel:
        """Create a tunnel from two ends, and enter it into the tables and counts."""
        tunnel = Tunnel(
            self,
            params,
            key=key,
            downstream=down,
            upstream=up,
            reactor=self._reactor,
            renew_at=renew_at,
            began_at=began_at,
        )
        tunnel.credentials = credentials
        if not self._open:
            self._emptied = trio.Event()
        self._open[tunnel] = None
        self._by_backend[params.backend] += 1
        self._adjust_counts(params, 1)
        if key is not None and self.rooms.is_shared(params.backend.pool, params.rule_label):
            self.join_room(tunnel)
        return tunnel

    def outside_rooms(self) -> list[Tunnel]:
        """Return the tunnels in Python that have a session key, but are not in `rooms`."""
        return [
            tunnel for tunnel in self._open if tunnel.key and tunnel not in self.rooms.backend_of
        ]

    def join_room(self, tunnel: Tunnel) -> None:
        """Enter a tunnel that has a session key into `rooms`."""
        assert tunnel.key is not None
        params = tunnel.params
        room_backend = RoomBackend.at(params.backend, tunnel.key, params.rule_label, params.ttl_s)
        # The backend has a host name, so also record which of its addresses the tunnel leads to.
        if params.backend.endpoints:
            with suppress(OSError):  # A broken tunnel is about to end.
                room_backend = room_backend._replace(ip=address_pair_of(tunnel.upstream.fd)[0].host)
        self.rooms.join(tunnel, room_backend)

    def reroute(self, tunnel: Tunnel) -> None:
        """Have `rooms` close a tunnel with a session key, as its route leads to another pool."""
        if tunnel.key is not None and not tunnel.closed:
            self.join_room(tunnel)  # It is not in `rooms` yet if its pool is gone.
            self.rooms.reroute(tunnel)

    def _adjust_counts(self, params: TunnelParams, change: int) -> None:
        """Add `change` to the count of WebSockets, or to the listener's count of other tunnels."""
        if params.is_websocket:
            self._websockets += change
        elif count := self._non_websockets_by_listener.pop(params.listener, 0) + change:
            # A listener whose count has reached 0 is not put back.
            self._non_websockets_by_listener[params.listener] = count

    def add_event_flags(self, tunnel: Tunnel, event_flags: int) -> None:
        """Add event flags (see `outcome_flags`) to those that decide the outcome of `tunnel`."""
        if (old_flags := self._open.get(tunnel)) is not None:
            if event_flags & BACKEND_SENT:
                old_flags &= ~CLIENT_SENT_LAST
            # Only the side that has ended first is recorded.
            new_flags = event_flags & ~ENDED if old_flags & ENDED else event_flags
            self._open[tunnel] = old_flags | new_flags

    def count_outcome(self, tunnel: Tunnel) -> bool:
        """Count `tunnel` as served or failed; return False if no outcome was left to count."""
        if (event_flags := self._open[tunnel]) is not None:
            self._open[tunnel] = None
            params = tunnel.params
            event_flags |= tunnel.close_flags
            reason = outcome_of(event_flags, tunnel.age_s, is_websocket=params.is_websocket)
            is_brief = has_closed_right_after_reply(
                event_flags, tunnel.age_s, is_websocket=params.is_websocket
            )
            params.listener.count_tunnel_outcome(reason, params.labels, is_brief=is_brief)
            params.listener.count_use(params.backend, "websockets", params.is_websocket)
        return event_flags is not None

    def renew(self, tunnel: Tunnel) -> None:
        """Keep the pins of `tunnel` alive: the one to its backend, and the one to its endpoint."""
        # The node's main process renews the pins of rooms.
        if tunnel.key is not None and tunnel not in self.rooms.backend_of:
            params = tunnel.params
            self.renew_in_advance(tunnel.key, params.backend.pool, params.rule_label, params.ttl_s)

    def renew_in_advance(
        self, session_key: SessionKey, pool_name: PoolName, rule_label: str, ttl_s: float
    ) -> None:
        """Record that a session is in use from now on, for `tunnel_renewal_interval_s(ttl_s)`."""
        lifetime_s = self.ttl_in_force_s(pool_name, rule_label, ttl_s) + advance_s(ttl_s)
        self.renew_pins(session_key, min(lifetime_s, LIFETIME_S_MAX))

    async def apply_longer_ttls(self) -> None:
        """Renew the pins of the tunnels whose ttl a reload has raised, as they may end soon."""

        @cache
        def has_longer_ttl(pool_name: PoolName, rule_label: str, ttl_s: float) -> bool:
            return self.ttl_in_force_s(pool_name, rule_label, ttl_s) > ttl_s

        def applies(params: TunnelParams) -> bool:
            return has_longer_ttl(params.backend.pool, params.rule_label, params.ttl_s)

        sessions = [(t.key, t.params) for t in self._open if t.key and applies(t.params)]
        for plan in self.native.plans:
            if applies(plan.params):
                keys = filter(None, map(self.native.key_of, plan.tunnels))
                sessions += ((key, plan.params) for key in keys)
        for number, (key, params) in enumerate(sessions, 1):
            self.renew_in_advance(key, params.backend.pool, params.rule_label, params.ttl_s)
            if number % RENEWALS_PER_BATCH_MAX == 0:
                await trio.sleep(RENEWAL_BATCH_PAUSE_S)

    def ttl_in_force_s(self, pool_name: PoolName, rule_label: str, ttl_s: float) -> float:
        """Return the ttl for a connection that has begun with `ttl_s`; see `PinKeeper`."""
        pool = self.rooms.find_pool(pool_name)
        return ttl_s if pool is None else pool.chooser.pins.ttl_in_force_s(rule_label, ttl_s)

    def renew_pins(self, session_key: SessionKey, ttl_s: float) -> None:
        """Keep the pins of a session alive, which may have its connection in another process."""
        renew_pins(self._table, session_key, ttl_s, self._table_now())

    def release(self, tunnel: Tunnel) -> None:
        """Remove `tunnel`, which has ended."""
        backend = tunnel.params.backend
        backend.leave()
        self._by_backend[backend] -= 1
        if not self._by_backend[backend]:
            del self._by_backend[backend]
        self.count_outcome(tunnel)
        del self._open[tunnel]
        self._adjust_counts(tunnel.params, -1)
        self.carriers.pop(tunnel, None)
        self.rooms.leave(tunnel)
        if not self._open:
            self._emptied.set()
        tunnel.params.listener.tunnel_ended()

    async def wait_empty(self) -> None:
        """Return when no tunnel is left."""
        await self.native.convert_all_to_python()
        await self._emptied.wait()

    def cut_all(self) -> None:
        """End every tunnel at once; see `Tunnel.cut`."""
        for tunnel in self:
            tunnel.cut()
        self.native.sum_up()
