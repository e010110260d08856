"""Finds the backends at which a new session may start, and lets the pool's policy pick one.

A backend's `precedence` is the pair (its backup level, whether it is in another zone), and a lower
value is preferred. The candidates are the backends that accept new sessions and have the lowest
value. In a pool with `max_connections`, the backends in other zones stay candidates, and are picked
while the local ones are full.

A backend is sticky if sessions get pinned to it in the stick table; a "sorry" page is not.

The policies themselves, such as round robin, are in `meshlb.core.upstream.balancing`.
"""

import hashlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from copy import copy
from typing import Any, Final

from meshlb.core.pins.intents import CLAIMING, Method
from meshlb.core.pins.pin import Proposal
from meshlb.core.upstream.balancing import MultiProbe, Policy, Routable, policy_named, score
from meshlb.model import BackendName
from meshlb.records import dataclass
from meshlb.wire.messages import Way


@dataclass(frozen=True, slots=True)
class Placement[B: Routable]:
    """How a request gets a backend if no pin leads to a usable one."""

    may_choose: bool = True
    """Whether to choose a backend at all. If not, the request gets none, and the policy is not
    advanced.
    """
    favoured: B | None = None
    """The backend to use without asking the policy, provided that it accepts new sessions."""


BY_POLICY: Final[Placement[Any]] = Placement()
NO_CHOICE: Final[Placement[Any]] = Placement(may_choose=False)


