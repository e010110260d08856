"""Which site a host has, and how two mappings differ."""

import pytest

from meshlb.config.schema.sites import Site, Sites, apply_diff, diff_by_identity


@pytest.mark.parametrize(
    ("host", "key"),
    [("x.a.test", "x.a.test"), ("y.a.test", "*.a.test"), ("y.y.a.test", "y.*"), ("a.test", "")],
)
def test_the_most_specific_host_wins(host: str, key: str) -> None:
    assert Sites(dict.fromkeys(("", "y.*", "*.a.test", "x.a.test"), Site())).best_match(host) == key


def test_an_equal_site_that_is_another_object_differs_and_so_does_a_missing_one() -> None:
    old = {"stays": Site(), "equal": Site(), "gone": Site()}
    new = {"stays": old["stays"], "equal": Site(), "new": Site()}
    assert diff_by_identity(old, new) == {"equal": Site(), "new": Site(), "gone": None}
    assert apply_diff(old, diff_by_identity(old, new)) == new
