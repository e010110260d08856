"""What all benches share: a bench is proxies × load × columns.

`python -m tests.bench NAME` calls the function `bench` of the file with that name. Its keyword
arguments are its options, so `rounds: int = 5` is `--rounds N`. It gets a folder of its own; what
it has started is killed at the end.

One proxy after the other gets the same load, round after round, so that a slow phase of the machine
hits all of them; figures are medians. Where nothing else is said, the proxy has core 0 for itself,
and load and backends share core 1: so its CPU time is its own, and figures are comparable within
one run (never between machines).
"""

import argparse
import inspect
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console
from rich.table import Table

from tests.bench import debian_root, rivals
from tests.descriptors import allow_descriptors
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import Child
from tests.peers.harness.mesh import Mesh, Plan, new_secret
from tests.peers.harness.ports import free_port

PROXY_CORE = 0
LOAD_CORE = 1
OPEN_FILES = 20_000


def main() -> None:
    """Run the bench that the command line names."""
    if len(sys.argv) < 2:
        raise SystemExit("usage: python -m tests.bench NAME [--option VALUE]")
    name = sys.argv[1]
    module = import_module(f"tests.bench.{name}")
    given = options(module.bench, sys.argv[2:], name=name, description=module.__doc__)
    if getattr(module, "NEEDS_DEBIAN_13", False):
        debian_root.enter(name, sys.argv[2:])
    allow_descriptors(OPEN_FILES)
    if getattr(module, "HAS_RIVALS", True) and not getattr(module, "NEEDS_INSTALLED_RIVALS", False):
        rivals.prefer()
    with tempfile.TemporaryDirectory() as folder, ending(Child.started):
        try:
            module.bench(Path(folder), **given)
        except pytest.skip.Exception as reason:  # The harness lacks a tool or a privilege.
            raise SystemExit(f"cannot run this bench: {reason}") from None


def options(
    bench: Callable[..., None], given: Sequence[str], *, name: str, description: str | None
) -> dict[str, Any]:
    """The keyword arguments of `bench` that the command line gives; a tuple takes several words."""
    parser = argparse.ArgumentParser(
        prog=f"tests.bench {name}",
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        argument_default=argparse.SUPPRESS,
    )
    for parameter in inspect.signature(bench).parameters.values():
        option, default = f"--{parameter.name.replace('_', '-')}", parameter.default
        if default is parameter.empty:
            continue  # the folder
        if isinstance(default, bool):
            parser.add_argument(option, action="store_true")
        elif isinstance(default, tuple):
            kind = type(default[0]) if default else str
            parser.add_argument(option, action="extend", nargs="+", type=kind)
        else:
            parser.add_argument(option, type=type(default), help=f"default: {default}")
    return vars(parser.parse_args(given))


@contextmanager
def ending(children: Sequence[Child]) -> Iterator[None]:
    """Kill these children at the end of the block."""
    try:
        yield
    finally:
        for child in children:
            child.kill()


def chosen[T](names: str, among: Mapping[str, T]) -> dict[str, T]:
    """Those that an option names, separated by commas; all where it names none."""
    if unknown := [name for name in names.split(",") if names and name not in among]:
        raise SystemExit(f"expected some of {', '.join(among)}; got {', '.join(unknown)}")
    return {name: among[name] for name in names.split(",")} if names else {**among}


def rows_named[T](words: str, rows: Mapping[str, T]) -> dict[str, T]:
    """Return the rows that the words name; a word that is no row's name may be a part of names."""
    names: set[str] = set()
    for word in words.split(","):
        found = [word] if word in rows else [name for name in rows if word in name]
        if not found:
            raise SystemExit(f"no row is named {word!r}; choose among {', '.join(rows)}")
        names.update(found)
    return {name: row for name, row in rows.items() if name in names}


def origins(root: Path, count: int = 3, *, core: int | None = LOAD_CORE) -> list[Backend]:
    """Start nginx with a small body as the backends s1, s2, …; None: on any core."""
    started = [backends.nginx(f"s{number}", root) for number in range(1, count + 1)]
    for backend in started:
        if core is not None:
            backend.pin(core)
    backends.start(started)
    return started


def mesh_of_three(root: Path, **plan: Any) -> Mesh:
    """Start three nodes of meshlb; `plan` says what is not as usual."""
    mesh = Mesh(root, Plan(**({"secret": new_secret()} | plan)))
    mesh.start()
    return mesh


def mesh_with_values(root: Path, redis: str = "") -> tuple[Mesh, int]:
    """Start three nodes that all have a vote on values, for Redis clients at the port."""
    port = free_port()
    mesh = mesh_of_three(root, tables=lambda node: "", redis_port=port, redis=redis)
    mesh.wait_for_votes()
    return mesh, port


def in_turn[T](
    rounds: int,
    subjects: Mapping[str, T],
    measure: Callable[[T], Sequence[float]],
    *,
    warm_up: bool = True,
) -> dict[str, list[float]]:
    """The medians of what `measure` says of each subject; a first round may warm up."""
    rows: dict[str, list[Sequence[float]]] = {name: [] for name in subjects}
    for _ in range(warm_up + rounds):
        for name, subject in subjects.items():
            rows[name].append(measure(subject))
    return {name: medians(measured[warm_up:]) for name, measured in rows.items()}


def medians(rows: Sequence[Sequence[float]]) -> list[float]:
    """The median of each column."""
    return [statistics.median(column) for column in zip(*rows, strict=True)]


@dataclass(frozen=True, slots=True)
class Column:
    """A measured column: where `less_is_better`, ratios to the better rival are shown."""

    title: str
    digits: int = 1
    less_is_better: bool = True


def counts(*titles: str) -> list[Column]:
    """Columns of whole numbers."""
    return [Column(title, digits=0) for title in titles]


def print_table(
    title: str, columns: Sequence[Column], results: Mapping[str, Sequence[float]]
) -> None:
    """Print figures, and for each row of meshlb the ratio to the better rival, column by column."""
    table = Table(title=title, title_justify="left")
    table.add_column("proxy")
    for column in columns:
        table.add_column(column.title, justify="right")
    for name, figures in results.items():
        table.add_row(name, *(f"{f:,.{c.digits}f}" for f, c in zip(figures, columns, strict=True)))
    rivals = [figures for name, figures in results.items() if not name.startswith("meshlb")]
    for name, figures in results.items():
        if not name.startswith("meshlb") or not rivals:
            continue
        ratios = []
        for index, column in enumerate(columns):
            best = (min if column.less_is_better else max)(rival[index] for rival in rivals)
            ratios.append(f"{figures[index] / best:.2f} ×" if best else "–")
        table.add_row(f"{name}, to better", *ratios)
    Console(width=110).print(table)
