"""The state that a node carries over an upgrade, into the new process or back into the old one.

For example, a drained node must still be drained after an upgrade. The state travels in the message
`sockets` (see `upgrading`). If the upgrade fails, the old process rejoins the cluster with it.

The two processes may run different releases, so a reader ignores keys that it does not know, and
takes the default for those that are missing. `tests/upgrade-state.toml` lists all state of a node,
and says which of it is here.
"""

import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from meshlb.model import NodeName
from meshlb.net.fd_passing import FdMessage


class NodeState(NamedTuple):
    """What a node knows that is neither in its configuration nor on its disk.

    Unless stated otherwise, times are of the machine's monotonic clock. The names of the fields are
    keys in the message, which other releases read.
    """

    members: Mapping[NodeName, float] = frozendict()
    """When each live member became alive."""
    addresses: Mapping[str, tuple[float, str]] = frozendict()
    """For each floating address that this node holds: since when, and why."""
    is_drained: bool = False
    """Whether an operator keeps new clients away from this node."""
    pinged: Sequence[str] = ()
    """The machines that have answered this node's pings reliably."""
    backends: Mapping[str, Any] | None = None
    """The addresses and the health of backends, see `upstream.upgrade`; None if unknown."""
    admitted: Sequence[bytes] = ()
    """How much of their rate limits clients have used up; see `Limits.snapshot`."""
    redis: dict[str, Any] | None = None
    """What Redis clients share, such as scripts; None if there was no such service."""
    reloads: Sequence[int] = (0, 0)
    """How many reloads have succeeded, and how many have failed."""
    claims: Mapping[str, int] | None = None
    """How many requests for new pins have had each outcome; `meshlb_pins_total` includes these.
    """
    was_reloaded: bool = False
    """Whether a reload has succeeded since the next process was started."""
    is_reload_due: bool = False
    """Whether a signal has asked for a reload that has not taken place."""
    events: Sequence[Sequence[Any]] = ()
    """The recent events, with times of the wall clock; see `logs.recent_events`."""
    onsets: Mapping[str, str] = frozendict()
    """When each problem in `meshlb status` was first seen; see `monitoring.findings.incidents`."""
    outages: Mapping[str, Any] | None = None
    """The state of `core.monitoring.outages.OutageDetector`."""
    backends_since: Sequence[Sequence[Any]] = ()
    """The pool, name and state of each backend, and since when it has been in that state."""
    port_outcomes: Mapping[str, Mapping[str, int]] | None = None
    """The counts of Redis and DNS clients by outcome; `meshlb_outcomes_total` includes these."""
    rule_faults: Sequence[Sequence[str]] = ()
    """The sticky rules that do not work; see `RuleChecks.pack`."""
    fitness: Mapping[str, Any] | None = None
    """The work that this node leaves to others as it is degraded, and the usual round-trip times;
    see `Fitness.pack`.
    """
    revoked: Sequence[Sequence[Any]] = ()
    """The kind and digest of each revoked credential; a tool may delete their record on disk."""
    used_addresses: Sequence[str] = ()
    """The floating addresses at which this node may have connections, even after a lapsed lease."""
    proxy_habits: Sequence[Sequence[Any]] = ()
    """The sightings of `ForwardedGuard`, each followed by three durations that 0.10.0 reads."""
    moves: Sequence[Any] = ()
    """The sums of moved sessions; see `RecentMoves.pack`."""
    are_rooms_fenced: bool = False
    """Whether the node refuses rooms, because the members that it cannot reach may move them."""
    down_before_cut: Sequence[str] = ()
    """The addresses of the backends whose loss is no reason to refuse rooms."""

    def members_on_clock(self, now: float) -> dict[NodeName, float]:
        """Return `members` with their times converted to another clock, which now shows `now`."""
        offset_s = time.monotonic() - now
        return {name: since - offset_s for name, since in self.members.items()}

    def pack(self) -> dict[str, Any]:
        """Return the payload of the message `sockets`."""
        state = self._asdict() | {"onsets": dict(self.onsets)}
        # Other releases expect these two in a list of their own.
        known = [dict(state.pop("members")), dict(state.pop("addresses"))]
        return {"known": known, "state": state}

    @classmethod
    def of(cls, sockets: FdMessage | None) -> NodeState:
        """Return the state in the previous process's message; the defaults if there is none."""
        payload = {} if sockets is None else sockets.payload
        state = {
            key: value for key, value in payload.get("state", {}).items() if key in cls._fields
        }
        return cls(*payload.get("known", ()), **state)
