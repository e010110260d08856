"""What each feature costs at a usual size and at ten times that, next to HAProxy, nginx or Redis.

    --rows static,SCAN --scale 1.0

A row starts its servers anew for each size, on generated inputs. `--scale` multiplies all sizes.
The figures are CPU time, so a busy machine blurs them only a little.
"""

from pathlib import Path

from rich.console import Console
from rich.table import Table

from tests.bench.frame import rows_named
from tests.bench.tenfold import operations, requests, values
from tests.bench.tenfold.lab import MESHLB, Cost, Lab, Row

ROWS = {**requests.rows, **values.rows, **operations.rows}

GROWTH_MAX = 15
"""The most that ten times the size may cost, as a multiple of the usual size."""

HEADINGS = (
    *("size", "CPU (ms)", "at 10 × (ms)", "growth (×)", "memory (MB)", "stall (ms)"),
    *("peer", "peer (ms)", "ratio (×)"),
)


def costs_of(row: Row, folder: Path, size: int) -> dict[str, Cost]:
    """Run a row at one size, and return the costs by the name of the server."""
    with Lab(folder) as lab:
        row.run(lab, size)
    return lab.costs


def bench(root: Path, rows: str = "", scale: float = 1.0) -> None:
    table = Table("row", title="The last five columns are at ten times the size", box=None)
    for heading in HEADINGS:
        table.add_column(heading, justify="right")
    too_steep = []
    for number, (name, row) in enumerate(rows_named(rows, ROWS).items()):
        print(f"measuring: {name}", flush=True)
        size = max(1, round(row.usual_size * scale))
        usual = costs_of(row, root / f"{number}-usual", size)[MESHLB]
        others = costs_of(row, root / f"{number}-tenfold", size * 10)
        large = others.pop(MESHLB)
        growth = large.cpu_s / usual.cpu_s
        figures = [f"{size:,}", _ms(usual.cpu_s), _ms(large.cpu_s), f"{growth:.1f}"]
        figures += [f"{large.memory_bytes / 1e6:,.0f}", _ms(large.stall_s)]
        for peer, cost in others.items():
            figures += [peer, _ms(cost.cpu_s), f"{large.cpu_s / cost.cpu_s:,.1f}"]
        table.add_row(name, *figures)
        if growth > GROWTH_MAX:
            too_steep.append(name)
    Console(width=160).print(table)
    print(f"rows that grow more than {GROWTH_MAX} times:", ", ".join(too_steep) or "none")


def _ms(seconds: float) -> str:
    return f"{seconds * 1_000:,.0f}"
