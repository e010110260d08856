"""The garbage collector skips what a node was started with, and collects what comes later."""

import gc
import weakref

from meshlb.node.garbage_collector import GC_THRESHOLDS, freeze_gc


class Cycle:
    def __init__(self) -> None:
        self.itself = self


def test_after_freezing_only_new_garbage_is_collected_automatically() -> None:
    thresholds = gc.get_threshold()
    gc.disable()  # A node starts without it.
    try:
        earlier = weakref.ref(Cycle())
        freeze_gc()
        later = weakref.ref(Cycle())
        _kept = [Cycle() for _ in range(2 * GC_THRESHOLDS[0])]
        assert later() is None, "expected an automatic collection, and there was none"
        assert earlier() is not None, "expected that earlier objects are not searched"
    finally:
        gc.set_threshold(*thresholds)
        gc.enable()
