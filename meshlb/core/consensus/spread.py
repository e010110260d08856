"""Spreads the votes over zones, so that a majority of them survives the loss of any zone.

A failure domain is a zone, or a single member that has no zone. With three domains or more, no
domain gets half of the votes, since the others have to be able to decide without it.

For example, zones with 5, 1 and 1 members get one vote each.

Spec: protocol/spec/values.md, E39.
"""

from collections.abc import Mapping
from typing import Final

DOMAINS_MIN: Final = 3
"""The fewest domains among which any one can be outvoted; of two, one has at least half the votes.
"""


def votes_by_domain(
    member_counts: Mapping[str, int], current_votes: Mapping[str, int], votes_max: int
) -> dict[str, int]:
    """Return how many votes each failure domain ought to have.

    Args:
        member_counts: how many members that could vote each domain has.
        current_votes: how many votes each domain has now. In a tie, the domains keep these votes.
    """
    # Hand out the votes one by one, each to the domain that has the fewest and a member to spare.
    votes = dict.fromkeys(member_counts, 0)
    while sum(votes.values()) < votes_max and (
        open_domains := [
            domain for domain in member_counts if votes[domain] < member_counts[domain]
        ]
    ):
        votes[
            min(open_domains, key=lambda name: (votes[name], -current_votes.get(name, 0), name))
        ] += 1

    # Take votes back until no domain has half of them.
    domains_with_votes = sum(map(bool, votes.values()))
    if domains_with_votes >= DOMAINS_MIN:
        while 2 * max(votes.values()) >= sum(votes.values()):
            votes[max(votes, key=lambda name: (votes[name], name))] -= 1
    return votes
