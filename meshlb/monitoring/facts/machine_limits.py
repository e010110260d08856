"""Measures how much a node has left of its machine: disks, descriptors and tracked connections.

Unreadable figures are omitted. A network file system may block, so call this in a thread.
"""

import os
import resource
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshlb.monitoring.rules.outlook import Fill, of_disk

NETWORK: Final = Path("/proc/sys/net")


def measure(folders: Iterable[Path], pids: Iterable[int], network: Path = NETWORK) -> list[Fill]:
    """Return the use of the disks of `folders`, of the processes, and of the packet filter."""
    found = [*_disks(folders), *sorted(_descriptors(pids), key=lambda f: f.most - f.used)[:1]]
    with suppress(OSError, ValueError):
        used = int((network / "netfilter/nf_conntrack_count").read_text())
        most = int((network / "netfilter/nf_conntrack_max").read_text())
        remedy = "raise net.netfilter.nf_conntrack_max, or new connections will be dropped"
        found.append(Fill("entries for connection tracking", "", used, most, remedy))
    return found


def local_ports() -> int:
    """Return how many connections to one address the machine allows; 0 if that is unknown."""
    with suppress(OSError, ValueError):
        first, last = map(int, (NETWORK / "ipv4/ip_local_port_range").read_text().split())
        return last - first + 1
    return 0


def _disks(paths: Iterable[Path]) -> Iterator[Fill]:
    devices = set()
    for path in paths:
        with suppress(OSError):
            about = path.stat()
            is_on_disk = stat.S_ISDIR(about.st_mode) or stat.S_ISREG(about.st_mode)
            if is_on_disk and about.st_dev not in devices:
                devices.add(about.st_dev)
                if not (disk := os.statvfs(path)).f_flag & os.ST_RDONLY:
                    yield from of_disk(path.resolve(), disk)


def _descriptors(pids: Iterable[int]) -> Iterator[Fill]:
    for pid in pids:
        with suppress(OSError):
            most, _ = resource.prlimit(pid, resource.RLIMIT_NOFILE)
            folder = Path(f"/proc/{pid}/fd")
            # Since Linux 6.2, this folder's size is the number of open descriptors.
            used = folder.stat().st_size or len(os.listdir(folder))
            remedy = "raise LimitNOFILE= or `ulimit -n`, or new clients will wait"
            yield Fill("file descriptors", "", used, most, remedy)
