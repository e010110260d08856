"""A node takes the same names of a push for included files that it would find on its disk."""

import pytest

from meshlb.config.values.include_patterns import is_pushed, matches, patterns_in


@pytest.mark.parametrize("name", ["a/../x.toml", "a//x.toml", "a/.b/x.toml", "a/b/c/x.toml"])
def test_a_star_takes_exactly_one_visible_name(name: str) -> None:
    assert matches("a/*/x.toml", "a/b/x.toml")
    assert not matches("a/*/x.toml", name)


def test_only_relative_paths_within_the_folder_are_pushed() -> None:
    stated = ["./a/*.toml", "/etc/a/*.toml", "a/../../b.toml", "..b.toml", 1]
    assert [*filter(is_pushed, patterns_in({"include": stated}))] == ["a/*.toml", "..b.toml"]
