"""Closes some tunnels of a process, so that their clients reconnect and spread over the nodes.

After a node restarts, the others keep its long-lived clients. `core.load.rebalancing` decides how
many each node sheds. One `close` command is carried out in several passes (*sweeps*).

The oldest go first, so a client that has just come back is the last to be asked again. A tunnel
stays if its backend no longer serves its sessions, because the client would lose its session.
Only a WebSocket can be asked to reconnect; any other tunnel is closed while it is silent.
A tunnel goes last if its client may be waiting for an answer.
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
from meshlb.core.protocols.http.websocket import CloseCode
from meshlb.net.containment import abort_after_bug
from meshlb.net.reactor import Reactor
from meshlb.tunnel.registry import Tunnels
from meshlb.tunnel.tunnel import Tunnel
from meshlb.tunnel.websocket_closing import QUIET_S, SWEEP_S, WebSocketClosing
from meshlb.upstream.backend import Backend

SWEEPS: Final = 10
"""One command's Close frames are spread over this many sweeps, which last until the next one."""

EXAMINED_MAX: Final = 256
"""The most tunnels that one sweep examines, as each takes system calls."""


def tunnel_kinds(listeners: Iterable[ListenerSettings]) -> dict[str, ConnectionKind]:
    """Return the kind of the tunnels that are not WebSockets, by the name of their listener."""
    return {
        each.name: ConnectionKind.FORWARD if each.protocol == "forward" else ConnectionKind.TCP
        for each in listeners
        if each.protocol != "udp"
    }


class SurplusClosing:
    """Carries out the commands of a rebalance in one process."""

    def __init__(
        self,
        reactor: Reactor,
        tunnels: Tunnels,
        listeners: Callable[[], Iterable[ListenerSettings]],
    ) -> None:
        """Close nothing until `close`; the caller runs `run`.

        `listeners` returns the current listeners; clients of a removed one could not reconnect.
        """
        self._reactor = reactor
        self._tunnels = tunnels
        self._listeners = listeners
        self._kind = ConnectionKind.WEBSOCKETS
        self._closing = WebSocketClosing(CloseCode.SERVICE_RESTART)
        self._candidates: Iterator[Tunnel] = iter(())
        self._due = self._sweeps_left = 0
        self._has_command = trio.Event()

    def counts(self) -> Counter[str]:
        """Return the open tunnels that are not WebSockets, by `ConnectionKind`."""
        found = Counter[str]()
        if len(self._tunnels) > self._tunnels.websockets:
            kinds = tunnel_kinds(self._listeners())
            for host, count in self._tunnels.streams_at.items():
                if host.name in kinds:
                    found[kinds[host.name].value] += count
        return found

    def close(
        self,
        count: int,
        kind: ConnectionKind = ConnectionKind.WEBSOCKETS,
        *,
        is_serving: Callable[[Backend], bool] = attrgetter("accepts_pinned"),
    ) -> None:
        """Close this many tunnels of a kind soon, or fewer if too few pause.

        Args:
            is_serving: returns whether a client that comes back would get this backend again.
        """
        kinds = tunnel_kinds(self._listeners())

        def may_close(tunnel: Tunnel) -> bool:
            params = tunnel.params
            of_listener = kinds.get(params.host.name)
            if kind is not (ConnectionKind.WEBSOCKETS if params.is_websocket else of_listener):
                return False
            # The destinations of a forward proxy are in no pool, and have no state.
            return of_listener is ConnectionKind.FORWARD or is_serving(params.backend)

        # The previous command may have a sweep left. More than that must not pile up into a burst.
        self._due = count + (min(self._due, count) if kind is self._kind else 0)
        self._kind = kind
        self._sweeps_left = SWEEPS
        self._candidates = filter(may_close, self._tunnels)
        if kind is not ConnectionKind.WEBSOCKETS:
            self._candidates = _answered_first(self._candidates)
        self._has_command.set()

    async def run(self) -> None:
        """Carry out commands until cancelled."""
        while True:
            await self._has_command.wait()
            while self._sweeps_left or self._closing.unanswered:
                self._reactor.update_time()  # Its clock stands still between events.
                self._tunnels.counters.websockets_rebalanced += self._closing.end_unanswered()
                if self._sweeps_left:
                    self._sweep()
                await trio.sleep(SWEEP_S)
            self._candidates, self._due, self._has_command = iter(()), 0, trio.Event()

    def _sweep(self) -> None:
        self._sweeps_left -= 1
        left = math.floor(self._due * self._sweeps_left / (self._sweeps_left + 1))
        examined = islice(filter(self._may_ask, self._candidates), EXAMINED_MAX)
        busy = []
        while self._due > left and (tunnel := next(examined, None)) is not None:
            try:
                if self._ask(tunnel):
                    self._due -= 1
                else:
                    busy.append(tunnel)
            except Exception:
                abort_after_bug(tunnel)
        self._candidates = chain(self._candidates, busy)

    def _may_ask(self, tunnel: Tunnel) -> bool:
        return self._closing.may_ask(tunnel) if tunnel.params.is_websocket else not tunnel.closed

    def _ask(self, tunnel: Tunnel) -> bool:
        carrier = self._tunnels.carriers.get(tunnel)
        end = self._closing.ask if tunnel.params.is_websocket else self._close_if_silent
        if not end(tunnel):
            return False
        # Otherwise a client with HTTP/2 would come back on its present connection, to this node.
        if carrier is not None:
            carrier.send_away()
        return True

    def _close_if_silent(self, tunnel: Tunnel) -> bool:
        for end in (tunnel.downstream, tunnel.upstream):
            # An end that has sent its FIN waits for an answer, and then the tunnel ends anyway.
            if end.ended or not end.is_silent_for(QUIET_S):
                return False
        tunnel.cut()
        self._tunnels.counters.tunnels_rebalanced[self._kind.value] += 1
        return True


def _answered_first(tunnels: Iterable[Tunnel]) -> Iterator[Tunnel]:
    """Yield `tunnels`, but move up to `EXAMINED_MAX` whose client has spoken last to the end."""
    waiting: list[Tunnel] = []
    for tunnel in tunnels:
        if len(waiting) < EXAMINED_MAX and not tunnel.closed and tunnel.awaits_answer():
            waiting.append(tunnel)
        else:
            yield tunnel
    yield from waiting
