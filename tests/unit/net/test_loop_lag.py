"""The lag of the event loop is measured by timers that run anyway."""

from types import SimpleNamespace

import trio.testing

from meshlb.net.loop_lag import own_lag
from meshlb.node.disk.upkeep import SWEEP_STEP_S_MAX, maintain_pin_store


class EmptyStore(list):
    environment = SimpleNamespace(available_bytes=int)

    @property
    def contact(self):
        return self

    def last_contact(self):
        return None

    def needs_sweep(self, now: float) -> bool:
        return False

    def update_quota(self, now: float, available_bytes: int) -> None:
        pass

    def note_wall_clock(self, now: float, wall: float) -> None:
        pass


async def test_a_node_without_a_cluster_measures_its_lag(mock_clock, nursery):
    mesh = SimpleNamespace(clock=SimpleNamespace(now=float), readiness=lambda: (False, ""))
    nursery.start_soon(maintain_pin_store, EmptyStore(), mesh)
    await trio.testing.wait_all_tasks_blocked()
    mock_clock.jump(SWEEP_STEP_S_MAX + 0.25)
    await trio.testing.wait_all_tasks_blocked()
    assert own_lag.latest_s == 0.25
