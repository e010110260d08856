"""The quiet streams of a simulated member, whose kernel takes frames while the process sleeps.

Owns: what `meshlb.cluster.transport.quiet_links` does with sockets. Must not know: what the frames
mean.
"""

import math
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from meshlb.cluster.pins.interfaces import QuietListener, QuietStreams
from meshlb.cluster.transport.quiet_links import REDIAL_S
from meshlb.model import NodeName
from tests.sim.mesh.pipes import End

if TYPE_CHECKING:
    from tests.sim.mesh.process import Process

HANDSHAKE_TRIPS = 5


class SimQuietLinks(QuietStreams):
    """As `QuietLinks`."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._mirrors: frozenset[NodeName] = frozenset()
        self._outbound: dict[NodeName, End] = {}
        self._inbound: dict[NodeName, tuple[End, list[bytes]]] = {}
        self._acknowledged: dict[End, int] = {}
        self._dial_at = -math.inf

    def listen(self, listener: QuietListener) -> None:
        self._listener = listener

    @property
    def is_open(self) -> bool:  # type: ignore[override]  # always up to date
        return bool(self._mirrors) and self._outbound.keys() == self._mirrors

    def open_to(self, mirrors: Collection[NodeName]) -> None:
        if frozenset(mirrors) != self._mirrors:
            self._mirrors = frozenset(mirrors)
            self._dial_at = -math.inf
            for name in sorted(self._outbound.keys() - self._mirrors):
                self._outbound.pop(name).close()
        process = self._process
        if not self.is_open and process.now() >= self._dial_at:
            self._dial_at = process.now() + REDIAL_S
            for name in sorted(self._mirrors - self._outbound.keys()):
                delay_s = HANDSHAKE_TRIPS * process.links.pipes.network.segment_delay(
                    process.name, name
                )
                process.world.after(delay_s, self._connect, name)

    def _connect(self, name: NodeName) -> None:
        """End a handshake, which takes both processes and both ways."""
        process = self._process
        link = process.links.to(name)
        peer = process.links.owner_at(link.peer.address) if link else None
        pipes = process.links.pipes
        if (
            peer is None
            or not process.is_running
            or process.is_paused
            or peer.is_paused
            or peer.links.to(process.name) is None
            or name not in self._mirrors
            or name in self._outbound
            or not self._passes_both_ways(name)
        ):
            return
        peer.act(lambda: peer.quiet_links.close_inbound(process.name))
        if not peer.is_running:
            return
        unread: list[bytes] = []
        here = End(process.name, lambda _: None, lambda _: process.act(lambda: self._ended(here)))
        there = End(name, lambda frame: arrive(frame), lambda _: peer.act(hung_up))

        def arrive(frame: bytes) -> None:
            unread.append(frame)
            if pipes.network.passes(name, process.name):
                delay_s = pipes.network.segment_delay(name, process.name)
                process.world.after(delay_s, self._acknowledge, here, there.arrived)

        def hung_up() -> None:
            if peer.quiet_links._inbound.get(process.name, (None,))[0] is there:
                peer.quiet_links.close_inbound(process.name)

        # Nothing travels to the writer, so its kernel delivers all that it has taken.
        pipes.connect(here, there).is_graceful = True
        self._outbound[name] = here
        peer.quiet_links._inbound[process.name] = there, unread

    def _passes_both_ways(self, peer: NodeName) -> bool:
        network, name = self._process.links.pipes.network, self._process.name
        return network.passes(name, peer) and network.passes(peer, name)

    def _acknowledge(self, end: End, count: int) -> None:
        self._acknowledged[end] = max(count, self._acknowledged.get(end, 0))

    def _ended(self, end: End) -> None:
        if self._outbound.get(end.other.host) is end:
            del self._outbound[end.other.host]

    def abandon(self) -> None:
        self._dial_at = self._process.now() + REDIAL_S
        while self._outbound:
            self._outbound.popitem()[1].close()

    def close_inbound(self, peer: NodeName) -> None:
        if peer in self._inbound:
            self.read(peer)
            self._inbound.pop(peer)[0].close()
            self._listener.on_quiet_stream_ended(peer)

    def close_links_with(self, peer: NodeName) -> None:
        self.close_inbound(peer)
        if peer in self._outbound:
            self._outbound.pop(peer).close()

    def die(self, *, is_power_lost: bool) -> None:
        for end in (*self._outbound.values(), *(end for end, _ in self._inbound.values())):
            end.vanish() if is_power_lost else end.close()

    def send(self, frame: bytes) -> None:
        for end in self._outbound.values():
            self._process.crash_point("copy")
            end.send(frame)

    def position(self) -> object:
        return [(end, end.other.sent) for end in self._outbound.values()]

    def is_delivered(self, position: Any) -> bool:
        return self.is_open and all(
            end in self._outbound.values() and self._acknowledged.get(end, 0) >= count
            for end, count in position
        )

    def read(self, peer: NodeName) -> None:
        if peer in self._inbound and (unread := self._inbound[peer][1]):
            self._listener.on_frames(peer, unread.copy())
            unread.clear()

    def read_all(self) -> None:
        for peer in self._inbound:
            self.read(peer)

    def read_late_messages(self) -> None:
        self._process.handle_waiting()

    def does_machine_answer(self, peer: NodeName) -> bool:
        link = self._process.links.to(peer)
        return link is not None and link.end.other.arrived == link.end.other.sent
