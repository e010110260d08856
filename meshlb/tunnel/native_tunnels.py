"""Keeps track of the tunnels that the C fast path relays ("owns") without Python objects.

Such a tunnel is only a struct (`proxy/native/clients/relay.h`). Tunnels with the same backend and
settings share a `TunnelPlan`, where the C code reads time-outs and adds up bytes. `sum_up` moves
those sums to the metrics. Only when Python has to act on a tunnel does `adopt` build a `Tunnel`.

*Evidence* (`seen`) is a bit mask of which side has sent bytes or closed. To *judge* a tunnel is to
count it as served or failed by that mask; see `opening`. A *room* is a session key that many
clients share; see `room_register`. The `host` is the listener that has accepted the client.
"""

import socket
from collections.abc import Callable, Hashable, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol

import trio

from meshlb.counters import ProxyCounters
from meshlb.logs.bugs import report_bug
from meshlb.model import SessionKey
from meshlb.native import c_struct
from meshlb.net.containment import abort_after_bug
from meshlb.net.native_clients import NativeClient
from meshlb.net.reactor import ENDS_MAX, Reactor
from meshlb.net.stream import READ_BYTES, ReactorStream
from meshlb.outcomes import WAITED_S
from meshlb.tunnel.opening import (
    CARRIES_TLS,
    CLOSING,
    WAS_BRIEF,
    has_client_sent_last,
    is_cut_short,
    judge,
)
from meshlb.tunnel.room_register import RoomBackend, RoomRegister
from meshlb.tunnel.tally import TunnelTally
from meshlb.tunnel.tunnel import Tunnel, TunnelHost, TunnelParams, TunnelState
from meshlb.upstream.backend import Backend
from meshlb.upstream.outcome import HealthSignal

SPLICED_FROM_BYTES: Final = 16 * READ_BYTES
"""After this much bulk data Python takes over and splices; less is not worth making objects."""

UNLOGGED_MAX: Final = 32
"""The most ended tunnels that wait to be logged; lines are much cheaper to format in a batch."""

SPARE_PLANS_MAX: Final = 128
"""How many unused plans may pile up before `sum_up` runs; at least as many as are in use."""

BareSocket = socket.socket | int
"""A socket as the C code holds it: a `TlsChannel`, or else only the descriptor."""


class TunnelHistory(NamedTuple):
    """What the C code knows of one tunnel."""

    key: SessionKey | None
    origin: Any
    """What access rules know of its client, or the raw form that `TunnelPlan.describe` converts."""
    tally: TunnelTally | None
    """The access log's figures from before C took over; None if unlogged or left to `describe`."""
    began_at: float
    wait_s: float
    """For how long the client has waited for its backend since `began_at`."""
    received_bytes: int
    sent_bytes: int
    seen: int
    """The evidence for its outcome, in bits of `opening`."""


class Registry(Protocol):
    """The part of `Tunnels` that the native tunnels use."""

    counters: ProxyCounters
    rooms: RoomRegister

    def renew_pins(self, session_key: SessionKey, ttl_s: float) -> None: ...

    def __len__(self) -> int:
        """Return the number of open tunnels."""
        ...

    def take_over(
        self,
        params: TunnelParams,
        key: SessionKey | None,
        states: Sequence[TunnelState],
        credentials: Hashable,
        *,
        seen: int | None,
        renew_at: float,
    ) -> Tunnel: ...


def socket_of(bare: BareSocket) -> socket.socket:
    """Return the object for a socket that the C code has given up."""
    if isinstance(bare, int):
        return socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, proto=0, fileno=bare)
    return bare


