"""The C code skips no option of a listener, a route or a pool in silence, at any depth.

Each option is either declared with `in_python`, or listed in `option_steps.py`.
"""

from collections.abc import Iterator, Mapping

import pytest

from meshlb.config import paths
from meshlb.config.schema import PoolSettings, Table
from meshlb.config.schema.declarations import HTTP, declaration_of, option_for
from meshlb.config.schema.pool import StickySettings
from meshlb.config.values.kinds import ValueKind
from tests.unit.proxy.fast_path.option_steps import OPTIONS, POOL_OPTIONS, Entry, Without


def differences(table: type[Table], listed: Mapping[str, Entry]) -> Iterator[str]:
    """Yield the options that should be listed and are not, and the reverse."""
    compiled = {
        name: paths.option(field)
        for name, field in table.model_fields.items()
        if not ((declared := declaration_of(field)) and declared.in_python)
    }
    yield from sorted(compiled.keys() ^ listed.keys())
    for name in sorted(compiled.keys() & listed.keys()):
        inner, entry = compiled[name], listed[name]
        if isinstance(inner, ValueKind) or inner in OPTIONS or entry is Without.EFFECT:
            continue
        below = entry if isinstance(entry, Mapping) else {}
        yield from (f"{name}.{each}" for each in differences(inner, below))


@pytest.mark.parametrize("table", OPTIONS)
def test_each_option_is_left_to_python_or_known_to_the_plans(table):
    found = [*differences(table, OPTIONS[table])]
    assert not found, (
        f"in tests/unit/proxy/fast_path/option_steps.py, list the steps of {found} of"
        f" {table.__name__}, or declare the option with `in_python=True` in meshlb/config/schema/;"
        " remove the entry of an option that is gone or is left to Python"
    )


def test_a_new_option_is_noticed_at_any_depth_unless_it_is_left_to_python():
    class LaterRule(StickySettings):
        part: int = 0
        slow: int | None = option_for(HTTP, in_python=True)

    class Later(PoolSettings):
        issuer: str | None = option_for(HTTP)
        sticky: tuple[LaterRule, ...] = option_for(HTTP, default=())

    noticed = {*differences(Later, POOL_OPTIONS)} - {*differences(PoolSettings, POOL_OPTIONS)}
    assert noticed == {"issuer", "sticky.part"}
