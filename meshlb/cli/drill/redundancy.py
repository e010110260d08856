"""Finds out whether a cluster has already lost its redundancy, so that a drill would be an outage.

A pool of one backend or a single node never had redundancy, so it may still be drilled.
"""

from collections.abc import Iterable, Iterator, Sequence

from meshlb.cli.rollout.cluster import is_failing, override_state
from meshlb.core.majorities import majority_of
from meshlb.views import BackendView, MemberView, PoolView, StatusView


def can_serve(backend: BackendView) -> bool:
    """Return whether a backend could take another one's clients: up, healthy and weighted."""
    return bool(backend.state == "up" and backend.weight) and not is_failing(backend)


def lost_redundancy(
    status: StatusView, members: Sequence[MemberView], pools: Iterable[PoolView]
) -> Iterator[str]:
    """Describe each pool, and the cluster, if it has lost so much that one more fault stops it."""
    for pool in pools:
        # A healthy standby, such as a database's replica, is reported as down. It still counts as a
        # reserve, unless an operator has taken it out of service.
        unavailable = [
            backend.name
            for backend in pool.backends
            if not (can_serve(backend) or (backend.standby and override_state(backend) == "up"))
        ]
        if unavailable and len(pool.backends) - len(unavailable) == 1:
            yield f"pool {pool.name} is down to its last backend, without {', '.join(unavailable)}"
        elif len(unavailable) == len(pool.backends) > 1:  # In panic mode, such a pool still serves.
            yield f"pool {pool.name} has no healthy backend in service"

    # Voters are the members that count towards the quorum. Witnesses vote, but serve no clients.
    live = {member.name for member in members if member.state in ("alive", "suspect")}
    voters = set(status.voters)
    lost_members = sorted(
        {member.name for member in members if member.state == "dead"} | (voters - live)
    )
    # A voter is lost, and one more loss would leave no majority.
    has_no_spare_voter = voters - live and len(voters & live) <= majority_of(len(voters))
    if has_no_spare_voter or (lost_members and len(live.difference(status.witnesses)) == 1):
        yield f"the cluster cannot spare another node, without {', '.join(lost_members)}"
