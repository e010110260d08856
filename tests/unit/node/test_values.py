import pytest

from meshlb.config.schema.node import NodeSettings
from meshlb.node.values import flush_policy_of


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        ({"data_dir": "/state"}, "always"),
        ({"data_dir": "/state", "flush": "second"}, "second"),
        ({}, None),
    ],
)
def test_values_are_flushed_before_they_are_confirmed_where_a_restart_finds_them(
    table: dict[str, str], expected: str | None
) -> None:
    assert flush_policy_of(NodeSettings.model_validate(table)) == expected
