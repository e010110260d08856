"""The nodes of a small cluster tick together, and others do not."""

import time

import pytest
import trio

from meshlb.config.schema.cluster import ClusterSettings
from meshlb.core.clock.ticks import TICK_S
from meshlb.lifecycle.clock import ALIGNED_NODES_MAX, AlignedClock, clock_for
from meshlb.model import Address
from meshlb.net.direct_poll import clock_offset_s

ADDRESSES = tuple(Address(f"10.0.0.{host}", 7946) for host in range(1, ALIGNED_NODES_MAX + 2))
OWN = ADDRESSES[0]


@pytest.mark.parametrize("uptime_s", [0.0, 12.34, 9_876_543.21])
def test_ticks_follow_the_wall_clock_at_the_start_whenever_the_machine_has_booted(
    monkeypatch: pytest.MonkeyPatch, uptime_s: float
) -> None:
    monkeypatch.setattr(time, "perf_counter", lambda: uptime_s)
    monkeypatch.setattr(time, "time", lambda: 1_800_000_000.125)
    clock = AlignedClock()
    now = clock.current_time()
    assert now % TICK_S == pytest.approx(0.125, abs=1e-5)
    assert clock.deadline_to_sleep_time(now + 3) == pytest.approx(3)

    monkeypatch.setattr(time, "time", lambda: 1_700_000_000.3)
    assert clock.current_time() == now


def test_the_reactor_knows_the_offset_and_so_may_poll_directly() -> None:
    async def offset_s() -> float | None:
        return clock_offset_s()

    clock = AlignedClock()
    assert trio.run(offset_s, clock=clock) == clock.offset


@pytest.mark.parametrize(
    ("fields", "is_aligned"),
    [
        ({"bind": OWN, "join": ADDRESSES[:-1]}, True),
        ({"bind": Address("::", 7946), "advertise": OWN, "join": ADDRESSES[:3]}, True),
        ({"bind": OWN, "join": ADDRESSES}, False),
        ({"bind": OWN, "join": ADDRESSES[1:4]}, False),
    ],
    ids=["listed", "advertised", "long-list", "not-listed"],
)
def test_only_the_nodes_of_a_short_list_tick_together(fields: dict, is_aligned: bool) -> None:
    assert (clock_for(ClusterSettings.model_construct(**fields)) is not None) == is_aligned


def test_a_node_without_a_cluster_keeps_the_clock_of_trio() -> None:
    assert clock_for(None) is None
