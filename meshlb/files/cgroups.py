"""Finds the control groups of this process, in both versions of cgroups(7)."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

PROC: Final = Path("/proc")
CGROUPS: Final = Path("/sys/fs/cgroup")


def own_groups(controller: str, proc: Path, cgroups: Path) -> Iterator[Path]:
    """Yield the cgroup of this process and all of its ancestors, as each may have a limit."""
    try:
        lines = (proc / "self/cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if not controllers:
            root = cgroups
        elif controller in controllers.split(","):
            root = cgroups / controller
        else:
            continue
        # In a container this may be the path on the host; then the group of the container is the
        # root.
        group = root / path.lstrip("/")
        yield from (group, *(each for each in group.parents if each.is_relative_to(root)))
