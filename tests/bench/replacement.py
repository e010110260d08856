"""How long a worker that was killed is missing, and who notices.

    --workers N --kills N --clients N

A worker gets a SIGKILL while idle clients are connected and newcomers come one after the other.
Measured are the time until its replacement lets clients in, the longest wait of a newcomer for its
answer, those who were refused, and the idle clients that were lost beside the victim's own.
"""

import http.client
import os
import signal
import threading
import time
from pathlib import Path
from statistics import median
from typing import Any

from tests.bench.frame import counts, origins, print_table
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret

SETTLE_S = 6.0
"""Between kills: two workers in turn have lived well by then, and the reserve is there again."""

COLUMNS = counts(
    "kills",
    "median ms",
    "longest ms",
    "newcomers",
    "longest wait ms",
    "refused",
    "others lost",
)


def bench(root: Path, workers: int = 2, kills: int = 10, clients: int = 60) -> None:
    plan = Plan(backends=origins(root, 1, core=None), secret=new_secret(), workers=workers)
    mesh = Mesh(root, plan, size=1)
    mesh.start()
    (node,) = mesh.nodes
    newcomers = Newcomers(node.port)
    newcomers.start()
    times_ms, others_lost = [], 0
    for kill in range(kills):
        idle = [connected(node.port) for _ in range(clients)]
        time.sleep(SETTLE_S)
        victim = at_work(node)[kill % workers]
        os.kill(victim["pid"], signal.SIGKILL)
        took_s = wait_until(lambda pid=victim["pid"]: all_accept(node, pid), "another one is there")
        times_ms.append(1_000 * took_s)
        lost = sum(not answers(client) for client in idle)
        others_lost += max(0, lost - victim["connections"])
    newcomers.enough.set()
    newcomers.join()
    of_newcomers = newcomers.served, 1_000 * newcomers.longest_s, newcomers.refused
    figures = [kills, median(times_ms), max(times_ms), *of_newcomers, others_lost]
    print_table(
        "from the SIGKILL of a worker until another one lets clients in",
        COLUMNS,
        {f"{workers} workers": figures},
    )


class Newcomers(threading.Thread):
    """Clients that come one after the other, ask once, and go."""

    def __init__(self, port: int) -> None:
        super().__init__()
        self.enough = threading.Event()
        self.served = self.refused = 0
        self.longest_s = 0.0
        self._port = port

    def run(self) -> None:
        while not self.enough.wait(0.005):
            began_at = time.monotonic()
            try:
                connected(self._port).close()
            except ConnectionRefusedError:
                self.refused += 1
            except OSError, http.client.HTTPException:
                continue  # It was at the worker that was killed.
            self.served += 1
            self.longest_s = max(self.longest_s, time.monotonic() - began_at)


def connected(port: int) -> http.client.HTTPConnection:
    """A client that has been answered once."""
    client = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    client.connect()
    client.auto_open = False
    client.request("GET", "/")
    client.getresponse().read()
    return client


def answers(client: http.client.HTTPConnection) -> bool:
    """Whether the client still has its connection; it is closed afterwards."""
    try:
        client.request("GET", "/")
        client.getresponse().read()
    except OSError, http.client.HTTPException:
        return False
    finally:
        client.close()
    return True


def at_work(node: Node) -> list[dict[str, Any]]:
    return list(node.status()["workers"])


def all_accept(node: Node, victim: int) -> bool:
    return all(worker["accepting"] and worker["pid"] != victim for worker in at_work(node))
