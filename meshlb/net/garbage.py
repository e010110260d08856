"""Keeps the pauses of Python's garbage collector short in a process whose heap grows as it runs.

A full collection scans every object, and stops all clients meanwhile: for half a second with 20,000
Kubernetes pods. So the survivors of a slow collection are frozen (`gc.freeze`), which exempts them
from later collections. Some of them become garbage later, so all objects are unfrozen and scanned
again from time to time.
"""

import gc
import time
from typing import Final

PAUSE_S_MAX: Final = 0.02
"""If a full collection takes more CPU time than this, its survivors are frozen."""

FROZEN_SCAN_S_MAX: Final = 3.0
"""All objects are unfrozen once the collections that froze them add up to this CPU time. That is
some 500 MB of objects, which bounds the uncollected garbage."""

FULL_EVERY: Final = 1
"""How many collections of the middle generation pass between two full ones, once objects are
frozen. A full collection then scans only newer objects, and the sooner it comes, the shorter it is.
"""

_OLDEST_GENERATION: Final = 2


class ShortPauses:
    """A callback for `gc.callbacks` that freezes the survivors of slow collections."""

    def __init__(self) -> None:
        """Begin with no frozen objects."""
        self._began_at = self._frozen_scan_s = 0.0
        self._scans_everything = False
        """Whether all objects have been unfrozen for the next full collection."""

    def __call__(self, phase: str, collection: dict[str, int]) -> None:
        """Note the start of a collection, or act on its end."""
        if collection["generation"] != _OLDEST_GENERATION:
            return
        if phase == "start":
            self._began_at = time.thread_time()
        else:
            self.on_full_collection(time.thread_time() - self._began_at)

    def on_full_collection(self, took_s: float) -> None:
        """Freeze or unfreeze objects after a full collection that took `took_s` of CPU time."""
        if self._scans_everything:
            # This collection has scanned everything. Freeze its survivors, and count from zero.
            self._scans_everything = False
            self._frozen_scan_s = 0.0
            gc.freeze()
        elif self._frozen_scan_s + took_s > FROZEN_SCAN_S_MAX:
            self._scans_everything = True
            gc.unfreeze()
        elif took_s > PAUSE_S_MAX:
            self._frozen_scan_s += took_s
            gc.freeze()
            gc.set_threshold(*gc.get_threshold()[:2], FULL_EVERY)


def keep_pauses_short() -> None:
    """Use `ShortPauses` in this process from now on."""
    if not any(isinstance(callback, ShortPauses) for callback in gc.callbacks):
        gc.callbacks.append(ShortPauses())
