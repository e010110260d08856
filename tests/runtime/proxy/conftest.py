"""Fixtures for tests of the proxy."""

import math
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from meshlb.native import is_compiled
from meshlb.net import scheduler
from tests.runtime.proxy.listeners.client_certificates import Pki
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.tls import TlsSite

STILL_S = 0.02

HAS_STRUCTS = is_compiled()
"""A process that has made its classes in plain Python cannot use the compiled part later."""
Busy = Callable[[Rig], AbstractAsyncContextManager[None]]


@pytest.fixture
def unhurried() -> MockClock:
    """A clock for trio that leaps ahead while nothing happens, and else stands still.

    So it does not matter to time-outs how slow the machine is, and a long silence is soon over.
    """
    return MockClock(autojump_threshold=STILL_S)


def carried_by(monkeypatch: pytest.MonkeyPatch, native: str) -> Iterator[None]:
    """Let data planes that start from now on use the compiled part ("1"), or not ("0")."""
    monkeypatch.setenv("MESHLB_NATIVE", native if HAS_STRUCTS else "0")
    is_compiled.cache_clear()
    yield
    is_compiled.cache_clear()


@pytest.fixture(autouse=True)
def plain(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let Python carry all requests of a test with the mark `plain`, which looks at its objects."""
    if request.node.get_closest_marker("plain"):
        yield from carried_by(monkeypatch, "0")
    else:
        yield


@pytest.fixture
def settings() -> dict[str, str]:
    """What `rig` has besides the defaults; a file of tests that need more has its own fixture."""
    return {}


@pytest.fixture
async def rig(tmp_path: Path, settings: dict[str, str]) -> AsyncIterator[Rig]:
    """A data plane before one backend that the test plays."""
    async with scripted(tmp_path, **settings) as running:
        yield running


@pytest.fixture
def pki(tmp_path: Path) -> Pki:
    return Pki(tmp_path)


@pytest.fixture
def busy(monkeypatch: pytest.MonkeyPatch) -> Busy:
    """A block during which more urgent work takes all turns."""
    monkeypatch.setattr(scheduler, "SKIPPED_ROUNDS_MAX", math.inf)

    @asynccontextmanager
    async def block(rig: Rig) -> AsyncIterator[None]:
        turns, is_over = rig.plane._reactor.scheduler, trio.Event()

        def work() -> None:
            if not is_over.is_set():
                turns.enqueue(work, scheduler.Stage.IN_PROGRESS)

        work()
        try:
            await eventually(lambda: turns.is_behind)
            yield
        finally:
            is_over.set()

    return block


@pytest.fixture
def site(tmp_path: Path) -> TlsSite:
    return TlsSite(tmp_path)


@pytest.fixture(params=["1", "0"], ids=["compiled", "plain"])
def either_way(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Run a test with the compiled part, and without it."""
    yield from carried_by(monkeypatch, request.param)
