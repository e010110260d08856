"""How many votes each domain gets."""

import pytest

from meshlb.core.consensus.spread import votes_by_domain

VOTES_MAX = 7


@pytest.mark.parametrize(
    ("members", "votes"),
    [
        ([1], [1]),
        ([1, 1], [1, 1]),
        ([1, 1, 1], [1, 1, 1]),
        ([1] * 5, [1] * 5),
        ([1] * 9, [1] * 7 + [0] * 2),
        ([2, 2], [2, 2]),
        ([5, 5], [4, 3]),
        ([2, 2, 1], [2, 2, 1]),
        ([3, 2, 1], [2, 2, 1]),
        ([4, 4, 1], [3, 3, 1]),
        ([5, 1, 1], [1, 1, 1]),
        ([2, 1, 1], [1, 1, 1]),
        ([3, 3, 3], [3, 2, 2]),
        ([20, 20, 20], [3, 2, 2]),
    ],
)
def test_no_place_of_three_has_half_of_the_votes(members: list[int], votes: list[int]) -> None:
    named = {f"p{number}": count for number, count in enumerate(members)}
    assert list(votes_by_domain(named, {}, VOTES_MAX).values()) == votes


def test_among_equal_zones_those_that_have_votes_keep_them() -> None:
    named = dict.fromkeys("abcdefghi", 1)
    present = dict.fromkeys("cdefghi", 1)
    votes = votes_by_domain(named, present, VOTES_MAX)
    assert {domain for domain, count in votes.items() if count} == present.keys()
