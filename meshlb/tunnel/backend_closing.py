"""Closes tunnels to a backend that their sessions have to leave, so that the clients reconnect.

This happens when an operator drains a backend, or when the pin of a room moves (`room_register`). A
drain goes in steps: each session key has a *position* from 0 to 65,535, and `close(web1, 16_384)`
closes about a quarter of web1's tunnels. Such a command lapses unless it is repeated.
The rebalance of a pool names single sessions instead. These have moved, so its commands stay.

A WebSocket gets a Close frame when its backend pauses, or else after one of its next messages. It
is cut if neither comes in time. Other tunnels are reset, and `end_streams` ends event streams.
"""

import math
import zlib
from collections.abc import Callable, Collection
from itertools import islice
from typing import Final, NamedTuple

import trio

from meshlb.core.protocols.http.websocket import CloseCode
from meshlb.model import POSITIONS, SessionKey, position_of
from meshlb.net.containment import abort_after_bug
from meshlb.net.native_clients import NativeClient
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.tcp import address_pair_of
from meshlb.tunnel.registry import Tunnels, tunnel_of
from meshlb.tunnel.surplus_closing import EXAMINED_MAX
from meshlb.tunnel.tunnel import Tunnel
from meshlb.tunnel.websocket_closing import QUIET_LATE_S, QUIET_S, SWEEP_S, WebSocketClosing
from meshlb.upstream.backend import ALL_ADDRESSES, Backend

COMMAND_S: Final = 1.0
"""How long a command stays in force, so that closing ends soon after the operator stops it."""

INTERRUPT_S: Final = 0.5
"""How long a drain waits for a pause of the backend, in which no message would be lost."""

CUT_S: Final = 10.0
"""How long a drain waits for the end of a message, such as a large one to a slow client."""

ROOM_CUT_S: Final = 0.5
"""Replaces `CUT_S` when a room has moved: until they reconnect, its clients miss messages."""


IsLeaving = Callable[[SessionKey | None, object], bool]
"""Returns whether a command applies to a connection; it gets the session key and the connection."""


class _ClosingTimes(NamedTuple):
    quiet_s: float
    """How long the backend has to be silent."""
    interrupt_at: float
    cut_at: float
    lapses_at: float


class BackendClosing:
    """Carries out the commands to close a backend's tunnels in one process."""

    def __init__(
        self,
        reactor: Reactor,
        tunnels: Tunnels,
        end_streams: Callable[[Backend, IsLeaving], None] = lambda backend, is_leaving: None,
    ) -> None:
        """Close nothing until `close`; the caller runs `run`."""
        self._reactor = reactor
        self._tunnels = tunnels
        self._end_streams = end_streams
        self._closing = WebSocketClosing(CloseCode.SERVICE_RESTART)
        self._due: dict[Tunnel, _ClosingTimes] = {}
        self._has_command = trio.Event()

    def close(self, backend: Backend, upto: int, keys: Collection[SessionKey] = ()) -> None:
        """Close the tunnels to `backend` with a position below `upto`, or with one of `keys`."""

        def is_leaving(key: SessionKey | None, connection: object) -> bool:
            return key in keys or (upto > 0 and position(key, connection) < upto)

        quiet_s = QUIET_S if upto < POSITIONS else QUIET_LATE_S
        now = trio.current_time()
        lapses_at = math.inf if keys else now + COMMAND_S
        times = _ClosingTimes(quiet_s, now + INTERRUPT_S, now + CUT_S, lapses_at)
        self._reactor.update_time()
        self._end_streams(backend, is_leaving)

        def schedule_if_leaving(found: Tunnel | NativeClient) -> None:
            tunnel = tunnel_of(found)
            if tunnel is not None and is_leaving(tunnel.key, tunnel):
                self._schedule_closing(tunnel, times)

        in_c = []
        for found in self._tunnels.to(backend):
            if isinstance(found, Tunnel):
                schedule_if_leaving(found)
                continue
            key = self._tunnels.native.key_of(found)
            # Without a key, only the Python object has a position.
            if (key is None and upto > 0) or is_leaving(key, found):
                in_c.append(found)
        self._reactor.in_turns(in_c, schedule_if_leaving)

    def close_quickly(self, tunnel: Tunnel) -> None:
        """Close a tunnel of a room that has moved, without waiting for a pause."""
        now = trio.current_time()
        self._schedule_closing(
            tunnel, _ClosingTimes(QUIET_LATE_S, now, now + ROOM_CUT_S, now + COMMAND_S)
        )
        self._closing.hurry(tunnel, now + ROOM_CUT_S)  # The server saves once all have left.

    def _schedule_closing(self, tunnel: Tunnel, times: _ClosingTimes) -> None:
        """Schedule the closing of a tunnel; a repeated command can postpone only `lapses_at`."""
        earliest = _ClosingTimes._make(map(min, times, self._due.get(tunnel, times)))
        self._due[tunnel] = earliest._replace(lapses_at=times.lapses_at)
        self._has_command.set()

    async def run(self) -> None:
        """Carry out commands until cancelled."""
        while True:
            await self._has_command.wait()
            while self._due or self._closing.unanswered:
                self._reactor.update_time()  # Its clock stands still between events.
                self._closing.end_unanswered()
                for _ in range(0, len(self._due), EXAMINED_MAX):
                    self._sweep()
                    await trio.lowlevel.checkpoint()
                await trio.sleep(SWEEP_S)
            self._has_command = trio.Event()

    def _sweep(self) -> None:
        for tunnel in list(islice(self._due, EXAMINED_MAX)):
            times = self._due.pop(tunnel)
            try:
                if not tunnel.params.is_websocket:
                    self._cut(tunnel, times)
                elif self._closing.may_ask(tunnel):
                    self._close_websocket(tunnel, times)
            except Exception:
                abort_after_bug(tunnel)

    def _cut(self, tunnel: Tunnel, times: _ClosingTimes) -> None:
        """Let the bytes that are on their way arrive first, because a reset discards them."""
        if trio.current_time() >= min(times.cut_at, times.lapses_at):
            tunnel.cut()
        elif not tunnel.owes_bytes:
            tunnel.cut_client_first()
        if not tunnel.closed:
            self._due[tunnel] = times

    def _close_websocket(self, tunnel: Tunnel, times: _ClosingTimes) -> None:
        closing = self._closing
        now = trio.current_time()
        if closing.ask(tunnel, quiet_s=times.quiet_s):
            return
        if now > times.lapses_at:
            closing.spare(tunnel)
        elif now >= times.cut_at:
            closing.end(tunnel)
        else:
            if now >= times.interrupt_at:
                closing.interrupt(tunnel)
            self._due[tunnel] = times


def position(key: SessionKey | None, connection: object) -> int:
    """Return the session's position in a drain; without a key, derive one from `connection`."""
    if key is None:
        return zlib.crc32(id(connection).to_bytes(8)) % POSITIONS
    return position_of(key)


def leads_to(tunnel: Tunnel, ips: tuple[str, ...]) -> bool:
    """Return whether `tunnel` is open to one of these addresses of its backend."""
    if tunnel.closed or not ips:
        return False
    try:
        return ips == ALL_ADDRESSES or address_pair_of(tunnel.upstream.fd)[0].host in ips
    except OSError:
        return True
