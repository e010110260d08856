from dataclasses import dataclass, field
from typing import Any

import trio

from meshlb.model import BackendState, PoolName
from meshlb.workers import health as feed_module
from meshlb.workers.health import HealthFeed
from meshlb.workers.messages import BackendSnapshot, BackendStates


@dataclass
class Worker:
    """A post whose worker goes by what it is told as soon as that is said, or never."""

    is_ready: bool = True
    is_stuck: bool = False
    applied_serial: int = -1
    told: list[BackendStates] = field(default_factory=list)

    def send(self, states: BackendStates) -> None:
        self.told.append(states)
        if not self.is_stuck:
            self.applied_serial = states.serial


@dataclass
class Backend:
    name: str
    healthy: bool = True
    admin_state: BackendState = BackendState.UP
    endpoints: tuple[()] = ()
    weight_override: int | None = None
    warmth: float = 1.0
    cut_off_ips: tuple[str, ...] = ()
    drained_at: float = 0.0
    asks_for_drain: bool = False
    is_pool_maintenance: bool = False
    is_terminating: bool = False
    pin_count: int = 0


@dataclass
class Pool:
    backends: dict[str, Backend]
    name: str = "app"


class MainProcess:
    """The main process's data plane with two backends, and what its workers are told of them."""

    def __init__(self, *workers: Worker) -> None:
        self.s1, self.s2 = Backend("s1"), Backend("s2")
        self.pools = {"app": Pool({"s1": self.s1, "s2": self.s2})}
        slots: Any = workers
        plane: Any = self
        self.health_feed = HealthFeed(slots)
        self.health_feed.use_plane(plane)


async def test_only_changed_states_are_sent_to_every_worker() -> None:
    workers = Worker(), Worker()
    main_process = MainProcess(*workers)
    main_process.health_feed.full_update()
    main_process.s2.healthy = False
    await main_process.health_feed.wait_for_acks()
    for worker in workers:
        (states,) = worker.told
        assert states.backends == (BackendSnapshot(("app", "s2"), False, BackendState.UP, ()),)
    await main_process.health_feed.wait_for_acks()
    assert len(workers[0].told) == 1, "nothing has changed since"


async def test_a_change_is_sent_automatically(nursery: trio.Nursery) -> None:
    worker = Worker()
    main_process = MainProcess(worker)
    main_process.health_feed.full_update()
    nursery.start_soon(main_process.health_feed.run)
    main_process.s1.admin_state = BackendState.DRAINING
    main_process.health_feed.on_backend_changed(PoolName("app"))
    await trio.testing.wait_all_tasks_blocked()
    (states,) = worker.told
    assert states.backends == (BackendSnapshot(("app", "s1"), True, BackendState.DRAINING, ()),)


async def test_a_late_worker_gets_all_states_with_the_current_serial() -> None:
    worker = Worker()
    main_process = MainProcess(worker)
    serial, states = main_process.health_feed.full_update()
    assert main_process.health_feed.snapshot() == BackendStates(serial, states)
    main_process.s1.healthy = False
    await main_process.health_feed.wait_for_acks()
    assert main_process.health_feed.snapshot().serial == worker.applied_serial == serial + 1


async def test_waiting_for_a_stuck_worker_times_out(
    autojump_clock: trio.testing.MockClock,
) -> None:
    main_process = MainProcess(Worker(), Worker(is_stuck=True))
    main_process.s1.healthy = False
    began_at = trio.current_time()
    await main_process.health_feed.wait_for_acks()
    assert trio.current_time() - began_at == feed_module.ACK_WAIT_S_MAX


async def test_a_worker_that_is_not_set_up_yet_is_not_waited_for(
    autojump_clock: trio.testing.MockClock,
) -> None:
    main_process = MainProcess(Worker(), Worker(is_ready=False, is_stuck=True))
    main_process.s1.healthy = False
    began_at = trio.current_time()
    await main_process.health_feed.wait_for_acks()
    assert trio.current_time() == began_at
