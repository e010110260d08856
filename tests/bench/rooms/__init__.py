"""Do the clients that share a key stay at one backend, whatever happens?

For each event, 30 new rooms get two WebSockets each, through different nodes. Further clients join
during the event and after it, and a client whose connection ends comes back at once. A room is
split if it has open connections at two backends for more than three seconds in a row. A cell says
how many rooms were split; `(4 left)` if fewer still were at the end; and `3 out` if clients had no
connection at the end. Each column has three nodes:

    meshlb      the recipes of docs/rooms.md; `--unshared` leaves out `shared`
    HAProxy     a stick table with peers, and `leastconn`
    HAProxy+    that table, a consistent hash, `url_dec,lower`, and `shutdown-sessions`
    nginx       a consistent hash

The bench fails if meshlb splits a room or leaves a client out. It needs root. On a busy machine the
sender of 60 messages a second pauses, and that row may pass by luck.
"""

import asyncio
import traceback
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

from rich.console import Console
from rich.table import Table

from tests.bench.frame import chosen, rows_named
from tests.bench.rooms.clients import ROOMS
from tests.bench.rooms.events import EVENTS, LACKING
from tests.bench.rooms.sites import BestHaproxy, Haproxy, Meshlb, Nginx, Site
from tests.peers.harness.backends import require
from tests.peers.harness.network import Network

NEEDS_INSTALLED_RIVALS = True

Cells = dict[str, str]
MakeSite = Callable[[Path, Network], Site]


def bench(
    root: Path, rows: str = "", proxies: str = "", workers: int = 0, *, unshared: bool = False
) -> None:
    """Run the columns at the same time, because they mostly wait."""
    meshlb = partial(Meshlb, workers=workers, is_shared=not unshared)
    known = {"meshlb": meshlb, "HAProxy": Haproxy, "HAProxy+": BestHaproxy, "nginx": Nginx}
    sites, events = chosen(proxies, known), [*rows_named(rows, EVENTS)]
    require(*(name.lower().rstrip("+") for name in sites if name != "meshlb"))
    with Network():  # It says why if there can be none.
        pass
    with ProcessPoolExecutor(len(sites)) as pool:
        runs = {name: pool.submit(column, sites[name], root / name, events) for name in sites}
    splits, spreads = ({name: run.result()[part] for name, run in runs.items()} for part in (0, 1))
    show(f"rooms split, of {ROOMS}", splits)
    show("rooms at s1/s2/s3/s4", spreads)
    for name, cells in splits.items():
        wrong = [cell != "0" for cell in cells.values() if cell != LACKING]
        print(f"{name}: {sum(wrong)} of {len(wrong)} events split rooms")
    if any(cell != "0" for cell in splits.get("meshlb", {}).values()):
        raise SystemExit(1)


def column(make_site: MakeSite, folder: Path, events: Sequence[str]) -> tuple[Cells, Cells]:
    """Return the result of each event at one site, and how its rooms were spread."""
    cells = dict.fromkeys(events, "failed")

    async def run(site: Site) -> None:
        await site.start()
        for name in events:
            await site.wait_in_service()
            await asyncio.sleep(0.2)
            cells[name] = await EVENTS[name](site)

    folder.mkdir()
    with Network() as network, closing(make_site(folder, network)) as site:
        try:
            with network.host().entered():
                asyncio.run(run(site))
        except (AssertionError, OSError):
            traceback.print_exc()
            print(site.nodes[0].output()[-2_000:], flush=True)
    return cells, site.spreads


def show(title: str, columns: Mapping[str, Cells]) -> None:
    table = Table(title, *columns)
    for row in max(columns.values(), key=len):
        table.add_row(row, *(cells.get(row, "failed") for cells in columns.values()))
    if table.rows:
        Console(width=110).print(table)
