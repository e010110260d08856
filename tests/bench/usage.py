"""What processes use: CPU time and memory, and CPU time that the kernel spends on their behalf."""

import os
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tests.peers.harness.child import Child
from tests.peers.harness.mesh import Node

TICKS_PER_S = os.sysconf("SC_CLK_TCK")

KERNEL_THREADS = 2
"""The parent of all of them."""

PROCESS_CLOCK = 2
"""The low bits of the id that `clock_getcpuclockid` makes of a pid."""

BLOCK_BYTES = 512
"""The unit of `st_blocks`, whatever the file system's."""


def family(pid: int) -> list[int]:
    """A process and all that it has started."""
    children: list[str] = []
    with suppress(OSError):  # It has ended meanwhile.
        for task in Path(f"/proc/{pid}/task").iterdir():
            children += (task / "children").read_text().split()
    return [pid, *(member for child in children for member in family(int(child)))]


def running_s(pid: int) -> float:
    """How long the threads of a process have run, including those that have ended."""
    return time.clock_gettime(~pid << 3 | PROCESS_CLOCK)


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process, including pages of files."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def written_bytes(pid: int) -> int:
    """Return how much the kernel has had to write to disks for a process, in whole pages."""
    return int(Path(f"/proc/{pid}/io").read_text().partition("\nwrite_bytes:")[2].split()[0])


@dataclass(frozen=True, slots=True)
class CpuTime:
    """CPU seconds in user space and in the kernel."""

    user_s: float
    system_s: float

    @classmethod
    def of(cls, *children: Child) -> CpuTime:
        """What these processes have spent, with those that they have started and that still run."""
        user = system = 0
        for pid in [pid for child in children for pid in family(child.pid)]:
            after_name = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            user += int(after_name[11])
            system += int(after_name[12])
        return cls(user / TICKS_PER_S, system / TICKS_PER_S)

    def __sub__(self, earlier: CpuTime) -> CpuTime:
        return CpuTime(self.user_s - earlier.user_s, self.system_s - earlier.system_s)

    @property
    def total_s(self) -> float:
        return self.user_s + self.system_s


@dataclass(frozen=True, slots=True)
class Scheduling:
    """How long threads have run, by a finer clock than `CpuTime`'s, and how often they slept."""

    running_s: float
    sleeps: int
    """Voluntary context switches."""

    @classmethod
    def of(cls, child: Child) -> Scheduling:
        """Add up the threads of a process and of its descendants."""
        sleeps = 0
        for pid in family(child.pid):
            for task in Path(f"/proc/{pid}/task").iterdir():
                with suppress(OSError):  # It has ended meanwhile.
                    status = (task / "status").read_text()
                    sleeps += int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])
        return cls(sum(map(running_s, family(child.pid))), sleeps)

    def __sub__(self, earlier: Scheduling) -> Scheduling:
        return Scheduling(self.running_s - earlier.running_s, self.sleeps - earlier.sleeps)


def used_cpu_s() -> float:
    """CPU seconds of this process, its descendants and the kernel's threads until now.

    The kernel's network work is charged to whoever sends, to the kernel's threads, and to
    whoever is interrupted: so all that belong to a bench are added up, with load and backends.
    Other processes of the machine do not count, though they blur the figures.
    """
    used_ns = 0
    for pid in (*family(os.getpid()), *family(KERNEL_THREADS)):
        with suppress(OSError):  # It has ended meanwhile.
            for task in Path(f"/proc/{pid}/task").iterdir():
                # The clock of `stat` ticks every 10 ms.
                used_ns += int((task / "schedstat").read_text().split()[0])
    return used_ns / 1e9


@dataclass(frozen=True, slots=True)
class Memory:
    """Bytes that a node keeps in memory for its pins, without leaving anything out.

    Attributes:
        heap: anonymous memory of all its processes, by the kernel's share for each (`Pss_Anon`), so
            that what they have in common counts once.
        table: the store's file, all of it. The kernel keeps its pages in memory as long as there is
            room; a process's resident size shows only those that it has touched of late.
    """

    heap: int
    table: int

    @classmethod
    def of(cls, node: Node) -> Memory:
        """What a running node takes now."""
        file = (node.folder / "state" / "data.mdb").stat()
        return cls(heap_bytes(node.pid), file.st_blocks * BLOCK_BYTES)

    def over(self, empty: Memory, pins: int) -> list[float]:
        """Bytes a pin more than a node without pins: heap, table, both."""
        heap, table = (self.heap - empty.heap) / pins, (self.table - empty.table) / pins
        return [heap, table, heap + table]


def heap_bytes(pid: int) -> int:
    """Return `Memory.heap` of the node with this main process."""
    return sum(map(_anonymous, family(pid)))


def _anonymous(pid: int) -> int:
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
    (line,) = (line for line in rollup.splitlines() if line.startswith("Pss_Anon:"))
    return int(line.split()[1]) * 1024
