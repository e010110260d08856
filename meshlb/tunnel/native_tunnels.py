"""Keeps track of the tunnels that the C fast path relays without Python objects.

Such a tunnel is only a struct (`proxy/native/clients/relay.h`). Tunnels with the same backend and
settings share a `TunnelPlan`, where the C code reads time-outs and adds up bytes. `sum_up` moves
those sums to the metrics. Only when Python has to act on a tunnel does `adopt` build a `Tunnel`.

A tunnel's event flags record which sides have sent bytes or closed. They decide whether it counts
as served or failed; see `outcome_flags`. If many clients share its session key, the tunnel belongs
to a room. The `RoomRegister` lists such tunnels, so that they can be closed when the room moves to
another backend.
"""

import socket
from collections.abc import Callable, Hashable, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol

import trio

from meshlb.counters import ProxyCounters
from meshlb.logs.bugs import report_bug
from meshlb.model import PoolName, SessionKey
from meshlb.native import c_struct
from meshlb.net.containment import abort_after_bug
from meshlb.net.native_clients import NativeClient
from meshlb.net.reactor import HANG_UPS_PER_BATCH_MAX, Reactor
from meshlb.net.stream import READ_BYTES, ReactorStream
from meshlb.outcomes import GAVE_UP_AFTER_S
from meshlb.tunnel.outcome_flags import (
    CARRIES_TLS,
    CLOSING,
    WAS_BRIEF,
    has_client_sent_last,
    has_closed_right_after_reply,
    outcome_of,
)
from meshlb.tunnel.room_register import RoomBackend, RoomRegister
from meshlb.tunnel.tally import TunnelTally
from meshlb.tunnel.tunnel import Tunnel, TunnelListener, TunnelParams, TunnelState
from meshlb.upstream.backend import Backend
from meshlb.upstream.outcome import HealthSignal

SPLICED_FROM_BYTES: Final = 16 * READ_BYTES
"""The amount of bulk data after which Python takes a tunnel over, in order to use splice(2).

For less data, creating the Python objects does not pay off.
"""

UNLOGGED_MAX: Final = 32
"""The most ended tunnels that wait to be logged; lines are much cheaper to format in a batch."""

SPARE_PLANS_MAX: Final = 128
"""How many unused plans may pile up before `sum_up` drops them; more if more are in use."""

BareSocket = socket.socket | int
"""A socket as the C code holds it: a `TlsChannel`, or else only the descriptor."""


class TunnelHistory(NamedTuple):
    """The record that the C code has kept of one tunnel."""

    key: SessionKey | None
    """The tunnel's session key; None if it has none."""
    origin: Any
    """The client's credentials for access rules.

    They may be in a raw form, which `TunnelPlan.credentials_and_tally` converts.
    """
    tally: TunnelTally | None
    """The access-log data from before the C code took over.

    None if the tunnel is not logged, or if `TunnelPlan.credentials_and_tally` creates the tally.
    """
    began_at: float
    wait_s: float
    """For how long the client has waited for its backend since `began_at`."""
    received_bytes: int
    sent_bytes: int
    event_flags: int
    """The event flags that decide its outcome; `outcome_flags` defines the bits."""


