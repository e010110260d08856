"""Serves `meshlb rollout`: counts the good and bad responses of backends, and stores its progress.

The progress is a *record* for each pool, replicated as an override. It is also a lock: only its
owner, or a command that has read the latest revision, may replace it. A node never acts on it.

Spec: protocol/spec/replication.md, R40.
"""

from collections.abc import Callable
from operator import add
from typing import Annotated, TypedDict

from meshlb.cluster.asking import SILENT, unreachable_nodes
from meshlb.cluster.backends.overrides import OverrideLimitError
from meshlb.cluster.backends.results import ResultsSurvey
from meshlb.cluster.mesh import Mesh
from meshlb.core.monitoring.comparison import Tally, tally_of
from meshlb.counters import WorkerCounters
from meshlb.errors import AdminError, too_old
from meshlb.model import NodeName, PoolName
from meshlb.monitoring.facts.rollout_record import RolloutRecord
from meshlb.monitoring.rules.left_behind import ROLLOUT
from meshlb.wire.versions import Feature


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
    """The answers to the requests of a rollout; a refusal is an `AdminError`."""

    def __init__(self, mesh: Mesh, counters: Callable[[], WorkerCounters]) -> None:
        self._mesh = mesh
        self._survey = ResultsSurvey(mesh, lambda pool: _results_in(counters(), pool))

    async def results(self, pool: PoolName) -> PoolResults:
        """Ask all nodes for their counts of the backends of `pool`."""
        answers = await self._survey.ask(pool)
        live = [member.name for member in self._mesh.proxies() if member.is_live]
        expected = dict.fromkeys(live, f"{SILENT}, or its release is too old")
        expected |= unreachable_nodes(self._mesh)
        return {
            "nodes": {
                node: {name: counts._asdict() for name, counts in backends.items()}
                for node, backends in answers.items()
            },
            "missing": {node: why for node, why in expected.items() if node not in answers},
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
        if older := self._mesh.lacking(Feature.SETTINGS):
            raise too_old(older, "`meshlb rollout`")
        known = self.record(pool)
        if owner == known["owner"] or revision == known["revision"]:
            try:
                await self._mesh.override_setting(ROLLOUT, pool, "", RolloutRecord(owner, progress))
            except OverrideLimitError as error:
                raise AdminError(409, "too_many", str(error)) from None
        # Check again: another node's competing record arrives before that node's acknowledgement.
        if (known := self.record(pool))["owner"] != owner:
            raise AdminError(409, "rollout_running", f"another rollout of pool {pool} is running")
        return known


def _results_in(counters: WorkerCounters, pool: PoolName) -> dict[str, Tally]:
    found: dict[str, Tally] = {}

    def count(place: str, more: Tally) -> None:
        its_pool, _, backend = place.partition("/")
        if its_pool == pool and backend:
            found[backend] = Tally(*map(add, found.get(backend, Tally()), more))

    for listener in counters.proxy.listeners.values():
        outcomes = [(f"{r.pool}/{r.backend}", r.reason, r.clients) for r in listener.outcome_rows()]
        for place, requests in listener.requests.items():
            times = requests.first_byte
            count(
                place,
                Tally(timed=times.counts[-1], time_us=times.sum_us, redirected=requests.redirects),
            )
            # A retry hides a bad response from the client, but it still counts against the release.
            outcomes += [(place, *each) for each in requests.discarded.items()]
        for place, label, clients in outcomes:
            count(place, tally_of(label, clients))
        for row in listener.outcome_rows(listener.brief_tunnels):
            count(f"{row.pool}/{row.backend}", Tally(brief=row.clients))
        for key, number in listener.tunnel_use.items():
            figure, _, place = key.partition("/")
            count(place, Tally._make(number * (name == figure) for name in Tally._fields))
    return found
