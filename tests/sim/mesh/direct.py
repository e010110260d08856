"""Invariant 21: a session that has begun without a claim has one backend, and keeps it.

Owns: the pins that were made without a claim, and which faults excuse their loss. A change of the
backends excuses nothing, nor does one crash, stop, hang, join or broken stream.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from meshlb.core.pins.pin import Pin
from meshlb.model import NodeName, SessionKey
from tests.sim.mesh.history import AFTERMATH_S, MEETING_S, History
from tests.sim.mesh.mesh import SimMesh
from tests.sim.mesh.plan import Fault
from tests.sim.mesh.process import Process

CHANGES = ("backend", "override", "reload", "replay", "resign")

LOSES_PACKETS = ("cut", "weather", "slow", "lossy", "narrow", "leap")
"""One side of a partition does not know the sessions of the other, with or without claims."""

UNDER_WAY_S = 0.01
"""For how long a copy may be on its way, and so get lost with its machine."""

UNLOGGED_S = 1.5
"""For how long a pin may be on no disk but its maker's."""


@dataclass
class Told:
    """The first backend that a client was told of."""

    pin: Pin
    at: float
    by: NodeName
    until: float


class DirectSessions:
    """The keys that some node has pinned without a claim."""

    def __init__(self, mesh: SimMesh, history: History) -> None:
        self._mesh = mesh
        self._history = history
        self.pins: dict[SessionKey, Pin] = {}
        self.split: set[SessionKey] = set()
        """The keys that got a second backend, with an excuse. Either may remain."""
        self._told: dict[SessionKey, Told] = {}

    def made(self, process: Process, pins: Mapping[SessionKey, Pin]) -> None:
        self.pins |= pins

    def answered(self, process: Process, key: SessionKey, pin: Pin) -> str:
        """Note an answer to a client; return what it contradicts without an excuse, if anything."""
        now = self._mesh.world.now
        first = self._told.get(key)
        if pin.epoch or key in self._history.unpinned or process.name == self._mesh.plan.witness:
            return ""
        if first is None or first.until <= now:
            self._told[key] = Told(pin, now, process.name, process.world_time(pin.expires_at))
        elif key in self.pins and key not in self.split and pin.backend != first.pin.backend:
            self.split.add(key)
            if self._is_maker_still_away(first, now) or self._was_down(first, now):
                return ""
            return self._unless_excused(key, first, f"{process.name} answers with {pin}", now)
        return ""

    def _was_down(self, first: Told, now: float) -> bool:
        """Return whether the session may have a stand-in for its backend, by a local pin."""
        return any(
            fault.kind == "backend"
            and fault.backend == first.pin.backend
            and fault.at <= now <= fault.until + AFTERMATH_S
            for fault in self._mesh.log
        )

    def _is_maker_still_away(self, first: Told, now: float) -> bool:
        """Return whether all hosts have crashed while only the maker's journal had the pin."""
        return any(
            fault.kind == "blackout"
            and 0 <= fault.at - first.at <= UNLOGGED_S
            and now <= fault.until + MEETING_S
            for fault in self._mesh.log
        )

    def lost(self, process: Process) -> str:
        """Return a session that the table of a mesh at rest lacks without an excuse, if any."""
        now = self._mesh.world.now
        for key in sorted(self.pins.keys() & self._told.keys() - self._history.unpinned.keys()):
            first, kept = self._told[key], process.store.get(key)
            is_kept = kept is not None and (kept.epoch or kept.backend == first.pin.backend)
            if is_kept or key in self.split or first.until <= now + 1.0:
                continue
            if why := self._unless_excused(key, first, f"the table has {kept}", now):
                return why
        return ""

    def _unless_excused(self, key: SessionKey, first: Told, later: str, now: float) -> str:
        told = f"{first.by} told {first.pin} of {key[:3].hex()} at {first.at:.3f}, but {later}"
        faults = [
            fault
            for fault in self._mesh.log
            if fault.kind not in CHANGES
            and fault.at <= now
            and first.at <= fault.until + AFTERMATH_S
        ]
        if self._mesh.plan.is_single:
            faults = faults[:1]
        if (
            len(faults) > 1
            or self._history.wrong_clock()
            or any(_excuses(f, first) for f in faults)
        ):
            self._history.explained.append(f"{told}; faults: {'; '.join(map(str, faults))}")
            return ""
        return told


def _excuses(fault: Fault, first: Told) -> bool:
    """Return whether one fault may keep a pin from every other member."""
    at_risk_s = UNLOGGED_S if fault.kind == "blackout" else UNDER_WAY_S
    is_copy_lost = fault.is_power_lost and 0 <= fault.at - first.at <= at_risk_s
    return fault.kind in LOSES_PACKETS or fault.is_suspended or is_copy_lost
