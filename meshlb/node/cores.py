"""How many CPU cores this process may use: its CPU affinity, limited by cgroup quotas.

A container with `docker run --cpus` or Kubernetes' `limits.cpu` may run on all cores of its
machine, but is throttled for the rest of each period once its quota is used up.

Spec: cgroups(7); `cpu.max` of version 2, `cpu.cfs_quota_us` of version 1.
"""

import math
import os
from collections.abc import Iterator
from pathlib import Path

from meshlb.files.cgroups import CGROUPS, PROC, own_cgroups


def usable_cores(proc: Path = PROC, cgroups: Path = CGROUPS) -> int:
    """Return the number of usable cores, rounded up; at least one."""
    cores = len(os.sched_getaffinity(0))
    return max(1, min([cores, *map(math.ceil, _quotas(proc, cgroups))]))


def _quotas(proc: Path, cgroups: Path) -> Iterator[float]:
    """Yield the quota of each cgroup of this process, in cores; groups without one are skipped."""
    for group in own_cgroups("cpu", proc, cgroups):
        try:
            if (group / "cpu.max").exists():  # Version 2 of cgroups.
                quota, period = (group / "cpu.max").read_text().split()
            else:
                quota = (group / "cpu.cfs_quota_us").read_text()
                period = (group / "cpu.cfs_period_us").read_text()
            if quota != "max" and int(quota) > 0:  # "No limit" is "max", or -1 in version 1.
                yield int(quota) / int(period)
        except OSError, ValueError:
            continue  # The root group has no quota.
