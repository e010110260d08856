"""When a node takes its backends for cold, and how they warm up."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import pytest
import trio

from meshlb.config.schema import BackendSettings, PoolSettings
from meshlb.model import BackendState
from meshlb.upstream.backend import Backend
from meshlb.upstream.slow_start import SlowStart
from tests.tasks import running_tasks


@dataclass
class FakePool:
    name: str = "app"
    settings: PoolSettings = field(
        default_factory=lambda: PoolSettings.model_construct(slow_start_s=100.0)
    )
    backends: dict[str, Backend] = field(default_factory=dict)

    def add(self, name: str, port: int = 80) -> Backend:
        if name in self.backends:
            self.backends[name].retire()
        settings = BackendSettings.model_validate({"name": name, "address": f"10.0.0.1:{port}"})
        self.backends[name] = Backend(settings)
        return self.backends[name]


@asynccontextmanager
async def running(pool: FakePool) -> AsyncIterator[SlowStart]:
    slow_start = SlowStart(lambda: {pool.name: pool})
    async with running_tasks(slow_start.run):
        slow_start.begin()
        yield slow_start


RETURNS = {
    "up again": (Backend.set_healthy, False, True),
    "after a drain": (Backend.set_admin_state, BackendState.DRAINING, BackendState.UP),
    "after maintenance": (Backend.set_admin_state, BackendState.MAINTENANCE, BackendState.UP),
    "after weight 0": (Backend.override_weight, 0, None),
}


@pytest.mark.parametrize(("change", "away", "back"), RETURNS.values(), ids=list(RETURNS))
async def test_a_backend_that_returns_is_cold_at_once_and_warms_up_evenly(
    change, away, back, autojump_clock
):
    pool = FakePool()
    backend = pool.add("s1")
    async with running(pool):
        assert backend.warmth == 1
        change(backend, away)
        change(backend, back)
        seen = [backend.warmth]
        for wait_s in (10, 40, 51):
            await trio.sleep(wait_s)
            seen.append(backend.warmth)
        assert seen == [0.01, 0.1, 0.5, 1]


async def test_a_reload_makes_only_new_servers_cold():
    pool = FakePool()
    for name in ("kept", "remade", "moved"):
        pool.add(name)
    async with running(pool) as slow_start:
        pool.add("remade")
        pool.add("moved", port=81)
        pool.add("added")
        slow_start.follow()
        cold = [name for name, backend in pool.backends.items() if backend.warmth < 1]
        assert cold == ["moved", "added"]
        pool.settings = PoolSettings.model_construct(slow_start_s=0.0)
        slow_start.follow()
        assert {backend.warmth for backend in pool.backends.values()} == {1}


async def test_a_failed_probe_is_reported_and_makes_no_backend_cold(autojump_clock):
    pool = FakePool()
    backend = pool.add("s1")
    async with running(pool) as slow_start:
        await trio.sleep(7)
        backend.reason = "connection refused"
        backend.set_healthy(True)
        assert list(slow_start.observations().values()) == [(None, trio.current_time())]
        assert backend.warmth == 1
