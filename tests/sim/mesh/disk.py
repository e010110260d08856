"""The disk of a simulated host, and the store that a process keeps on it.

Owns what survives: what was committed outlives the process, what was only put does not.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from meshlb.core.pins.pin import Pin
from meshlb.model import SessionKey
from meshlb.store.pins.expiry import find_expired
from meshlb.store.pins.packing import pack
from meshlb.wire.messages import BackendOverride, KeyringState
from tests.fakes.pins import DictStore
from tests.sim.values import disk as votes

if TYPE_CHECKING:
    from tests.sim.mesh.process import Process


REPLAYED = 4
"""Records of a step that merges what a copy has replaced: few, as in a run."""


class File[T]:
    """As `meshlb.store.files.ClusterFile`."""

    def __init__(self) -> None:
        self._kept: T | None = None

    def load(self) -> T | None:
        return self._kept

    def removals(self, *, by: str) -> tuple[()]:
        return ()

    def try_to_save(self, value: T, *_complaint: object) -> bool:
        self._kept = value
        return True


class Disk(dict[SessionKey, Pin]):
    """What survives a process: the committed records of one host, and the operators' overrides."""

    def __init__(self) -> None:
        super().__init__()
        self.keyring = File[KeyringState]()
        self.overrides = File[tuple[BackendOverride, ...]]()
        self.votes = votes.Disk()
        """Who votes, as this host knows it."""
        self.unlogged: dict[SessionKey, Pin] = {}
        """The pins that are only in the journal's frames."""

    is_failing = False
    """Whether commits of pins fail, so that the process continues from memory."""
    generation = 0
    """Counts how often all was lost."""
    contact: float | None = None
    """Table time at which the process was last with the majority."""
    count: int = 0
    """How many members the cluster had then."""
    has_served_in_minority = False
    before: dict[SessionKey, Pin] | None = None
    """The table that a copy has replaced, until all of it was looked at."""

    def lose(self) -> None:
        self.clear()
        self.unlogged.clear()
        self.keyring = File()
        self.overrides = File()
        self.votes = votes.Disk()
        self.before = self.contact = None
        self.count = 0
        self.has_served_in_minority = False
        self.generation += 1


class Store(DictStore):
    """As `meshlb.store.LmdbPins`: reads see every put, a commit makes them survive."""

    run_pins = 5
    """Few, so that there are many runs, and much happens between them."""

    def __init__(self, disk: Disk, process: Process) -> None:
        super().__init__()
        self._disk = disk
        self._process = process
        self._is_degraded = False
        self._uncommitted: dict[SessionKey, Pin] = {}
        disk.update({key: pin for key, pin in disk.unlogged.items() if key not in disk})
        disk.unlogged.clear()
        for key, pin in disk.items():
            pack(pin, self.names)  # which gives its names their numbers
            super().put(key, pin)

    def is_written(self, key: SessionKey) -> bool:
        """Whether what is known of a key would survive the process."""
        return key not in self._uncommitted or self._is_degraded

    def add_unlogged(self, pins: Mapping[SessionKey, Pin], frame: bytes) -> bool:
        if self._disk.is_failing:
            return False
        self._process.crash_point("journal")
        self._disk.unlogged |= pins
        self._process.watcher.pinned_directly(self._process, pins)
        return super().add_unlogged(pins, frame)

    def put(self, key: SessionKey, pin: Pin) -> None:
        self._process.watcher.wrote(self._process, key, self.get(key), pin)
        pack(pin, self.names)
        super().put(key, pin)
        self._uncommitted[key] = pin

    def commit(self) -> None:
        self._is_degraded = self._disk.is_failing
        if self._uncommitted and not self._is_degraded:
            self._process.crash_point("commit")
            self._disk.update(self._uncommitted)
            for key in self._uncommitted:
                self._disk.unlogged.pop(key, None)
            written, self._uncommitted = self._uncommitted, {}
            self._process.watcher.committed(self._process, written)
            self._process.crash_point("committed")

    def sweep(self, now: float) -> None:
        """Forget what has been dead for long enough, but for tombstones that are needed still."""
        self.commit()
        if self._is_degraded or self.has_replaced:
            return
        stored = [(key, pack(pin, self.names)) for key, pin in self._disk.items()]
        result = find_expired(
            stored, prolongs=lambda key: self._process.fading(key, self[key]), now=now
        )
        for key in result.provisional:
            self._process.pins.add_provisional(key)
        for key in result.removed:
            self.buckets.replace(key, self.pop(key), None)
            del self._disk[key]

    # The last contact with the majority --------------------------------------------------

    def last_contact(self) -> float | None:
        return self._disk.contact

    def last_member_count(self) -> int:
        return self._disk.count

    def has_served_in_minority(self) -> bool:
        return self._disk.has_served_in_minority

    def note_contact(self, now: float, *, members: int) -> None:
        self._disk.contact = now
        self._disk.count = members
        self._disk.has_served_in_minority = False

    def note_minority(self) -> None:
        self._disk.has_served_in_minority = True

    # Copies ------------------------------------------------------------------------------

    def use(self, records: dict[SessionKey, Pin], checksums: Sequence[int]) -> None:
        """Put a copy in the place of the table, in one step."""
        self.commit()
        self._process.crash_point("copy")
        assert self._disk.before is None
        self._disk.before = dict(self._disk)
        self._disk.clear()
        self._disk.update(records)
        super().use(records, checksums)
        for key, pin in records.items():
            self._process.watcher.wrote(self._process, key, None, pin)
        self._process.watcher.committed(self._process, records)
        self._process.crash_point("copied")

    @property
    def has_replaced(self) -> bool:
        return self._disk.before is not None

    def replaced(
        self, after: SessionKey | None, limit: int
    ) -> tuple[list[tuple[SessionKey, Pin]], SessionKey | None]:
        before = self._disk.before
        assert before is not None
        keys = sorted(key for key in before if after is None or key > after)[:REPLAYED]
        news = [(key, before[key]) for key in keys if before[key] != self.get(key)]
        return news, keys[-1] if len(keys) == REPLAYED else None

    def drop_replaced(self) -> None:
        self.commit()
        self._disk.before = None
