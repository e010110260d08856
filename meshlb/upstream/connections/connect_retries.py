"""Lets a session wait for a backend that is busy or paused, instead of moving at one time-out.

One connect cannot tell such a backend from a dead one, so health checks decide. Suppose a session's
connect to web1 times out. The session tries web1 again, and leaves only when

- web1 is down, or may not be used for another reason;
- web1 is not known to have accepted a connection for `SILENT_TIMEOUTS_MAX` time-outs. This is
  for faults that the checks show late or never, such as a firewall that drops only the traffic
  port. The time counts from the start of the silence, so later sessions leave after one time-out;
- the session has had `BUSY_TIMEOUTS_MAX` time-outs, although web1 accepts other connections; or
- the time is up that its route leaves for waiting: see `RetryWindow.ends_at`.

A backend that refuses connections is the subject of `upstream.health.outage`.

Spec: docs/reference/stickiness.md, "When a pin moves".
"""

import math
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import trio

from meshlb.bounded import keep_newest
from meshlb.core.affinity.balancer import Balancer
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.pins.lockout import is_just_made
from meshlb.core.pins.pin import MS_PER_S, Choice, Pin
from meshlb.errors import UpstreamError
from meshlb.model import SessionKey
from meshlb.outcomes import Reason
from meshlb.upstream.backend import Backend
from meshlb.upstream.health.stalls import SILENT_TIMEOUTS_MAX

BUSY_TIMEOUTS_MAX: Final = 12
"""After how many connect time-outs a session leaves a backend that accepts other connections.

That is a minute by default, after which few clients are still waiting.
"""

ATTEMPT_FRACTION_MIN: Final = 0.01
"""The shortest attempt that is worth making, as a fraction of the connect time-out."""

NEW_SESSIONS_MAX: Final = 512
"""How many of its latest new sessions a pool remembers. The first client of an older one waits for
its backend as if that had the session already.
"""

FRESH_PIN_S: Final = 1.0
"""The age up to which a first client may move its pin at once, in a pool without health checks.

A claim may also return the pin of another node's client, and that session may have begun by then.
"""


class RetryWindow(NamedTuple):
    """How long a client may wait for the backend of its session; times are on trio's clock."""

    arrived_at: float
    """When the request or the connection arrived."""
    timeout_at: float = math.inf
    """When the route's `timeout` passes."""

    @property
    def ends_at(self) -> float:
        """When to stop trying again, so that half of the `timeout` is left to another backend."""
        return (self.arrived_at + self.timeout_at) / 2


class NewSessions:
    """Tells the client that has begun a session from later ones, which need its backend.

    A `Decision` cannot say that, because the decision cache passes it on to the later clients.
    """

    def __init__(self, balancer: Balancer[Backend], *, is_chosen_by_main_process: bool) -> None:
        """Say whether the main process replaces the backends that this pool's claims propose."""
        self._balancer = balancer
        self._is_chosen_by_main_process = is_chosen_by_main_process
        self._pinned_at: dict[SessionKey, float] = {}

    def note_claim(
        self, decision: Decision[Backend], pin: Pin, *, now: float, table_now: float
    ) -> None:
        """Remember the key if the claim of `decision.proposal` has begun a session with `pin`."""
        proposal = decision.proposal
        # A proposal that insists on its backend knows of a session there, as from an old proxy.
        if (
            proposal is not None
            and proposal.choice is Choice.ANY
            and not proposal.is_shared
            and is_just_made(pin, table_now)
            and (
                proposal.backend == pin.backend
                or self._is_chosen_by_main_process
                # While a member is unreachable, the hash replaces the proposed backend.
                or self._balancer.choose_by_hash(proposal) == pin.backend
            )
        ):
            keep_newest(self._pinned_at, proposal.key, now, NEW_SESSIONS_MAX)

    def is_first_client(self, decision: Decision[Backend], arrived_at: float) -> bool:
        """Return whether the session of `decision` had no pin yet when its client arrived."""
        key = decision.key
        return key is not None and arrived_at <= self._pinned_at.get(key, -math.inf)


def has_fresh_pin(decision: Decision[Backend], table_now: float) -> bool:
    """Return whether the pin of `decision` may move, and is too young to have a session to lose."""
    if decision.pin is None or decision.forbids_failover:
        return False
    return table_now - decision.pin.stamp_ms / MS_PER_S < FRESH_PIN_S


async def connect_with_retries[T](
    backend: Backend,
    connect: Callable[[float], Awaitable[T]],
    *,
    first_timeout_s: float,
    timeout_s: float,
    waited_s: float,
    until: float,
) -> T:
    """Return the result of `connect`, and call it again after a time-out; see the module's rules.

    Args:
        connect: makes one attempt, within the given seconds.
        first_timeout_s: the time-out of the first attempt, which is always made in full.
        timeout_s: the pool's `connect_timeout`.
        waited_s: how long the client has tried to connect before this call.
        until: when to stop trying again, on trio's clock; -inf for a client without a session.

    Raises:
        UpstreamError: the first time-out, or any other failure of an attempt.
    """
    try:
        return await _attempt(backend, connect, first_timeout_s, waited_s)
    except UpstreamError as error:
        if error.outcome is not Reason.CONNECT_TIMEOUT:
            raise
        first_timeout = error

    with backend.outage.until_given_up(deadline=until):
        for _ in range(BUSY_TIMEOUTS_MAX - 1):
            left_s = SILENT_TIMEOUTS_MAX * timeout_s - backend.activity.silent_s
            has_time = left_s > timeout_s * ATTEMPT_FRACTION_MIN and trio.current_time() < until
            if not (has_time and backend.is_worth_waiting_for):
                break
            backend.configured_backend.on_failure.notify(
                backend
            )  # This brings the next probe forward.
            try:
                return await _attempt(backend, connect, min(timeout_s, left_s), 0.0)
            except UpstreamError as error:
                if error.outcome is not Reason.CONNECT_TIMEOUT:
                    raise
    raise first_timeout


async def _attempt[T](
    backend: Backend, connect: Callable[[float], Awaitable[T]], timeout_s: float, waited_s: float
) -> T:
    """Connect once, and record a time-out in the backend's activity."""
    accepted_count = backend.activity.accepted_count
    try:
        return await connect(timeout_s)
    except UpstreamError as error:
        if error.outcome is Reason.CONNECT_TIMEOUT:
            backend.activity.note_timeout(waited_s + timeout_s, accepted_count)
        raise
