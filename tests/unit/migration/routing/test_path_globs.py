"""What two patterns of routes both match."""

import pytest

from meshlb.migration.routing.path_globs import intersect


@pytest.mark.parametrize(
    ("one", "other", "both"),
    [
        ("*.c", "/a/*", {"/a/*.c"}),
        ("*.c", "*.d", set()),
        ("/a/*", "/a/b", {"/a/b"}),
        ("*b", "/a/b*", {"/a/b", "/a/b*b"}),
    ],
)
def test_the_intersection_of_two_patterns_is_computed(one: str, other: str, both: set[str]) -> None:
    assert intersect(one, other) == sorted(both)