@c_struct
class TunnelPlan:
    """The settings that a group of tunnels shares, in a form that C reads, and C's counters.

    Attributes:
        tunnels: the open tunnels of the group.
        backend: the backend, or the endpoint of it, that they lead to.
        is_shared: whether all of them are in the `RoomRegister`.
        active_s, dropped: the seconds in which the backend has sent bytes, and the WebSockets that
            it has closed on its own; see `comparison.Tally`.
        evidence: maps a mask of `opening` bits to the number of uncounted tunnels with that mask.
        address, connect_s, short_of_ports_until, take_back: set if the C code also connects; see
            `proxy.listeners.tcp_plan`.
    """

    owner: "OwnedTunnels"
    host: TunnelHost
    backend: Backend
    tunnels: Sequence[NativeClient]
    idle_s: float
    renew_every_s: float
    is_websocket: bool
    is_logged: bool
    is_shared: bool
    up_bytes: int
    down_bytes: int
    connects: int
    active_s: int
    dropped: int
    evidence: dict[int, int]
    address: bytes
    connect_s: float
    short_of_ports_until: float
    take_back: Callable[..., None] | None

    __slots__ = (
        "active_s",
        "address",
        "backend",
        "connect_s",
        "connects",
        "down_bytes",
        "dropped",
        "evidence",
        "host",
        "idle_s",
        "is_logged",
        "is_shared",
        "is_websocket",
        "owner",
        "params",
        "renew_every_s",
        "short_of_ports_until",
        "take_back",
        "tunnels",
        "up_bytes",
    )

    def __init__(
        self, owner: "OwnedTunnels", params: TunnelParams, backend: Backend, is_logged: bool
    ) -> None:
        self.owner = owner
        self.params = params
        self.backend = backend
        self.host = params.host
        self.tunnels = owner.reactor.native_clients()
        self.idle_s = params.idle_s
        self.renew_every_s = params.renew_every_s
        self.is_websocket = params.is_websocket
        self.is_logged = is_logged
        self.is_shared = owner.registry.rooms.is_shared(params.backend.pool, params.rule)
        self.up_bytes = self.down_bytes = self.connects = self.active_s = self.dropped = 0
        self.evidence = {}
        self.address = b""
        self.take_back = None
        self.connect_s = self.short_of_ports_until = 0.0
        owner.drop_spare_plans()

    def describe(self, history: TunnelHistory) -> tuple[Hashable, TunnelTally | None]:
        """Return what access rules know of the client, and the log tally without C's bytes."""
        return history.origin, history.tally

    def sum_up(self) -> None:
        """Move what the C code has counted to the counters."""
        counters = self.owner.registry.counters
        params = self.params
        counters.connects += self.connects
        if self.up_bytes or self.down_bytes:
            counters.relayed_up_bytes += self.up_bytes
            counters.relayed_down_bytes += self.down_bytes
            params.host.count_bytes(params.backend, self.up_bytes, self.down_bytes)
        params.host.count_use(params.backend, "active_s", self.active_s)
        params.host.count_use(params.backend, "dropped", self.dropped)
        self.up_bytes = self.down_bytes = self.connects = self.active_s = self.dropped = 0
        for seen, times in self.evidence.items() if params.labels else ():
            age_s = 0.0 if seen & WAS_BRIEF else WAITED_S
            reason = judge(seen, age_s, is_websocket=params.is_websocket)
            is_brief = is_cut_short(seen, age_s, is_websocket=params.is_websocket)
            params.host.tunnel_judged(reason, params.labels, times, is_brief=is_brief)
            params.host.count_use(params.backend, "websockets", times * params.is_websocket)
        self.evidence.clear()

    # Calls from the C code

    def reached(self) -> None:
        """Record a successful connection to a backend that had been failing."""
        self.backend.record(HealthSignal.GOOD)
        self.backend.outage.end()

    def renew(self, key: SessionKey) -> None:
        """Keep the pins of a tunnel alive."""
        self.owner.registry.renew_pins(key, self.params.ttl_s)

    def join_room(self, tunnel: NativeClient) -> None:
        """Enter a tunnel into the `RoomRegister`."""
        if (key := self.owner.key_of(tunnel)) is not None:
            room_backend = RoomBackend.at(self.backend, key, self.params.rule, self.params.ttl_s)
            self.owner.registry.rooms.join(tunnel, room_backend)

    def leave_room(self, tunnel: NativeClient) -> None:
        """Remove a tunnel from the register, because it ends or goes to Python."""
        self.owner.registry.rooms.leave(tunnel)

    def reset_unclaimed(self, *socks: socket.socket) -> None:
        """Reset connections that the C code has given up, and Python has failed to take over."""
        for sock in socks:
            ReactorStream(self.owner.reactor, sock).abort()

    def adopt(
        self,
        fields: tuple[Any, ...],
        down: tuple[BareSocket, bool],
        up: tuple[BareSocket, bool],
        progress_at: float,
        renew_at: float,
        is_judged: bool,
        is_from_backend: int,
        pending: bytes | OSError | None,
    ) -> Tunnel:
        """Make the objects of a tunnel that the C code gives up.

        Args:
            fields: those of its `TunnelHistory`.
            down, up: the socket, and whether its FIN was passed on.
            is_from_backend, pending: the side and the result of C's last read; None if handled.
        """
        socks = socket_of(down[0]), socket_of(up[0])
        registry = self.owner.registry
        now = self.owner.reactor.now
        tunnels_before = len(registry)
        try:
            history = TunnelHistory(*fields)
            # An end is shut for writing once the other end's FIN has been passed on.
            states = [
                TunnelState(sock, b"", has_ended, is_shut, now - progress_at)
                for sock, (_, has_ended), (_, is_shut) in (
                    (socks[0], down, up),
                    (socks[1], up, down),
                )
            ]
            credentials, tally = self.describe(history)
            seen = history.seen if self.params.labels and not is_judged else None
            tunnel = registry.take_over(
                self.params, history.key, states, credentials, seen=seen, renew_at=renew_at
            )
        except Exception:
            if len(registry) == tunnels_before:  # A registered tunnel does this when it ends.
                self.reset_unclaimed(*socks)
                self.backend.leave()
            raise
        try:
            tunnel.began_at = history.began_at
            tunnel.client_sent_last = has_client_sent_last(history.seen)
            if history.sent_bytes:
                tunnel.carries_tls = bool(history.seen & CARRIES_TLS)
            tunnel.closing = history.seen & CLOSING
            if tally is not None:
                tally.add(history.received_bytes, history.sent_bytes, history.seen)
                tunnel.tally = tally
            ends = tunnel.open_ends()
            if pending is not None:
                ends[is_from_backend].handle_read(pending)
            elif now >= progress_at + self.idle_s:
                tunnel.check_deadline(now)
            else:
                tunnel.rest_soon()
        except Exception:
            abort_after_bug(tunnel)
        return tunnel


