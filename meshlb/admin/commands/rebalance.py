"""Serves `meshlb rebalance`, which spreads long-lived connections evenly over the nodes.

The fullest nodes close some connections, whose clients then reconnect. `Rebalancer` does that work;
this module turns its progress and its errors into those of the admin API.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from meshlb.cluster.rebalancing import RebalanceError, RebalanceProgress, Rebalancer
from meshlb.core.load.rebalancing import ConnectionKind, surplus_of
from meshlb.errors import AdminError
from meshlb.model import NodeName
from meshlb.views import RebalanceNodeView, RebalanceView


class RebalanceCommands:
    """Shows, begins and stops rebalances; it raises `AdminError` to refuse a request."""

    def __init__(self, rebalancer: Rebalancer) -> None:
        self._rebalancer = rebalancer

    def latest(self) -> RebalanceView:
        """Return the running rebalance, or else the last one."""
        rebalancer = self._rebalancer
        if (progress := rebalancer.progress) is None:
            return RebalanceView()
        other_kinds = (
            rebalancer.counts_of_other_kinds(rebalancer.kind) if rebalancer.is_leader else {}
        )
        return _view(progress, rebalancer.leader, rebalancer.kind, other_kinds)

    async def begin(
        self, *, kind: ConnectionKind, rate: int | None, is_forced: bool, is_dry_run: bool
    ) -> RebalanceView:
        """Begin a rebalance that this node leads.

        `rate` is the most connections to close in a second; None uses the configured rate. With
        `is_forced`, nodes that are not ready are left out, instead of causing a refusal.
        """
        with _as_admin_errors():
            progress = await self._rebalancer.begin(
                kind=kind, rate=rate, is_forced=is_forced, is_dry_run=is_dry_run
            )
        leader = None if is_dry_run else self._rebalancer.leader
        return _view(progress, leader, kind, self._rebalancer.counts_of_other_kinds(kind))

    async def stop(self) -> RebalanceView:
        """End the running rebalance, and return its last state."""
        with _as_admin_errors():
            await self._rebalancer.stop()
        return self.latest()


@contextmanager
def _as_admin_errors() -> Iterator[None]:
    try:
        yield
    except RebalanceError as error:
        raise AdminError(409, error.code, str(error)) from error


def _view(
    progress: RebalanceProgress,
    leader: str | None,
    kind: ConnectionKind,
    other_kinds: Mapping[str, Mapping[NodeName, int]],
) -> RebalanceView:
    """Return `progress` as the API shows it.

    `other_kinds` counts the connections that the rebalance leaves alone, by kind and node.
    """
    counts = {node.name: node.connections for node in progress.nodes}
    surplus = surplus_of(counts) if counts else {}
    return RebalanceView(
        state=progress.state,
        kind=kind.value,
        reason=progress.reason,
        leader=leader,
        automatic=progress.is_automatic,
        rate=progress.rate,
        closed=progress.closed,
        expected=progress.expected,
        nodes=tuple(
            RebalanceNodeView(
                name=node.name,
                before=node.before,
                connections=node.connections,
                websockets=node.connections,  # The API also has the count under this name.
                surplus=surplus.get(node.name, 0),
            )
            for node in progress.nodes
        ),
        others={
            other_kind: {str(name): count for name, count in by_node.items()}
            for other_kind, by_node in other_kinds.items()
        },
        left_out={str(name): reason for name, reason in progress.left_out.items()},
    )
