"""A real validator accepts the manual's examples by the JSON Schema, and finds mistakes."""

import re
import tomllib
from pathlib import Path

import pytest
from jsonschema import Draft7Validator

from tests.unit.config.validator import SCHEMA, VALIDATOR

ROOT = Path(__file__).parents[3]


def test_the_schema_is_valid_and_explains_options() -> None:
    Draft7Validator.check_schema(SCHEMA)
    option = SCHEMA["definitions"]["Listener"]["properties"]["max_head"]
    assert "gets 431" in option["description"]
    assert 'Default: `"32KiB"`' in option["description"]


def test_every_example_of_the_manual_is_accepted() -> None:
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    blocks = [
        (page.name, tomllib.loads(text))
        for page in pages
        for text in re.findall(r"```toml\n(.*?)```", page.read_text(encoding="utf-8"), re.DOTALL)
        if "[[traffic]]" not in text  # A drill file has a schema of its own.
    ]
    files = [(name, each) for name, each in blocks if each.keys() & SCHEMA["properties"].keys()]
    assert len(files) > 20
    # An example may leave out what has been shown before.
    for _, each in files:
        if isinstance(each.get("listener"), dict):
            each["listener"] = [each["listener"]]
    faults = [(name, fault) for name, each in files for fault in VALIDATOR.iter_errors(each)]
    assert [(name, each.message) for name, each in faults if each.validator != "required"] == []


@pytest.mark.parametrize(
    ("text", "keyword"),
    [
        ("[nodes]", "additionalProperties"),
        ('[[listener]]\nname = "web"', "required"),
        ('pool.app.balance = "fastest"', "enum"),
        ('pool.app.connect_timeout = "5"', "pattern"),
        ("pool.app.connect_timeout = 5", "type"),
        ("pool.app.max_connections = -1", "minimum"),
    ],
)
def test_a_mistake_is_found(text: str, keyword: str) -> None:
    assert [each.validator for each in VALIDATOR.iter_errors(tomllib.loads(text))] == [keyword]


@pytest.mark.parametrize(
    ("text", "may_be_completed"),
    [
        ('cluster.name = "shop"', True),
        ("redis.sessions = true", True),
        ('listener = [{ name = "web" }]', True),
        ('pool.app.backend = [{ name = "s1" }]', True),
        ('pool.app.backend = [{ address = "a:1" }]', False),
        ('pool.app.sticky = [{ name = "sid" }]', False),
    ],
)
def test_an_option_may_be_left_to_the_own_file(text: str, may_be_completed: bool) -> None:
    assert not VALIDATOR.is_valid(tomllib.loads(text))
    assert VALIDATOR.is_valid(tomllib.loads(f'node.own_file = "a"\n{text}')) is may_be_completed
