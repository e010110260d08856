"""When a process tidies its caches and collects its garbage, and how much memory it has."""

import gc
import sys
import time

import pytest
import trio

from meshlb.bounded import BRIEF_LIFETIME_S, BriefCache
from meshlb.cache_budget import budget
from meshlb.net.memory import (
    CACHES_BYTES_MAX,
    RELEASE_EVERY_S,
    ReleaseTrigger,
    manage_memory,
    usable_memory_bytes,
)


@pytest.mark.parametrize(
    ("line", "file"), [("0::/a/b", "a/memory.max"), ("4:memory:/a", "memory/memory.limit_in_bytes")]
)
def test_the_limit_of_a_container_is_its_memory(tmp_path, line, file):
    for name, text in {"self/cgroup": line, file: "1000000\n", "a/b/memory.max": "max\n"}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert usable_memory_bytes(tmp_path, tmp_path) == 1_000_000


def test_memory_is_given_back_after_a_swing_once_the_process_is_quiet():
    swing = ReleaseTrigger(1_000)
    assert not swing.is_due(1_010, busy_fraction=0)
    assert not swing.is_due(2_000, busy_fraction=0.5)
    assert swing.is_due(1_000, busy_fraction=0)


async def test_a_process_limits_and_tidies_its_caches(autojump_clock, nursery):
    cache = BriefCache()
    for number in range(100):
        cache.keep(number, None, 100)
    nursery.start_soon(manage_memory, 1)
    await trio.sleep(2 * BRIEF_LIFETIME_S)
    assert not cache
    assert budget.bytes_max <= CACHES_BYTES_MAX


async def test_no_collection_pauses_a_process_that_has_just_become_busy(
    autojump_clock, nursery, monkeypatch
):
    cpu_s, objects, collections = 0.0, 1_000, []
    monkeypatch.setattr(time, "process_time", lambda: cpu_s)
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: objects)
    monkeypatch.setattr(gc, "collect", lambda: collections.append(trio.current_time()))
    nursery.start_soon(manage_memory, 1)
    await trio.sleep(RELEASE_EVERY_S - 0.5)
    cpu_s, objects = 0.4, 2_000
    await trio.sleep(1)
    assert not collections
    await trio.sleep(RELEASE_EVERY_S)
    assert len(collections) == 1
