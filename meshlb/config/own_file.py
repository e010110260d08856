"""Merges a node's `own_file` into the configuration that all nodes of a cluster share.

Suppose the second listener of the shared file is `web`, and the own file lists only `web`, with
another `bind`. That value wins, and the listener keeps its other options. The merge records where
each value came from, so that an error names the right file and line.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from meshlb.config.paths import OptionPath, find, show

NAMED: Final = ("listener", "backend")
"""Lists of tables that are identified by their `name`."""

LAST_PART: Final = re.compile(r'(?:\.?[\w-]+|\.?"[^"]*"|\[\d+\])$')
"""Matches the last key or index of an option's path, such as `.bind` or `[1]`."""

ADDED_SEEDS: Final = "# some of the members at the time of joining"
"""The comment after a `join` list that a command has written, and not an operator."""

_added_seeds = re.compile(
    rf"(?m)^[^#\n]*[\]}}][ \t]*(?:{ADDED_SEEDS}|# some members of when it joined)"
)
"""Also finds the comment of builds before 0.2.0."""


class OwnFile(NamedTuple):
    """A node's own file, after it was merged into the shared configuration."""

    path: Path
    text: str
    origins: Mapping[str, str]
    """Maps merged paths to paths in this file: `{"listener[1].bind": "listener[0].bind"}`."""

    def place_of(self, shown: str) -> str | None:
        """Return this file's path for the merged option `shown`; None if it is not set here."""
        rest = ""
        while shown:
            if shown in self.origins:
                return self.origins[shown] + rest
            shorter = LAST_PART.sub("", shown)
            shown, rest = shorter, shown[len(shorter) :] + rest
        return None


def lay_over(common: dict[str, Any], own: Mapping[str, Any]) -> dict[str, str]:
    """Merge `own` into `common`, table by table; return the `origins` of an `OwnFile`.

    Listeners and backends are merged by `name`; any other list in `own` replaces the shared list.
    """
    origins: dict[str, str] = {}
    _merge(common, own, (), (), origins)
    return origins


def keep_common_seeds(common: Mapping[str, Any], own: Mapping[str, Any], own_text: str) -> None:
    """Append the shared seeds to the own `cluster.join`, if `meshlb join` wrote that list."""
    for (_, ours), (_, shared) in zip(
        find(own, "cluster.join"), find(common, "cluster.join"), strict=False
    ):
        if isinstance(ours, list) and isinstance(shared, list) and _added_seeds.search(own_text):
            ours.extend([seed for seed in shared if seed not in ours])


def _merge(
    under: dict[str, Any],
    over: Mapping[str, Any],
    option_path: OptionPath,
    stated_at: OptionPath,
    origins: dict[str, str],
) -> None:
    for key, value in over.items():
        below, here, there = under.get(key), (*option_path, key), (*stated_at, key)
        if isinstance(value, dict) and isinstance(below, dict):
            _merge(below, value, here, there, origins)
        elif key in NAMED and isinstance(value, list) and isinstance(below, list):
            _merge_named(below, value, here, there, origins)
        else:
            under[key] = value
            origins[show(here)] = show(there)


def _merge_named(
    under: list[Any],
    over: list[Any],
    option_path: OptionPath,
    stated_at: OptionPath,
    origins: dict[str, str],
) -> None:
    known = {str(each.get("name")): i for i, each in enumerate(under) if isinstance(each, dict)}
    for index, table in enumerate(over):
        found = known.get(str(table.get("name"))) if isinstance(table, dict) else None
        if found is None:
            origins[show((*option_path, len(under)))] = show(stated_at, index)
            under.append(table)
        else:
            _merge(under[found], table, (*option_path, found), (*stated_at, index), origins)
