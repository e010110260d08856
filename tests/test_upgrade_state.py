"""`tests/upgrade-state.toml` says of each piece of a node's state what an upgrade does with it."""

import ast
import inspect
import pkgutil
import tomllib
from collections import Counter
from pathlib import Path

import pytest

from meshlb.node.upgrade.handoff import NodeState

LIST = tomllib.loads((Path(__file__).parent / "upgrade-state.toml").read_text())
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
