"""Who waits for too long is closed, and nobody else."""

from dataclasses import dataclass
from typing import Any

import pytest
import trio

from meshlb.config.schema import BackendSettings
from meshlb.net.reactor import HANG_UPS_PER_BATCH_MAX, Reactor
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.reuse import IDLE_S_MAX, REAP_EVERY_S, IdleReaper
from tests.tasks import running_tasks


@dataclass(eq=False)
class Waiting:
    """A connection, as far as it is looked at here."""

    _reactor: Reactor
    progress_at: float
    closed: bool = False

    def close(self) -> None:
        self.closed = True


@pytest.fixture
async def reactor() -> Any:
    made = Reactor()
    yield made
    made.close()


@pytest.fixture
def backend() -> Backend:
    settings = BackendSettings.model_validate({"name": "s1", "address": "127.0.0.1:1"})
    return Backend(settings)


async def test_only_connections_past_the_idle_timeout_are_closed(
    reactor: Reactor, backend: Backend
) -> None:
    old, young = Waiting(reactor, 100.0), Waiting(reactor, 101.0)
    backend.idle[:] = [old, young]
    idleness = IdleReaper(reactor, lambda: [backend])
    now = 100.5 + IDLE_S_MAX
    assert idleness.check_deadline(now) == now + REAP_EVERY_S
    assert (old.closed, young.closed) == (True, False)
    assert backend.idle == [young]


async def test_the_reaper_runs_periodically_until_stopped(
    reactor: Reactor, backend: Backend
) -> None:
    first = Waiting(reactor, reactor.now)
    second = Waiting(reactor, reactor.now + 2 * IDLE_S_MAX)
    backend.idle[:] = [first, second]
    idleness = IdleReaper(reactor, lambda: [backend])
    idleness.start()
    for passed_s in range(int(IDLE_S_MAX + 3 * REAP_EVERY_S)):
        reactor.deadlines.expire(reactor.now + passed_s)
    assert (first.closed, second.closed) == (True, False)
    idleness.stop()
    for passed_s in range(int(4 * IDLE_S_MAX)):
        reactor.deadlines.expire(reactor.now + passed_s)
    assert not second.closed


async def test_many_idle_connections_are_closed_in_batches(
    reactor: Reactor, backend: Backend
) -> None:
    crowd = [Waiting(reactor, 0.0) for _ in range(3 * HANG_UPS_PER_BATCH_MAX)]
    backend.idle[:] = crowd
    backend.close_idle()
    assert backend.idle == []
    assert sum(each.closed for each in crowd) == HANG_UPS_PER_BATCH_MAX
    async with running_tasks(reactor.run):
        while not all(each.closed for each in crowd):
            await trio.lowlevel.checkpoint()
