"""Do the clients that share a key stay at one backend, and keep their edits?

For each event, 30 new rooms get two WebSockets each, through different nodes. Further clients join
during the event and after it, and a client whose connection ends comes back at once. A room is
split if it has open connections at two backends for more than three seconds in a row. A cell says
how many rooms were split; `(4 left)` if fewer still were at the end; and `3 out` if clients had no
connection at the end. Each column has three nodes:

    meshlb      the recipes of docs/rooms.md; `--unshared` leaves out `shared`
    HAProxy     a stick table with peers, and `leastconn`
    HAProxy+    that table, a consistent hash, `url_dec,lower`, and `shutdown-sessions`
    nginx       a consistent hash

Each client edits twice a second. A server acknowledges an edit at once, and saves the whole
document to a common store within two seconds. The second table counts the rooms whose saved
document lacks an acknowledged edit in the end. A crash loses unsaved edits behind any proxy.

The bench fails if meshlb splits a room, leaves a client out, or loses an edit in a planned event,
which is one that an operator causes. It needs root. On a busy machine the sender of 60 messages a
second pauses, and that row may pass by luck.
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
from tests.bench.rooms.events import EVENTS, LACKING, PLANNED
from tests.bench.rooms.sites import BestHaproxy, Haproxy, Meshlb, Nginx, RoomSite
from tests.peers.harness.backends import require
from tests.peers.harness.network import Network

NEEDS_INSTALLED_RIVALS = True

Cells = dict[str, str]
MakeSite = Callable[[Path, Network], RoomSite]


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
    splits, losses, spreads = (
        {name: run.result()[part] for name, run in runs.items()} for part in range(3)
    )
    show(f"rooms split, of {ROOMS}", splits)
    show(f"rooms that lost edits, of {ROOMS}", losses)
    show("rooms at s1/s2/s3/s4", spreads)
    has_failed = False
    for name in sites:
        tried = {event for event in events if splits[name][event] != LACKING.split}
        split = [splits[name][event] != "0" for event in tried]
        lost = [losses[name][event] != "0" for event in tried & PLANNED]
        print(f"{name}: {sum(split)} of {len(split)} events split rooms")
        print(f"{name}: {sum(lost)} of {len(lost)} planned events lost edits")
        has_failed |= name == "meshlb" and any(split + lost)
    if has_failed:
        raise SystemExit(1)


def column(make_site: MakeSite, folder: Path, events: Sequence[str]) -> tuple[Cells, Cells, Cells]:
    """Return the splits and the losses of each event at one site, and how its rooms were spread."""
    splits, losses = dict.fromkeys(events, "failed"), dict.fromkeys(events, "failed")

    async def run(site: RoomSite) -> None:
        await site.start()
        for name in events:
            await site.wait_in_service()
            await asyncio.sleep(0.2)
            splits[name], losses[name] = await EVENTS[name](site)

    folder.mkdir()
    with Network() as network, closing(make_site(folder, network)) as site:
        try:
            with network.host().entered():
                asyncio.run(run(site))
        except AssertionError, OSError:
            traceback.print_exc()
            print(site.nodes[0].output()[-2_000:], flush=True)
    return splits, losses, site.spreads


def show(title: str, columns: Mapping[str, Cells]) -> None:
    table = Table(title, *columns)
    for row in max(columns.values(), key=len):
        table.add_row(row, *(cells.get(row, "failed") for cells in columns.values()))
    if table.rows:
        Console(width=110).print(table)
