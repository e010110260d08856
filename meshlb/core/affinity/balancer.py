"""Finds the backends at which a new session may start, and lets the pool's policy pick one.

A backend's `precedence` is (its backup level, whether it is in another zone). The candidates are
the backends that take new sessions and have the lowest precedence. Under `max_connections`, those
in other zones stay candidates, and are picked while the local ones are full.

The policies themselves, such as round robin, are in `meshlb.core.upstream.balancing`.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from copy import copy
from typing import Any, Final, Generic, TypeVar

from meshlb.core.pins.pin import Proposal
from meshlb.core.upstream.balancing import Policy, Routable, policy_named, score
from meshlb.model import BackendName
from meshlb.records import dataclass

B = TypeVar("B", bound=Routable)


@dataclass(frozen=True, slots=True)
class Placement(Generic[B]):
    """How a request gets a backend if no pin leads to a usable one."""

    may_choose: bool = True
    """Whether to choose at all; if not, the policy is not advanced."""
    favoured: B | None = None
    """The backend to use without asking the policy, if it takes new sessions."""


BY_POLICY: Final[Placement[Any]] = Placement()
NO_CHOICE: Final[Placement[Any]] = Placement(may_choose=False)


class Balancer(Generic[B]):
    """The candidates and the balancing policy of one pool.

    Attributes:
        hash_by: the part of a request's target that the policy gets if no rule finds a key.
        partners: the balancers of the pools that share sessions with this one.
        undo_picks: a callback that undoes the picks that a caller has made in advance; see
            `put_back`.
        is_notified: whether the pool calls `backends_changed` each time a backend starts or stops
            taking new sessions, or a share of them; if not, each choice looks at all backends.
        may_wait: whether the pool has `max_connections`, so that backends can be full.
    """

    partners: "Sequence[Balancer[B]]" = ()

    def __init__(
        self, backends: Mapping[BackendName, B], policy: Policy, hash_by: str | None
    ) -> None:
        """Balance among `backends`, which may change in place."""
        self.hash_by = hash_by
        self.undo_picks: Callable[[], None] | None = None
        self.is_notified = False
        self.may_wait = False
        self._backends = backends
        self._policy = policy
        self._hashing: Policy | None = None
        """The cached result of `hash_policy`, if the pool's own policy does not hash."""
        self._candidates: list[B] | None = None
        """The cached result of `_find_candidates`; None after a change of the backends."""
        self._has_other_zones = False
        """Whether there are candidates in another zone than this node's."""

    @property
    def follows_load(self) -> bool:
        """Whether the pool's policy chooses by the load of the backends."""
        return self._policy.follows_load

    @property
    def first(self) -> tuple[int, bool]:
        """The precedence of the backends where new sessions start unless they are full."""
        return _lowest_precedence(b for b in self._backends.values() if b.accepts_new)

    @property
    def accepts_sessions(self) -> bool:
        """Whether a new session can begin in this pool; a "sorry" page begins none."""
        candidates = self._candidates
        if candidates is None or not self.is_notified:
            candidates = self._find_candidates(())
        return any(backend.is_sticky for backend in candidates)

    def backends_changed(self) -> None:
        """Handle a change in the backends that take new pins, their weights or their order."""
        for each in (self, *self.partners):
            each.take_back_picks()
            each._candidates = each._hashing = None

    def has_alternative(self, backend: B, failed: Collection[BackendName] = ()) -> bool:
        """Return whether a new session could start at another backend of no worse precedence.

        Backups and backends in other zones are for when the others are down, and sessions that
        start there stay there.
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
            self.take_back_picks()
        backend = placement.favoured
        if (
            backend is not None
            and backend.accepts_new
            and self._backends.get(backend.name) is backend
        ):
            return backend
        candidates = self._candidates
        if candidates is None or failed or not self.is_notified:
            candidates = self._find_candidates(failed)
        if self.may_wait:
            candidates = self._prefer_not_full(candidates)
        return (policy or self._policy).choose(candidates, key) if candidates else None

    def choose_sticky(
        self, key: bytes, failed: Collection[BackendName] = (), placement: Placement[B] = BY_POLICY
    ) -> B | None:
        """Choose only among backends that accept pins, because a shared key must have a pin."""
        return self.choose(key, {*failed, *self._not_sticky()}, placement=placement)

    def put_back(self, backend: B) -> None:
        """Undo the policy's pick of `backend`, because the caller has not used that decision."""
        if self.hash_by is None:  # Hashing does not advance the round robin.
            self._policy.put_back(backend)

    def take_back_picks(self) -> None:
        """Undo the picks that were made in advance, so that choices keep their order."""
        put_back = self.undo_picks
        self.undo_picks = None
        if put_back is not None:
            put_back()

    # Choices for a claim

    def proposed_backend(self, proposal: Proposal) -> B | None:
        """Return the backend that `proposal` names, if the pool still has it."""
        return self._backends.get(proposal.backend)

    def candidates_for(self, proposal: Proposal) -> list[B]:
        """Return the backends that a proposal with a free choice might have named."""
        found = self._find_candidates({proposal.moved_from, *self._not_sticky()})
        return self._prefer_not_full(found) if self.may_wait else found

    def choose_by_hash(self, proposal: Proposal) -> BackendName:
        """Return the backend that any node would choose for the key; do not advance the policy."""
        if proposal.is_shared:
            return self._hash_shared(proposal)
        former = self._backends.get(proposal.moved_from)
        failed = (former.name,) if former is not None and former.accepts_new else ()
        chosen = self.choose(proposal.key, failed, self.hash_policy())
        return chosen.name if chosen is not None and chosen.is_sticky else proposal.backend

    def _hash_shared(self, proposal: Proposal) -> BackendName:
        """Hash without regard to zones, queues and slow starts, in which nodes may differ."""
        scores = [
            (-b.precedence[0], score(proposal.key, b.name, b.weight), b.name)
            for b in self._backends.values()
            if b.accepts_new and b.is_sticky and b.name != proposal.moved_from
        ]
        return max(scores)[2] if scores else proposal.backend

    def hash_policy(self) -> Policy:
        """Return the pool's policy if it hashes keys, and otherwise rendezvous hashing."""
        if self._policy.hashes_key:
            return self._policy
        if self._hashing is None:
            self._hashing = policy_named("rendezvous", backends=len(self._backends))
        return self._hashing

    def copy_of_policy(self) -> Policy:
        """Return a policy that hashes alike, for another list of candidates."""
        return copy(self.hash_policy())

    # Candidates

    def _find_candidates(self, failed: Collection[BackendName]) -> list[B]:
        """Return the backends where new sessions may start, and remember them if none `failed`."""
        candidates = [b for b in self._backends.values() if b.accepts_new and b.name not in failed]
        backup_level, _ = _lowest_precedence(candidates)
        candidates = [b for b in candidates if b.precedence[0] == backup_level]
        for partner in self.partners:  # Avoid backends where a partner would move the session.
            up = {b.name for b in partner._backends.values() if b.accepts_pinned}
            if any(b.name in up and b.is_sticky for b in candidates):
                candidates = [b for b in candidates if b.name in up or not b.is_sticky]
        if not self.may_wait:  # Otherwise `_prefer_not_full` decides on the zone, for each pick.
            first = _lowest_precedence(candidates)
            candidates = [b for b in candidates if b.precedence == first]
        if not failed:
            self._candidates = candidates
        # A call with `failed` sees only some candidates, so it must not clear the flag. It may set
        # it, because with workers the main process may never call without `failed`.
        if not (failed and self._has_other_zones):
            self._has_other_zones = any(b.precedence[1] for b in candidates)
        return candidates

    def _prefer_not_full(self, candidates: list[B]) -> list[B]:
        """Prefer the candidates that are not full, and among those the ones in this zone."""
        candidates = [b for b in candidates if not b.is_full] or candidates
        if self._has_other_zones:
            candidates = [b for b in candidates if not b.precedence[1]] or candidates
        return candidates

    def _not_sticky(self) -> list[BackendName]:
        return [b.name for b in self._backends.values() if not b.is_sticky]


def _lowest_precedence(candidates: Iterable[Routable]) -> tuple[int, bool]:
    return min((b.precedence for b in candidates), default=(0, False))
