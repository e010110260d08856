"""Leads a client from its route to a backend: one retry state machine for all protocols.

A client may have to wait several times: for the cluster to agree on its pin, in a backend's queue,
and for a connection. Meanwhile its backend may fail, a reload may change its route, and its room
may move. The code for HTTP, TCP or UDP reports to a `Dispatch` how each wait has ended, and then
carries out the next `step`:

* CHOOSE: if the route is a split between several pools, have the cluster agree on one, and call
  `recheck` or `fail`. Then let the pool choose a backend, and call `start_in_pool`.
* CLAIM: have the cluster agree on the pin, and call `resume` or `fail`.
* CONNECT: if this node does not know the backend yet, identify it, and call `resume`. Otherwise
  queue if need be, connect, and call `recheck`, `on_unreachable`, `on_pool_unreachable`,
  `on_turned_away`, `use_stand_in` or `fail`.
* START_OVER: admit the client by the new settings, and then do as for CHOOSE.
* REFUSE: give the client the `error`.

Suppose a session is pinned to web1, which is down. The steps are CONNECT, CLAIM to move the pin,
and CONNECT to web2. If web2 fails too, CHOOSE leads to another pool of the split; without one,
REFUSE follows. With `failover = false`, REFUSE follows as soon as web1 has failed.

A client that need not wait gets no `Dispatch`, and neither does one that the C fast path serves.

Spec: protocol/guarantees.md, "What a reload changes".
"""

import enum
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol

from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.split import Split, SplitPool
from meshlb.core.upstream.balancing import Routable
from meshlb.errors import LockedOutError, SharedKeyError, UpstreamError
from meshlb.model import BackendName
from meshlb.outcomes import Reason
from meshlb.records import dataclass

ATTEMPTS_MAX: Final = 4
"""How many backends of a pool a client tries, which limits its cost when all of them fail."""

CLAIMS_MAX: Final = 2
"""How often one attempt asks the cluster for a pin: once to learn it, and once to move it.

If the cluster keeps the pin, as the minority side of a partition must, the client gets a temporary
stand-in backend.
"""

RELOADS_MAX: Final = 3
"""How often a TCP client starts over after a reload; then it is disconnected.

Frequent reloads would otherwise keep a client waiting for ever at a backend that does not answer.
"""


class DispatchStep(enum.Enum):
    """What the protocol's code has to do next; the module's docstring describes each step."""

    CHOOSE = enum.auto()
    CLAIM = enum.auto()
    CONNECT = enum.auto()
    START_OVER = enum.auto()
    REFUSE = enum.auto()


CHOOSE, CLAIM, CONNECT, START_OVER, REFUSE = DispatchStep


@dataclass(frozen=True, slots=True, kw_only=True)
class DispatchRules:
    """The retry limits and policies in which the protocols differ."""

    attempts_max: float = ATTEMPTS_MAX
    reloads_max: float = math.inf
    keeps_queue_position: bool = False
    """Whether a reload that keeps the client's pool and backend never makes the client queue again.
    """
    accepts_stand_in: bool = False
    """Whether a temporary stand-in backend will do if a reload has changed the pinned backend."""


HTTP_REQUEST: Final = DispatchRules()
TCP_CONNECTION: Final = DispatchRules(reloads_max=RELOADS_MAX, keeps_queue_position=True)
UDP_FLOW: Final = DispatchRules(attempts_max=math.inf)
LOGIN_CHECK: Final = DispatchRules(accepts_stand_in=True)
"""The rules for meshlb's own request to a login service."""


class DispatchBackend(Routable, Protocol):
    """A backend as a dispatch sees it."""

    @property
    def is_retired(self) -> bool:
        """Whether the backend has been removed, and gets no requests whatever its health."""


class DispatchPool(SplitPool, Protocol):
    """A pool as a dispatch sees it."""

    @property
    def backends(self) -> Mapping[BackendName, Routable]: ...


@dataclass(slots=True)
class CurrentRoute[P: DispatchPool]:
    """Where the settings that are now in force send a client."""

    pools: Sequence[P]
    split: Split[P] | None
    has_changed: bool
    """Whether the client has been following another route, or pools that a reload has replaced."""

    @property
    def is_outdated(self) -> bool:
        """Whether a reload has replaced these pools; only a removed listener keeps such pools.

        They may lack the backend to which a room has moved since, and would then move it back.
        """
        return any(pool.chooser.is_replaced for pool in self.pools)


