"""Holds all tunnels of one process: starts them, keeps their pins alive, counts and closes them.

A tunnel is either a `Tunnel` object or a struct in the C fast path (`native_tunnels`). Its
`TunnelParams` are its backend and time-outs; its `credentials` are what access rules know about its
client.

A `Tunnel` enters by `start` if it is new, by `adopt` from another process, or by `take_over` from
the C code, and leaves by `release`. Meanwhile `note` collects *evidence* (`seen`), a bit mask of
which side has sent bytes or closed. From that, `judge` counts it once as served or failed; see
`opening`. A *room* is a session key that many clients share, such as the id of a chat.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Protocol
from weakref import WeakValueDictionary

import trio

from meshlb.core.affinity.address_pins import renew_address
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.table import StickTable
from meshlb.core.pins.pin import endpoint_key
from meshlb.counters import ProxyCounters
from meshlb.model import SessionKey
from meshlb.net.native_clients import NativeClient
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.tcp import address_pair_of, local_host
from meshlb.net.stream import ReactorStream
from meshlb.tunnel.inherited_sockmaps import Sockmap, SockmapEnd
from meshlb.tunnel.native_tunnels import OwnedTunnels, TunnelPlan
from meshlb.tunnel.opening import (
    BACKEND_SENT,
    CLIENT_SENT_LAST,
    ENDED,
    has_client_sent_last,
    is_cut_short,
    judge,
)
from meshlb.tunnel.room_register import RoomBackend, RoomRegister
from meshlb.tunnel.tally import TunnelTally
from meshlb.tunnel.tunnel import Tunnel, TunnelEnd, TunnelHost, TunnelParams, TunnelState
from meshlb.upstream.backend import Backend
from meshlb.upstream.outcome import HealthSignal
from meshlb.upstream.pool import Pool

RENEWALS_PER_TTL = 4
"""How often an open tunnel, or a long response, renews its pin within the pin's idle lifetime."""

PARAMS_MAX = 128
"""How many `TunnelParams`, and how many credentials, are cached so that tunnels can share them."""


def _itself(value: Hashable) -> Hashable:
    """Return `value`. Wrapped in `lru_cache`, this interns equal values."""
    return value


def _params_of(
    backend: Backend,
    ttl_s: float | None,
    idle_s: float,
    is_websocket: bool,
    host: TunnelHost,
    labels: str,
    rule: str,
) -> TunnelParams:
    """Return the parameters of new tunnels; `ttl_s` is None if they have no pins."""
    renew_every_s = idle_s if ttl_s is None else ttl_s / RENEWALS_PER_TTL
    return TunnelParams(
        backend, ttl_s or 0.0, renew_every_s, idle_s, is_websocket, host, labels, rule
    )


def _retired(backends: Iterable[Backend]) -> dict[Hashable, list[Backend]]:
    """Return those of `backends` that are retired, by name and address."""
    found: dict[Hashable, list[Backend]] = {}
    for backend in backends:
        if backend.is_retired:
            found.setdefault((backend.name, backend.address), []).append(backend)
    return found


def tunnel_of(found: Tunnel | NativeClient) -> Tunnel | None:
    """Return the object of a tunnel; None if it has ended in the C code."""
    return found if isinstance(found, Tunnel) else found.to_python()


class Carrier(Protocol):
    """The HTTP/2 connection of a client that has a tunnel in one of its streams."""

    fd: int
    closed: bool

    def send_away(self) -> None:
        """Make the client use a new connection."""


