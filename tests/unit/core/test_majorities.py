"""Exactly half is not a majority."""

from meshlb.core.majorities import majority_of


def test_two_majorities_always_overlap_and_two_smaller_groups_need_not() -> None:
    for total in range(130):
        assert 2 * (majority_of(total) - 1) <= total < 2 * majority_of(total)