class Dispatch[P: DispatchPool, B: DispatchBackend]:
    """The progress of one client towards a backend, across retries, failover and reloads.

    Attributes:
        step: what the protocol's code has to do next.
        pool, decision: where the client is going; they are valid while `has_pool` is true. A
            decision has a `backend` to connect to, or a `proposal` for a pin to be agreed on first.
        error: why the client has left its pool, or is refused.
        failed: the backends of `pool` that the client could not reach, with their errors.
        failed_pools: the pools of a split that could not serve the client.
    """

    __slots__ = (
        "_attempt_count",
        "_claim_count",
        "_find_route",
        "_reload_count",
        "_rules",
        "decision",
        "error",
        "failed",
        "failed_pools",
        "pool",
        "step",
    )

    pool: P
    decision: Decision[B]
    error: UpstreamError

    def __init__(
        self, rules: DispatchRules, find_route: Callable[[], CurrentRoute[P]] | None = None
    ) -> None:
        """Begin with the step `CHOOSE`.

        Args:
            find_route: returns the client's route under the current settings. Without it, the
                client never leaves its first pool.
        """
        self._rules = rules
        self._find_route = find_route
        self._attempt_count = self._claim_count = self._reload_count = 0
        self.failed: dict[BackendName, UpstreamError] = {}
        self.failed_pools: tuple[P, ...] = ()
        self.step = CHOOSE

    @property
    def has_pool(self) -> bool:
        """Whether the next step takes place within `pool`."""
        return self.step is CONNECT or self.step is CLAIM

    @property
    def is_last_attempt(self) -> bool:
        return self._attempt_count >= self._rules.attempts_max

    @property
    def can_follow_reload(self) -> bool:
        """Whether a reload has replaced `pool`, and the client's route now has other pools.

        The clients of a removed listener cannot follow, because that listener keeps its old pools.
        """
        if self._find_route is None or not self.pool.chooser.is_replaced:
            return False
        return self.pool not in self._find_route().pools

    # Events that the protocol's code reports

    def start_in_pool(self, pool: P, decision: Decision[B]) -> None:
        """Begin the attempts in `pool` with its `decision`, which each attempt updates in place."""
        self.pool = pool
        self.decision = decision
        self._attempt_count = self._claim_count = 0
        self.failed.clear()
        self.step = CONNECT
        self.resume()

    def resume(self) -> None:
        """Continue with `decision`, to which the cluster's answer has been applied."""
        if self.recheck():
            self._advance()

    def recheck(self, awaited_backend: B | None = None, now: float = 0.0) -> bool:
        """Return whether the client may go on after a wait; if not, `step` says what follows.

        Args:
            awaited_backend: the backend for which the client has waited, if any.
            now: the time on the stick table's clock, in seconds; needed with `awaited_backend`.
        """
        if self._is_still_valid(awaited_backend, now):
            return True
        reason = "the settings changed while the client was connecting"
        self.error = UpstreamError(503, reason, outcome=Reason.NO_BACKEND)
        self._start_over()
        return False

    def on_turned_away(self) -> None:
        """Choose another backend, because the client no longer waits for the one in `decision`."""
        self._claim_count = 0
        self.pool.chooser.redispatch(self.decision, self.failed)
        self._advance()

    def on_unreachable(self, backend: B, error: UpstreamError) -> bool:
        """Continue after a failure to reach `backend`; return whether the backend is to blame."""
        is_overloaded = error.status == 503  # Such as a full queue, or a lack of descriptors.
        # If a reload has replaced backend and pool, the new pool may have it at another address.
        may_have_new_address = backend.is_retired and self.pool.chooser.is_replaced
        if is_overloaded or may_have_new_address:
            self.fail(error)
            return False
        self.failed[backend.name] = error
        self.on_turned_away()
        return True

    def on_pool_unreachable(self, backend: B, error: UpstreamError) -> None:
        """Give up in the pool, to which this node has no route; moving the pin would not help."""
        self.failed[backend.name] = error
        self._give_up_in_pool()

    def use_stand_in(self, backend: B, error: UpstreamError) -> None:
        """Continue at a temporary stand-in backend, and leave the pin as it is.

        This is for a `backend` that has failed this client, but still serves other protocols.
        """
        self.failed[backend.name] = error
        self.pool.chooser.choose_stand_in(self.decision, self.failed)
        self._advance()

    def fail(self, error: UpstreamError) -> None:
        """Refuse the client with `error`, unless new settings or a split offer another way."""
        self.error = error
        if not self._is_still_valid(has_failed=True):
            self._start_over()
        elif self.has_pool and self._has_other_pool():
            self._choose_again(CHOOSE, (*self.failed_pools, self.pool))
        elif self._needs_stand_in():
            # This counter also keeps `_needs_stand_in` from allowing a second try.
            self._reload_count += 1
            self.pool.chooser.choose_stand_in(self.decision, ())
            self.start_in_pool(self.pool, self.decision)
        else:
            self.step = REFUSE

    # Finding the next step

    def _is_still_valid(
        self, awaited_backend: B | None = None, now: float = 0.0, *, has_failed: bool = False
    ) -> bool:
        """Return whether the client's route, pool, backend and pin are still valid after a wait.

        Args:
            has_failed: whether the wait has ended with an error; then only the pool is checked.
        """
        if self._find_route is None:
            return True
        if not self.has_pool:
            # The client must not enter a pool that a reload has replaced. To that pool, a backend
            # with a new address is gone, so it would move the session.
            return not self._find_route().has_changed
        if has_failed:
            return self.pool in self._find_route().pools
        if not self.decision.is_shared:
            return True  # A single client may finish what it has begun.

        # All clients of a room must be at one backend, so this one has to follow any change.
        if awaited_backend and (
            awaited_backend.is_retired or self.pool.chooser.has_moved(self.decision, now)
        ):
            return False
        route = self._find_route()
        if self._rules.keeps_queue_position:
            return any(pool.name == self.pool.name for pool in route.pools)
        return not route.has_changed

    def _advance(self) -> None:
        """Set the step that `decision` needs."""
        decision = self.decision
        if self.is_last_attempt:
            self._give_up_in_pool()
            return
        if decision.backend is not None and decision.backend.name in self.failed:
            # The cluster has answered with a pin to a backend that this client could not reach.
            self.pool.chooser.redispatch(decision, self.failed)
        if decision.proposal is not None and self._claim_count >= CLAIMS_MAX:
            # The cluster does not move the pin, so use a stand-in.
            self.pool.chooser.choose_stand_in(decision, self.failed)

        if decision.proposal is not None:
            self._claim_count += 1
            self.step = CLAIM
        elif decision.backend is not None:
            self._attempt_count += 1
            self.step = CONNECT
        else:
            self._give_up_in_pool()

    def _give_up_in_pool(self) -> None:
        """Fail, because the client has no backend left to try in its pool."""
        decision = self.decision
        pin = decision.pin
        if pin is not None and not decision.refusal and self.pool.chooser.keeps_pin(decision):
            self.fail(LockedOutError(pin.backend, self.failed.get(pin.backend)))
        else:
            self.fail(_final_error(decision, self.failed))

    def _start_over(self) -> None:
        """Route the client again, or refuse it if it has queued or started over for long enough."""
        assert self._find_route is not None
        if self._find_route().has_changed:
            self._reload_count += 1
        has_queued_long_enough = (
            self._rules.keeps_queue_position and self.error.outcome is Reason.QUEUE_TIMEOUT
        )
        if has_queued_long_enough or self._reload_count > self._rules.reloads_max:
            self.step = REFUSE
        else:
            self._choose_again(START_OVER, ())

    def _choose_again(self, step: DispatchStep, failed_pools: tuple[P, ...]) -> None:
        """Set `step`, by which the client leaves its pool, unless that could split a room."""
        assert self._find_route is not None
        is_room = self.has_pool and self.decision.is_shared
        if is_room and self._find_route().is_outdated:
            self.step = REFUSE
            return
        self.step = step
        self.failed_pools = failed_pools
        self.failed.clear()

    def _has_other_pool(self) -> bool:
        """Return whether `error` is the failure of `pool`, and a split has another one."""
        pool = self.pool
        split = None if self._find_route is None else self._find_route().split
        if split is None or pool in self.failed_pools or not _is_failure_of_pool(pool, self.error):
            return False
        if pool.chooser.keeps_pin(self.decision):
            return False
        # With fixed shares, a pool without backends still gets its share of the clients that have
        # no session cookie.
        if split.has_fixed_shares and not pool.backends and self.decision.client_cookie is None:
            return False
        if self.decision.has_left_pool:
            return True  # The room has moved to a pool that keeps it even with a weight of 0.
        return bool(split.available_pools((*self.failed_pools, pool)))

    def _needs_stand_in(self) -> bool:
        """Return whether to try a stand-in, once, as a reload has left the client no backend."""
        if not self._rules.accepts_stand_in or self._reload_count:
            return False
        return self.pool.chooser.is_replaced and self.error.outcome is Reason.NO_BACKEND


def _is_failure_of_pool(pool: DispatchPool, error: UpstreamError) -> bool:
    """Return whether `error` is a failure of `pool`, and not of a full queue or of this node."""
    # A 503 means overload or no backend, except for a shared key whose backend is unusable.
    is_unreachable = error.status != 503 or isinstance(error, SharedKeyError)
    return is_unreachable or not any(backend.accepts_pinned for backend in pool.backends.values())


def _final_error(
    decision: Decision[Any], failed: Mapping[BackendName, UpstreamError]
) -> UpstreamError:
    """Return the error of a client that has no backend left to try in its pool."""
    if decision.refusal:
        return UpstreamError(503, decision.refusal, outcome=Reason.NO_QUORUM)
    if failed:
        *_, last_error = failed.values()
        return (
            SharedKeyError(str(last_error), outcome=last_error.outcome)
            if decision.is_shared
            else last_error
        )
    if decision.has_left_pool:
        return SharedKeyError("the room is in another pool")
    if decision.is_shared and decision.pin is not None:
        return SharedKeyError(f"{decision.pin.backend} has this shared key, and cannot be used")
    return UpstreamError(503, "no backend is available", outcome=Reason.NO_BACKEND)
