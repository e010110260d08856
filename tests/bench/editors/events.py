"""What happens to the rooms of a site. Each event begins with new, empty rooms."""

import shlex
import signal
import sqlite3
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from functools import partial
from typing import NamedTuple

from tests.bench.editors.servers import STORE
from tests.bench.editors.sites import EditorSite, restart

DRAIN = ("drain", "s1", "--timeout", "1s", "--move", "2s")
WITHOUT_S1 = (r'\{ name = "s1".*', "")
SHORT_TTL = (r'ttl = "\w+"', 'ttl = "2s"')
EXPIRY_S = 4


def _open(site: EditorSite) -> None:
    site.editors("join")
    site.join()
    site.editors("resetPauses")


def drained(site: EditorSite) -> None:
    _open(site)
    with ThreadPoolExecutor() as pool:
        drain = pool.submit(site.order, *DRAIN)
        wait([drain], timeout=3)
        site.join()
        drain.result()
    site.order("ready", "s1")


def rolled_out(site: EditorSite) -> None:
    """Restart a server when the rollout's deploy command creates a file in its folder."""
    _open(site)
    flag = f'{shlex.quote(str(site.folder))}/"$MESHLB_BACKEND"/deploy'
    deploy = f"touch {flag}; while [ -e {flag} ]; do sleep 0.2; done"
    times = ("--drain", "1s", "--move", "2s", "--observe", "5s")
    with ThreadPoolExecutor() as pool:
        rollout = pool.submit(site.order, "rollout", "--pool", "rooms", "--deploy", deploy, *times)
        while wait([rollout], timeout=0.1).not_done:
            for server in site.servers:
                if (server.folder / "deploy").exists():
                    restart(server)
                    (server.folder / "deploy").unlink()
        rollout.result()


def in_maintenance(site: EditorSite) -> None:
    _open(site)
    site.order("maintenance", "s1")
    site.join()
    site.order("ready", "s1")


def removed(site: EditorSite) -> None:
    _open(site)
    with site.reloaded(*WITHOUT_S1):
        site.join()


def upgraded(site: EditorSite) -> None:
    """Also move rooms, because connections with TLS may stay in the earlier processes."""
    _open(site)
    for node in range(len(site.nodes)):
        site.order("upgrade", node=node)
    site.join()
    site.order(*DRAIN)
    site.order("ready", "s1")


def reopened(site: EditorSite) -> None:
    with site.reloaded(*SHORT_TTL):
        for _ in range(4):
            site.join()
            site.leave()
            time.sleep(EXPIRY_S)


def exported(site: EditorSite) -> None:
    """Export twice: at a wrong server, the first export leaves a copy in memory."""
    for _ in range(2):
        site.join()
        site.stale_exports = max(site.stale_exports, site.editors("stale"))


def returned(site: EditorSite, *, restarts: bool) -> None:
    with site.reloaded(*SHORT_TTL):
        drained(site)
        site.editors("settle")
        site.leave()
        if restarts:
            restart(site.servers[0])
        time.sleep(EXPIRY_S)
        site.wait_in_service()
        site.join()


def stalled(site: EditorSite, prefix: str) -> None:
    """Count only the edits after the stall began, and wake the server when they are saved."""
    site.editors(f"create/{prefix}")
    _open(site)
    with closing(sqlite3.connect(site.folder / STORE)) as store:
        store.execute("BEGIN IMMEDIATE")  # The server must not stop while it has the lock.
        site.servers[0].signal(signal.SIGSTOP)
        time.sleep(0.1)
    time.sleep(3)
    site.editors("forget")
    site.join()
    site.leave()
    site.servers[0].signal(signal.SIGCONT)


class Event(NamedTuple):
    run: Callable[[EditorSite], None]
    only_for: str = ""
    may_lose: bool = False
    moves: bool = True


EVENTS = {
    "reopened after the ttl": Event(reopened, "Etherpad", moves=False),
    "exports": Event(exported, "Etherpad", moves=False),
    "drain --move": Event(drained),
    "maintenance": Event(in_maintenance),
    "backend removed": Event(removed),
    "rollout": Event(rolled_out),
    "upgrade, then a move": Event(upgraded),
    "return without a restart": Event(partial(returned, restarts=False), "Etherpad", may_lose=True),
    "return after a restart": Event(partial(returned, restarts=True), "Etherpad"),
    "stall, plain save": Event(partial(stalled, prefix="plain"), "tldraw", may_lose=True),
    "stall, conditional save": Event(partial(stalled, prefix="conditional"), "tldraw"),
}
