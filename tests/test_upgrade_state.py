"""`tests/upgrade-state.toml` says of all state what an upgrade does with it, and what ends it."""

import ast
import inspect
import pkgutil
import re
import tomllib
from collections import Counter
from pathlib import Path

import pytest

from meshlb.node.upgrade.handoff import NodeState
from tests.fakes import data_dir
from tests.kept_tables import PACKAGE, is_end, tables

LIST = tomllib.loads((Path(__file__).parent / "upgrade-state.toml").read_text())
ENDS = LIST.pop("ends")
FATES = ("handed_over", "stored", "rebuilt", "lost")


def attributes_of(name: str) -> set[str]:
    """Return the fields that a class declares, and the attributes that its methods set."""
    (definition,) = ast.parse(inspect.getsource(pkgutil.resolve_name(f"meshlb.{name}"))).body
    declared = {node.target.id for node in definition.body if isinstance(node, ast.AnnAssign)}
    return declared | {
        node.attr
        for node in ast.walk(definition)
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if isinstance(node.value, ast.Name) and node.value.id == "self"
    }


@pytest.mark.parametrize("name", LIST)
def test_each_attribute_has_exactly_one_fate_in_an_upgrade(name: str) -> None:
    table = LIST[name]
    assert table.keys() <= {*FATES, "parts"}
    listed = Counter(each for key in table for each in table[key])
    unlisted = sorted(attributes_of(name) - listed.keys())
    assert unlisted == [], (
        f"say in tests/upgrade-state.toml what an upgrade does with these of {name}"
    )
    assert listed == Counter(attributes_of(name))


def test_each_part_has_its_own_table() -> None:
    parts = {part for table in LIST.values() for part in table.get("parts", {}).values()}
    assert sorted(parts - LIST.keys()) == []


def test_the_list_names_each_field_of_the_state_that_is_handed_over() -> None:
    text = (Path(__file__).parent / "upgrade-state.toml").read_text()
    assert [field for field in NodeState._fields if f"NodeState.{field}" not in text] == []


def test_each_table_in_memory_has_something_that_removes_its_entries() -> None:
    listed = {
        (owner, name): end for owner, own in ENDS["memory"].items() for name, end in own.items()
    }
    endless = [
        f"{owner} {name}"
        for owner, own in tables().items()
        for name, removers in own.items()
        if not removers and not is_end(listed.pop((owner, name), "?"), name)
    ]
    assert endless == [], "remove their entries, or list them in ends.memory of upgrade-state.toml"
    assert [*listed] == [], "these are gone or have a remover; delete them from ends.memory"


def test_each_file_in_the_data_dir_has_an_end() -> None:
    groups = [value for value in vars(data_dir).values() if isinstance(value, tuple)]
    listed = [name for names in ENDS["disk"].values() for name in names]
    assert sorted(listed) == sorted(name for group in groups for name in group)


def test_each_setting_of_operators_and_each_own_value_has_an_end() -> None:
    """A new setting also needs its subject in `AppliedOverrides`, or it ends after a week."""
    named = re.compile(r'(?:= Setting\(\s*|OWN_KEYS \+ b)"([^"]+?) ?"')
    found = {name for path in PACKAGE.rglob("*.py") for name in named.findall(path.read_text())}
    others = {"members", "voters", "pins", "values", "secrets", "removed secrets"}
    others |= {"backend states", "blocks"}
    assert found == ENDS["cluster"].keys() - others
