"""Closes a process's tunnels to a drained backend, so that their clients reconnect elsewhere.

Owns which tunnels an order covers, and for how long it is in force. Must not know the pace of the
orders, nor how a WebSocket is closed (`websocket_closing`).

A WebSocket gets a Close frame when its backend pauses. Any other tunnel has no such goodbye, and is
closed at once. Streams of events are ended too, by the proxy.
"""

import zlib
from collections.abc import Callable
from itertools import islice
from typing import Final

import trio

from meshlb.core.protocols.http.websocket import CloseCode
from meshlb.model import POSITIONS, SessionKey, position_of
from meshlb.net.deadlines import end_failed
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.tcp import ends_of
from meshlb.tunnel.registry import Tunnels
from meshlb.tunnel.surplus_closing import LOOKS_MAX
from meshlb.tunnel.tunnel import Tunnel
from meshlb.tunnel.websocket_closing import QUIET_LATE_S, QUIET_S, SWEEP_S, WebSocketClosing
from meshlb.upstream.backend import ALL_ADDRESSES, Backend

ORDER_S: Final = 1.0
"""How long after the last order its tunnels are still tried, so that nothing goes on for long once
the operator has stopped."""


class BackendClosing:
    """Carries out the orders to close a backend's tunnels in one process."""

    def __init__(
        self,
        reactor: Reactor,
        tunnels: Tunnels,
        end_streams: Callable[[Backend, int], None] = lambda backend, upto: None,
    ) -> None:
        """Close nothing until `close`; the caller runs `run`."""
        self._reactor, self._tunnels, self._end_streams = reactor, tunnels, end_streams
        self._closing = WebSocketClosing(CloseCode.SERVICE_RESTART)
        self._due: dict[Tunnel, float] = {}
        """The tunnels to close, each with how long its backend has to be silent first."""
        self._ordered_at = 0.0
        self._has_order = trio.Event()

    def close(self, backend: Backend, upto: int) -> None:
        """Close the tunnels to `backend` whose sessions have a position below `upto`."""
        quiet_s = QUIET_S if upto < POSITIONS else QUIET_LATE_S
        self._reactor.catch_up()
        self._end_streams(backend, upto)
        for tunnel in self._tunnels.to(backend):
            if position(tunnel.key, tunnel) < upto:
                self._due[tunnel] = quiet_s
        self._ordered_at = trio.current_time()
        self._has_order.set()

    async def run(self) -> None:
        """Carry out orders until cancelled."""
        while True:
            await self._has_order.wait()
            while self._due or self._closing.unanswered:
                self._reactor.catch_up()  # Its clock stands still between events.
                self._closing.end_unanswered()
                self._sweep()
                await trio.sleep(SWEEP_S)
                if trio.current_time() > self._ordered_at + ORDER_S:
                    self._due.clear()
            self._has_order = trio.Event()

    def _sweep(self) -> None:
        for tunnel in list(islice(self._due, LOOKS_MAX)):
            quiet_s = self._due.pop(tunnel)
            try:
                if not tunnel.terms.is_websocket:
                    tunnel.close()
                elif self._closing.may_ask(tunnel) and not self._closing.ask(
                    tunnel, quiet_s=quiet_s
                ):
                    self._due[tunnel] = quiet_s
            except Exception:
                end_failed(tunnel)


def position(key: SessionKey | None, connection: object) -> int:
    """Return the position of a connection's session; without one, an arbitrary but fixed one."""
    if key is None:
        return zlib.crc32(id(connection).to_bytes(8)) % POSITIONS
    return position_of(key)


def leads_to(tunnel: Tunnel, ips: tuple[str, ...]) -> bool:
    """Return whether `tunnel` is open to one of these addresses of its backend."""
    if tunnel.closed or not ips:
        return False
    try:
        return ips == ALL_ADDRESSES or ends_of(tunnel.upstream.fd)[0].host in ips
    except OSError:
        return True
