"""Keeps a session on one substitute backend while the cluster cannot move its pin.

Suppose a session's backend fails while this node is in a minority partition, where pins must not
move. The node picks another backend, and remembers it in a local pin. One process follows that pin
in place of the record in the table, and does not replicate it.

A local pin ends when it expires, or when the table has a higher epoch (version) of the key, because
the cluster has moved the pin or an operator has removed it. That applies to the main process and
its workers. `replica` decides when to make a local pin, and a worker learns of it from the main
process.

Spec: protocol/spec/pins.md, "Without agreement".
"""

import math
from typing import NamedTuple

from meshlb.bounded import keep_newest
from meshlb.core.pins.pin import Pin
from meshlb.model import SessionKey

LOCAL_PINS_MAX = 65_536
"""The maximum number of local pins of a process. Beyond that, the oldest ends early, and its key is
looked up in the table again."""

LOCAL_PIN_S = 5.0
"""How long a local pin lasts while the node has a quorum: the cluster should have moved the pin by
then. A worker does not know whether there is a quorum, so it asks the main process again after this
time.
"""

LOCAL_PIN_MINORITY_S = 600.0
"""How long a local pin lasts in a minority partition. Replicated pins cannot move until the
partition heals, which ends all local pins.
"""

SWEEP_EVERY_S = 60.0
"""How often a look-up drops the local pins that have ended, and whose clients have not returned."""


class _LocalPin(NamedTuple):
    pin: Pin
    overridden_epoch: int
    """The epoch of the table's record that the local pin overrides; -1 if there was none."""
    expires_at: float


class LocalPins(dict[SessionKey, _LocalPin]):
    """The local pins of one process, by key. Usually there are none, so look-ups test for that."""

    __slots__ = ("_sweep_at",)

    def __init__(self) -> None:
        self._sweep_at = -math.inf

    def add(self, key: SessionKey, pin: Pin, stored: Pin | None, *, until: float) -> None:
        """Follow `pin` in place of `stored`, the table's record of `key`, until the given time."""
        overridden_epoch = -1 if stored is None else stored.epoch
        local = _LocalPin(pin, overridden_epoch, min(until, pin.expires_at))
        keep_newest(self, key, local, LOCAL_PINS_MAX)

    def find(self, key: SessionKey, stored: Pin | None, now: float) -> Pin | None:
        """Return the local pin of `key`, unless it has ended; `stored` is the table's record."""
        if now >= self._sweep_at:
            self._sweep(now)
        local = self.get(key)
        if local is None:
            return None
        if now < local.expires_at and (stored is None or stored.epoch <= local.overridden_epoch):
            return local.pin
        # The local pin has expired, or the cluster has moved or unpinned the key since.
        del self[key]
        return None

    def _sweep(self, now: float) -> None:
        self._sweep_at = now + SWEEP_EVERY_S
        unexpired = {key: local for key, local in self.items() if now < local.expires_at}
        self.clear()  # A dict does not shrink when keys are deleted.
        self.update(unexpired)
