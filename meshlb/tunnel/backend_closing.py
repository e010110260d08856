"""Closes tunnels to a backend that their sessions have to leave, so that the clients reconnect.

This happens when an operator drains a backend, when a pool is rebalanced, or when a room moves to
another backend; see `room_register`.

A drain goes in steps. Each session key maps to a drain position from 0 to 65,535, so
`close(web1, 16_384)` closes about a quarter of web1's tunnels. Such a command expires unless it is
repeated. The rebalance of a pool names single sessions instead. These have moved already, so its
commands do not expire.

A WebSocket gets a Close frame when its backend pauses, or else after one of its next messages. It
is cut if neither comes in time. Other tunnels are reset, and `end_streams` handles HTTP requests.
"""

import math
import zlib
from collections.abc import Callable, Collection
from itertools import islice
from typing import Final, NamedTuple

import trio

from meshlb.model import POSITIONS, SessionKey, StreamAction, position_of
from meshlb.net.containment import abort_after_bug
from meshlb.net.native_clients import NativeClient
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.tcp import address_pair_of
from meshlb.tunnel.registry import Tunnels, as_python_tunnel
from meshlb.tunnel.surplus_closing import EXAMINED_MAX
from meshlb.tunnel.tunnel import Tunnel
from meshlb.tunnel.websocket_closing import QUIET_LATE_S, QUIET_S, SWEEP_S, WebSocketClosing
from meshlb.upstream.backend import ALL_ADDRESSES, Backend

COMMAND_TTL_S: Final = 1.0
"""How long a command stays in force, so that closing ends soon after the operator stops it."""

INTERRUPT_AFTER_S: Final = 0.5
"""How long a drain waits for a WebSocket's backend to pause, so that no message is lost.

After that, the Close frame follows the next complete message.
"""

CUT_AFTER_S: Final = 10.0
"""How long a drain waits for the end of a message, such as a large one to a slow client."""

ROOM_CUT_AFTER_S: Final = 0.5
"""Replaces `CUT_AFTER_S` for a room that has moved: clients miss messages until they reconnect."""


IsLeaving = Callable[[SessionKey | None, object], bool]
"""Returns whether a command applies to a connection; it gets the session key and the connection."""


class _ClosingTimes(NamedTuple):
    """The schedule for closing one tunnel; times are on trio's clock."""

    quiet_s: float
    """How long a WebSocket's backend has to be silent before the Close frame is sent."""
    interrupt_at: float
    """When to stop waiting for that pause, and to look for the end of a message as well."""
    cut_at: float
    """When to close the tunnel in any case."""
    expires_at: float
    """When the command expires. A WebSocket that has had no Close frame by then stays open."""


