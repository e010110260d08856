"""The stick table of a node's main process, which prepares each claim before the cluster gets it.

A claim asks the cluster to agree on a session's backend. The cluster knows nothing of backends'
health and load, so a claim first passes the parts of the node that do:

    a shared key (a room) ─▶ `RoomWaits` ─▶ `SharedKeys` ─┐
    a failover ────────────▶ `PeerHealthChecks` ──────────┼─▶ `SessionBalancer` ─▶ `MemberTable`
    any other claim ──────────────────────────────────────┘

A key that may need no claim (`meshlb.cluster.pins.direct`) goes straight to `MemberTable`.
"""

from functools import partial

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.pins.interfaces import OnClaimed
from meshlb.cluster.pins.stick_table import MemberTable
from meshlb.core.affinity.pins.version_pins import pool_named_by
from meshlb.core.pins.intents import CLAIMING, Method
from meshlb.core.pins.pin import Pin, Proposal
from meshlb.errors import NoQuorumError
from meshlb.hooks import LateBound
from meshlb.model import BackendState
from meshlb.net.callbacks import answer_of
from meshlb.net.containment import Contained
from meshlb.node.backends.peer_health import PeerHealthChecks
from meshlb.node.serving import Serving
from meshlb.node.sessions.room_fence import RoomFence
from meshlb.node.sessions.session_balancing import SessionBalancer
from meshlb.node.sessions.shared_keys import SharedKeys
from meshlb.store import LmdbPins


class NodeTable:
    """Implements `meshlb.core.affinity.pins.table.StickTable` in the node's main process.

    Attributes:
        router: the data plane needs this table, and the router needs the data plane. So the node
            binds it once it has both.
    """

    def __init__(self, table: MemberTable) -> None:
        self.router: LateBound[ClaimRouter] = LateBound()
        self.is_strict = table.is_strict
        self.change_counters = table.change_counters
        self.look_up = table.look_up
        self.create_unclaimed = table.create_unclaimed
        self.touch = table.touch
        self.touch_unseen = table.touch_unseen

    def claim_soon(self, proposal: Proposal, on_done: OnClaimed) -> None:
        """Agree with the cluster on a pin for the proposal's key; `on_done` gets the outcome."""
        self.router.get().claim(proposal, on_done)

    async def claim(self, proposal: Proposal) -> Pin:
        """Claim a pin from a task; see `claim_soon`."""
        return await answer_of(partial(self.claim_soon, proposal))


class ClaimRouter:
    """Takes each claim through the steps that its kind needs, and records why sessions move."""

    def __init__(
        self,
        mesh: Mesh,
        serving: Serving,
        store: LmdbPins,
        peer_health: PeerHealthChecks,
        room_fence: RoomFence,
    ) -> None:
        self._mesh = mesh
        self._table = mesh.table
        self._serving = serving
        self._peer_health = peer_health
        self._balancer = SessionBalancer(mesh, serving.plane, store, peer_health, self._send)
        self._shared_keys = SharedKeys(
            mesh,
            serving.plane,
            peer_health,
            self._balancer,
            is_losing_tie=room_fence.is_losing_tie,
            has_last_word=room_fence.has_last_word,
        )

    def claim(self, proposal: Proposal, on_done: OnClaimed) -> None:
        """Begin a claim; see `StickTable.claim_soon`."""
        if proposal.is_shared:
            self._serving.rooms.waits.claim(self._shared_keys, proposal, on_done)
        elif proposal.moved_from and proposal.is_failover and self._live_pin(proposal) is not None:
            # Before a live session is moved, find out whether other nodes still reach its backend.
            on_checked = partial(self._on_move_checked, proposal, on_done)
            self._peer_health.check_move(proposal.pool, proposal.moved_from, on_checked)
        elif (method := self._method_for(proposal)) is not CLAIMING:
            self._table.claim_soon(proposal, on_done, method)
        else:
            self._balancer.claim(proposal, on_done)

    def _method_for(self, proposal: Proposal) -> Method:
        """Return how the key may be pinned without a claim; its backend is then final."""
        pool = self._serving.plane.pools.get(proposal.pool)
        # `least-sessions` needs the other nodes' counts of pins without delay.
        return CLAIMING if pool is None or pool.counts_pins else pool.chooser.method_for(proposal)

    def _live_pin(self, proposal: Proposal) -> Pin | None:
        return self._table.look_up(proposal.key, self._mesh.clock.now())

    def _on_move_checked(self, proposal: Proposal, on_done: OnClaimed, may_move: bool) -> None:
        """Go on with a failover, once `check_move` has said whether the session may move.

        If it may not, and is still pinned to that backend, answer with the existing pin; in strict
        mode, refuse instead.
        """
        pin = None if may_move else self._live_pin(proposal)
        if pin is None or pin.backend != proposal.moved_from:
            self._balancer.claim(proposal, on_done)
        elif self._table.is_strict:
            on_done(self._table.count_refusal("only other nodes reach the backend of this session"))
        else:
            on_done(pin)

    def _send(self, proposal: Proposal, on_done: OnClaimed) -> None:
        """Pass a claim, whose backend is final now, to the cluster."""
        if proposal.moved_from:
            on_done = partial(self._on_move_claimed, proposal, self._why_moving(proposal), on_done)
        self._table.claim_soon(proposal, on_done)

    def _on_move_claimed(
        self, proposal: Proposal, reason: str, on_done: OnClaimed, outcome: Pin | NoQuorumError
    ) -> None:
        """Record the reason if this claim has moved the session, and pass its outcome on."""
        if isinstance(outcome, Pin):
            with Contained("history of pins"):
                self._mesh.pins.history.moves.note_claim(
                    proposal, outcome, claimer=self._mesh.name, reason=reason
                )
        on_done(outcome)

    def is_backend_down(self, pin: Pin) -> bool:
        """Return whether the pool of `pin` has its backend, but cannot send sessions there."""
        running_backend = self._serving.backend(pin.pool, pin.backend)
        return running_backend is not None and not running_backend.accepts_pinned

    def _why_moving(self, proposal: Proposal) -> str:
        if proposal.is_failover:
            return self._why_leaving(proposal)
        # Without a command, this follows a move by the proxy that meshlb is replacing.
        operator_reasons = self._mesh.pins.history.moves.operator_reasons
        return operator_reasons.get(proposal.key, "the old proxy has moved the session")

    def _why_leaving(self, proposal: Proposal) -> str:
        """Return why the session cannot stay at `moved_from`, for the history of its key."""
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
