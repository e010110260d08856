"""What the loader accepts as the `split` of a route."""

from pathlib import Path

import pytest

from meshlb.config.changes import differences
from meshlb.config.loader import parse
from meshlb.config.schema import Settings
from meshlb.config.values.pool_weights import POOLS_MAX, split_name
from meshlb.errors import ConfigError

POOLS = {
    "stable": '{ by = "cookie" }, { by = "header", name = "X-Key" }',
    "canary": '{ by = "cookie", name = "MESHLB", ttl = "1h" }, { by = "header", name = "x-key" }',
    "other": '{ by = "source-ip" }',
}
TOO_MANY = ", ".join(f"p{number} = 1" for number in range(POOLS_MAX + 1))


def load(route: str) -> Settings:
    text = f'[[listener]]\nname = "web"\nbind = "127.0.0.1:80"\n[[listener.routes]]\n{route}\n'
    for name, rules in POOLS.items():
        text += f'[pool.{name}]\nsticky = [{rules}]\ndiscover = "dns:{name}.test:80"\n'
    return parse(text, directory=Path())


def test_a_split_takes_the_place_of_a_pool() -> None:
    settings = load(
        'split = { stable = 1, canary = 0 }\npath = "/a"\nstrip_prefix = "/a"\nfiles = "."\n'
        "limit = { requests = 1 }"
    )
    assert settings.listeners[0].pools == ("stable", "canary")
    assert list(settings.splits) == ["canary+stable"]


@pytest.mark.parametrize(
    ("route", "fault"),
    [
        ("split = { stable = 1 }", "split.*expected a table of 2 to 8 pools"),
        (f"split = {{ {TOO_MANY} }}", "split.*expected a table of 2 to 8 pools"),
        ('split = ["stable", "canary"]', "split.*expected a table"),
        ("split = { stable = 0, canary = 0 }", "not all of them 0"),
        ("split = { stable = 1, canary = -1 }", "split.canary: expected a whole number"),
        ("split = { stable = 1, canary = 0.5 }", "split.canary: expected a whole number"),
        ("split = { stable = 1, canary = true }", "split.canary: expected a whole number"),
        ("split = { stable = 1001, canary = 1 }", "split.stable: expected a whole number"),
        ("split = { stable = 1, canry = 1 }", 'split.canry: .*did you mean "canary"'),
        ("split = { stable = 1, other = 1 }", "split.other: expected the same `sticky` rules"),
        ('split = { stable = 1, canary = 1 }\npool = "other"', "found `pool` and `split`"),
    ],
)
def test_a_faulty_split_is_refused(route: str, fault: str) -> None:
    with pytest.raises(ConfigError, match=fault):
        load(route)


def test_a_reload_shows_the_weights_that_change() -> None:
    old, new = (load(f"split = {{ stable = 9, canary = {weight} }}") for weight in (1, 9))
    assert [each.description for each in differences(old, new)] == [
        "stable=9 canary=1 → stable=9 canary=9"
    ]


def test_long_names_of_pools_give_short_and_different_names_of_splits() -> None:
    names = {split_name(["a" * 63, "a" * 62 + end]) for end in "bc"}
    assert [len(name) for name in names] == [63, 63]
