"""Backends at Unix sockets, as gunicorn and others have them behind nginx."""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import trio

from meshlb.model import BackendState
from tests.runtime.proxy.messages import get, ok, post
from tests.runtime.proxy.rig import Rig, eventually, running
from tests.runtime.proxy.tunnels.opening import tunnel
from tests.runtime.proxy.upgrade.successor import move, successor_of
from tests.runtime.proxy.wire import Origin

BULK = b"0123456789abcdef" * (1 << 17)


class UnixOrigin(Origin):
    """A backend that listens at a path."""

    def __init__(self, path: Path, *, backlog: int = 100) -> None:
        self.path, self.backlog = path, backlog
        super().__init__()

    def open(self) -> None:
        """Listen at a new socket, as a program does that has been restarted."""
        self.path.unlink(missing_ok=True)
        listening = socket.socket(socket.AF_UNIX)
        listening.bind(str(self.path))
        listening.listen(self.backlog)
        listening.setblocking(False)
        self._listening = trio.socket.from_stdlib_socket(listening)


@asynccontextmanager
async def at_socket(directory: Path, *, backlog: int = 100, **settings: Any) -> AsyncIterator[Rig]:
    """A data plane before one backend at a Unix socket."""
    origin = UnixOrigin(directory / "app.sock", backlog=backlog)
    async with running(directory, {"s1": f"unix:{origin.path}"}, **settings) as rig:
        rig.origins = {"s1": origin}
        yield rig
        await rig.leave()


async def test_requests_go_to_a_socket_and_use_its_connections_again(tmp_path):
    async with at_socket(tmp_path) as rig:
        client = await rig.exchange(get())
        backend = await rig.accept()
        assert (await backend.message())["host"] == b"shop"
        await backend.answer(client)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.say, post(BULK))
            assert (await backend.message()).body == BULK
        async with trio.open_nursery() as nursery:
            nursery.start_soon(backend.say, ok(BULK))
            assert (await client.message()).body == BULK


async def test_a_program_that_restarts_is_found_at_its_new_socket(tmp_path):
    health = 'path = "/up"\ninterval = "50ms"\nrise = 1\nfall = 1'
    async with at_socket(tmp_path, health=health, may_listen=False) as rig:
        probe = await rig.accept()
        assert (await probe.head())["host"] == b"localhost"
        await probe.say(ok())
        rig.origins["s1"].close()
        (tmp_path / "app.sock").unlink()
        await eventually(lambda: rig.backend().state is BackendState.DOWN)
        await eventually(lambda: "no such file" in rig.backend().reason)
        assert f"unix:{tmp_path}/app.sock: " in rig.backend().reason
        rig.origins["s1"].open()
        recorder = rig.record()
        await eventually(lambda: rig.backend().state is BackendState.UP)
        assert recorder.heard


async def test_a_request_waits_while_the_backlog_of_a_socket_is_full(tmp_path):
    async with at_socket(tmp_path, backlog=0) as rig:
        fillers = []
        with suppress(BlockingIOError):  # A Unix socket says so at once.
            while True:
                fillers.append(socket.socket(socket.AF_UNIX))
                fillers[-1].setblocking(False)
                fillers[-1].connect(str(tmp_path / "app.sock"))
        client = await rig.exchange(get())
        await client.silent(0.05)
        for filler in fillers:
            filler.close()
        backend = await rig.accept_request()
        await backend.answer(client, b"late")


async def test_a_tunnel_to_a_socket_carries_bulk_and_survives_an_upgrade(tmp_path):
    async with at_socket(tmp_path) as rig:
        client, backend = await tunnel(rig)
        for one, other in ((client, backend), (backend, client)):
            await one.pass_to(other, b"hi")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(one.say, BULK)
                assert await other.exactly(len(BULK)) == BULK
        async with successor_of(rig) as successor:
            assert move(rig, successor) == 1
            assert successor.backend().connections == 1
            for one, other in ((client, backend), (backend, client)):
                await one.pass_to(other, b"on we go")
            await backend.close()
            await client.gone()