class Balancer[B: Routable]:
    """The candidates and the balancing policy of one pool.

    Attributes:
        hash_by: the part of a request's target that the policy hashes if no sticky rule finds a
            key; None if the pool has no such option.
        hashes_keys: whether a key is placed by its hash. The policy may still pick in turn for
            requests without a key.
        has_rooms: whether the pool has keys that many clients share.
        partners: the balancers of the pools that share sessions with this one (`sessions_of`).
        undo_picks: set while the fast path (the C code for ordinary traffic) holds picks that were
            made in advance. It is a callback that returns the unused ones with `put_back`.
        is_notified_of_changes: whether the pool calls `backends_changed` each time a backend's
            share of new sessions changes. If not, the cached candidates cannot be trusted, and each
            pick examines all backends.
        has_connection_limit: whether the pool has `max_connections`, so that backends can be full.
    """

    partners: Sequence[Balancer[B]] = ()

    def __init__(
        self,
        backends: Mapping[BackendName, B],
        policy: Policy,
        hash_by: str | None,
        *,
        hashes_keys: bool = False,
    ) -> None:
        """Balance among `backends`, which may change in place."""
        self.hash_by = hash_by
        self.hashes_keys = hashes_keys or policy.hashes_key
        self.has_rooms = False
        self.undo_picks: Callable[[], None] | None = None
        self.is_notified_of_changes = False
        self.has_connection_limit = False
        self._backends = backends
        self._policy = policy
        self._rendezvous_policy: Policy | None = None
        """The cached result of `hash_policy`, if the pool's own policy does not hash."""
        self._candidates: list[B] | None = None
        """The cached result of `_find_candidates`; None after a change of the backends."""
        self._placed_among: list[B] | None = None
        self._placement = CLAIMING
        """The cached result of `_describe_placement` for the candidates `_placed_among`."""
        self._has_other_zones = False
        """Whether there are candidates in another zone than this node's."""

    @property
    def follows_load(self) -> bool:
        """Whether the pool's policy chooses by the load of the backends."""
        return self._policy.follows_load

    @property
    def best_precedence(self) -> tuple[int, bool]:
        """The precedence of the backends where new sessions start unless they are full."""
        return _lowest_precedence(b for b in self._backends.values() if b.accepts_new)

    @property
    def accepts_sessions(self) -> bool:
        """Whether a new session can begin in this pool; a "sorry" page begins none."""
        candidates = self._candidates
        if candidates is None or not self.is_notified_of_changes:
            candidates = self._find_candidates(())
        return any(backend.is_sticky for backend in candidates)

    def backends_changed(self) -> None:
        """Drop the cached candidates and undo the picks made in advance, also in `partners`.

        Call this after a change in the backends that accept new sessions, their weights or their
        order.
        """
        for balancer in (self, *self.partners):
            balancer.undo_advance_picks()
            balancer._candidates = balancer._rendezvous_policy = None

    def has_alternative(self, backend: B, failed: Collection[BackendName] = ()) -> bool:
        """Return whether a new session could start at another backend of no worse precedence.

        Backups and backends in other zones are no alternative to a better `backend`. They are meant
        for when the others are down, and a session that starts there stays there.
        """
        return any(
            other.accepts_new
            and other.name != backend.name
            and other.name not in failed
            and other.precedence <= backend.precedence
            for other in self._backends.values()
        )

    # Picks of the policy

    def choose(
        self,
        key: bytes,
        failed: Collection[BackendName] = (),
        policy: Policy | None = None,
        placement: Placement[B] = BY_POLICY,
    ) -> B | None:
        """Return a backend for a request without a usable pin; None if there is no candidate.

        Args:
            key: what a hashing policy hashes; may be empty.
            failed: backends that the policy must not pick.
            policy: replaces the pool's policy for this pick.
        """
        if not placement.may_choose:
            return None
        if self.undo_picks is not None:
            self.undo_advance_picks()
        backend = placement.favoured
        if (
            backend is not None
            and backend.accepts_new
            and self._backends.get(backend.name) is backend
        ):
            return backend
        candidates = self._candidates
        if candidates is None or failed or not self.is_notified_of_changes:
            candidates = self._find_candidates(failed)
        if self.has_connection_limit:
            candidates = self._prefer_not_full(candidates)
        if policy is None:
            policy = self._policy
            if key and self.hashes_keys:
                policy = self._rendezvous_policy or self.hash_policy()
        return policy.choose(candidates, key) if candidates else None

    def choose_sticky(
        self, key: bytes, failed: Collection[BackendName] = (), placement: Placement[B] = BY_POLICY
    ) -> B | None:
        """Choose only among sticky backends, because a key that many clients share needs a pin."""
        return self.choose(key, {*failed, *self._non_sticky_names()}, placement=placement)

    def put_back(self, backend: B, key: bytes = b"") -> None:
        """Undo the policy's pick of `backend` for `key`, because the caller has not used it."""
        was_hashed = self.hash_by is not None or (key and self.hashes_keys)
        if not was_hashed:  # Hashing does not advance the round robin.
            self._policy.put_back(backend)

    def undo_advance_picks(self) -> None:
        """Undo the unused picks that were made in advance, so that the policy keeps its order."""
        undo = self.undo_picks
        self.undo_picks = None
        if undo is not None:
            undo()

    # Choices for a proposal, which asks the cluster to pin a session key to a backend

    def proposed_backend(self, proposal: Proposal) -> B | None:
        """Return the backend that `proposal` names, if the pool still has it."""
        return self._backends.get(proposal.backend)

    def candidates_for(self, proposal: Proposal) -> list[B]:
        """Return the backends that could replace the one in `proposal`, if any backend will do."""
        found = self._find_candidates({proposal.moved_from, *self._non_sticky_names()})
        return self._prefer_not_full(found) if self.has_connection_limit else found

    def choose_by_hash(self, proposal: Proposal) -> BackendName:
        """Return the backend that any node would choose for the key; do not advance the policy.

        Nodes that cannot ask each other thus still agree. If the hash gives no sticky backend, the
        proposed one is returned.
        """
        if proposal.is_shared:
            return self._hash_shared_key(proposal)
        previous_backend = self._backends.get(proposal.moved_from)
        # A session that is being moved must not be hashed back to the backend that it leaves.
        excluded = (
            (previous_backend.name,)
            if previous_backend is not None and previous_backend.accepts_new
            else ()
        )
        chosen = self.choose(proposal.key, excluded, self.hash_policy())
        return chosen.name if chosen is not None and chosen.is_sticky else proposal.backend

    def placement_of(self, proposal: Proposal) -> Method:
        """Return how all nodes with these backends place the key, if that is as proposed.

        Otherwise, or if the choice depends on more than the key, the result is `CLAIMING`.
        """
        candidates = self._candidates
        if candidates is None or not self.is_notified_of_changes:
            candidates = self._find_candidates(())
        if candidates is not self._placed_among:
            self._placed_among = candidates
            self._placement = self._describe_placement(candidates)
        if self._placement is CLAIMING:
            return CLAIMING
        chosen = (self._rendezvous_policy or self.hash_policy()).choose(candidates, proposal.key)
        return self._placement if chosen and chosen.name == proposal.backend else CLAIMING

    def _describe_placement(self, candidates: Sequence[B]) -> Method:
        """Return a method that differs between two nodes unless they hash all keys alike."""
        # Queues, zones and the stage of a slow start differ from node to node.
        if (
            not self.hashes_keys
            or self.has_connection_limit
            or any(backend.precedence[1] for backend in self._backends.values())
            or any(backend.warmth < 1 for backend in candidates)
        ):
            return CLAIMING
        is_ring = isinstance(self.hash_policy(), MultiProbe)
        backends = sorted(f"{backend.name}\0{backend.weight}\0" for backend in candidates)
        text = "".join(["ring\0" if is_ring else "rendezvous\0", *backends])
        digest = hashlib.blake2b(text.encode(), digest_size=8, person=b"meshlb-placement").digest()
        return Method(Way.PLACE, int.from_bytes(digest))

    def _hash_shared_key(self, proposal: Proposal) -> BackendName:
        """Choose the backend for a key that many clients share, by rendezvous hashing.

        Zones, queues and slow starts (the reduced share of a backend that has just come up) are
        ignored, because they may differ from node to node.
        """
        usable = [
            b
            for b in self._backends.values()
            if b.accepts_new and b.is_sticky and b.name != proposal.moved_from
        ]
        if not usable:
            return proposal.backend
        backup_level, _ = _lowest_precedence(usable)
        usable = [b for b in usable if b.precedence[0] == backup_level]
        # A large pool hashes in another way, and a room must reopen where that has put it.
        if isinstance(self._policy, MultiProbe):
            return (MultiProbe().choose(usable, proposal.key) or usable[0]).name
        return max((score(proposal.key, b.name, b.weight), b.name) for b in usable)[1]

    def hash_policy(self) -> Policy:
        """Return the pool's policy if it hashes keys, and otherwise rendezvous hashing."""
        if self._policy.hashes_key:
            return self._policy
        if self._rendezvous_policy is None:
            # A room has to keep its hash when the pool grows, and in `_hash_shared_key`. So it gets
            # the kind of hashing that small pools have.
            size = 1 if self.hashes_keys and self.has_rooms else len(self._backends)
            self._rendezvous_policy = policy_named("rendezvous", backends=size)
        return self._rendezvous_policy

    def copy_of_hash_policy(self) -> Policy:
        """Return a copy of `hash_policy`, for use with another list of candidates."""
        return copy(self.hash_policy())

    # Candidates

    def _find_candidates(self, failed: Collection[BackendName]) -> list[B]:
        """Return the backends where new sessions may start, except for those in `failed`.

        If `failed` is empty, the result is also cached.
        """
        candidates = [b for b in self._backends.values() if b.accepts_new and b.name not in failed]
        backup_level, _ = _lowest_precedence(candidates)
        candidates = [b for b in candidates if b.precedence[0] == backup_level]

        # Avoid backends that are unusable in a partner pool, which would move the session.
        for partner in self.partners:
            up_in_partner = {b.name for b in partner._backends.values() if b.accepts_pinned}
            if any(b.name in up_in_partner and b.is_sticky for b in candidates):
                candidates = [b for b in candidates if b.name in up_in_partner or not b.is_sticky]

        # With a connection limit, `_prefer_not_full` decides on the zone instead, for each pick.
        if not self.has_connection_limit:
            best_precedence = _lowest_precedence(candidates)
            candidates = [b for b in candidates if b.precedence == best_precedence]
        if not failed:
            self._candidates = candidates
        # A call with `failed` sees only some candidates, so it must not clear `_has_other_zones`.
        # It may set that flag, because if workers serve the clients, the main process may never
        # call without `failed`.
        if not (failed and self._has_other_zones):
            self._has_other_zones = any(b.precedence[1] for b in candidates)
        return candidates

    def _prefer_not_full(self, candidates: list[B]) -> list[B]:
        """Prefer the candidates that are not full, and among those the ones in this zone."""
        not_full = [b for b in candidates if not b.is_full]
        if 0 < len(not_full) < len(candidates):  # Policies are faster with the same list again.
            candidates = not_full
        if self._has_other_zones:
            candidates = [b for b in candidates if not b.precedence[1]] or candidates
        return candidates

    def _non_sticky_names(self) -> list[BackendName]:
        return [b.name for b in self._backends.values() if not b.is_sticky]


def _lowest_precedence(candidates: Iterable[Routable]) -> tuple[int, bool]:
    return min((b.precedence for b in candidates), default=(0, False))
