"""Spreads the votes over zones, so that most of them survive the loss of any zone.

A failure domain is a zone, or a single member that has none. With three domains or more,
none has half of the votes, since the others have to be able to decide without it.

For example, zones with 5, 1 and 1 members get one vote each.

Spec: protocol/spec/values.md, E39.
"""

from collections.abc import Mapping
from typing import Final

DOMAINS_MIN: Final = 3
"""The fewest domains with which any one can be outvoted; of two, one has at least half."""


def votes_by_domain(
    members: Mapping[str, int], present: Mapping[str, int], votes_max: int
) -> dict[str, int]:
    """Return how many votes each failure domain ought to have.

    Args:
        present: how many votes each domain has now; among domains that are alike, these keep
            theirs.
    """
    votes = dict.fromkeys(members, 0)
    while sum(votes.values()) < votes_max and (
        open_domains := [domain for domain in members if votes[domain] < members[domain]]
    ):
        votes[min(open_domains, key=lambda at: (votes[at], -present.get(at, 0), at))] += 1
    if sum(map(bool, votes.values())) >= DOMAINS_MIN:
        while 2 * max(votes.values()) >= sum(votes.values()):
            votes[max(votes, key=lambda at: (votes[at], at))] -= 1
    return votes
