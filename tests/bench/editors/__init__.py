"""Do real applications keep their users' edits behind the recipes of docs/rooms.md?

    --applications tldraw,Hocuspocus,Etherpad
    --etherpad FOLDER     an installation of Etherpad 2; without it, Etherpad is left out
    --replace OLD NEW     change the recipe's text, to see what a setting is for

Three nodes with TLS are in front of three servers with a common store. Each room has up to three
editors at different nodes. The first edits every 0.4 s, and the others before and after the event.
Then they leave, and a new client reads the document. A room has lost edits if that client misses an
acknowledged one. A room has moved if an editor had to reconnect. Its pause is the longest time
between two acknowledgements to the first editor.

Use a quiet machine: slow reconnects give the old server time to save, and hide losses. Rooms that
did not move should pause for less than a second. This control must lose edits with tldraw:

    --replace 'shared = true' 'shared = true, save_time = "0s"'

The bench fails at a lost edit or a stale export, except in the two rows that ignore the manual's
advice: a plain save after a stall, and a return without a restart. It needs Node.js 24, and Redis
for Etherpad. npm installs the libraries; tldraw has a licence of its own.
"""

import statistics
from pathlib import Path

from tests.bench.editors.events import EVENTS, Event
from tests.bench.editors.servers import etherpad_servers, install, library_servers
from tests.bench.editors.sites import EditorSite
from tests.bench.frame import chosen, ending, rows_named
from tests.peers.harness.child import Child, end_successors

NEEDS_INSTALLED_RIVALS = True  # It runs no other proxy, so none has to be fetched.


def bench(
    root: Path,
    *,
    applications: str = "",
    rows: str = "",
    etherpad: str = "",
    rooms: int = 30,
    workers: int = 0,
    replace: tuple[str, ...] = (),
) -> None:
    names = chosen(applications, dict.fromkeys(["tldraw", "Hocuspocus", "Etherpad"]))
    if "Etherpad" in names and not (etherpad and Path(etherpad, "src", "node").is_dir()):
        if applications or etherpad:
            raise SystemExit("expected --etherpad with the folder of an installed Etherpad")
        del names["Etherpad"]
    if len(replace) % 2:
        raise SystemExit("expected an old and a new text after --replace")
    events, passes = rows_named(rows, EVENTS), []
    install()
    for name in names:
        if not (own := {row: it for row, it in events.items() if it.only_for in ("", name)}):
            continue
        (folder := root / name).mkdir()
        with ending(Child.started):
            try:
                if name == "Etherpad":
                    site = EditorSite(folder, name, etherpad_servers(folder, Path(etherpad)))
                else:
                    site = EditorSite(folder, name, library_servers(folder, name))
                site.start(rooms, workers, dict(zip(replace[::2], replace[1::2], strict=True)))
                passes += [measure(site, rooms, row, event) for row, event in own.items()]
            except AssertionError, OSError:
                for child in Child.started:
                    print(f"{child.name}:\n{child.output()[-1_500:]}")
                raise
            finally:
                end_successors(folder)
    if not passes:
        raise SystemExit("these rows are for other applications; choose others")
    if not all(passes):
        raise SystemExit(1)


def measure(site: EditorSite, rooms: int, row: str, event: Event) -> bool:
    """Run an event, print its result, and return whether it passes."""
    site.wait_in_service()
    site.stale_exports = 0
    site.editors("create/room")
    event.run(site)
    site.editors("settle")
    site.leave()
    report = site.editors("report")
    line = f"{report['lost']} of {rooms} rooms lost edits ({report['edits']:,} acknowledged)"
    if pauses := report["pauses_s"]:
        line += f"; {len(pauses)} moved, median pause {statistics.median(pauses):.1f} s"
        line += f", longest {max(pauses):.1f} s"
    if others := report["others_s"]:
        line += f"; longest pause without a move {max(others):.1f} s"
    if row == "exports":
        line += f"; {site.stale_exports} had stale exports"
    print(f"{site.application}, {row}: {line}", flush=True)
    if not report["edits"] or (event.moves and not pauses):
        print("this row shows nothing, because no room was edited or moved; try more --rooms")
        return False
    return event.may_lose or not (report["lost"] or site.stale_exports)