class Registry(Protocol):
    """The part of `Tunnels` that the native tunnels use."""

    counters: ProxyCounters
    rooms: RoomRegister

    def renew_in_advance(
        self, session_key: SessionKey, pool_name: PoolName, rule_label: str, ttl_s: float
    ) -> None: ...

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
        event_flags: int | None,
        renew_at: float,
        began_at: float,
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
        listener: the listener that has accepted the clients.
        tunnels: the open tunnels of the group.
        backend: the backend, or the address of its host name, that they lead to.
        is_shared: whether they belong to rooms, so that all of them are in the `RoomRegister`.
        up_bytes, down_bytes, connects: the bytes from clients and from the backend, and the
            connections that C has opened, since the last `sum_up`.
        active_s: the number of seconds in which the backend has sent bytes.
        dropped: how many WebSockets the backend has closed on its own. Rollouts compare this and
            `active_s` between backends; see `comparison.Tally`.
        event_flag_counts: for each combination of event flags (see `outcome_flags`), the number of
            tunnels with those flags whose outcome has not been counted yet.
        address, connect_s: the backend's packed socket address, and the time-out, if the C code
            also connects to the backend.
        short_of_ports_until: after local ports have run out, Python connects until this time.
        take_back: called by the C code if it cannot connect.
    """

    owner: OwnedTunnels
    listener: TunnelListener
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
    event_flag_counts: dict[int, int]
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
        "event_flag_counts",
        "idle_s",
        "is_logged",
        "is_shared",
        "is_websocket",
        "listener",
        "owner",
        "params",
        "renew_every_s",
        "short_of_ports_until",
        "take_back",
        "tunnels",
        "up_bytes",
    )

    def __init__(
        self, owner: OwnedTunnels, params: TunnelParams, backend: Backend, is_logged: bool
    ) -> None:
        self.owner = owner
        self.params = params
        self.backend = backend
        self.listener = params.listener
        self.tunnels = owner.reactor.native_clients()
        self.idle_s = params.idle_s
        self.renew_every_s = params.renew_every_s
        self.is_websocket = params.is_websocket
        self.is_logged = is_logged
        self.is_shared = owner.registry.rooms.is_shared(params.backend.pool, params.rule_label)
        self.up_bytes = self.down_bytes = self.connects = self.active_s = self.dropped = 0
        self.event_flag_counts = {}
        self.address = b""
        self.take_back = None
        self.connect_s = self.short_of_ports_until = 0.0
        owner.drop_spare_plans()

    def credentials_and_tally(self, history: TunnelHistory) -> tuple[Hashable, TunnelTally | None]:
        """Return the client's credentials, and the access-log tally without the bytes from C."""
        return history.origin, history.tally

    def sum_up(self) -> None:
        """Move what the C code has counted for this plan to the process's counters."""
        counters = self.owner.registry.counters
        params = self.params
        counters.connects += self.connects
        if self.up_bytes or self.down_bytes:
            counters.relayed_up_bytes += self.up_bytes
            counters.relayed_down_bytes += self.down_bytes
            params.listener.count_bytes(params.backend, self.up_bytes, self.down_bytes)
        params.listener.count_use(params.backend, "active_s", self.active_s)
        params.listener.count_use(params.backend, "dropped", self.dropped)
        self.up_bytes = self.down_bytes = self.connects = self.active_s = self.dropped = 0

        if params.labels:  # Without labels, outcomes are not counted here.
            for event_flags, tunnel_count in self.event_flag_counts.items():
                # C reports only whether the age was below `GAVE_UP_AFTER_S`, which is all that
                # matters.
                age_s = 0.0 if event_flags & WAS_BRIEF else GAVE_UP_AFTER_S
                reason = outcome_of(event_flags, age_s, is_websocket=params.is_websocket)
                is_brief = has_closed_right_after_reply(
                    event_flags, age_s, is_websocket=params.is_websocket
                )
                params.listener.count_tunnel_outcome(
                    reason, params.labels, tunnel_count, is_brief=is_brief
                )
                websockets = tunnel_count if params.is_websocket else 0
                params.listener.count_use(params.backend, "websockets", websockets)
        self.event_flag_counts.clear()

    # Calls from the C code

    def reached(self) -> None:
        """Record a successful connection to a backend that had been failing."""
        self.backend.record_health_signal(HealthSignal.GOOD)
        # Let the requests go on that wait for the backend to accept connections again.
        self.backend.outage.end()

    def renew(self, key: SessionKey) -> None:
        """Keep the pins of a tunnel's session alive."""
        params = self.params
        self.owner.registry.renew_in_advance(
            key, params.backend.pool, params.rule_label, params.ttl_s
        )

    def join_room(self, tunnel: NativeClient) -> None:
        """Enter a tunnel into the `RoomRegister`."""
        if (key := self.owner.key_of(tunnel)) is not None:
            room_backend = RoomBackend.at(
                self.backend, key, self.params.rule_label, self.params.ttl_s
            )
            self.owner.registry.rooms.join(tunnel, room_backend)

    def leave_room(self, tunnel: NativeClient) -> None:
        """Remove a tunnel from the `RoomRegister`, because it ends or becomes a Python object."""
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
        is_outcome_counted: bool,
        is_from_backend: int,
        pending: bytes | OSError | None,
    ) -> Tunnel:
        """Build the Python objects for a tunnel that the C code hands over.

        Args:
            fields: the fields of its `TunnelHistory`.
            down, up: for the client and for the backend, the socket, and whether that side's FIN
                was passed on.
            progress_at: when the last byte was seen.
            renew_at: when its pins have to be renewed next.
            is_outcome_counted: whether its outcome has been counted already.
            is_from_backend: 1 if `pending` was read from the backend, and 0 if from the client.
            pending: the result of the C code's last read, if Python still has to handle it.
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
            credentials, tally = self.credentials_and_tally(history)
            uncounted_flags = (
                history.event_flags if self.params.labels and not is_outcome_counted else None
            )
            tunnel = registry.take_over(
                self.params,
                history.key,
                states,
                credentials,
                event_flags=uncounted_flags,
                renew_at=renew_at,
                began_at=history.began_at + history.wait_s,
            )
        except Exception:
            # A tunnel that was registered before the error cleans up by itself when it ends.
            if len(registry) == tunnels_before:
                self.reset_unclaimed(*socks)
                # End the use of the backend that was counted for this tunnel.
                self.backend.leave()
            raise

        try:
            tunnel.client_sent_last = has_client_sent_last(history.event_flags)
            if history.sent_bytes:  # Only the backend's first bytes show whether it speaks TLS.
                tunnel.carries_tls = bool(history.event_flags & CARRIES_TLS)
            tunnel.close_flags = history.event_flags & CLOSING
            if tally is not None:
                tally.add(history.received_bytes, history.sent_bytes, history.event_flags)
                tunnel.tally = tally

            ends = tunnel.open_ends()
            if pending is not None:
                ends[is_from_backend].handle_read(pending)
            elif now >= progress_at + self.idle_s:
                tunnel.check_deadline(now)
            else:
                tunnel.hibernate_soon()
        except Exception:
            abort_after_bug(tunnel)
        return tunnel


@c_struct
class OwnedTunnels:
    """All tunnels of one process that exist only as structs in the C code.

    Attributes:
        count, websockets: how many are open, and how many of these are WebSockets.
        plans: the plans that have had tunnels since the last `sum_up`, as an ordered set.
        in_rooms: the same dictionary as `RoomRegister.backend_of`, for the C code to read.
        unlogged: (plan, `TunnelHistory` fields, time of its end) for each tunnel that has ended and
            has no access-log line yet.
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

    def matching(self, applies: Callable[[TunnelParams], bool]) -> list[NativeClient]:
        """Return the tunnels whose parameters satisfy `applies`, oldest first."""
        matching = [
            tunnel for plan in self.plans if applies(plan.params) for tunnel in plan.tunnels
        ]
        return sorted(matching, key=attrgetter("began_at"))

    def origin_of(self, tunnel: NativeClient) -> object:
        """Return a tunnel's `TunnelHistory.origin`; None if C no longer has the tunnel."""
        fast_path = self.reactor.fast_path
        return None if fast_path is None else fast_path.origin_of(tunnel)

    def key_of(self, tunnel: NativeClient) -> SessionKey | None:
        """Return the session key of a tunnel; None without one, or if C no longer has it."""
        fast_path = self.reactor.fast_path
        return None if fast_path is None else fast_path.key_of(tunnel)

    async def convert_all_to_python(self) -> None:
        """Convert all tunnels to Python objects, with pauses for other work."""
        # As a predicate, `bool` selects all tunnels.
        for number, tunnel in enumerate(self.matching(bool), 1):
            tunnel.to_python()
            if number % HANG_UPS_PER_BATCH_MAX == 0:
                await trio.lowlevel.checkpoint()

    def sum_up(self) -> None:
        """Bring the counters and the access logs up to date, and drop plans without tunnels."""
        for plan in self.plans:
            plan.sum_up()
            self.reactor.cancel_check_if_empty(plan.tunnels)
        self.plans = {plan: None for plan in self.plans if plan.tunnels}
        self._plans_max = len(self.plans) + max(len(self.plans), SPARE_PLANS_MAX)
        self.write_lines()

    def drop_spare_plans(self) -> None:
        """Drop the unused plans if too many have piled up; see `SPARE_PLANS_MAX`.

        They pile up at a forward proxy, where each destination has a plan.
        """
        if len(self.plans) >= self._plans_max:
            self.sum_up()

    def write_lines(self) -> None:
        """Log the tunnels that have ended; the C code calls this at `UNLOGGED_MAX`."""
        ended = self.unlogged
        self.unlogged = []
        try:
            for plan, fields, ended_at in ended:
                history = TunnelHistory(*fields)
                _, tally = plan.credentials_and_tally(history)
                if tally is not None:
                    tally.add(history.received_bytes, history.sent_bytes, history.event_flags)
                    tally.finish(ago_s=trio.current_time() - ended_at)
        except Exception:
            report_bug("access logs")

    def abort(self) -> None:
        """Do nothing. This is called if `write_lines` raises, which only loses log lines."""
