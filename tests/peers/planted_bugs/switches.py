"""One byte for each function, in a file that the tests share with a node and its workers.

`program.py` copies this module into its copy of meshlb, so it imports nothing of the tests.
"""

import mmap
import os

VARIABLE = "MESHLB_TEST_SWITCHES"
SWITCHES_MAX = 1 << 16

OFF, WATCHED, RAISE_ONCE, RAISE_ALWAYS, HAS_RAISED = range(5)
"""A call turns `WATCHED` and `RAISE_ONCE` off. `HAS_RAISED` is a value of the last byte."""


class PlantedBugError(Exception):
    """An exception that no handler of expected errors knows."""


def open_switches(path: str) -> mmap.mmap:
    with open(path, "a+b") as file:
        file.truncate(SWITCHES_MAX)
        return mmap.mmap(file.fileno(), SWITCHES_MAX)


SWITCHES = open_switches(os.environ[VARIABLE]) if VARIABLE in os.environ else bytes(SWITCHES_MAX)


def obey_switch(number: int) -> None:
    state = SWITCHES[number]
    if state in (WATCHED, RAISE_ONCE):
        SWITCHES[number] = OFF
    if state in (RAISE_ONCE, RAISE_ALWAYS):
        SWITCHES[-1] = HAS_RAISED
        raise PlantedBugError(f"switch {number}.")
