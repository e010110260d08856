"""Closes some tunnels of a process, so that their clients reconnect and spread over the nodes.

After a node restarts, the other nodes keep its long-lived clients. `core.load.rebalancing` decides
how many tunnels each node sheds. One `close` command is carried out in several sweeps over the
tunnels.

The oldest tunnels go first, so a client that has just reconnected is the last to be closed again. A
tunnel stays if its backend no longer serves its sessions, because the client would lose its
session.

Only a WebSocket can be asked to reconnect, by a Close frame. Any other tunnel is closed while it is
silent, and goes last if its client may be waiting for a response.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from operator import attrgetter
from typing import Final

import trio

from meshlb.config.schema import ListenerSettings
from meshlb.core.load.rebalancing import ConnectionKind
from meshlb.net.containment import abort_after_bug
from meshlb.net.reactor import Reactor
from meshlb.tunnel.registry import Tunnels
from meshlb.tunnel.tunnel import Tunnel
from meshlb.tunnel.websocket_closing import QUIET_S, SWEEP_S, WebSocketClosing
from meshlb.upstream.backend import Backend

SWEEPS: Final = 10
"""How many sweeps one command is spread over; together they last until the next command."""

EXAMINED_MAX: Final = 256
"""The most tunnels that one sweep examines, as each takes system calls."""


def tunnel_kinds(listeners: Iterable[ListenerSettings]) -> dict[str, ConnectionKind]:
    """Return the kind of the tunnels that are not WebSockets, by the name of their listener."""
    return {
        listener.name: ConnectionKind.FORWARD
        if listener.protocol == "forward"
        else ConnectionKind.TCP
        for listener in listeners
        if listener.protocol != "udp"
    }


class SurplusClosing:
    """Carries out the commands of a rebalance in one process."""

    def __init__(
        self,
        reactor: Reactor,
        tunnels: Tunnels,
        listeners: Callable[[], Iterable[ListenerSettings]],
    ) -> None:
        """Begin without commands; the caller starts `run` in a task.

        `listeners` returns the current listeners. The clients of a removed listener could not
        reconnect.
        """
        self._reactor = reactor
        self._tunnels = tunnels
        self._listeners = listeners
        self._kind = ConnectionKind.WEBSOCKETS
        self._websocket_closing = WebSocketClosing()
        self._candidates: Iterator[Tunnel] = iter(())
        self._left_to_close = self._sweeps_left = 0
        self._has_command = trio.Event()

    def counts(self) -> Counter[str]:
        """Return the open tunnels that are not WebSockets, by `ConnectionKind`."""
        counts = Counter[str]()
        if len(self._tunnels) > self._tunnels.websockets:
            kinds = tunnel_kinds(self._listeners())
            for listener, count in self._tunnels.non_websockets_by_listener.items():
                if listener.name in kinds:
                    counts[kinds[listener.name].value] += count
        return counts

    def close(
        self,
        count: int,
        kind: ConnectionKind = ConnectionKind.WEBSOCKETS,
        *,
        is_serving: Callable[[Backend], bool] = attrgetter("accepts_pinned"),
    ) -> None:
        """Close `count` tunnels of one kind soon, or fewer if too few of them fall silent.

        Args:
            is_serving: returns whether a client that reconnects would get this backend again.
        """
        kinds = tunnel_kinds(self._listeners())

        def may_close(tunnel: Tunnel) -> bool:
            params = tunnel.params
            listener_kind = kinds.get(params.listener.name)
            if kind is not (ConnectionKind.WEBSOCKETS if params.is_websocket else listener_kind):
                return False
            # The destinations of a forward proxy are in no pool, and have no state.
            if listener_kind is ConnectionKind.FORWARD:
                return True
            # If a reload has replaced the backend, the client would reconnect to its successor.
            return is_serving(self._tunnels.successor_of(params.backend) or params.backend)

        # The previous command may have a sweep left, so its remainder is carried over. The cap
        # keeps remainders from piling up into a burst.
        self._left_to_close = count + (min(self._left_to_close, count) if kind is self._kind else 0)
        self._kind = kind
        self._sweeps_left = SWEEPS
        self._candidates = filter(may_close, self._tunnels)
        if kind is not ConnectionKind.WEBSOCKETS:
            self._candidates = _awaiting_response_last(self._candidates)
        self._has_command.set()

    async def run(self) -> None:
        """Carry out commands until cancelled."""
        while True:
            await self._has_command.wait()
            while self._sweeps_left or self._websocket_closing.unanswered_count:
                self._reactor.update_time()  # The reactor's cached time advances only at events.
                self._tunnels.counters.websockets_rebalanced += (
                    self._websocket_closing.end_unanswered()
                )
                if self._sweeps_left:
                    self._sweep()
                await trio.sleep(SWEEP_S)

            self._candidates = iter(())
            self._left_to_close = 0
            self._has_command = trio.Event()

    def _sweep(self) -> None:
        """Close this sweep's share of the tunnels. Busy ones go to the end of the queue."""
        self._sweeps_left -= 1
        for_later_sweeps = math.floor(
            self._left_to_close * self._sweeps_left / (self._sweeps_left + 1)
        )
        examined = islice(filter(self._is_still_closable, self._candidates), EXAMINED_MAX)
        busy = []
        while (
            self._left_to_close > for_later_sweeps and (tunnel := next(examined, None)) is not None
        ):
            try:
                if self._try_close(tunnel):
                    self._left_to_close -= 1
                else:
                    busy.append(tunnel)
            except Exception:
                abort_after_bug(tunnel)
        self._candidates = chain(self._candidates, busy)

    def _is_still_closable(self, tunnel: Tunnel) -> bool:
        return (
            self._websocket_closing.needs_close_frame(tunnel)
            if tunnel.params.is_websocket
            else not tunnel.closed
        )

    def _try_close(self, tunnel: Tunnel) -> bool:
        """Begin to close `tunnel` if it is silent; return whether it was."""
        # This is None unless the tunnel runs in a stream of an HTTP/2 connection.
        http2_connection = self._tunnels.carriers.get(tunnel)
        try_close = (
            self._websocket_closing.send_close_if_quiet
            if tunnel.params.is_websocket
            else self._close_if_silent
        )
        if not try_close(tunnel):
            return False
        # Send a GOAWAY too, or an HTTP/2 client would reconnect on its present connection, and so
        # stay at this node.
        if http2_connection is not None:
            http2_connection.send_away()
        return True

    def _close_if_silent(self, tunnel: Tunnel) -> bool:
        for end in (tunnel.downstream, tunnel.upstream):
            # A side that has sent its FIN waits for a response, after which the tunnel ends anyway.
            if end.at_eof or not end.is_silent_for(QUIET_S):
                return False
        tunnel.cut()
        self._tunnels.counters.tunnels_rebalanced[self._kind.value] += 1
        return True


def _awaiting_response_last(tunnels: Iterable[Tunnel]) -> Iterator[Tunnel]:
    """Yield `tunnels`, but put up to `EXAMINED_MAX` whose client awaits a response last."""
    waiting: list[Tunnel] = []
    for tunnel in tunnels:
        if len(waiting) < EXAMINED_MAX and not tunnel.closed and tunnel.client_awaits_response():
            waiting.append(tunnel)
        else:
            yield tunnel
    yield from waiting
