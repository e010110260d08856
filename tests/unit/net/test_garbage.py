"""Which objects a full collection looks at."""

import gc
import weakref

from meshlb.net.garbage import FROZEN_SCAN_S_MAX, PAUSE_S_MAX, ShortPauses


class Cycle:
    def __init__(self) -> None:
        self.itself = self


def test_survivors_of_a_slow_collection_are_exempt_until_there_are_too_many() -> None:
    pauses, survivor = ShortPauses(), Cycle()
    watched, thresholds = weakref.ref(survivor), gc.get_threshold()
    try:
        pauses.on_full_collection(2 * PAUSE_S_MAX)
        del survivor
        gc.collect()
        assert watched() is not None
        pauses.on_full_collection(FROZEN_SCAN_S_MAX)
        gc.collect()
        assert watched() is None
    finally:
        gc.freeze()  # Otherwise each later collection would search all collected tests.
        gc.set_threshold(*thresholds)
