"""A small sample of `make bugs`."""

from contextlib import ExitStack
from itertools import islice
from pathlib import Path

import pytest

from tests.peers.harness.network import Network
from tests.peers.planted_bugs.fatal import fatal_part
from tests.peers.planted_bugs.program import Frame, Program
from tests.peers.planted_bugs.trials import Trials, drawn

SEED, FUNCTIONS = 0, 3


@pytest.mark.plants_bug
def test_a_function_that_raises_in_a_busy_node_is_reported_and_does_no_harm(tmp_path: Path) -> None:
    with ExitStack() as stack:
        stack.enter_context(Network())  # Without privileges, this skips before the copy is made.
        trials = Trials(tmp_path / "site", Program(tmp_path / "program"), stack)
        tried = map(trials.plant, drawn(trials.record(), SEED)[: 3 * FUNCTIONS])
        results = list(islice((each for each in tried if each.raised), FUNCTIONS))
    assert [line for each in results if each.harms for line in each.lines()] == []
    assert len(results) == FUNCTIONS


@pytest.mark.parametrize(
    ("calls", "part"),
    [
        ("net/reactor.py:run net/deadlines.py:expire", "reactor"),
        ("net/reactor.py:run net/reactor.py:_handle net/pipe.py:abort", ""),
        ("net/alarms.py:run net/alarms.py:ring node/upkeep.py:step", ""),
        ("node/upkeep.py:run net/reactor.py:register", ""),
        ("cluster/member_loop.py:run_round wire/codec.py:encode", "member loop"),
        ("node/upkeep.py:run cluster/member_loop.py:wake", ""),
        ("store/pins/lmdb_pins.py:commit store/journal.py:append", "commit of a store"),
        ("node/serving.py:commit", ""),
    ],
)
def test_only_the_fatal_list_allows_an_exit(calls: str, part: str) -> None:
    frames = [Frame(file, 1, name) for file, name in (it.split(":") for it in calls.split())]
    assert fatal_part(frames, is_fatal_error=False) == part
