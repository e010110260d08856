"""Two data planes that share the work: one holds the sockets, the other accepts at them."""

from pathlib import Path

import trio

from meshlb.config.schema import BackendSettings
from meshlb.model import PoolName
from meshlb.proxy.data_plane.reload_preparation import ProcessRole
from meshlb.upstream.backend import Backend
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import PATIENCE_S, LocalOccupancy, eventually, running
from tests.runtime.proxy.wire import Origin


async def test_clients_wait_at_a_plane_that_does_not_accept_for_one_that_does(
    tmp_path: Path,
) -> None:
    origin = Origin()
    holding, serving = tmp_path / "holding", tmp_path / "serving"
    holding.mkdir()
    serving.mkdir()
    async with running(holding, {"s1": origin.port}, role=ProcessRole(accepts_max=0)) as holder:
        client = await holder.exchange(get())
        assert holder.tally.accepted == 0
        shared = {name: sock.dup() for name, sock in holder.plane.sockets.items()}
        async with running(
            serving, {"s1": origin.port}, role=ProcessRole(accepts_max=1), sockets=shared
        ):
            backend = await origin.accept()
            await backend.message()
            await backend.answer(client, b"here")
        assert holder.tally.accepted == 0
        waiting = await holder.client()  # The socket is still open: nobody is refused.
        waiting.stream.socket.close()
        client.stream.socket.close()
    origin.close()


async def test_the_connections_of_a_backend_are_counted_together(tmp_path: Path) -> None:
    count, origin = LocalOccupancy(), Origin()

    def make_backend(pool: PoolName, settings: BackendSettings) -> Backend:
        assert pool == "app"
        return Backend(settings, occupancy=count)

    async with running(
        tmp_path, {"s1": origin.port}, role=ProcessRole(make_backend=make_backend)
    ) as rig:
        client = await rig.exchange(get())
        backend = await origin.accept()
        await backend.message()
        count.others = 5
        assert (rig.backend().node_connections, rig.backend().load) == (1, 6)
        await backend.answer(client)
        await eventually(lambda: rig.backend().node_connections == 0)
        assert rig.backend().load == 5
        client.stream.socket.close()
    origin.close()


async def test_a_backend_tells_of_each_change_of_its_state(tmp_path: Path) -> None:
    changes: list[bool] = []

    def make_backend(pool: PoolName, settings: BackendSettings) -> Backend:
        backend = Backend(settings, on_change=lambda: changes.append(backend.accepts_pinned))
        return backend

    with trio.fail_after(PATIENCE_S):
        async with running(tmp_path, {"s1": 1}, role=ProcessRole(make_backend=make_backend)):
            await eventually(lambda: changes[-1:] == [False])  # Nobody listens there.
