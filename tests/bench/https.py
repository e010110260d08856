"""HTTPS, new connections and first visits beside HAProxy and nginx: CPU µs of the proxy.

    --rows h2-6,resumed --proxies haproxy,meshlb --plain-python --rounds N --seconds N

Each request asks for another page, with a browser's fields and the cookie of one of many clients,
and each answer is checked. All proxies show the same ECDSA certificate and speak TLS 1.3. Each row
has proxies of its own, which were just started.

Another table says how far to trust the figures: a proxy that often sleeps, or is not busy all the
time, had to wait for its load or for its core, and pays for each wake-up.

`--rows` takes the names in the first column, or a part of them: `new` is three rows.
"""

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import astuple, dataclass
from functools import partial
from pathlib import Path

from rich.console import Console
from rich.table import Table

from tests.bench import curves, debian_root, https_load
from tests.bench.frame import LOAD_CORE, chosen, ending, in_turn, rows_named
from tests.bench.https_load import CALL, FILE, HOST, MESSAGE, UPLOAD, Clients, Load, clients_of
from tests.bench.proxies import PROXIES, Start, samples, side_by_side
from tests.bench.usage import CpuTime, Scheduling
from tests.fakes.certificates import Authority, Files
from tests.peers.harness.backends import Backend

NEEDS_DEBIAN_13 = True
"""All proxies are to use the same OpenSSL; see `debian_root`."""

PLAIN_PYTHON = "meshlb as plain Python"

WARM_UP_S = 0.3

SETTLE_S = 1.0
"""By then a node has stored its new pins, and a proxy has freed what idle connections can spare."""


@dataclass(frozen=True, slots=True)
class Figures:
    """What one proxy has shown in one round, for each request."""

    cpu_us: float = 0
    user_us: float = 0
    sleeps: float = 0
    busy_share: float = 0
    per_s: float = 0
    round_trip_us: float = 0
    pins: float = 0
    idle_bytes: float = 0


@dataclass(frozen=True, slots=True)
class Row:
    """A load, and which of its figures the table compares."""

    title: str
    load: Load
    figure: str = "cpu_us"


ROWS = {
    "h2-1": Row("HTTP/2 over TLS, 1 at a time on 64 connections", Load(http2=True)),
    "h2-trip": Row("its round trip alone, µs", Load(connections=1, http2=True), "round_trip_us"),
    "h2-6": Row("HTTP/2 over TLS, 6 at a time", Load(http2=True, streams=6)),
    "h2-100": Row("the same, 100 at a time on 8", Load(http2=True, streams=100, connections=8)),
    "h1-tls": Row("HTTP/1.1 over TLS", Load()),
    "h1-plain": Row("plain HTTP/1.1", Load(tls=False)),
    "new-tls": Row("a new TLS connection with one request", Load(closes=True)),
    "new-resumed": Row("a resumed one", Load(closes=True, resumes=True)),
    "new-plain": Row("a new plain one", Load(closes=True, tls=False)),
    "ws-plain": Row("a WebSocket message without TLS", Load(MESSAGE, tls=False)),
    "wss-h1": Row("a WebSocket message over TLS", Load(MESSAGE)),
    "wss-h1-trip": Row("its round trip alone, µs", Load(MESSAGE, 1), "round_trip_us"),
    "wss-h2": Row("a WebSocket message over HTTP/2", Load(MESSAGE, http2=True)),
    "wss-h2-trip": Row("its round trip alone, µs", Load(MESSAGE, 1, http2=True), "round_trip_us"),
    "wss-idle": Row("an idle WebSocket over TLS, bytes", Load(MESSAGE, 1_000), "idle_bytes"),
    "h2-idle": Row(
        "an idle HTTP/2 client, bytes", Load(connections=1_000, http2=True), "idle_bytes"
    ),
    "nocookie-plain": Row("no cookies, plain HTTP/1.1", Load(tls=False, keeps_cookies=False)),
    "nocookie-tls": Row("no cookies, HTTP/1.1 over TLS", Load(keeps_cookies=False)),
    "nocookie-h2": Row("no cookies, HTTP/2 over TLS", Load(http2=True, keeps_cookies=False)),
    "grpc": Row(
        "a gRPC call, 6 at a time on 64", Load(CALL, 64, 6, http2=True, keeps_cookies=False)
    ),
    "upload": Row("an upload of 100 kB over HTTP/2", Load(UPLOAD, 32, http2=True)),
    "file": Row("a file of 1 MiB over HTTP/2", Load(FILE, 32, http2=True)),
}

Results = dict[str, dict[str, Figures]]
"""By row and proxy."""


def bench(
    root: Path,
    rows: str = "",
    proxies: str = "haproxy,nginx,meshlb",
    plain_python: bool = False,
    rounds: int = 3,
    seconds: float = 2.0,
) -> None:
    curves.announce(curves.OF_BROWSERS)
    wanted = rows_named(rows, ROWS)
    kinds = chosen(f"{proxies},{PLAIN_PYTHON}" if plain_python else proxies, PROXIES)
    os.sched_setaffinity(0, {LOAD_CORE})
    stage = Stage.set_up(root)
    results: Results = {}
    for number, (name, row) in enumerate(wanted.items(), 1):
        print(f"[{number}/{len(wanted)}] {name} ", end="", flush=True)
        results[name] = measure_row(stage, name, row, kinds, rounds=rounds, seconds=seconds)
        shown = (f"{kind} {getattr(f, row.figure):,.1f}" for kind, f in results[name].items())
        print("", ", ".join(shown), flush=True)
    print_tables(results, [*kinds])
    print(debian_root.describe())