class Tunnels:
    """All tunnels of one process; `len` returns their number, and iteration yields them.

    Attributes:
        counters: the counters of the process.
        sockmaps: the inherited sockmaps that are still in use, by name.
        rooms: the tunnels and streams (SSE, gRPC) that must follow their pin; see `room_register`.
        native: the tunnels that the C code owns.
        params_of, plan_of: cached constructors of `TunnelParams` and `TunnelPlan`.
        shared: returns the credentials, or equal ones of another tunnel, which saves memory.
        carriers: for each tunnel in an HTTP/2 stream, its client's connection.
    """

    def __init__(
        self,
        reactor: Reactor,
        counters: ProxyCounters,
        table: StickTable,
        table_now: Callable[[], float],
    ) -> None:
        self.counters = counters
        self.sockmaps: WeakValueDictionary[str, Sockmap] = WeakValueDictionary()
        self.rooms = RoomRegister()
        self.native = OwnedTunnels(reactor, self)
        self._websockets = 0
        self._streams_at: Counter[TunnelHost] = Counter()
        self.carriers: dict[Tunnel, Carrier] = {}
        self._reactor = reactor
        self._table = table
        self._table_now = table_now
        self.params_of = lru_cache(PARAMS_MAX)(_params_of)
        self.plan_of = lru_cache(PARAMS_MAX)(partial(TunnelPlan, self.native))
        self.shared = lru_cache(PARAMS_MAX)(_itself)
        self._open: dict[Tunnel, int | None] = {}
        """The tunnels in Python, each with its evidence; None if no outcome is left to count."""
        self._by_backend: Counter[Backend] = Counter()
        self._emptied = trio.Event()
        self._emptied.set()

    def __len__(self) -> int:
        """Return the number of open tunnels."""
        return len(self._open) + self.native.count

    def __iter__(self) -> Iterator[Tunnel]:
        """Iterate over all tunnels; see `where`."""
        return self.where(bool)

    def where(self, applies: Callable[[TunnelParams], bool]) -> Iterator[Tunnel]:
        """Iterate over the open tunnels whose parameters satisfy `applies`; some may end meanwhile.

        The oldest come first, but those of the C code last: each is converted when it is reached.
        """
        return filter(None, map(tunnel_of, self.find(applies)))

    def forget_params(self) -> None:
        """Empty the caches that would keep replaced backends, and their pools, in memory."""
        self.params_of.cache_clear()
        self.plan_of.cache_clear()

    def count_bytes(self) -> None:
        """Add the bytes moved so far to the metrics, before any backend's series is removed."""
        self.native.sum_up()
        for tunnel in list(self._open):
            tunnel.count_bytes()

    def find(self, applies: Callable[[TunnelParams], bool]) -> list[Tunnel | NativeClient]:
        """Like `where`, but leave C's tunnels unconverted; `tunnel_of` converts one."""
        return [*(each for each in self._open if applies(each.params)), *self.native.where(applies)]

    def local_host_of(self, tunnel: Tunnel | NativeClient) -> str:
        """Return the IP address that the client of a tunnel has connected to; empty once closed."""
        if not isinstance(tunnel, Tunnel):
            assert self._reactor.fast_path is not None
            if (fd := self._reactor.fast_path.client_fd_of(tunnel)) >= 0:
                return local_host(fd)
            converted = tunnel_of(tunnel)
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
    def streams_at(self) -> Counter[TunnelHost]:
        """The number of open tunnels that are not WebSockets, by listener."""
        counts = self._streams_at.copy()
        for plan in self.native.plans:
            if plan.tunnels and not plan.is_websocket:
                counts[plan.host] += len(plan.tunnels)
        return counts

    def to(self, backend: Backend) -> list[Tunnel | NativeClient]:
        """Find the tunnels to `backend`, also to a predecessor that a reload has replaced."""
        same = {backend, *_retired(self._per_backend()).get((backend.name, backend.address), ())}
        return self.find(lambda params: params.backend in same)

    def counts(self, pools: Iterable[Pool]) -> Counter[str]:
        """Return the tunnels of each backend that has any, such as `{"app/web1": 3}`; see `to`."""
        per_backend = self._per_backend()
        retired = _retired(per_backend)
        found = Counter[str]()
        for pool in pools if per_backend else ():
            for backend in pool.backends.values():
                same = {backend, *retired.get((backend.name, backend.address), ())}
                if count := sum(per_backend.get(each, 0) for each in same):
                    found[f"{pool.name}/{backend.name}"] = count
        return found

    def _per_backend(self) -> dict[Backend, int]:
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
        host: TunnelHost,
        labels: str = "",
        seen: int = 0,
        credentials: Hashable = None,
        tally: TunnelTally | None = None,
        needs_object: bool = True,
    ) -> Tunnel | None:
        """Start a tunnel of two streams, which must not be used afterwards.

        The caller has called `backend.enter()`. The backend is recorded as working now, since no
        response will tell. At its end the tunnel calls `backend.leave()` and notifies `host`, the
        listener, which uses `credentials` to recheck access. For `labels`, see `TunnelParams`;
        `seen` says who has sent bytes before the start, in bits of `opening`.

        Returns:
            None if the C code owns the tunnel, which `needs_object` rules out.
        """
        backend.record(HealthSignal.GOOD)
        rule = decision.rule
        ttl_s, label = (None, "") if rule is None else (rule.ttl_s, rule.label)
        params = self.params_of(
            backend.configured_backend, ttl_s, idle_s, is_websocket, host, labels, label
        )
        key = decision.key if rule is not None else None
        kept = self.shared(credentials)
        fast_path = self._reactor.fast_path
        if fast_path and not needs_object and downstream.suits_c and upstream.suits_c:
            plan = self.plan_of(params, backend, tally is not None)
            ends = downstream.leave_to_c(), upstream.leave_to_c()
            fast_path.relay(plan, *ends, key, kept, tally, seen)
            return None
        down = TunnelEnd.of(self._reactor, downstream)
        up = TunnelEnd.of(self._reactor, upstream)
        tunnel = self._join(params, key, down, up, kept)
        if labels:
            self._open[tunnel] = seen
        if seen:
            tunnel.client_sent_last = has_client_sent_last(seen)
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
        down, up = map(self._end_of, (downstream, upstream))
        tunnel = self._join(params, key, down, up, self.shared(credentials))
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
        seen: int | None,
        renew_at: float,
    ) -> Tunnel:
        """Register a tunnel from the C code, unopened; `seen` is None if its outcome is counted."""
        down, up = map(self._end_of, states)
        tunnel = self._join(params, key, down, up, self.shared(credentials), renew_at)
        self._open[tunnel] = seen
        params.host.tunnel_began()
        return tunnel

    def _end_of(self, state: TunnelState) -> TunnelEnd:
        if state.slot is None:
            return TunnelEnd.adopted(self._reactor, state)
        return SockmapEnd.inherited(self._reactor, state, self.sockmaps[state.slot.sockmap])

    def _join(
        self,
        params: TunnelParams,
        key: SessionKey | None,
        down: TunnelEnd,
        up: TunnelEnd,
        credentials: Hashable,
        renew_at: float | None = None,
    ) -> Tunnel:
        tunnel = Tunnel(
            self,
            params,
            key=key,
            downstream=down,
            upstream=up,
            reactor=self._reactor,
            renew_at=renew_at,
        )
        tunnel.credentials = credentials
        if not self._open:
            self._emptied = trio.Event()
        self._open[tunnel] = None
        self._by_backend[params.backend] += 1
        self._count(params, 1)
        if key is not None and self.rooms.is_shared(params.backend.pool, params.rule):
            self.join_room(tunnel)
        return tunnel

    def outside_rooms(self) -> list[Tunnel]:
        """Return the tunnels in Python that have a session key, but are not in `rooms`."""
        return [each for each in self._open if each.key and each not in self.rooms.backend_of]

    def join_room(self, tunnel: Tunnel) -> None:
        """Enter a tunnel that has a session key into `rooms`."""
        assert tunnel.key is not None
        params = tunnel.params
        room_backend = RoomBackend.at(params.backend, tunnel.key, params.rule, params.ttl_s)
        if params.backend.endpoints:
            with suppress(OSError):  # A broken tunnel is about to end.
                room_backend = room_backend._replace(ip=address_pair_of(tunnel.upstream.fd)[0].host)
        self.rooms.join(tunnel, room_backend)

    def reroute(self, tunnel: Tunnel) -> None:
        """Have `rooms` close a tunnel with a session key, as its route leads to another pool."""
        if tunnel.key is not None and not tunnel.closed:
            self.join_room(tunnel)  # It has not joined if its pool is gone.
            self.rooms.reroute(tunnel)

    def _count(self, params: TunnelParams, change: int) -> None:
        if params.is_websocket:
            self._websockets += change
        elif count := self._streams_at.pop(params.host, 0) + change:
            self._streams_at[params.host] = count

    def note(self, tunnel: Tunnel, seen: int) -> None:
        """Add evidence for the outcome of `tunnel`; `seen` has bits of `opening`."""
        if (known := self._open.get(tunnel)) is not None:
            if seen & BACKEND_SENT:
                known &= ~CLIENT_SENT_LAST
            # Only the side that has ended first is recorded.
            self._open[tunnel] = known | (seen & ~ENDED if known & ENDED else seen)

    def judge(self, tunnel: Tunnel) -> bool:
        """Count the outcome of `tunnel`; return False if that has been done before."""
        if (seen := self._open[tunnel]) is not None:
            self._open[tunnel], params = None, tunnel.params
            seen |= tunnel.closing
            reason = judge(seen, tunnel.age_s, is_websocket=params.is_websocket)
            is_brief = is_cut_short(seen, tunnel.age_s, is_websocket=params.is_websocket)
            params.host.tunnel_judged(reason, params.labels, is_brief=is_brief)
            params.host.count_use(params.backend, "websockets", params.is_websocket)
        return seen is not None

    def renew(self, tunnel: Tunnel) -> None:
        """Keep the pins of `tunnel` alive: the one to its backend, and the one to its endpoint."""
        if tunnel.key is not None and tunnel not in self.rooms.backend_of:  # The node renews rooms.
            self.renew_pins(tunnel.key, tunnel.params.ttl_s)

    def renew_pins(self, session_key: SessionKey, ttl_s: float) -> None:
        """Keep the pins of a session alive, which may have its connection in another process."""
        for key in (session_key, endpoint_key(session_key)):
            pin = self._table.look_up(key, self._table_now())
            if pin is not None:
                self._table.touch(key, pin, ttl_s)
                renew_address(self._table, key, pin, self._table_now())
            elif key is session_key:
                self._table.touch_unseen(key, ttl_s)

    def release(self, tunnel: Tunnel) -> None:
        """Remove `tunnel`, which has ended."""
        backend = tunnel.params.backend
        backend.leave()
        self._by_backend[backend] -= 1
        if not self._by_backend[backend]:
            del self._by_backend[backend]
        self.judge(tunnel)
        del self._open[tunnel]
        self._count(tunnel.params, -1)
        self.carriers.pop(tunnel, None)
        self.rooms.leave(tunnel)
        if not self._open:
            self._emptied.set()
        tunnel.params.host.tunnel_ended()

    async def wait_empty(self) -> None:
        """Return when no tunnel is left."""
        await self.native.give_up_in_turns()
        await self._emptied.wait()

    def cut_all(self) -> None:
        """Cut every tunnel."""
        for tunnel in self:
            tunnel.cut()
        self.native.sum_up()
