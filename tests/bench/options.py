"""CPU of a request with one option of a listener, route or pool, to that of a request without it.

    --rows limit,sticky --rounds N --seconds N

Two nodes take turns with the same clients, which speak HTTP/2 over TLS unless the row needs new
connections. One has a cookie rule and nothing else, and the other the option. `option_rows` has the
rows; `--rows` takes their names, or a part of them.
"""

import os
import re
import time
import urllib.error
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from string import Template

import bcrypt
import pytest
from rich.console import Console
from rich.table import Table

from tests.bench import curves
from tests.bench.application import ECHO, SECOND_ADDRESS, SOCKET, Application
from tests.bench.frame import LOAD_CORE, PROXY_CORE, rows_named
from tests.bench.https_load import clients_of, response_head
from tests.bench.option_rows import PASSWORD, ROWS, USER, Row, unaccounted
from tests.bench.proxies import ask_admin, describe_reasons, python_requests
from tests.bench.usage import Scheduling
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import PYTHON, wait_until
from tests.peers.harness.names import Hosts
from tests.peers.harness.ports import free_port

NEEDS_INSTALLED_RIVALS = True
"""It has no rivals; the installed nginx is the backend."""

RATIO_MAX = 1.8
"""The goal, unless the option has to compress, read a file or ask a service."""

WARM_UP_S = 0.1

LOG_FLUSH_S = 1.1
"""By then a node has written its access log."""

NODE = '[node]\nname = "bench"\ndata_dir = "state"\n[admin]\nbind = "127.0.0.1:{port}"\n'


class Node(Backend):
    """A node that takes the configuration of each row by a reload, which is faster than a start."""

    def __init__(self, name: str, application: Application) -> None:
        folder = application.root / name
        (folder / "site").mkdir(parents=True)
        (folder / "site" / "index.html").write_text("<h1>Shop</h1>" * 50)
        (folder / "error.html").write_text("<h1>{status} {reason}</h1><p>{request_id}</p>")
        hashed = bcrypt.hashpw(PASSWORD.encode(), bcrypt.gensalt(5)).decode()
        (folder / "users").write_text(f"{USER}:{hashed}\n")
        self._file = folder / "meshlb.toml"
        super().__init__(name, [PYTHON, "-m", "meshlb", "run", str(self._file)], folder, 0)
        self._application = application
        self._admin_port = free_port()
        self._write(Row())
        self.pin(PROXY_CORE)

    def apply(self, row: Row) -> None:
        """Take the row's configuration, and make sure that it has its effect."""
        self._write(row)
        try:
            ask_admin(self, "/v1/reload", "POST")
        except urllib.error.HTTPError as error:
            raise SystemExit(f"the node refuses the row: {error.read().decode()}") from None
        # The first request may use up a limit.
        _, head = (response_head(self, row.load, ECHO) for _ in range(2))
        if head.startswith("HTTP/1.1 2") == row.load.is_refused:
            raise SystemExit(f"expected another status, got:\n{head}")
        if not re.search(row.shows, head, re.DOTALL):
            raise SystemExit(f"expected {row.shows!r} in the response, got:\n{head}")

    def _write(self, row: Row) -> None:
        application, self.port = self._application, free_port()
        ports = {
            f"{way}_{number}": port
            for way, each in application.ports.items()
            for number, port in enumerate(each, 1)
        }
        text = Template(row.configuration()).substitute(
            ports,
            port=self.port,
            cert=application.files.cert,
            key=application.files.key,
            ca=application.authority,
            socket=application.root / SOCKET,
        )
        self._file.write_text(NODE.format(port=self._admin_port) + text)

    def wait_accepting(self) -> None:
        super().wait_accepting()
        wait_until(
            lambda: backends.accepts(self._admin_port), f"the admin API of {self.name} accepts"
        )


@dataclass(frozen=True, slots=True)
class Result:
    """The CPU µs of a request, and why the node with the option has carried requests in Python."""

    without_us: float
    with_us: float
    reasons: str

    @property
    def ratio(self) -> float:
        return self.with_us / self.without_us


def bench(root: Path, rows: str = "", rounds: int = 3, seconds: float = 0.2) -> None:
    curves.announce(curves.OF_BROWSERS, others="to backends")
    wanted = rows_named(rows, ROWS)
    os.sched_setaffinity(0, {LOAD_CORE})
    nodes = start_nodes(Application.start(root))
    table = Table("row", title="CPU µs of a request", title_justify="left")
    for column in ("without", "with", "ratio"):
        table.add_column(column, justify="right")
    table.add_column("carried in Python")
    table.add_column("goal")
    missed = []
    for number, (name, row) in enumerate(wanted.items(), 1):
        print(f"[{number}/{len(wanted)}] {name} ", end="", flush=True)
        result = measure(nodes, row, root, rounds=rounds, seconds=seconds)
        print(ratio := f"{result.ratio:.2f} ×", flush=True)
        is_missed = result.ratio > RATIO_MAX and not row.excuse
        missed += [f"{name} {ratio}"] * is_missed
        goal = "MISSED" if is_missed else f"none: it {row.excuse}" if row.excuse else ""
        figures = f"{result.without_us:.1f}", f"{result.with_us:.1f}"
        table.add_row(name, *figures, ratio, result.reasons, goal)
    Console(width=140).print(table)
    print(
        f"{len(missed)} of {len(wanted)} rows miss the goal of {RATIO_MAX} ×", *missed, sep="\n    "
    )
    if missing := unaccounted(ROWS):
        raise SystemExit(f"no row has {', '.join(missing)}; add them to option_rows.py")


def start_nodes(application: Application) -> tuple[Node, Node]:
    """Start the node without options, and the one that takes them."""
    nodes = Node("without", application), Node("with", application)
    addresses = "127.0.0.1", SECOND_ADDRESS
    try:
        Hosts(application.root, "several.test", addresses, "127.0.0.1 one.test\n").show(nodes[1])
    except pytest.skip.Exception as reason:
        print(f"WARNING: the rows `backend-name` will fail, as {reason}")
    backends.start(nodes)
    return nodes


def measure(
    nodes: tuple[Node, Node], row: Row, root: Path, *, rounds: int, seconds: float
) -> Result:
    """Count all CPU time of both nodes, also what one spends between its turns, as for its log."""
    settle_s = LOG_FLUSH_S if "access_log" in row.listener else 0
    with ExitStack() as stack:
        clients = {}
        for node, own in zip(nodes, (row.without(), row), strict=True):
            node.apply(own)
            clients[node] = stack.enter_context(clients_of(node, own.load, root))
            clients[node].warm_up(own.load, min(WARM_UP_S, seconds))
        in_python, requests = python_requests(nodes[1]), Counter[Node]()
        time.sleep(settle_s)
        before = [Scheduling.of(node) for node in nodes]
        for node in nodes * rounds:
            requests[node] += clients[node].run(seconds).requests
        time.sleep(settle_s)
        spent = [Scheduling.of(node) - then for node, then in zip(nodes, before, strict=True)]
    without_us, with_us = (
        1e6 * s.running_s / requests[n] for n, s in zip(nodes, spent, strict=True)
    )
    reasons = describe_reasons(python_requests(nodes[1]) - in_python, requests[nodes[1]])
    return Result(without_us, with_us, reasons)
