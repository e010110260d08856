"""Tunnels between pairs of sockets, without a data plane."""

import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import trio

from meshlb.config.schema import BackendSettings
from meshlb.counters import ProxyCounters
from meshlb.net.reactor import Reactor
from meshlb.tunnel.tunnel import Tunnel, TunnelEnd, TunnelParams
from meshlb.upstream.backend import Backend
from tests.runtime.proxy.patience import NEVER_S
from tests.tasks import running_tasks

TEST_S_MAX = 300


class TunnelRig:
    """Tunnels between outer sockets, and what they reported."""

    def __init__(self, reactor: Reactor) -> None:
        self.counters = ProxyCounters()
        self.reactor = reactor
        self.renewals = 0
        self.released = 0
        self.outer: list[trio.SocketStream] = []
        self.tunnels: list[Tunnel] = []

    def add_event_flags(self, tunnel: Tunnel, seen: int) -> None:
        pass

    def count_outcome(self, tunnel: Tunnel) -> None:
        pass

    def count_bytes(self, backend: Backend, up_bytes: int, down_bytes: int) -> None:
        pass

    def count_use(self, backend: Backend, figure: str, count: int) -> None:
        pass

    def tunnel_ended(self) -> None:
        pass

    def tunnel(self, *, idle_s: float = NEVER_S, renew_every_s: float = 60.0):
        client, inner_client = tcp_pair()
        backend, inner_backend = tcp_pair()
        # Any unwatched stream would do. `TunnelEnd` is compiled whenever a node's streams are.
        streams = [TunnelEnd(self.reactor, sock) for sock in (inner_client, inner_backend)]
        for stream in streams:
            stream.open(0)

        params = TunnelParams(
            Backend(BackendSettings(name="s1", address="127.0.0.1:1")),
            ttl_s=60.0,
            renew_every_s=renew_every_s,
            idle_s=idle_s,
            is_websocket=False,
            listener=self,
        )
        down, up = [TunnelEnd.from_stream(self.reactor, stream) for stream in streams]
        tunnel = Tunnel(self, params, key=None, downstream=down, upstream=up, reactor=self.reactor)
        self.tunnels.append(tunnel)
        tunnel.start()
        ends = trio.SocketStream(client), trio.SocketStream(backend)
        self.outer += ends
        return ends

    @property
    def watched(self) -> int:
        """Descriptors of tunnels in the reactor."""
        return len(self.reactor)

    def renew(self, tunnel: Tunnel) -> None:
        self.renewals += 1

    def release(self, tunnel: Tunnel) -> None:
        self.released += 1


def tcp_pair() -> tuple[trio.socket.SocketType, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        outer = socket.create_connection(server.getsockname())
        inner, _ = server.accept()
    inner.setblocking(False)
    return trio.socket.from_stdlib_socket(outer), inner


@asynccontextmanager
async def running(make_reactor: Callable[[], Reactor] = Reactor) -> AsyncIterator[TunnelRig]:
    rig = TunnelRig(make_reactor())
    try:
        with trio.fail_after(TEST_S_MAX):
            async with running_tasks(rig.reactor.run):
                yield rig
    finally:
        for tunnel in rig.tunnels:
            tunnel.close()
        for stream in rig.outer:
            stream.socket.close()
        rig.reactor.close()