class BackendClosing:
    """Carries out the commands to close a backend's tunnels in one process."""

    def __init__(
        self,
        reactor: Reactor,
        tunnels: Tunnels,
        end_streams: Callable[[Backend, IsLeaving, StreamAction], None] = lambda *_: None,
    ) -> None:
        """Begin without commands; the caller starts `run` in a task.

        `end_streams` applies an action to the requests of a backend that `IsLeaving` selects.
        """
        self._reactor = reactor
        self._tunnels = tunnels
        self._end_streams = end_streams
        self._websocket_closing = WebSocketClosing()
        self._scheduled: dict[Tunnel, _ClosingTimes] = {}
        self._has_command = trio.Event()

    def close(
        self,
        backend: Backend,
        upto: int,
        keys: Collection[SessionKey] = (),
        streams: StreamAction = StreamAction.END,
    ) -> None:
        """Close the tunnels to `backend` with a drain position below `upto`, or one of `keys`."""

        def is_leaving(key: SessionKey | None, connection: object) -> bool:
            return key in keys or (upto > 0 and drain_position(key, connection) < upto)

        # The last step of a drain covers all positions, and accepts a shorter pause.
        quiet_s = QUIET_S if upto < POSITIONS else QUIET_LATE_S
        now = trio.current_time()
        expires_at = math.inf if keys else now + COMMAND_TTL_S
        times = _ClosingTimes(quiet_s, now + INTERRUPT_AFTER_S, now + CUT_AFTER_S, expires_at)
        self._reactor.update_time()
        self._end_streams(backend, is_leaving, streams)

        def schedule_if_leaving(candidate: Tunnel | NativeClient) -> None:
            tunnel = as_python_tunnel(candidate)
            if tunnel is not None and is_leaving(tunnel.key, tunnel):
                self._schedule_closing(tunnel, times)

        # Turning a tunnel of the C code into a Python object is work, so select the likely ones
        # first, and convert them in batches.
        native_tunnels = []
        for candidate in self._tunnels.to_backend(backend):
            if isinstance(candidate, Tunnel):
                schedule_if_leaving(candidate)
                continue
            key = self._tunnels.native.key_of(candidate)
            # Without a key, the position depends on the Python object, which does not exist yet.
            if (key is None and upto > 0) or is_leaving(key, candidate):
                native_tunnels.append(candidate)
        self._reactor.for_each_in_batches(native_tunnels, schedule_if_leaving)

    def close_quickly(self, tunnel: Tunnel) -> None:
        """Close a tunnel of a room that has moved, without waiting for a pause."""
        now = trio.current_time()
        self._schedule_closing(
            tunnel, _ClosingTimes(QUIET_LATE_S, now, now + ROOM_CUT_AFTER_S, now + COMMAND_TTL_S)
        )
        # The old server saves the room only once all its clients have left.
        self._websocket_closing.shorten_reply_deadline(tunnel, now + ROOM_CUT_AFTER_S)

    def _schedule_closing(self, tunnel: Tunnel, times: _ClosingTimes) -> None:
        """Schedule the closing of a tunnel; a repeated command can postpone only `expires_at`."""
        earliest = _ClosingTimes._make(map(min, times, self._scheduled.get(tunnel, times)))
        self._scheduled[tunnel] = earliest._replace(expires_at=times.expires_at)
        self._has_command.set()

    async def run(self) -> None:
        """Carry out commands until cancelled."""
        while True:
            await self._has_command.wait()
            while self._scheduled or self._websocket_closing.unanswered_count:
                self._reactor.update_time()  # The reactor's cached time advances only at events.
                self._websocket_closing.end_unanswered()
                for _ in range(0, len(self._scheduled), EXAMINED_MAX):
                    self._sweep()
                    await trio.lowlevel.checkpoint()
                await trio.sleep(SWEEP_S)
            self._has_command = trio.Event()

    def _sweep(self) -> None:
        """Advance the closing of the first `EXAMINED_MAX` tunnels; unfinished ones queue again."""
        for tunnel in list(islice(self._scheduled, EXAMINED_MAX)):
            times = self._scheduled.pop(tunnel)
            try:
                if not tunnel.params.is_websocket:
                    self._reset_when_delivered(tunnel, times)
                elif self._websocket_closing.needs_close_frame(tunnel):
                    self._close_websocket(tunnel, times)
            except Exception:
                abort_after_bug(tunnel)

    def _reset_when_delivered(self, tunnel: Tunnel, times: _ClosingTimes) -> None:
        """Reset a tunnel that is not a WebSocket, or queue it again.

        A reset discards the bytes that are still on their way, so wait for those while there is
        time.
        """
        if trio.current_time() >= min(times.cut_at, times.expires_at):
            tunnel.cut()
        elif not tunnel.has_unacked_bytes:
            # The backend still gets all bytes that have arrived from the client.
            tunnel.cut_client_first()
        if not tunnel.closed:
            self._scheduled[tunnel] = times

    def _close_websocket(self, tunnel: Tunnel, times: _ClosingTimes) -> None:
        """Send a Close frame if the backend pauses; else give up, cut or wait, as `times` says."""
        closing = self._websocket_closing
        now = trio.current_time()
        if closing.send_close_if_quiet(tunnel, quiet_s=times.quiet_s):
            return
        if now > times.expires_at:
            closing.cancel_pending_close(tunnel)
        elif now >= times.cut_at:
            closing.force_close(tunnel)
        else:
            if now >= times.interrupt_at:
                closing.close_after_next_message(tunnel)
            self._scheduled[tunnel] = times


def drain_position(key: SessionKey | None, connection: object) -> int:
    """Return a session's drain position; a drain closes lower positions first.

    Without a key, the position is a hash of the identity of `connection`.
    """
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
        return True  # The address cannot be read, so it may be one of them.