@c_struct
class OwnedTunnels:
    """All tunnels of one process that the C code owns.

    Attributes:
        count, websockets: how many are open, and how many of these are WebSockets.
        plans: the plans that have had tunnels since the last `sum_up`.
        in_rooms: the same as `RoomRegister.backend_of`.
        unlogged: the plan, the history and the time of each ended tunnel that has no line yet.
    """

    count: int
    websockets: int
    plans: dict[TunnelPlan, None]
    in_rooms: dict[object, RoomBackend]
    unlogged: list[tuple[TunnelPlan, tuple[Any, ...], float]]

    __slots__ = (
        "_plans_max",
        "count",
        "in_rooms",
        "plans",
        "reactor",
        "registry",
        "unlogged",
        "websockets",
    )

    def __init__(self, reactor: Reactor, registry: Registry) -> None:
        self.reactor = reactor
        self.registry = registry
        self.count = self.websockets = 0
        self.plans = {}
        self.unlogged = []
        self.in_rooms = registry.rooms.backend_of
        self._plans_max = SPARE_PLANS_MAX

    def where(self, applies: Callable[[TunnelParams], bool]) -> list[NativeClient]:
        """Return the tunnels for whose settings `applies` is true, oldest first."""
        found = [each for plan in self.plans if applies(plan.params) for each in plan.tunnels]
        return sorted(found, key=attrgetter("began_at"))

    def key_of(self, tunnel: NativeClient) -> SessionKey | None:
        """Return the session key of a tunnel; None without one, or if C no longer has it."""
        fast_path = self.reactor.fast_path
        return None if fast_path is None else fast_path.key_of(tunnel)

    async def give_up_in_turns(self) -> None:
        """Convert all tunnels to Python objects, with pauses for other work."""
        for number, tunnel in enumerate(self.where(bool), 1):
            tunnel.to_python()
            if number % ENDS_MAX == 0:
                await trio.lowlevel.checkpoint()

    def sum_up(self) -> None:
        """Bring the counters and the access logs up to date."""
        for plan in self.plans:
            plan.sum_up()
        self.plans = {plan: None for plan in self.plans if plan.tunnels}
        self._plans_max = len(self.plans) + max(len(self.plans), SPARE_PLANS_MAX)
        self.write_lines()

    def drop_spare_plans(self) -> None:
        """Keep to `SPARE_PLANS_MAX`; each destination of a forward proxy has a plan."""
        if len(self.plans) >= self._plans_max:
            self.sum_up()

    def write_lines(self) -> None:
        """Log the tunnels that have ended; the C code calls this at `UNLOGGED_MAX`."""
        ended = self.unlogged
        self.unlogged = []
        try:
            for plan, fields, ended_at in ended:
                history = TunnelHistory(*fields)
                _, tally = plan.describe(history)
                if tally is not None:
                    tally.add(history.received_bytes, history.sent_bytes, history.seen)
                    tally.finish(ago_s=trio.current_time() - ended_at)
        except Exception:
            report_bug("access logs")

    def abort(self) -> None:
        """Do nothing if `write_lines` fails: only lines are lost."""
