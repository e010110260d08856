"""A reload with very many backends, whose probing begins and ends in turns."""

from types import SimpleNamespace

import trio

from meshlb.config.schema import BackendSettings, HealthSettings
from meshlb.upstream.backend import Backend
from meshlb.upstream.health.prober import CHANGES_PER_BATCH, Prober
from tests.runtime.cluster.kit import until
from tests.tasks import running_tasks

MANY = 10 * CHANGES_PER_BATCH


class Begun(trio.abc.Instrument):
    """How many tasks have begun in each turn of trio's loop."""

    def __init__(self) -> None:
        self.by_turn = [0]

    def task_spawned(self, task: trio.lowlevel.Task) -> None:
        part = task.coro.cr_frame.f_locals.get("part")
        self.by_turn[-1] += "Prober" in task.name or part == "health checks"

    def before_io_wait(self, timeout: float) -> None:
        self.by_turn.append(0)


def pool(address: str) -> SimpleNamespace:
    """As much of a pool as is probed."""
    settings = [BackendSettings(name=f"s{n}", address=address) for n in range(MANY)]
    health = HealthSettings.model_validate({"interval": "10m"})
    return SimpleNamespace(
        name="app",
        has_l4_listener=False,
        settings=SimpleNamespace(
            close_when_down=False,
            close_backups=False,
            discover=None,
            health=health,
            proxy_protocol=None,
            protocol="http/1.1",
        ),
        tls=None,
        probe_tls=lambda scheme: None,
        backends={each.name: Backend(each) for each in settings},
    )


async def test_new_backends_are_probed_a_few_in_each_turn() -> None:
    begun = Begun()
    trio.lowlevel.add_instrument(begun)
    prober = Prober([])
    async with running_tasks(prober.run):
        for address in ("127.0.0.1:1", "127.0.0.1:2"):  # Nobody listens there.
            before, now = sum(begun.by_turn), pool(address)
            await prober.probe_new([now])
            prober.follow([now])
            await until(lambda before=before: sum(begun.by_turn) >= before + 2 * MANY)
            assert not any(backend.healthy for backend in now.backends.values())
    trio.lowlevel.remove_instrument(begun)
    assert max(begun.by_turn) <= 2 * CHANGES_PER_BATCH
