"""Neutral collaborators for the parts of a cluster, which in a node the data plane provides."""

from typing import Any

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.pins.interfaces import ClaimPolicy, OnClaimed, OnMoveChecked
from meshlb.cluster.pins.stick_table import MemberTable
from meshlb.core.pins.pin import Proposal
from meshlb.core.pins.slots import TieWatch
from meshlb.model import BackendName, NodeName, PoolName


class AsProposed(ClaimPolicy):
    """Permits every move, and sends each claim to `table` at once, with its proposed backend."""

    def __init__(self, table: MemberTable) -> None:
        self._table = table

    def claim_balanced(self, proposal: Proposal, on_done: OnClaimed) -> None:
        self._table.claim_as_proposed(proposal, on_done)

    claim_shared = claim_balanced

    def check_move(self, pool: PoolName, backend: BackendName, on_checked: OnMoveChecked) -> None:
        on_checked(True)

    def choose_by_hash(self, proposal: Proposal) -> BackendName:
        return proposal.backend

    def why_unusable(self, pool: PoolName, backend: BackendName) -> str:
        return ""


class FixedTies(TieWatch):
    """A view in which this node always, or never, may lose a tie."""

    def __init__(self, *, may_lose: bool) -> None:
        self._may_lose = may_lose

    def may_lose_tie(self) -> bool:
        return self._may_lose


def bare_mesh(name: NodeName, **arguments: Any) -> Mesh:
    """Return a `Mesh` that works without the rest of a node."""
    mesh = Mesh(name, **arguments)
    mesh.claim_policy.bind(AsProposed(mesh.table))
    return mesh
