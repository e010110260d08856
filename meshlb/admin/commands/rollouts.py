"""Serves `meshlb rollout`: counts the good and bad responses of backends, and stores its progress.

The command keeps its progress in the cluster, in one `RolloutRecord` for each pool, which is
replicated like the overrides of operators. The record is also a lock: only its owner, or a command
that has read the latest revision, may replace it. A node never acts on it.

Spec: protocol/spec/replication.md, R40.
"""

from collections.abc import Callable
from operator import add
from typing import Annotated, TypedDict

from meshlb.cluster.asking import NO_ANSWER_REASON, unreachable_nodes
from meshlb.cluster.backends.overrides import OverrideLimitError
from meshlb.cluster.backends.results import ResultsSurvey
from meshlb.cluster.mesh import Mesh
from meshlb.core.monitoring.comparison import Tally, tally_of
from meshlb.counters import WorkerCounters
from meshlb.errors import AdminError
from meshlb.model import NodeName, PoolName
from meshlb.monitoring.facts.rollout_record import RolloutRecord
from meshlb.monitoring.rules.left_behind import ROLLOUT


class PoolResults(TypedDict):
    """What has become of the clients of a pool's backends."""

    nodes: dict[NodeName, dict[str, Annotated[dict[str, int], Tally]]]
    """The cumulative counts, by node and backend."""
    missing: dict[NodeName, str]
    """Why nodes have given no answer."""


class RolloutView(TypedDict):
    """The record that `meshlb rollout` keeps in the cluster."""

    owner: str
    progress: str
    revision: str


class RolloutCommands:
    """Answers the requests of `meshlb rollout`; it raises `AdminError` to refuse one."""

    def __init__(self, mesh: Mesh, counters: Callable[[], WorkerCounters]) -> None:
        self._mesh = mesh
        self._survey = ResultsSurvey(mesh, lambda pool: _tally_by_backend(counters(), pool))

    async def results(self, pool: PoolName) -> PoolResults:
        """Ask all nodes for their counts of the backends of `pool`."""
        answers = await self._survey.ask(pool)
        # `proxies` are all members except witnesses, which only vote.
        live = [member.name for member in self._mesh.proxies() if member.is_live]
        why_missing = dict.fromkeys(live, NO_ANSWER_REASON)
        why_missing |= unreachable_nodes(self._mesh)
        return {
            "nodes": {
                node: {name: counts._asdict() for name, counts in backends.items()}
                for node, backends in answers.items()
            },
            "missing": {node: why for node, why in why_missing.items() if node not in answers},
        }

    def record(self, pool: PoolName) -> RolloutView:
        """Return the record of `pool`, with a revision that each write changes."""
        override = self._mesh.overrides.setting(ROLLOUT, pool, "")
        revision = "" if override is None else f"{override.stamp_ms}@{override.by}"
        owner, progress = ROLLOUT.value_of(override) or RolloutRecord()
        return {"owner": owner, "progress": progress, "revision": revision}

    async def write(
        self, pool: PoolName, *, owner: str, progress: str, revision: str
    ) -> RolloutView:
        """Replace the record if `owner` holds it, or if its revision is still `revision`."""
        stored = self.record(pool)
        if owner == stored["owner"] or revision == stored["revision"]:
            try:
                await self._mesh.override_setting(ROLLOUT, pool, "", RolloutRecord(owner, progress))
            except OverrideLimitError as error:
                raise AdminError(409, "too_many", str(error)) from None
        # Check again, in case another node has written a competing record at the same time. Such a
        # record arrives here before that node's acknowledgement of ours.
        if (stored := self.record(pool))["owner"] != owner:
            raise AdminError(409, "rollout_running", f"another rollout of pool {pool} is running")
        return stored


def _tally_by_backend(counters: WorkerCounters, pool: PoolName) -> dict[str, Tally]:
    """Sum this node's counters over all listeners, for each backend of `pool`.

    A `Tally` has the counts by which a release is judged, such as served and failed clients.
    """
    tallies: dict[str, Tally] = {}

    def count(labels: str, increment: Tally) -> None:
        """Add to the tally of `labels`, which is "POOL/BACKEND", unless it is of another pool."""
        counted_pool, _, backend = labels.partition("/")
        if counted_pool == pool and backend:
            tallies[backend] = Tally(*map(add, tallies.get(backend, Tally()), increment))

    for listener in counters.proxy.listeners.values():
        outcomes = [
            (f"{row.pool}/{row.backend}", row.reason, row.clients)
            for row in listener.outcome_rows()
        ]
        for labels, requests in listener.requests.items():
            # The histogram's buckets are cumulative, so the last one counts all responses.
            histogram = requests.first_byte
            count(
                labels,
                Tally(
                    timed=histogram.counts[-1],
                    time_us=histogram.sum_us,
                    redirected=requests.redirects,
                ),
            )
            # A retry hides a bad response from the client, but it still counts against the release.
            outcomes += [(labels, *discarded) for discarded in requests.discarded.items()]
        for labels, reason, clients in outcomes:
            count(labels, tally_of(reason, clients))

        # Brief tunnels are those that their backend has closed at once.
        for row in listener.outcome_rows(listener.brief_tunnels):
            count(f"{row.pool}/{row.backend}", Tally(brief=row.clients))
        # These keys are "FIELD/POOL/BACKEND", where FIELD names the field of `Tally` to add to.
        for key, number in listener.tunnel_use.items():
            field, _, labels = key.partition("/")
            count(labels, Tally._make(number if name == field else 0 for name in Tally._fields))
    return tallies
