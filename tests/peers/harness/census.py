"""`meshlb` that counts what it keeps in memory whenever `take` asks it to."""

import gc
import json
import os
import runpy
import signal
import sys
from collections import Counter
from functools import cache
from pathlib import Path

import trio

from meshlb.core.pins import digest
from meshlb.logs.recent_events import recent
from meshlb.net.deadlines import Deadlines
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.tunnel.tunnel import Tunnel
from tests.memory import expire_caches, malloc_bytes
from tests.peers.harness.child import wait_until

BLOCKS, C_BYTES = "all blocks of Python", "bytes of C libraries"


def take(pid: int, config: Path) -> Counter[str]:
    """Return the `BLOCKS` and `C_BYTES` of the node with this file, and its containers by type."""
    file = config.with_suffix(".census")
    file.unlink(missing_ok=True)
    os.kill(pid, signal.SIGRTMIN)
    wait_until(file.exists, "the node has counted its objects")
    return Counter(json.loads(file.read_text()))


def _empty_small_tables() -> None:
    """Empty what fills and drains within fixed limits, which would mimic or hide a leak."""
    expire_caches()
    recent.take()
    digest._encode_names.cache_clear()
    trio._core._run.GLOBAL_RUN_CONTEXT.runner.deadlines._prune()
    for each in _lasting_tables():
        if isinstance(each, DataPlane):
            assert each.stats.counters  # Reading them sums up the latest requests.
            each.tunnels.shared.cache_clear()
            each.samples.take()
        else:  # A tunnel that has ended stays until its first check, after some seconds.
            for tick, bucket in list(each._buckets.items()):
                for tunnel in [it for it in bucket if isinstance(it, Tunnel)]:
                    each.forget(tunnel, tick)
    sys._clear_type_cache()


@cache
def _lasting_tables() -> list[object]:
    gc.unfreeze()
    found = [each for each in gc.get_objects() if type(each) in (DataPlane, Deadlines)]
    gc.freeze()
    return found


def _count() -> None:
    _empty_small_tables()
    counts = Counter({C_BYTES: malloc_bytes(), BLOCKS: sys.getallocatedblocks()})
    counts.update(type(each).__qualname__ for each in gc.get_objects())
    file = Path(sys.argv[-1]).with_suffix(".counting")
    file.write_text(json.dumps(counts))
    file.rename(file.with_suffix(".census"))


if __name__ == "__main__":
    signal.signal(
        signal.SIGRTMIN, lambda *_: trio.lowlevel.current_trio_token().run_sync_soon(_count)
    )
    runpy.run_module("meshlb", run_name="__main__", alter_sys=True)
