"""Keeps all clients of a shared session key (a *room*, such as one chat) at the same backend.

If the two sides of a partition each balanced a room, its clients could not see each other. So a
room leaves its backend only if `peer_health` allows it. A new room is balanced only if all
members answer; otherwise it goes where the other side of a partition would send it too. Like those
checks, this only changes what a member proposes, and has no part in the agreement.

Spec: protocol/spec/pins.md, "Shared keys".
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.pins.stick_table import OnClaimed
from meshlb.core.affinity.version_pins import pool_named_by, version_name
from meshlb.core.pins.pin import ANY_BACKEND, ANY_IF_UNPINNED, NO_BACKEND, Pin, Proposal
from meshlb.errors import NoQuorumError
from meshlb.model import PoolName
from meshlb.node.peer_health import PeerHealthChecks
from meshlb.upstream.pool import Pool


class SharedKeys:
    """Delays or changes the claim of a shared key before it goes to the cluster."""

    def __init__(
        self,
        mesh: Mesh,
        pools: Callable[[], Mapping[PoolName, Pool]],
        peer_health: PeerHealthChecks,
    ) -> None:
        self._mesh = mesh
        self._pools = pools
        self._peer_health = peer_health
        self._stored = mesh.pins.claims.replica.stored

    def claim(self, proposal: Proposal, on_done: OnClaimed) -> None:
        """Do as `StickTable.claim_soon`; the answer may be the pin that the proposal rejects."""
        if proposal.moved_from:
            then = partial(self._move, proposal, on_done)
            self._peer_health.check_move(proposal.pool, proposal.moved_from, then, is_room=True)
        else:
            self._call_roll(proposal, on_done)

    def _move(self, proposal: Proposal, on_done: OnClaimed, may_move: bool) -> None:
        pin = self._stored(proposal.key)
        if may_move or (pin is not None and not proposal.rejects(pin)):
            self._call_roll(proposal, on_done)
        elif pin is None or pin.backend != proposal.moved_from:
            on_done(NoQuorumError("the backend of this shared key cannot be used"))
        else:
            self._mesh.table.touch(proposal.key, pin, proposal.ttl_s)  # Expiry would move it too.
            on_done(pin)

    def _call_roll(self, proposal: Proposal, on_done: OnClaimed) -> None:
        table = self._mesh.table
        if table.is_strict:  # Only one side of a partition makes pins.
            table.claim_balanced(proposal, on_done)
        elif proposal.by_hash in (NO_BACKEND, ANY_IF_UNPINNED):
            self._propose(proposal, on_done, is_complete=True)
        else:
            self._peer_health.call_roll(partial(self._propose, proposal, on_done))

    def _propose(self, proposal: Proposal, on_done: OnClaimed, is_complete: bool) -> None:
        mesh = self._mesh
        known = self._stored(proposal.key)
        if not is_complete:
            proposal = replace(self._on_every_side(proposal), by_hash=NO_BACKEND)
        if not mesh.is_quorate and known is not None and self._must_replace(known, proposal):
            # A minority would serve by a local pin, which the other clients of the room do not
            # follow. A lone node can make a real pin instead, which loses to that of a majority.
            if mesh.others():
                on_done(NoQuorumError("a minority of the cluster cannot move a shared key"))
                return
            mesh.pins.expire(proposal.key, known)
        mesh.table.claim_balanced(proposal, on_done)

    def _must_replace(self, known: Pin, proposal: Proposal) -> bool:
        is_unusable = known.is_tombstone or proposal.rejects(known)
        return is_unusable and known.expires_at > self._mesh.clock.now()

    def _on_every_side(self, proposal: Proposal) -> Proposal:
        """Return the proposal that both sides of a partition make.

        A pin that has expired on this side may be in use on the other, so the room keeps its
        backend or pool. If that backend is unusable, the next claim is a move like any other.
        """
        pool = self._pools().get(proposal.pool)
        last = self._stored(proposal.key)
        is_first = proposal.by_hash == ANY_BACKEND and not proposal.moved_from
        if is_first and pool is not None and last is not None and last.backend in pool.backends:
            return replace(proposal, backend=last.backend)
        for pin in map(self._stored, proposal.session_keys):
            if pin is not None and pin.backend and not pool_named_by(pin.backend):
                return replace(proposal, pool=pin.pool, backend=version_name(pin.pool))
        return self._mesh.pins.with_hashed_backend(proposal)
