"""Finds out whether a cluster has already lost its redundancy, so that a drill would be an outage.

A pool of one backend or a single node never had redundancy, so it may still be drilled.
"""

from collections.abc import Iterable, Iterator, Sequence

from meshlb.cli.rollout.cluster import is_failing, override_state
from meshlb.core.majorities import majority_of
from meshlb.monitoring.findings.earlier_releases import with_facts
from meshlb.views import BackendView, MemberView, PoolView, StatusView


def serves(backend: BackendView) -> bool:
    """Return whether a backend would take the clients of another one."""
    return bool(backend.state == "up" and backend.weight) and not is_failing(with_facts(backend))


def lost_redundancy(
    status: StatusView, members: Sequence[MemberView], pools: Iterable[PoolView]
) -> Iterator[str]:
    """Describe each part that one more fault would stop, because its reserve is gone."""
    for pool in pools:
        out = [
            each.name
            for each in pool.backends
            if not (serves(each) or (each.standby and override_state(each) == "up"))
        ]
        if out and len(pool.backends) - len(out) == 1:
            yield f"pool {pool.name} is down to its last backend, without {', '.join(out)}"
    live = {each.name for each in members if each.state in ("alive", "suspect")}
    voters = set(status.voters)
    gone = sorted({each.name for each in members if each.state == "dead"} | voters - live)
    has_no_spare_voter = voters - live and len(voters & live) <= majority_of(len(voters))
    if has_no_spare_voter or (gone and len(live.difference(status.witnesses)) == 1):
        yield f"the cluster cannot spare another node, without {', '.join(gone)}"
