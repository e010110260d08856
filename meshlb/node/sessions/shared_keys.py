"""Keeps all clients of a shared session key (a room, such as one chat) at the same backend.

If the two sides of a partition each chose a backend for a room, its clients could not see each
other. So a room leaves its backend only if `peer_health` allows it. A new room is balanced only if
all members answer a roll call (a query that only tests whether they answer); otherwise it goes
where the other side of a partition would send it too.

This only changes which backend a node proposes when it claims the room's pin. It plays no part in
how the cluster agrees on the pin.

In a `Proposal`, `moved_from` is the backend that the room is to leave, if any. `choice` says
whether the proposed backend may be replaced.

Spec: protocol/spec/pins.md, "Shared keys".
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.pins.interfaces import OnClaimed
from meshlb.core.affinity.pins.version_pins import pool_named_by, version_name
from meshlb.core.pins.pin import (
    Choice,
    ClaimOutcome,
    Pin,
    Proposal,
)
from meshlb.errors import NoQuorumError
from meshlb.node.backends.peer_health import PeerHealthChecks
from meshlb.node.sessions.session_balancing import SessionBalancer
from meshlb.proxy.data_plane.start_reload_drain import DataPlane


class SharedKeys:
    """Delays or changes the claim of a shared key before it goes to the cluster."""

    def __init__(
        self,
        mesh: Mesh,
        plane: DataPlane,
        peer_health: PeerHealthChecks,
        balancer: SessionBalancer,
        *,
        is_losing_tie: Callable[[], bool],
        has_last_word: Callable[[], bool],
    ) -> None:
        """Store the dependencies; the two functions are those of `RoomFence`."""
        self._is_losing_tie = is_losing_tie
        self._has_last_word = has_last_word
        self._mesh = mesh
        self._plane = plane
        self._balancer = balancer
        self._peer_health = peer_health
        self._stored_pin = mesh.pins.claims.replica.stored
        """Returns the stored record of a key, even an expired pin or a tombstone (left by an
        unpin).
        """

    def claim(self, proposal: Proposal, on_done: OnClaimed) -> None:
        """Claim a pin, as `StickTable.claim_soon` does.

        If the room may not move yet, `on_done` gets the very pin that the proposal wants to leave.
        """
        if self._is_losing_tie():
            on_done(NoQuorumError("only the other side of the partition opens or moves rooms"))
        elif proposal.moved_from:
            on_checked = partial(self._on_move_checked, proposal, on_done)
            self._peer_health.check_move(
                proposal.pool, proposal.moved_from, on_checked, is_room=True
            )
        else:
            self._claim_after_roll_call(proposal, on_done)

    def _on_move_checked(self, proposal: Proposal, on_done: OnClaimed, may_move: bool) -> None:
        """Continue the claim, now that `peer_health` has decided whether the room may move."""
        pin = self._stored_pin(proposal.key)
        if may_move or (pin is not None and not proposal.rejects(pin)):  # Or it has moved already.
            self._claim_after_roll_call(proposal, on_done)
        elif pin is None or pin.backend != proposal.moved_from:
            on_done(NoQuorumError("the backend of this shared key cannot be used"))
        else:
            # The room stays. Renew its pin, because an expiry would move the room too.
            self._mesh.table.touch(proposal.key, pin, proposal.ttl_s)
            on_done(pin)

    def _claim_after_roll_call(self, proposal: Proposal, on_done: OnClaimed) -> None:
        """Send the claim; first make a roll call if a partition could split the room."""
        if self._mesh.table.is_strict:  # In strict mode, only one side of a partition makes pins.
            self._balancer.claim(proposal, on_done)
        elif proposal.choice is not Choice.ANY:
            self._propose(proposal, on_done, is_complete=True)
        else:
            self._peer_health.check_roll_call(partial(self._propose, proposal, on_done))

    def _propose(self, proposal: Proposal, on_done: OnClaimed, is_complete: bool) -> None:
        """Send the claim; `is_complete` is False if a member has missed the roll call."""
        mesh = self._mesh
        stored_pin = self._stored_pin(proposal.key)
        if not is_complete:
            proposal = replace(self._partition_safe_proposal(proposal), choice=Choice.FIXED)
        if (
            not mesh.is_quorate
            and stored_pin is not None
            and self._must_replace(stored_pin, proposal)
        ):
            # A minority would serve this client by a local pin, which the other clients of the room
            # do not follow. A node that is alone can let the old pin expire and make a real one
            # instead, which loses to that of a majority.
            if mesh.live_peers():
                on_done(NoQuorumError("a minority of the cluster cannot move a shared key"))
                return
            if self._has_last_word() and not stored_pin.is_tombstone:
                # Otherwise the room would return to its old server, which may have kept a copy.
                mesh.pins.counters.claims[str(ClaimOutcome.MOVED)] += 1
                on_done(mesh.table.create_unclaimed(proposal, epoch=stored_pin.epoch + 1))
                return
            mesh.pins.expire(proposal.key, stored_pin)
        self._balancer.claim(proposal, on_done)

    def _must_replace(self, known: Pin, proposal: Proposal) -> bool:
        """Return whether the record `known` has not expired, but the claim cannot use it."""
        is_unusable = known.is_tombstone or proposal.rejects(known)
        return is_unusable and known.expires_at > self._mesh.clock.now()

    def _partition_safe_proposal(self, proposal: Proposal) -> Proposal:
        """Return the proposal that both sides of a partition make.

        A pin that has expired on this side may be in use on the other, so the room keeps its last
        backend or pool. If that backend is unusable, the next claim is a move like any other. A
        room without an old pin gets its backend by hash.
        """
        pool = self._plane.pools.get(proposal.pool)
        last_pin = self._stored_pin(proposal.key)
        is_new_room = not (proposal.by_hash or proposal.moved_from)
        if (
            is_new_room
            and pool is not None
            and last_pin is not None
            and last_pin.backend in pool.backends
        ):
            return replace(proposal, backend=last_pin.backend)
        # A proposal with `session_keys` chooses between the pools of a split (a route's division of
        # new sessions). If the room has had a backend in one of them, propose that pool;
        # `version_name` makes the name by which a pin names a pool in place of a backend.
        for pin in map(self._stored_pin, proposal.session_keys):
            if pin is not None and pin.backend and not pool_named_by(pin.backend):
                return replace(proposal, pool=pin.pool, backend=version_name(pin.pool))
        return self._balancer.with_hashed_backend(proposal)
