"""Finds the tier of a test in `tiers.toml`, and the files that a run of some tiers must collect."""

import tomllib
from collections.abc import Iterator, Set
from pathlib import Path
from typing import Final

ENTRIES: Final[dict[str, list[str]]] = tomllib.loads(
    Path(__file__).with_suffix(".toml").read_text()
)
"""The entries of each tier."""

TIERS: Final = {entry: tier for tier, entries in ENTRIES.items() for entry in entries}
"""The tier of each entry."""

OF_TEST_STANDARD: Final = frozenset({"sample", "bookkeeping", "standard"})
"""The tiers of `make test-standard`, which CI runs for each submission."""


def file_of(node_id: str) -> str:
    return node_id.partition("::")[0]


def enclosing(node_id: str) -> Iterator[str]:
    """Yield a case of a test, the test, its class, its file and its folders, in this order."""
    yield node_id
    name = node_id.partition("[")[0]
    while name:
        yield name
        name = name.rpartition("::" if "::" in name else "/")[0]


def tier_of(node_id: str) -> str:
    """Return the tier of a folder, a file or a test below `tests`."""
    return next((TIERS[name] for name in enclosing(node_id) if name in TIERS), "standard")


def is_in_test_standard(node_id: str) -> bool:
    return tier_of(node_id) in OF_TEST_STANDARD


def may_contain(path: str, tiers: Set[str]) -> bool:
    """Return whether a folder or a file may contain a test of one of these tiers."""
    return tier_of(path) in tiers or any(
        path in enclosing(entry) for tier in tiers for entry in ENTRIES[tier]
    )
