"""What a backend learns from exchanges that end on the fast path."""

import pytest

from meshlb.native import is_compiled
from meshlb.proxy.data_plane.reload_preparation import ProcessRole
from meshlb.proxy.http1.connection import ConnectionPhase
from meshlb.upstream.backend import Backend
from tests.runtime.proxy.known import Known, known
from tests.runtime.proxy.messages import head
from tests.runtime.proxy.rig import LocalOccupancy

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")


async def answer_in_c(session: Known, status: int) -> None:
    await session.ask()
    await session.backend.say(head(b"HTTP/1.1 %d Some" % status, b"Content-Length: 1"))
    assert (await session.client.head()).status == status
    assert session.phase is ConnectionPhase.FAST
    await session.backend.say(b"!")
    await session.client.hear(b"!")


async def test_failures_and_the_response_after_them_are_judged_without_leaving_c(tmp_path):
    async with known(tmp_path) as session:
        for status, failures in ((500, 1), (503, 2), (200, 0), (502, 1), (501, 0), (404, 0)):
            await answer_in_c(session, status)
            assert session.rig.backend().failures == failures
        assert session.rig.plane.stats.counters.listeners["web"].requests["app/s1"].answered[5] == 4
        await session.rig.settled(clients=1, idle_upstreams=1, descriptors=2)


async def test_a_backend_that_fails_too_often_in_c_rests_and_keeps_no_connection(tmp_path):
    health = 'interval = "10m"\ntimeout = "1m"\nfailures = 2'
    async with known(tmp_path, "s1", "s2", health=health) as session:
        for _ in range(2):
            assert session.rig.backend().healthy
            await answer_in_c(session, 500)
        assert not session.rig.backend().healthy
        await session.backend.ended()


async def test_c_changes_the_count_that_workers_share_without_a_call(tmp_path):
    count, calls = LocalOccupancy(), []

    class Watched(Backend):
        def enter(self) -> None:
            calls.append(self)
            super().enter()

    role = ProcessRole(make_backend=lambda _, settings: Watched(settings, occupancy=count))
    async with known(tmp_path, role=role) as session:
        calls.clear()
        await session.ask()
        assert count.node_total() == 1
        await session.answered()
        assert (count.node_total(), calls) == (0, [])
