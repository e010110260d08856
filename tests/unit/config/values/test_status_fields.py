"""Header fields for some statuses alone."""

from pathlib import Path

import pytest

from meshlb.config.loader import parse
from tests.unit.config.samples import faults_of

FILE = """
[[listener]]
name = "web"
bind = "127.0.0.1:8080"
pool = "app"
headers = {{ set_on_status = {} }}
[pool.app]
backend = [{{ name = "s1", address = "127.0.0.1:9001" }}]
"""


def test_a_key_names_one_or_more_statuses() -> None:
    table = '{ 404 = { A = "1" }, "200 206 3xx" = { B = "2", C = "{client}" } }'
    (listener,) = parse(FILE.format(table), directory=Path()).listeners
    fields = listener.headers.set_on_status
    assert list(fields.for_status(404)) == [("A", "1")]
    assert (
        list(fields.for_status(308))
        == list(fields.for_status(206))
        == [("B", "2"), ("C", "{client}")]
    )
    assert list(fields.for_status(204)) == []


@pytest.mark.parametrize(
    ("table", "fault"),
    [
        ('{ "100" = {} }', '.100: expected statuses, such as "404", "5xx" or "200 206 3xx"'),
        ('{ "404 " = {} }', '."404 ": expected statuses'),
        ('{ 404 = { "Content-Length" = "1" } }', ".404: `Content-Length` is managed by the proxy"),
        ("{ 404 = 1 }", ".404: expected a table of header names and values"),
        ("1", " = 1: expected a table of statuses"),
    ],
)
def test_a_fault_names_the_entry(table, fault) -> None:
    faults = faults_of(FILE.format(table), Path())
    assert faults[0].startswith("listener[0].headers.set_on_status" + fault)
