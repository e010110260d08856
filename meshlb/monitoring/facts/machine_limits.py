"""Measures the use of a machine's resources: disks, file descriptors and the conntrack table.

Each result is a `ResourceUsage`, which has the amount used, the capacity and advice for the
operator. Figures that cannot be read are omitted. A network file system may block, so call
`measure` in a thread.
"""

import os
import resource
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshlb.monitoring.rules.outlook import ResourceUsage, disk_usages

NETWORK_SYSCTLS: Final = Path("/proc/sys/net")


def measure(
    folders: Iterable[Path], pids: Iterable[int], network: Path = NETWORK_SYSCTLS
) -> list[ResourceUsage]:
    """Return the usage of the disks with `folders`, of descriptors, and of the conntrack table.

    Of the processes `pids`, only the one with the fewest free descriptors is reported.
    """
    usages = [
        *_disk_usages(folders),
        *sorted(_descriptor_usages(pids), key=lambda usage: usage.maximum - usage.used)[:1],
    ]
    with suppress(OSError, ValueError):
        used = int((network / "netfilter/nf_conntrack_count").read_text())
        capacity = int((network / "netfilter/nf_conntrack_max").read_text())
        remedy = "raise net.netfilter.nf_conntrack_max, or new connections will be dropped"
        usages.append(ResourceUsage("entries for connection tracking", "", used, capacity, remedy))
    return usages


def ephemeral_port_count() -> int:
    """Return the size of the ephemeral port range; 0 if that is unknown.

    This limits the number of connections from this machine to one address.
    """
    with suppress(OSError, ValueError):
        first, last = map(int, (NETWORK_SYSCTLS / "ipv4/ip_local_port_range").read_text().split())
        return last - first + 1
    return 0


def _disk_usages(paths: Iterable[Path]) -> Iterator[ResourceUsage]:
    """Yield the usage of space and inodes, once for each writable file system with `paths`."""
    seen_devices = set()
    for path in paths:
        with suppress(OSError):
            path_stat = path.stat()
            # A log may go to a pipe or a terminal, which is on no disk.
            is_on_disk = stat.S_ISDIR(path_stat.st_mode) or stat.S_ISREG(path_stat.st_mode)
            if is_on_disk and path_stat.st_dev not in seen_devices:
                seen_devices.add(path_stat.st_dev)
                disk = os.statvfs(path)
                if not disk.f_flag & os.ST_RDONLY:
                    yield from disk_usages(path.resolve(), disk)


def _descriptor_usages(pids: Iterable[int]) -> Iterator[ResourceUsage]:
    for pid in pids:
        with suppress(OSError):
            soft_limit, _ = resource.prlimit(pid, resource.RLIMIT_NOFILE)
            folder = Path(f"/proc/{pid}/fd")
            # Since Linux 6.2, this folder's size is the number of open descriptors.
            used = folder.stat().st_size or len(os.listdir(folder))
            remedy = "raise LimitNOFILE= or `ulimit -n`, or new clients will wait"
            yield ResourceUsage("file descriptors", "", used, soft_limit, remedy)
