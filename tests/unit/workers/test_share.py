from collections.abc import Iterator

import pytest
import trio
import trio.testing

from meshlb.workers.scoreboard import (
    FORCED_ACCEPTS_MAX,
    LEAD_MAX,
    NOT_ACCEPTING,
    YIELD_S,
    AcceptShare,
    Scoreboard,
)


class SharingWorker:
    def __init__(self, scoreboard: Scoreboard) -> None:
        self.scoreboard = scoreboard
        self.clients = 0
        self.share = AcceptShare(scoreboard, worker=1, workers=3, clients=lambda: self.clients)


@pytest.fixture
def scene() -> Iterator[SharingWorker]:
    scoreboard = Scoreboard.create()
    yield SharingWorker(scoreboard)
    scoreboard.close()


def test_a_worker_yields_only_when_it_is_too_far_ahead(scene: SharingWorker) -> None:
    scene.scoreboard.set_clients(2, 10)
    scene.scoreboard.set_clients(3, 12)
    scene.clients = 10 + LEAD_MAX
    assert not scene.share.should_yield()
    scene.clients += 1
    assert scene.share.should_yield()
    assert scene.scoreboard.least_clients(3) == 10


@pytest.mark.parametrize("connections", [1, 3, 4, 10_000])
def test_the_parts_of_all_workers_are_the_whole(scene: SharingWorker, connections: int) -> None:
    shares = [
        AcceptShare(scene.scoreboard, worker=number, workers=3, clients=int) for number in (1, 2, 3)
    ]
    parts = [share.share_of(connections) for share in shares]
    assert sum(parts) == connections
    assert max(parts) - min(parts) <= 1


def test_a_worker_does_not_yield_to_one_that_accepts_no_clients(scene: SharingWorker) -> None:
    scene.clients = 1_000
    assert not scene.share.should_yield()
    scene.scoreboard.set_clients(2, 5)
    assert scene.share.should_yield()
    scene.scoreboard.clear_worker(2, {})
    assert scene.scoreboard.least_clients(3) == 1_000
    assert not scene.share.should_yield()
    assert NOT_ACCEPTING > 1_000


async def test_a_yielding_worker_takes_growing_batches_if_the_others_take_none(
    scene: SharingWorker, nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    scene.share.nursery = nursery
    scene.scoreboard.set_clients(2, 1)
    scene.clients = 100
    taken: list[int] = []

    async def step_aside() -> None:
        assert scene.share.should_yield()
        resumed = trio.Event()
        scene.share.resume_later(resumed.set)
        before = trio.current_time()
        await resumed.wait()
        assert trio.current_time() == pytest.approx(before + YIELD_S)
        taken.append(0)
        while scene.share._forced_accepts_left:
            assert not scene.share.should_yield()
            taken[-1] += 1

    await step_aside()
    for _ in range(8):
        await step_aside()
    assert taken == [1, 2, 4, 8, 16, 32, 64, 64, 64]
    assert taken[-1] == FORCED_ACCEPTS_MAX
    scene.scoreboard.set_clients(2, 5)
    await step_aside()
    assert taken[-1] == 1
