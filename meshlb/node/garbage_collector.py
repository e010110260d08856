"""Tunes Python's garbage collector for a process that lives long."""

import gc
from typing import Final

GC_THRESHOLDS: Final = (2_000, 5, 20)
"""The thresholds of the garbage collector's three generations.

Collecting the youngest objects less often halves the cost. A full collection stops a node with full
caches for 60 ms and finds little, so it runs after 200,000 new objects instead of 70,000.
"""


def freeze_gc() -> None:
    """Exempt all present objects from garbage collection, as they live as long as the node.

    Present garbage stays too: there is little of it, and searching all modules for it would take up
    to 100 ms.
    """
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    gc.enable()
