"""Finds the control groups of this process, in both versions of cgroups(7)."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

PROC: Final = Path("/proc")
CGROUPS: Final = Path("/sys/fs/cgroup")


def own_cgroups(controller: str, proc: Path, cgroups: Path) -> Iterator[Path]:
    """Yield the folder of this process's cgroup and of its ancestors, as each may set a limit.

    Args:
        controller: the cgroup v1 controller whose hierarchy is wanted, such as "memory".
        proc, cgroups: the mount points of the two file systems, normally `PROC` and `CGROUPS`.
    """
    try:
        lines = (proc / "self/cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if not controllers:  # cgroup v2 has a single hierarchy for all controllers.
            root = cgroups
        elif controller in controllers.split(","):
            root = cgroups / controller
        else:
            continue
        # In a container, `path` may be the path on the host, which does not exist here. The
        # container's own cgroup is then `root`, the last of the ancestors.
        group = root / path.lstrip("/")
        yield from (
            group,
            *(ancestor for ancestor in group.parents if ancestor.is_relative_to(root)),
        )
