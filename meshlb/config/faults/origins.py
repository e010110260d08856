"""Makes faults and warnings name the included file that they are about, and the option path in it.

The checks see only the merged document, whose `routes[7]` may be `routes[0]` of an included file.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from meshlb.config.includes import IncludedFile
from meshlb.config.own_file import OwnFile

_ROUTE: Final = r"listener\[\d+\]\.routes\[\d+\]"
_SUBJECT: Final = re.compile(rf'{_ROUTE}|pool\.(?:"[^"]*"|[\w-]+)|')
"""The route or the pool with which a line begins, if any."""

Origins = Mapping[str, tuple[str, str]]
"""Maps the merged path of each included route or pool to (its file, its path in that file)."""


def origins_of(files: Iterable[IncludedFile]) -> Origins:
    """Return the origins of all that `files` have added."""
    return {
        merged: (str(file.path), option_path)
        for file in files
        for merged, option_path in file.origins.items()
    }


def with_file(line: str, origins: Origins) -> str:
    """Return a warning with the name of its file in front, if that is an included one."""
    file, moved = _relocate(line, origins)
    return f"{file}, {moved}" if file else moved


def with_files_and_lines(
    faults: list[str], text: str, own: OwnFile | None, files: Sequence[IncludedFile]
) -> list[str]:
    """Add its line to each fault, and its file unless that is the main file, `text`."""
    from meshlb.config.faults.lines import option_path_of, with_lines  # Needed only for a fault.

    origins = origins_of(files)
    by_file = dict[str, list[str]]()
    for fault in faults:
        is_own = own is not None and own.place_of(option_path_of(fault)) is not None
        name, moved = ("", fault) if is_own else _relocate(fault, origins)
        by_file.setdefault(name, []).append(moved)
    located = with_lines(by_file.get("", []), text, own)
    for file in files:
        located += in_file(file, by_file.get(str(file.path), []))
    return located


def in_file(file: IncludedFile, faults: list[str]) -> list[str]:
    """Add the name and the line to faults that begin with an option path in `file`."""
    if not faults:
        return []
    from meshlb.config.faults.lines import with_lines

    return [f"{file.path}, {fault}" for fault in with_lines(faults, file.text)]


def _relocate(line: str, origins: Origins) -> tuple[str, str]:
    """Return (the included file that a message is about or "", the message with local paths)."""
    subject = _SUBJECT.match(line)
    assert subject is not None
    file, option_path = origins.get(subject[0], ("", subject[0]))

    def other_route(match: re.Match[str]) -> str:
        its_file, its_option_path = origins.get(match[0], ("", match[0]))
        return (
            its_option_path
            if its_file == file
            else f"{its_option_path} of {its_file or 'the main file'}"
        )

    return file, option_path + re.sub(_ROUTE, other_route, line[subject.end() :])
