"""Makes errors (faults) and warnings name the included file and the option that they are about.

The checks see only the merged document, whose `routes[7]` may be `routes[0]` of an included file.
"""

__lazy_modules__ = ["meshlb.config.faults.lines"]

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from meshlb.config.faults.lines import option_path_of, with_lines
from meshlb.config.includes import IncludedFile
from meshlb.config.own_file import OwnFile

_ROUTE: Final = r"listener\[\d+\]\.routes\[\d+\]"
_LEADING_ROUTE_OR_POOL: Final = re.compile(rf'{_ROUTE}|pool\.(?:"[^"]*"|[\w-]+)|')
"""Matches the path of the route or pool with which a message begins, or else the empty string."""

Origins = Mapping[str, tuple[str, str]]
"""Maps the merged path of each included route or pool to (its file, its path in that file)."""


def origins_of(files: Iterable[IncludedFile]) -> Origins:
    """Return the origin of each route and pool that `files` have added."""
    return {
        merged_path: (str(file.path), option_path)
        for file in files
        for merged_path, option_path in file.origins.items()
    }


def with_file(warning: str, origins: Origins) -> str:
    """Return a warning with the name of its file in front, if that is an included one."""
    file, translated = _relocate(warning, origins)
    return f"{file}, {translated}" if file else translated


def with_files_and_lines(
    faults: list[str], text: str, own: OwnFile | None, files: Sequence[IncludedFile]
) -> list[str]:
    """Add its line number to each fault, and its file's name unless that is the main file.

    `text` is the content of the main file, `own` is the node's `own_file`, whose options override
    those of the main file, and `files` are the included files.
    """
    origins = origins_of(files)
    # The key "" collects the faults of the main file and of the own file.
    by_file = dict[str, list[str]]()
    for fault in faults:
        is_in_own_file = own is not None and own.place_of(option_path_of(fault)) is not None
        file_name, translated = ("", fault) if is_in_own_file else _relocate(fault, origins)
        by_file.setdefault(file_name, []).append(translated)
    located = with_lines(by_file.get("", []), text, own)
    for file in files:
        located += in_file(file, by_file.get(str(file.path), []))
    return located


def in_file(file: IncludedFile, faults: list[str]) -> list[str]:
    """Add the name and the line to faults that begin with an option path in `file`."""
    if not faults:
        return []
    return [f"{file.path}, {fault}" for fault in with_lines(faults, file.text)]


def _relocate(message: str, origins: Origins) -> tuple[str, str]:
    """Translate the option paths in a message from the merged document to the files.

    Return the included file that the message is about ("" for the main file), and the new message.
    """
    leading_path = _LEADING_ROUTE_OR_POOL.match(message)
    assert leading_path is not None
    file, option_path = origins.get(leading_path[0], ("", leading_path[0]))

    # A message may name a second route, such as one that shadows the first.
    def other_route(match: re.Match[str]) -> str:
        route_file, route_path = origins.get(match[0], ("", match[0]))
        return (
            route_path if route_file == file else f"{route_path} of {route_file or 'the main file'}"
        )

    return file, option_path + re.sub(_ROUTE, other_route, message[leading_path.end() :])
