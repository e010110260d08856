"""Bodies, and changes of the settings, for the tests of buffers."""

import random

from tests.runtime.proxy.rig import Rig, eventually

BOTH = "buffer_requests = true\nbuffer_responses = true"
MIB = 1 << 20
LARGE = random.Random(1).randbytes(10 * MIB)
"""More than the kernel takes on its way to a peer that does not read."""
MEDIUM = LARGE[:MIB]


async def limit(rig: Rig, options: str) -> None:
    await rig.reload(("[node]", f"[node]\nbuffers = {{ {options} }}"))


async def freed(rig: Rig) -> None:
    counters = rig.plane.stats.counters.buffers
    await eventually(lambda: counters.memory_bytes == counters.disk_bytes == 0)
