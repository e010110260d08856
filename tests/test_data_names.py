"""The names that the last release shows to users, stores or sends are still there.

`data_names.txt` lists them, and `data_names.py` explains its rows. New names need no row until a
release. After a class is renamed or code has moved, correct the owner or the file of its rows.
"""

import gc
import hashlib
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import data_names
from tests.data_names import Row, Source

LIST = Path(__file__).with_name("data_names.txt")

CHECKSUM = "7317d004ce9b"
"""The checksum of the listed names, so that a search and replace cannot change them unnoticed."""

RECORDS = ("order", "worker", "fields", "members")


def listed_rows() -> list[Row]:
    lines = (line.split("\t") for line in LIST.read_text().splitlines())
    return [Row(kind, owner, tuple(names.split()), file) for kind, owner, names, file in lines]


def rows_in_source() -> Iterator[Row]:
    """Yield all that could match a listed row, however the code uses it now."""
    source = Source(data_names.ROOT)
    for file, cls in source.classes:
        yield Row("record", cls.name, data_names.declared_in(cls), file)
        yield Row("class", "*", (cls.name,), file)
    for file, literal in source.dicts:
        yield data_names.keys_row(file, literal)
    yield from data_names.program_rows(source)
    yield from data_names.call_rows(source)


def is_kept(listed: Row, names: tuple[str, ...]) -> bool:
    if listed.kind in ("order", "worker"):
        return names[: len(listed.names)] == listed.names
    return tuple(name for name in names if name in listed.names) == listed.names


def fault_of(listed: Row, found: dict[tuple[str, str], list[Row]]) -> str | None:
    """Return what has happened to the names of a row, or None if they are as listed."""
    kind = "record" if listed.kind in RECORDS else listed.kind
    candidates = found[kind, "*" if kind == "class" else listed.owner]
    in_same_file = [each for each in candidates if each.file == listed.file]
    if kind != "class":
        # Other files may use the same names, so look elsewhere only if this one has no candidate.
        candidates = in_same_file or candidates
    if any(is_kept(listed, each.names) for each in candidates):
        return None
    title = f"{listed.file}, {listed.kind} `{listed.owner}`: expected {' '.join(listed.names)}"
    if kind != "record":
        return title
    return f"{title}; found {' or '.join(' '.join(it.names) for it in candidates) or 'no class'}"


def test_no_released_name_is_gone_and_no_field_has_moved() -> None:
    found = defaultdict(list)
    gc.disable()  # Collections would take as long as the parsing.
    try:
        for row in rows_in_source():
            for owner in {row.owner, "*"}:
                found[row.kind, owner].append(row)
    finally:
        gc.enable()
    if faults := [fault for row in listed_rows() if (fault := fault_of(row, found))]:
        advice = (
            "Users, files or other releases depend on these names, so restore them and their order."
            " Add a field to a packed record at its end. If only the owner has another name now,"
            f" change the second column of tests/{LIST.name}; if the code has moved, the last."
            " If you have checked that a name never leaves the program, correct its row, and say"
            " why in the commit."
        )
        pytest.fail("\n".join((*faults, advice)), pytrace=False)


def test_no_name_was_replaced_in_the_list() -> None:
    names = sorted((row.kind, row.names) for row in listed_rows())
    checksum = hashlib.sha256(repr(names).encode()).hexdigest()[:12]
    assert checksum == CHECKSUM, (
        f"The names in tests/{LIST.name} have changed. If a search and replace did that, undo it"
        " there and in the source. If you have corrected the list on purpose, set CHECKSUM to"
        f" {checksum}."
    )
