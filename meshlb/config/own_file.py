"""Merges a node's `own_file` into the configuration that all nodes of a cluster share.

The `own_file` holds the options that differ from node to node. Suppose the second listener of the
shared file is `web`, and the own file lists only `web`, with another `bind`. That value wins, and
the listener keeps its other options. The merge records where each value came from, so that an error
names the right file and line.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from meshlb.config.paths import OptionPath, find, show

LISTS_MERGED_BY_NAME: Final = ("listener", "backend")
"""The keys of the lists whose tables are matched by their `name` in a merge."""

LAST_PART: Final = re.compile(r'(?:\.?[\w-]+|\.?"[^"]*"|\[\d+\])$')
"""Matches the last key or index of an option's path, such as `.bind` or `[1]`."""

GENERATED_SEEDS_COMMENT: Final = "# some of the members at the time of joining"
"""The comment after a `join` list that a command has written, and not an operator."""

_generated_seeds_line = re.compile(
    rf"(?m)^[^#\n]*[\]}}][ \t]*(?:{GENERATED_SEEDS_COMMENT}|# some members of when it joined)"
)
"""Matches a line in which `GENERATED_SEEDS_COMMENT` follows the end of a list or inline table.

It also accepts the wording that builds before 0.2.0 wrote.
"""


class OwnFile(NamedTuple):
    """A node's own file, after it was merged into the shared configuration."""

    path: Path
    text: str
    origins: Mapping[str, str]
    """Maps merged paths to paths in this file: `{"listener[1].bind": "listener[0].bind"}`."""

    def place_of(self, merged_path: str) -> str | None:
        """Translate an option's merged path to its path in this file; None if it is not here."""
        # `origins` may list only a table that contains the option. So shorten the path until it is
        # listed, and append the removed parts to the result.
        suffix = ""
        while merged_path:
            if merged_path in self.origins:
                return self.origins[merged_path] + suffix
            shorter = LAST_PART.sub("", merged_path)
            suffix = merged_path[len(shorter) :] + suffix
            merged_path = shorter
        return None


def merge_own_document(common: dict[str, Any], own: Mapping[str, Any]) -> dict[str, str]:
    """Merge `own` into `common`, table by table; return the `origins` of an `OwnFile`.

    Listeners and backends are merged by `name`; any other list in `own` replaces the shared list.
    """
    origins: dict[str, str] = {}
    _merge(common, own, (), (), origins)
    return origins


def keep_common_seeds(common: Mapping[str, Any], own: Mapping[str, Any], own_text: str) -> None:
    """Append the shared seeds to the own file's `cluster.join`, if a command wrote that list.

    Seeds are the members that a node contacts in order to join. A list that an operator has written
    replaces the shared one instead.
    """
    # The loop runs once if both documents have the option, and otherwise not at all.
    for (_, own_seeds), (_, shared_seeds) in zip(
        find(own, "cluster.join"), find(common, "cluster.join"), strict=False
    ):
        if (
            isinstance(own_seeds, list)
            and isinstance(shared_seeds, list)
            and _generated_seeds_line.search(own_text)
        ):
            own_seeds.extend([seed for seed in shared_seeds if seed not in own_seeds])


def _merge(
    base: dict[str, Any],
    overrides: Mapping[str, Any],
    option_path: OptionPath,
    own_path: OptionPath,
    origins: dict[str, str],
) -> None:
    """Merge the own file's table `overrides` into the shared table `base`; fill in `origins`.

    `option_path` is the table's path in the merged document, and `own_path` its path in the own
    file.
    """
    for key, value in overrides.items():
        base_value = base.get(key)
        merged_key_path = (*option_path, key)
        own_key_path = (*own_path, key)
        if isinstance(value, dict) and isinstance(base_value, dict):
            _merge(base_value, value, merged_key_path, own_key_path, origins)
        elif (
            key in LISTS_MERGED_BY_NAME and isinstance(value, list) and isinstance(base_value, list)
        ):
            _merge_named(base_value, value, merged_key_path, own_key_path, origins)
        else:
            base[key] = value
            origins[show(merged_key_path)] = show(own_key_path)


def _merge_named(
    base: list[Any],
    overrides: list[Any],
    option_path: OptionPath,
    own_path: OptionPath,
    origins: dict[str, str],
) -> None:
    """Merge two lists of tables by `name`; a table with a new name is appended."""
    index_by_name = {
        str(item.get("name")): i for i, item in enumerate(base) if isinstance(item, dict)
    }
    for index, table in enumerate(overrides):
        base_index = index_by_name.get(str(table.get("name"))) if isinstance(table, dict) else None
        if base_index is None:
            origins[show((*option_path, len(base)))] = show(own_path, index)
            base.append(table)
        else:
            _merge(base[base_index], table, (*option_path, base_index), (*own_path, index), origins)
