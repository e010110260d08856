"""Runs the checks of all cells at once, at a cluster of two nodes and at a single node."""

import asyncio
import re
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from tests.descriptors import allow_descriptors
from tests.fakes.certificates import Authority
from tests.peers.harness.child import REPOSITORY, end_successors, wait_until
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import upgraded
from tests.peers.protocols import checks
from tests.peers.protocols.cell import Cell, Story, lines
from tests.peers.protocols.clients import COLUMNS, SERVER_NAME, Redis
from tests.peers.protocols.table import ROWS

IMPORT_LINE = re.compile(r"import '([\w.]+)' #")


def reload(node: Node) -> None:
    """Change every pool, so that the node cannot keep what it has built."""
    text = node.config.read_text()
    node.config.write_text(text.replace('connect_timeout = "1m"', 'connect_timeout = "59s"'))
    status, answer = node.ask("/v1/reload", method="POST", body={})
    assert status == 200, answer


def upgrade(node: Node) -> None:
    asyncio.run(upgraded(node))
    wait_until(lambda: not node.status()["upgrade"]["taking_over"], "all clients are taken over")


@dataclass(frozen=True)
class Variant:
    """How the nodes run, and what happens to those with clients in the middle of each check."""

    is_compiled: bool
    workers: int
    changes: Sequence[Callable[[Node], None]]
    lists_imports: bool = False
    """Whether the nodes load their own modules, and log each; see `imports_after_start`."""

    def __str__(self) -> str:
        words = ["compiled" if self.is_compiled else "plain", *["workers"] * bool(self.workers)]
        return "-".join([*words, *(change.__name__ for change in self.changes)])


def run_cells(variant: Variant, folder: Path, only: str = "") -> dict[str, str]:
    """Return the failure of each cell whose name matches `only`; it is empty if the cell works."""
    allow_descriptors()
    with ExitStack() as stack:
        stack.callback(end_successors, folder)
        stories, groups = _make_cells(folder, only, stack)
        failures = {cell.name: "" for cell in stories}
        _advance(stories, failures)
        meshes = [_start(cells, size, variant, folder, stack) for size, cells in groups.items()]
        _advance(stories, failures)
        with ThreadPoolExecutor() as threads:
            for change in variant.changes:
                list(threads.map(change, [mesh.nodes[0] for mesh in meshes]))
        while stories:
            _advance(stories, failures)
        for node in (node for mesh in meshes for node in mesh.nodes):
            _, mark, rest = node.output().partition("Traceback")
            assert not mark, f"{node.name} had an internal error: {rest[:4000]}"
        return failures


def _make_cells(
    folder: Path, only: str, stack: ExitStack
) -> tuple[dict[Cell, Story], dict[int, list[Cell]]]:
    """Return the check of each cell, and the cells by the size of their cluster."""
    tls = Authority(folder).sign(SERVER_NAME).server_context()
    stories, groups = {}, {}
    for row in ROWS:
        for kind in COLUMNS:
            name = f"{row.check.__name__}-{kind.__name__}".lower().replace("_", "-")
            if kind not in row.reasons and re.search(only, name):
                cell = Cell(name, kind, folder, tls)
                stack.callback(cell.close)
                stories[cell] = row.check(cell)
                groups.setdefault(1 if kind in row.apart else 2, []).append(cell)
    return stories, groups


def _start(cells: list[Cell], size: int, variant: Variant, folder: Path, stack: ExitStack) -> Mesh:
    plan = Plan(
        tables=lambda node: "".join(it.tables(node) for it in cells if it.kind is not Redis),
        redis="".join(lines(it.options | it.guards) for it in cells if it.kind is Redis),
        redis_port=free_port(),
        secret=new_secret(),
        workers=variant.workers,
        shutdown_timeout="20s",
        # On a busy machine, a node that counts as sick would close its Redis clients.
        in_cluster='on_sickness = "report"',
    )
    mesh = Mesh(folder / f"cluster-of-{size}", plan, size=size)
    for cell in cells:
        cell.mesh = mesh
    for node in mesh.nodes:
        if not variant.is_compiled:
            node.set_environment(MESHLB_NATIVE="0")
        if variant.lists_imports:
            node.set_environment(PYTHONVERBOSE="1", PYTHONPATH=str(REPOSITORY))
        stack.callback(node.kill)
    mesh.start_voting()
    checks.expect("compiled", mesh.nodes[0].status()["compiled"], variant.is_compiled)
    for node in mesh.nodes:
        (node.folder / "log-at-start").write_text(node.output())
    return mesh


def imports_after_start(folder: Path) -> set[str]:
    """Return the modules that the nodes of `run_cells` or their children loaded once ready."""
    late = set()
    for copy in folder.glob("*/*/log-at-start"):
        at_start = copy.read_text()
        assert IMPORT_LINE.search(at_start), "the node does not log its imports"
        late.update(IMPORT_LINE.findall(copy.with_name("log").read_text()[len(at_start) :]))
    return late


def _advance(stories: dict[Cell, Story], failures: dict[str, str]) -> None:
    """Run all checks up to their next `yield`, and then the steps that they ask for, once each."""
    steps = set()

    def advance(cell: Cell) -> None:
        try:
            if step := next(stories[cell]):
                steps.add((step, cell.mesh))
        except Exception as error:
            if not isinstance(error, StopIteration):
                frames = traceback.extract_tb(error.__traceback__)
                numbers = [each.lineno for each in frames if each.filename == checks.__file__]
                failures[cell.name] = f"checks.py:{numbers[0]}: {error!r}"
            del stories[cell]
            cell.clients.close()

    with ThreadPoolExecutor(len(failures)) as threads:
        list(threads.map(advance, list(stories)))
    for step, mesh in steps:
        step(mesh)
