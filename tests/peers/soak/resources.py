"""What the nodes use over time, as a table, and whether it is level."""

import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import quantiles

from meshlb.store.journal import JOURNAL_BYTES_MAX
from meshlb.store.pins.pin_journal import BATCH_PINS_MIN, JOURNAL_BYTES_PER_PIN
from tests.peers.harness.mesh import Node
from tests.peers.soak.judge import clock
from tests.peers.soak.site import processes

Sample = dict[str, float]
History = Sequence[tuple[float, Sample]]

GROWTH_MAX = {
    "memory, MB": 2.0,
    "descriptors": 12,
    "disk, MB": 0.5,
    # These users may take a whole run to fill the journals once.
    "journal, MB": (JOURNAL_BYTES_MAX + BATCH_PINS_MIN * JOURNAL_BYTES_PER_PIN) / 1e6,
    "series": 25,
    "pins": 40,
    "keys": 30,
}
"""How much more the last quarter of a run may have than the third, as users come by chance."""

LEVEL_S_MIN = 30 * 60
"""In a shorter run, the second half still fills caches and histories."""

QUARTER_SAMPLES_MIN = 8
ROWS = 12


def measure(node: Node) -> Sample:
    status = node.status()
    folders = [Path(f"/proc/{pid}") for pid in processes(status)]
    memory = "".join((folder / "status").read_text() for folder in folders)
    kilobytes = re.findall(r"(?:RssAnon|RssShmem|VmSwap):\s+(\d+)", memory)
    sizes = {file: file.lstat().st_blocks * 512 for file in (node.folder / "state").rglob("*")}
    journal = sum(sizes.pop(file) for file in list(sizes) if file.stem == "journal")
    code, metrics = node.ask("/metrics")
    assert code == 200, metrics
    return {
        "processes": len(folders),
        "memory, MB": round(sum(map(int, kilobytes)) * 1024 / 1e6, 1),
        "descriptors": sum(len(os.listdir(folder / "fd")) for folder in folders),
        "disk, MB": round(sum(sizes.values()) / 1e6, 2),
        "journal, MB": round(journal / 1e6, 2),
        "series": sum(not line.startswith("#") for line in metrics.splitlines()),
        "pins": status["pins"],
        "keys": status["values"]["keys"],
    }


def table(history: History) -> Iterator[str]:
    if history:
        yield "  time" + "".join(f"{column:>13}" for column in history[0][1])
        for row in sorted({step * (len(history) - 1) // ROWS for step in range(ROWS + 1)}):
            at, sample = history[row]
            yield f"{clock(at):>6}" + "".join(f"{value:>13}" for value in sample.values())


def growth(history: History, columns: Sequence[str], *, end: float) -> Iterator[str]:
    """Describe each column whose lower and upper quartile both rise within the second half."""
    third = [sample for at, sample in history if end / 2 <= at < end * 3 / 4]
    fourth = [sample for at, sample in history if end * 3 / 4 <= at]
    if min(len(third), len(fourth)) < QUARTER_SAMPLES_MIN:
        yield "too few measurements have succeeded to tell whether the second half is level"
        return
    for column in columns:
        before, after = (quantiles(it[column] for it in part) for part in (third, fourth))
        if min(after[0] - before[0], after[2] - before[2]) > GROWTH_MAX[column]:
            yield f"the second half is not level: {column} rose from {before[1]:g} to {after[1]:g}"