@dataclass(frozen=True, slots=True)
class Stage:
    """What all rows share: the folder with the load's programs, backends and a certificate."""

    root: Path
    origins: Sequence[Backend]
    files: Files

    @classmethod
    def set_up(cls, root: Path) -> Stage:
        """Compile the load and start the backends."""
        https_load.build(root)
        files = Authority(root).sign("bench", names=(HOST,))
        return cls(root, https_load.start_origins(root), files)

    @contextmanager
    def proxies(
        self, name: str, load: Load, kinds: Mapping[str, Start]
    ) -> Iterator[dict[str, Backend]]:
        """Run those of the proxies that can serve this load."""
        if load.request is MESSAGE and load.http2:  # nginx has no extended CONNECT (RFC 8441).
            kinds = {kind: start for kind, start in kinds.items() if kind != "nginx"}
        started = side_by_side(
            self.root / name,
            kinds,
            self.origins,
            files=self.files if load.tls else None,
            http2=load.tls,
            grpc=load.request is CALL,
        )
        with ending([*started.values()]):
            yield started


def measure_row(
    stage: Stage, name: str, row: Row, kinds: Mapping[str, Start], *, rounds: int, seconds: float
) -> dict[str, Figures]:
    """Return the medians of each proxy."""
    with stage.proxies(name, row.load, kinds) as started, ExitStack() as stack:
        if row.figure == "idle_bytes":
            return {kind: idle(proxy, row.load, stage.root) for kind, proxy in started.items()}
        subjects = {
            kind: (proxy, stack.enter_context(clients_of(proxy, row.load, stage.root)))
            for kind, proxy in started.items()
        }
        agreed = {
            kind: clients.run(min(WARM_UP_S, seconds)).algorithms
            for kind, (_, clients) in subjects.items()
        }
        if len(set(agreed.values())) > 1:
            print(f"(WARNING: the proxies chose different algorithms: {agreed}) ", end="")
        elif row.load.tls and row.load.closes:
            print(f"({set(agreed.values()).pop()}) ", end="", flush=True)
        one_round = partial(measure, load=row.load, seconds=seconds)
        medians = in_turn(rounds, subjects, lambda each: astuple(one_round(*each)), warm_up=False)
    return {kind: Figures(*figures) for kind, figures in medians.items()}


def measure(proxy: Backend, clients: Clients, *, load: Load, seconds: float) -> Figures:
    """Load one proxy for one round."""
    counts_pins = proxy.name == "meshlb" and not load.keeps_cookies and load.request is not CALL
    pins_before = live_pins(proxy) if counts_pins else 0
    cpu_before, before = CpuTime.of(proxy), Scheduling.of(proxy)
    run = clients.run(seconds)
    if counts_pins:
        time.sleep(SETTLE_S)  # Storing them is part of the cost, and must not slow the next proxy.
    cpu, spent = CpuTime.of(proxy) - cpu_before, Scheduling.of(proxy) - before
    print(".", end="", flush=True)
    return Figures(
        cpu_us=1e6 * spent.running_s / run.requests,
        user_us=1e6 * cpu.user_s / run.requests,
        sleeps=spent.sleeps / run.requests,
        busy_share=spent.running_s / run.took_s,
        per_s=run.requests / run.took_s,
        round_trip_us=run.median_us,
        pins=(live_pins(proxy) - pins_before) / run.requests if counts_pins else 0,
    )


def idle(proxy: Backend, load: Load, root: Path) -> Figures:
    """Return by how much the proxy grows for each client that has talked and is silent now."""
    with clients_of(proxy, Load(MESSAGE, 1), root) as first:
        first.run(0)
    with clients_of(proxy, load, root) as clients:
        before = proxy.resident_bytes
        clients.run(0)
        time.sleep(SETTLE_S)
        return Figures(idle_bytes=(proxy.resident_bytes - before) / load.connections)


def live_pins(node: Backend) -> float:
    """Return how many pins a node of meshlb has."""
    return sum(samples(node, "meshlb_pins_live").values())


def print_tables(results: Results, kinds: Sequence[str]) -> None:
    """Print the figures with their ratios, and before them how the proxies ran."""
    ours = [kind for kind in kinds if kind.startswith("meshlb")]
    ratios = ["to the better" + kind.removeprefix("meshlb") for kind in ours]
    main = _table(
        "CPU µs of the proxy for each, unless the row says otherwise", "", *kinds, *ratios
    )
    main.columns[1].justify = "left"
    how = _table("sleeps/request, busy, user µs, requests/s", *kinds)
    for name, by_kind in results.items():
        row = ROWS[name]
        values = {kind: getattr(figures, row.figure) for kind, figures in by_kind.items()}
        best = min((value for kind, value in values.items() if kind not in ours), default=0)
        main.add_row(
            name,
            row.title,
            *(_number(values[kind]) if kind in values else "–" for kind in kinds),
            *(f"{values[kind] / best:.2f} ×" if best > 0 else "–" for kind in ours),
        )
        if name.startswith("nocookie") and ours:
            pins = (f"{by_kind[kind].pins:.3f}" if kind in ours else "–" for kind in kinds)
            main.add_row("", "pins left behind by each", *pins)
        if row.figure != "idle_bytes":
            how.add_row(name, *(_how(by_kind[kind]) if kind in by_kind else "–" for kind in kinds))
    Console(width=160).print(*[how] * bool(how.rows), main)


def _table(title: str, *columns: str) -> Table:
    table = Table("row", title=title, title_justify="left")
    for column in columns:
        table.add_column(column, justify="right")
    return table


def _number(value: float) -> str:
    return f"{value:,.{1 if value < 100 else 0}f}"


def _how(f: Figures) -> str:
    return f"{f.sleeps:.3f} {f.busy_share:4.0%} {_number(f.user_us):>5} {f.per_s:7,.0f}"
