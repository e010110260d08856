"""The gate's verdict, its files and its clock; none of these tests starts a node."""

import sysconfig
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest

from tests.gate.__main__ import read_allowed, report
from tests.gate.cluster import instructions_in
from tests.gate.lockstep import Lockstep, build_library
from tests.gate.rows import ROWS
from tests.gate.verdict import RISES, Figures, allowed_percents, compare, parse_rises
from tests.peers.harness.child import PYTHON, Child
from tests.peers.harness.history import LATEST_RELEASE

RISE = '[[rise]]\nsince = "0.5.0"\nrow = "request"\npercent = 3\nreason = "A new check."\n'
TOLERANCES = {"request": 2.0, "message": 2.0}

SLEEPER = """
import os, select, threading, time
print(os.urandom(8).hex(), hash("a"))
began_at, rung = time.monotonic(), threading.Event()
time.sleep(1000)
select.epoll().poll(200)
threading.Timer(30, rung.set).start()
rung.wait(60)
print(round(time.monotonic() - began_at), flush=True)
while True:
    time.sleep(10)
"""


@pytest.mark.parametrize(
    ("requests", "exit_code"),
    [([50], 0), ([102], 0), ([150, 100], 0), ([103, 103, 101], 0), ([103, 103, 103], 1)],
)
def test_a_row_fails_only_if_three_counts_are_too_high(requests: list[int], exit_code: int) -> None:
    counted = []

    def count(rows: Sequence[str], number: int) -> tuple[Figures, Figures]:
        counted.append(rows)
        return {"request": 100, "message": 10}, {"request": requests[number - 1], "message": 10}

    assert report(compare(count, TOLERANCES), "old", "new") == exit_code
    assert counted == [["request", "message"]] + [["request"]] * (len(requests) - 1)


def test_rises_add_up_only_for_their_row_and_their_release() -> None:
    rises = parse_rises(RISE * 2)
    assert allowed_percents(TOLERANCES, rises, since="0.5.0") == {"request": 8, "message": 2}
    assert allowed_percents(TOLERANCES, rises, since="0.5.1") == TOLERANCES


@pytest.mark.parametrize(
    ("right", "wrong", "error"),
    [
        ("A new check.", " ", "reason"),
        ('since = "0.5.0"', "", "since"),
        ("3", "inf", "percent"),
        ("request", "requests", "got requests"),
    ],
)
def test_a_malformed_rise_is_refused(right: str, wrong: str, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        allowed_percents(TOLERANCES, parse_rises(RISE.replace(right, wrong)), since="0.5.0")


def test_the_committed_rises_are_since_the_latest_release() -> None:
    assert read_allowed(since=LATEST_RELEASE).keys() == ROWS.keys()
    ended = [rise for rise in parse_rises(RISES.read_text()) if rise.since != LATEST_RELEASE]
    assert not ended, f"delete the entries of {RISES.name} that are not since {LATEST_RELEASE}"


def test_only_a_complete_profile_has_a_total() -> None:
    profile = "events: Ir\nsummary: 1240\n\nfn=(1) take_event\n0 1234\n\ntotals: 1234\n"
    assert instructions_in(profile) == 1234
    with pytest.raises(ValueError, match="totals"):
        instructions_in(profile[:-2])


@pytest.mark.skipif(
    not sysconfig.get_config_var("HAVE_GETRANDOM"),
    reason="this Python asks the kernel for random bytes itself, so they cannot be seeded",
)
def test_a_process_in_lockstep_follows_the_virtual_clock_and_the_seed(tmp_path: Path) -> None:
    library, drawn = build_library(tmp_path), []
    for number, seed in enumerate((1, 1, 2)):
        child = Child("sleeper", [PYTHON, "-Sc", SLEEPER], tmp_path / f"log-{number}")
        with closing(Lockstep(tmp_path, library, seed=seed)) as lockstep:
            lockstep.start(child)
            lockstep.run(1235)
            lockstep.wake_ups.clear()
            lockstep.run(600)
        numbers, virtual_s = child.output().splitlines()
        assert (virtual_s, lockstep.wake_ups) == ("1230", {child.pid: 60})
        drawn.append(numbers)
    assert drawn[0] == drawn[1] != drawn[2]
