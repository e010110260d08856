"""The compiled part copies: numbers and texts that decide something are stated in Python alone."""

import re
from graphlib import TopologicalSorter
from pathlib import Path

import meshlb

ROOT = Path(meshlb.__file__).parent
FILES = sorted((ROOT / "proxy" / "native").rglob("*.[ch]"))
DECIDING = [path for path in FILES if not path.stem.endswith("syntax")]
"""The others read and write a protocol, whose numbers and words its specification fixes."""
NUMBERS_MAX = 99
"""Smaller ones count and index."""

MS_PER_S = "1000"

SLOTS_MAX = 60
"""One page of them. Each ties the C code to the inside of a Python class."""


def code_of(paths: list[Path]) -> str:
    """Return their text without comments and includes."""
    text = ";\n".join(path.read_text() for path in paths)
    return re.sub(r"/\*.*?\*/|#include \S+", "", text, flags=re.DOTALL)


def test_the_c_code_takes_its_limits_and_objects_from_python() -> None:
    asked = re.findall(r'LIMIT\(\w+, (\w+), "([\w.]+)"\)', code_of(FILES))
    asked += re.findall(r'OBJECT\((\w+), "([\w.]+)"\)', code_of(FILES))
    assert len(asked) > 10
    for name, module in asked:
        stating = ROOT.joinpath(*module.split(".")).with_suffix(".py").read_text()
        assert re.search(rf"^(?:class |def |(?:\w+, )*){name}\b", stating, re.MULTILINE)
    code = re.sub(r"^#define.*$", "", code_of(DECIDING), flags=re.MULTILINE)
    numbers = set(re.findall(r"(?<![\w.\"])\d+(?![\w.\"])", re.sub(r'"[^"\n]*"', '""', code)))
    assert {each for each in numbers if int(each) > NUMBERS_MAX} <= {MS_PER_S}


def test_the_c_code_has_no_hard_coded_protocol_strings() -> None:
    texts = re.findall(
        r'\b(?:APPEND|NAMED|BEGINS|strcmp|memmem)\([^;]*?"([^"\n]*)"', code_of(DECIDING)
    )
    assert texts
    assert [text for text in texts if re.search(r"[A-Za-z]{2}", text)] == []


def test_the_c_code_knows_one_page_of_slots_and_uses_each() -> None:
    code = code_of(FILES)
    slots = set(re.findall(r"\bSLOT\((\w+), (\w+),", code))
    assert 0 < len(slots) <= SLOTS_MAX
    used = re.findall(r"(?:GET|SET|NUMBER|INTEGER)\(\s*(\w+),\s*(\w+),", code)
    assert slots - set(used) == set()


def test_the_c_code_uses_numbers_in_slots_as_their_types_say() -> None:
    code = code_of(FILES)
    for owner, name, kind in re.findall(r"\bSLOT\((\w+), (\w+), (.+)\)", code):
        used = re.findall(rf"(NUMBER|INTEGER)\(\s*{owner},\s*{name},", code)
        assert set(used) <= {{"float": "NUMBER", "int": "INTEGER"}.get(kind)}, (owner, name)


def includes_of(path: Path) -> list[Path]:
    names = re.findall(r'^#include "(.+)"', path.read_text(), re.MULTILINE)
    return [(path.parent / name).resolve() for name in names]


def test_each_c_file_includes_its_header_first_so_that_the_header_compiles_alone() -> None:
    for path in FILES:
        if path.suffix == ".c" and path.name != "module.c":
            assert includes_of(path)[0] == path.resolve().with_suffix(".h")


def test_no_c_files_include_each_other_in_a_circle() -> None:
    order: TopologicalSorter[Path] = TopologicalSorter()
    for path in FILES:
        header = path.resolve().with_suffix(".h")
        order.add(header, *set(includes_of(path)) - {header})
    order.prepare()  # It raises an error that names the circle.
