"""Gives the stick table what only the data plane knows about a claim: backends' health and load."""

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.pins.interfaces import ClaimPolicy, OnClaimed, OnMoveChecked
from meshlb.core.affinity.pins.version_pins import pool_named_by
from meshlb.core.pins.pin import Proposal
from meshlb.model import BackendName, BackendState, PoolName
from meshlb.node.backends.peer_health import PeerHealthChecks
from meshlb.node.serving import Serving
from meshlb.node.sessions.room_fence import RoomFence
from meshlb.node.sessions.session_balancing import SessionBalancer
from meshlb.node.sessions.shared_keys import SharedKeys
from meshlb.store import LmdbPins


class NodeClaimPolicy(ClaimPolicy):
    """Passes each question of the stick table to the part of the node that answers it."""

    def __init__(
        self,
        mesh: Mesh,
        serving: Serving,
        store: LmdbPins,
        peer_health: PeerHealthChecks,
        room_fence: RoomFence,
    ) -> None:
        self._serving = serving
        self._peer_health = peer_health
        self._balancer = SessionBalancer(mesh, serving.plane, store, peer_health)
        self._shared_keys = SharedKeys(
            mesh,
            serving.plane,
            peer_health,
            self._balancer,
            is_losing_tie=room_fence.is_losing_tie,
            has_last_word=room_fence.has_last_word,
        )

    def claim_shared(self, proposal: Proposal, on_done: OnClaimed) -> None:
        self._serving.rooms.waits.claim(self._shared_keys, proposal, on_done)

    def check_move(self, pool: PoolName, backend: BackendName, on_checked: OnMoveChecked) -> None:
        self._peer_health.check_move(pool, backend, on_checked)

    def claim_balanced(self, proposal: Proposal, on_done: OnClaimed) -> None:
        self._balancer.claim(proposal, on_done)

    def choose_by_hash(self, proposal: Proposal) -> BackendName:
        return self._serving.plane.choose_by_hash(proposal)

    def is_down(self, pool: PoolName, backend: BackendName) -> bool:
        running_backend = self._serving.backend(pool, backend)
        return running_backend is not None and not running_backend.accepts_pinned

    def why_leaving(self, proposal: Proposal) -> str:
        pool, backend = proposal.pool, proposal.moved_from
        if self._serving.plane.is_move_of_split(proposal):
            return "an operator moved the sessions to another pool of the split"
        if other_pool := pool_named_by(backend):
            return f"the session has come back from pool {other_pool}"

        running_backend = self._serving.backend(pool, backend)
        if running_backend is None:
            discovery = self._serving.plane.backend_watch.discoverer.state_of(pool)
            if discovery is not None:
                return f"{discovery.source} no longer resolves to {backend}"
            return f"{backend} is not configured any more"
        if running_backend.state is BackendState.MAINTENANCE:
            return f"{backend} is in maintenance"
        if running_backend.state is BackendState.DOWN:
            return f"{backend} is down" + (
                f", {running_backend.reason}" if running_backend.reason else ""
            )
        if running_backend.state is BackendState.DRAINING:
            return f"{backend} is draining, and was emptied by an operator or could not be reached"
        return f"{backend} could not be reached"
