"""A compiled node behaves like a plain one, whatever its configuration; see `make twins`."""

import asyncio
import re
import subprocess
from pathlib import Path
from typing import Annotated

import pytest

from meshlb.config.schema import PoolSettings, Table
from meshlb.config.values.kinds import FLAG, duration, text
from meshlb.native import is_installed
from tests.peers.harness.child import PYTHON, REPOSITORY
from tests.peers.harness.sanitizers import run_folder
from tests.peers.twins.compiled.comparison import (
    BATCH_CASES,
    COMPILED,
    SHARE_OF_C_MIN,
    comparison,
    sanitized,
)
from tests.peers.twins.compiled.configurations import (
    Document,
    draw_drafts,
    options,
    places,
    without_faults,
)
from tests.peers.twins.compiled.stage import Stage
from tests.peers.twins.twin import Program

needs_compiler = pytest.mark.skipif(
    not is_installed(), reason="there is no C compiler, or no Python.h"
)


async def compare(folder: Path, seeds: range, program: Program) -> None:
    async with comparison(folder, compiled=program) as both:
        for at in range(0, len(seeds), BATCH_CASES):
            found = await both.differences([*map(both.draw, seeds[at : at + BATCH_CASES])])
            assert len(found) == 0, "\n".join(map(str, found))
    print(both.totals)
    assert both.totals.share_of_c >= SHARE_OF_C_MIN, (
        f"expected C to carry most requests: {both.totals}"
    )


@needs_compiler
@pytest.mark.parametrize("seeds", [range(6), range(6, 32)], ids=["few", "more"])
def test_a_compiled_node_behaves_like_a_plain_one(tmp_path: Path, seeds: range) -> None:
    asyncio.run(compare(tmp_path / "twins", seeds, COMPILED))


@needs_compiler
def test_the_command_replays_a_seed() -> None:
    argv = [PYTHON, "-m", "tests.peers.twins.compiled", "--seed", "1", "--patience", "60"]
    output = subprocess.check_output(argv, cwd=REPOSITORY, text=True)
    assert "1 configurations, 0 differences" in output


@needs_compiler
def test_it_does_so_under_address_sanitizer(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    program = sanitized(run_folder(tmp_path_factory))
    asyncio.run(compare(tmp_path / "twins", range(32, 112), program))


def test_a_new_option_is_drawn_or_else_fails_the_test() -> None:
    class WithPlainOptions(Table):
        is_new: Annotated[bool, FLAG] = False
        grace: Annotated[float, duration("1s", "1h")] = 1.0

    class WithText(Table):
        motto: Annotated[str, text(".+", "a motto")] = ""

    assert options({"pool": PoolSettings})["pool.protocol"] == ["h2"]
    assert options({"new": WithPlainOptions}) == {"new.is_new": [True], "new.grace": ["1h"]}
    with pytest.raises(AssertionError, match=r"expected values for new\.motto"):
        options({"new": WithText})


def options_in(document: Document) -> set[str]:
    return {re.sub(r"\.(\d+|case-\w+)", "", ".".join(map(str, each))) for each in places(document)}


def test_each_option_is_in_a_configuration_that_the_loader_accepts(tmp_path: Path) -> None:
    folder, unseen = Stage(tmp_path).folder / "node", set(options())
    folder.mkdir()
    for seed in range(2_000):
        draft, _ = draw_drafts(seed)
        if unseen & options_in(draft):  # Asking the loader takes most of the time.
            unseen -= options_in(without_faults(draft, folder))
        if not unseen:
            break
    assert unseen == set()
